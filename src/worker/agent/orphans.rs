//! Finds the processes that keep an allocation after its program has ended.
//!
//! For example, `run` is killed, and the kernel kills its server. The server's engine survives in
//! another session, and keeps the GPU. The report then states two facts: the allocation is alive,
//! so its GPU stays held, and only orphans remain, so it will not serve again.

use portwarden_probes::{Process, Seen, is_instance};
use portwarden_proto::v1;
use portwarden_proto::v1::liveness::Handle;

use super::worker_view::WorkerView;

/// Whether a container may outlive the runner, which has not confirmed with its id yet.
pub fn has_unknown_container(held: &v1::Allocation) -> bool {
    held.liveness.is_none() && held.runner.as_ref().is_some_and(|runner| runner.has_container)
}

/// Whether processes that the process of a handle may have started are still running. `None` if
/// that is unknown.
pub fn has_orphans(held: &v1::Allocation, view: &WorkerView, seen: &Seen) -> Option<bool> {
    if has_unknown_container(held) {
        return None;
    }

    let is_found = !outside_of_handle(held, view, seen).is_empty();
    let may_miss =
        seen.may_miss_instance(held) || (is_verified(view) && seen.may_miss_orphan(held));
    (is_found || !may_miss).then_some(is_found)
}

/// Returns a process that keeps the allocation, if its `run` and its program or container have
/// certainly ended. A process on a GPU comes first, because it matters most to the operator.
pub fn orphan_of_ended_run(
    held: &v1::Allocation,
    is_handle_alive: bool,
    view: &WorkerView,
    seen: &Seen,
) -> Option<u32> {
    let runner = held.runner.as_ref()?.process?;
    // The start time does not count here: it differs if `run` is in a time namespace.
    let may_run = |pid: u32| {
        let has_pid = |process: &Process| !process.dead && process.pids().any(|own| own == pid);
        seen.processes.lives(pid) || seen.processes.iter().any(has_pid)
    };
    if !seen.has_all_processes || has_unknown_container(held) || may_run(runner.pid) {
        return None;
    }

    // The handle of a process is also alive while its group or its session has a member.
    let leader = match held.handle() {
        Some(Handle::Process(program)) if may_run(program.pid) => return None,
        Some(Handle::Process(program)) => program.pid,
        Some(Handle::Container(_) | Handle::Cgroup(_)) if is_handle_alive => return None,
        Some(Handle::Container(_) | Handle::Cgroup(_)) | None => runner.pid,
    };
    let is_member = |process: &&Process| {
        is_handle_alive && !process.dead && [process.group, process.session].contains(&leader)
    };
    let mut orphans = outside_of_handle(held, view, seen);
    orphans.extend(seen.processes.iter().filter(is_member).map(|process| process.pid));

    // A process in another PID namespace may be a container that the job has not named.
    if seen.processes.select(&orphans).any(|process| !process.inner_pids.is_empty()) {
        return None;
    }
    orphans.into_iter().min_by_key(|pid| !seen.gpu_programs.contains_key(pid))
}

/// The processes that may belong to the allocation, although its handle does not cover them.
fn outside_of_handle(held: &v1::Allocation, view: &WorkerView, seen: &Seen) -> Vec<u32> {
    let mut pids = Vec::new();

    // While the worker is unverified after a restore, a process on the allocation's GPUs may belong
    // to a later allocation that the backup lacks. So it does not count as an orphan.
    if is_verified(view) {
        pids.extend(seen.orphan_on_gpus(held));
    }

    // A process beside the container may name the allocation, and use a GPU. In a hold, that may be
    // an unrelated program.
    if matches!(held.handle(), Some(Handle::Container(_))) && !held.is_hold() {
        pids.extend(seen.gpu_programs.keys().filter(|pid| seen.is_process_of(**pid, held)));
    }

    let from = seen.instances.range(((held.name.clone(), 0), 0)..);
    let named = from.take_while(|((name, _), _)| *name == held.name);
    pids.extend(named.filter(|(instance, _)| is_instance(instance, held)).map(|(_, pid)| pid));
    pids
}

fn is_verified(view: &WorkerView) -> bool {
    view.worker.as_ref().is_some_and(|worker| worker.phase() != v1::WorkerPhase::Unverified)
}
