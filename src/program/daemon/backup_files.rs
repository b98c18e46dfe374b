//! Finds and reads the backup for a restore.
//!
//! Several clusters can write into one `--backup-dir`: a recovered one and its predecessor, or one
//! that was started by mistake. The newest file may then be the wrong one, so the operator must
//! choose.

use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};
use std::{fmt, fs, io};

use itertools::Itertools as _;
use portwarden_raft::Backup;
use portwarden_server::{backups, wall_clock};
use portwarden_storage::{SnapshotFile, StoreError};
use portwarden_table::Millis;
use serde::Serialize;

use crate::error::{conflict, usage};

/// A file in a `--backup-dir`, and the JSON of `snapshot inspect DIR`.
#[derive(Debug, Serialize, PartialEq, Eq, PartialOrd, Ord)]
pub struct ScheduledBackup {
    pub written_at_ms: u64,
    pub file: PathBuf,
    pub bytes: u64,
}

impl ScheduledBackup {
    /// Lists the backups in a directory, the oldest first. It does not read them. It is an error if
    /// there are none.
    pub fn list(dir: &Path) -> anyhow::Result<Vec<ScheduledBackup>> {
        let cannot_list = |error: io::Error| usage(format!("{}: {error}", dir.display()));
        let mut found = Vec::new();
        for entry in dir.read_dir().map_err(cannot_list)? {
            let file = entry.map_err(cannot_list)?.path();
            if !file.to_string_lossy().ends_with(backups::SUFFIX) {
                continue;
            }

            let metadata = file.metadata().map_err(cannot_list)?;
            let written_at_ms = written_at_ms(&metadata).map_err(cannot_list)?;
            found.push(ScheduledBackup { written_at_ms, file, bytes: metadata.len() });
        }

        if found.is_empty() {
            return Err(usage(format!(
                "{} has no scheduled backups: pass a file, or the --backup-dir of a node",
                dir.display()
            )));
        }
        found.sort();
        Ok(found)
    }
}

/// The facts by which an operator recognises a backup.
#[derive(Debug, Serialize)]
pub struct BackupOrigin {
    pub file: PathBuf,
    pub cluster_id: String,
    /// The peer addresses of the members.
    pub members: Vec<String>,
    /// The modification time of the file. A backup itself records no time.
    pub written_at_ms: u64,
    #[serde(skip)]
    log_index: u64,
}

impl BackupOrigin {
    pub(crate) fn of(backup: &SnapshotFile) -> io::Result<BackupOrigin> {
        let head = backup.head();
        let members = || head.membership.nodes.values();
        Ok(BackupOrigin {
            file: backup.path().into(),
            cluster_id: members().next().map(|node| node.cluster_id.clone()).unwrap_or_default(),
            members: members().map(|node| node.peer.clone()).collect(),
            written_at_ms: written_at_ms(&backup.path().metadata()?)?,
            log_index: head.last.map_or(0, |last| last.index),
        })
    }
}

impl fmt::Display for BackupOrigin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let age = Duration::from_secs(wall_clock().0.saturating_sub(self.written_at_ms) / 1000);
        write!(
            f,
            "{} (cluster {}, written {} ago, with members at {})",
            self.file.display(),
            self.cluster_id,
            Millis::from(age),
            self.members.join(", ")
        )
    }
}

/// Reads a backup file, or the newest backup in a directory.
pub fn read_backup(path: &Path) -> anyhow::Result<Backup> {
    let file = if path.is_dir() { find_newest(path)? } else { path.into() };
    Backup::read(&file).map_err(|error| usage(error.to_string()))
}

/// Fails unless all backups in the directory are certainly from one cluster.
fn find_newest(dir: &Path) -> anyhow::Result<PathBuf> {
    let mut origins = Vec::new();
    for ScheduledBackup { file, .. } in ScheduledBackup::list(dir)? {
        let backup = SnapshotFile::read(&file).map_err(|error| {
            let why = match error {
                StoreError::Damaged { what, .. } => {
                    format!("{} is not a complete backup: {what}", file.display())
                }
                other => other.to_string(),
            };
            usage(format!("{why}; move that file away, or pass the file that you mean"))
        })?;
        origins.push(BackupOrigin::of(&backup)?);
    }

    // A copy of the directory can have other times, so the position in the log decides.
    let by_cluster = origins.into_iter().into_grouping_map_by(|origin| origin.cluster_id.clone());
    let newest = by_cluster.max_by_key(|_, origin| origin.log_index).into_values();
    match newest.exactly_one() {
        Ok(origin) => Ok(origin.file),
        Err(several) => Err(conflict(format!(
            "{} has backups of several clusters, so pass the file that you mean. The newest of \
             each are: {}",
            dir.display(),
            several.sorted_by_key(|origin| origin.written_at_ms).join("; ")
        ))),
    }
}

fn written_at_ms(metadata: &fs::Metadata) -> io::Result<u64> {
    let written_at = metadata.modified()?.duration_since(UNIX_EPOCH).unwrap_or_default();
    Ok(u64::try_from(written_at.as_millis()).unwrap_or(u64::MAX))
}
