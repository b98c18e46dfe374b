//! The oldest feature level in a data directory, and the check that this build has its rules.
//!
//! A node needs the rules of everything in its directory, not only those of its current table.
//! Suppose that a cluster was raised from level 10 to 11 at entry 500. Its node needs level 10:
//!
//! - if one of its snapshots ends before entry 500, because it falls back on the older snapshot
//!   when the newer one is damaged;
//! - if its log begins before entry 500, because it sends these entries to other members.
//!
//! The file `oldest-level` records the result: no log entry and no snapshot has a lower level.
//! Levels only rise, so the record stays true while any version of the program uses the directory.
//! An empty directory has no record, because it can still join a cluster of any level.
//!
//! A directory is inspected if its record is missing, as after a restore, or names a retired level.
//! sled writes to a database as soon as it opens it. A refused directory must stay unchanged, so
//! the inspection reads a temporary copy of the log.

use std::fs::{self, File};
use std::io;
use std::path::Path;

use portwarden_table::{Command, FEATURE_LEVEL_MIN};

use super::codec::{self, Payload};
use super::dir::try_lock;
use super::files::{DirLock, LOCK, replace_file};
use super::succession::exists;
use super::{
    LogRecord, LogStore, SnapshotFile, StoreError, open_regular_file, secure_dir, snapshot,
};

const FILE: &str = "oldest-level";
/// The subdirectory for the temporary copy of the log.
const LOG_COPY: &str = "log.copy";
/// Maximum size of the log entries that are read at once.
const READ_BYTES: usize = 4 << 20;

/// An unreadable record counts as missing, which only causes another inspection.
fn has_supported_record(dir: &Path) -> bool {
    let text = open_regular_file(&dir.join(FILE)).and_then(io::read_to_string).unwrap_or_default();
    text.trim_end().parse().is_ok_and(|level: u32| level >= FEATURE_LEVEL_MIN)
}

pub(super) fn record_supported(dir: &Path) -> Result<(), StoreError> {
    if has_supported_record(dir) {
        return Ok(());
    }
    replace_file(dir, FILE, &format!("{FEATURE_LEVEL_MIN}\n"))
}

/// Fails, and leaves all files as they are, if a directory has data of a retired level. It also
/// fails if the directory needs an inspection, and is exposed or locked.
pub(super) fn check(dir: &Path) -> Result<(), StoreError> {
    if has_supported_record(dir) {
        return Ok(());
    }

    // The inspection writes a copy, so it needs a directory that this process could open.
    secure_dir(dir)?;
    let _lock = lock_without_writing(&dir.join(LOCK))?;

    match inspect(dir)? {
        Some(found) if found < FEATURE_LEVEL_MIN => {
            Err(StoreError::RetiredData { path: dir.into(), found })
        }
        Some(_) => record_supported(dir),
        None => Ok(()),
    }
}

/// Returns `None` if there is no lock file, as in a partial copy of a directory.
fn lock_without_writing(path: &Path) -> Result<Option<DirLock>, StoreError> {
    let file = match File::open(path) {
        Ok(file) => file,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(StoreError::io(path, "cannot be locked")(error)),
    };
    try_lock(&file, path)?;
    Ok(Some(DirLock::new(file)))
}

/// Returns the oldest level in a closed directory. `None` means that it has no data, or that its
/// log is damaged. Opening the directory then reports the damage, with the path of the real file.
fn inspect(dir: &Path) -> Result<Option<u32>, StoreError> {
    let snapshots = snapshot::read_intact(&dir.join("snapshots"))?;
    let log = dir.join("log");
    if !exists(&log)? {
        return of_snapshots(&snapshots);
    }

    // A crash may have left an earlier copy.
    let copy = dir.join(LOG_COPY);
    remove_copy(&copy)?;
    let found = copy_tree(&log, &copy)
        .map_err(StoreError::io(&log, "cannot be copied for the check of its feature level"))
        .and_then(|()| of_log(&LogStore::open(&copy)?, &copy));
    remove_copy(&copy)?;

    match found {
        Ok(in_log) => Ok(in_log.into_iter().chain(of_snapshots(&snapshots)?).min()),
        Err(StoreError::Damaged { .. }) => Ok(None),
        Err(error) => Err(error),
    }
}

fn copy_tree(from: &Path, to: &Path) -> io::Result<()> {
    fs::create_dir(to)?;
    for item in fs::read_dir(from)? {
        let item = item?;
        let (kind, target) = (item.file_type()?, to.join(item.file_name()));
        if kind.is_dir() {
            copy_tree(&item.path(), &target)?;
        } else if kind.is_file() {
            io::copy(&mut File::open(item.path())?, &mut File::create_new(target)?)?;
        }
    }
    Ok(())
}

fn remove_copy(copy: &Path) -> Result<(), StoreError> {
    match fs::remove_dir_all(copy) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed.map_err(StoreError::io(copy, "cannot be removed")),
    }
}

/// Skips a snapshot whose table cannot be decoded, because no node can use it.
fn of_snapshots(snapshots: &[SnapshotFile]) -> Result<Option<u32>, StoreError> {
    let mut levels = Vec::new();
    for snapshot in snapshots {
        match snapshot.feature_level() {
            Ok(level) => levels.push(level),
            Err(StoreError::Damaged { .. }) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(levels.into_iter().min())
}

/// Returns the level at the beginning of the log, if an entry shows it. Otherwise all entries have
/// the level of the snapshots. `path` is only used in messages.
fn of_log(log: &LogStore, path: &Path) -> Result<Option<u32>, StoreError> {
    let mut next = 0;
    loop {
        let records = log.read(next..u64::MAX, READ_BYTES)?;
        let Some(last) = records.last() else { return Ok(None) };
        next = last.at.index + 1;

        for record in &records {
            if let Some(level) = level_up_to(record).map_err(StoreError::codec(path))? {
                return Ok(Some(level));
            }
        }
    }
}

/// Returns the level of the log up to this entry, if the entry bootstraps the cluster or raises its
/// level. The result is exact for a retired level, because no version could skip the next one.
fn level_up_to(record: &LogRecord) -> Result<Option<u32>, codec::CodecError> {
    Ok(match codec::decode_payload(&record.payload)? {
        Payload::Membership(membership) if record.at.index == 0 => {
            membership.nodes.values().map(|member| member.begins_at_level).max()
        }
        Payload::Batch(batch) => batch.commands().iter().find_map(|command| match command {
            Command::SetFeatureLevel { level } => Some(level.saturating_sub(1)),
            _ => None,
        }),
        Payload::Membership(_) | Payload::Blank => None,
    })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::path::PathBuf;
    use std::sync::mpsc;

    use portwarden_table::{Millis, State};
    use tempfile::TempDir;

    use super::*;
    use crate::DataDir;
    use crate::codec::{Batch, Member, MembershipRecord, Position, SnapshotHead};

    const RETIRED: u32 = FEATURE_LEVEL_MIN - 1;
    /// The entry that raises the level from [`RETIRED`].
    const RISE: u64 = 5;

    fn at(index: u64) -> Position {
        Position { term: 1, node: 1, index }
    }

    fn entry(index: u64) -> LogRecord {
        let payload = match index {
            0 => {
                let member = Member { begins_at_level: RETIRED, ..Member::default() };
                let nodes = [(1, member)].into();
                Payload::Membership(MembershipRecord { configs: vec![[1].into()], nodes })
            }
            RISE => {
                let rise = Command::SetFeatureLevel { level: FEATURE_LEVEL_MIN };
                Payload::Batch(Batch::new(Millis(0), vec![rise]))
            }
            _ => Payload::Blank,
        };
        LogRecord::new(at(index), codec::encode_payload(&payload))
    }

    /// A closed directory without a record, with the entries up to `last` and these snapshots.
    fn directory(last: u64, snapshots: &[u64], purged: Option<u64>) -> TempDir {
        let temp = tempfile::tempdir().unwrap();
        let data = DataDir::open(temp.path(), 1).unwrap();
        let (log, store) = (data.log().unwrap(), data.snapshots().unwrap());

        let (done, durable) = mpsc::channel();
        let done = Box::new(move || done.send(()).unwrap());
        log.append((0..=last).map(entry).collect(), done).unwrap();
        durable.recv().unwrap();

        for &index in snapshots {
            let mut state = State::default();
            state.feature_level = if index < RISE { RETIRED } else { FEATURE_LEVEL_MIN };
            let head = SnapshotHead { last: Some(at(index)), ..SnapshotHead::default() };
            store.write(&head, &state).unwrap();
        }
        if let Some(index) = purged {
            log.purge(at(index));
        }
        temp
    }

    fn files(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
        let mut all = BTreeMap::new();
        for item in fs::read_dir(dir).unwrap() {
            let path = item.unwrap().path();
            if path.is_dir() {
                all.extend(files(&path));
            } else {
                all.insert(path.clone(), fs::read(path).unwrap());
            }
        }
        all
    }

    #[test]
    fn directory_with_any_data_of_a_retired_level_is_refused_unchanged() {
        for (case, temp) in [
            ("never raised", directory(3, &[], None)),
            ("never raised, with snapshots", directory(4, &[2, 3], Some(2))),
            ("raised, without a snapshot", directory(9, &[], None)),
            ("raised, with one snapshot", directory(9, &[7], None)),
            ("only the older snapshot is old", directory(9, &[3, 7], Some(3))),
            ("only the log is old", directory(9, &[6, 8], Some(3))),
        ] {
            let before = files(temp.path());
            let error = DataDir::open(temp.path(), 1).unwrap_err();
            let is_retired = matches!(error, StoreError::RetiredData { found: RETIRED, .. });
            assert!(is_retired, "{case}: {error}");
            assert!(files(temp.path()) == before, "{case}: a file has changed");
        }
    }

    /// The process that has the lock may exit just after the check, as during an upgrade.
    #[test]
    fn locked_directory_does_not_pass_uninspected() {
        let temp = directory(3, &[], None);
        let _lock = lock_without_writing(&temp.path().join(LOCK)).unwrap();

        assert!(matches!(check(temp.path()), Err(StoreError::Locked { .. })));
    }

    #[test]
    fn directory_is_accepted_once_the_rise_is_purged() {
        let temp = directory(9, &[6, 8], Some(RISE));
        fs::create_dir_all(temp.path().join(LOG_COPY).join("left by a crash")).unwrap();

        DataDir::open(temp.path(), 1).unwrap();

        assert!(has_supported_record(temp.path()));
        assert!(!temp.path().join(LOG_COPY).exists());
    }

    /// An older version could still use the directory to join a cluster of a retired level.
    #[test]
    fn empty_directory_gets_no_record() {
        let temp = tempfile::tempdir().unwrap();
        for _ in 0..2 {
            DataDir::open(temp.path(), 1).unwrap();
        }
        assert!(!temp.path().join(FILE).exists());
    }
}
