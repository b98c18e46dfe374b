//! The choice of a worker for one claim.

use std::collections::{BTreeMap, BTreeSet};

use super::budget::{Budget, LOOKUP_STEPS, WORKER_STEPS};
use super::candidates;
use super::gpus::{self, FeasibleGpus, Flaws, GpuSet, take_gpus};
use super::ports::{counted_ports, ports_to_examine, take_all_ports, take_any_ports};
use super::spread::{self, Spread};
use crate::command::refusal::Refusal;
use crate::command::shortage::{Inventory, Lack, LackKind, SearchLimit, Shortage};
use crate::limits::{PLACEMENT_CANDIDATES_MAX, PLACEMENT_LOOKAHEAD_MAX, PLACEMENT_PORTS_MAX};
use crate::state::State;
use crate::state::worker::{Worker, WorkerPhase};
use crate::values::allocation::HeldPorts;
use crate::values::claim::{Claim, Placement};
use crate::values::names::WorkerName;
use crate::values::place::Place;
use crate::values::selector::Selector;

/// The result of a successful check that a claim fits on a worker. It is valid until that worker
/// changes.
pub(crate) struct Fit {
    pub worker: WorkerName,
    ports: PortFit,
    pub gpus: GpuSet,
}

enum PortFit {
    None,
    /// The claim has one request for any ports, so comparing the number of free ports was enough.
    /// This common case needs no copy of the worker. The values are the position of the pool in
    /// `Worker::pools`, and the number of ports.
    Counted(usize, u32),
    /// The claim has taken its ports on this copy of the worker.
    Tried(Box<Worker>, HeldPorts),
}

impl Fit {
    /// Takes the ports, GPUs and counted resources of the claim from the worker.
    pub fn take(self, state: &mut State, claim: &Claim) -> Place {
        let name = self.worker.clone();
        let place = state.change_worker(&name, |worker| self.take_from(worker, claim));
        place.expect("the fit was found in this table")
    }

    pub(super) fn take_from(self, worker: &mut Worker, claim: &Claim) -> Place {
        let ports = match self.ports {
            PortFit::None => HeldPorts::new(),
            PortFit::Counted(at, count) => {
                let mut held = HeldPorts::with_capacity(count as usize);
                take_any_ports(&mut worker.pools[at], &claim.name, 0, count, &mut held);
                held
            }
            PortFit::Tried(copy, held) => {
                *worker = *copy;
                held
            }
        };
        finish_grant(worker, claim, ports, &self.gpus)
    }
}

/// A worker on which a claim fits. Its GPUs are not chosen yet.
pub(super) struct Match<'a> {
    pub worker: &'a Worker,
    ports: PortFit,
    gpus: Option<Box<FeasibleGpus<'a>>>,
}

impl Match<'_> {
    fn flaws(&self) -> Flaws {
        self.gpus.as_ref().map(|feasible| feasible.flaws).unwrap_or_default()
    }

    pub(super) fn choose(self, state: &State, budget: &mut Budget) -> Fit {
        let gpus = self.gpus.map_or_else(GpuSet::new, |feasible| feasible.choose(state, budget));
        Fit { worker: self.worker.name.clone(), ports: self.ports, gpus }
    }
}

/// Chooses a worker on which the claim fits. `taken` has the workers of the claims of its gang that
/// [repel](Claim::repels) it.
pub(crate) fn place(
    state: &State,
    claim: &Claim,
    taken: &[WorkerName],
    spread: Option<&Spread>,
    budget: &mut Budget,
) -> Result<Fit, Refusal> {
    let selector = match &claim.placement {
        Placement::Worker(name) if taken.contains(name) => {
            let shortage = Shortage::OnWorker { worker: name.clone(), lack: Lack::SameWorker };
            return Err(Refusal::NothingFits { name: claim.name.clone(), shortage });
        }
        Placement::Worker(name) => {
            return Ok(on_worker(state, name, claim, budget)?.choose(state, budget));
        }
        Placement::Select { selector, .. } => selector,
    };

    let names = candidates::in_order(state, claim, selector, budget);
    let names = spread::reorder(state, spread, claim, names, budget);
    let mut names = portwarden_planted::in_hash_order(names);
    let mut search = WorkerSearch { taken, ..WorkerSearch::new(state, claim, selector) };
    let Some(mut best) = search.next_match(&mut names, budget) else {
        return Err(search.refusal(budget));
    };

    // If the first match has flaws, one of the next few workers may be better.
    search.workers_left = search.workers_left.min(PLACEMENT_LOOKAHEAD_MAX);
    while best.flaws() != Flaws::default()
        && budget.is_ample()
        && let Some(next) = search.next_match(&mut names, budget)
    {
        let cost = |found: &Match| (!claim.preferred().contains(&found.worker.name), found.flaws());
        if cost(&next) < cost(&best) {
            best = next;
        }
    }
    Ok(best.choose(state, budget))
}

/// Checks a claim on the worker that it names.
pub(super) fn on_worker<'a>(
    state: &'a State,
    name: &WorkerName,
    claim: &'a Claim,
    budget: &mut Budget,
) -> Result<Match<'a>, Refusal> {
    let worker = state.worker(name).ok_or_else(|| Refusal::NoWorker(name.clone()))?;
    if worker.phase != WorkerPhase::Ready {
        return Err(Refusal::WorkerNotReady { worker: name.clone(), phase: worker.phase });
    }
    fits(worker, claim, budget).map_err(|lack| Refusal::NothingFits {
        name: claim.name.clone(),
        shortage: Shortage::OnWorker { worker: name.clone(), lack },
    })
}

/// Checks workers one by one, and counts for each missing resource how many workers lack it. If no
/// worker fits, the counts become part of the refusal.
pub(super) struct WorkerSearch<'a> {
    state: &'a State,
    claim: &'a Claim,
    selector: &'a Selector,
    /// The workers that the claim must leave to other claims of its gang.
    taken: &'a [WorkerName],
    seen: BTreeSet<&'a WorkerName>,
    lacks: BTreeMap<LackKind, u64>,
    /// The first worker with each kind of lack.
    examples: BTreeMap<LackKind, (&'a WorkerName, Lack)>,
    workers_left: usize,
    ports_left: u64,
    /// The limit that has kept the search from examining a worker.
    pub ended_by: Option<SearchLimit>,
}

impl<'a> WorkerSearch<'a> {
    pub(super) fn new(state: &'a State, claim: &'a Claim, selector: &'a Selector) -> Self {
        WorkerSearch {
            state,
            claim,
            selector,
            taken: &[],
            seen: BTreeSet::new(),
            lacks: BTreeMap::new(),
            examples: BTreeMap::new(),
            workers_left: PLACEMENT_CANDIDATES_MAX,
            ports_left: PLACEMENT_PORTS_MAX,
            ended_by: None,
        }
    }

    fn reached_limit(&self, budget: &Budget) -> Option<SearchLimit> {
        match (self.workers_left, self.ports_left) {
            (0, _) => Some(SearchLimit::Workers),
            (_, 0) => Some(SearchLimit::Ports),
            _ => budget.is_spent().then_some(SearchLimit::Steps),
        }
    }

    /// Examines workers until the claim fits on one, or until a limit is reached.
    pub(super) fn next_match(
        &mut self,
        names: &mut impl Iterator<Item = &'a WorkerName>,
        budget: &mut Budget,
    ) -> Option<Match<'a>> {
        for name in names {
            budget.spend(LOOKUP_STEPS);
            if self.seen.contains(name) {
                continue;
            }
            if let Some(limit) = self.reached_limit(budget) {
                self.ended_by = Some(limit);
                break;
            }

            self.seen.insert(name);
            self.workers_left -= 1;
            match self.examine(self.state.worker(name)?, budget) {
                Ok(found) => return Some(found),
                Err(kind) => *self.lacks.entry(kind).or_default() += 1,
            }
        }
        None
    }

    fn examine(&mut self, worker: &'a Worker, budget: &mut Budget) -> Result<Match<'a>, LackKind> {
        if !self.selector.matches_worker(&worker.name, &worker.spec.labels) {
            return Err(LackKind::Labels);
        }
        if self.taken.contains(&worker.name) {
            return Err(LackKind::SameWorker);
        }
        self.ports_left = self.ports_left.saturating_sub(ports_to_examine(worker, self.claim));
        fits(worker, self.claim, budget).map_err(|lack| {
            let kind = lack.kind();
            self.examples.entry(kind).or_insert((&worker.name, lack));
            kind
        })
    }

    /// Describes why no worker fits. The index has skipped the workers that have too little, so
    /// they are counted here first.
    pub(super) fn refusal(mut self, budget: &mut Budget) -> Refusal {
        let (state, ended_by) = (self.state, self.ended_by);

        let (candidates, mut all) = candidates::all(state, self.selector);
        while self.next_match(&mut all, budget).is_some() {}
        let has_filter = self.claim.gpus.as_ref().is_some_and(|gpus| gpus.filter.names_kinds());
        let names_models = has_filter || self.lacks.contains_key(&LackKind::GpuModel);

        let mut reasons: Vec<_> = self.lacks.into_iter().collect();
        reasons.sort_by_key(|(_, count)| std::cmp::Reverse(*count));
        // For a missing model, the message lists the GPUs of the whole cluster instead.
        self.examples.remove(&LackKind::GpuModel);
        let example = reasons.iter().find_map(|(kind, _)| self.examples.remove(kind));
        let example =
            example.map(|(worker, lack)| Shortage::OnWorker { worker: worker.clone(), lack });

        let shortage = Shortage::OnSelection {
            looked_at: self.seen.len() as u64,
            candidates,
            not_ready: state.indexes.not_ready.len() as u64,
            reasons,
            example: example.map(Box::new),
            has: names_models
                .then(|| Box::new(Inventory::Cluster(state.indexes.gpu_kinds.clone().into()))),
        };
        Refusal::NothingFits {
            name: self.claim.name.clone(),
            shortage: shortage.ended_by(ended_by),
        }
    }
}

/// Checks whether the claim fits on the worker, and returns the missing resource if not.
pub(super) fn fits<'a>(
    worker: &'a Worker,
    claim: &'a Claim,
    budget: &mut Budget,
) -> Result<Match<'a>, Lack> {
    budget.spend(WORKER_STEPS);
    if claim.excludes_worker(worker) {
        return Err(Lack::Excluded);
    }

    let counted = match worker.check_counted(claim) {
        Err(lack) if claim.gpus.is_none() => return Err(lack),
        counted => counted,
    };

    let ports = if claim.ports.is_empty() {
        Ok(PortFit::None)
    } else if let Some((at, count)) = counted_ports(worker, claim) {
        Ok(PortFit::Counted(at, count))
    } else {
        let mut copy = Box::new(worker.clone());
        let taken = take_all_ports(&mut copy, &[claim], budget);
        taken.map(|mut ports| PortFit::Tried(copy, ports.remove(0)))
    };
    let ports = match ports {
        Err(lack) if !lack.is_temporary() => return Err(lack),
        ports => ports,
    };

    // If GPUs are missing too, that is a more useful message than a lack of CPUs or memory, or a
    // transient one of ports.
    let gpus = gpus::feasible(worker, claim, budget)?.map(Box::new);
    counted?;
    Ok(Match { worker, ports: ports?, gpus })
}

/// Takes the chosen GPUs and the counted resources for a claim that has its ports, and lists it on
/// the worker.
pub(super) fn finish_grant(
    worker: &mut Worker,
    claim: &Claim,
    ports: HeldPorts,
    gpus: &[usize],
) -> Place {
    let gpus = match &claim.gpus {
        Some(request) => take_gpus(worker, &claim.name, &request.which, gpus),
        None => Vec::new(),
    };
    worker.held.add(claim);
    worker.allocations.insert(claim.name.clone(), ());
    Place { worker: worker.name.clone(), ports, gpus }
}

impl Worker {
    pub(crate) fn check_counted(&self, claim: &Claim) -> Result<(), Lack> {
        let lack = |kind| Lack::Counted {
            kind,
            wanted: self.need_of(claim, kind),
            free: self.free_for(claim, kind),
            total: self.spec.total(kind),
        };
        self.lacking(claim).next().map(lack).map_or(Ok(()), Err)
    }
}
