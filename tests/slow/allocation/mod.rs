//! Allocations, leases and the queue, as schedulers use them.

mod field_failures;
mod history;
mod leases;
mod queue;
