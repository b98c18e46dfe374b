//! Allocations, the leases that keep them alive, and the tombstones of allocations that were taken
//! from their holders.

use std::sync::Arc;

use bincode::{BorrowDecode, Encode};
use imbl::OrdMap;
use portwarden_identity::{Principal, is_user_name};

use super::claim::Claim;
use super::clock::{Restart, TimeLimit};
use super::collections::SmallList;
use super::extensions::extensions;
use super::fallback::Fallback;
use super::formatting::after_colon;
use super::holder::{Holder, Runner};
use super::lifecycle::{
    Cause, Collection, Draining, Lifecycle, Marks, Phase, Stop, StopCause, Unhealthy,
};
use super::liveness::{Handle, Liveness};
use super::names::{
    InstanceName, LeaseId, Millis, PortName, RangeName, Revision, Token, WorkerName,
};
use super::owner::Owner;
use super::worker_spec::GpuShare;
use crate::levels::{FEATURE_LEVEL_MIN, RANKS_LEVEL, ROLLOUTS_LEVEL, SERVICES_LEVEL};
use crate::limits::COLLECT_MAX_MS;

/// The ports and GPUs of one worker that were granted for a [`Claim`].
#[derive(Debug, Clone, PartialEq, Eq, Encode, BorrowDecode)]
pub struct Allocation {
    // The request and its grant.
    /// The request as the client sent it. It contains the name and the uid of the allocation.
    pub claim: Arc<Claim>,
    pub grant: Grant,
    /// The owner towards whose quota the allocation counts: [`Grant::by`], or its team at the time
    /// of the request.
    pub owner: Owner,
    pub priority: i32,
    pub limit: Option<TimeLimit>,

    // The resources.
    pub worker: WorkerName,
    /// In the order of the port requests of the claim.
    pub ports: HeldPorts,
    /// In ascending order of index.
    pub gpus: Box<[HeldGpu]>,
    pub conflicts: PortConflicts,

    // The holder.
    /// The fencing token of the current holder: the revision of the grant, or of the last takeover.
    pub token: Token,
    /// The token that the last takeover has replaced.
    pub taken_from: Option<Token>,
    pub(crate) lifecycle: Lifecycle,
    pub(crate) collection: Collection,

    // The last change of the resources or the holder.
    pub version: Revision,
    /// The leader's wall clock, for display only.
    pub changed_at: Millis,
    /// `None` after a change by the cluster itself.
    pub changed_by: Option<Arc<str>>,
    pub last_change: Option<LastChange>,

    // The marks. They keep the version, so they invalidate no request of the holder.
    pub observed: Observations,
    /// A warning from the leader to the holder, for example that a request waits for its idle GPUs.
    pub notice: Option<Arc<str>>,
    pub(crate) unhealthy: Option<Arc<Unhealthy>>,
    pub(crate) draining: Option<Arc<Draining>>,
    pub(crate) stop: Option<Arc<Stop>>,
    /// The allocation has lingered or had its stop mark for too long. Waiting requests no longer
    /// reserve its resources.
    pub overdue: bool,

    pub extensions: AllocationExtensions,
}

extensions! {
    /// The later fields of an [`Allocation`]. A rule may set one only if the
    /// table has its feature level.
    pub struct AllocationExtensions {
        1 => restart: Arc<Restart>, since FEATURE_LEVEL_MIN;
        /// Whether all requests to end have come from the owner or the holder, and none was for
        /// good, so that the slot keeps its place. The stop mark cannot show this, because it
        /// stores only one request.
        2 => is_own_stop: bool, since FEATURE_LEVEL_MIN;
        /// The time limit that an operator has set for the slot. A restart gets at least this one.
        3 => operator_time: Millis, since FEATURE_LEVEL_MIN;
        /// The quota does not count the allocation while its worker is lost (`exemptions.rs`).
        4 => is_exempt: bool, since SERVICES_LEVEL;
        /// The cluster clock until which it may exceed a quota (`quota_deadlines.rs`).
        5 => quota_deadline: Millis, since ROLLOUTS_LEVEL;
        6 => fallback: Arc<Fallback>, since ROLLOUTS_LEVEL;
        /// The runner of a rank has checked its ports, and none can be replaced any more.
        7 => has_final_ports: bool, since RANKS_LEVEL;
    }
}

/// The facts about the creation of an allocation. No command changes them.
#[derive(Debug, Clone, PartialEq, Eq, Encode, BorrowDecode)]
pub struct Grant {
    /// The fencing token of the first holder. A restore gives all allocations the same new one.
    pub token: Token,
    /// The id that the members of a gang share, also after a restore: the revision of their grant.
    pub gang: Revision,
    /// The caller that requested the allocation.
    pub by: Option<Arc<str>>,
    /// The leader's wall clock, for display only.
    pub at: Millis,
    /// The cluster clock, from which the queue computes the age. It is accurate to a minute. A
    /// restart inherits it from the previous allocation of its slot.
    pub clock: Millis,
    /// The time that the request spent in the queue, for the history.
    pub waited: Millis,
    /// The time that the allocation may stay `Reserved` after each change.
    pub confirm_within: Millis,
    pub preemptible: bool,
    /// The allocation got reserved GPUs, because its time limit was short enough.
    pub backfilled: bool,
}

/// The facts that the worker has reported about an allocation.
#[derive(Debug, Clone, PartialEq, Eq, Default, Encode, BorrowDecode)]
pub struct Observations {
    /// The worker is `Lost`, or `Unverified` with a silent agent. This is stored here too, so that
    /// a watch of the allocation shows each change.
    pub worker_lost: bool,
    /// The worker's agent has seen one of the ports in use, so closed ports mean that the instance
    /// has ended. The leader records this for confirmed allocations without a handle, so that it
    /// survives every restart (decision 7).
    pub seen_open: bool,
    /// The ports that clients cannot reach, because the instance listens only on loopback or at
    /// another unpublished address. They are in the order of [`Allocation::ports`].
    pub loopback_ports: Box<[u16]>,
}

/// The conflicts after which an allocation got other ports.
#[derive(Debug, Clone, PartialEq, Eq, Default, Encode, BorrowDecode)]
pub struct PortConflicts {
    /// The number of conflicts. Each can replace several ports.
    pub swaps: u32,
    /// The replaced ports, oldest first, for the history.
    pub replaced: Box<[Replacement]>,
}

/// A port, or a block of contiguous ports, that an allocation held until a conflict replaced it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, BorrowDecode)]
pub struct Replacement {
    /// The index in [`Allocation::ports`] of the port, or of the first port of the block.
    pub position: u16,
    /// The port that was at this position.
    pub number: u16,
    /// The leader's wall clock at the replacement.
    pub at: Millis,
}

impl Allocation {
    pub fn name(&self) -> &InstanceName {
        &self.claim.name
    }

    pub fn phase(&self) -> Phase {
        match self.lifecycle {
            Lifecycle::Reserved { .. } => Phase::Reserved,
            Lifecycle::Bound { .. } => Phase::Bound,
            Lifecycle::Lingering { .. } => Phase::Lingering,
        }
    }

    pub fn lease(&self) -> Option<LeaseId> {
        match self.lifecycle {
            Lifecycle::Reserved { lease } | Lifecycle::Bound { lease, .. } => lease,
            Lifecycle::Lingering { .. } => None,
        }
    }

    pub fn lingering_reason(&self) -> Option<&str> {
        match &self.lifecycle {
            Lifecycle::Lingering { reason, .. } => Some(reason),
            Lifecycle::Reserved { .. } | Lifecycle::Bound { .. } => None,
        }
    }

    /// Whether the allocation is `Bound`, or was so before it began to linger.
    pub fn is_confirmed(&self) -> bool {
        self.lifecycle.confirmation().is_some()
    }

    /// Whether the holder has marked the instance as not ready yet.
    pub fn is_starting(&self) -> bool {
        self.unhealthy.as_ref().is_some_and(|mark| mark.starting)
    }

    /// Whether the instance has been ready, whatever has happened to it since.
    pub fn has_been_ready(&self) -> bool {
        self.is_confirmed() && !self.is_starting()
    }

    /// The reason why the instance fails its health checks, or is not ready yet. Unlike the status
    /// `Unhealthy`, it remains while the instance is out of contact or ending.
    pub fn failed_check(&self) -> Option<&str> {
        Some(&self.unhealthy.as_ref()?.reason)
    }

    pub fn stop_cause(&self) -> Option<StopCause> {
        Some(self.stop.as_ref()?.cause)
    }

    /// The time within which the holder must end the instance, if its stop has a deadline.
    pub fn stop_grace(&self) -> Option<Millis> {
        self.stop.as_ref()?.grace
    }

    /// The stored marks, for the conversion to the API and for checkers. Other code must use
    /// [`Allocation::status`] or a method such as [`Allocation::stop_grace`]; a lint checks that.
    pub fn marks(&self) -> Marks<'_> {
        Marks {
            unhealthy: self.unhealthy.as_deref(),
            draining: self.draining.as_deref(),
            stop: self.stop.as_deref(),
        }
    }

    /// Whether the agent has seen that the `run` and its program have ended, while other processes
    /// keep the allocation. Unlike a server that fails its checks, this one cannot recover.
    ///
    /// This is false if the allocation already had an unhealthy mark, which keeps its reason.
    pub fn has_only_orphans(&self) -> bool {
        self.taken_from.is_none() && self.failed_check() == Some(Unhealthy::ONLY_ORPHANS)
    }

    pub fn liveness(&self) -> Option<&Liveness> {
        self.lifecycle.confirmation()?.liveness.as_deref()
    }

    pub fn is_uncollected(&self) -> bool {
        matches!(self.collection, Collection::Pending)
    }

    pub fn runner(&self) -> Option<&Runner> {
        match &self.collection {
            Collection::Collected(runner) => Some(runner),
            Collection::Untracked | Collection::Pending => None,
        }
    }

    /// Whether a handover has no recorded runner. After a restore, its program may still run.
    pub fn is_handover_without_runner(&self) -> bool {
        self.claim.holder == Holder::Handover && self.runner().is_none()
    }

    /// The gang with which the allocation would be preempted, if it is preemptible.
    pub fn preemptible_gang(&self) -> Option<Revision> {
        self.grant.preemptible.then_some(self.grant.gang)
    }

    /// Whether the token is that of the current holder or of an earlier one.
    pub fn has_had_token(&self, token: Token) -> bool {
        (self.grant.token..=self.token).contains(&token)
    }

    /// The slot of the claim, until the instance is asked to end.
    pub fn occupied_slot(&self) -> Option<&InstanceName> {
        if self.stop.is_some() {
            return None;
        }
        self.claim.slot.as_ref()
    }

    /// Whether the lease belongs to a `run` on the worker, and so shows that the machine is alive.
    /// The lease of a scheduler or of an uncollected grant can be renewed from anywhere.
    pub fn is_supervised(&self) -> bool {
        self.lease().is_some() && self.claim.holder.traits().has_run && !self.is_uncollected()
    }

    /// Whether the machine may be dead, so that the slot admits a replacement.
    pub fn is_out_of_contact(&self) -> bool {
        self.observed.worker_lost && !self.is_supervised()
    }

    /// Whether the quota ignores the allocation, because it was replaced on a lost worker.
    pub fn is_exempt(&self) -> bool {
        self.extensions.is_exempt == Some(true)
    }

    /// Whether the allocation lingers only because its lease has ended.
    pub fn has_lease_ended(&self) -> bool {
        matches!(self.lifecycle, Lifecycle::Lingering { cause: Cause::LeaseEnded, .. })
    }

    /// The time for which this version of the allocation may stay `Reserved`.
    pub fn reserved_for(&self) -> Millis {
        if self.is_uncollected() || self.is_handover_without_runner() {
            self.grant.confirm_within.min(Millis(COLLECT_MAX_MS))
        } else {
            self.grant.confirm_within
        }
    }

    /// Whether the allocation was released, and lingers only until there is evidence that its
    /// instance has ended.
    pub fn is_released(&self) -> bool {
        self.stop_cause().is_some_and(|cause| cause >= StopCause::Released)
    }

    /// The grace of a preemptible allocation that was asked to end. After it, the leader reclaims
    /// the allocation if the agent sees it unused, whatever its holder does. Otherwise it would
    /// keep resources that no quota counts.
    pub fn preemption_grace(&self) -> Option<Millis> {
        if self.grant.preemptible { self.stop_grace() } else { None }
    }

    /// Whether the allocation has GPUs or CPUs.
    pub(crate) fn computes(&self) -> bool {
        !self.gpus.is_empty() || self.claim.cpus > 0
    }

    /// Whether the allocation is expected to end soon. If that takes too long, the leader proposes
    /// `MarkOverdue`.
    pub fn is_leaving(&self) -> bool {
        (self.stop.is_some() || self.phase() == Phase::Lingering) && !self.overdue
    }

    /// The version that the holder has seen last. It differs from `version` if the allocation
    /// became `Lingering`, because the holder had no part in that change.
    pub fn holder_version(&self) -> Revision {
        match &self.last_change {
            Some(LastChange { from, kind: ChangeKind::Lingered { .. } }) => *from,
            _ => self.version,
        }
    }

    /// An estimate of the memory for the parts whose size the caller chooses.
    pub fn data_bytes(&self) -> usize {
        let handle = self.liveness().map_or(0, |liveness| match &liveness.handle {
            Handle::Process { .. } => 0,
            Handle::Cgroup(text) | Handle::Container(text) => text.len(),
        });
        let gpus: usize = self.gpus.iter().map(|gpu| size_of_val(gpu) + gpu.uuid.len()).sum();
        let ports = size_of_val(self.ports.as_slice()) + size_of_val(&*self.conflicts.replaced);
        let runner = self.runner().map_or(0, |runner| runner.boot_id.len());
        let fallback = self.fallback().map_or(0, |kept| kept.claim.data_bytes());
        self.claim.data_bytes() + fallback + runner + handle + ports + gpus
    }

    /// The name that the claim gives to one of the ports.
    pub fn port_name(&self, port: &HeldPort) -> Option<&PortName> {
        self.claim.ports.get(usize::from(port.request))?.name.as_ref()
    }

    /// The end on the cluster clock, unless the cluster has already asked the instance to end.
    pub(crate) fn pending_end(&self) -> Option<Millis> {
        if self.stop_grace().is_some() { None } else { self.limit.map(TimeLimit::ends) }
    }

    pub fn is_owned_by(&self, caller: &Principal) -> bool {
        self.grant.by.as_ref() == Some(&caller.name)
    }

    /// The grace after which the leader reclaims an allocation in any phase, if the agent sees it
    /// unused. Besides a preemptible allocation, a plain one of a Unix user has it if its GPUs have
    /// a time limit. No `run` ends such an allocation, so it would evade the quota's `max_time`.
    pub fn reclaim_grace(&self) -> Option<Millis> {
        let ends_like_hold = !self.claim.holder.traits().has_run
            && self.grant.by.as_deref().is_some_and(is_user_name)
            && self.limit.is_some()
            && !self.gpus.is_empty();
        if ends_like_hold { self.stop_grace() } else { self.preemption_grace() }
    }
}

/// The ports of one allocation. A single port needs no heap allocation.
pub type HeldPorts = SmallList<HeldPort>;

#[derive(Debug, Clone, PartialEq, Eq, Encode, BorrowDecode)]
pub struct HeldPort {
    /// The index of the port request in the claim for which this port was granted.
    pub request: u16,
    pub range: RangeName,
    pub number: u16,
}

#[derive(Debug, Clone, PartialEq, Eq, Encode, BorrowDecode)]
pub struct HeldGpu {
    pub index: u32,
    pub uuid: String,
    /// The memory that the allocation holds on this GPU; all of it if `exclusive`.
    pub memory_bytes: u64,
    pub exclusive: bool,
}

impl HeldGpu {
    pub(crate) fn share(&self) -> GpuShare {
        if self.exclusive { GpuShare::Exclusive } else { GpuShare::MemoryBytes(self.memory_bytes) }
    }
}

/// A time to live that several allocations share. Its holder keeps it alive with requests to the
/// leader.
///
/// The table stores only the duration. The leader watches the deadline and proposes
/// [`Command::ExpireLease`](crate::Command).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Lease {
    /// The revision of the grant.
    pub id: LeaseId,
    pub ttl: Millis,
    /// The caller that created the lease.
    pub owner: Option<Arc<str>>,
    /// The names of the allocations on this lease.
    pub allocations: OrdMap<InstanceName, ()>,
}

/// A record of an allocation that its holder did not release itself. It lets the table explain to a
/// late holder what happened.
#[derive(Debug, Clone, PartialEq, Eq, Encode, BorrowDecode)]
pub struct Tombstone {
    /// The revision at which the allocation ended.
    pub revision: Revision,
    /// The leader's wall clock at that time, for display only.
    pub at: Millis,
    pub worker: WorkerName,
    pub token: Token,
    pub why: ReleaseReason,
    /// The caller that ended the allocation. `None` if it was the cluster itself.
    pub by: Option<Arc<str>>,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, Encode, BorrowDecode)]
pub enum ReleaseReason {
    #[error("released by its holder")]
    ByHolder,
    #[error("forced out{}", after_colon(.reason))]
    Forced { reason: String },
    #[error("reclaimed: {reason}")]
    Reclaimed { cause: Cause, reason: String },
}

/// The last change of an allocation. If a client retries the request for it, the table recognises
/// the retry and returns the same result.
#[derive(Debug, Clone, PartialEq, Eq, Encode, BorrowDecode)]
pub struct LastChange {
    /// The version that the change applied to, as its client sent it. After the allocation became
    /// `Lingering`, this may be the version from before.
    pub from: Revision,
    pub kind: ChangeKind,
}

#[derive(Debug, Clone, PartialEq, Eq, Encode, BorrowDecode)]
pub enum ChangeKind {
    Confirmed,
    Attached,
    /// The allocation became `Lingering`.
    Lingered {
        cause: Cause,
    },
    /// `port` was replaced after its holder reported a conflict.
    Swapped {
        port: u16,
    },
    TakenOver,
}
