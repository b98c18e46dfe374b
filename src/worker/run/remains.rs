//! Detects orphaned processes of a `run` that was killed.
//!
//! A `run` that is killed cannot release its allocation. The cluster reclaims it only after the
//! lease has expired and the worker's agent has sent a few more reports. A successor on the same
//! host does not have to wait for that. `run` is the runner of its allocation. So the successor can
//! check whether that process, its program, and everything that the program has started have ended.

use std::io;

use portwarden_probes::Driver;
use portwarden_probes::gpus::Gpus as _;
use portwarden_probes::{
    Host, SampleRequest, Seen, describe_process, is_instance, local_process, own_runner,
    read_starts, sees_other_users,
};
use portwarden_proto::v1;
use portwarden_proto::v1::liveness::Handle;

/// The processes that remain of an allocation's holder.
#[derive(Debug, PartialEq, Eq)]
pub enum Remains {
    /// The supervisor and everything that it has started have ended.
    Nothing,
    /// This process made the allocation in an earlier attempt.
    Own,
    /// The supervisor with this pid is still running.
    Supervisor(u32),
    /// The supervisor has ended, but this process, container or cgroup has not.
    Orphan(String),
    /// The holder is not a `run`, or it was started on another host, boot or PID namespace.
    Unknown,
}

/// Looks for processes of an allocation's holder on this host. It blocks, because it reads `/proc`.
pub fn remains_of(held: &v1::Allocation, host: &dyn Host) -> io::Result<Remains> {
    let this = own_runner()?;
    let runner = if held.uncollected { held.requester() } else { held.runner.as_ref() };
    let supervisor = match runner.map(local_process).transpose()?.flatten() {
        supervisor if supervisor == this.process => return Ok(Remains::Own),
        Some(supervisor) => Some(supervisor),
        // A hold has no runner. Its handle is the last `run` in it, or the program of that one.
        None if held.is_hold() => None,
        None => return Ok(Remains::Unknown),
    };

    let liveness = held.liveness.iter().filter(|liveness| liveness.boot_id == this.boot_id);
    let handle = liveness.filter_map(|liveness| liveness.handle.clone());
    let handles: Vec<_> = supervisor.map(Handle::Process).into_iter().chain(handle).collect();
    let ports = held.port_numbers().into_iter().map(|port| port..=port).collect();
    let mut seen = host.look(&SampleRequest { ports, handles: handles.clone() })?;

    if let Some(named) = supervisor
        && seen.processes.select([&named.pid]).any(|process| process.is(&named) && !process.dead)
    {
        return Ok(Remains::Supervisor(named.pid));
    }
    if seen.processes.unread.is_some() || !sees_other_users() {
        return Ok(Remains::Unknown);
    }
    if held.uncollected {
        return Ok(Remains::Nothing);
    }

    // All descendants of the program inherit its environment, including those that left its process
    // group.
    let named = seen.read_instances(0).into_iter().find(|(_, named)| is_instance(named, held));
    let gpus_read = if held.gpus.is_empty() { Ok(()) } else { read_gpus(&mut seen) };
    if let Some(pid) = seen.orphan_on_gpus(held).or(named.map(|(pid, _)| pid)) {
        return Ok(Remains::Orphan(describe_process(pid)));
    }

    gpus_read?;
    if seen.may_miss_orphan(held) || seen.may_miss_instance(held) {
        return Err(io::Error::other("a GPU or a process of the allocation has not responded"));
    }

    // The supervisor's handle comes first, and was checked above.
    for (handle, alive) in handles.iter().zip(&seen.alive).skip(supervisor.iter().len()) {
        match (alive, handle) {
            (Some(false), _) => {}
            // The handle's state is unknown to an agent here, because it would not see all
            // processes of the host. But the handle names a process of this PID namespace, and all
            // processes of this namespace are visible.
            (None, Handle::Process(process)) if !seen.processes.is_alive(process) => {}
            (None, _) => return Ok(Remains::Unknown),
            (Some(true), Handle::Process(process)) => {
                return Ok(Remains::Orphan(format!(
                    "a process that process {} has started",
                    process.pid
                )));
            }
            (Some(true), handle) => return Ok(Remains::Orphan(handle.to_string())),
        }
    }

    let user = seen.sockets.first().map(|(socket, pids)| {
        let by = pids.first().map(|pid| describe_process(*pid));
        let by = by.unwrap_or_else(|| "an unknown process".into());
        format!("{by}, which uses port {}", socket.port)
    });
    // A container survives its `run`, and only a handle can show that it has ended. It may still be
    // loading a model.
    let may_have_container =
        runner.is_none_or(|runner| runner.has_container) && held.liveness.is_none();
    let unseen = if may_have_container { Remains::Unknown } else { Remains::Nothing };
    Ok(user.map_or(unseen, Remains::Orphan))
}

/// Adds the GPUs and their programs to a sample. The driver is slow to load, so the [`Host`] of
/// `run` does not read it.
fn read_gpus(seen: &mut Seen) -> io::Result<()> {
    seen.gpus = Driver::of_all_gpus().look().map_err(io::Error::other)?;
    // A single failed query does not show that a GPU is lost, and its processes with it.
    if let Some(look) = &mut seen.gpus {
        look.pending.extend(look.failed.keys());
    }

    read_starts(&mut seen.processes, |_| true);
    seen.read_gpu_programs();
    Ok(())
}

#[cfg(test)]
mod tests {
    use portwarden_probes::Linux;
    use portwarden_probes::gpus::NoGpus;

    use super::*;

    #[test]
    fn name_is_free_only_if_all_processes_have_ended() {
        let host = Linux::new(Box::new(NoGpus));
        let this = own_runner().unwrap();
        let left = |runner: &v1::Runner, port| {
            let runner = Some(runner.clone());
            let ports = vec![v1::Port { number: port, ..Default::default() }];
            // No process has this name in its environment.
            let name = "left-of-a-test".to_string();
            remains_of(&v1::Allocation { name, runner, ports, ..Default::default() }, &host)
                .unwrap()
        };
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let port = u32::from(listener.local_addr().unwrap().port());
        let process =
            this.process.map(|own| v1::Process { start_ticks: own.start_ticks - 1, ..own });
        let ended = v1::Runner { process, ..this.clone() };
        assert_eq!(left(&this, 1), Remains::Own);
        assert_eq!(left(&ended, 1), Remains::Nothing);
        let Remains::Orphan(what) = left(&ended, port) else { panic!("its port is in use") };
        assert!(what.contains(&format!("process {}", std::process::id())), "{what}");
        for unseen in [
            v1::Runner { has_container: true, ..ended.clone() },
            v1::Runner { boot_id: "another".into(), ..ended.clone() },
            v1::Runner { pid_namespace: 1, ..ended.clone() },
        ] {
            assert_eq!(left(&unseen, 1), Remains::Unknown);
        }

        // After a restore, a grant without a runner may have a program on any machine.
        for (uncollected, expected) in [(true, Remains::Nothing), (false, Remains::Unknown)] {
            let held = v1::Allocation {
                holder: Some(ended.clone().into()),
                uncollected,
                ..Default::default()
            };
            assert_eq!(remains_of(&held, &host).unwrap(), expected);
        }
    }
}
