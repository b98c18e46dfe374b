//! Finds the file system of the scheduled backups, and notices a mount that is missing.
//!
//! If the file server at `/mnt/backups` is not mounted, that path still is a directory, on the
//! local disk. A node must not write there: the backups would be lost with the machine, and the
//! next mount would hide them. Two files name the mounts that must exist:
//!
//! - `backup-mount` in the data directory has the mount point that the backups have used last.
//! - `/etc/fstab` covers a node that has never seen the mount.

use std::ffi::OsString;
use std::io::{self, Read as _, Write as _};
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::{fs, path};

use portwarden_util::{Publish, fill_file};

use super::ownership::{check_backup_dir, is_mount_point, open_regular_file};

const RECORD: &str = "backup-mount";
const FSTAB: &str = "/etc/fstab";

/// The place at which backups are really stored.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BackupPlace {
    /// The directory, as an absolute path without links.
    pub dir: PathBuf,
    pub mount_point: PathBuf,
    /// The data directory is on the same file system.
    pub is_on_data_disk: bool,
    pub is_in_data_dir: bool,
}

impl BackupPlace {
    /// Checks the directory for backups, creates it if it is missing, and records its mount.
    ///
    /// # Errors
    ///
    /// Fails if a mount is missing, if the path has a link of another account, or if a file
    /// operation fails.
    pub fn prepare(dir: &Path, data_dir: &Path) -> io::Result<BackupPlace> {
        check_backup_dir(dir)?;
        let dir = resolve(dir)?;
        let data_dir = data_dir.canonicalize()?;
        let mount_point = dir.ancestors().find(|path| is_mount_point(path));
        let mount_point = mount_point.unwrap_or(Path::new("/")).to_path_buf();

        let record = data_dir.join(RECORD);
        let recorded = read_record(&record)?;
        let listed = fstab_mount_points(&fs::read_to_string(FSTAB).unwrap_or_default());
        let expected = recorded.iter().map(|path| (path, &*record));
        let expected = expected.chain(listed.iter().map(|path| (path, Path::new(FSTAB))));
        for (path, source) in expected {
            // The mount of the data directory cannot be missing, because the node has its data.
            // But it can differ between starts, in the sandbox of a service and outside of it.
            let is_missing = dir.starts_with(path) && !mount_point.starts_with(path);
            if is_missing && !data_dir.starts_with(path) {
                return Err(io::Error::other(format!(
                    "{} is not mounted; if that is intended, remove it from {}",
                    path.display(),
                    source.display()
                )));
            }
        }

        fs::create_dir_all(&dir)?;
        if recorded.as_ref() != Some(&mount_point) && !data_dir.starts_with(&mount_point) {
            write_record(&record, &mount_point);
        }
        Ok(BackupPlace {
            is_on_data_disk: dir.metadata()?.dev() == data_dir.metadata()?.dev(),
            is_in_data_dir: dir.starts_with(&data_dir),
            dir,
            mount_point,
        })
    }
}

/// Resolves the links in the part of a path that exists.
fn resolve(dir: &Path) -> io::Result<PathBuf> {
    let dir: PathBuf = path::absolute(dir)?.components().collect();
    let existing = dir.ancestors().find(|path| path.symlink_metadata().is_ok()).unwrap_or(&dir);
    // An automounter mounts a directory only when it is opened.
    let _opened = existing.read_dir();

    let mut resolved = existing.canonicalize()?;
    resolved.extend(dir.components().skip(existing.components().count()));
    Ok(resolved)
}

fn read_record(record: &Path) -> io::Result<Option<PathBuf>> {
    let mut bytes = Vec::new();
    match open_regular_file(record).and_then(|mut file| file.read_to_end(&mut bytes)) {
        Ok(_) => Ok(Some(OsString::from_vec(bytes.trim_ascii_end().into()).into())),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(io::Error::other(format!("{}: {error}", record.display()))),
    }
}

/// A failure is only logged, because a full disk for the data must not prevent a backup.
fn write_record(record: &Path, mount_point: &Path) {
    let line = [mount_point.as_os_str().as_bytes(), b"\n"].concat();
    if let Err(error) = fill_file(record, 0o644, Publish::Replace, |file| file.write_all(&line)) {
        tracing::warn!(file = %record.display(), %error, "cannot record the mount of the backups");
    }
}

fn fstab_mount_points(fstab: &str) -> Vec<PathBuf> {
    let entries = fstab.lines().filter(|line| !line.trim_start().starts_with('#'));
    let mount_points = entries.filter_map(|entry| entry.split_whitespace().nth(1));
    mount_points.map(|path| path.replace(r"\040", " ").into()).collect()
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn nothing_is_created_below_a_mount_that_is_missing() {
        let temp = tempfile::tempdir().unwrap();
        let root = temp.path().canonicalize().unwrap();
        let [data, mount, link] = ["data", "mount", "link"].map(|name| root.join(name));
        fs::create_dir(&data).unwrap();
        fs::create_dir(&mount).unwrap();
        symlink(&mount, &link).unwrap();
        write_record(&data.join(RECORD), &mount);

        for dir in [&mount, &mount.join("a/b"), &link, &link.join("a")] {
            let error = BackupPlace::prepare(dir, &data).unwrap_err().to_string();
            assert!(error.starts_with(&format!("{} is not mounted", mount.display())), "{error}");
        }
        assert_eq!(mount.read_dir().unwrap().count(), 0);

        let other = BackupPlace::prepare(&root.join("mount2"), &data).unwrap();
        assert!(other.dir.is_dir() && other.is_on_data_disk && !other.is_in_data_dir);

        // The operator follows the advice.
        fs::write(data.join(RECORD), "\n").unwrap();
        assert_eq!(BackupPlace::prepare(&link.join("a"), &data).unwrap().dir, mount.join("a"));
    }

    #[test]
    fn mount_points_are_read_from_fstab() {
        let fstab = " # a:/x /old nfs\n\nnas:/b\t/mnt/my\\040backups  nfs nofail 0 0\n";
        assert_eq!(fstab_mount_points(fstab), [Path::new("/mnt/my backups")]);
    }
}
