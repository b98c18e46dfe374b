//! The services for clients: `Allocator`, `Queue`, `History`, `Workers`, `Leases`, `Cluster` and `Tokens`. Clients call them
//! with gRPC, or with JSON over HTTP ([`json`]).
//!
//! A unary request passes these modules, from top to bottom.
//!
//! | module | step |
//! |---|---|
//! | [`server`] | accepts the connection |
//! | [`request`] | identifies the caller ([`authentication`]), and counts the request against its budget ([`bodies`]) |
//! | [`call`] | checks the capacity of the node and the role of the caller, and parses the request |
//! | [`dispatch`] | runs the request on this node if it leads, or forwards it to the leader |
//! | [`method`] | proposes a command or reads the table, and encodes the response |
//!
//! [`services::convert`] checks every field of a request against its limit. [`errors`] converts a failure into a status with
//! details for programs.
//!
//! The list of all methods is in [`services`]. `Watch` ([`services::watch`]) and `Snapshot` ([`services::cluster`]) return
//! streams. Listings return all their pages at one revision ([`services::pagination`]), and large responses are
//! built outside the async runtime ([`large_responses`]).
//!
//! This layer stores nothing except the cached views of unfinished listings, the order of the queue, and the inquiries
//! about [`services::adoptions`].
//!
//! [`startup`] starts a node with all its listeners.

mod address;
mod api;
mod authentication;
mod bodies;
mod call;
mod deadline;
mod decoded_size;
mod dispatch;
mod errors;
mod json;
mod large_responses;
mod limits;
mod method;
#[cfg(any(test, feature = "testing"))]
pub mod replay;
mod request;
mod revision;
mod server;
mod services;
pub mod startup;
mod telemetry;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
#[cfg(test)]
mod tests;

pub use address::check_host_port;
pub use json::{WebAccess, decode_response, encode_request, error_json, error_response};
pub use limits::REQUEST_MAX_BYTES;
pub use services::convert::worker_spec;
