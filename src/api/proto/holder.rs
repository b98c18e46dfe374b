//! Helpers for the holder of a claim: a `run`, a hold, a submitted job or a handover.

use portwarden_identity::is_user_name;

use crate::v1::holder::{Handover, Hold, Kind};
use crate::v1::{Allocation, Holder, Runner, SubmittedJob, WaitingRequest};

/// The label with the number of a rank. A name alone could also be that of an unrelated job.
pub const RANK_LABEL: &str = "portwarden/rank";
/// The text between the name of a job and the number of a further rank, as in `train.rank1`.
pub const RANK_INFIX: &str = ".rank";

impl Holder {
    pub const HOLD: Holder = Holder { kind: Some(Kind::Hold(Hold {})) };
    pub const HANDOVER: Holder = Holder { kind: Some(Kind::Handover(Handover {})) };

    pub fn job(&self) -> Option<&SubmittedJob> {
        match &self.kind {
            Some(Kind::Job(job)) => Some(job),
            _ => None,
        }
    }

    /// The name of the array, if this is one of its jobs.
    pub fn array(&self) -> Option<&str> {
        self.job().map(|job| job.array.as_str()).filter(|array| !array.is_empty())
    }
}

impl From<Runner> for Holder {
    fn from(requester: Runner) -> Holder {
        Holder { kind: Some(Kind::Run(requester)) }
    }
}

impl From<SubmittedJob> for Holder {
    fn from(job: SubmittedJob) -> Holder {
        Holder { kind: Some(Kind::Job(job)) }
    }
}

impl Allocation {
    pub fn is_hold(&self) -> bool {
        self.holder == Some(Holder::HOLD)
    }

    /// Whether an enforcing agent ends the processes on its GPUs after the grace of a stop. The
    /// plain allocation of a Unix user needs a time limit for that, and a mark with a deadline.
    pub fn ends_like_hold(&self) -> bool {
        let is_limited =
            self.holder.is_none() && is_user_name(&self.granted_by) && self.time_ms > 0;
        self.is_hold() || is_limited && self.stop_grace().is_some()
    }

    pub fn is_handover(&self) -> bool {
        self.holder == Some(Holder::HANDOVER)
    }

    /// Whether `Reconcile` has requested the allocation.
    pub fn is_server_of_service(&self) -> bool {
        self.labels.contains_key("portwarden/service")
    }

    pub fn job(&self) -> Option<&SubmittedJob> {
        self.holder.as_ref()?.job()
    }

    pub fn array(&self) -> Option<&str> {
        self.holder.as_ref()?.array()
    }

    /// The `run` that has requested the allocation. With `--anywhere`, another process may
    /// supervise the program.
    pub fn requester(&self) -> Option<&Runner> {
        match &self.holder.as_ref()?.kind {
            Some(Kind::Run(requester)) => Some(requester),
            _ => None,
        }
    }
}

impl WaitingRequest {
    pub fn job(&self) -> Option<&SubmittedJob> {
        self.holder.as_ref()?.job()
    }

    pub fn array(&self) -> Option<&str> {
        self.holder.as_ref()?.array()
    }
}
