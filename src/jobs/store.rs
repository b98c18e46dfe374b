//! The directory with all submissions of a user. Several machines can share it.
//!
//! A submission appears and disappears by a rename. In a partly deleted one, ended jobs would seem to wait.

use std::fs::{self, DirBuilder, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, PermissionsExt as _};
use std::path::PathBuf;
use std::time::Duration;

use itertools::Itertools as _;
use tempfile::TempDir;
use tracing::warn;

use crate::files;
use crate::program::Program;
use crate::record::State;
use crate::submission::{RECORDS, Spec, Submission};

/// A submission is deleted this long after its last job has ended.
const RETENTION_MAX_DAYS: u64 = 30;
/// The prefix of a submission that no scheduler reads.
const DRAFT: &str = "draft-";
/// Commands rewrite this file to wake the scheduler.
const CHANGED: &str = "changed";

#[derive(Debug, Clone)]
pub struct Store {
    pub dir: PathBuf,
}

impl Store {
    /// Creates a submission that is deleted with the returned directory, for probes and for `run --anywhere`.
    pub fn draft(&self, spec: &Spec, program: &Program) -> io::Result<(TempDir, Submission)> {
        let dir = self.private_dir(tempfile::Builder::new().prefix(DRAFT))?;
        let mut submission = Submission::create(dir.path(), spec, program)?;
        submission.refresh()?;
        Ok((dir, submission))
    }

    /// Fails with `AlreadyExists` while another command has the result for the same name. So only one of several
    /// simultaneous submissions finds that name unused.
    pub fn reserve(&self, name: &str) -> io::Result<TempDir> {
        let prefix = format!("name-{:08x}", crc32fast::hash(name.as_bytes()));
        self.private_dir(tempfile::Builder::new().prefix(&prefix).rand_bytes(0))
    }

    fn private_dir(&self, name: &mut tempfile::Builder) -> io::Result<TempDir> {
        let created = DirBuilder::new().recursive(true).mode(0o700).create(&self.dir);
        created.map_err(files::at(&self.dir))?;
        name.permissions(Permissions::from_mode(0o700)).tempdir_in(&self.dir)
    }

    /// Adds a submission durably. Its id begins with the time, so ids have the order of the submissions.
    pub fn add(&self, spec: &Spec, program: &Program) -> io::Result<Submission> {
        let (_guard, draft) = self.draft(spec, program)?;
        let dir = self.dir.join(draft.id().replace(DRAFT, &format!("{}-", spec.submitted_at_ms)));
        fs::rename(&draft.dir, &dir)?;
        files::sync_parent(&dir)?;
        Ok(Submission { dir, ..draft })
    }

    pub(crate) fn ids(&self) -> io::Result<Vec<String>> {
        let is_id = |name: &String| name.starts_with(|c: char| c.is_ascii_digit());
        Ok(self.names()?.into_iter().filter(is_id).sorted().collect())
    }

    /// Opens a submission. An unreadable one causes only a warning, so that the others continue.
    pub(crate) fn open(&self, id: &str) -> Option<Submission> {
        Submission::open(&self.dir.join(id))
            .inspect_err(|error| warn!("skipping a submission: {error}"))
            .ok()
    }

    /// Returns all submissions without their records, the oldest first.
    pub fn list(&self) -> io::Result<Vec<Submission>> {
        Ok(self.ids()?.iter().filter_map(|id| self.open(id)).collect())
    }

    /// Returns the latest submission that has this name or a job with it, and the indexes of these jobs.
    pub fn find(&self, name: &str) -> io::Result<Option<(Submission, Vec<u32>)>> {
        for mut submission in self.ids()?.iter().rev().filter_map(|id| self.open(id)) {
            let indexes = submission.spec.select(name);
            if !indexes.is_empty() {
                submission.refresh_jobs(&indexes)?;
                return Ok(Some((submission, indexes)));
            }
        }
        Ok(None)
    }

    /// Deletes the old submissions of one machine, and the drafts that its killed commands have left.
    pub fn expire(&self, origin: &str) -> io::Result<()> {
        let retention = Duration::from_hours(24 * RETENTION_MAX_DAYS);
        let is_old = |id: &&String| {
            let changed = self.dir.join(id).join(RECORDS).metadata().and_then(|it| it.modified());
            changed.is_ok_and(|at| at.elapsed().is_ok_and(|age| age > retention))
        };
        let old = self.names()?.iter().filter(is_old).filter_map(|id| self.open(id)).collect_vec();
        let all = if old.is_empty() { Vec::new() } else { self.list()? };
        for mut old in old.into_iter().filter(|old| old.spec.origin == origin) {
            old.refresh()?;
            let is_in_use = match old.id().starts_with(DRAFT) {
                true => !old.in_state(State::Running).is_empty(),
                false => old.is_active(),
            };
            if !is_in_use && !all.iter().flat_map(|it| &it.spec.after).any(|it| it.id == old.id()) {
                let trash = tempfile::Builder::new().prefix(DRAFT).tempdir_in(&self.dir)?;
                fs::rename(&old.dir, &trash)?;
            }
        }
        Ok(())
    }

    /// Makes the schedulers read the store again.
    pub fn notify(&self) -> io::Result<()> {
        fs::write(self.dir.join(CHANGED), format!("{} {}", files::now_ms(), std::process::id()))
    }

    pub(crate) fn last_notification(&self) -> Option<Vec<u8>> {
        fs::read(self.dir.join(CHANGED)).ok()
    }

    fn names(&self) -> io::Result<Vec<String>> {
        match files::names_in(&self.dir) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
            names => names,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::submission::Dependency;

    #[test]
    fn only_old_ended_and_unneeded_submissions_of_this_machine_expire() {
        let dir = tempfile::tempdir().unwrap();
        let store = Store { dir: dir.path().into() };
        let add = |spec: Spec, state, age_hours| {
            let mut added = store.add(&spec, &Program::default()).unwrap();
            added.set(0, state, "").unwrap();
            let records = fs::File::open(added.dir.join(RECORDS)).unwrap();
            let now = records.metadata().unwrap().modified().unwrap();
            records.set_modified(now - Duration::from_hours(age_hours)).unwrap();
            added.id()
        };
        add(Spec::default(), State::Failed, 721);
        let needed = add(Spec::default(), State::Succeeded, 721);
        let after = vec![Dependency { id: needed.clone(), name: String::new() }];
        let mut kept = [
            needed,
            add(Spec::default(), State::Failed, 719),
            add(Spec { after, ..Spec::default() }, State::Waiting, 721),
            add(Spec { origin: "other".into(), ..Spec::default() }, State::Failed, 721),
        ];
        kept.sort();
        store.expire("").unwrap();
        assert_eq!(store.names().unwrap().into_iter().sorted().collect_vec(), kept);
    }
}
