//! Connects the node to openraft, the library that runs the Raft protocol.
//!
//! openraft decides which node leads and which log entries are committed. This module implements the traits through
//! which openraft stores its log, applies committed entries and reaches the other members:
//!
//! ```text
//! Raft::client_write ─► LogStore ─┬─► PeerNetwork ═══ gRPC ═══► PeerRoutes ─► LogStore of a follower
//!                                 └─► StateMachine ─► TableView, ApplyObserver, responses
//! ```
//!
//! The normal path of a log entry:
//!
//! 1. The leader appends the entry to its log (`log`), and sends it to each follower over one stream (`peer_client`).
//! 2. Each follower appends it and responds once it is on disk (`peer_server`).
//! 3. When a majority has it on disk, the entry is committed, and every member applies it to its table
//!    (`state_machine`).
//! 4. The view of the table shows the entry. Only then does the client get its response, so a client that has a
//!    response also finds its effect in the view.
//!
//! A member that is too far behind gets a snapshot in place of the log entries. The leader streams it from the
//! snapshot file, and the member checks all of it before it installs it.
//!
//! Invariants:
//!
//! - Types of openraft are used only in this module and in its exports. Files on disk use the records of
//!   `storage::codec`, and messages between members use protobuf.
//! - Every call between members names its cluster, sender and receiver. A node refuses calls that are not for it, and
//!   with TLS those whose sender has another certificate (`identity`).
//! - A single member cannot end the process of another one (`claims`).
//! - A follower's log is never allowed to go back, and a leader that restarts must be elected again
//!   ([`raft_config`]).

mod backup;
mod claims;
mod config;
mod convert;
mod flow;
mod identity;
mod log;
mod peer_client;
mod peer_server;
mod state_machine;
mod types;

pub use backup::{Backup, RestoreError, restore, restore_into, salvage, write_backup};
pub use config::raft_config;
#[doc(hidden)]
pub use convert::reread_entry;
pub use identity::{ClusterCell, ClusterMismatch, LocalIdentity};
pub use peer_client::{Dial, ForwardError, JoinError, PeerClient, PeerNetwork};
pub use peer_server::{PeerHooks, PeerRoutes, RaftCell, peer_service, peer_transport};
pub use state_machine::{
    ApplyObserver, CommandAt, SnapshotBuilder, StateMachine, Table, TableView,
};
pub use types::*;

/// Maximum size of a message between members, in bytes: the largest log entry, with 8 MiB for everything around it.
pub const PEER_MESSAGE_MAX_BYTES: usize = portwarden_storage::ENTRY_MAX_BYTES + (8 << 20);
/// Maximum size of a request without log entries, in bytes. The request of a client, which a node can forward, has at
/// most 1 MiB.
pub const CALL_MAX_BYTES: usize = 2 << 20;
