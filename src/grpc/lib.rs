//! The services for clients: `Allocator`, `Workers`, `Leases`, `Cluster` and `Tokens`. Clients call them with gRPC, or
//! with JSON over HTTP ([`json`]).
//!
//! A unary request takes this path:
//!
//! 1. [`authentication`] identifies the caller.
//! 2. [`middleware`] checks the caller's role, sets the deadline and the request id, and limits the
//!    number of concurrent calls.
//! 3. [`convert`] parses the request and checks every limit. An invalid field is refused here, by
//!    name.
//! 4. [`dispatch`] runs the request on this node if it leads, or forwards it to the leader.
//! 5. The result becomes a response, or a status with details for programs ([`errors`]).
//!
//! The list of all methods is in [`services`]. `Watch` ([`watch`]) and `Snapshot` ([`cluster`]) return
//! streams. Listings return all their pages at one revision ([`pagination`]), and large responses are
//! built outside the async runtime ([`large_responses`]).
//!
//! This layer stores nothing except the cached views of unfinished listings.
//!
//! To run the services, create an [`Api`] for a node, pass [`Api::local_calls`] to the node for
//! requests of its peers, and call [`serve`] for clients. Both must use the same `Api` or its
//! clones. [`startup`] does all of this.

mod address;
mod allocator;
mod authentication;
mod batch;
mod bodies;
mod cluster;
mod convert;
mod dispatch;
mod errors;
#[cfg(any(test, feature = "testing"))]
pub mod fake;
mod filter;
mod json;
mod large_responses;
mod leases;
mod middleware;
mod pagination;
#[cfg(any(test, feature = "testing"))]
pub mod replay;
mod server;
mod services;
pub mod startup;
#[cfg(test)]
mod tests;
mod tokens;
mod watch;
mod workers;

pub use address::check_host_port;
pub use convert::worker_spec;
pub use dispatch::{Api, Backend, CALLS_IN_FLIGHT_MAX};
pub use json::WebAccess;
pub use json::error_json;
pub use middleware::{TIMEOUT_DEFAULT, TIMEOUT_MAX, code_name, describe_metrics};
pub use pagination::{PAGE_SIZE_DEFAULT, PAGE_SIZE_MAX};
pub use server::{ANSWER_MAX_BYTES, REQUEST_MAX_BYTES, Readiness, serve};
