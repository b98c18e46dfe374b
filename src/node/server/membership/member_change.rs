//! The membership changes that can be requested, and why the leader refuses them.

use std::collections::{BTreeMap, BTreeSet};

use itertools::Itertools as _;
use portwarden_raft::NodeId;
use portwarden_table::{Guard, Millis, Refusal, WorkerName};

use super::verdict::Verdict;
use crate::common::outcome::CallError;

/// Maximum number of members, including learners. More members only add latency.
pub const MEMBERS_MAX: usize = 16;

/// A change that an operator or a joining node requests.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MemberChange {
    /// Adds a learner, or updates the record of a member.
    Add { id: NodeId, peer: String, client: String, by: Requester },
    /// Makes a learner a voter.
    Promote { id: NodeId },
    /// Removes a member.
    Remove { id: NodeId, urgency: Urgency },
    /// Transfers the leadership to this member.
    Transfer { id: NodeId },
    /// Raises the feature level of the cluster. All members must support the new level.
    FeatureLevel { level: u32 },
    /// Sets the number of voters that the leader maintains automatically. A value that is `None`
    /// stays.
    Size { voters: Option<u32>, replace_after: Option<Millis>, guard: Option<Guard> },
}

/// The conditions under which the leader refuses a removal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Urgency {
    /// The remaining voters must have a healthy majority that exchanges large messages, and
    /// allocations must not stop for lack of disk space.
    Planned,
    /// Only the healthy majority is needed. A full disk must not delay a revocation.
    Urgent,
    /// There is no condition.
    Forced,
}

/// A member has less free disk space than its `--low-space`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LowSpace {
    pub free_bytes: u64,
}

/// The pairs of members between which large messages are lost, each with the lower id first.
pub type NarrowLinks = BTreeSet<[NodeId; 2]>;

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
         directory of this node is a copy, do not start it; otherwise remove the member, and join \
         under a new id"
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
        "member {id} cannot be promoted: {}; try again when `portwarden status` no longer reports \
         it",
        .verdict.describe(*.id)
    )]
    CannotVote { id: NodeId, verdict: Verdict },
    #[error("member {0} is the last voter: promote another member first")]
    LastVoter(NodeId),
    #[error(
        "the change needs a quorum of the voters {}, but no majority of them is healthy: {}. First \
         repair or remove each failed member. A removal by id can be forced (--force), after which \
         the cluster accepts no writes until a majority is back",
        .voters.iter().join(", "),
        describe_all(.unhealthy)
    )]
    NoQuorum { voters: BTreeSet<NodeId>, unhealthy: BTreeMap<NodeId, Verdict> },
    #[error(
        "after the change, the cluster would refuse new allocations, because no majority of the \
         voters {} has disk space: {}. First free some space there. A removal can be forced \
         (--force)",
        .voters.iter().join(", "),
        describe_disks(.low)
    )]
    NoSpace { voters: BTreeSet<NodeId>, low: BTreeMap<NodeId, LowSpace> },
    #[error(
        "after the removal, one large request would block all writes, because only small messages \
         arrive between members {}. First correct the MTU there. A removal can be forced (--force)",
        .0.iter().map(|[a, b]| format!("{a} and {b}")).join("; ")
    )]
    LargeMessagesLost(NarrowLinks),
    #[error(
        "the disk of member {0} hangs, and this member leads: first remove it (portwarden member \
         remove {0}), or transfer the leadership"
    )]
    LeaderStalled(NodeId),
    #[error(
        "member {id} may have records of the history that the leader has not copied ({why}): try \
         again, transfer the leadership to a voter that has the history, or pass --force to lose \
         them"
    )]
    HistoryNotCopied { id: NodeId, why: String },
    #[error(
        "member {0} has the key of the CA, and no other voter has fetched it yet: try again, or \
         pass --force to lose it"
    )]
    CaKeyNotCopied(NodeId),
    #[error("member {0} is a learner, and cannot lead: promote it first")]
    Learner(NodeId),
    #[error("member {id} cannot lead: {}; check `portwarden status`", .verdict.describe(*.id))]
    CannotLead { id: NodeId, verdict: Verdict },
    #[error(
        "member {0} leads, and no other healthy voter can take over: repair another voter first, \
         or stop member {0} and then remove it"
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

impl NotChanged {
    /// Whether the change only waits for members to catch up, so that the client should retry.
    pub fn is_transient(&self) -> bool {
        match self {
            // The node of a new member may still be starting.
            NotChanged::Pending(_) => true,
            NotChanged::CaKeyNotCopied(_) => true,
            NotChanged::CannotVote { verdict, .. } => !verdict.is_stalled(),
            NotChanged::CannotLead { verdict, .. } => verdict.is_lagging(),
            NotChanged::NoQuorum { voters, unhealthy } => {
                let failed = unhealthy.values().filter(|verdict| !verdict.is_lagging());
                failed.count() * 2 < voters.len()
            }
            _ => false,
        }
    }
}

fn describe_all(verdicts: &BTreeMap<NodeId, Verdict>) -> String {
    verdicts.iter().map(|(id, verdict)| verdict.describe(*id)).join(", and ")
}

fn describe_disks(low: &BTreeMap<NodeId, LowSpace>) -> String {
    let mut disks = low.iter().map(|(id, LowSpace { free_bytes })| {
        format!("the disk of member {id} has only {free_bytes} bytes free")
    });
    disks.join(", and ")
}

impl From<Refusal> for NotChanged {
    fn from(refusal: Refusal) -> NotChanged {
        NotChanged::Refused(refusal.into())
    }
}
