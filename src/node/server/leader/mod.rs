//! Work that only the leader does: it expires leases and unconfirmed allocations, judges the
//! reports of agents, advances the cluster clock, continues to serve the queue, and changes the
//! membership.

mod clock;
pub(crate) mod dispatcher;
pub(crate) mod machines;
mod member_change;
pub mod membership;
pub(crate) mod membership_view;
pub(crate) mod replacements;
pub(crate) mod sizing;
pub mod sweeper;
pub(crate) mod ticker;
pub(crate) mod timer_queue;
pub(crate) mod timers;
