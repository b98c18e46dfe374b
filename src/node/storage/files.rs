//! File operations that the log, the snapshots and the data directory share.

use std::ffi::OsString;
use std::fs::{self, File, OpenOptions};
use std::io;
use std::path::Path;

use portwarden_util::{Publish, write_file};
use tokio::sync::watch;

use super::StoreError;

pub(super) const IDENTITY: &str = "identity";
/// The file whose lock the process holds, with the id of the process.
pub(super) const LOCK: &str = "LOCK";
/// The store of the history, which `portwarden_server` writes.
pub const HISTORY_FILE: &str = "history.redb";
/// The subdirectory into which a restore writes.
pub(super) const STAGING: &str = ".restore";
/// A new ext4 file system already has this directory. Only root can read it.
pub(super) const LOST_AND_FOUND: &str = "lost+found";

/// The lock of a data directory, shared by everything that may still use it. When the last owner
/// drops it, the file is unlocked, and then `released` closes.
#[derive(Debug)]
pub(super) struct DirLock {
    file: File,
    pub released: watch::Sender<()>,
}

impl DirLock {
    pub fn new(file: File) -> DirLock {
        DirLock { file, released: watch::channel(()).0 }
    }
}

impl Drop for DirLock {
    fn drop(&mut self) {
        // Closing is not enough: a child process shares the lock from `fork` until `exec`.
        let _ = self.file.unlock();
    }
}

/// Opens a file for reading and writing. Creates it if it does not exist.
pub(super) fn open_or_create(path: &Path) -> io::Result<File> {
    OpenOptions::new().create(true).truncate(false).read(true).write(true).open(path)
}

pub(super) fn names_in(dir: &Path) -> Result<Vec<OsString>, StoreError> {
    let read = || -> io::Result<Vec<OsString>> {
        fs::read_dir(dir)?.map(|entry| entry.map(|entry| entry.file_name())).collect()
    };
    read().map_err(StoreError::io(dir, "cannot be read"))
}

/// Syncs a directory, so that created, renamed and removed files are durable.
pub(super) fn sync_dir(dir: &Path) -> Result<(), StoreError> {
    let sync = || File::open(dir)?.sync_all();
    sync().map_err(StoreError::io(dir, "cannot be synced"))
}

/// Writes a file in the directory, atomically and durably.
pub(super) fn replace_file(dir: &Path, name: &str, text: &str) -> Result<(), StoreError> {
    let file = dir.join(name);
    write_file(&file, text, 0o666, Publish::Replace)
        .map_err(StoreError::io(&file, "cannot be written"))?;
    sync_dir(dir)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lock_ends_although_a_child_process_has_inherited_its_file() {
        let dir = tempfile::tempdir().unwrap();
        let open = || open_or_create(&dir.path().join("LOCK")).unwrap();
        let file = open();
        file.try_lock().unwrap();
        let _inherited = file.try_clone().unwrap();
        drop(DirLock::new(file));
        open().try_lock().unwrap();
    }
}
