//! The scheduler's view of one submission. This file has no I/O, and reads no clock.
//!
//! The requests of a submission wait on one lease. To change their places, the scheduler revokes
//! that lease and sends them again, so they stay in order. The holder of a claim names the
//! submission, so a later scheduler recognises the requests and the grants of an earlier one.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use itertools::Itertools as _;
use portwarden_proto::v1;
use portwarden_proto::v1::claim::Placement;
use tokio::time::Instant;

use super::avoidance::Places;
use super::election::{Candidate, Election, Precedence};
use super::window::{Group, Shape};
use crate::listing::Held;
use crate::spec::queue_settings::QueueSettings;
use crate::store::dependency::Verdict;
use crate::store::record::State;
use crate::store::submission::Submission;

/// The backlogs by the id of their submission, and so the oldest first.
pub(super) type Backlogs = BTreeMap<String, Backlog>;

#[derive(Default)]
pub(super) struct Backlog {
    pub submission: Submission,
    /// The submissions of `--after`, in its order. The list ends at the first unmet one.
    pub dependencies: Vec<Submission>,
    pub election: Election,
    /// No live scheduler is elected, or about to be.
    pub is_vacant: bool,
    pub role: Role,
    pub standby: StandbyState,
    /// The allocations of the jobs, the oldest first.
    pub grants: Vec<v1::Allocation>,
    /// The workers on which a job runs without a live allocation, at the last audit.
    pub unconfirmed: BTreeSet<String>,
    pub requests: Requests,
    /// The jobs that need a request, in ascending order.
    pub unsent: Vec<u32>,
    /// The jobs whose name a `run` or a hold of the user has.
    pub blocked: Vec<u32>,
    /// The start of `--wait` for each job that has or needs a request.
    pub waiting_since: BTreeMap<u32, Instant>,
    pub suspension: Option<Suspension>,
}

/// The role of this scheduler for one submission.
#[derive(Default)]
pub(super) enum Role {
    /// It may not serve the submission, or it is a standby while the submitting machine serves.
    #[default]
    Observer,
    /// It takes over as soon as [`Backlog::admits`] it.
    Candidate(Candidate),
    /// It serves the submission, because it has won the latest election. One from before it
    /// loaded the submission does not count, as when the submission returns after `--retry`.
    Active(Candidate),
}

/// The facts with which a standby decides whether to take over.
#[derive(Default)]
pub(super) struct StandbyState {
    /// It has been elected as a feasible one since the submitting machine last served.
    pub has_had_turn: bool,
    /// The ready workers on which it has had no successful probe, or has an outage.
    pub doubtful: Vec<String>,
    /// The workers that had proven the working directory when it became a candidate.
    pub proven: Vec<String>,
}

/// The requests that this scheduler has sent for a submission.
#[derive(Default)]
pub(super) struct Requests {
    pub lease: Option<WaitLease>,
    /// The requests whose grant or end has not been seen yet, by the index of the job.
    pub queued: BTreeMap<u32, Queued>,
    /// No request is sent for a while after a refusal.
    pub refusal: Option<Refusal>,
    /// The uid of a request whose outcome is unknown. Its retry has the same one.
    pub unanswered_uid: Option<String>,
}

/// The backoff of a submission after an error.
pub(super) struct Suspension {
    pub since: Instant,
    pub cause: SuspensionCause,
}

/// The causes, in ascending order of severity.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum SuspensionCause {
    /// The cluster has refused a call. The jobs keep their places in the queue.
    Refusal,
    /// The files are unusable, so the jobs give up their requests and their uncollected grants.
    Disk,
}

/// The lease on which the requests wait, and the places that they all have.
pub(super) struct WaitLease {
    pub id: u64,
    pub places: Places,
    pub is_gone: bool,
}

#[derive(Default)]
pub(super) struct Queued {
    pub id: v1::ClaimId,
    pub holder: Option<v1::SubmittedJob>,
    /// The settings in the job's record, when it last agreed with the request.
    pub recorded: QueueSettings,
    /// The settings of the request at that time. The cluster may have added the time limit of the
    /// quota.
    pub listed: QueueSettings,
}

pub(super) struct Refusal {
    pub index: u32,
    pub why: String,
    pub at: Instant,
}

/// The settings that decide whether a start works on a machine. Submissions with the same needs
/// share their outages, so a loop of `submit` commands does not multiply the probes.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Needs {
    origin: String,
    directory: PathBuf,
    proven: Vec<String>,
    program: String,
    paths: Vec<PathBuf>,
    worker: Option<String>,
    selector: Option<String>,
}

/// The state of the dependencies of a submission.
#[derive(PartialEq, Eq)]
pub(super) enum Readiness<'a> {
    Ready,
    Pending,
    /// The dependency with this name can no longer be met.
    Never(&'a str),
}

impl Backlog {
    pub fn waiting(&self) -> Vec<u32> {
        self.submission.in_state(State::Waiting)
    }

    /// Whether this scheduler is the elected one.
    pub fn is_served(&self) -> bool {
        matches!(self.role, Role::Active(_))
    }

    /// This scheduler, if it serves the submission or may do so.
    pub fn candidate(&self) -> Option<&Candidate> {
        match &self.role {
            Role::Observer => None,
            Role::Candidate(own) | Role::Active(own) => Some(own),
        }
    }

    /// Stores a new assessment of this scheduler. After any change, it must take over again.
    pub fn set_candidate(&mut self, assessed: Option<Candidate>) {
        if self.candidate() != assessed.as_ref() {
            self.role = assessed.map_or(Role::Observer, Role::Candidate);
        }
    }

    /// Ends the active role unless this scheduler is the incumbent.
    pub fn step_down_if_replaced(&mut self) {
        if let Role::Active(own) = &self.role
            && self.election.incumbent.as_ref() != Some(own)
        {
            self.role = Role::Candidate(own.clone());
        }
    }

    /// Begins a suspension. A further error does not extend it, but can make it more severe.
    pub fn suspend(&mut self, cause: SuspensionCause, now: Instant) {
        let suspension = self.suspension.get_or_insert(Suspension { since: now, cause });
        suspension.cause = suspension.cause.max(cause);
    }

    /// Whether this scheduler may campaign as this candidate. A standby replaces a
    /// feasible one only once, because its starts can fail although its probes succeed.
    pub fn admits(&self, own: &Candidate) -> bool {
        self.is_vacant
            || self.election.incumbent.as_ref().is_some_and(|incumbent| {
                let must_wait = self.standby.has_had_turn && incumbent.is_feasible;
                incumbent.lease == own.lease || own.supersedes(incumbent) && !must_wait
            })
    }

    /// The only worker that this scheduler can use, if it is confined to one.
    pub fn only_worker(&self) -> Option<&String> {
        let own = self.candidate()?;
        (own.precedence == Precedence::Confined).then_some(&own.worker)
    }

    pub fn needs(&self) -> Needs {
        let spec = &self.submission.spec;
        let (worker, selector) = match spec.claim().placement.clone() {
            Some(Placement::Worker(worker)) => (Some(worker), None),
            Some(Placement::Select(selection)) => (None, Some(selection.selector)),
            None => (None, None),
        };

        Needs {
            origin: spec.origin.clone(),
            directory: spec.directory.clone(),
            proven: self.standby.proven.clone(),
            program: spec.claim().program.clone(),
            paths: spec.required_paths.clone(),
            worker,
            selector,
        }
    }

    pub fn readiness(&self) -> Readiness<'_> {
        for (at, named) in self.submission.spec.after.iter().enumerate() {
            match self.dependencies.get(at).map(|earlier| named.verdict(earlier)) {
                Some(Verdict::Met) => {}
                Some(Verdict::Broken) => return Readiness::Never(&named.name),
                Some(Verdict::Pending) | None => return Readiness::Pending,
            }
        }
        Readiness::Ready
    }

    /// The job to which an allocation of this submission belongs.
    pub fn index_of(&self, held: &v1::Allocation) -> Option<u32> {
        self.submission.spec.select(&held.name).into_iter().exactly_one().ok()
    }

    /// Derives the grants, the open requests and the unsent jobs from the records and the user's
    /// allocations.
    pub fn classify_jobs(&mut self, held: &Held, now: Instant) {
        let id = self.submission.id();
        let is_own = |held: &&v1::Allocation| held.job().is_some_and(|job| job.submission == id);
        let own = held.values().filter(is_own).sorted_by_key(|held| held.token);
        self.grants = own.cloned().collect();

        // A request is over once it is granted, its job has ended, or a retry has replaced it.
        for index in self.grants.iter().filter_map(|held| self.index_of(held)).collect_vec() {
            self.requests.queued.remove(&index);
        }
        let Submission { spec, jobs, .. } = &self.submission;
        self.requests.queued.retain(|index, queued| {
            jobs[index].state().is_active() && jobs[index].is_current(queued.holder.as_ref())
        });

        self.unsent.clear();
        self.blocked.clear();
        if self.readiness() == Readiness::Ready {
            for index in self.waiting() {
                match spec.names_of(index).iter().find_map(|name| held.get(name)) {
                    None if !self.requests.queued.contains_key(&index) => self.unsent.push(index),
                    Some(namesake) if !is_own(&namesake) => self.blocked.push(index),
                    _ => {}
                }
            }
        }

        if let Some(throttle) = spec.throttle() {
            // The ranks of a job share its uid.
            let granted = self.grants.iter().unique_by(|held| &held.uid).count();
            self.unsent.truncate(throttle.saturating_sub(granted + self.requests.queued.len()));
        }

        let waiting = self.unsent.iter().chain(self.requests.queued.keys()).chain(&self.blocked);
        self.waiting_since =
            waiting.map(|index| (*index, *self.waiting_since.get(index).unwrap_or(&now))).collect();
    }

    /// Whether the `--wait` of a job was over at this time.
    pub fn is_overdue(&self, index: u32, at: Instant) -> bool {
        match (self.waiting_since.get(&index), self.submission.spec.job.grant.wait) {
            (Some(since), Some(wait)) => at.saturating_duration_since(*since) > wait,
            _ => false,
        }
    }

    /// Divides the waiting jobs by their shape, the highest priority first.
    pub fn groups(&self, held: &Held, places: &Places) -> Vec<Group> {
        let spec = &self.submission.spec;
        let is_reserved = |held: &v1::Allocation| held.phase() == v1::Phase::Reserved;

        let mut groups = BTreeMap::<QueueSettings, Group>::new();
        for index in self.waiting() {
            let queued = self.requests.queued.get(&index);
            let settings =
                queued.map_or(self.submission.queue_settings(index), |queued| queued.recorded);
            let group = groups.entry(settings).or_insert_with(|| Group {
                shape: Shape::of(&spec.job.grant, settings, places),
                ..Group::default()
            });

            if queued.is_some() {
                group.queued += 1;
            } else if held.get(&spec.name_of(index)).is_some_and(is_reserved) {
                group.starting += 1;
            } else if self.requests.refusal.is_none() && self.unsent.binary_search(&index).is_ok() {
                group.unsent.push(index);
            }
        }
        groups.into_values().rev().collect()
    }

    /// The request of a job, without its lease and its uid.
    pub fn request(&self, index: u32, places: &Places) -> v1::AllocateRequest {
        let Places { placement, exclude } = places.clone();
        let holder = Some(self.submission.holder(index).into());
        let spec = &self.submission.spec;
        let claim = v1::Claim { placement, exclude, holder, ..spec.claim_of(index) };

        let QueueSettings { priority, time_ms } = self.submission.queue_settings(index);
        v1::AllocateRequest { priority, time_ms, ..spec.job.grant.request(claim) }
    }

    pub fn track(&mut self, index: u32, request: &v1::WaitingRequest) {
        let queued = Queued {
            id: v1::ClaimId { name: request.name().into(), uid: request.uid.clone() },
            holder: request.job().cloned(),
            recorded: self.submission.queue_settings(index),
            listed: QueueSettings::of_request(request),
        };
        self.requests.queued.insert(index, queued);
    }
}
