//! The default paths of `client.toml`, of the data that `portwarden up` keeps, and of the members that clients save:
//! system-wide for root, and below the home directory for other users.

use std::env;
use std::path::{Path, PathBuf};

use super::error::usage;

const SYSTEM_DATA: &str = "/var/lib/portwarden";
const SYSTEM_CLIENT_CONFIG: &str = "/etc/portwarden/client.toml";
const SYSTEM_CACHE: &str = "/var/cache";

pub fn is_root() -> bool {
    rustix::process::geteuid().is_root()
}

/// The data directory of `portwarden up`, where `--data-dir` does not name one.
pub fn data_dir() -> anyhow::Result<PathBuf> {
    if is_root() {
        return Ok(SYSTEM_DATA.into());
    }
    let dir = user_dir("XDG_DATA_HOME", ".local/share").map(|dir| dir.join("portwarden"));
    dir.ok_or_else(|| usage("--data-dir is required, because HOME is not set"))
}

/// The paths of `client.toml`. Commands read the first file that exists, and `portwarden up` writes the first path.
pub fn client_configs() -> Vec<PathBuf> {
    let own = user_dir("XDG_CONFIG_HOME", ".config").filter(|_| !is_root());
    let own = own.map(|dir| dir.join("portwarden/client.toml"));
    own.into_iter().chain([SYSTEM_CLIENT_CONFIG.into()]).collect()
}

/// The directory in which clients save the members of their clusters. `XDG_CACHE_HOME` also applies to root, so that a
/// service or a test can set it.
pub fn members_dir() -> Option<PathBuf> {
    let cache = match is_root() {
        true => absolute_path("XDG_CACHE_HOME").or(Some(SYSTEM_CACHE.into())),
        false => user_dir("XDG_CACHE_HOME", ".cache"),
    };
    Some(cache?.join("portwarden/members"))
}

/// A directory of the XDG Base Directory Specification, which requires absolute paths in its variables.
fn user_dir(variable: &str, below_home: &str) -> Option<PathBuf> {
    absolute_path(variable).or_else(|| Some(absolute_path("HOME")?.join(below_home)))
}

fn absolute_path(variable: &str) -> Option<PathBuf> {
    env::var_os(variable).map(PathBuf::from).filter(|path| path.is_absolute())
}

/// The directory of a file; `.` for a name alone.
pub fn parent(file: &Path) -> &Path {
    file.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."))
}
