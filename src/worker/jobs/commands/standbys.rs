//! Starts standby schedulers on other machines, before the submitting one fails (decision 47).

use std::time::Duration;

use futures::future::join_all;
use itertools::Itertools as _;
use portwarden_client::Client;
use portwarden_proto::v1;
use tokio::time::timeout;
use tracing::warn;

use crate::error::Result;
use crate::runner::order::{Action, Sender};
use crate::spec::Spec;
use crate::store::submission::Submission;

/// The second standby covers a reboot of the first one.
const STANDBYS: usize = 2;
/// A command tries only this many machines, because each one may hang.
const CANDIDATES_MAX: usize = 2 * STANDBYS;

pub(super) const NO_STANDBY: &str = "no other machine is known to take the jobs over if this one \
                                     fails; run `portwarden jobs` on another node, or raise \
                                     --timeout if logins are slow";

/// Starts standbys for the submissions that can use other machines than `here`. Each machine has
/// the time `limit` to respond. The jobs are stored already, so a failure is only a warning.
pub async fn start_standbys(client: &Client, all: &[Submission], here: &str, limit: Duration) {
    // One standby serves all submissions with its connection.
    let active = all.iter().filter(|submission| submission.is_active());
    let distinct = active.unique_by(|submission| {
        let spec = &submission.spec;
        (spec.connection.key(), spec.nodes(), spec.probed_workers().cloned().collect_vec())
    });
    for submission in distinct.collect_vec() {
        start_for(client, submission, here, limit).await;
    }
}

async fn start_for(client: &Client, submission: &Submission, here: &str, limit: Duration) {
    if submission.spec.probed_workers().all(|worker| worker == here) {
        return;
    }

    let candidates = match find_candidates(client, &submission.spec, here).await {
        Ok(candidates) => candidates,
        Err(error) => {
            warn!("cannot choose a machine for a standby: {error}");
            Vec::new()
        }
    };

    for workers in candidates.chunks(STANDBYS) {
        let starts = workers.iter().map(|worker| start_on(worker, submission, limit));
        if join_all(starts).await.contains(&true) {
            return;
        }
    }
    warn!("{NO_STANDBY}");
}

/// Returns whether the standby runs.
async fn start_on(worker: &v1::Worker, submission: &Submission, limit: Duration) -> bool {
    let mut sender = Sender::new(submission, worker);
    let why = match timeout(limit, sender.send(Action::StandBy)).await {
        Ok(Ok(())) => return true,
        Ok(Err(error)) => error.to_string(),
        Err(_) => format!("no response within {limit:?}"),
    };

    warn!("cannot start a standby on {}: {why}", worker.name);
    false
}

async fn find_candidates(client: &Client, spec: &Spec, here: &str) -> Result<Vec<v1::Worker>> {
    let members = client.member_endpoints().await?;
    let mut workers = client.worker_list(v1::ListWorkersRequest::default()).await?.items;
    workers.retain(|worker| worker.name != here);
    Ok(choose(spec, workers, &members))
}

/// Returns the workers to try, the best first. The order is stable, so that further submissions
/// reuse the same standbys.
///
/// A standby on a machine that has joined as a worker starts jobs only there, and no gang at all.
/// So nodes come first, and a gang uses only nodes, also those on which it cannot run.
fn choose(spec: &Spec, mut workers: Vec<v1::Worker>, members: &[v1::Member]) -> Vec<v1::Worker> {
    let has_node = |worker: &v1::Worker| members.iter().any(|member| member.name == worker.name);
    let is_probed = |worker: &v1::Worker| spec.probed_workers().any(|name| *name == worker.name);
    // In a cluster of `serve` and `agent`, no worker is named as a member, and none is confined.
    let needs_node = spec.nodes().is_some() && members.iter().any(|node| node.name == spec.origin);

    workers.retain(|worker| {
        let is_ruled_out = worker.phase() == v1::WorkerPhase::Lost
            || spec.local.contains(&worker.name)
            || spec.unusable.contains_key(&worker.name);
        let is_suitable = if needs_node { has_node(worker) } else { is_probed(worker) };
        is_suitable && !is_ruled_out
    });
    workers.sort_by_cached_key(|worker| {
        (!has_node(worker), !is_probed(worker), worker.phase() != v1::WorkerPhase::Ready)
    });
    workers.truncate(CANDIDATES_MAX);
    workers
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::spec::failover::DirectoryId;

    #[test]
    fn nodes_come_first_and_only_a_gang_uses_an_unprobed_one() {
        let mut spec =
            Spec { origin: "origin".into(), local: vec!["origin".into()], ..Spec::default() };
        let directory_id = DirectoryId::of(Path::new("/")).unwrap();
        for name in ["lost", "broken", "worker", "node"] {
            spec.failover.directory_ids.insert(name.into(), directory_id.clone());
        }
        spec.unusable.insert("broken".into(), "it lacks python".into());

        let members = ["lost", "origin", "broken", "head", "node"]
            .map(|name| v1::Member { name: name.into(), ..Default::default() });
        let mut workers = ["lost", "origin", "broken", "other", "worker", "head", "node"]
            .map(|name| v1::Worker { name: name.into(), ..Default::default() });
        workers[0].set_phase(v1::WorkerPhase::Lost);

        for (nodes, expected) in [(None, "node worker"), (Some(2), "node head")] {
            spec.job.grant.nodes = nodes;
            let chosen = choose(&spec, workers.to_vec(), &members);
            assert_eq!(chosen.iter().map(|worker| &worker.name).join(" "), expected);
        }
    }
}
