//! The files through which the ranks of a job with `--nodes` act as one job (decision 42).
//!
//! Each grant of the gang is an *attempt*, with a directory of its own. So a late write never
//! reaches the next attempt.
//!
//! ```text
//! gang-UID/ready-1    rank 1 has collected its grant; it deletes the file when its program has
//!                     finished
//! gang-UID/failure    the first rank that has failed or was stopped; the others then stop their
//!                     programs
//! gang-UID/end-1      the result of rank 1, after its last process has ended
//! gang-UID/signal-0   the first signal that `portwarden run` has passed on to all ranks
//! ```
//!
//! No file is ever changed, and only the first creation succeeds. The job still has one record.
//! It changes to running when all ranks are ready, and again when all have ended.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;
use std::{fs, io};

use itertools::Itertools as _;
use portwarden_proto::{ms, v1};
use portwarden_run::rank_name;
use serde::{Deserialize, Serialize};

use super::record::{Start, State};
use super::submission::Submission;
use crate::files;
use crate::listing::Held;

const FAILURE: &str = "failure";

#[derive(Clone)]
pub(crate) struct Attempt {
    dir: PathBuf,
}

/// A rank that starts its program if the record changes from this version to running.
#[derive(Serialize, Deserialize)]
pub(crate) struct Ready {
    pub version: u32,
    pub start: Start,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Failure {
    pub rank: u32,
    /// The grace of its stop mark.
    pub grace_ms: Option<u64>,
}

/// The result that a rank would have as a job of its own.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct End {
    pub state: State,
    /// `None` if its `run` has died.
    pub code: Option<u8>,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub reason: String,
    /// It has reached its time limit, and `--continue` allows a further attempt.
    pub continues: bool,
}

/// The files of an attempt at one moment.
pub(crate) struct Progress {
    attempt: Attempt,
    names: BTreeSet<String>,
}

impl Attempt {
    pub fn read(&self) -> io::Result<Progress> {
        let names = files::names_in(&self.dir)?.into_iter().collect();
        Ok(Progress { attempt: self.clone(), names })
    }

    pub fn record_ready(&self, rank: u32, ready: &Ready) -> io::Result<()> {
        fs::create_dir_all(&self.dir).map_err(files::at(&self.dir))?;
        files::sync_parent(&self.dir)?;
        files::create(&self.ready_file(rank), ready)
    }

    pub fn ready_file(&self, rank: u32) -> PathBuf {
        self.dir.join(format!("ready-{rank}"))
    }

    pub fn record_failure(&self, rank: u32, grace: Option<Duration>) -> io::Result<()> {
        let failure = Failure { rank, grace_ms: grace.map(ms) };
        unless_exists(files::create_link(&self.dir.join(FAILURE), &failure))
    }

    /// Records the result of a rank, on a full disk without the reason. Any result but a success
    /// ends the other ranks.
    pub fn record_end(&self, rank: u32, end: &End) -> io::Result<()> {
        if end.state != State::Succeeded {
            self.record_failure(rank, None)?;
        }
        let file = self.dir.join(format!("end-{rank}"));
        unless_exists(match files::create(&file, end) {
            Err(error) if files::is_full(&error) => {
                files::create_link(&file, &End { reason: String::new(), ..*end })
            }
            created => created,
        })
    }

    pub fn record_signal(&self, position: usize, number: i32) -> io::Result<()> {
        unless_exists(files::create_link(&self.dir.join(format!("signal-{position}")), &number))
    }
}

fn unless_exists(created: io::Result<()>) -> io::Result<()> {
    match created {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        created => created,
    }
}

impl Progress {
    pub fn ready(&self, rank: u32) -> io::Result<Option<Ready>> {
        self.value(&format!("ready-{rank}"))
    }

    pub fn failure(&self) -> io::Result<Option<Failure>> {
        self.value(FAILURE)
    }

    pub fn end(&self, rank: u32) -> io::Result<Option<End>> {
        self.value(&format!("end-{rank}"))
    }

    pub fn has_ended(&self, rank: u32) -> bool {
        self.names.contains(&format!("end-{rank}"))
    }

    pub fn signal(&self, position: usize) -> io::Result<Option<i32>> {
        self.value(&format!("signal-{position}"))
    }

    fn value<T: serde::de::DeserializeOwned>(&self, name: &str) -> io::Result<Option<T>> {
        let file = self.attempt.dir.join(name);
        let read = || files::read_link(&file)?.map_or_else(|| files::read(&file), Ok);
        self.names.contains(name).then(read).transpose()
    }

    /// The result of the job. `None` until all ranks have ended.
    fn result(&self, start: &Start) -> io::Result<Option<End>> {
        if !start.ranks().all(|(rank, _)| self.has_ended(rank)) {
            return Ok(None);
        }

        let ends: Vec<_> =
            start.ranks().filter_map(|(rank, _)| self.end(rank).transpose()).try_collect()?;
        let first = self.failure()?.map(|failure| failure.rank);
        let Some((rank, start)) =
            deciding_rank(&ends, first).and_then(|rank| start.ranks().nth(rank))
        else {
            // The reason of the first rank can have a warning.
            return Ok(ends.into_iter().next());
        };
        Ok(Some(ends[rank as usize].naming(rank, &start.worker)))
    }
}

impl End {
    /// Adds the rank to the reason.
    pub fn naming(&self, rank: u32, worker: &str) -> End {
        let End { code, reason, .. } = self;
        let reason = match code {
            Some(code) if reason.is_empty() => {
                format!("rank {rank} on {worker} has ended with exit code {code}")
            }
            _ => format!("rank {rank} on {worker}: {reason}"),
        };
        End { reason, ..*self }
    }
}

/// The rank whose result is that of the job: the first failure. `None` if all have succeeded.
///
/// An interruption takes precedence over a failed program. If a machine reboots, the programs on
/// the others fail before anybody can record the reboot.
fn deciding_rank(ends: &[End], first_failure: Option<u32>) -> Option<usize> {
    let mut ranks = first_failure.map(|rank| rank as usize).into_iter().chain(0..ends.len());
    let first =
        ranks.find(|rank| ends.get(*rank).is_some_and(|end| end.state != State::Succeeded))?;
    if ends[first].state != State::Failed {
        return Some(first);
    }

    let interrupted =
        ends.iter().position(|end| matches!(end.state, State::Interrupted | State::Waiting));
    interrupted.or(Some(first))
}

impl Submission {
    /// The attempt in the grant with this uid, which all its claims share.
    pub(crate) fn attempt(&self, uid: &str) -> Attempt {
        Attempt { dir: self.dir.join(format!("gang-{uid}")) }
    }

    /// The starts of the ranks after the first, if all of them are ready at this version of the
    /// record. A job without `--nodes` has none.
    pub(crate) fn other_ranks(&self, uid: &str, version: u32) -> io::Result<Option<Vec<Start>>> {
        let Some(count) = self.spec.nodes() else { return Ok(Some(Vec::new())) };
        let progress = self.attempt(uid).read()?;
        let start = |rank| {
            Ok(progress
                .ready(rank)?
                .filter(|ready| ready.version == version)
                .map(|ready| ready.start))
        };
        (1..count).map(start).collect()
    }

    /// The starts of a running job that may have ended unnoticed, because the cluster has no live
    /// allocation for them.
    pub fn unconfirmed(&self, index: u32, held: &Held) -> Vec<&Start> {
        let record = &self.jobs[&index];
        let Some(start) = record.running() else { return Vec::new() };

        let name = self.spec.name_of(index);
        let is_live = |held: &v1::Allocation| {
            held.phase() != v1::Phase::Lingering && record.has_started_in(held)
        };
        let progress = self.spec.nodes().and_then(|_| self.attempt(&start.uid).read().ok());
        let is_unconfirmed = |(rank, _): &(u32, &Start)| {
            !held.get(&rank_name(&name, *rank)).is_some_and(is_live)
                && !progress.as_ref().is_some_and(|progress| progress.has_ended(*rank))
        };
        start.ranks().filter(is_unconfirmed).map(|(_, start)| start).collect()
    }

    /// Records the end of a job if all its ranks have ended. `stop` may have recorded it first,
    /// without the exit code.
    pub(crate) fn conclude(&mut self, index: u32, start: &Start) -> io::Result<()> {
        let Some(end) = self.attempt(&start.uid).read()?.result(start)? else {
            return Ok(());
        };

        self.refresh_jobs(&[index])?;
        loop {
            let record = &self.jobs[&index];
            let is_open = matches!(
                (record.state(), record.exit_code()),
                (State::Running, _) | (State::Stopped, None)
            );
            if !is_open || record.start().is_none_or(|recorded| recorded.uid != start.uid) {
                return Ok(());
            }

            let next = if end.continues {
                record.continued(&end.reason, end.code)
            } else {
                record.exited(end.state, &end.reason, end.code)
            };
            if self.advance(index, next)? {
                self.log_next_attempt(index);
                return Ok(());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use portwarden_probes::own_runner;

    use super::*;
    use crate::spec::Spec;

    #[test]
    fn first_failure_decides_unless_a_rank_was_interrupted() {
        use State::{Failed, Interrupted, Stopped, Succeeded, Waiting};
        for (states, first, expected) in [
            ([Succeeded, Succeeded], None, None),
            ([Failed, Failed], Some(1), Some(1)),
            ([Stopped, Failed], Some(1), Some(1)),
            ([Failed, Interrupted], Some(0), Some(1)),
            ([Stopped, Waiting], Some(0), Some(0)),
            // Rank 1 has the notice, and rank 0 has saved with it and exited before its own.
            ([Succeeded, Waiting], Some(1), Some(1)),
            // A success never hides the result of another rank, whichever has ended first.
            ([Succeeded, Stopped], Some(0), Some(1)),
        ] {
            let ends = states.map(|state| End { state, ..End::default() });
            assert_eq!(deciding_rank(&ends, first), expected, "{states:?}");
        }
    }

    #[test]
    fn job_waits_again_only_after_its_last_rank_and_ignores_an_earlier_attempt() {
        let dir = tempfile::tempdir().unwrap();
        let mut spec = Spec::default();
        (spec.job.grant.nodes, spec.job.requeue) = (Some(2), true);
        let mut job = Submission::create(dir.path(), &spec).unwrap();
        job.refresh().unwrap();

        let begin = |job: &mut Submission, uid: &str| {
            let version = job.jobs[&0].version;
            let on = |worker: &str| {
                let held =
                    v1::Allocation { uid: uid.into(), worker: worker.into(), ..Default::default() };
                Start::new(&held, own_runner().unwrap()).unwrap()
            };

            job.attempt(uid).record_ready(0, &Ready { version, start: on("v") }).unwrap();
            assert_eq!(job.other_ranks(uid, version).unwrap(), None);
            job.attempt(uid).record_ready(1, &Ready { version, start: on("w") }).unwrap();
            assert_eq!(job.other_ranks(uid, version + 1).unwrap(), None);

            let mut start = on("v");
            start.others = job.other_ranks(uid, version).unwrap().unwrap();
            let running = job.jobs[&0].started(start.clone());
            assert!(job.advance(0, running).unwrap());
            start
        };

        let first = begin(&mut job, "a");
        job.reap_if(|start| Ok(start.worker == "w")).unwrap();
        assert_eq!(job.attempt("a").read().unwrap().failure().unwrap().unwrap().rank, 1);
        assert_eq!(job.jobs[&0].state(), State::Running);
        assert_eq!(job.unconfirmed(0, &Held::new()), [&first]);

        job.attempt("a").record_end(0, &End { state: State::Stopped, ..End::default() }).unwrap();
        job.conclude(0, &first).unwrap();
        assert_eq!(job.jobs[&0].state(), State::Waiting);
        assert!(job.jobs[&0].reason.starts_with("rank 1 on w: "));

        begin(&mut job, "b");
        job.conclude(0, &first).unwrap();
        assert_eq!(job.jobs[&0].state(), State::Running);
    }
}
