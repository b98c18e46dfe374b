//! The notice to stop: an empty file that appears before the program gets SIGTERM (decision 43).
//!
//! SIGTERM also ends the helpers that a program needs for its checkpoint, such as the workers of a
//! data loader, or a `tee`. A file harms no process. Each grant has a new directory for it on its
//! own machine, so an earlier attempt leaves no notice behind.

use std::ffi::OsString;
use std::fs::{self, File, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::{env, io};

use tempfile::TempDir;

use super::child::Program;
use super::program;

/// The variable with the path of the file.
pub const STOP_FILE_VARIABLE: &str = "PORTWARDEN_STOP_FILE";
/// The placeholder for the directory of the file, which a container must mount.
const PLACEHOLDER: &[u8] = b"stop_dir";
const FILE: &str = "stop";

pub struct Notice {
    dir: TempDir,
}

impl Notice {
    /// Creates the directory, which is removed when this is dropped.
    pub fn prepare() -> io::Result<Notice> {
        let mut builder = tempfile::Builder::new();
        builder.prefix("portwarden-").permissions(Permissions::from_mode(0o700));
        // A container with a read-only root can still write to /dev/shm.
        let dir =
            builder.tempdir_in(env::temp_dir()).or_else(|_| builder.tempdir_in("/dev/shm"))?;

        // The program may run as another user, whatever the umask is.
        fs::set_permissions(&dir, Permissions::from_mode(0o755))?;
        Ok(Notice { dir })
    }

    /// Adds the variable to a program, and replaces the placeholder in its arguments.
    pub fn pass_to(&self, program: &mut Program) {
        let dir = self.dir.path();
        program.env.push((STOP_FILE_VARIABLE.into(), dir.join(FILE).display().to_string()));

        let value = |inside: &[u8]| (inside == PLACEHOLDER).then(|| OsString::from(dir));
        for argument in &mut program.args {
            *argument = program::replace(argument, value);
        }
    }

    /// Creates the file. This is idempotent.
    pub fn give(&self) -> io::Result<()> {
        // A cleaner of /tmp may have removed the directory during a long training.
        fs::create_dir_all(&self.dir)?;
        match File::create_new(self.dir.path().join(FILE)) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
            created => created.map(drop),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn notice_survives_a_cleaner_and_leaves_nothing_behind() {
        let notice = Notice::prepare().unwrap();
        let dir = notice.dir.path().to_path_buf();
        fs::remove_dir(&dir).unwrap();

        for _ in 0..2 {
            notice.give().unwrap();
            assert!(dir.join(FILE).exists());
        }

        drop(notice);
        assert!(!dir.exists());
    }
}
