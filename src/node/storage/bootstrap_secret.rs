//! The secret with which the first access token of a cluster is created.
//!
//! Each node that uses TLS has its own secret in its data directory. So any user who can read that
//! directory can become the first administrator. The table records that this has happened, and then
//! the secret has no use any more.

use std::fs::OpenOptions;
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

use super::StoreError;

/// The name of the file in the data directory.
pub const BOOTSTRAP_SECRET: &str = "bootstrap-secret";

/// Returns the secret in a data directory: 64 hexadecimal digits. Creates it if there is none.
///
/// # Errors
///
/// [`StoreError::Io`] if the file cannot be read or written.
pub fn bootstrap_secret(dir: &Path) -> Result<String, StoreError> {
    let path = dir.join(BOOTSTRAP_SECRET);
    let read = || std::fs::read_to_string(&path).map(|text| text.trim().to_string());
    match read() {
        Ok(secret) if !secret.is_empty() => return Ok(secret),
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            return Err(StoreError::io(&path, "cannot be read")(error));
        }
        // A crash may have left an empty file.
        Ok(_) | Err(_) => {}
    }

    let secret: String = (0..2).map(|_| uuid::Uuid::new_v4().simple().to_string()).collect();
    let write = || {
        let mut options = OpenOptions::new();
        let mut file = options.create(true).write(true).truncate(true).mode(0o600).open(&path)?;
        writeln!(file, "{secret}")?;
        file.sync_all()
    };
    write().map_err(StoreError::io(&path, "cannot be written"))?;
    Ok(secret)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn secret_is_kept_and_only_its_owner_can_read_it() {
        let dir = tempfile::tempdir().unwrap();
        let secret = bootstrap_secret(dir.path()).unwrap();
        assert_eq!(secret.len(), 64);
        assert_eq!(bootstrap_secret(dir.path()).unwrap(), secret);
        let metadata = std::fs::metadata(dir.path().join(BOOTSTRAP_SECRET)).unwrap();
        assert_eq!(metadata.permissions().mode() & 0o777, 0o600);

        std::fs::write(dir.path().join(BOOTSTRAP_SECRET), "").unwrap();
        assert_eq!(bootstrap_secret(dir.path()).unwrap().len(), 64);
    }
}
