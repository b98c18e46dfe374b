//! Compares the GPUs in a worker's record with those that the driver shows, GPU by GPU.
//!
//! GPUs are identified by their UUIDs. A GPU keeps its index in the record for as long as it
//! exists, even if the driver renumbers the GPUs because another one is gone. Unless its flags list
//! the GPUs, an agent updates the record to match the driver ([`follow`]):
//!
//! | the driver shows | effect on the record |
//! |---|---|
//! | a GPU that the record does not have | it is added, at the driver's index if that is free |
//! | such a GPU with a fault | none until it works, so that it is never granted; `status` names it |
//! | another GPU at the index of an old one | it replaces the old one once no allocation holds that |
//! | a GPU no longer, or the GPU does not respond | none; the leader quarantines the GPU |
//! | a GPU that `CUDA_VISIBLE_DEVICES` excludes | it is removed; the leader quarantines it while it is held |
//! | other slices of a partitioned GPU | new slices are added; missing ones are removed unless they are held |
//! | a slice whose memory is now divided with a new one | both change once no allocation holds the old one |
//!
//! A GPU without a UUID was described by an operator. An agent does not change a record with such a
//! GPU, unless it was started with `--gpus-of-driver`. With that flag, the record has exactly the
//! GPUs that the driver shows, and those that an allocation holds.

use std::collections::{BTreeMap, BTreeSet};

use portwarden_probes::Seen;
use portwarden_probes::gpus::{GpuSeen, Look};
use portwarden_proto::v1;
use portwarden_table::GpuLinks;
use portwarden_table::limits::{GPU_INDEX_MAX, GPU_MEMORY_MAX_BYTES, GPUS_PER_WORKER_MAX};

/// The record has the memory of residents in steps of this size, so that a desktop causes few log
/// entries.
const RESIDENT_STEP_BYTES: u64 = 256 << 20;

/// Returns the GPUs that the record should have, or `None` if it needs no change. GPUs whose index
/// is in `held` are allocated and stay as they are. With `exact`, GPUs that the driver does not
/// show are removed.
pub fn follow(
    record: &[v1::GpuSpec],
    held: &BTreeSet<u32>,
    look: &Look,
    exact: bool,
) -> Option<Vec<v1::GpuSpec>> {
    if !exact && record.iter().any(|gpu| gpu.uuid.is_empty()) {
        return None;
    }

    // The recorded GPUs are kept, updated or removed first.
    let has_all_answered = look.failed.is_empty() && look.pending.is_empty();
    let seen = |gpu: &v1::GpuSpec| look.gpus.iter().find(|seen| seen.uuid == gpu.uuid);
    let mut gpus: BTreeMap<u32, v1::GpuSpec> = BTreeMap::new();
    for gpu in record {
        let is_slice = gpu.uuid.starts_with("MIG-");
        let is_divided = look.gpus.iter().any(|seen| seen.slice_of.as_ref() == Some(&gpu.uuid));
        let kept = match seen(gpu) {
            _ if held.contains(&gpu.index) => gpu.clone(),
            _ if look.hidden.contains(&gpu.uuid) => continue,
            Some(seen) if exact || is_slice || gpu.memory_bytes == 0 => {
                v1::GpuSpec { resident_bytes: gpu.resident_bytes, ..spec(gpu.index, seen) }
            }
            None if is_divided || (has_all_answered && (exact || is_slice)) => continue,
            _ => gpu.clone(),
        };
        gpus.insert(gpu.index, kept);
    }

    // A new slice must wait while a held slice of its GPU is recorded with too much memory.
    let is_new = |seen: &&GpuSeen| record.iter().all(|gpu| gpu.uuid != seen.uuid);
    let if_too_large =
        |gpu| seen(gpu).filter(|seen| seen.memory_bytes < gpu.memory_bytes)?.slice_of.as_ref();
    let overlapping: BTreeSet<_> =
        record.iter().filter(|gpu| held.contains(&gpu.index)).filter_map(if_too_large).collect();
    let is_usable = |new: &&GpuSeen| {
        new.fault.is_none()
            && !look.hidden.contains(&new.uuid)
            && new.slice_of.as_ref().is_none_or(|whole| !overlapping.contains(whole))
    };

    // A new GPU gets the driver's index if possible, and otherwise the lowest free one.
    let mut displaced = Vec::new();
    for new in look.gpus.iter().filter(is_new).filter(is_usable) {
        match gpus.get(&new.index) {
            _ if new.index > GPU_INDEX_MAX => displaced.push(new),
            // The driver has renumbered the GPUs, and the one with this index still exists.
            Some(old) if seen(old).is_some() => displaced.push(new),
            // The new GPU replaces the old one once that is released.
            Some(old) if held.contains(&old.index) => {}
            _ => {
                gpus.insert(new.index, spec(new.index, new));
            }
        }
    }
    for new in displaced {
        if let Some(free) = (0..=GPU_INDEX_MAX).find(|index| !gpus.contains_key(index)) {
            gpus.insert(free, spec(free, new));
        }
    }

    let changed = gpus.len() != record.len() || gpus.values().any(|gpu| !record.contains(gpu));
    changed.then(|| gpus.into_values().take(GPUS_PER_WORKER_MAX).collect())
}

/// Updates the memory of the residents in a record from a report.
pub fn follow_residents(
    record: &mut [v1::GpuSpec],
    reported: &[v1::GpuInUse],
    held: &BTreeSet<u32>,
) {
    for gpu in record {
        let Some(seen) = reported.iter().find(|seen| seen.index == gpu.index) else { continue };
        // Without a list of processes, the memory of the holders cannot be told from that of
        // residents.
        if !(seen.hides_processes && held.contains(&gpu.index)) {
            gpu.resident_bytes = recorded_resident_bytes(gpu.resident_bytes, seen.resident_bytes);
        }
    }
}

/// Leaves no memory for shares on the GPUs that admit only one program, so that they are granted
/// whole (decision 39). [`follow_residents`] undoes that, and so must be called first.
pub fn follow_compute_modes(record: &mut [v1::GpuSpec], overcommit_percent: u32, seen: &Seen) {
    let Some(look) = &seen.gpus else { return };
    for gpu in record {
        if look.find(gpu.index, &gpu.uuid).is_some_and(|shown| seen.admits_one_program(shown)) {
            let capacity =
                gpu.memory_bytes.saturating_mul(overcommit_percent.max(100).into()) / 100;
            gpu.resident_bytes = capacity.min(GPU_MEMORY_MAX_BYTES);
        }
    }
}

/// The record rises at once, but falls only if it is two steps too high. Less than half a step
/// counts as nothing, because a display server has a few MiB on every GPU.
fn recorded_resident_bytes(recorded: u64, measured: u64) -> u64 {
    if measured < RESIDENT_STEP_BYTES / 2 {
        return 0;
    }
    let is_close = (measured..measured + 2 * RESIDENT_STEP_BYTES).contains(&recorded);
    if is_close { recorded } else { measured.next_multiple_of(RESIDENT_STEP_BYTES) }
}

/// The links that the driver shows between the GPUs of the record, in the form in which a node
/// returns them. `None` if they have not been read.
pub fn links(record: &[v1::GpuSpec], look: &Look) -> Option<Vec<v1::GpuLink>> {
    let uuids =
        record.iter().filter_map(|gpu| Some((&look.find(gpu.index, &gpu.uuid)?.uuid, gpu.index)));
    let indexes: BTreeMap<_, _> = uuids.collect();
    let pairs = look.links.as_ref()?.iter();
    let pairs =
        pairs.filter_map(|((a, b), link)| Some((*indexes.get(a)?, *indexes.get(b)?, *link)));
    let links = GpuLinks::new(pairs).ok()?;
    Some(links.iter().map(|(a, b, link)| v1::GpuLink { a, b, link: link.to_string() }).collect())
}

fn spec(index: u32, seen: &GpuSeen) -> v1::GpuSpec {
    v1::GpuSpec {
        index,
        uuid: seen.uuid.clone(),
        model: seen.model.clone(),
        memory_bytes: seen.memory_bytes,
        vendor: seen.vendor.into(),
        unified_memory: seen.has_unified_memory,
        resident_bytes: 0,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn seen(index: u32, uuid: &str) -> GpuSeen {
        GpuSeen { index, uuid: uuid.into(), memory_bytes: 8, ..GpuSeen::default() }
    }

    fn look(gpus: &[(u32, &str)]) -> Look {
        Look { gpus: gpus.iter().map(|(i, uuid)| seen(*i, uuid)).collect(), ..Look::default() }
    }

    fn record(gpus: &[(u32, &str)]) -> Vec<v1::GpuSpec> {
        gpus.iter().map(|(index, uuid)| spec(*index, &seen(*index, uuid))).collect()
    }

    fn followed(
        from: &[(u32, &str)],
        held: &[u32],
        look: &Look,
        exact: bool,
    ) -> Option<Vec<(u32, String)>> {
        let gpus = follow(&record(from), &held.iter().copied().collect(), look, exact)?;
        Some(gpus.into_iter().map(|gpu| (gpu.index, gpu.uuid)).collect())
    }

    fn named(gpus: &[(u32, &str)]) -> Option<Vec<(u32, String)>> {
        Some(gpus.iter().map(|(index, uuid)| (*index, uuid.to_string())).collect())
    }

    #[test]
    fn record_is_updated_to_match_the_driver() {
        let two = [(0, "A"), (1, "B")];
        let follows =
            |from: &[_], held: &[u32], shown: &[_]| followed(from, held, &look(shown), false);
        assert_eq!(follows(&two, &[], &two), None);
        assert_eq!(follows(&[], &[], &two), named(&two), "the driver came up later");
        assert_eq!(follows(&two, &[], &[(0, "A")]), None, "it is quarantined, and not forgotten");
        assert_eq!(follows(&two, &[0], &[(0, "A"), (1, "C")]), named(&[(0, "A"), (1, "C")]));
        assert_eq!(follows(&two, &[1], &[(0, "A"), (1, "C")]), None, "the old one is held");
        // GPU 0 is gone, and the driver has renumbered the others.
        assert_eq!(follows(&two, &[], &[(0, "B")]), None);
        assert_eq!(
            follows(&two, &[], &[(0, "B"), (1, "C")]),
            named(&[(0, "A"), (1, "B"), (2, "C")])
        );
        // The driver of another vendor was loaded later, and its GPUs come first.
        assert_eq!(
            follows(&two, &[], &[(0, "C"), (1, "A"), (2, "B")]),
            named(&[(0, "A"), (1, "B"), (2, "C")])
        );
    }

    #[test]
    fn gpus_of_an_operator_change_only_with_gpus_of_driver() {
        let driver = look(&[(0, "A")]);
        assert_eq!(followed(&[(0, ""), (1, "")], &[], &driver, false), None);
        assert_eq!(followed(&[(0, ""), (1, "")], &[], &driver, true), named(&[(0, "A")]));
        assert_eq!(followed(&[(0, "A"), (1, "B")], &[], &driver, true), named(&[(0, "A")]));
        assert_eq!(followed(&[(0, "A"), (1, "B")], &[1], &driver, true), None);
        let failed = Look { failed: [(1, "lost".to_string())].into(), ..driver };
        assert_eq!(followed(&[(0, "A"), (1, "B")], &[], &failed, true), None, "it may be that one");
    }

    #[test]
    fn hidden_gpu_is_not_added_and_is_removed_once_it_is_free() {
        let two = [(0, "A"), (1, "B")];
        let look = Look { hidden: ["A".to_string()].into(), ..look(&two) };
        assert_eq!(followed(&[], &[], &look, false), named(&[(1, "B")]));
        assert_eq!(followed(&two, &[], &look, false), named(&[(1, "B")]));
        assert_eq!(followed(&two, &[0], &look, false), None);
    }

    #[test]
    fn mig_slices_replace_their_gpu_and_old_slices() {
        let slice = |index, uuid| GpuSeen { slice_of: Some("A".into()), ..seen(index, uuid) };
        let divided =
            Look { gpus: vec![slice(16, "MIG-1"), slice(17, "MIG-2")], ..Look::default() };
        let both = [(16, "MIG-1"), (17, "MIG-2")];
        assert_eq!(followed(&[(0, "A")], &[], &divided, false), named(&both));
        let whole = look(&[(0, "A")]);
        assert_eq!(followed(&both, &[], &whole, false), named(&[(0, "A")]));
        assert_eq!(followed(&both, &[17], &whole, false), named(&[(0, "A"), (17, "MIG-2")]));
    }

    #[test]
    fn second_compute_instance_waits_for_the_memory_of_the_first() {
        let half = |index, uuid| GpuSeen {
            slice_of: Some("A".into()),
            memory_bytes: 4,
            ..seen(index, uuid)
        };
        let look = Look { gpus: vec![half(16, "MIG-1"), half(17, "MIG-2")], ..Look::default() };
        let record = record(&[(16, "MIG-1")]);
        assert_eq!(follow(&record, &[16].into(), &look, false), None);
        let divided = follow(&record, &[].into(), &look, false).unwrap();
        assert_eq!(Vec::from_iter(divided.iter().map(|gpu| gpu.memory_bytes)), [4, 4]);
    }

    #[test]
    fn gpu_with_a_fault_is_not_added() {
        let mut look = look(&[(0, "A"), (1, "B")]);
        look.gpus[0].fault = Some("it needs a reset".into());
        assert_eq!(followed(&[], &[], &look, false), named(&[(1, "B")]));
    }

    #[test]
    fn overcommitment_leaves_no_share_of_a_gpu_in_exclusive_mode() {
        let two = [(0, "A"), (1, "B")];
        let (mut record, mut look) = (record(&two), look(&two));
        look.gpus[0].is_in_exclusive_mode = true;

        follow_compute_modes(&mut record, 150, &Seen { gpus: Some(look), ..Seen::default() });
        assert_eq!((record[0].resident_bytes, record[1].resident_bytes), (12, 0));
    }

    #[test]
    fn memory_of_a_desktop_changes_the_record_rarely() {
        let mut recorded = 0;
        for (measured_mib, expected_mib) in
            [(22, 0), (1128, 1280), (900, 1280), (1300, 1536), (600, 768), (4, 0)]
        {
            recorded = recorded_resident_bytes(recorded, measured_mib << 20);
            assert_eq!(recorded >> 20, expected_mib, "at {measured_mib} MiB");
        }
    }
}
