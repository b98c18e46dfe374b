//! Connections to a node, as clients and other nodes open them.
//!
//! - [`coalesce`] opens gRPC channels, and combines small writes into larger ones.
//! - [`hosts`] resolves host names.
//! - [`tcp`] connects from a privileged port if all ephemeral ports are in use.
//! - [`tls`] encrypts connections, and verifies the certificate of the server.
//! - [`reloaded`] reloads certificates and access tokens after their files have changed.
//! - [`error`] finds the cause of a failed call.
//!
//! The Rust client depends on this crate, so it contains nothing that only a listener needs.
//! Listeners are in `portwarden_listener`.

pub mod coalesce;
pub mod error;
pub mod foreign;
pub mod hosts;
pub mod reloaded;
pub mod tcp;
pub mod tls;
