//! The command `Dispatch`, which runs the pending scans and serves their heads.

use std::collections::BTreeSet;
use std::sync::Arc;

use portwarden_identity::is_user_name;
use portwarden_planted::{self as planted, Bug};

use crate::command::outcome::{Event, Outcome};
use crate::limits::ACCOUNT_BACKTRACKING_STEPS_MAX;
use crate::placement::budget::Budget;
use crate::placement::claimant::QueueSearch;
use crate::placement::decision::{Decision, Entitlement, Grantee};
use crate::rules::change::Change;
use crate::state::State;
use crate::state::queue::scans::Scan;
use crate::values::allocation::Allocation;
use crate::values::lifecycle::Phase;
use crate::values::names::{Millis, WorkerName};
use crate::values::place::Place;
use crate::values::request::{Departure, OrderKey, Request, Status};

/// The units of work to update the indexes for one head.
pub(super) const HEAD_WORK: u64 = 8;

impl Change<'_> {
    /// Runs the pending scans until a head changes, which adds an event. Stopping there gives each
    /// grant a revision, and therefore a fencing token, of its own.
    pub(crate) fn dispatch(&mut self) -> Outcome {
        while self.events.is_empty()
            && self.work < self.dispatch_work_max
            && let Some((cursor, scan)) = self.state.queue.scans.pop()
        {
            self.work += 1;
            match &scan {
                Scan::Restart(arrived) => {
                    self.serve_restart(*arrived);
                    continue;
                }
                // The reservation may have kept a restart from its vacancy.
                Scan::ReservationEnded(worker) if cursor == OrderKey::default() => {
                    self.state.schedule_restarts_on(worker);
                }
                _ => {}
            }

            let Some(order_key) = self.state.next_head(&scan, cursor) else { continue };
            let scans = &mut self.state.queue.scans;
            if scans.lowest_cursor().is_some_and(|other| other < order_key) {
                scans.schedule(scan, order_key);
                continue;
            }
            if !matches!(scan, Scan::Head(_)) {
                scans.schedule(scan.clone(), order_key.next());
            }
            let head = self.state.queue.get(order_key.arrived).clone();
            self.serve(&head, &scan);
        }
        Outcome::Dispatched
    }

    /// Advances a head. If it must still wait, it preempts, reserves, or moves its reservation.
    fn serve(&mut self, head: &Arc<Request>, scan: &Scan) {
        if head.guarantee().is_some() {
            return self.serve_successor(head);
        }

        let is_of_user = head.requested_by.as_deref().is_some_and(is_user_name);
        self.budget.backtracking_steps_max =
            is_of_user.then_some(ACCOUNT_BACKTRACKING_STEPS_MAX * head.claims.len() as u64);
        let still_waits = self.with_budget(|state, budget| concerns(state, scan, head, budget))
            && !self.advance(head, scan.worker());
        if still_waits && !head.preemptible && !self.preempt(head) {
            self.reserve(head, scan.worker());
        }
    }

    /// Takes the first of these steps that applies to a head, and returns false if none does:
    ///
    /// 1. Correct its standing.
    /// 2. Grant it, or mark it as over quota. A placeholder only reserves its place.
    /// 3. Let it await the outgoing allocation of its slot.
    /// 4. Reset a status that no longer applies.
    ///
    /// The search for its place starts at the worker `changed`.
    fn advance(&mut self, head: &Arc<Request>, changed: Option<&WorkerName>) -> bool {
        if self.state.standing_of(head) != head.standing {
            let head = self.change_head(Request::clone(head));
            self.state.queue.scans.schedule_head(head.order_key());
            return true;
        }

        if head.is_placeholder() {
            if let Some(limit) = self.state.limit_of_growth(head) {
                self.set_status(head, self.state.status_over(head, limit));
                return true;
            }
            if self.state.is_behind_other_placeholder(head) {
                self.set_status(head, Status::Waiting);
                return true;
            }
            return self.keep_free_place(head, changed) || self.reset_stale_status(head, changed);
        }

        if let Some(places) = self.find_around_vacancy(head) {
            self.grant(head, places);
            return true;
        }

        if let Some(excess) = self.state.excess_of(head) {
            let fit = |state: &State, budget: &mut _| {
                QueueSearch::of(&state.without_vacancies_for(head), head).fit_at_quota(budget)
            };
            match self.with_budget(fit) {
                Some(places) => self.grant(head, places),
                None if excess.is_beyond_quota() => self.set_status(head, Status::OverQuota(None)),
                None => self.set_status(head, self.state.status_over(head, excess.limit)),
            }
            return true;
        }

        if let Some(places) = self.find_free_places(head, changed) {
            self.grant(head, places);
            return true;
        }

        if self.state.outgoing_for(head).is_some() {
            self.set_status(head, Status::AwaitsOutgoing);
            return true;
        }

        self.reset_stale_status(head, changed)
    }

    /// Makes the head an ordinary waiting one if its status no longer applies, or if its
    /// reservation can no longer be met. Returns whether it has done so.
    fn reset_stale_status(&mut self, head: &Request, changed: Option<&WorkerName>) -> bool {
        if head.is_over_quota()
            || head.status == Status::AwaitsOutgoing
            || !self.with_budget(|state, budget| state.can_be_met(head, changed, budget))
        {
            // If the head is now the first of its shape, this change schedules it again, and it can
            // then reserve.
            self.set_status(head, Status::Waiting);
            return true;
        }

        false
    }

    pub(super) fn find_free_places(
        &mut self,
        head: &Request,
        changed: Option<&WorkerName>,
    ) -> Option<Vec<Place>> {
        if head.claims.iter().any(|claim| claim.has_selector()) {
            // Fast path: a head usually takes the resources that a release has just freed. The
            // worker's entry in the index of free capacity is then correct again, without a
            // refresh. A claim that spreads has to compare it with the other workers.
            let fit = |state: &State, budget: &mut _| {
                let search = QueueSearch::of(state, head);
                search.fit_on(changed.filter(|_| search.spread().is_none())?, budget)
            };
            if let Some(places) = self.with_budget(fit) {
                return Some(places);
            }
            self.state.refresh_free_index();
        }
        self.with_budget(|state, budget| QueueSearch::of(state, head).fit(changed, budget))
    }

    pub(super) fn set_status(&mut self, head: &Request, status: Status) {
        if head.status != status {
            self.change_head(Request { status, ..head.clone() });
        }
    }

    pub(super) fn change_head(&mut self, head: Request) -> Arc<Request> {
        self.state.schedule_blocked_behind(&self.state.queue.get(head.arrived).clone());
        let head = self.state.put_head(head);
        self.state.schedule_quota(&head.owner);
        self.state.schedule_successors_below(&head);
        self.work += HEAD_WORK;
        self.events.push(Event::RequestChanged(head.clone()));
        head
    }

    /// Moves the request to the end of the round robin, because its owner has just had a turn.
    pub(super) fn after_turn(&self, request: Request) -> Request {
        Request { turn: self.revision, turn_clock: self.state.clock.now, ..request }
    }

    /// Grants a request in its turn.
    pub(super) fn grant(&mut self, head: &Arc<Request>, places: Vec<Place>) {
        let to =
            Grantee { order_key: self.state.queue.restart_order(head), ..self.grantee_of(head) };
        let entitlement = Entitlement::Turn(self.state.open_vacancies(head, &places));
        self.grant_to(&to, head, places, entitlement);
    }

    /// Grants a request the places that were kept for it.
    pub(super) fn grant_kept(&mut self, request: &Arc<Request>, places: Vec<Place>) {
        self.grant_to(&self.grantee_of(request), request, places, Entitlement::Kept);
    }

    fn grant_to(
        &mut self,
        to: &Grantee,
        request: &Arc<Request>,
        places: Vec<Place>,
        entitlement: Entitlement,
    ) {
        self.dequeue(request, Departure::Granted);
        self.use_up_turns(request, &places);
        self.commit(Decision::from_places(places, entitlement), &request.claims, to);
    }

    pub(super) fn grantee_of(&self, request: &Request) -> Grantee {
        Grantee {
            owner: request.owner.clone(),
            by: request.requested_by.clone(),
            order_key: request.order_key(),
            options: request.options(),
            confirm_within: request.confirm_within,
            waited: Millis(self.at.0.saturating_sub(request.requested_at.0)),
        }
    }

    /// Ends the owner's turn after a grant: each of its heads that arrived later and could have
    /// used the granted resources moves behind the heads of other owners.
    ///
    /// - All such lines of the owner move, so an owner gains no turns by varying the shapes of its
    ///   requests.
    /// - Other lines stay, so a grant of a T4 does not delay the owner's request for an A100.
    /// - Heads that arrived before the granted request stay, so an owner's small jobs cannot starve
    ///   its earlier large one.
    fn use_up_turns(&mut self, granted: &Request, places: &[Place]) {
        let queue = &self.state.queue;
        let now = self.revision;
        let named_workers = places.iter().map(|place| Some(place.worker.clone())).chain([None]);
        let heads = named_workers
            .flat_map(|named| queue.heads_by_owner.values((granted.owner.clone(), named)));
        let later: BTreeSet<_> = heads.filter(|arrived| *arrived > granted.arrived).collect();
        for arrived in later {
            let head = self.state.queue.get(arrived).clone();
            let competes = (head.priority, head.preemptible)
                == (granted.priority, granted.preemptible)
                && head.turn < now
                && self.with_budget(|state, budget| state.can_use(&head, places, budget));
            if competes && !planted::is(Bug::TurnsIgnored) {
                self.state.put_head(self.after_turn(Request::clone(&head)));
                self.work += HEAD_WORK;
            }
        }
    }

    /// Schedules the heads that the events of the command concern. Every change of a worker, an
    /// allocation or a quota has an event, so the rules of other commands need not consider the
    /// queue.
    pub(crate) fn schedule_for_events(&mut self) {
        if self.state.queue.is_empty() {
            return;
        }

        let mut lost_workers = BTreeSet::new();
        for at in 0..self.events.len() {
            // The standings come first, because a scan starts at the order key that its first head
            // has now.
            if let Event::Allocated(held) | Event::Released { allocation: held, .. } =
                &self.events[at]
            {
                self.update_standings(&held.clone());
            }
            if let Event::Changed(held) = &self.events[at]
                && held.is_out_of_contact()
                && lost_workers.insert(held.worker.clone())
            {
                self.state.schedule_replacements_on(&held.worker);
            }

            match &self.events[at] {
                Event::Worker(worker) => {
                    self.state.schedule_worker_scan(&worker.name);
                    self.state.schedule_quotas_of_draining(worker);
                }
                Event::WorkerRemoved(name) => self.state.schedule_worker_scan(name),
                Event::Released { allocation, .. } => {
                    self.state.schedule_worker_scan(&allocation.worker);
                    self.state.schedule_rivals(&allocation.worker);
                    if let Some(fallback) = allocation.fallback() {
                        self.state.schedule_worker_scan(&fallback.place.worker);
                    }
                    self.state.schedule_quota_after(allocation);
                }
                Event::Allocated(held) => {
                    self.state.schedule_quota_after(held);
                    self.state.schedule_users_of_fallback(held);
                    // This share may have overtaken a head, which may then reserve the GPU.
                    if held.gpus.iter().any(|gpu| !gpu.exclusive) {
                        self.state.schedule_worker_scan(&held.worker);
                    }
                }
                // After a port conflict, the allocation may have got a port that a head has
                // reserved.
                Event::Changed(held)
                    if held.phase() == Phase::Reserved && held.conflicts.swaps > 0 =>
                {
                    self.displace(&held.clone(), OrderKey::default());
                }
                Event::Quota(_) | Event::FeatureLevel(_) => {
                    self.state.schedule_all();
                    self.schedule_waiting_restarts();
                }
                Event::Updated(held) | Event::Stopping(held) => self.schedule_around(&held.clone()),
                _ => {}
            }
        }
    }

    /// Schedules the heads that depend on the expected end of this holder, after that has changed.
    /// They may now reserve its resources, or backfill the idle GPUs of a head that waits for it.
    pub(crate) fn schedule_around(&mut self, held: &Allocation) {
        let places = self.state.heads_waiting_for(held).flat_map(|head| head.places());
        let places = places.chain(held.fallback().map(|fallback| &fallback.place));
        let workers = places.map(|place| &place.worker).chain([&held.worker]);
        for worker in workers.cloned().collect::<BTreeSet<_>>() {
            self.state.schedule_worker_scan(&worker);
        }
    }
}

/// Whether the change that caused a scan can affect this head. This cheap check saves most
/// searches.
fn concerns(state: &State, scan: &Scan, head: &Request, budget: &mut Budget) -> bool {
    let Some(name) = scan.worker() else { return true };
    if head.reserved_workers().any(|worker| worker == name) {
        return true;
    }
    let Some(worker) = state.worker(name) else { return false };
    let mut accepting = head.claims.iter().filter(|claim| claim.placement.accepts(worker));
    if matches!(scan, Scan::ReservationEnded(_)) || state.indexes.preemptible_on.contains_key(name)
    {
        return accepting.next().is_some();
    }
    let search = QueueSearch::of(state, head);
    accepting.any(|claim| search.has_something_for(claim, worker, budget))
}

impl Scan {
    fn worker(&self) -> Option<&WorkerName> {
        match self {
            Scan::WorkerChanged(worker) | Scan::ReservationEnded(worker) => Some(worker),
            Scan::Head(_) | Scan::Owner(_) | Scan::Servers(_) | Scan::All | Scan::Restart(_) => {
                None
            }
        }
    }
}
