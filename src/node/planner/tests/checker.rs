//! Judges the planner by the outcomes of its steps over time. It has the facts about each program,
//! and shares no rule with the planner. It panics if one of these promises is broken:
//!
//! - A server that serves stops only if enough dependable ones remain, or as an *early stop*.
//! - An early stop stays within `max_unavailable`, and happens only if no extra server could start.
//! - No early stop is made for a version that has only failed.
//! - The replacement of each early stop starts, apart from the exceptions in `stop_checker.rs`.
//! - A starting server does not stop for a claim that would fit nowhere.
//! - No grant takes a service beyond `max_surge`.
//! - A server gets all its ranks at once, on different workers. None runs on after another's end.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use itertools::Itertools as _;
use portwarden_table::{
    Allocation, AllocationStatus, Event, GpuChoice, GpuShare, InstanceName, State, Worker,
    WorkerPhase,
};

use super::program::Program;
use super::world::{is_first, version_of};
use crate::calls::CALL_INTERVAL_MAX;
use crate::stop_checker::{StopChecker, StopOutcome};
use crate::{Call, Service};

/// The number of calls after which earlier settings certainly no longer apply.
const RECENT_CALLS: usize = 100;

#[derive(Default)]
pub struct Checker {
    successors: StopChecker,
    /// The key is the prefix.
    services: BTreeMap<String, History>,
    /// The replacements after early stops that no `run` has collected yet.
    awaited: Vec<Arc<Allocation>>,
    /// The violations so far.
    pub violations: Vec<String>,
}

#[derive(Default)]
struct History {
    /// The newest is first.
    calls: VecDeque<Arc<Service>>,
    /// The starts of the caller's version that have failed, unless another one has worked since.
    failed_starts: Vec<Arc<Allocation>>,
    /// A fault or a change of the replicas explains why a grant is not collected.
    may_miss_grants: bool,
    last_call_at: Option<u64>,
    /// The last call has come after a pause in which a grant could have expired.
    is_rare: bool,
    was_rare_at_stop: bool,
    /// The number of servers that served requests at the time of the last call.
    serving_at_last_call: usize,
}

/// The state of the world.
#[derive(Clone, Copy)]
pub struct Facts<'a> {
    pub state: &'a State,
    pub programs: &'a BTreeMap<InstanceName, Program>,
    pub now: u64,
}

impl Checker {
    pub fn on_call(&mut self, call: &Call, facts: Facts<'_>) {
        let history = self.services.entry(call.prefix().into()).or_default();
        history.calls.push_front(call.service.clone());
        history.calls.truncate(RECENT_CALLS);
        history.is_rare = history.is_silent(facts.now);
        history.last_call_at = Some(facts.now);
        history.serving_at_last_call = facts.serving(call.prefix());

        let service = &call.service;
        let has_worked = facts.programs_of(call).any(|program| {
            service.has_version(&program.held.claim) && program.has_passed_for(service.min_ready)
        });
        history.failed_starts.retain(|failed| service.has_version(&failed.claim) && !has_worked);
    }

    /// Records a rank that has exited without a request. `program` is that of rank 0.
    pub fn on_crash(&mut self, program: &Program, failed: &Arc<Allocation>, leader_since: u64) {
        let Some(history) = self.history_of(&program.held) else { return };
        if program.started > leader_since && !program.has_passed_for(history.calls[0].min_ready) {
            history.failed_starts.push(failed.clone());
        }
    }

    pub fn on_election(&mut self) {
        self.services.values_mut().for_each(|history| history.failed_starts.clear());
    }

    /// Something has happened that can keep a replica from starting a grant.
    pub fn on_launch_fault(&mut self) {
        self.services.values_mut().for_each(|history| history.may_miss_grants = true);
    }

    /// Judges a stop before it is applied.
    pub fn on_stop(&mut self, call: &Call, name: &InstanceName, facts: Facts<'_>) {
        if facts.stops_start_in_vain(call, name) {
            self.violations.push(format!("{name} stops for a claim that fits nowhere"));
        }
        let Some(stopped) = facts.programs.get(name).filter(|program| facts.serves(program)) else {
            return;
        };
        let Service { count, budget, priority, .. } = *call.service;
        let others = facts.programs_of(call).filter(|other| other.held.name() != name);
        let others = others.filter(|other| facts.is_dependable(other, stopped, call)).count();
        if others >= count {
            return;
        }

        let history = self.services.get_mut(call.prefix()).expect("it has called");
        let size = facts.filled_slots(call.prefix());
        let has_all_extras = budget.max_surge > 0 && size >= history.largest_size();
        let is_in_use = |failed: &&Arc<Allocation>| {
            let worker = facts.state.worker(&failed.worker).expect("it exists");
            worker.phase_before == WorkerPhase::Ready
        };
        let violation = if others + budget.max_unavailable < count {
            Some(format!("only {others} of {count} others are dependable"))
        } else if has_all_extras {
            Some("its extra server is not proven".into())
        } else {
            let failed = history.failed_starts.iter().find(is_in_use);
            failed.map(|failed| format!("{} has only failed", version_of(&failed.claim)))
        };

        history.may_miss_grants = false;
        history.was_rare_at_stop = history.is_rare;
        self.violations.extend(violation.map(|why| format!("{name} stops, although {why}")));
        self.successors.follow(stopped.held.clone(), priority);
    }

    pub fn on_events(&mut self, events: &[Event], facts: Facts<'_>) {
        for outcome in self.successors.observe(events, facts.state) {
            match outcome {
                StopOutcome::Replaced(new) => self.awaited.push(new),
                StopOutcome::Withdrawn(old) if !self.lacks_servers(&old, facts) => {}
                StopOutcome::Withdrawn(old) | StopOutcome::Lost(old) => {
                    self.violations.push(format!("{} has ended without a successor", old.name()));
                }
            }
        }

        for event in events {
            match event {
                Event::Allocated(new) => {
                    self.check_ranks_of_grant(new, facts);
                    self.check_surge(new, facts);
                }
                Event::Released { allocation, .. } => {
                    self.check_ranks_end(allocation, facts);
                    self.check_collected(allocation, facts.now);
                }
                _ => {}
            }
        }
    }

    fn check_ranks_of_grant(&mut self, new: &Allocation, facts: Facts<'_>) {
        let ranks = facts.state.ranks_of(new);
        let workers = ranks.iter().map(|held| &held.worker).unique().count();
        if new.claim.adopt.is_none() && workers != new.claim.nodes() as usize {
            self.violations.push(format!("{} is granted with {workers} workers", new.name()));
        }
    }

    fn check_ranks_end(&mut self, ended: &Allocation, facts: Facts<'_>) {
        let mut ranks = facts.state.ranks_of(ended).into_iter();
        if let Some(held) = ranks.find(|held| held.marks().stop.is_none()) {
            self.violations.push(format!("{} runs on without {}", held.name(), ended.name()));
        }
    }

    /// The planner cannot foresee that regular calls will pause after a stop.
    fn check_collected(&mut self, ended: &Allocation, now: u64) {
        let server = ended.claim.server_name();
        let was_awaited = self.awaited.extract_if(.., |new| *new.name() == server).count() > 0;
        let has_expired = ended.is_uncollected() && ended.marks().stop.is_none();
        let is_excused = |history: &mut History| {
            history.may_miss_grants || history.is_silent(now) && !history.was_rare_at_stop
        };
        if was_awaited && has_expired && !self.history_of(ended).is_none_or(is_excused) {
            self.violations.push(format!("the successor {} is never started", ended.name()));
        }
    }

    /// Servers that do not serve may be replaced beyond the budget. If one of them returns, only
    /// the next call can withdraw the request for its replacement.
    fn check_surge(&mut self, new: &Allocation, facts: Facts<'_>) {
        let Some((prefix, history)) = self.services.iter().find(|(prefix, _)| is_of(prefix, new))
        else {
            return;
        };
        let serving = facts.serving(prefix).min(history.serving_at_last_call);
        if new.claim.adopt.is_none() && new.is_uncollected() && serving >= history.largest_size() {
            self.violations.push(format!("{} is granted beside {serving} others", new.name()));
        }
    }

    /// A waiting successor counts as a server. If it is lost, that is a violation of its own.
    fn lacks_servers(&self, old: &Allocation, facts: Facts<'_>) -> bool {
        let mut services = self.services.iter().filter(|(prefix, _)| is_of(prefix, old));
        services.any(|(prefix, history)| {
            let successors = facts.state.requests_named(prefix).filter(|r| r.guarantee().is_some());
            let size = facts.filled_slots(prefix) + successors.unique_by(|r| r.arrived).count();
            history.calls.iter().all(|service| size < service.count)
        })
    }

    fn history_of(&mut self, held: &Allocation) -> Option<&mut History> {
        let mut all = self.services.iter_mut();
        all.find(|(prefix, _)| is_of(prefix, held)).map(|(_, history)| history)
    }
}

impl History {
    fn is_silent(&self, now: u64) -> bool {
        self.last_call_at.is_some_and(|at| now - at > CALL_INTERVAL_MAX.as_secs())
    }

    /// The most servers that the recent calls allow.
    fn largest_size(&self) -> usize {
        let most = |of: fn(&Service) -> usize| self.calls.iter().map(|call| of(call)).max();
        let surge = if self.calls.iter().map(|call| call.budget).all_equal() { 0 } else { 1 };
        let surge = most(|service| service.budget.max_surge).unwrap_or(0).max(surge);
        most(|service| service.count).unwrap_or(0) + surge
    }
}

impl<'a> Facts<'a> {
    fn servers_of(self, prefix: &'a str) -> impl Iterator<Item = &'a Arc<Allocation>> {
        self.state
            .allocations_named(prefix, None)
            .filter(|held| is_first(held) && (held.runner().is_some() || held.is_uncollected()))
    }

    fn filled_slots(self, prefix: &'a str) -> usize {
        self.servers_of(prefix).filter(|held| held.fills_slot()).count()
    }

    /// A server whose slot was filled again does not count, even if its machine has come back.
    fn serving(self, prefix: &'a str) -> usize {
        let is_replaced = |old: &Allocation| {
            let is_newer = |new: &&Arc<Allocation>| new.grant.gang > old.grant.gang;
            let mut newer = self.servers_of(prefix).filter(is_newer);
            old.claim.slot.is_some() && newer.any(|new| new.claim.slot == old.claim.slot)
        };
        let servers = self.servers_of(prefix).filter(|held| !is_replaced(held));
        let programs = servers.filter_map(|held| self.programs.get(held.name()));
        programs.filter(|program| self.serves(program)).count()
    }

    fn programs_of(self, call: &'a Call) -> impl Iterator<Item = &'a Program> {
        self.programs.values().filter(|program| is_of(call.prefix(), &program.held))
    }

    /// Whether a starting server that the service needs stops, although too few workers have the
    /// GPUs for the caller's claim beside the lasting allocations of others.
    fn stops_start_in_vain(self, call: &Call, name: &InstanceName) -> bool {
        let (Some(held), Some(own)) = (self.state.allocation(name), &call.service.template) else {
            return false;
        };
        let ranks = self.state.ranks_of(held);
        let can_stay = |rank: &&Arc<Allocation>| {
            self.programs.contains_key(rank.name())
                && !rank.is_out_of_contact()
                && self.state.worker(&rank.worker).unwrap().phase_before != WorkerPhase::Draining
        };
        let is_needed_start = ranks.iter().all(can_stay)
            && held.status() == AllocationStatus::Starting
            && self.filled_slots(call.prefix()) <= call.service.count;

        let wanted = &own.claim.gpus.as_ref().unwrap().which;
        let is_whole = matches!(wanted, GpuChoice::Count(_, GpuShare::Exclusive));
        let is_in_the_way = |holder: &InstanceName| {
            is_whole
                && ranks.iter().all(|rank| rank.name() != holder)
                && !self.state.allocation(holder).unwrap().grant.preemptible
        };
        let has_room = |worker: &Arc<Worker>| {
            let free = worker.gpus.iter().filter(|gpu| !gpu.holders().any(|h| is_in_the_way(h.0)));
            free.count() >= wanted.count()
        };
        is_needed_start
            && self.state.workers_after(None).filter(|on| has_room(on)).count() < own.nodes as usize
    }

    /// Whether the server gets requests, and responds to them.
    fn serves(self, program: &Program) -> bool {
        let held = self.state.allocation(program.held.name()).expect("its `run` holds it");
        let is_listed = held.marks().stop.is_none()
            && held.marks().draining.is_none()
            && held.lease().is_some();
        let runs =
            |rank: &&Arc<Allocation>| rank.is_confirmed() && rank.marks().unhealthy.is_none();
        program.serves() && is_listed && self.state.ranks_of(held).iter().all(runs)
    }

    /// Whether the service can rely on this server after the stop of another one. A server of the
    /// new version must have passed its checks. Any other has only to be past its start.
    fn is_dependable(self, program: &Program, stopped: &Program, call: &Call) -> bool {
        let min_ready = call.service.min_ready;
        let is_new_version = call.service.has_version(&program.held.claim)
            && program.held.claim.labels != stopped.held.claim.labels
            && program.started > stopped.started;
        let is_past_start =
            program.ready_since.is_some_and(|since| self.now >= since + min_ready.as_secs());
        self.serves(program)
            && (program.has_passed_for(min_ready) || is_past_start && !is_new_version)
    }
}

fn is_of(prefix: &str, held: &Allocation) -> bool {
    held.name().as_str().starts_with(prefix)
}
