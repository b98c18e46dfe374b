//! Credentials, and callers that attack a node or each other.

mod accounts;
mod data_dirs;
mod tenants;
mod users;
