//! Adds the flags of `worker apply NAME` to the settings that the worker already has.
//!
//! The API replaces each list as a whole, so the command sends the old entries too. A flag changes
//! only the entry that it names. For a worker with `zone=a` and `rack=1`:
//!
//! | flags | labels afterwards |
//! |---|---|
//! | `--label rack=2` | `zone=a`, `rack=2` |
//! | `--no-labels --label rack=2` | `rack=2` |

use std::collections::BTreeSet;

use itertools::Itertools as _;
use portwarden_proto::v1;

use super::flags::{Cleared, SpecFlags};
use crate::error::{CONFLICT, with_hint};
use crate::output;

/// Returns a spec with the values of the flags, whose lists also have the other entries of `old`.
pub fn onto(
    old: v1::WorkerSpec,
    flags: SpecFlags,
    cleared: &Cleared,
) -> anyhow::Result<v1::WorkerSpec> {
    let named_gpus: BTreeSet<u32> = flags.gpu.iter().filter_map(|gpu| gpu.index).collect();
    let mut new = flags.spec()?;

    if !cleared.no_labels {
        new.labels = old.labels.into_iter().chain(new.labels).collect();
    }
    if !cleared.no_reserve {
        new.reserved = old.reserved.into_iter().chain(new.reserved).sorted().dedup().collect();
    }
    if !cleared.no_ranges {
        new.ranges = upsert(old.ranges, new.ranges, |range| range.name.clone());
    }
    if !cleared.no_gpus {
        for gpu in &mut new.gpus {
            let Some(was) = old.gpus.iter().find(|was| was.index == gpu.index) else { continue };
            complete(gpu, was);
            if gpu != was && !named_gpus.contains(&gpu.index) {
                return Err(unnamed_gpu(was));
            }
        }
        new.gpus = upsert(old.gpus, new.gpus, |gpu| gpu.index);
        let pair = |link: &v1::GpuLink| (link.a.min(link.b), link.a.max(link.b));
        new.gpu_links = upsert(old.gpu_links, new.gpu_links, pair);
    }
    Ok(new)
}

/// Replaces the old entries that have the key of a new one, and appends the other new ones. The
/// order stays, because the first range is the default.
fn upsert<T, K: PartialEq>(old: Vec<T>, mut new: Vec<T>, key: impl Fn(&T) -> K) -> Vec<T> {
    let mut all = Vec::new();
    for entry in old {
        let at = new.iter().position(|given| key(given) == key(&entry));
        all.push(at.map_or(entry, |at| new.remove(at)));
    }
    all.extend(new);
    all
}

/// Takes the facts that `--gpu` has left out from the earlier description.
fn complete(gpu: &mut v1::GpuSpec, was: &v1::GpuSpec) {
    let given = |new: &str, old: &str| if new.is_empty() { old } else { new }.to_string();
    *gpu = v1::GpuSpec {
        memory_bytes: gpu.memory_bytes,
        model: given(&gpu.model, &was.model),
        uuid: given(&gpu.uuid, &was.uuid),
        vendor: given(&gpu.vendor, &was.vendor),
        ..was.clone()
    };
}

/// A `--gpu` without an index could mean a further GPU, or a correction of an existing one.
fn unnamed_gpu(was: &v1::GpuSpec) -> anyhow::Error {
    let (index, memory) = (was.index, output::bytes(was.memory_bytes));
    let text = format!("--gpu: the worker already has another GPU {index}, with {memory}");
    let hint = format!(
        "nothing was changed; add index={index} to change that GPU, an unused index to add one, or \
         --no-gpus to replace all"
    );
    with_hint(CONFLICT, text, &hint)
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Flags {
        #[command(flatten)]
        spec: SpecFlags,
        #[command(flatten)]
        cleared: Cleared,
    }

    fn applied(old: v1::WorkerSpec, line: &str) -> anyhow::Result<v1::WorkerSpec> {
        let Flags { spec, cleared } =
            Flags::parse_from(["apply"].into_iter().chain(line.split(' ')));
        onto(old, spec, &cleared)
    }

    fn spec(line: &str) -> v1::WorkerSpec {
        applied(v1::WorkerSpec::default(), line).unwrap()
    }

    #[test]
    fn flag_changes_only_the_entry_that_it_names() {
        for (first, second, both) in [
            ("--label a=1 --label b=1", "--label b=2", "--label a=1 --label b=2"),
            ("--reserve 5-6", "--reserve 2 --reserve 6", "--reserve 2 --reserve 5-6"),
            ("--range a=1-2 --range b=5-6", "--range a=1-3", "--range a=1-3 --range b=5-6"),
            ("--range b=5-6", "--range a=1-3", "--range b=5-6 --range a=1-3"),
            ("--gpu memory=1GiB,uuid=U", "--gpu memory=2GiB,index=0", "--gpu memory=2GiB,uuid=U"),
            (
                "--gpu memory=1GiB",
                "--gpu memory=2GiB,index=1",
                "--gpu memory=1GiB --gpu memory=2GiB",
            ),
            ("--gpu memory=1GiB", "--gpu memory=1GiB", "--gpu memory=1GiB"),
            ("--gpu-link NV2=0,1", "--gpu-link PIX=2,3", "--gpu-link NV2=0,1 --gpu-link PIX=2,3"),
            ("--gpu-link NV2=0,1", "--gpu-link PIX=0,1", "--gpu-link PIX=0,1"),
            ("--label a=1", "--no-labels --label b=2", "--label b=2"),
            ("--reserve 5", "--no-reserve --reserve 2", "--reserve 2"),
            ("--range b=5-6", "--no-ranges --range a=1-3", "--range a=1-3"),
            ("--gpu memory=1GiB", "--no-gpus --gpu memory=2GiB", "--gpu memory=2GiB"),
        ] {
            assert_eq!(applied(spec(first), second).unwrap(), spec(both), "{first}; {second}");
        }
    }

    #[test]
    fn gpu_without_an_index_replaces_none() {
        let error = applied(spec("--gpu memory=1GiB"), "--gpu memory=2GiB").unwrap_err();
        assert_eq!(error.to_string(), "--gpu: the worker already has another GPU 0, with 1 GiB");
    }
}
