//! The commands that change the table, their outcomes and refusals, and the events for watchers.
//!
//! Each [`Command`] is stored in the Raft log, and every replica applies it. Applying never fails: the result
//! is an [`Outcome`] or a [`Refusal`], and it is the same on all replicas. A refused command changes nothing. A
//! command that changes nothing does not raise the revision.

use std::sync::Arc;

use portwarden_identity::Principal;
use smallvec::SmallVec;
use strum::{IntoStaticStr, VariantNames};

use super::access::{AccessToken, Target, TokenHash};
use super::address::Site;
use super::allocation::{Allocation, Lease, Liveness, ReleaseReason, Tombstone, after_colon};
use super::claim::Claim;
use super::digest::Digest;
use super::limits::*;
use super::name::{
    InstanceName, Invalid, Leader, LeaseId, Millis, Port, RangeName, Revision, Token, Uid,
    WorkerName, check_count, check_text,
};
use super::ports::PortUnavailable;
use super::sizing::Sizing;
use super::worker::{Identity, RangeSpec, Worker, WorkerPatch, WorkerPhase, WorkerSpec};

/// A change of the table, proposed by a client, an operator or the leader itself.
///
/// Several commands guard against acting on outdated information:
///
/// - `token` must be the token of the current grant. A request of an earlier holder of the same name is
///   refused.
/// - `version` must be the allocation's current version. 0 turns this check off.
/// - `under` and [`Actor::Leader`] name the leader that proposed the command. The command is refused if another
///   leader wrote the log entry.
#[derive(Debug, Clone, PartialEq, Eq, IntoStaticStr, VariantNames)]
#[strum(serialize_all = "snake_case")]
pub enum Command {
    /// Adds a worker, or replaces the spec of an existing one. An existing worker keeps its allocations and
    /// quarantines, and also its identity if the new spec has none.
    RegisterWorker {
        name: WorkerName,
        spec: WorkerSpec,
    },
    /// Changes the spec of an existing worker. Fields of the patch that are `None` stay as they are.
    UpdateWorker {
        name: WorkerName,
        patch: WorkerPatch,
    },
    /// Changes whether a worker accepts new allocations.
    ///
    /// An operator sets `Ready`, `Cordoned` or `Draining`. On a lost or unverified worker, that phase takes
    /// effect when the worker is back. The leader sets `Lost` when the agent stops reporting, and `Ready` when
    /// it reports again.
    SetWorkerPhase {
        name: WorkerName,
        phase: WorkerPhase,
        by: Actor,
    },
    /// Ends the phase `Unverified`, which every worker has after a restore from a backup. The worker's records
    /// have been compared with its host, so it accepts new allocations again.
    VerifyWorker {
        name: WorkerName,
        by: Actor,
    },
    /// Removes a worker. Without `force`, this is refused while the worker has allocations. With `force`, an
    /// operator frees all of them; the text is the operator's reason.
    RemoveWorker {
        name: WorkerName,
        force: Option<String>,
    },
    /// Grants all claims or none of them. Several claims in one command are called a gang.
    Allocate {
        claims: Vec<Arc<Claim>>,
        /// The time to confirm, for claims that do not set their own.
        confirm_within: Millis,
        /// A revision that the client had seen when it chose the uids of the claims; the oldest one if the
        /// claims come from several clients. 0 if no client sent one. The table uses it to recognise a late
        /// copy of an old request (decision 3).
        known: Revision,
    },
    /// Reports that the instance runs. A `Reserved` or `Lingering` allocation becomes `Bound`. If `liveness` or
    /// `lease` is `None`, the allocation keeps the one it has.
    Confirm {
        name: InstanceName,
        token: Token,
        version: Revision,
        liveness: Option<Liveness>,
        lease: Option<LeaseId>,
    },
    /// Moves an allocation to another lease, or to none.
    Attach {
        name: InstanceName,
        token: Token,
        version: Revision,
        lease: Option<LeaseId>,
    },
    /// Ends an allocation and frees its ports and GPUs.
    Release {
        name: InstanceName,
        authority: Authority,
    },
    /// Reports that a process outside the table uses `port`, so that the instance could not open it. The table
    /// quarantines the port and replaces it with another one.
    ReportConflict {
        name: InstanceName,
        token: Token,
        version: Revision,
        port: Port,
    },
    /// Takes an allocation back from its holder. The leader proposes this after a missed deadline or on
    /// evidence from an agent. It is refused if the allocation has changed since the leader decided.
    Reclaim {
        name: InstanceName,
        token: Token,
        version: Revision,
        ground: ReclaimReason,
        under: Leader,
    },
    /// Takes ports out of use, so that they are not granted.
    Quarantine {
        worker: WorkerName,
        ports: Vec<Port>,
        reason: String,
        by: Actor,
    },
    /// Puts quarantined and closing ports back into use.
    ///
    /// The leader proposes this when an agent has seen the ports closed. It cannot lift an operator's
    /// quarantine, nor one that is newer than `seen`, the table revision that the agent had when it looked.
    LiftQuarantine {
        worker: WorkerName,
        ports: Vec<Port>,
        by: Actor,
        seen: Revision,
    },
    /// Takes GPUs out of use: current holders keep them, but no new allocation gets them.
    QuarantineGpus {
        worker: WorkerName,
        gpus: Vec<SuspectGpu>,
        by: Actor,
    },
    /// Puts quarantined GPUs back into use. The leader is restricted as in [`Command::LiftQuarantine`].
    LiftGpuQuarantine {
        worker: WorkerName,
        /// GPU indexes.
        gpus: Vec<u32>,
        by: Actor,
        seen: Revision,
    },
    GrantLease {
        ttl: Millis,
    },
    /// Ends a lease at the request of its holder.
    RevokeLease {
        id: LeaseId,
    },
    /// Ends a lease that its holder did not keep alive.
    ExpireLease {
        id: LeaseId,
        under: Leader,
    },
    /// Compares the tables of the replicas. It does not change them.
    Checkpoint(Checkpoint),
    /// Switches `apply` to the rules of a higher feature level; the level never goes down. The leader proposes
    /// this only once every member supports the level, because a member that does not has to stop at this
    /// command.
    SetFeatureLevel {
        level: u32,
    },
    /// Creates an access token. With `bootstrap`, it is the first one of the cluster, and this works only once.
    CreateAccessToken {
        principal: Arc<Principal>,
        hash: TokenHash,
        expires_at: Option<Millis>,
        bootstrap: bool,
    },
    /// Removes the access token with this name.
    RevokeAccessToken {
        name: Arc<str>,
    },
    /// Sets the number of voters that the leader keeps. With `initial`, a number that is already set stays.
    SetSizing {
        sizing: Sizing,
        initial: bool,
    },
}

/// The origin of a command that both an operator and the leader can propose.
///
/// A leader bases its commands on timers and agent reports that only it has. So the table refuses them if
/// another leader wrote the log entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Actor {
    Operator,
    Leader(Leader),
}

impl Actor {
    pub(crate) fn leader(self) -> Option<Leader> {
        match self {
            Actor::Operator => None,
            Actor::Leader(leader) => Some(leader),
        }
    }
}

/// A GPU to quarantine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SuspectGpu {
    pub index: u32,
    /// The UUID of the GPU that had the problem. If another GPU has taken its index since, that one is not
    /// quarantined. `None` means whichever GPU has this index.
    pub uuid: Option<String>,
    pub reason: String,
}

/// The reason why the leader takes an allocation back.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ReclaimReason {
    /// The holder did not confirm the allocation in time. The instance may still run, so on a worker with an
    /// agent the allocation becomes `Lingering` instead of being freed.
    Unconfirmed,
    /// The worker's agent has seen that the instance has ended. `identity` is the worker's identity at that
    /// time, and `seen` is the table revision that the agent had when it looked.
    Gone { identity: Identity, seen: Revision, reason: String },
}

/// The origin of a command.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Origin {
    /// The leader that wrote the log entry.
    pub leader: Leader,
    /// The leader's wall clock when it wrote the entry, for display only. No decision depends on it.
    pub at: Millis,
    /// The caller that sent the command. `None` if the leader proposed it on its own, or if the node did not identify
    /// its callers.
    pub caller: Option<Arc<Principal>>,
}

/// A step in the comparison of the replicas' tables. `Take` comes first, and `Compare` later in the log.
///
/// Computing a digest takes time proportional to the size of the table, and `apply` must stay fast. So each
/// replica computes its digest in the background, from a clone, and the comparison is a command of its own. A
/// replica with a different digest stops. The [`Outcome`] does not mention this, because it must be the same on
/// all replicas.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Checkpoint {
    /// Every replica takes the digest of its table at this position of the log.
    Take,
    /// The digest that most replicas computed at an earlier `Take`, which was command number `command` (from 0)
    /// of log entry `entry`. A replica with another digest at that position stops.
    Compare { entry: u64, command: u32, revision: Revision, digest: Digest },
}

/// The right by which an allocation is released.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Authority {
    /// The holder reports that the instance has ended.
    Holder(Token),
    /// An operator overrides the holder. The table keeps the reason in a tombstone.
    Operator { reason: String },
    /// The holder reports that the instance has ended and that its ports are closed. The ports are free at
    /// once, without a check by the agent.
    HolderSawClosed(Token),
}

/// The facts about a command that the table and the layers above it need before it is applied.
#[derive(Debug, Clone, Copy)]
pub struct Properties<'a> {
    /// The lowest feature level that has the command. Nodes that do not support this level cannot decode it.
    pub feature_level: u32,
    pub lane: Lane,
    pub growth: Growth,
    /// A rough upper bound of the command's size in the log. It only has to keep log entries bounded.
    pub weight_bytes: usize,
    /// The leader that proposed the command, if the command is valid only in that leader's term.
    pub under: Option<Leader>,
    /// The objects that must be in the scope of the caller.
    pub target: Target<'a>,
}

/// The queue in which a command waits on the leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Lane {
    /// The command confirms, frees or quarantines resources, so a flood of allocations must not delay it.
    Urgent,
    Normal,
}

/// The effect of a command on the size of the table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Growth {
    /// The command adds workers, ports or allocations. The leader refuses it while disks are nearly full.
    Grows,
    /// The command adds at most a small record. Clients and operators may need it to keep or free resources.
    Steady,
}

/// The weight of a command without lists, and of each item in a list.
const BASE_WEIGHT_BYTES: usize = 512;
const ITEM_WEIGHT_BYTES: usize = 160;
/// This many port numbers or GPU indexes weigh as much as one item.
const NUMBERS_PER_ITEM: usize = 16;

impl Command {
    /// All values of [`Command::kind`].
    pub const KINDS: &[&str] = Command::VARIANTS;

    /// The name of the variant in snake case, for metrics and traces.
    pub fn kind(&self) -> &'static str {
        self.into()
    }

    /// Returns the properties of the command. Each arm must state all of them, so none has a default to forget.
    #[inline]
    pub fn properties(&self) -> Properties<'_> {
        use Growth::{Grows, Steady};
        use Lane::{Normal, Urgent};
        use Target::{Claims, Cluster, Instance, Lease, Worker};
        let (feature_level, lane, growth, items, under, target) = match self {
            Command::RegisterWorker { name, spec } => {
                let items = spec.ranges.len()
                    + 2 * spec.gpus.len()
                    + spec.labels.len()
                    + spec.reserved.len() / NUMBERS_PER_ITEM;
                (2, Normal, Grows, items, None, Worker(name))
            }
            Command::UpdateWorker { name, patch } => {
                let items = patch.ranges.as_ref().map_or(0, Vec::len)
                    + 2 * patch.gpus.as_ref().map_or(0, Vec::len)
                    + patch.labels.as_ref().map_or(0, |labels| labels.len())
                    + patch.reserved.as_ref().map_or(0, |ports| ports.len() / NUMBERS_PER_ITEM);
                // An agent reports a reboot with such a patch, which leads to reclaims.
                let growth = if patch.sets_only_identity() { Steady } else { Grows };
                (2, Normal, growth, items, None, Worker(name))
            }
            Command::SetWorkerPhase { name, by, .. } => {
                (2, Normal, Steady, 0, by.leader(), Worker(name))
            }
            Command::VerifyWorker { name, by } => (2, Urgent, Steady, 0, by.leader(), Worker(name)),
            Command::RemoveWorker { name, .. } => (2, Normal, Steady, 0, None, Worker(name)),
            Command::Allocate { claims, .. } => {
                let items = claims.iter().map(|c| 8 + c.ports.len() + c.labels.len()).sum();
                (2, Normal, Grows, items, None, Claims(claims))
            }
            Command::Confirm { name, lease, .. } | Command::Attach { name, lease, .. } => {
                (2, Urgent, Steady, 0, None, Instance(name, *lease))
            }
            Command::Release { name, .. } | Command::ReportConflict { name, .. } => {
                (2, Urgent, Steady, 0, None, Instance(name, None))
            }
            Command::Reclaim { under, .. } | Command::ExpireLease { under, .. } => {
                (2, Urgent, Steady, 0, Some(*under), Cluster)
            }
            Command::Quarantine { worker, ports, by, .. }
            | Command::LiftQuarantine { worker, ports, by, .. } => {
                (2, Urgent, Steady, ports.len() / NUMBERS_PER_ITEM, by.leader(), Worker(worker))
            }
            Command::QuarantineGpus { worker, gpus, by } => {
                (2, Urgent, Steady, 3 * gpus.len(), by.leader(), Worker(worker))
            }
            Command::LiftGpuQuarantine { worker, gpus, by, .. } => {
                (2, Urgent, Steady, gpus.len() / NUMBERS_PER_ITEM, by.leader(), Worker(worker))
            }
            Command::GrantLease { .. } => (2, Normal, Steady, 0, None, Cluster),
            Command::RevokeLease { id } => (2, Urgent, Steady, 0, None, Lease(*id)),
            Command::Checkpoint(_) => (2, Normal, Steady, 0, None, Cluster),
            Command::SetFeatureLevel { .. } => (2, Normal, Steady, 0, None, Cluster),
            Command::CreateAccessToken { .. } => (2, Normal, Steady, 0, None, Cluster),
            Command::RevokeAccessToken { .. } => (2, Urgent, Steady, 0, None, Cluster),
            Command::SetSizing { .. } => (3, Normal, Steady, 0, None, Cluster),
        };
        let weight_bytes = BASE_WEIGHT_BYTES + items * ITEM_WEIGHT_BYTES;
        Properties { feature_level, lane, growth, weight_bytes, under, target }
    }

    /// A [`Command::Allocate`] without a known revision.
    pub fn allocate(
        claims: impl IntoIterator<Item = impl Into<Arc<Claim>>>,
        confirm_within: Millis,
    ) -> Command {
        let claims = claims.into_iter().map(Into::into).collect();
        Command::Allocate { claims, confirm_within, known: Revision(0) }
    }

    /// Checks all limits that the field types do not enforce themselves. The server validates a command before
    /// it proposes it. [`apply()`](super::apply()) validates it again, so that a bad log entry cannot damage the
    /// table.
    pub fn validate(&self) -> Result<(), Invalid> {
        let check_port_count = |ports: &[Port]| match ports.len() {
            1..=QUARANTINE_PORTS_MAX => Ok(()),
            n => Err(Invalid::new("ports", n, format!("1 to {QUARANTINE_PORTS_MAX} ports"))),
        };
        match self {
            Command::RegisterWorker { spec, .. } => spec.validate(),
            Command::Allocate { claims, confirm_within, known: _ } => {
                Millis::span("confirm_within", confirm_within.0)?;
                if claims.is_empty() || claims.len() > CLAIMS_MAX {
                    let limit = format!("1 to {CLAIMS_MAX} claims");
                    return Err(Invalid::new("claims", claims.len(), limit));
                }
                let mut names = std::collections::BTreeSet::new();
                let mut ports: u32 = 0;
                for (i, claim) in claims.iter().enumerate() {
                    claim.validate().map_err(|e| e.within(format!("claims[{i}]")))?;
                    if !names.insert(&claim.name) {
                        let limit = "unique in the request";
                        return Err(Invalid::new(format!("claims[{i}].name"), &claim.name, limit));
                    }
                    ports += claim.ports.iter().map(|request| request.ports.count()).sum::<u32>();
                }
                check_count("claims.ports", ports as usize, PORTS_PER_ALLOCATE_MAX)
            }
            Command::Quarantine { ports, reason, .. } => {
                check_port_count(ports)?;
                check_text("reason", reason, REASON_MAX_BYTES)
            }
            Command::LiftQuarantine { ports, .. } => check_port_count(ports),
            Command::QuarantineGpus { gpus, .. } => {
                check_gpu_indexes(gpus.iter().map(|gpu| gpu.index))?;
                gpus.iter().enumerate().try_for_each(|(i, SuspectGpu { uuid, reason, .. })| {
                    let uuid = uuid.as_deref().unwrap_or_default();
                    check_text(&format!("gpus[{i}].uuid"), uuid, GPU_TEXT_MAX_BYTES)?;
                    check_text("reason", reason, REASON_MAX_BYTES)
                })
            }
            Command::LiftGpuQuarantine { gpus, .. } => check_gpu_indexes(gpus.iter().copied()),
            Command::Confirm { liveness: Some(liveness), .. } => liveness.validate(),
            Command::GrantLease { ttl } => Millis::span("ttl", ttl.0).map(drop),
            Command::RemoveWorker { force: Some(reason), .. }
            | Command::Reclaim { ground: ReclaimReason::Gone { reason, .. }, .. }
            | Command::Release { authority: Authority::Operator { reason }, .. } => {
                check_text("reason", reason, REASON_MAX_BYTES)
            }
            Command::UpdateWorker { patch, .. } => patch.validate(),
            Command::SetSizing { sizing, initial: _ } => sizing.validate(),
            Command::SetWorkerPhase { phase, by, .. } => check_phase_change(*by, *phase),
            Command::CreateAccessToken { principal, .. } if !principal.role.is_for_clients() => {
                let limit = "reader, scheduler, agent, operator or admin";
                Err(Invalid::new("role", principal.role.name(), limit))
            }
            Command::VerifyWorker { .. }
            | Command::RemoveWorker { .. }
            | Command::Confirm { .. }
            | Command::Attach { .. }
            | Command::Release { .. }
            | Command::ReportConflict { .. }
            | Command::Reclaim { .. }
            | Command::RevokeLease { .. }
            | Command::ExpireLease { .. }
            | Command::Checkpoint(_)
            | Command::SetFeatureLevel { .. }
            | Command::CreateAccessToken { .. } => Ok(()),
            Command::RevokeAccessToken { name } => check_text("name", name, NAME_MAX_BYTES),
        }
    }

    /// Refuses the command if it needs a higher feature level than `held`.
    pub fn check_level(&self, held: u32) -> Result<(), Refusal> {
        match self.properties().feature_level {
            needed if needed > held => Err(Refusal::NeedsFeatureLevel { needed, held }),
            _ => Ok(()),
        }
    }
}

fn check_gpu_indexes(indexes: impl ExactSizeIterator<Item = u32>) -> Result<(), Invalid> {
    if !(1..=GPUS_PER_WORKER_MAX).contains(&indexes.len()) {
        let limit = format!("1 to {GPUS_PER_WORKER_MAX} GPUs");
        return Err(Invalid::new("gpus", indexes.len(), limit));
    }
    let mut indexes = indexes;
    match indexes.find(|index| *index > GPU_INDEX_MAX) {
        Some(index) => Err(Invalid::new("gpus.index", index, format!("0 to {GPU_INDEX_MAX}"))),
        None => Ok(()),
    }
}

/// Checks that the actor may set this phase. An operator cannot set `Lost`, and the leader cannot set
/// `Cordoned` or `Draining`. No command sets `Unverified`; only a restore from a backup does.
fn check_phase_change(by: Actor, phase: WorkerPhase) -> Result<(), Invalid> {
    use WorkerPhase::{Cordoned, Draining, Lost, Ready};
    match (by, phase) {
        (Actor::Operator, Ready | Cordoned | Draining) | (Actor::Leader(_), Ready | Lost) => Ok(()),
        (Actor::Operator, _) => {
            Err(Invalid::new("phase", phase.name(), "READY, CORDONED or DRAINING"))
        }
        (Actor::Leader(_), _) => Err(Invalid::new("phase", phase.name(), "READY or LOST")),
    }
}

/// The result of a command, and the revision of the table after it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Applied {
    pub revision: Revision,
    pub outcome: Result<Outcome, Refusal>,
}

impl Applied {
    /// The workers of the allocations in the outcome.
    pub fn workers(&self) -> impl Iterator<Item = &WorkerName> {
        self.outcome.iter().flat_map(Outcome::allocations).map(|held| &held.worker)
    }
}

/// The result of a command that was not refused.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome {
    /// The worker after the command. All commands that change a worker return it.
    Worker(Arc<Worker>),
    /// `removed` is false if the worker did not exist.
    WorkerRemoved {
        removed: bool,
    },
    /// The allocations in the order of the claims. `repeated` is true if an earlier copy of the same request
    /// had already created them.
    Allocated {
        allocations: Vec<Arc<Allocation>>,
        repeated: bool,
    },
    Confirmed(Arc<Allocation>),
    Attached(Arc<Allocation>),
    /// The holder failed to confirm the allocation or to keep its lease alive, and it became `Lingering`.
    Lingers(Arc<Allocation>),
    /// The allocation that was freed; `None` if it did not exist any more.
    Released(Option<Arc<Allocation>>),
    /// The allocation after the reported port was replaced.
    Swapped(Arc<Allocation>),
    /// The reported port could not be replaced, so the whole allocation was freed.
    Reclaimed {
        allocation: Arc<Allocation>,
        reason: String,
    },
    Lease(Arc<Lease>),
    /// The lease before it ended; `None` if it did not exist any more.
    LeaseEnded(Option<Arc<Lease>>),
    /// The log has the checkpoint.
    CheckpointLogged,
    /// The feature level after the command.
    FeatureLevel(u32),
    AccessToken(Arc<AccessToken>),
    /// `revoked` is false if there was no such access token.
    AccessTokenRevoked {
        revoked: bool,
    },
    /// The setting after the command.
    Sizing(Sizing),
}

impl Outcome {
    /// All allocations that the outcome contains.
    pub fn allocations(&self) -> &[Arc<Allocation>] {
        match self {
            Outcome::Allocated { allocations, .. } => allocations,
            Outcome::Confirmed(allocation)
            | Outcome::Attached(allocation)
            | Outcome::Lingers(allocation)
            | Outcome::Released(Some(allocation))
            | Outcome::Swapped(allocation)
            | Outcome::Reclaimed { allocation, .. } => std::slice::from_ref(allocation),
            Outcome::Worker(_)
            | Outcome::WorkerRemoved { .. }
            | Outcome::Released(None)
            | Outcome::Lease(_)
            | Outcome::LeaseEnded(_)
            | Outcome::CheckpointLogged
            | Outcome::FeatureLevel(_)
            | Outcome::AccessToken(_)
            | Outcome::AccessTokenRevoked { .. }
            | Outcome::Sizing(_) => &[],
        }
    }
}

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
    #[error("{name} is not reclaimed: {what}")]
    NotProven { name: InstanceName, what: String },
    #[error("the command was proposed by {proposed}, and the leader is {leader} now")]
    Deposed { proposed: Leader, leader: Leader },
    #[error("{name} is already allocated on worker {} with uid {}; the request has another {difference}",
        .holder.worker, .holder.claim.uid)]
    NameTaken { name: InstanceName, holder: Arc<Allocation>, difference: &'static str },
    #[error("{name}: uid {uid} has been used, or was chosen too long ago to tell; use a new uid")]
    UidExpired {
        name: InstanceName,
        uid: Uid,
        /// The current revision. The client sends it along with its next uid.
        revision: Revision,
    },
    #[error("{name} has token {held}, and not {given}")]
    WrongToken { name: InstanceName, given: Token, held: Token },
    #[error("{name} has changed: its version is {held}, and not {given}")]
    WrongVersion { name: InstanceName, given: Revision, held: Revision },
    #[error("{name} does not hold port {port}")]
    PortNotHeld { name: InstanceName, port: Port },
    #[error("worker {worker} is {} and takes no new allocations", .phase.name())]
    WorkerNotReady { worker: WorkerName, phase: WorkerPhase },
    #[error("worker {worker} still holds {}, for example {example}", number_of(*.count, "allocation"))]
    WorkerInUse { worker: WorkerName, count: u64, example: InstanceName },
    #[error("worker {worker} cannot be changed: {what}")]
    WouldLose { worker: WorkerName, what: String },
    #[error(
        "worker {worker} is {held}, and its agent still reports; another boot or namespace can take the \
         worker over once that agent has been silent for --worker-lost-after"
    )]
    AgentReports { worker: WorkerName, held: Identity },
    #[error("{what} {value} belongs to worker {owner}")]
    IdentityTaken { what: &'static str, value: String, owner: WorkerName },
    #[error("range {}={}-{} overlaps with ports {}-{} of worker {}, which has the same address {address}; choose other ports, or remove that worker if it is the same host",
        .range.name, .range.first, .range.last, .rival.first, .rival.last, .rival.worker)]
    AddressTaken { address: String, range: RangeSpec, rival: Site },
    #[error("port {port} of worker {worker} is {}", describe_taken(.taken))]
    PortNotFree { worker: WorkerName, port: Port, taken: PortUnavailable },
    #[error("cannot place {name}{}: {shortage}", if .shortage.is_temporary() { " yet" } else { "" })]
    NothingFits { name: InstanceName, shortage: Shortage },
    #[error("the cluster has feature level {held}, which cannot be lowered to {asked}")]
    FeatureLevelPassed { asked: u32, held: u32 },
    #[error("there is no feature level {asked}: this version supports up to {known}")]
    FeatureLevelUnknown { asked: u32, known: u32 },
    #[error("the cluster already has {limit} {what}, which is the limit")]
    TableFull { what: &'static str, limit: usize },
    /// The caller may not change this object.
    #[error("{caller} {what}")]
    Denied { caller: Arc<str>, what: String },
    #[error("there is another access token with the name or the secret of {name}")]
    AccessTokenTaken { name: Arc<str> },
    #[error(
        "the first access token of this cluster exists already: an admin can create further ones"
    )]
    Bootstrapped,
    #[error(
        "the request needs feature level {needed}, and the cluster has {held}: `portwarden status` shows how to raise it"
    )]
    NeedsFeatureLevel { needed: u32, held: u32 },
}

/// The reason why a claim could not be placed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Shortage {
    #[error("worker {worker} {lack}")]
    OnWorker { worker: WorkerName, lack: Lack },
    /// No worker that the selector matches can serve the claim. The search is bounded: it tried `looked_at` of
    /// the `candidates`.
    #[error("{}", describe_selection(*.looked_at, *.candidates, *.not_ready, .reasons))]
    OnSelection {
        looked_at: u64,
        candidates: u64,
        /// Workers of the whole cluster that are not `Ready`. They are not candidates.
        not_ready: u64,
        /// For each missing resource, the number of workers that lack it. The most frequent comes first, and
        /// equally frequent ones are in the order of [`LackKind`].
        reasons: Vec<(LackKind, u64)>,
    },
}

/// The reason why a claim does not fit on one worker. The text continues a sentence that begins with "worker
/// w1".
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Lack {
    #[error("has no port range")]
    NoRanges,
    #[error("has no port range {0}")]
    NoRange(RangeName),
    #[error("cannot grant port {port}, which is {}", describe_taken(.taken))]
    Port { port: Port, taken: PortUnavailable },
    #[error(
        "has {} in range {range}; {wanted} requested ({held} held{}; {quarantined} quarantined; {reserved} reserved{})",
        number_of(u64::from(*.free), "free port"), by(.holders), describe_closing(*.closing)
    )]
    Ports {
        range: RangeName,
        wanted: u32,
        free: u32,
        held: u32,
        quarantined: u32,
        reserved: u32,
        /// Released ports that the worker's agent has not seen closed yet.
        closing: u32,
        /// Some of the allocations that hold the ports.
        holders: Vec<InstanceName>,
    },
    #[error(
        "has {} in range {range}, at most {longest} in a row; {wanted} in a row requested{}",
        number_of(u64::from(*.free), "free port"),
        if .longest_once_closed > .longest {
            format!(" ({longest_once_closed} in a row once its released ports are seen closed)")
        } else {
            String::new()
        }
    )]
    Band {
        range: RangeName,
        wanted: u32,
        longest: u32,
        /// The longest run once all closing ports are free.
        longest_once_closed: u32,
        free: u32,
    },
    #[error("has no GPU {0}")]
    NoGpu(u32),
    #[error("has {} of {} free on GPU {index}; {} requested{}",
        size(*.free_bytes), size(*.memory_bytes), size(*.wanted_bytes), in_use_by(.holders))]
    GpuMemory {
        index: u32,
        wanted_bytes: u64,
        free_bytes: u64,
        memory_bytes: u64,
        holders: Vec<InstanceName>,
    },
    #[error("cannot grant GPU {index}, which is quarantined{}", after_colon(.reason))]
    GpuQuarantined { index: u32, reason: String },
    #[error("cannot share GPU {index}, which reports no memory size: request it whole (exclusive)")]
    GpuSizeUnknown { index: u32 },
    #[error("cannot grant GPU {index} exclusively{}", in_use_by(.holders))]
    GpuBusy { index: u32, holders: Vec<InstanceName> },
    #[error("{}{}", describe_gpus(*.wanted, *.fitting, *.total, *.most_free_bytes, .holders), describe_quarantined(*.quarantined))]
    Gpus {
        wanted: u32,
        fitting: u32,
        total: u32,
        quarantined: u32,
        most_free_bytes: u64,
        /// Some of the allocations that hold the GPUs.
        holders: Vec<InstanceName>,
    },
    #[error("{}; {} requested", describe_memory(*.free_bytes, *.memory_bytes), size(*.wanted_bytes))]
    Memory { wanted_bytes: u64, free_bytes: u64, memory_bytes: u64 },
}

/// The kind of a [`Lack`], without its details, so that workers can be counted by it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum LackKind {
    Labels,
    NoRange,
    PortTaken,
    Ports,
    Band,
    NoGpu,
    GpuMemory,
    GpuBusy,
    Gpus,
    /// Enough ports were released, but the worker's agent has not seen them closed yet.
    Closing,
    GpuQuarantined,
    GpuSizeUnknown,
    Memory,
}

impl LackKind {
    /// A stable name for programs.
    pub fn name(self) -> &'static str {
        self.name_and_text().0
    }

    pub fn text(self) -> &'static str {
        self.name_and_text().1
    }

    fn name_and_text(self) -> (&'static str, &'static str) {
        match self {
            LackKind::Labels => ("labels", "the labels do not match"),
            LackKind::NoRange => ("range", "there is no such port range"),
            LackKind::PortTaken => ("port", "the port is not free"),
            LackKind::Ports => ("ports", "too few free ports"),
            LackKind::Band => ("band", "too few free ports in a row"),
            LackKind::NoGpu => ("gpu", "there is no such GPU"),
            LackKind::GpuMemory => ("gpu_memory", "too little free GPU memory"),
            LackKind::GpuBusy => ("idle_gpu", "the GPU is in use"),
            LackKind::Gpus => ("gpus", "too few suitable GPUs"),
            LackKind::Closing => ("closing", "released ports not seen closed yet"),
            LackKind::GpuQuarantined => ("gpu_quarantined", "the GPU is quarantined"),
            LackKind::GpuSizeUnknown => {
                ("gpu_size_unknown", "the GPU reports no memory size and can only be held whole")
            }
            LackKind::Memory => ("memory", "too little free host memory"),
        }
    }
}

impl Lack {
    /// Some of the allocations that hold the missing ports or GPUs.
    pub fn holders(&self) -> &[InstanceName] {
        match self {
            Lack::Port { taken: PortUnavailable::Held(holder), .. } => std::slice::from_ref(holder),
            Lack::Ports { holders, .. }
            | Lack::GpuMemory { holders, .. }
            | Lack::GpuBusy { holders, .. }
            | Lack::Gpus { holders, .. } => holders,
            Lack::NoRanges
            | Lack::NoRange(_)
            | Lack::Port { .. }
            | Lack::Band { .. }
            | Lack::NoGpu(_)
            | Lack::GpuQuarantined { .. }
            | Lack::GpuSizeUnknown { .. }
            | Lack::Memory { .. } => &[],
        }
    }

    /// Whether the shortage is temporary: it ends as soon as the worker's agent has seen the released ports
    /// closed.
    pub fn is_temporary(&self) -> bool {
        match self {
            Lack::Port { taken, .. } => *taken == PortUnavailable::Closing,
            Lack::Ports { wanted, free, closing, .. } => free + closing >= *wanted,
            Lack::Band { wanted, longest_once_closed, .. } => longest_once_closed >= wanted,
            _ => false,
        }
    }

    pub fn kind(&self) -> LackKind {
        match self {
            _ if self.is_temporary() => LackKind::Closing,
            Lack::NoRanges | Lack::NoRange(_) => LackKind::NoRange,
            Lack::Port { .. } => LackKind::PortTaken,
            Lack::Ports { .. } => LackKind::Ports,
            Lack::Band { .. } => LackKind::Band,
            Lack::NoGpu(_) => LackKind::NoGpu,
            Lack::GpuMemory { .. } => LackKind::GpuMemory,
            Lack::GpuBusy { .. } => LackKind::GpuBusy,
            Lack::Gpus { .. } => LackKind::Gpus,
            Lack::GpuQuarantined { .. } => LackKind::GpuQuarantined,
            Lack::GpuSizeUnknown { .. } => LackKind::GpuSizeUnknown,
            Lack::Memory { .. } => LackKind::Memory,
        }
    }
}

impl Shortage {
    /// Whether the shortage is temporary, as in [`Lack::is_temporary`], on at least one worker.
    pub fn is_temporary(&self) -> bool {
        match self {
            Shortage::OnWorker { lack, .. } => lack.is_temporary(),
            Shortage::OnSelection { reasons, .. } => {
                reasons.iter().any(|(kind, _)| *kind == LackKind::Closing)
            }
        }
    }
}

fn describe_closing(closing: u32) -> String {
    match closing {
        0 => String::new(),
        _ => format!("; {closing} released and not seen closed yet"),
    }
}

fn describe_memory(free_bytes: u64, memory_bytes: u64) -> String {
    match memory_bytes {
        0 => "has no host memory to reserve (see --memory of the worker)".into(),
        _ => format!("has {} of {} host memory free", size(free_bytes), size(memory_bytes)),
    }
}

fn describe_quarantined(gpus: u32) -> String {
    if gpus == 0 { String::new() } else { format!("; {gpus} quarantined") }
}

fn describe_tombstone(departed: &Option<Tombstone>) -> String {
    departed.as_ref().map_or_else(String::new, |Tombstone { revision, worker, why, by, .. }| {
        let by = by.as_ref().map_or_else(String::new, |by| format!(", by {by}"));
        format!("; it was {why} (worker {worker}, revision {revision}{by})")
    })
}

fn describe_gpus(
    wanted: u32,
    fitting: u32,
    total: u32,
    most_free_bytes: u64,
    holders: &[InstanceName],
) -> String {
    let gpus = number_of(total.into(), "GPU");
    match total {
        0 => "has no GPUs".into(),
        _ if total < wanted => format!("has {gpus}; {wanted} requested"),
        _ => format!(
            "has {gpus}, of which {fitting} can serve this request; {wanted} requested; at most {} are \
             free on one GPU{}",
            size(most_free_bytes),
            in_use_by(holders)
        ),
    }
}

/// `1 free port`, `2 free ports`.
fn number_of(count: u64, what: &str) -> String {
    format!("{count} {what}{}", if count == 1 { "" } else { "s" })
}

/// A number of bytes in the largest unit in which it is a whole number.
fn size(bytes: u64) -> String {
    let units = [(40, "TiB"), (30, "GiB"), (20, "MiB"), (10, "KiB")];
    let whole = |(shift, _): &(u32, &str)| bytes > 0 && bytes.trailing_zeros() >= *shift;
    match units.into_iter().find(whole) {
        Some((shift, unit)) => format!("{} {unit}", bytes >> shift),
        None => format!("{bytes} bytes"),
    }
}

fn describe_taken(taken: &PortUnavailable) -> String {
    match taken {
        PortUnavailable::Held(holder) => format!("held by {holder}"),
        PortUnavailable::Quarantined(reason) if reason.is_empty() => "quarantined".into(),
        PortUnavailable::Quarantined(reason) => format!("quarantined ({reason})"),
        PortUnavailable::Reserved => "reserved".into(),
        PortUnavailable::Closing => {
            "released, but not seen closed by the worker's agent yet".into()
        }
        PortUnavailable::Unmanaged => "in none of the worker's ranges".into(),
        PortUnavailable::OutOf(range) => format!("not in range {range}"),
    }
}

fn describe_selection(
    looked_at: u64,
    candidates: u64,
    not_ready: u64,
    reasons: &[(LackKind, u64)],
) -> String {
    let mut text = match looked_at {
        0 => "no ready worker matches the selector".into(),
        1 => "1 worker was tried".into(),
        _ if looked_at < candidates => {
            format!("{looked_at} of {candidates} candidate workers were tried")
        }
        _ => format!("{looked_at} workers were tried"),
    };
    let reasons = reasons.iter().map(|(kind, count)| format!("{} on {count}", kind.text()));
    let reasons = reasons.collect::<Vec<_>>().join(", ");
    if !reasons.is_empty() {
        text = format!("{text}: {reasons}");
    }
    match not_ready {
        0 => text,
        1 => format!("{text}; 1 worker of the cluster is not ready"),
        _ => format!("{text}; {not_ready} workers of the cluster are not ready"),
    }
}

/// How many holders a refusal names. The `holders` lists have at most one name more, which shows that there are
/// more holders.
pub(super) const HOLDERS_SHOWN: usize = 5;

fn list(names: &[InstanceName]) -> String {
    let shown: Vec<_> = names.iter().take(HOLDERS_SHOWN).map(InstanceName::as_str).collect();
    let more = if names.len() > HOLDERS_SHOWN { " and more" } else { "" };
    shown.join(", ") + more
}

/// Formats ` by a, b` for use after "held"; empty if there are no names.
fn by(names: &[InstanceName]) -> String {
    if names.is_empty() { String::new() } else { format!(" by {}", list(names)) }
}

/// Formats ` (in use by a, b)` for the end of a message; empty if there are no names.
fn in_use_by(names: &[InstanceName]) -> String {
    if names.is_empty() { String::new() } else { format!(" (in use by {})", list(names)) }
}

/// The changes that one command made, in order. Most commands make one, which needs no heap allocation.
pub type Events = SmallVec<[Event; 1]>;

/// A change of the table, as watchers receive it. All events of one command have the same revision.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event {
    /// A worker was registered, or its spec, phase or quarantines changed.
    Worker(Arc<Worker>),
    WorkerRemoved(WorkerName),
    Allocated(Arc<Allocation>),
    /// An allocation changed. Its `last_change` describes how.
    Changed(Arc<Allocation>),
    Released {
        allocation: Arc<Allocation>,
        why: ReleaseReason,
    },
    LeaseGranted(Arc<Lease>),
    /// `expired` is true if the lease was not kept alive, and false if its holder revoked it.
    LeaseEnded {
        lease: Arc<Lease>,
        expired: bool,
    },
    FeatureLevel(u32),
    /// An access token was created or revoked.
    AccessToken {
        name: Arc<str>,
        revoked: bool,
    },
    Sizing(Sizing),
}

impl Event {
    /// The allocation that changed, if the event is about one.
    pub fn allocation(&self) -> Option<&Allocation> {
        match self {
            Event::Allocated(allocation)
            | Event::Changed(allocation)
            | Event::Released { allocation, .. } => Some(allocation),
            Event::Worker(_)
            | Event::WorkerRemoved(_)
            | Event::LeaseGranted(_)
            | Event::LeaseEnded { .. }
            | Event::FeatureLevel(_)
            | Event::AccessToken { .. }
            | Event::Sizing(_) => None,
        }
    }
}
