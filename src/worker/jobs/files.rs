//! Reads and writes the JSON files of the store. Each error names its file.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::UNIX_EPOCH;

use portwarden_util::{Publish, write_file};
use serde::Serialize;
use serde::de::DeserializeOwned;

#[cfg(test)]
thread_local! {
    /// The number of files and directories that this thread has read.
    pub static READS: std::cell::Cell<usize> = const { std::cell::Cell::new(0) };
}

pub fn read<T: DeserializeOwned>(file: &Path) -> io::Result<T> {
    #[cfg(test)]
    READS.set(READS.get() + 1);
    fs::read(file).and_then(|bytes| Ok(serde_json::from_slice(&bytes)?)).map_err(at(file))
}

/// Creates a private file atomically and durably. Fails if it exists.
pub fn create(file: &Path, value: &impl Serialize) -> io::Result<()> {
    write_file(file, &serde_json::to_string(value)?, 0o600, Publish::Create).map_err(at(file))?;
    sync_parent(file)
}

/// Replaces a private file atomically.
pub fn replace(file: &Path, value: &impl Serialize) -> io::Result<()> {
    write_file(file, &serde_json::to_string(value)?, 0o600, Publish::Replace).map_err(at(file))
}

/// Like [`replace`], without a sync. After a loss of power, the file may be unreadable.
pub fn replace_cache(file: &Path, value: &impl Serialize) -> io::Result<()> {
    write_file(file, &serde_json::to_string(value)?, 0o600, Publish::ReplaceUnsynced)
}

/// Like [`create`], but stores the value as the target of a symbolic link. Below 60 bytes, that
/// needs no data block.
pub fn create_link(file: &Path, value: &impl Serialize) -> io::Result<()> {
    std::os::unix::fs::symlink(serde_json::to_string(value)?, file).map_err(at(file))?;
    sync_parent(file)
}

/// Reads the value of [`create_link`]. Returns `None` for a regular file.
pub fn read_link<T: DeserializeOwned>(file: &Path) -> io::Result<Option<T>> {
    match fs::read_link(file) {
        Err(error) if error.kind() == io::ErrorKind::InvalidInput => Ok(None),
        read => read
            .and_then(|text| Ok(serde_json::from_str(&text.to_string_lossy())?))
            .map_err(at(file)),
    }
}

pub fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

/// Checks that a directory can take another record. The error names its disk.
pub fn check_writable(dir: &Path) -> io::Result<()> {
    let written = tempfile::tempfile_in(dir).and_then(|mut file| {
        file.write_all(&[b'x'; 4096])?;
        // NFS reports a full disk only now.
        file.sync_data()
    });

    written.map_err(|error| {
        let dir = dir.canonicalize().unwrap_or_else(|_| dir.into());
        let device = |path: &Path| path.metadata().map(|metadata| metadata.dev()).ok();
        let disk =
            dir.ancestors().take_while(|path| device(path) == device(&dir)).last().unwrap_or(&dir);

        let text = format!(
            "cannot write to the disk {}, which has {}: {error}",
            disk.display(),
            dir.display()
        );
        io::Error::new(error.kind(), text)
    })
}

pub fn sync_parent(path: &Path) -> io::Result<()> {
    File::open(path.parent().unwrap_or(path))?.sync_all().map_err(at(path))
}

/// Lists a directory. NFS clients revalidate a directory when it is opened, while a lookup can miss
/// a new file.
pub fn names_in(dir: &Path) -> io::Result<Vec<String>> {
    #[cfg(test)]
    READS.set(READS.get() + 1);
    let entries = fs::read_dir(dir).map_err(at(dir))?;
    entries.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned())).collect()
}

/// Uses an absolute path that another machine may just have created.
///
/// An NFS client caches the absence of a name for up to a minute, until the directory of that name
/// is opened. So after a failure, this opens each directory on the path, and tries once more.
pub fn revalidating<T, E>(path: &Path, access: impl Fn() -> Result<T, E>) -> Result<T, E> {
    access().or_else(|_| {
        let parents: Vec<_> = path.ancestors().skip(1).collect();
        for dir in parents.into_iter().rev() {
            // The access can succeed below a directory that the user may not list.
            let _ = fs::read_dir(dir);
        }
        access()
    })
}

/// Returns a function for `map_err` that adds the path.
pub fn at(path: &Path) -> impl Fn(io::Error) -> io::Error {
    move |error| io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}

/// Returns a different text on each call, for a file whose readers only look for a change.
pub fn unique_text() -> String {
    format!("{} {}", UNIX_EPOCH.elapsed().unwrap_or_default().as_nanos(), std::process::id())
}

pub fn host_name() -> io::Result<String> {
    Ok(fs::read_to_string("/proc/sys/kernel/hostname")?.trim().into())
}
