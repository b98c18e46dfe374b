//! `portwarden dev --sample`: plays the users and the agents of an invented fleet.
//!
//! The cluster is real, and so are its queue and its history. To give it a past, the sample first
//! plays one day in a few seconds, while the leader backdates its log entries. It then continues in
//! real time.
//!
//! Each round lists the table and makes the changes that are due. So the next round repeats a
//! request that has failed, and the sample reacts to the actions of the console.

mod fleet;
mod services;

use std::time::Duration;

use futures::future::join_all;
use itertools::Itertools as _;
use portwarden_client::{Client, Holding, Keeper};
use portwarden_identity::Role;
use portwarden_proto::methods::{self, Method};
use portwarden_proto::v1;
use portwarden_server::{backdate_entries, entry_time, wall_clock};
use prost::Message;
use tokio::time::sleep;
use tracing::{debug, warn};

use self::fleet::{CORDONED, JOBS, Job, LOST, WORKERS};
use self::services::SERVICES;
use crate::dev::Cluster;
use crate::settings::Settings;

const PAST: Duration = Duration::from_secs(24 * 3600);
/// The time between two rounds of the past. The sample repeats this list.
const PAST_STEPS_MINUTES: [u64; 5] = [35, 55, 25, 45, 40];
const ROUND_INTERVAL: Duration = Duration::from_secs(2);
const LEASE_TTL: Duration = Duration::from_secs(600);

/// Sets the time of the cluster to the beginning of the past, and fills in the timeout that the
/// sample needs. Call it before the nodes start.
pub fn prepare(settings: &mut Settings) {
    backdate_entries(PAST);
    settings.worker_lost_after.get_or_insert(5 * ROUND_INTERVAL);
}

pub struct Sample<'a> {
    cluster: &'a Cluster,
    client: Client,
    /// All requests wait on this lease.
    lease: Holding,
    /// The number of requests so far, for each of [`JOBS`].
    submitted: [u64; JOBS.len()],
}

impl<'a> Sample<'a> {
    /// Registers the fleet, and plays its past.
    pub async fn create(cluster: &'a Cluster, client: Client) -> anyhow::Result<Sample<'a>> {
        for (number, worker) in (1..).zip(&WORKERS) {
            client.worker_register(worker.name, worker.spec(number)).await?;
        }
        client.team_set("@serving", vec!["unix:erin".into()]).await?;
        for (owner, gpus) in [("", 20), ("unix:carol", 6), ("unix:dave", 2)] {
            client.quota_set(owner, v1::Quota { gpus: Some(gpus), ..Default::default() }).await?;
        }

        let lease = Keeper::start(client.clone()).grant(LEASE_TTL).await?;
        let mut sample = Sample { cluster, client, lease, submitted: [0; JOBS.len()] };
        let mut ago = PAST;
        let mut steps = PAST_STEPS_MINUTES.iter().cycle();
        while !ago.is_zero()
            && let Some(minutes) = steps.next()
        {
            sample.play_round().await?;
            ago = ago.saturating_sub(Duration::from_secs(60 * minutes));
            backdate_entries(ago);
        }

        sample.client.worker_set_phase(CORDONED, v1::WorkerPhase::Cordoned).await?;
        Ok(sample)
    }

    /// Continues in real time, without an end.
    pub async fn play(mut self) {
        for round in 0..=u64::MAX {
            let (cluster, lease) = (self.cluster, self.lease.id());
            let calls = SERVICES.iter().map(|service| service.play(cluster, lease, round));
            for error in join_all(calls).await.into_iter().filter_map(Result::err) {
                debug!("a scheduler of the sample has failed: {error:#}");
            }

            if let Err(error) = self.play_round().await {
                warn!("the sample has skipped a round: {error:#}");
            }
            sleep(ROUND_INTERVAL).await;
        }
    }

    async fn play_round(&mut self) -> anyhow::Result<()> {
        let listing = self.client.list(v1::ListRequest::default()).await?;
        let is_lost = listing.items.iter().any(|held| held.worker == LOST);
        let agents = WORKERS.iter().filter(|worker| worker.name != LOST || !is_lost);
        let reports =
            agents.map(|worker| worker.report(&listing.items, listing.revision, wall_clock().0));
        join_all(reports.map(|report| self.send("agent", methods::WORKER_REPORT, report))).await;
        join_all(listing.items.iter().map(|held| self.end_if_due(held))).await;
        self.submit_missing().await?;
        let reserved = v1::ListRequest { phase: v1::Phase::Reserved.into(), ..Default::default() };
        join_all(self.client.list(reserved).await?.items.iter().map(|held| self.confirm(held)))
            .await;
        Ok(())
    }

    /// Releases an allocation whose job is done, or was asked to stop.
    async fn end_if_due(&self, held: &v1::Allocation) {
        let Some(job) = Job::of(&held.name) else { return };
        let age = Duration::from_millis(entry_time().0.saturating_sub(held.granted_at_ms));
        if held.stop.is_none() && age < job.run_time(held.token) {
            return;
        }
        let has_failed = held.token.is_multiple_of(7);
        let request = v1::ReleaseRequest {
            name: held.name.clone(),
            authority: Some(v1::release_request::Authority::Token(held.token)),
            // The past is too fast for the agents to see the ports closed.
            closed: wall_clock().0.saturating_sub(entry_time().0) > 1000,
            exit_code: Some(if held.stop.is_some() { 143 } else { has_failed.into() }),
            ..Default::default()
        };
        self.send(job.user, methods::RELEASE, request).await;
    }

    async fn submit_missing(&mut self) -> anyhow::Result<()> {
        let waiting = self.client.queue(v1::ListQueueRequest::default()).await?.items;
        let held = self.client.list(v1::ListRequest::default()).await?.items;
        let waiting = waiting.into_iter().flat_map(|request| request.names);
        let names = waiting.chain(held.into_iter().map(|held| held.name)).unique();
        let copies = names.filter_map(|name| Some(Job::of(&name)?.app)).counts();

        let mut requests = Vec::new();
        for (job, submitted) in JOBS.iter().zip(&mut self.submitted) {
            for _ in copies.get(job.app).copied().unwrap_or(0)..job.copies {
                *submitted += 1;
                let request = v1::AllocateRequest {
                    claims: vec![job.claim(*submitted, self.client.new_uid())],
                    wait_lease: self.lease.id(),
                    preemptible: job.preemptible,
                    ..Default::default()
                };
                requests.push((job.user, request));
            }
        }

        join_all(
            requests.into_iter().map(|(user, request)| self.send(user, methods::ALLOCATE, request)),
        )
        .await;
        Ok(())
    }

    async fn confirm(&self, held: &v1::Allocation) {
        let Some(job) = Job::of(&held.name) else { return };
        let name = held.name.clone();
        let token = held.token;
        let request = v1::ConfirmRequest { name, token, ..Default::default() };
        self.send(job.user, methods::CONFIRM, request).await;
    }

    /// Sends a request as a Unix user. All users are operators, so that they can share the lease.
    async fn send<Req: Message, Res: Message + Default>(
        &self,
        user: &str,
        method: Method<Req, Res>,
        request: Req,
    ) {
        let sent = self.cluster.call_as((user, Role::Operator), method, request);
        if let Err(error) = sent.await {
            debug!(user, "a request of the sample has failed: {error:#}");
        }
    }
}
