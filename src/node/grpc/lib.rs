//! The services for clients: `Allocator`, `Queue`, `History`, `Workers`, `Leases`, `Cluster` and
//! `Tokens`. Clients call them with gRPC, or with JSON over HTTP ([`json`]).
//!
//! A unary request passes these modules, from top to bottom.
//!
//! | module | step |
//! |---|---|
//! | [`server`] | accepts the connection |
//! | [`request`] | identifies the caller ([`authentication`]), and counts the request against its budget ([`bodies`]) |
//! | [`call`] | checks the capacity of the node and the role of the caller, and parses the request |
//! | [`dispatch`] | runs the request on this node, or forwards it to the leader |
//! | [`services`] | proposes a command or reads the table, and encodes the response |
//!
//! The modules above [`services`] are the path of a request. They are the same for all methods, and
//! share the state in [`api`]. Only [`request`] and [`json`] select a method. The later steps see
//! it as a [`handler`], and do not depend on [`services`].
//!
//! [`errors`] converts a failure into a status with details for programs. [`large_responses`] are
//! built outside the async runtime. [`startup`] starts a node with all its listeners.
//! [`request_log`] logs the requests that were slow or abandoned.

mod account;
mod address;
mod affinity;
mod api;
mod authentication;
mod bodies;
mod call;
mod deadline;
mod decoded_size;
mod descriptors;
mod dispatch;
mod errors;
mod handler;
mod json;
mod large_responses;
mod limits;
mod recent_events;
mod request;
mod request_log;
mod revision;
mod server;
mod services;
pub mod startup;
mod telemetry;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
#[cfg(test)]
mod tests;
mod unconfirmed;
mod unknown_fields;

pub use address::check_host_port;
pub use json::{
    Defaults, WebAccess, check_host, decode_response, encode_request, error_json, error_response,
};
pub use limits::REQUEST_MAX_BYTES;
pub use services::convert::worker_spec;
#[cfg(any(test, feature = "testing"))]
pub use testing::replay;
