//! The stored parts of an allocation's [status](crate::AllocationStatus): its phase, and its marks.
//!
//! ```text
//!                            confirm
//! grant ──► Reserved ────────────────────► Bound ◄── grant with `bound`, or adoption
//!            │    ▲  ◄──────────────────── │   ▲
//!            │    │       port conflict    │   │
//!     holder │    │ port conflict,  holder │   │ confirm, or takeover
//!    is lost │    │ or takeover    is lost │   │ if it was confirmed
//!            ▼    │                        ▼   │
//!           ┌─────┴────────────────────────────┴─┐
//!           │             Lingering              │──► freed once the agent sees the instance end
//!           └────────────────────────────────────┘
//! ```
//!
//! - The holder is lost if it does not confirm in time, or if its lease ends. On a worker without
//!   an agent, the allocation is then freed instead. So is an uncollected grant.
//! - A release frees the allocation in any state. If the instance may still use its GPUs, CPUs or
//!   host memory, or if a runner's program may exist, it lingers instead, and cannot be revived.
//! - The leader also frees a `Bound` allocation once the agent has seen its instance end.
//! - A port conflict acts like a release if there is no port to replace it.
//!
//! [`Collection`] records whether a runner has taken the grant, and so whether a program may exist.
//! Two marks are independent of the state, and are never removed: [`Draining`] and [`Stop`].
//! The holder sets and removes a third one, [`Unhealthy`].

use std::sync::Arc;

use bincode::{BorrowDecode, Encode};
use strum::{IntoStaticStr, VariantArray};

use super::holder::Runner;
use super::liveness::Liveness;
use super::names::{LeaseId, Millis};

/// The phase of an allocation, with the data that exists in that phase.
#[derive(Debug, Clone, PartialEq, Eq, Encode, BorrowDecode)]
pub enum Lifecycle {
    /// The instance is starting. Its holder has to confirm the allocation in time.
    Reserved { lease: Option<LeaseId> },
    /// The holder has confirmed that the instance runs.
    Bound { lease: Option<LeaseId>, confirmation: Confirmation },
    /// The allocation has no holder, but its instance may still run. It keeps the confirmation if
    /// it was `Bound`.
    Lingering { cause: Cause, reason: Arc<str>, confirmation: Option<Confirmation> },
}

/// A holder's statement that its instance runs on the current ports.
#[derive(Debug, Clone, PartialEq, Eq, Encode, BorrowDecode)]
pub struct Confirmation {
    /// A handle by which the worker's agent can check whether the instance still runs.
    pub liveness: Option<Arc<Liveness>>,
}

impl Lifecycle {
    pub(crate) fn confirmation(&self) -> Option<&Confirmation> {
        match self {
            Lifecycle::Reserved { .. } => None,
            Lifecycle::Bound { confirmation, .. } => Some(confirmation),
            Lifecycle::Lingering { confirmation, .. } => confirmation.as_ref(),
        }
    }

    /// Returns the state under a holder with this lease. A lingering allocation returns to its
    /// earlier phase.
    pub(crate) fn with_lease(&self, lease: Option<LeaseId>) -> Lifecycle {
        match self.confirmation().cloned() {
            Some(confirmation) => Lifecycle::Bound { lease, confirmation },
            None => Lifecycle::Reserved { lease },
        }
    }
}

/// A [`Lifecycle`] without its data, as the API shows it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, IntoStaticStr)]
#[strum(serialize_all = "UPPERCASE")]
pub enum Phase {
    Reserved,
    Bound,
    Lingering,
}

impl Phase {
    pub fn name(self) -> &'static str {
        self.into()
    }
}

/// The transfer of an allocation to the process that starts its program (decision 38).
#[derive(Debug, Clone, PartialEq, Eq, Encode, BorrowDecode)]
pub enum Collection {
    /// No runner is recorded, and a program may use the allocation.
    Untracked,
    /// The allocation waits for its runner. No program uses it, so its end needs no evidence.
    Pending,
    Collected(Arc<Runner>),
}

impl Collection {
    /// Returns the state once a program may have started: after any change by a holder, and after
    /// a restore.
    pub(crate) fn no_longer_pending(self) -> Collection {
        match self {
            Collection::Pending => Collection::Untracked,
            other => other,
        }
    }
}

/// The marks of one allocation.
#[derive(Debug, Clone, Copy)]
pub struct Marks<'a> {
    pub unhealthy: Option<&'a Unhealthy>,
    pub draining: Option<&'a Draining>,
    pub stop: Option<&'a Stop>,
}

/// The mark of an instance that fails the health checks of its holder. Only service discovery acts
/// on it, because a busy server also misses checks.
#[derive(Debug, Clone, PartialEq, Eq, Encode, BorrowDecode)]
pub struct Unhealthy {
    /// The mark was set before or with the confirmation, so the instance has not been ready yet.
    pub starting: bool,
    /// The reason that the caller gave; it may be empty.
    pub reason: String,
    /// The leader's wall clock at that time, for display only.
    pub at: Millis,
}

impl Unhealthy {
    /// The reason with which the leader sets the mark if only orphaned processes remain. It cannot
    /// change, because marks outlive an upgrade.
    pub const ONLY_ORPHANS: &str = "its `run` has ended, and only orphaned processes remain";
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
