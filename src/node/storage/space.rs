//! Free space on the file system of a data directory, and a reserve for a full disk.
//!
//! A node on a full disk could neither open its log nor write the snapshot that allows it to purge
//! the log. Therefore each data directory contains a reserve file. Its blocks are allocated but
//! hold no data. When the disk is full, the node deletes the file and has space to work with.
//!
//! - The reserve is deleted when the free space is smaller than the reserve. A running node checks
//!   this in [`Reserve::tend`], and a starting node before its first write
//!   (`free_reserve_if_full`).
//! - The reserve is created again when there is enough space for it above the low watermark.

use std::fs::{self, File};
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};

use rustix::fs::{FallocateFlags, fallocate, statvfs};
use rustix::io::Errno;

use super::StoreError;
use super::files::sync_dir;
#[cfg(any(test, feature = "testing"))]
use super::testing::SimulatedDisk;

/// Name of the reserve file.
const FILE: &str = "reserve";

/// Returns the free bytes on the file system of `dir` that an unprivileged process can use.
///
/// # Errors
///
/// [`StoreError::Io`] if `statvfs` fails, for example because `dir` does not exist.
pub fn free_bytes(dir: &Path) -> Result<u64, StoreError> {
    let stat = statvfs(dir)
        .map_err(|error| StoreError::io(dir, "cannot determine the free space")(error.into()))?;
    Ok(stat.f_bavail.saturating_mul(stat.f_frsize))
}

/// The reserve of one data directory. `bytes` is its intended size.
#[derive(Debug, Clone)]
pub struct Reserve {
    dir: PathBuf,
    bytes: u64,
    /// A simulated disk has no reserve file, and reports its own free space.
    #[cfg(any(test, feature = "testing"))]
    disk: Option<SimulatedDisk>,
}

impl Reserve {
    pub(super) fn new(dir: &Path, bytes: u64) -> Reserve {
        Reserve {
            dir: dir.to_path_buf(),
            bytes,
            #[cfg(any(test, feature = "testing"))]
            disk: None,
        }
    }

    #[cfg(any(test, feature = "testing"))]
    pub(super) fn simulated(dir: &Path, disk: SimulatedDisk) -> Reserve {
        Reserve { disk: Some(disk), ..Reserve::new(dir, 0) }
    }

    /// Deletes or creates the reserve if necessary, and returns the free bytes afterwards.
    /// `low_bytes` is the low watermark. Blocks on the disk.
    ///
    /// # Errors
    ///
    /// [`StoreError::Io`] if the free space cannot be determined, or the reserve cannot be deleted
    /// or created.
    pub fn tend(&self, low_bytes: u64) -> Result<u64, StoreError> {
        #[cfg(any(test, feature = "testing"))]
        if let Some(disk) = &self.disk {
            return Ok(disk.free_bytes());
        }

        let free = free_bytes(&self.dir)?;
        let held = reserve_bytes(&self.dir);
        if held > 0 && free < held {
            delete_reserve(&self.dir)?;
            tracing::warn!(
                dir = %self.dir.display(),
                free,
                held,
                "the disk is full: deleted the disk reserve"
            );
        } else if held != self.bytes && free + held >= low_bytes + self.bytes {
            self.create()?;
            tracing::info!(
                dir = %self.dir.display(),
                bytes = self.bytes,
                "created the disk reserve"
            );
        } else {
            return Ok(free);
        }
        free_bytes(&self.dir)
    }

    /// Creates the reserve file. If that fails, no partial file remains.
    fn create(&self) -> Result<(), StoreError> {
        let path = self.dir.join(FILE);
        let fill = || -> io::Result<()> {
            let mut file = File::create(&path)?;
            if self.bytes > 0 {
                let allocated = fallocate(&file, FallocateFlags::empty(), 0, self.bytes);
                finish_allocation(&mut file, self.bytes, allocated)?;
            }
            file.sync_all()
        };
        if let Err(error) = fill() {
            delete_reserve(&self.dir)?;
            return Err(StoreError::io(&path, "cannot create the disk reserve")(error));
        }
        sync_dir(&self.dir)
    }
}

/// Finishes the allocation. Some file systems (NFS, many FUSE file systems) do not support
/// `fallocate`, so the file is written there.
fn finish_allocation(
    file: &mut File,
    bytes: u64,
    allocated: rustix::io::Result<()>,
) -> io::Result<()> {
    match allocated {
        Err(Errno::OPNOTSUPP | Errno::NOSYS) => {
            io::copy(&mut io::repeat(0).take(bytes), file).map(drop)
        }
        other => Ok(other?),
    }
}

/// Deletes the reserve if the disk is full. The caller holds the lock of the directory, and calls
/// this before the first write.
pub(super) fn free_reserve_if_full(dir: &Path) -> Result<(), StoreError> {
    let held = reserve_bytes(dir);
    if held > 0 && free_bytes(dir)? < held {
        delete_reserve(dir)?;
        tracing::warn!(dir = %dir.display(), held, "the disk is full: deleted the disk reserve");
    }
    Ok(())
}

/// Returns the current size of the reserve file, or 0 if there is none.
fn reserve_bytes(dir: &Path) -> u64 {
    fs::metadata(dir.join(FILE)).map_or(0, |meta| meta.len())
}

fn delete_reserve(dir: &Path) -> Result<(), StoreError> {
    let path = dir.join(FILE);
    match fs::remove_file(&path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            Err(StoreError::io(&path, "cannot delete the disk reserve")(error))
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reserve_allocates_blocks_only_above_the_watermark() {
        use std::os::unix::fs::MetadataExt as _;
        let temp = tempfile::tempdir().unwrap();
        let reserve = Reserve::new(temp.path(), 1 << 20);
        reserve.tend(u64::MAX >> 1).unwrap();
        assert_eq!(reserve_bytes(temp.path()), 0, "the disk never has that much free space");
        reserve.tend(1).unwrap();
        let meta = fs::metadata(temp.path().join(FILE)).unwrap();
        assert_eq!(meta.len(), 1 << 20);
        assert!(meta.blocks() * 512 >= 1 << 20, "{} blocks", meta.blocks());
        // A reserve of another size is replaced. Size 0 means no reserve.
        Reserve::new(temp.path(), 1 << 19).tend(1).unwrap();
        assert_eq!(reserve_bytes(temp.path()), 1 << 19);
        Reserve::new(temp.path(), 0).tend(0).unwrap();
        assert_eq!(reserve_bytes(temp.path()), 0);
    }

    #[test]
    fn reserve_is_written_if_fallocate_is_unsupported() {
        for unknown in [Errno::OPNOTSUPP, Errno::NOSYS] {
            let mut file = tempfile::tempfile().unwrap();
            finish_allocation(&mut file, 100_000, Err(unknown)).unwrap();
            assert_eq!(file.metadata().unwrap().len(), 100_000);
        }
        let mut file = tempfile::tempfile().unwrap();
        let full = finish_allocation(&mut file, 100_000, Err(Errno::NOSPC)).unwrap_err();
        assert_eq!(full.kind(), io::ErrorKind::StorageFull);
        assert_eq!(file.metadata().unwrap().len(), 0);
    }
}
