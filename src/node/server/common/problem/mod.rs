//! The problems that `status` reports.
//!
//! The part that finds a problem states its facts as a [`Problem`]. The file `messages.rs` gives
//! each one its kind, its subject, its text and its advice. Clients show these, and have no list of
//! problems themselves.

mod messages;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use portwarden_proto::v1;
use portwarden_raft::NodeId;
use portwarden_storage::Progress;
use portwarden_table::{Allocation, InstanceName, Site, WorkerName};

pub(crate) use self::messages::not_replaced_because;

/// A variant with a `count` stands for this many objects, and its other fields describe the first.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Problem {
    // The cluster.
    NotBootstrapped,
    /// The member `own` reaches no majority, and has no sign of a leader.
    NoQuorum {
        own: NodeId,
        reached: Reached,
    },
    NoLeader,
    /// The member `own` reaches no majority or no leader, although there is one. `reached` is
    /// `None` if it reaches a majority.
    CutOff {
        own: NodeId,
        reached: Option<Reached>,
        sign: SignOfLeader,
    },
    JointConfiguration,
    MembershipNotCommitted,
    /// The cluster should have `size` voters, which is three or more.
    TwoVoters {
        size: u32,
    },
    /// The cluster should have `size` voters, which is three or more, and has a second member.
    OneVoter {
        size: u32,
    },
    /// The status has found no other problem, but lacks evidence about a member.
    MemberNotChecked {
        member: NodeId,
        peer: String,
        missing: MissingEvidence,
    },
    /// A connection has failed to a member that this node's membership still lacks.
    NewMemberNotChecked,
    FeatureLevelOutdated {
        level: u32,
    },
    CaKeyLost,
    /// The cluster has inherited `token_count` access tokens, of which `tokens` has the first.
    CredentialsUnconfirmed {
        tokens: Vec<String>,
        token_count: usize,
        has_certificates: bool,
    },
    /// The node at the address of a member belongs to another cluster.
    MemberOfOtherCluster {
        member: NodeId,
        peer: String,
        why: String,
    },
    /// The only voter of the cluster `own` gets calls as a member of the cluster `other`.
    CalledByOtherCluster {
        member: NodeId,
        own: String,
        other: String,
        stops_grants: bool,
    },
    /// A cluster that has replaced this one responds at the address of a member.
    SuccessorAtMember {
        member: NodeId,
        peer: String,
        successor: String,
        stops_grants: bool,
    },
    PredecessorRuns {
        cluster: String,
        peer: String,
    },
    /// A client has refused this cluster, because it has seen its successor.
    ReplacedBySuccessor {
        member: NodeId,
    },

    // The members.
    MemberPending {
        member: NodeId,
    },
    MemberUnreachable(Box<UnreachableMember>),
    /// The member is down, and its table differed in its last comparison.
    TableDiffers {
        member: NodeId,
        peer: String,
    },
    /// The member responds to probes, but not to the leader's heartbeats.
    MemberSilent {
        member: NodeId,
    },
    ReplicationFails {
        member: NodeId,
        peer: String,
        since: Duration,
        why: String,
    },
    MemberLags {
        member: NodeId,
        entries: u64,
    },
    /// The member lacks entries, and has made no progress for the time `standstill`.
    MemberStuck {
        member: NodeId,
        entries: u64,
        standstill: Duration,
    },
    MemberRecovers {
        member: NodeId,
    },
    /// The rollback check keeps the member from voting.
    DataOutdated {
        member: NodeId,
        reported: Progress,
    },
    LinksBlocked(Vec<BlockedLink>),
    /// The member `common` is the only one that all these links have.
    LargeMessagesLost {
        links: BTreeSet<[NodeId; 2]>,
        common: Option<NodeId>,
    },
    /// The member `silent_holder` is the only one that has a refused certificate and does not
    /// respond.
    CertificatesRefused {
        refused: Vec<RefusedCertificate>,
        silent_holder: Option<NodeId>,
    },
    CertificateFilesUnusable {
        member: NodeId,
        why: String,
    },
    /// Only the member itself has the `path` of its data directory.
    DiskHangs {
        member: NodeId,
        path: Option<PathBuf>,
        waited: Duration,
    },
    /// The member has run late for this share of the last `window`.
    LacksCpu {
        member: NodeId,
        late_percent: u32,
        window: Duration,
    },
    BackupFails {
        member: NodeId,
        dir: PathBuf,
        why: String,
    },
    DiskLow(LowDisk),
    AllocationsRefused {
        low: Vec<LowDisk>,
        why: String,
    },

    // The workers.
    WorkerLost {
        worker: LostWorker,
        removal: Option<Removal>,
    },
    /// There are more lost workers than the status names.
    ManyWorkersLost {
        count: u64,
    },
    /// The worker has no agent, or the reports of its agent have not verified it.
    WorkerUnverified {
        worker: WorkerName,
    },
    /// The worker is unverified, and its agent does not report.
    WorkerNotBack {
        worker: WorkerName,
        removal: Option<Removal>,
    },
    /// There are more unverified workers than the status names.
    ManyWorkersUnverified {
        count: u64,
    },
    AgentCannotObserve {
        worker: WorkerName,
        what: String,
    },
    EnforcementGap {
        worker: WorkerName,
        what: String,
    },
    RangesFull {
        count: u64,
        worker: WorkerName,
        range: String,
    },
    RangesNearlyFull {
        count: u64,
        worker: WorkerName,
        range: String,
    },
    /// `count` workers manage ports that another one manages at the same address.
    RangesOverlap {
        count: u64,
        worker: WorkerName,
        rival: Site,
    },
    /// Other processes use `count` ports that allocations hold.
    PortsTaken {
        count: u64,
        worker: WorkerName,
    },
    GpusQuarantined {
        count: u64,
        worker: WorkerName,
        gpu: u32,
        reason: String,
    },
    GpusIdle {
        count: u64,
        gpu: u32,
        holder: Holder,
    },
    ForeignProcess {
        worker: WorkerName,
        gpu: u32,
        holder: InstanceName,
        process: String,
    },
    /// The agent describes these problems of its GPUs itself.
    GpuFinding {
        worker: WorkerName,
        what: String,
    },
    /// Live programs on one worker show `count` grants that a restore has lost.
    GrantsLost {
        worker: WorkerName,
        count: u64,
        name: InstanceName,
        pid: u32,
    },

    // The allocations and the accounts.
    AllocationsLinger {
        count: u64,
        holder: Holder,
        reason: String,
        is_asked_to_end: bool,
    },
    AllocationOverdue(Holder),
    /// Only orphaned processes remain of `count` allocations on one worker.
    OrphansRemain {
        count: u64,
        holder: Holder,
        pid: u32,
    },
    /// Only a process with the allocation's variables keeps it from being reclaimed.
    KeptByProcess {
        holder: Holder,
        pid: u32,
    },
    /// No evidence can end these allocations. `has_more` is set if `others` is cut off.
    EndsUnprovable {
        first: InstanceName,
        others: Vec<InstanceName>,
        has_more: bool,
    },
    RequestWaits {
        request: InstanceName,
        waited: Duration,
    },
    /// The text is that of the limit, which often is an error for the account too.
    AccountAtLimit {
        account: String,
        text: String,
    },

    /// A member has described this problem in its response to a probe.
    Reported(v1::Problem),
}

/// The number of voters that have responded, and that of all voters.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Reached {
    pub live: usize,
    pub voters: usize,
}

/// A sign that the cluster has a leader with a majority.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SignOfLeader {
    Leads { leader: NodeId },
    Heartbeat { follower: NodeId, leader: NodeId },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum MissingEvidence {
    Response,
    Start,
    Heartbeat,
    ConnectionCheck,
}

/// A member that no other member can reach.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct UnreachableMember {
    pub member: NodeId,
    pub peer: String,
    pub silent_for: Duration,
    pub why: String,
    /// The reason why the leader cannot replace this voter, although it is due.
    pub not_replaced: Option<String>,
    /// The worker of the same machine, if it is lost too.
    pub worker: Option<LostWorker>,
    /// The commands that remove both. There are none without a leader.
    pub removals: Vec<Removal>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct LostWorker {
    pub name: WorkerName,
    pub allocations: usize,
    pub lost_for: Duration,
}

/// A command that removes a part of a dead machine, or all of it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Removal {
    Member(NodeId),
    Worker(WorkerName),
    Machine(WorkerName),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct BlockedLink {
    pub caller: NodeId,
    pub target: NodeId,
    pub peer: String,
    pub why: String,
}

/// The members `by` refuse the certificate of the member `holder`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct RefusedCertificate {
    pub by: BTreeSet<NodeId>,
    pub holder: NodeId,
    /// The name in the certificate, if its holder has responded.
    pub name: Option<String>,
    pub why: String,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct LowDisk {
    pub member: NodeId,
    pub peer: String,
    pub free_bytes: u64,
}

/// An allocation, with its owner and its worker.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Holder {
    pub name: InstanceName,
    pub owner: String,
    pub worker: WorkerName,
}

impl Holder {
    pub fn of(held: &Allocation) -> Holder {
        let owner = held.owner.short().to_string();
        Holder { name: held.name().clone(), owner, worker: held.worker.clone() }
    }
}
