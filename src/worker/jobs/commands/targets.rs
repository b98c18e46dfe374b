//! Finds the jobs, requests and allocations that `stop` and `update` change.
//!
//! The user's files have the jobs of all clusters. A selection never includes those of another
//! cluster, and a name only if it means nothing in this one (decision 48).

use std::collections::BTreeSet;

use portwarden_client::{Client, ClientError};
use portwarden_proto::v1;
use portwarden_user::{Selection, names};
use tonic::Code;

use super::submitter::Submitter;
use crate::cluster::Cluster;
use crate::error::{JobError, Result};
use crate::store::record::State;
use crate::store::submission::Submission;

#[derive(Default)]
pub struct Targets {
    pub waiting: Vec<v1::WaitingRequest>,
    pub held: Vec<v1::Allocation>,
    /// The user's submissions, each with only its selected and active jobs. These need not be in
    /// the cluster.
    pub submitted: Vec<Submission>,
    /// An array with one of these names is meant as a whole, including the jobs that are not in the
    /// cluster.
    pub whole: BTreeSet<String>,
    /// The arrays of which the command may mean further jobs than those in the cluster.
    pub open_ended: BTreeSet<String>,
    /// The user's active jobs that were named, and whose cluster this command does not reach.
    pub elsewhere: Vec<Submission>,
}

impl Targets {
    /// Finds instances, jobs and arrays. It is an error if a name stands for nothing.
    pub async fn named(
        client: &Client,
        submitter: &Submitter,
        names: &[String],
    ) -> Result<Targets> {
        let mut targets = Targets::default();
        for name in names {
            targets.add_named(client, submitter, name).await?;
        }
        targets.open_ended.clone_from(&targets.whole);

        if let Some(store) = &submitter.store {
            let active = store.active_named(&(&targets.whole | &targets.names_in_cluster()))?;
            targets.add_submitted(client, active).await?;
        }
        Ok(targets)
    }

    /// Finds everything in a selection that the user can change.
    pub async fn selected(
        client: &Client,
        submitter: &Submitter,
        selection: &Selection,
    ) -> Result<Targets> {
        let waiting = selection.waiting(client).await?;
        let held = selection.changeable(client).await?;

        // The prefix `bob/sweep-1` does not select the whole array, but includes `bob/sweep-1000`.
        let whole = selection.whole_arrays(&waiting, &held);
        let open_ended =
            Selection { prefix: None, ..selection.clone() }.whole_arrays(&waiting, &held);
        let mut targets = Targets { waiting, held, whole, open_ended, ..Targets::default() };

        if let Some(store) = &submitter.store {
            let names = targets.names_in_cluster();
            let has_caller = selection.has_caller(client).await?;
            let active = store.active(|name, claim| {
                names.contains(name) || has_caller && selection.matches(name, claim)
            })?;
            targets.add_submitted(client, active).await?;
        }
        Ok(targets)
    }

    async fn add_named(&mut self, client: &Client, submitter: &Submitter, name: &str) -> Result {
        let found = submitter.find_to_change(client, name).await?;
        if found.is_empty() {
            let Some(mut jobs) = submitter.find_jobs(name) else {
                submitter.check_format(name)?;
                return Err(names::explain_absence(client, &submitter.user, name).await.into());
            };
            jobs.jobs.retain(|_, job| job.state().is_active());
            if !jobs.is_active() {
                (submitter.user.note)(&format!("{} has ended", found.name));
            } else if !jobs.spec.belongs_to(&Cluster::of(client).await?) {
                self.elsewhere.push(jobs);
            }
        }

        self.waiting.extend(found.waiting);
        self.held.extend(found.held);
        self.whole.insert(found.name);
        Ok(())
    }

    /// Adds those of the submissions that belong to the cluster of this command.
    async fn add_submitted(&mut self, client: &Client, mut active: Vec<Submission>) -> Result {
        if active.is_empty() {
            return Ok(());
        }

        let cluster = Cluster::of(client).await?;
        active.retain(|submission| submission.spec.belongs_to(&cluster));
        self.submitted = active;
        Ok(())
    }

    /// The name and the holder of each request and allocation that belongs to a submitted job.
    pub(crate) fn jobs_in_cluster(&self) -> impl Iterator<Item = (&str, &v1::SubmittedJob)> {
        let waiting =
            self.waiting.iter().filter_map(|request| Some((request.name(), request.job()?)));
        waiting.chain(self.held.iter().filter_map(|held| Some((held.name.as_str(), held.job()?))))
    }

    pub fn names_in_cluster(&self) -> BTreeSet<String> {
        let waiting = self.waiting.iter().flat_map(|request| &request.names);
        waiting.chain(self.held.iter().map(|held| &held.name)).cloned().collect()
    }

    /// The names of the jobs that have neither a request nor an allocation.
    pub fn unqueued(&self) -> Vec<String> {
        let known = self.names_in_cluster();
        let jobs = self.submitted.iter().flat_map(|submission| {
            submission.names_in(State::Waiting).chain(submission.names_in(State::Running))
        });
        jobs.filter(|name| !known.contains(name)).collect()
    }
}

impl Submission {
    /// The error of a command that would change the jobs through another cluster.
    pub fn wrong_cluster(&self) -> JobError {
        JobError::Conflict(format!(
            "{} was submitted to {}, and this command uses another one; check --endpoints and \
             PORTWARDEN_ENDPOINTS, or `stop` and submit it again if its cluster is gone",
            self.spec.claim().name,
            self.spec.describe_cluster()
        ))
    }
}

/// Returns the allocations of a request that has left the queue.
pub(crate) async fn allocations_of(
    client: &Client,
    request: &v1::WaitingRequest,
) -> Result<Vec<v1::Allocation>, ClientError> {
    let mut found = Vec::new();
    for name in &request.names {
        match client.get(name, None).await {
            Err(error) if error.code() == Some(Code::NotFound) => {}
            response => found.extend(response?.allocation),
        }
    }
    // Another request may have taken these names since. The uid identifies the first allocation of
    // this request, and the other allocations of its gang have the same token.
    let token =
        found.first().filter(|first| first.uid == request.uid).map(|first| first.first_token);
    found.retain(|held| Some(held.first_token) == token);
    Ok(found)
}
