//! The load generator of `portwarden bench`, which `benches/peers` also uses.
//!
//! [`load`] drives callers and measures their calls. [`callers`] has the callers of portwarden's
//! workloads, and [`workload`] creates them for a cluster.

pub mod callers;
pub mod load;
pub mod workload;
