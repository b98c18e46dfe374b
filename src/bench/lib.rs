//! The load generator of `portwarden bench`, which the benchmarks and the tests also use.
//!
//! [`load`] drives callers and measures their calls. [`callers`] has the callers of portwarden's workloads.

pub mod callers;
pub mod load;
