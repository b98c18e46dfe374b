//! A cache that tells which submissions a command can skip. Without it, each `submit` of a workflow
//! would read all earlier steps.
//!
//! It has two facts about each submission:
//!
//! - The name, which never changes.
//! - Whether all jobs have ended. Only a retry undoes that. A retry then rewrites the file
//!   [`RETRIED`], which invalidates this fact for all submissions.
//!
//! The listing of the directory decides which submissions exist, and one without an entry is read.
//! So the cache may be old, lost or overwritten by another machine, and needs neither a lock nor a
//! sync. No start of a program depends on it.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::{fs, io};

use portwarden_run::split_rank;
use serde::{Deserialize, Serialize};
use tracing::{debug, warn};

use super::submission::Submission;
use crate::files;

/// The name has the format, because a submission in an earlier one counts as ended here.
pub(crate) const CATALOG: &str = "catalog-2.json";
pub(crate) const RETRIED: &str = "retried";

#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Catalog {
    /// The content of [`RETRIED`] before the records were read. `None` if it was unreadable.
    last_retry: Option<String>,
    /// The submissions by id.
    entries: BTreeMap<String, Entry>,
    #[serde(skip)]
    dir: PathBuf,
    #[serde(skip)]
    is_changed: bool,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Entry {
    pub name: String,
    is_array: bool,
    pub origin: String,
    pub has_ended: bool,
}

impl Entry {
    /// Whether a name can be that of the submission, of one of its jobs, or of one of their ranks.
    pub fn may_have(&self, name: &str) -> bool {
        let (job, _) = split_rank(name);
        let array = job.rsplit_once('-').map(|(array, _)| array);
        name == self.name || job == self.name || self.is_array && array == Some(&self.name)
    }
}

impl Catalog {
    /// Reads the catalog of a store that has these sorted ids.
    pub fn read(dir: &Path, ids: &[String]) -> Catalog {
        let last_retry = match fs::read_to_string(dir.join(RETRIED)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Some(String::new()),
            read => read.ok(),
        };

        let mut stored: Catalog = files::read(&dir.join(CATALOG)).unwrap_or_default();
        stored.entries.retain(|id, _| ids.binary_search(id).is_ok());
        if last_retry.is_none() || last_retry != stored.last_retry {
            for entry in stored.entries.values_mut() {
                entry.has_ended = false;
            }
        }

        Catalog { last_retry, dir: dir.into(), ..stored }
    }

    pub fn get(&self, id: &str) -> Option<&Entry> {
        self.entries.get(id)
    }

    /// Records the facts of a submission that was read after the catalog, with any of its jobs.
    pub fn record(&mut self, submission: &Submission) {
        let Submission { spec, jobs, .. } = submission;
        let entry = self.entries.entry(submission.id()).or_insert_with(|| {
            self.is_changed = true;
            let name = spec.claim().name.clone();
            Entry {
                name,
                is_array: spec.array.is_some(),
                origin: spec.origin.clone(),
                has_ended: false,
            }
        });

        if submission.is_active() {
            // A retry may have been killed before its last step.
            if entry.has_ended
                && let Err(error) = Catalog::invalidate(&self.dir)
            {
                warn!("cannot resume {}: {error}", entry.name);
            }
        } else if !entry.has_ended && jobs.len() == spec.indexes().len() {
            entry.has_ended = true;
            self.is_changed = true;
        }
    }

    /// Records a submission in an old format, so that only a search for its name reads it again.
    pub fn record_old(&mut self, id: &str, name: String) {
        let entry = Entry { name, is_array: true, origin: String::new(), has_ended: true };
        let previous = self.entries.insert(id.into(), entry);
        self.is_changed |= previous.is_none_or(|previous| !previous.has_ended);
    }

    /// Stores the new facts. After a failure, the next command only has to read more.
    pub fn save(self) {
        if self.is_changed
            && let Err(error) = files::replace_cache(&self.dir.join(CATALOG), &self)
        {
            debug!(%error, "cannot save the catalog of the jobs");
        }
    }

    /// Durably invalidates all facts that a retry can have changed.
    pub fn invalidate(dir: &Path) -> io::Result<()> {
        let file = dir.join(RETRIED);
        files::replace(&file, &files::unique_text())?;
        files::sync_parent(&file)
    }
}
