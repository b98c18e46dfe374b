//! The search for the best connected set among some GPUs of a worker.
//!
//! The *score* of a set is the sum over its pairs: NVLinks count first, then PCIe levels. The
//! search compares all sets if that takes at most [`GPU_SETS_MAX`] partial sets, which covers every
//! request on 16 GPUs. Otherwise it grows one set from each GPU, always by the GPU with the best
//! links to the set.
//!
//! GPUs are named by their positions in `Worker::gpus`.

use std::cmp::Reverse;

use itertools::Itertools as _;

use super::budget::{Budget, LINKS_PER_STEP};
use crate::limits::{GPU_INDEX_MAX, GPU_SETS_MAX};
use crate::values::gpu_links::Link;
use crate::values::worker_spec::WorkerSpec;

/// The score of one NVLink. It exceeds the PCIe levels of all pairs of a worker together.
const NVLINK_SCORE: u64 = 1 << 16;
/// In [`Topology::loss`], each level of links is worth 2¹⁰ times as much as the level below.
const LEVEL_BITS: usize = 10;

/// The links of a worker as a matrix. It is empty if the worker has none.
#[derive(Default)]
pub(super) struct Topology {
    gpus: usize,
    links: Vec<Link>,
}

impl Topology {
    pub fn of(spec: &WorkerSpec, budget: &mut Budget) -> Topology {
        if spec.gpu_links.is_empty() {
            return Topology::default();
        }
        let gpus = spec.gpus.len();
        let mut positions = [None; GPU_INDEX_MAX as usize + 1];
        for (at, gpu) in spec.gpus.iter().enumerate() {
            positions[gpu.index as usize] = Some(at as u8);
        }
        let position = |index: u32| positions[index as usize].map(usize::from);
        let mut links = vec![Link::Sys; gpus * gpus];
        for (a, b, link) in spec.gpu_links.iter() {
            if let (Some(a), Some(b)) = (position(a), position(b)) {
                links[a * gpus + b] = link;
                links[b * gpus + a] = link;
            }
        }
        budget.spend(4 * (links.len() + spec.gpu_links.len()) as u64 / LINKS_PER_STEP);
        Topology { gpus, links }
    }

    fn link(&self, a: usize, b: usize) -> Link {
        self.links.get(a * self.gpus + b).copied().unwrap_or_default()
    }

    /// The score that `gpu` adds to a set.
    fn gain(&self, gpu: usize, set: &[usize]) -> u64 {
        let score = |other: &usize| match self.link(gpu, *other) {
            Link::NvLink(count) => NVLINK_SCORE * u64::from(count),
            pcie => pcie.level() as u64,
        };
        set.iter().map(score).sum()
    }

    pub fn score(&self, set: &[usize]) -> u64 {
        set.iter().enumerate().map(|(i, gpu)| self.gain(*gpu, &set[..i])).sum()
    }

    /// The value of the links between a GPU and the idle ones. If the GPU is granted, later claims
    /// cannot use these links.
    pub fn loss(&self, gpu: usize, idle: &[usize]) -> i64 {
        let value = |other: &usize| match self.link(gpu, *other) {
            Link::Sys => 0,
            link @ Link::NvLink(count) => i64::from(count) << (LEVEL_BITS * (link.level() - 1)),
            pcie => 1 << (LEVEL_BITS * (pcie.level() - 1)),
        };
        idle.iter().map(value).sum()
    }

    /// Returns those of `gpus` that are in a group of at least `count` which NVLink connects,
    /// directly or indirectly.
    pub fn linked(&self, gpus: &[usize], count: usize) -> Vec<usize> {
        let mut rest = gpus.to_vec();
        let mut found = Vec::new();
        while let Some(first) = rest.pop() {
            let start = found.len();
            found.push(first);
            let mut next = start;
            while let Some(&gpu) = found.get(next) {
                let is_linked =
                    |other: &mut usize| matches!(self.link(gpu, *other), Link::NvLink(_));
                found.extend(rest.extract_if(.., is_linked));
                next += 1;
            }
            if found.len() - start < count {
                found.truncate(start);
            }
        }
        found
    }

    pub fn is_linked(&self, set: &[usize]) -> bool {
        self.linked(set, set.len()).len() == set.len()
    }

    /// Calls `visit` with candidate sets of `count` of the `gpus`, in the order of `gpus`. `visit`
    /// returns whether it accepts a set. Sets with a lower score than an accepted one may be
    /// skipped.
    pub fn visit_sets(
        &self,
        gpus: &[usize],
        count: usize,
        budget: &mut Budget,
        mut visit: impl FnMut(&[usize]) -> bool,
    ) {
        let pairs = gpus.iter().array_combinations();
        if count == 1 || pairs.map(|[a, b]| self.link(*a, *b)).all_equal() {
            visit(&gpus[..count]);
            return;
        }

        match partial_sets(gpus.len(), count) {
            Some(sets) if budget.is_ample() => {
                budget.spend(sets * count as u64 / LINKS_PER_STEP);
                let mut search = Exhaustive { topology: self, set: Vec::new(), best: 0, visit };
                search.extend(gpus, count, 0);
            }
            _ => {
                budget.spend((gpus.len() * gpus.len() * count) as u64 / LINKS_PER_STEP);
                for first in 0..gpus.len() {
                    visit(&self.grow(gpus, first, count));
                }
            }
        }
    }

    fn grow(&self, gpus: &[usize], first: usize, count: usize) -> Vec<usize> {
        let mut rest = gpus.iter().map(|gpu| (*gpu, 0)).collect_vec();
        let mut set = vec![rest.remove(first).0];
        while set.len() < count {
            let newest = &set[set.len() - 1..];
            for (gpu, gain) in rest.iter_mut() {
                *gain += self.gain(*gpu, newest);
            }
            let best = rest.iter().position_min_by_key(|(_, gain)| Reverse(*gain));
            set.push(rest.remove(best.expect("there are `count` GPUs")).0);
        }
        set
    }
}

/// The number of partial sets that an exhaustive search visits, which is "`gpus` + 1 choose
/// `count`". `None` if it is above the limit.
fn partial_sets(gpus: usize, count: usize) -> Option<u64> {
    let n = gpus as u64 + 1;
    let k = count as u64;
    (0..k.min(n - k))
        .try_fold(1, |sets, i| Some(sets * (n - i) / (i + 1)).filter(|sets| *sets <= GPU_SETS_MAX))
}

struct Exhaustive<'a, V> {
    topology: &'a Topology,
    set: Vec<usize>,
    /// The highest score of a set that `visit` has accepted.
    best: u64,
    visit: V,
}

impl<V: FnMut(&[usize]) -> bool> Exhaustive<'_, V> {
    /// Adds `missing` of the `gpus` to the set, which has this score, in all possible ways.
    fn extend(&mut self, gpus: &[usize], missing: usize, score: u64) {
        if missing == 0 {
            if score >= self.best && (self.visit)(&self.set) {
                self.best = score;
            }
            return;
        }
        for (i, gpu) in gpus[..=gpus.len() - missing].iter().enumerate() {
            let score = score + self.topology.gain(*gpu, &self.set);
            self.set.push(*gpu);
            self.extend(&gpus[i + 1..], missing - 1, score);
            self.set.pop();
        }
    }
}
