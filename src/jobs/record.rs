//! The state of one job.

use std::io;

use portwarden_proto::v1;
use procfs::ProcError;
use procfs::process::Process;
use procfs::sys::kernel::random::boot_id;
use serde::{Deserialize, Serialize};

use crate::files::now_ms;

#[derive(
    Debug,
    Clone,
    Copy,
    Default,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Serialize,
    Deserialize,
    strum::Display,
)]
#[serde(rename_all = "lowercase")]
#[strum(serialize_all = "lowercase")]
pub enum State {
    #[default]
    Waiting,
    Running,
    Succeeded,
    Failed,
    Stopped,
    /// The job was preempted, or its `run` was terminated, for example by a reboot.
    Interrupted,
}

impl State {
    pub fn is_active(self) -> bool {
        matches!(self, State::Waiting | State::Running)
    }
}

/// One version of the state of a job. The default is that of a new job.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Record {
    pub version: u32,
    pub state: State,
    /// The Unix time of this version.
    pub at_ms: u64,
    /// Explains the state to the user. It can be empty.
    pub reason: String,
    pub exit_code: Option<u8>,
    /// The latest start. A job that waits again keeps it, because that allocation may still have processes.
    pub start: Option<Start>,
    /// The running job was asked to stop. Its allocation can end before its `run` has seen the mark.
    pub is_stopping: bool,
    /// The priority and the time limit in milliseconds, if `portwarden update` has changed them.
    pub terms: Option<(i32, u64)>,
}

impl Record {
    /// Returns the next version. A job that was asked to stop never waits again.
    pub fn next(&self, state: State, reason: impl Into<String>) -> Record {
        let is_stopped = self.is_stopping && matches!(state, State::Waiting | State::Interrupted);
        let state = if is_stopped { State::Stopped } else { state };
        let (version, reason) = (self.version + 1, reason.into());
        Record { version, state, at_ms: now_ms(), reason, exit_code: None, ..self.clone() }
    }

    /// Returns the next version after a request to stop. A running job continues until its `run` has ended.
    pub fn stopping(&self) -> Record {
        Record { is_stopping: true, ..self.clone() }.next(self.state, "")
    }

    pub fn running(&self) -> Option<&Start> {
        self.start.as_ref().filter(|_| self.state == State::Running)
    }

    pub fn has_started_in(&self, held: &v1::Allocation) -> bool {
        self.start.as_ref().is_some_and(|start| start.uid == held.uid)
    }
}

/// The allocation in which a job was started, and the process of its `run`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Start {
    pub worker: String,
    pub at_ms: u64,
    pub pid: i32,
    start_ticks: u64,
    boot_id: String,
    uid: String,
}

impl Start {
    pub fn by_this_process(held: &v1::Allocation) -> io::Result<Start> {
        let stat = Process::myself().and_then(|it| it.stat()).map_err(io::Error::other)?;
        Ok(Start {
            worker: held.worker.clone(),
            at_ms: now_ms(),
            pid: stat.pid,
            start_ticks: stat.starttime,
            boot_id: boot_id().map_err(io::Error::other)?,
            uid: held.uid.clone(),
        })
    }

    /// Whether the process still exists. The caller must be on the machine of [`Start::worker`].
    pub fn is_alive(&self) -> io::Result<bool> {
        if boot_id().map_err(io::Error::other)? != self.boot_id {
            return Ok(false);
        }
        match Process::new(self.pid).and_then(|process| process.stat()) {
            Ok(stat) => Ok(stat.starttime == self.start_ticks && stat.state != 'Z'),
            Err(ProcError::NotFound(_)) => Ok(false),
            Err(error) => Err(io::Error::other(error)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stopped_job_is_not_requeued_after_an_interruption() {
        let stopping = Record::default().next(State::Running, "").stopping();
        assert_eq!(stopping.state, State::Running);
        assert_eq!(stopping.next(State::Waiting, "reboot").state, State::Stopped);
    }

    #[test]
    fn reused_pid_is_not_the_process_of_the_job() {
        let start = Start::by_this_process(&v1::Allocation::default()).unwrap();
        assert!(start.is_alive().unwrap());
        assert!(!Start { start_ticks: 0, ..start.clone() }.is_alive().unwrap());
        assert!(!Start { boot_id: "earlier".into(), ..start }.is_alive().unwrap());
    }
}
