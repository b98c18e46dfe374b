//! Shows how each attempt of a job has ended. The earlier versions of its record have the facts.

use std::{fmt, io};

use serde::Serialize;

use super::record::{Record, State};
use super::submission::Submission;

/// The end of one attempt, and its JSON in `portwarden get`.
#[derive(Debug, Serialize)]
pub struct Ending {
    attempt: u32,
    workers: Vec<String>,
    started_at_ms: u64,
    /// The time at which the end was recorded.
    ended_at_ms: u64,
    exit_code: Option<u8>,
    reason: Option<String>,
}

impl Ending {
    /// Takes the version of a record that has ended an attempt.
    fn of(record: &Record) -> Option<Ending> {
        let start = record.start()?;
        Some(Ending {
            attempt: record.starts,
            workers: start.ranks().map(|(_, start)| start.worker.clone()).collect(),
            started_at_ms: start.at_ms,
            ended_at_ms: record.at_ms,
            exit_code: record.exit_code(),
            reason: Some(record.reason.clone()).filter(|reason| !reason.is_empty()),
        })
    }
}

impl fmt::Display for Ending {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "attempt {} on {} has ended", self.attempt, self.workers.join(","))?;
        match (&self.reason, self.exit_code) {
            (Some(reason), _) => write!(f, ": {reason}"),
            (None, Some(code)) => write!(f, " with exit code {code}"),
            (None, None) => Ok(()),
        }
    }
}

impl Submission {
    /// Reads the ends of all attempts of a job, the earliest first.
    pub fn endings(&self, index: u32) -> io::Result<Vec<Ending>> {
        let mut endings = Vec::new();
        let mut last = Record::default();
        for version in 1..=self.jobs[&index].version {
            let record = self.read_record(index, version)?;
            let lacks_details = !last.state().is_active() && last.exit_code().is_none();
            if last.state() == State::Running && record.state() != State::Running {
                endings.extend(Ending::of(&record));
            } else if lacks_details && record.exit_code().is_some() {
                // `stop` has recorded the end first, and the job's `run` has added the details.
                endings.pop();
                endings.extend(Ending::of(&record));
            }
            last = record;
        }
        Ok(endings)
    }

    /// Explains in the output of a job why it waits again, if it does. The caller has just recorded
    /// the end of an attempt.
    pub(crate) fn log_next_attempt(&self, index: u32) {
        let record = &self.jobs[&index];
        let (State::Waiting, Some(ending)) = (record.state(), Ending::of(record)) else { return };

        let mut text = format!("{ending}; waiting for attempt {}", record.attempt());
        if record.continuations > 0 {
            let left = self.spec.continuations.saturating_sub(record.continuations);
            text += &format!("; --continue allows {left} more after it");
        }
        self.log(index, &text);
    }
}

#[cfg(test)]
mod tests {
    use portwarden_probes::own_runner;
    use portwarden_proto::v1;

    use super::*;
    use crate::spec::Spec;
    use crate::store::record::Start;

    #[test]
    fn each_attempt_has_one_ending() {
        let dir = tempfile::tempdir().unwrap();
        let mut job = Submission::create(dir.path(), &Spec::default()).unwrap();
        job.refresh().unwrap();
        let held = v1::Allocation { worker: "w".into(), ..Default::default() };
        let start = Start::new(&held, own_runner().unwrap()).unwrap();

        for (state, reason, exit_code) in [
            (State::Running, "", None),
            (State::Waiting, "a reboot", None),
            (State::Waiting, "ssh has failed", None),
            (State::Failed, "not granted within --wait", Some(5)),
            (State::Waiting, "", None),
            (State::Running, "", None),
            (State::Stopped, "outcome unknown", None),
            (State::Failed, "", Some(7)),
            (State::Waiting, "", None),
            (State::Running, "", None),
        ] {
            let next = match state {
                State::Running => job.jobs[&0].started(start.clone()),
                _ => job.jobs[&0].exited(state, reason, exit_code),
            };
            assert!(job.advance(0, next).unwrap());
        }

        let lines = Vec::from_iter(job.endings(0).unwrap().iter().map(Ending::to_string));
        assert_eq!(
            lines,
            ["attempt 1 on w has ended: a reboot", "attempt 2 on w has ended with exit code 7"]
        );
    }
}
