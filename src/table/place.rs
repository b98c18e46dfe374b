//! Placement: the choice of a worker for a claim, and of the ports and GPUs on it.
//!
//! A claim that names its worker gets that one or is refused. A claim with a selector is placed as follows:
//!
//! 1. `main_need` determines the resource that is most likely scarce: GPU memory, else idle GPUs, else free
//!    ports.
//! 2. The index of free capacity lists the ready workers in the order of this resource. With the policy
//!    `Binpack`, the search starts at the fullest worker that has enough, and with `Spread` at the emptiest
//!    one. Workers with the same free amount are ordered by name.
//! 3. The first worker that matches the selector and can serve the whole claim is chosen. The search ends after
//!    [`PLACEMENT_CANDIDATES_MAX`] workers, or after [`PLACEMENT_PORTS_MAX`] ports if it looks for contiguous ports.
//!
//! All replicas must choose the same worker, so the code uses integers only.

use std::collections::{BTreeMap, BTreeSet};

use imbl::OrdSet;
use itertools::Itertools as _;

use super::allocation::{HeldGpu, HeldPort};
use super::claim::{Claim, GpuChoice, GpuShare, Placement, Policy, PortRequest, Ports};
use super::limits::{EXPLAINED_WORKERS_MAX, PLACEMENT_CANDIDATES_MAX, PLACEMENT_PORTS_MAX};
use super::name::{InstanceName, WorkerName};
use super::ports::{Pool, PortUnavailable};
use super::refusal::Refusal;
use super::selector::{Selector, Term};
use super::shortage::{HOLDERS_SHOWN, Lack, LackKind, Shortage};
use super::state::{Resource, Scope, State};
use super::worker::{Gpu, Worker, WorkerPhase};

/// The ports and GPUs that were granted to a claim on one worker.
pub(super) struct Grant {
    pub worker: WorkerName,
    pub ports: Vec<HeldPort>,
    pub gpus: Vec<HeldGpu>,
}

/// The proof that a claim fits on a worker. It is valid until that worker changes.
pub(super) struct Fit {
    pub worker: WorkerName,
    how: How,
}

enum How {
    /// The claim has at most one port request, for any ports, so the counts show that it fits. This common case
    /// copies nothing.
    Counted {
        /// The position of the pool in `Worker::pools`, and the number of ports.
        ports: Option<(usize, u32)>,
        /// The result of `choose_gpus`.
        gpus: Vec<(usize, GpuShare)>,
    },
    /// The claim has taken its ports and GPUs on this copy of the worker.
    Tried(Box<Worker>, Grant),
}

impl Fit {
    /// Takes the ports, GPUs and host memory of the claim from the worker.
    pub fn take(self, state: &mut State, claim: &Claim) -> Grant {
        let take = |worker: &mut Worker| match self.how {
            How::Tried(copy, grant) => {
                *worker = *copy;
                grant
            }
            How::Counted { ports, gpus } => {
                let ports = ports.map_or_else(Vec::new, |(at, count)| {
                    let mut held = Vec::with_capacity(count as usize);
                    take_any_ports(&mut worker.pools[at], &claim.name, 0, count, &mut held);
                    held
                });
                finish_grant(worker, claim, ports, gpus)
            }
        };
        state.change_worker(&self.worker, take).expect("the fit was found in this table")
    }
}

/// Chooses a worker on which the claim fits. For a claim with a selector, the index of free capacity must be up to
/// date.
pub(super) fn place(state: &State, claim: &Claim) -> Result<Fit, Refusal> {
    let nothing_fits = |shortage| Refusal::NothingFits { name: claim.name.clone(), shortage };
    match &claim.placement {
        Placement::Worker(name) => {
            let worker = state.worker(name).ok_or_else(|| Refusal::NoWorker(name.clone()))?;
            if worker.phase != WorkerPhase::Ready {
                return Err(Refusal::WorkerNotReady { worker: name.clone(), phase: worker.phase });
            }
            fits(worker, claim)
                .map_err(|lack| nothing_fits(Shortage::OnWorker { worker: name.clone(), lack }))
        }
        Placement::Select { selector, policy } => {
            let (resource, least) = main_need(claim);
            let found = smallest_sets(state, selector, resource)
                .candidates(least, *policy)
                .take(PLACEMENT_CANDIDATES_MAX);
            let found = portwarden_planted::in_hash_order(found);
            let mut tally = ShortageTally::new(claim, selector);
            for worker in found.filter_map(|name| state.worker(name)) {
                if tally.ports_left == 0 {
                    break;
                }
                if let Some(fit) = tally.fits(worker) {
                    return Ok(fit);
                }
            }
            Err(nothing_fits(tally.shortage(state)))
        }
    }
}

/// Shows for each worker whether a claim fits on it, and why not. The workers are in the order in which the
/// policy of the claim prefers them. There are at most [`EXPLAINED_WORKERS_MAX`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Explanation {
    /// The ready workers that the selector may match; 1 if the claim names its worker.
    pub candidates: u64,
    /// The workers of the whole cluster that are not `Ready`.
    pub not_ready: u64,
    /// `Err` describes the missing resource.
    pub workers: Vec<(WorkerName, Result<(), String>)>,
}

/// Explains where a claim would fit. This may update the index of free capacity, so it must be called with a
/// copy of the table.
pub fn explain(state: &mut State, claim: &Claim) -> Explanation {
    let not_ready = state.indexes.not_ready;
    let check = |worker: &Worker| {
        let lack = fits(worker, claim).err().map(|lack| lack.to_string());
        (worker.name.clone(), lack.map_or(Ok(()), Err))
    };
    match &claim.placement {
        Placement::Worker(name) => {
            let verdict = match state.worker(name) {
                None => (name.clone(), Err("does not exist".into())),
                Some(worker) if worker.phase != WorkerPhase::Ready => {
                    (name.clone(), Err(format!("is {}", worker.phase.name())))
                }
                Some(worker) => check(worker),
            };
            Explanation { candidates: 1, not_ready, workers: vec![verdict] }
        }
        Placement::Select { selector, policy } => {
            state.refresh_free_index();
            let state = &*state;
            let all = smallest_sets(state, selector, Resource::Ports);
            let candidates = all.len() as u64;
            let (resource, least) = main_need(claim);
            let (mut seen, mut ports_left) = (BTreeSet::new(), PLACEMENT_PORTS_MAX);
            // The workers with enough of the main resource come first, then all others.
            let workers = smallest_sets(state, selector, resource)
                .candidates(least, *policy)
                .chain(all.candidates(0, Policy::Spread))
                .take(PLACEMENT_CANDIDATES_MAX)
                .filter(|name| seen.insert(*name))
                .filter_map(|name| state.worker(name))
                .filter(|worker| selector.matches(&worker.spec.labels))
                .take(EXPLAINED_WORKERS_MAX)
                .take_while(|worker| {
                    let is_in_budget = ports_left > 0;
                    ports_left = ports_left.saturating_sub(ports_to_examine(worker, claim));
                    is_in_budget
                })
                .map(|worker| check(worker))
                .collect();
            Explanation { candidates, not_ready, workers }
        }
    }
}

/// The resource that orders the workers for this claim, and the least amount that a worker must have free.
fn main_need(claim: &Claim) -> (Resource, u64) {
    let Some(gpus) = &claim.gpus else {
        return (Resource::Ports, claim.ports.iter().map(|r| u64::from(r.ports.count())).sum());
    };
    let shared = gpus.which.shares().filter_map(|share| match share {
        GpuShare::MemoryBytes(bytes) => Some(bytes),
        GpuShare::Exclusive => None,
    });
    match shared.max() {
        Some(bytes) => (Resource::GpuBytes, bytes),
        None => (Resource::IdleGpus, gpus.which.count() as u64),
    }
}

/// The smallest group of sets in the index of free capacity that contains every ready worker which the selector
/// may match. This is the set of all workers, or the sets of the labels that one `in` term allows. The index
/// must be up to date.
fn smallest_sets<'a>(state: &'a State, selector: &Selector, resource: Resource) -> FreeSets<'a> {
    let of_scopes = |scopes: Vec<Scope>| {
        let by_free = &state.indexes.by_free;
        FreeSets(scopes.into_iter().filter_map(|scope| by_free.get(&(scope, resource))).collect())
    };
    let by_label = selector.terms.iter().filter_map(|term| match term {
        Term::In(key, values) => {
            Some(values.iter().map(|v| Scope::Label(key.clone(), v.clone())).collect())
        }
        _ => None,
    });
    std::iter::once(vec![Scope::All])
        .chain(by_label)
        .map(of_scopes)
        .min_by_key(FreeSets::len)
        .unwrap_or(FreeSets(Vec::new()))
}

/// Sets of workers, ordered by free capacity, that are iterated as one. No worker is in two of them.
struct FreeSets<'a>(Vec<&'a OrdSet<(u64, WorkerName)>>);

impl<'a> FreeSets<'a> {
    fn len(&self) -> usize {
        self.0.iter().map(|set| set.len()).sum()
    }

    /// The workers with at least `least` free, in the order of the policy. Workers with the same free amount
    /// are ordered by name.
    fn candidates(self, least: u64, policy: Policy) -> impl Iterator<Item = &'a WorkerName> {
        let sets = self.0;
        let start = |level: u64| (level, WorkerName::lowest());
        let next_level = {
            let sets = sets.clone();
            move |last: Option<u64>| -> Option<u64> {
                let levels = sets.iter();
                match (policy, last) {
                    (Policy::Binpack, None) => {
                        levels.filter_map(|s| s.get_next(&start(least))).map(|e| e.0).min()
                    }
                    (Policy::Binpack, Some(u64::MAX)) => None,
                    (Policy::Binpack, Some(last)) => {
                        levels.filter_map(|s| s.get_next(&start(last + 1))).map(|e| e.0).min()
                    }
                    (Policy::Spread, None) => levels.filter_map(|s| s.get_max()).map(|e| e.0).max(),
                    (Policy::Spread, Some(last)) => {
                        levels.filter_map(|s| s.get_prev(&start(last))).map(|e| e.0).max()
                    }
                }
                .filter(|level| *level >= least)
            }
        };
        std::iter::successors(next_level(None), move |last| next_level(Some(*last))).flat_map(
            move |level| {
                let at_level = sets.iter().map(|set| {
                    set.range((level, WorkerName::lowest())..)
                        .take_while(move |entry| entry.0 == level)
                        .map(|entry| &entry.1)
                });
                itertools::kmerge(at_level.collect::<Vec<_>>())
            },
        )
    }
}

/// Checks workers one by one, and counts for each missing resource how many workers lack it. If no worker fits,
/// the counts become part of the refusal.
struct ShortageTally<'a> {
    claim: &'a Claim,
    selector: &'a Selector,
    seen: BTreeSet<&'a WorkerName>,
    lacks: BTreeMap<LackKind, u64>,
    /// The search ends when this is 0.
    ports_left: u64,
}

/// The number of ports that the search for contiguous ports may examine on a worker.
fn ports_to_examine(worker: &Worker, claim: &Claim) -> u64 {
    let contiguous = claim.ports.iter().filter(|ask| matches!(ask.ports, Ports::Contiguous(_)));
    let pools = contiguous.filter_map(|ask| match &ask.range {
        Some(range) => worker.pool(range),
        None => worker.pools.first(),
    });
    pools.map(|pool| u64::from(pool.managed_count())).sum()
}

impl<'a> ShortageTally<'a> {
    fn new(claim: &'a Claim, selector: &'a Selector) -> Self {
        let ports_left = PLACEMENT_PORTS_MAX;
        ShortageTally { claim, selector, seen: BTreeSet::new(), lacks: BTreeMap::new(), ports_left }
    }

    /// Checks whether the claim fits on this worker. If not, the missing resource is counted.
    fn fits(&mut self, worker: &'a Worker) -> Option<Fit> {
        let fit = match self.selector.matches(&worker.spec.labels) {
            false => Err(LackKind::Labels),
            true => {
                let examined = ports_to_examine(worker, self.claim);
                self.ports_left = self.ports_left.saturating_sub(examined);
                fits(worker, self.claim).map_err(|lack| lack.kind())
            }
        };
        if let Err(kind) = fit
            && self.seen.insert(&worker.name)
        {
            *self.lacks.entry(kind).or_default() += 1;
        }
        fit.ok()
    }

    /// Describes why no worker fits. The search has skipped workers with too little of the main resource, so
    /// they are counted here first.
    fn shortage(mut self, state: &'a State) -> Shortage {
        let all = smallest_sets(state, self.selector, Resource::Ports);
        let candidates = all.len() as u64;
        for name in all.candidates(0, Policy::Spread) {
            if self.seen.len() == PLACEMENT_CANDIDATES_MAX || self.ports_left == 0 {
                break;
            }
            if !self.seen.contains(name)
                && let Some(worker) = state.worker(name)
            {
                self.fits(worker);
            }
        }
        let looked_at = self.seen.len() as u64;
        let mut reasons: Vec<_> = self.lacks.into_iter().collect();
        reasons.sort_by_key(|(_, count)| std::cmp::Reverse(*count));
        Shortage::OnSelection { looked_at, candidates, not_ready: state.indexes.not_ready, reasons }
    }
}

/// Checks whether the claim fits on the worker, and returns the missing resource if not.
fn fits(worker: &Worker, claim: &Claim) -> Result<Fit, Lack> {
    check_memory(worker, claim)?;
    let how = if claim.ports.is_empty() {
        How::Counted { ports: None, gpus: choose_gpus(worker, claim)? }
    } else if let ports @ Some(_) = counted_ports(worker, claim) {
        How::Counted { ports, gpus: choose_gpus(worker, claim)? }
    } else {
        let mut copy = Box::new(worker.clone());
        let ports = take_all_ports(&mut copy, claim).map_err(|lack| match lack.is_temporary() {
            // If GPUs are missing too, that is a more useful message than the transient one.
            true => choose_gpus(worker, claim).err().unwrap_or(lack),
            false => lack,
        })?;
        let grant = finish_grant(&mut copy, claim, ports, choose_gpus(worker, claim)?);
        How::Tried(copy, grant)
    };
    Ok(Fit { worker: worker.name.clone(), how })
}

/// If the claim has a single request for any ports, and its pool has enough free ones, returns the position of
/// that pool and the number of ports.
fn counted_ports(worker: &Worker, claim: &Claim) -> Option<(usize, u32)> {
    let [PortRequest { range, ports: Ports::Count(count), .. }] = claim.ports.as_slice() else {
        return None;
    };
    let at = worker.pools.iter().position(|pool| range.as_ref().is_none_or(|r| *r == pool.name))?;
    (worker.pools[at].free_count() >= *count).then_some((at, *count))
}

/// Checks that the worker has enough free host memory for the claim.
fn check_memory(worker: &Worker, claim: &Claim) -> Result<(), Lack> {
    match claim.memory_bytes > worker.free_memory_bytes() {
        true => Err(Lack::Memory {
            wanted_bytes: claim.memory_bytes,
            free_bytes: worker.free_memory_bytes(),
            memory_bytes: worker.spec.memory_bytes,
        }),
        false => Ok(()),
    }
}

/// Takes the ports of all requests of a claim from a worker.
///
/// Each request sees what earlier ones took (field failures nomad-9506, nomad-16410). Requests with the least choice
/// come first: specific ports, then contiguous ports, then any ports. So no request takes a port that another one
/// needs.
///
/// If a port is missing, the worker is left half changed, so the caller passes a copy.
fn take_all_ports(worker: &mut Worker, claim: &Claim) -> Result<Vec<HeldPort>, Lack> {
    let mut ports = Vec::with_capacity(claim.ports.len());
    let order = |request: &PortRequest| match request.ports {
        Ports::Specific(..) => 0,
        Ports::Contiguous(_) => 1,
        Ports::Count(_) => 2,
    };
    let mut requests: Vec<_> = claim.ports.iter().enumerate().collect();
    requests.sort_by_key(|(_, request)| order(request));
    for (i, request) in requests {
        take_ports(worker, &claim.name, i as u16, request, &mut ports)?;
    }
    ports.sort_by_key(|port| port.request);
    Ok(ports)
}

/// Takes the chosen GPUs and the host memory for a claim that has its ports, and lists it on the worker.
fn finish_grant(
    worker: &mut Worker,
    claim: &Claim,
    ports: Vec<HeldPort>,
    gpus: Vec<(usize, GpuShare)>,
) -> Grant {
    let gpus = take_gpus(worker, &claim.name, gpus);
    worker.held_memory_bytes += claim.memory_bytes;
    worker.allocations.insert(claim.name.clone(), ());
    Grant { worker: worker.name.clone(), ports, gpus }
}

/// Takes the next `count` ports of a pool that has enough free ones, and appends them to `out`.
fn take_any_ports(
    pool: &mut Pool,
    holder: &InstanceName,
    request: u16,
    count: u32,
    out: &mut Vec<HeldPort>,
) {
    let range = pool.name.clone();
    let numbers = std::iter::from_fn(|| pool.take_next(holder)).take(count as usize);
    out.extend(numbers.map(|number| HeldPort { request, range: range.clone(), number }));
}

/// Takes the ports of one request and appends them to `out`. Contiguous ports are in ascending order.
pub(super) fn take_ports(
    worker: &mut Worker,
    holder: &InstanceName,
    index: u16,
    request: &PortRequest,
    out: &mut Vec<HeldPort>,
) -> Result<(), Lack> {
    let pool = pool_for(worker, request)?;
    let range = pool.name.clone();
    let mut hold = |number| {
        out.push(HeldPort { request: index, range: range.clone(), number });
    };
    match request.ports {
        Ports::Specific(first, count) => {
            for port in first.run_of(count) {
                let number = port.get();
                if let Some(taken) = pool.taken(number) {
                    return Err(Lack::Port { port, taken });
                }
                pool.take(number, holder);
                hold(number);
            }
        }
        Ports::Count(count) => {
            if pool.free_count() < count {
                return Err(ports_lack(pool, count));
            }
            take_any_ports(pool, holder, index, count, out);
        }
        Ports::Contiguous(count) => {
            if pool.free_count() < count && pool.closing_count() == 0 {
                return Err(ports_lack(pool, count));
            }
            let Some(first) = pool.take_contiguous(count, holder) else {
                return Err(Lack::Contiguous {
                    range,
                    wanted: count,
                    longest: pool.longest_run(),
                    longest_once_closed: pool.longest_run_once_closed(),
                    free: pool.free_count(),
                });
            };
            (first..=first + (count - 1) as u16).for_each(hold);
        }
    }
    Ok(())
}

/// The pool that serves a port request: the named range, the range with the specific port, or the first range.
fn pool_for<'a>(worker: &'a mut Worker, request: &PortRequest) -> Result<&'a mut Pool, Lack> {
    match (&request.range, request.ports) {
        (Some(range), _) => worker
            .pools
            .iter_mut()
            .find(|p| p.name == *range)
            .ok_or_else(|| Lack::NoRange(range.clone())),
        (None, Ports::Specific(port, _)) => worker
            .pool_of_mut(port.get())
            .ok_or(Lack::Port { port, taken: PortUnavailable::Unmanaged }),
        (None, _) => worker.pools.first_mut().ok_or(Lack::NoRanges),
    }
}

fn ports_lack(pool: &Pool, wanted: u32) -> Lack {
    Lack::Ports {
        range: pool.name.clone(),
        wanted,
        free: pool.free_count(),
        held: pool.held_count(),
        quarantined: pool.quarantined_count(),
        reserved: pool.reserved_count(),
        closing: pool.closing_count(),
        holders: first_names(pool.holders().map(|(_, name)| name)),
    }
}

/// Takes the GPUs that `choose_gpus` returned.
fn take_gpus(
    worker: &mut Worker,
    holder: &InstanceName,
    chosen: Vec<(usize, GpuShare)>,
) -> Vec<HeldGpu> {
    let mut held: Vec<_> = chosen
        .into_iter()
        .map(|(at, share)| {
            let gpu = &mut worker.gpus[at];
            gpu.take(holder, share);
            HeldGpu {
                index: gpu.index,
                uuid: worker.spec.gpus[at].uuid.clone(),
                memory_bytes: gpu.granted_bytes(share),
                exclusive: share == GpuShare::Exclusive,
            }
        })
        .collect();
    held.sort_by_key(|gpu| gpu.index);
    held
}

/// Chooses the GPUs for a claim, and returns their positions in `worker.gpus`, each with its share.
fn choose_gpus(worker: &Worker, claim: &Claim) -> Result<Vec<(usize, GpuShare)>, Lack> {
    let Some(request) = &claim.gpus else { return Ok(Vec::new()) };
    let policy = request.policy.unwrap_or_else(|| claim.placement.policy());
    match &request.which {
        GpuChoice::Indexes(shares) => shares
            .iter()
            .map(|(index, share)| {
                let at = worker.gpus.iter().position(|g| g.index == *index);
                let at = at.ok_or(Lack::NoGpu(*index))?;
                gpu_lack(worker, &worker.gpus[at], *share).map_or(Ok((at, *share)), Err)
            })
            .collect(),
        GpuChoice::Count(count, share) => {
            let fits = |gpu: &Gpu| worker.offers(gpu) && gpu.fits(*share);
            let mut fitting: Vec<usize> =
                (0..worker.gpus.len()).filter(|at| fits(&worker.gpus[*at])).collect();
            let wanted = *count as usize;
            if fitting.len() < wanted {
                // With one GPU on the worker and one requested, the problem of that GPU is the clearest
                // message.
                if let ([only], 1) = (worker.gpus.as_slice(), wanted)
                    && let Some(lack) = gpu_lack(worker, only, *share)
                {
                    return Err(lack);
                }
                return Err(Lack::Gpus {
                    wanted: *count,
                    fitting: fitting.len() as u32,
                    total: worker.gpus.len() as u32,
                    quarantined: worker.gpus.iter().filter(|gpu| !worker.offers(gpu)).count()
                        as u32,
                    most_free_bytes: worker.most_free_gpu_bytes(),
                    holders: first_names(worker.gpus.iter().flat_map(Gpu::holders).map(|(n, _)| n)),
                });
            }
            fitting.sort_by_key(|at| {
                let gpu = &worker.gpus[*at];
                let free = match policy {
                    Policy::Binpack => gpu.free_bytes(),
                    Policy::Spread => u64::MAX - gpu.free_bytes(),
                };
                (free, gpu.index)
            });
            Ok(fitting.into_iter().take(wanted).map(|at| (at, *share)).collect())
        }
    }
}

/// The first few different names, as a refusal lists them.
fn first_names<'a>(names: impl Iterator<Item = &'a InstanceName>) -> Vec<InstanceName> {
    let mut some = Vec::new();
    for name in names.dedup() {
        if !some.contains(name) {
            some.push(name.clone());
        }
        if some.len() > HOLDERS_SHOWN {
            break;
        }
    }
    some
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
        GpuShare::MemoryBytes(wanted_bytes) => Lack::GpuMemory {
            index,
            wanted_bytes,
            free_bytes: gpu.free_bytes(),
            memory_bytes: gpu.capacity_bytes,
            holders,
        },
    })
}
