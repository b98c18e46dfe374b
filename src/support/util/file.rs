//! Files that appear with their whole content, or not at all.

use std::fs::Permissions;
use std::io::{self, Write as _};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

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

/// Writes a temporary file, which has the permissions `mode` from the beginning, and renames it to
/// `file`. Fails if the file exists, unless `replace` is set and it is a regular file.
pub fn write_file(file: &Path, text: &str, mode: u32, replace: bool) -> io::Result<()> {
    if replace {
        check_replaceable(file)?;
    }

    // The parent of a name alone is empty, and stands for the current directory.
    let dir = file.parent().unwrap_or(Path::new(""));
    let permissions = Permissions::from_mode(mode);
    let mut temp = tempfile::Builder::new().permissions(permissions).tempfile_in(dir)?;
    temp.write_all(text.as_bytes())?;
    temp.as_file().sync_all()?;

    if replace {
        temp.persist(file)?;
    } else {
        temp.persist_noclobber(file)?;
    }
    Ok(())
}
