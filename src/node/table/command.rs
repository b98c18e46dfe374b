//! The commands that change the table.
//!
//! Each [`Command`] is stored in the Raft log, and every replica applies it. This file has every
//! `match` over all commands: their properties, their validation, and the call of their rules. None
//! has a wildcard, so the compiler finds each place that lacks a new command. The rules themselves
//! are in `rules`, by subject.

use std::sync::Arc;

use bincode::{BorrowDecode, Encode};
use portwarden_identity::Principal;
use strum::{IntoStaticStr, VariantNames};

use super::access::TokenHash;
use super::allocation::Liveness;
use super::certificates::CertificateRecord;
use super::claim::{Claim, ClaimList};
use super::holder::Runner;
use super::levels::FEATURE_LEVEL_MIN;
use super::limits::{
    ALSO_IN_USE_MAX, GPUS_PER_WORKER_MAX, IDLE_ALLOCATIONS_MAX, NAME_MAX_BYTES, REASON_MAX_BYTES,
    TIME_MAX_MS,
};
use super::name::{
    InstanceName, Invalid, Leader, LeaseId, Millis, Port, Revision, Token, Uid, WorkerName,
    check_count, check_text,
};
use super::outcome::Outcome;
use super::queue::{Owner, Quota, Terms, check_cancelled, check_priority, check_team, check_terms};
use super::refusal::Refusal;
use super::rules::access::Target;
use super::rules::allocate::check_claims;
use super::rules::certificates::{check_name, check_records};
use super::rules::change::{Actor, Change};
use super::rules::cluster::Checkpoint;
use super::rules::quarantines::{
    SuspectGpu, check_gpu_indexes, check_port_count, check_suspect_gpus,
};
use super::rules::release::{Authority, ReclaimReason, StopKind};
use super::rules::workers::check_phase_change;
use super::sizing::Sizing;
use super::time::check_time;
use super::worker::{WorkerPatch, WorkerPhase, WorkerSpec};

/// A change of the table, proposed by a client, an operator or the leader itself.
///
/// Several commands guard against acting on outdated information:
///
/// - `token` must be the token of the current grant. A request of an earlier holder of the same
///   name is refused.
/// - `version` must be the allocation's current version. 0 turns this check off.
/// - `under` and [`Actor::Leader`] name the leader that proposed the command. The command is
///   refused if another leader wrote the log entry.
#[derive(Debug, Clone, PartialEq, Eq, IntoStaticStr, VariantNames, Encode, BorrowDecode)]
#[strum(serialize_all = "snake_case")]
pub enum Command {
    /// Adds a worker, or replaces the spec of an existing one. An existing worker keeps its
    /// allocations and quarantines, and also its identity if the new spec has none.
    RegisterWorker {
        name: WorkerName,
        spec: WorkerSpec,
    },
    /// Changes the spec of an existing worker. Fields of the patch that are `None` stay as they
    /// are.
    UpdateWorker {
        name: WorkerName,
        patch: WorkerPatch,
    },
    /// Changes whether a worker accepts new allocations.
    ///
    /// An operator sets `Ready`, `Cordoned` or `Draining`. On a lost or unverified worker, that
    /// phase takes effect when the worker is back. The leader sets `Lost` when the agent stops
    /// reporting, and `Ready` when it reports again.
    SetWorkerPhase {
        name: WorkerName,
        phase: WorkerPhase,
        by: Actor,
    },
    /// Ends the phase `Unverified`, which every worker has after a restore from a backup. The
    /// worker's records have been compared with its host, so it accepts new allocations again.
    VerifyWorker {
        name: WorkerName,
        by: Actor,
    },
    /// Removes a worker. Without `force`, this is refused while the worker has allocations. With
    /// `force`, an operator frees all of them; the text is the operator's reason.
    RemoveWorker {
        name: WorkerName,
        force: Option<String>,
    },
    /// Grants all claims or none of them. Several claims in one command are called a gang.
    Allocate {
        claims: ClaimList,
        /// The time to confirm, for claims that do not set their own.
        confirm_within: Millis,
        /// A revision that the client had seen when it chose the uids of the claims; the oldest one
        /// if the claims come from several clients. 0 if no client sent one. The table uses it to
        /// recognise a late copy of an old request (decision 3).
        known: Revision,
    },
    /// Reports that the instance runs. A `Reserved` or `Lingering` allocation becomes `Bound`. If
    /// `liveness` or `lease` is `None`, the allocation keeps the one it has.
    Confirm {
        name: InstanceName,
        token: Token,
        version: Revision,
        liveness: Option<Liveness>,
        lease: Option<LeaseId>,
    },
    /// Puts an allocation on a lease, or detaches it from its lease.
    Attach {
        name: InstanceName,
        token: Token,
        version: Revision,
        lease: Option<LeaseId>,
    },
    /// Ends an allocation and frees its ports and GPUs. It may linger instead, depending on the
    /// [`Authority`].
    Release {
        name: InstanceName,
        authority: Authority,
    },
    /// Asks the instance of an allocation to end, by setting its [`Stop`](super::Stop) mark. A
    /// waiting request leaves the queue.
    Stop {
        name: InstanceName,
        token: Token,
        reason: String,
        kind: StopKind,
    },
    /// Reports that a process outside the table uses `port`, so that the instance could not open
    /// it. The table quarantines the port and replaces it with another one.
    ReportConflict {
        name: InstanceName,
        token: Token,
        version: Revision,
        port: Port,
        /// If there is no other port, the allocation keeps this one instead of ending.
        or_keep: bool,
        /// Further ports of the worker that are in use. The allocation avoids them if it can.
        also_in_use: Vec<Port>,
    },
    /// Takes an allocation back from its holder. The leader proposes this after a missed deadline
    /// or on evidence from an agent. It is refused if the allocation has changed since the leader
    /// decided.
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
    /// The leader proposes this when an agent has seen the ports closed. It cannot lift an
    /// operator's quarantine, nor one that is newer than `seen`, the table revision that the agent
    /// had when it took its sample. For a [`Kept`](super::Kept) port, the leader proposes it twice.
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
    /// Puts quarantined GPUs back into use. The leader is restricted as in
    /// [`Command::LiftQuarantine`].
    LiftGpuQuarantine {
        worker: WorkerName,
        /// GPU indexes.
        gpus: Vec<u32>,
        by: Actor,
        seen: Revision,
    },
    /// Replaces the set of GPUs that foreign processes use. New allocations get these GPUs only if
    /// no others fit.
    MarkForeignUse {
        worker: WorkerName,
        /// GPU indexes. The list is empty to remove all marks.
        gpus: Vec<u32>,
        under: Leader,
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
    /// Switches `apply` to the rules of a higher feature level; the level never goes down. The
    /// leader proposes this only once every member supports the level, because a member that does
    /// not has to stop at this command.
    SetFeatureLevel {
        level: u32,
    },
    /// Creates an access token. With `bootstrap`, it is the first one of the cluster, and this
    /// works only once.
    CreateAccessToken {
        principal: Arc<Principal>,
        hash: TokenHash,
        expires_at: Option<Millis>,
        bootstrap: bool,
    },
    /// Removes the access token with this name. For a join token, this also revokes the
    /// certificates of the machines that have not joined with it.
    RevokeAccessToken {
        name: Arc<str>,
    },
    /// Sets the number of voters that the leader keeps. With `initial`, a number that is already
    /// set stays.
    SetSizing {
        sizing: Sizing,
        initial: bool,
    },
    /// Adds certificates to those that the cluster accepts: first those of all members, and then
    /// those of each machine that has a join token.
    RecordCertificates {
        records: Vec<CertificateRecord>,
    },
    /// Makes the cluster refuse all certificates with this name.
    RevokeCertificates {
        name: Arc<str>,
    },
    /// Like [`Command::Allocate`], for claims that have a priority, are preemptible, or may wait in
    /// the queue.
    Submit {
        claims: ClaimList,
        confirm_within: Millis,
        known: Revision,
        terms: Terms,
    },
    /// Withdraws claims. A waiting request leaves the queue, an allocation is released, and an
    /// unknown uid is fenced.
    Cancel {
        claims: Vec<(InstanceName, Uid)>,
    },
    /// Serves waiting requests until one of them changes. Each node applies this after every
    /// command, as far as the [`EntryBudget`](crate::EntryBudget) allows. The leader proposes it
    /// while work remains.
    Dispatch,
    /// Records that an allocation has lingered or had its stop mark for too long.
    MarkOverdue {
        name: InstanceName,
        token: Token,
        under: Leader,
    },
    /// Replaces the quota of an owner, or without one the default quota. An empty quota removes it.
    SetQuota {
        owner: Option<Owner>,
        quota: Quota,
    },
    /// Replaces the members of a team.
    SetTeam {
        team: Owner,
        members: Vec<Owner>,
    },
    /// Sets [`Allocation::seen_open`](super::Allocation::seen_open).
    MarkSeenOpen {
        name: InstanceName,
        token: Token,
        version: Revision,
        under: Leader,
    },
    /// Sets a stop mark that only takes the instance out of service discovery.
    Unlist {
        name: InstanceName,
        token: Token,
        reason: String,
    },
    /// Replaces the [`loopback_ports`](super::Allocation::loopback_ports) of an allocation. Ports
    /// that it does not hold are ignored.
    SetLoopbackPorts {
        name: InstanceName,
        token: Token,
        ports: Vec<Port>,
    },
    /// Advances the [`Clock`](super::Clock) by the time that has elapsed since it showed `from`. It
    /// changes nothing if the clock has another value.
    Tick {
        from: Millis,
        elapsed: Millis,
        under: Leader,
    },
    /// Changes the time limit or the priority of a waiting request or an allocation. `None` keeps a
    /// value.
    Update {
        name: InstanceName,
        token: Token,
        time: Option<Millis>,
        priority: Option<i32>,
    },
    /// Replaces the [`notice`](super::Allocation::notice) of an allocation. An empty text removes
    /// it.
    SetNotice {
        name: InstanceName,
        token: Token,
        text: String,
        under: Leader,
    },
    /// Asks as few of these idle allocations to end as the waiting `request` needs, and reserves
    /// their place for it. It is refused if the request would not fit then.
    StopIdle {
        request: InstanceName,
        idle: Vec<(InstanceName, Token)>,
        under: Leader,
    },
    /// Gives an allocation to a new holder, with a new token. Without `force`, it must not be on
    /// another lease.
    TakeOver {
        name: InstanceName,
        token: Token,
        lease: LeaseId,
        force: bool,
    },
    /// Records the process that will start the program of a grant, and moves the grant to its
    /// lease.
    Collect {
        name: InstanceName,
        token: Token,
        lease: LeaseId,
        runner: Arc<Runner>,
    },
}

/// The facts about a command that the table and the layers above it need before it is applied.
#[derive(Debug, Clone, Copy)]
pub struct Properties<'a> {
    /// The feature level that the command needs. Nodes that lack this level cannot decode the
    /// command.
    ///
    /// Only a new variant or a new field may raise it, and never a value that an older node can
    /// encode. An older leader would log such a command, and only the newer replicas would refuse
    /// it.
    pub feature_level: u32,
    pub lane: Lane,
    pub growth: Growth,
    /// A rough upper bound of the command's size in the log. It only has to keep log entries
    /// bounded.
    pub weight_bytes: usize,
    /// The leader that proposed the command, if the command is valid only in that leader's term.
    pub under: Option<Leader>,
    /// The objects that must be in the scope of the caller.
    pub target: Target<'a>,
}

/// The queue in which a command waits on the leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Lane {
    /// The command confirms, frees or quarantines resources, so a flood of allocations must not
    /// delay it.
    Urgent,
    Normal,
}

/// The effect of a command on the size of the table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Growth {
    /// The command adds workers, ports or allocations. The leader refuses it while disks are nearly
    /// full.
    Grows,
    /// The command adds at most a small record. Clients and operators may need it to keep or free
    /// resources.
    Steady,
}

/// The weight of a command without lists, and of each item in a list.
const BASE_WEIGHT_BYTES: usize = 512;
const ITEM_WEIGHT_BYTES: usize = 160;
/// This many port numbers or GPU indexes weigh as much as one item.
const NUMBERS_PER_ITEM: usize = 16;

/// The weight of a claim, in items.
fn weight_items(claim: &Claim) -> usize {
    let handle = if claim.adopt.is_some() { 8 } else { 0 };
    let holder = claim.holder.data_bytes().div_ceil(ITEM_WEIGHT_BYTES);
    let models = claim.gpus.as_ref().map_or(0, |gpus| gpus.filter.models.len());
    let exclusions: usize =
        claim.exclusions.values().map(|gpus| 2 + gpus.len() / NUMBERS_PER_ITEM).sum();

    8 + claim.ports.len() + claim.labels.len() + handle + holder + models + exclusions
}

impl Command {
    /// All values of [`Command::kind`].
    pub const KINDS: &[&str] = Command::VARIANTS;

    /// The name of the variant in snake case, for metrics and traces.
    pub fn kind(&self) -> &'static str {
        self.into()
    }

    /// Returns the properties of the command. Each arm must state all of them, so none has a
    /// default to forget.
    #[inline]
    pub fn properties(&self) -> Properties<'_> {
        use Growth::{Grows, Steady};
        use Lane::{Normal, Urgent};
        use Target::{Claims, Cluster, Instance, Lease, Uids, Worker};

        let (lane, growth, items, under, target) = match self {
            Command::RegisterWorker { name, spec } => {
                let items = spec.ranges.len()
                    + 2 * spec.gpus.len()
                    + spec.labels.len()
                    + (spec.reserved.len() + 3 * spec.gpu_links.len()) / NUMBERS_PER_ITEM;
                (Normal, Grows, items, None, Worker(name))
            }
            Command::UpdateWorker { name, patch } => {
                let items = patch.ranges.as_ref().map_or(0, Vec::len)
                    + 2 * patch.gpus.as_ref().map_or(0, Vec::len)
                    + patch
                        .gpu_links
                        .as_ref()
                        .map_or(0, |links| 3 * links.len() / NUMBERS_PER_ITEM)
                    + patch.labels.as_ref().map_or(0, |labels| labels.len())
                    + patch.reserved.as_ref().map_or(0, |ports| ports.len() / NUMBERS_PER_ITEM);
                // An agent reports a reboot with such a patch, which leads to reclaims.
                let growth = if patch.sets_only_identity() { Steady } else { Grows };
                (Normal, growth, items, None, Worker(name))
            }
            Command::SetWorkerPhase { name, by, .. } => {
                (Normal, Steady, 0, by.leader(), Worker(name))
            }
            Command::VerifyWorker { name, by } => (Urgent, Steady, 0, by.leader(), Worker(name)),
            Command::RemoveWorker { name, .. } => (Normal, Steady, 0, None, Worker(name)),
            Command::Allocate { claims, .. } | Command::Submit { claims, .. } => {
                let items = claims.iter().map(|claim| weight_items(claim)).sum();
                let wait = match self {
                    Command::Submit { terms, .. } => terms.wait,
                    _ => None,
                };
                (Normal, Grows, items, None, Claims(claims, wait))
            }
            Command::Confirm { name, lease, .. } | Command::Attach { name, lease, .. } => {
                (Urgent, Steady, 0, None, Instance(name, *lease))
            }
            Command::TakeOver { name, lease, .. } => {
                (Urgent, Steady, 0, None, Instance(name, Some(*lease)))
            }
            Command::Collect { name, lease, .. } => {
                (Urgent, Steady, 1, None, Instance(name, Some(*lease)))
            }
            Command::Release { name, .. } => (Urgent, Steady, 0, None, Instance(name, None)),
            Command::Stop { name, .. } => (Urgent, Steady, 0, None, Instance(name, None)),
            Command::Unlist { name, .. } => (Urgent, Steady, 0, None, Instance(name, None)),
            Command::SetLoopbackPorts { name, ports, .. } => {
                (Urgent, Steady, ports.len() / NUMBERS_PER_ITEM, None, Instance(name, None))
            }
            // The cost grows with the list, so the report is admitted like an allocation.
            Command::ReportConflict { name, also_in_use, .. } if !also_in_use.is_empty() => {
                let items = also_in_use.len() / NUMBERS_PER_ITEM;
                (Normal, Grows, items, None, Instance(name, None))
            }
            Command::ReportConflict { name, .. } => (Urgent, Steady, 0, None, Instance(name, None)),
            Command::Reclaim { under, .. } | Command::ExpireLease { under, .. } => {
                (Urgent, Steady, 0, Some(*under), Cluster)
            }
            Command::Quarantine { worker, ports, by, .. }
            | Command::LiftQuarantine { worker, ports, by, .. } => {
                (Urgent, Steady, ports.len() / NUMBERS_PER_ITEM, by.leader(), Worker(worker))
            }
            Command::QuarantineGpus { worker, gpus, by } => {
                (Urgent, Steady, 3 * gpus.len(), by.leader(), Worker(worker))
            }
            Command::LiftGpuQuarantine { worker, gpus, by, .. } => {
                (Urgent, Steady, gpus.len() / NUMBERS_PER_ITEM, by.leader(), Worker(worker))
            }
            Command::MarkForeignUse { gpus, under, .. } => {
                let items = gpus.len() / NUMBERS_PER_ITEM;
                (Urgent, Steady, items, Some(*under), Cluster)
            }
            Command::GrantLease { .. } => (Normal, Steady, 0, None, Cluster),
            Command::RevokeLease { id } => (Urgent, Steady, 0, None, Lease(*id)),
            Command::Checkpoint(_) => (Normal, Steady, 0, None, Cluster),
            Command::SetFeatureLevel { .. } => (Normal, Steady, 0, None, Cluster),
            Command::CreateAccessToken { .. } => (Normal, Steady, 0, None, Cluster),
            Command::RevokeAccessToken { .. } => (Urgent, Steady, 0, None, Cluster),
            Command::SetSizing { .. } => (Normal, Steady, 0, None, Cluster),
            Command::RecordCertificates { records } => {
                (Normal, Steady, 8 * records.len(), None, Cluster)
            }
            Command::RevokeCertificates { .. } => (Urgent, Steady, 0, None, Cluster),
            Command::Cancel { claims } => (Urgent, Steady, 3 * claims.len(), None, Uids(claims)),
            Command::Dispatch => (Urgent, Steady, 0, None, Cluster),
            Command::MarkOverdue { under, .. } => (Urgent, Steady, 0, Some(*under), Cluster),
            Command::SetQuota { .. } => (Normal, Steady, 0, None, Cluster),
            Command::SetTeam { members, .. } => (Normal, Steady, members.len(), None, Cluster),
            Command::MarkSeenOpen { under, .. } => (Normal, Steady, 0, Some(*under), Cluster),
            Command::Tick { under, .. } | Command::SetNotice { under, .. } => {
                (Urgent, Steady, 0, Some(*under), Cluster)
            }
            Command::Update { name, .. } => (Urgent, Steady, 0, None, Instance(name, None)),
            Command::StopIdle { idle, under, .. } => {
                (Urgent, Steady, 2 * idle.len(), Some(*under), Cluster)
            }
        };

        let weight_bytes = BASE_WEIGHT_BYTES + items * ITEM_WEIGHT_BYTES;
        // A command or a variant that the lowest level lacks must get its own level here.
        let claims = if let Claims(claims, _) = target { claims } else { &[] };
        let levels = claims.iter().map(|claim| claim.holder.feature_level());
        let feature_level = levels.fold(FEATURE_LEVEL_MIN, u32::max);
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

    /// Checks all limits that the field types do not enforce themselves. The server validates a
    /// command before it proposes it. [`apply()`](super::apply()) validates it again, so that a bad
    /// log entry cannot corrupt the table.
    ///
    /// # Errors
    ///
    /// Returns the first field that is outside its limits or conflicts with another field.
    pub fn validate(&self) -> Result<(), Invalid> {
        match self {
            Command::RegisterWorker { spec, .. } => spec.validate(),
            Command::Allocate { claims, confirm_within, known: _ } => {
                check_claims(claims, *confirm_within)
            }
            Command::Submit { claims, confirm_within, known: _, terms } => {
                check_claims(claims, *confirm_within)?;
                check_terms(claims, *terms)
            }
            Command::Tick { elapsed, .. } => {
                check_count("elapsed", elapsed.0 as usize, TIME_MAX_MS as usize)
            }
            Command::Update { time, priority, .. } => {
                check_time("time", *time)?;
                check_priority("priority", priority.unwrap_or_default())
            }
            Command::SetNotice { text, .. } => check_text("text", text, REASON_MAX_BYTES),
            Command::StopIdle { idle, .. } => check_count("idle", idle.len(), IDLE_ALLOCATIONS_MAX),
            Command::Cancel { claims } => check_cancelled(claims),
            Command::SetQuota { quota, owner: _ } => quota.validate(),
            Command::SetTeam { team, members } => check_team(team, members),
            Command::Quarantine { ports, reason, .. } => {
                check_port_count(ports)?;
                check_text("reason", reason, REASON_MAX_BYTES)
            }
            Command::SetLoopbackPorts { ports, .. } if ports.is_empty() => Ok(()),
            Command::LiftQuarantine { ports, .. } | Command::SetLoopbackPorts { ports, .. } => {
                check_port_count(ports)
            }
            Command::ReportConflict { also_in_use, .. } => {
                check_count("also_in_use", also_in_use.len(), ALSO_IN_USE_MAX)
            }
            Command::QuarantineGpus { gpus, .. } => check_suspect_gpus(gpus),
            Command::LiftGpuQuarantine { gpus, .. } => check_gpu_indexes(gpus.iter().copied()),
            Command::MarkForeignUse { gpus, .. } => {
                check_count("gpus", gpus.len(), GPUS_PER_WORKER_MAX)
            }
            Command::Confirm { liveness: Some(liveness), .. } => liveness.validate(),
            Command::Collect { runner, .. } => runner.validate().map_err(|e| e.within("runner")),
            Command::GrantLease { ttl } => Millis::span("ttl", ttl.0).map(drop),
            Command::RemoveWorker { force: Some(reason), .. }
            | Command::Reclaim { ground: ReclaimReason::Gone { reason, .. }, .. }
            | Command::Stop { reason, .. }
            | Command::Unlist { reason, .. }
            | Command::Release {
                authority: Authority::Operator { reason } | Authority::OperatorSawEnded { reason },
                ..
            } => check_text("reason", reason, REASON_MAX_BYTES),
            Command::UpdateWorker { patch, .. } => patch.validate(),
            Command::SetSizing { sizing, initial: _ } => sizing.validate(),
            Command::RecordCertificates { records } => check_records(records),
            Command::RevokeCertificates { name } => check_name(name),
            Command::SetWorkerPhase { phase, by, .. } => check_phase_change(*by, *phase),
            Command::CreateAccessToken { principal, .. } if !principal.role.is_for_clients() => {
                let limit = "reader, scheduler, agent, operator or admin";
                Err(Invalid::new("role", principal.role.name(), limit))
            }
            Command::VerifyWorker { .. }
            | Command::RemoveWorker { .. }
            | Command::Confirm { .. }
            | Command::Attach { .. }
            | Command::TakeOver { .. }
            | Command::Release { .. }
            | Command::Reclaim { .. }
            | Command::RevokeLease { .. }
            | Command::ExpireLease { .. }
            | Command::Checkpoint(_)
            | Command::Dispatch
            | Command::MarkOverdue { .. }
            | Command::MarkSeenOpen { .. }
            | Command::SetFeatureLevel { .. }
            | Command::CreateAccessToken { .. } => Ok(()),
            Command::RevokeAccessToken { name } => check_text("name", name, NAME_MAX_BYTES),
        }
    }

    /// Checks that the command exists at the feature level `held`. Every level has the command that
    /// raises it.
    ///
    /// # Errors
    ///
    /// Returns [`Refusal::NeedsFeatureLevel`] if the command needs a higher level.
    pub fn check_level(&self, held: u32) -> Result<(), Refusal> {
        if matches!(self, Command::SetFeatureLevel { .. }) {
            return Ok(());
        }
        match self.properties().feature_level {
            needed if needed > held => Err(Refusal::NeedsFeatureLevel { needed, held }),
            _ => Ok(()),
        }
    }

    /// Passes the command to its rule.
    pub(super) fn run(&self, change: &mut Change<'_>) -> Result<Outcome, Refusal> {
        match self {
            Command::RegisterWorker { name, spec } => change.register(name, spec),
            Command::UpdateWorker { name, patch } => change.update(name, patch),
            Command::SetWorkerPhase { name, phase, by } => change.set_phase(name, *phase, *by),
            Command::VerifyWorker { name, by: _ } => change.verify(name),
            Command::RemoveWorker { name, force } => change.remove_worker(name, force.as_deref()),
            Command::Allocate { claims, confirm_within, known } => {
                change.allocate(claims, *confirm_within, *known, Terms::default())
            }
            Command::Submit { claims, confirm_within, known, terms } => {
                change.allocate(claims, *confirm_within, *known, *terms)
            }
            Command::Cancel { claims } => change.cancel(claims),
            Command::Tick { from, elapsed, under: _ } => Ok(change.tick(*from, *elapsed)),
            Command::Update { name, token, time, priority } => {
                change.update_terms(name, *token, *time, *priority)
            }
            Command::SetNotice { name, token, text, under: _ } => {
                change.set_notice(name, *token, text)
            }
            Command::StopIdle { request, idle, under: _ } => change.stop_idle(request, idle),
            Command::Dispatch => Ok(change.dispatch()),
            Command::MarkOverdue { name, token, under: _ } => change.mark_overdue(name, *token),
            Command::SetQuota { owner, quota } => change.set_quota(owner.as_ref(), *quota),
            Command::SetTeam { team, members } => change.set_team(team, members),
            Command::Confirm { name, token, version, liveness, lease } => {
                change.confirm(name, *token, *version, liveness.as_ref(), *lease)
            }
            Command::Attach { name, token, version, lease } => {
                change.attach(name, *token, *version, *lease)
            }
            Command::TakeOver { name, token, lease, force } => {
                change.take_over(name, *token, *lease, *force)
            }
            Command::Release { name, authority } => change.release(name, authority),
            Command::Collect { name, token, lease, runner } => {
                change.collect(name, *token, *lease, runner)
            }
            Command::Stop { name, token, reason, kind } => change.stop(name, *token, reason, *kind),
            Command::Unlist { name, token, reason } => change.unlist(name, *token, reason),
            Command::SetLoopbackPorts { name, token, ports } => {
                change.set_loopback_ports(name, *token, ports)
            }
            Command::ReportConflict { name, token, version, port, or_keep, also_in_use } => {
                change.report_conflict(name, *token, *version, *port, *or_keep, also_in_use)
            }
            Command::MarkSeenOpen { name, token, version, under: _ } => {
                change.mark_seen_open(name, *token, *version)
            }
            Command::Reclaim { name, token, version, ground, under: _ } => {
                change.reclaim(name, *token, *version, ground)
            }
            Command::Quarantine { worker, ports, reason, by } => {
                change.quarantine(worker, ports, reason, *by)
            }
            Command::LiftQuarantine { worker, ports, by, seen } => {
                change.lift(worker, ports, *by, *seen)
            }
            Command::QuarantineGpus { worker, gpus, by } => {
                change.quarantine_gpus(worker, gpus, *by)
            }
            Command::LiftGpuQuarantine { worker, gpus, by, seen } => {
                change.lift_gpus(worker, gpus, *by, *seen)
            }
            Command::MarkForeignUse { worker, gpus, under: _ } => {
                change.mark_foreign_use(worker, gpus)
            }
            Command::GrantLease { ttl } => change.grant_lease(*ttl),
            Command::RevokeLease { id } => change.end_lease(*id, false),
            Command::ExpireLease { id, under: _ } => change.end_lease(*id, true),
            Command::Checkpoint(_) => Ok(Outcome::CheckpointLogged),
            Command::SetFeatureLevel { level } => change.set_feature_level(*level),
            Command::CreateAccessToken { principal, hash, expires_at, bootstrap } => {
                change.create_access_token(principal, *hash, *expires_at, *bootstrap)
            }
            Command::RevokeAccessToken { name } => change.revoke_access_token(name),
            Command::SetSizing { sizing, initial } => change.set_sizing(*sizing, *initial),
            Command::RecordCertificates { records } => change.record_certificates(records),
            Command::RevokeCertificates { name } => change.revoke_certificates(name),
        }
    }
}
