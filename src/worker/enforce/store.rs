//! The files that last as long as the rules in the kernel: until a boot, or until [`remove`].
//!
//! | file | content |
//! |---|---|
//! | `owner` | the agent to which the rules belong |
//! | `socket` | the socket for `run`; the agent ends the enforcement if it disappears |
//! | `notice` | the lines that `status`, `gpus` and the login message show |
//! | `machine`, `job-ID` | the state with which a restarted agent continues |
//! | `lock` | a running agent holds a lock on it |

use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use portwarden_util::{Publish, write_file};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::bpf::Program;
use crate::cgroup;
use crate::error::{cannot, if_exists};
use crate::policy::Machine;

const DIR: &str = "/run/portwarden-enforce";
pub const OWNER: &str = "owner";
pub const SOCKET: &str = "socket";
pub const NOTICE: &str = "notice";
pub const MACHINE: &str = "machine";
const LOCK: &str = "lock";

/// Identifies an agent across its restarts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Owner {
    pub worker: String,
    /// The data directory of `up`. Two clusters can have workers of the same name.
    pub data_dir: Option<PathBuf>,
    /// The cookie of the network namespace.
    pub network_namespace: u64,
    /// The recorded ids of processes and cgroups have a meaning only in this PID namespace and
    /// boot.
    pub pid_namespace: u64,
    pub boot_id: String,
}

impl Owner {
    /// The owner of this machine's rules. `None` if the machine is not enforced.
    pub fn current() -> io::Result<Option<Owner>> {
        load(OWNER)
    }
}

pub fn path(name: &str) -> PathBuf {
    Path::new(DIR).join(name)
}

/// Creates the directory, and locks it while the result exists. Users cannot open the file, and so
/// cannot take the lock.
pub fn lock() -> io::Result<File> {
    fs::create_dir_all(DIR).map_err(cannot(format!("create {DIR}")))?;
    fs::set_permissions(DIR, Permissions::from_mode(0o755))?;
    let file = File::options().create(true).append(true).mode(0o600).open(path(LOCK))?;
    file.try_lock().map_err(|_| io::Error::other("another agent enforces this machine"))?;
    Ok(file)
}

/// Replaces a file atomically. All users can read it, whatever the umask is.
pub fn write(name: &str, text: &str) -> io::Result<()> {
    write_file(&path(name), text, 0o644, Publish::Replace)
        .and_then(|()| fs::set_permissions(path(name), Permissions::from_mode(0o644)))
        .map_err(cannot(format!("write {DIR}/{name}")))
}

pub fn save(name: &str, value: &impl Serialize) -> io::Result<()> {
    write(name, &serde_json::to_string(value)?)
}

pub fn load<T: DeserializeOwned>(name: &str) -> io::Result<Option<T>> {
    let Some(bytes) = if_exists(fs::read(path(name)))? else { return Ok(None) };
    serde_json::from_slice(&bytes).map_err(cannot(format!("read {DIR}/{name}")))
}

pub fn delete(name: &str) -> io::Result<()> {
    if_exists(fs::remove_file(path(name))).map(drop)
}

pub fn names() -> io::Result<Vec<String>> {
    let entries = if_exists(fs::read_dir(DIR))?.into_iter().flatten();
    entries.map(|entry| Ok(entry?.file_name().to_string_lossy().into())).collect()
}

/// Whether the agent of this worker has claimed the machine, and has yet to install its first
/// rules.
pub fn is_pending(worker: &str) -> io::Result<bool> {
    Ok(is_enforced(worker)? && !path(NOTICE).try_exists()?)
}

pub fn is_enforced(worker: &str) -> io::Result<bool> {
    Ok(Owner::current()?.is_some_and(|owner| owner.worker == worker))
}

/// Whether the kernel of this machine denies GPUs to users without a grant.
pub fn denies_gpus() -> io::Result<bool> {
    Ok(load::<Machine>(MACHINE)?.is_some_and(|machine| machine.scope.has_gpus()))
}

/// The sentences that tell a user what is enforced on this machine, and what to type.
pub fn notices() -> Vec<String> {
    fs::read_to_string(path(NOTICE)).unwrap_or_default().lines().map(String::from).collect()
}

/// Removes all rules from the kernel, and returns whether there were any. It needs no agent, no
/// cluster and no intact file.
pub fn remove() -> io::Result<bool> {
    // The files go first, because a running agent would attach its programs again.
    let files = names().and_then(|names| {
        names.iter().filter(|name| *name != LOCK).try_for_each(|name| delete(name))
    });
    let root = File::open(cgroup::root()?)?.into();
    let programs = Program::attached_to(&root)?;
    for program in programs.iter() {
        program.detach(&root)?;
    }
    files.map(|()| !programs.is_empty())
}
