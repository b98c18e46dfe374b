//! The search for the place of a request: one that is free now, or one that will be free when some
//! holders have ended.
//!
//! The search runs the ordinary placement on copies of a few workers. On a copy, the resources that
//! are reserved for earlier heads or for restarts are marked as held, and the allocations that the
//! request may wait for are removed.

use std::borrow::Cow;
use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::sync::Arc;

use imbl::OrdMap;
use itertools::Itertools as _;
use portwarden_planted::{self as planted, Bug};

use super::backfill::EXAMINE_HOLDER_STEPS;
use super::budget::{Budget, COPY_STEPS, LOOKUP_STEPS, PORT_STEPS};
use super::candidates::Order;
use super::spread::{self, Spread};
use super::worker_copies::{Names, candidates_for, have_ports, place_among, suitable, usable_gpus};
use crate::command::refusal::Refusal;
use crate::command::shortage::Shortage;
use crate::limits::PLACEMENT_CANDIDATES_MAX;
use crate::state::State;
use crate::state::worker::{Gpu, Worker, WorkerPhase};
use crate::values::allocation::{Allocation, HeldGpu, HeldPort};
use crate::values::claim::{Claim, GpuChoice, Ports, single_share};
use crate::values::counted_resources::Counted;
use crate::values::names::{InstanceName, Millis, Port, WorkerName};
use crate::values::owner::Owner;
use crate::values::place::{Place, Resources};
use crate::values::quota::{Excess, Limit};
use crate::values::request::{OrderKey, Request};
use crate::values::vacancy::Vacancy;

/// The overhead to add a holder to a worker or to one of its GPUs, or to remove it.
const HOLDER_STEPS: u64 = 10;
/// The overhead to put a holder back, on another copy.
const PUT_BACK_HOLDER_STEPS: u64 = 80;

/// A search for the places of some claims, which respects the reservations of all heads before
/// `order_key`.
#[derive(Clone, Copy)]
pub(crate) struct QueueSearch<'a> {
    pub state: &'a State,
    pub claims: &'a [Arc<Claim>],
    pub owner: &'a Owner,
    pub order_key: OrderKey,
    /// The claims may use the vacancies of lower priorities. With `None`, they may use none.
    pub priority: Option<i32>,
    /// The time limit, with which the claims may backfill.
    pub time: Option<Millis>,
    pub open: OpenVacancies<'a>,
}

/// The vacancies that a search may use whatever their priority is.
#[derive(Clone, Copy)]
pub(crate) enum OpenVacancies<'a> {
    None,
    /// Those that are kept for this waiting request.
    Own(&'a Request),
    /// In addition, those that [yield](State::yields_to) to it.
    OwnAndLater(&'a Request),
}

impl OpenVacancies<'_> {
    pub(crate) fn includes(self, state: &State, vacancy: &Vacancy) -> bool {
        match self {
            OpenVacancies::None => false,
            OpenVacancies::Own(request) => state.is_kept_for(vacancy, request),
            OpenVacancies::OwnAndLater(request) => {
                state.is_kept_for(vacancy, request) || state.yields_to(vacancy, request)
            }
        }
    }
}

/// A place for each claim, and the allocations that have to end first.
pub(crate) struct Clearance<'a> {
    pub places: Vec<Place>,
    pub holders: Vec<&'a Arc<Allocation>>,
}

type Copies = OrdMap<WorkerName, Arc<Worker>>;

impl<'a> QueueSearch<'a> {
    pub(crate) fn of(state: &'a State, request: &'a Request) -> Self {
        QueueSearch {
            state,
            claims: &request.claims,
            owner: &request.owner,
            order_key: request.order_key(),
            priority: request.options().priority_over_vacancies(),
            time: request.time,
            open: OpenVacancies::Own(request),
        }
    }

    pub(crate) fn ignoring_vacancies(self) -> Self {
        QueueSearch { priority: Some(i32::MAX), ..self }
    }

    /// The vacancies on this worker that the request must respect.
    fn vacancies_on(self, worker: &WorkerName) -> impl Iterator<Item = &'a Arc<Vacancy>> + use<'a> {
        let all = self.state.vacancies_on(worker);
        all.filter(move |vacancy| {
            Some(vacancy.ended.priority) >= self.priority
                && !self.open.includes(self.state, vacancy)
        })
    }

    /// Like [`QueueSearch::rival_on`], for a vacancy.
    pub(crate) fn rival_vacancy_on(
        self,
        worker: &WorkerName,
        claim: &Claim,
    ) -> Option<&'a Arc<Vacancy>> {
        if claim.has_only_ports() {
            return None;
        }
        self.vacancies_on(worker).find(|vacancy| {
            let other = &vacancy.ended.claim;
            claim.gpus.is_some() && other.gpus.is_some()
                || self.state.worker(worker).is_some_and(|on| on.competes(claim, other))
        })
    }

    /// The earlier heads whose reservations on this worker the request must respect.
    pub(crate) fn ahead_on(
        self,
        worker: &WorkerName,
        budget: &mut Budget,
    ) -> Vec<&'a Arc<Request>> {
        self.earlier_on(worker).filter(|head| !self.may_borrow_from(head, budget)).collect()
    }

    /// The earlier heads with reservations on this worker, including those that lend them.
    fn earlier_on(self, worker: &WorkerName) -> impl Iterator<Item = &'a Arc<Request>> + use<'a> {
        let QueueSearch { state, order_key, .. } = self;
        let is_ignored = planted::is(Bug::ReservationIgnored)
            || order_key.preemptible && planted::is(Bug::VictimsPlaceIsLent);
        let all = state.queue.reserved_on.values(worker.clone());
        let earlier = all.take_while(move |head| !is_ignored && *head < order_key);
        let is_heeded = |head: &&Arc<Request>| {
            !planted::is(Bug::GuaranteeIgnored) || head.guarantee().is_none()
        };
        earlier.map(|head| state.queue.get(head.arrived)).filter(is_heeded)
    }

    /// Whether the head lends its reserved resources to this request. That can depend on all
    /// holders of its workers, so the budget caches the conditions.
    fn may_borrow_from(self, head: &Request, budget: &mut Budget) -> bool {
        let QueueSearch { state, order_key, time, .. } = self;
        budget.add_overhead(LOOKUP_STEPS);
        if head.has_hard_reservation() {
            return false;
        }
        if order_key.preemptible {
            return true;
        }
        if !budget.loans.contains_key(&head.arrived) {
            budget.add_overhead(state.obstacle_steps(head));
        }
        let loan = budget.loans.entry(head.arrived).or_insert_with(|| state.loan_of(head));
        time.is_some_and(|time| time <= loan.backfill_window)
            || loan.binds_only_lower && order_key.priority_gap == head.order_key().priority_gap
    }

    /// Finds an earlier head that has reserved, on this worker, a kind of resource that the claim
    /// needs. Refusals name this head, so one that keeps a GPU idle is preferred.
    pub fn rival_on(
        self,
        worker: &WorkerName,
        claim: &Claim,
        budget: &mut Budget,
    ) -> Option<&'a Arc<Request>> {
        let on = self.state.worker(worker)?;
        let rivals = self.ahead_on(worker, budget).into_iter().filter(|head| {
            head.reserved_on(worker).any(|(other, _)| {
                claim.gpus.is_some() && other.gpus.is_some()
                    || !claim.ports.is_empty() && !other.ports.is_empty()
                    || on.competes(claim, other)
            })
        });
        let is_idle = |index| on.gpus.iter().any(|gpu| gpu.index == index && gpu.is_idle());
        rivals.min_by_key(|head| {
            !head.reserved_on(worker).any(|(_, at)| at.gpus.iter().any(|gpu| is_idle(gpu.index)))
        })
    }

    /// The worker as this request sees it: the ports that are kept for it are free, and the
    /// resources that are reserved for restarts or for earlier heads are marked as held. So are the
    /// ports that other workers have at the same address.
    pub fn view<'w>(self, worker: &'w Worker, budget: &mut Budget) -> Cow<'w, Worker> {
        self.view_until(worker, |_| false, budget)
    }

    /// Like [`QueueSearch::view`], but only to find out what fits now. If all claims need GPUs, it
    /// skips the remaining reservations once no GPU has room. Hundreds of passed-over heads can
    /// have reserved the same GPU, and each of them would otherwise examine all earlier ones.
    fn view_to_fit<'w>(self, worker: &'w Worker, budget: &mut Budget) -> Cow<'w, Worker> {
        let may_skip = self.claims.iter().all(|claim| claim.gpus.is_some());
        let is_full = |view: &Worker| !view.gpus.iter().any(|gpu| view.has_room_on(gpu));
        self.view_until(worker, |view| may_skip && is_full(view), budget)
    }

    fn view_until<'w>(
        self,
        worker: &'w Worker,
        is_enough: impl Fn(&Worker) -> bool,
        budget: &mut Budget,
    ) -> Cow<'w, Worker> {
        // A preemptible request may use reserved ports. If it also had kept ones, it could starve
        // every head.
        let mut view = if self.order_key.preemptible {
            Cow::Borrowed(worker)
        } else {
            worker.with_kept_ports(self.claims, self.owner)
        };

        let cpus = Counted::Cpus as usize;
        let overcommitted = self.cpus_to_overcommit(worker, budget);
        if overcommitted > 0 {
            view.to_mut().held.with_gpus[cpus] -= overcommitted;
        }

        for number in self.state.ports_of_rivals(&worker.name) {
            budget.add_overhead(PORT_STEPS);
            view.to_mut().take_port(&InstanceName::lowest(), number);
        }
        for vacancy in self.vacancies_on(&worker.name) {
            budget.add_overhead(holding_steps(&[], &vacancy.ended.gpus));
            view.to_mut().set_aside(vacancy);
        }
        for head in self.earlier_on(&worker.name) {
            if is_enough(&view) {
                break;
            }
            if self.may_borrow_from(head, budget) {
                continue;
            }
            for (claim, place) in head.reserved_on(&worker.name) {
                budget.spend(COPY_STEPS + place.ports.len() as u64);
                view.to_mut().withhold(claim, place);
            }
        }

        // A head with GPUs never waits for the CPUs of claims without GPUs, so it keeps none from
        // them.
        if let Cow::Owned(view) = &mut view
            && self.claims.iter().all(|claim| claim.gpus.is_none())
        {
            view.held.with_gpus[cpus] = worker.held.with_gpus[cpus] - overcommitted;
        }
        view
    }

    /// The waiting request of this search, if it has CPUs but no GPUs.
    fn head_without_gpus(self) -> Option<&'a Request> {
        if self.claims.iter().any(|claim| claim.gpus.is_some())
            || self.claims.iter().all(|claim| claim.cpus == 0)
        {
            return None;
        }
        self.state.queue.requests.get(&self.order_key.arrived).map(|(head, _)| &**head)
    }

    /// The CPUs that holders on this worker [have taken](State::has_taken_cpus_from) from the
    /// request's reservation.
    fn cpus_to_overcommit(self, worker: &Worker, budget: &mut Budget) -> u64 {
        let head = self.head_without_gpus();
        let Some(head) = head.filter(|head| head.reserved_on(&worker.name).next().is_some()) else {
            return 0;
        };

        let names: BTreeSet<_> = worker.gpus.iter().flat_map(|gpu| gpu.holders.keys()).collect();
        budget.add_overhead(EXAMINE_HOLDER_STEPS * names.len() as u64);
        let holders = names.into_iter().filter_map(|name| self.state.allocation(name));
        let takers = holders.filter(|held| self.state.has_taken_cpus_from(head, held));
        takers.map(|held| u64::from(held.claim.cpus)).sum()
    }

    /// Whether the worker has a free and unreserved GPU that the claim accepts, or a port if the
    /// claim has no GPUs, or else some of each counted resource that it requests. The whole claim
    /// need not fit.
    pub(crate) fn has_something_for(
        self,
        claim: &Claim,
        worker: &Worker,
        budget: &mut Budget,
    ) -> bool {
        let view = self.view_to_fit(worker, budget);
        let has_room = match &claim.gpus {
            Some(_) => usable_gpus(&view, claim, budget).iter().any(|gpu| view.has_room_on(gpu)),
            None if claim.is_only_counted() => {
                claim.counted().all(|kind| view.free_for(claim, kind) > 0)
            }
            // The last holder of a closing port could take it again.
            None => view.pools.iter().any(|pool| pool.free_count() + pool.closing_count() > 0),
        };
        has_room && worker.phase == WorkerPhase::Ready
    }

    /// Whether a later request could take something on this worker that the claim competes for.
    ///
    /// The rest of a GPU that is too full for the claim counts only once a smaller share has passed
    /// the request there. Otherwise one notebook on 4 GiB would make each request for a whole GPU
    /// reserve, and owners would take turns whatever they hold.
    pub(crate) fn could_lose_on(self, claim: &Claim, worker: &Worker, budget: &mut Budget) -> bool {
        let Some(request) = claim.gpus.as_deref() else {
            return self.has_something_for(claim, worker, budget);
        };

        let view = self.view_to_fit(worker, budget);
        let is_at_stake = |gpu: &Gpu| {
            let wanted = match &request.which {
                GpuChoice::Count(_, share) => *share,
                GpuChoice::Indexes(shares) => shares[&gpu.index],
            };
            let has_passed = |(name, share)| {
                gpu.taken_bytes(share) < gpu.taken_bytes(wanted)
                    && (self.state.allocation(name))
                        .is_some_and(|held| held.grant.gang > self.order_key.turn)
            };
            gpu.fits(wanted) || gpu.holders().any(has_passed)
        };

        let gpus = usable_gpus(&view, claim, budget);
        let gpus = gpus.into_iter().filter(|gpu| view.has_room_on(gpu)).collect_vec();
        budget.add_overhead(gpus.iter().map(|gpu| gpu.holders.len() as u64).sum());
        worker.phase == WorkerPhase::Ready && gpus.into_iter().any(is_at_stake)
    }

    /// Whether a part of these places is free, and not reserved by an earlier head.
    pub(crate) fn has_part_of(self, places: &[Place], budget: &mut Budget) -> bool {
        self.claims.iter().zip(places).any(|(claim, place)| {
            let Some(worker) = self.state.worker(&place.worker) else { return false };
            if claim.is_only_counted() {
                return self.has_something_for(claim, worker, budget);
            }

            let view = self.view(worker, budget);
            let is_wanted = |index| place.gpus.iter().any(|gpu| gpu.index == index);
            let is_free = |port| view.pool_of(port).is_some_and(|pool| pool.is_free(port));
            if place.gpus.is_empty() {
                place.ports.iter().any(|port| is_free(port.number))
            } else {
                view.gpus.iter().any(|gpu| is_wanted(gpu.index) && view.has_room_on(gpu))
            }
        })
    }

    pub(crate) fn spread(self) -> Option<Spread> {
        Spread::of(self.state, self.owner, self.claims)
    }

    /// Finds places that are free now. The worker `first` is tried first, unless another one has
    /// fewer servers.
    pub fn fit(self, first: Option<&'a WorkerName>, budget: &mut Budget) -> Option<Vec<Place>> {
        let search = |spread: Option<&Spread>, budget: &mut Budget| {
            self.fit_with(first, spread, budget).ok_or(())
        };
        spread::with_fallback(self.spread(), budget, search).ok()
    }

    fn fit_with(
        self,
        first: Option<&'a WorkerName>,
        spread: Option<&Spread>,
        budget: &mut Budget,
    ) -> Option<Vec<Place>> {
        let names = |claim: &'a Claim, budget: &mut Budget| -> Names<'a> {
            let with_room = candidates_for(self.state, claim, Order::Policy, budget);
            // The index of free capacity does not count kept ports.
            let may_be_kept = claim.names_ports();
            let all =
                may_be_kept.then(|| candidates_for(self.state, claim, Order::Installed, budget));
            // Nor does it count the CPUs that a head may overcommit.
            let reserved = self.head_without_gpus().into_iter().flat_map(Request::reserved_workers);
            let others = reserved.chain(all.into_iter().flatten());
            let names = first.into_iter().chain(with_room).chain(others);
            Box::new(spread::reorder(spread, claim, names, budget))
        };
        let view = |worker, budget: &mut _| self.view_to_fit(worker, budget);
        let workers = suitable(self.state, self.claims, names, view, budget).ok()?;
        let views = workers.iter().map(|worker| self.view(worker, budget).into_owned()).collect();
        place_among(self.state, views, self.claims, spread, budget).ok()
    }

    /// A fast path of [`QueueSearch::fit`] for a single claim, which tries only this worker. It
    /// does not read the index of free capacity.
    pub(crate) fn fit_on(self, first: &WorkerName, budget: &mut Budget) -> Option<Vec<Place>> {
        let ([claim], worker) = (self.claims, self.state.worker(first)?) else { return None };
        if worker.phase != WorkerPhase::Ready || !claim.placement.accepts(worker) {
            return None;
        }
        let view = self.view_to_fit(worker, budget).into_owned();
        place_among(self.state, vec![view], self.claims, None, budget).ok()
    }

    /// The workers on which a claim could fit after some holders have ended, the emptiest first.
    pub(crate) fn all_candidates(self, claim: &'a Claim, budget: &mut Budget) -> Names<'a> {
        let most_free = candidates_for(self.state, claim, Order::MostFree, budget);
        Box::new(most_free.chain(candidates_for(self.state, claim, Order::Installed, budget)))
    }

    /// Finds places among the workers in `names`, and a minimal set of holders that must end to
    /// free them.
    ///
    /// The search first removes all holders that `may_end` from copies of the workers. It then puts
    /// them back one by one, and keeps each one if the claims still fit. It begins with the highest
    /// `weight`, then with the least preferred worker and the oldest holder, so these are the most
    /// likely to be spared. A preemptible gang counts as one holder.
    ///
    /// The budget allows putting back about 2 000 holders. Each remaining holder must end if it
    /// overlaps the places.
    pub(crate) fn clear(
        mut self,
        names: impl Fn(&'a Claim, &mut Budget) -> Names<'a>,
        may_end: impl Fn(&Allocation) -> bool,
        weight: impl Fn(&Allocation) -> usize,
        budget: &mut Budget,
    ) -> Option<Clearance<'a>> {
        // The claims start later, when it may be too late to backfill.
        self.time = None;
        let view = |worker, budget: &mut _| {
            let (cleared, _) = self.without_holders(worker, &may_end, budget);
            Cow::Owned(self.view(&cleared, budget).into_owned())
        };
        let workers = suitable(self.state, self.claims, names, view, budget).ok()?;

        let (mut copies, mut removed) = (Copies::new(), Vec::new());
        for worker in workers.into_iter().rev() {
            let (cleared, holders) = self.without_holders(worker, &may_end, budget);
            copies.insert(worker.name.clone(), Arc::new(cleared));
            removed.extend(holders);
        }
        let mut found = Clearance { places: self.place_on(&copies, budget)?, holders: Vec::new() };

        let mut gangs = gangs(removed).into_iter().sorted_by_key(|gang| Reverse(weight(gang[0])));
        let may_continue = budget.begin_improvement();
        while may_continue(budget)
            && let Some(gang) = gangs.next()
        {
            if !self.put_back(&gang, &mut copies, &mut found.places, budget) {
                found.holders.extend(gang);
            }
        }

        found.holders.extend(self.overlapping(&found.places, gangs));
        Some(found)
    }

    /// Adds a gang to the copies if the claims then still fit, at these places or at others.
    /// Returns true if it was added.
    fn put_back(
        self,
        gang: &[&Arc<Allocation>],
        copies: &mut Copies,
        places: &mut Vec<Place>,
        budget: &mut Budget,
    ) -> bool {
        let mut trial = copies.clone();
        for held in gang {
            budget.add_overhead(PUT_BACK_HOLDER_STEPS);
            budget.spend(COPY_STEPS + held.ports.len() as u64);
            let copy = Arc::make_mut(&mut trial[&held.worker]);
            copy.hold(&held.claim, &held.ports, &held.gpus).expect("it held this before");
        }

        if planted::is(Bug::NeedlessVictims) {
            return false;
        }
        if !gang.iter().all(|held| self.has(&trial[&held.worker], places, budget)) {
            let moved = budget.is_ample().then(|| self.place_on(&trial, budget));
            let Some(moved) = moved.flatten() else { return false };
            *places = moved;
        }

        *copies = trial;
        true
    }

    /// Returns the members of the gangs that hold a resource of these places.
    fn overlapping(
        self,
        places: &[Place],
        gangs: impl Iterator<Item = Vec<&'a Arc<Allocation>>>,
    ) -> Vec<&'a Arc<Allocation>> {
        let tests = places.iter().map(|at| Resources::of_place(at).overlap_test()).collect_vec();
        let competes = |held: &Allocation| {
            let mut here =
                self.claims.iter().zip(places).filter(|(_, at)| at.worker == held.worker);
            let worker = self.state.worker(&held.worker);
            worker.is_some_and(|worker| here.any(|(claim, _)| worker.competes(claim, &held.claim)))
        };
        let overlaps = |held: &&Arc<Allocation>| {
            tests.iter().any(|test| test(Resources::of(held))) || competes(held)
        };
        gangs.filter(|gang| gang.iter().any(overlaps)).flatten().collect()
    }

    /// Returns a copy of the worker without the holders that `may_end`, and these holders, oldest
    /// first. It removes only holders of GPUs and of named ports, unless the worker lacks other
    /// ports or a counted resource.
    fn without_holders(
        self,
        worker: &'a Worker,
        may_end: impl Fn(&Allocation) -> bool,
        budget: &mut Budget,
    ) -> (Worker, Vec<&'a Arc<Allocation>>) {
        let claims = self.claims.iter().filter(|claim| claim.placement.accepts(worker));
        let claims = claims.map(|claim| &**claim).collect_vec();
        let view = self.view(worker, budget);
        let mut copy = worker.clone();

        let mut names = BTreeSet::new();
        if claims.iter().any(|claim| claim.gpus.is_some()) {
            names.extend(worker.gpus.iter().flat_map(|gpu| gpu.holders.keys()));
        }
        let has_counted = Counted::ALL.into_iter().all(|kind| {
            let needs: u64 = claims.iter().map(|claim| view.need_of(claim, kind)).sum();
            claims.iter().all(|claim| needs <= view.free_for(claim, kind))
        });
        if !has_counted || !have_ports(&view, &claims, budget) {
            let closing = worker.pools.iter().map(|pool| u64::from(pool.closing_count()));
            budget.add_overhead(PORT_STEPS * closing.sum::<u64>());
            copy.free_closing_ports();
            if has_counted && has_unnamed_ports(&view, &claims) {
                names.extend(holders_of_named_ports(worker, &claims));
            } else {
                names = worker.allocations.keys().collect();
            }
        }

        budget.spend(COPY_STEPS);
        let mut holders = Vec::new();
        for held in names.into_iter().filter_map(|name| self.state.allocation(name)) {
            budget.spend(COPY_STEPS);
            budget.add_overhead(EXAMINE_HOLDER_STEPS);
            if may_end(held) {
                budget.add_overhead(holding_steps(&held.ports, &held.gpus));
                holders.push(held);
            }
        }

        holders.sort_by_key(|held| held.grant.token);
        for held in holders.iter() {
            copy.free(held, None);
        }
        (copy, holders)
    }

    fn place_on(self, copies: &Copies, budget: &mut Budget) -> Option<Vec<Place>> {
        let views = copies.values().map(|copy| self.view(copy, budget).into_owned()).collect();
        place_among(self.state, views, self.claims, None, budget).ok()
    }

    /// Whether the places on this worker are free, and not reserved by an earlier head.
    fn has(self, worker: &Worker, places: &[Place], budget: &mut Budget) -> bool {
        let mut view = self.view(worker, budget);
        let mut here = self.claims.iter().zip(places).filter(|(_, at)| at.worker == worker.name);
        here.all(|(claim, place)| {
            budget.add_overhead(holding_steps(&place.ports, &place.gpus));
            view.has_free_gpus(&place.gpus)
                && view.check_counted(claim).is_ok()
                && view.to_mut().hold(claim, &place.ports, &place.gpus).is_ok()
        })
    }

    /// Refuses claims that would not fit even if all workers were ready and idle. If the search
    /// runs out of budget, the claims are accepted.
    pub(crate) fn check_possible(self, budget: &mut Budget) -> Result<(), Refusal> {
        let QueueSearch { state, claims, .. } = self;
        let names = |claim: &'a Claim, budget: &mut Budget| -> Names<'a> {
            let ready = candidates_for(state, claim, Order::Installed, budget);
            Box::new(ready.chain(&state.indexes.not_ready))
        };
        let view = |worker: &Worker, budget: &mut _| Cow::Owned(emptied(worker, budget));
        let (claims, workers) = match suitable(state, claims, names, view, budget) {
            _ if budget.is_spent() => return Ok(()),
            Ok(_) if claims.len() == 1 => return Ok(()),
            Ok(workers) => (claims, workers),
            Err(at) => (&claims[at..=at], Vec::from_iter(self.example_for(&claims[at]))),
        };

        let workers = workers.into_iter().map(|worker| emptied(worker, budget)).collect();
        match place_among(state, workers, claims, None, budget) {
            Ok(_) | Err(Refusal::NothingFits { shortage: Shortage::Unfinished { .. }, .. }) => {
                Ok(())
            }
            Err(Refusal::NothingFits { name, shortage }) => {
                Err(Refusal::NeverFits { name, shortage })
            }
            Err(refusal) => Err(refusal),
        }
    }

    /// Chooses a worker for the message of a refusal: the named one, or else the matching one with
    /// the most GPUs.
    fn example_for(self, claim: &Claim) -> Option<&'a Worker> {
        let worker = match claim.placement.worker() {
            Some(name) => self.state.worker(name),
            None => (self.state.workers_after(None).take(PLACEMENT_CANDIDATES_MAX))
                .filter(|worker| claim.placement.accepts(worker))
                .max_by_key(|worker| worker.gpus.len()),
        };
        worker.map(|worker| &**worker)
    }
}

/// Whether the worker certainly has all ports that the claims do not request by number.
fn has_unnamed_ports(worker: &Worker, claims: &[&Claim]) -> bool {
    let total: u64 = claims.iter().map(|claim| claim.port_count()).sum();
    claims.iter().flat_map(|claim| &claim.ports).all(|ask| match ask.ports {
        Ports::Specific(..) => true,
        Ports::Contiguous(_) => false,
        Ports::Count(_) => {
            let pool = ask.range.as_ref().map_or(worker.pools.first(), |name| worker.pool(name));
            pool.is_some_and(|pool| u64::from(pool.free_count()) >= total)
        }
    })
}

/// The holders of the ports that the claims request by number.
fn holders_of_named_ports<'w>(worker: &'w Worker, claims: &[&Claim]) -> Vec<&'w InstanceName> {
    let mut holders = Vec::new();
    for ask in claims.iter().flat_map(|claim| &claim.ports) {
        if let Ports::Specific(first, count) = ask.ports {
            let numbers = first.run_of(count).map(Port::get);
            holders.extend(numbers.filter_map(|port| worker.pool_of(port)?.holder(port)));
        }
    }
    holders
}

/// The overhead to take or to free these resources on a copy of a worker.
fn holding_steps(ports: &[HeldPort], gpus: &[HeldGpu]) -> u64 {
    HOLDER_STEPS * (1 + gpus.len() as u64) + PORT_STEPS * ports.len() as u64
}

/// A ready worker with the same spec, and without holders, quarantines and desktops. A GPU that
/// cannot be shared stays so, because only an operator changes its compute mode.
fn emptied(worker: &Worker, budget: &mut Budget) -> Worker {
    let ports: u64 = worker.pools.iter().map(|pool| u64::from(pool.managed_count())).sum();
    budget.spend(COPY_STEPS + ports / 1024 + worker.spec.reserved.len() as u64);
    let mut empty = Worker::new(worker.name.clone(), worker.spec.clone(), worker.created);
    for gpu in empty.gpus.iter_mut().filter(|gpu| !gpu.is_unshareable()) {
        gpu.resident_bytes = 0;
    }
    empty
}

/// Whether the claim accepts the worker, and would fit if the worker were ready and idle, and all
/// its GPUs could be shared.
pub(crate) fn could_serve(
    state: &State,
    worker: &Worker,
    claim: &Arc<Claim>,
    budget: &mut Budget,
) -> bool {
    let alone = std::slice::from_ref(claim);
    let mut empty = emptied(worker, budget);
    for gpu in &mut empty.gpus {
        gpu.resident_bytes = 0;
    }
    claim.placement.accepts(worker) && place_among(state, vec![empty], alone, None, budget).is_ok()
}

/// Groups the holders by preemptible gang, in the order of each gang's first member. Any other
/// holder is a group of one.
pub(crate) fn gangs(holders: Vec<&Arc<Allocation>>) -> Vec<Vec<&Arc<Allocation>>> {
    let mut gangs = Vec::<Vec<_>>::new();
    let mut positions = OrdMap::new();
    for held in holders {
        let next = gangs.len();
        let at =
            held.preemptible_gang().map_or(next, |gang| *positions.entry(gang).or_insert(next));
        gangs.resize_with(next.max(at + 1), Vec::new);
        gangs[at].push(held);
    }
    gangs
}

impl QueueSearch<'_> {
    /// Finds a place for shares on GPUs on which their owner already is, if only its quota of GPUs
    /// forbids other ones. Earlier heads of the owner that are over quota go first, because new
    /// shares could keep these GPUs forever.
    pub(crate) fn fit_on_own_gpus(self, budget: &mut Budget) -> Option<Vec<Place>> {
        let QueueSearch { state, claims, owner, order_key, .. } = self;
        let claim = single_share(claims)?;
        let mut waiting =
            Limit::ALL.iter().filter_map(|l| state.queue.over_quota.first(&(owner.clone(), *l)));
        let is_only_gpus =
            |excess: &Excess| excess.limit == Limit::Gpus && excess.held <= excess.allowed;
        if waiting.any(|head| head < order_key)
            || state.is_leaving_shared_gpu(owner)
            || !state.excesses(owner, claims, order_key).iter().all(is_only_gpus)
        {
            return None;
        }
        self.join_own_gpus(claim, budget)
    }

    /// Finds a place for the only claim on GPUs of which its owner has shares.
    pub(super) fn join_own_gpus(self, claim: &Claim, budget: &mut Budget) -> Option<Vec<Place>> {
        let QueueSearch { state, claims, owner, .. } = self;
        let own = (owner.clone(), false);
        let first = claim.placement.worker().cloned();
        let shared = state
            .indexes
            .shares
            .range((own.clone(), first.unwrap_or_else(WorkerName::lowest), 0)..);
        let shared = shared.take_while(|((of, ..), _)| *of == own).take(PLACEMENT_CANDIDATES_MAX);
        let mut workers = shared
            .filter_map(|((_, name, _), _)| state.worker(name))
            .dedup_by(|a, b| a.name == b.name);

        workers.find_map(|worker| {
            budget.spend(COPY_STEPS);
            if worker.phase != WorkerPhase::Ready || !claim.placement.accepts(worker) {
                return None;
            }

            // All GPUs without a share of the owner count as full.
            let mut view = self.view(worker, budget).into_owned();
            for gpu in &mut view.gpus {
                let share = (own.clone(), worker.name.clone(), gpu.index);
                if !state.indexes.shares.contains_key(&share) {
                    gpu.held_bytes = gpu.capacity_bytes;
                }
            }
            place_among(state, vec![view], claims, None, budget).ok()
        })
    }
}
