//! Values that are built from files, and reloaded after the files have changed.
//!
//! Certificates and access tokens can therefore be replaced while a process runs.
//! [`Reloaded::current`] looks for changes at most once a second. If the changed files cannot be
//! used, the previous value stays in use, and the log has the reason.

use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use std::{fmt, fs};

use parking_lot::Mutex;
use tokio::time::Instant;
use tracing::{info, warn};

/// Minimum interval between two checks whether the files have changed.
pub const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// A value that is built from files.
pub struct Reloaded<T> {
    files: Vec<PathBuf>,
    /// Builds the value from the current files. The error is a text for the log.
    build: Box<dyn Fn() -> Result<T, String> + Send + Sync>,
    check: OnceLock<Box<Check<T>>>,
    built: Mutex<Built<T>>,
}

/// Takes the value in use and a new one. An error keeps the value in use.
type Check<T> = dyn Fn(&T, &T) -> Result<(), String> + Send + Sync;

struct Built<T> {
    value: T,
    /// The versions at the last attempt to build the value.
    versions: Vec<Option<FileVersion>>,
    checked_at: Instant,
    /// The reason why the changed files cannot be used. It is logged once, although each check
    /// retries.
    failure: Option<String>,
}

/// The inode of a file, and the seconds and nanoseconds of its last modification.
type FileVersion = (u64, i64, i64);

/// Returns the version of each file, or `None` for a file that cannot be found.
fn versions(files: &[PathBuf]) -> Vec<Option<FileVersion>> {
    let version = |file: &PathBuf| {
        let metadata = fs::metadata(file).ok()?;
        Some((metadata.ino(), metadata.mtime(), metadata.mtime_nsec()))
    };
    files.iter().map(version).collect()
}

impl<T: Clone> Reloaded<T> {
    /// Builds the value for the first time. An error at this point is final.
    pub fn new<E: fmt::Display>(
        files: Vec<PathBuf>,
        build: impl Fn() -> Result<T, E> + Send + Sync + 'static,
    ) -> Result<Arc<Self>, E> {
        // If a file changes while it is read, the next check finds another version.
        let versions = versions(&files);
        let value = build()?;
        let built = Built { value, versions, checked_at: Instant::now(), failure: None };
        let build = Box::new(move || build().map_err(|error| error.to_string()));
        Ok(Arc::new(Reloaded { files, build, check: OnceLock::new(), built: Mutex::new(built) }))
    }

    /// Makes each reload depend on `check`, which takes the value in use and the new one. Only the
    /// first call has an effect.
    pub fn check_reloads(
        &self,
        check: impl Fn(&T, &T) -> Result<(), String> + Send + Sync + 'static,
    ) {
        let _ = self.check.set(Box::new(check));
    }

    /// Returns why the current files cannot be used, or `None` if they are in use. This always
    /// looks for changes, so that a check directly after a change sees the new files.
    pub fn failure(&self) -> Option<String> {
        let mut built = self.built.lock();
        if built.checked_at.elapsed() >= CHECK_INTERVAL || versions(&self.files) != built.versions {
            self.refresh(&mut built);
        }
        built.failure.clone()
    }

    /// Returns the value for the current files, or the previous one if they cannot be used.
    ///
    /// This runs on the calling thread. The files are small, and are only read after a change.
    pub fn current(&self) -> T {
        let mut built = self.built.lock();
        if built.checked_at.elapsed() >= CHECK_INTERVAL {
            self.refresh(&mut built);
        }
        built.value.clone()
    }

    fn refresh(&self, built: &mut Built<T>) {
        built.checked_at = Instant::now();
        let versions = versions(&self.files);
        // A failure can end without a new version, for example through `chmod`.
        if versions != built.versions || built.failure.is_some() {
            built.versions = versions;
            self.rebuild(built);
        }
    }

    fn rebuild(&self, built: &mut Built<T>) {
        let checked = (self.build)().and_then(|new| match self.check.get() {
            Some(check) => check(&built.value, &new).map(|()| new),
            None => Ok(new),
        });

        match checked {
            Ok(value) => {
                info!(files = ?self.files, "read the changed files");
                built.value = value;
                built.failure = None;
            }
            Err(error) => {
                if built.failure.as_ref() != Some(&error) {
                    warn!(%error, "cannot use the changed files; keeping their previous content");
                }
                built.failure = Some(error);
            }
        }
    }
}

/// Shows only the names of the files, because the value can be a secret.
impl<T> fmt::Debug for Reloaded<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Reloaded").field("files", &self.files).finish_non_exhaustive()
    }
}
