//! The order in which a claim with a selector tries the workers. It is read from the index of free
//! capacity.
//!
//! The order is a list of *tiers*. A tier merges some sets of the index, and skips the workers that
//! have too little. `Binpack` starts each tier at the fullest worker, and `Spread` at the emptiest
//! one. Names break ties.
//!
//! | claim | tiers |
//! |---|---|
//! | without GPUs | free ports; without ports either, free CPUs or else free host memory |
//! | `Binpack`, whole GPUs | idle GPUs, one tier for each scarcity of a model, the least scarce first |
//! | `Binpack`, shares | GPUs that are shared already, likewise; then idle GPUs, by scarcity and then by size |
//! | `Spread` | idle GPUs; then GPUs that are shared already |
//!
//! A last tier ignores the kinds of GPUs. It finds sets of mixed kinds.

use std::iter::successors;

use imbl::OrdSet;
use itertools::{Either, Itertools as _};
use smallvec::SmallVec;

use super::budget::{Budget, LOOKUP_STEPS, model_steps};
use crate::limits::GPU_KINDS_MAX;
use crate::state::State;
use crate::state::free_capacity::{FreeAmount, Resource};
use crate::state::free_index::IndexScope;
use crate::values::claim::{Claim, GpuChoice, GpuRequest, Policy};
use crate::values::gpu_filter::GpuKind;
use crate::values::names::WorkerName;
use crate::values::selector::{Selector, Term};
use crate::values::worker_spec::GpuShare;

type Entry = (FreeAmount, WorkerName);
type Scopes = SmallVec<IndexScope, 1>;
type Tiers = SmallVec<Tier, 1>;

struct Tier {
    resources: SmallVec<Resource, 1>,
    /// The amount that a worker must have free.
    least: u64,
}

/// The ready workers on which the claim may fit, the preferred one first. A worker can appear
/// several times.
pub(super) fn in_order<'a>(
    state: &'a State,
    claim: &Claim,
    selector: &Selector,
    budget: &mut Budget,
) -> impl Iterator<Item = &'a WorkerName> + use<'a> {
    ordered(state, claim, selector, Order::Policy, budget)
}

/// Selects which workers a search tries, and in which order.
#[derive(Clone, Copy)]
pub(crate) enum Order {
    /// Workers that may have enough free, in the order of the claim's policy.
    Policy,
    /// Workers with any free resource that the claim accepts, the emptiest first.
    MostFree,
    /// Workers that may have enough GPUs or ports in total, whether these are free or not.
    Installed,
}

pub(super) fn ordered<'a>(
    state: &'a State,
    claim: &Claim,
    selector: &Selector,
    order: Order,
    budget: &mut Budget,
) -> impl Iterator<Item = &'a WorkerName> + use<'a> {
    let any_kind = tier_of_any_kind(claim);
    let scopes = smallest_scopes(state, selector, &any_kind.resources[0]);
    let request = claim.gpus.as_deref();
    budget.spend(request.map_or(0, |request| kind_steps(state, request, scopes.len())));

    let policy = match order {
        Order::Policy => claim.placement.policy(),
        Order::MostFree | Order::Installed => Policy::Spread,
    };
    let of_kinds = |request, resource: fn(GpuKind) -> Resource, least| Tier {
        resources: accepted_kinds(state, request).cloned().map(resource).collect(),
        least,
    };
    let has_all_kinds = state.indexes.gpu_kinds.len() <= GPU_KINDS_MAX;
    let tiers = match (order, request) {
        (Order::Policy, None) => SmallVec::from([any_kind]),
        (Order::Policy, Some(request)) => tiers_by_kind(state, request, policy, any_kind),
        (Order::MostFree, Some(request)) if has_all_kinds => SmallVec::from([
            of_kinds(request, Resource::Idle, 1),
            of_kinds(request, Resource::Shared, 1),
        ]),
        (Order::Installed, Some(request)) if has_all_kinds => {
            SmallVec::from([of_kinds(request, Resource::Installed, request.which.count() as u64)])
        }
        (Order::MostFree, _) => SmallVec::from([Tier { least: 1, ..any_kind }]),
        (Order::Installed, _) => SmallVec::from([Tier { least: 0, ..any_kind }]),
    };

    tiers.into_iter().flat_map(move |tier| merged(state, &scopes, &tier, policy))
}

/// Returns the number of ready workers that the selector may match, and those workers in descending
/// order of free ports.
pub(super) fn all<'a>(
    state: &'a State,
    selector: &Selector,
) -> (u64, impl Iterator<Item = &'a WorkerName> + use<'a>) {
    let scopes = smallest_scopes(state, selector, &Resource::Ports);
    let tier = Tier { resources: SmallVec::from([Resource::Ports]), least: 0 };
    let count = worker_count(state, &scopes, &Resource::Ports);
    (count as u64, merged(state, &scopes, &tier, Policy::Spread))
}

/// Orders the workers by the resource that is most likely scarce: GPU memory, else idle GPUs, else
/// free ports, else a counted resource.
fn tier_of_any_kind(claim: &Claim) -> Tier {
    let (resource, least) = match claim.gpus.as_deref().map(|gpus| &gpus.which) {
        None => match claim.counted().next() {
            Some(kind) if claim.ports.is_empty() => (Resource::Counted(kind), claim.amount(kind)),
            _ => (Resource::Ports, claim.port_count()),
        },
        Some(which) => match which.largest_share_bytes() {
            Some(bytes) => (Resource::GpuBytes, bytes),
            None => (Resource::IdleGpus, which.count() as u64),
        },
    };
    Tier { resources: SmallVec::from([resource]), least }
}

fn kind_steps(state: &State, request: &GpuRequest, scopes: usize) -> u64 {
    let kinds = state.indexes.gpu_kinds.len().min(GPU_KINDS_MAX) as u64;
    kinds * (scopes as u64 * LOOKUP_STEPS + model_steps(&request.filter))
}

/// Whether a GPU of this kind can be large enough for a share of the request.
fn may_hold(kind: &GpuKind, request: &GpuRequest) -> bool {
    match request.which {
        GpuChoice::Count(_, GpuShare::MemoryBytes(bytes)) => bytes <= kind.capacity_bytes,
        _ => true,
    }
}

fn accepted_kinds<'a>(state: &'a State, request: &GpuRequest) -> impl Iterator<Item = &'a GpuKind> {
    let kinds = state.indexes.gpu_kinds.keys().take(GPU_KINDS_MAX);
    kinds.filter(move |kind| request.accepts(kind) && may_hold(kind, request))
}

fn tiers_by_kind(state: &State, request: &GpuRequest, policy: Policy, any_kind: Tier) -> Tiers {
    let share_bytes = request.which.largest_share_bytes();
    let kinds = accepted_kinds(state, request).collect_vec();

    // Kinds with equal keys form one tier.
    let tiers = |resource: fn(GpuKind) -> Resource, least, by_size: bool| {
        let key = |kind: &GpuKind| {
            let gib = if by_size { kind.capacity_bytes.div_ceil(1 << 30) } else { 0 };
            let packed = (policy == Policy::Binpack).then(|| (state.scarcity(&kind.model), gib));
            (request.avoids(kind), packed)
        };
        let keyed = kinds.iter().map(|kind| (key(kind), resource((*kind).clone())));
        let keyed = keyed.sorted().collect_vec();
        let tiers = keyed.chunk_by(|a, b| a.0 == b.0);
        tiers
            .map(|tier| Tier { resources: tier.iter().map(|kind| kind.1.clone()).collect(), least })
            .collect::<Tiers>()
    };

    let count = request.which.count() as u64;
    let mut all = match share_bytes {
        None => tiers(Resource::Idle, count, false),
        Some(bytes) => {
            let mut both = [tiers(Resource::Shared, bytes, false), tiers(Resource::Idle, 1, true)];
            if policy == Policy::Spread {
                both.reverse();
            }
            both.into_iter().flatten().collect()
        }
    };

    if count > 1 && kinds.len() > 1 || state.indexes.gpu_kinds.len() > GPU_KINDS_MAX {
        all.push(any_kind);
    }
    all
}

/// The smallest group of scopes that contains every ready worker which the selector may match. This
/// is the scope of all workers, or those of the labels that one `in` term allows.
fn smallest_scopes(state: &State, selector: &Selector, resource: &Resource) -> Scopes {
    let by_label = selector.terms.iter().filter_map(|term| match term {
        Term::In(key, values) => {
            Some(values.iter().map(|value| IndexScope::Label(key.clone(), value.clone())).collect())
        }
        _ => None,
    });
    let groups = std::iter::once(SmallVec::from([IndexScope::All])).chain(by_label);
    groups.min_by_key(|scopes: &Scopes| worker_count(state, scopes, resource)).unwrap_or_default()
}

fn worker_count(state: &State, scopes: &[IndexScope], resource: &Resource) -> usize {
    scopes.iter().filter_map(|scope| set(state, scope, resource)).map(OrdSet::len).sum()
}

fn set<'a>(state: &'a State, scope: &IndexScope, resource: &Resource) -> Option<&'a OrdSet<Entry>> {
    state.workers_by_free().get(&(scope.clone(), resource.clone()))
}

/// The workers of a tier in these scopes, in the order of the policy.
fn merged<'a>(
    state: &'a State,
    scopes: &[IndexScope],
    tier: &Tier,
    policy: Policy,
) -> impl Iterator<Item = &'a WorkerName> + use<'a> {
    let sets = scopes.iter().cartesian_product(&tier.resources);
    let sets = sets.filter_map(|(scope, resource)| set(state, scope, resource));
    let least = tier.least;
    let ordered = sets.map(|set| match policy {
        Policy::Binpack => Either::Left(set.range(first_with(least.into())..)),
        Policy::Spread => {
            Either::Right(descending(set).take_while(move |(amount, _)| amount.free >= least))
        }
    });

    let is_before = move |a: &&Entry, b: &&Entry| match policy {
        Policy::Binpack => a < b,
        Policy::Spread => (b.0, &a.1) < (a.0, &b.1),
    };
    ordered.collect_vec().into_iter().kmerge_by(is_before).map(|(_, name)| name)
}

/// The entries with descending amounts, and with ascending names for equal amounts.
fn descending(set: &OrdSet<Entry>) -> impl Iterator<Item = &Entry> {
    let last_of_amounts =
        successors(set.get_max(), |(amount, _)| set.get_prev(&first_with(*amount)));
    last_of_amounts.flat_map(|(amount, _)| {
        set.range(first_with(*amount)..).take_while(move |entry: &&Entry| entry.0 == *amount)
    })
}

/// A bound below all entries with this amount.
fn first_with(amount: FreeAmount) -> Entry {
    (amount, WorkerName::lowest())
}
