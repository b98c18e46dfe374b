//! The Unix account that runs this command: the prefix of its names, and its submitted jobs.

use std::os::unix::fs::MetadataExt as _;
use std::sync::LazyLock;

use nix::unistd::{User, geteuid};
use portwarden_client::{Client, ClientError};
use portwarden_jobs::{Store, Submission};
use portwarden_machine::paths;
use portwarden_table::Owner;

use super::error::usage;

static NAME: LazyLock<Option<String>> =
    LazyLock::new(|| Some(User::from_uid(geteuid()).ok()??.name));

pub fn name() -> &'static str {
    NAME.as_deref().unwrap_or("unknown")
}

/// The prefix of the names of this user's jobs, such as `alice/`.
pub fn prefix() -> String {
    let caller = portwarden_identity::user_name(geteuid().as_raw(), NAME.as_deref());
    format!("{}/", Owner::of(Some(&caller)).short())
}

/// Adds the prefix to a name without one.
pub fn qualify(name: &str) -> String {
    if name.contains('/') { name.into() } else { prefix() + name }
}

/// Returns the name with the prefix if the cluster has such an allocation or request, and else the name itself.
pub async fn resolve(client: &Client, name: &str) -> Result<String, ClientError> {
    let own = qualify(name);
    match client.get(&own, None).await {
        Err(ClientError::Refused(why)) if why.waiting_request().is_none() => Ok(name.into()),
        Ok(_) | Err(ClientError::Refused(_)) => Ok(own),
        Err(error) => Err(error),
    }
}

pub fn store() -> anyhow::Result<Store> {
    let dir = paths::jobs_dir()
        .ok_or_else(|| usage("set HOME or XDG_STATE_HOME, where jobs are stored"))?;
    // `sudo` can keep HOME. Root must neither run the jobs of that user, nor leave its own files among them.
    let owner = dir.ancestors().find_map(|dir| dir.metadata().ok()).map_or(0, |it| it.uid());
    let is_own = [0, geteuid().as_raw()].contains(&owner);
    anyhow::ensure!(is_own, "{} belongs to another user; check HOME", dir.display());
    Ok(Store { dir })
}

/// Returns the job or the array with this name.
pub fn find_jobs(name: &str) -> anyhow::Result<Submission> {
    Ok(store()?.find(&qualify(name))?)
}
