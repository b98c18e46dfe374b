//! Counted resources: the CPUs and the host memory of a worker (decision 41).
//!
//! A claim gets an amount of them, and no specific CPU or byte. Both follow the same rules, with
//! two exceptions:
//!
//! - A claim with GPUs ignores the CPUs of allocations without GPUs. So these cannot keep GPUs
//!   idle, and the CPUs are overcommitted instead. A head without GPUs in turn ignores the CPUs
//!   that such claims have taken from its reservation (see `placement/backfill.rs`).
//! - GPUs with unified memory have none of their own, so a share of them also takes host memory.
//!
//! # Example
//!
//! A worker has 8 CPUs:
//!
//! ```text
//! claim    GPUs  CPUs  result
//! prepare  0     6     granted
//! train    1     6     granted, because it ignores `prepare`; 12 CPUs are held
//! eval     1     4     waits for `train`
//! plot     0     1     waits until at most 7 CPUs are held
//! serve    1     0     granted
//! ```

use super::worker::{HeldAmounts, Worker};
use crate::values::claim::{Claim, GpuChoice};
use crate::values::counted_resources::Counted;
use crate::values::worker_spec::{GpuShare, WorkerSpec};

impl HeldAmounts {
    fn sum_for(&mut self, claim: &Claim, kind: Counted) -> &mut u64 {
        let sums = if claim.gpus.is_some() { &mut self.with_gpus } else { &mut self.without_gpus };
        &mut sums[kind as usize]
    }

    pub(crate) fn add(&mut self, claim: &Claim) {
        for kind in claim.counted() {
            let sum = self.sum_for(claim, kind);
            *sum = sum.saturating_add(claim.amount(kind));
        }
    }

    pub(crate) fn remove(&mut self, claim: &Claim) {
        for kind in claim.counted() {
            *self.sum_for(claim, kind) -= claim.amount(kind);
        }
    }

    /// Describes a resource of which more is held than any order of grants allows with this spec.
    pub(crate) fn describe_excess(&self, spec: &WorkerSpec) -> Option<String> {
        Counted::ALL.into_iter().find_map(|kind| {
            let (with, without) = (self.with_gpus[kind as usize], self.without_gpus[kind as usize]);
            let (held, unit) = match kind {
                Counted::Cpus => (with.max(without), "CPUs"),
                Counted::Memory => (with.saturating_add(without), "bytes of host memory"),
            };
            let total = spec.total(kind);
            (held > total).then(|| format!("{total} {unit} of which {held} are held"))
        })
    }
}

impl Worker {
    /// The amount that all allocations take. It can exceed the total of CPUs.
    pub fn held_amount(&self, kind: Counted) -> u64 {
        self.taken(kind, |_| true)
    }

    /// The amount that the allocations with GPUs take, and those without, as far as they count.
    fn taken(&self, kind: Counted, counts: impl Fn(bool) -> bool) -> u64 {
        let sums = [(true, self.held.with_gpus), (false, self.held.without_gpus)];
        let sums = sums.into_iter().filter(|(has_gpus, _)| counts(*has_gpus));
        let claimed: u64 = sums.map(|(_, sums)| sums[kind as usize]).sum();
        self.with_unified(kind, claimed, || self.gpus.iter().map(|gpu| gpu.held_bytes()).sum())
    }

    /// Adds the memory of GPUs to an amount, if it is unified. A whole GPU is larger than the host
    /// memory that the worker offers, and takes all of it.
    fn with_unified(&self, kind: Counted, amount: u64, gpu_bytes: impl Fn() -> u64) -> u64 {
        if self.spec.shares_with_gpus(kind) {
            amount + gpu_bytes().min(self.spec.total(kind).saturating_sub(amount))
        } else {
            amount
        }
    }

    /// The amount that a claim takes on this worker.
    pub(crate) fn need_of(&self, claim: &Claim, kind: Counted) -> u64 {
        let bytes = |share: &GpuShare| match share {
            GpuShare::MemoryBytes(bytes) => *bytes,
            GpuShare::Exclusive => self.gpus.first().map_or(0, |gpu| gpu.capacity_bytes),
        };
        let gpu_bytes = || match claim.gpus.as_ref().map(|gpus| &gpus.which) {
            Some(GpuChoice::Count(count, share)) if !self.gpus.is_empty() => {
                u64::from(*count) * bytes(share)
            }
            Some(GpuChoice::Indexes(shares)) if !self.gpus.is_empty() => {
                shares.values().map(bytes).sum()
            }
            _ => 0,
        };

        let is_share =
            claim.gpus.as_ref().is_some_and(|gpus| gpus.which.largest_share_bytes().is_some());
        if is_share && self.spec.shares_with_gpus(kind) {
            return claim.amount(kind) + gpu_bytes();
        }
        self.with_unified(kind, claim.amount(kind), gpu_bytes)
    }

    /// The amount that is available to a claim.
    pub(crate) fn free_for(&self, claim: &Claim, kind: Counted) -> u64 {
        let taken = self.taken(kind, |has_gpus| kind.hinders(has_gpus, claim));
        self.spec.total(kind).saturating_sub(taken)
    }

    /// The resources of which the claim needs more than is available.
    pub(crate) fn lacking(&self, claim: &Claim) -> impl Iterator<Item = Counted> {
        let lacks = move |kind: &Counted| {
            let need = self.need_of(claim, *kind);
            need > 0 && need > self.free_for(claim, *kind)
        };
        Counted::ALL.into_iter().filter(lacks)
    }

    /// Whether `other` takes some of a resource that the claim needs.
    pub(crate) fn competes_for(&self, kind: Counted, claim: &Claim, other: &Claim) -> bool {
        kind.hinders(other.gpus.is_some(), claim)
            && self.need_of(claim, kind) > 0
            && self.need_of(other, kind) > 0
    }

    /// Like [`Worker::competes_for`], for any counted resource.
    pub(crate) fn competes(&self, claim: &Claim, other: &Claim) -> bool {
        Counted::ALL.into_iter().any(|kind| self.competes_for(kind, claim, other))
    }

    /// Marks the free part of a claim's amounts as held. Call this only on a copy.
    pub(super) fn withhold_counted(&mut self, claim: &Claim) {
        for kind in claim.counted() {
            let amount = claim.amount(kind).min(self.free_for(claim, kind));
            *self.held.sum_for(claim, kind) += amount;
        }
    }
}
