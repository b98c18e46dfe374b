//! Compares the GPUs in a worker's record with those that the driver shows, GPU by GPU.
//!
//! GPUs are identified by their UUIDs. A GPU keeps its index in the record for as long as it exists, even if the
//! driver renumbers the GPUs because another one is gone. Unless its flags list the GPUs, an agent updates the record
//! to match the driver ([`follow`]):
//!
//! | the driver shows | effect on the record |
//! |---|---|
//! | a GPU that the record does not have | it is added, at the driver's index if that is free |
//! | another GPU at the index of an old one | it replaces the old one once no allocation holds that |
//! | a GPU no longer, or the GPU does not respond | none; the leader quarantines the GPU |
//! | a GPU that `CUDA_VISIBLE_DEVICES` excludes | it is removed; the leader quarantines it while it is held |
//! | other slices of a partitioned GPU | new slices are added; missing ones are removed unless they are held |
//!
//! A GPU without a UUID was described by an operator. An agent does not change a record with such a GPU, unless it
//! was started with `--gpus-of-driver`. With that flag, the record has exactly the GPUs that the driver shows, and
//! those that an allocation holds.

use std::collections::{BTreeMap, BTreeSet};

use portwarden_host::gpus::{GpuSeen, Look, gpu_of_slice};
use portwarden_proto::v1;
use portwarden_table::GpuLinks;
use portwarden_table::limits::{GPU_INDEX_MAX, GPUS_PER_WORKER_MAX, REASON_MAX_BYTES};

/// Maximum number of holders of one GPU whose memory a report lists. A node refuses more.
const GPU_HOLDERS_MAX: usize = 64;

/// Lists the GPUs of the record that respond, and those that cannot be used, for a report. A GPU whose state is
/// unknown is in neither list. `holder(index, pid)` returns the name of the allocation on the GPU to which the process
/// belongs.
pub fn report<'a>(
    record: &[v1::GpuSpec],
    look: &Look,
    holder: impl Fn(u32, u32) -> Option<&'a str>,
) -> (Vec<v1::GpuInUse>, Vec<v1::GpuFault>) {
    let (mut in_use, mut faults) = (Vec::new(), Vec::new());
    for v1::GpuSpec { index, uuid, .. } in record {
        if let Some(seen) = look.find(*index, uuid) {
            in_use.push(gpu_in_use(*index, seen, |pid| holder(*index, pid)));
            if look.hidden.contains(&seen.uuid) {
                let reason = "it is not in CUDA_VISIBLE_DEVICES of the agent".into();
                faults.push(v1::GpuFault { index: *index, reason });
            }
        } else if let Some(mut reason) = fault(look, *index, uuid) {
            // A node refuses a report with a longer reason.
            reason.truncate(reason.floor_char_boundary(REASON_MAX_BYTES));
            faults.push(v1::GpuFault { index: *index, reason });
        }
    }
    (in_use, faults)
}

fn gpu_in_use<'a>(
    index: u32,
    seen: &GpuSeen,
    holder: impl Fn(u32) -> Option<&'a str>,
) -> v1::GpuInUse {
    let mut holders = BTreeMap::<_, u64>::new();
    let mut strangers = Vec::new();
    for (pid, bytes) in &seen.processes {
        match holder(*pid) {
            // The driver does not report the memory of this process.
            Some(_) if *bytes == 0 => {}
            Some(name) => *holders.entry(name).or_default() += bytes,
            None => strangers.push((*bytes, *pid)),
        }
    }
    let holders = holders.into_iter().take(GPU_HOLDERS_MAX).map(|(name, used_bytes)| {
        v1::HolderUsage { name: name.into(), used_bytes, overused: false }
    });
    v1::GpuInUse {
        index,
        processes: u32::try_from(seen.processes.len()).unwrap_or(u32::MAX),
        used_bytes: seen.used_bytes,
        pid: strangers.into_iter().max().map_or(0, |(_, pid)| pid),
        utilization_percent: seen.utilization_percent,
        holders: holders.collect(),
        ..Default::default()
    }
}

/// Returns the reason for which an unresponsive GPU is unusable, if that is certain.
fn fault(look: &Look, index: u32, uuid: &str) -> Option<String> {
    let whole = gpu_of_slice(index).filter(|_| uuid.starts_with("MIG-"));
    if let Some(why) = look.failed.get(&whole.unwrap_or(index)) {
        return Some(format!("the driver reports: {why}"));
    }
    // A missing GPU proves no fault if it may be among the pending ones, or if an operator has described it without a
    // UUID.
    if uuid.is_empty() || !look.pending.is_empty() {
        return None;
    }
    if look.gpus.iter().any(|seen| seen.slice_of.as_deref() == Some(uuid)) {
        return Some("it is divided into MIG slices".into());
    }
    Some(match look.gpus.iter().find(|seen| seen.index == index) {
        Some(other) => format!("the driver shows {} in its place", other.uuid),
        None => "the driver does not show it".into(),
    })
}

/// Returns the GPUs that the record should have, or `None` if it needs no change. GPUs whose index is in `held` are
/// allocated and stay as they are. With `exact`, GPUs that the driver does not show are removed.
pub fn follow(
    record: &[v1::GpuSpec],
    held: &BTreeSet<u32>,
    look: &Look,
    exact: bool,
) -> Option<Vec<v1::GpuSpec>> {
    if !exact && record.iter().any(|gpu| gpu.uuid.is_empty()) {
        return None;
    }
    let has_all_answered = look.failed.is_empty() && look.pending.is_empty();
    let seen = |gpu: &v1::GpuSpec| look.gpus.iter().find(|seen| seen.uuid == gpu.uuid);
    let mut gpus: BTreeMap<u32, v1::GpuSpec> = BTreeMap::new();
    for gpu in record {
        let is_slice = gpu.uuid.starts_with("MIG-");
        let is_divided = look.gpus.iter().any(|seen| seen.slice_of.as_ref() == Some(&gpu.uuid));
        let kept = match seen(gpu) {
            _ if held.contains(&gpu.index) => gpu.clone(),
            _ if look.hidden.contains(&gpu.uuid) => continue,
            Some(seen) if exact || gpu.memory_bytes == 0 => spec(gpu.index, seen),
            None if is_divided || (has_all_answered && (exact || is_slice)) => continue,
            _ => gpu.clone(),
        };
        gpus.insert(gpu.index, kept);
    }
    let is_new = |seen: &&GpuSeen| record.iter().all(|gpu| gpu.uuid != seen.uuid);
    let mut displaced = Vec::new();
    for new in look.gpus.iter().filter(is_new).filter(|new| !look.hidden.contains(&new.uuid)) {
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

/// The links that the driver shows between the GPUs of the record, in the form in which a node returns them. `None` if
/// they have not been read.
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
        let (in_use, faults) = report(&record(&two), &look, |_, _| None);
        assert_eq!((in_use.len(), Vec::from_iter(faults.iter().map(|f| f.index))), (2, vec![0]));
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
    fn report_lists_a_limited_number_of_holders() {
        let names: Vec<_> = (0..=GPU_HOLDERS_MAX).map(|number| number.to_string()).collect();
        let processes = (0..).zip(&names).map(|(pid, _)| (pid, 1)).collect();
        let seen = GpuSeen { processes, ..GpuSeen::default() };
        let gpu = gpu_in_use(0, &seen, |pid| Some(names[pid as usize].as_str()));
        assert_eq!(gpu.holders.len(), GPU_HOLDERS_MAX);
    }

    #[test]
    fn report_lists_usable_and_failed_gpus() {
        let mut look = look(&[(0, "B"), (1, "A")]);
        look.gpus[0].processes = [(70, 5), (71, 9), (72, 7), (73, 2), (74, 0)].into();
        look.gpus[0].used_bytes = 21;
        let record = record(&[(0, "A"), (1, "B"), (2, ""), (3, "D")]);
        let holder = |index, pid| match (index, pid) {
            (1, 71 | 73) => Some("a"),
            (1, 74) => Some("without-memory"),
            _ => None,
        };
        let reported = |look: &Look| report(&record, look, holder);
        let holders = vec![v1::HolderUsage { name: "a".into(), used_bytes: 11, overused: false }];
        let idle = v1::GpuInUse::default();
        let busy = v1::GpuInUse {
            index: 1,
            processes: 5,
            used_bytes: 21,
            pid: 72,
            holders,
            ..idle.clone()
        };
        let (in_use, faults) = reported(&look);
        assert_eq!(in_use, [idle, busy]);
        let fault = |index, reason: &str| v1::GpuFault { index, reason: reason.into() };
        assert_eq!(faults, [fault(3, "the driver does not show it")]);
        look.failed.insert(2, "it is lost".into());
        look.pending.insert(5);
        assert_eq!(reported(&look).1, [fault(2, "the driver reports: it is lost")]);
    }
}
