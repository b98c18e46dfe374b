//! The planner of `Allocator.Reconcile`: compares a service with the table, and decides the next
//! steps (decision 60).
//!
//! It is a pure function of the table, the [`Memory`] of the service, and the time. Its steps are
//! ordinary commands of the caller. It tries each one on a copy of the table first, so a claim that
//! would be refused causes no log entry.
//!
//! # Example
//!
//! Two servers of version 1 run, one GPU is free, and the replicas now send version 2.
//!
//! ```text
//! time   servers               step
//!   0 s  a v1, b v1            none, because a recent call has wanted version 1
//!  20 s  a v1, b v1            start c, because an extra server fits
//!  90 s  a v1, b v1, c v2      stop b, because c has been healthy for 60 s
//!  96 s  a v1, c v2            start d in the place of b
//! 166 s  a v1, c v2, d v2      stop a for good
//! ```
//!
//! # Terms
//!
//! - A server is *settled* once it has kept its state for `min_ready`. A working server that is
//!   settled is *proven*.
//! - A server *needs a replacement* if it is outdated, on a draining worker, unhealthy, or has lost
//!   its `run`.
//!
//! # Rules
//!
//! Each call applies these rules in order (`rules.rs`):
//!
//! 1. **Stop useless servers:** dead ones, outdated ones that still start, and unreachable ones
//!    that the service no longer needs.
//! 2. **Stop surplus servers,** the least useful first. A working server stops only if `count`
//!    others are proven.
//! 3. **Request missing servers.** Slots that have kept their places go first. A claim avoids the
//!    workers with failed starts if it can, and waits in the queue if it fits nowhere.
//! 4. **Replace one server,** once the others are settled. An extra server starts if it fits, and
//!    rule 2 then stops the old one. Otherwise the old one stops first, provided that its
//!    replacement would get a place. If it would not, the extra server waits in the queue.
//!
//! The response then offers each uncollected grant to one replica at a time (`report.rs`).
//!
//! # Invariants
//!
//! - The planner touches only allocations with the caller's identity and the service's name.
//! - The count and the version of a recent call make no server surplus or outdated.
//! - An empty memory only delays steps, because each timer starts with the first call.
//!
//! `tests/scripts` runs the example and the other cases.

#![expect(clippy::result_large_err, reason = "the table defines its refusals")]

mod assessment;
mod draft;
mod memory;
mod obstacle;
#[cfg(any(test, feature = "testing"))]
mod promises;
mod report;
mod rules;
mod servers;
mod service;
#[cfg(test)]
mod tests;

pub use draft::Steps;
pub use memory::{Failure, Memory};
pub use obstacle::{Obstacle, ObstacleKind};
pub use report::{Report, report};
pub use rules::{Plan, plan};
pub use service::{Call, Service};
