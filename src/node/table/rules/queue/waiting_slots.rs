//! Claims with slots in the queue. This is how a service grows on a full cluster, or leaves a dead
//! machine (decision 37).
//!
//! # Example
//!
//! All GPUs are busy. A and B are replicas of a scheduler, and web.a fills the slot `web`.
//!
//! ```text
//!    the worker of web.a becomes LOST
//! A: allocate web.b for slot web, wait   queued
//! B: allocate web.c for slot web, wait   refused: web.b waits for the slot
//!    the lease of A expires              web.b leaves the queue
//! B: allocate web.d for slot web, wait   queued
//!    the worker of web.a returns         web.d leaves the queue, because the slot is filled
//! ```
//!
//! # Rules
//!
//! - A slot has at most one waiting request, and none while it is filled. So a grant from the queue
//!   need not check the slot again.
//! - A waiting request does not fill its slot. Another claim that fits now is granted, such as the
//!   rollback of a version that is too large.
//! - A request gets the vacancy of its slot like a claim that arrives then (`rules/restarts.rs`),
//!   even if it is not the head of its line. If it needs more, it competes for the rest in its
//!   turn, and its own vacancies count as free in each of its searches.
//! - A head neither preempts nor reserves while its slot has an *outgoing* allocation, which will
//!   leave that vacancy. Otherwise each step of a rollout would preempt a job for nothing.
//!
//! `tests/scripts/queue_slots` runs these cases.

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::command::outcome::Event;
use crate::command::refusal::Refusal;
use crate::placement::budget::Budget;
use crate::placement::claimant::{Access, Claimant, QueueSearch};
use crate::rules::change::Change;
use crate::state::State;
use crate::state::kept_places::KeptPlace;
use crate::state::queue::scans::Scan;
use crate::values::allocation::Allocation;
use crate::values::claim::Claim;
use crate::values::names::{InstanceName, Revision};
use crate::values::place::Place;
use crate::values::quota::Excess;
use crate::values::request::{Departure, Request};
use crate::values::vacancy::Vacancy;

impl State {
    /// Finds an allocation that is about to end, and to leave a vacancy for the request.
    pub(super) fn outgoing_for(&self, request: &Request) -> Option<&Arc<Allocation>> {
        if request.preemptible {
            return None;
        }
        if request.guarantee().is_some() {
            return self.replaced_by(request).first().copied();
        }
        let outgoing = |slot: &InstanceName| self.outgoing(&(request.owner.clone(), slot.clone()));
        request.slots().filter_map(outgoing).find(|old| self.can_continue(request, old))
    }

    /// The reason why the quota does not allow the grant of a waiting request.
    pub(super) fn excess_of(&self, request: &Request) -> Option<Excess> {
        let order_key = self.queue.restart_order(request);
        self.without_vacancies_for(request).excess(&request.owner, &request.claims, order_key)
    }

    /// The vacancies on the workers of these places that a waiting restart may use.
    pub(super) fn open_vacancies(&self, request: &Request, places: &[Place]) -> Vec<Arc<Vacancy>> {
        if self.vacancies_for(request).next().is_none() {
            return Vec::new();
        }

        let workers: BTreeSet<_> = places.iter().map(|place| &place.worker).collect();
        let all = workers.into_iter().flat_map(|worker| self.vacancies_on(worker));
        let claimant = Claimant::BlockedRestart(request);
        let search = QueueSearch { claimant, ..QueueSearch::of(self, request) };
        let is_open = |vacancy: &&Arc<Vacancy>| {
            let access = search.access_to(KeptPlace::Vacancy(vacancy), &mut Budget::default());
            matches!(access, Access::Own | Access::Yielded)
        };
        all.filter(is_open).cloned().collect()
    }
}

impl Change<'_> {
    /// Refuses a second waiting request for a slot.
    pub(super) fn check_slots_not_awaited(&self, claims: &[Arc<Claim>]) -> Result<(), Refusal> {
        for slot in claims.iter().filter_map(|claim| claim.slot.as_ref()) {
            if let Some(request) = self.state.queue.for_slot(slot) {
                return Err(Refusal::SlotAwaited { slot: slot.clone(), request: request.clone() });
            }
        }
        Ok(())
    }

    /// Refuses a caller who may not stop the request that it would remove by filling the slot.
    pub(crate) fn check_may_overtake(&self, slot: &InstanceName) -> Result<(), Refusal> {
        if let (Some(caller), Some(request)) = (self.caller, self.state.queue.for_slot(slot))
            && !self.state.is_accessible(caller, request.name())
        {
            let waiting = request.owner.qualify(request.name());
            let what = format!("cannot use slot {slot}, because {waiting} waits for it");
            return Err(Refusal::no_access(caller.name.clone(), what));
        }
        Ok(())
    }

    /// Removes the requests whose slots the command has filled, and schedules those whose
    /// outgoing allocations it may have changed.
    pub(crate) fn review_awaited_slots(&mut self) {
        for at in 0..self.events.len() {
            let event = &self.events[at];
            let Some(slot) = event.allocation().and_then(|held| held.claim.slot.as_ref()) else {
                continue;
            };
            let Some(request) = self.state.queue.for_slot(slot).cloned() else { continue };

            let is_filled = matches!(event, Event::Allocated(_)) || self.state.is_filled(slot);
            if is_filled {
                self.dequeue(&request, Departure::SlotFilled);
            } else if self.state.queue.is_head(&request) {
                self.state.queue.scans.schedule_head(request.order_key());
            }
        }
    }

    /// Grants a request if it fits into the vacancies of its slots. Otherwise it competes in its
    /// turn.
    pub(super) fn serve_restart(&mut self, arrived: Revision) {
        let Some((request, _)) = self.state.queue.requests.get(&arrived).cloned() else { return };
        if request.guarantee().is_some() || request.is_placeholder() {
            return self.state.queue.scans.schedule_head(request.order_key());
        }

        if let Some(places) = self.find_restart(&request.claims, &self.grantee_of(&request)) {
            self.grant_kept(&request, places);
        } else if self.state.queue.is_head(&request) {
            self.state.queue.scans.schedule_head(request.order_key());
        } else if self.state.vacancies_for(&request).next().is_some() {
            self.serve_behind_head(&request);
        }
    }

    /// Grants a restart that needs more than its vacancies, once the heads have had their turn. The
    /// head of its own line cannot use these vacancies, so waiting for it would keep them idle.
    fn serve_behind_head(&mut self, request: &Arc<Request>) {
        let order_key = self.state.queue.restart_order(request);
        let scans = &mut self.state.queue.scans;
        if scans.lowest_cursor().is_some_and(|other| other < order_key) {
            return scans.schedule(Scan::Restart(request.arrived), order_key);
        }

        if let Some(places) = self.find_around_vacancy(request) {
            self.grant(request, places);
        }
    }

    /// Finds places for a waiting restart that needs more than its vacancies. It prefers its own
    /// worker, and takes the vacancies of later restarts only if it fits nowhere else.
    pub(super) fn find_around_vacancy(&mut self, request: &Request) -> Option<Vec<Place>> {
        let own_worker = self.state.vacancies_for(request).next()?.ended.worker.clone();
        if self.state.excess_of(request).is_some() {
            return None;
        }

        self.state.refresh_free_index();
        let mut fit = |claimant| {
            self.with_budget(|state, budget| {
                let order_key = state.queue.restart_order(request);
                let search = QueueSearch { order_key, claimant, ..QueueSearch::of(state, request) };
                let on_own_worker = search.fit_on(&own_worker, budget);
                on_own_worker.or_else(|| search.fit(Some(&own_worker), budget))
            })
        };
        if let Some(places) = fit(Claimant::Waiting(request)) {
            return Some(places);
        }

        // A gang that still gets the place of a draining member needs none of another slot.
        let places = fit(Claimant::BlockedRestart(request))?;
        self.state.outgoing_for(request).is_none().then_some(places)
    }
}
