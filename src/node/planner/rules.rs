//! The rules that the documentation of the crate lists.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use itertools::Itertools as _;
use portwarden_table::{
    AllocationStatus, Claim, InstanceName, LeaseId, ROLLOUTS_LEVEL, Refusal, Request, RequestKind,
    SERVICES_LEVEL, State, Token, limits, slot_of_server,
};

use crate::assessment::Assessment;
use crate::draft::{Draft, Steps, Unwanted};
use crate::evidence::Evidence;
use crate::failed_starts::Avoid;
use crate::memory::Memory;
use crate::obstacle::Obstacle;
use crate::revoked::server_of_revoked_token;
use crate::roster::{Roster, is_own, slot_of, slots_with_places};
use crate::server::Server;
use crate::service::{Call, Template, as_alternative};

/// A call begins no further step once it has this many. The next call continues.
const STEPS_MAX: usize = 32;
/// Most servers that are tried for one replacement in place. The next call tries the next ones.
const TRIALS_MAX: usize = 8;

#[derive(Debug)]
pub struct Plan {
    pub steps: Steps,
    /// The leases of the service's waiting requests, which the leader must renew.
    pub leases: Vec<LeaseId>,
    /// The reasons why steps were impossible.
    pub obstacles: Vec<Obstacle>,
}

/// Decides the next steps of a service. `now` is any monotonic time.
///
/// The table must contain the steps of all earlier plans with this memory.
pub fn plan(
    state: &State,
    call: &Call,
    memory: &mut Memory,
    now: Duration,
    evidence: &impl Evidence,
) -> Plan {
    let service = &*call.service;
    let roster = Roster::read(state, call);
    let leases = roster.requests().map(|request| request.lease).sorted().dedup().collect();
    memory.record_call(service, now);
    memory.observe(&roster, service.min_ready, evidence);

    let (draft, assessment) = (Draft::new(state, call), Assessment::new(&roster, service, memory));
    let mut planner = Planner {
        call,
        memory,
        draft,
        roster,
        assessment,
        obstacles: Vec::new(),
        successor_lacks_place: false,
        successor_lacks_quota: false,
    };

    // Until each replica has called, one of them may still want a server that looks surplus.
    let has_seen_all_replicas = planner.memory.calls.has_seen_all_replicas();
    planner.stop_useless();
    planner.end_fallbacks();
    if has_seen_all_replicas {
        planner.withdraw_unwanted();
        planner.let_restarts_go_first();
        planner.stop_surplus();
    }
    if let Some(template) = &service.template
        && server_of_revoked_token(state, call, planner.memory, evidence).is_none()
    {
        planner.replace_starting(template);
        planner.request_missing(template);
        if has_seen_all_replicas {
            planner.replace(template);
        }
        planner.request_alternatives(template);
    }
    if has_seen_all_replicas {
        planner.withdraw_surplus_alternatives();
        planner.update_placeholder();
    }

    #[cfg(any(test, feature = "testing"))]
    crate::promises::check(state, call, &planner.draft.steps);
    Plan { steps: planner.draft.steps, leases, obstacles: planner.obstacles }
}

struct Planner<'a> {
    call: &'a Call,
    memory: &'a mut Memory,
    draft: Draft,
    /// [`Planner::set_draft`] recomputes this field and the next one after each step.
    roster: Roster,
    assessment: Assessment,
    obstacles: Vec<Obstacle>,
    /// The last replacement in place was refused only because no place is free.
    successor_lacks_place: bool,
    successor_lacks_quota: bool,
}

impl Planner<'_> {
    // Rule 1.

    fn stop_useless(&mut self) {
        let calls = &self.memory.calls;
        let has_enough =
            calls.has_seen_all_replicas() && self.assessment.has_available(self.assessment.count);
        let is_useless = |server: &&Server| match server.status {
            _ if server.is_dead() => true,
            AllocationStatus::Starting => {
                calls.is_outdated(&server.held.claim) && !server.may_finish_start()
            }
            // If the service needs a replacement, that starts in the same slot. The table then
            // stops the unreachable server.
            AllocationStatus::Unreachable => has_enough && !server.is_replaced,
            // Only a request to stop gives the shutdown a deadline.
            AllocationStatus::Draining => true,
            AllocationStatus::Active
            | AllocationStatus::Unhealthy
            | AllocationStatus::Unknown
            | AllocationStatus::Stopping => false,
        };
        for server in self.roster.servers.iter().filter(is_useless).cloned().collect_vec() {
            self.stop(&server);
        }
    }

    /// Gives up the places that the table has kept for a rollback, once their new servers are
    /// proven.
    fn end_fallbacks(&mut self) {
        for place @ (name, token) in self.unneeded_places().iter().take(STEPS_MAX) {
            // The grants after an earlier stop can have ended this place.
            if self.unneeded_places().contains(place) {
                self.step(|_, draft| draft.stop(name, *token, "its replacement is proven", true));
            }
        }
    }

    /// The ended servers whose places are kept for a rollback from a proven server.
    fn unneeded_places(&self) -> Vec<(InstanceName, Token)> {
        let proven = self.assessment.members.iter().filter(|member| member.is_proven);
        let servers = proven.map(|member| &member.server);
        let wanted = servers.filter(|server| self.call.service.has_version(&server.held.claim));
        let wanted = wanted.collect_vec();

        let ranks = wanted.iter().flat_map(|server| &server.ranks);
        let fallbacks = ranks.filter_map(|held| held.fallback());
        let mut places = fallbacks.map(|kept| (kept.name().clone(), kept.token)).collect_vec();

        // The previous version may have had more ranks. Their slots have kept these places.
        let slots: BTreeSet<_> = wanted.iter().filter_map(|server| server.slot()).collect();
        let kept = self.draft.state.kept_places(self.call.prefix()).filter(|held| {
            let is_replaced = |slot| slots.contains(&slot_of_server(slot));
            held.claim.nodes() > 1
                && is_own(self.call, held)
                && held.claim.slot.as_ref().is_some_and(is_replaced)
        });
        places.extend(kept.map(|held| (held.name().clone(), held.token)));

        places.retain(|(name, _)| self.draft.state.allocation(name).is_none());
        places
    }

    // Rule 2.

    /// Withdraws the waiting requests that are surplus or outdated.
    ///
    /// An outdated successor stays, because its guarantee would end with it. Rule 1 stops its
    /// grant, which leaves the place to the wanted version.
    fn withdraw_unwanted(&mut self) {
        let needed = self.assessment.size_max().saturating_sub(self.assessment.members.len());
        for successor in self.roster.successors.clone().iter().skip(needed) {
            self.withdraw(successor, Unwanted::Surplus);
        }
        if self.roster.waiting.is_empty() && self.roster.alternatives.is_empty() {
            return;
        }

        let slots =
            self.open_slots(self.assessment.size_max().saturating_sub(self.assessment.size()));
        let extra_slots = slots.iter().skip(self.assessment.missing()).collect_vec();
        for request in self.roster.waiting.clone() {
            let is_wanted = slot_of(&request).is_some_and(|slot| {
                slots.contains(slot)
                    && !(extra_slots.contains(&slot) && self.competes_for_quota(&request))
            });
            if !is_wanted {
                self.withdraw(&request, Unwanted::Surplus);
            }
        }

        let others = self.roster.waiting.iter().chain(&self.roster.alternatives);
        let outdated = others.filter(|request| self.memory.calls.is_outdated_request(request));
        for request in outdated.cloned().collect_vec() {
            self.withdraw(&request, Unwanted::Outdated);
        }
    }

    /// Withdraws the requests that wait ahead of a restart which has kept the places of some ranks.
    /// Only the first of equal requests can reserve or preempt, and the restart needs fewer further
    /// places than they do. Rule 3 queues them again behind it.
    fn let_restarts_go_first(&mut self) {
        let with_ranks = self.roster.waiting.iter().filter(|request| request.claims.len() > 1);
        let with_ranks = with_ranks.cloned().collect_vec();
        if with_ranks.len() < 2 {
            return;
        }

        let kept = slots_with_places(&self.draft.state, self.call);
        let has_place =
            |request: &Request| slot_of(request).is_some_and(|slot| kept.contains(slot));
        let lacks_places = |request: &&Arc<Request>| {
            has_place(request)
                && slot_of(request).and_then(|s| self.roster.leaving_from(s)).is_none()
        };
        let last_restart =
            with_ranks.iter().filter(lacks_places).map(|restart| restart.arrived).max();
        for request in &with_ranks {
            if Some(request.arrived) < last_restart && !has_place(request) {
                self.withdraw(request, Unwanted::Surplus);
            }
        }
    }

    /// Whether the request waits for the quota that a crash-looping server uses. After the next
    /// crash, it would get that quota first, and that server could not restart in another place.
    fn competes_for_quota(&self, request: &Request) -> bool {
        request.is_over_quota() && self.assessment.crash_looping() > 0
    }

    fn stop_surplus(&mut self) {
        while let Some(server) = self.assessment.next_surplus().cloned() {
            if !self.stop(&server) {
                return;
            }
        }
    }

    // Rule 3.

    /// Stops the outdated servers that still start, but only if the wanted claim then fits.
    /// Otherwise the service would give their places away, and a rollback would find none.
    fn replace_starting(&mut self, template: &Template) {
        let starting = |planner: &Self| planner.assessment.outdated_starts().cloned().collect_vec();

        // The successor of an extra server would be another extra server, which needs no guarantee.
        while self.can_step() && self.assessment.extras() == 0 {
            let servers = starting(self);
            if servers.is_empty() || !self.replace_in_place(template, &servers) {
                break;
            }
        }

        for server in starting(self).iter().take(TRIALS_MAX) {
            match self.fits_after_stop(template, server) {
                Ok(true) => {
                    // The request for its slot makes a placeholder unnecessary.
                    (self.successor_lacks_place, self.successor_lacks_quota) = (false, false);
                    self.stop(server);
                }
                Ok(false) => self.obstacles.push(Obstacle::no_place(server)),
                Err(refusal) => self.obstacles.push(Obstacle::refused(&refusal, &self.roster)),
            }
        }
    }

    /// Whether the wanted claim would get a place after the exit of this server, possibly by
    /// preemption. After the exit of an extra server, it may also get that of an old one.
    fn fits_after_stop(&self, template: &Template, server: &Server) -> Result<bool, Refusal> {
        let held = &server.held;
        let mut later = self.draft.clone();
        later.stop(held.name(), held.token, "outdated", false)?;
        later.state = later.after_exit(server)?;

        let claim = |server: &Server| {
            self.claim_avoiding(template, &self.slot_after(server), Avoid::Nothing)
        };
        let name = claim(server).name;
        later.queue(claim(server), RequestKind::Ordinary)?;
        let Some(request) = later.state.request(&name) else { return Ok(true) };
        if request.reservation().is_some_and(|reservation| reservation.is_hard) {
            return Ok(true);
        }

        let can_replace = |old: &Server| {
            later.clone().replace(&old.held, "outdated", claim(old), Some(request)).is_ok()
        };
        let mut old = self.assessment.old_servers().take(TRIALS_MAX);
        Ok(self.assessment.extras() > 0 && old.any(can_replace))
    }

    /// The slot for the successor of a server. A restore can leave a server without one.
    fn slot_after(&self, server: &Server) -> InstanceName {
        server.slot().unwrap_or_else(|| self.roster.unused_slot(&self.draft.state, self.call))
    }

    fn request_missing(&mut self, template: &Template) {
        for slot in self.open_slots(self.assessment.missing()) {
            let kind = self.kind_instead_of(self.roster.lost_in(&slot));
            if !self.request(template, &slot, kind) {
                return;
            }
        }
    }

    // Rule 4.

    fn replace(&mut self, template: &Template) {
        while self.can_step() && self.replace_stranded(template) {}
        while self.can_step() && (self.replace_failing(template) || self.replace_old(template)) {}

        // The remaining replacements have no place now, so their extra servers wait in the queue.
        let assessment = &self.assessment;
        if assessment.missing() == 0 && assessment.crash_looping() == 0 {
            let for_old = assessment.old_to_replace().min(assessment.surge_left());
            for slot in self.open_slots(assessment.failing_to_replace().max(for_old)) {
                self.request(template, &slot, self.kind_of_replacement());
            }
        }
    }

    /// Gives the places of a stranded server to its successor. That server may still work, so this
    /// is the last resort of a service that lacks one. Returns false if it has not done so.
    fn replace_stranded(&mut self, template: &Template) -> bool {
        let servers = self.stranded_servers().cloned().collect_vec();
        !servers.is_empty() && self.replace_in_place(template, &servers)
    }

    /// The stranded servers that have had `min_ready` to return, if the service lacks servers.
    fn stranded_servers(&self) -> impl Iterator<Item = &Server> {
        self.roster.servers.iter().filter(|server| {
            server.is_stranded()
                && self.assessment.missing() > 0
                && self.memory.history_of(server, self.call.service.min_ready).settles_in.is_zero()
        })
    }

    /// Begins the replacement of one failing server. Returns false if there is none, or no place.
    fn replace_failing(&mut self, template: &Template) -> bool {
        if self.assessment.failing_to_replace() == 0 {
            return false;
        }

        // An extra server may exceed `max_surge`, but only if no replacement in place is possible.
        let servers = self.assessment.failing_servers().cloned().collect_vec();
        let is_replaced = self.assessment.surge_left() > 0 && self.start_extra(template)
            || self.replace_in_place(template, &servers)
            || self.start_extra(template);
        if !is_replaced {
            self.obstacles.push(Obstacle::no_place(&servers[0]));
        }
        is_replaced
    }

    /// Begins the replacement of one old server. Returns false if none can begin.
    fn replace_old(&mut self, template: &Template) -> bool {
        let assessment = &self.assessment;
        let Some(first) = assessment.old_servers().next().cloned() else { return false };
        let is_stalled = assessment.in_progress() == 0 && !self.is_shutting_down();
        if assessment.old_to_replace() == 0 {
            let is_short = is_stalled && assessment.missing() > 0;
            self.obstacles.extend(is_short.then(|| Obstacle::too_few_servers(&first)));
            return false;
        }

        // An extra server is safer than an early stop. So if `max_surge` is only used up for the
        // moment, the rollout waits.
        if assessment.budget.max_surge > 0 {
            if assessment.surge_left() == 0 {
                return false;
            }
            if self.start_extra(template) {
                return true;
            }
        }

        let result = self.replace_early(template, &first);
        let has_stopped = result.is_ok();
        self.obstacles.extend(result.err().filter(|_| is_stalled));
        has_stopped
    }

    fn is_shutting_down(&self) -> bool {
        self.roster.servers.iter().any(Server::is_shutting_down)
    }

    /// Stops a working server, and queues its successor. The error explains why `first`
    /// and the other old servers keep running.
    fn replace_early(&mut self, template: &Template, first: &Server) -> Result<(), Obstacle> {
        if self.assessment.budget.max_unavailable == 0 {
            return Err(Obstacle::needs_extra_server(first));
        }
        let servers = self.assessment.early_stop_candidates();
        if servers.is_empty() {
            return Err(Obstacle::too_few_servers(first));
        }
        if self.assessment.proven_on.is_empty()
            && let Some(failed) =
                self.memory.failed_starts.last_unexplained(&template.claim, &self.draft.state)
        {
            return Err(Obstacle::unproven_version(first, failed));
        }
        if self.memory.calls.recent_pause().is_some() {
            return Err(Obstacle::irregular_calls(first));
        }

        if self.replace_in_place(template, &servers) {
            Ok(())
        } else {
            Err(Obstacle::no_place(&servers[0]))
        }
    }

    /// Returns false if no extra server fits now.
    fn start_extra(&mut self, template: &Template) -> bool {
        // A service below its count has no room for one.
        if self.assessment.missing() > 0 {
            return false;
        }

        // If a failed start may be the fault of the version, the extra server tries the same place
        // again. So no running server is at risk.
        let has_worked = self.assessment.has_version_worked(&self.call.service);
        let avoid = if has_worked { Avoid::BrokenWorkers } else { Avoid::Nothing };
        let slot = self.open_slots(1).remove(0);
        self.try_step(|planner, draft| planner.claim_now(draft, template, &slot, avoid)).is_ok()
    }

    /// Stops the first of these servers whose successor would get a place, and requests that
    /// successor. Returns false if there is no such server.
    fn replace_in_place(&mut self, template: &Template, servers: &[Server]) -> bool {
        let skipped = if servers.len() > TRIALS_MAX { self.memory.next_candidate } else { 0 };
        for server in servers.iter().cycle().skip(skipped).take(servers.len().min(TRIALS_MAX)) {
            match self.try_in_place(template, server) {
                Ok(Some(draft)) => {
                    (self.memory.next_candidate, self.successor_lacks_place) = (0, false);
                    self.successor_lacks_quota = false;
                    self.set_draft(draft);
                    return true;
                }
                Err(Refusal::NoPlaceForSuccessor { .. }) => self.successor_lacks_place = true,
                Err(refusal @ Refusal::OverQuota(_)) => {
                    self.successor_lacks_quota = true;
                    self.obstacles.push(Obstacle::refused(&refusal, &self.roster));
                }
                Ok(None) | Err(_) => {}
            }
        }

        self.memory.next_candidate = (skipped + TRIALS_MAX) % servers.len().max(1);
        false
    }

    /// Tries to stop this server and to queue its successor, on a copy of the draft. Returns `None`
    /// if the successor would not get its guaranteed place after the server's exit, for example
    /// because a request of a higher priority waits for it.
    fn try_in_place(&self, template: &Template, server: &Server) -> Result<Option<Draft>, Refusal> {
        let result = self.try_avoiding(template, server, Avoid::UnprovenWorkers);

        // In an overload, each start fails, so a drain would find no worker for a failing server.
        let takes_any_place = server.is_on_draining_worker() && !server.is_active();
        if takes_any_place && !matches!(result, Ok(Some(_))) {
            return self.try_avoiding(template, server, Avoid::Nothing);
        }
        result
    }

    fn try_avoiding(
        &self,
        template: &Template,
        server: &Server,
        avoid: Avoid,
    ) -> Result<Option<Draft>, Refusal> {
        // Without its `run`, a server does not end when it is asked to.
        if !server.ends_on_request() {
            return Ok(None);
        }

        let slot = self.slot_after(server);
        let mut claim = self.claim_avoiding(template, &slot, avoid);
        // An unhealthy server may be a failed start itself. If it could not restart on its own
        // worker, the next trial would stop another server.
        for worker in server.workers().filter(|_| !server.is_active()) {
            if !template.claim.exclusions.contains_key(worker) {
                claim.exclusions.remove(worker);
            }
        }

        // If an extra server waits in the queue, the successor makes it unnecessary. The successor
        // inherits the position of the placeholder in the queue, or else that of this request.
        let missing_slots = self.open_slots(self.assessment.missing());
        let is_extra = |request: &&Arc<Request>| match slot_of(request) {
            Some(slot) if server.is_stranded() => missing_slots.last() == Some(slot),
            Some(slot) => server.is_active() && !missing_slots.contains(slot),
            None => false,
        };
        let extra = self.roster.waiting.iter().filter(is_extra).min_by_key(|r| r.arrived);

        let (mut before, name) = (self.draft.clone(), claim.name.clone());
        let placeholder = self.roster.placeholder.as_ref();
        if let Some(extra) = extra.filter(|_| placeholder.is_some()) {
            before.withdraw(extra, Unwanted::Surplus)?;
        }
        let instead_of = placeholder.or(extra).map(|request| &**request);

        // A request of a higher priority may take a part of the guaranteed place. The second trial
        // then avoids the GPUs of that request.
        for _ in 0..2 {
            let mut draft = before.clone();
            draft.replace(&server.held, self.reason_to_stop(server), claim.clone(), instead_of)?;
            let later = draft.after_exit(server)?;
            let Some(successor) = later.allocation(&name) else { break };
            if draft.is_certain(successor, &later) {
                return Ok(Some(draft));
            }
            before.avoid_higher_priorities(&mut claim, &later);
        }
        Ok(None)
    }

    /// Keeps a placeholder in the queue while a successor lacks a place, and no request for an
    /// extra server competes for that place. It also keeps the quota for a larger version.
    fn update_placeholder(&mut self) {
        let waiting = &self.roster.waiting;
        let is_for_place = self.successor_lacks_place
            && (waiting.is_empty()
                || waiting.iter().any(|request| request.is_over_quota())
                || self.may_need_old_place());
        let is_needed = is_for_place || self.successor_lacks_quota;
        let is_useful = |request: &Arc<Request>| is_for_place || request.is_over_quota();
        let template = self.call.service.template.as_ref().filter(|_| is_needed);
        let wanted = template.map(|own| self.claim_of_placeholder(own));

        if let Some(request) = self.roster.placeholder.clone() {
            let is_current = |claim: &Claim| {
                claim.exclusions == request.claims[0].exclusions
                    && claim.extensions.replaces == request.claims[0].extensions.replaces
            };
            if wanted.as_ref().is_some_and(is_current)
                && is_useful(&request)
                && !self.memory.calls.is_outdated_request(&request)
            {
                return;
            }
            self.withdraw(&request, Unwanted::Surplus);
        }

        // The claim is refused if the cluster has no such place. The progress already says so.
        if let Some(claim) = wanted.filter(|_| self.can_step()) {
            let kind = RequestKind::Placeholder { is_move: self.kind_of_replacement().is_move() };
            let (mut draft, name) = (self.draft.clone(), claim.name.clone());
            if draft.queue(claim, kind).is_ok() && draft.state.request(&name).is_some_and(is_useful)
            {
                self.set_draft(draft);
            }
        }
    }

    /// A placeholder for several ranks names the server whose places its successor will get. It
    /// keeps its choice, because a new placeholder would lose its position.
    fn claim_of_placeholder(&self, template: &Template) -> Claim {
        let slot = self.call.placeholder_slot();
        let mut claim = self.claim_avoiding(template, &slot, Avoid::UnprovenWorkers);
        if template.nodes > 1 {
            let placeholder = self.roster.placeholder.as_ref();
            let chosen = placeholder.and_then(|kept| kept.claims[0].extensions.replaces.as_ref());
            let servers = self.stranded_servers().chain(self.assessment.servers_to_replace());
            let names = servers.filter(|server| server.ends_on_request()).map(Server::name);
            claim.extensions.replaces = names.find_or_first(|name| Some(*name) == chosen).cloned();
        }
        claim
    }

    /// Whether the replacement may depend on a reservation behind an outdated server, or behind the
    /// ranks that could stay on their workers. The request for an extra server gets none there,
    /// because that server cannot stop before its grant.
    fn may_need_old_place(&self) -> bool {
        let is_reserving = |request: &Arc<Request>| request.reservation().is_some();
        let has_usable_place = |server: &Server| {
            server.nodes() > 1
                || !server.is_on_draining_worker()
                    && self.memory.calls.is_outdated(&server.held.claim)
        };
        self.draft.state.feature_level >= ROLLOUTS_LEVEL
            && self
                .stranded_servers()
                .chain(self.assessment.servers_to_replace())
                .any(has_usable_place)
            && (self.roster.placeholder.as_ref().is_some_and(is_reserving)
                || !self.roster.waiting.iter().any(is_reserving))
    }

    fn kind_of_replacement(&self) -> RequestKind {
        let draining = self.roster.counted().filter(|server| server.is_on_draining_worker());
        self.kind_instead_of(draining.chain(self.stranded_servers()))
    }

    /// Marks a request as a move if it has the size of one of these servers, which must leave their
    /// workers. The queue then ignores how many GPUs its owner holds.
    fn kind_instead_of<'a>(&self, leaving: impl IntoIterator<Item = &'a Server>) -> RequestKind {
        let size = self.call.service.template.as_ref().map(|own| (own.nodes, &own.claim.gpus));
        let is_move = self.draft.state.feature_level >= SERVICES_LEVEL
            && leaving
                .into_iter()
                .any(|server| Some((server.nodes(), &server.held.claim.gpus)) == size);
        if is_move { RequestKind::Move } else { RequestKind::Ordinary }
    }

    // Rule 5.

    /// Queues a request for a better place for each crash-looping server of the caller's version.
    fn request_alternatives(&mut self, template: &Template) {
        let looping = self.assessment.members.iter().filter(|member| member.is_crash_looping);
        let own = looping.filter(|member| template.version.matches(&member.server.held.claim));
        for _ in self.roster.alternatives.len()..own.count() {
            let slot = self.roster.unused_slot(&self.draft.state, self.call);
            let claim = as_alternative(self.claim_avoiding(template, &slot, Avoid::BrokenWorkers));

            // The claim is refused if the cluster has no other place.
            let (mut draft, name) = (self.draft.clone(), claim.name.clone());
            if !self.can_step()
                || draft.queue(claim, RequestKind::Ordinary).is_err()
                || draft
                    .state
                    .request(&name)
                    .is_some_and(|request| self.competes_for_quota(request))
            {
                return;
            }
            self.set_draft(draft);
        }
    }

    /// This must run after rule 3. A crash-looping server does not exist between a failure and its
    /// next grant, so its alternative would look surplus.
    fn withdraw_surplus_alternatives(&mut self) {
        let alternatives = self.roster.alternatives.iter().sorted_by_key(|request| request.arrived);
        let is_surplus = |(at, request): &(usize, &Arc<Request>)| {
            *at >= self.assessment.crash_looping() || self.competes_for_quota(request)
        };
        let surplus = alternatives.enumerate().filter(is_surplus).map(|(_, r)| r.clone());
        for request in surplus.collect_vec() {
            self.withdraw(&request, Unwanted::Surplus);
        }
    }

    // The steps.

    fn open_slots(&self, count: usize) -> Vec<InstanceName> {
        self.roster.open_slots(&self.draft.state, self.call, count)
    }

    fn can_step(&self) -> bool {
        self.draft.steps.len() < STEPS_MAX
    }

    /// Stops a server, and returns whether the step was taken. The stop is for good, unless the
    /// server will soon free its place, and the service needs that place for another server.
    fn stop(&mut self, server: &Server) -> bool {
        let held = &server.held;
        let has_healthy_rank = server.is_dead() && server.nodes() > 1;
        let will_leave = server.is_shutting_down()
            || (server.counts() || has_healthy_rank)
                && (server.is_supervised() || server.uncollected().next().is_some());
        let for_good = !will_leave || !self.assessment.needs_place_of(server);
        let reason = self.reason_to_stop(server);
        self.step(|_, draft| draft.stop(held.name(), held.token, reason, for_good))
    }

    fn reason_to_stop(&self, server: &Server) -> &'static str {
        let is_outdated = self.memory.calls.is_outdated(&server.held.claim);
        match server.status {
            _ if server.is_dead() && server.orphaned_rank().is_some() => {
                "only orphaned processes remain"
            }
            _ if server.is_dead() || server.is_stranded() => "a rank is unreachable",
            AllocationStatus::Unhealthy => "unhealthy",
            AllocationStatus::Unknown => "its `run` is lost",
            AllocationStatus::Draining => "it is shutting down",
            _ if self.assessment.count > 0 && is_outdated => "outdated",
            _ if server.is_on_draining_worker() => "its worker is draining",
            AllocationStatus::Starting
            | AllocationStatus::Active
            | AllocationStatus::Unreachable
            | AllocationStatus::Stopping => "surplus",
        }
    }

    fn withdraw(&mut self, request: &Request, why: Unwanted) {
        // An earlier withdrawal may have let the queue grant it.
        if self.draft.state.request(request.name()).is_some() {
            self.step(|_, draft| draft.withdraw(request, why));
        }
    }

    /// Requests a server for the slot. It waits in the queue if it fits nowhere. Returns whether
    /// the slot now has a grant or a request.
    fn request(&mut self, template: &Template, slot: &InstanceName, kind: RequestKind) -> bool {
        let Some(waiting) = self.roster.request_for(slot) else {
            return self.step(|planner, draft| {
                let avoid = planner.avoidable_after_exit(template, slot);
                let claim = planner.claim_avoiding(template, slot, avoid);
                planner
                    .claim_now(draft, template, slot, avoid)
                    .or_else(|_| draft.queue(claim, kind))
            });
        };

        // The slot already has a waiting request, but our claim may fit where that one does not.
        // Another replica may have sent a larger version, or a former successor may exclude more
        // workers. If our claim is granted, the table removes the waiting request.
        let plain = self.claim_avoiding(template, slot, Avoid::Nothing);
        let differs = !template.version.matches(&waiting.claims[0])
            || waiting.claims[0].exclusions != plain.exclusions && !self.is_shutting_down();
        if differs && self.can_step() {
            let _ = self.try_step(|planner, draft| {
                planner.claim_now(draft, template, slot, Avoid::Nothing)
            });
        }
        true
    }

    /// The strictest level at which the claim fits once the other ranks of the slot's failed server
    /// have exited. Until then, the place of the rank that has failed may be the only free one.
    fn avoidable_after_exit(&self, template: &Template, slot: &InstanceName) -> Avoid {
        let leaving = self.roster.leaving_from(slot).filter(|server| server.nodes() > 1);
        let Some(Ok(state)) = leaving.map(|server| self.draft.after_exit(server)) else {
            return Avoid::Nothing;
        };

        let mut later = self.draft.clone();
        later.state = state;
        let fits = |level: &Avoid| {
            later.clone().claim(self.claim_avoiding(template, slot, *level)).is_ok()
        };
        Avoid::Nothing.and_stricter().find(fits).unwrap_or(Avoid::Nothing)
    }

    /// Claims a place that is free now. The first attempt avoids all workers with failed starts,
    /// each further one avoids less, and the last one avoids only what `avoid` names.
    fn claim_now(
        &self,
        draft: &mut Draft,
        template: &Template,
        slot: &InstanceName,
        avoid: Avoid,
    ) -> Result<(), Refusal> {
        let claims = avoid.and_stricter().map(|level| self.claim_avoiding(template, slot, level));
        let results = claims.dedup().map(|claim| draft.claim(claim));
        results.find_or_last(Result::is_ok).expect("there is a level")
    }

    fn claim_avoiding(&self, template: &Template, slot: &InstanceName, level: Avoid) -> Claim {
        let mut claim = template.claim_for(slot, self.draft.read_at);
        // Only this claim may use the quota of the slot's unreachable server. The exclusion changes
        // its shape, so it does not queue behind a request that is over the quota.
        if let Some(lost) = self.roster.unreachable_in(slot)
            && claim.placement.worker().is_none()
            && claim.exclusions.len() < limits::EXCLUSIONS_MAX
        {
            claim.exclusions.insert(lost.held.worker.clone(), [].into());
        }

        let failures = self.memory.recent_failures(&template.claim);
        failures.exclude(&mut claim, level, &self.assessment.proven_on);
        claim
    }

    /// Takes a step, unless the call has enough of them. Returns whether it was taken.
    fn step(&mut self, step: impl FnOnce(&Self, &mut Draft) -> Result<(), Refusal>) -> bool {
        if !self.can_step() {
            return false;
        }
        let result = self.try_step(step);
        self.obstacles
            .extend(result.as_ref().err().map(|why| Obstacle::refused(why, &self.roster)));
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
