//! Access to the host: its sockets, processes, cgroups, GPUs and firewall rules.
//!
//! The agent and `run` read the host only through the trait [`Host`]. The rest of the agent consists of rules over a
//! sample ([`Seen`]), so tests can run the rules over a fake host. [`Linux`] is the real implementation.
//!
//! An error of a probe means "unknown", and never "absent" ([`absence`]).
//!
//! All functions here block, because they read `/proc` and wait for the kernel. Asynchronous callers use
//! `portwarden_runtime::spawn_blocking`.

#![expect(clippy::disallowed_types, reason = "this module is the adapter to the host")]
#![cfg_attr(test, expect(clippy::disallowed_methods, reason = "a test polls the GPU driver"))]

mod absence;
pub mod accounts;
mod amd;
mod cgroups;
pub(crate) mod child;
mod clock;
mod firewall;
mod freeze;
pub mod gpus;
mod identity;
mod links;
mod local_ports;
pub mod probe;
mod processes;
mod proxies;
pub(crate) mod signals;
pub mod sockets;
#[cfg(test)]
mod stand_in;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::sync::Mutex;

use portwarden_proto::v1;
use portwarden_proto::v1::liveness::Handle;
use portwarden_runtime::guard;
use rustix::process::{Pid, Signal, kill_process};

pub(crate) use self::absence::{GONE, absent_if};
pub use self::clock::{boot_clock, wall_clock_ms};
use self::firewall::Firewall;
use self::gpus::Gpus;
pub use self::identity::{boot_id, host_name};
pub(crate) use self::processes::{
    AllocationId, NAME_VARIABLE, TOKEN_VARIABLE, instance_of, is_instance, pid_namespace,
    sees_other_users,
};
pub use self::processes::{describe as describe_process, start_ticks};
use self::proxies::Containers;
pub(crate) use self::proxies::is_port_proxy;
use self::sockets::{Socket, SocketState};
use super::gpu_record;
use super::processes::Processes;
use super::ranges::LocalPorts;

/// The ports and liveness handles to look at in one sample.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct SampleRequest {
    pub ports: Vec<RangeInclusive<u16>>,
    pub handles: Vec<Handle>,
}

/// A sample of the host.
#[derive(Debug, Clone, Default)]
pub struct Seen {
    /// The sockets on the requested ports, each with the processes that have it open, as far as they are known. A port
    /// that a firewall rule publishes appears as a listening socket, with the processes of the container that the
    /// rule leads to.
    pub sockets: Vec<(Socket, BTreeSet<u32>)>,
    /// For each requested handle, whether it is alive; `None` if that cannot be determined on this host.
    pub alive: Vec<Option<bool>>,
    pub processes: Processes,
    /// The allocations that the environments of living processes name. They are read only if the process of a handle
    /// has ended.
    pub instances: BTreeSet<AllocationId>,
    /// `None` if the host has no GPU driver, or if the GPUs cannot be read.
    pub gpus: Option<gpus::Look>,
    /// The processes on GPUs, by their pids.
    pub gpu_programs: BTreeMap<u32, GpuProgram>,
    /// The reason for which the GPUs cannot be read.
    pub gpu_error: Option<String>,
}

/// A process on a GPU.
#[derive(Debug, Clone, Default)]
pub struct GpuProgram {
    /// The user and the name are empty if they are unknown.
    pub user: String,
    pub name: String,
    /// The allocation that its environment names.
    pub instance: Option<AllocationId>,
}

impl Seen {
    /// Finds a process that may be an orphan of the allocation's instance: it runs on a GPU that only this allocation
    /// holds, and was started after the process of the handle. This finds daemons that have left the session and
    /// cleared their environment.
    pub(crate) fn orphan_on_gpus(&self, held: &v1::Allocation) -> Option<u32> {
        let root = process_of(held.handle()?)?;
        let look = self.gpus.as_ref()?;
        let whole = held.gpus.iter().filter(|gpu| gpu.exclusive);
        let gpus = whole.filter_map(|gpu| gpu_record::find(look, gpu.index, &gpu.uuid));
        let pids: BTreeSet<_> = gpus.flat_map(|gpu| gpu.processes.keys()).collect();
        let mut later = self.processes.iter().filter(|it| it.start_ticks >= root.start_ticks);
        later.find(|process| pids.contains(&process.pid)).map(|process| process.pid)
    }

    /// Whether [`Seen::orphan_on_gpus`] may miss a process, because the driver or one of these GPUs has not responded.
    pub(crate) fn may_miss_orphan(&self, held: &v1::Allocation) -> bool {
        let is_unread = |gpu: &v1::Gpu| match &self.gpus {
            None => self.gpu_error.is_some(),
            Some(look) => {
                !look.pending.is_empty() && gpu_record::find(look, gpu.index, &gpu.uuid).is_none()
            }
        };
        held.handle().and_then(process_of).is_some()
            && held.gpus.iter().any(|gpu| gpu.exclusive && is_unread(gpu))
    }
}

/// A host that an agent or `run` can look at.
pub trait Host: Send + Sync + 'static {
    fn identity(&self) -> io::Result<v1::Identity>;
    fn local_ports(&self) -> io::Result<LocalPorts>;
    /// The reasons for which the host is only partly visible, as text. The agent logs them when it starts.
    fn blind_spots(&self) -> Vec<String>;
    /// Takes one sample.
    fn look(&self, wanted: &SampleRequest) -> io::Result<Seen>;
    /// The name that the user of a process has as a caller. `None` if the process has ended.
    fn user_of(&self, pid: u32) -> Option<String>;
}

/// The owners of sockets are looked up again after this many samples. The lookup scans the file descriptors of all
/// processes, so it is avoided while every requested socket is known and has a living owner. But a socket can get
/// additional owners.
const OWNERS_RESCAN_SAMPLES: u32 = 12;

/// This host.
pub struct Linux {
    gpus: Box<dyn Gpus>,
    owners: Mutex<SocketOwners>,
    firewall: Mutex<Firewall>,
}

/// The processes that have each socket open, as of the last scan.
#[derive(Default)]
struct SocketOwners {
    of: BTreeMap<u64, BTreeSet<u32>>,
    samples: u32,
}

impl SocketOwners {
    fn of(&mut self, inodes: &BTreeSet<u64>) -> io::Result<&BTreeMap<u64, BTreeSet<u32>>> {
        self.samples += 1;
        // An owner may have passed its socket to a child and exited.
        let lives = |pid: &u32| processes::lives(*pid);
        let is_known = |pids: &BTreeSet<u32>| pids.is_empty() || pids.iter().any(lives);
        let known = inodes.iter().all(|inode| self.of.get(inode).is_some_and(is_known));
        if !known || self.samples >= OWNERS_RESCAN_SAMPLES {
            let found = processes::owners(inodes).map_err(io::Error::other)?;
            self.samples = 0;
            self.of = inodes.iter().map(|inode| (*inode, BTreeSet::new())).collect();
            self.of.extend(found);
        }
        Ok(&self.of)
    }
}

impl Linux {
    pub fn new(gpus: Box<dyn Gpus>) -> Self {
        Linux { gpus, owners: Mutex::default(), firewall: Mutex::default() }
    }

    fn sockets(&self, ports: &[RangeInclusive<u16>]) -> io::Result<Vec<(Socket, BTreeSet<u32>)>> {
        let mut found = sockets::sockets()?;
        found.retain(|socket| {
            socket.state != SocketState::Closing && ports.iter().any(|p| p.contains(&socket.port))
        });
        let inodes = found.iter().map(|socket| socket.inode).filter(|inode| *inode != 0).collect();
        let mut owners = guard(&self.owners);
        let owners = owners.of(&inodes)?;
        let owned = |s: Socket| (s, owners.get(&s.inode).cloned().unwrap_or_default());
        Ok(found.into_iter().map(owned).collect())
    }

    /// The requested ports that a firewall rule publishes, each with the address that the rule sends connections to, if
    /// it is known.
    fn published(&self, wanted: &[RangeInclusive<u16>]) -> io::Result<Vec<(u16, Option<IpAddr>)>> {
        let mut firewall = guard(&self.firewall);
        let in_rules = |error| io::Error::other(format!("firewall rules: {error}"));
        let published = firewall.published().map_err(in_rules)?;
        let is_wanted = |port: &u16| wanted.iter().any(|ports| ports.contains(port));
        let ports =
            published.iter().flat_map(|rule| rule.ports.clone().map(|port| (port, rule.to)));
        Ok(ports.filter(|(port, _)| is_wanted(port)).collect())
    }
}

impl Host for Linux {
    fn identity(&self) -> io::Result<v1::Identity> {
        identity::identity()
    }

    fn local_ports(&self) -> io::Result<LocalPorts> {
        local_ports::local_ports()
    }

    fn blind_spots(&self) -> Vec<String> {
        let blind_spots = [processes::blind_spot(), cgroups::Hierarchies::mounted().err()];
        let blind_spots = blind_spots.into_iter().flatten();
        let blind_spots = blind_spots.map(|why| {
            format!("{why}; the agent does not report that a program or container there has ended")
        });
        let firewall = firewall::blind_spot();
        let firewall =
            firewall.map(|why| format!("{why}; ports that only such rules publish seem free"));
        blind_spots.chain(firewall).collect()
    }

    fn user_of(&self, pid: u32) -> Option<String> {
        processes::user_of(pid)
    }

    fn look(&self, wanted: &SampleRequest) -> io::Result<Seen> {
        let mut sockets = self.sockets(&wanted.ports)?;
        let published = self.published(&wanted.ports)?;
        let (gpus, gpu_error) = match self.gpus.look() {
            Ok(gpus) => (gpus, None),
            Err(why) => (None, Some(format!("cannot read the GPUs from the driver: {why}"))),
        };
        let named: Vec<&v1::Process> = wanted.handles.iter().filter_map(process_of).collect();
        // The processes are needed only to check handles.
        let mut processes = match wanted.handles.is_empty() {
            true => Processes::default(),
            false => processes::processes(&named).map_err(io::Error::other)?,
        };
        let containers = Containers::of(&processes);
        for (port, to) in published {
            let socket = Socket {
                port,
                state: SocketState::Listening,
                udp: false,
                loopback: false,
                inode: 0,
            };
            let has_handles = !wanted.handles.is_empty();
            let to = to.filter(|_| has_handles);
            let pids = to.map(|to| containers.processes_with_address(to)).unwrap_or_default();
            sockets.push((socket, pids));
        }
        let mut owners: BTreeSet<u32> =
            sockets.iter().flat_map(|(_, pids)| pids.iter().copied()).collect();
        let mut served: BTreeMap<u32, BTreeSet<u32>> =
            owners.iter().map(|pid| (*pid, containers.served_by(*pid))).collect();
        owners.extend(served.values().flatten());
        for process in processes.iter_mut() {
            process.serves = served.remove(&process.pid).unwrap_or_default();
        }
        let devices = gpus.iter().flat_map(|look| &look.gpus);
        let on_gpus: BTreeSet<u32> =
            devices.flat_map(|gpu| gpu.processes.keys().copied()).collect();
        let mut gpu_programs = BTreeMap::new();
        for &pid in &on_gpus {
            let (user, name) =
                processes::user_of(pid).zip(processes::name(pid)).unwrap_or_default();
            gpu_programs.insert(pid, GpuProgram { user, name, instance: instance_of(pid)? });
        }
        if named.len() < wanted.handles.len() {
            owners.extend(on_gpus);
            processes::read_cgroups(&mut processes, &owners)?;
        }
        let liveness = LivenessCheck::new(&processes, &wanted.handles);
        let alive: Vec<_> = wanted.handles.iter().map(|handle| liveness.alive(handle)).collect();
        let ended = wanted.handles.iter().zip(&alive).filter(|(_, alive)| **alive == Some(false));
        let instances = instances_after(ended.filter_map(|(h, _)| process_of(h)), &processes)?;
        Ok(Seen { sockets, alive, processes, instances, gpus, gpu_programs, gpu_error })
    }
}

/// The allocations in the environments of all processes that may descend from one of `ended`.
fn instances_after<'a>(
    ended: impl Iterator<Item = &'a v1::Process>,
    all: &Processes,
) -> io::Result<BTreeSet<AllocationId>> {
    let Some(first) = ended.map(|process| process.start_ticks).min() else {
        return Ok(BTreeSet::new());
    };
    let later = all.iter().filter(|process| process.start_ticks >= first);
    later.filter_map(|process| instance_of(process.pid).transpose()).collect()
}

fn process_of(handle: &Handle) -> Option<&v1::Process> {
    match handle {
        Handle::Process(process) => Some(process),
        Handle::Cgroup(_) | Handle::Container(_) => None,
    }
}

/// Checks whether handles are alive. A process that was found is alive. A process that was not found has ended only
/// if all processes of the host are visible; else its state is unknown.
struct LivenessCheck<'a> {
    processes: &'a Processes,
    sees_all_processes: bool,
    cgroups: Option<cgroups::Hierarchies>,
}

impl<'a> LivenessCheck<'a> {
    fn new(processes: &'a Processes, handles: &[Handle]) -> Self {
        let of_processes = handles.iter().any(|handle| process_of(handle).is_some());
        let of_cgroups = handles.iter().any(|handle| process_of(handle).is_none());
        LivenessCheck {
            processes,
            sees_all_processes: of_processes && processes::blind_spot().is_none(),
            cgroups: of_cgroups.then(cgroups::Hierarchies::mounted).and_then(Result::ok),
        }
    }

    fn alive(&self, handle: &Handle) -> Option<bool> {
        match handle {
            Handle::Process(process) => match self.processes.is_alive(process) {
                true => Some(true),
                false => {
                    let all_seen = self.sees_all_processes && self.processes.unread.is_none();
                    all_seen.then_some(false)
                }
            },
            Handle::Cgroup(path) => self.cgroups.as_ref()?.is_populated(path),
            Handle::Container(id) => self.cgroups.as_ref()?.is_container_populated(id),
        }
    }
}

/// Sends a signal to all processes of a container or cgroup for which this process has the permission.
pub(crate) fn signal_contained(handle: &Handle, signal: Signal) {
    let Ok(cgroups) = cgroups::Hierarchies::mounted() else { return };
    for pid in cgroups.processes(handle).into_iter().filter_map(Pid::from_raw) {
        let _ = kill_process(pid, signal); // it may have ended
    }
}

/// Adds the boot id to a handle, so that the worker's agent can check it. The error says why the agent could not.
pub(crate) fn liveness_of(handle: Handle) -> Result<v1::Liveness, String> {
    if matches!(handle, Handle::Process(_)) && processes::in_time_namespace() {
        return Err("in this time namespace, start times differ from those of the agent".into());
    }
    let boot_id = boot_id().map_err(|error| format!("cannot read the boot id: {error}"))?;
    Ok(v1::Liveness { boot_id, handle: Some(handle) })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// nginx does this: it binds its port, passes the socket to a child, and exits.
    #[test]
    fn owners_of_a_socket_are_looked_up_again_when_they_have_ended() {
        let host = Linux::new(Box::new(gpus::NoGpus));
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        let wanted = SampleRequest { ports: vec![port..=port], handles: vec![] };
        host.look(&wanted).unwrap();
        let mut child = std::process::Command::new("true").spawn().unwrap();
        let ended = child.id();
        child.wait().unwrap();
        for pids in guard(&host.owners).of.values_mut() {
            *pids = [ended].into();
        }
        let seen = host.look(&wanted).unwrap();
        assert!(seen.sockets[0].1.contains(&std::process::id()), "{:?}", seen.sockets);
    }

    #[test]
    fn sample_has_the_owners_of_ports_and_the_state_of_handles() {
        let host = Linux::new(Box::new(gpus::NoGpus));
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        let pid = std::process::id();
        let me = v1::Process { pid, start_ticks: start_ticks(pid).unwrap() };
        let gone = v1::Process { start_ticks: me.start_ticks - 1, ..me };
        let handles = [me, gone].map(Handle::Process).to_vec();
        let seen = host.look(&SampleRequest { ports: vec![port..=port], handles }).unwrap();
        assert_eq!(seen.sockets.len(), 1);
        assert!(seen.sockets[0].1.contains(&pid));
        assert!(seen.processes.belongs(pid, &Handle::Process(me)));
        let sees_all = processes::blind_spot().is_none();
        assert_eq!(seen.alive, [Some(true), sees_all.then_some(false)]);
        drop(listener);
        crate::testing::eventually(|| {
            let request = SampleRequest { ports: vec![port..=port], handles: vec![] };
            let left = host.look(&request).unwrap().sockets;
            if left.is_empty() { Ok(()) } else { Err(left) }
        });
    }
}
