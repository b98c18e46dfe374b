//! The types that occur only as fields of commands.

use std::sync::Arc;

use bincode::{BorrowDecode, Encode};

use crate::limits::SPAN_MAX_MS;
use crate::values::claim::Claim;
use crate::values::digest::Digest;
use crate::values::names::{InstanceName, Leader, LeaseId, Millis, Revision, Token};
use crate::values::request::{RequestKind, RequestOptions};
use crate::values::worker_spec::WorkerIdentity;

/// The origin of a command that both an operator and the leader can propose.
///
/// A leader bases its commands on timers and agent reports that only it has. So the table refuses
/// them if another leader wrote the log entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, BorrowDecode)]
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

/// The facts that the caller of a release states.
///
/// A GPU must not get a new holder while the last one still runs. So an allocation with GPUs or
/// host memory lingers until the worker's agent has seen its instance end, unless the release
/// states that it has ended (decision 22).
#[derive(Debug, Clone, PartialEq, Eq, Encode, BorrowDecode)]
pub struct ReleaseFacts {
    pub by: Releaser,
    pub instance: InstanceReport,
    /// The caller has checked that the ports are closed, so they need no check by the agent.
    pub ports_closed: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Encode, BorrowDecode)]
pub enum Releaser {
    Holder(Token),
    /// An operator overrides the holder. The table keeps the reason in a tombstone.
    Operator {
        reason: String,
    },
}

/// The state of the instance, according to the caller of a release.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, BorrowDecode)]
pub enum InstanceReport {
    /// The table assumes that the instance may still run if it has a liveness handle.
    Unstated,
    MayRun,
    /// No rule of the table uses the exit code.
    Ended {
        exit_code: Option<i32>,
    },
}

impl ReleaseFacts {
    /// A release by the holder, which states nothing about its instance.
    pub fn by_holder(token: Token) -> Self {
        Self {
            by: Releaser::Holder(token),
            instance: InstanceReport::Unstated,
            ports_closed: false,
        }
    }

    /// A forced release of an instance that may still run.
    pub fn by_operator(reason: &str) -> Self {
        let by = Releaser::Operator { reason: reason.into() };
        Self { by, instance: InstanceReport::MayRun, ports_closed: false }
    }

    /// Whether the release overrides the holder, and so needs no token.
    pub fn is_forced(&self) -> bool {
        matches!(self.by, Releaser::Operator { .. })
    }

    pub fn exit_code(&self) -> Option<i32> {
        match self.instance {
            InstanceReport::Ended { exit_code } => exit_code,
            InstanceReport::Unstated | InstanceReport::MayRun => None,
        }
    }
}

/// The reason why the leader takes an allocation back.
#[derive(Debug, Clone, PartialEq, Eq, Encode, BorrowDecode)]
pub enum ReclaimReason {
    /// The holder did not confirm the allocation in time. The instance may still run, so on a
    /// worker with an agent the allocation becomes `Lingering` instead of being freed.
    Unconfirmed,
    /// The worker's agent has seen that the instance has ended. `identity` is the worker's identity
    /// at that time, and `seen` is the table revision that the agent had when it took its sample.
    Gone { identity: WorkerIdentity, seen: Revision, reason: String },
}

/// The meaning of a [`Command::Stop`](crate::Command).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Encode, BorrowDecode)]
pub enum StopKind {
    #[default]
    Instance,
    /// For a job of an array, the table also refuses all further claims of that array.
    Array,
    /// The instance must leave its worker, and can start again. A waiting request stays.
    Evict,
}

/// A GPU to quarantine.
#[derive(Debug, Clone, PartialEq, Eq, Encode, BorrowDecode)]
pub struct SuspectGpu {
    pub index: u32,
    /// The UUID of the GPU that had the problem. If another GPU has taken its index since, that one
    /// is not quarantined. `None` means whichever GPU has this index.
    pub uuid: Option<String>,
    pub reason: String,
}

/// A step in the comparison of the replicas' tables. `Take` comes first, and `Compare` later in the
/// log.
///
/// Computing a digest takes time proportional to the size of the table, and `apply` must stay fast.
/// So each replica computes its digest in the background, from a clone, and the comparison is a
/// command of its own. A replica with a different digest stops. The [`Outcome`](crate::Outcome)
/// does not mention this, because it must be the same on all replicas.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, BorrowDecode)]
pub enum Checkpoint {
    /// Every replica takes the digest of its table at this position of the log.
    Take,
    /// The digest that most replicas computed at an earlier `Take`, which was command number
    /// `command` (from 0) of log entry `entry`. A replica with another digest at that position
    /// stops.
    Compare { entry: u64, command: u32, revision: Revision, digest: Digest },
}

/// The arguments of [`Command::Replace`](crate::Command).
#[derive(Debug, Clone, PartialEq, Eq, Encode, BorrowDecode)]
pub struct Succession {
    /// The server that is asked to end, with the token and the reason for that.
    pub name: InstanceName,
    pub token: Token,
    pub reason: String,
    /// The claim of the successor, or of its rank 0. It must have a slot.
    pub claim: Arc<Claim>,
    pub priority: i32,
    /// The lease on which the successor waits.
    pub lease: LeaseId,
    /// As in [`Command::Allocate`](crate::Command).
    pub known: Revision,
    /// A waiting request of the same caller, which leaves the queue. The successor gets its
    /// position.
    pub instead_of: Option<InstanceName>,
}

impl Succession {
    /// The time to confirm, unless the claim sets its own.
    pub(crate) const CONFIRM_WITHIN: Millis = Millis(SPAN_MAX_MS);

    pub(crate) fn options(&self) -> RequestOptions {
        RequestOptions {
            priority: self.priority,
            wait: Some(self.lease),
            extensions: RequestKind::Successor.into(),
            ..RequestOptions::default()
        }
    }
}
