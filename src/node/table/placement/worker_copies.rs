//! Placement on modified copies of workers. The queue uses it to find out where claims would fit,
//! for example after some holders have ended.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use itertools::Itertools as _;

use super::budget::{Budget, COPY_STEPS, INDEXING_STEPS, LOOKUP_STEPS, PORT_STEPS};
use super::candidates::{self, Order};
use super::gang::{Plan, is_same_request, placement_order};
use super::gpus;
use super::ports::{counted_ports, take_all_ports};
use super::spread::Spread;
use super::worker_search::fits;
use crate::command::refusal::Refusal;
use crate::command::shortage::Shortage;
use crate::state::State;
use crate::state::worker::{Gpu, Worker, WorkerPhase};
use crate::values::claim::{Claim, GpuChoice, Placement};
use crate::values::names::{InstanceName, WorkerName};
use crate::values::place::Place;

/// The workers that a search tries. A worker can appear several times.
pub(crate) type Names<'a> = Box<dyn Iterator<Item = &'a WorkerName> + 'a>;

/// The worker that the claim names, or the ready workers that its selector may match.
pub(crate) fn candidates_for<'a>(
    state: &'a State,
    claim: &'a Claim,
    order: Order,
    budget: &mut Budget,
) -> Names<'a> {
    match &claim.placement {
        Placement::Worker(name) => Box::new(std::iter::once(name)),
        Placement::Select { selector, .. } => {
            Box::new(candidates::ordered(state, claim, selector, order, budget))
        }
    }
}

/// Chooses the workers among which a gang is placed. For each claim of a gang of n, these are the
/// first n workers on which it fits alone; the other claims can occupy at most n - 1 of them.
/// `view` returns a worker as the search should see it. The error is the position of a claim that
/// fits on no worker.
pub(crate) fn suitable<'a>(
    state: &'a State,
    claims: &'a [Arc<Claim>],
    names: impl Fn(&'a Claim, &mut Budget) -> Names<'a>,
    view: impl Fn(&'a Worker, &mut Budget) -> Cow<'a, Worker>,
    budget: &mut Budget,
) -> Result<Vec<&'a Worker>, usize> {
    let (mut chosen, mut is_chosen) = (Vec::new(), BTreeSet::new());
    let mut views = BTreeMap::new();
    for (at, claim) in claims.iter().enumerate() {
        if claims[..at].iter().any(|earlier| is_same_request(earlier, claim)) {
            continue;
        }

        let candidates: Names<'a> = match claim.placement.worker() {
            Some(name) => Box::new(std::iter::once(name)),
            None => names(claim, budget),
        };
        let mut seen = BTreeSet::new();
        let mut found = 0;
        for worker in candidates.filter_map(|name| state.worker(name)) {
            budget.spend(LOOKUP_STEPS);
            if seen.insert(&worker.name) && claim.placement.accepts(worker) {
                let view = views.entry(&worker.name).or_insert_with(|| view(worker, budget));
                if view.phase == WorkerPhase::Ready && fits(view, claim, budget).is_ok() {
                    found += 1;
                    if is_chosen.insert(&worker.name) {
                        chosen.push(&**worker);
                    }
                }
            }
            if found == claims.len() || budget.is_spent() {
                break;
            }
        }

        if found == 0 {
            return Err(at);
        }
    }
    Ok(chosen)
}

/// Places the claims as if the cluster had only these workers. A single worker must be ready and
/// match the claims.
pub(crate) fn place_among(
    state: &State,
    mut workers: Vec<Worker>,
    claims: &[Arc<Claim>],
    spread: Option<&Spread>,
    budget: &mut Budget,
) -> Result<Vec<Place>, Refusal> {
    if let ([worker], [claim]) = (workers.as_mut_slice(), claims) {
        let found = fits(worker, claim, budget).map_err(|lack| Refusal::NothingFits {
            name: claim.name.clone(),
            shortage: Shortage::OnWorker { worker: worker.name.clone(), lack },
        })?;
        return Ok(vec![found.choose(state, budget).take_from(worker, claim)]);
    }

    let mut cluster = State::at_level(state.feature_level);
    for worker in workers {
        budget.spend(INDEXING_STEPS * (1 + worker.spec.labels.len() as u64));
        cluster.put_worker(worker);
    }

    // A plan can give one port to claims on two rivals. Each round withholds such ports.
    loop {
        let plan = Plan::new(&cluster, claims, spread, budget).map_err(|refused| refused.1)?;
        let mut taken = cluster.clone();
        let places =
            plan.take(&mut taken, claims).into_iter().map(|(_, place)| place).collect_vec();

        let repeated = repeated_ports(state, claims, &places);
        let Some(&(at, _)) = repeated.first() else { return Ok(places) };
        budget.spend(PORT_STEPS * repeated.len() as u64);
        if budget.is_spent() {
            let worker = places[at].worker.clone();
            let rival = state.rivals_of(&worker)[0].clone();
            return Err(Refusal::PortsShared { name: claims[at].name.clone(), worker, rival });
        }
        for (at, number) in repeated {
            let withhold = |on: &mut Worker| on.take_port(&InstanceName::lowest(), number);
            cluster.change_worker(&places[at].worker, withhold);
        }
        cluster.refresh_free_index();
    }
}

/// Finds the ports that a claim has although a more constrained one has them on a rival. Returns
/// each with the position of its claim.
fn repeated_ports(state: &State, claims: &[Arc<Claim>], places: &[Place]) -> Vec<(usize, u16)> {
    let mut repeated = Vec::new();
    let mut workers_by_port = BTreeMap::<u16, Vec<&WorkerName>>::new();
    for at in placement_order(claims) {
        let Place { worker, ports, .. } = &places[at];
        let rivals: BTreeSet<_> = state.rivals_of(worker).iter().map(|site| &site.worker).collect();
        if rivals.is_empty() {
            continue;
        }

        for port in ports {
            let earlier = workers_by_port.entry(port.number).or_default();
            if earlier.iter().any(|other| rivals.contains(other)) {
                repeated.push((at, port.number));
            } else {
                earlier.push(worker);
            }
        }
    }
    repeated
}

/// Whether the worker has the ports for all these claims together.
pub(crate) fn have_ports(worker: &Worker, claims: &[&Claim], budget: &mut Budget) -> bool {
    budget.spend(COPY_STEPS);
    matches!(claims, [claim] if claim.ports.is_empty() || counted_ports(worker, claim).is_some())
        || take_all_ports(&mut worker.clone(), claims, budget).is_ok()
}

/// The GPUs of the worker that could serve the claim, whether they are free or not.
pub(crate) fn usable_gpus<'a>(
    worker: &'a Worker,
    claim: &Claim,
    budget: &mut Budget,
) -> Vec<&'a Gpu> {
    let Some(request) = claim.gpus.as_deref() else { return Vec::new() };
    budget.spend(worker.gpus.len() as u64);
    let accepted = gpus::accepted(worker, &worker.spec.gpu_kinds().collect_vec(), request, budget);
    let is_usable = |gpu: &&Gpu| match &request.which {
        _ if claim.excludes_gpu(worker, gpu.index) => false,
        GpuChoice::Indexes(shares) => shares.contains_key(&gpu.index),
        GpuChoice::Count(_, share) => gpu.taken_bytes(*share) <= gpu.capacity_bytes,
    };
    accepted.into_iter().map(|at| &worker.gpus[at]).filter(is_usable).collect()
}
