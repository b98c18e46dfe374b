//! The command `Replace`: stops a server, and guarantees a place to its successor (decision 60).
//!
//! # Example
//!
//! A worker has two GPUs. ann's server `web.a` holds GPU 0, and its next version needs both.
//!
//! ```text
//! replace web.a by web.b   web.a is asked to end; web.b waits, and both GPUs are reserved for it
//! allocate job, wait       queued, although GPU 1 is idle
//! release web.a            web.b is granted
//! ```
//!
//! A vacancy alone would keep only GPU 0, so the job would get GPU 1, and the service would be
//! down.
//!
//! # Rules
//!
//! - The successor gets the place of the old server, and whatever else the queue would grant it
//!   now. If that is not enough, the command is refused, and the old server keeps running.
//! - Its request has a line of its own, and goes first within its priority. Its reservation is
//!   hard.
//! - It counts towards the quota as far as it needs more than the old server holds.
//! - It is granted once the old server has ended.
//! - It becomes an ordinary request if the old server is overdue, or if its place is lost: to a
//!   higher priority, a quarantine, or a worker that is no longer ready.
//!
//! # Ranks
//!
//! The old server and its successor can each have any number of ranks (`rules/ranks.rs`). All old
//! ranks are asked to end, and each new one gets a place. The successor does not wait for an old
//! rank that is out of contact, and does not get its place.
//!
//! # Placeholders
//!
//! If jobs take each freed GPU at once, `Replace` never finds a free place. The successor can then
//! take over the position of a waiting request. That is normally the request for an extra server.
//! If the quota or the budget allows none, it is a *placeholder*: a request that gets its turn like
//! any other, but only reserves its place. It is never granted, so it needs quota only for the
//! growth of a new version. Instead, only one placeholder of an owner has its turn at a time, and
//! it leaves the queue if no successor takes its free place within two minutes.
//!
//! `tests/scripts/successors` runs these cases.

use std::sync::Arc;

use itertools::Itertools as _;

use crate::command::arguments::Succession;
use crate::command::outcome::Outcome;
use crate::command::refusal::Refusal;
use crate::command::validate::check_claims;
use crate::levels::ROLLOUTS_LEVEL;
use crate::limits::PLACEHOLDER_TURN_MS;
use crate::placement::budget::Budget;
use crate::placement::claimant::QueueSearch;
use crate::placement::decision::Grantee;
use crate::rules::change::Change;
use crate::state::State;
use crate::state::quotas::most_lasting;
use crate::values::allocation::Allocation;
use crate::values::claim::Claim;
use crate::values::extensions::RequestExtensions;
use crate::values::invalid::Invalid;
use crate::values::lifecycle::StopCause;
use crate::values::names::{InstanceName, Millis, WorkerName};
use crate::values::place::Place;
use crate::values::request::{Departure, Guarantee, Request, Reservation, Status};
use crate::values::vacancy::Vacancy;

impl Change<'_> {
    pub(crate) fn replace(&mut self, succession: &Succession) -> Result<Outcome, Refusal> {
        let claims = match self.state.rank_of(&succession.claim) {
            Some(_) => succession.claim.with_further_ranks(),
            None => [succession.claim.clone()].into(),
        };
        check_claims(&claims, Succession::CONFIRM_WITHIN)?;
        if let Some(earlier) = self.recognise_retry(&claims, succession.options())? {
            return Ok(earlier);
        }

        // The checks of the claim need the table after the stop, so a refusal has to undo that.
        let before = self.state.clone();
        let result = self.stop_and_reserve(succession, &claims);
        if result.is_err() {
            *self.state = before;
            self.events.clear();
        }
        result
    }

    fn stop_and_reserve(
        &mut self,
        succession: &Succession,
        claims: &[Arc<Claim>],
    ) -> Result<Outcome, Refusal> {
        let mut options = succession.options();
        let mut to = self.grantee(claims, Succession::CONFIRM_WITHIN, options);
        let old = self.allocation_with_token(&succession.name, succession.token)?;
        self.check_may_succeed(&old, claims, &to)?;

        // An earlier head may still get the resources that look free.
        if self.state.queue.scans.lowest_cursor().is_some_and(|cursor| cursor < to.order_key) {
            return Err(Refusal::Overloaded);
        }
        if let Some(name) = &succession.instead_of {
            self.take_position_of(name, &mut to);
        }

        let rank = self.state.rank_of(&old.claim);
        let ranks = self.state.ranks_of(&old).into_iter().cloned().collect_vec();
        let mut stop = |held| self.ask_to_stop(held, StopCause::Requested, &succession.reason);
        let mut leaving = ranks.iter().map(&mut stop).collect_vec();
        leaving.retain(|held| rank.is_none() || !held.is_out_of_contact());
        options.extensions.replaced_ranks = rank.map(|rank| rank.nodes);

        self.check_request(claims, succession.known, &to)?;
        let find = |change: &mut Self, _: &[Arc<Vacancy>]| {
            change.with_budget(|state, budget| find_place(state, &leaving, claims, &to, budget))
        };
        // A rollback to more ranks finds the vacancies of the further ones.
        let places = self.as_seen_by(&to, &claims[1..], find)?;
        let excesses =
            self.state.excesses_in_exchange_for(&leaving, &to.owner, claims, to.order_key);
        if claims.len() == 1 && !excesses.is_empty() {
            self.limit_draining_shares(&to.owner, &succession.claim);
        }
        self.enqueue(claims, options, succession.lease, to)?;

        let request = self.state.request(&succession.claim.name).expect("it is queued").clone();
        let reservation = Reservation { places, is_hard: true };
        let guarantee = Guarantee { replaces: old.name().clone(), reservation };
        let status = Status::Guaranteed(Arc::new(guarantee));
        Ok(Outcome::Waiting(self.change_head(Request { status, ..Request::clone(&request) })))
    }

    /// Refuses the command unless the caller could also get the place by stopping this server, and
    /// restarting it in its slot.
    fn check_may_succeed(
        &self,
        old: &Allocation,
        claims: &[Arc<Claim>],
        to: &Grantee,
    ) -> Result<(), Refusal> {
        // A restore can leave a server without a slot. Its time limit could not continue.
        let has_slot = old.claim.slot == claims[0].slot;
        let is_allowed = old.grant.by == to.by
            && old.stop.is_none()
            && self.state.rank_of(&old.claim).is_none_or(|rank| rank.number == 0)
            && (has_slot || old.claim.slot.is_none() && old.limit.is_none())
            && self.state.has_right_to_restart(old)
            && to.can_continue(self.state, claims, old);
        if is_allowed {
            return Ok(());
        }

        let limit = "a running server of the same caller and slot that could keep its place";
        Err(Invalid::new("name", old.name(), limit).into())
    }

    /// Withdraws a waiting request of the same caller. The successor can then use whatever that
    /// request has reserved, and the vacancy of its slot.
    fn take_position_of(&mut self, name: &InstanceName, to: &mut Grantee) {
        let is_own = |request: &&Arc<Request>| request.requested_by == to.by;
        let Some(request) = self.state.request(name).filter(is_own).cloned() else { return };

        let is_ordinary_head = self.state.queue.is_head(&request) && request.guarantee().is_none();
        if is_ordinary_head && !request.preemptible && request.priority == to.options.priority {
            to.order_key = request.order_key();
        }
        if self.state.feature_level >= ROLLOUTS_LEVEL {
            self.give_up(self.state.vacancies_for(&request).cloned().collect());
        }
        self.dequeue(&request, Departure::Stopped { reason: "superseded".into() });
    }

    /// Reserves the place that a placeholder would be granted now. Returns false if there is none.
    pub(super) fn keep_free_place(
        &mut self,
        head: &Arc<Request>,
        changed: Option<&WorkerName>,
    ) -> bool {
        let fits_in_reservation = |state: &State, budget: &mut _| {
            QueueSearch::of(state, head).fit_in_reservation(head.places(), budget)
        };
        if self.with_budget(fits_in_reservation).is_some() {
            self.limit_turn(head);
            return true;
        }
        if head.extensions.turn_ends.is_some() {
            self.set_turn_end(head, None);
            return true;
        }

        let Some(places) = self.find_free_places(head, changed) else { return false };
        // The reservation stands in for a grant. So it is hard, and no limit on reservations
        // applies.
        let reservation = Reservation { places, is_hard: true };
        let status = Status::Reserved(Arc::new(reservation));
        if status != head.status {
            let extensions = RequestExtensions { turn_ends: self.end_of_turn(), ..head.extensions };
            self.change_head(Request { status, extensions, ..Request::clone(head) });
        }
        true
    }

    /// Starts the time for which a placeholder keeps its free place, or ends it. The owner can
    /// renew the lease of the placeholder, so that is no limit.
    fn limit_turn(&mut self, head: &Arc<Request>) {
        match head.extensions.turn_ends {
            None => self.set_turn_end(head, self.end_of_turn()),
            Some(end) if end <= self.state.clock.now => {
                let reason = "no successor has taken its place".into();
                self.dequeue(head, Departure::Stopped { reason });
            }
            Some(_) => {}
        }
    }

    /// The end of a turn that begins now.
    fn end_of_turn(&self) -> Option<Millis> {
        let end = Millis(self.state.clock.now.0 + PLACEHOLDER_TURN_MS);
        (self.state.feature_level >= ROLLOUTS_LEVEL).then_some(end)
    }

    fn set_turn_end(&mut self, head: &Request, turn_ends: Option<Millis>) {
        if turn_ends != head.extensions.turn_ends {
            let extensions = RequestExtensions { turn_ends, ..head.extensions };
            let head = self.change_head(Request { extensions, ..head.clone() });
            self.state.queue.scans.schedule_head(head.order_key());
        }
    }

    /// Grants a successor whose old server has ended, or ends a guarantee that cannot be kept.
    pub(super) fn serve_successor(&mut self, head: &Arc<Request>) {
        let replaced = self.state.replaced_by(head).into_iter().cloned().collect_vec();
        let fit = |state: &State, budget: &mut _| {
            QueueSearch::of(state, head).fit_in_reservation(head.places(), budget)
        };

        if replaced.is_empty()
            && let Some(places) = self.with_budget(fit)
        {
            return self.grant_kept(head, places);
        }

        let will_fit = |state: &State, budget: &mut _| {
            let mut later = state.after_end_of(&replaced);
            for place in head.places() {
                later.change_worker(&place.worker, |worker| worker.free_closing_ports());
            }
            fit(&later, budget).is_some()
        };
        if replaced.iter().any(|old| old.overdue) || !self.with_budget(will_fit) {
            self.set_status(head, Status::Waiting);
        }
    }
}

impl State {
    /// Schedules the successors of lower priorities whose places this head may have reserved.
    pub(super) fn schedule_successors_below(&mut self, head: &Request) {
        let queue = &self.queue;
        let beside =
            head.reserved_workers().flat_map(|name| queue.reserved_on.values(name.clone()));
        let outranked = beside.filter(|other| {
            let other = queue.get(other.arrived);
            other.guarantee().is_some() && other.priority < head.priority
        });
        for order_key in outranked.collect::<Vec<_>>() {
            self.queue.scans.schedule_head(order_key);
        }
    }

    /// Whether another placeholder of the same owner has its turn. Without this limit, an owner
    /// with many services could keep all GPUs idle, whatever its quota is.
    pub(super) fn is_behind_other_placeholder(&self, head: &Request) -> bool {
        let reserved = self.queue.reserved_by.values(head.owner.clone());
        let mut others = reserved.map(|other| self.queue.get(other.arrived));
        others.any(|other| {
            other.arrived != head.arrived && other.is_placeholder() && other.has_hard_reservation()
        })
    }

    /// A copy of the table in which these allocations have ended, and have left no vacancies.
    fn after_end_of(&self, ranks: &[Arc<Allocation>]) -> State {
        let mut later = self.clone();
        for held in ranks {
            later.change_worker(&held.worker, |worker| worker.free(held, None));
            later.drop_allocation(held.name());
        }
        later
    }
}

/// Finds the places that the claims would get if the ranks in `old` ended now. It prefers their
/// places, unless a preferred worker is free.
fn find_place(
    state: &State,
    old: &[Arc<Allocation>],
    claims: &[Arc<Claim>],
    to: &Grantee,
    budget: &mut Budget,
) -> Result<Vec<Place>, Refusal> {
    let mut later = state.after_end_of(old);
    later.refresh_free_index();
    let search = to.search(&later, claims);
    let excesses = state.excesses_in_exchange_for(old, &to.owner, claims, to.order_key);

    let now = state.clock.now;
    let in_service = old.iter().filter(|held| state.is_in_service(held)).take(claims.len());
    let vacate =
        |held: &Arc<Allocation>| Arc::new(Vacancy { ended: held.clone(), since: now, until: now });
    let vacancies = in_service.map(vacate).collect_vec();
    if vacancies.len() == claims.len()
        && let Some(places) = search.fit_as_restart(&vacancies, budget)
    {
        let preferred = excesses.is_empty().then(|| search.fit_better_than(&places, budget));
        return Ok(preferred.flatten().unwrap_or(places));
    }

    let name = old.first().map_or_else(|| claims[0].name.clone(), |held| held.claim.server_name());
    let no_place = || Refusal::NoPlaceForSuccessor { name };
    let Some(excess) = most_lasting(excesses.clone()) else {
        return search.fit(old.first().map(|held| &held.worker), budget).ok_or_else(no_place);
    };
    if let Some(places) = search.fit_on_own_gpus(budget) {
        return Ok(places);
    }

    match state.draining_shares(&to.owner, claims) {
        Some(draining) if draining.allows(&excesses) => {
            search.fit_instead_of(&draining, budget).ok_or_else(no_place)
        }
        _ => Err(Refusal::OverQuota(excess)),
    }
}
