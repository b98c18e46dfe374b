//! The disk of a node: a plain directory, a lossy file system, or a small one.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use portwarden_runner::lossy_fs::{Cut, Disk as LossyDisk};

/// The disk of a node. Faults for another kind of disk have no effect.
pub enum Disk {
    Plain(PathBuf),
    /// A FUSE file system that loses unsynced writes on a power cut, and can delay syncs.
    Lossy(PathBuf, LossyDisk),
    /// A tmpfs with little space.
    Small(PathBuf),
}

/// The size of a small disk. It is enough for the log, two snapshots and the reserve.
const SMALL: &str = "96m";

impl Disk {
    pub fn plain(at: &Path) -> Result<Disk, String> {
        std::fs::create_dir_all(at).map_err(|e| format!("{}: {e}", at.display()))?;
        Ok(Disk::Plain(at.into()))
    }

    pub fn lossy_fs(at: &Path) -> Result<Disk, String> {
        let mounted = LossyDisk::mount(at);
        let mounted = mounted.map_err(|e| format!("no FUSE at {}: {e}", at.display()))?;
        Ok(Disk::Lossy(at.into(), mounted))
    }

    pub fn small(at: &Path) -> Result<Disk, String> {
        std::fs::create_dir_all(at).map_err(|e| format!("{}: {e}", at.display()))?;
        let options = format!("size={SMALL},mode=700");
        let mut mount = Command::new("mount");
        let mounted = mount.args(["-t", "tmpfs", "-o", &options, "tmpfs"]).arg(at).status();
        if mounted.is_ok_and(|status| status.success()) {
            Ok(Disk::Small(at.into()))
        } else {
            Err(format!("no tmpfs at {}", at.display()))
        }
    }

    fn path(&self) -> &Path {
        match self {
            Disk::Plain(path) | Disk::Lossy(path, _) | Disk::Small(path) => path,
        }
    }

    /// The data directory of the node.
    pub fn data(&self) -> PathBuf {
        self.path().join("data")
    }

    /// Cuts the power of the disk. The node must be dead.
    pub fn cut(&self, cut: Cut) {
        if let Disk::Lossy(_, disk) = self {
            disk.cut(cut);
        }
    }

    /// Delays each sync by this time from now on.
    pub fn slow(&self, by: Duration) {
        if let Disk::Lossy(_, disk) = self {
            disk.slow(by);
        }
    }

    /// Confirms syncs without executing them from now on.
    pub fn lie(&self) {
        if let Disk::Lossy(_, disk) = self {
            disk.lie();
        }
    }

    /// True if the disk can lose writes and delay syncs.
    pub fn is_lossy(&self) -> bool {
        matches!(self, Disk::Lossy(..))
    }

    pub fn is_small(&self) -> bool {
        matches!(self, Disk::Small(_))
    }

    /// The file that takes up space on a full disk.
    fn filler(&self) -> PathBuf {
        self.path().join("ballast")
    }

    /// Fills the disk until `leave_bytes` are free.
    pub fn fill(&self, leave_bytes: u64) {
        let free = portwarden_storage::free_bytes(self.path()).unwrap_or(0);
        let take = free.saturating_sub(leave_bytes);
        let file = std::fs::File::options().append(true).create(true).open(self.filler());
        if let (Ok(file), 1..) = (file, take) {
            let length = file.metadata().map_or(0, |data| data.len());
            let flags = rustix::fs::FallocateFlags::empty();
            // The call may fail at the end, because the node writes at the same time.
            let _ = rustix::fs::fallocate(&file, flags, length, take);
        }
    }

    /// Frees the space that [`Disk::fill`] took.
    pub fn free_space(&self) {
        let _ = std::fs::remove_file(self.filler()); // it may not be there
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        if self.is_small() {
            let _ = Command::new("umount").arg("--lazy").arg(self.path()).status();
        }
    }
}
