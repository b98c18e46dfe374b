//! Changes the priority or the time limit of jobs, requests and allocations.
//!
//! The user's own update writes the records, so it reaches each job. An operator reaches only the
//! jobs that are in the cluster, and the scheduler infers nothing for the others. So the result
//! names each array that may have further jobs (decision 48).

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use itertools::Itertools as _;
use portwarden_client::{Client, ClientError};
use portwarden_proto::{Precondition, v1};
use serde::Serialize;

use super::targets::{Targets, allocations_of};
use crate::error::{JobError, Result};
use crate::spec::queue_settings::Update;
use crate::store::record::State;

/// The result of an update. If some changes fail, the others still take effect.
pub struct UpdateReport {
    pub updated: Vec<v1::UpdateAllocationResponse>,
    /// The updated jobs that have neither a request nor an allocation.
    pub jobs: Vec<String>,
    /// The user's started jobs whose allocation was not found.
    pub unchanged: Vec<String>,
    pub unreached: Vec<Unreached>,
    pub errors: Vec<JobError>,
}

/// The jobs of an array that are only in their owner's files. The cluster has no list of them.
#[derive(Serialize)]
pub struct Unreached {
    array: String,
    /// The indexes of the jobs that the update has found in the cluster.
    except: BTreeSet<u32>,
}

impl fmt::Display for Unreached {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let indexes = self.except.iter().copied().collect_vec();
        let describe = |contiguous: &[u32]| match contiguous {
            [first, .., last] => format!("{first}-{last}"),
            single => single.iter().join(""),
        };
        let reached = indexes.chunk_by(|index, next| index + 1 == *next).map(describe).join(",");

        let array = &self.array;
        let account = array.split('/').next().unwrap_or_default();
        write!(
            f,
            "the update has reached only the jobs {reached} of {array}; any that wait outside the \
             queue are unchanged, because they are only in their owner's files; to change them, \
             repeat this command with `sudo -iu {account}`"
        )
    }
}

impl Targets {
    /// Updates the targets. Nothing changes if one of them belongs to another cluster.
    pub async fn update(mut self, client: &Client, update: Update) -> Result<UpdateReport> {
        if let Some(submission) = self.elsewhere.first() {
            return Err(submission.wrong_cluster());
        }

        // The records change first, so that no further job joins the queue with the old values.
        let (recorded, mut errors) = update_records(client, &mut self, update).await;
        let (jobs, unchanged) =
            self.unqueued().into_iter().partition(|name| recorded.contains(name));

        let time = update.time_ms.map(Duration::from_millis);
        let mut results = Vec::new();
        for request in &self.waiting {
            results.extend(update_request(client, request, time, update.priority).await);
        }
        for held in &self.held {
            results.push(client.update(&held.name, held.token, time, update.priority).await);
        }

        let (updated, refusals): (Vec<_>, Vec<_>) = results.into_iter().partition_result();
        errors.extend(refusals.into_iter().map(JobError::from));
        Ok(UpdateReport { updated, jobs, unchanged, unreached: self.unreached(), errors })
    }

    fn unreached(&self) -> Vec<Unreached> {
        let mut arrays = BTreeMap::<String, BTreeSet<u32>>::new();
        for (name, job) in self.jobs_in_cluster() {
            let has_files = self.submitted.iter().any(|submission| submission.owns(Some(job)));
            if self.open_ended.contains(&job.array) && !has_files {
                let index = name.rsplit('-').next().and_then(|index| index.parse::<u32>().ok());
                arrays.entry(job.array.clone()).or_default().extend(index);
            }
        }
        arrays.into_iter().map(|(array, except)| Unreached { array, except }).collect()
    }
}

/// Updates the records of the user's jobs that have no grant yet. Returns their names, and the
/// errors.
async fn update_records(
    client: &Client,
    targets: &mut Targets,
    update: Update,
) -> (BTreeSet<String>, Vec<JobError>) {
    let granted: BTreeSet<_> = targets.held.iter().map(|held| &held.name).collect();

    let mut names = BTreeSet::new();
    let mut errors = Vec::new();
    for submission in &mut targets.submitted {
        let mut waiting = submission.in_state(State::Waiting);
        waiting.retain(|index| !granted.contains(&submission.spec.name_of(*index)));
        match submission.update(client, &waiting, update).await {
            Ok(updated) => {
                names.extend(updated.iter().map(|index| submission.spec.name_of(*index)))
            }
            Err(error) => errors.push(error),
        }
    }
    (names, errors)
}

/// Updates a waiting request, or its allocations if it was granted in the meantime.
async fn update_request(
    client: &Client,
    request: &v1::WaitingRequest,
    time: Option<Duration>,
    priority: Option<i32>,
) -> Vec<Result<v1::UpdateAllocationResponse, ClientError>> {
    let first = client.update(request.name(), request.ticket, time, priority).await;
    if matches!(&first, Err(ClientError::Refused(why)) if why.is_for(Precondition::Token))
        && let Ok(granted) = allocations_of(client, request).await
        && !granted.is_empty()
    {
        let updates =
            granted.iter().map(|held| client.update(&held.name, held.token, time, priority));
        return futures::future::join_all(updates).await;
    }
    vec![first]
}
