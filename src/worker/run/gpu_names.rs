//! Decides whether a program can get its GPUs by index.
//!
//! A UUID always names the same GPU, but launchers such as DeepSpeed read only integers. An index
//! is a position in the list of GPUs that a process can use. It names another GPU if that list
//! differs from the worker's record:
//!
//! - CUDA skips a GPU that has failed or needs a reset, or that the cgroup of the process excludes.
//! - MIG slices have no index in CUDA, and each vendor counts its GPUs from 0.
//! - CUDA sorts GPUs of different models by their speed, unless `CUDA_DEVICE_ORDER` reaches the
//!   program.
//! - A container can have any subset of the GPUs.
//!
//! For example, the record has GPUs 0, 1 and 2, and GPU 0 has fallen off the bus. The holder of GPU
//! 1 would then compute on GPU 2. So `run` reads the driver before the start, and uses UUIDs if
//! anything differs or is unknown. A sick GPU 2 would not matter to that holder, because it shifts
//! only the indexes above it.

use itertools::Itertools as _;
use portwarden_client::Client;
use portwarden_enforce::VisibleGpus;
use portwarden_probes::Driver;
use portwarden_probes::gpus::{Gpus as _, Look};
use portwarden_proto::v1;
use portwarden_util::spawn_blocking;
use tracing::{info, warn};

/// The places in which a program gets indexes instead of UUIDs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Indexes {
    Nowhere,
    /// Only in `{gpus}`. The indexes are right in the order of the PCI bus, and outside of a
    /// container.
    InPlaceholder,
    /// Also in `CUDA_VISIBLE_DEVICES`.
    Everywhere,
    /// The program can open only its own GPUs, so `CUDA_VISIBLE_DEVICES` counts them from 0.
    /// `{gpus}` has UUIDs, because it may be meant for a daemon that sees all GPUs.
    FromZero,
}

/// Compares the driver with the record of the allocation's worker, unless its GPUs are enforced.
pub async fn choose(
    client: &Client,
    held: &v1::Allocation,
    is_contained: bool,
    enforced: Option<VisibleGpus>,
) -> Indexes {
    let has_slice = held.gpus.iter().any(|gpu| gpu.uuid.starts_with("MIG-"));
    match enforced {
        Some(VisibleGpus::Own) if !is_contained && !has_slice => return Indexes::FromZero,
        Some(VisibleGpus::Own | VisibleGpus::OwnAndOpen) => return Indexes::Nowhere,
        Some(VisibleGpus::All) | None => {}
    }
    if held.gpus.iter().all(|gpu| gpu.uuid.is_empty()) {
        return Indexes::Everywhere; // there are no UUIDs to use
    }

    let look = spawn_blocking(|| Driver::of_all_gpus().look().map_err(|error| error.to_string()));
    let (look, record) = tokio::join!(look, client.worker_get(&held.worker, None));
    let why = match (look.unwrap_or_else(|error| Err(error.to_string())), record) {
        // Without a driver, the program cannot use a GPU itself.
        (Ok(None), _) => return Indexes::InPlaceholder,
        (Ok(Some(look)), Ok(record)) => {
            let spec = record.worker.and_then(|worker| worker.spec).unwrap_or_default();
            let highest = held.gpus.iter().map(|gpu| gpu.index).max().unwrap_or(0);
            if let Some(sick) = first_sick(&look).filter(|sick| *sick <= highest) {
                warn!(
                    "the program gets its GPUs by UUID, because GPU {sick} has a fault that can \
                     shift their indexes"
                );
                return Indexes::Nowhere;
            }

            let indexes = compare(&spec.gpus, &look, highest, is_contained);
            info!(?indexes, "compared the GPUs of the driver with those of the worker");
            return indexes;
        }
        (Err(why), _) => why,
        (_, Err(error)) => error.to_string(),
    };

    warn!("the program gets its GPUs by UUID, because their indexes cannot be checked: {why}");
    Indexes::Nowhere
}

/// The lowest index of a GPU that CUDA may skip.
fn first_sick(look: &Look) -> Option<u32> {
    let faulty = look.gpus.iter().filter(|gpu| gpu.fault.is_some()).map(|gpu| gpu.index);
    faulty.chain(look.failed.keys().copied()).min()
}

/// `highest` is the highest index of the program's GPUs.
fn compare(record: &[v1::GpuSpec], look: &Look, highest: u32, is_contained: bool) -> Indexes {
    let at = |index| look.gpus.iter().find(|seen| seen.index == index);
    let is_shown = |gpu: &v1::GpuSpec| at(gpu.index).is_some_and(|seen| seen.uuid == gpu.uuid);
    let is_same_list = look.pending.is_empty()
        && (0..=highest).all(|index| at(index).is_some())
        && record.iter().filter(|gpu| gpu.index <= highest).all(is_shown)
        && look.gpus.iter().all(|gpu| gpu.slice_of.is_none())
        && look.gpus.iter().map(|gpu| gpu.vendor).all_equal();
    // Only the record has the model of a failed GPU.
    let failed = record.iter().filter(|gpu| look.failed.contains_key(&gpu.index));
    let mut models = look.gpus.iter().map(|gpu| &gpu.model).chain(failed.map(|gpu| &gpu.model));
    if !is_same_list {
        Indexes::Nowhere
    } else if is_contained || !models.all_equal() {
        Indexes::InPlaceholder
    } else {
        Indexes::Everywhere
    }
}

#[cfg(test)]
mod tests {
    use portwarden_probes::gpus::{AMD, GpuSeen};

    use super::*;

    #[test]
    fn indexes_are_used_only_where_they_cannot_name_another_gpu() {
        let gpu = |index, uuid: &str| GpuSeen { index, uuid: uuid.into(), ..GpuSeen::default() };
        let spec = |(index, uuid): (u32, &str)| v1::GpuSpec {
            index,
            uuid: uuid.into(),
            ..Default::default()
        };
        let record = [(0, "A"), (1, "B")].map(spec);
        let shown = |gpus: &[GpuSeen]| Look { gpus: gpus.into(), ..Look::default() };
        let with_third = |third| shown(&[gpu(0, "A"), gpu(1, "B"), third]);
        let both = shown(&[gpu(0, "A"), gpu(1, "B")]);
        assert_eq!(compare(&record, &both, 1, true), Indexes::InPlaceholder, "a container");
        for (look, expected) in [
            (both.clone(), Indexes::Everywhere),
            (with_third(gpu(2, "not offered")), Indexes::Everywhere),
            (with_third(GpuSeen { model: "T400".into(), ..gpu(2, "C") }), Indexes::InPlaceholder),
            (with_third(GpuSeen { vendor: AMD, ..gpu(2, "C") }), Indexes::Nowhere),
            (
                with_third(GpuSeen { slice_of: Some("C".into()), ..gpu(48, "MIG") }),
                Indexes::Nowhere,
            ),
            (shown(&[gpu(1, "B")]), Indexes::Nowhere),
            (Look { failed: [(2, "lost".into())].into(), ..both.clone() }, Indexes::Everywhere),
            (Look { pending: [2].into(), ..both }, Indexes::Nowhere),
            (shown(&[gpu(0, "A")]), Indexes::Nowhere),
            (shown(&[gpu(0, "B"), gpu(1, "A")]), Indexes::Nowhere),
        ] {
            assert_eq!(compare(&record, &look, 1, false), expected, "{look:?}");
        }
    }
}
