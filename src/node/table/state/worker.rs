//! Workers: what they offer, who holds it, and whether they accept new allocations.
//!
//! A worker is one network namespace of one machine. Its [`WorkerSpec`] describes its port ranges
//! and GPUs, and comes from an operator or from the agent on the machine. The [`Worker`] adds the
//! state that the table keeps: a [`Pool`] for each range, a [`Gpu`] for each GPU, quarantines and
//! the phase.

use std::collections::BTreeSet;
use std::sync::Arc;

use bincode::{BorrowDecode, Encode};
use imbl::OrdMap;
use smallvec::SmallVec;
use strum::{IntoStaticStr, VariantArray};

use super::port_pool::{PastPortState, Pool, PortUnavailable, Quarantine, Source};
use crate::values::claim::{Claim, Placement};
use crate::values::gpu_links::Link;
use crate::values::names::{InstanceName, RangeName, Revision, WorkerName, label_bytes};
use crate::values::run_times::RunTimes;
use crate::values::worker_spec::{GpuShare, GpuSpec, RangeSpec, WorkerSpec};

/// Whether a worker accepts new allocations. Its existing allocations keep their ports and GPUs in
/// every phase.
#[derive(
    Debug,
    Clone,
    Copy,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Default,
    IntoStaticStr,
    VariantArray,
    Encode,
    BorrowDecode,
)]
#[strum(serialize_all = "UPPERCASE")]
pub enum WorkerPhase {
    #[default]
    Ready,
    /// An operator has stopped new allocations.
    Cordoned,
    /// An operator has stopped new allocations, and the existing ones are to be moved away.
    Draining,
    /// The agent has stopped reporting.
    Lost,
    /// The worker was restored from a backup. Its records have not been compared with the host yet.
    Unverified,
}

impl WorkerPhase {
    pub const ALL: &[WorkerPhase] = Self::VARIANTS;

    pub fn name(self) -> &'static str {
        self.into()
    }
}

/// A GPU and its holders. Each of them holds a part of the memory, or one of them holds the whole
/// GPU.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Gpu {
    pub index: u32,
    pub(crate) held_bytes: u64,
    /// Usable memory; 0 if the GPU reports no size.
    pub memory_bytes: u64,
    /// The memory that can be granted in total. It exceeds `memory_bytes` if the worker allows
    /// over-commitment.
    pub capacity_bytes: u64,
    /// As in [`GpuSpec`]. A desktop can grow after a grant, so this and `held_bytes` together may
    /// exceed the capacity.
    pub resident_bytes: u64,
    pub(crate) holders: OrdMap<InstanceName, GpuShare>,
    /// On a copy of the worker: `held_bytes` includes vacancies or fallbacks, which have no holder.
    pub(super) is_kept: bool,
}

impl Gpu {
    pub(crate) fn new(gpu: &GpuSpec, worker: &WorkerSpec) -> Self {
        Gpu {
            index: gpu.index,
            held_bytes: 0,
            memory_bytes: gpu.memory_bytes,
            capacity_bytes: worker.capacity_bytes(gpu),
            resident_bytes: gpu.resident_bytes,
            holders: OrdMap::new(),
            is_kept: false,
        }
    }

    /// The memory that all shares together can get at present.
    pub(crate) fn shareable_bytes(&self) -> u64 {
        self.capacity_bytes.saturating_sub(self.resident_bytes)
    }

    /// Whether the agent has left no memory for shares.
    pub(crate) fn is_unshareable(&self) -> bool {
        self.resident_bytes > 0 && self.shareable_bytes() == 0
    }

    pub fn free_bytes(&self) -> u64 {
        self.shareable_bytes().saturating_sub(self.held_bytes)
    }

    pub fn held_bytes(&self) -> u64 {
        self.held_bytes
    }

    pub fn is_idle(&self) -> bool {
        self.holders.is_empty() && !self.is_kept
    }

    /// All vacancies and fallbacks together count as one holder.
    pub(crate) fn holder_count(&self) -> u64 {
        self.holders.len() as u64 + u64::from(self.is_kept)
    }

    pub fn holders(&self) -> impl Iterator<Item = (&InstanceName, GpuShare)> {
        self.holders.iter().map(|(name, share)| (name, *share))
    }

    /// Whether this share is free. A quarantine is not considered here (see
    /// [`Worker::is_schedulable`]).
    pub fn fits(&self, share: GpuShare) -> bool {
        match share {
            GpuShare::Exclusive => self.is_idle(),
            GpuShare::MemoryBytes(bytes) => bytes <= self.free_bytes(),
        }
    }

    /// Like [`Gpu::fits`], for a share that was granted earlier. Residents never displace such a
    /// share.
    pub(super) fn can_keep(&self, share: GpuShare) -> bool {
        match share {
            GpuShare::Exclusive => self.is_idle(),
            GpuShare::MemoryBytes(bytes) => bytes <= self.capacity_bytes - self.held_bytes,
        }
    }

    /// The part of the capacity that a share takes. An exclusive share takes all of it.
    pub(crate) fn taken_bytes(&self, share: GpuShare) -> u64 {
        match share {
            GpuShare::Exclusive => self.capacity_bytes,
            GpuShare::MemoryBytes(bytes) => bytes,
        }
    }

    /// The memory that the holder of a share gets.
    pub(crate) fn granted_bytes(&self, share: GpuShare) -> u64 {
        match share {
            GpuShare::Exclusive => self.memory_bytes,
            GpuShare::MemoryBytes(bytes) => bytes,
        }
    }

    pub(crate) fn take(&mut self, holder: &InstanceName, share: GpuShare) {
        debug_assert!(self.can_keep(share) && !self.holders.contains_key(holder));
        self.held_bytes += self.taken_bytes(share);
        self.holders.insert(holder.clone(), share);
    }

    pub(crate) fn free(&mut self, holder: &InstanceName) {
        if let Some(share) = self.holders.remove(holder) {
            self.held_bytes -= self.taken_bytes(share);
        }
    }
}

/// The sums of the amounts in the claims on one worker, each in the order of
/// [`Counted::ALL`](crate::Counted::ALL).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct HeldAmounts {
    pub(crate) with_gpus: [u64; 2],
    pub(super) without_gpus: [u64; 2],
}

/// A worker with the state of its ports and GPUs. A clone is cheap, because the large parts are
/// persistent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Worker {
    pub name: WorkerName,
    pub spec: Arc<WorkerSpec>,
    pub phase: WorkerPhase,
    /// The phase that a `Lost` worker returns to when its agent reports again, and an `Unverified`
    /// worker when it is verified. In the other phases it is equal to `phase`.
    pub phase_before: WorkerPhase,
    /// The state of the ports, in the order of `spec.ranges`. A single pool is stored inline, which
    /// saves a memory access.
    pub pools: SmallVec<Pool, 1>,
    /// In the order of `spec.gpus`.
    pub gpus: SmallVec<Gpu, 1>,
    /// The CPUs and the host memory in the claims of the allocations.
    pub held: HeldAmounts,
    /// The last state of ports that were used before and are now reserved or outside all ranges. A
    /// port gets this state back if a range contains it again.
    pub past: OrdMap<u16, PastPortState>,
    /// Quarantined GPUs by index. They are not granted to new allocations, but current holders keep
    /// them.
    ///
    /// An operator's quarantine stays even if the GPU is removed or replaced. Other quarantines
    /// describe one particular GPU, and are removed with it.
    pub quarantined_gpus: OrdMap<u32, Arc<Quarantine>>,
    /// The indexes of the GPUs on which the agent has seen a compute process without an allocation.
    /// Placement chooses them last. A mark is removed with its GPU.
    pub foreign_use: BTreeSet<u32>,
    /// The names of the allocations on this worker.
    pub allocations: OrdMap<InstanceName, ()>,
    pub gpu_run_times: RunTimes,
    pub cpu_run_times: RunTimes,
    /// The revision at which the worker was registered.
    pub created: Revision,
    /// The revision of the last change of the spec, phase, quarantines or marks.
    pub version: Revision,
    /// The revision at which the agent first reported the current boot. An instance that was
    /// confirmed before it cannot have survived the reboot.
    ///
    /// For the first boot that an agent reports, this is the revision of the registration, because
    /// earlier boots are unknown. Without an agent it is 0.
    pub booted: Revision,
}

impl Worker {
    pub(crate) fn new(name: WorkerName, spec: Arc<WorkerSpec>, revision: Revision) -> Self {
        let pools = spec.ranges.iter().map(|r| new_pool(r, &spec)).collect();
        Worker::with_pools(name, spec, pools, revision)
    }

    /// Creates a worker with existing pools, which must match the ranges of the spec.
    pub(crate) fn with_pools(
        name: WorkerName,
        spec: Arc<WorkerSpec>,
        pools: SmallVec<Pool, 1>,
        revision: Revision,
    ) -> Self {
        let gpus = spec.gpus.iter().map(|gpu| Gpu::new(gpu, &spec)).collect();
        Worker {
            name,
            booted: if spec.identity.is_some() { revision } else { Revision(0) },
            spec,
            phase: WorkerPhase::Ready,
            phase_before: WorkerPhase::Ready,
            pools,
            gpus,
            held: HeldAmounts::default(),
            past: OrdMap::new(),
            quarantined_gpus: OrdMap::new(),
            foreign_use: BTreeSet::new(),
            allocations: OrdMap::new(),
            gpu_run_times: RunTimes::default(),
            cpu_run_times: RunTimes::default(),
            created: revision,
            version: revision,
        }
    }

    /// Returns the worker with another spec. Holders and quarantines stay. The caller must have
    /// checked with [`Worker::describe_loss`] that nothing held is lost. If the spec has other
    /// ports, it must then call [`Worker::rebuild_pools`].
    pub(crate) fn with_spec(&self, spec: WorkerSpec, revision: Revision) -> Worker {
        let gpus = spec
            .gpus
            .iter()
            .map(|gpu_spec| {
                let mut gpu = Gpu::new(gpu_spec, &spec);
                if let Some(old) = self.gpus.iter().find(|g| g.index == gpu_spec.index) {
                    for (holder, share) in old.holders() {
                        gpu.take(holder, share);
                    }
                }
                gpu
            })
            .collect();

        // A GPU that is replaced or removed loses its marks, except an operator's quarantine.
        let uuid = |spec: &WorkerSpec, index| {
            spec.gpus.iter().find(|gpu| gpu.index == index).map(|gpu| gpu.uuid.clone())
        };
        let is_same = |index| {
            let new = uuid(&spec, index);
            new.is_some() && new == uuid(&self.spec, index)
        };
        let quarantined_gpus = self
            .quarantined_gpus
            .iter()
            .filter(|(index, q)| q.source == Source::Operator || is_same(**index))
            .map(|(index, quarantine)| (*index, quarantine.clone()))
            .collect();
        let foreign_use =
            self.foreign_use.iter().copied().filter(|index| is_same(*index)).collect();

        let booted = match (&self.spec.identity, &spec.identity) {
            (_, None) => Revision(0),
            // The earlier boots are unknown, because the worker had no agent.
            (None, Some(_)) => self.created,
            (Some(old), Some(new)) if old.boot_id == new.boot_id => self.booted,
            (Some(_), Some(_)) => revision,
        };

        let spec = Arc::new(spec);
        Worker {
            spec,
            gpus,
            quarantined_gpus,
            foreign_use,
            version: revision,
            booted,
            ..self.clone()
        }
    }

    /// Replaces the pools with those of the current spec. Holders, quarantines and the order of
    /// freed ports stay.
    pub(crate) fn rebuild_pools(&mut self, revision: Revision) {
        let inherit = |range: &RangeSpec| {
            let mut pool = new_pool(range, &self.spec);
            for old in &self.pools {
                pool.inherit(old);
            }
            pool
        };
        let mut pools: SmallVec<Pool, 1> = self.spec.ranges.iter().map(inherit).collect();
        self.past = self.restore_past(&mut pools, revision);
        self.pools = pools;
    }

    /// Gives ports that are in a range again their last state back. Returns the states that remain
    /// to be stored in `past`, including those of ports that have just left their range or become
    /// reserved.
    fn restore_past(&self, pools: &mut [Pool], revision: Revision) -> OrdMap<u16, PastPortState> {
        let mut past = OrdMap::new();
        for (number, before) in &self.past {
            match pools.iter_mut().find(|pool| pool.is_unused(*number)) {
                Some(pool) => pool.restore_past(*number, before.clone(), revision),
                None => {
                    past.insert(*number, before.clone());
                }
            }
        }
        for (number, before) in self.pools.iter().flat_map(Pool::past) {
            let pool = pools.iter().find(|pool| pool.contains(number));
            if pool.is_none_or(|pool| pool.taken(number) == Some(PortUnavailable::Reserved)) {
                past.insert(number, before);
            }
        }
        past
    }

    /// Describes a held port, GPU or allocation that would be lost with another spec; `None` if
    /// there is none.
    pub(crate) fn describe_loss(&self, spec: &WorkerSpec) -> Option<String> {
        let reserved: BTreeSet<u16> = spec.reserved.iter().map(|port| port.get()).collect();
        let changed_pools = if self.spec.has_same_ports(spec) { &[][..] } else { &self.pools };
        for pool in changed_pools {
            let range = spec.ranges.iter().find(|r| r.name == pool.name);
            for (number, holder) in pool.holders() {
                let kept = range.is_some_and(|r| (r.first.get()..=r.last.get()).contains(&number));
                let reserved = reserved.contains(&number);
                if !kept || reserved {
                    let how = if reserved { "would be reserved" } else { "would leave its range" };
                    return Some(format!(
                        "port {number} of range {} is held by {holder} and {how}",
                        pool.name
                    ));
                }
            }
        }

        if let (Some(old), Some(new), Some((holder, ()))) =
            (&self.spec.identity, &spec.identity, self.allocations.get_min())
            && !old.is_same_machine(new)
        {
            return Some(format!(
                "it is on machine {}, and {holder} is held there",
                old.machine_id
            ));
        }

        if let Some(excess) = self.held.describe_excess(spec) {
            return Some(format!("it would have {excess}"));
        }

        for (gpu, old) in self.gpus.iter().zip(&self.spec.gpus) {
            let Some((holder, _)) = gpu.holders().next() else { continue };
            let new = spec.gpus.iter().find(|g| g.index == gpu.index);
            let exclusive = gpu.holders().any(|(_, share)| share == GpuShare::Exclusive);
            let trouble = match new {
                None => Some("would be removed".to_string()),
                Some(new) if new.uuid != old.uuid => Some(format!("would become {:?}", new.uuid)),
                Some(new) if exclusive && new.memory_bytes != old.memory_bytes => {
                    Some("is held exclusively and would change its size".to_string())
                }
                Some(new) if !exclusive && spec.capacity_bytes(new) < gpu.held_bytes => {
                    Some(format!(
                        "would have {} bytes of which {} are held",
                        spec.capacity_bytes(new),
                        gpu.held_bytes
                    ))
                }
                Some(_) => None,
            };
            if let Some(trouble) = trouble {
                return Some(format!("GPU {} is held by {holder} and {trouble}", gpu.index));
            }
        }
        None
    }

    /// An estimate of the memory for the spec and for the state of the ports.
    pub fn data_bytes(&self) -> usize {
        let gpu = |gpu: &GpuSpec| size_of_val(gpu) + gpu.uuid.len() + gpu.model.len();
        let gpus = self.spec.gpus.iter().map(gpu).sum::<usize>() + size_of_val(&*self.gpus);
        let pools = self.pools.iter().map(Pool::data_bytes).sum::<usize>();
        let past = self.past.len() * size_of::<(u16, PastPortState)>();
        let links = self.spec.gpu_links.len() * size_of::<(u32, u32, Link)>();
        label_bytes(&self.spec.labels) + gpus + links + pools + past
    }

    /// The part of [`Worker::data_bytes`] that a later version does not share. It differs between
    /// replicas, so no rule may use it.
    pub fn unshared_bytes(&self, later: &Worker) -> usize {
        if !Arc::ptr_eq(&self.spec, &later.spec) {
            return self.data_bytes();
        }
        self.pools.iter().zip(&later.pools).map(|(old, new)| old.unshared_bytes(new)).sum()
    }

    /// The number of ports whose state is stored, because they are or were in use.
    pub fn used_ports(&self) -> u64 {
        let in_pools = self.pools.iter().map(|pool| u64::from(pool.used_count())).sum::<u64>();
        in_pools + self.past.len() as u64
    }

    /// Whether an agent has registered for this worker, even if it is not currently reporting. If
    /// so, an allocation without a live holder is only freed on evidence from the agent.
    pub fn has_agent(&self) -> bool {
        self.spec.identity.is_some()
    }

    pub fn pool(&self, name: &RangeName) -> Option<&Pool> {
        self.pools.iter().find(|p| p.name == *name)
    }

    pub(crate) fn pool_of_mut(&mut self, number: u16) -> Option<&mut Pool> {
        self.pools.iter_mut().find(|p| p.contains(number))
    }

    pub fn pool_of(&self, number: u16) -> Option<&Pool> {
        self.pools.iter().find(|p| p.contains(number))
    }

    pub fn free_ports(&self) -> u64 {
        self.pools.iter().map(|p| u64::from(p.free_count())).sum()
    }

    /// The quarantine of a GPU, if it has one.
    pub fn gpu_quarantine(&self, index: u32) -> Option<&Quarantine> {
        self.quarantined_gpus.get(&index).map(Arc::as_ref)
    }

    /// All GPU quarantines, in the order of the GPU indexes.
    pub fn gpu_quarantines(&self) -> impl ExactSizeIterator<Item = (u32, &Quarantine)> {
        self.quarantined_gpus.iter().map(|(index, quarantine)| (*index, quarantine.as_ref()))
    }

    /// Whether a GPU of this worker may be granted to new allocations, which a quarantine prevents.
    pub fn is_schedulable(&self, gpu: &Gpu) -> bool {
        !self.quarantined_gpus.contains_key(&gpu.index)
    }

    pub fn has_foreign_use(&self, gpu: &Gpu) -> bool {
        self.foreign_use.contains(&gpu.index)
    }

    /// Whether any part of a GPU of this worker can be granted.
    pub(crate) fn has_room_on(&self, gpu: &Gpu) -> bool {
        (gpu.is_idle() || gpu.free_bytes() > 0) && self.is_schedulable(gpu)
    }

    fn schedulable_gpus(&self) -> impl Iterator<Item = &Gpu> {
        self.gpus.iter().filter(|gpu| self.is_schedulable(gpu))
    }

    /// The free memory of the GPU that has the most. No request for a share of one GPU can get
    /// more.
    pub fn most_free_gpu_bytes(&self) -> u64 {
        self.schedulable_gpus().map(Gpu::free_bytes).max().unwrap_or(0)
    }

    /// The number of GPUs without a holder.
    pub fn idle_gpus(&self) -> u64 {
        self.schedulable_gpus().filter(|gpu| gpu.is_idle()).count() as u64
    }
}

pub(crate) fn new_pool(range: &RangeSpec, spec: &WorkerSpec) -> Pool {
    Pool::new(range.name.clone(), range.first, range.last, spec.reserved.iter().copied())
}

impl Placement {
    pub fn accepts(&self, worker: &Worker) -> bool {
        match self {
            Placement::Worker(name) => *name == worker.name,
            Placement::Select { selector, .. } => {
                selector.matches_worker(&worker.name, &worker.spec.labels)
            }
        }
    }
}

impl Claim {
    pub(crate) fn excludes_worker(&self, worker: &Worker) -> bool {
        self.exclusions.get(&worker.name).is_some_and(BTreeSet::is_empty)
    }

    /// Whether the claim excludes this GPU, alone or with its worker.
    pub(crate) fn excludes_gpu(&self, worker: &Worker, index: u32) -> bool {
        let excluded = self.exclusions.get(&worker.name);
        excluded.is_some_and(|gpus| gpus.is_empty() || gpus.contains(&index))
    }
}

/// Whether both versions of a worker exist, and share their spec.
pub(super) fn same_spec(old: Option<&Worker>, new: Option<&Worker>) -> bool {
    old.zip(new).is_some_and(|(old, new)| Arc::ptr_eq(&old.spec, &new.spec))
}
