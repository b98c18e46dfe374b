//! The state of one job.

use std::io;

use portwarden_proto::v1;
use procfs::ProcError;
use procfs::process::Process;
use rustix::process::{Pid, Signal, kill_process};
use serde::{Deserialize, Serialize};

use crate::files::now_ms;
use crate::host::{Host, Relation};

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[derive(strum::Display)]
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
    /// The latest start. A job that waits again keeps it, because that allocation may still have
    /// processes.
    pub start: Option<Start>,
    /// The running job was asked to stop. Its allocation can end before its `run` has seen the
    /// mark.
    pub is_stopping: bool,
    /// The Unix time at which the user has last submitted the job again, or 0. The cluster
    /// remembers a stop for one generation.
    pub generation: u64,
    /// The priority and the time limit in milliseconds, if `portwarden update` has changed them.
    pub terms: Option<(i32, u64)>,
    /// How often the job has started, for any reason.
    pub starts: u32,
    /// How often the job has waited again after its time limit, since it was last submitted.
    pub continuations: u32,
    /// The last failure that a retry has replaced: its start, and the Unix time of its end. The
    /// array still avoids its place.
    pub earlier_failure: Option<(Start, u64)>,
}

impl Record {
    /// Returns the next version. A job that was asked to stop never waits again.
    pub fn next(&self, state: State, reason: impl Into<String>) -> Record {
        let is_stopped = self.is_stopping && matches!(state, State::Waiting | State::Interrupted);
        let state = if is_stopped { State::Stopped } else { state };
        let version = self.version + 1;
        let reason = reason.into();
        let starts = if state == State::Running { self.attempt() } else { self.starts };
        Record { version, state, at_ms: now_ms(), reason, exit_code: None, starts, ..self.clone() }
    }

    /// The number of the latest start, or that of the next one while the job waits. The first one
    /// is 1.
    pub fn attempt(&self) -> u32 {
        self.starts + u32::from(self.state == State::Waiting)
    }

    /// Returns the next version after a request to stop. A running job continues until its `run`
    /// has ended.
    pub fn stopping(&self) -> Record {
        Record { is_stopping: true, ..self.clone() }.next(self.state, "")
    }

    /// Returns the next version after a time limit with `--continue`.
    pub fn continued(&self, reason: &str) -> Record {
        Record { continuations: self.continuations + 1, ..self.next(State::Waiting, reason) }
    }

    /// Returns the next version after `jobs --retry`.
    pub fn retried(&self, generation: u64) -> Record {
        let earlier_failure = self.failures().last().map(|(start, end_ms)| (start.clone(), end_ms));
        let record = Record {
            is_stopping: false,
            generation,
            continuations: 0,
            earlier_failure,
            ..self.clone()
        };
        record.next(State::Waiting, "")
    }

    /// The start and the end of each known failure of the job's program, the earliest first.
    pub fn failures(&self) -> impl Iterator<Item = (&Start, u64)> {
        let earlier = self.earlier_failure.as_ref().map(|(start, end_ms)| (start, *end_ms));
        // A retried job that fails without a start still has the start of its earlier failure.
        let is_new = |start: &&Start| earlier.is_none_or(|(earlier, _)| earlier != *start);
        let latest = self.start.as_ref().filter(|_| self.state == State::Failed).filter(is_new);
        earlier.into_iter().chain(latest.map(|start| (start, self.at_ms)))
    }

    /// Whether a claim with this holder was sent since the last retry. The stop of an older one
    /// does not stop the job again.
    pub fn is_current(&self, holder: Option<&v1::SubmittedJob>) -> bool {
        holder.is_some_and(|job| job.generation == self.generation)
    }

    /// Whether the job may have a request or an allocation. A job that was given up keeps its
    /// allocation.
    pub fn may_be_in_cluster(&self) -> bool {
        self.state.is_active()
            || self.is_stopping && self.start.is_some() && self.exit_code.is_none()
    }

    pub fn running(&self) -> Option<&Start> {
        self.start.as_ref().filter(|_| self.state == State::Running)
    }

    /// Whether the job has started since the user last submitted it.
    pub(crate) fn has_started_since_retry(&self) -> bool {
        self.continuations > 0
            || self.start.as_ref().is_some_and(|start| start.at_ms > self.generation)
    }

    pub fn has_started_in(&self, held: &v1::Allocation) -> bool {
        self.start.as_ref().is_some_and(|start| start.uid == held.uid)
    }
}

/// The part of a record that a full disk can still store: the state, the exit code, `is_stopping`
/// and the time.
#[derive(Serialize, Deserialize)]
pub(crate) struct Brief(State, Option<u8>, bool, u64);

impl Brief {
    /// Returns `None` unless the change is a stop or an end.
    pub fn between(last: &Record, next: &Record) -> Option<Brief> {
        let brief_fields = |record: &Record| (record.state, record.exit_code, record.is_stopping);
        let other_fields = |record: &Record| {
            (record.start.clone(), record.generation, record.terms, record.continuations)
        };
        (brief_fields(last) != brief_fields(next) && other_fields(last) == other_fields(next))
            .then_some(Brief(next.state, next.exit_code, next.is_stopping, next.at_ms))
    }

    pub fn after(&self, last: &Record) -> Record {
        let &Brief(state, exit_code, is_stopping, at_ms) = self;
        let reason = "the disk was full, so details and output may be missing".into();
        Record {
            version: last.version + 1,
            state,
            exit_code,
            is_stopping,
            at_ms,
            reason,
            ..last.clone()
        }
    }
}

/// The allocation in which a job was started, and the process of its `run`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Start {
    pub worker: String,
    pub gpus: Vec<v1::Gpu>,
    pub at_ms: u64,
    pub pid: i32,
    start_ticks: u64,
    pub(crate) host: Host,
    pub(crate) uid: String,
    pub(crate) address: String,
    pub(crate) ports: Vec<v1::Port>,
    /// With `--nodes`, this is the start of the first rank, and these are those of the others.
    pub(crate) others: Vec<Start>,
}

impl Start {
    /// The runner must be on this host.
    pub(crate) fn new(held: &v1::Allocation, runner: v1::Runner) -> io::Result<Start> {
        let v1::Process { pid, start_ticks } = runner.process.unwrap_or_default();
        Ok(Start {
            worker: held.worker.clone(),
            gpus: held.gpus.clone(),
            at_ms: now_ms(),
            pid: pid.cast_signed(),
            start_ticks,
            host: Host::of(runner, &held.address)?,
            uid: held.uid.clone(),
            address: held.address.clone(),
            ports: held.ports.clone(),
            others: Vec::new(),
        })
    }

    /// The start of each rank with its number. A job without `--nodes` has only rank 0.
    pub fn ranks(&self) -> impl Iterator<Item = (u32, &Start)> {
        (0..).zip(std::iter::once(self).chain(&self.others))
    }

    /// Whether the process still exists. That is unknown on another host, or in a container, even
    /// if a shared `client.toml` names the same worker there.
    pub fn is_alive(&self) -> io::Result<Option<bool>> {
        match self.host.relation()? {
            Relation::SameBoot => {}
            Relation::Rebooted => return Ok(Some(false)),
            Relation::Renamed | Relation::Unknown => return Ok(None),
        }

        match Process::new(self.pid).and_then(|process| process.stat()) {
            Ok(stat) => Ok(Some(stat.starttime == self.start_ticks && stat.state != 'Z')),
            Err(ProcError::NotFound(_)) => Ok(Some(false)),
            Err(error) => Err(io::Error::other(error)),
        }
    }

    /// Sends a signal to the process, unless it has ended.
    pub fn signal(&self, number: i32) -> io::Result<()> {
        match (self.is_alive()?, Pid::from_raw(self.pid), Signal::from_named_raw(number)) {
            (Some(true), Some(pid), Some(signal)) => Ok(kill_process(pid, signal)?),
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use portwarden_probes::own_runner;

    use super::*;

    #[test]
    fn stopped_job_is_not_requeued_after_an_interruption() {
        let stopping = Record::default().next(State::Running, "").stopping();
        assert_eq!(stopping.state, State::Running);
        assert_eq!(stopping.next(State::Waiting, "reboot").state, State::Stopped);
    }

    #[test]
    fn each_start_is_an_attempt_and_a_retry_renews_the_continuations() {
        let first = Record::default().next(State::Running, "");
        let waiting = Record { continuations: 1, ..first.next(State::Waiting, "") };
        let second = waiting.next(State::Waiting, "ssh has failed").next(State::Running, "");
        let stopped = second.stopping().next(State::Waiting, "");
        let retried = stopped.retried(7);
        let attempts = [&first, &waiting, &second, &stopped, &retried].map(Record::attempt);
        assert_eq!(attempts, [1, 2, 2, 2, 3]);
        assert_eq!((stopped.continuations, retried.continuations), (1, 0));
        assert!(Brief::between(&first, &waiting).is_none(), "a full disk must not lose the count");
    }

    #[test]
    fn reused_pid_is_not_the_process_of_the_job() {
        let start = Start::new(&v1::Allocation::default(), own_runner().unwrap()).unwrap();
        assert_eq!(start.is_alive().unwrap(), Some(true));
        assert_eq!(Start { start_ticks: 0, ..start }.is_alive().unwrap(), Some(false));
    }

    #[test]
    fn retry_overrides_only_earlier_stops() {
        let holder = |generation| v1::SubmittedJob { generation, ..Default::default() };
        let retried = Record::default().stopping().retried(7);
        assert_eq!(retried.state, State::Waiting);
        assert!(!retried.is_current(Some(&holder(0))) && retried.is_current(Some(&holder(7))));
    }

    #[test]
    fn end_fits_into_an_inode_and_a_start_or_a_retry_is_never_brief() {
        let waiting = Record::default();
        let start = Start::new(&v1::Allocation::default(), own_runner().unwrap()).ok();
        let running = Record { start, ..waiting.next(State::Running, "") };
        let ended = Record { exit_code: Some(143), ..running.next(State::Interrupted, "") };
        let brief = Brief::between(&running, &ended).unwrap();
        assert!(serde_json::to_string(&brief).unwrap().len() < 60);
        assert_eq!(Record { reason: String::new(), ..brief.after(&running) }, ended);
        assert!(Brief::between(&waiting, &running).is_none());
        assert!(Brief::between(&ended, &ended.retried(7)).is_none());
    }
}
