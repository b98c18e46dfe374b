//! The free capacity of a worker, and the entries that it has in the index of free capacity.

use smallvec::SmallVec;

use super::worker::{Gpu, Worker, WorkerPhase};
use crate::values::counted_resources::Counted;
use crate::values::gpu_filter::GpuKind;
use crate::values::worker_spec::WorkerSpec;

/// A resource by which the workers are ordered when a claim is placed.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Resource {
    /// Free ports in all ranges together.
    Ports,
    /// The amount that is free for a claim without GPUs. Workers that offer none are left out.
    Counted(Counted),
    /// The free memory in bytes of the GPU that has the most. Workers without GPUs are left out.
    GpuBytes,
    /// GPUs without a holder. Workers without GPUs are left out.
    IdleGpus,
    /// GPUs of one kind without a holder. Workers without such a GPU are left out.
    Idle(GpuKind),
    /// The free memory in bytes of a GPU that is shared already. A worker has an entry for each
    /// such GPU.
    Shared(GpuKind),
    /// All GPUs of a worker that has one of this kind, whether they are free or not.
    Installed(GpuKind),
}

/// The key by which the workers are ordered for one resource.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct FreeAmount {
    pub free: u64,
    /// Breaks ties for `Idle` and `Shared`: the free memory of all GPUs of the worker. 0 for other
    /// resources.
    pub worker_bytes: u64,
}

impl From<u64> for FreeAmount {
    fn from(free: u64) -> FreeAmount {
        FreeAmount { free, worker_bytes: 0 }
    }
}

/// The free capacity of a worker at one moment. A worker that is not ready has none.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct Free {
    ports: Option<u64>,
    /// In the order of [`Counted::ALL`].
    counted: [Option<u64>; 2],
    /// In the order of `WorkerSpec::gpus`.
    gpus: Vec<FreeGpu>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
struct FreeGpu {
    bytes: u64,
    is_idle: bool,
}

pub(crate) type Entries = SmallVec<(Resource, FreeAmount), 3>;

impl Free {
    pub fn on(worker: &Worker) -> Free {
        if worker.phase != WorkerPhase::Ready {
            return Free::default();
        }

        let free = |gpu: &Gpu| {
            if worker.is_schedulable(gpu) {
                FreeGpu { bytes: gpu.free_bytes(), is_idle: gpu.is_idle() }
            } else {
                FreeGpu::default()
            }
        };
        let counted = Counted::ALL.map(|kind| {
            let total = worker.spec.total(kind);
            (total > 0).then(|| total.saturating_sub(worker.held_amount(kind)))
        });
        Free {
            ports: Some(worker.free_ports()),
            counted,
            gpus: worker.gpus.iter().map(free).collect(),
        }
    }

    pub fn has_same_gpus(&self, other: &Free) -> bool {
        self.gpus == other.gpus
    }

    pub fn entries_without_gpus(&self) -> Entries {
        let counted = Counted::ALL.map(Resource::Counted).into_iter().zip(self.counted);
        let all = [(Resource::Ports, self.ports)].into_iter().chain(counted);
        all.filter_map(|(resource, free)| Some((resource, free?.into()))).collect()
    }

    /// The entries for all resources. `spec` is that of the worker.
    pub fn entries(&self, spec: &WorkerSpec) -> Entries {
        let mut entries = self.entries_without_gpus();
        let Some(most_bytes) = self.gpus.iter().map(|gpu| gpu.bytes).max() else { return entries };

        let idle = self.gpus.iter().filter(|gpu| gpu.is_idle).count() as u64;
        entries
            .extend([(Resource::GpuBytes, most_bytes.into()), (Resource::IdleGpus, idle.into())]);

        let worker_bytes = self.gpus.iter().map(|gpu| gpu.bytes).sum();
        for (gpu, kind) in self.gpus.iter().zip(spec.gpu_kinds()) {
            let installed = Resource::Installed(kind.clone());
            if !entries.iter().any(|(other, _)| *other == installed) {
                entries.push((installed, FreeAmount::from(self.gpus.len() as u64)));
            }

            if gpu.is_idle {
                let resource = Resource::Idle(kind);
                match entries.iter_mut().find(|(other, _)| *other == resource) {
                    Some((_, amount)) => amount.free += 1,
                    None => entries.push((resource, FreeAmount { free: 1, worker_bytes })),
                }
            } else if gpu.bytes > 0 {
                entries
                    .push((Resource::Shared(kind), FreeAmount { free: gpu.bytes, worker_bytes }));
            }
        }
        entries
    }
}
