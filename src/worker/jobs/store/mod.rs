//! The directory with all submissions of a user. Several machines can share it.
//!
//! A submission appears by a rename, and stays until its user deletes it. Its output may be the
//! only result of a job.
//!
//! Only [`Store::list`] and [`Store::active`] read all submissions. The other functions skip most
//! of them with the [`Catalog`].

pub(crate) mod attempt;
pub(crate) mod catalog;
pub(crate) mod dependency;
pub(crate) mod endings;
pub(crate) mod failures;
pub(crate) mod host;
pub(crate) mod record;
pub(crate) mod removal;
pub(crate) mod submission;
pub(crate) mod transitions;

use std::collections::BTreeSet;
use std::fs::{self, DirBuilder, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use itertools::Itertools as _;
use portwarden_proto::v1;
use tempfile::TempDir;
use tracing::warn;

use self::catalog::{Catalog, Entry, RETRIED};
use self::record::State;
use self::submission::{RECORDS, Submission};
use crate::error::{JobError, Result};
use crate::files;
use crate::spec::{OldSubmission, Spec};

/// A draft that has not changed for this long is left over from a killed command.
const DRAFT_TTL: Duration = Duration::from_hours(24 * 30);
/// The prefix of a submission that no scheduler reads.
const DRAFT: &str = "draft-";
/// Commands rewrite this file to wake the scheduler.
const WAKEUP: &str = "wakeup";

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
        let name = &new.claim().name;
        let is_new = |name: &str| !new.select(name).is_empty();

        let mut namesakes = self.active_among(
            |old| !old.has_ended && (old.may_have(name) || is_new(&old.name)),
            |job, old| is_new(job) || is_new(&old.name),
        )?;
        if let Some(old) = namesakes.pop() {
            return refuse(format!("{} still waits or runs; stop it", old.spec.claim().name));
        }

        let old = match self.find(name) {
            Err(JobError::NotFound(_) | JobError::OldFormat(_)) => return Ok(()),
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
    /// An old one is skipped silently, because a user may have thousands of them.
    pub(crate) fn open(&self, id: &str) -> Option<Submission> {
        self.open_or_record(id, &mut Catalog::default())
    }

    /// Like [`Store::open`], and records an old submission in the catalog.
    fn open_or_record(&self, id: &str, catalog: &mut Catalog) -> Option<Submission> {
        let error = match Submission::open(&self.dir.join(id)) {
            Ok(submission) => return Some(submission),
            Err(error) => error,
        };

        match error.downcast::<OldSubmission>() {
            Ok(old) => catalog.record_old(id, old.name),
            Err(error) => warn!("skipping a submission: {error}"),
        }
        None
    }

    /// Returns those of the submissions that have an old format, the latest first.
    fn old_among(&self, ids: &[String]) -> impl Iterator<Item = OldSubmission> {
        ids.iter()
            .rev()
            .filter_map(|id| Submission::open(&self.dir.join(id)).err()?.downcast().ok())
    }

    /// Returns all submissions with their records, the oldest first. A submission with an
    /// unreadable record has no jobs. The submissions in an old format cause one warning.
    pub fn list(&self) -> io::Result<Vec<Submission>> {
        let found = self.read_whole(|_, _| true)?;

        let mut skipped = self.ids()?;
        skipped.retain(|id| found.binary_search_by_key(id, Submission::id).is_err());
        match &self.old_among(&skipped).collect_vec()[..] {
            [] => {}
            [only] => warn!("{only}"),
            all @ [latest, ..] => {
                warn!("skipping {} old submissions; for example, {latest}", all.len())
            }
        }
        Ok(found)
    }

    /// Like [`Store::list`], for the submissions that may have an active job, and whose id the
    /// filter accepts.
    pub fn unfinished(&self, accepts: impl Fn(&str) -> bool) -> io::Result<Vec<Submission>> {
        let mut found = self.read_whole(|id, has_ended| !has_ended && accepts(id))?;
        found.retain(|submission| submission.is_active() || submission.jobs.is_empty());
        Ok(found)
    }

    /// The filter gets the id of each submission, and whether it is known to have ended.
    fn read_whole(&self, accepts: impl Fn(&str, bool) -> bool) -> io::Result<Vec<Submission>> {
        let mut ids = self.ids()?;
        let mut catalog = Catalog::read(&self.dir, &ids);
        ids.retain(|id| accepts(id, catalog.get(id).is_some_and(|entry| entry.has_ended)));

        let mut found =
            ids.iter().filter_map(|id| self.open_or_record(id, &mut catalog)).collect_vec();
        for submission in &mut found {
            // The caller gets the error from its own refresh.
            if submission.refresh().is_err() {
                submission.jobs.clear();
            }
            catalog.record(submission);
        }

        catalog.save();
        Ok(found)
    }

    /// Returns the latest submission that has this name or a job with it, with only the named jobs.
    pub fn find(&self, name: &str) -> Result<Submission> {
        let (mut catalog, ids) = self.candidates(|entry| entry.may_have(name))?;

        let mut found = None;
        for id in ids.iter().rev() {
            let Some(mut submission) = self.open_or_record(id, &mut catalog) else { continue };
            submission.refresh_jobs(&submission.spec.select(name))?;
            catalog.record(&submission);
            if !submission.jobs.is_empty() {
                found = Some(submission);
                break;
            }
        }

        catalog.save();
        found.ok_or_else(|| match self.old_among(&ids).find(|old| old.may_have(name)) {
            Some(old) => JobError::OldFormat(old.to_string()),
            None => JobError::NotFound(name.into()),
        })
    }

    /// Returns the active jobs that a filter selects, by their name and the claim of their
    /// submission.
    pub fn active(&self, selects: impl Fn(&str, &v1::Claim) -> bool) -> Result<Vec<Submission>> {
        self.active_among(|_| true, selects)
    }

    /// Returns the active jobs that have one of these names, or whose array has.
    pub fn active_named(&self, names: &BTreeSet<String>) -> Result<Vec<Submission>> {
        self.active_among(
            |entry| !entry.has_ended && names.iter().any(|name| entry.may_have(name)),
            |job, claim| names.contains(job) || names.contains(&claim.name),
        )
    }

    /// Returns active jobs, among them all that were not submitted on this worker.
    pub(crate) fn active_from_elsewhere(&self, here: &str) -> Result<Vec<Submission>> {
        self.active_among(|entry| !entry.has_ended && entry.origin != here, |_, _| true)
    }

    fn active_among(
        &self,
        is_candidate: impl Fn(&Entry) -> bool,
        selects: impl Fn(&str, &v1::Claim) -> bool,
    ) -> Result<Vec<Submission>> {
        let (mut catalog, ids) = self.candidates(is_candidate)?;

        let mut all =
            ids.iter().filter_map(|id| self.open_or_record(id, &mut catalog)).collect_vec();
        for found in &mut all {
            let mut indexes = found.spec.indexes();
            indexes.retain(|index| selects(&found.spec.name_of(*index), found.spec.claim()));
            found.refresh_jobs(&indexes)?;
            catalog.record(found);
            found.jobs.retain(|_, job| job.state().is_active());
        }

        catalog.save();
        Ok(all.into_iter().filter(Submission::is_active).collect())
    }

    /// Returns the catalog, and the ids of the submissions that it does not rule out.
    fn candidates(&self, accepts: impl Fn(&Entry) -> bool) -> io::Result<(Catalog, Vec<String>)> {
        let mut ids = self.ids()?;
        let catalog = Catalog::read(&self.dir, &ids);
        ids.retain(|id| catalog.get(id).is_none_or(&accepts));
        Ok((catalog, ids))
    }

    /// Deletes the drafts that the killed commands of one machine have left. They have no output.
    pub fn delete_old_drafts(&self, origin: &str) -> io::Result<()> {
        let is_old = |name: &&String| {
            name.starts_with(DRAFT) && age_of(&self.dir.join(name).join(RECORDS)) > Some(DRAFT_TTL)
        };
        for mut draft in self.names()?.iter().filter(is_old).filter_map(|name| self.open(name)) {
            draft.refresh()?;
            if draft.spec.origin == origin && draft.in_state(State::Running).is_empty() {
                fs::remove_dir_all(&draft.dir)?;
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
        fs::write(self.dir.join(WAKEUP), files::unique_text())
    }

    /// Like [`Store::notify`], after a job that had ended waits again.
    pub fn notify_retry(&self) -> io::Result<()> {
        Catalog::invalidate(&self.dir)
    }

    /// Returns a value that changes with each notification.
    pub(crate) fn last_notification(&self) -> Option<Vec<u8>> {
        let read = |name| fs::read(self.dir.join(name)).ok();
        [WAKEUP, RETRIED].into_iter().filter_map(read).reduce(|a, b| [a, b].concat())
    }

    fn names(&self) -> io::Result<Vec<String>> {
        match files::revalidating(&self.dir, || files::names_in(&self.dir)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
            names => names,
        }
    }
}

/// The time since the last change of a file. `None` if it is unknown.
fn age_of(path: &Path) -> Option<Duration> {
    path.metadata().ok()?.modified().ok()?.elapsed().ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::catalog::CATALOG;

    const OLD_SPEC: &str = include_str!("../spec/spec-1.json");

    /// Adds the waiting array `alice/sweep` in format 1.
    fn add_old(store: &Store, id: &str) -> PathBuf {
        let dir = store.dir.join(id);
        fs::create_dir_all(dir.join(RECORDS)).unwrap();
        fs::write(dir.join("spec.json"), OLD_SPEC).unwrap();
        dir
    }

    fn add_job(store: &Store, name: &str, state: State) -> Submission {
        let submitted_at_ms = 1000 + store.ids().unwrap().len() as u64;
        let mut spec = Spec { submitted_at_ms, ..Spec::default() };
        spec.job.grant.claim.name = name.into();
        let mut added = store.add(&spec).unwrap();
        added.set(0, state, "").unwrap();
        added
    }

    fn count_unfinished(store: &Store) -> usize {
        store.unfinished(|_| true).unwrap().len()
    }

    #[test]
    fn reads_do_not_grow_with_the_past() {
        let reads_after = |steps| {
            let dir = tempfile::tempdir().unwrap();
            let store = Store { dir: dir.path().into() };
            for step in 0..steps {
                add_job(&store, &format!("step-{step}"), State::Succeeded);
                add_job(&store, "step", State::Failed);
                add_old(&store, &format!("0-{step}"));
            }
            assert_eq!(count_unfinished(&store), 0);

            files::READS.set(0);
            add_job(&store, "step", State::Waiting);
            add_job(&store, "step-99", State::Waiting);
            store.notify().unwrap();
            store.find("step-0").unwrap();
            assert!(store.find("absent").is_err());
            assert_eq!(store.active_named(&["step".into()].into()).unwrap().len(), 1);
            assert_eq!(count_unfinished(&store), 2);
            files::READS.get()
        };

        assert_eq!(reads_after(1), reads_after(20));
    }

    #[test]
    fn outdated_catalog_hides_no_retried_job() {
        let after_the_retry: [fn(&Store); 4] = [
            |store| store.notify_retry().unwrap(),
            // The retry was killed, and the user looks at the job.
            |store| drop(store.find("job").unwrap()),
            |store| drop(store.list().unwrap()),
            |store| drop(store.active(|_, _| true).unwrap()),
        ];
        for step in after_the_retry {
            let dir = tempfile::tempdir().unwrap();
            let store = Store { dir: dir.path().into() };
            let mut job = add_job(&store, "job", State::Failed);
            assert_eq!(count_unfinished(&store), 0);
            let outdated = fs::read(store.dir.join(CATALOG)).unwrap();

            job.set(0, State::Waiting, "").unwrap();
            step(&store);
            add_job(&store, "later", State::Waiting);

            // A slow process saves its catalog only now, and a loss of power then truncates it.
            for catalog in [&outdated[..], &outdated[..10]] {
                fs::write(store.dir.join(CATALOG), catalog).unwrap();
                assert_eq!(count_unfinished(&store), 2);
            }
        }
    }

    #[test]
    fn old_submission_is_refused_stays_untouched_and_blocks_no_new_job() {
        let dir = tempfile::tempdir().unwrap();
        let store = Store { dir: dir.path().into() };
        let old = add_old(&store, "2-old");
        fs::File::open(old.join(RECORDS)).unwrap().set_modified(std::time::UNIX_EPOCH).unwrap();

        for name in ["alice/sweep", "alice/sweep-2"] {
            let Err(JobError::OldFormat(why)) = store.find(name) else { panic!("{name}") };
            assert!(why.contains("0.5.0 or earlier") && why.contains("2-old"), "{why}");
        }
        assert!(matches!(store.find("alice/sweep-b"), Err(JobError::NotFound(_))));
        assert!(store.list().unwrap().is_empty());

        let new = add_job(&store, "alice/sweep", State::Waiting);
        assert_eq!(store.find("alice/sweep").unwrap().id(), new.id());
        assert_eq!(count_unfinished(&store), 1);

        store.delete_old_drafts("gpu1").unwrap();
        assert_eq!(fs::read_to_string(old.join("spec.json")).unwrap(), OLD_SPEC);
        assert_eq!(files::names_in(&old).unwrap().len(), 2);
        assert!(files::names_in(&old.join(RECORDS)).unwrap().is_empty());
    }

    #[test]
    fn end_of_one_job_does_not_end_its_array() {
        let dir = tempfile::tempdir().unwrap();
        let store = Store { dir: dir.path().into() };
        let mut spec = Spec { array: "1-2".parse().ok(), ..Spec::default() };
        spec.job.grant.claim.name = "s".into();
        spec.job.grant.nodes = Some(2);
        store.add(&spec).unwrap().set(1, State::Succeeded, "").unwrap();

        for name in ["s-1", "s-1.rank1"] {
            assert_eq!(store.find(name).unwrap().indexes(), [1]);
        }
        assert_eq!(count_unfinished(&store), 1);
    }

    #[test]
    fn output_stays_and_only_old_drafts_of_this_machine_are_deleted() {
        let dir = tempfile::tempdir().unwrap();
        let store = Store { dir: dir.path().into() };
        let aged = |submission: Submission, days: u64| {
            let records = fs::File::open(submission.dir.join(RECORDS)).unwrap();
            let now = records.metadata().unwrap().modified().unwrap();
            records.set_modified(now - Duration::from_hours(24 * days)).unwrap();
            submission.dir
        };
        let draft = |origin: &str, days| {
            let spec = Spec { origin: origin.into(), ..Spec::default() };
            let (guard, draft) = store.draft(&spec).unwrap();
            aged(Submission { dir: guard.keep(), ..draft }, days)
        };

        let job = aged(add_job(&store, "job", State::Succeeded), 400);
        let dirs = [job, draft("", 29), draft("other", 31), draft("", 31)];
        store.delete_old_drafts("").unwrap();
        assert_eq!(dirs.map(|dir| dir.exists()), [true, true, true, false]);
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
