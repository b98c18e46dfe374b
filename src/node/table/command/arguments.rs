//! The types that occur only as fields of commands.

use bincode::{BorrowDecode, Encode};

use crate::values::digest::Digest;
use crate::values::names::{Leader, Revision, Token};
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

/// The authority for a release.
///
/// A GPU must not get a new holder while the last one still runs. So an allocation with GPUs or
/// host memory lingers until the worker's agent has seen its instance end, unless the release
/// states that it has ended (decision 22).
#[derive(Debug, Clone, PartialEq, Eq, Encode, BorrowDecode)]
pub enum Authority {
    /// The holder is done with the allocation. If that has a handle, the instance may still run.
    Holder(Token),
    /// An operator overrides the holder. The table keeps the reason in a tombstone.
    Operator { reason: String },
    /// Like `Holder`, and the holder has checked that the ports are closed. They need no check by
    /// the agent.
    HolderSawClosed(Token),
    /// A caller with the token gives the allocation up, although the instance may still run.
    HolderMayRun(Token),
    /// An operator overrides the holder, and reports that the instance has ended.
    OperatorSawEnded { reason: String },
    /// Like `HolderSawEnded`, with the exit code of the instance for the history.
    HolderSawExit { token: Token, closed: bool, code: i32 },
    /// The holder reports that the instance has ended. With `closed`, it has also checked that the
    /// ports are closed.
    HolderSawEnded { token: Token, closed: bool },
}

impl Authority {
    /// Whether the release overrides the holder, and so needs no token.
    pub fn is_forced(&self) -> bool {
        matches!(self.facts().by, Releaser::Operator { .. })
    }

    /// The one place that translates the stored variants for the rules of a release.
    pub(crate) fn facts(&self) -> ReleaseFacts<'_> {
        use InstanceReport::{Ended, MayRun, Unstated};
        use Releaser::{Holder, Operator};

        let (by, instance, ports_closed) = match self {
            Self::Holder(token) => (Holder(*token), Unstated, false),
            Self::HolderSawClosed(token) => (Holder(*token), Unstated, true),
            Self::HolderMayRun(token) => (Holder(*token), MayRun, false),
            Self::HolderSawEnded { token, closed } | Self::HolderSawExit { token, closed, .. } => {
                (Holder(*token), Ended, *closed)
            }
            Self::Operator { reason } => (Operator { reason }, MayRun, false),
            Self::OperatorSawEnded { reason } => (Operator { reason }, Ended, false),
        };
        ReleaseFacts { by, instance, ports_closed }
    }
}

/// The three facts that an [`Authority`] states.
pub(crate) struct ReleaseFacts<'a> {
    pub by: Releaser<'a>,
    pub instance: InstanceReport,
    /// The holder has checked that the ports are closed.
    pub ports_closed: bool,
}

pub(crate) enum Releaser<'a> {
    Holder(Token),
    Operator { reason: &'a str },
}

/// The state of the instance, according to the caller of a release.
pub(crate) enum InstanceReport {
    Ended,
    MayRun,
    Unstated,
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
