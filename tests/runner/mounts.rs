//! File systems that a test can fill, and files that only one command sees. Both need root.

use std::fs::{self, File};
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use rustix::fs::{FallocateFlags, fallocate, statvfs};

use crate::cli::{binary, must_run};

/// A file system in memory. Dropping it unmounts it.
pub struct Tmpfs(PathBuf);

impl Tmpfs {
    /// Creates the mount point if necessary. The options are those of tmpfs(5), such as `size=32m`.
    pub fn mount(at: &Path, options: &str) -> Tmpfs {
        fs::create_dir_all(at).expect("a mount point");
        must_run(Command::new("mount").args(["-t", "tmpfs", "-o", options, "tmpfs"]).arg(at));
        Tmpfs(at.into())
    }

    pub fn path(&self) -> &Path {
        &self.0
    }

    pub fn free_bytes(&self) -> u64 {
        let usage = statvfs(&self.0).expect("it is mounted");
        usage.f_bavail * usage.f_frsize
    }

    /// Fills the file system until this many bytes are left.
    pub fn fill(&self, leave_bytes: u64) {
        let ballast = self.ballast();
        let length = ballast.metadata().expect("its length").len();
        let take = self.free_bytes().saturating_sub(leave_bytes);
        if take > 0 {
            // This fails if a node has used some of the space meanwhile.
            let _ = fallocate(&ballast, FallocateFlags::empty(), length, take);
        }
    }

    /// Fills the file system completely, including the last block.
    pub fn fill_up(&self) {
        self.fill(0);
        let mut ballast = self.ballast();
        while ballast.write_all(&[0; 4096]).is_ok() {}
    }

    /// Frees the space that the test has filled.
    pub fn free_space(&self) {
        self.ballast().set_len(0).expect("the file is truncated");
    }

    /// Opens the file with which a test uses up the space.
    fn ballast(&self) -> File {
        File::options().append(true).create(true).open(self.0.join("ballast")).expect("a file")
    }
}

impl Drop for Tmpfs {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("--lazy").arg(&self.0).status();
    }
}

/// A `portwarden` command that sees `replacement` at `path`, in a mount namespace of its own.
pub fn with_replaced_file(path: &str, replacement: &Path) -> Command {
    let script = format!("mount --bind \"$0\" {path} && exec \"$@\"");
    let mut command = Command::new("unshare");
    command.args(["--mount", "sh", "-c", &script]).arg(replacement).arg(binary());
    command
}
