//! Builds the report of one sample: pure functions over the worker's state in the table and the
//! observations of the host.
//!
//! A report lists facts and draws no conclusions. It says, for example, that a port is in use and
//! that a process has ended; the leader decides what follows. The report carries the revision that
//! the agent had applied before it sampled the host. So the leader never applies an observation to
//! an allocation that is newer than the sample.
//!
//! The leader frees nothing because a report omits a handle, a closed port or a vacated GPU.
//! Therefore these lists are truncated if a report is too large ([`trimmed`]).

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::RangeInclusive;

use portwarden_probes::gpus::DriverError;
use portwarden_probes::loopback::{Listeners, Reach};
use portwarden_probes::sockets::SocketState;
use portwarden_probes::{LocalPorts, SampleRequest, Seen};
use portwarden_proto::{MASTER_PORT, v1};
use prost::Message as _;

use super::gpu_report::GpuReport;
use super::orphans::{has_orphans, has_unknown_container, orphan_of_ended_run};
use super::worker_view::WorkerView;

/// Maximum number of drift entries in one report. More of them have a single cause, such as a wrong
/// range.
const DRIFT_MAX: usize = 1024;
/// Maximum number of liveness handles in one report, and its maximum size. Both are within the
/// limits of a node (`REPORTED_HANDLES_MAX` and `REQUEST_MAX_BYTES`).
const HANDLES_MAX: usize = 16_384;
const REPORT_MAX_BYTES: usize = 1_000_000;

/// Stands for the runner that a backup lacks. No process has this pid or started earlier, so the
/// sample searches all processes for the program, as it does for the orphans of a killed `run`.
const UNRECORDED_RUNNER: v1::Process = v1::Process { pid: i32::MAX as u32, start_ticks: 0 };

/// The way out if the agent cannot read the host.
const RESTART_ADVICE: &str = "check the limits and privileges of the agent, and restart it";

/// The ports and handles to look at in one sample. `names` has the allocation of each handle, in
/// the same order.
pub struct Plan {
    pub wanted: SampleRequest,
    names: Vec<String>,
    /// The tokens of the jobs that an enforcer had found ended before the sample, each with whether
    /// it has a container.
    pub ended_jobs: Vec<(u64, bool)>,
    /// The agent updates the GPUs of the worker to match the driver.
    pub follows_driver: bool,
}

impl Plan {
    /// Plans a sample of all managed ports and of the handles that were made on this boot
    /// (`boot_id`). Handles of earlier boots cannot be found on this host; the new identity of the
    /// worker already tells the leader that their processes are gone.
    pub fn of(view: &WorkerView, boot_id: &str) -> Self {
        let handle = |a: &v1::Allocation| {
            let may_be_reclaimed = a.phase() == v1::Phase::Lingering || a.stop_grace().is_some();
            let liveness = match &a.liveness {
                Some(liveness) => liveness.clone(),
                None if may_be_reclaimed => runner_handle(a, boot_id)?,
                None => return None,
            };
            if liveness.boot_id != boot_id {
                return None;
            }
            Some((a.name.clone(), liveness.handle?))
        };
        let (names, handles) = view.in_fair_order().filter_map(handle).take(HANDLES_MAX).unzip();
        let wanted = SampleRequest { ports: managed_ranges(view), handles };
        Plan { wanted, names, ended_jobs: Vec::new(), follows_driver: false }
    }

    /// The allocations of which the sample shows that their handles or their jobs have ended.
    pub fn ended_tokens(&self, view: &WorkerView, seen: &Seen) -> BTreeSet<u64> {
        let gone = self.names.iter().zip(&seen.alive).filter(|(_, alive)| **alive == Some(false));
        let gone = gone.filter_map(|(name, _)| view.allocations.get(name));
        let gone = gone.filter(|held| !has_unknown_container(held)).map(|held| held.token);
        gone.chain(self.ended_jobs.iter().map(|(token, _)| *token)).collect()
    }
}

/// The `run` of an unconfirmed instance.
fn runner_handle(held: &v1::Allocation, boot_id: &str) -> Option<v1::Liveness> {
    if held.is_handover() && held.runner.is_none() && !held.uncollected {
        let handle = Some(v1::liveness::Handle::Process(UNRECORDED_RUNNER));
        return Some(v1::Liveness { boot_id: boot_id.into(), handle });
    }

    let runner = held.runner.as_ref()?;
    let handle = runner.process.map(v1::liveness::Handle::Process);
    Some(v1::Liveness { boot_id: runner.boot_id.clone(), handle })
}

/// The port ranges that the cluster manages on this worker.
fn managed_ranges(view: &WorkerView) -> Vec<RangeInclusive<u16>> {
    let ranges = view.worker.iter().flat_map(|worker| &worker.ranges);
    let span = |r: &v1::RangeUse| Some(u16::try_from(r.first).ok()?..=u16::try_from(r.last).ok()?);
    ranges.filter_map(span).collect()
}

/// The sockets on one port, taken together.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct PortUse {
    /// The processes that have one of its sockets open.
    pids: BTreeSet<u32>,
    /// The processes of each listening socket. With SO_REUSEPORT, several sockets listen on one
    /// port.
    listeners: Vec<BTreeSet<u32>>,
}

/// The ports of allocations that this agent has seen in use, with the tokens of the allocations. A
/// closed port is evidence that the holder has ended only if it was open before: a program that is
/// still starting has closed ports, too.
#[derive(Default)]
pub struct SeenOpen(BTreeSet<(u64, u16)>);

impl SeenOpen {
    pub fn has_port_of(&self, held: &v1::Allocation) -> bool {
        held.port_numbers().into_iter().any(|number| self.0.contains(&(held.first_token, number)))
    }

    /// Adds the ports that are in use now. Returns the names of the allocations that had a port in
    /// use before, and have none now.
    fn newly_closed(&mut self, view: &WorkerView, in_use: &BTreeMap<u16, PortUse>) -> Vec<String> {
        let ports = |allocation: &v1::Allocation| -> Vec<(u64, u16)> {
            allocation
                .port_numbers()
                .into_iter()
                .map(|number| (allocation.first_token, number))
                .collect()
        };
        let held: BTreeSet<_> = view.held().flat_map(ports).collect();
        self.0.retain(|port| held.contains(port));
        self.0.extend(held.into_iter().filter(|(_, number)| in_use.contains_key(number)));
        let is_closed = |allocation: &&v1::Allocation| {
            let ports = ports(allocation);
            ports.iter().any(|port| self.0.contains(port))
                && !ports.iter().any(|(_, number)| in_use.contains_key(number))
        };
        let closed = view.in_fair_order().filter(is_closed);
        closed.map(|allocation| allocation.name.clone()).take(HANDLES_MAX).collect()
    }
}

/// Groups the sockets by port. A UDP socket on an ephemeral port does not count as listening: most
/// such sockets wait for the response to a single request.
fn in_use(seen: &Seen, kernel: &LocalPorts) -> BTreeMap<u16, PortUse> {
    let mut ports: BTreeMap<u16, PortUse> = BTreeMap::new();
    for (socket, pids) in &seen.sockets {
        let port = ports.entry(socket.port).or_default();
        let is_ephemeral_udp = socket.udp && kernel.may_assign(socket.port);
        if socket.state == SocketState::Listening && !is_ephemeral_udp {
            port.listeners.push(pids.clone());
        }
        port.pids.extend(pids);
    }
    ports
}

/// The report of a sample that has failed. It lists no ports, so it must not count as evidence.
/// Revision 0 ensures that, because every allocation and quarantine is newer.
pub fn failed(error: &io::Error) -> v1::ReportRequest {
    let unknown = format!("cannot sample the host: {error}; {RESTART_ADVICE}");
    v1::ReportRequest { revision: 0, unknown, ..Default::default() }
}

/// Builds the report, without the fields that identify the agent and the sample. `seen` is the
/// result of the sample that `plan` describes.
pub fn report(
    kernel: &LocalPorts,
    view: &WorkerView,
    plan: &Plan,
    seen: &Seen,
    seen_open: &mut SeenOpen,
) -> v1::ReportRequest {
    let ports = in_use(seen, kernel);
    let handles = plan.names.iter().zip(&seen.alive).filter_map(|(name, alive)| {
        let held = view.allocations.get(name)?;
        let is_handle_alive = (*alive)?;
        let alive = is_handle_alive || has_orphans(held, view, seen)?;
        let orphan_pid = orphan_of_ended_run(held, is_handle_alive, view, seen).unwrap_or(0);
        Some(v1::HandleState { name: name.clone(), token: held.token, alive, orphan_pid })
    });
    let port = |(number, port): (&u16, &PortUse)| v1::PortInUse {
        number: (*number).into(),
        listening: !port.listeners.is_empty(),
        pid: port.pids.first().copied().unwrap_or(0),
    };

    let handles = Vec::from_iter(handles);
    let emptied = emptied(&plan.ended_jobs, &handles);
    let gone = handles.iter().filter(|handle| !handle.alive).map(|handle| handle.token);
    let ended = gone.chain(emptied.iter().copied()).collect();
    let gpus = GpuReport::of(view, seen, &ended, plan.follows_driver);

    v1::ReportRequest {
        revision: view.revision,
        ports: ports.iter().map(port).collect(),
        handles,
        emptied,
        gpus: gpus.in_use,
        drift: drift(view, &ports, seen),
        gpu_faults: gpus.faults,
        gpu_problems: gpus.problems,
        missing_gpus: gpus.missing,
        gpus_pending: seen.gpu_error.is_some()
            || seen.gpus.as_ref().is_some_and(|look| !look.pending.is_empty()),
        closed: seen_open.newly_closed(view, &ports),
        unknown: unknown(plan, seen).unwrap_or_default(),
        ..Default::default()
    }
}

/// Describes the first thing that the sample could not determine, and the way out.
fn unknown(plan: &Plan, seen: &Seen) -> Option<String> {
    if let Some(why) = seen.gpu_error.as_ref().filter(|error| **error != DriverError::Closed) {
        return Some(format!("cannot read the GPUs: {why}"));
    }
    if let Some(why) = &seen.processes.unread {
        return Some(format!("cannot read all processes: {why}; {RESTART_ADVICE}"));
    }
    if let Some(user) = seen.unread_users.first() {
        let user = user.as_deref().unwrap_or("root or an unknown user");
        return Some(format!("cannot read a process of {user}; end it if `ps` shows the state D"));
    }
    let (name, _) = plan.names.iter().zip(&seen.alive).find(|(_, alive)| alive.is_none())?;
    Some(format!(
        "cannot see whether {name} is running; start the agent in the PID and cgroup namespaces of \
         the host, or run `portwarden release {name} --force --now` once it has ended"
    ))
}

/// The tokens of the ended jobs of an enforcer, except for those whose containers may still run.
fn emptied(ended_jobs: &[(u64, bool)], handles: &[v1::HandleState]) -> Vec<u64> {
    let gone: BTreeSet<_> =
        handles.iter().filter(|handle| !handle.alive).map(|handle| handle.token).collect();
    let if_empty = |(token, has_container): (u64, bool)| {
        (!has_container || gone.contains(&token)).then_some(token)
    };
    ended_jobs.iter().copied().filter_map(if_empty).take(HANDLES_MAX).collect()
}

/// Truncates a report that is too large. It first removes the details, which are for people, and
/// then halves the lists of handles, closed ports and vacated GPUs until the report fits. The
/// leader frees nothing because of a missing entry.
pub fn trimmed(mut report: v1::ReportRequest) -> v1::ReportRequest {
    if report.encoded_len() > REPORT_MAX_BYTES {
        report.drift.clear();
        for gpu in &mut report.gpus {
            gpu.holders.clear();
        }
        for port in &mut report.ports {
            port.pid = 0;
        }
    }

    let can_shrink = |report: &v1::ReportRequest| {
        let vacated: usize = report.gpus.iter().map(|gpu| gpu.vacated.len()).sum();
        report.handles.len() + report.closed.len() + vacated > 0
    };
    while report.encoded_len() > REPORT_MAX_BYTES && can_shrink(&report) {
        for gpu in &mut report.gpus {
            gpu.vacated.truncate(gpu.vacated.len() / 2);
        }
        report.handles.truncate(report.handles.len() / 2);
        report.closed.truncate(report.closed.len() / 2);
    }
    report
}

/// Lists the differences between the table and the host, for operators:
///
/// - a port of a `BOUND` allocation that is closed, or open only at an unpublished address without
///   being private,
/// - a port of an allocation that a foreign process uses,
/// - a port in use that no allocation holds.
fn drift(view: &WorkerView, ports: &BTreeMap<u16, PortUse>, seen: &Seen) -> Vec<v1::Drift> {
    let mut drift = Vec::new();
    let mut known = unallocatable_ports(view);
    let listeners = Listeners::of(seen);
    for allocation in view.in_fair_order() {
        for number in allocation.port_numbers() {
            known.insert(number);
            let port = ports.get(&number);
            drift.extend(drift_of_held_port(allocation, number, port, seen, &listeners));
        }
    }
    for (number, port) in ports {
        if !known.contains(number) {
            let detail = describe_users(&port.pids);
            drift.push(drift_entry(v1::DriftKind::OpenButUnknown, "", *number, detail));
        }
    }
    drift.truncate(DRIFT_MAX);
    drift
}

/// The difference, if any, for a port that an allocation holds.
fn drift_of_held_port(
    allocation: &v1::Allocation,
    number: u16,
    port: Option<&PortUse>,
    seen: &Seen,
    listeners: &Listeners<'_>,
) -> Option<v1::Drift> {
    let closed = |detail: String| {
        let must_listen = allocation.phase() == v1::Phase::Bound && !allocation.is_further_rank();
        must_listen
            .then(|| drift_entry(v1::DriftKind::BoundButClosed, &allocation.name, number, detail))
    };
    let Some(port) = port else {
        // A hold has a lease only while a program of `run` serves in it.
        let is_unused_hold = allocation.is_hold() && allocation.lease == 0;
        let is_rendezvous =
            |port: &v1::Port| port.name == MASTER_PORT && port.number == u32::from(number);
        if is_unused_hold || allocation.ports.iter().any(is_rendezvous) {
            return None;
        }
        return closed("the allocation is BOUND, and no socket uses the port".into());
    };

    if let Some(detail) = foreign_use(allocation, port, seen) {
        return Some(drift_entry(v1::DriftKind::HeldByAnother, &allocation.name, number, detail));
    }

    if listeners.reach(number.into(), allocation)? != Reach::Unreachable {
        return None;
    }
    let address = &allocation.address;
    let bound = listeners.describe(number.into());
    closed(format!("the port is open only at {bound}, and not at {address}"))
}

/// Describes the use of a held port by a process that does not belong to the allocation.
fn foreign_use(allocation: &v1::Allocation, port: &PortUse, seen: &Seen) -> Option<String> {
    let handle = allocation.handle()?;
    let is_foreign = |pids: &&BTreeSet<u32>| {
        // A process that has ended may have passed its socket to a child.
        let mut living = pids.iter().filter(|pid| seen.processes.lives(**pid)).peekable();
        living.peek().is_some() && living.all(|pid| !seen.is_process_of(*pid, allocation))
    };
    // A foreign listener is reported even if the holder listens, too: with SO_REUSEPORT, the kernel
    // distributes the connections over all listening sockets.
    let foreign = port.listeners.iter().chain([&port.pids]).find(is_foreign)?;
    Some(format!("{}, not by {handle}", describe_users(foreign)))
}

/// Quarantined and reserved ports. The cluster does not allocate them, so their use is no
/// difference.
fn unallocatable_ports(view: &WorkerView) -> BTreeSet<u16> {
    let Some(worker) = &view.worker else { return BTreeSet::new() };
    let quarantined = worker.ranges.iter().flat_map(|r| &r.quarantined).map(|q| q.number);
    let reserved = worker.spec.iter().flat_map(|spec| spec.reserved.iter().copied());
    quarantined.chain(reserved).filter_map(|number| u16::try_from(number).ok()).collect()
}

fn drift_entry(kind: v1::DriftKind, name: &str, port: u16, detail: String) -> v1::Drift {
    v1::Drift { kind: kind.into(), name: name.into(), port: port.into(), detail }
}

fn describe_users(pids: &BTreeSet<u32>) -> String {
    match pids.first() {
        Some(pid) => format!("in use by process {pid}"),
        None => "in use by the kernel, a firewall rule or an unknown process".into(),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use portwarden_probes::Process;
    use portwarden_probes::gpus::{GpuSeen, Look};
    use portwarden_probes::sockets::Socket;
    use portwarden_proto::v1::liveness::Handle;

    use super::*;

    const KERNEL: LocalPorts = LocalPorts { first: 32768, last: 60999, reserved: vec![] };

    fn range(first: u32, last: u32) -> v1::RangeUse {
        v1::RangeUse { first, last, ..Default::default() }
    }

    fn held(name: &str, phase: v1::Phase, ports: &[u32], pid: u32) -> (String, v1::Allocation) {
        let handle = Handle::Process(v1::Process { pid, start_ticks: u64::from(pid) });
        let liveness = v1::Liveness { boot_id: "boot".into(), handle: Some(handle) };
        let port = |number: &u32| v1::Port { number: *number, ..Default::default() };
        let allocation = v1::Allocation {
            name: name.into(),
            token: 7,
            first_token: 7,
            phase: phase.into(),
            ports: ports.iter().map(port).collect(),
            liveness: (pid != 0).then_some(liveness),
            ..Default::default()
        };
        (name.to_string(), allocation)
    }

    fn view(allocations: impl IntoIterator<Item = (String, v1::Allocation)>) -> WorkerView {
        let worker = v1::Worker { ranges: vec![range(20000, 20009)], ..Default::default() };
        let worker = Some(worker);
        let allocations = allocations.into_iter().map(|(name, held)| (name, held.into())).collect();
        WorkerView { revision: 41, worker, allocations, ..Default::default() }
    }

    fn tcp(port: u16, state: SocketState, pids: &[u32]) -> (Socket, BTreeSet<u32>) {
        (Socket { state, inode: 1, ..Socket::listener(port) }, pids.iter().copied().collect())
    }

    fn process(pid: u32, parent: u32) -> Process {
        Process { pid, parent, group: pid, start_ticks: pid.into(), ..Process::default() }
    }

    fn report_of(view: &WorkerView, seen: &Seen) -> v1::ReportRequest {
        trimmed(report(&KERNEL, view, &Plan::of(view, "boot"), seen, &mut SeenOpen::default()))
    }

    fn kinds(report: &v1::ReportRequest) -> Vec<(v1::DriftKind, &str, u32)> {
        report.drift.iter().map(|d| (d.kind(), d.name.as_str(), d.port)).collect()
    }

    #[test]
    fn report_has_the_revision_and_lists_each_port_once() {
        let sockets = vec![
            tcp(20001, SocketState::Other, &[50]),
            tcp(20001, SocketState::Listening, &[50]),
            tcp(20002, SocketState::Other, &[]),
        ];
        let report = report_of(&view([]), &Seen { sockets, ..Seen::default() });
        assert_eq!((report.revision, report.unknown.as_str()), (41, ""));
        let port = |number, listening, pid| v1::PortInUse { number, listening, pid };
        assert_eq!(report.ports, [port(20001, true, 50), port(20002, false, 0)]);
    }

    #[test]
    fn udp_socket_on_an_ephemeral_port_does_not_count_as_listening() {
        let udp =
            |port| (Socket { udp: true, inode: 1, ..Socket::listener(port) }, BTreeSet::new());
        let seen = Seen { sockets: vec![udp(20001), udp(40000)], ..Seen::default() };
        let report = report_of(&view([]), &seen);
        let listening: Vec<_> = report.ports.iter().map(|port| port.listening).collect();
        assert_eq!(listening, [true, false]);
    }

    #[test]
    fn closed_port_of_a_hold_is_drift_only_while_a_program_serves_in_it() {
        for (lease, drift) in [(0, 0), (5, 1)] {
            let holder = Some(v1::Holder::HOLD);
            let (name, bound) = held("a", v1::Phase::Bound, &[40001], 0);
            let hold = (name, v1::Allocation { holder, lease, ..bound });
            assert_eq!(report_of(&view([hold]), &Seen::default()).drift.len(), drift);
        }
    }

    #[test]
    fn only_handles_with_a_known_state_are_reported() {
        let view = view([
            held("a", v1::Phase::Bound, &[], 50),
            held("b", v1::Phase::Bound, &[], 51),
            held("c", v1::Phase::Lingering, &[], 52),
            held("d", v1::Phase::Bound, &[], 0),
        ]);
        let seen = Seen { alive: vec![Some(true), None, Some(false)], ..Seen::default() };
        let report = report_of(&view, &seen);
        let state = |name: &str, alive| v1::HandleState {
            name: name.into(),
            token: 7,
            alive,
            orphan_pid: 0,
        };
        assert_eq!(report.handles, [state("a", true), state("c", false)]);
        assert!(report.unknown.contains("`portwarden release b --force --now`"), "{report:?}");
        assert!(Plan::of(&view, "an earlier boot").wanted.handles.is_empty());
    }

    #[test]
    fn instance_is_alive_while_a_process_has_its_environment() {
        let view =
            view([held("a", v1::Phase::Bound, &[], 50), held("b", v1::Phase::Bound, &[], 51)]);
        let instances = [(("a".into(), 7), 60), (("b".into(), 6), 61)].into();
        let seen = Seen { alive: vec![Some(false); 2], instances, ..Seen::default() };
        let alive: Vec<_> = report_of(&view, &seen).handles.iter().map(|h| h.alive).collect();
        assert_eq!(alive, [true, false]);
        let mut taken_over = view;
        Arc::make_mut(taken_over.allocations.get_mut("a").unwrap()).token += 5;
        assert!(report_of(&taken_over, &seen).handles[0].alive, "the process has the first token");
        let mut restored = taken_over;
        Arc::make_mut(restored.allocations.get_mut("a").unwrap()).first_token +=
            portwarden_table::RESTORE_GAP;
        restored
            .allocations
            .values_mut()
            .for_each(|held| Arc::make_mut(held).token += portwarden_table::RESTORE_GAP);
        assert!(report_of(&restored, &seen).handles[0].alive, "the process has the old token");
    }

    /// Returns the orphan that is reported for a `run` with pid 49, whose instance has this handle.
    fn orphan_of_run(handle: Handle, seen: &Seen) -> u32 {
        let (name, mut held) = held("a", v1::Phase::Bound, &[], 50);
        held.liveness.as_mut().unwrap().handle = Some(handle);
        let process = Some(v1::Process { pid: 49, start_ticks: 49 });
        held.runner = Some(v1::Runner { process, ..Default::default() });
        report_of(&view([(name, held)]), seen).handles[0].orphan_pid
    }

    /// A sample in which process 60 has the environment of the allocation.
    fn with_processes(is_handle_alive: bool, others: &[Process]) -> Seen {
        Seen {
            alive: vec![Some(is_handle_alive)],
            processes: others.iter().cloned().chain([process(60, 1)]).collect(),
            has_all_processes: true,
            instances: [(("a".into(), 7), 60)].into(),
            ..Seen::default()
        }
    }

    #[test]
    fn orphan_is_named_once_the_run_and_its_program_have_certainly_ended() {
        let orphan =
            |seen| orphan_of_run(Handle::Process(v1::Process { pid: 50, start_ticks: 50 }), &seen);
        let zombie = Process { dead: true, ..process(49, 1) };

        assert_eq!(orphan(with_processes(false, &[zombie])), 60);
        assert_eq!(orphan(with_processes(false, &[process(49, 1)])), 0, "`run` is ending it");
        assert_eq!(orphan(with_processes(true, &[process(50, 1)])), 0, "the program has survived");
        assert_eq!(orphan(Seen { has_all_processes: false, ..with_processes(true, &[]) }), 0);

        let engine = Process { group: 50, ..process(61, 1) };
        let gpu_programs = [(61, Default::default())].into();
        assert_eq!(orphan(Seen { gpu_programs, ..with_processes(true, &[engine]) }), 61);
    }

    #[test]
    fn running_container_is_no_orphan() {
        let container = || Handle::Container("0123456789ab".into());
        assert_eq!(orphan_of_run(container(), &with_processes(true, &[])), 0);
        assert_eq!(orphan_of_run(container(), &with_processes(false, &[])), 60);

        // The job has not named its container, so the handle is that of `docker run`.
        let client = Handle::Process(v1::Process { pid: 50, start_ticks: 50 });
        let contained = Process { inner_pids: vec![1], ..process(60, 1) };
        let seen =
            Seen { processes: [contained].into_iter().collect(), ..with_processes(false, &[]) };
        assert_eq!(orphan_of_run(client, &seen), 0);
    }

    #[test]
    fn program_of_a_restored_handover_is_found_by_its_environment() {
        let token = portwarden_table::RESTORE_GAP;
        let view = view(["loading", "unused"].map(|name| {
            let (name, held) = held(name, v1::Phase::Lingering, &[20001], 0);
            let holder = Some(v1::Holder::HANDOVER);
            (name, v1::Allocation { holder, token, first_token: token, ..held })
        }));

        let instances = [(("loading".into(), 7), 60)].into();
        let seen = Seen { alive: vec![Some(false); 2], instances, ..Seen::default() };
        let alive: Vec<_> = report_of(&view, &seen).handles.iter().map(|h| h.alive).collect();
        assert_eq!(alive, [true, false]);
    }

    #[test]
    fn instance_is_alive_while_a_younger_process_is_on_its_whole_gpu() {
        use v1::WorkerPhase::{Ready, Unverified};
        for (pid, exclusive, phase, is_alive) in [
            (60, true, Ready, true),
            (40, true, Ready, false),
            (60, false, Ready, false),
            (60, true, Unverified, false),
        ] {
            let (name, held) = held("a", v1::Phase::Bound, &[], 50);
            let gpus = vec![v1::Gpu { exclusive, ..Default::default() }];
            let mut view = view([(name, v1::Allocation { gpus, ..held })]);
            view.worker.as_mut().unwrap().set_phase(phase);
            let gpu = GpuSeen { processes: [(pid, 1)].into(), ..GpuSeen::default() };
            let seen = Seen {
                alive: vec![Some(false)],
                processes: [process(pid, 1)].into_iter().collect(),
                gpus: Some(Look { gpus: vec![gpu], ..Look::default() }),
                ..Seen::default()
            };
            let alive = report_of(&view, &seen).handles[0].alive;
            assert_eq!(alive, is_alive, "{pid} {exclusive} {phase:?}");
        }
    }

    #[test]
    fn end_of_an_instance_is_unknown_while_its_whole_gpu_cannot_be_read() {
        let ended = Seen { alive: vec![Some(false)], ..Seen::default() };
        let failed = Seen { gpu_error: Some(DriverError::Pending), ..ended.clone() };
        let look = Look { pending: [0].into(), ..Look::default() };
        let pending = Seen { gpus: Some(look), ..ended.clone() };
        for (seen, exclusive, reported) in
            [(&failed, true, 0), (&pending, true, 0), (&failed, false, 1), (&ended, true, 1)]
        {
            let (name, held) = held("a", v1::Phase::Bound, &[], 50);
            let gpus = vec![v1::Gpu { exclusive, ..Default::default() }];
            let view = view([(name, v1::Allocation { gpus, ..held })]);
            assert_eq!(report_of(&view, seen).handles.len(), reported, "{seen:?} {exclusive}");
        }
    }

    #[test]
    fn port_that_is_open_only_at_a_loopback_address_is_drift() {
        let wildcard = tcp(20001, SocketState::Listening, &[]);
        let local = (Socket { address: [127, 0, 0, 1].into(), ..wildcard.0 }, BTreeSet::new());
        for (address, sockets, is_drift) in [
            ("10.0.0.2", vec![local.clone()], true),
            ("gpu1", vec![local.clone()], true),
            ("10.0.0.2", vec![local.clone(), wildcard], false),
            ("127.0.0.1", vec![local.clone()], false),
            ("localhost", vec![local], false),
        ] {
            let (name, allocation) = held("a", v1::Phase::Bound, &[20001], 0);
            let view = view([(name, v1::Allocation { address: address.into(), ..allocation })]);
            let report = report_of(&view, &Seen { sockets, ..Seen::default() });
            let expected = is_drift.then_some((v1::DriftKind::BoundButClosed, "a", 20001));
            assert_eq!(kinds(&report), expected.as_slice(), "{address}");
        }
    }

    #[test]
    fn differences_between_host_and_table_are_reported() {
        let view = view([
            held("a", v1::Phase::Bound, &[20001, 20002], 50),
            held("b", v1::Phase::Reserved, &[20003], 0),
            held("c", v1::Phase::Bound, &[20004], 60),
            held("d", v1::Phase::Bound, &[20005], 60),
        ]);
        let seen = Seen {
            // The grandchild of a's process has port 20001, and a foreign process has c's port.
            sockets: vec![
                tcp(20001, SocketState::Listening, &[52]),
                tcp(20004, SocketState::Listening, &[90]),
                // The process that had this port of d has ended.
                tcp(20005, SocketState::Listening, &[92]),
                tcp(20007, SocketState::Other, &[91]),
            ],
            processes: [
                process(50, 1),
                process(51, 50),
                process(52, 51),
                process(60, 1),
                process(90, 1),
            ]
            .into_iter()
            .collect(),
            ..Seen::default()
        };
        use v1::DriftKind::*;
        assert_eq!(
            kinds(&report_of(&view, &seen)),
            [
                (BoundButClosed, "a", 20002),
                (HeldByAnother, "c", 20004),
                (OpenButUnknown, "", 20007)
            ]
        );
    }

    #[test]
    fn only_rank_0_of_a_server_must_open_its_port() {
        let rank = |name, number, port| {
            let (name, held) = held(name, v1::Phase::Bound, &[port], 50);
            let rank = Some(v1::Rank { number, nodes: 2, ..Default::default() });
            (name, v1::Allocation { rank, ..held })
        };
        let view = view([rank("a", 0, 20001), rank("b", 1, 20002)]);
        let seen = Seen { processes: [process(50, 1)].into_iter().collect(), ..Seen::default() };
        assert_eq!(kinds(&report_of(&view, &seen)), [(v1::DriftKind::BoundButClosed, "a", 20001)]);
    }

    /// Field failure llama.cpp-20963: with SO_REUSEPORT, a second server shared a port and answered
    /// the clients of the first. A foreign listener is reported even though the holder listens,
    /// too.
    #[test]
    fn a_second_listener_on_a_held_port_is_reported() {
        let view = view([held("a", v1::Phase::Bound, &[20001], 50)]);
        let seen = |sockets| Seen {
            sockets,
            processes: [process(50, 1), process(51, 50), process(90, 1)].into_iter().collect(),
            ..Seen::default()
        };
        let own = || {
            vec![
                tcp(20001, SocketState::Listening, &[50]),
                tcp(20001, SocketState::Listening, &[51]),
            ]
        };
        assert_eq!(kinds(&report_of(&view, &seen(own()))), []);
        let shared = [own(), vec![tcp(20001, SocketState::Listening, &[90])]].concat();
        let report = report_of(&view, &seen(shared));
        assert_eq!(kinds(&report), [(v1::DriftKind::HeldByAnother, "a", 20001)]);
        assert!(report.drift[0].detail.contains("process 90"), "{:?}", report.drift);
        // A connection that the holder has accepted, and passed on to another process, is no
        // listener.
        let passed_on = [own(), vec![tcp(20001, SocketState::Other, &[90])]].concat();
        assert_eq!(kinds(&report_of(&view, &seen(passed_on))), []);
    }

    /// Ray's workers run in a second container beside vLLM, and listen on one of its ports.
    #[test]
    fn gpu_process_that_names_the_allocation_may_use_its_ports() {
        let view = view([held("a", v1::Phase::Bound, &[20001], 50)]);
        let sidecar =
            portwarden_probes::GpuProgram { allocation: Some("a".into()), ..Default::default() };
        let seen = Seen {
            sockets: vec![tcp(20001, SocketState::Listening, &[90])],
            processes: [process(50, 1), process(90, 1)].into_iter().collect(),
            gpu_programs: [(90, sidecar)].into(),
            ..Seen::default()
        };
        assert_eq!(kinds(&report_of(&view, &seen)), []);
    }

    #[test]
    fn container_counts_as_alive_while_its_sidecar_uses_a_gpu() {
        let (name, mut allocation) = held("a", v1::Phase::Bound, &[], 50);
        allocation.liveness.as_mut().unwrap().handle =
            Some(Handle::Container("0123456789ab".into()));
        let view = view([(name, allocation)]);

        for (named, is_alive) in [("a", true), ("b", false)] {
            let sidecar = portwarden_probes::GpuProgram {
                allocation: Some(named.into()),
                ..Default::default()
            };
            let seen = Seen {
                alive: vec![Some(false)],
                gpu_programs: [(90, sidecar)].into(),
                ..Seen::default()
            };
            assert_eq!(report_of(&view, &seen).handles[0].alive, is_alive);
        }
    }

    #[test]
    fn port_is_reported_as_closed_only_if_it_was_open_before() {
        let mut view = view([held("a", v1::Phase::Bound, &[20001, 20002], 0)]);
        let open = |port| BTreeMap::from([(port, PortUse::default())]);
        let mut seen_open = SeenOpen::default();
        assert_eq!(seen_open.newly_closed(&view, &BTreeMap::new()), [""; 0]);
        assert_eq!(seen_open.newly_closed(&view, &open(20002)), [""; 0]);
        assert_eq!(seen_open.newly_closed(&view, &BTreeMap::new()), ["a"]);
        assert_eq!(seen_open.newly_closed(&view, &open(20001)), [""; 0]);
        // Another grant of the name has another token.
        Arc::make_mut(view.allocations.get_mut("a").unwrap()).first_token += 1;
        assert_eq!(seen_open.newly_closed(&view, &BTreeMap::new()), [""; 0]);
    }

    #[test]
    fn reserved_and_quarantined_ports_are_no_drift() {
        let mut view = view([]);
        let worker = view.worker.as_mut().unwrap();
        worker.spec = Some(v1::WorkerSpec { reserved: vec![20001], ..Default::default() });
        let quarantined = v1::QuarantinedPort { number: 20002, ..Default::default() };
        worker.ranges[0].quarantined.push(quarantined);
        let sockets =
            [20001, 20002, 20003].map(|port| tcp(port, SocketState::Listening, &[])).to_vec();
        let report = report_of(&view, &Seen { sockets, ..Seen::default() });
        assert_eq!(kinds(&report), [(v1::DriftKind::OpenButUnknown, "", 20003)]);
    }

    #[test]
    fn largest_report_is_within_the_size_limit() {
        let ports: Vec<_> =
            (1..=u16::MAX).map(|p| tcp(p, SocketState::Listening, &[4_000_000])).collect();
        let names =
            (0..HANDLES_MAX + 9).map(|i| held(&format!("{i:0>253}"), v1::Phase::Bound, &[], 9));
        let view = view(names);
        let alive = vec![Some(true); HANDLES_MAX];
        let report = report_of(&view, &Seen { sockets: ports, alive, ..Seen::default() });
        assert!(report.encoded_len() <= REPORT_MAX_BYTES, "{}", report.encoded_len());
        assert_eq!(report.ports.len(), usize::from(u16::MAX), "a missing port counts as closed");
    }

    /// An allocation of this caller, with a process as its handle.
    fn held_by(caller: &str, name: &str) -> (String, v1::Allocation) {
        let (name, held) = held(name, v1::Phase::Bound, &[], 9);
        (name, v1::Allocation { granted_by: caller.into(), ..held })
    }

    #[test]
    fn one_caller_cannot_crowd_another_out_of_the_report() {
        let flood = (0..20_000).map(|i| held_by("unix:eve", &format!("{i:0>253}")));
        let view = view(flood.chain([held_by("unix:bob", "last")]));
        let seen = Seen { alive: vec![Some(false); HANDLES_MAX], ..Seen::default() };
        assert!(report_of(&view, &seen).handles.iter().any(|handle| handle.name == "last"));
    }

    #[test]
    fn unknown_environment_keeps_only_the_allocations_that_it_may_name() {
        let view =
            view(["ci", "unix:bob", "unix:eve", "unix:root"].map(|owner| held_by(owner, owner)));
        for (user, ended) in [(Some("unix:eve".into()), &["unix:bob"][..]), (None, &[])] {
            let unread_users = [user].into();
            let seen = Seen { alive: vec![Some(false); 4], unread_users, ..Seen::default() };
            let report = report_of(&view, &seen);
            assert_eq!(Vec::from_iter(report.handles.iter().map(|handle| &handle.name)), ended);
            assert!(report.unknown.starts_with("cannot read a process of"));
        }
    }
}
