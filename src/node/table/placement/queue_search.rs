//! The search for the place of a request: one that is free now, or one that will be free when some
//! holders have ended.
//!
//! The search runs the ordinary placement on the claimant's views of a few workers (`claimant.rs`).
//! To find a later place, it first removes the allocations that the request may wait for.

use std::borrow::Cow;
use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::sync::Arc;

use imbl::OrdMap;
use itertools::Itertools as _;
use portwarden_planted::{self as planted, Bug};

use super::backfill::EXAMINE_HOLDER_STEPS;
use super::budget::{Budget, COPY_STEPS, PORT_STEPS, holding_steps};
use super::candidates::Order;
use super::claimant::QueueSearch;
use super::spread::{self, Spread};
use super::worker_copies::{Names, candidates_for, have_ports, place_among, suitable, usable_gpus};
use crate::command::refusal::Refusal;
use crate::command::shortage::Shortage;
use crate::limits::PLACEMENT_CANDIDATES_MAX;
use crate::state::State;
use crate::state::worker::{Gpu, Worker, WorkerPhase};
use crate::values::allocation::Allocation;
use crate::values::claim::{Claim, GpuChoice, Ports, single_share};
use crate::values::counted_resources::Counted;
use crate::values::names::{InstanceName, Port, WorkerName};
use crate::values::place::{Place, Resources};
use crate::values::quota::{Excess, Limit};
use crate::values::request::Request;

/// The overhead to put a holder back, on another copy.
const PUT_BACK_HOLDER_STEPS: u64 = 80;

/// A place for each claim, and the allocations that have to end first.
pub(crate) struct Clearance<'a> {
    pub places: Vec<Place>,
    pub holders: Vec<&'a Arc<Allocation>>,
}

type Copies = OrdMap<WorkerName, Arc<Worker>>;

impl<'a> QueueSearch<'a> {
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
        budget.add_overhead(gpus.iter().map(|gpu| gpu.holder_count()).sum());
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

    /// Finds places that are free now, if more of them are on preferred workers than of `others`.
    pub(crate) fn fit_better_than(self, others: &[Place], budget: &mut Budget) -> Option<Vec<Place>> {
        let preferred = self.claims[0].preferred();
        let score = |places: &[Place]| places.iter().filter(|at| preferred.contains(&at.worker)).count();
        if score(others) == others.len().min(preferred.len()) {
            return None;
        }
        self.fit(None, budget).filter(|places| score(places) > score(others))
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
            Box::new(spread::reorder(self.state, spread, claim, names, budget))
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
