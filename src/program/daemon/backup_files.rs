//! Finds and reads the backup for a restore, and checks the place for a new one.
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
use portwarden_storage::{SnapshotFile, StoreError, is_snapshot};
use portwarden_table::Millis;
use portwarden_util::check_replaceable;
use serde::Serialize;

use crate::error::{conflict, usage};

/// A file in a `--backup-dir`, and the JSON of `snapshot inspect DIR`.
#[derive(Debug, Serialize, PartialEq, Eq, PartialOrd, Ord)]
pub struct ScheduledBackup {
    /// The time that the backup records, or else the modification time of the file.
    pub written_at_ms: u64,
    pub file: PathBuf,
    pub bytes: u64,
}

impl ScheduledBackup {
    /// Lists the backups in a directory, the oldest first, including damaged ones. It is an error
    /// if there are none.
    pub fn list(dir: &Path) -> anyhow::Result<Vec<ScheduledBackup>> {
        let mut found = Vec::new();
        for file in files_in(dir)? {
            let cannot_list = |error: io::Error| usage(format!("{}: {error}", file.display()));
            let metadata = file.metadata().map_err(cannot_list)?;
            let modified_at_ms = modified_at_ms(&metadata).map_err(cannot_list)?;
            let written_at_ms = written_at_ms(&file).unwrap_or(modified_at_ms);
            found.push(ScheduledBackup { written_at_ms, file, bytes: metadata.len() });
        }
        found.sort();
        Ok(found)
    }
}

/// Returns the paths of the backups in a directory. It is an error if there are none.
fn files_in(dir: &Path) -> anyhow::Result<Vec<PathBuf>> {
    let cannot_list = |error: io::Error| usage(format!("{}: {error}", dir.display()));
    let entries = dir.read_dir().map_err(cannot_list)?;
    let mut files: Vec<_> =
        entries.map_ok(|entry| entry.path()).try_collect().map_err(cannot_list)?;
    files.retain(|file| file.to_string_lossy().ends_with(backups::SUFFIX));

    if files.is_empty() {
        return Err(usage(format!(
            "{} has no scheduled backups: pass a file, or the --backup-dir of a node",
            dir.display()
        )));
    }
    Ok(files)
}

/// Returns the Unix time that a backup records. `None` if it has none, or cannot be read.
pub fn written_at_ms(file: &Path) -> Option<u64> {
    Some(SnapshotFile::read(file).ok()?.written_at()?.0)
}

/// Fails unless a new backup may replace `file`: it must be missing, empty, or an earlier backup.
pub fn check_destination(file: &Path) -> anyhow::Result<()> {
    let cannot = |error: io::Error| usage(format!("{}: {error}", file.display()));
    check_replaceable(file).map_err(cannot)?;
    let has_content = file.metadata().is_ok_and(|file| file.len() > 0);
    if has_content && !is_snapshot(file).map_err(cannot)? {
        let file = file.display();
        return Err(conflict(format!("{file} exists and is no backup; choose another name")));
    }
    Ok(())
}

/// The facts by which an operator recognises a backup.
#[derive(Debug, Serialize)]
pub struct BackupOrigin {
    pub file: PathBuf,
    pub cluster_id: String,
    /// The peer addresses of the members.
    pub members: Vec<String>,
    /// The time that the backup records, or else the modification time of the file.
    pub written_at_ms: u64,
    #[serde(skip)]
    records_time: bool,
    #[serde(skip)]
    log_index: u64,
}

impl BackupOrigin {
    pub(crate) fn of(backup: &SnapshotFile) -> io::Result<BackupOrigin> {
        let head = backup.head();
        let members = || head.membership.nodes.values();
        let modified_at_ms = modified_at_ms(&backup.path().metadata()?)?;
        Ok(BackupOrigin {
            file: backup.path().into(),
            cluster_id: members().next().map(|node| node.cluster_id.clone()).unwrap_or_default(),
            members: members().map(|node| node.peer.clone()).collect(),
            written_at_ms: backup.written_at().map_or(modified_at_ms, |time| time.0),
            records_time: backup.written_at().is_some(),
            log_index: head.last.map_or(0, |last| last.index),
        })
    }
}

impl fmt::Display for BackupOrigin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let age = Duration::from_secs(wall_clock().0.saturating_sub(self.written_at_ms) / 1000);
        let event = if self.records_time { "written" } else { "written or copied" };
        write!(
            f,
            "{} (cluster {}, {event} {} ago, with members at {})",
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
    for file in files_in(dir)? {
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

fn modified_at_ms(metadata: &fs::Metadata) -> io::Result<u64> {
    let written_at = metadata.modified()?.duration_since(UNIX_EPOCH).unwrap_or_default();
    Ok(u64::try_from(written_at.as_millis()).unwrap_or(u64::MAX))
}

#[cfg(test)]
mod tests {
    use portwarden_storage::codec::SnapshotHead;
    use portwarden_storage::{write_backup, write_snapshot};
    use portwarden_table::State;

    use super::*;

    #[test]
    fn copy_of_a_backup_has_the_time_of_the_backup() {
        let dir = tempfile::tempdir().unwrap();
        let [new, old] = ["new.backup", "old.backup"].map(|name| dir.path().join(name));
        let (head, state) = (SnapshotHead::default(), State::default());
        let time = Millis(wall_clock().0 - 3 * 3_600_000);
        let create = |file| fs::File::create(file).unwrap();
        write_backup(&mut create(&new), &head, &state, std::iter::empty(), time).unwrap();
        write_snapshot(&mut create(&old), &head, &state).unwrap();

        let read = |file| read_backup(file).unwrap().file;
        let origin = |file| BackupOrigin::of(&read(file)).unwrap().to_string();
        assert!(origin(&new).contains("written 3h"), "{}", origin(&new));
        assert!(origin(&old).contains("written or copied"), "{}", origin(&old));
        assert_eq!(ScheduledBackup::list(dir.path()).unwrap()[0].written_at_ms, time.0);
        assert_eq!(read(&new).history_bytes(), 0);
    }
}
