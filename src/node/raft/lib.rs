//! Connects the node to openraft, the library that runs the Raft protocol.
//!
//! openraft decides which node leads and which log entries are committed. This crate implements the
//! traits through which openraft stores its log, applies committed entries and reaches the other
//! members:
//!
//! ```text
//! Raft::client_write ─► LogStore ─┬─► PeerNetwork ═ gRPC ═► PeerRoutes ─► LogStore of a follower
//!                                 └─► StateMachine ─► TableView, ApplyObserver, responses
//! ```
//!
//! The normal path of a log entry:
//!
//! 1. The leader appends the entry to its log (`log`), and sends it to each follower over one
//!    stream (`peer_client`).
//! 2. Each follower appends it and responds once it is on disk (`peer_server`).
//! 3. When a majority has it on disk, the entry is committed, and every member applies it to its
//!    table (`state_machine`).
//! 4. The view of the table shows the entry. Only then does the client get its response, so a
//!    client that has a response also finds its effect in the view.
//!
//! A member that is too far behind gets a snapshot in place of the log entries. The leader streams
//! it from the snapshot file, and the member checks all of it before it installs it.
//!
//! Invariants:
//!
//! - Only this crate and `portwarden_server` depend on openraft. Its types are never serialised:
//!   files use the records of `portwarden_storage::codec`, and messages between members use
//!   protobuf.
//! - Every call between members names its cluster, sender and receiver. A node refuses calls that
//!   are not for it, and with TLS those whose sender has another certificate (`identity`).
//! - A single member cannot end the process of another one (`shutdown_requests`).
//! - A follower's log is never allowed to revert, and a leader that restarts must be elected again
//!   ([`raft_config`]).

mod backup;
mod config;
mod convert;
mod election_pause;
mod flow;
mod identity;
mod log;
mod panicked_entry;
mod peer_client;
mod peer_server;
mod shutdown_requests;
mod state_machine;
mod types;

pub use backup::{
    Backup, RESTORED_INDEX, RestoreError, Salvaged, predecessor, restore, restore_into, salvage,
    write_backup,
};
pub use config::{
    CALL_MAX_BYTES, ENTRIES_IN_FLIGHT_MAX, HEARTBEAT_INTERVAL, LEADER_LEASE,
    PEER_MESSAGE_MAX_BYTES, STALL_MIN, raft_config,
};
#[doc(hidden)]
pub use convert::reread_entry;
pub use convert::{position, read_log_id, read_progress, wire_progress};
pub use election_pause::ElectionPause;
pub use identity::{ClusterCell, ClusterMismatch, LocalIdentity};
pub use log::RaftLog;
pub use panicked_entry::PanickedEntry;
pub use peer_client::{Dial, ForwardError, JoinError, Links, PeerClient, PeerNetwork};
pub use peer_server::{PeerHooks, PeerRoutes, RaftCell, peer_service, peer_transport};
pub use state_machine::{
    ApplyObserver, CommandAt, Raft, SnapshotBuilder, StateMachine, Table, TableView,
};
pub use types::*;
