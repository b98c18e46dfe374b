//! Credentials, and callers that attack a node or each other.

mod connections;
mod credentials;
mod hostile_processes;
mod invalid_input;
mod peer_attacks;
mod tls;
mod tokens;
