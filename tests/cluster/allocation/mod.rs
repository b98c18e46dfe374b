//! Allocations, leases and the queue, as schedulers use them.

mod field_failures;
mod handover;
mod lifecycle;
mod queue;
mod resolve;
mod watch;
