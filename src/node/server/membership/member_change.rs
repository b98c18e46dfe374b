//! The membership changes that can be requested, and why the leader refuses them.

use portwarden_raft::NodeId;
use portwarden_table::{Millis, Refusal, WorkerName};

use crate::common::outcome::CallError;

/// Maximum number of log entries that a learner may be behind when it is promoted. Under load, this
/// many entries are always in flight.
pub const PROMOTE_LAG_MAX_ENTRIES: u64 = 256;
/// Maximum number of members, including learners. More members only add latency.
pub const MEMBERS_MAX: usize = 16;

/// A change that an operator or a joining node requests.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MemberChange {
    /// Adds a learner, or updates the record of a member.
    Add { id: NodeId, peer: String, client: String, by: Requester },
    /// Makes a learner a voter.
    Promote { id: NodeId },
    /// Removes a member. With `force`, even if the remaining voters have no live majority, or lack
    /// its history.
    Remove { id: NodeId, force: bool },
    /// Transfers the leadership to this member.
    Transfer { id: NodeId },
    /// Raises the feature level of the cluster. All members must support the new level.
    FeatureLevel { level: u32 },
    /// Sets the number of voters that the leader maintains automatically. A value that is `None`
    /// stays.
    Size { voters: Option<u32>, replace_after: Option<Millis> },
}

/// The origin of a request to add a member.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Requester {
    /// An operator announces a node. The member is pending until that node joins.
    Operator,
    /// The node itself joins. `certificate` is the name in its certificate, if it uses TLS.
    Node { incarnation: String, certificate: Option<String> },
}

/// Why the membership was not changed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NotChanged {
    #[error(transparent)]
    Call(#[from] CallError),
    #[error("there is no member {0}")]
    NoMember(NodeId),
    #[error(
        "there is no machine {0}: `portwarden member list` and `portwarden worker list` show the \
         names"
    )]
    NoMachine(WorkerName),
    #[error("id {0} belonged to an earlier member and is never used again: choose another id")]
    IdUsed(NodeId),
    #[error(
        "member {id} has {what} {held}, not {given}: this does not change in place. If the data \
         directory of this node is a copy, delete it; otherwise remove the member, and join under \
         a new id"
    )]
    OtherAddress { id: NodeId, what: &'static str, held: String, given: String },
    #[error(
        "{address} is the address of member {id}: if that member is permanently gone, remove it \
         first (portwarden member remove {id}), then start this node again; otherwise use another \
         address"
    )]
    AddressUsed { id: NodeId, address: String },
    #[error(
        "the certificate {certificate} belongs to member {id}: if that member is gone or has lost \
         its data, remove it first (portwarden member remove {id}), then start this node again; \
         otherwise create another certificate (portwarden certs node NAME HOST)"
    )]
    CertificateUsed { id: NodeId, certificate: String },
    #[error(
        "the cluster has {MEMBERS_MAX} members, which is the maximum: a further machine needs no \
         node, and can join as a worker (portwarden join-token create --role worker) or run an \
         agent (portwarden agent); a node can take the place of a member that you remove \
         (portwarden member remove)"
    )]
    TooMany,
    #[error(
        "another change of the membership is in progress: check `portwarden member list` and try \
         again"
    )]
    UnderWay,
    #[error(
        "member {0} has not joined yet: start it with `portwarden serve --id {0} --join HOST:PORT`"
    )]
    Pending(NodeId),
    #[error(
        "member {id} is {lag} log entries behind; at most {PROMOTE_LAG_MAX_ENTRIES} are allowed to \
         be promoted or to lead: try again when it has caught up (`portwarden member list` shows \
         its lag)"
    )]
    Lagging { id: NodeId, lag: u64 },
    #[error("member {0} is the last voter: promote another member first")]
    LastVoter(NodeId),
    #[error(
        "without member {id}, {live} of {voters} voters would be live, which is no majority: \
         restart or replace the others first, or force the removal by id (portwarden member remove \
         {id} --force), after which the cluster accepts no writes until a majority is back"
    )]
    NoQuorum { id: NodeId, live: usize, voters: usize },
    #[error(
        "member {id} may have records of the history that the leader has not copied ({why}): try \
         again, transfer the leadership to a voter that has the history, or pass --force to lose \
         them"
    )]
    HistoryNotCopied { id: NodeId, why: String },
    #[error("member {0} is a learner, and cannot lead: promote it first")]
    Learner(NodeId),
    #[error("member {0} cannot lead: it does not respond; check `portwarden status`")]
    Dead(NodeId),
    #[error(
        "member {0} leads, and no other live voter can take over: restart another voter first, or \
         stop member {0} and then remove it"
    )]
    NoSuccessor(NodeId),
    #[error("member {0} does not report which feature levels it supports: start it, or remove it")]
    LevelUntold(NodeId),
    #[error(
        "member {id} supports feature levels up to {known}, not {asked}: upgrade it first, or \
         remove it"
    )]
    LevelUnknown { id: NodeId, asked: u32, known: u32 },
    #[error(transparent)]
    Refused(Box<Refusal>),
}

impl From<Refusal> for NotChanged {
    fn from(refusal: Refusal) -> NotChanged {
        NotChanged::Refused(refusal.into())
    }
}
