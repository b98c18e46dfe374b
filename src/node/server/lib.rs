//! A running node: one member of the Raft group, with everything below the gRPC API.
//!
//! Writes and linearizable reads work only on the leader:
//!
//! 1. [`Node::route`] returns where a call must run. On a follower, [`Node::forward`] sends the
//!    call to the leader over a shared connection.
//! 2. A write enters the [proposer](requests::proposer), which batches it into the Raft log. The
//!    caller gets its result once this node has applied the log entry.
//! 3. A linearizable read joins a [round](requests::read_rounds) that confirms this node's
//!    leadership for many readers at once.
//!
//! Every node serves stale reads ([`Node::read_stale`]), watches ([`watch`]), status and backups
//! from its own copy of the table. The module [`common::outcome`] defines which error a caller gets
//! if a call has no result.
//!
//! # Layers
//!
//! Each folder imports only from those above it in this table. `tests/repository/imports.rs` checks
//! that.
//!
//! | folder | job |
//! |---|---|
//! | [`common`] | the settings, the errors, and the problems of the status |
//! | [`replica`] | this node's log and table: who leads, and whether the table has recovered |
//! | [`history`] | records ended allocations, and copies them between the nodes |
//! | [`requests`] | writes, reads, forwarding, watches and backups |
//! | [`membership`] | bootstraps and joins a cluster, probes its members, and changes them |
//! | [`authority`] | issues and renews the certificates of machines |
//! | [`leader`] | expires leases, evaluates the reports of agents, and advances the cluster clock |
//! | [`health`] | checks the disk, the leader, the links, and the replicas against each other |
//! | [`status`] | reports the findings of all these, in the status and as metrics |
//! | [`node`] | creates the parts, starts their tasks, and offers them to other crates as [`Node`] |
//!
//! A *part* is a struct that owns its state, and receives the parts that it uses when it is
//! created. For example, the [`Writer`](requests::Writer) owns the proposer, and receives the disk
//! space and the throttle. It cannot reach the timers or the membership. `node/parts.rs` connects
//! all parts, and `node/tasks.rs` lists the background tasks.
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

pub use portwarden_history::Retention;
pub use portwarden_raft::{NodeId, Table};

pub use self::authority::credentials::{Credentials, CredentialsError};
pub use self::authority::signing::CertifyError;
pub use self::common::config::{BackupPlan, ClusterStart, Lifecycle, NodeConfig, Upkeep};
pub use self::common::outcome::{CallError, Deadline, ForwardError, RETRY_AFTER};
pub use self::common::start_error::{BootstrapError, StartError};
pub use self::common::wall_clock::{backdate_entries, entry_time, wall_clock};
pub use self::common::{messages, request_trace};
pub use self::health::digests::DISAGREES_EXIT;
pub use self::health::processor_time::ProcessorTime;
pub use self::membership::formation;
pub use self::node::Node;
pub use self::replica::failures::{Failure, FailureCause, Stage};
pub use self::requests::certificates::why_refused;
pub use self::requests::forward::{LocalCalls, Sender};
pub use self::requests::proposer::Written;
pub use self::requests::{backups, watch};
pub use self::status::telemetry;
