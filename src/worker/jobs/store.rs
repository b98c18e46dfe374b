//! The directory with all submissions of a user. Several machines can share it.
//!
//! A submission appears and disappears by a rename. In a partly deleted one, ended jobs would seem
//! to wait.

use std::fs::{self, DirBuilder, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, PermissionsExt as _};
use std::path::PathBuf;
use std::time::Duration;

use itertools::Itertools as _;
use portwarden_proto::v1;
use tempfile::TempDir;
use tracing::warn;

use crate::error::{JobError, Result};
use crate::files;
use crate::record::State;
use crate::spec::Spec;
use crate::submission::{RECORDS, Submission};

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
    /// Creates a submission that is deleted with the returned directory, for probes and for
    /// `run --anywhere`.
    pub fn draft(&self, spec: &Spec) -> io::Result<(TempDir, Submission)> {
        let created = DirBuilder::new().recursive(true).mode(0o700).create(&self.dir);
        created.map_err(files::at(&self.dir))?;
        self.check_writable()?;
        let mode = Permissions::from_mode(0o700);
        let dir = tempfile::Builder::new().prefix(DRAFT).permissions(mode).tempdir_in(&self.dir)?;
        let mut submission = Submission::create(dir.path(), spec)?;
        submission.refresh()?;
        Ok((dir, submission))
    }

    /// Adds a submission durably. Its id begins with the time, so ids have the order of the
    /// submissions.
    pub fn add(&self, spec: &Spec) -> Result<Submission> {
        let (_guard, draft) = self.draft(spec)?;
        // Only one of several simultaneous commands on this machine finds the name unused.
        let lock = fs::File::create(self.dir.join(format!("lock-{}", files::host_name()?)))?;
        lock.lock()?;
        self.check_name(spec)?;
        let dir = self.dir.join(draft.id().replace(DRAFT, &format!("{}-", spec.submitted_at_ms)));
        fs::rename(&draft.dir, &dir)?;
        files::sync_parent(&dir)?;
        Ok(Submission { jobs: draft.jobs, ..Submission::open(&dir)? })
    }

    /// Refuses a name that also stands for an active job.
    ///
    /// A name means only its latest submission. So that one must repeat the failed jobs of the
    /// previous array, or `--after` would overlook them.
    pub fn check_name(&self, new: &Spec) -> Result {
        let refuse = |why| Err(JobError::Conflict(format!("{why}, or choose another name")));
        let (name, is_new) = (&new.claim().name, |name: &str| !new.select(name).is_empty());
        if let Some(old) = self.active(|job, old| is_new(job) || is_new(&old.name))?.pop() {
            return refuse(format!("{} still waits or runs; stop it", old.spec.claim().name));
        }
        let old = match self.find(name) {
            Err(JobError::NotFound(_)) => return Ok(()),
            found => found?,
        };
        let mut failed = old.names_in(State::Failed).chain(old.names_in(State::Interrupted));
        let Some(job) = failed.find(|job| !is_new(job)) else { return Ok(()) };
        refuse(format!("the new jobs would hide that {job} has failed; use `jobs {name} --retry`"))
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

    /// Returns the latest submission that has this name or a job with it, with only the named jobs.
    pub fn find(&self, name: &str) -> Result<Submission> {
        let mut all = self.ids()?.into_iter().filter_map(|id| self.open(&id));
        let found = all.rfind(|submission| !submission.spec.select(name).is_empty());
        let mut found = found.ok_or_else(|| JobError::NotFound(name.into()))?;
        found.refresh_jobs(&found.spec.select(name))?;
        Ok(found)
    }

    /// Returns the active jobs that a filter selects, by their name and the claim of their
    /// submission.
    pub fn active(&self, selects: impl Fn(&str, &v1::Claim) -> bool) -> Result<Vec<Submission>> {
        let mut all = self.list()?;
        for found in &mut all {
            let mut indexes = found.spec.indexes();
            indexes.retain(|index| selects(&found.spec.name_of(*index), found.spec.claim()));
            if !indexes.is_empty() {
                found.refresh_jobs(&indexes)?;
                found.jobs.retain(|_, job| job.state.is_active());
            }
        }
        Ok(all.into_iter().filter(Submission::is_active).collect())
    }

    /// Deletes the old submissions of one machine, and the drafts that its killed commands have
    /// left.
    pub fn expire(&self, origin: &str) -> io::Result<()> {
        let retention = Duration::from_hours(24 * RETENTION_MAX_DAYS);
        let is_old = |id: &&String| {
            let changed =
                self.dir.join(id).join(RECORDS).metadata().and_then(|metadata| metadata.modified());
            changed.is_ok_and(|at| at.elapsed().is_ok_and(|age| age > retention))
        };
        let old = self.names()?.iter().filter(is_old).filter_map(|id| self.open(id)).collect_vec();
        let all = if old.is_empty() { Vec::new() } else { self.list()? };
        for mut old in old.into_iter().filter(|old| old.spec.origin == origin) {
            old.refresh()?;
            let is_in_use = if old.id().starts_with(DRAFT) {
                !old.in_state(State::Running).is_empty()
            } else {
                old.is_active()
            };
            let mut dependencies = all.iter().flat_map(|submission| &submission.spec.after);
            if !is_in_use && !dependencies.any(|dependency| dependency.id == old.id()) {
                let trash = tempfile::Builder::new().prefix(DRAFT).tempdir_in(&self.dir)?;
                fs::rename(&old.dir, &trash)?;
            }
        }
        Ok(())
    }

    /// Fails with the name of the disk if no job could record its start.
    pub fn check_writable(&self) -> io::Result<()> {
        files::check_writable(&self.dir)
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
    use crate::spec::Dependency;

    #[test]
    fn only_old_ended_and_unneeded_submissions_of_this_machine_expire() {
        let dir = tempfile::tempdir().unwrap();
        let store = Store { dir: dir.path().into() };
        let add = |mut spec: Spec, state, age_hours| {
            spec.job.grant.claim.name = store.ids().unwrap().len().to_string();
            let mut added = store.add(&spec).unwrap();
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
        let names = store.names().unwrap().into_iter().filter(|name| !name.starts_with("lock-"));
        assert_eq!(names.sorted().collect_vec(), kept);
    }

    #[test]
    fn reused_name_hides_neither_active_nor_failed_jobs() {
        let dir = tempfile::tempdir().unwrap();
        let store = Store { dir: dir.path().into() };
        let add = |name: &str, array: &str| {
            let mut spec = Spec { array: array.parse().ok(), ..Spec::default() };
            spec.job.grant.claim.name = name.into();
            store.add(&spec)
        };
        let refusal = |name, array| add(name, array).err().unwrap().to_string();
        let mut first = add("s", "1-3").unwrap();
        assert!(
            refusal("s", "4").contains("still waits") && refusal("s-2", "").contains("still waits")
        );
        for (index, state) in (1..).zip([State::Succeeded, State::Failed, State::Interrupted]) {
            first.set(index, state, "").unwrap();
        }
        assert!(refusal("s", "2").contains("s-3") && refusal("s", "").contains("s-2"));
        add("s", "2-3").unwrap();
    }
}
