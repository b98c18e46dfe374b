//! Explains a placement: on which workers a claim fits, and why it gets its GPUs.

use std::collections::BTreeSet;
use std::slice;

use itertools::Itertools as _;

use super::budget::Budget;
use super::candidates;
use super::claimant::{Claimant, QueueSearch, Rank};
use super::gpus::{self, FeasibleGpus};
use super::ports::ports_to_examine;
use super::spread::{self, Spread};
use super::worker_search::{fits, place};
use crate::command::shortage::{KINDS_SHOWN, Lack};
use crate::limits::{
    EXPLAINED_WORKERS_MAX, GPU_KINDS_MAX, PLACEMENT_CANDIDATES_MAX, PLACEMENT_PORTS_MAX,
};
use crate::state::State;
use crate::state::worker::{Worker, WorkerPhase};
use crate::values::allocation::Allocation;
use crate::values::claim::{Claim, GpuChoice, GpuRequest, Placement, Policy};
use crate::values::formatting::rounded_size;
use crate::values::names::{Revision, WorkerName};
use crate::values::owner::Owner;
use crate::values::request::{OrderKey, RequestOptions, Standing};

/// Shows for each worker whether a claim fits on it, and why not. The workers are in the order in
/// which the policy of the claim prefers them. There are at most [`EXPLAINED_WORKERS_MAX`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Explanation {
    /// The ready workers that the selector may match; 1 if the claim names its worker.
    pub candidates: u64,
    /// The workers of the whole cluster that are not `Ready`.
    pub not_ready: u64,
    /// `Err` describes the missing resource.
    pub workers: Vec<(WorkerName, Result<(), String>)>,
    /// The reasons for the choice of the granted GPUs, one sentence each.
    pub gpu_reasons: Vec<String>,
}

impl Explanation {
    /// Rules out the workers of earlier claims of the gang, for a claim with `distinct_worker`.
    pub fn exclude(&mut self, taken: &[WorkerName]) {
        for (_, verdict) in self.workers.iter_mut().filter(|(name, _)| taken.contains(name)) {
            *verdict = Err(Lack::SameWorker.to_string());
        }
    }
}

/// Explains where a claim would fit. `granted` is the allocation that it gets, if its request is
/// granted. This may change the table, so it must be called with a copy.
pub fn explain(state: &mut State, claim: &Claim, granted: Option<&Allocation>) -> Explanation {
    if claim.has_selector() {
        state.refresh_free_index();
    }
    let own = granted.and_then(|held| state.take_vacancy(&held.owned_slot()?));
    let state = &*state;
    let spread =
        granted.and_then(|held| Spread::of(state, &held.owner, slice::from_ref(&held.claim)));
    let spread = spread.as_ref();
    let (candidates, workers) = verdicts(state, claim, spread);
    let gpu_reasons = granted.and_then(|held| {
        let worker = state.worker(&held.worker)?;
        let is_held = |index| held.gpus.iter().any(|gpu| gpu.index == index);
        let set = worker.gpus.iter().positions(|gpu| is_held(gpu.index)).collect_vec();
        let feasible = gpus::feasible(worker, claim, &mut Budget::default()).ok()??;
        let request = claim.gpus.as_deref()?;
        let choice = Choice { state, claim, spread, request, worker, feasible, set };
        if own.is_some_and(|own| own.ended.worker == held.worker && own.covers(claim, &held.gpus)) {
            return Some(vec![format!("the slot had {} before", choice.name(&choice.set))]);
        }
        Some(choice.reasons())
    });
    let not_ready = state.indexes.not_ready.len() as u64;
    let gpu_reasons = gpu_reasons.unwrap_or_default();
    Explanation { candidates, not_ready, workers, gpu_reasons }
}

type Verdict = (WorkerName, Result<(), String>);

fn verdicts(state: &State, claim: &Claim, spread: Option<&Spread>) -> (u64, Vec<Verdict>) {
    let order_key = OrderKey::new(
        RequestOptions::default(),
        Standing::Holds(0),
        Revision(state.revision.0 + 1),
    );
    let owner = &Owner::ANONYMOUS; // without claims, the owner has no effect
    let search = QueueSearch {
        state,
        claims: &[],
        owner,
        order_key,
        rank: Rank::Priority(0),
        time: None,
        claimant: Claimant::New,
    };

    let check = |worker: &Worker| {
        let fit = |on: &Worker| fits(on, claim, &mut Budget::default()).map(drop);
        let budget = &mut Budget::default();
        let kept = search.obstacles_on(&worker.name, claim, budget).next();
        let kept_for = kept.and_then(|kept| match kept.head() {
            Some(head) => {
                Some(format!("{}, which waits in the queue", head.owner.qualify(head.name())))
            }
            None => Some(kept.to_vacancy()?.to_string()),
        });
        let obstacle = kept_for.map(|whom| format!("is reserved for {whom}")).or_else(|| {
            let other = &state.rivals_of(&worker.name).first().copied()?.worker;
            Some(format!("lacks ports that worker {other} has at the same address"))
        });
        let verdict = match (fit(worker), obstacle) {
            (Ok(()), Some(obstacle)) if fit(&search.view(worker, budget)).is_err() => Err(obstacle),
            (fit, _) => fit.map_err(|lack| lack.to_string()),
        };
        (worker.name.clone(), verdict)
    };

    let selector = match &claim.placement {
        Placement::Select { selector, .. } => selector,
        Placement::Worker(name) => {
            let verdict = match state.worker(name) {
                None => (name.clone(), Err("does not exist".into())),
                Some(worker) if worker.phase != WorkerPhase::Ready => {
                    (name.clone(), Err(format!("is {}", worker.phase.name())))
                }
                Some(worker) => check(worker),
            };
            return (1, vec![verdict]);
        }
    };

    let (candidates, all) = candidates::all(state, selector);
    let mut seen = BTreeSet::new();
    let mut ports_left = PLACEMENT_PORTS_MAX;
    // The workers that the search would try come first, then all others.
    let tried = candidates::in_order(state, claim, selector, &mut Budget::default());
    let workers = spread::reorder(state, spread, claim, tried, &mut Budget::default())
        .chain(all)
        .filter(|name| seen.insert(*name))
        .take(PLACEMENT_CANDIDATES_MAX)
        .filter_map(|name| state.worker(name))
        .filter(|worker| selector.matches_worker(&worker.name, &worker.spec.labels))
        .take(EXPLAINED_WORKERS_MAX)
        .take_while(|worker| {
            let is_in_budget = ports_left > 0;
            ports_left = ports_left.saturating_sub(ports_to_examine(worker, claim));
            is_in_budget
        });
    (candidates, workers.map(|worker| check(worker)).collect())
}

/// The GPUs that a claim gets.
struct Choice<'a> {
    state: &'a State,
    claim: &'a Claim,
    spread: Option<&'a Spread>,
    request: &'a GpuRequest,
    worker: &'a Worker,
    feasible: FeasibleGpus<'a>,
    set: Vec<usize>,
}

impl Choice<'_> {
    fn reasons(&self) -> Vec<String> {
        if matches!(self.request.which, GpuChoice::Indexes(_)) {
            return vec![format!("the claim names {}", self.name(&self.set))];
        }

        let alone = place(self.state, self.claim, &[], self.spread, &mut Budget::default());
        if !alone.is_ok_and(|fit| {
            fit.worker == self.worker.name && fit.gpus.iter().sorted().eq(&self.set)
        }) {
            return vec![format!(
                "the whole gang fits if this claim gets {}",
                self.name(&self.set)
            )];
        }

        let reasons = [
            self.unsuitable(),
            self.excluded(),
            self.foreign_use(),
            self.models(),
            self.links(),
            self.scarcity(),
            self.spared(),
        ];
        reasons.into_iter().flatten().chain([self.fullness()]).collect()
    }

    /// `GPU 0`, `GPUs 0, 2`.
    fn name(&self, set: &[usize]) -> String {
        let mut indexes = set.iter().map(|at| self.worker.gpus[*at].index).sorted();
        format!("GPU{} {}", if set.len() == 1 { "" } else { "s" }, indexes.join(", "))
    }

    fn policy(&self) -> Policy {
        self.request.policy.unwrap_or(self.claim.placement.policy())
    }

    fn unsuitable(&self) -> Option<String> {
        let kinds = self.worker.spec.gpu_kinds().collect_vec();
        let accepted = gpus::accepted(self.worker, &kinds, self.request, &mut Budget::default());
        let others = (0..kinds.len()).filter(|at| !accepted.contains(at)).collect_vec();
        let kinds =
            others.iter().map(|at| &kinds[*at]).sorted().dedup().take(KINDS_SHOWN).join(", ");
        (!others.is_empty())
            .then(|| format!("the request does not accept {}: {kinds}", self.name(&others)))
    }

    fn excluded(&self) -> Option<String> {
        let gpus = self.worker.gpus.iter();
        let set =
            gpus.positions(|gpu| self.claim.excludes_gpu(self.worker, gpu.index)).collect_vec();
        (!set.is_empty()).then(|| format!("the claim excludes {}", self.name(&set)))
    }

    fn foreign_use(&self) -> Option<String> {
        let used = (0..self.worker.gpus.len())
            .filter(|at| self.feasible.has_foreign_use(*at))
            .collect_vec();
        (!used.is_empty()).then(|| format!("the last choice, in foreign use: {}", self.name(&used)))
    }

    fn models(&self) -> Option<String> {
        let mixed = "the models differ, because too few GPUs of one model are free";
        self.feasible.flaws.has_mixed_models.then(|| mixed.into())
    }

    fn links(&self) -> Option<String> {
        let links = &self.worker.spec.gpu_links;
        let indexes = self.set.iter().map(|at| self.worker.gpus[*at].index);
        let pairs = indexes.array_combinations().map(|[a, b]| links.between(a, b));
        let pairs = pairs.sorted().rev().dedup_with_count();
        let pairs = pairs.map(|(count, link)| format!("{count} × {link}")).join(", ");
        (self.set.len() > 1 && !links.is_empty())
            .then(|| format!("{} are the best connected free set: {pairs}", self.name(&self.set)))
    }

    fn scarcity(&self) -> Option<String> {
        let model = &self.worker.spec.gpus[self.set[0]].model;
        let kinds = self.state.indexes.gpu_kinds.keys().take(GPU_KINDS_MAX);
        let others = kinds.filter(|kind| self.request.accepts(kind)).map(|kind| &kind.model);
        let scarcer =
            others.filter(|other| self.state.scarcity(other) > self.state.scarcity(model));
        let scarcer = scarcer.dedup().take(KINDS_SHOWN).join(", ");
        (self.policy() == Policy::Binpack && !scarcer.is_empty())
            .then(|| format!("requests that name their models need {scarcer} more than {model}"))
    }

    fn spared(&self) -> Option<String> {
        let is_idle = |at: &usize| self.worker.gpus[*at].is_idle();
        let others = self.feasible.others(&self.set).into_iter().filter(is_idle).collect_vec();
        let spared = self.feasible.topology().linked(&others, 2);
        (!spared.is_empty()).then(|| format!("{} stay free and have NVLink", self.name(&spared)))
    }

    fn fullness(&self) -> String {
        let gpus = || self.set.iter().map(|at| &self.worker.gpus[*at]);
        let rule = match self.policy() {
            Policy::Spread => "spread takes the emptiest",
            Policy::Binpack if gpus().all(|gpu| gpu.is_idle()) => "binpack takes the fullest",
            Policy::Binpack => "binpack takes a GPU that is shared already, the fullest",
        };
        format!(
            "{rule} that fits: {} has {} of {} GPUs idle, and {} free on {}",
            self.worker.name,
            self.worker.idle_gpus(),
            self.worker.gpus.len(),
            rounded_size(gpus().map(|gpu| gpu.free_bytes()).sum()),
            self.name(&self.set)
        )
    }
}
