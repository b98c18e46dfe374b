//! Performs the steps of a round, and stores their results for the next one.
//!
//! A write of a record can lose a race, and then reads the winner's version. So each step checks
//! that its job is still in the state for which the step was planned.

use std::collections::BTreeSet;
use std::io;
use std::time::Duration;

use portwarden_client::error_keys as keys;
use portwarden_client::{ClientError, Reason};
use portwarden_probes::wall_clock_ms;
use portwarden_proto::v1;
use tokio::time::Instant;
use tracing::warn;

use super::avoidance::{Places, record_outage};
use super::backlog::{Backlog, Backlogs, Refusal, Role, WaitLease};
use super::election::Candidate;
use super::round::{Next, Round, Step, in_flight};
use super::state::{ROUND_INTERVAL, Scheduler, Sent, lease_ttl};
use super::window::Shape;
use crate::error::Result;
use crate::runner::order::Action;
use crate::spec::queue_settings::{QueueSettings, Update};
use crate::store::failures::FailingPlace;
use crate::store::record::State;
use crate::store::submission::Submission;

/// The exit code of `run` at the end of `--wait`.
const NOT_GRANTED: u8 = 5;

impl Scheduler {
    /// Performs the steps in their order. Once a step has failed or has had a result that the round
    /// could not foresee, the later ones of its submission are left to the next round.
    pub async fn perform(&mut self, backlogs: &mut Backlogs, round: Round) -> Result<Next> {
        let mut next = round.next;
        let mut outdated = BTreeSet::new();
        for (id, step) in round.steps {
            if outdated.contains(&id) {
                continue;
            }

            let backlog = backlogs.get_mut(&id).expect("the step is from this round");
            let was_suspended = backlog.suspension.is_some();
            match self.perform_step(backlog, step).await {
                Ok(Outcome::AsPlanned) => continue,
                Ok(Outcome::Outdated) => {}
                Err(error) => self.suspend(backlog, error)?,
            }

            if !was_suspended {
                outdated.insert(id);
                next = next.max(Next::ObserveAgain);
            }
            // The leases are renewed on this thread.
            tokio::task::yield_now().await;
        }
        Ok(next)
    }

    async fn perform_step(&mut self, backlog: &mut Backlog, step: Step) -> Result<Outcome> {
        let submission = &mut backlog.submission;
        match step {
            Step::Campaign(own) => return self.set_incumbent(backlog, Some(own)),
            Step::Resign => return self.set_incumbent(backlog, None),

            Step::Request(index, places) => return self.request(backlog, index, places).await,
            Step::RequestIfItFits(index, shape) => {
                return self.request_if_it_fits(backlog, index, *shape).await;
            }
            Step::Withdraw => self.withdraw(backlog).await?,
            Step::RevokeLease(id) => match self.client.lease_revoke(id).await {
                // A confined scheduler has to wait until the lease expires.
                Err(error) if error.is_denied() => {}
                revoked => revoked.map(drop)?,
            },
            Step::LookUp(index) => self.look_up(backlog, index).await?,
            Step::Adopt(index, request) => adopt(backlog, index, &request)?,
            Step::UpdateRecord(index, listed) => update_record(backlog, index, listed)?,
            Step::UpdateRequest { index, ticket } => {
                self.update_request(backlog, index, ticket).await?;
            }

            Step::Order(worker, action) => self.send(submission, worker, action).await?,
            Step::GiveBack(index, held) => {
                if held.uncollected || !submission.jobs[&index].has_started_in(&held) {
                    submission.give_back(&self.client, index, &held).await?;
                }
            }
            Step::CheckRemovals => {
                // Neither a missing history nor a full disk must hold up the other jobs.
                if let Err(error) = submission.reap_lost(&self.client, &self.observed.held).await {
                    self.report(&error);
                }
            }
            Step::ProbePlace(index, place) => return self.probe(backlog, index, &place).await,

            Step::MarkStopping(index) => {
                let record = &submission.jobs[&index];
                if record.state().is_active() && !record.stop_requested() {
                    let is_stored = submission.advance(index, record.stopping())?;
                    return Ok(if is_stored { Outcome::AsPlanned } else { Outcome::Outdated });
                }
            }
            Step::Record(index, state, why) => {
                if waits(submission, index) {
                    submission.set(index, state, &why)?;
                }
            }
            Step::TimeOut(index) => time_out(backlog, index)?,
        }
        Ok(Outcome::AsPlanned)
    }

    fn set_incumbent(
        &mut self,
        backlog: &mut Backlog,
        candidate: Option<Candidate>,
    ) -> Result<Outcome> {
        let is_feasible = candidate.as_ref().is_some_and(|own| own.is_feasible);
        backlog.election.replace(&backlog.submission.dir, candidate.clone())?;
        backlog.is_vacant = false;
        if let Some(own) = candidate {
            backlog.role = Role::Active(own);
        }
        backlog.step_down_if_replaced();
        self.refresh_at = Instant::now();

        if backlog.is_served() && self.service.standby.is_some() {
            backlog.standby.has_had_turn |= is_feasible;
            let spec = &backlog.submission.spec;
            warn!(
                name = spec.claim().name,
                origin = spec.origin,
                is_feasible,
                "serving a submission"
            );
        }
        Ok(Outcome::Outdated)
    }

    async fn withdraw(&mut self, backlog: &mut Backlog) -> Result {
        if let Some(lease) = backlog.requests.lease.as_ref().filter(|lease| !lease.is_gone) {
            self.client.lease_revoke(lease.id).await?;
        }

        backlog.requests.lease = None;
        backlog.requests.queued.clear();
        Ok(())
    }

    async fn request(
        &mut self,
        backlog: &mut Backlog,
        index: u32,
        places: Places,
    ) -> Result<Outcome> {
        if !waits(&backlog.submission, index) {
            return Ok(Outcome::Outdated);
        }

        let mut request = backlog.request(index, &places);
        request.wait_lease = match &backlog.requests.lease {
            Some(lease) => lease.id,
            None => {
                let id = self.grant_lease(lease_ttl(backlog)).await?;
                backlog.requests.lease.insert(WaitLease { id, places, is_gone: false }).id
            }
        };
        let known_revision = self.client.known_revision().await?;
        let uid = backlog.requests.unanswered_uid.get_or_insert_with(|| self.client.new_uid());
        for claim in &mut request.claims {
            (claim.known_revision, claim.uid) = (known_revision, uid.clone());
        }

        let response = self.client.submit(request).await;
        if matches!(response, Ok(_) | Err(ClientError::Refused(_))) {
            backlog.requests.unanswered_uid = None;
        }
        match response {
            // The next round finds a request that was granted at once.
            Ok(response) => {
                if let Some(request) = response.waiting {
                    backlog.track(index, &request);
                }
                Ok(Outcome::AsPlanned)
            }
            Err(error) => {
                self.note_refusal(backlog, index, error).await.map(|()| Outcome::Outdated)
            }
        }
    }

    /// Stores the refusal of a request, and returns any other error.
    async fn note_refusal(
        &mut self,
        backlog: &mut Backlog,
        index: u32,
        error: ClientError,
    ) -> Result {
        let ClientError::Refused(refused) = &error else { return Err(error.into()) };
        match error.reason() {
            // An earlier copy has arrived, and has ended since. The next request has another uid.
            Some(Reason::UidExpired) => {}
            Some(Reason::JobStopped) => {
                let name = refused.fact(keys::NAME);
                let own = backlog.submission.spec.name_of(index);
                record_stop(&mut backlog.submission, index, name.unwrap_or(&own))?;
            }
            _ => {
                backlog.requests.refusal =
                    Some(Refusal { index, why: error.to_string(), at: Instant::now() });
                // Thousands of refused submissions would otherwise use all leases of the account.
                if backlog.requests.queued.is_empty() {
                    self.withdraw(backlog).await?;
                }
            }
        }
        Ok(())
    }

    async fn request_if_it_fits(
        &mut self,
        backlog: &mut Backlog,
        index: u32,
        shape: Shape,
    ) -> Result<Outcome> {
        let trial = v1::AllocateRequest { dry_run: true, ..backlog.request(index, &shape.places) };
        match self.client.submit(trial).await {
            Ok(_) => {}
            Err(error) if error.reason() == Some(Reason::JobStopped) => {}
            Err(ClientError::Refused(_)) => {
                self.observed.unfit.push(shape);
                self.dry_runs_at = Instant::now() + ROUND_INTERVAL;
                return Ok(Outcome::AsPlanned);
            }
            Err(error) => return Err(error.into()),
        }

        self.request(backlog, index, shape.places).await
    }

    async fn look_up(&self, backlog: &mut Backlog, index: u32) -> Result {
        let id = std::slice::from_ref(&backlog.requests.queued[&index].id);
        let found = self.client.await_request(id, Duration::ZERO).await?;
        if found.waiting.is_none() && found.allocations.is_empty() {
            backlog.requests.queued.remove(&index);
        }
        Ok(())
    }

    /// If the cluster refuses the change, the record returns to the settings of the request.
    async fn update_request(&self, backlog: &mut Backlog, index: u32, ticket: u64) -> Result {
        let recorded = backlog.submission.queue_settings(index);
        let queued = backlog.requests.queued.get_mut(&index).expect("the request is tracked");
        let update = Update::between(queued.recorded, recorded);
        let time = update.time_ms.map(Duration::from_millis);

        match self.client.update(&queued.id.name, ticket, time, update.priority).await {
            Ok(_) => {
                queued.recorded = recorded;
                queued.listed = update.apply(queued.listed);
            }
            Err(ClientError::Refused(_)) => {
                backlog.submission.set_queue_settings(index, queued.recorded)?;
            }
            Err(error) => return Err(error.into()),
        }
        Ok(())
    }

    /// A probe never waits for its place, so the job leaves the queue only after a dry run.
    async fn probe(
        &self,
        backlog: &mut Backlog,
        index: u32,
        place: &FailingPlace,
    ) -> Result<Outcome> {
        let Some(queued) = backlog.requests.queued.get(&index) else {
            return Ok(Outcome::Outdated);
        };
        let mut request = backlog.request(index, &Places::default());
        place.pin(&mut request.claims[0]);

        let mut trial = v1::AllocateRequest { dry_run: true, ..request.clone() };
        trial.claims[0].name = self.client.new_uid();
        match self.client.submit(trial).await {
            Err(ClientError::Refused(_)) => return Ok(Outcome::AsPlanned),
            tried => tried?,
        };

        // The next round finds the grant, or else sends an ordinary request again.
        self.client.cancel(std::slice::from_ref(&queued.id)).await?;
        backlog.requests.queued.remove(&index);
        match self.client.submit(request).await {
            Ok(_) | Err(ClientError::Refused(_)) => Ok(Outcome::Outdated),
            Err(error) => Err(error.into()),
        }
    }

    /// Sends an order in the background.
    async fn send(&mut self, submission: &Submission, worker: String, action: Action) -> Result {
        let standby = self.service.standby.as_ref();
        let found = if standby.is_none() && submission.spec.local.contains(&worker) {
            // An order on the submitting machine needs neither an address nor an identity.
            Ok(v1::Worker { name: worker.clone(), ..Default::default() })
        } else {
            self.client
                .worker_get(&worker, None)
                .await
                .map(|found| found.worker.unwrap_or_default())
        };
        let delivery = match found {
            Err(removed @ ClientError::Refused(_)) => Err(io::Error::other(removed)),
            found => Ok((self.courier)(submission, &found?, standby, action.clone())),
        };

        let id = submission.id();
        self.observed.busy.insert(in_flight(&worker, &action));
        self.orders.spawn(async move {
            let sent = async { delivery?.await }.await;
            Sent { id, worker, action, error: sent.err().map(|error| error.to_string()) }
        });
        Ok(())
    }

    /// Stores the result of an order.
    pub fn complete(&mut self, backlogs: &mut Backlogs, sent: Sent) -> Result {
        let Sent { id, worker, action, error } = sent;
        self.observed.busy.remove(&in_flight(&worker, &action));
        if error.is_some() {
            self.observed.store.mark_suspect();
        }

        let Some(backlog) = backlogs.get_mut(&id) else { return Ok(()) };
        let is_probe = matches!(action, Action::Probe);
        if action.needs_directory() && error.is_none() {
            let is_new = self.reached.entry(backlog.needs()).or_default().insert(worker.clone());
            if (is_new || is_probe) && backlog.candidate().is_some_and(|own| !own.is_feasible) {
                // An audit assesses this standby again.
                self.audit_at = Instant::now();
            }
        }
        if !is_probe && !backlog.is_served() {
            return Ok(());
        }

        let outages = self.observed.outages.entry(backlog.needs()).or_default();
        let submission = &mut backlog.submission;

        match (action, error) {
            (Action::Probe, None) => {
                outages.remove(&worker);
            }
            (Action::Probe, Some(why)) => record_outage(outages, &worker, &why, wall_clock_ms()),
            (Action::Start { index, version, .. }, Some(why))
                if submission.jobs[&index].version == version =>
            {
                let text = format!("cannot start on {worker}: {why}");
                let is_new = submission.jobs[&index].reason != text;

                // If this loses its race, the job has started or was stopped.
                let withdrawn = submission.set(index, State::Waiting, &text);
                if !matches!(withdrawn, Ok(false)) {
                    record_outage(outages, &worker, &why, wall_clock_ms());
                }
                if withdrawn? && is_new {
                    submission.log(index, &format!("{text}; the job waits again"));
                }
            }
            _ => {}
        }
        Ok(())
    }
}

enum Outcome {
    AsPlanned,
    /// The observations of the submission no longer hold.
    Outdated,
}

fn waits(submission: &Submission, index: u32) -> bool {
    submission.jobs[&index].state() == State::Waiting
}

fn adopt(backlog: &mut Backlog, index: u32, request: &v1::WaitingRequest) -> io::Result<()> {
    let listed = QueueSettings::of_request(request);
    if listed != backlog.submission.queue_settings(index) {
        backlog.submission.set_queue_settings(index, listed)?;
    }

    if backlog.requests.lease.as_ref().is_some_and(|lease| lease.id == request.lease) {
        backlog.track(index, request);
    }
    Ok(())
}

fn update_record(backlog: &mut Backlog, index: u32, listed: QueueSettings) -> io::Result<()> {
    let recorded = backlog.submission.queue_settings(index);
    let queued = backlog.requests.queued.get_mut(&index).expect("the request is tracked");
    let update = Update::between(queued.listed, listed);

    let changed = update.apply(recorded);
    if changed == recorded || backlog.submission.set_queue_settings(index, changed)? {
        queued.recorded = update.apply(queued.recorded);
        queued.listed = listed;
    }
    Ok(())
}

fn time_out(backlog: &mut Backlog, index: u32) -> io::Result<()> {
    let record = &backlog.submission.jobs[&index];
    if backlog.waiting_since.remove(&index).is_none() || record.state() != State::Waiting {
        return Ok(());
    }

    let separator = if record.reason.is_empty() { "" } else { "; " };
    let why = format!("not granted within --wait{separator}{}", record.reason);
    let failed = record.exited(State::Failed, &why, Some(NOT_GRANTED));
    backlog.submission.advance(index, failed).map(drop)
}

/// Records a stop that the cluster has reported for a job. `name` is that of the job, or that of
/// its array.
fn record_stop(submission: &mut Submission, refused: u32, name: &str) -> io::Result<()> {
    let generation = submission.jobs[&refused].generation();
    let why = format!("{name} was stopped in the cluster, for example by an operator");

    for index in submission.spec.select(name) {
        if waits(submission, index) && submission.jobs[&index].generation() == generation {
            submission.set(index, State::Stopped, &why)?;
        }
    }
    Ok(())
}
