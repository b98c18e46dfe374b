//! Creates and opens the sled database, so that it can be opened again after a crash at any moment.

use std::fs::{self, File};
use std::path::Path;
use std::time::Duration;

use super::files::sync_dir;
use super::{StoreError, panic_text};

/// Size of sled's page cache, in bytes. It is small because the log keeps recent entries in memory
/// itself.
const SLED_CACHE_BYTES: u64 = 4 << 20;

/// After a process ends, sled's own lock can remain for a moment. Opening is retried, because the
/// lock of the data directory already excludes other processes.
const OPEN_TRIES: u32 = 200;
const OPEN_RETRY_DELAY: Duration = Duration::from_millis(10);

/// Creates the database if there is none. sled writes its first files in several steps, and cannot
/// open the result if a crash interrupts them. Therefore the database is created under a temporary
/// name, and renamed when it is complete.
pub(super) fn create_database(path: &Path) -> Result<(), StoreError> {
    if path.exists() {
        return Ok(());
    }
    let temporary = path.with_extension("new");
    if temporary.exists() {
        fs::remove_dir_all(&temporary).map_err(StoreError::io(&temporary, "cannot be removed"))?;
    }
    let db = open_sled(&temporary)?;
    db.flush().map_err(StoreError::sled(&temporary, "cannot be written"))?;
    drop(db);
    sync_all_files(&temporary)?;
    fs::rename(&temporary, path).map_err(StoreError::io(path, "cannot be created"))?;
    match path.parent() {
        Some(parent) => sync_dir(parent),
        None => Ok(()),
    }
}

/// Opens the database. Removes unfinished files first, and waits for sled's lock.
pub(super) fn open_sled(path: &Path) -> Result<sled::Db, StoreError> {
    let config = sled::Config::new()
        .path(path)
        .cache_capacity(SLED_CACHE_BYTES)
        .flush_every_ms(None)
        .mode(sled::Mode::HighThroughput);
    remove_unfinished_files(path)?;
    let mut tries = 0;
    loop {
        tries += 1;
        match config.open() {
            Err(sled::Error::Io(error)) if is_locked(&error) && tries < OPEN_TRIES => {
                std::thread::sleep(OPEN_RETRY_DELAY);
            }
            opened => return opened.map_err(StoreError::sled(path, "cannot be opened")),
        }
    }
}

/// Syncs all files of the directory, the directory itself and its parent. sled does not sync its
/// file names and its configuration.
pub(super) fn sync_all_files(path: &Path) -> Result<(), StoreError> {
    let list = fs::read_dir(path).map_err(StoreError::io(path, "cannot be read"))?;
    for item in list {
        let item = item.map_err(StoreError::io(path, "cannot be read"))?.path();
        let sync = || File::open(&item)?.sync_all();
        sync().map_err(StoreError::io(&item, "cannot be synced"))?;
    }
    sync_dir(path)?;
    path.parent().map_or(Ok(()), sync_dir)
}

/// Runs `read`, and converts a panic into an error: sled panics on some kinds of damage.
pub(super) fn catch_panics<T>(
    path: &Path,
    read: impl FnOnce() -> Result<T, StoreError>,
) -> Result<T, StoreError> {
    let caught = std::panic::catch_unwind(std::panic::AssertUnwindSafe(read));
    caught.unwrap_or_else(|panic| {
        Err(StoreError::damaged(path, format!("it cannot be read: {}", panic_text(&*panic))))
    })
}

/// Removes unfinished snapshot files of sled. At every start, sled writes its recovered state to
/// `snap.….generating` and renames the file. After a crash in between, sled 0.34 treats the
/// unfinished file as its newest snapshot and refuses to open. The previous snapshot is still
/// there.
fn remove_unfinished_files(path: &Path) -> Result<(), StoreError> {
    if !path.exists() {
        return Ok(());
    }
    let list = fs::read_dir(path).map_err(StoreError::io(path, "cannot be read"))?;
    for item in list {
        let file = item.map_err(StoreError::io(path, "cannot be read"))?.path();
        if file.extension().is_some_and(|extension| extension == "generating") {
            fs::remove_file(&file).map_err(StoreError::io(&file, "cannot be removed"))?;
        }
    }
    Ok(())
}

fn is_locked(error: &std::io::Error) -> bool {
    error.to_string().contains("could not acquire lock")
}
