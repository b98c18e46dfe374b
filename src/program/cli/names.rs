//! Finds what a name on the command line stands for (decision 38).
//!
//! For alice, `train` means `alice/train`, or else a scheduler's `train`. It never means
//! `bob/train`, except in the commands that only show something.

use itertools::Itertools as _;
use portwarden_client::{Client, ClientError};
use portwarden_identity::is_user_name;
use portwarden_proto::v1;
use portwarden_run::rank_of;
use portwarden_table::InstanceName;
use tonic::Code;

use crate::account;
use crate::error::not_found;
use crate::everyday::queue::{self, Named};
use crate::globals::Globals;

/// The user who runs this command.
pub struct User {
    /// Its name as a caller, such as `unix:alice`.
    pub caller: String,
    /// Whether the cluster has this name for the caller. With a token, a certificate or no
    /// identity, only submitted jobs get the prefix.
    pub is_unix_user: bool,
}

impl User {
    pub async fn of(globals: &Globals, client: &Client) -> anyhow::Result<User> {
        let is_unix_user = globals.is_unix_user()?;
        let mut caller = account::caller();
        // In a rootless container, only the cluster has the true account. The next request reports
        // an outage.
        if is_unix_user
            && let Ok(name) =
                client.failing_fast().with_timeout(globals.optional_timeout()).caller().await
            && is_user_name(&name)
        {
            caller = name;
        }
        Ok(User { caller, is_unix_user })
    }

    /// Adds the user's prefix to a name without one. An account such as `_apt` cannot begin a name,
    /// and so has no prefix.
    pub fn own(&self, name: &str) -> String {
        let own = account::qualify_for(&self.caller, name);
        if InstanceName::parse(&own).is_ok() { own } else { name.into() }
    }

    /// The name of a new `run` or hold.
    pub fn name_for_claim(&self, name: &str) -> String {
        if self.is_unix_user { self.own(name) } else { name.into() }
    }
}

/// The requests and the allocations of an instance, of an array, or of all ranks of a job.
#[derive(Default)]
pub struct InCluster {
    pub name: String,
    pub waiting: Vec<v1::WaitingRequest>,
    pub held: Vec<v1::Allocation>,
}

impl InCluster {
    /// Looks up exactly this name.
    pub async fn find(client: &Client, name: &str) -> Result<InCluster, ClientError> {
        let mut found = InCluster { name: name.into(), ..InCluster::default() };
        let InCluster { waiting, held, .. } = InCluster::instance(client, name).await?;
        let is_further_rank = |held: &v1::Allocation| {
            rank_of(held).is_some_and(|(job, rank)| job == name && rank > 0)
        };
        // Only the name of a user can be that of an array.
        if name.contains('/') || held.iter().any(|held| rank_of(held).is_some()) {
            let request = v1::ListQueueRequest { name_prefix: name.into(), ..Default::default() };
            found.waiting = client.queue(request).await?.items;
            found.waiting.retain(|request| request.array() == Some(name));
            let request = v1::ListRequest { name_prefix: name.into(), ..Default::default() };
            found.held = client.list(request).await?.items;
            found.held.retain(|held| held.array() == Some(name) || is_further_rank(held));
        }
        found.waiting.extend(waiting);
        found.held.extend(held);
        Ok(found)
    }

    /// Like [`InCluster::find`], without the listings that an array or a gang needs.
    pub async fn instance(client: &Client, name: &str) -> Result<InCluster, ClientError> {
        let mut found = InCluster { name: name.into(), ..InCluster::default() };
        match queue::look_up(client, name).await {
            Ok(Named::Granted(held)) => found.held.push(*held),
            Ok(Named::Waiting(request)) => found.waiting.push(*request),
            Err(error) if error.code() == Some(Code::NotFound) => {}
            Err(error) => return Err(error),
        }
        Ok(found)
    }

    /// Finds a bare name among those of all Unix users.
    pub async fn of_all_users(client: &Client, name: &str) -> Result<Vec<InCluster>, ClientError> {
        let mut all = Vec::new();
        if name.contains('/') {
            return Ok(all);
        }

        let (_, owners) = client.quotas("").await?;
        let callers = owners.iter().flat_map(|quota| quota.members.iter().chain([&quota.owner]));
        let names = callers
            .filter(|caller| is_user_name(caller))
            .map(|caller| account::qualify_for(caller, name));
        for name in names.filter(|name| InstanceName::parse(name).is_ok()).unique() {
            all.push(InCluster::find(client, &name).await?);
        }
        all.retain(|found| !found.is_empty());
        Ok(all)
    }

    pub fn is_empty(&self) -> bool {
        self.waiting.is_empty() && self.held.is_empty()
    }
}

/// Finds the object of a command that changes something. The result is empty if the cluster has
/// nothing with this name. It is an error if the user may have meant something of another owner.
pub async fn find_to_change(client: &Client, user: &User, name: &str) -> anyhow::Result<InCluster> {
    let own = InCluster::find(client, &user.own(name)).await?;
    let jobs = account::find_jobs(name).ok();
    if own.name == name || !own.is_empty() || jobs.as_ref().is_some_and(|jobs| jobs.is_active()) {
        return Ok(own);
    }

    let literal = InCluster::find(client, name).await?;
    let holders = literal.held.iter().map(|held| &held.granted_by);
    let mut owners = holders.chain(literal.waiting.iter().map(|request| &request.owner));
    if user.is_unix_user
        && let Some(owner) = owners.find(|owner| **owner != user.caller)
        && (jobs.is_some() || is_in_history(client, &own.name).await)
    {
        return Err(not_found(format!(
            "{} has ended; to change {name} of {owner}, select it with --prefix {name}",
            own.name
        )));
    }
    if !literal.is_empty() {
        return Ok(literal);
    }

    // A script may stop its job in any case, and must not fail because others use the same name.
    let others = InCluster::of_all_users(client, name)
        .await?
        .into_iter()
        .map(|other| other.name)
        .join(" or ");
    if !others.is_empty() {
        let advice = format!("for that of another user, type the full name: {others}");
        if jobs.is_none() {
            return Err(not_found(format!("{} does not exist; {advice}", own.name)));
        }
        crate::output::note(&advice);
    }

    Ok(if jobs.is_some() { own } else { literal })
}

/// Whether the history certainly has this name. An operator must be able to act while the history
/// is off or unavailable.
async fn is_in_history(client: &Client, name: &str) -> bool {
    let filter = v1::HistoryFilter { name: name.into(), ..Default::default() };
    client.history(filter, 1).await.is_ok_and(|found| !found.items.is_empty())
}

/// The error for a name that stands for nothing. It has the reason if the cluster has recently
/// reclaimed the allocation.
pub async fn explain_absence(client: &Client, user: &User, name: &str) -> anyhow::Error {
    if let Some((account, job)) = name.split_once('/')
        && user.is_unix_user
        && user.own(job) != name
    {
        crate::output::note(&format!(
            "a job that waits outside the queue, as with --after, is only in its owner's files; \
             see `sudo -iu {account} portwarden jobs`"
        ));
    }
    match client.get(&user.own(name), None).await {
        Err(error) if error.reason() == Some(portwarden_proto::Reason::Departed) => error.into(),
        _ => match client.get(name, None).await {
            Err(error) => error.into(),
            Ok(_) => not_found(format!("there was no allocation {name} a moment ago; try again")),
        },
    }
}

/// The error for a bare name that several users have.
pub fn ambiguous<'a>(
    name: &str,
    mut full_names: impl Iterator<Item = &'a String>,
) -> anyhow::Error {
    crate::error::conflict(format!(
        "several users have a {name}; type the full name: {}",
        full_names.join(" or ")
    ))
}
