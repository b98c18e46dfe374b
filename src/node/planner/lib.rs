//! The planner of `Allocator.Reconcile`: compares a service with the table, and decides the next
//! steps (decision 60).
//!
//! It is a pure function of the table, the [`Memory`] of the service, the [`Evidence`] of the
//! leader, and the time. Its steps are ordinary commands of the caller. It tries each one on a copy
//! of the table first, so a claim that would be refused causes no log entry.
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
//!  96 s  a v1, c v2            start d in the place that the slot of b has kept
//! 166 s  a v1, c v2, d v2      stop a for good
//! ```
//!
//! # Terms
//!
//! Each server runs in a numbered *slot*. Its *place* is its worker with its GPUs. After a stop,
//! the table keeps that place for the slot for 30 s, unless the stop is *for good*.
//!
//! A server can have several *ranks*, each on another worker. The table grants and stops them
//! together, and `server.rs` sums them up in one status, so the rules count only servers.
//!
//! | a server is | if |
//! |---|---|
//! | *proven* | it has been active, and has passed all its checks, for the last `min_ready` |
//! | *available* | it is active, its last check has passed, and it is past its start |
//! | *outdated* | no replica has sent its version in the last 20 s |
//! | *old* | it is active, but outdated or on a draining worker |
//! | *failing* | it is unhealthy, or has lost its `run` |
//! | *dead* | the program of a rank has ended, or a rank is unreachable and rank 0 does not work |
//! | *stranded* | its rank 0 is unreachable, and another rank still runs |
//! | *crash-looping* | it starts in a place where several starts of its version have just failed |
//!
//! The budget counts the available servers. A server of a rollout or a drain is past its start once
//! it has been proven. Any other server is past it `min_ready` after it first became active.
//!
//! A service replaces a server in one of two ways:
//!
//! - An *extra server* starts first, above the count, as c does in the example.
//! - The server stops first, and the table guarantees a place to its *successor*. This replacement
//!   *in place* is an *early stop* if the server is still active.
//!
//! # Rules
//!
//! Each call applies these rules in order (`rules.rs`). `assessment.rs` has their conditions. A new
//! leader skips rules 2 and 4 for the first 20 s, because another replica may want more servers.
//!
//! 1. **Stop useless servers:** dead ones, those that are shutting down, unreachable ones that the
//!    service no longer needs, and outdated ones that are uncollected or start on draining workers.
//!    Give up the *fallback* of each proven server: the place of its slot's previous version, which
//!    the table keeps for a rollback.
//! 2. **Withdraw surplus requests, and stop surplus servers,** the least useful first. An active
//!    server stops only if `count` others are available.
//! 3. **Request missing servers.** Slots that have kept their places go first. A claim avoids the
//!    places of failed starts if it can, and waits in the queue if it fits nowhere. An outdated
//!    server that still starts makes room, but only if the claim then fits.
//! 4. **Replace failing servers, and old ones within the budget,** in the first way that works:
//!    1. Start an extra server. Rule 2 of a later call stops the server that it replaces.
//!    2. Replace the server in place.
//!    3. Queue a request for an extra server. If the quota or the budget allows none, queue a
//!       *placeholder*, which only reserves a place for a successor.
//!
//!    A stranded server is replaced in place if its replacement has found no other one.
//! 5. **Queue an *alternative* for each crash-looping server:** a second request, which avoids that
//!    server's place. Rule 2 stops the server once the alternative is granted.
//!
//! A new service skips rules 3 to 5 while a revoked token has servers under its name
//! (`revoked.rs`).
//!
//! The response then offers each uncollected grant to one replica at a time (`report.rs`).
//!
//! # Invariants
//!
//! - The planner touches only allocations with the caller's identity and the service's name.
//! - The count and the version of a recent call make no server surplus or outdated.
//! - An early stop needs a version that has a proven server or no failed start, and regular calls.
//! - An empty memory only delays steps, because each timer starts with the first call. The
//!   exception is that a version which has failed gets one more early stop.
//!
//! `tests/scripts` runs the example and the other cases.

#![expect(clippy::result_large_err, reason = "the table defines its refusals")]

mod assessment;
mod calls;
mod draft;
mod evidence;
mod failed_starts;
mod health;
mod identities;
mod memory;
mod obstacle;
#[cfg(any(test, feature = "testing"))]
mod promises;
mod report;
mod revoked;
mod roster;
mod rules;
mod server;
mod service;
#[cfg(any(test, feature = "testing"))]
pub mod stop_checker;
#[cfg(test)]
mod tests;
mod transition;

pub use draft::Steps;
pub use evidence::{Checks, Evidence, Failure};
pub use health::{ABANDON_TIMEOUT, Health, Overview, Summary};
pub use identities::{deletion, records_by_service, servers_by_service};
pub use memory::Memory;
pub use obstacle::{Obstacle, ObstacleKind};
pub use report::{Report, report};
pub use rules::{Plan, plan};
pub use service::{Call, Service, ServiceId};
