//! Reservations, which keep resources for a head until its whole gang fits.
//!
//! A head reserves only if a later request could otherwise take a resource that it can use. For
//! example, a head that needs two GPUs reserves when the first one becomes free. A head that needs
//! one GPU just takes it.
//!
//! The exception is a head that has had no turn for a day, which always reserves. Heads with
//! reservations go first on all workers, so an endless series of them could otherwise starve it.
//!
//! A head reserves only the resources of holders that are expected to end: see
//! `placement/backfill.rs`.
//!
//! A reservation overlaps those of earlier heads only if there is no other place. A head ignores
//! the reservations of later heads, so two gangs cannot deadlock with half of the GPUs each.

use std::collections::BTreeSet;
use std::sync::Arc;

use itertools::Itertools as _;
use portwarden_planted::{self as planted, Bug};

use crate::levels::ROLLOUTS_LEVEL;
use crate::limits::{
    LINES_MAX, PLACEMENT_CANDIDATES_MAX, RESERVATIONS_MAX, RESERVED_WORKERS_DIVISOR,
};
use crate::placement::budget::{Budget, LOOKUP_STEPS};
use crate::placement::candidates::Order;
use crate::placement::claimant::QueueSearch;
use crate::placement::queue_search::could_serve;
use crate::placement::worker_copies::{candidates_for, usable_gpus};
use crate::rules::change::Change;
use crate::state::State;
use crate::state::port_pool::PortUnavailable;
use crate::state::queue::{NamedWorker, ResourceKind, named_workers};
use crate::state::worker::{Worker, WorkerPhase};
use crate::values::allocation::Allocation;
use crate::values::claim::{Claim, Ports};
use crate::values::names::WorkerName;
use crate::values::place::Place;
use crate::values::request::{OrderKey, Request, Reservation, Standing, Status};

impl Worker {
    /// Whether all GPUs and ports of a place exist, and are not quarantined.
    fn can_provide(&self, place: &Place) -> bool {
        use PortUnavailable::{Closing, Held, Kept};
        let has_port = |number| {
            let taken = self.pool_of(number).map(|pool| pool.taken(number));
            matches!(taken, Some(None | Some(Held(_) | Closing | Kept(_))))
        };
        self.phase == WorkerPhase::Ready
            && place.ports.iter().all(|port| has_port(port.number))
            && place.gpus.iter().all(|wanted| {
                self.gpus.iter().zip(&self.spec.gpus).any(|(gpu, spec)| {
                    (gpu.index, &spec.uuid) == (wanted.index, &wanted.uuid)
                        && (wanted.exclusive || gpu.shareable_bytes() >= wanted.memory_bytes)
                        && self.is_schedulable(gpu)
                })
            })
    }
}

impl State {
    /// Whether the head could use a GPU or port of these places, and so competes for them. A claim
    /// with GPUs competes only for ports that it requests by number, and a claim for only counted
    /// resources competes for all places without GPUs.
    pub(super) fn can_use(&self, head: &Request, places: &[Place], budget: &mut Budget) -> bool {
        let names_ports = head.claims.iter().any(|claim| claim.names_ports());
        places.iter().any(|place| {
            let numbers = place.ports.iter().map(|port| u32::from(port.number));
            let numbers: BTreeSet<_> = numbers.take_while(|_| names_ports).collect();
            budget.add_overhead(numbers.len() as u64);

            head.claims.iter().any(|claim| {
                budget.spend(LOOKUP_STEPS);
                let worker = self.worker(&place.worker).filter(|w| claim.placement.accepts(w));
                let Some(worker) = worker else { return false };

                let for_ports = claim.ports.iter().any(|ask| match ask.ports {
                    Ports::Specific(first, count) => {
                        let first = u32::from(first.get());
                        numbers.range(first..first + count).next().is_some()
                    }
                    _ => claim.gpus.is_none() && !place.ports.is_empty(),
                });
                let is_in_place = |index| place.gpus.iter().any(|gpu| gpu.index == index);
                for_ports
                    || claim.is_only_counted() && place.gpus.is_empty()
                    || usable_gpus(worker, claim, budget).iter().any(|gpu| is_in_place(gpu.index))
            })
        })
    }

    /// Whether the head's reservation on this worker can still be met once the holders have ended.
    /// It cannot if, for example, the worker was cordoned or a reserved GPU was quarantined, or if
    /// a holder has become too old.
    pub(super) fn can_be_met(
        &self,
        head: &Request,
        worker: Option<&WorkerName>,
        budget: &mut Budget,
    ) -> bool {
        budget.add_overhead(self.obstacle_steps(head));
        if self.has_horizon(head)
            && !head.has_hard_reservation()
            && !self.obstacles(head, |held| !self.may_wait_for(head, held)).is_empty()
        {
            return false;
        }

        // Without `worker`, all reserved workers are checked.
        let is_checked = |name| worker.is_none_or(|worker| worker == name);
        let places = head.claims.iter().zip(head.places());
        places.filter(|(_, place)| is_checked(&place.worker)).all(|(claim, place)| {
            self.worker(&place.worker).is_some_and(|worker| {
                worker.can_provide(place) && could_serve(self, worker, claim, budget)
            })
        })
    }

    /// The heads with reservations on workers that the head may accept. A head can appear several
    /// times.
    fn nearby_reservations<'a>(
        &'a self,
        head: &Request,
    ) -> impl Iterator<Item = &'a Arc<Request>> + use<'a> {
        let index = &self.queue.reserved_on;
        let order_keys =
            named_workers(&head.claims).into_iter().flat_map(move |named| match named {
                Some(worker) => itertools::Either::Left(index.values(worker)),
                None => itertools::Either::Right(index.all().take(PLACEMENT_CANDIDATES_MAX)),
            });
        order_keys.map(|order_key| self.queue.get(order_key.arrived))
    }

    /// Whether the workers with reservations, and `more` further ones, are at most a quarter of all
    /// workers, rounded up. The limit exists because reserved resources stay idle.
    fn is_within_worker_limit(&self, more: usize) -> bool {
        self.queue.reserved_workers.len() + more
            <= self.worker_count().div_ceil(RESERVED_WORKERS_DIVISOR)
            || planted::is(Bug::UnboundedReservations)
    }

    /// Whether the head may reserve as if the reservation of `other` did not exist. That requires
    /// equal priorities, a wait longer than the head's horizon, and one of these:
    ///
    /// - `other` has another owner, and has waited for less time. Otherwise two owners who take
    ///   turns to reserve could keep a large request from ever reserving.
    /// - `other` requests only ports. It has no horizon, so it may wait for a server forever.
    fn has_outwaited(&self, head: &Request, other: &Request) -> bool {
        let is_later = other.owner != head.owner && other.turn > head.turn;
        let may_be_endless = !self.has_horizon(other);
        (is_later || may_be_endless)
            && other.priority == head.priority
            && self.clock.now.since(head.turn_clock) >= self.horizon(head).age()
    }

    /// Whether each worker of the places has fewer than [`RESERVATIONS_MAX`] reservations.
    pub(super) fn has_room_for_reservation(&self, places: &[Place]) -> bool {
        let count = |place: &Place| self.queue.reserved_workers.get(&place.worker).copied();
        places.iter().all(|place| count(place).unwrap_or(0) < RESERVATIONS_MAX)
    }
}

impl Change<'_> {
    /// Gives a head a reservation if it needs one and may have one, or moves its reservation to a
    /// better place.
    pub(super) fn reserve(&mut self, head: &Arc<Request>, changed: Option<&WorkerName>) {
        let found = self.with_budget(|state, budget| find(state, head, changed, budget));
        let Some((places, own_competitors)) = found else { return };
        if !self.could_keep(head, &places) {
            return;
        }
        if self.continue_turn_before(head, &places) {
            return;
        }

        // A head without GPUs ignores the CPUs of jobs that have started on its reserved worker
        // since it first reserved. So it may fit at once on the new worker.
        let has_moved = head.reservation().is_some_and(|old| old.places != places);
        if has_moved && !head.wants_gpus() {
            self.state.queue.scans.schedule_head(head.order_key());
        }

        let reservation = Reservation { places, is_hard: false };
        self.set_status(head, Status::Reserved(Arc::new(reservation)));
        for competitor in own_competitors.iter() {
            self.set_status(competitor, Status::Waiting);
        }
        self.displace_lower_priorities(head);
    }

    /// Whether the head's next scan would leave it a reservation of these places. If the search
    /// ever disagreed with that scan, the leader would write their changes to the log without end.
    fn could_keep(&mut self, head: &Request, places: &[Place]) -> bool {
        if self.state.feature_level < ROLLOUTS_LEVEL {
            return true;
        }
        let reservation = Reservation { places: places.to_vec(), is_hard: false };
        let reserved = Request { status: Status::Reserved(Arc::new(reservation)), ..head.clone() };
        self.with_budget(|state, budget| state.can_be_met(&reserved, None, budget))
    }

    /// Ends competing reservations of lower priorities, the last in the order first, until the
    /// reserved workers are within the bound again. The first head may always reserve, so each
    /// arrival of a higher priority would otherwise add one.
    fn displace_lower_priorities(&mut self, head: &Request) {
        if self.state.is_within_worker_limit(0) {
            return;
        }
        let lower =
            self.state.nearby_reservations(head).filter(|other| other.priority < head.priority);
        let lower: BTreeSet<_> = lower.map(|other| other.order_key()).collect();
        for order_key in lower.into_iter().rev() {
            let other = self.state.queue.get(order_key.arrived).clone();
            if !self.state.is_within_worker_limit(0)
                && !other.has_hard_reservation()
                && self.with_budget(|state, budget| state.can_use(head, other.places(), budget))
            {
                self.set_status(&other, Status::Waiting);
            }
        }
    }

    /// Ends the reservations that overlap with a new allocation, if their heads come after
    /// `order_key`. These heads keep their order keys, and reserve again.
    pub(crate) fn displace(&mut self, held: &Allocation, order_key: OrderKey) {
        let displaced =
            self.state.heads_waiting_for(held).filter(|head| head.order_key() > order_key);
        for head in displaced.cloned().collect_vec() {
            if head.guarantee().is_some() {
                // A shared GPU may have room for both.
                self.state.queue.scans.schedule_head(head.order_key());
            } else {
                self.set_status(&head, Status::Waiting);
            }
        }
    }

    /// Ends the hard reservations that overlap with `held`, which has just got its kept place.
    /// Otherwise they would wait until `held` ends, and keep their other resources idle meanwhile.
    pub(crate) fn displace_hard_reservations(&mut self, held: &Allocation) {
        if self.state.feature_level < ROLLOUTS_LEVEL {
            return;
        }
        let is_broken = |head: &&Request| head.has_hard_reservation() && head.guarantee().is_none();
        for head in self.state.heads_waiting_for(held).filter(is_broken).cloned().collect_vec() {
            self.set_status(&head, Status::Waiting);
        }
    }
}

/// Finds the places for a new or a better reservation. Also returns the later heads of the same
/// owner that compete for these places, and must give up their reservations.
///
/// The first of several competing heads may always reserve. The others may reserve only within the
/// bound on reserved workers, and only if no competing head of their own owner has reserved before
/// them.
fn find(
    state: &State,
    head: &Request,
    changed: Option<&WorkerName>,
    budget: &mut Budget,
) -> Option<(Vec<Place>, Vec<Arc<Request>>)> {
    let search = QueueSearch::of(state, head);
    let order_key = head.order_key();

    // The head must have a reason to reserve, or to move its reservation.
    let has_reservation = head.reservation().is_some();
    let is_well_placed = || state.obstacles(head, |held| !state.is_typical(head, held)).is_empty();
    if has_reservation && (!prefers_typical_holders(state, head) || is_well_placed()) {
        return None;
    }
    if !is_starving(state, head)
        && !head.claims.iter().any(|claim| could_lose(search, claim, budget))
    {
        return None;
    }

    // It must be the first of the competing heads, or else stay within the limits.
    let own = state.queue.reserved_by.values(head.owner.clone()).take(PLACEMENT_CANDIDATES_MAX);
    let own = own
        .map(|other| state.queue.get(other.arrived))
        .filter(|other| !other.has_hard_reservation());
    let own = own.collect_vec();
    let mut is_ahead = |other: &Request| {
        other.order_key() < order_key && state.can_use(head, other.places(), budget)
    };
    let is_first = !state
        .nearby_reservations(head)
        .any(|other| is_ahead(other) && !state.has_outwaited(head, other));
    if !is_first && (!state.is_within_worker_limit(0) || own.iter().any(|other| is_ahead(other))) {
        return None;
    }

    // This part of `would_jump_ahead` does not depend on the place, so it runs before the costly
    // search. If hundreds of equal heads were passed over, only the first one searches.
    if !has_reservation && head.wants_gpus() {
        let mut earlier = waiting_before(state, head, named_workers(&head.claims));
        if earlier.any(|other| is_equal_competitor(other, head)) {
            return None;
        }
    }

    let places = choose_places(search, head, changed, budget)?;
    if !has_reservation && would_jump_ahead(state, head, &places, budget) {
        return None;
    }

    let workers: BTreeSet<_> = places.iter().map(|place| &place.worker).collect();
    let new = workers.iter().filter(|name| !state.queue.reserved_workers.contains_key(**name));
    let is_allowed = (is_first || state.is_within_worker_limit(new.count()))
        && state.has_room_for_reservation(&places);
    let later = own.into_iter().filter(|other| other.order_key() > order_key);
    let competitors =
        later.filter(|other| state.can_use(other, &places, budget)).cloned().collect();
    is_allowed.then_some((places, competitors))
}

/// Chooses the places to reserve. The first of these choices that exists wins:
///
/// 1. Places whose holders are all *typical*: no older than the jobs that the head has seen end. An
///    existing reservation moves only to such places.
/// 2. Places whose holders are expected to end.
/// 3. Such places that overlap the reservations of earlier heads. The head is then served after
///    those. That is only worthwhile if it protects a free resource, or if the head is starving.
fn choose_places<'a>(
    search: QueueSearch<'a>,
    head: &Request,
    changed: Option<&'a WorkerName>,
    budget: &mut Budget,
) -> Option<Vec<Place>> {
    let state = search.state;
    let names = |claim, budget: &mut _| search.all_candidates(claim, budget);

    if prefers_typical_holders(state, head) {
        // Each release can lead here. Only the changed worker can have become better, so a single
        // claim tries no other.
        let names = |claim, budget: &mut _| match changed {
            Some(worker) if head.claims.len() == 1 => Box::new(std::iter::once(worker)),
            _ => names(claim, budget),
        };
        let may_end = |held: &Allocation| state.is_typical(head, held);
        if let Some(clearance) = search.clear(names, may_end, |_| 0, budget) {
            return Some(clearance.places);
        }
    }
    if head.reservation().is_some() {
        return None;
    }

    let clear = |order_key, budget: &mut _| {
        let may_end = |held: &Allocation| state.may_wait_for(head, held);
        Some(QueueSearch { order_key, ..search }.clear(names, may_end, |_| 0, budget)?.places)
    };
    clear(head.order_key(), budget).or_else(|| {
        let overlapping = clear(OrderKey::default(), budget);
        overlapping.filter(|places| is_starving(state, head) || search.has_part_of(places, budget))
    })
}

/// A separate search for places with typical holders is worthwhile only once the head has waited.
fn prefers_typical_holders(state: &State, head: &Request) -> bool {
    state.has_horizon(head) && state.clock.now > head.arrived_clock
}

/// Whether a reservation would unfairly put the head before an earlier one, which competes for the
/// same GPUs. There are two cases:
///
/// - The earlier head has had no reason to reserve yet. For example, a head that names a port can
///   reserve on a full worker, and a plain one cannot.
/// - Another owner's head has the same needs, but a shorter horizon. The owner with the most GPUs
///   waits longest, so its horizon would otherwise gain it even more.
fn would_jump_ahead(state: &State, head: &Request, places: &[Place], budget: &mut Budget) -> bool {
    let named = places.iter().map(|place| Some(place.worker.clone())).chain([None]);
    head.wants_gpus()
        && waiting_before(state, head, named).any(|other| {
            is_equal_competitor(other, head) || has_yet_to_reserve(state, other, places, budget)
        })
}

/// The earlier heads of the same priority that wait for GPUs of these workers without a
/// reservation. Only the first head of each shape is included.
fn waiting_before<'a>(
    state: &'a State,
    head: &'a Request,
    workers: impl IntoIterator<Item = NamedWorker>,
) -> impl Iterator<Item = &'a Arc<Request>> {
    let order_key = head.order_key();
    let earlier = workers.into_iter().flat_map(move |named| {
        let firsts = state.queue.first_of_shape.values((ResourceKind::Gpus, named));
        firsts.take_while(move |other| *other < order_key).take(LINES_MAX)
    });
    earlier
        .map(|other| state.queue.get(other.arrived))
        .filter(|other| other.priority == head.priority && other.status == Status::Waiting)
}

fn is_equal_competitor(request: &Request, head: &Request) -> bool {
    request.owner != head.owner && request.has_same_needs(head)
}

/// Whether the request could use these places, but has had no reason to reserve.
fn has_yet_to_reserve(
    state: &State,
    request: &Request,
    places: &[Place],
    budget: &mut Budget,
) -> bool {
    // A starving request has had a reason, so it may be one that does not fit beside the services.
    if is_starving(state, request) {
        return false;
    }

    let search = QueueSearch::of(state, request);
    state.can_use(request, places, budget)
        && !request.claims.iter().any(|claim| could_lose(search, claim, budget))
}

/// Whether the head has had no turn for a day, and so reserves even if nothing is free.
fn is_starving(state: &State, head: &Request) -> bool {
    head.standing == Standing::PassedOver && state.has_horizon(head)
}

/// Whether a later request could now take something that the claim competes for.
fn could_lose(search: QueueSearch<'_>, claim: &Claim, budget: &mut Budget) -> bool {
    let names = candidates_for(search.state, claim, Order::MostFree, budget);
    let mut workers = names.take(PLACEMENT_CANDIDATES_MAX).filter_map(|w| search.state.worker(w));

    // An amount need not be free when this head is served: claims with GPUs take CPUs regardless,
    // and CPUs and memory can become free alternately.
    let is_counted = claim.gpus.is_none() && !claim.has_only_ports();
    is_counted
        || claim.names_ports()
        || workers.any(|worker| {
            budget.spend(LOOKUP_STEPS);
            claim.placement.accepts(worker) && search.could_lose_on(claim, worker, budget)
        })
}
