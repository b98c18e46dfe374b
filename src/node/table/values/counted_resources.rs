//! CPUs and host memory, of which a claim gets an amount. `state/counted_resources.rs` has the
//! accounting, with an example.

use super::claim::Claim;
use super::formatting::rounded_size;
use super::worker_spec::WorkerSpec;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Counted {
    Cpus,
    /// Host memory, in bytes.
    Memory,
}

impl Counted {
    pub const ALL: [Counted; 2] = [Counted::Cpus, Counted::Memory];

    pub fn noun(self) -> &'static str {
        match self {
            Counted::Cpus => "CPUs",
            Counted::Memory => "host memory",
        }
    }

    pub(crate) fn format(self, amount: u64) -> String {
        match self {
            Counted::Cpus => amount.to_string(),
            Counted::Memory => rounded_size(amount),
        }
    }

    /// Whether the amount of a holder, which has GPUs or not, is unavailable to the claim. An
    /// adopted instance already runs, so it may overcommit the CPUs also without GPUs.
    pub(crate) fn hinders(self, has_gpus: bool, claim: &Claim) -> bool {
        self == Counted::Memory
            || has_gpus == claim.gpus.is_some()
            || has_gpus && claim.adopt.is_none()
    }
}

impl Claim {
    pub(crate) fn has_only_ports(&self) -> bool {
        self.gpus.is_none() && self.counted().next().is_none()
    }

    /// The amount that the claim requests.
    pub fn amount(&self, kind: Counted) -> u64 {
        match kind {
            Counted::Cpus => self.cpus.into(),
            Counted::Memory => self.memory_bytes,
        }
    }

    /// The counted resources that the claim requests.
    pub(crate) fn counted(&self) -> impl Iterator<Item = Counted> {
        Counted::ALL.into_iter().filter(|kind| self.amount(*kind) > 0)
    }

    /// Whether the claim has neither ports nor GPUs.
    pub fn is_only_counted(&self) -> bool {
        self.ports.is_empty() && self.gpus.is_none()
    }
}

impl WorkerSpec {
    pub(crate) fn total(&self, kind: Counted) -> u64 {
        match kind {
            Counted::Cpus => self.cpus.into(),
            Counted::Memory => self.memory_bytes,
        }
    }

    /// Whether the GPUs of the worker take from this resource.
    pub(crate) fn shares_with_gpus(&self, kind: Counted) -> bool {
        kind == Counted::Memory && self.gpus.iter().all(|gpu| gpu.unified_memory)
    }
}
