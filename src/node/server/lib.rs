//! A running node: one member of the Raft group, with everything below the gRPC API.
//!
//! Writes and linearizable reads work only on the leader:
//!
//! 1. [`Node::route`] returns where a call must run. On a follower, [`Node::forward`] sends the
//!    call to the leader over a shared connection.
//! 2. A write enters the [`proposer`], which batches it into the Raft log. The caller gets its
//!    result once this node has applied the log entry.
//! 3. A linearizable read joins a [round](self::reads) that confirms this node's leadership for
//!    many readers at once.
//!
//! Every node serves stale reads ([`Node::read_stale`]), watches ([`watch`]), status and backups
//! from its own copy of the table. The module [`outcome`] defines which error a caller gets if a
//! call has no result.
//!
//! The files form three layers, and imports point downwards:
//!
//! 1. Background tasks and larger operations take a [`Node`]: `start`, `status`, `leader::timers`,
//!    `leader::membership`.
//! 2. `node` defines [`Node`], which owns the components.
//! 3. The components hold state and rules, and do not use [`Node`]: `proposer`,
//!    `leader::timer_queue`, `health::digests`.
//!
//! All time and all timers are tokio's. The network and the disk are behind the `raft` and
//! `storage` crates. So a simulation can run many nodes in one thread.

mod authority;
mod avoided;
pub mod backups;
mod bootstrap;
mod certificates;
mod compaction;
mod config;
mod credentials;
mod critical_task;
mod departures;
mod event_weight;
mod follower_reads;
pub mod formation;
mod forward;
mod health;
pub mod history;
mod last_change;
pub mod leader;
mod lost_workers;
pub mod messages;
mod moves;
mod node;
mod observers;
mod outcome;
mod probe;
mod proposer;
mod reads;
mod start;
mod start_error;
mod status;
pub mod telemetry;
#[cfg(test)]
mod tests;
mod throttle;
mod ticks;
mod wall_clock;
pub mod watch;

pub use portwarden_history::Retention;
pub use portwarden_raft::{NodeId, Table};

pub use self::authority::CertifyError;
pub use self::certificates::why_refused;
pub use self::config::{BackupPlan, ClusterStart, Lifecycle, NodeConfig, Upkeep};
pub use self::credentials::{Credentials, CredentialsError};
pub use self::health::digests::DISAGREES_EXIT;
pub use self::node::{Deadline, LocalCalls, Node};
pub use self::outcome::{CallError, ForwardError, RETRY_AFTER};
pub use self::proposer::Written;
pub use self::start_error::{BootstrapError, StartError};
pub use self::wall_clock::{backdate_entries, entry_time, wall_clock};
