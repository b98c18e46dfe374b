//! Finds what a name on the command line stands for (decision 38).
//!
//! For alice, `train` means `alice/train`, or else a scheduler's `train`. It never means
//! `bob/train`, except in the commands that only show something.

use std::time::Duration;

use itertools::Itertools as _;
use portwarden_client::{Client, ClientError};
use portwarden_identity::is_user_name;
use portwarden_proto::v1;
use portwarden_run::rank_of;
use portwarden_table::{InstanceName, Owner};
use tonic::Code;

use crate::cluster::Cluster;
use crate::error::{JobError, Result};
use crate::store::Store;
use crate::store::submission::Submission;

/// The number of records in which `history` looks for the users of a bare name.
const SEARCHED_RECORDS: usize = 100_000;

/// Adds the prefix of a caller to a name without one.
pub fn qualify_for(caller: &str, name: &str) -> String {
    if name.contains('/') {
        name.into()
    } else {
        format!("{}/{name}", Owner::of(Some(caller)).short())
    }
}

/// The user who runs this command.
pub struct User {
    /// Its name as a caller, such as `unix:alice`.
    pub caller: String,
    /// Whether the cluster has this name for the caller. With a token, a certificate or no
    /// identity, only submitted jobs get the prefix.
    pub is_unix_user: bool,
    /// The name of the local account as a caller. Submitted jobs have its prefix.
    pub account: String,
    /// An account without a readable home directory has no jobs.
    pub store: Option<Store>,
    /// Shows a remark while the command runs.
    pub note: fn(&str),
}

impl User {
    /// Takes the name of a Unix user from the cluster. In a rootless container, only the cluster
    /// has the true account. An outage is left for the next request to report.
    pub async fn identified_by(mut self, client: &Client) -> User {
        if self.is_unix_user
            && let Ok(name) = client.caller().await
            && is_user_name(&name)
        {
            self.caller = name;
        }
        self
    }

    /// Returns the user's latest job or array with this name, of any cluster.
    pub(crate) fn find_jobs(&self, name: &str) -> Option<Submission> {
        self.store.as_ref()?.find(&qualify_for(&self.account, name)).ok()
    }

    /// Fails if the user's only job with this name has a format that is no longer supported.
    pub fn check_format(&self, name: &str) -> Result {
        let Some(store) = &self.store else { return Ok(()) };
        match store.find(&qualify_for(&self.account, name)) {
            Err(old @ JobError::OldFormat(_)) => Err(old),
            _ => Ok(()),
        }
    }

    /// Adds the user's prefix to a name without one. An account such as `_apt` cannot begin a name,
    /// and so has no prefix.
    pub fn own(&self, name: &str) -> String {
        let own = qualify_for(&self.caller, name);
        if InstanceName::parse(&own).is_ok() { own } else { name.into() }
    }

    /// The name of a new `run` or hold.
    pub fn name_for_claim(&self, name: &str) -> String {
        if self.is_unix_user { self.own(name) } else { name.into() }
    }
}

/// The allocation or the waiting request that has a name.
pub enum Named {
    Granted(Box<v1::Allocation>),
    Waiting(Box<v1::WaitingRequest>),
}

/// Returns the allocation or the waiting request with this name.
pub async fn look_up(client: &Client, name: &str) -> Result<Named, ClientError> {
    loop {
        let refused = match client.get(name, None).await {
            Err(ClientError::Refused(refused)) => refused,
            found => return Ok(Named::Granted(Box::new(found?.allocation.unwrap_or_default()))),
        };
        let Some((uid, _)) = refused.waiting_request() else {
            return Err(ClientError::Refused(refused));
        };
        let claim = v1::ClaimId { name: name.into(), uid: uid.into() };
        // If the request has left the queue in the meantime, the loop looks the name up again.
        if let Some(request) = client.await_request(&[claim], Duration::ZERO).await?.waiting {
            return Ok(Named::Waiting(Box::new(request)));
        }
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
        match look_up(client, name).await {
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
        let names =
            callers.filter(|caller| is_user_name(caller)).map(|caller| qualify_for(caller, name));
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

/// Finds the user's or a scheduler's object for a command that only shows it.
pub async fn find_to_show(client: &Client, user: &User, name: &str) -> Result<InCluster> {
    let own = user.own(name);
    for name in [&own, name].into_iter().dedup() {
        let found = InCluster::instance(client, name).await?;
        if !found.is_empty() {
            return Ok(found);
        }
    }
    Ok(InCluster::find(client, &own).await?)
}

/// Finds the object of the only user who has this bare name.
pub async fn find_of_other_user(client: &Client, user: &User, name: &str) -> Result<InCluster> {
    let mut all = InCluster::of_all_users(client, name).await?;
    match all.len() {
        0 => Err(explain_absence(client, user, name).await),
        1 => Ok(all.remove(0)),
        _ => Err(ambiguous(name, all.iter().map(|found| &found.name))),
    }
}

/// Returns the name that a bare one stands for: that of this user, that of a scheduler, or that of
/// the only user who has it.
pub async fn find_in_history(
    client: &Client,
    user: &User,
    filter: &v1::HistoryFilter,
) -> Result<String> {
    let bare = &filter.name;
    for name in [user.own(bare), bare.clone()] {
        let exact = v1::HistoryFilter { name: name.clone(), ..filter.clone() };
        if !client.history(exact, 1).await?.items.is_empty() {
            return Ok(name);
        }
    }

    let any = v1::HistoryFilter { any_prefix: true, ..filter.clone() };
    let records = client.history(any, SEARCHED_RECORDS).await?.items;
    let names = records.iter().flat_map(|record| record.parents().chain([record.name.as_str()]));
    let suffix = format!("/{bare}");
    let names = names.filter(|name| name.ends_with(&suffix)).map(String::from).collect_vec();
    match names.iter().sorted().dedup().at_most_one() {
        Ok(name) => Ok(name.unwrap_or(bare).clone()),
        Err(names) => Err(ambiguous(bare, names)),
    }
}

/// Finds the object of a command that changes something. The result is empty if the cluster has
/// nothing with this name. It is an error if the user may have meant something of another owner.
pub async fn find_to_change(client: &Client, user: &User, name: &str) -> Result<InCluster> {
    let own = InCluster::find(client, &user.own(name)).await?;
    if own.name == name || !own.is_empty() {
        return Ok(own);
    }

    let jobs = user.find_jobs(name);
    let is_here = match &jobs {
        Some(jobs) => jobs.spec.belongs_to(&Cluster::of(client).await?),
        None => false,
    };
    if is_here && jobs.as_ref().is_some_and(Submission::is_active) {
        return Ok(own);
    }

    let literal = InCluster::find(client, name).await?;
    let holders = literal.held.iter().map(|held| &held.granted_by);
    let mut owners = holders.chain(literal.waiting.iter().map(|request| &request.owner));
    if user.is_unix_user
        && let Some(owner) = owners.find(|owner| **owner != user.caller)
        && (is_here || is_in_history(client, &own.name).await)
    {
        return Err(JobError::Absent(format!(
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
            return Err(JobError::Absent(format!("{} does not exist; {advice}", own.name)));
        }
        (user.note)(&advice);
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
pub(crate) async fn explain_absence(client: &Client, user: &User, name: &str) -> JobError {
    if let Some((account, job)) = name.split_once('/')
        && user.is_unix_user
        && user.own(job) != name
    {
        (user.note)(&format!(
            "a job that waits outside the queue, as with --after, is only in its owner's files; \
             see `sudo -iu {account} portwarden jobs`"
        ));
    }
    match client.get(&user.own(name), None).await {
        Err(error) if error.reason() == Some(portwarden_proto::Reason::Departed) => error.into(),
        _ => match client.get(name, None).await {
            Err(error) => error.into(),
            Ok(_) => {
                JobError::Absent(format!("there was no allocation {name} a moment ago; try again"))
            }
        },
    }
}

/// The error for a bare name that several users have.
fn ambiguous<'a>(name: &str, mut full_names: impl Iterator<Item = &'a String>) -> JobError {
    JobError::Conflict(format!(
        "several users have a {name}; type the full name: {}",
        full_names.join(" or ")
    ))
}
