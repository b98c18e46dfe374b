//! Files that appear with their whole content, or not at all.

use std::fs::{File, Permissions};
use std::io::{self, Write as _};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

/// How a complete temporary file gets its final name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Publish {
    /// The content is synced first. The name must not exist.
    Create,
    /// The content is synced first. The name may belong to a regular file.
    Replace,
    /// Like `Replace`, without the sync. After a loss of power, the file may be unreadable.
    ReplaceUnsynced,
}

/// Fails unless `file` is missing or a regular file. A rename would replace a link or a device
/// itself, such as `/dev/stdout`.
pub fn check_replaceable(file: &Path) -> io::Result<()> {
    match file.symlink_metadata() {
        Ok(old) if !old.is_file() => Err(io::Error::other(
            "it must be a regular file, and not a symbolic link, device, pipe or directory",
        )),
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

/// Writes a text atomically: see [`fill_file`].
pub fn write_file(file: &Path, text: &str, mode: u32, publish: Publish) -> io::Result<()> {
    fill_file(file, mode, publish, |new| new.write_all(text.as_bytes()))
}

/// Lets `fill` write a temporary file, which has the permissions `mode` from the beginning, and
/// renames it to `file`. The new name is durable only once the caller has synced the directory.
pub fn fill_file(
    file: &Path,
    mode: u32,
    publish: Publish,
    fill: impl FnOnce(&mut File) -> io::Result<()>,
) -> io::Result<()> {
    if publish != Publish::Create {
        check_replaceable(file)?;
    }

    // The parent of a name alone is empty, and stands for the current directory.
    let dir = file.parent().unwrap_or(Path::new(""));
    let permissions = Permissions::from_mode(mode);
    let mut temp = tempfile::Builder::new().permissions(permissions).tempfile_in(dir)?;
    fill(temp.as_file_mut())?;
    if publish != Publish::ReplaceUnsynced {
        temp.as_file().sync_all()?;
    }

    match publish {
        Publish::Create => temp.persist_noclobber(file)?,
        Publish::Replace | Publish::ReplaceUnsynced => temp.persist(file)?,
    };
    Ok(())
}
