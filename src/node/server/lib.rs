//! A running node: one member of the Raft group, with everything below the gRPC API.
//!
//! Writes and linearizable reads work only on the leader:
//!
//! 1. [`Node::route`] returns where a call must run. On a follower, [`Node::forward`] sends the
//!    call to the leader over a shared connection.
//! 2. A write enters the [`proposer`], which batches it into the Raft log. The caller gets its
//!    result once this node has applied the log entry.
//! 3. A linearizable read joins a [round](self::requests::reads) that confirms this node's
//!    leadership for many readers at once.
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
mod common;
mod health;
pub mod history;
pub mod leader;
pub mod membership;
mod node;
mod replica;
mod requests;
mod status;
#[cfg(test)]
mod tests;

pub use portwarden_history::Retention;
pub use portwarden_raft::{NodeId, Table};

pub use self::authority::credentials::{Credentials, CredentialsError};
pub use self::authority::signing::CertifyError;
pub use self::common::config::{BackupPlan, ClusterStart, Lifecycle, NodeConfig, Upkeep};
pub use self::common::messages;
pub use self::common::outcome::{CallError, ForwardError, RETRY_AFTER};
pub use self::common::start_error::{BootstrapError, StartError};
pub use self::common::wall_clock::{backdate_entries, entry_time, wall_clock};
pub use self::health::digests::DISAGREES_EXIT;
pub use self::membership::formation;
pub use self::node::{Deadline, LocalCalls, Node};
pub use self::requests::certificates::why_refused;
pub use self::requests::proposer::Written;
pub use self::requests::{backups, watch};
pub use self::status::telemetry;
