//! Work that only the leader does: it expires leases and unconfirmed allocations, judges the reports of agents, and
//! changes the membership.

pub mod membership;
pub(crate) mod sizing;
pub mod sweeper;
pub(crate) mod timers;
