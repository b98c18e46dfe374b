//! A slot is one long-running server: it keeps its place from one allocation to the next (decision
//! 52).
//!
//! # Example
//!
//! A worker has one GPU. ann's server `web.a` holds it for the slot `web`, and bob's job waits.
//!
//! ```text
//! release web.a                the slot has a vacancy on the GPU, and bob still waits
//! allocate web.b for slot web  granted, with the age and the time limit of web.a
//! release web.b                the slot has a vacancy again
//! 30 s pass                    the vacancy expires, and bob's job is granted
//! ```
//!
//! # Rules
//!
//! - A [`Vacancy`] begins only when its allocation is freed, so two programs never hold the same
//!   memory. `State::keeps_place` decides whether there is one.
//! - It counts towards its owner's quota, caps and share, like the allocation before. If the caller
//!   has joined or left a team meanwhile, it belongs to the new owner.
//! - `placement/claimant.rs` decides which other requests may use it. It ends if a part of it is
//!   taken, or goes out of service.
//! - A claim of the same owner and slot that fits into it goes before all reservations up to its
//!   priority. A claim that does not fit competes like a new one, but may use the vacancy too.
//! - A new claim leaves it for a free place on one of its preferred workers.
//! - Its 30 s stand still while a waiting request of the slot accepts its worker. It still ends at
//!   the time limit, and half an hour after the slot's last working server.
//! - After its first 30 s, a waiting restart that is earlier in the queue may take it.
//! - The next allocation of the slot inherits the age, wherever it is placed. So the queue sees one
//!   long-running server, which ends when a vacancy stays unused.
//! - Its own claim and quota give its time limit, unless an operator has set a longer one. The
//!   limit counts from the same moment as before. If no time remains, the claim is a new arrival.
//!
//! `ranks.rs` has the exceptions for the ranks of a server. The scripts `restart*` in
//! `tests/scripts` run these cases.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use itertools::Itertools as _;

use super::change::Change;
use crate::command::outcome::Event;
use crate::command::refusal::Refusal;
use crate::levels::{ROLLOUTS_LEVEL, SERVICES_LEVEL};
use crate::limits::{EXPIRIES_PER_TICK_MAX, VACANCY_TTL_MS};
use crate::placement::decision::{Decision, Entitlement, Grantee, Placed};
use crate::state::State;
use crate::values::allocation::{Allocation, HeldGpu, ReleaseReason};
use crate::values::claim::Claim;
use crate::values::clock::Restart;
use crate::values::lifecycle::StopCause;
use crate::values::names::Millis;
use crate::values::place::Place;
use crate::values::request::Request;
use crate::values::vacancy::{OwnedSlot, Vacancy};

impl Change<'_> {
    /// The value of the extension `is_own_stop` after another request to end the allocation.
    pub(super) fn is_own_stop(&self, held: &Allocation, cause: StopCause) -> Option<bool> {
        if !held.is_restartable() {
            return held.extensions.is_own_stop;
        }

        Some(match cause {
            StopCause::Released => true,
            StopCause::Requested => {
                // The `run` of a handover may have another identity than its scheduler.
                let is_holder = self.caller.is_some_and(|caller| {
                    held.is_owned_by(caller) || held.changed_by.as_ref() == Some(&caller.name)
                });
                is_holder || self.state.owner_of(self.caller) == held.owner
            }
            StopCause::Preempted
            | StopCause::Evicted
            | StopCause::Idle
            | StopCause::Expired
            | StopCause::Forced => false,
        })
    }

    /// Leaves a vacancy for an allocation that was just freed, or else records the end of a job.
    pub(super) fn vacate(&mut self, held: &Arc<Allocation>, why: &ReleaseReason) {
        if matches!(why, ReleaseReason::Forced { .. }) || !self.state.keeps_place(held) {
            return self.record_end(held);
        }
        if held.claim.slot.as_ref().is_some_and(|slot| self.state.is_filled(slot)) {
            return;
        }

        let expires = self.state.start_limit(Millis(VACANCY_TTL_MS)).ends();
        let until = held.limit.map_or(expires, |limit| limit.ends().min(expires));
        let ended = self.state.with_next_owner(held);
        let vacancy = Vacancy { ended: ended.clone(), since: self.state.clock.now, until };
        self.end_vacancy(&vacancy.key());
        self.state.put_vacancy(Arc::new(vacancy));

        // The event of the release has only the former owner.
        if ended.owner != held.owner {
            self.update_standings(&ended);
            self.state.schedule_quota(&ended.owner);
        }
    }

    /// Runs `step` on the table without the vacancies that these claims would fill, so that a
    /// restart competes with its own vacancy neither for resources nor for the quota. A new arrival
    /// gets a new time limit, so it may use the vacancy of its slot only if no request waits.
    pub(super) fn as_seen_by<T>(
        &mut self,
        to: &Grantee,
        claims: &[Arc<Claim>],
        step: impl FnOnce(&mut Self, &[Arc<Vacancy>]) -> T,
    ) -> T {
        let state = &*self.state;
        let slots = claims.iter().filter_map(|claim| claim.slot.clone());
        let own = slots.filter_map(|slot| state.vacancies.get(&(to.owner.clone(), slot)));
        let own = own
            .filter(|own| state.queue.is_empty() || to.can_continue(state, claims, &own.ended))
            .cloned()
            .collect_vec();

        for vacancy in &own {
            self.state.take_vacancy(&vacancy.key());
        }
        let result = step(self, &own);
        for vacancy in own {
            self.state.put_vacancy(vacancy);
        }
        result
    }

    /// Places new claims in the vacancies of their slots. If they do not fit there, they compete
    /// like any others with `place_as_new`, but may use those vacancies too.
    pub(super) fn restart_or_else(
        &mut self,
        claims: &[Arc<Claim>],
        to: &Grantee,
        place_as_new: impl FnOnce(&mut Self) -> Result<Placed, Refusal>,
    ) -> Result<Placed, Refusal> {
        if let Some(places) = self.find_restart(claims, to) {
            self.check_lease(to.options.wait, 0)?;
            self.check_leases(claims)?;
            let kept = |places| Decision::from_places(places, Entitlement::Kept);
            let preferred = self.find_preferred(claims, to, &places);
            return Ok(Placed::Now(preferred.unwrap_or_else(|| kept(places))));
        }

        // A claim outside the slots must not get their places by joining the gang.
        let is_gang = claims.len() > 1;
        let has_only_slots = claims.iter().all(|claim| claim.slot.is_some());
        if is_gang && !(has_only_slots && self.state.feature_level >= ROLLOUTS_LEVEL) {
            return place_as_new(self);
        }

        self.as_seen_by(to, claims, |change, own| match place_as_new(change)? {
            // A member can get the place of another one, and with it the time limit. The plan of a
            // gang contains a copy of this table, which lacks the vacancies, so only its places are
            // used.
            Placed::Now(decision) if is_gang && !own.is_empty() => {
                let taken = decision.take(&mut change.state.clone(), claims);
                let places = taken.into_iter().map(|(_, place)| place).collect();
                let open =
                    own.iter().filter(|own| to.can_continue(change.state, claims, &own.ended));
                Ok(Placed::Now(Decision::from_places(
                    places,
                    Entitlement::Turn(open.cloned().collect()),
                )))
            }
            placed => Ok(placed),
        })
    }

    /// Finds free places of which more are on preferred workers than of the `kept` ones. The claims
    /// compete for these like new ones.
    fn find_preferred(
        &mut self,
        claims: &[Arc<Claim>],
        to: &Grantee,
        kept: &[Place],
    ) -> Option<Decision> {
        // An earlier head may still get the resources that look free.
        if claims[0].preferred().is_empty() || self.state.needs_dispatch() {
            return None;
        }

        self.state.refresh_free_index();
        self.as_seen_by(to, claims, |change, own| {
            if change.state.excess(&to.owner, claims, to.order_key).is_some() {
                return None;
            }
            let places = change.with_budget(|state, budget| {
                to.search(state, claims).fit_better_than(kept, budget)
            })?;
            Some(Decision::from_places(places, Entitlement::Turn(own.to_vec())))
        })
    }

    /// Finds a place for each claim within the vacancy of its slot.
    pub(super) fn find_restart(
        &mut self,
        claims: &[Arc<Claim>],
        to: &Grantee,
    ) -> Option<Vec<Place>> {
        self.as_seen_by(to, claims, |change, own| {
            let is_restart = own.len() == claims.len()
                && own.iter().all(|own| to.can_continue(change.state, claims, &own.ended));
            if !is_restart || to.options.preemptible {
                return None;
            }
            change.with_budget(|state, budget| to.search(state, claims).fit_as_restart(own, budget))
        })
    }

    /// Applies the rules of slots to a new allocation, before it is stored.
    pub(super) fn continue_slot(
        &mut self,
        new: &mut Allocation,
        to: &Grantee,
        entitlement: &Entitlement,
    ) {
        self.inherit(new);
        if let Entitlement::Turn(open) = entitlement {
            continue_limit_of_gpus(new, open);
        }
        self.exempt_replaced(&new.claim, to);
    }

    /// Lets a new allocation continue the previous one of its slot, which has left a vacancy or is
    /// about to end.
    fn inherit(&mut self, new: &mut Allocation) {
        let Some(slot) = new.owned_slot() else { return };
        let now = self.state.clock.now;
        let vacancy = self.end_vacancy(&slot);
        let (old, end) = if let Some(vacancy) = &vacancy {
            (vacancy.ended.clone(), vacancy.since)
        } else if let Some(outgoing) = self.state.outgoing(&slot) {
            (outgoing.clone(), now)
        } else {
            return;
        };

        let time = new.limit.map(|limit| self.state.total_time(&new.claim, &old, limit.time));
        if !self.state.has_time_left(&old, time) {
            if vacancy.is_some() {
                self.record_end(&old);
            }
            return;
        }

        if let Some(continued) = time.and_then(|time| old.continued_limit(time)) {
            new.limit = Some(continued);
            new.extensions.operator_time = old.extensions.operator_time;
        }
        new.grant.clock = old.grant.clock;
        let restart = Restart { at: now, down_since: old.down_since(end) };
        new.extensions.restart = Some(Arc::new(restart));
        new.extensions.fallback = self.state.fallback_after(&old, end, new);
    }

    /// Lets the time since `from` pass for the vacancies, except for those whose slots wait.
    /// Returns true if one has outlasted its first 30 s, so that earlier restarts may take it.
    pub(super) fn advance_vacancies(&mut self, from: Millis) -> bool {
        let now = self.state.clock.now;
        let mut has_prolonged = false;

        for vacancy in self.state.first_vacancies() {
            let until = match self.state.request_for(&vacancy) {
                // The request is a new arrival, so no restart will come.
                Some(request) if !self.state.can_continue(request, &vacancy.ended) => now,
                Some(request) if self.state.accepts_worker_of(request, &vacancy) => {
                    vacancy.until_after_pause(from, now)
                }
                _ if self.state.is_kept_for_rollback(&vacancy) => {
                    vacancy.until_after_pause(from, now)
                }
                _ => vacancy.until,
            };

            if until <= now {
                self.forfeit_vacancy(&vacancy.key());
            } else if until != vacancy.until {
                self.work += 1;
                let is_newly_prolonged = vacancy.is_prolonged(now) && !vacancy.is_prolonged(from);
                has_prolonged |= is_newly_prolonged;
                if is_newly_prolonged && self.state.is_lent(&vacancy) {
                    self.state.schedule_worker_scan(&vacancy.ended.worker);
                }
                self.state.take_vacancy(&vacancy.key());
                self.state.put_vacancy(Arc::new(Vacancy { until, ..Vacancy::clone(&vacancy) }));
            }
        }
        has_prolonged
    }

    /// Schedules the requests for which vacancies are kept, also those that are no heads.
    pub(super) fn schedule_waiting_restarts(&mut self) {
        let state = &*self.state;
        let vacancies = state.first_vacancies();
        let requests = vacancies.iter().filter_map(|vacancy| state.request_for(vacancy));
        let requests: BTreeMap<_, _> =
            requests.map(|request| (request.arrived, request.clone())).collect();

        for request in requests.values() {
            self.work += 1;
            self.state.schedule_restart(request);
        }
    }

    /// Ends the vacancies that were open to a request, and that its grant has taken. A share of a
    /// GPU could otherwise displace another vacancy on it, which did not have to yield.
    pub(super) fn end_used_places(&mut self, entitlement: &Entitlement) {
        let Entitlement::Turn(open) = entitlement else { return };
        let slots: BTreeSet<_> = open.iter().map(|vacancy| vacancy.key()).collect();
        let workers: BTreeSet<_> = open.iter().map(|vacancy| &vacancy.ended.worker).collect();

        for name in workers {
            let Some(worker) = self.state.worker(name) else { continue };
            let is_open = |vacancy: &Vacancy| slots.contains(&vacancy.key());
            for vacancy in self.state.displaced_among(worker, is_open) {
                self.forfeit_vacancy(&vacancy.key());
            }
        }
    }

    /// Ends the vacancies whose resources the command has granted, or taken out of service.
    pub(super) fn end_displaced_vacancies(&mut self) {
        if self.state.vacancies.is_empty() {
            return;
        }

        let changed = self.events.iter().filter_map(|event| match event {
            Event::Allocated(held) if !held.claim.has_only_ports() => Some(&held.worker),
            Event::Worker(worker) => Some(&worker.name),
            Event::WorkerRemoved(name) => Some(name),
            _ => None,
        });
        for name in changed.cloned().collect::<BTreeSet<_>>() {
            let all = self.state.vacancies_on(&name).cloned().collect_vec();
            self.work += all.len() as u64;
            let displaced = match self.state.worker(&name) {
                Some(worker) => self.state.displaced_vacancies(worker),
                None => all,
            };
            for vacancy in displaced {
                self.forfeit_vacancy(&vacancy.key());
            }
        }
    }

    /// Ends a vacancy without a restart. For the queue, this is the end of a job.
    pub(crate) fn forfeit_vacancy(&mut self, slot: &OwnedSlot) {
        if let Some(vacancy) = self.end_vacancy(slot) {
            self.record_end(&vacancy.ended);
        }
    }

    /// Removes a vacancy, and lets the queue examine its resources and its part of the quota.
    fn end_vacancy(&mut self, slot: &OwnedSlot) -> Option<Arc<Vacancy>> {
        let vacancy = self.state.take_vacancy(slot)?;
        self.update_standings(&vacancy.ended);
        self.schedule_around(&vacancy.ended);
        self.state.schedule_quota_after(&vacancy.ended);
        Some(vacancy)
    }
}

impl State {
    /// The allocation with the owner that its restart will have. That differs if the caller has
    /// joined or left a team since the grant.
    fn with_next_owner(&self, held: &Arc<Allocation>) -> Arc<Allocation> {
        let waiting = held.claim.slot.as_ref().and_then(|slot| self.queue.for_slot(slot));
        let owner = match waiting.filter(|request| request.requested_by == held.grant.by) {
            Some(request) => request.owner.clone(),
            None => self.owner_named(held.grant.by.as_deref()),
        };

        if self.feature_level < SERVICES_LEVEL || owner == held.owner {
            return held.clone();
        }
        Arc::new(Allocation { owner, ..Allocation::clone(held) })
    }

    /// The vacancies that a tick examines: those that expire first.
    fn first_vacancies(&self) -> Vec<Arc<Vacancy>> {
        let first = self.indexes.vacancy_ends.iter().take(EXPIRIES_PER_TICK_MAX);
        first.map(|(_, slot)| self.vacancies[slot].clone()).collect()
    }

    /// Whether the request's claim for the slot of a vacancy may be placed on its worker.
    fn accepts_worker_of(&self, request: &Request, vacancy: &Vacancy) -> bool {
        let claim = request.claims.iter().find(|claim| claim.slot == vacancy.ended.claim.slot);
        let (Some(claim), Some(worker)) = (claim, self.worker(&vacancy.ended.worker)) else {
            return false;
        };
        claim.placement.accepts(worker) && !claim.excludes_worker(worker)
    }
}

/// Shortens the limit of an allocation that gets a GPU from one of its owner's `open` vacancies.
/// Otherwise an owner could evade its `max_time` by passing the GPU from slot to slot.
fn continue_limit_of_gpus(new: &mut Allocation, open: &[Arc<Vacancy>]) {
    for old in open.iter().map(|vacancy| &vacancy.ended) {
        let was_held = |gpu: &HeldGpu| old.gpus.iter().any(|held| held.index == gpu.index);
        let is_taken = old.worker == new.worker && new.gpus.iter().any(was_held);

        if let Some(own) = new.limit.filter(|_| is_taken && old.owner == new.owner)
            && let Some(continued) = old.continued_limit(own.time)
            && continued.ends() < own.ends()
        {
            new.limit = Some(continued);
        }
    }
}
