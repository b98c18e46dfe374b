//! The choice of GPUs on one worker.
//!
//! [`feasible`] finds the GPUs that can serve a request, which is cheap. [`FeasibleGpus::choose`]
//! then ranks sets of them, only on the worker that gets the claim. These criteria apply in order:
//!
//! 1. GPUs that foreign processes use come last. The GPUs are of one model, and minor ones come
//!    after the others ([`GpuRequest::avoids`]).
//! 2. The set is as well connected as possible ([`super::topology`]).
//! 3. `Binpack` prefers GPUs that are shared already, then the least scarce model.
//! 4. Whole GPUs have as few links to the remaining idle GPUs as possible, so well connected sets
//!    stay free.
//! 5. `Binpack` prefers the least free memory, and `Spread` the most. For shares this counts before
//!    the broken links.
//! 6. Lower indexes come first.

use std::cmp::Reverse;

use itertools::Itertools as _;

use super::budget::{Budget, LINKS_PER_STEP, model_steps};
use super::topology::Topology;
use crate::command::shortage::{Inventory, Lack, first_names};
use crate::state::State;
use crate::state::worker::{Gpu, Worker};
use crate::values::allocation::HeldGpu;
use crate::values::claim::{Claim, GpuChoice, GpuRequest, Policy};
use crate::values::collections::SmallMap;
use crate::values::gpu_filter::GpuKind;
use crate::values::names::InstanceName;
use crate::values::worker_spec::GpuShare;

/// Positions in `Worker::gpus`.
pub(super) type GpuSet = Vec<usize>;

/// The criteria 3 to 5 for one GPU. The lowest sum is the best.
type Cost = [i64; 4];

/// The drawbacks of the best set of GPUs on a worker. If there are any, the search also tries the
/// next workers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub(super) struct Flaws {
    pub has_foreign_use: bool,
    pub has_mixed_models: bool,
    pub lacks_nvlink: bool,
}

/// The GPUs of a worker that can serve a request.
pub(super) struct FeasibleGpus<'a> {
    worker: &'a Worker,
    request: &'a GpuRequest,
    policy: Policy,
    /// The kind of each GPU of the worker.
    kinds: Vec<GpuKind>,
    topology: Topology,
    /// The GPUs that the request accepts, and that have room for it.
    usable: GpuSet,
    /// The subsets of `usable` from which the GPUs may be chosen, normally one for each model.
    /// There is at least one, and each is large enough for the request.
    groups: Vec<GpuSet>,
    pub flaws: Flaws,
}

/// Checks that the worker has the GPUs for a claim. `None` if the claim requests none.
pub(super) fn feasible<'a>(
    worker: &'a Worker,
    claim: &'a Claim,
    budget: &mut Budget,
) -> Result<Option<FeasibleGpus<'a>>, Lack> {
    let Some(request) = claim.gpus.as_deref() else { return Ok(None) };
    budget.spend(worker.gpus.len() as u64);

    let kinds = worker.spec.gpu_kinds().collect_vec();
    let mut accepted = accepted(worker, &kinds, request, budget);
    let usable = match &request.which {
        GpuChoice::Indexes(shares) => {
            if let Some(index) = shares.keys().find(|index| claim.excludes_gpu(worker, **index)) {
                return Err(Lack::GpuExcluded(*index));
            }
            with_indexes(worker, shares, &accepted)?
        }
        GpuChoice::Count(count, share) => {
            accepted.retain(|at| !claim.excludes_gpu(worker, worker.gpus[*at].index));
            with_room(worker, *count, *share, accepted)?
        }
    };

    let mut feasible = FeasibleGpus {
        worker,
        request,
        policy: request.policy.unwrap_or_else(|| claim.placement.policy()),
        kinds,
        topology: Topology::of(&worker.spec, budget),
        usable,
        groups: Vec::new(),
        flaws: Flaws::default(),
    };

    // GPUs that foreign processes use are left out, unless the request needs them.
    let unused =
        feasible.usable.iter().copied().filter(|at| !feasible.has_foreign_use(*at)).collect_vec();
    if unused.len() < feasible.count() || feasible.find_groups(&unused).is_err() {
        feasible.find_groups(&feasible.usable.clone())?;
        feasible.flaws.has_foreign_use = true;
    }
    Ok(Some(feasible))
}

/// The GPUs that the request accepts, whether they are free or not.
pub(super) fn accepted(
    worker: &Worker,
    kinds: &[GpuKind],
    request: &GpuRequest,
    budget: &mut Budget,
) -> GpuSet {
    let all = Vec::from_iter(0..worker.gpus.len());
    // CUDA gives a process only one MIG slice.
    let wants_several = matches!(request.which, GpuChoice::Count(2.., _));
    let class = |at: &usize| (&kinds[*at], wants_several && worker.spec.gpus[*at].is_slice());
    let mut is_accepted = |(kind, must_be_named): (&GpuKind, bool)| {
        budget.spend(model_steps(&request.filter) * if must_be_named { 3 } else { 1 });
        request.accepts(kind) && (!must_be_named || request.filter.names_slice(&kind.model))
    };
    let runs = all.chunk_by(|a, b| class(a) == class(b));
    runs.filter(|run| is_accepted(class(&run[0]))).flatten().copied().collect()
}

fn with_indexes(
    worker: &Worker,
    shares: &SmallMap<u32, GpuShare>,
    accepted: &[usize],
) -> Result<GpuSet, Lack> {
    let find = |(index, share): (&u32, &GpuShare)| {
        let at = worker.gpus.iter().position(|gpu| gpu.index == *index);
        let at = at.ok_or(Lack::NoGpu(*index))?;
        if !accepted.contains(&at) {
            return Err(Lack::GpuUnsuitable { index: *index, has: Inventory::of(worker) });
        }
        gpu_lack(worker, &worker.gpus[at], *share).map_or(Ok(at), Err)
    };
    shares.iter().map(find).collect()
}

fn with_room(
    worker: &Worker,
    wanted: u32,
    share: GpuShare,
    mut gpus: GpuSet,
) -> Result<GpuSet, Lack> {
    let suitable = gpus.len() as u32;
    let total = worker.gpus.len() as u32;
    if suitable < wanted && suitable < total {
        return Err(Lack::GpuModel { wanted, suitable, has: Inventory::of(worker) });
    }

    if share != GpuShare::Exclusive
        && let Some(spare) = gpus.len().checked_sub(wanted as usize)
    {
        let unshareable =
            gpus.iter().map(|at| &worker.gpus[*at]).filter(|gpu| gpu.is_unshareable());
        if let Some(first) = unshareable.clone().next()
            && unshareable.count() > spare
        {
            return Err(Lack::GpuUnshareable { index: first.index });
        }
    }

    gpus.retain(|at| worker.is_schedulable(&worker.gpus[*at]) && worker.gpus[*at].fits(share));
    if gpus.len() >= wanted as usize {
        return Ok(gpus);
    }

    // With one GPU on the worker and one requested, the problem of that GPU is the clearest
    // message.
    if let ([only], 1) = (worker.gpus.as_slice(), wanted)
        && let Some(lack) = gpu_lack(worker, only, share)
    {
        return Err(lack);
    }

    Err(Lack::Gpus {
        wanted,
        wanted_bytes: if let GpuShare::MemoryBytes(bytes) = share { bytes } else { 0 },
        fitting: gpus.len() as u32,
        total,
        quarantined: worker.gpus.iter().filter(|gpu| !worker.is_schedulable(gpu)).count() as u32,
        has: (suitable < total).then(|| Box::new(Inventory::of(worker))),
        most_free_bytes: worker.most_free_gpu_bytes(),
        holders: first_names(worker.gpus.iter().flat_map(Gpu::holders).map(|(name, _)| name)),
    })
}

impl FeasibleGpus<'_> {
    fn count(&self) -> usize {
        self.request.which.count()
    }

    fn model(&self, at: usize) -> (&str, bool) {
        (self.kinds[at].model.as_str(), self.kinds[at].is_minor)
    }

    fn is_avoided(&self, at: usize) -> bool {
        self.request.avoids(&self.kinds[at])
    }

    pub fn has_foreign_use(&self, at: usize) -> bool {
        self.worker.has_foreign_use(&self.worker.gpus[at])
    }

    fn find_groups(&mut self, gpus: &[usize]) -> Result<(), Lack> {
        let count = self.count();
        let must_be_linked = self.request.filter.linked;
        if count == 1 {
            self.groups = vec![gpus.into()];
            return Ok(());
        }

        let if_enough = |gpus: &[usize]| {
            let gpus = if must_be_linked { self.topology.linked(gpus, count) } else { gpus.into() };
            (gpus.len() >= count).then_some(gpus)
        };

        // Models are mixed only if no single model has enough GPUs.
        let by_model = gpus.iter().copied().sorted_by_key(|at| self.model(*at)).collect_vec();
        let models = by_model.chunk_by(|a, b| self.model(*a) == self.model(*b));
        let mut groups = models.filter_map(if_enough).collect_vec();
        let has_mixed_models = groups.is_empty();
        if has_mixed_models {
            let preferred = by_model.iter().copied().filter(|at| !self.is_avoided(*at));
            let mixed = if_enough(&preferred.collect_vec()).or_else(|| if_enough(&by_model));
            let wanted = count as u32;
            let fitting = gpus.len() as u32;
            groups.push(mixed.ok_or(Lack::GpuLinks { wanted, fitting })?);
        }

        let lacks_nvlink = groups.iter().all(|gpus| self.topology.linked(gpus, count).is_empty());
        self.groups = groups;
        self.flaws = Flaws { has_mixed_models, lacks_nvlink, ..self.flaws };
        Ok(())
    }

    /// The cost of each GPU of the worker.
    fn costs(&self, state: &State) -> Vec<Cost> {
        let FeasibleGpus { worker, kinds, policy, .. } = self;
        let idle = worker.gpus.iter().positions(|gpu| gpu.is_idle() && worker.is_schedulable(gpu));
        let idle = idle.collect_vec();
        let is_share = self.request.which.largest_share_bytes().is_some();
        let cost = |(at, gpu): (usize, &Gpu)| {
            let free = gpu.free_bytes() as i64;
            let (opens, scarcity, free) = match policy {
                Policy::Spread => (0, 0, -free),
                Policy::Binpack => {
                    (gpu.is_idle().into(), state.scarcity(&kinds[at].model) as i64, free)
                }
            };
            let loss = if gpu.is_idle() { self.topology.loss(at, &idle) } else { 0 };
            if is_share { [opens, scarcity, free, loss] } else { [opens, scarcity, loss, free] }
        };
        worker.gpus.iter().enumerate().map(cost).collect()
    }

    /// Returns the best set.
    pub fn choose(&self, state: &State, budget: &mut Budget) -> GpuSet {
        if self.usable.len() == self.count() {
            return self.usable.clone();
        }

        let costs = self.costs(state);
        let index = |at: usize| self.worker.gpus[at].index;
        let key = |set: &[usize]| {
            let cost: Cost = std::array::from_fn(|i| set.iter().map(|at| costs[*at][i]).sum());
            let avoided = set.iter().filter(|at| self.is_avoided(**at)).count();
            let indexes: u32 = set.iter().map(|at| index(*at)).sum();
            let foreign = set.iter().filter(|at| self.has_foreign_use(**at)).count();
            (foreign, avoided, Reverse(self.topology.score(set)), cost, indexes)
        };

        let mut best = None::<(_, GpuSet)>;
        let mut ranked = 0;
        for group in &self.groups {
            let mut gpus = group.clone();
            gpus.sort_by_key(|at| {
                (self.has_foreign_use(*at), self.is_avoided(*at), costs[*at], index(*at))
            });
            self.topology.visit_sets(&gpus, self.count(), budget, |set| {
                ranked += 1;
                let key = key(set);
                let is_valid = self.is_valid(set);
                if is_valid && best.as_ref().is_none_or(|(best, _)| key < *best) {
                    best = Some((key, set.to_vec()));
                }
                is_valid
            });
        }

        budget.spend(ranked * (1 + self.count().pow(2) as u64 / LINKS_PER_STEP));
        best.expect("each group has a valid set").1
    }

    fn is_valid(&self, set: &[usize]) -> bool {
        !self.request.filter.linked || self.topology.is_linked(set)
    }

    /// The sets of GPUs that backtracking tries after `best`, those of one model first. GPUs with
    /// the same kind and free memory are interchangeable, unless `are_distinct`, so sets that
    /// differ only in such GPUs appear once. The list is empty if the budget is spent.
    pub fn alternatives(
        &self,
        best: &[usize],
        are_distinct: bool,
        budget: &mut Budget,
    ) -> Vec<GpuSet> {
        let class = |at: &usize| {
            let gpu = &self.worker.gpus[*at];
            (&self.kinds[*at], gpu.free_bytes(), gpu.is_idle(), are_distinct.then_some(*at))
        };
        let order = |at: &usize| (class(at), self.has_foreign_use(*at));
        let usable = self.usable.iter().copied().sorted_by_key(order).collect_vec();

        let count = self.count();
        let mut rest = usable.len();
        let mut sets = vec![GpuSet::new()];
        for equal in usable.chunk_by(|a, b| class(a) == class(b)) {
            rest -= equal.len();
            let mut longer = Vec::new();
            for set in &sets {
                let missing = count - set.len();
                let taken = (missing.saturating_sub(rest)..=missing.min(equal.len())).rev();
                budget.spend(taken.clone().count() as u64);
                if budget.is_spent() {
                    return Vec::new();
                }
                longer.extend(taken.map(|taken| [set, &equal[..taken]].concat()));
            }
            sets = longer;
        }

        let best = best.iter().map(class).sorted().collect_vec();
        sets.retain(|set| !set.iter().map(class).eq(best.iter().copied()) && self.is_valid(set));
        sets.sort_by_key(|set| !set.iter().map(|at| self.model(*at)).all_equal());
        sets
    }

    /// The GPUs that the request could get instead of those in `set`.
    pub fn others(&self, set: &[usize]) -> GpuSet {
        self.usable.iter().copied().filter(|at| !set.contains(at)).collect()
    }

    pub fn topology(&self) -> &Topology {
        &self.topology
    }
}

/// Takes the GPUs that were chosen for a claim.
pub(super) fn take_gpus(
    worker: &mut Worker,
    holder: &InstanceName,
    which: &GpuChoice,
    chosen: &[usize],
) -> Vec<HeldGpu> {
    let take = |at: &usize| {
        let gpu = &mut worker.gpus[*at];
        let share = match which {
            GpuChoice::Count(_, share) => *share,
            GpuChoice::Indexes(shares) => shares[&gpu.index],
        };
        gpu.take(holder, share);
        HeldGpu {
            index: gpu.index,
            uuid: worker.spec.gpus[*at].uuid.clone(),
            memory_bytes: gpu.granted_bytes(share),
            exclusive: share == GpuShare::Exclusive,
        }
    };

    let mut held = chosen.iter().map(take).collect_vec();
    held.sort_by_key(|gpu| gpu.index);
    held
}

/// The reason why a GPU cannot be granted; `None` if it can.
fn gpu_lack(worker: &Worker, gpu: &Gpu, share: GpuShare) -> Option<Lack> {
    let index = gpu.index;
    if let Some(quarantine) = worker.gpu_quarantine(index) {
        return Some(Lack::GpuQuarantined { index, reason: quarantine.reason.clone() });
    }
    if gpu.fits(share) {
        return None;
    }

    let holders = first_names(gpu.holders().map(|(name, _)| name));
    Some(match share {
        GpuShare::Exclusive => Lack::GpuBusy { index, holders },
        GpuShare::MemoryBytes(_) if gpu.memory_bytes == 0 => Lack::GpuSizeUnknown { index },
        GpuShare::MemoryBytes(_) if gpu.is_unshareable() => Lack::GpuUnshareable { index },
        GpuShare::MemoryBytes(wanted_bytes) => Lack::GpuMemory {
            index,
            wanted_bytes,
            free_bytes: gpu.free_bytes(),
            memory_bytes: gpu.capacity_bytes,
            holders,
        },
    })
}
