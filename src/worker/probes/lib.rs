//! Access to the host: its sockets, processes, cgroups, GPUs and firewall rules.
//!
//! The agent and `run` read the host only through the trait [`Host`]. The rest of the agent
//! consists of rules over a sample ([`Seen`]), so tests can run the rules over a fake host.
//! [`Linux`] is the real implementation.
//!
//! An error of a probe means "unknown", and never "absent" ([`absence`]). Reads from the processes
//! of users have limits of size and time ([`bounded`]).
//!
//! The probes block, because they read `/proc` and wait for the kernel. Asynchronous callers use
//! `portwarden_util::spawn_blocking`.

#![expect(clippy::disallowed_types, reason = "this crate is the adapter to the host")]
#![expect(clippy::single_range_in_vec_init, reason = "probes take lists of port ranges")]
#![cfg_attr(test, expect(clippy::disallowed_methods, reason = "a test polls the GPU driver"))]

mod absence;
pub mod accounts;
mod amd;
mod bounded;
mod call;
mod capacity;
pub mod cgroups;
mod clock;
pub mod devices;
mod driver;
mod firewall;
mod gpu_program;
mod gpu_users;
pub mod gpus;
mod identity;
mod local_ports;
pub mod loopback;
pub mod memory;
mod netlink;
mod nvidia;
mod pinned;
pub mod probe;
mod process_tree;
pub mod processes;
mod proxies;
mod ranges;
mod runner;
mod shown_grants;
pub mod sockets;
#[cfg(any(test, feature = "testing"))]
pub mod stand_in;
#[cfg(test)]
mod testing;

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use portwarden_proto::v1;
use portwarden_proto::v1::liveness::Handle;
use rustix::process::{Pid, Signal, kill_process};

pub use self::absence::{GONE, absent_if};
use self::bounded::read_each;
pub use self::capacity::Capacity;
pub use self::clock::{boot_clock, wall_clock_ms};
pub use self::driver::Driver;
use self::firewall::Firewall;
pub use self::gpu_program::{GpuProgram, MPS_SERVER};
pub use self::gpu_users::{GpuUsers, Use};
use self::gpus::{DriverError, GpuSeen, Gpus};
pub use self::identity::{boot_id, host_name};
pub use self::nvidia::answers;
pub use self::pinned::PinnedProcess;
pub use self::process_tree::{Process, Processes, UNKNOWN_START};
pub use self::processes::{
    AllocationId, NAME_VARIABLE, TOKEN_VARIABLE, is_instance, pid_namespace, read_starts,
    sees_other_users,
};
use self::processes::{Owners, instance_of};
pub use self::processes::{describe as describe_process, start_ticks};
pub use self::proxies::is_port_proxy;
use self::proxies::{Containers, Target};
pub use self::ranges::{LocalPorts, NODE_PORTS};
pub use self::runner::{local_process, own_process, own_runner};
pub use self::shown_grants::{ShownGrant, ShownGrants};
use self::sockets::{Socket, SocketState};

/// The ports and liveness handles to look at in one sample.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct SampleRequest {
    pub ports: Vec<RangeInclusive<u16>>,
    pub handles: Vec<Handle>,
}

/// A sample of the host.
#[derive(Debug, Clone, Default)]
pub struct Seen {
    /// The sockets on the requested ports, each with the processes that have it open, as far as
    /// they are known. A port that a firewall rule publishes appears as a listening socket, with
    /// the processes of the container that the rule leads to.
    pub sockets: Vec<(Socket, BTreeSet<u32>)>,
    /// Not all file descriptors were read, so a socket without processes may have some.
    pub may_miss_owners: bool,
    /// The addresses that this host certainly has. They are read only if a socket listens at one
    /// specific address other than loopback.
    pub addresses: Vec<IpAddr>,
    /// Not all firewall rules are readable. It is set together with `addresses`.
    pub may_miss_forwarding: bool,
    /// For each requested handle, whether it is alive; `None` if that cannot be determined on this
    /// host.
    pub alive: Vec<Option<bool>>,
    pub processes: Processes,
    /// A process that `processes` lacks has certainly ended. This is set only if there are handles.
    pub has_all_processes: bool,
    /// The allocations that the environments of living processes name, each with such a process.
    /// They are read only if the process of a handle has ended.
    pub instances: BTreeSet<(AllocationId, u32)>,
    /// The users with a process whose environment is needed, but unknown. `None` if that user is
    /// root or unknown.
    pub unread_users: BTreeSet<Option<String>>,
    /// `None` if the host has no GPU driver, or if the GPUs cannot be read.
    pub gpus: Option<gpus::Look>,
    /// This process cannot see all others, so the driver's lists may lack some.
    pub may_miss_gpu_processes: bool,
    /// The processes on GPUs that could be read, by their pids.
    pub gpu_programs: BTreeMap<u32, GpuProgram>,
    /// The reason for which the GPUs cannot be read.
    pub gpu_error: Option<DriverError>,
}

impl Seen {
    /// Reads the programs on the GPUs of the sample. `processes` must have been read.
    pub fn read_gpu_programs(&mut self) {
        self.gpu_programs =
            read_each(self.processes.select(&self.pids_on_gpus()), GpuProgram::read);
    }

    fn pids_on_gpus(&self) -> BTreeSet<u32> {
        let Some(look) = &self.gpus else { return BTreeSet::new() };
        let late = look.late.values().flat_map(|late| &late.gpus);
        look.gpus.iter().chain(late).flat_map(|gpu| gpu.processes.keys().copied()).collect()
    }

    /// Whether a process on a GPU certainly belongs to the holder. A daemon has left the holder's
    /// process tree, but still has its environment.
    pub fn is_process_of(&self, pid: u32, held: &v1::Allocation) -> bool {
        let names_holder = |program: &GpuProgram| match &program.instance {
            Some(instance) => is_instance(instance, held),
            None => program.allocation.as_ref() == Some(&held.name),
        };
        held.handle().is_some_and(|handle| self.processes.belongs(pid, handle))
            || self.gpu_programs.get(&pid).is_some_and(names_holder)
    }

    /// Whether a process is a part of a desktop, or the server of MPS. It may still belong to a
    /// holder.
    pub fn is_resident(&self, pid: u32, gpu: &GpuSeen) -> bool {
        self.gpu_programs.get(&pid).is_some_and(|program| program.is_resident(pid, gpu))
    }

    /// Whether a second program would fail on this GPU because of its compute mode.
    ///
    /// If the one process is the server of MPS, it computes for many programs. The control daemon
    /// of MPS proves nothing, because it may serve only the GPUs of one job.
    pub fn admits_one_program(&self, gpu: &GpuSeen) -> bool {
        let mut programs = gpu.processes.keys().filter_map(|pid| self.gpu_programs.get(pid));
        gpu.is_in_exclusive_mode && !programs.any(GpuProgram::is_mps_server)
    }

    /// Finds a process that may be an orphan of the allocation's instance: it runs on a GPU that
    /// only this allocation holds, is no resident, and was started after the process of the handle.
    /// This finds daemons that have left the session and cleared their environment.
    pub fn orphan_on_gpus(&self, held: &v1::Allocation) -> Option<u32> {
        let root = process_of(held.handle()?)?;
        let look = self.gpus.as_ref()?;
        let whole = held.gpus.iter().filter(|gpu| gpu.exclusive);
        let gpus = whole.filter_map(|gpu| look.find(gpu.index, &gpu.uuid));
        let pids = gpus.flat_map(|gpu| GpuUsers::new(self, gpu, &[held]).non_residents());
        let pids = Vec::from_iter(pids);
        let mut on_gpus = self.processes.select(&pids);
        on_gpus.find(|process| process.start_ticks >= root.start_ticks).map(|process| process.pid)
    }

    /// Reads the environments of the processes that have started at `start_ticks` or later. Returns
    /// the allocations that they name, by pid.
    pub fn read_instances(&mut self, start_ticks: u64) -> BTreeMap<u32, AllocationId> {
        let read = move |pid| match absent_if(&[GONE], processes::start_ticks(pid))? {
            Some(start) if start >= start_ticks => instance_of(pid),
            _ => Ok(None),
        };
        let named = read_each(self.processes.iter(), read);
        self.unread_users = processes::unread_users(&self.processes, &named);
        named.into_iter().filter_map(|(pid, instance)| Some((pid, instance?))).collect()
    }

    /// Whether an unknown environment may name this allocation. The programs of a Unix user run as
    /// that user, or as root below `sudo`. Those of root and of a scheduler can run as any user.
    pub fn may_miss_instance(&self, held: &v1::Allocation) -> bool {
        let holder = &held.granted_by;
        let is_ordinary = holder.strip_prefix("unix:").is_some_and(|account| account != "root");
        let may_run_as = |user: &String| !is_ordinary || user == holder;
        self.unread_users.iter().any(|user| user.as_ref().is_none_or(may_run_as))
    }

    /// Whether [`Seen::orphan_on_gpus`] may miss a process, because the driver or one of these GPUs
    /// has not responded.
    pub fn may_miss_orphan(&self, held: &v1::Allocation) -> bool {
        let is_unread = |gpu: &v1::Gpu| match &self.gpus {
            None => self.gpu_error.is_some(),
            Some(look) => !look.pending.is_empty() && look.find(gpu.index, &gpu.uuid).is_none(),
        };
        held.handle().and_then(process_of).is_some()
            && held.gpus.iter().any(|gpu| gpu.exclusive && is_unread(gpu))
    }
}

/// A host that an agent or `run` can look at.
pub trait Host: Send + Sync + 'static {
    fn identity(&self) -> io::Result<v1::Identity>;
    fn local_ports(&self) -> io::Result<LocalPorts>;
    /// The reasons for which the host is only partly visible, as text. The agent logs them when it
    /// starts.
    fn blind_spots(&self) -> Vec<String>;
    /// Takes one sample.
    fn look(&self, wanted: &SampleRequest) -> io::Result<Seen>;
    /// Reads the environments of all processes. By default none shows a grant.
    fn shown_grants(&self) -> io::Result<ShownGrants> {
        Ok(ShownGrants::default())
    }
    /// As [`Gpus::keep_closed`].
    fn keep_gpu_driver_closed(&self, _is_closed: bool) {}
    /// The name that the user of a process has as a caller. `None` if the process has ended.
    fn user_of(&self, pid: u32) -> Option<String>;
    /// The CPUs and the memory that claims can reserve. By default there are none.
    fn capacity(&self) -> io::Result<Capacity> {
        Ok(Capacity::default())
    }
    /// The bytes of host memory that a process and its descendants use. The call can hang
    /// ([`memory`]).
    fn used_memory(&self, _root: v1::Process) -> io::Result<u64> {
        Err(io::ErrorKind::Unsupported.into())
    }
}

/// The owners of sockets are looked up again after this many samples. The lookup scans the file
/// descriptors of all processes, so it is avoided while every requested socket is known and has a
/// living owner. But a socket can get additional owners.
const OWNERS_RESCAN_SAMPLES: u32 = 12;
/// How long a sample checks cgroups and containers.
const CGROUPS_TIMEOUT: Duration = Duration::from_secs(2);

/// This host.
pub struct Linux {
    gpus: Box<dyn Gpus>,
    owners: Mutex<SocketOwners>,
    firewall: Mutex<Firewall>,
}

/// The processes that have each socket open, as of the last scan.
#[derive(Default)]
struct SocketOwners {
    last: Owners,
    samples: u32,
}

impl SocketOwners {
    fn of(&mut self, sockets: &[Socket], all: &Processes) -> &Owners {
        self.samples += 1;
        let inodes: BTreeSet<_> =
            sockets.iter().map(|socket| socket.inode).filter(|inode| *inode != 0).collect();
        // An owner may have passed its socket to a child and exited.
        let is_known = |pids: &BTreeSet<u32>| {
            (pids.is_empty() && !self.last.is_partial) || pids.iter().any(|pid| all.lives(*pid))
        };
        let known = inodes.iter().all(|inode| self.last.of.get(inode).is_some_and(is_known));
        if !known || (self.samples >= OWNERS_RESCAN_SAMPLES && !inodes.is_empty()) {
            *self = SocketOwners { last: processes::owners(&inodes, all), samples: 0 };
        }
        &self.last
    }
}

impl Linux {
    pub fn new(gpus: Box<dyn Gpus>) -> Self {
        Linux { gpus, owners: Mutex::default(), firewall: Mutex::default() }
    }

    /// Adds the sockets to a sample, with their owners.
    fn add_sockets(&self, sockets: Vec<Socket>, seen: &mut Seen) {
        let mut owners = self.owners.lock();
        let owners = owners.of(&sockets, &seen.processes);
        let owned = |s: Socket| (s, owners.of.get(&s.inode).cloned().unwrap_or_default());
        seen.sockets = sockets.into_iter().map(owned).collect();
        seen.may_miss_owners = owners.is_partial;
    }

    /// The requested ports that a firewall rule publishes, each with the address that the rule
    /// sends connections to, if it is known.
    fn published(&self, wanted: &[RangeInclusive<u16>]) -> io::Result<Vec<(u16, Option<IpAddr>)>> {
        let mut firewall = self.firewall.lock();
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

    fn shown_grants(&self) -> io::Result<ShownGrants> {
        shown_grants::read()
    }

    fn keep_gpu_driver_closed(&self, is_closed: bool) {
        self.gpus.keep_closed(is_closed);
    }

    fn user_of(&self, pid: u32) -> Option<String> {
        processes::user_of(pid)
    }

    fn capacity(&self) -> io::Result<Capacity> {
        Capacity::detect()
    }

    fn used_memory(&self, root: v1::Process) -> io::Result<u64> {
        if start_ticks(root.pid)? != root.start_ticks {
            return Err(io::Error::other("the process has ended, or is in another PID namespace"));
        }
        let mut pids = memory::descendants(root.pid)?;
        pids.insert(root.pid);
        memory::used_bytes(&pids)
    }

    fn look(&self, wanted: &SampleRequest) -> io::Result<Seen> {
        let SampleRequest { ports, handles } = wanted;
        let mut sockets = sockets::sockets(ports)?;
        sockets.retain(|socket| socket.state != SocketState::Closing);
        let published = self.published(ports)?;

        let mut seen = Seen::default();
        match self.gpus.look() {
            Ok(gpus) => seen.gpus = gpus,
            Err(error) => seen.gpu_error = Some(error),
        }
        seen.may_miss_gpu_processes = seen.gpus.is_some() && processes::blind_spot().is_some();

        let on_gpus = seen.pids_on_gpus();
        if !(handles.is_empty() && sockets.is_empty() && on_gpus.is_empty()) {
            seen.processes = processes::processes()?;
        }
        let named = handles.iter().filter_map(process_of).map(|process| process.pid);
        let compared: BTreeSet<_> = named.chain(on_gpus.iter().copied()).collect();
        read_starts(&mut seen.processes, |process| {
            process.pids().any(|pid| compared.contains(&pid))
        });

        self.add_sockets(sockets, &mut seen);
        add_addresses(&mut seen);
        let owners = add_containers(published, &mut seen);
        seen.read_gpu_programs();

        // Only the handle of a container or a cgroup needs the cgroups of the processes.
        if handles.iter().any(|handle| process_of(handle).is_none()) {
            let users = seen.processes.select(owners.union(&on_gpus));
            let mut cgroups = read_each(users, processes::cgroups_of);
            seen.gpu_programs.retain(|pid, _| cgroups.contains_key(pid));
            for process in seen.processes.iter_mut() {
                process.cgroups = cgroups.remove(&process.pid).unwrap_or_default();
            }
        }

        seen.has_all_processes = !handles.is_empty()
            && seen.processes.unread.is_none()
            && processes::blind_spot().is_none();
        seen.alive = check_liveness(handles, &seen);
        let ended = handles.iter().zip(&seen.alive).filter(|(_, alive)| **alive == Some(false));
        let starts = ended.filter_map(|(handle, _)| Some(process_of(handle)?.start_ticks));
        if let Some(first) = starts.min() {
            let named = seen.read_instances(first).into_iter();
            seen.instances = named.map(|(pid, instance)| (instance, pid)).collect();
        }
        Ok(seen)
    }
}

/// Adds the addresses of this host to a sample, if [`loopback::Listeners`] needs them.
fn add_addresses(seen: &mut Seen) {
    let is_specific = |Socket { state, address, .. }: &Socket| {
        *state == SocketState::Listening && !address.is_unspecified() && !address.is_loopback()
    };
    if !seen.sockets.iter().any(|(socket, _)| is_specific(socket)) {
        return;
    }

    seen.may_miss_forwarding = firewall::blind_spot().is_some();
    match proxies::addresses(std::process::id(), usize::MAX) {
        Ok(addresses) => seen.addresses = addresses,
        Err(error) => tracing::debug!(%error, "cannot read the addresses of this host"),
    }
}

/// Adds the ports that firewall rules publish to a sample, and links the port proxies to their
/// containers. Returns all processes behind the ports of the sample.
fn add_containers(published: Vec<(u16, Option<IpAddr>)>, seen: &mut Seen) -> BTreeSet<u32> {
    let containers = Containers::of(&seen.processes);
    for (port, to) in published {
        let socket = Socket::listener(port);
        seen.sockets.push((socket, containers.behind(to.map(Target::Address))));
    }
    let mut owners = seen.sockets.iter().flat_map(|(_, pids)| pids).copied().collect();
    let mut served = containers.served_by(&owners);
    owners.extend(served.values().flatten());
    for process in seen.processes.iter_mut() {
        process.serves = served.remove(&process.pid).unwrap_or_default();
    }
    owners
}

fn process_of(handle: &Handle) -> Option<&v1::Process> {
    match handle {
        Handle::Process(process) => Some(process),
        Handle::Cgroup(_) | Handle::Container(_) => None,
    }
}

/// Checks whether handles are alive. A process that was found is alive. A process that was not
/// found has ended only if all processes of the host are visible; else its state is unknown.
///
/// Each cgroup and container needs reads of its own. Those that are left after [`CGROUPS_TIMEOUT`]
/// are unknown.
fn check_liveness(handles: &[Handle], seen: &Seen) -> Vec<Option<bool>> {
    let is_alive = seen.processes.liveness();
    let began = Instant::now();
    let cgroups = LazyCell::new(|| cgroups::Hierarchies::mounted().ok());
    let check = |handle: &Handle| match handle {
        Handle::Process(process) if is_alive(process) => Some(true),
        Handle::Process(_) => seen.has_all_processes.then_some(false),
        _ if began.elapsed() > CGROUPS_TIMEOUT => None,
        Handle::Cgroup(path) => cgroups.as_ref()?.is_populated(path),
        Handle::Container(id) => cgroups.as_ref()?.is_container_populated(id),
    };
    handles.iter().map(check).collect()
}

/// Sends a signal to all processes of a container or cgroup for which this process has the
/// permission.
pub fn signal_contained(handle: &Handle, signal: Signal) {
    let Ok(cgroups) = cgroups::Hierarchies::mounted() else { return };
    for pid in cgroups.processes(handle).into_iter().filter_map(Pid::from_raw) {
        let _ = kill_process(pid, signal); // it may have ended
    }
}

/// Adds the boot id to a handle, so that the worker's agent can check it. The error says why the
/// agent could not.
pub fn liveness_of(handle: Handle) -> Result<v1::Liveness, String> {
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
        for pids in host.owners.lock().last.of.values_mut() {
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
