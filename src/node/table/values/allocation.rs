//! Allocations, the leases that keep them alive, and the tombstones of allocations that were taken
//! from their holders.

use std::sync::Arc;

use bincode::{BorrowDecode, Encode};
use imbl::OrdMap;
use portwarden_identity::{Principal, is_user_name};
use strum::{IntoStaticStr, VariantArray};

use super::claim::Claim;
use super::clock::TimeLimit;
use super::collections::SmallList;
use super::formatting::after_colon;
use super::holder::{Holder, Runner};
use super::liveness::{Handle, Liveness};
use super::names::{
    InstanceName, LeaseId, Millis, PortName, RangeName, Revision, Token, WorkerName,
};
use super::owner::Owner;
use super::worker_spec::GpuShare;
use crate::limits::COLLECT_MAX_MS;

/// The stage in the life of an allocation. Its ports and GPUs are held in every phase.
///
/// - A grant creates the allocation as `Reserved`, or as `Bound` if the claim asks for it.
/// - A confirmation makes it `Bound`.
/// - If the holder misses the time to confirm, or the lease ends, it becomes `Lingering`. On a
///   worker without an agent it is freed instead, and so is an uncollected grant.
/// - A release makes it `Lingering` too, if the instance may still use its GPUs or host memory.
/// - A reported port conflict makes it `Reserved` again, with another port.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, IntoStaticStr, Encode, BorrowDecode,
)]
#[strum(serialize_all = "UPPERCASE")]
pub enum Phase {
    /// The instance is starting. Its holder has to confirm the allocation within `confirm_within`.
    Reserved,
    /// The holder has confirmed that the instance runs.
    Bound,
    /// The holder did not confirm in time, or its lease ended. The instance may still be running,
    /// so the allocation is kept until the holder confirms it again or the agent has seen that the
    /// instance has ended. An allocation that was released (see [`Allocation::is_released`]) cannot
    /// be confirmed again.
    Lingering,
}

impl Phase {
    pub fn name(self) -> &'static str {
        self.into()
    }
}

/// The ports and GPUs of one worker that were granted for a [`Claim`].
#[derive(Debug, Clone, PartialEq, Eq, Encode, BorrowDecode)]
pub struct Allocation {
    /// The request as the client sent it. It contains the name and the uid of the allocation.
    pub claim: Arc<Claim>,
    pub worker: WorkerName,
    /// In the order of the port requests of the claim.
    pub ports: HeldPorts,
    /// In ascending order of index.
    pub gpus: Box<[HeldGpu]>,
    /// The fencing token of the current holder: the revision of the grant, or of the last takeover.
    pub token: Token,
    /// The revision of the grant, which all members of a gang share.
    pub first_token: Token,
    /// The token that the last takeover has replaced. `None` while the allocation has its first
    /// holder.
    pub taken_from: Option<Token>,
    /// Whether the worker is `Lost`, or `Unverified` with a silent agent. It is stored here too, so
    /// that a watch of the allocation shows each change.
    pub worker_lost: bool,
    /// The revision of the last change.
    pub version: Revision,
    pub phase: Phase,
    /// Whether the allocation was confirmed after its grant, or after the last replacement of a
    /// port.
    pub confirmed: bool,
    /// The reason why the allocation is `Lingering`. `None` in the other phases.
    pub reason: Option<Arc<str>>,
    /// Always `None` for a `Lingering` allocation, which has lost its lease.
    pub lease: Option<LeaseId>,
    /// A handle by which the worker's agent can check whether the instance still runs.
    pub liveness: Option<Arc<Liveness>>,
    /// The time that the allocation may stay `Reserved` after its last change.
    pub confirm_within: Millis,
    /// The leader's wall clock at the grant, for display only.
    pub granted_at: Millis,
    /// The leader's wall clock at the last change, for display only.
    pub changed_at: Millis,
    /// The caller that requested the allocation, and is its owner.
    pub granted_by: Option<Arc<str>>,
    /// The caller that made the last change. `None` after a change by the cluster itself.
    pub changed_by: Option<Arc<str>>,
    /// The number of ports that were replaced after a conflict.
    pub swaps: u32,
    /// The last change, so that a retried request for it returns the same result.
    pub last_change: Option<LastChange>,
    pub draining: Option<Arc<Draining>>,
    /// Set once the instance was asked to end.
    pub stop: Option<Arc<Stop>>,
    /// The owner towards whose quota the allocation counts: `granted_by`, or its team at the time
    /// of the request.
    pub owner: Owner,
    /// Set if the allocation is preemptible. The value is the revision of the grant, which
    /// identifies its gang. The token cannot do that, because all allocations have the same token
    /// after a restore.
    pub preemptible: Option<Revision>,
    /// The allocation has lingered or had its stop mark for too long. Waiting requests no longer
    /// reserve its resources.
    pub overdue: bool,
    /// The worker's agent has seen one of the ports in use, so closed ports mean that the instance
    /// has ended. The leader records this for confirmed allocations without a handle, so that it
    /// survives every restart (decision 7).
    pub seen_open: bool,
    /// The time that the request spent in the queue, for the history.
    pub waited: Millis,
    /// The ports that were replaced after conflicts, oldest first, for the history.
    pub replaced: Box<[Replacement]>,
    /// The ports that clients cannot reach, because the instance listens only on loopback or at
    /// another unpublished address. They are in the order of `ports`.
    pub loopback_ports: Box<[u16]>,
    /// The cluster clock at the grant, from which the queue computes the age. It is accurate to a
    /// minute.
    pub granted_clock: Millis,
    pub limit: Option<TimeLimit>,
    /// The priority of the request.
    pub priority: i32,
    /// The allocation got reserved GPUs, because its time limit was short enough.
    pub backfilled: bool,
    /// A warning from the leader to the holder, for example that a request waits for its idle GPUs.
    pub notice: Option<Arc<str>>,
    /// The grant waits for its runner, so no program uses it, and its end needs no evidence
    /// (decision 38). Every change by a holder clears this.
    pub uncollected: bool,
    /// The process that has collected the grant.
    pub runner: Option<Arc<Runner>>,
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

    /// Whether the token is that of the current holder or of an earlier one.
    pub fn has_had_token(&self, token: Token) -> bool {
        (self.first_token..=self.token).contains(&token)
    }

    /// The slot of the claim, until the instance is asked to end.
    pub fn occupied_slot(&self) -> Option<&InstanceName> {
        self.claim.slot.as_ref().filter(|_| self.stop.is_none())
    }

    /// Whether the lease belongs to a `run` on the worker, and so shows that the machine is alive.
    /// The lease of a scheduler or of an uncollected grant can be renewed from anywhere.
    pub fn is_supervised(&self) -> bool {
        self.lease.is_some() && self.claim.holder != Holder::Scheduler && !self.uncollected
    }

    /// Whether the allocation lingers only because its lease has ended. A restore forgets that.
    pub fn has_lease_ended(&self) -> bool {
        let lease_ended = ChangeKind::Lingered { cause: Cause::LeaseEnded };
        self.last_change.as_ref().is_some_and(|last| last.kind == lease_ended)
    }

    /// The time for which this version of the allocation may stay `Reserved`.
    pub fn reserved_for(&self) -> Millis {
        if self.uncollected {
            self.confirm_within.min(Millis(COLLECT_MAX_MS))
        } else {
            self.confirm_within
        }
    }

    /// Whether the allocation was released, and lingers only until there is evidence that its
    /// instance has ended.
    pub fn is_released(&self) -> bool {
        self.stop.as_ref().is_some_and(|stop| stop.cause >= StopCause::Released)
    }

    /// The grace of a preemptible allocation that was asked to end. After it, the leader reclaims
    /// the allocation if the agent sees it unused, whatever its holder does. Otherwise it would
    /// keep resources that no quota counts.
    pub fn preemption_grace(&self) -> Option<Millis> {
        self.preemptible.and(self.stop.as_ref()?.grace)
    }

    /// Whether the allocation is expected to end soon. If that takes too long, the leader proposes
    /// `MarkOverdue`.
    pub fn is_leaving(&self) -> bool {
        (self.stop.is_some() || self.phase == Phase::Lingering) && !self.overdue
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
        let handle = self.liveness.as_ref().map_or(0, |liveness| match &liveness.handle {
            Handle::Process { .. } => 0,
            Handle::Cgroup(text) | Handle::Container(text) => text.len(),
        });
        let gpus: usize = self.gpus.iter().map(|gpu| size_of_val(gpu) + gpu.uuid.len()).sum();
        let ports = size_of_val(self.ports.as_slice()) + size_of_val(&*self.replaced);
        let runner = self.runner.as_ref().map_or(0, |runner| runner.boot_id.len());
        self.claim.data_bytes() + runner + handle + ports + gpus
    }

    /// The name that the claim gives to one of the ports.
    pub fn port_name(&self, port: &HeldPort) -> Option<&PortName> {
        self.claim.ports.get(usize::from(port.request))?.name.as_ref()
    }

    /// The end on the cluster clock, unless the cluster has already asked the instance to end.
    pub(crate) fn pending_end(&self) -> Option<Millis> {
        let is_stopped = self.stop.as_ref().is_some_and(|stop| stop.grace.is_some());
        self.limit.filter(|_| !is_stopped).map(TimeLimit::ends)
    }

    pub fn is_owned_by(&self, caller: &Principal) -> bool {
        self.granted_by.as_ref() == Some(&caller.name)
    }

    /// The grace after which the leader reclaims an allocation in any phase, if the agent sees it
    /// unused. Besides a preemptible allocation, a plain one of a Unix user has it if its GPUs have
    /// a time limit. No `run` ends such an allocation, so it would evade the quota's `max_time`.
    pub fn reclaim_grace(&self) -> Option<Millis> {
        let ends_like_hold = self.claim.holder == Holder::Scheduler
            && self.granted_by.as_deref().is_some_and(is_user_name)
            && self.limit.is_some()
            && !self.gpus.is_empty();
        if ends_like_hold { self.stop.as_ref()?.grace } else { self.preemption_grace() }
    }
}

/// The mark of an instance that its holder has taken out of service discovery, so that it can
/// finish its requests. The mark is final, and does not ask the instance to end.
#[derive(Debug, Clone, PartialEq, Eq, Encode, BorrowDecode)]
pub struct Draining {
    /// The reason that the caller gave; it may be empty.
    pub reason: String,
    pub by: Option<Arc<str>>,
    /// The leader's wall clock at that time, for display only.
    pub at: Millis,
}

/// The mark of an allocation whose instance was asked to end (decision 22). The holder ends the
/// instance, and then releases the allocation.
///
/// The mark is never removed. It does not change the version of the allocation, so it invalidates
/// neither a request of the holder nor the evidence of an agent.
#[derive(Debug, Clone, PartialEq, Eq, Encode, BorrowDecode)]
pub struct Stop {
    pub cause: StopCause,
    /// The reason that the caller gave; it may be empty.
    pub reason: String,
    /// The caller that set the mark.
    pub by: Option<Arc<str>>,
    /// The leader's wall clock at that time, for display only.
    pub at: Millis,
    /// The time within which the holder must end the instance. It is set once the cluster itself
    /// has asked for the end, whatever the cause of the mark is. If a waiting request could stop
    /// the allocation, each request to end sets it.
    pub grace: Option<Millis>,
}

/// The command that set a [`Stop`]. A mark replaces an earlier one only if its cause is later in
/// this list.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, IntoStaticStr, Encode, BorrowDecode,
)]
#[strum(serialize_all = "snake_case")]
pub enum StopCause {
    /// A waiting request needs the place of this preemptible allocation. The holder keeps it until
    /// it has ended.
    Preempted,
    /// An operator needs the worker for maintenance. The instance can start again in a new
    /// allocation.
    Evicted,
    /// A waiting request needs the GPUs, which were idle for longer than the owner's quota allows.
    Idle,
    /// The time limit is over.
    Expired,
    /// A caller asked the instance to end. The holder keeps the allocation until then.
    Requested,
    /// A caller with the token released the allocation, although the instance may still run.
    Released,
    /// An operator released the allocation by force.
    Forced,
}

impl StopCause {
    pub fn name(self) -> &'static str {
        self.into()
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

/// The reason why the system ended an allocation or made it `Lingering`.
#[derive(
    Debug,
    Clone,
    Copy,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    IntoStaticStr,
    VariantArray,
    Encode,
    BorrowDecode,
)]
#[strum(serialize_all = "snake_case")]
pub enum Cause {
    /// Another process used one of its ports, and there was no replacement.
    Conflict,
    /// Its holder did not confirm it in time.
    Unconfirmed,
    /// Its lease expired or was revoked.
    LeaseEnded,
    /// The worker's agent saw that the instance had ended.
    Gone,
    /// The worker's agent came back in another network namespace of the same boot.
    NamespaceEnded,
    /// It was released while its instance may still run.
    Released,
}

impl Cause {
    pub const ALL: &[Cause] = Self::VARIANTS;

    /// The name of the cause in metrics.
    pub fn name(self) -> &'static str {
        self.into()
    }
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
