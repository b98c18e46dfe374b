//! Work that only the leader does: it expires leases and unconfirmed allocations, judges the
//! reports of agents, advances the cluster clock, and continues to serve the queue.

mod clock;
pub(crate) mod dispatcher;
pub mod sweeper;
pub(crate) mod ticker;
pub(crate) mod timer_queue;
pub(crate) mod timers;
