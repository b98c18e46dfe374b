//! Reads and writes the JSON files of the store. Each error names its file.

use std::fs::{self, File};
use std::io;
use std::path::Path;
use std::time::UNIX_EPOCH;

use serde::Serialize;
use serde::de::DeserializeOwned;

pub fn read<T: DeserializeOwned>(file: &Path) -> io::Result<T> {
    fs::read(file).and_then(|bytes| Ok(serde_json::from_slice(&bytes)?)).map_err(at(file))
}

/// Creates a private file atomically and durably. Fails if it exists.
pub fn create(file: &Path, value: &impl Serialize) -> io::Result<()> {
    portwarden_runtime::write_file(file, &serde_json::to_string(value)?, 0o600, false)
        .map_err(at(file))?;
    sync_parent(file)
}

pub fn sync_parent(path: &Path) -> io::Result<()> {
    File::open(path.parent().unwrap_or(path))?.sync_all().map_err(at(path))
}

/// Lists a directory. NFS clients revalidate a directory when it is opened, while a lookup can miss a new file.
pub fn names_in(dir: &Path) -> io::Result<Vec<String>> {
    let entries = fs::read_dir(dir).map_err(at(dir))?;
    entries.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned())).collect()
}

/// Returns a function for `map_err` that adds the path.
pub fn at(path: &Path) -> impl Fn(io::Error) -> io::Error {
    move |error| io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}

pub fn now_ms() -> u64 {
    portwarden_proto::ms(UNIX_EPOCH.elapsed().unwrap_or_default())
}

pub fn host_name() -> io::Result<String> {
    Ok(fs::read_to_string("/proc/sys/kernel/hostname")?.trim().into())
}
