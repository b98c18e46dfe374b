//! The reasons why the table refuses a command, and their messages.

use std::sync::Arc;

use super::shortage::{SearchLimit, Shortage, describe_taken};
use crate::state::addresses::Site;
use crate::state::port_pool::PortUnavailable;
use crate::state::worker::WorkerPhase;
use crate::values::allocation::{Allocation, Tombstone};
use crate::values::difference::Difference;
use crate::values::formatting::number_of;
use crate::values::invalid::Invalid;
use crate::values::names::{
    InstanceName, Leader, LeaseId, Millis, Port, Revision, Token, Uid, WorkerName,
};
use crate::values::owner::Owner;
use crate::values::quota::Excess;
use crate::values::request::Request;
use crate::values::vacancy::Vacancy;
use crate::values::worker_spec::{RangeSpec, WorkerIdentity};

/// The reason why a command was refused. A refused command changes nothing.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    #[error(transparent)]
    Invalid(#[from] Invalid),
    #[error("there is no worker {0}")]
    NoWorker(WorkerName),
    #[error("there is no allocation {name}{}", describe_tombstone(.departed))]
    NoAllocation { name: InstanceName, departed: Option<Tombstone> },
    #[error("there is no lease {0}: it was never granted, or it has ended")]
    NoLease(LeaseId),
    #[error("lease {lease} already has {limit} allocations, which is the limit: use another lease")]
    LeaseFull { lease: LeaseId, limit: usize },
    #[error("{name} is LINGERING ({reason}): it must be confirmed first")]
    Lingers { name: InstanceName, reason: String },
    #[error("{name} cannot be collected, because another process may use it")]
    Collected { name: InstanceName },
    #[error("{name} was stopped")]
    JobStopped { name: InstanceName },
    #[error("{name} is not reclaimed: {what}")]
    NotProven { name: InstanceName, what: String },
    #[error("the command was proposed by {proposed}, and the leader is {leader} now")]
    Deposed { proposed: Leader, leader: Leader },
    #[error(
        "{name} is already allocated on worker {}; the request has another {difference}",
        .holder.worker
    )]
    NameTaken { name: InstanceName, holder: Arc<Allocation>, difference: Difference },
    #[error("{name} is already waiting in the queue; the request has another {difference}")]
    NameWaits { name: InstanceName, request: Arc<Request>, difference: Difference },
    #[error("{name}: uid {uid} has been used, or was chosen too long ago to tell; use a new uid")]
    UidExpired {
        name: InstanceName,
        uid: Uid,
        /// The current revision. The client sends it along with its next uid.
        revision: Revision,
    },
    #[error("{name} has token {held}, and not {given}")]
    WrongToken { name: InstanceName, given: Token, held: Token },
    #[error(
        "another holder has taken {name} over at revision {held}, so token {given} is no longer \
         valid"
    )]
    TakenOver { name: InstanceName, given: Token, held: Token },
    #[error(
        "{name} is on lease {lease}, which has not ended; only a forced takeover moves it to \
         another lease"
    )]
    Leased { name: InstanceName, lease: LeaseId },
    #[error("slot {slot} is already filled by {} on worker {}", .occupant.name(), .occupant.worker)]
    SlotFilled { slot: InstanceName, occupant: Arc<Allocation> },
    #[error("{} is already waiting in the queue for slot {slot}", .request.name())]
    SlotAwaited { slot: InstanceName, request: Arc<Request> },
    #[error("{name} has changed: its version is {held}, and not {given}")]
    WrongVersion { name: InstanceName, given: Revision, held: Revision },
    #[error("{name} does not hold port {port}")]
    PortNotHeld { name: InstanceName, port: Port },
    #[error("worker {worker} is {} and takes no new allocations", .phase.name())]
    WorkerNotReady { worker: WorkerName, phase: WorkerPhase },
    #[error(
        "worker {worker} still holds {}, for example {example}",
        number_of(*.count, "allocation")
    )]
    WorkerInUse { worker: WorkerName, count: u64, example: InstanceName },
    #[error("worker {worker} cannot be changed: {what}")]
    WouldLose { worker: WorkerName, what: String },
    #[error(
        "worker {worker} is on machine {}, and its agent still reports; another boot or namespace \
         can take the worker over once that agent has been silent for --worker-lost-after",
        .held.machine_id
    )]
    AgentReports { worker: WorkerName, held: WorkerIdentity },
    #[error("{what} {value} belongs to worker {owner}")]
    IdentityTaken { what: &'static str, value: String, owner: WorkerName },
    #[error("range {}={}-{} overlaps with ports {}-{} of worker {}, which has the same address \
             {address}; give the workers separate ranges, or remove that worker if it is the same \
             host",
        .range.name, .range.first, .range.last, .rival.first, .rival.last, .rival.worker)]
    AddressTaken { address: String, range: RangeSpec, rival: Site },
    #[error("port {port} of worker {worker} is {}", describe_taken(.taken))]
    PortNotFree { worker: WorkerName, port: Port, taken: PortUnavailable },
    #[error(
        "cannot place {name}{}: {shortage}",
        if .shortage.is_temporary() { " yet" } else { "" }
    )]
    NothingFits { name: InstanceName, shortage: Shortage },
    #[error("cannot place {name}, even if all workers were idle: {shortage}")]
    NeverFits { name: InstanceName, shortage: Shortage },
    #[error("cannot place {name}: what it needs is reserved for {}, which waits in the queue",
        .request.owner.qualify(.request.name()))]
    Reserved { name: InstanceName, request: Arc<Request> },
    #[error("cannot place {name}: what it needs is reserved for {vacancy}; if that server will not \
             return, release or stop {} for good", .vacancy.ended.name())]
    ReservedForRestart { name: InstanceName, vacancy: Arc<Vacancy> },
    #[error("cannot place {name}: the ports that it needs on worker {worker} are in use on worker \
             {}, which has the same address {}; give the workers separate ranges",
        .rival.worker, .rival.address)]
    PortsShared { name: InstanceName, worker: WorkerName, rival: Site },
    #[error("the successor of {name} would get no place")]
    NoPlaceForSuccessor { name: InstanceName },
    #[error("{0}")]
    OverQuota(Excess),
    #[error("{} has reached its limit of {what}, which is {limit}", .owner.short())]
    OwnerAtLimit { owner: Owner, what: &'static str, limit: u64 },
    #[error("the cluster has feature level {held}, which cannot be lowered to {asked}")]
    FeatureLevelPassed { asked: u32, held: u32 },
    #[error("there is no feature level {asked}: this version supports up to {known}")]
    FeatureLevelUnknown { asked: u32, known: u32 },
    #[error("the cluster already has {limit} {what}, which is the limit")]
    TableFull { what: &'static str, limit: usize },
    /// A transient error: see [`EntryBudget`](crate::EntryBudget).
    #[error("earlier requests have used up the work of this log entry; try again")]
    Overloaded,
    #[error("{caller} {why}")]
    Denied { caller: Arc<str>, why: Denial },
    #[error("there is another access token with the name or the secret of {name}")]
    AccessTokenTaken { name: Arc<str> },
    #[error(
        "another machine has the name {0}: pass another name with --worker; to replace that \
         machine, see `portwarden member remove` and `portwarden join-token create --take-over`"
    )]
    MachineTaken(WorkerName),
    #[error(
        "the first access token of this cluster exists already: an admin can create further ones"
    )]
    Bootstrapped,
    #[error(
        "the request needs feature level {needed}, and the cluster has {held}: `portwarden status` \
         shows how to raise it"
    )]
    NeedsFeatureLevel { needed: u32, held: u32 },
    /// A client that still waits for this request sends it again with `last` in its guard.
    #[error("a later request may have changed this setting; send this one again to replace it")]
    OutdatedSetting { last: u64 },
    #[error("this change was made, and a later one has replaced it")]
    ReplacedSetting,
    #[error("there is no access token {0}")]
    NoAccessToken(Arc<str>),
}

/// The rule that denies a command to its caller. The text continues a sentence that begins with the
/// name of the caller.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Denial {
    /// The caller may not change this object.
    #[error("{0}")]
    Access(String),
    #[error("can use priorities up to {most}, and not {requested}")]
    Priority { most: i32, requested: i32 },
    #[error("can hold GPUs for up to {most}, and not {requested}")]
    Time { most: Millis, requested: Millis },
}

impl Refusal {
    /// Refuses a caller that may not change an object. `what` follows its name in the message.
    pub(crate) fn no_access(caller: Arc<str>, what: impl Into<String>) -> Refusal {
        Refusal::Denied { caller, why: Denial::Access(what.into()) }
    }

    /// Whether the claims lack only resources or their turn, so that they may wait.
    pub(crate) fn allows_waiting(&self) -> bool {
        use Refusal::{
            NothingFits, OverQuota, Overloaded, PortsShared, Reserved, ReservedForRestart,
            WorkerNotReady,
        };
        matches!(
            self,
            NothingFits { .. }
                | WorkerNotReady { .. }
                | Reserved { .. }
                | ReservedForRestart { .. }
                | PortsShared { .. }
                | OverQuota(_)
                | Overloaded
        )
    }

    /// Adds the limit that has ended the search to a [`Refusal::NothingFits`].
    pub(crate) fn ended_by(self, limit: Option<SearchLimit>) -> Refusal {
        match self {
            Refusal::NothingFits { name, shortage } => {
                Refusal::NothingFits { name, shortage: shortage.ended_by(limit) }
            }
            other => other,
        }
    }
}

fn describe_tombstone(departed: &Option<Tombstone>) -> String {
    departed.as_ref().map_or_else(String::new, |Tombstone { revision, worker, why, by, .. }| {
        let by = by.as_ref().map_or_else(String::new, |by| format!(", by {by}"));
        format!("; it was {why} (worker {worker}, revision {revision}{by})")
    })
}
