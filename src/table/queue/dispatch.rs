//! The command `Dispatch`, which runs the pending scans and serves their heads.
//!
//! # The share of an account
//!
//! New requests wait for the scans of earlier heads, and each change starts a scan again. So hundreds of costly heads could
//! delay all others forever. After each command, a Unix account therefore has [`DISPATCH_WORK_PER_ACCOUNT_MAX`] units of work
//! for each [`Stage`]. Its further heads are *deferred*: each gets a scan of its own, which runs after all other scans.
//!
//! - The first stage is usually cheap. So an account's heads are granted in their order even if its searches are deferred.
//! - The share begins again with each command, and excludes the work for the allocations and reservations of others. So others
//!   cannot use it up.
//! - A head with a positive priority is never deferred, because an operator has allowed that priority.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use portwarden_identity::is_user_name;
use portwarden_planted::{self as planted, Bug};

use super::request::{Departure, Request, Status};
use super::scans::Scan;
use super::search::QueueSearch;
use crate::limits::{ACCOUNT_RESERVED_MAX, DISPATCH_WORK_MAX, DISPATCH_WORK_PER_ACCOUNT_MAX};
use crate::name::{Millis, WorkerName};
use crate::outcome::{Event, Outcome};
use crate::place::{Budget, Place};
use crate::rules::allocate::Grantee;
use crate::rules::change::{Change, PORTS_PER_UNIT};
use crate::state::State;

/// The units of work to update the indexes for one head.
pub(super) const HEAD_WORK: u64 = 8;
/// The units of work to schedule a scan for one head.
const SCHEDULING_WORK: u64 = 4;

/// A part of the work for a head.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Stage {
    /// The check whether the head can be granted now. Its work counts against the share only if the head stays unchanged.
    Check,
    /// The search for victims or for a reservation.
    Search,
}

/// The units of work for the heads of each Unix account.
pub(crate) type AccountWork = BTreeMap<(Arc<str>, Stage), u64>;

impl Change<'_> {
    /// Runs the pending scans until a head changes, which adds an event. Stopping there gives each grant a revision,
    /// and therefore a fencing token, of its own. A deferred scan runs only at the start of the command.
    pub(crate) fn dispatch(&mut self) -> Outcome {
        while self.events.is_empty()
            && self.work < DISPATCH_WORK_MAX
            && (self.work == 0 || !self.state.has_only_deferred_scans())
            && let Some((cursor, scan)) = self.state.queue.scans.pop()
        {
            self.work += 1;
            let Some(rank) = self.state.next_head(&scan, cursor) else { continue };
            let scans = &mut self.state.queue.scans;
            if scans.lowest_cursor().is_some_and(|other| other < rank) {
                scans.schedule(scan, rank);
                continue;
            }
            if !matches!(scan, Scan::Head(_)) {
                scans.schedule(scan.clone(), rank.successor());
            }
            let head = self.state.queue.get(rank.arrived).clone();
            self.serve(&head, &scan, !cursor.is_deferred());
        }
        Outcome::Dispatched
    }

    /// Checks a head. If it must still wait, it preempts, reserves, or moves its reservation.
    fn serve(&mut self, head: &Arc<Request>, scan: &Scan, may_defer: bool) {
        let is_limited = head.priority <= 0;
        let account = head.requested_by.as_ref().filter(|by| is_limited && is_user_name(by));
        let payer = account.filter(|_| may_defer);
        let still_waits = self.within_share(head, payer, Stage::Check, |change| {
            change.with_budget(|state, budget| concerns(state, scan, head, budget))
                && change.check(head, scan.worker())
        });
        if still_waits == Some(true) && !head.preemptible {
            self.within_share(head, payer, Stage::Search, |change| {
                let may_reserve = account.is_none() || change.has_room_for_reservation(head);
                if may_reserve && !change.preempt(head) {
                    change.reserve(head, scan.worker());
                }
            });
        }
    }

    /// Whether the head of an account has a reservation, or its owner is below [`ACCOUNT_RESERVED_MAX`].
    fn has_room_for_reservation(&mut self, head: &Request) -> bool {
        if head.reservation().is_some() {
            return true;
        }
        let reserved = self.state.reserved_count(&head.owner);
        self.work += reserved as u64 / PORTS_PER_UNIT;
        reserved < ACCOUNT_RESERVED_MAX
    }

    /// Runs a stage and counts its work for the account. Defers the head instead if the account has used its share.
    fn within_share<T>(
        &mut self,
        head: &Request,
        account: Option<&Arc<str>>,
        stage: Stage,
        run: impl FnOnce(&mut Self) -> T,
    ) -> Option<T> {
        let Some(account) = account else { return Some(run(self)) };
        let key = (account.clone(), stage);
        if self.account_work.get(&key).is_some_and(|work| *work >= DISPATCH_WORK_PER_ACCOUNT_MAX) {
            self.work += SCHEDULING_WORK * self.state.queue.defer(head);
            return None;
        }
        let own_work = |change: &Self| change.work - change.work_of_others;
        let before = own_work(self);
        let result = run(self);
        if stage == Stage::Search || self.events.is_empty() {
            *self.account_work.entry(key).or_default() += own_work(self) - before;
        }
        Some(result)
    }

    /// Takes the first of these steps that applies to a head: correct its standing, mark it as over quota, grant it, or
    /// drop a reservation that can no longer be met. Returns true if none applies. The search for its place starts at the
    /// worker `changed`.
    fn check(&mut self, head: &Arc<Request>, changed: Option<&WorkerName>) -> bool {
        if self.state.standing_of(head) != head.standing {
            let head = self.change_head(Request::clone(head));
            self.state.queue.scans.schedule_head(head.rank());
        } else if let Some(excess) = self.state.excess(&head.owner, &head.claims, head.rank()) {
            let fit = |state: &State, budget: &mut _| {
                QueueSearch::of(state, head).fit_on_own_gpus(budget)
            };
            let limit = (!excess.is_beyond_quota()).then_some(excess.limit);
            match self.with_budget(fit) {
                Some(places) => self.grant(head, places),
                None => self.set_status(head, Status::OverQuota(limit)),
            }
        } else if let Some(places) = self.find_free_places(head, changed) {
            self.grant(head, places);
        } else if matches!(head.status, Status::OverQuota(_))
            || !self.with_budget(|state, budget| state.can_be_met(head, changed, budget))
        {
            // If the head is now the first of its shape, this change schedules it again, and it can then reserve.
            self.set_status(head, Status::Waiting);
        } else {
            return true;
        }
        false
    }

    fn find_free_places(
        &mut self,
        head: &Request,
        changed: Option<&WorkerName>,
    ) -> Option<Vec<Place>> {
        if head.claims.iter().any(|claim| claim.has_selector()) {
            // Fast path: a head usually takes the resources that a release has just freed. The worker's entry in the
            // index of free capacity is then correct again, without a refresh.
            let fit = |state: &State, budget: &mut _| {
                QueueSearch::of(state, head).fit_on(changed?, budget)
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

    fn change_head(&mut self, head: Request) -> Arc<Request> {
        let head = self.state.put_head(head);
        self.state.schedule_quota(&head.owner);
        self.work += HEAD_WORK;
        self.events.push(Event::RequestChanged(head.clone()));
        head
    }

    /// Returns the request as it is when its line has just had a turn.
    pub(super) fn after_turn(&self, request: Request) -> Request {
        Request { turn: self.revision, turn_clock: self.state.clock.now, ..request }
    }

    fn grant(&mut self, head: &Arc<Request>, places: Vec<Place>) {
        self.dequeue(head, Departure::Granted);
        self.use_up_turns(head, &places);
        let grantee = Grantee {
            owner: head.owner.clone(),
            by: head.requested_by.clone(),
            rank: head.rank(),
            terms: head.terms(),
            confirm_within: head.confirm_within,
            waited: Millis(self.at.0.saturating_sub(head.requested_at.0)),
        };
        self.grant_places(&head.claims, places, &grantee);
    }

    /// Ends the owner's turn after a grant: each of its heads that arrived later and could have used the granted
    /// resources moves behind the heads of other owners.
    ///
    /// - All such lines of the owner move, so an owner gains no turns by varying the shapes of its requests.
    /// - Other lines stay, so a grant of a T4 does not delay the owner's request for an A100.
    /// - Heads that arrived before the granted request stay, so an owner's small jobs cannot starve its earlier large
    ///   one.
    fn use_up_turns(&mut self, granted: &Request, places: &[Place]) {
        let (queue, now) = (&self.state.queue, self.revision);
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
}

/// Whether the change that caused a scan can affect this head. This cheap check saves most searches.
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
            Scan::Head(_) | Scan::Owner(_) | Scan::All => None,
        }
    }
}
