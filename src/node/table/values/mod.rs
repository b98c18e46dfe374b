//! The plain values of the table: names, claims, allocations, waiting requests, quotas and the
//! specs of workers.
//!
//! A value can validate and describe itself, but has no access to the table.

pub(crate) mod allocation;
pub(crate) mod claim;
pub(crate) mod clock;
pub(crate) mod collections;
pub(crate) mod counted_resources;
pub(crate) mod difference;
pub(crate) mod digest;
mod encoding;
pub(crate) mod extensions;
pub(crate) mod fallback;
pub(crate) mod formatting;
pub(crate) mod gpu_filter;
pub(crate) mod gpu_links;
pub(crate) mod guard;
pub(crate) mod holder;
pub(crate) mod horizon;
pub(crate) mod invalid;
pub(crate) mod lifecycle;
pub(crate) mod liveness;
pub(crate) mod names;
pub(crate) mod owner;
pub(crate) mod place;
pub(crate) mod predecessor;
pub(crate) mod quota;
pub(crate) mod ranks;
pub(crate) mod request;
pub(crate) mod run_times;
pub(crate) mod selector;
pub(crate) mod sizing;
pub(crate) mod status;
pub(crate) mod unconfirmed;
pub(crate) mod vacancy;
pub(crate) mod worker_spec;
