//! The four rules that the documentation of the crate lists.

use std::time::Duration;

use itertools::Itertools as _;
use portwarden_table::{Claim, InstanceName, LeaseId, Refusal, Request, State, WorkerName, limits};

use crate::assessment::Assessment;
use crate::draft::{Draft, Steps};
use crate::memory::{Failure, Memory};
use crate::obstacle::Obstacle;
use crate::servers::{Condition, Roster, Server, slot_of};
use crate::service::{Call, Template};

/// A call begins no further step once it has this many. The next call continues.
const STEPS_MAX: usize = 32;
/// Most servers that one call tries to replace in place. The next call tries the next ones.
const TRIALS_MAX: usize = 8;

#[derive(Debug)]
pub struct Plan {
    pub steps: Steps,
    /// The leases of the service's waiting requests, which the leader must renew.
    pub leases: Vec<LeaseId>,
    /// The reasons why steps were impossible.
    pub obstacles: Vec<Obstacle>,
}

/// Decides the next steps of a service. `now` is any monotonic time, and `failure_of` looks up a
/// server that has ended without a request.
///
/// The table must contain the steps of all earlier plans with this memory.
pub fn plan(
    state: &State,
    call: &Call,
    memory: &mut Memory,
    now: Duration,
    failure_of: impl Fn(&InstanceName) -> Option<Failure>,
) -> Plan {
    let service = &*call.service;
    let roster = Roster::read(state, call);
    let leases = roster.requests.iter().map(|request| request.lease).sorted().dedup().collect();
    memory.record_call(service, now);
    memory.observe(&roster, service.min_ready, failure_of);

    let (draft, assessment) = (Draft::new(state, call), Assessment::new(&roster, service, memory));
    let mut planner = Planner { call, memory, draft, roster, assessment, obstacles: Vec::new() };
    planner.stop_useless();
    planner.stop_surplus();
    planner.withdraw_unwanted();
    if let Some(template) = &service.template {
        planner.request_missing(template);
        planner.replace_one(template);
    }

    #[cfg(any(test, feature = "testing"))]
    crate::promises::check(state, call, &planner.draft.steps, &planner.avoided_workers());
    Plan { steps: planner.draft.steps, leases, obstacles: planner.obstacles }
}

struct Planner<'a> {
    call: &'a Call,
    memory: &'a mut Memory,
    draft: Draft,
    /// This field and the next one follow the draft.
    roster: Roster,
    assessment: Assessment,
    obstacles: Vec<Obstacle>,
}

/// The places that a claim accepts.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Reach {
    /// A place that is free now, on a worker without a recent failed start.
    Usable,
    /// Any place that is free now.
    Anywhere,
    /// The claim waits in the queue for any place.
    Queue,
}

impl Planner<'_> {
    // Rule 1.

    fn stop_useless(&mut self) {
        let Assessment { proven, count, .. } = self.assessment;
        let has_enough = self.memory.knows_all_wishes() && proven >= count;
        let is_useless = |server: &&Server| match server.condition {
            Condition::Dead => true,
            Condition::Starting => self.memory.is_outdated(&server.held.claim),
            // If the service needs a replacement, that starts in the same slot. The table then
            // stops the unreachable server.
            Condition::Unreachable => has_enough && !server.is_replaced,
            _ => false,
        };
        for server in self.roster.servers.iter().filter(is_useless).cloned().collect_vec() {
            self.stop(&server);
        }
    }

    // Rule 2.

    fn stop_surplus(&mut self) {
        while let Some(server) = self.next_surplus() {
            if !self.stop(&server) {
                return;
            }
        }
    }

    fn next_surplus(&self) -> Option<Server> {
        let assessment = &self.assessment;
        if !self.memory.knows_all_wishes() || assessment.size() <= assessment.count {
            return None;
        }

        // An extra server stays, and the one that it replaces has to go.
        let has_extra = assessment.size() == assessment.target();
        let mut members = assessment.members.iter();
        let member = members.find(|member| member.needs_replacement || !has_extra)?;
        assessment.may_stop(member, assessment.count).then(|| member.server.clone())
    }

    // Rule 3.

    fn withdraw_unwanted(&mut self) {
        if self.roster.requests.is_empty() || !self.memory.knows_all_wishes() {
            return;
        }

        let slots = self.open_slots(self.assessment.target());
        for request in self.roster.requests.clone() {
            if !slot_of(&request).is_some_and(|slot| slots.contains(slot)) {
                self.withdraw(&request, "surplus", true);
            } else if self.memory.is_outdated_request(&request) {
                self.withdraw(&request, "outdated", false);
            }
        }
    }

    fn request_missing(&mut self, template: &Template) {
        for slot in self.open_slots(self.assessment.count) {
            if !self.request(template, &slot) {
                return;
            }
        }
    }

    // Rule 4.

    fn replace_one(&mut self, template: &Template) {
        let assessment = &self.assessment;
        let (size, count) = (assessment.size(), assessment.count);
        if !self.memory.knows_all_wishes() || size > count || !self.can_step() {
            return;
        }
        let due =
            assessment.members.iter().filter(|member| assessment.is_due(member)).collect_vec();
        let Some(first) = due.first().map(|member| member.server.clone()) else { return };
        let stoppable = due.iter().filter(|member| assessment.may_stop(member, count - 1));
        let stoppable = stoppable.map(|member| member.server.clone()).collect_vec();

        // A service below its count has no room for an extra server.
        let extra = self.open_slots(assessment.target()).pop().filter(|_| size == count);
        if extra.as_ref().is_some_and(|slot| self.start_extra(template, slot))
            || self.replace_in_place(template, &stoppable)
        {
            return;
        }

        self.obstacles.push(match stoppable.first() {
            Some(server) => Obstacle::no_place(server),
            None => Obstacle::too_few_servers(&first),
        });
        if let Some(slot) = &extra {
            self.request(template, slot);
        }
    }

    /// Returns false if the extra server does not fit now.
    fn start_extra(&mut self, template: &Template, slot: &InstanceName) -> bool {
        // If a failed start may be the fault of the version, the extra server tries the same worker
        // again. So no running server is at risk.
        let has_worked = self.assessment.has_version_worked(&self.call.service);
        let reach = if has_worked { Reach::Usable } else { Reach::Anywhere };
        self.try_step(|planner, draft| planner.claim_on(draft, template, slot, reach)).is_ok()
    }

    /// Stops the first of these servers whose replacement would get a place, and requests that
    /// replacement. Returns false if there is no such server.
    fn replace_in_place(&mut self, template: &Template, servers: &[Server]) -> bool {
        let skipped = if servers.len() > TRIALS_MAX { self.memory.failed_trials } else { 0 };
        let mut tried = servers.iter().cycle().skip(skipped).take(servers.len().min(TRIALS_MAX));
        let Some(draft) = tried.find_map(|server| self.try_in_place(template, server)) else {
            self.memory.failed_trials = (skipped + TRIALS_MAX) % servers.len().max(1);
            return false;
        };

        self.memory.failed_trials = 0;
        self.set_draft(draft);
        true
    }

    /// Returns the draft with the stop of this server and the request for its replacement, if that
    /// would be granted on a usable worker once the server has ended.
    fn try_in_place(&self, template: &Template, server: &Server) -> Option<Draft> {
        // Without its `run`, a server does not end when it is asked to.
        let held = &server.held;
        if !held.is_supervised() {
            return None;
        }
        let mut draft = self.draft.clone();
        self.stop_on(&mut draft, server).ok()?;

        // A restore can leave a server without a slot.
        let slot = held.claim.slot.clone();
        let slot = slot.or_else(|| self.roster.open_slots(&draft.state, self.call, 1).pop())?;

        // An unhealthy server may be a failed start itself. If it could not restart on its own
        // worker, the next trial would stop another server.
        let mut avoided = self.avoided_workers();
        avoided.retain(|worker| server.condition == Condition::Working || *worker != held.worker);
        if self.roster.request_for(&slot).is_none() {
            let claim = excluding(template.claim_for(&slot, draft.read_at), &avoided);
            draft.claim(claim, self.call.service.priority, true).ok()?;
        }

        // The place may also go to an extra server that already waits.
        let after_exit = Roster::read(&draft.after_exit(held).ok()?, self.call);
        let is_replacement = |new: &Server| {
            self.draft.state.allocation(new.name()).is_none() && !avoided.contains(&new.held.worker)
        };
        after_exit.servers.iter().any(is_replacement).then_some(draft)
    }

    // The steps.

    /// The slots in which servers must start, so that the service has this size.
    fn open_slots(&self, size: usize) -> Vec<InstanceName> {
        let missing = size.saturating_sub(self.assessment.size());
        self.roster.open_slots(&self.draft.state, self.call, missing)
    }

    fn can_step(&self) -> bool {
        self.draft.steps.len() < STEPS_MAX
    }

    /// Returns whether the step was taken.
    fn stop(&mut self, server: &Server) -> bool {
        self.step(|planner, draft| planner.stop_on(draft, server))
    }

    /// The slot keeps its place if the server will leave it, and the service needs it.
    fn stop_on(&self, draft: &mut Draft, server: &Server) -> Result<(), Refusal> {
        let held = &server.held;
        let will_leave = server.counts() && (held.is_supervised() || held.is_uncollected());
        let for_good = !will_leave || !self.assessment.needs_place_of(server);

        let reason = match server.condition {
            Condition::Dead => "only orphaned processes remain",
            Condition::Unhealthy => "unhealthy",
            Condition::Unknown => "its `run` is lost",
            _ if self.assessment.count > 0 && self.memory.is_outdated(&held.claim) => "outdated",
            _ if server.is_on_draining_worker => "its worker is draining",
            _ => "surplus",
        };
        draft.stop(held.name(), held.token, reason, for_good)
    }

    fn withdraw(&mut self, request: &Request, reason: &str, for_good: bool) {
        self.step(|_, draft| draft.stop(request.name(), request.token(), reason, for_good));
    }

    /// Requests a server for the slot. Returns whether the slot now has a grant or a request.
    fn request(&mut self, template: &Template, slot: &InstanceName) -> bool {
        let Some(waiting) = self.roster.request_for(slot) else {
            return self
                .step(|planner, draft| planner.claim_on(draft, template, slot, Reach::Queue));
        };

        // The request of another replica may be too large for a place that this version can use.
        if !template.version.matches(&waiting.claims[0]) && self.can_step() {
            let _ = self.try_step(|planner, draft| {
                planner.claim_on(draft, template, slot, Reach::Anywhere)
            });
        }
        true
    }

    /// Claims the best place within this reach.
    fn claim_on(
        &self,
        draft: &mut Draft,
        template: &Template,
        slot: &InstanceName,
        reach: Reach,
    ) -> Result<(), Refusal> {
        let (priority, avoided) = (self.call.service.priority, self.avoided_workers());
        let claim = template.claim_for(slot, draft.read_at);

        let mut result = draft.claim(excluding(claim.clone(), &avoided), priority, false);
        if result.is_err() && reach != Reach::Usable && !avoided.is_empty() {
            result = draft.claim(claim.clone(), priority, false);
        }
        if result.is_err() && reach == Reach::Queue {
            result = draft.claim(claim, priority, true);
        }
        result
    }

    /// The workers on which this version has recently failed to start, the latest first.
    fn avoided_workers(&self) -> Vec<WorkerName> {
        self.memory.failed_starts(&self.call.service).map(|failed| failed.worker.clone()).collect()
    }

    /// Takes a step, unless the call has enough of them. Returns whether it was taken.
    fn step(&mut self, step: impl FnOnce(&Self, &mut Draft) -> Result<(), Refusal>) -> bool {
        if !self.can_step() {
            return false;
        }
        let result = self.try_step(step);
        self.obstacles.extend(result.as_ref().err().map(Obstacle::refused));
        result.is_ok()
    }

    fn try_step(
        &mut self,
        step: impl FnOnce(&Self, &mut Draft) -> Result<(), Refusal>,
    ) -> Result<(), Refusal> {
        let mut draft = self.draft.clone();
        step(self, &mut draft)?;
        self.set_draft(draft);
        Ok(())
    }

    fn set_draft(&mut self, draft: Draft) {
        self.roster = Roster::read(&draft.state, self.call);
        self.assessment = Assessment::new(&self.roster, &self.call.service, self.memory);
        self.draft = draft;
    }
}

/// Keeps a claim off these workers, as far as its limit allows.
fn excluding(mut claim: Claim, workers: &[WorkerName]) -> Claim {
    let room = limits::EXCLUSIONS_MAX - claim.exclusions.len();
    claim.exclusions.extend(workers.iter().take(room).map(|worker| (worker.clone(), [].into())));
    claim
}
