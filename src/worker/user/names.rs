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

/// The number of records in which `history` looks for the users of a bare name.
const SEARCHED_RECORDS: usize = 100_000;

#[derive(Debug, thiserror::Error)]
pub enum NameError {
    #[error(transparent)]
    Cluster(#[from] ClientError),
    /// The name stands for nothing.
    #[error("{0}")]
    Absent(String),
    /// Several users have the bare name.
    #[error("{0}")]
    Ambiguous(String),
}

type Result<T, E = NameError> = std::result::Result<T, E>;

/// Adds the prefix of a caller to a name without one.
pub fn qualify_for(caller: &str, name: &str) -> String {
    if name.contains('/') {
        name.into()
    } else {
        format!("{}/{name}", Owner::of(Some(caller)).short())
    }
}

/// The user who runs this command.
#[derive(Clone)]
pub struct User {
    /// Its name as a caller, such as `unix:alice`.
    pub caller: String,
    /// Whether the cluster has this name for the caller. With a token, a certificate or no
    /// identity, only submitted jobs get the prefix.
    pub is_unix_user: bool,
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

/// The error for a name that stands for nothing. It has the reason if the cluster has recently
/// reclaimed the allocation.
pub async fn explain_absence(client: &Client, user: &User, name: &str) -> NameError {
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
                NameError::Absent(format!("there was no allocation {name} a moment ago; try again"))
            }
        },
    }
}

/// The error for a bare name that several users have.
fn ambiguous<'a>(name: &str, mut full_names: impl Iterator<Item = &'a String>) -> NameError {
    NameError::Ambiguous(format!(
        "several users have a {name}; type the full name: {}",
        full_names.join(" or ")
    ))
}
