//! The listeners of a node: code that the client listener and the peer listener share.
//!
//! - [`connections`] accepts connections and limits their number. `handshakes` and [`pool`] decide
//!   which connection must close when there are too many.
//! - [`caps`] says how much of a node one caller can use, [`budget`] counts it, and [`turns`]
//!   shares the processor.
//! - [`tls`] accepts TLS connections, identifies callers by their certificates, and signs
//!   certificates.
//! - [`relay`] carries the connections of Unix users from their machine to a node.

pub mod budget;
pub mod caps;
pub mod connections;
mod handshakes;
pub mod pool;
pub mod refusal;
pub mod relay;
pub mod tls;
pub mod turns;
mod unauthenticated;

/// Returns the host in `host:port`, without the brackets of an IPv6 address.
pub fn host_of(address: &str) -> &str {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    host.trim_start_matches('[').trim_end_matches(']')
}
