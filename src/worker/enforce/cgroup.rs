//! The cgroups of version 2. The id of a cgroup is the inode number of its directory, and is not
//! reused during a boot.

use std::fs::{self, DirEntry, File};
use std::io::{self, Write as _};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use rustix::fs::{Mode, OFlags, openat};

use crate::error::{cannot, if_exists};

/// Maximum length of the path of a cgroup in which `run` can start a job. The kernel truncates much
/// longer ones.
const CGROUP_PATH_MAX_BYTES: usize = 1024;

/// The mount point of the hierarchy.
pub fn root() -> io::Result<&'static Path> {
    let mut mounts = ["/sys/fs/cgroup", "/sys/fs/cgroup/unified"].map(Path::new).into_iter();
    let found = mounts.find(|mount| mount.join("cgroup.controllers").exists());
    found.ok_or_else(|| io::Error::other("cgroup v2 is not mounted in /sys/fs/cgroup"))
}

/// The directory of the cgroup of a process.
pub fn dir_of(pid: i32) -> io::Result<PathBuf> {
    let text = fs::read_to_string(format!("/proc/{pid}/cgroup"))?;
    let path = text.split('\n').find_map(|line| line.strip_prefix("0::/"));
    match path.filter(|path| !Path::new(path).starts_with("..")) {
        None => Err(io::Error::other("the process is outside of the agent's cgroup namespace")),
        Some(path) if path.len() > CGROUP_PATH_MAX_BYTES => Err(io::Error::other(format!(
            "the path of its cgroup has {} bytes; the limit is {CGROUP_PATH_MAX_BYTES}",
            path.len()
        ))),
        Some(path) => Ok(root()?.join(path)),
    }
}

/// Removes an empty cgroup with those below it. A cgroup that stays is harmless, so errors are
/// ignored.
pub fn remove(dir: &Path) {
    // A user may have replaced the cgroup by a large tree.
    let is_of_root = |entry: &DirEntry| {
        entry.metadata().is_ok_and(|metadata| metadata.is_dir() && metadata.uid() == 0)
    };
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    for below in entries.filter(is_of_root) {
        remove(&below.path());
    }
    let _ = fs::remove_dir(dir);
}

/// An open cgroup that the agent has created.
///
/// A user may own its parent, as below `systemd --user`, and can then replace it while it is empty.
/// So every operation uses a descriptor that was checked, and not the path.
pub struct Cgroup {
    dir: File,
    pub id: u64,
}

impl Cgroup {
    pub fn create(path: &Path) -> io::Result<Cgroup> {
        fs::create_dir(path).map_err(cannot(format!("create the cgroup {}", path.display())))?;
        let dir = File::open(path)?;
        let metadata = dir.metadata()?;
        if metadata.uid() != 0 {
            return Err(io::Error::other(format!("a user has replaced {}", path.display())));
        }
        dir.set_permissions(fs::Permissions::from_mode(0o755))?;
        Ok(Cgroup { dir, id: metadata.ino() })
    }

    /// Returns `None` if the cgroup with this id was removed. Cgroups cannot be renamed.
    pub fn open(path: &Path, id: u64) -> io::Result<Option<Cgroup>> {
        let Some(dir) = if_exists(File::open(path))? else { return Ok(None) };
        Ok((dir.metadata()?.ino() == id).then_some(Cgroup { dir, id }))
    }

    pub fn add(&self, pid: i32) -> io::Result<()> {
        self.file("cgroup.procs", OFlags::WRONLY)?.write_all(pid.to_string().as_bytes())
    }

    /// Sends SIGKILL to all processes in and below the cgroup, also to those that are just forking.
    pub fn kill(&self) -> io::Result<()> {
        self.file("cgroup.kill", OFlags::WRONLY)?.write_all(b"1")
    }

    pub fn is_populated(&self) -> io::Result<bool> {
        let events = io::read_to_string(self.file("cgroup.events", OFlags::RDONLY)?)?;
        Ok(!events.contains("populated 0"))
    }

    fn file(&self, name: &str, access: OFlags) -> io::Result<File> {
        Ok(openat(&self.dir, name, access | OFlags::CLOEXEC, Mode::empty())?.into())
    }
}
