//! The types that configure openraft for portwarden, and short names for openraft's generic types.

use std::sync::Arc;

pub use portwarden_storage::codec::{Batch, Member};
use portwarden_table::{Applied, Specs};

/// The id of a member. After its removal, the id is never used again.
pub type NodeId = u64;

/// The result of a log entry. Empty if the entry is not a batch of commands.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct BatchReply {
    /// The result of each command of the batch, in order.
    pub applied: Vec<Applied>,
    /// The specs of the workers that the results refer to. Set only if a client waits for the
    /// response.
    pub specs: Arc<Specs>,
}

openraft::declare_raft_types!(
    /// The types of portwarden's Raft group.
    pub TypeConfig:
        D = Batch,
        R = BatchReply,
        NodeId = NodeId,
        Node = Member,
);

pub type LeaderId = openraft::type_config::alias::LeaderIdOf<TypeConfig>;
pub type LogId = openraft::type_config::alias::LogIdOf<TypeConfig>;
pub type Vote = openraft::type_config::alias::VoteOf<TypeConfig>;
pub type Entry = openraft::type_config::alias::EntryOf<TypeConfig>;
pub type EntryPayload = openraft::type_config::alias::PayloadOf<TypeConfig>;
pub type Membership = openraft::Membership<NodeId, Member>;
pub type StoredMembership = openraft::type_config::alias::StoredMembershipOf<TypeConfig>;
pub type SnapshotMeta = openraft::type_config::alias::SnapshotMetaOf<TypeConfig>;
pub type Snapshot =
    openraft::type_config::alias::SnapshotOf<TypeConfig, portwarden_storage::SnapshotFile>;
pub type Metrics = openraft::RaftMetrics<TypeConfig>;
/// A moment on tokio's clock, as openraft reports it.
pub type RaftInstant = openraft::type_config::alias::InstantOf<TypeConfig>;
