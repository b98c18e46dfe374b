//! The Unix account that runs this command: the prefix of its names, and its submitted jobs.

use std::os::unix::fs::MetadataExt as _;

use nix::unistd::geteuid;
use portwarden_client::Client;
use portwarden_daemon::paths;
use portwarden_jobs::{Location, Store, Submission, Submitter, account_name};
use portwarden_user::names::{User, qualify_for};

use crate::error::usage;
use crate::globals::Globals;
use crate::output;

pub fn name() -> &'static str {
    account_name().unwrap_or("unknown")
}

/// The name of this account as a caller, such as `unix:alice`.
pub fn caller() -> String {
    portwarden_identity::user_name(geteuid().as_raw(), account_name())
}

/// The prefix of the names of this user's jobs, such as `alice/`.
pub fn prefix() -> String {
    qualify("")
}

/// Adds the prefix to a name without one.
pub fn qualify(name: &str) -> String {
    qualify_for(&caller(), name)
}

/// The user of this command, as the cluster identifies it.
pub async fn user(globals: &Globals, client: &Client) -> anyhow::Result<User> {
    let user = User { caller: caller(), is_unix_user: globals.is_unix_user()?, note: output::note };
    Ok(user.identified_by(&client.failing_fast().with_timeout(globals.optional_timeout())).await)
}

/// Adds the files of this account's jobs to a user.
pub fn submitter(user: User) -> Submitter {
    Submitter { user, account: caller(), store: store().ok().filter(|store| store.dir.exists()) }
}

/// The settings of a job scheduler that this command starts.
pub fn location(globals: &Globals) -> anyhow::Result<Location> {
    Ok(Location { worker: globals.own_worker()?, connection: globals.connection()? })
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
