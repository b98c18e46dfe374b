//! The kinds of clients that hold claims (decision 38).

use std::sync::Arc;

use bincode::{BorrowDecode, Encode};

use super::invalid::{Invalid, check_text};
use super::names::{InstanceName, Uid};
use crate::limits::ADDRESS_MAX_BYTES;

#[derive(Debug, Clone, PartialEq, Eq, Default, Encode, BorrowDecode)]
pub enum Holder {
    /// Any client of the API.
    #[default]
    Scheduler,
    /// This `portwarden run` waits for the grant.
    Run(Arc<Runner>),
    /// `portwarden hold`.
    Hold,
    Job(Arc<SubmittedJob>),
    /// A scheduler hands the grant to a `portwarden run` on the granted worker (decision 45).
    Handover,
}

impl Holder {
    /// Whether the holder starts its program only after [`Command::Collect`](crate::Command).
    pub fn collects(&self) -> bool {
        matches!(self, Holder::Run(_) | Holder::Job(_) | Holder::Handover)
    }

    pub(crate) fn data_bytes(&self) -> usize {
        match self {
            Holder::Scheduler | Holder::Hold | Holder::Handover => 0,
            Holder::Run(requester) => requester.boot_id.len(),
            Holder::Job(job) => {
                job.submission.as_str().len()
                    + job.array.as_ref().map_or(0, |array| array.as_str().len())
            }
        }
    }
}

/// A process of portwarden that supervises a program, or waits to do so.
#[derive(Debug, Clone, PartialEq, Eq, Encode, BorrowDecode)]
pub struct Runner {
    pub pid: u32,
    pub start_ticks: u64,
    pub boot_id: String,
    pub pid_namespace: u64,
    /// The program starts a container, whose processes do not descend from the runner.
    pub has_container: bool,
}

impl Runner {
    /// # Errors
    ///
    /// Fails if the PID is 0, or if the boot ID is too long or has control characters.
    pub fn validate(&self) -> Result<(), Invalid> {
        if self.pid == 0 {
            return Err(Invalid::new("process.pid", 0, "1 or more"));
        }
        check_text("boot_id", &self.boot_id, ADDRESS_MAX_BYTES)
    }
}

/// A job of `portwarden submit`.
#[derive(Debug, Clone, PartialEq, Eq, Encode, BorrowDecode)]
pub struct SubmittedJob {
    /// Identifies the submission among those of its user.
    pub submission: Uid,
    pub array: Option<InstanceName>,
    /// Changes when the user submits the job again. A stop applies to one generation.
    pub generation: u64,
}
