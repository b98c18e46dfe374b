//! Keeps other accounts out of a data directory (decision 9).
//!
//! sled and redb open their files by path, and follow links. A check before each file operation
//! would race with an account that replaces the file. So there is one check, before the first use:
//!
//! **Only root and the user of this process can change the directory or the path to it, and the
//! directory contains no link.**
//!
//! The check descends from `/`, and looks at an entry only once no other account can replace it.
//! So its result stays true. For example, root refuses `/tmp/alice/data`, because alice could
//! rename `data` at any time. It accepts its own `/tmp/data`, because `/tmp` has the sticky bit.
//!
//! The path itself may have symbolic links of trusted users, such as one to another disk.
//!
//! The check skips the entries of the data directory that have `backup` in their name, and backup
//! files anywhere, because operators copy, link and hand over backups. No node opens such a file
//! that exists already, and [`check_backup_dir`] covers the path to the directory.
//!
//! A process cannot change the permissions of a volume that a container gets. So it also trusts:
//!
//! - its own groups, such as the `fsGroup` of Kubernetes,
//! - the owner and the mode of each mount point, unless it runs as root,
//! - the owner of `/`, which is how root appears in a user namespace.

use std::ffi::OsStr;
use std::fs::{self, DirBuilder, File, Metadata, OpenOptions, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{
    DirBuilderExt as _, MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _,
};
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, CWD, StatxAttributes, StatxFlags, getxattr, statx};
use rustix::process::{getegid, geteuid, getgroups};

use super::StoreError;
use super::files::{LOCK, LOST_AND_FOUND, names_in};

const ROOT: u32 = 0;
const GROUP_WRITES: u32 = 0o020;
const ALL_WRITE: u32 = 0o002;
/// In a directory with this bit, only the owner of an entry can rename or remove it.
const STICKY: u32 = 0o1000;

/// The reason why a directory cannot be a data directory.
#[derive(Debug, PartialEq, Eq, derive_more::Display)]
pub enum Exposure {
    #[display(
        "belongs to the user with the id {_0}, who could redirect the writes to the data \
         directory; run this command as that user, change the owner, or pass another --data-dir"
    )]
    OtherOwner(u32),
    #[display(
        "has the mode {_0:o}, so other users could redirect the writes to the data directory; \
         close it with `chmod go-w`, or pass another --data-dir"
    )]
    Writable(u32),
    #[display(
        "is a symbolic link, which a data directory must not contain; remove it, or replace it by \
         a copy or a mount point"
    )]
    SymbolicLink,
    #[display(
        "has {_0} hard links, and a file in a data directory must have one; remove it, or replace \
         it by a copy"
    )]
    HardLinks(u64),
}

impl Exposure {
    fn at(self, path: &Path) -> StoreError {
        StoreError::Exposed { path: path.into(), exposure: self }
    }
}

/// Creates a private data directory if there is none, and ensures the rule of this module.
///
/// # Errors
///
/// - [`StoreError::Exposed`] if another account can change the directory, or it contains a link.
/// - [`StoreError::Io`] if a file operation fails.
pub fn secure_dir(dir: &Path) -> Result<(), StoreError> {
    Trusted::by_this_process().map_err(StoreError::io(dir, "cannot be checked"))?.secure(dir)
}

/// Checks that no other account has planted a link on the way to the directory for backups.
///
/// # Errors
///
/// Fails if the path leads through a symbolic link of such an account, or if that is unknown.
pub(super) fn check_backup_dir(dir: &Path) -> io::Result<()> {
    Trusted::by_this_process()?.check_links(&std::path::absolute(dir)?)
}

/// Opens a file in the data directory of any user, for reading.
///
/// # Errors
///
/// Fails if the file cannot be opened, is a link, or is not a regular file.
pub fn open_regular_file(path: &Path) -> io::Result<File> {
    // Without O_NONBLOCK, opening a named pipe would wait forever.
    let flags = libc::O_NOFOLLOW | libc::O_NONBLOCK;
    let file = OpenOptions::new().read(true).custom_flags(flags).open(path)?;
    let metadata = file.metadata()?;
    if !metadata.is_file() || metadata.nlink() > 1 {
        return Err(io::Error::other("it has other hard links, or is not a regular file"));
    }
    Ok(file)
}

/// The accounts that may change a data directory.
struct Trusted {
    own_user: u32,
    users: Vec<u32>,
    groups: Vec<u32>,
}

impl Trusted {
    fn by_this_process() -> io::Result<Trusted> {
        let own_user = geteuid().as_raw();
        let users = vec![own_user, ROOT, fs::metadata("/")?.uid()];
        let groups = getgroups()?.into_iter().chain([getegid()]).map(|group| group.as_raw());
        Ok(Trusted { own_user, users, groups: groups.collect() })
    }

    fn secure(mut self, dir: &Path) -> Result<(), StoreError> {
        let dir = std::path::absolute(dir).map_err(StoreError::io(dir, "cannot be found"))?;
        for step in steps_to(&dir) {
            self.check_parent(step)?;
            create_if_missing(step, if step == dir { 0o700 } else { 0o755 })?;
            self.check_step(step)?;
        }

        let is_empty = names_in(&dir)?.iter().all(|name| name == LOST_AND_FOUND);
        self.secure_content(&dir, is_empty, |name| name.to_string_lossy().contains("backup"))
    }

    /// Checks that no other account can replace an entry of the path.
    fn check_parent(&self, step: &Path) -> Result<(), StoreError> {
        let Some(parent) = step.parent() else { return Ok(()) };
        let metadata = follow(parent)?;
        if self.is_open(parent, &metadata) && metadata.mode() & STICKY == 0 {
            return Err(Exposure::Writable(permissions(&metadata)).at(parent));
        }
        Ok(())
    }

    /// Checks the owner of an entry of the path. For a link, it also checks the path of the target.
    fn check_step(&mut self, step: &Path) -> Result<(), StoreError> {
        let metadata = step.symlink_metadata().map_err(StoreError::io(step, "cannot be read"))?;
        if metadata.is_dir() && self.is_volume(step) {
            self.users.push(metadata.uid());
        }
        self.check_owner(step, &metadata)?;
        if !metadata.is_symlink() {
            return Ok(());
        }

        // This fails for a loop of links, and so bounds the recursion.
        follow(step)?;
        let target = step.read_link().map_err(StoreError::io(step, "cannot be read"))?;
        let target: PathBuf = step.parent().unwrap_or(step).join(target).components().collect();
        for step in steps_to(&target) {
            self.check_parent(step)?;
            self.check_step(step)?;
        }
        Ok(())
    }

    /// Checks the owner of each link in the existing part of a path, and in the paths of their
    /// targets.
    fn check_links(&self, path: &Path) -> io::Result<()> {
        // With a final slash, the kernel would follow a link.
        let path: PathBuf = path.components().collect();
        for step in steps_to(&path) {
            let entry = match step.symlink_metadata() {
                Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
                entry => entry?,
            };
            if !entry.is_symlink() {
                continue;
            }
            if !self.users.contains(&entry.uid()) {
                let (link, owner) = (step.display(), entry.uid());
                return Err(io::Error::other(format!(
                    "{link} is a link of the user with the id {owner}"
                )));
            }

            // This fails for a loop of links, and so bounds the recursion.
            step.metadata()?;
            self.check_links(&step.parent().unwrap_or(step).join(step.read_link()?))?;
        }
        Ok(())
    }

    /// Checks everything in a directory, except the entries that it `skips`. If other accounts can
    /// write to the directory, this closes it first.
    ///
    /// It closes only a directory that `is_dedicated` to a node, because a mistyped `--data-dir`
    /// must not lock the users out of `/tmp`.
    fn secure_content(
        &self,
        dir: &Path,
        is_dedicated: bool,
        skips: fn(&OsStr) -> bool,
    ) -> Result<(), StoreError> {
        let lock = dir.join(LOCK).symlink_metadata();
        let has_own_lock = lock.is_ok_and(|lock| lock.uid() == self.own_user && lock.nlink() == 1);
        let is_dedicated = is_dedicated || has_own_lock;

        let metadata = follow(dir)?;
        if self.is_open(dir, &metadata) {
            if !is_dedicated || metadata.uid() != self.own_user {
                return Err(Exposure::Writable(permissions(&metadata)).at(dir));
            }
            let closed = permissions(&metadata) & !(GROUP_WRITES | ALL_WRITE);
            fs::set_permissions(dir, Permissions::from_mode(closed))
                .map_err(StoreError::io(dir, "cannot be closed to other users"))?;
        }

        for name in names_in(dir)?.into_iter().filter(|name| name != LOST_AND_FOUND && !skips(name))
        {
            match self.secure_entry(&dir.join(name), is_dedicated) {
                // A running node has removed the entry. The lock reports that node later.
                Err(StoreError::Io { source, .. }) if source.kind() == ErrorKind::NotFound => {}
                result => result?,
            }
        }
        Ok(())
    }

    fn secure_entry(&self, path: &Path, is_dedicated: bool) -> Result<(), StoreError> {
        let metadata = path.symlink_metadata().map_err(StoreError::io(path, "cannot be read"))?;
        if metadata.is_symlink() {
            return Err(Exposure::SymbolicLink.at(path));
        }
        if !metadata.is_dir() && metadata.nlink() > 1 {
            return Err(Exposure::HardLinks(metadata.nlink()).at(path));
        }

        self.check_owner(path, &metadata)?;
        if metadata.is_dir() {
            self.secure_content(path, is_dedicated, is_backup_file)
        } else {
            Ok(())
        }
    }

    fn check_owner(&self, path: &Path, metadata: &Metadata) -> Result<(), StoreError> {
        if self.users.contains(&metadata.uid()) {
            Ok(())
        } else {
            Err(Exposure::OtherOwner(metadata.uid()).at(path))
        }
    }

    /// Whether an account that is not trusted can create entries in a directory.
    fn is_open(&self, dir: &Path, metadata: &Metadata) -> bool {
        // With an ACL, the bits of the group stand for all users and groups in that list.
        let has_acl = || getxattr(dir, "system.posix_acl_access", &mut [0_u8; 0]).is_ok();
        let is_open_to_group = metadata.mode() & GROUP_WRITES != 0
            && (!self.groups.contains(&metadata.gid()) || has_acl());
        let is_open_to_all = metadata.mode() & ALL_WRITE != 0;
        (is_open_to_group || is_open_to_all) && !self.is_volume(dir)
    }

    fn is_volume(&self, dir: &Path) -> bool {
        self.own_user != ROOT && is_mount_point(dir)
    }
}

/// Returns `/`, `/a` and `/a/b` for `/a/b`.
fn steps_to(path: &Path) -> Vec<&Path> {
    let mut steps: Vec<_> = path.ancestors().collect();
    steps.reverse();
    steps
}

fn is_backup_file(name: &OsStr) -> bool {
    name.to_string_lossy().ends_with(".backup")
}

fn create_if_missing(dir: &Path, mode: u32) -> Result<(), StoreError> {
    match DirBuilder::new().mode(mode).create(dir) {
        Err(error) if dir.symlink_metadata().is_err() => {
            Err(StoreError::io(dir, "cannot be created")(error))
        }
        _ => Ok(()),
    }
}

fn follow(path: &Path) -> Result<Metadata, StoreError> {
    path.metadata().map_err(StoreError::io(path, "cannot be found"))
}

fn permissions(metadata: &Metadata) -> u32 {
    metadata.mode() & 0o7777
}

/// Returns false if that is unknown, which makes the checks stricter.
pub(super) fn is_mount_point(dir: &Path) -> bool {
    if let Ok(status) = statx(CWD, dir, AtFlags::empty(), StatxFlags::empty())
        && status.stx_attributes_mask.contains(StatxAttributes::MOUNT_ROOT)
    {
        return status.stx_attributes.contains(StatxAttributes::MOUNT_ROOT);
    }

    // Linux before 5.8 lacks that attribute.
    match (dir.metadata(), dir.join("..").metadata()) {
        (Ok(own), Ok(parent)) => own.dev() != parent.dev(),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;
    use crate::files::{HISTORY_FILE, IDENTITY, STAGING};
    use crate::{DataDir, Staging};

    fn refusal<T: std::fmt::Debug>(result: Result<T, StoreError>) -> (PathBuf, Exposure) {
        match result {
            Err(StoreError::Exposed { path, exposure }) => (path, exposure),
            other => panic!("{other:?}"),
        }
    }

    fn create(dir: &Path, mode: u32) {
        fs::create_dir_all(dir).unwrap();
        fs::set_permissions(dir, Permissions::from_mode(mode)).unwrap();
    }

    fn mode(dir: &Path) -> u32 {
        permissions(&dir.metadata().unwrap())
    }

    #[test]
    fn neither_a_node_nor_a_restore_follows_a_link() {
        for name in
            [LOCK, STAGING, IDENTITY, "identity.tmp", HISTORY_FILE, "log/db", "tls/backup/b"]
        {
            for target in ["victim", "victim/file", "missing", "hard link"] {
                let temp = tempfile::tempdir().unwrap();
                let (dir, file) = (temp.path().join("data"), temp.path().join("victim/file"));
                let link = dir.join(name);
                create(link.parent().unwrap(), 0o700);
                create(file.parent().unwrap(), 0o700);
                fs::write(&file, "precious").unwrap();

                let expected = if target == "hard link" {
                    fs::hard_link(&file, &link).unwrap();
                    (link, Exposure::HardLinks(2))
                } else {
                    symlink(temp.path().join(target), &link).unwrap();
                    (link, Exposure::SymbolicLink)
                };

                assert_eq!(refusal(DataDir::open(&dir, 1)), expected);
                assert_eq!(refusal(Staging::begin(&dir)), expected);
                assert_eq!(fs::read_to_string(&file).unwrap(), "precious");
            }
        }
    }

    #[test]
    fn linked_lock_names_no_holder() {
        let temp = tempfile::tempdir().unwrap();
        let running = DataDir::open(&temp.path().join("running"), 1).unwrap();
        let (lock, link) = (running.path().join(LOCK), temp.path().join(LOCK));

        symlink(&lock, &link).unwrap();
        assert_eq!(DataDir::holder(temp.path()), None);

        fs::remove_file(&link).unwrap();
        fs::hard_link(&lock, &link).unwrap();
        assert_eq!(DataDir::holder(temp.path()), None);
    }

    #[test]
    fn path_may_have_links_unless_others_can_replace_a_part_of_it() {
        let temp = tempfile::tempdir().unwrap();
        let (disk, link) = (temp.path().join("disk"), temp.path().join("link"));
        create(&disk.join("data"), 0o700);
        symlink("disk/data/", &link).unwrap();
        DataDir::open(&link, 1).unwrap();

        create(&disk, 0o777);
        for dir in [&link, &link.join("new"), &disk.join("new")] {
            assert_eq!(refusal(secure_dir(dir)), (disk.clone(), Exposure::Writable(0o777)));
        }
        assert!(!disk.join("new").exists());

        create(&disk, 0o1777);
        secure_dir(&link).unwrap();
    }

    /// The target is missing if its disk is not mounted. A node must not start empty there.
    #[test]
    fn link_without_a_target_is_an_error() {
        let temp = tempfile::tempdir().unwrap();
        for (link, target) in [("dangling", "missing"), ("loop", "loop")] {
            symlink(target, temp.path().join(link)).unwrap();
            assert!(matches!(secure_dir(&temp.path().join(link)), Err(StoreError::Io { .. })));
        }
        assert!(!temp.path().join("missing").exists());
    }

    #[test]
    fn open_directory_is_closed_only_if_it_is_dedicated() {
        let temp = tempfile::tempdir().unwrap();
        let (dir, log) = (temp.path().join("data"), temp.path().join("data/log"));
        create(&dir.join(LOST_AND_FOUND), 0o700);
        create(&dir, 0o777);
        secure_dir(&dir).unwrap();
        assert_eq!(mode(&dir), 0o755);

        create(&log, 0o777);
        create(&dir, 0o1777);
        assert_eq!(refusal(secure_dir(&dir)), (dir.clone(), Exposure::Writable(0o1777)));
        assert_eq!([mode(&dir), mode(&log)], [0o1777, 0o777]);

        fs::write(dir.join(LOCK), "").unwrap();
        secure_dir(&dir).unwrap();
        assert_eq!([mode(&dir), mode(&log)], [0o1755, 0o755]);
    }

    #[test]
    fn only_the_own_groups_may_write_to_the_path() {
        let temp = tempfile::tempdir().unwrap();
        let (shared, dir) = (temp.path().join("shared"), temp.path().join("shared/data"));
        create(&shared, 0o775);
        secure_dir(&dir).unwrap();

        let outsider = Trusted { groups: Vec::new(), ..Trusted::by_this_process().unwrap() };
        assert_eq!(refusal(outsider.secure(&dir)).1, Exposure::Writable(0o775));
    }
}
