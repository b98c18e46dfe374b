//! Keeps the next waiting jobs of one submission in the queue of the cluster.
//!
//! The requests wait on one lease. To change their placement, the line revokes that lease and sends
//! them again, so they stay in order. The holder of a claim names the submission, so a later
//! scheduler recognises the requests and the grants of an earlier one.
//!
//! The line never asks why a request or a grant has disappeared. It sends the request again, and
//! the cluster refuses it if the job was stopped.

use std::collections::BTreeMap;
use std::time::Duration;

use itertools::Itertools as _;
use portwarden_client::{Client, ClientError, Holding, Keeper, LeaseStatus, Reason};
use portwarden_proto::v1;
use portwarden_proto::v1::claim::Placement;
use tokio::time::Instant;

use crate::avoidance::FailingPlace;
use crate::change::{RecentChanges, Terms, Update};
use crate::error::Result;
use crate::record::{Record, State};
use crate::status::{Held, Queue};
use crate::submission::Submission;
use crate::window::{Group, Shape};

/// The requests of a dead scheduler leave the queue after this time, or after a shorter
/// `--lease-ttl`.
const LEASE_TTL: Duration = Duration::from_secs(30);
/// The delay after a refusal, for example because of the quota's limit on waiting requests.
const REFUSAL_DELAY: Duration = Duration::from_secs(5);
/// The exit code of `run` at the end of `--wait`.
const NOT_GRANTED: u8 = 5;

#[derive(Default)]
pub(crate) struct Line {
    pub submission: Submission,
    /// The placement of the requests. `None`: no job can run now.
    pub placement: Option<Placement>,
    /// The places that the requests exclude.
    pub exclude: Vec<v1::Exclusion>,
    /// The requests whose grant or end has not been seen yet, by the index of the job.
    pub queued: BTreeMap<u32, Queued>,
    /// The earliest time of the next request.
    paused_until: Option<Instant>,
    /// The submissions of `--after`, once they were read.
    pub dependencies: Vec<Submission>,
    /// The jobs that need a request, as of the last round, in ascending order.
    pub unsent: Vec<u32>,
    /// The start of `--wait` for each job that has or needs a request.
    waiting_since: BTreeMap<u32, Instant>,
    recent_changes: RecentChanges,
    lease: Option<Holding>,
    /// The uid of a request whose outcome is unknown. Its retry has the same one.
    unanswered_uid: Option<String>,
}

pub(crate) struct Queued {
    id: v1::ClaimId,
    holder: Option<v1::SubmittedJob>,
    /// The terms in the job's record, when it last agreed with the request.
    recorded: Terms,
    /// The terms of the request at that time. The cluster may have added the time limit of the
    /// quota.
    listed: Terms,
}

impl Line {
    pub fn new(submission: Submission) -> Line {
        Line { submission, ..Line::default() }
    }

    /// Reads the records, and forgets the requests that a retry has replaced.
    pub fn refresh(&mut self) -> Result {
        self.submission.refresh()?;
        self.queued
            .retain(|index, queued| self.submission.jobs[index].is_current(queued.holder.as_ref()));
        Ok(self.submission.reap(&self.submission.spec.local.clone())?)
    }

    pub fn has_lost_lease(&self) -> bool {
        self.lease.as_ref().is_some_and(|lease| lease.status() == LeaseStatus::Gone)
    }

    /// Takes all requests out of the queue. Their grants stay.
    pub async fn withdraw(&mut self, client: &Client) -> Result {
        if let Some(lease) = &self.lease {
            client.lease_revoke(lease.id()).await?;
        }
        self.lease = None;
        self.queued.clear();
        Ok(())
    }

    /// Gives up all requests and uncollected grants. This needs no disk.
    pub async fn retreat(&mut self, client: &Client, held: &Held) -> Result {
        self.withdraw(client).await?;
        for held in
            held.values().filter(|held| held.uncollected && self.submission.owns(held.job()))
        {
            client.cancel(&[held.into()]).await?;
        }
        Ok(())
    }

    /// Whether all dependencies have succeeded. If one has ended in another way, the waiting jobs
    /// fail.
    pub fn is_ready(&mut self) -> Result<bool> {
        let Line { submission, dependencies, .. } = self;
        for unread in &submission.spec.after[dependencies.len()..] {
            dependencies.push(Submission::open(&submission.dir.with_file_name(&unread.id))?);
        }
        for (earlier, named) in dependencies.iter_mut().zip(submission.spec.after.clone()) {
            earlier.refresh_jobs(&earlier.spec.select(&named.name))?;
            if earlier.is_active() {
                return Ok(false);
            }
            if earlier.jobs.values().any(|job| job.state != State::Succeeded) {
                let why = format!("not started, because {} has not succeeded", named.name);
                for index in submission.in_state(State::Waiting) {
                    submission.set(index, State::Failed, &why)?;
                }
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Finds the jobs that need a request. A job whose name is still allocated follows later.
    pub fn find_unsent(&mut self, held: &Held, granted: usize) -> Result {
        let spec = &self.submission.spec;
        let throttle = spec.throttle().unwrap_or(usize::MAX);
        let namesake = |index: &u32| spec.names_of(*index).iter().find_map(|name| held.get(name));
        let waiting = self.submission.in_state(State::Waiting).into_iter();
        self.unsent = waiting
            .clone()
            .filter(|index| !self.queued.contains_key(index) && namesake(index).is_none())
            .collect();
        self.unsent.truncate(throttle.saturating_sub(granted + self.queued.len()));
        // A `run` or a hold of the user may keep the name for ever, so `--wait` applies.
        let is_blocked =
            |index: &u32| namesake(index).is_some_and(|held| !self.submission.owns(held.job()));
        let blocked = waiting.filter(is_blocked).collect_vec();

        let now = Instant::now();
        let waiting = self.unsent.iter().chain(self.queued.keys()).chain(&blocked);
        self.waiting_since =
            waiting.map(|index| (*index, *self.waiting_since.get(index).unwrap_or(&now))).collect();
        self.fail_overdue(&blocked)
    }

    /// Forgets the unsent jobs, because none can be sent.
    pub fn clear_unsent(&mut self) {
        self.unsent.clear();
        self.waiting_since.clear();
    }

    /// Divides the waiting jobs by their shape.
    pub fn groups(&self, held: &Held) -> Vec<Group> {
        let Some(placement) = &self.placement else { return Vec::new() };
        let submission = &self.submission;
        let is_paused = self.paused_until.is_some_and(|until| Instant::now() < until);
        let mut groups = BTreeMap::<Terms, Group>::new();
        for index in submission.in_state(State::Waiting) {
            let queued = self.queued.get(&index);
            let terms = queued.map_or(submission.terms(index), |queued| queued.recorded);
            let group = groups.entry(terms).or_default();
            if queued.is_some() {
                group.queued += 1;
            } else if held
                .get(&submission.spec.name_of(index))
                .is_some_and(|held| held.phase() == v1::Phase::Reserved)
            {
                group.starting += 1;
            } else if !is_paused && self.unsent.binary_search(&index).is_ok() {
                group.unsent.push(index);
            }
        }
        let v1::Claim { ports, gpus, cpus, memory_bytes, .. } = submission.spec.claim();
        let preemptible = submission.spec.job.grant.preemptible;
        for (&(priority, time_ms), group) in &mut groups {
            let resources = format!(
                "{placement:?} {:?} {ports:?} {gpus:?} {cpus} {memory_bytes}",
                self.exclude
            );
            group.shape =
                Shape { preemptible, priority, time_ms, resources, nodes: submission.spec.nodes() };
        }
        groups.into_values().rev().collect()
    }

    /// Whether the cluster would decide on a job at once: it fits, or it was stopped.
    pub async fn fits_now(&self, client: &Client, index: u32) -> Result<bool> {
        match client.submit(v1::AllocateRequest { dry_run: true, ..self.request(index) }).await {
            Ok(_) => Ok(true),
            Err(error @ ClientError::Refused(_)) => Ok(error.reason() == Some(Reason::JobStopped)),
            Err(error) => Err(error.into()),
        }
    }

    /// Fails those of the jobs whose `--wait` is over. The caller must have seen that their shape
    /// is not granted now.
    pub fn fail_overdue(&mut self, indexes: &[u32]) -> Result {
        for &index in indexes {
            let record = &self.submission.jobs[&index];
            if record.state == State::Waiting && self.is_overdue(index) {
                let why = format!("not granted within --wait; {}", record.reason);
                let failed = record.next(State::Failed, why.trim_end_matches("; "));
                self.submission
                    .advance(index, Record { exit_code: Some(NOT_GRANTED), ..failed })?;
                self.waiting_since.remove(&index);
            }
        }
        Ok(())
    }

    fn is_overdue(&self, index: u32) -> bool {
        match (self.waiting_since.get(&index), self.submission.spec.job.grant.wait) {
            (Some(since), Some(wait)) => since.elapsed() > wait,
            _ => false,
        }
    }

    fn request(&self, index: u32) -> v1::AllocateRequest {
        let mut claim = self.submission.spec.claim_of(index);
        claim.placement.clone_from(&self.placement);
        claim.exclude.clone_from(&self.exclude);
        claim.holder = Some(self.submission.holder(index).into());
        let mut request = self.submission.spec.job.grant.request(claim);
        (request.priority, request.time_ms) = self.submission.terms(index);
        request
    }

    /// Sends the request of a job. Returns the text of a refusal, after which the line is paused.
    pub async fn enqueue(
        &mut self,
        client: &Client,
        keeper: &Keeper,
        index: u32,
    ) -> Result<Option<String>> {
        let ttl = LEASE_TTL.min(self.submission.spec.job.grant.lease_ttl);
        let wait_lease = match &self.lease {
            Some(lease) => lease.id(),
            None => self.lease.insert(keeper.grant(ttl).await?).id(),
        };
        let mut request = v1::AllocateRequest { wait_lease, ..self.request(index) };
        let known_revision = client.known_revision().await?;
        let uid = self.unanswered_uid.get_or_insert_with(|| client.new_uid());
        for claim in &mut request.claims {
            (claim.known_revision, claim.uid) = (known_revision, uid.clone());
        }
        let response = client.submit(request).await;
        if matches!(response, Ok(_) | Err(ClientError::Refused(_))) {
            self.unanswered_uid = None;
        }
        match response {
            Ok(response) => {
                // The next round finds a request that was granted at once.
                if let Some(request) = response.waiting {
                    self.track(index, &request);
                }
                self.unsent.retain(|unsent| *unsent != index);
            }
            // An earlier attempt has arrived, and has ended since. The next one has another uid.
            Err(error) if error.reason() == Some(Reason::UidExpired) => {}
            Err(ref error @ ClientError::Refused(ref why))
                if error.reason() == Some(Reason::JobStopped) =>
            {
                let name = why.details.error_info().and_then(|info| info.metadata.get("name"));
                self.record_stop(index, name.map_or("", String::as_str))?;
            }
            Err(error @ ClientError::Refused(_)) => {
                self.paused_until = Some(Instant::now() + REFUSAL_DELAY);
                // Thousands of refused submissions would otherwise use all leases of the account.
                if self.queued.is_empty() {
                    self.withdraw(client).await?;
                }
                return Ok(Some(error.to_string()));
            }
            Err(error) => return Err(error.into()),
        }
        Ok(None)
    }

    /// Takes a job out of the queue, and has an avoided place granted to it, if that is free. A
    /// probe never waits for its place, and a job that can start elsewhere is no probe. Returns
    /// whether a job has left the queue.
    pub async fn probe(&mut self, client: &Client, place: &FailingPlace) -> Result<bool> {
        // A probe may well fail, so it is never a job that continues earlier work.
        let jobs = &self.submission.jobs;
        let fresh = self.queued.iter().filter(|(index, _)| !jobs[index].has_started_since_retry());
        let Some((&index, queued)) = fresh.min_by_key(|(index, _)| jobs[index].starts) else {
            return Ok(false);
        };
        let mut request = self.request(index);
        place.pin(&mut request.claims[0]);
        let mut trial = v1::AllocateRequest { dry_run: true, ..request.clone() };
        trial.claims[0].name = client.new_uid();
        match client.submit(trial).await {
            Err(ClientError::Refused(_)) => return Ok(false),
            tried => tried?,
        };
        client.cancel(std::slice::from_ref(&queued.id)).await?;
        self.queued.remove(&index);
        // The next round finds the grant, or else sends an ordinary request again.
        match client.submit(request).await {
            Ok(_) | Err(ClientError::Refused(_)) => Ok(true),
            Err(error) => Err(error.into()),
        }
    }

    /// Compares the jobs with a listing of the queue, to find the effects of `stop`, `update` and
    /// `--wait`. It also removes the requests of an earlier scheduler.
    pub async fn audit(&mut self, client: &Client, queue: &Queue) -> Result {
        let queued = self.queued.len();
        let mut leases = Vec::new();
        let mut changes = BTreeMap::new();
        let mut overdue = Vec::new();
        for index in self.submission.in_state(State::Waiting) {
            let name = self.submission.spec.name_of(index);
            let Some(request) =
                queue.get(&name).filter(|request| self.submission.owns(request.job()))
            else {
                self.forget_if_ended(client, index).await?;
                continue;
            };
            leases.push(request.lease);
            if self.is_overdue(index) {
                overdue.push(index);
            }
            if let Some(update) = self.observe(client, index, request).await? {
                changes.insert(index, update);
            }
        }
        if !overdue.is_empty() {
            // The held-back jobs have waited behind these.
            overdue.extend(&self.unsent);
            self.fail_overdue(&overdue)?;
        }
        if let Some((update, last)) = self.recent_changes.add(changes, queued)
            && !self.unsent.is_empty()
        {
            let mut behind = self.submission.in_state(State::Waiting);
            behind.retain(|index| *index > last);
            self.submission.update(client, &behind, update).await?;
        }
        let own = self.lease.as_ref().map(Holding::id);
        for lease in leases.into_iter().unique().filter(|lease| Some(*lease) != own) {
            client.lease_revoke(lease).await?;
        }
        Ok(())
    }

    fn track(&mut self, index: u32, request: &v1::WaitingRequest) {
        let queued = Queued {
            id: v1::ClaimId { name: request.name().into(), uid: request.uid.clone() },
            holder: request.job().cloned(),
            recorded: self.submission.terms(index),
            listed: (request.priority, request.time_ms),
        };
        self.queued.insert(index, queued);
    }

    /// Records a stop that the cluster has reported for a job. `name` is that of the job, or that
    /// of its array.
    fn record_stop(&mut self, refused: u32, name: &str) -> Result {
        let submission = &mut self.submission;
        let generation = submission.jobs[&refused].generation;
        for index in submission.spec.select(name) {
            let record = &submission.jobs[&index];
            if record.state == State::Waiting && record.generation == generation {
                submission.set(
                    index,
                    State::Stopped,
                    &format!("{name} was stopped in the cluster, for example by an operator"),
                )?;
            }
        }
        Ok(())
    }

    /// Copies new terms from a request to the record of its job, or in the other direction.
    async fn observe(
        &mut self,
        client: &Client,
        index: u32,
        request: &v1::WaitingRequest,
    ) -> Result<Option<Update>> {
        let recorded = self.submission.terms(index);
        let listed = (request.priority, request.time_ms);
        let Some(queued) = self.queued.get_mut(&index) else {
            // An earlier scheduler has sent the request, or its response was lost.
            if listed != recorded {
                self.submission.set_terms(index, listed)?;
            }
            if self.lease.as_ref().is_some_and(|lease| lease.id() == request.lease) {
                self.track(index, request);
            }
            return Ok(None);
        };
        if listed != queued.listed {
            let update = Update::between(queued.listed, listed);
            let terms = update.apply(recorded);
            if terms == recorded || self.submission.set_terms(index, terms)? {
                queued.recorded = update.apply(queued.recorded);
                queued.listed = listed;
            }
            return Ok((terms != recorded).then_some(update));
        }
        if recorded != queued.recorded {
            // The job has joined the queue after the user's `update` had listed it.
            let update = Update::between(queued.recorded, recorded);
            let time = update.time_ms.map(Duration::from_millis);
            match client.update(request.name(), request.ticket, time, update.priority).await {
                Ok(_) => {
                    queued.recorded = recorded;
                    queued.listed = update.apply(listed);
                }
                Err(ClientError::Refused(_)) => {
                    self.submission.set_terms(index, queued.recorded)?;
                }
                Err(error) => return Err(error.into()),
            }
        }
        Ok(None)
    }

    /// Forgets a request that a listing of the queue lacks, unless it was granted.
    async fn forget_if_ended(&mut self, client: &Client, index: u32) -> Result {
        let Some(queued) = self.queued.get(&index) else { return Ok(()) };
        let found = client.await_request(std::slice::from_ref(&queued.id), Duration::ZERO).await?;
        if found.waiting.is_none() && found.allocations.is_empty() {
            self.queued.remove(&index);
        }
        Ok(())
    }
}
