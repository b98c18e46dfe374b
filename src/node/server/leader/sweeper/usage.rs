//! The measured usage of GPUs, for `Workers.ListUsage`.
//!
//! The leader keeps the GPUs of each worker's last sample in memory, and compares them with the
//! table when a client reads them. The marks `idle` and `overused` are decided here, so that all
//! clients show the same ones. They are for display only. [`super::idle`] has the rules for idle
//! GPUs for which requests wait.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use portwarden_proto::v1;
use portwarden_table::{
    Allocation, GPU_OVERHEAD_BYTES, Gpu, GpuShare, HeldGpu, InstanceName, Millis, Revision, State,
    Worker, WorkerName, WorkerPhase,
};
use tokio::time::Instant;

use super::evidence::excess_memory;
use super::report::GpuUse;

/// A held GPU is marked as idle after this time without work. It exceeds the time to download and
/// load most models.
pub(super) const IDLE_MARK_DELAY: Duration = Duration::from_secs(30 * 60);

/// The parts of the last sample that counted which are shown to clients.
pub(super) struct Measurement {
    pub received: Instant,
    /// The revision of the sample.
    pub revision: Revision,
    pub gpus: BTreeMap<u32, GpuUse>,
    pub memory: Vec<v1::MemoryInUse>,
    pub orphan_pids: BTreeMap<String, u32>,
    /// The managed ports on which a socket listens.
    pub listening: BTreeSet<u16>,
    /// For how long this leader had received samples of this agent process without a gap.
    pub observed_for: Duration,
}

pub(super) type Measurements = BTreeMap<WorkerName, Arc<Measurement>>;

impl Measurement {
    /// The ports of an allocation on which no socket listens. Empty if the sample is older than the
    /// grant.
    pub fn closed_ports_of(&self, held: &Allocation) -> Vec<u16> {
        if held.grant.token.0 > self.revision.0 {
            return Vec::new();
        }
        held.ports.iter().map(|port| port.number).filter(|n| !self.listening.contains(n)).collect()
    }

    /// For how long all GPUs of an allocation were observed to be idle. `None` if one is busy, or
    /// its usage is unknown.
    pub fn idle_for(&self, held: &Allocation) -> Option<Duration> {
        let of_gpu = |gpu: &HeldGpu| {
            let seen = self.gpus.get(&gpu.index)?;
            (seen.utilization_percent == Some(0)).then_some(seen.idle_for)
        };
        // `None` is less than any duration.
        let shortest = held.gpus.iter().map(of_gpu).min()??;
        (held.grant.token.0 <= self.revision.0).then_some(shortest.min(self.observed_for))
    }
}

pub(super) fn of_worker(
    state: &State,
    worker: &Worker,
    last: Option<&Measurement>,
    lost_after: Duration,
) -> v1::WorkerUsage {
    let mut usage = v1::WorkerUsage { worker: worker.name.to_string(), ..Default::default() };
    for (index, name) in state.kept_gpus(&worker.name) {
        usage.reserved_for.entry(index).or_insert_with(|| name.to_string());
    }
    let quarantines = worker.gpu_quarantines();
    usage.quarantines =
        quarantines.map(|(index, quarantine)| (index, quarantine.reason.clone())).collect();
    if let Some(last) = last.filter(|last| last.received.elapsed() <= lost_after) {
        usage.memory.clone_from(&last.memory);
        usage.orphan_pids.clone_from(&last.orphan_pids);
        usage.agent_reports = true;
    }

    let unknown = match last.map(|last| (last, last.received.elapsed())) {
        _ if !worker.has_agent() => "the worker has no agent",
        _ if worker.phase == WorkerPhase::Lost => "the agent has stopped reporting",
        None => "the leader has not received a report yet",
        Some((_, age)) if age > lost_after => "the last report is too old",
        Some((last, _)) if last.gpus.is_empty() => "the agent cannot read the GPUs",
        Some((last, age)) => {
            let gpus = worker.gpus.iter().filter_map(|gpu| of_gpu(state, gpu, last));
            let mut gpus: Vec<_> = gpus.collect();
            gpus.sort_by_key(|gpu| gpu.index);
            return v1::WorkerUsage { age_ms: Some(Millis::from(age).0), gpus, ..usage };
        }
    };
    v1::WorkerUsage { unknown: unknown.into(), ..usage }
}

/// Returns `None` if the sample has no data for the GPU.
fn of_gpu(state: &State, gpu: &Gpu, last: &Measurement) -> Option<v1::GpuUsage> {
    let seen = last.gpus.get(&gpu.index)?;
    let measured = v1::GpuUsage {
        index: gpu.index,
        used_bytes: seen.used_bytes,
        utilization_percent: seen.utilization_percent,
        hides_processes: seen.hides_processes,
        ..Default::default()
    };

    // After a grant or a release, the sample describes other holders than the table does.
    let shares: BTreeMap<_, _> = gpu.holders().collect();
    let is_new = |name: &InstanceName| {
        state.allocation(name).is_none_or(|held| held.grant.token.0 > last.revision.0)
    };
    let has_left = |name: &InstanceName| !shares.contains_key(name);
    if shares.keys().copied().any(is_new) || seen.holders.keys().any(has_left) {
        return Some(measured);
    }

    let holder = |(name, used): (&InstanceName, &u64)| v1::HolderUsage {
        name: name.to_string(),
        used_bytes: *used,
        overused: match shares[name] {
            GpuShare::MemoryBytes(granted) => *used > granted + GPU_OVERHEAD_BYTES,
            GpuShare::Exclusive => false,
        },
    };
    let holders: Vec<_> = seen.holders.iter().map(holder).collect();

    let is_unused = !shares.is_empty() && seen.utilization_percent == Some(0);
    let idle_for = if is_unused { seen.idle_for } else { Duration::ZERO };
    Some(v1::GpuUsage {
        idle_ms: Millis::from(idle_for).0,
        idle: idle_for >= IDLE_MARK_DELAY,
        overused: excess_memory(gpu, seen).is_some() || holders.iter().any(|held| held.overused),
        holders,
        foreign: seen.foreign.clone(),
        ..measured
    })
}
