//! Finds GPU memory that stays in use while the GPU passes from one holder to the next.
//!
//! The leader quarantines a free GPU that is full. But while jobs wait, a GPU is never free, and
//! the memory passes for that of its current holder. So one job after the other would fail there
//! (field failure skypilot-9463):
//!
//! ```text
//! holder  memory that no holder explains  result
//! job-1   22 GiB                          nothing: it may still be the memory of job-1
//! job-3   22 GiB                          a fault: the memory has outlived job-1
//! none    22 GiB                          nothing: the leader's own rule keeps the quarantine
//! ```
//!
//! One sample proves nothing, because a driver may not attribute all memory to its process. So on a
//! shared GPU, the memory may belong to a neighbour that was there before it, as far as that
//! neighbour's share has room for it.
//!
//! An agent that cannot see all processes reports no such fault. A wrong result stops no program:
//! the holders keep the GPU, and the quarantine ends once the memory is free.

use std::collections::BTreeMap;

use itertools::Itertools as _;
use portwarden_probes::gpus::GpuSeen;
use portwarden_probes::{GpuUsers, Seen};
use portwarden_proto::v1;
use portwarden_table::GPU_OVERHEAD_BYTES;

use super::worker_view::WorkerView;

/// The unexplained memory of each GPU that has some, by index.
#[derive(Default)]
pub struct LeftoverMemory(BTreeMap<u32, Leftover>);

/// The first of the consecutive samples that have shown about the same amount.
#[derive(Clone, Copy)]
struct Leftover {
    bytes: u64,
    /// The revision of the agent's view. A holder with a later token was granted the GPU since.
    revision: u64,
}

impl LeftoverMemory {
    /// Counts a sample, and adds a fault for each GPU whose holder has inherited such memory.
    pub fn count(&mut self, faults: &mut Vec<v1::GpuFault>, view: &WorkerView, seen: &Seen) {
        let (Some(spec), Some(look)) = (view.spec(), &seen.gpus) else { return };

        for &v1::GpuSpec { index, ref uuid, .. } in &spec.gpus {
            let Some(gpu) = look.find(index, uuid) else { continue };
            let holders = view.holders_of(index).collect_vec();
            let users = GpuUsers::new(seen, gpu, &holders);
            let bytes = users.unexplained_bytes(&holders);
            let before = self.0.remove(&index);
            let Some(bytes) = bytes.filter(|bytes| *bytes > GPU_OVERHEAD_BYTES) else { continue };

            let unchanged = before.filter(|old| old.bytes.abs_diff(bytes) <= GPU_OVERHEAD_BYTES);
            let leftover = unchanged.unwrap_or(Leftover { bytes, revision: view.revision });
            self.0.insert(index, leftover);

            let (heirs, neighbours): (Vec<&v1::Allocation>, Vec<_>) =
                holders.iter().partition(|held| held.first_token > leftover.revision);
            let room: u64 =
                neighbours.iter().map(|held| unused_bytes(held, index, gpu, &users)).sum();
            let overhead = GPU_OVERHEAD_BYTES * holders.len() as u64;
            let is_inherited = !heirs.is_empty() && bytes > room + overhead;
            if is_inherited && faults.iter().all(|fault| fault.index != index) {
                let reason = format!(
                    "{} MiB were in use before its holder started; end the process that has \
                     them, or reset the GPU if there is none",
                    leftover.bytes >> 20
                );
                faults.push(v1::GpuFault { index, reason });
            }
        }
    }
}

/// The part of a holder's grant on this GPU that its listed processes do not use.
fn unused_bytes(held: &v1::Allocation, index: u32, gpu: &GpuSeen, users: &GpuUsers<'_>) -> u64 {
    let own = users.owned.iter().filter(|(_, name)| *name == held.name);
    let used: u64 = own.map(|(pid, _)| gpu.processes[pid]).sum();
    let grant = held.gpus.iter().find(|grant| grant.index == index);
    grant.map_or(0, |grant| grant.memory_bytes).saturating_sub(used)
}

#[cfg(test)]
mod tests {
    use portwarden_probes::gpus::Look;
    use portwarden_probes::{GpuProgram, Process};
    use portwarden_proto::v1::liveness::Handle;

    use super::*;

    /// The start of each holder's `run`. Processes start in the order of their pids.
    const RUN_START: u64 = 50;
    const OLDER: u32 = 20;
    const YOUNGER: u32 = 70;

    /// A GPU with this much memory in use, and processes with their pids and their GiB.
    fn using(gib: u64, processes: &[(u32, u64)]) -> Seen {
        let processes = processes.iter().map(|(pid, gib)| (*pid, gib << 30)).collect();
        let gpu = GpuSeen { used_bytes: gib << 30, processes, ..GpuSeen::default() };
        let process = |pid: u32| Process { pid, start_ticks: pid.into(), ..Process::default() };
        Seen {
            gpus: Some(Look { gpus: vec![gpu], ..Look::default() }),
            processes: [OLDER, YOUNGER].map(process).into_iter().collect(),
            gpu_programs: [OLDER, YOUNGER].map(|pid| (pid, GpuProgram::default())).into(),
            ..Seen::default()
        }
    }

    fn whole(token: u64) -> v1::Allocation {
        let process = Some(v1::Process { pid: 50, start_ticks: RUN_START });
        v1::Allocation {
            name: format!("job-{token}"),
            first_token: token,
            gpus: vec![v1::Gpu { exclusive: true, ..Default::default() }],
            runner: Some(v1::Runner { process, ..Default::default() }),
            ..Default::default()
        }
    }

    fn share(token: u64, gib: u64) -> v1::Allocation {
        let gpus = vec![v1::Gpu { memory_bytes: gib << 30, ..Default::default() }];
        v1::Allocation { gpus, ..whole(token) }
    }

    fn held_by(holders: &[v1::Allocation]) -> WorkerView {
        let spec = v1::WorkerSpec { gpus: vec![Default::default()], ..Default::default() };
        let allocations = holders.iter().map(|held| (held.name.clone(), held.clone().into()));
        WorkerView {
            revision: holders.iter().map(|held| held.first_token).max().unwrap(),
            worker: Some(v1::Worker { spec: Some(spec), ..Default::default() }),
            allocations: allocations.collect(),
            ..Default::default()
        }
    }

    fn has_fault(leftovers: &mut LeftoverMemory, holders: &[v1::Allocation], seen: &Seen) -> bool {
        let mut faults = Vec::new();
        leftovers.count(&mut faults, &held_by(holders), seen);
        !faults.is_empty()
    }

    /// Returns the positions of the samples with a fault. Each has the token of the GPU's holder.
    fn faulty(samples: &[(u64, &Seen)]) -> Vec<usize> {
        let mut leftovers = LeftoverMemory::default();
        let is_faulty =
            |(token, seen): &(u64, &Seen)| has_fault(&mut leftovers, &[whole(*token)], seen);
        samples.iter().positions(is_faulty).collect()
    }

    /// Whether the GPU has a fault once its holders have changed, and its memory has not.
    fn is_faulty_after(before: &[v1::Allocation], after: &[v1::Allocation], seen: &Seen) -> bool {
        let mut leftovers = LeftoverMemory::default();
        assert!(!has_fault(&mut leftovers, before, seen), "one sample proves nothing");
        has_fault(&mut leftovers, after, seen)
    }

    #[test]
    fn memory_that_outlives_a_holder_is_a_fault_until_it_is_free() {
        let leaked = using(22, &[]);
        let beside_job = using(24, &[(YOUNGER, 2)]);
        let freed = using(2, &[(YOUNGER, 2)]);
        let samples = [(1, &leaked), (1, &leaked), (2, &beside_job), (2, &leaked), (2, &freed)];
        assert_eq!(faulty(&samples), [2, 3]);

        let orphan = using(22, &[(OLDER, 22)]);
        assert_eq!(faulty(&[(1, &orphan), (2, &orphan)]), [1]);
    }

    #[test]
    fn memory_that_may_be_the_holders_own_is_no_fault() {
        let mut without_list = using(22, &[]);
        without_list.gpus.as_mut().unwrap().gpus[0].hides_processes = true;

        for (case, seen) in [
            ("a listed process", using(22, &[(YOUNGER, 22)])),
            ("a process of unknown size", using(22, &[(YOUNGER, 0)])),
            ("an agent in a container", Seen { may_miss_gpu_processes: true, ..using(22, &[]) }),
            ("a driver without a list", without_list),
        ] {
            assert_eq!(faulty(&[(1, &seen), (2, &seen)]), [0_usize; 0], "{case}");
        }

        let grows_anew = [(1, &using(22, &[])), (2, &using(8, &[])), (2, &using(22, &[]))];
        assert_eq!(faulty(&grows_anew), [0_usize; 0]);
    }

    #[test]
    fn memory_that_outlives_a_share_is_a_fault() {
        assert!(is_faulty_after(&[share(1, 22)], &[share(2, 22)], &using(22, &[])));
    }

    #[test]
    fn neighbour_explains_only_as_much_as_its_share_has_room_for() {
        let process = v1::Process { pid: YOUNGER, start_ticks: YOUNGER.into() };
        let liveness =
            v1::Liveness { handle: Some(Handle::Process(process)), ..Default::default() };

        for (case, gib, seen, expected) in [
            ("its listed process", 22, using(22, &[(YOUNGER, 22)]), false),
            ("unlisted memory within its share", 22, using(22, &[]), false),
            ("a part of each kind", 22, using(22, &[(YOUNGER, 10)]), false),
            ("unlisted memory beyond its share", 4, using(22, &[]), true),
            ("unlisted memory beside its full share", 22, using(44, &[(YOUNGER, 22)]), true),
        ] {
            let neighbour = v1::Allocation { liveness: Some(liveness.clone()), ..share(1, gib) };
            let (before, after) = ([neighbour.clone(), share(2, 22)], [neighbour, share(3, 22)]);
            assert_eq!(is_faulty_after(&before, &after, &seen), expected, "{case}");
        }
    }

    #[test]
    fn unlisted_contexts_of_several_shares_are_no_fault() {
        let [before, after] = [[1, 2], [3, 4]].map(|tokens| tokens.map(|token| share(token, 8)));
        assert!(!is_faulty_after(&before, &after, &using(2, &[])));
    }
}
