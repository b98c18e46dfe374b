//! The commands that change the table, and their results.
//!
//! Each [`Command`] is stored in the Raft log, and every replica applies it. Three functions match
//! on all commands: `properties`, `validate`, and `run` in `rules/apply.rs`. None has a wildcard,
//! so the compiler finds each one that lacks a new command.

pub(crate) mod arguments;
pub(crate) mod guard;
pub(crate) mod outcome;
pub(crate) mod properties;
pub(crate) mod refusal;
pub(crate) mod shortage;
pub(crate) mod validate;

use std::sync::Arc;

use bincode::{BorrowDecode, Encode};
use portwarden_identity::Principal;
use strum::{IntoStaticStr, VariantNames};

use self::arguments::{
    Actor, Checkpoint, ReclaimReason, ReleaseFacts, StopKind, Succession, SuspectGpu,
};
use self::guard::Setting;
use crate::state::access_tokens::TokenHash;
use crate::state::certificates::CertificateRecord;
use crate::state::worker::WorkerPhase;
use crate::values::claim::{Claim, ClaimList};
use crate::values::guard::Guard;
use crate::values::holder::Runner;
use crate::values::liveness::Liveness;
use crate::values::names::{
    InstanceName, Leader, LeaseId, Millis, Port, Revision, Token, Uid, WorkerName,
};
use crate::values::owner::Owner;
use crate::values::quota::Quota;
use crate::values::request::RequestOptions;
use crate::values::sizing::Sizing;
use crate::values::worker_spec::{WorkerPatch, WorkerSpec};

/// A change of the table, proposed by a client, an operator or the leader itself.
///
/// Several commands guard against acting on outdated information:
///
/// - `token` must be the token of the current grant. A request of an earlier holder of the same
///   name is refused.
/// - `version` must be the allocation's current version. 0 turns this check off.
/// - [`Command::Guarded`] keeps a late copy from undoing a newer setting.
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
        options: RequestOptions,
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
    /// [`ReleaseFacts`].
    Release {
        name: InstanceName,
        facts: ReleaseFacts,
    },
    /// Asks the instance of an allocation to end, by setting its [`Stop`](crate::Stop) mark. A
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
    /// had when it took its sample. For a [`Kept`](crate::Kept) port, the leader proposes it twice.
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
    /// Sets [`seen_open`](crate::Observations::seen_open).
    MarkSeenOpen {
        name: InstanceName,
        token: Token,
        version: Revision,
        under: Leader,
    },
    /// Sets the [`Draining`](crate::Draining) mark, which takes the instance out of service
    /// discovery.
    Unlist {
        name: InstanceName,
        token: Token,
        reason: String,
    },
    /// Replaces the [`loopback_ports`](crate::Observations::loopback_ports) of an allocation. Ports
    /// that it does not hold are ignored.
    SetLoopbackPorts {
        name: InstanceName,
        token: Token,
        ports: Vec<Port>,
    },
    /// Advances the [`Clock`](crate::Clock) by the time that has elapsed since it showed `from`. It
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
    /// Replaces the [`notice`](crate::Allocation::notice) of an allocation. An empty text removes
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
    /// Sets the [`Unhealthy`](crate::Unhealthy) mark, or removes it if there is no `failure`.
    SetHealth {
        name: InstanceName,
        token: Token,
        failure: Option<String>,
    },
    /// A [`Command::Confirm`] that also states whether the instance is ready for requests.
    ConfirmReadiness {
        name: InstanceName,
        token: Token,
        version: Revision,
        liveness: Option<Liveness>,
        lease: Option<LeaseId>,
        is_ready: bool,
    },
    /// A [`Command::Release`] after which the slot keeps no place, even if the allocation has
    /// already ended.
    ReleaseForGood {
        name: InstanceName,
        facts: ReleaseFacts,
    },
    /// The same for a [`Command::Stop`].
    StopForGood {
        name: InstanceName,
        token: Token,
        reason: String,
        kind: StopKind,
    },
    /// Asks a server to end, and queues its successor with a guaranteed place. It does both or
    /// neither.
    Replace(Box<Succession>),
    /// A command that sets a value, with a guard against its late copies.
    Guarded {
        guard: Guard,
        setting: Setting,
    },
    /// Ends the limits on the inherited tokens and certificates with these names, or with `None` on
    /// all of them.
    ConfirmCredentials {
        names: Option<Vec<Arc<str>>>,
    },
    /// A [`Command::Collect`] for a rank of a server. With `has_final_ports`, it also marks the
    /// ports as final.
    CollectRank {
        name: InstanceName,
        token: Token,
        lease: LeaseId,
        runner: Arc<Runner>,
        has_final_ports: bool,
    },
}

impl Command {
    /// All values of [`Command::kind`].
    pub const KINDS: &[&str] = Command::VARIANTS;

    /// The name of the variant in snake case, for metrics and traces.
    pub fn kind(&self) -> &'static str {
        self.into()
    }

    /// The facts of a release of either kind.
    pub fn release_facts(&self) -> Option<&ReleaseFacts> {
        match self {
            Command::Release { facts, .. } | Command::ReleaseForGood { facts, .. } => Some(facts),
            _ => None,
        }
    }

    /// A [`Command::Allocate`] with the default options, and without a known revision.
    pub fn allocate(
        claims: impl IntoIterator<Item = impl Into<Arc<Claim>>>,
        confirm_within: Millis,
    ) -> Command {
        let claims = claims.into_iter().map(Into::into).collect();
        Command::Allocate {
            claims,
            confirm_within,
            known: Revision(0),
            options: RequestOptions::default(),
        }
    }
}
