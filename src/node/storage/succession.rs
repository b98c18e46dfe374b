//! Replaces the cluster in a data directory by its successor, in a way that survives a crash at any
//! step.
//!
//! The directory itself is never renamed, because it can be a mount point, and has files that stay,
//! such as certificates.
//!
//! 1. The new data directory is written to `successor/`. Its identity file appears last, and
//!    commits the replacement.
//! 2. The next process that opens the directory moves the old log and snapshots to
//!    `replaced-CLUSTER_ID/`, and those of the successor into their place. Each step is idempotent,
//!    and the identity file moves last.
//!
//! The old identity file gets another name, so no node can start on the old data.

use std::fs::{self, File};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use super::files::{IDENTITY, LOCK, sync_dir};
use super::progress::SUSPICION;
use super::{BOOTSTRAP_SECRET, StoreError, proposal};

pub(super) const REPLACED_IDENTITY: &str = "identity.replaced";

/// The place at which a recovery creates the new data directory.
pub fn successor_dir(data_dir: &Path) -> PathBuf {
    data_dir.join("successor")
}

/// The place to which the data of a replaced cluster moves.
pub fn replaced_dir(data_dir: &Path, cluster_id: &str) -> PathBuf {
    data_dir.join(format!("replaced-{cluster_id}"))
}

/// Completes the replacement of this cluster, and returns false if there is none. The caller has
/// locked the directory.
pub(super) fn complete(data_dir: &Path, cluster_id: &str) -> Result<bool, StoreError> {
    let successor = successor_dir(data_dir);
    if !exists(&successor.join(IDENTITY))? {
        // A crash may have interrupted the last step.
        remove_emptied(&successor);
        return Ok(false);
    }

    let replaced = replaced_dir(data_dir, cluster_id);
    let keep_identity = || {
        fs::DirBuilder::new().recursive(true).mode(0o700).create(&replaced)?;
        fs::copy(data_dir.join(IDENTITY), replaced.join(REPLACED_IDENTITY))?;
        File::open(replaced.join(REPLACED_IDENTITY))?.sync_all()
    };
    keep_identity().map_err(StoreError::io(&replaced, "cannot be written"))?;

    for name in [proposal::FILE, BOOTSTRAP_SECRET, SUSPICION] {
        move_if_present(name, data_dir, &replaced)?;
    }
    for name in ["log", "snapshots"] {
        if exists(&successor.join(name))? {
            move_if_present(name, data_dir, &replaced)?;
            move_if_present(name, &successor, data_dir)?;
        }
    }

    // The identity moves last, so the next start resumes a replacement that a crash interrupted.
    move_if_present(IDENTITY, &successor, data_dir)?;
    remove_emptied(&successor);
    Ok(true)
}

/// Removes the directory of the successor once only its lock file is left. A leftover has no effect
/// on the node.
fn remove_emptied(successor: &Path) {
    let _ = fs::remove_file(successor.join(LOCK));
    let _ = fs::remove_dir(successor);
}

pub(super) fn exists(path: &Path) -> Result<bool, StoreError> {
    path.try_exists().map_err(StoreError::io(path, "cannot be read"))
}

pub(super) fn move_if_present(name: &str, from: &Path, to: &Path) -> Result<(), StoreError> {
    let source = from.join(name);
    if exists(&source)? {
        fs::rename(&source, to.join(name)).map_err(StoreError::io(&source, "cannot be moved"))?;
        sync_dir(to)?;
        sync_dir(from)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::DataDir;

    #[test]
    fn opening_completes_a_replacement_after_a_crash_at_any_step() {
        let renames = [
            ("log", "replaced-old/log"),
            ("successor/log", "log"),
            ("snapshots", "replaced-old/snapshots"),
            ("successor/snapshots", "snapshots"),
        ];
        for done in 0..=renames.len() {
            let temp = tempfile::tempdir().unwrap();
            let dir = temp.path();
            for (path, cluster) in [(dir.into(), "old"), (successor_dir(dir), "new")] {
                DataDir::open(&path, 1).unwrap().set_cluster_id(cluster).unwrap();
                fs::create_dir_all(path.join("log").join(cluster)).unwrap();
                fs::create_dir_all(path.join("snapshots").join(cluster)).unwrap();
            }
            fs::write(dir.join(SUSPICION), "").unwrap();
            let replaced = replaced_dir(dir, "old");
            fs::create_dir(&replaced).unwrap();
            for (from, to) in &renames[..done] {
                fs::rename(dir.join(from), dir.join(to)).unwrap();
            }

            assert_eq!(DataDir::open(dir, 1).unwrap().cluster_id().unwrap(), "new");
            assert!(dir.join("log/new").exists() && dir.join("snapshots/new").exists());
            assert!(replaced.join("log/old").exists() && replaced.join("snapshots/old").exists());
            assert!(!successor_dir(dir).exists() && !dir.join(SUSPICION).exists());
            assert!(matches!(DataDir::open(&replaced, 1), Err(StoreError::Replaced { .. })));
        }
    }
}
