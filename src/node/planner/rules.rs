//! The four rules that the documentation of the crate lists.

use std::time::Duration;

use itertools::Itertools as _;
use portwarden_table::{Claim, InstanceName, LeaseId, Refusal, Request, State, WorkerName, limits};

use crate::assessment::{Assessment, Member};
use crate::draft::{Draft, Steps};
use crate::memory::{Failure, Memory};
use crate::obstacle::Obstacle;
use crate::servers::{Condition, Roster, Server, slot_of};
use crate::service::{Call, Template};

/// A call begins no further step once it has this many. The next call continues.
const STEPS_MAX: usize = 32;
/// Most old servers that one call tries to replace in place. The next call tries the next ones.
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

    let (draft, servers) = (Draft::new(state, call), Assessment::new(&roster, service, memory));
    let mut planner = Planner { call, memory, draft, roster, servers, obstacles: Vec::new() };
    planner.stop_useless();
    planner.stop_surplus();
    planner.withdraw_unwanted();
    if let Some(template) = &service.template {
        planner.request_missing(template);
        planner.replace_old(template);
    }

    #[cfg(any(test, feature = "testing"))]
    crate::promises::check(state, call, &planner.draft.steps, &planner.avoided_workers());
    Plan { steps: planner.draft.steps, leases, obstacles: planner.obstacles }
}

struct Planner<'a> {
    call: &'a Call,
    memory: &'a mut Memory,
    draft: Draft,
    /// This field and the next one follow the draft, apart from the steps of the last rule.
    roster: Roster,
    servers: Assessment,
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
        let is_whole = self.memory.knows_all_wishes() && self.servers.proven >= self.servers.count;
        let is_useless = |server: &&Server| match server.condition {
            Condition::Dead => true,
            Condition::Starting => self.memory.is_outdated(&server.held.claim),
            // Otherwise an unreachable server gets a replacement in its slot, and stays until that
            // is ready.
            Condition::Unreachable => is_whole && !server.is_replaced,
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
        let servers = &self.servers;
        if !self.memory.knows_all_wishes() || servers.size() <= servers.count {
            return None;
        }

        // An extra server stays, and the old one that it replaces has to go.
        let has_extra = servers.size() == servers.target();
        let member = servers.members.iter().find(|member| member.is_old || !has_extra)?;
        servers.can_spare(member, servers.count).then(|| member.server.clone())
    }

    // Rule 3.

    fn withdraw_unwanted(&mut self) {
        if self.roster.requests.is_empty() || !self.memory.knows_all_wishes() {
            return;
        }

        let slots = self.open_slots(self.servers.target());
        for request in self.roster.requests.clone() {
            if !slot_of(&request).is_some_and(|slot| slots.contains(slot)) {
                self.withdraw(&request, "surplus", true);
            } else if self.memory.is_outdated_request(&request) {
                self.withdraw(&request, "outdated", false);
            }
        }
    }

    fn request_missing(&mut self, template: &Template) {
        for slot in self.open_slots(self.servers.count) {
            if !self.request(template, &slot) {
                return;
            }
        }
    }

    // Rule 4.

    fn replace_old(&mut self, template: &Template) {
        let servers = &self.servers;
        let can_begin = self.memory.knows_all_wishes() && servers.size() <= servers.count;
        let due = servers.members.iter().filter(|member| servers.is_due(member));
        if !can_begin || !self.can_step() || due.clone().next().is_none() {
            return;
        }
        let spare = due.filter(|member| servers.can_spare(member, servers.count - 1));
        let spare = spare.map(|member| member.server.clone()).collect_vec();

        // Until a server has proven this version, a failed start may be the fault of the version.
        // So the extra server then tries the same worker again, and no running server is at risk.
        let proves_version = |member: &Member| {
            member.is_proven && template.version.matches(&member.server.held.claim)
        };
        let is_proven = servers.members.iter().any(proves_version);
        let reach = if is_proven { Reach::Usable } else { Reach::Anywhere };

        // A service below its count has no room for an extra server.
        let is_whole = servers.size() == servers.count;
        let extra = self.open_slots(servers.target()).pop().filter(|_| is_whole);
        let mut draft = self.draft.clone();
        if extra
            .as_ref()
            .is_some_and(|slot| self.claim_on(&mut draft, template, slot, reach).is_ok())
        {
            self.draft = draft;
            return;
        }

        if self.replace_in_place(template, &spare) {
            return;
        }
        self.obstacles.extend(spare.first().map(Obstacle::no_room));
        if let Some(slot) = &extra {
            self.request(template, slot);
        }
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
        self.draft = draft;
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
        let missing = size.saturating_sub(self.servers.size());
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
        let for_good = !will_leave || !self.servers.needs_place_of(server);

        let reason = match server.condition {
            Condition::Dead => "only orphaned processes remain",
            Condition::Unhealthy => "unhealthy",
            Condition::Unknown => "its `run` is lost",
            _ if self.servers.count > 0 && self.memory.is_outdated(&held.claim) => "outdated",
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
        self.roster.request_for(slot).is_some()
            || self.step(|planner, draft| planner.claim_on(draft, template, slot, Reach::Queue))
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
        let mut draft = self.draft.clone();
        if let Err(refusal) = step(self, &mut draft) {
            self.obstacles.push(Obstacle::refused(&refusal));
            return false;
        }

        self.roster = Roster::read(&draft.state, self.call);
        self.servers = Assessment::new(&self.roster, &self.call.service, self.memory);
        self.draft = draft;
        true
    }
}

/// Keeps a claim off these workers, as far as its limit allows.
fn excluding(mut claim: Claim, workers: &[WorkerName]) -> Claim {
    let room = limits::EXCLUSIONS_MAX - claim.exclusions.len();
    claim.exclusions.extend(workers.iter().take(room).map(|worker| (worker.clone(), [].into())));
    claim
}
