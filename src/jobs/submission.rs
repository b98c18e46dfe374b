//! The directory of one `submit`: its settings, and the records and the output of its jobs.
//!
//! ```text
//! spec.json       the settings, which never change
//! program.json    the command line and the environment
//! records/7.1     job 7 waits again, because ssh has failed
//! records/7.2     job 7 runs on gpu2
//! 7.log           the output of job 7
//! ```
//!
//! The record with the highest version counts, and a job without one waits. A single job has the index 0.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Seek as _, Write};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use itertools::Itertools as _;
use portwarden_proto::v1;
use serde::{Deserialize, Serialize};

use crate::array::{ARRAY_UID, Array};
use crate::change::Terms;
use crate::files;
use crate::program::Program;
use crate::record::{Record, State};

const SPEC: &str = "spec.json";
const PROGRAM: &str = "program.json";
pub(crate) const RECORDS: &str = "records";

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Spec {
    /// The claim of each job. It has the name of the submission, such as `alice/sweep`.
    pub claim: v1::Claim,
    pub priority: i32,
    pub preemptible: bool,
    pub time_ms: u64,
    /// A job fails if it is still in the queue after this time.
    pub wait: Option<Duration>,
    /// Whether an interrupted job waits again.
    pub requeue: bool,
    /// The job is that of a `run`. It has the input and the output of that process, and ends with the connection.
    pub is_attached: bool,
    pub array: Option<Array>,
    pub after: Vec<Dependency>,
    pub directory: PathBuf,
    pub submitted_at_ms: u64,
    /// The worker of the machine whose scheduler starts the jobs.
    pub origin: String,
    /// The global flags with which that machine reaches the cluster.
    pub connection: Vec<String>,
    /// The workers that are on that machine, and so need no `ssh`.
    pub local: Vec<String>,
    /// The workers on which the probe of `submit` has failed, with the reasons.
    pub unusable: BTreeMap<String, String>,
}

/// The jobs with a name in an earlier submission.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Dependency {
    pub id: String,
    pub name: String,
}

impl Spec {
    pub fn indexes(&self) -> Vec<u32> {
        self.array.as_ref().map_or(vec![0], |array| array.indexes.iter().copied().collect())
    }

    /// The name of a job in the cluster.
    pub fn name_of(&self, index: u32) -> String {
        match self.array {
            Some(_) => format!("{}-{index}", self.claim.name),
            None => self.claim.name.clone(),
        }
    }

    /// The jobs that a name stands for: all, one or none.
    pub fn select(&self, name: &str) -> Vec<u32> {
        let index = name.rsplit('-').next().and_then(|index| index.parse().ok());
        let exists = |index: &u32| self.array.as_ref().is_some_and(|it| it.indexes.contains(index));
        let job = index.filter(|index| exists(index) && self.name_of(*index) == name);
        if name == self.claim.name { self.indexes() } else { Vec::from_iter(job) }
    }

    pub fn request(&self, index: u32) -> v1::AllocateRequest {
        let claims = vec![v1::Claim { name: self.name_of(index), ..self.claim.clone() }];
        let Spec { priority, preemptible, time_ms, .. } = *self;
        v1::AllocateRequest { claims, priority, preemptible, time_ms, ..Default::default() }
    }

    /// The number of jobs that may run at the same time.
    pub fn throttle(&self) -> Option<usize> {
        self.array.as_ref()?.throttle.map(usize::from)
    }

    pub fn state_after_interruption(&self) -> State {
        if self.requeue { State::Waiting } else { State::Interrupted }
    }
}

#[derive(Default)]
pub struct Submission {
    pub dir: PathBuf,
    pub spec: Spec,
    /// The jobs by index, as of the last [`Submission::refresh`]. It is empty before the first one.
    pub jobs: BTreeMap<u32, Record>,
}

impl Submission {
    /// Fills an empty directory. The jobs get the command line and the environment of this process.
    pub fn create(dir: &Path, spec: &Spec) -> io::Result<Submission> {
        fs::create_dir(dir.join(RECORDS))?;
        files::create(&dir.join(PROGRAM), &Program::of_this_process()?)?;
        files::create(&dir.join(SPEC), spec)?;
        Submission::open(dir)
    }

    pub fn open(dir: &Path) -> io::Result<Submission> {
        let spec = files::read(&dir.join(SPEC))?;
        Ok(Submission { dir: dir.into(), spec, jobs: BTreeMap::new() })
    }

    pub fn id(&self) -> String {
        self.dir.file_name().unwrap_or_default().to_string_lossy().into_owned()
    }

    /// The uids of all requests of this submission begin with this text.
    pub(crate) fn uid_prefix(&self) -> String {
        format!("{}{}:", if self.spec.array.is_some() { ARRAY_UID } else { "job:" }, self.id())
    }

    pub(crate) fn owns(&self, uid: &str) -> bool {
        uid.starts_with(&self.uid_prefix())
    }

    /// The indexes of the jobs that were read.
    pub fn indexes(&self) -> Vec<u32> {
        self.jobs.keys().copied().collect()
    }

    pub fn names_in(&self, state: State) -> impl Iterator<Item = String> {
        self.in_state(state).into_iter().map(|index| self.spec.name_of(index))
    }

    pub(crate) fn terms(&self, index: u32) -> Terms {
        self.jobs[&index].terms.unwrap_or((self.spec.priority, self.spec.time_ms))
    }

    /// Changes the terms of a job, unless its record has changed since it was read.
    pub(crate) fn set_terms(&mut self, index: u32, terms: Terms) -> io::Result<bool> {
        let next = self.jobs[&index].next(State::Waiting, "");
        self.advance(index, Record { terms: Some(terms), ..next })
    }

    pub fn program(&self) -> io::Result<Program> {
        files::read(&self.dir.join(PROGRAM))
    }

    pub fn is_active(&self) -> bool {
        self.jobs.values().any(|record| record.state.is_active())
    }

    pub fn in_state(&self, state: State) -> Vec<u32> {
        self.jobs.iter().filter(|(_, job)| job.state == state).map(|(index, _)| *index).collect()
    }

    /// Reads the records that are new since the last call.
    pub fn refresh(&mut self) -> io::Result<()> {
        self.refresh_jobs(&self.spec.indexes())
    }

    pub fn refresh_jobs(&mut self, indexes: &[u32]) -> io::Result<()> {
        let parse = |name: &String| -> Option<(u32, u32)> {
            let (index, version) = name.split_once('.')?;
            index.parse().ok().zip(version.parse().ok())
        };
        let names = files::names_in(&self.dir.join(RECORDS))?;
        let latest = names.iter().filter_map(parse).into_grouping_map().max();
        for &index in indexes {
            let known = self.jobs.entry(index).or_default().version;
            if let Some(&version) = latest.get(&index).filter(|version| **version > known) {
                self.jobs.insert(index, files::read(&self.record_file(index, version))?);
            }
        }
        Ok(())
    }

    /// Stores the next version of a record. Returns false if another process has stored that version first, and then
    /// reads the other one.
    pub fn advance(&mut self, index: u32, next: Record) -> io::Result<bool> {
        let file = self.record_file(index, next.version);
        let stored = match files::create(&file, &next) {
            // NFS also reports this error for a retransmission of the successful request.
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => files::read(&file)?,
            created => created.map(|()| next.clone())?,
        };
        let is_stored = stored == next;
        self.jobs.insert(index, stored);
        Ok(is_stored)
    }

    /// Changes the state of a job, unless its record has changed since it was read.
    pub fn set(&mut self, index: u32, state: State, reason: &str) -> io::Result<bool> {
        self.advance(index, self.jobs[&index].next(state, reason))
    }

    /// Records the interruption of each job whose `run` is gone. The workers must be on this machine.
    pub fn reap(&mut self, workers: &[String]) -> io::Result<()> {
        for index in self.in_state(State::Running) {
            if let Some(start) = self.jobs[&index].running()
                && workers.contains(&start.worker)
                && start.is_alive()? == Some(false)
            {
                let why = format!("{} has rebooted, or the job's `run` was killed", start.worker);
                if self.set(index, self.spec.state_after_interruption(), &why)? {
                    self.log(index, &why)?;
                }
            }
        }
        Ok(())
    }

    pub fn log_file(&self, index: u32) -> PathBuf {
        self.dir.join(format!("{index}.log"))
    }

    pub fn open_log(&self, index: u32) -> io::Result<File> {
        let file = self.log_file(index);
        File::options().append(true).create(true).mode(0o600).open(&file).map_err(files::at(&file))
    }

    /// Copies the output of a job from an offset on, and returns the number of bytes.
    pub fn copy_log(&self, index: u32, offset: u64, to: &mut impl Write) -> io::Result<u64> {
        // An NFS client sees new files after it has opened their directory, and new data after it has opened the file.
        self.dir.read_dir()?;
        let mut file = match File::open(self.log_file(index)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(0),
            opened => opened?,
        };
        file.seek(io::SeekFrom::Start(offset))?;
        io::copy(&mut file, to)
    }

    /// Appends a message to the output of a job that does not run.
    pub fn log(&self, index: u32, text: &str) -> io::Result<()> {
        writeln!(self.open_log(index)?, "portwarden: {text}")
    }

    fn record_file(&self, index: u32, version: u32) -> PathBuf {
        self.dir.join(RECORDS).join(format!("{index}.{version}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn start_and_its_withdrawal_exclude_each_other() {
        for [first, second] in [[State::Running, State::Waiting], [State::Waiting, State::Running]]
        {
            let dir = tempfile::tempdir().unwrap();
            let mut winner = Submission::create(dir.path(), &Spec::default()).unwrap();
            let mut loser = Submission::open(dir.path()).unwrap();
            winner.refresh().unwrap();
            loser.refresh().unwrap();
            assert!(winner.set(0, first, "").unwrap());
            assert!(!loser.set(0, second, "").unwrap());
            assert_eq!(loser.jobs, winner.jobs);
        }
    }

    #[test]
    fn name_selects_the_array_or_one_of_its_jobs() {
        let claim = v1::Claim { name: "a/s".into(), ..Default::default() };
        let spec = Spec { claim, array: "1-2".parse().ok(), ..Spec::default() };
        assert_eq!((spec.select("a/s"), spec.select("a/s-2")), (vec![1, 2], vec![2]));
        for other in ["a/s-3", "a/s-02", "a/s2", "b/s"] {
            assert!(spec.select(other).is_empty(), "{other}");
        }
    }
}
