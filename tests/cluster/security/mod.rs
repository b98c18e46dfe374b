//! Credentials, and callers that attack a node or each other.

mod log_limits;
mod tls;
