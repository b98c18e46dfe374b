//! Detects orphaned processes of a `run` that was killed.
//!
//! A `run` that is killed cannot release its allocation. The cluster reclaims it only after the lease has expired and
//! the worker's agent has sent a few more reports. A successor on the same host does not have to wait for that. `run`
//! puts its own pid and start time into the uid of its allocation. So the successor can check whether that process,
//! its program, and everything that the program has started have ended.
//!
//! The agent uses the uid too, for an allocation that has no handle yet. The queue can grant a request whose `run` has
//! just been killed, and that grant would otherwise stay until its confirm deadline.

use std::io;
use std::sync::Arc;

use portwarden_host::gpus::{Driver, Gpus as _};
use portwarden_host::{
    Host, SampleRequest, boot_id, describe_process, is_instance, pid_namespace, read_starts,
    sees_other_users,
};
use portwarden_proto::v1;
use portwarden_proto::v1::liveness::Handle;
use portwarden_runtime::spawn_blocking;
use tracing::debug;

use super::monitor::own_process;

/// The suffix of a uid whose program is a descendant of its `run`. It is missing for a container, which is a child of
/// its engine.
const DESCENDS: &str = ":child";

/// The process of a `run`. Pids and start times identify a process only on one boot and in one PID
/// namespace.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Supervisor {
    process: v1::Process,
    pid_namespace: u64,
    boot_id: String,
}

impl Supervisor {
    fn this_process() -> io::Result<Supervisor> {
        let process = own_process()?;
        Ok(Supervisor { process, pid_namespace: pid_namespace()?, boot_id: boot_id()? })
    }

    fn is_beside(&self, other: &Supervisor) -> bool {
        self.pid_namespace == other.pid_namespace && self.boot_id == other.boot_id
    }

    /// The uid of an allocation of this process. `fresh` makes it unique among them.
    fn uid(&self, fresh: &str) -> String {
        let Supervisor { process: v1::Process { pid, start_ticks }, pid_namespace, boot_id } = self;
        format!("run:{pid}:{start_ticks}:{pid_namespace}:{boot_id}:{fresh}")
    }

    /// `None`: the allocation was not made by `run`.
    fn of(uid: &str) -> Option<Supervisor> {
        let mut parts = uid.strip_prefix("run:")?.split(':');
        let pid = parts.next()?.parse().ok()?;
        let start_ticks = parts.next()?.parse().ok()?;
        Some(Supervisor {
            process: v1::Process { pid, start_ticks },
            pid_namespace: parts.next()?.parse().ok()?,
            boot_id: parts.next()?.to_string(),
        })
    }
}

/// A uid that contains the identity of this process, or only `fresh` if the host does not provide it.
pub fn uid(fresh: String, is_contained: bool) -> String {
    let end = if is_contained { "" } else { DESCENDS };
    Supervisor::this_process().map_or(fresh.clone(), |supervisor| supervisor.uid(&fresh) + end)
}

/// The `run` from which all processes of an unconfirmed instance descend, according to its uid.
pub fn supervisor_handle(uid: &str) -> Option<v1::Liveness> {
    let Supervisor { process, boot_id, .. } = Supervisor::of(uid.strip_suffix(DESCENDS)?)?;
    Some(v1::Liveness { boot_id, handle: Some(Handle::Process(process)) })
}

/// The `run` that has requested an allocation, if its uid names this boot and PID namespace.
pub fn local_requester(uid: &str) -> Option<v1::Process> {
    let requester = Supervisor::of(uid)?;
    requester.is_beside(&Supervisor::this_process().ok()?).then_some(requester.process)
}

/// The processes that remain of an allocation's holder.
#[derive(Debug, PartialEq, Eq)]
pub enum Predecessor {
    /// The supervisor and everything that it has started have ended.
    Nothing,
    /// This process made the allocation in an earlier attempt.
    Own,
    /// The supervisor with this pid is still running.
    Supervisor(u32),
    /// The supervisor has ended, but this process, container or cgroup has not.
    Remains(String),
    /// The holder is not a `run`, or it was started on another host, boot or PID namespace.
    Unknown,
}

/// Looks for processes of an allocation's holder on this host.
pub async fn find_remains(held: v1::Allocation, host: &Arc<dyn Host>) -> Predecessor {
    let host = host.clone();
    let looked = spawn_blocking(move || remains_of(&held, &*host)).await;
    looked.map_err(io::Error::other).flatten().unwrap_or_else(|error| {
        debug!(%error, "cannot determine whether the holder has ended");
        Predecessor::Unknown
    })
}

/// The blocking part of [`find_remains`], which reads `/proc`.
fn remains_of(held: &v1::Allocation, host: &dyn Host) -> io::Result<Predecessor> {
    let this = Supervisor::this_process()?;
    let supervisor = Supervisor::of(&held.uid);
    let supervisor = match supervisor {
        Some(supervisor) if supervisor == this => return Ok(Predecessor::Own),
        Some(supervisor) if supervisor.is_beside(&this) => Some(supervisor.process),
        // The uid of a hold names no `run`. Its handle is the last `run` in it, or the program of that one.
        None if held.is_hold() => None,
        _ => return Ok(Predecessor::Unknown),
    };
    let liveness = held.liveness.iter().filter(|liveness| liveness.boot_id == this.boot_id);
    let handle = liveness.filter_map(|liveness| liveness.handle.clone());
    let handles: Vec<_> = supervisor.map(Handle::Process).into_iter().chain(handle).collect();
    let ports = held.port_numbers().into_iter().map(|port| port..=port).collect();
    let mut seen = host.look(&SampleRequest { ports, handles: handles.clone() })?;
    if let Some(named) = supervisor
        && seen.processes.select([&named.pid]).any(|process| process.is(&named) && !process.dead)
    {
        return Ok(Predecessor::Supervisor(named.pid));
    }
    if seen.processes.unread.is_some() || !sees_other_users() {
        return Ok(Predecessor::Unknown);
    }
    // All descendants of the program inherit its environment, including those that left its process group.
    if let Some((pid, _)) = seen.read_instances(0).iter().find(|(_, it)| is_instance(it, held)) {
        return Ok(Predecessor::Remains(describe_process(*pid)));
    }
    if !held.gpus.is_empty() {
        // The driver is slow to load, so `host` does not read it.
        seen.gpus = Driver::of_all_gpus().look().map_err(io::Error::other)?;
        // A single failed query does not show that a GPU is lost, and its processes with it.
        if let Some(look) = &mut seen.gpus {
            look.pending.extend(look.failed.keys());
        }
        read_starts(&mut seen.processes, |_| true);
    }
    if let Some(pid) = seen.orphan_on_gpus(held) {
        return Ok(Predecessor::Remains(describe_process(pid)));
    }
    if seen.may_miss_orphan(held) || seen.may_miss_instance(held) {
        return Err(io::Error::other("a GPU or a process of the allocation has not responded"));
    }
    for (handle, alive) in handles.iter().zip(&seen.alive).skip(supervisor.iter().len()) {
        match (alive, handle) {
            (Some(false), _) => {}
            // The handle's state is unknown to an agent here, because it would not see all processes of the host. But
            // the handle names a process of this PID namespace, and all processes of this namespace are visible.
            (None, Handle::Process(process)) if !seen.processes.is_alive(process) => {}
            (None, _) => return Ok(Predecessor::Unknown),
            (Some(true), Handle::Process(process)) => {
                return Ok(Predecessor::Remains(format!(
                    "a process that process {} has started",
                    process.pid
                )));
            }
            (Some(true), handle) => return Ok(Predecessor::Remains(handle.to_string())),
        }
    }
    let user = seen.sockets.first().map(|(socket, pids)| {
        let by = pids.first().map(|pid| describe_process(*pid));
        let by = by.unwrap_or_else(|| "an unknown process".into());
        format!("{by}, which uses port {}", socket.port)
    });
    // A container survives its `run`, and only a handle can show that it has ended. It may still be loading a model.
    let is_granted = held.phase() != v1::Phase::Unspecified;
    let may_have_container = is_granted && !held.uid.ends_with(DESCENDS) && held.liveness.is_none();
    let unseen = if may_have_container { Predecessor::Unknown } else { Predecessor::Nothing };
    Ok(user.map_or(unseen, Predecessor::Remains))
}

#[cfg(test)]
mod tests {
    use portwarden_host::Linux;
    use portwarden_host::gpus::NoGpus;
    use portwarden_table::Uid;

    use super::*;

    #[test]
    fn uid_identifies_the_process_and_is_valid() {
        let this = Supervisor::this_process().unwrap();
        let fresh = "0".repeat(36);
        assert_eq!(supervisor_handle(&uid(fresh.clone(), true)), None);
        let uid = uid(fresh.clone(), false);
        assert!(uid.contains(&fresh));
        assert_eq!(supervisor_handle(&uid).unwrap().handle, Some(Handle::Process(this.process)));
        assert_eq!(Supervisor::of(&uid), Some(this.clone()));
        let process = v1::Process { pid: u32::MAX, start_ticks: 1 << 40 };
        let longest = Supervisor { process, pid_namespace: u64::from(u32::MAX), ..this };
        Uid::parse(&(longest.uid(&fresh) + DESCENDS)).unwrap();
        assert_eq!(Supervisor::of(&fresh), None);
    }

    #[test]
    fn name_is_free_only_if_all_processes_have_ended() {
        let host = Linux::new(Box::new(NoGpus));
        let this = Supervisor::this_process().unwrap();
        let left = |supervisor: &Supervisor, port| {
            let uid = supervisor.uid("x") + DESCENDS;
            let ports = vec![v1::Port { number: port, ..Default::default() }];
            // No process has this name in its environment.
            let name = "left-of-a-test".to_string();
            remains_of(&v1::Allocation { name, uid, ports, ..Default::default() }, &host).unwrap()
        };
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let port = u32::from(listener.local_addr().unwrap().port());
        let ended = v1::Process { start_ticks: this.process.start_ticks - 1, ..this.process };
        let ended = Supervisor { process: ended, ..this.clone() };
        assert_eq!(left(&this, 1), Predecessor::Own);
        assert_eq!(left(&ended, 1), Predecessor::Nothing);
        let mut contained = v1::Allocation { uid: ended.uid("x"), ..Default::default() };
        assert_eq!(remains_of(&contained, &host).unwrap(), Predecessor::Nothing, "it only waits");
        contained.set_phase(v1::Phase::Reserved);
        assert_eq!(remains_of(&contained, &host).unwrap(), Predecessor::Unknown);
        let Predecessor::Remains(what) = left(&ended, port) else { panic!("its port is in use") };
        assert!(what.contains(&format!("process {}", std::process::id())), "{what}");
        for elsewhere in [
            Supervisor { boot_id: "another".into(), ..ended.clone() },
            Supervisor { pid_namespace: 1, ..ended },
        ] {
            assert_eq!(left(&elsewhere, 1), Predecessor::Unknown);
            assert_eq!(local_requester(&elsewhere.uid("x")), None);
        }
        assert_eq!(local_requester(&this.uid("x")), Some(this.process));
    }
}
