//! The default paths of `client.toml`, of the data and the socket of `portwarden up`, and of the
//! members that clients save: system-wide for root, and separate for each other user.

use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::{env, fs, io};

use itertools::Itertools as _;
use portwarden_storage::{BOOTSTRAP_SECRET, open_regular_file};
use rustix::net::{AddressFamily, SocketAddrUnix, SocketFlags, SocketType, connect, socket_with};

use crate::error::usage;

const SYSTEM_DATA: &str = "/var/lib/portwarden";
const SYSTEM_CLIENT_CONFIG: &str = "/etc/portwarden/client.toml";
const SYSTEM_CACHE: &str = "/var/cache";
const SYSTEM_SOCKET_DIR: &str = "/run/portwarden";
/// The socket of another user is in this directory with the user id as a suffix. Other users cannot
/// enter a home directory or `XDG_RUNTIME_DIR`.
const USER_SOCKET_DIR: &str = "/tmp/portwarden-";
const SOCKET: &str = "portwarden.sock";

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

/// Opens the bootstrap secret of a node. The node's user could replace it by a link to another
/// secret of root, and would then receive that.
pub fn open_bootstrap_secret(data_dir: &Path) -> anyhow::Result<fs::File> {
    let file = data_dir.join(BOOTSTRAP_SECRET);
    open_regular_file(&file)
        .map_err(|error| usage(format!("--data-dir: cannot read {}: {error}", file.display())))
}

/// The paths of `client.toml`. Commands read the first file that exists, and `portwarden up` writes
/// the first path.
pub fn client_configs() -> Vec<PathBuf> {
    let mut paths = Vec::new();
    if !is_root()
        && let Some(dir) = user_dir("XDG_CONFIG_HOME", ".config")
    {
        paths.push(dir.join("portwarden/client.toml"));
    }
    paths.push(SYSTEM_CLIENT_CONFIG.into());
    paths
}

/// The socket on which `portwarden up` listens. With `--client-config`, it is beside that file.
pub fn socket(client_config: Option<&Path>) -> PathBuf {
    let dir: PathBuf = match client_config {
        Some(file) => parent(file).into(),
        None if is_root() => SYSTEM_SOCKET_DIR.into(),
        None => format!("{USER_SOCKET_DIR}{}", rustix::process::geteuid().as_raw()).into(),
    };
    dir.join(SOCKET)
}

/// Finds the socket of a running `portwarden up` without a `client.toml`: that of root, or else
/// that of any user.
pub fn find_socket() -> Option<PathBuf> {
    let entries = fs::read_dir(parent(Path::new(USER_SOCKET_DIR))).into_iter().flatten().flatten();
    let of_users = entries.map(|entry| entry.path());
    let of_users = of_users.filter(|dir| dir.to_string_lossy().starts_with(USER_SOCKET_DIR));
    let dirs = [SYSTEM_SOCKET_DIR.into()].into_iter().chain(of_users.sorted());
    dirs.map(|dir| dir.join(SOCKET)).find(|socket| is_running(socket))
}

/// Returns the path of a symbolic link beside the socket. Its target is the name of the worker, for
/// users who have no `client.toml`.
///
/// Clients only read the target and never open it. Otherwise the owner of the link could point it
/// at a user's secret, and would receive the content as the name of a worker.
pub fn worker_link(socket: &Path) -> PathBuf {
    socket.with_extension("worker")
}

/// Returns true if a `portwarden up` seems to run at the socket.
pub fn is_running(socket: &Path) -> bool {
    !is_forged(socket) && is_listening(socket)
}

/// Returns true if the socket has the path of one user, and its directory belongs to another. Any
/// user can create that directory after `/tmp` was emptied.
pub fn is_forged(socket: &Path) -> bool {
    let dir = parent(socket);
    let user = dir.to_str().and_then(|dir| dir.strip_prefix(USER_SOCKET_DIR)?.parse::<u32>().ok());
    let owner = fs::symlink_metadata(dir).map_or(0, |dir| dir.uid());
    user.is_some_and(|user| ![0, user].contains(&owner))
}

/// Returns true if a process accepts connections at the Unix socket. This never waits for the
/// process.
pub fn is_listening(socket: &Path) -> bool {
    let flags = SocketFlags::NONBLOCK | SocketFlags::CLOEXEC;
    let client = socket_with(AddressFamily::UNIX, SocketType::STREAM, flags, None);
    let connected = client.and_then(|client| connect(client, &SocketAddrUnix::new(socket)?));
    matches!(connected, Ok(()) | Err(rustix::io::Errno::AGAIN))
}

/// The directory in which clients save the members of their clusters. `XDG_CACHE_HOME` also applies
/// to root, so that a service or a test can set it.
pub fn members_dir() -> Option<PathBuf> {
    let cache = if is_root() {
        absolute_path("XDG_CACHE_HOME").or(Some(SYSTEM_CACHE.into()))
    } else {
        user_dir("XDG_CACHE_HOME", ".cache")
    };
    Some(cache?.join("portwarden/members"))
}

/// The directory with the submitted jobs of this user.
pub fn jobs_dir() -> Option<PathBuf> {
    Some(user_dir("XDG_STATE_HOME", ".local/state")?.join("portwarden/jobs"))
}

/// A directory of the XDG Base Directory Specification, which requires absolute paths in its
/// variables.
fn user_dir(variable: &str, below_home: &str) -> Option<PathBuf> {
    absolute_path(variable).or_else(|| Some(absolute_path("HOME")?.join(below_home)))
}

fn absolute_path(variable: &str) -> Option<PathBuf> {
    env::var_os(variable).map(PathBuf::from).filter(|path| path.is_absolute())
}

/// Creates a directory that all users can enter, whatever the umask is. An existing one stays as it
/// is.
pub fn create_public_dir(dir: &Path) -> io::Result<()> {
    if dir.exists() {
        return Ok(());
    }
    fs::create_dir_all(dir)?;
    fs::set_permissions(dir, fs::Permissions::from_mode(0o755))
}

/// The directory of a file; `.` for a name alone.
pub fn parent(file: &Path) -> &Path {
    file.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."))
}
