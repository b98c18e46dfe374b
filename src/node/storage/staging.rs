//! Fills an empty data directory, so that a crash leaves nothing on which a node could start.
//!
//! A restore writes into the subdirectory `.restore`, and then moves the content up. The identity
//! moves last. Until then, a node refuses the directory, and the next restore clears it.

use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};

use super::dir::{sync_parent, take_lock};
use super::files::{
    DirLock, HISTORY_FILE, IDENTITY, LOCK, LOST_AND_FOUND, STAGING, names_in, sync_dir,
};
use super::succession::{exists, move_if_present};
use super::{StoreError, secure_dir};

/// The entries that move before the identity.
const CONTENT: [&str; 3] = ["log", "snapshots", HISTORY_FILE];

/// A restore in progress. It holds the lock of the data directory.
#[derive(Debug)]
pub struct Staging {
    dir: PathBuf,
    _lock: DirLock,
}

impl Staging {
    /// Returns an entry of `dir` that forbids a restore. Those of an interrupted restore do not.
    ///
    /// # Errors
    ///
    /// [`StoreError::Io`] if the directory cannot be read.
    pub fn obstacle(dir: &Path) -> Result<Option<OsString>, StoreError> {
        let mut allowed = vec![LOST_AND_FOUND, LOCK, STAGING];
        if exists(&dir.join(STAGING).join(IDENTITY))? {
            allowed.extend(CONTENT);
        }
        Ok(names_in(dir)?.into_iter().find(|name| !allowed.iter().any(|other| name == other)))
    }

    /// Locks `dir`, and removes the files of an interrupted restore.
    ///
    /// # Errors
    ///
    /// - [`StoreError::Locked`] if another process uses the directory.
    /// - [`StoreError::Misuse`] if it has an [obstacle](Staging::obstacle).
    /// - [`StoreError::Io`] if a file operation fails.
    /// - The errors of [`secure_dir`].
    pub fn begin(dir: &Path) -> Result<Staging, StoreError> {
        secure_dir(dir)?;
        let lock = DirLock::new(take_lock(&dir.join(LOCK))?);
        if let Some(name) = Staging::obstacle(dir)? {
            let what = format!("it contains {}; restore into an empty directory", name.display());
            return Err(StoreError::Misuse { path: dir.into(), what });
        }

        let path = dir.join(STAGING);
        fs::create_dir_all(&path).map_err(StoreError::io(&path, "cannot be created"))?;
        for name in CONTENT {
            remove_if_present(&dir.join(name))?;
        }
        sync_dir(dir)?;
        sync_parent(dir)?;

        // The subdirectory itself stays, because it keeps a node from starting.
        for name in names_in(&path)? {
            remove_if_present(&path.join(name))?;
        }
        Ok(Staging { dir: dir.into(), _lock: lock })
    }

    /// The data directory that the caller must fill and close.
    pub fn path(&self) -> PathBuf {
        self.dir.join(STAGING)
    }

    /// Moves the content into place.
    ///
    /// # Errors
    ///
    /// [`StoreError::Io`] if a file operation fails.
    pub fn finish(self) -> Result<(), StoreError> {
        let path = self.path();
        for name in CONTENT {
            move_if_present(name, &path, &self.dir)?;
        }
        move_if_present(IDENTITY, &path, &self.dir)?;
        remove_if_present(&path)
    }
}

fn remove_if_present(path: &Path) -> Result<(), StoreError> {
    if !exists(path)? {
        return Ok(());
    }
    let result = if path.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) };
    result.map_err(StoreError::io(path, "cannot be removed"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::DataDir;

    fn filled(dir: &Path, cluster: &str) -> Staging {
        let staging = Staging::begin(dir).unwrap();
        DataDir::open(&staging.path(), 1).unwrap().set_cluster_id(cluster).unwrap();
        for name in CONTENT {
            fs::create_dir_all(staging.path().join(name).join(cluster)).unwrap();
        }
        staging
    }

    #[test]
    fn interrupted_restore_blocks_a_node_and_can_be_repeated() {
        for moved in 0..=CONTENT.len() {
            let temp = tempfile::tempdir().unwrap();
            let dir = temp.path();
            let abandoned = filled(dir, "first").path();
            for name in &CONTENT[..moved] {
                move_if_present(name, &abandoned, dir).unwrap();
            }

            let error = DataDir::open(dir, 1).unwrap_err().to_string();
            assert!(error.contains("was interrupted"), "{error}");

            filled(dir, "second").finish().unwrap();
            assert_eq!(DataDir::cluster_of(dir).as_deref(), Some("second"));
            assert_eq!(names_in(&dir.join("log")).unwrap(), ["second"]);
            assert!(!abandoned.exists());
        }
    }

    #[test]
    fn running_or_finished_restore_is_never_cleared() {
        let temp = tempfile::tempdir().unwrap();
        let dir = temp.path();
        let running = filled(dir, "first");
        assert!(matches!(Staging::begin(dir), Err(StoreError::Locked { .. })));

        // A crash after the last move leaves the subdirectory behind.
        running.finish().unwrap();
        fs::create_dir(dir.join(STAGING)).unwrap();

        assert!(matches!(Staging::begin(dir), Err(StoreError::Misuse { .. })));
        assert!(dir.join("log/first").exists());
        DataDir::open(dir, 1).unwrap();
    }
}
