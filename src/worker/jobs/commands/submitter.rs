//! A user with the files of its jobs, which also decide what a bare name stands for (decision 38).

use itertools::Itertools as _;
use portwarden_client::Client;
use portwarden_proto::v1;
use portwarden_user::names::{InCluster, User, qualify_for};

use crate::cluster::Cluster;
use crate::error::{JobError, Result};
use crate::store::Store;
use crate::store::submission::Submission;

pub struct Submitter {
    pub user: User,
    /// The name of the local account as a caller. Submitted jobs have its prefix.
    pub account: String,
    /// An account without a readable home directory has no jobs.
    pub store: Option<Store>,
}

impl Submitter {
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

    /// Finds the object of a command that changes something. The result is empty if the cluster has
    /// nothing with this name. It is an error if the user may have meant something of another
    /// owner.
    pub async fn find_to_change(&self, client: &Client, name: &str) -> Result<InCluster> {
        let user = &self.user;
        let own = InCluster::find(client, &user.own(name)).await?;
        if own.name == name || !own.is_empty() {
            return Ok(own);
        }

        let jobs = self.find_jobs(name);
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

        // A script may stop its job in any case, and must not fail because others use that name.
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
}

/// Whether the history certainly has this name. An operator must be able to act while the history
/// is off or unavailable.
async fn is_in_history(client: &Client, name: &str) -> bool {
    let filter = v1::HistoryFilter { name: name.into(), ..Default::default() };
    client.history(filter, 1).await.is_ok_and(|found| !found.items.is_empty())
}
