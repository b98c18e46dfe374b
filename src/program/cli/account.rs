//! The Unix account that runs this command: the prefix of its names, and its submitted jobs.

use std::os::unix::fs::MetadataExt as _;
use std::sync::LazyLock;

use nix::unistd::{User, geteuid};
use portwarden_daemon::paths;
use portwarden_jobs::{Store, Submission};
use portwarden_table::Owner;

use crate::error::usage;

static NAME: LazyLock<Option<String>> =
    LazyLock::new(|| Some(User::from_uid(geteuid()).ok()??.name));

pub fn name() -> &'static str {
    NAME.as_deref().unwrap_or("unknown")
}

/// The name of this account as a caller, such as `unix:alice`.
pub fn caller() -> String {
    portwarden_identity::user_name(geteuid().as_raw(), NAME.as_deref())
}

/// The prefix of the names of this user's jobs, such as `alice/`.
pub fn prefix() -> String {
    qualify("")
}

/// Adds the prefix to a name without one.
pub fn qualify(name: &str) -> String {
    qualify_for(&caller(), name)
}

pub fn qualify_for(caller: &str, name: &str) -> String {
    if name.contains('/') {
        name.into()
    } else {
        format!("{}/{name}", Owner::of(Some(caller)).short())
    }
}

pub fn store() -> anyhow::Result<Store> {
    let dir = paths::jobs_dir()
        .ok_or_else(|| usage("set HOME or XDG_STATE_HOME, where jobs are stored"))?;

    // `sudo` can keep HOME. Root must neither run the jobs of that user, nor leave its own files
    // among them.
    let owner =
        dir.ancestors().find_map(|dir| dir.metadata().ok()).map_or(0, |metadata| metadata.uid());
    let is_own = [0, geteuid().as_raw()].contains(&owner);
    anyhow::ensure!(is_own, "{} belongs to another user; check HOME", dir.display());

    Ok(Store { dir })
}

/// Returns the job or the array with this name.
pub fn find_jobs(name: &str) -> anyhow::Result<Submission> {
    Ok(store()?.find(&qualify(name))?)
}
