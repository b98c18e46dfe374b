//! The placement of all claims of a request.
//!
//! The claims are placed one after the other, the most constrained one first ([`placement_order`]).
//! If one of them then does not fit, [`Backtracking`] tries other workers and GPUs for the earlier
//! ones, until the [`Budget`] is spent.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use itertools::Itertools as _;
use smallvec::SmallVec;

use super::budget::{Budget, WORKER_STEPS};
use super::candidates;
use super::gpus::{self, GpuSet};
use super::ports::take_all_ports;
use super::spread::Spread;
use super::worker_search::{Fit, WorkerSearch, finish_grant, on_worker, place};
use crate::command::refusal::Refusal;
use crate::command::shortage::SearchLimit;
use crate::state::State;
use crate::state::worker::Worker;
use crate::values::claim::{Claim, GpuChoice, Placement, Policy, Ports};
use crate::values::counted_resources::Counted;
use crate::values::extensions::ClaimExtensions;
use crate::values::gpu_filter::GpuFilter;
use crate::values::names::WorkerName;
use crate::values::place::Place;
use crate::values::worker_spec::GpuShare;

/// The positions of the claims, in the order in which they are placed.
///
/// A claim comes first if it names GPUs, ports or its worker. Then larger claims come before
/// smaller ones.
pub fn placement_order(claims: &[Arc<Claim>]) -> SmallVec<usize, 4> {
    let mut order: SmallVec<_, _> = (0..claims.len()).collect();
    order.sort_by_key(|i: &usize| Reverse(constraints(&claims[*i])));
    order
}

fn constraints(claim: &Claim) -> impl Ord {
    let contiguous = claim.ports.iter().filter_map(|ask| match ask.ports {
        Ports::Contiguous(count) => Some(count),
        _ => None,
    });
    let gpus = claim.gpus.as_deref().map(|gpus| {
        let bytes = gpus.which.largest_share_bytes().unwrap_or(u64::MAX);
        (gpus.filter != GpuFilter::default(), gpus.which.count(), bytes)
    });
    let names = (names_gpus(claim), claim.names_ports(), !claim.has_selector());
    (names, gpus, contiguous.max(), claim.port_count(), Counted::ALL.map(|kind| claim.amount(kind)))
}

fn names_gpus(claim: &Claim) -> bool {
    claim.gpus.as_ref().is_some_and(|gpus| matches!(gpus.which, GpuChoice::Indexes(_)))
}

pub(super) fn is_same_request(a: &Claim, b: &Claim) -> bool {
    // A new extension does not compile until it is compared or ignored here.
    let ClaimExtensions { is_ready: _, prefer: _, replaces: _ } = &a.extensions;
    (&a.placement, &a.ports, &a.gpus, a.memory_bytes)
        == (&b.placement, &b.ports, &b.gpus, b.memory_bytes)
        && (a.cpus, &a.exclusions) == (b.cpus, &b.exclusions)
        && a.distinct_worker == b.distinct_worker
}

/// The position of a claim that does not fit, and the reason.
type Refused = Box<(usize, Refusal)>;

/// The placement of all claims of a request. Claims are named by their positions in the request.
///
/// A claim must see the ports and GPUs that earlier claims of its gang take. If it may use one of
/// their workers, they first take their resources in a copy of the table. A single claim needs no
/// copy, and neither does a gang that names different workers.
#[derive(Default)]
pub(crate) struct Plan {
    /// A copy of the table in which the first claims have taken their resources, but have no
    /// allocations yet.
    draft: Option<Box<State>>,
    /// The resources of these first claims.
    grants: SmallVec<(usize, Place), 1>,
    /// The fits of the remaining claims, each on another worker.
    fits: SmallVec<(usize, Fit), 1>,
}

impl Plan {
    /// Places all claims.
    pub fn new(
        state: &State,
        claims: &[Arc<Claim>],
        spread: Option<&Spread>,
        budget: &mut Budget,
    ) -> Result<Plan, Refused> {
        let order = placement_order(claims);
        let mut plan = Plan::default();
        let mut spread = spread.cloned();
        for (placed, &i) in order.iter().enumerate() {
            let repelling = plan.workers().filter(|(other, _)| claims[*other].repels(&claims[i]));
            let taken = repelling.map(|(_, worker)| worker.clone()).collect_vec();
            let view = plan.view_for(&claims[i], claims, state);
            match place(view, &claims[i], &taken, spread.as_ref(), budget) {
                Ok(fit) => {
                    if let Some(spread) = &mut spread {
                        spread.add(&claims[i], &fit.worker);
                    }
                    plan.fits.push((i, fit));
                }
                Err(refusal) if placed == 0 || is_uniform(claims) => {
                    return Err(Box::new((i, refusal)));
                }
                Err(refusal) => {
                    let mut search = Backtracking::new(state, claims, &order, budget)?;
                    return search
                        .plan()
                        .ok_or_else(|| Box::new((i, refusal.ended_by(search.ended_by))));
                }
            }
        }
        Ok(plan)
    }

    /// Returns the table in which the next claim is placed.
    fn view_for<'a>(
        &'a mut self,
        next: &Claim,
        claims: &[Arc<Claim>],
        state: &'a State,
    ) -> &'a State {
        let may_share = |(_, fit): &(usize, Fit)| match &next.placement {
            Placement::Worker(name) => *name == fit.worker,
            Placement::Select { .. } => true,
        };
        if self.fits.iter().any(may_share) {
            let draft = self.draft.get_or_insert_with(|| Box::new(state.clone()));
            self.grants
                .extend(self.fits.drain(..).map(|(i, fit)| (i, fit.take(draft, &claims[i]))));
            if next.has_selector() {
                draft.refresh_free_index();
            }
        }
        self.draft.as_deref().unwrap_or(state)
    }

    /// The position of each claim with its worker.
    pub fn workers(&self) -> impl Iterator<Item = (usize, &WorkerName)> {
        let taken = self.grants.iter().map(|(i, place)| (*i, &place.worker));
        taken.chain(self.fits.iter().map(|(i, fit)| (*i, &fit.worker)))
    }

    /// Takes the resources of all claims, and returns them in the order of the request. This cannot
    /// fail.
    pub fn take(self, state: &mut State, claims: &[Arc<Claim>]) -> SmallVec<(usize, Place), 1> {
        let Plan { draft, mut grants, fits } = self;
        if let Some(draft) = draft {
            *state = *draft;
        }
        grants.extend(fits.into_iter().map(|(i, fit)| (i, fit.take(state, &claims[i]))));
        grants.sort_by_key(|(i, _)| *i);
        grants
    }
}

/// Whether backtracking cannot help, because all claims are equal and the choice of GPUs does not
/// matter. It matters for linked GPUs and for shares of several GPUs, where a bad choice leaves
/// room for fewer claims.
fn is_uniform(claims: &[Arc<Claim>]) -> bool {
    let has_choices = claims[0].gpus.as_ref().is_some_and(|gpus| {
        gpus.which.count() > 1 && (gpus.filter.linked || gpus.which.largest_share_bytes().is_some())
    });
    !has_choices && claims.iter().all(|claim| is_same_request(claim, &claims[0]))
}

/// A claim, and the workers on which it fits without the others.
struct Member<'a> {
    position: usize,
    claim: &'a Claim,
    workers: Vec<&'a Worker>,
}

/// A depth-first search for a worker and GPUs for each claim.
///
/// In a gang of n claims, n candidate workers for each claim are enough: the other claims can
/// occupy at most n - 1. Ports are not part of the search. All claims on a worker take theirs
/// together, in the order of `take_all_ports`.
struct Backtracking<'a> {
    state: &'a State,
    budget: &'a mut Budget,
    /// The number of spent steps at which the search ends, even if the budget has more.
    last_step: Option<u64>,
    members: Vec<Member<'a>>,
    /// For each of the first members, the position in its `workers` and its GPUs.
    chosen: Vec<(usize, GpuSet)>,
    /// The limit that has kept the search from trying everything.
    ended_by: Option<SearchLimit>,
}

impl<'a> Backtracking<'a> {
    /// Finds the candidates of each claim. Fails if a claim does not even fit alone.
    fn new(
        state: &'a State,
        claims: &'a [Arc<Claim>],
        order: &[usize],
        budget: &'a mut Budget,
    ) -> Result<Self, Refused> {
        let mut search = Backtracking {
            state,
            budget,
            last_step: None,
            members: Vec::new(),
            chosen: Vec::new(),
            ended_by: None,
        };

        for &position in order {
            let claim = &*claims[position];
            let workers = match search.members.iter().find(|m| is_same_request(m.claim, claim)) {
                Some(equal) => equal.workers.clone(),
                None => search.workers_for(claim, claims.len()).map_err(|why| (position, why))?,
            };
            search.members.push(Member { position, claim, workers });
        }

        // Claims that name GPU indexes must stay first. `FeasibleGpus::alternatives` treats equal
        // GPUs as interchangeable, so it would not move an earlier claim away from a named GPU.
        search.members.sort_by_key(|member| (!names_gpus(member.claim), member.workers.len()));
        Ok(search)
    }

    fn workers_for(&mut self, claim: &'a Claim, most: usize) -> Result<Vec<&'a Worker>, Refusal> {
        let selector = match &claim.placement {
            Placement::Worker(name) => {
                return Ok(vec![on_worker(self.state, name, claim, self.budget)?.worker]);
            }
            Placement::Select { selector, .. } => selector,
        };
        let mut names = candidates::in_order(self.state, claim, selector, self.budget);
        let mut search = WorkerSearch::new(self.state, claim, selector);
        let matches = std::iter::from_fn(|| search.next_match(&mut names, self.budget));
        let workers = matches.take(most).map(|found| found.worker).collect_vec();
        self.ended_by = self.ended_by.or(search.ended_by);
        if workers.is_empty() { Err(search.refusal(self.budget)) } else { Ok(workers) }
    }

    fn is_spent(&self) -> bool {
        self.budget.is_spent() || self.last_step.is_some_and(|last| self.budget.spent() >= last)
    }

    fn plan(&mut self) -> Option<Plan> {
        self.last_step =
            self.budget.backtracking_steps_max.map(|steps| self.budget.spent() + steps);
        if !self.has_enough_in_total() || !self.place_rest() {
            return None;
        }
        let mut draft = Box::new(self.state.clone());
        let mut grants = SmallVec::new();
        for (name, worker) in by_name((0..self.members.len()).map(|i| self.worker_of(i))) {
            let (packed, granted) = self.pack(worker, None)?;
            draft.change_worker(name, |worker| *worker = packed);
            grants.extend(granted);
        }
        Some(Plan { draft: Some(draft), grants, fits: SmallVec::new() })
    }

    /// Whether the candidates together have as much as the gang requests. This refuses most gangs
    /// that are too large without a search.
    fn has_enough_in_total(&self) -> bool {
        let workers = by_name(self.members.iter().flat_map(|m| m.workers.iter().copied()));
        let has = |wanted: &dyn Fn(&Claim) -> u64, free: &dyn Fn(&Worker) -> u64| {
            let wanted: u64 = self.members.iter().map(|member| wanted(member.claim)).sum();
            wanted <= workers.values().map(|worker| free(worker)).sum()
        };

        let whole_gpus = |claim: &Claim| match claim.gpus.as_deref().map(|gpus| &gpus.which) {
            Some(GpuChoice::Count(count, GpuShare::Exclusive)) => u64::from(*count),
            _ => 0,
        };

        // Claims with GPUs and claims without them need not compete, so only those like the first
        // one count.
        let has_counted = |kind| {
            let first = self.members[0].claim;
            let is_alike = |claim: &Claim| claim.gpus.is_some() == first.gpus.is_some();
            has(&|claim| if is_alike(claim) { claim.amount(kind) } else { 0 }, &|worker| {
                worker.free_for(first, kind)
            })
        };

        has(&whole_gpus, &Worker::idle_gpus)
            && has(&|claim| claim.distinct_worker.into(), &|_| 1)
            && has(&Claim::port_count, &Worker::free_ports)
            && Counted::ALL.into_iter().all(has_counted)
    }

    fn worker_of(&self, member: usize) -> &'a Worker {
        self.members[member].workers[self.chosen[member].0]
    }

    /// The members that have chosen this worker.
    fn on(&self, worker: &Worker) -> Vec<usize> {
        (0..self.chosen.len()).filter(|i| std::ptr::eq(self.worker_of(*i), worker)).collect()
    }

    /// Places the members that have not chosen yet. Returns false, with `chosen` unchanged, if that
    /// fails.
    fn place_rest(&mut self) -> bool {
        let next = self.chosen.len();
        let Some(&Member { claim, ref workers, .. }) = self.members.get(next) else { return true };

        let mut workers = workers.iter().copied().enumerate().collect_vec();
        if claim.placement.policy() == Policy::Spread {
            workers.sort_by_cached_key(|(_, worker)| self.on(worker).len());
        } else if let Some((before, _)) = self.chosen.last()
            && is_same_request(self.members[next - 1].claim, claim)
        {
            // Equal claims are interchangeable, so one order of their workers is enough.
            workers.drain(..*before);
        }

        for (at, worker) in workers {
            if self.is_spent() {
                break;
            }
            if self.place_rest_from(claim, at, worker) {
                return true;
            }
        }

        if self.is_spent() {
            self.ended_by = Some(SearchLimit::Steps);
        }
        false
    }

    /// Tries the next member on one of its workers, with each set of GPUs.
    fn place_rest_from(&mut self, claim: &'a Claim, at: usize, worker: &Worker) -> bool {
        if self.on(worker).into_iter().any(|other| self.members[other].claim.repels(claim)) {
            self.budget.spend(WORKER_STEPS);
            return false;
        }

        let Some((worker, _)) = self.pack(worker, Some(claim)) else { return false };
        let feasible = match gpus::feasible(&worker, claim, self.budget) {
            Ok(Some(feasible)) if worker.check_counted(claim).is_ok() => feasible,
            Ok(None) if worker.check_counted(claim).is_ok() => return self.try_with(at, vec![]),
            _ => return false,
        };

        let best = feasible.choose(self.state, self.budget);
        if self.try_with(at, best.clone()) {
            return true;
        }

        let is_linked = |m: &Member| m.claim.gpus.as_ref().is_some_and(|gpus| gpus.filter.linked);
        let are_distinct = self
            .members
            .iter()
            .any(|m| is_linked(m) || m.claim.exclusions.contains_key(&worker.name));
        let others = feasible.alternatives(&best, are_distinct, self.budget);
        others.into_iter().any(|gpus| self.try_with(at, gpus))
    }

    fn try_with(&mut self, at: usize, gpus: GpuSet) -> bool {
        self.chosen.push((at, gpus));
        let is_placed = self.place_rest();
        if !is_placed {
            self.chosen.pop();
        }
        is_placed
    }

    /// Returns a copy of the worker on which the members that have chosen it hold their resources,
    /// and the places of these members. The claim `next` takes only its ports, because its GPUs are
    /// not chosen yet. `None` if ports are missing.
    fn pack(
        &mut self,
        worker: &Worker,
        next: Option<&Claim>,
    ) -> Option<(Worker, Vec<(usize, Place)>)> {
        let members = self.on(worker);
        self.budget.spend(WORKER_STEPS * (1 + members.len() as u64));
        let claims = members.iter().map(|i| self.members[*i].claim).chain(next).collect_vec();
        let mut worker = worker.clone();
        let ports = take_all_ports(&mut worker, &claims, self.budget).ok()?;
        let grant = |(i, ports): (usize, _)| {
            let Member { position, claim, .. } = self.members[i];
            (position, finish_grant(&mut worker, claim, ports, &self.chosen[i].1))
        };
        let grants = members.into_iter().zip(ports).map(grant).collect();
        Some((worker, grants))
    }
}

fn by_name<'a>(workers: impl Iterator<Item = &'a Worker>) -> BTreeMap<&'a WorkerName, &'a Worker> {
    workers.map(|worker| (&worker.name, worker)).collect()
}
