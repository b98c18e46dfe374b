//! The decisions of the scheduler: a pure function from its observations to a list of steps.
//!
//! # Example
//!
//! ```text
//! job    record     cluster               step
//! 1      running    bound on gpu1         none
//! 2      waiting    granted on gpu2       Start
//! 3      waiting    in the queue          none
//! 4      waiting    nothing               Request
//! ```
//!
//! The scheduler never asks why a request or a grant has disappeared. It sends the request again,
//! and the cluster refuses it if the job was stopped.
//!
//! Each worker has its own limit of orders in flight, so a machine that hangs delays no other one.

use std::collections::{BTreeMap, BTreeSet};

use itertools::Itertools as _;
use portwarden_proto::v1::claim::Placement;
use portwarden_proto::v1::{self, stop::Cause};
use tokio::time::Instant;

use super::avoidance::{Avoidance, Fault, Outages, Places};
use super::backlog::{Backlog, Backlogs, Needs, Readiness, SuspensionCause};
use super::election::{Candidate, Precedence};
use super::window::{Admission, Group, Shape, Window, may_start_on};
use crate::listing::{Held, Queue};
use crate::runner::order::Action;
use crate::spec::queue_settings::QueueSettings;
use crate::store::failures::FailingPlace;
use crate::store::record::{Record, State};

/// A round sends only this many requests, so that a large array does not delay the starts.
pub(super) const REQUESTS_PER_ROUND: usize = 25;
/// A start mostly waits for the disk and for the cluster, so this many overlap on the submitting
/// machine. Any other worker gets one order at a time, because sshd drops simultaneous logins.
const LOCAL_ORDERS: usize = 4;

/// An order in flight: its worker, and for a start the name of the grant.
pub(super) type InFlight = (String, Option<String>);

pub(super) fn in_flight(worker: &str, action: &Action) -> InFlight {
    let grant =
        if let Action::Start { held, .. } = action { Some(held.name.clone()) } else { None };
    (worker.into(), grant)
}

/// Whether this machine can use the state directory.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum StoreHealth {
    Usable,
    /// No job is requested or started until a probe of the directory has succeeded.
    Suspect,
    /// Like `Suspect`, but the probe has failed with an error that other machines may not have. The
    /// scheduler gives up its lease, so that a standby takes over.
    Lost,
}

impl StoreHealth {
    pub fn is_usable(self) -> bool {
        self == StoreHealth::Usable
    }

    /// Causes a probe of the directory. A lost one stays lost until then.
    pub fn mark_suspect(&mut self) {
        if self.is_usable() {
            *self = StoreHealth::Suspect;
        }
    }
}

/// The observations that concern all submissions.
pub(super) struct Observed {
    pub now: Instant,
    pub now_ms: u64,
    /// The lease of this scheduler.
    pub lease: Option<u64>,
    /// The user's allocations. They are read before the records of the jobs.
    pub held: Held,
    /// The user's requests. Only a round with an *audit* has them.
    pub queue: Option<Queue>,
    /// The number of the user's requests that no backlog tracks, at the last audit.
    pub other_requests: usize,
    pub store: StoreHealth,
    pub busy: BTreeSet<InFlight>,
    pub outages: BTreeMap<Needs, Outages>,
    /// The shapes whose dry run has recently failed.
    pub unfit: Vec<Shape>,
}

impl Observed {
    pub fn at(now: Instant, now_ms: u64) -> Observed {
        Observed {
            now,
            now_ms,
            lease: None,
            held: Held::new(),
            queue: None,
            other_requests: 0,
            store: StoreHealth::Usable,
            busy: BTreeSet::new(),
            outages: BTreeMap::new(),
            unfit: Vec::new(),
        }
    }
}

/// An action for one submission. A number is the index of a job.
#[derive(Debug)]
pub(super) enum Step {
    /// Try to win the next election.
    Campaign(Candidate),
    /// Leave the submission to any other scheduler.
    Resign,

    Request(u32, Places),
    /// Send a request if a dry run shows that the cluster decides on it at once.
    RequestIfItFits(u32, Box<Shape>),
    /// Take all requests out of the queue. Their grants stay.
    Withdraw,
    /// Revoke the lease on which the requests of an earlier scheduler wait.
    RevokeLease(u64),
    /// Forget a request that the listing of the queue lacks, unless it was granted.
    LookUp(u32),
    /// Copy the settings of an untracked request to the record, and track it if it is on the lease.
    Adopt(u32, Box<v1::WaitingRequest>),
    /// Copy a change of the request to the record.
    UpdateRecord(u32, QueueSettings),
    /// Copy a change of the record to the request.
    UpdateRequest {
        index: u32,
        ticket: u64,
    },

    /// Send an order to this worker.
    Order(String, Action),
    GiveBack(u32, Box<v1::Allocation>),
    /// Check whether the worker of a running job was removed.
    CheckRemovals,
    /// Move a job from the queue to a failing place, if that is free.
    ProbePlace(u32, FailingPlace),

    /// Record that the allocation of a job was stopped.
    MarkStopping(u32),
    /// Record a state and its reason for a job that waits.
    Record(u32, State, String),
    /// Fail a job at the end of `--wait`.
    TimeOut(u32),
}

/// The time of the next round, in ascending order of urgency.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Next {
    #[default]
    AfterChange,
    /// The steps outdate the observations, or some requests are left.
    ObserveAgain,
    /// Like `ObserveAgain`, with a listing of the queue.
    Audit,
}

#[derive(Default)]
pub(super) struct Round {
    /// The steps in their order, each with the id of its submission.
    pub steps: Vec<(String, Step)>,
    pub next: Next,
}

pub(super) fn decide(observed: &Observed, backlogs: &Backlogs) -> Round {
    let mut planner = Planner { observed, busy: observed.busy.clone(), round: Round::default() };

    let mut groups = Vec::new();
    for backlog in backlogs.values() {
        if let Some(suspension) = &backlog.suspension {
            if suspension.cause == SuspensionCause::Disk || !backlog.is_served() {
                planner.release_claims(backlog);
            }
            continue;
        }

        if !backlog.is_served() {
            planner.stand_by(backlog);
        } else if let Some(places) = planner.serve(backlog) {
            let own = backlog.groups(&observed.held, &places);
            groups.extend(own.into_iter().map(|group| (backlog, group)));
        }
        planner.qualify(backlog);
    }

    // A job that is losing its request or its grant gets the next one before the later jobs do.
    if planner.round.next == Next::AfterChange {
        planner.fill_queue(groups);
    }
    planner.round
}

struct Planner<'a> {
    observed: &'a Observed,
    /// The orders in flight, including those of this round.
    busy: BTreeSet<InFlight>,
    round: Round,
}

impl Planner<'_> {
    fn push(&mut self, backlog: &Backlog, step: Step) {
        self.round.steps.push((backlog.submission.id(), step));
    }

    fn push_order(&mut self, backlog: &Backlog, worker: &str, action: Action) {
        let is_at_origin =
            backlog.candidate().is_some_and(|own| own.precedence == Precedence::Origin);
        let is_local = is_at_origin && backlog.submission.spec.local.contains(&worker.into());
        let most = if is_local { LOCAL_ORDERS } else { 1 };

        if self.count_orders(worker) < most && self.busy.insert(in_flight(worker, &action)) {
            self.push(backlog, Step::Order(worker.into(), action));
        }
    }

    fn count_orders(&self, worker: &str) -> usize {
        self.busy.iter().filter(|(busy, _)| busy == worker).count()
    }

    fn then(&mut self, next: Next) {
        self.round.next = self.round.next.max(next);
    }

    /// Gives up the requests and the uncollected grants. This needs no disk.
    fn release_claims(&mut self, backlog: &Backlog) {
        if backlog.requests.lease.is_some() {
            self.push(backlog, Step::Withdraw);
        }

        if backlog.is_served() {
            for (index, held) in reachable_grants(backlog).filter(|(_, held)| held.uncollected) {
                self.push(backlog, Step::GiveBack(index, held.clone().into()));
            }
        }
    }

    /// Takes a submission over, or else leaves it and its grants to another scheduler.
    fn stand_by(&mut self, backlog: &Backlog) {
        let Backlog { submission, election, .. } = backlog;
        let is_elected = election.lease().is_some_and(|id| Some(id) == self.observed.lease);

        if let Some(own) = backlog.candidate().filter(|own| backlog.admits(own))
            && submission.is_active()
        {
            self.push(backlog, Step::Campaign(own.clone()));
            // An audit finds the requests of an earlier scheduler.
            if election.number > 0 {
                self.then(Next::Audit);
            }
            return;
        }

        if backlog.requests.lease.is_some() {
            self.push(backlog, Step::Withdraw);
        }
        if is_elected {
            self.push(backlog, Step::Resign);
        }
    }

    /// Probes the workers for a standby that is not feasible, unless a success would change
    /// nothing.
    fn qualify(&mut self, backlog: &Backlog) {
        let Some(own) = backlog.candidate().cloned().filter(|own| !own.is_feasible) else { return };
        if !backlog.submission.is_active()
            || !backlog.admits(&Candidate { is_feasible: true, ..own })
        {
            return;
        }

        let observed = self.observed;
        let outages = observed.outages.get(&backlog.needs());
        for worker in &backlog.standby.doubtful {
            let outage = outages.and_then(|outages| outages.get(worker));
            if outage.is_none_or(|outage| outage.probe_at_ms <= observed.now_ms) {
                self.push_order(backlog, worker, Action::Probe);
            }
        }
    }

    /// Plans all steps of a submission apart from new requests. Returns the places for those.
    fn serve(&mut self, backlog: &Backlog) -> Option<Places> {
        let observed = self.observed;
        let submission = &backlog.submission;

        let endings = end_hopeless_jobs(backlog);
        if !endings.is_empty() {
            for step in endings {
                self.push(backlog, step);
            }
            self.then(Next::ObserveAgain);
            return None;
        }

        if let Some(queue) = &observed.queue {
            self.audit_requests(backlog, queue);
            self.audit_running_jobs(backlog);
        }

        let avoidance = Avoidance::new(observed.outages.get(&backlog.needs()), &submission.avoided);
        let confined = backlog.only_worker().cloned().map(Placement::Worker);
        let placement = confined.as_ref().or(submission.spec.claim().placement.as_ref());
        let waits = !backlog.waiting().is_empty();
        let places =
            if waits && observed.store.is_usable() { avoidance.restrict(placement) } else { None };

        if let Some(lease) = &backlog.requests.lease
            && (lease.is_gone || places.as_ref() != Some(&lease.places))
        {
            self.withdraw(backlog);
            return None;
        }

        for (index, held) in reachable_grants(backlog) {
            self.use_grant(backlog, &avoidance, index, held);
        }

        // A `run` or a hold of the user may keep the name for ever, so `--wait` applies.
        self.time_out(backlog, &backlog.blocked, observed.now);
        if !observed.store.is_usable() {
            self.time_out(backlog, &backlog.unsent, observed.now);
        } else if waits && backlog.readiness() == Readiness::Ready {
            self.explain_obstacles(backlog, &avoidance, places.is_some());
            self.probe(backlog, &avoidance);
        }
        places
    }

    fn withdraw(&mut self, backlog: &Backlog) {
        // Without an audit, the withdrawal would undo a recent `update` of a request.
        if self.observed.queue.is_none() && !backlog.requests.queued.is_empty() {
            return self.then(Next::Audit);
        }

        // The observations may lack a grant from just before the withdrawal.
        self.push(backlog, Step::Withdraw);
        self.then(Next::ObserveAgain);
    }

    /// Compares the jobs with the queue, to find the effects of `stop`, `update` and `--wait`, and
    /// the requests of an earlier scheduler.
    fn audit_requests(&mut self, backlog: &Backlog, queue: &Queue) {
        let submission = &backlog.submission;
        let now = self.observed.now;

        let mut leases = BTreeSet::new();
        let mut overdue = Vec::new();
        for index in backlog.waiting() {
            let request = queue.get(&submission.spec.name_of(index));
            let request = request.filter(|request| submission.owns(request.job()));
            if let Some(step) = reconcile(backlog, index, request) {
                if matches!(step, Step::Adopt(..)) {
                    self.then(Next::ObserveAgain);
                }
                self.push(backlog, step);
            }

            leases.extend(request.map(|request| request.lease));
            if request.is_some() && backlog.is_overdue(index, now) {
                overdue.push(index);
            }
        }

        if !overdue.is_empty() {
            // The held-back jobs have waited behind these.
            overdue.extend(&backlog.unsent);
            self.time_out(backlog, &overdue, now);
            self.then(Next::ObserveAgain);
        }

        let own = backlog.requests.lease.as_ref().map(|lease| lease.id);
        for lease in leases.into_iter().filter(|lease| Some(*lease) != own) {
            self.push(backlog, Step::RevokeLease(lease));
        }
    }

    /// A missing allocation is no proof of an end, so it only causes checks.
    fn audit_running_jobs(&mut self, backlog: &Backlog) {
        if !backlog.unconfirmed.is_empty() {
            self.push(backlog, Step::CheckRemovals);
        }
        for worker in &backlog.unconfirmed {
            self.push_order(backlog, worker, Action::Reap);
        }
    }

    /// Starts a job in its grant, or gives the grant back.
    fn use_grant(
        &mut self,
        backlog: &Backlog,
        avoidance: &Avoidance<'_>,
        index: u32,
        held: &v1::Allocation,
    ) {
        let observed = self.observed;
        let record = &backlog.submission.jobs[&index];
        let cause = held.stop.as_ref().map(v1::Stop::cause);

        let can_stop = record.state().is_active() && !record.stop_requested();
        if cause == Some(Cause::Requested) && can_stop && record.is_current(held.job()) {
            self.push(backlog, Step::MarkStopping(index));
            return self.then(Next::ObserveAgain);
        }

        // A released grant lingers until the agent frees it, and one with a lease has a runner.
        let is_released = matches!(cause, Some(Cause::Released | Cause::Forced));
        if is_released || held.lease != 0 || record.has_started_in(held) {
            return;
        }

        let ranks = backlog.submission.spec.names_of(index);
        let is_usable = record.state() == State::Waiting
            && held.phase() == v1::Phase::Reserved
            && cause.is_none()
            && ranks.iter().all(|name| observed.held.contains_key(name))
            && observed.store.is_usable()
            && avoidance.allows(held, observed.now_ms);
        if !is_usable {
            self.push(backlog, Step::GiveBack(index, held.clone().into()));
            self.then(Next::ObserveAgain);
        } else if may_start_on(
            &held.worker,
            self.count_orders(&held.worker),
            observed.held.values(),
        ) {
            let start = Action::Start { index, version: record.version, held: held.clone().into() };
            self.push_order(backlog, &held.worker, start);
        }
    }

    /// Records why a job cannot join the queue, for `portwarden jobs`. It and the jobs behind it
    /// fail at the end of `--wait`.
    fn explain_obstacles(&mut self, backlog: &Backlog, avoidance: &Avoidance<'_>, has_place: bool) {
        let (index, refused, at) = match (backlog.unsent.first(), &backlog.requests.refusal) {
            (Some(&first), _) if !has_place => (first, None, self.observed.now),
            (_, Some(refusal)) => (refusal.index, Some(refusal.why.clone()), refusal.at),
            _ => return,
        };

        // The job may have ended since the refusal, or may have been submitted again.
        let is_affected = backlog.waiting_since.get(&index).is_some_and(|since| *since <= at);
        let reason = avoidance.obstacles().chain(refused).join("; ");
        if is_affected && backlog.submission.jobs[&index].reason != reason {
            self.push(backlog, Step::Record(index, State::Waiting, reason));
        }
        self.time_out(backlog, &backlog.unsent, at);
    }

    /// Probes each avoided place that is due.
    fn probe(&mut self, backlog: &Backlog, avoidance: &Avoidance<'_>) {
        // A job that can start elsewhere is no probe. Neither is one that continues earlier work,
        // because a probe may well fail.
        let jobs = &backlog.submission.jobs;
        let fresh =
            backlog.requests.queued.keys().filter(|index| !jobs[index].has_started_since_retry());
        let fresh = fresh.min_by_key(|index| jobs[index].starts);

        for avoided in avoidance.due(self.observed.now_ms) {
            let worker = avoided.worker;
            match avoided.fault {
                Fault::CannotStart(_) => {
                    self.push_order(backlog, worker, Action::Probe);
                }
                Fault::JobsFail(place) => {
                    let is_probed = backlog.grants.iter().any(|held| avoided.contains(held));
                    if !is_probed && let Some(&index) = fresh {
                        self.push(backlog, Step::ProbePlace(index, place.clone()));
                    }
                }
            }
        }
    }

    /// Fails those of the jobs whose `--wait` was over at a time when they could not be granted.
    fn time_out(&mut self, backlog: &Backlog, indexes: &[u32], at: Instant) {
        for &index in indexes.iter().filter(|index| backlog.is_overdue(**index, at)) {
            self.push(backlog, Step::TimeOut(index));
        }
    }

    /// Plans the requests that the window admits.
    fn fill_queue(&mut self, groups: Vec<(&Backlog, Group)>) {
        let observed = self.observed;
        let all = groups.iter().map(|(_, group)| group).collect_vec();
        let mut window = Window::new(&all, observed.held.len() + observed.other_requests);

        if let Some((backlog, _)) = groups.iter().find(|(_, group)| window.evicts(group))
            && observed.queue.is_some()
        {
            return self.withdraw(backlog);
        }

        let mut requests = 0;
        let mut tried = Vec::new();
        for (backlog, mut group) in groups {
            let unsent = std::mem::take(&mut group.unsent);
            for &index in &unsent {
                if requests + tried.len() == REQUESTS_PER_ROUND {
                    return self.then(Next::ObserveAgain);
                }

                match window.admit(&group) {
                    Admission::Send => {
                        self.push(backlog, Step::Request(index, group.shape.places.clone()));
                        window.count_request(&mut group);
                        requests += 1;
                        continue;
                    }
                    Admission::SendIfItFits if observed.unfit.contains(&group.shape) => {
                        self.time_out(backlog, &unsent, observed.now);
                    }
                    Admission::SendIfItFits if !tried.contains(&group.shape) => {
                        tried.push(group.shape.clone());
                        self.push(backlog, Step::RequestIfItFits(index, group.shape.into()));
                        self.then(Next::ObserveAgain);
                    }
                    // An audit notices the end of `--wait` only for a group that has a request.
                    Admission::HoldBack if group.queued + group.starting == 0 => {
                        self.time_out(backlog, &unsent, observed.now);
                    }
                    Admission::SendIfItFits | Admission::HoldBack => {}
                }
                break;
            }
        }
    }
}

/// The grants that the cluster lets this scheduler change, each with the index of its job.
fn reachable_grants(backlog: &Backlog) -> impl Iterator<Item = (u32, &v1::Allocation)> {
    let only = backlog.only_worker();
    let grants =
        backlog.grants.iter().filter(move |held| only.is_none_or(|own| *own == held.worker));
    grants.filter_map(|held| Some((backlog.index_of(held)?, held)))
}

/// Ends the waiting jobs that `--after` or `--max-fails` will never let start.
fn end_hopeless_jobs(backlog: &Backlog) -> Vec<Step> {
    let (spec, jobs) = (&backlog.submission.spec, &backlog.submission.jobs);
    let waiting = backlog.waiting().into_iter();

    if let Readiness::Never(name) = backlog.readiness() {
        let why = format!("not started, because {name} has not succeeded");
        return waiting.map(|index| Step::Record(index, State::Failed, why.clone())).collect();
    }

    // The count starts again with each retry.
    let Some(most) = spec.max_fails else { return Vec::new() };
    let last_retry_ms = jobs.values().filter_map(|job| Some(job.retry.as_ref()?.at_ms)).max();
    let counts = |job: &&Record| {
        job.state() == State::Failed && last_retry_ms.is_none_or(|at_ms| job.at_ms >= at_ms)
    };
    if jobs.values().filter(counts).count() < most.get() {
        return Vec::new();
    }

    // A job that waits again after its time limit or a preemption is partly done, and continues.
    let unstarted = waiting.filter(|index| !jobs[index].has_started_since_retry());
    let why = format!(
        "not started because of --max-fails {most}; `portwarden jobs {} --retry=failed,stopped` \
         continues",
        spec.claim().name
    );
    unstarted.map(|index| Step::Record(index, State::Stopped, why.clone())).collect()
}

/// Makes the record of a job agree with its listed request. A change applies to no other job.
fn reconcile(backlog: &Backlog, index: u32, request: Option<&v1::WaitingRequest>) -> Option<Step> {
    let Some(queued) = backlog.requests.queued.get(&index) else {
        // An earlier scheduler has sent the request, or its response was lost.
        return request.map(|request| Step::Adopt(index, request.clone().into()));
    };
    let Some(request) = request else { return Some(Step::LookUp(index)) };

    let listed = QueueSettings::of_request(request);
    if listed != queued.listed {
        Some(Step::UpdateRecord(index, listed))
    } else if backlog.submission.queue_settings(index) != queued.recorded {
        // The job has joined the queue after the user's `update` had listed it.
        Some(Step::UpdateRequest { index, ticket: request.ticket })
    } else {
        None
    }
}
