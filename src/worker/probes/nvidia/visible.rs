//! Lets `CUDA_VISIBLE_DEVICES` restrict the GPUs that an agent offers.

use std::collections::BTreeSet;

use tracing::warn;

use crate::gpus::{GpuSeen, gpu_of_slice};

/// The GPUs that `CUDA_VISIBLE_DEVICES` lists.
pub struct Visible {
    /// Indexes, and UUIDs or their beginnings. An index is replaced by the UUID of its GPU, because
    /// the driver renumbers the GPUs if one is gone.
    names: Vec<String>,
    /// The hidden GPUs that the log has named.
    logged: BTreeSet<String>,
}

impl Visible {
    /// As in CUDA, the list ends before the first invalid entry, such as `-1`.
    pub fn parse(list: &str) -> Visible {
        let is_valid = |name: &&str| {
            name.parse::<u32>().is_ok() || name.starts_with("GPU-") || name.starts_with("MIG-")
        };
        let names = list.split(',').map(str::trim).take_while(is_valid).map(String::from);
        Visible { names: names.collect(), logged: BTreeSet::new() }
    }

    /// The UUIDs of the GPUs that are not listed. A GPU in MIG mode stands for all of its slices.
    pub fn hidden(&mut self, gpus: &[&GpuSeen]) -> BTreeSet<String> {
        for gpu in gpus {
            let (index, uuid) = match &gpu.slice_of {
                Some(whole) => (gpu_of_slice(gpu.index), whole),
                None => (Some(gpu.index), &gpu.uuid),
            };
            let with_index = self.names.iter_mut().filter(|name| name.parse().ok() == index);
            for name in with_index {
                name.clone_from(uuid);
            }
        }

        let is_listed = |uuid: &String| self.names.iter().any(|name| uuid.starts_with(name));
        let hidden =
            gpus.iter().filter(|gpu| !gpu.slice_of.iter().chain([&gpu.uuid]).any(is_listed));
        let hidden: BTreeSet<_> = hidden.map(|gpu| gpu.uuid.clone()).collect();

        if !hidden.is_subset(&self.logged) {
            let offered = gpus.len() - hidden.len();
            let all = gpus.len();
            warn!(
                ?hidden,
                "offering only {offered} of {all} GPUs, because CUDA_VISIBLE_DEVICES is set"
            );
            self.logged.extend(hidden.iter().cloned());
        }
        hidden
    }
}
