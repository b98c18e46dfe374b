//! The disk of a node: a plain directory, a lossy file system, or a small one.

use std::path::{Path, PathBuf};
use std::time::Duration;

use portwarden_runner::lossy_fs::{Cut, Disk as LossyDisk};
use portwarden_runner::mounts::Tmpfs;

/// The disk of a node. Faults for another kind of disk have no effect.
pub enum Disk {
    Plain(PathBuf),
    /// A FUSE file system that loses unsynced writes on a power cut, and can delay syncs.
    Lossy(PathBuf, LossyDisk),
    /// A tmpfs with little space.
    Small(Tmpfs),
}

/// The size of a small disk. It is enough for the log, two snapshots and the reserve.
const SMALL: &str = "96m";
/// The free space of a low disk. It is below the nodes' `--low-space`, and above their reserve.
const LOW_BYTES: u64 = 8 << 20;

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

    pub fn small(at: &Path) -> Disk {
        Disk::Small(Tmpfs::mount(at, &format!("size={SMALL},mode=700")))
    }

    fn path(&self) -> &Path {
        match self {
            Disk::Plain(path) | Disk::Lossy(path, _) => path,
            Disk::Small(tmpfs) => tmpfs.path(),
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

    /// The delay of each sync.
    pub fn sync_delay(&self) -> Duration {
        match self {
            Disk::Lossy(_, disk) => disk.sync_delay(),
            Disk::Plain(_) | Disk::Small(_) => Duration::ZERO,
        }
    }

    /// Lets the disk report that it is low on space, or that it has plenty.
    pub fn set_low(&self, is_low: bool) {
        if let Disk::Lossy(_, disk) = self {
            disk.set_free_bytes(is_low.then_some(LOW_BYTES));
        }
    }

    /// Blocks all syncs until [`Disk::resume`].
    pub fn hang(&self) {
        if let Disk::Lossy(_, disk) = self {
            disk.hang();
        }
    }

    pub fn resume(&self) {
        if let Disk::Lossy(_, disk) = self {
            disk.resume();
        }
    }

    /// Confirms syncs without executing them from now on.
    pub fn lie(&self) {
        if let Disk::Lossy(_, disk) = self {
            disk.lie();
        }
    }

    /// True if the disk can lose writes, delay syncs, and report that it is low.
    pub fn is_lossy(&self) -> bool {
        matches!(self, Disk::Lossy(..))
    }

    pub fn is_small(&self) -> bool {
        matches!(self, Disk::Small(_))
    }

    /// Fills the disk until `leave_bytes` are free.
    pub fn fill(&self, leave_bytes: u64) {
        if let Disk::Small(tmpfs) = self {
            tmpfs.fill(leave_bytes);
        }
    }

    /// Frees the space that [`Disk::fill`] took.
    pub fn free_space(&self) {
        if let Disk::Small(tmpfs) = self {
            tmpfs.free_space();
        }
    }
}
