//! Keeps the waiting jobs of one submission in the queue of the cluster.
//!
//! The requests wait on one lease. To change their placement, the line revokes that lease and sends them again, so they
//! stay in order. The uid of a request has the submission, the lease and the version of the job's record. So a retry is
//! idempotent, and a later scheduler recognises the requests and the grants of an earlier one.

use std::collections::BTreeMap;
use std::time::Duration;

use itertools::Itertools as _;
use portwarden_client::{Client, ClientError, Holding, Keeper, LeaseStatus, Reason};
use portwarden_proto::v1;
use portwarden_proto::v1::await_response::State::Ended;
use portwarden_proto::v1::claim::Placement;
use tokio::time::Instant;

use crate::error::Result;
use crate::record::{Record, State};
use crate::status::Queue;
use crate::submission::Submission;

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
    /// The requests whose grant or end has not been seen yet, by the index of the job.
    pub queued: BTreeMap<u32, Queued>,
    /// The earliest time of the next request.
    pub paused_until: Option<Instant>,
    /// The submissions of `--after`, once they were read.
    pub dependencies: Vec<Submission>,
    lease: Option<Holding>,
}

pub(crate) struct Queued {
    id: v1::ClaimId,
    sent_at: Instant,
    /// The request was not granted before this time.
    waited_at: Instant,
}

impl Line {
    pub fn new(submission: Submission) -> Line {
        Line { submission, ..Line::default() }
    }

    /// Reads the records, and forgets the requests that a retry has replaced.
    pub fn refresh(&mut self) -> Result {
        self.submission.refresh()?;
        self.queued.retain(|index, it| self.submission.jobs[index].is_current(&it.id.uid));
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
        (self.lease, self.queued) = (None, BTreeMap::new());
        Ok(())
    }

    /// Whether all dependencies have succeeded. If one has ended in another way, the waiting jobs fail.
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

    /// Sends the request of a job. Returns the text of a refusal, after which the line is paused.
    pub async fn enqueue(
        &mut self,
        client: &Client,
        keeper: &Keeper,
        index: u32,
    ) -> Result<Option<String>> {
        let wait_lease = match &self.lease {
            Some(lease) => lease.id(),
            None => self.lease.insert(keeper.grant(LEASE_TTL).await?).id(),
        };
        let mut request = v1::AllocateRequest { wait_lease, ..self.submission.spec.request(index) };
        (request.priority, request.time_ms) = self.terms(index);
        let claim = &mut request.claims[0];
        let version = self.submission.jobs[&index].version;
        claim.uid = format!("{}{wait_lease}:{version}", self.submission.uid_prefix());
        claim.known_revision = client.known_revision().await?;
        claim.placement.clone_from(&self.placement);
        let queued =
            Queued { id: (&*claim).into(), sent_at: Instant::now(), waited_at: Instant::now() };
        match client.submit(request).await {
            Ok(_) => drop(self.queued.insert(index, queued)),
            // The grant has expired. The next version of the record has another uid.
            Err(error) if error.reason() == Some(Reason::UidExpired) => {
                self.submission.set(index, State::Waiting, "")?;
            }
            Err(error @ ClientError::Refused(_)) => {
                self.paused_until = Some(Instant::now() + REFUSAL_DELAY);
                return Ok(Some(error.to_string()));
            }
            Err(error) => return Err(error.into()),
        }
        Ok(None)
    }

    /// Compares the jobs with a listing of the queue, to find the effects of `stop`, `update` and `--wait`. It also removes
    /// the requests of an earlier scheduler.
    pub async fn audit(&mut self, client: &Client, queue: &Queue) -> Result {
        let mut leases = Vec::new();
        for index in self.submission.in_state(State::Waiting) {
            let name = self.submission.spec.name_of(index);
            match queue.get(&name).filter(|it| self.submission.owns(&it.uid)) {
                Some(request) => {
                    leases.push(request.lease);
                    self.observe(index, request)?;
                }
                None => self.explain_absence(client, index).await?,
            }
        }
        let own = self.lease.as_ref().map(Holding::id);
        for lease in leases.into_iter().unique().filter(|lease| Some(*lease) != own) {
            client.lease_revoke(lease).await?;
        }
        Ok(())
    }

    fn observe(&mut self, index: u32, request: &v1::WaitingRequest) -> Result {
        let (record, terms) = (&self.submission.jobs[&index], (request.priority, request.time_ms));
        let waited = self.queued.get_mut(&index).map(|queued| {
            queued.waited_at = Instant::now();
            queued.sent_at.elapsed()
        });
        let next =
            if waited.zip(self.submission.spec.wait).is_some_and(|(waited, max)| waited > max) {
                let failed = record.next(State::Failed, "not granted within --wait");
                Record { exit_code: Some(NOT_GRANTED), ..failed }
            } else if terms != self.terms(index) {
                Record { terms: Some(terms), ..record.next(State::Waiting, "") }
            } else {
                return Ok(());
            };
        self.submission.advance(index, next)?;
        Ok(())
    }

    /// Handles a request that has left the queue. It was stopped if neither its lease nor an unused grant can have expired.
    async fn explain_absence(&mut self, client: &Client, index: u32) -> Result {
        let Some((queued, lease)) = self.queued.get(&index).zip(self.lease.as_ref()) else {
            return Ok(());
        };
        let found = client.await_request(std::slice::from_ref(&queued.id), Duration::ZERO).await?;
        let confirm_within = Duration::from_millis(self.submission.spec.claim.confirm_within_ms);
        if found.state() == Ended && queued.waited_at.elapsed() < confirm_within / 2 {
            match client.lease_get(lease.id(), None).await {
                Err(ClientError::Refused(_)) => return self.withdraw(client).await,
                exists => exists?,
            };
            self.submission.set(index, State::Stopped, "it was removed from the queue")?;
        }
        if found.waiting.is_none() && found.allocations.is_empty() {
            self.queued.remove(&index);
        }
        Ok(())
    }

    fn terms(&self, index: u32) -> (i32, u64) {
        let Submission { spec, jobs, .. } = &self.submission;
        jobs[&index].terms.unwrap_or((spec.priority, spec.time_ms))
    }
}
