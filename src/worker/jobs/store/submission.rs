//! The directory of one `submit`: its settings, and the records and the output of its jobs.
//!
//! ```text
//! spec.json       the settings, which never change
//! context.json    the environment, the umask and the limits
//! script          the copy of `--script`
//! avoided.json    the places that the array avoids
//! scheduler-2     the second scheduler that has served the submission
//! directory-gpu2  the proof that gpu2 has the working directory
//! records/7.1     job 7 waits again, because ssh has failed
//! records/7.2     job 7 runs on gpu2
//! unfinished-UID  the program in the grant with this uid has not finished
//! 7.log           the output of job 7
//! 7.rank1.log     with `--nodes`, the output of its second rank
//! gang-UID/       with `--nodes`, the state of the ranks in the grant with this uid
//! ```
//!
//! The record with the highest version counts, and a job without one waits. A single job has the
//! index 0.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Seek as _, Write};
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use itertools::Itertools as _;
use portwarden_proto::v1;
use portwarden_run::rank_name;
use tracing::warn;

use super::failures::FailingPlace;
use super::record::{Brief, Record, State};
use crate::files;
use crate::spec::Spec;
use crate::spec::context::Context;
use crate::spec::failover::{DirectoryId, DirectoryIds, read_directory_ids};
use crate::spec::queue_settings::QueueSettings;

const SPEC: &str = "spec.json";
const CONTEXT: &str = "context.json";
const AVOIDED: &str = "avoided.json";
pub(crate) const RECORDS: &str = "records";

#[derive(Default)]
pub struct Submission {
    pub dir: PathBuf,
    pub spec: Spec,
    /// The jobs by index, as of the last [`Submission::refresh`]. It is empty before the first one.
    pub jobs: BTreeMap<u32, Record>,
    /// The places that the array avoids, or has avoided until its last job started.
    pub avoided: Vec<FailingPlace>,
}

impl Submission {
    /// Fills an empty directory. The jobs get the context of this process.
    pub fn create(dir: &Path, spec: &Spec) -> io::Result<Submission> {
        fs::create_dir(dir.join(RECORDS))?;
        files::create(&dir.join(CONTEXT), &Context::of_this_process()?)?;
        if let Some(script) = &spec.script {
            script.write(dir)?;
        }
        spec.write(&dir.join(SPEC))?;
        Submission::open(dir)
    }

    pub fn open(dir: &Path) -> io::Result<Submission> {
        let mut spec = Spec::read(&dir.join(SPEC))?;
        if let Some(script) = &spec.script {
            script.use_copy(dir, &mut spec.job.command);
        }
        // Most submissions lack this file, and the scheduler derives its content from the records.
        let avoided = files::read(&dir.join(AVOIDED)).unwrap_or_default();
        Ok(Submission { dir: dir.into(), spec, jobs: BTreeMap::new(), avoided })
    }

    /// Changes the avoided places. The file informs `portwarden jobs`, and lets a runner mark its
    /// start as a probe. The avoidance works without it, so a failure to write it is only logged.
    pub(crate) fn set_avoided(&mut self, avoided: Vec<FailingPlace>) {
        if self.avoided != avoided
            && let Err(error) = files::replace(&self.dir.join(AVOIDED), &avoided)
        {
            warn!("cannot record the places that {} avoids: {error}", self.spec.claim().name);
        }
        self.avoided = avoided;
    }

    pub fn id(&self) -> String {
        self.dir.file_name().unwrap_or_default().to_string_lossy().into_owned()
    }

    /// The holder in the claims of a job.
    pub(crate) fn holder(&self, index: u32) -> v1::SubmittedJob {
        let array = self.spec.array.as_ref().map(|_| self.spec.claim().name.clone());
        let generation = self.jobs[&index].generation();
        v1::SubmittedJob { submission: self.id(), array: array.unwrap_or_default(), generation }
    }

    /// Whether this is the holder of one of its requests or allocations.
    pub fn owns(&self, holder: Option<&v1::SubmittedJob>) -> bool {
        holder.is_some_and(|job| job.submission == self.id())
    }

    /// The indexes of the jobs that were read.
    pub fn indexes(&self) -> Vec<u32> {
        self.jobs.keys().copied().collect()
    }

    pub fn names_in(&self, state: State) -> impl Iterator<Item = String> {
        self.in_state(state).into_iter().map(|index| self.spec.name_of(index))
    }

    pub(crate) fn queue_settings(&self, index: u32) -> QueueSettings {
        self.jobs[&index].queue_settings.unwrap_or(QueueSettings::of_grant(&self.spec.job.grant))
    }

    /// Changes the settings of a job, unless its record has changed since it was read.
    pub(crate) fn set_queue_settings(
        &mut self,
        index: u32,
        settings: QueueSettings,
    ) -> io::Result<bool> {
        let next = self.jobs[&index].next(State::Waiting, "");
        self.advance(index, Record { queue_settings: Some(settings), ..next })
    }

    /// The latest directory id of each worker that has proven to share the working directory.
    pub(crate) fn directory_ids(&self) -> io::Result<DirectoryIds> {
        let mut directory_ids = self.spec.failover.directory_ids.clone();
        directory_ids.extend(read_directory_ids(&self.dir)?);
        Ok(directory_ids)
    }

    /// Whether the working directory on this machine is still the one that its worker has proven.
    pub(crate) fn has_proven_directory(&self, worker: &str) -> io::Result<bool> {
        let Some(proven) = self.directory_ids()?.remove(worker) else { return Ok(false) };
        Ok(DirectoryId::of(&self.spec.directory).is_ok_and(|directory_id| directory_id == proven))
    }

    pub(crate) fn context(&self) -> io::Result<Context> {
        files::read(&self.dir.join(CONTEXT))
    }

    pub fn is_active(&self) -> bool {
        self.jobs.values().any(|record| record.state().is_active())
    }

    pub fn in_state(&self, state: State) -> Vec<u32> {
        self.jobs.iter().filter(|(_, job)| job.state() == state).map(|(index, _)| *index).collect()
    }

    /// Reads the records that are new since the last call.
    pub fn refresh(&mut self) -> io::Result<()> {
        self.refresh_jobs(&self.spec.indexes())
    }

    pub fn refresh_jobs(&mut self, indexes: &[u32]) -> io::Result<()> {
        if indexes.is_empty() {
            return Ok(());
        }

        let parse = |name: &String| -> Option<(u32, u32)> {
            let (index, version) = name.split_once('.')?;
            index.parse().ok().zip(version.parse().ok())
        };
        let names = files::names_in(&self.dir.join(RECORDS))?;
        let latest = names.iter().filter_map(parse).into_grouping_map().max();
        for &index in indexes {
            let known = self.jobs.entry(index).or_default().version;
            if let Some(&version) = latest.get(&index).filter(|version| **version > known) {
                self.jobs.insert(index, self.read_record(index, version)?);
            }
        }
        Ok(())
    }

    pub(crate) fn read_record(&self, index: u32, version: u32) -> io::Result<Record> {
        if version == 0 {
            return Ok(Record::default());
        }
        let file = self.record_file(index, version);
        match files::read_link::<Brief>(&file)? {
            Some(brief) => Ok(brief.after(&self.read_record(index, version - 1)?)),
            None => files::read(&file),
        }
    }

    /// Stores the next version of a record. Returns false if another process has stored that
    /// version first, and then reads the other one.
    pub fn advance(&mut self, index: u32, mut next: Record) -> io::Result<bool> {
        let file = self.record_file(index, next.version);
        let mut created = files::create(&file, &next);
        if created.as_ref().is_err_and(files::is_full)
            && let Some(brief) = Brief::between(&self.jobs[&index], &next)
        {
            created = files::create_link(&file, &brief);
            next = brief.after(&self.jobs[&index]);
        }

        let stored = match created {
            // NFS also reports this error for a retransmission of the successful request.
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
                self.read_record(index, next.version)?
            }
            created => created.map(|()| next.clone())?,
        };

        let is_stored = stored == next;
        self.jobs.insert(index, stored);
        Ok(is_stored)
    }

    /// Ends a job or makes it wait, unless its record has changed since it was read.
    pub fn set(&mut self, index: u32, state: State, reason: &str) -> io::Result<bool> {
        self.advance(index, self.jobs[&index].next(state, reason))
    }

    /// Each rank has a file of its own, because NFS loses data if several machines append to one.
    pub fn log_file(&self, index: u32, rank: u32) -> PathBuf {
        self.dir.join(format!("{}.log", rank_name(&index.to_string(), rank)))
    }

    pub fn open_log(&self, index: u32, rank: u32) -> io::Result<File> {
        let file = self.log_file(index, rank);
        File::options().append(true).create(true).mode(0o600).open(&file).map_err(files::at(&file))
    }

    /// Copies the output of a job from an offset on, and returns the number of bytes.
    pub fn copy_log(
        &self,
        index: u32,
        rank: u32,
        offset: u64,
        to: &mut impl Write,
    ) -> io::Result<u64> {
        let Some(mut file) = self.read_log(index, rank)? else { return Ok(0) };
        file.seek(io::SeekFrom::Start(offset))?;
        io::copy(&mut file, to)
    }

    /// The offset at which the last `lines` lines of a job's output begin.
    pub fn tail_of_log(&self, index: u32, rank: u32, mut lines: u64) -> io::Result<u64> {
        let Some(file) = self.read_log(index, rank)? else { return Ok(0) };
        let length = file.metadata()?.len();
        if lines == 0 {
            return Ok(length);
        }

        let mut block = [0; 8192];
        // A newline at the very end begins no further line.
        let mut end = length.saturating_sub(1);
        while end > 0 {
            let start = end.saturating_sub(block.len() as u64);
            let block = &mut block[..(end - start) as usize];
            file.read_exact_at(block, start)?;

            for newline in block.iter().positions(|byte| *byte == b'\n').rev() {
                lines -= 1;
                if lines == 0 {
                    return Ok(start + newline as u64 + 1);
                }
            }
            end = start;
        }
        Ok(0)
    }

    /// Returns `None` if the job has no output yet.
    fn read_log(&self, index: u32, rank: u32) -> io::Result<Option<File>> {
        // An NFS client sees new files after it has opened their directory, and new data after it
        // has opened the file.
        self.dir.read_dir()?;
        match File::open(self.log_file(index, rank)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            opened => opened.map(Some),
        }
    }

    /// Appends a message to the output of a job that does not run. Nothing depends on it, so a
    /// failure is only logged.
    pub fn log(&self, index: u32, text: &str) {
        if let Err(error) =
            self.open_log(index, 0).and_then(|mut log| writeln!(log, "portwarden: {text}"))
        {
            warn!("cannot add to the output of {}: {error}", self.spec.name_of(index));
        }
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
            assert!(winner.advance(0, winner.jobs[&0].in_state(first)).unwrap());
            assert!(!loser.advance(0, loser.jobs[&0].in_state(second)).unwrap());
            assert_eq!(loser.jobs, winner.jobs);
        }
    }

    #[test]
    fn tail_begins_at_a_line_also_beyond_a_block() {
        let dir = tempfile::tempdir().unwrap();
        let submission = Submission::create(dir.path(), &Spec::default()).unwrap();
        for end in ["c", "c\n"] {
            let text = format!("a\n{}\n{end}", "b".repeat(9997));
            fs::write(submission.log_file(0, 0), &text).unwrap();
            let offsets = [0, 1, 2, 3, 4].map(|lines| submission.tail_of_log(0, 0, lines).unwrap());
            assert_eq!(offsets, [text.len() as u64, 10_000, 2, 0, 0]);
        }
    }
}
