//! Answers the leader's inquiries about instances that callers want to adopt (decision 22).
//!
//! An *inquiry* names a process or container, and the ports and GPUs that it supposedly uses. The
//! *finding* states whether it is alive, which of them it uses, and which users own it. The leader
//! then decides about the adoption.

use std::collections::BTreeSet;
use std::io;

use itertools::Itertools as _;
use portwarden_probes::gpus::GpuSeen;
use portwarden_probes::sockets::SocketState;
use portwarden_probes::{Host, SampleRequest, Seen};
use portwarden_proto::v1;
use portwarden_proto::v1::liveness::Handle;

/// Samples the host once, and answers each inquiry. `gpus` are those in the worker's record, and
/// `lost` the grants that a restore has lost. This blocks.
pub fn answer(
    host: &dyn Host,
    gpus: &[v1::GpuSpec],
    lost: &[v1::ShownGrant],
    inquiries: Vec<v1::Inquiry>,
) -> io::Result<Vec<v1::Finding>> {
    let ports = inquiries.iter().flat_map(|inquiry| &inquiry.ports);
    let ports =
        ports.filter_map(|port| u16::try_from(*port).ok()).map(|port| port..=port).collect();
    let handles =
        inquiries.iter().filter_map(|inquiry| inquiry.handle.as_ref()?.handle.clone()).collect();
    let wanted = SampleRequest { ports, handles };
    let seen = host.look(&wanted)?;
    let boot_id = host.identity()?.boot_id;

    let answer = |inquiry: v1::Inquiry| {
        let liveness = inquiry.handle.as_ref().filter(|liveness| liveness.boot_id == boot_id);
        let handle =
            liveness.and_then(|liveness| living(liveness.handle.as_ref()?, &wanted, &seen));
        let user_of = |pid| host.user_of(pid);
        let found = handle.and_then(|handle| {
            let finding = find(&inquiry, &handle, gpus, &seen, user_of)?;
            match lost_grant_of(&inquiry, &handle, lost, &seen) {
                Some(lost) => Some(with_lost_grant(finding, &inquiry, lost, user_of(lost.pid)?)),
                None => Some(finding),
            }
        });
        v1::Finding { inquiry: Some(inquiry), ..found.unwrap_or_default() }
    };
    Ok(inquiries.into_iter().map(answer).collect())
}

/// Finds the lost grant of an instance. The process that shows it can be outside the handle, like
/// the client of a container engine. The inquiry must then name all resources of the grant.
fn lost_grant_of<'a>(
    inquiry: &v1::Inquiry,
    handle: &Handle,
    lost: &'a [v1::ShownGrant],
    seen: &Seen,
) -> Option<&'a v1::ShownGrant> {
    let is_named = |lost: &&v1::ShownGrant| {
        lost.ports.iter().all(|port| inquiry.ports.contains(port))
            && lost.gpus.iter().all(|index| inquiry.gpus.contains_key(index))
    };
    let own = lost.iter().find(|lost| seen.processes.belongs(lost.pid, handle));
    own.or_else(|| lost.iter().find(is_named))
}

/// Counts the resources of a lost grant as used, because the instance may open them at any time.
/// `user` owns the process that shows the grant, so no other Unix user can adopt it.
fn with_lost_grant(
    mut finding: v1::Finding,
    inquiry: &v1::Inquiry,
    lost: &v1::ShownGrant,
    user: String,
) -> v1::Finding {
    let ports = lost.ports.iter().filter(|port| inquiry.ports.contains(port));
    let gpus = lost.gpus.iter().filter(|index| inquiry.gpus.contains_key(index));
    finding.ports = finding.ports.iter().chain(ports).copied().sorted().dedup().collect();
    finding.gpus = finding.gpus.iter().chain(gpus).copied().sorted().dedup().collect();
    finding.users = finding.users.into_iter().chain([user]).sorted().dedup().collect();
    finding
}

/// Returns the handle if its instance is alive. The pid of a process is translated to the host's
/// PID namespace. In a namespace of their own, users can choose any pid, and could otherwise name
/// the process group of another user.
fn living(handle: &Handle, wanted: &SampleRequest, seen: &Seen) -> Option<Handle> {
    if let Handle::Process(named) = handle {
        let pid = seen.processes.iter().find(|process| !process.dead && process.is(named))?.pid;
        return Some(Handle::Process(v1::Process { pid, ..*named }));
    }
    let mut states = wanted.handles.iter().zip(&seen.alive);
    states.any(|state| state == (handle, &Some(true))).then(|| handle.clone())
}

/// Describes a living instance. `None` if one of its processes has just ended.
fn find(
    inquiry: &v1::Inquiry,
    handle: &Handle,
    gpus: &[v1::GpuSpec],
    seen: &Seen,
    user_of: impl Fn(u32) -> Option<String>,
) -> Option<v1::Finding> {
    let mut finding = v1::Finding { alive: true, ..Default::default() };
    let belongs = |pid: &u32| seen.processes.belongs(*pid, handle);
    let mut own = BTreeSet::new();

    for (socket, pids) in &seen.sockets {
        let port = u32::from(socket.port);
        if !inquiry.ports.contains(&port) {
            continue;
        }
        own.extend(pids.iter().copied().filter(belongs));
        let is_listener = socket.state == SocketState::Listening;
        // The port counts as the instance's if one of its processes has the socket, or if no
        // process is visible: an agent without privileges cannot see the owners of other users'
        // sockets.
        let foreign = if pids.iter().any(belongs) { None } else { pids.first() };
        match foreign {
            None if pids.is_empty() && seen.may_miss_owners && is_listener && socket.inode != 0 => {
                finding.conflict = format!("an unknown process listens on port {port}");
            }
            None if !finding.ports.contains(&port) => finding.ports.push(port),
            Some(pid) if is_listener => {
                finding.conflict = format!("process {pid} listens on port {port}");
            }
            _ => {}
        }
    }

    for v1::GpuSpec { index, uuid, .. } in gpus {
        let Some(exclusive) = inquiry.gpus.get(index) else { continue };
        let gpu = seen.gpus.as_ref().and_then(|look| look.find(*index, uuid));
        if gpu.is_none() && seen.gpus.as_ref().is_some_and(|look| !look.pending.is_empty()) {
            finding.conflict = format!("the driver has not responded for GPU {index}");
        }

        let Some(gpu @ GpuSeen { processes, .. }) = gpu else { continue };
        own.extend(processes.keys().copied().filter(belongs));
        if processes.keys().any(belongs) {
            finding.gpus.push(*index);
        }

        // Only the largest process on a whole GPU must belong to the instance. A smaller one is no
        // conflict, and neither is a desktop.
        let rivals =
            processes.iter().filter(|(pid, _)| belongs(pid) || !seen.is_resident(**pid, gpu));
        let largest = rivals.max_by_key(|(pid, bytes)| (**bytes, belongs(pid)));
        if let Some((pid, _)) = largest.filter(|(pid, _)| *exclusive && !belongs(pid)) {
            finding.conflict = format!("process {pid} uses GPU {index}");
        }
    }

    let owners = match handle {
        // Only the user of the process itself counts. Its descendants may run as other users, for
        // example below `sudo`.
        Handle::Process(process) => [process.pid].into(),
        Handle::Cgroup(_) => own,
        // The user inside a container does not show who has started it, so no user is reported.
        Handle::Container(_) => BTreeSet::new(),
    };
    let users: BTreeSet<_> = owners.into_iter().map(user_of).collect::<Option<_>>()?;
    Some(v1::Finding { users: users.into_iter().collect(), ..finding })
}

#[cfg(test)]
mod tests {
    use portwarden_probes::Process;
    use portwarden_probes::gpus::Look;
    use portwarden_probes::sockets::Socket;

    use super::*;

    /// Process 51, a child of 50, has port 1 and most of GPU 0. Process 90 has port 2, and a little
    /// of that GPU.
    fn seen() -> Seen {
        let process = |(pid, parent)| Process {
            pid,
            parent,
            group: pid,
            start_ticks: pid.into(),
            cgroups: vec!["/user.slice".into()],
            ..Process::default()
        };
        let listener = |(port, pid)| {
            let state = SocketState::Listening;
            (Socket { state, inode: 1, ..Socket::listener(port) }, [pid].into())
        };
        let gpu = GpuSeen { processes: [(51, 900), (90, 1)].into(), ..GpuSeen::default() };
        let inner = Process { inner_pids: vec![51], ..process((70, 1)) };
        Seen {
            sockets: [(1, 51), (2, 90)].map(listener).into(),
            processes: [(50, 1), (51, 50), (90, 1)]
                .map(process)
                .into_iter()
                .chain([inner])
                .collect(),
            gpus: Some(Look { gpus: vec![gpu], ..Look::default() }),
            ..Seen::default()
        }
    }

    fn process(pid: u32, start_ticks: u64) -> Handle {
        Handle::Process(v1::Process { pid, start_ticks })
    }

    fn finding(handle: Handle, ports: &[u32], gpus: &[(u32, bool)]) -> v1::Finding {
        let (ports, gpus) = (ports.into(), gpus.iter().copied().collect());
        let user_of = |pid| Some(format!("of-{pid}"));
        let inquiry = v1::Inquiry { handle: None, ports, gpus };
        find(&inquiry, &handle, &[v1::GpuSpec::default()], &seen(), user_of).unwrap()
    }

    #[test]
    fn finding_has_the_user_and_the_ports_and_gpus_in_use() {
        let found = finding(process(50, 50), &[1, 3], &[(0, true)]);
        assert_eq!(
            (found.users, found.ports, found.gpus),
            (vec!["of-50".into()], vec![1], vec![0])
        );
        assert_eq!(found.conflict, "");
        let of_all = finding(Handle::Cgroup("/user.slice".into()), &[1, 2], &[]);
        assert_eq!(of_all.users, ["of-51", "of-90"]);
    }

    #[test]
    fn use_by_another_process_is_a_conflict() {
        let conflict = |ports, gpus| finding(process(90, 90), ports, gpus).conflict;
        assert_eq!(conflict(&[1], &[]), "process 51 listens on port 1");
        assert_eq!(conflict(&[], &[(0, true)]), "process 51 uses GPU 0");
        assert_eq!(conflict(&[2], &[(0, false)]), "");
    }

    #[test]
    fn handle_names_only_a_living_process_of_this_host() {
        let living = |handle| living(&handle, &SampleRequest::default(), &seen());
        assert_eq!(living(process(50, 49)), None);
        assert_eq!(living(process(51, 70)), Some(process(70, 70)));
    }

    #[test]
    fn lost_grant_outside_of_the_handle_counts_if_the_inquiry_names_all_of_it() {
        let lost =
            [v1::ShownGrant { pid: 9, ports: vec![80], gpus: vec![1], ..Default::default() }];
        let (container, seen) = (Handle::Container("c".into()), Seen::default());
        let mut inquiry = v1::Inquiry { gpus: [(1, true)].into(), ..Default::default() };
        assert_eq!(lost_grant_of(&inquiry, &container, &lost, &seen), None);

        inquiry.ports = vec![80, 81];
        let own = lost_grant_of(&inquiry, &container, &lost, &seen).unwrap();
        let finding = with_lost_grant(v1::Finding::default(), &inquiry, own, "unix:ann".into());
        assert_eq!((finding.ports, finding.gpus), (vec![80], vec![1]));
        assert_eq!(finding.users, ["unix:ann"]);
    }
}
