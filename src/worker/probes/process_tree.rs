//! Rules over a snapshot of `/proc`: whether the process of a handle is alive, and which processes
//! belong to an instance.

use std::collections::{BTreeMap, BTreeSet};
use std::iter::successors;

use portwarden_proto::v1;

/// The start time of a process whose start was not read. Such a process matches every handle with
/// its pid, and counts as younger than all others. Both keep an allocation from being reclaimed.
pub const UNKNOWN_START: u64 = u64::MAX;
/// Maximum number of ancestors that are searched for the process, group or session of a handle.
const ANCESTORS_MAX: usize = 64;

/// A process, as it is visible in the agent's PID namespace.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Process {
    pub pid: u32,
    /// The real user id.
    pub uid: u32,
    pub name: String,
    pub parent: u32,
    pub group: u32,
    pub session: u32,
    /// Start time in clock ticks since the boot. It distinguishes the process from a later one with
    /// the same pid. It is read only where a rule needs it, and is `u64::MAX` otherwise.
    pub start_ticks: u64,
    /// All threads have ended, and the parent has not reaped the process yet.
    pub dead: bool,
    /// The pids in the PID namespaces below the agent's.
    pub inner_pids: Vec<u32>,
    /// The paths in the cgroup hierarchies. They are read only for the owners of ports and GPUs.
    pub cgroups: Vec<String>,
    /// If this is the port proxy of a container: the processes of that container.
    pub serves: BTreeSet<u32>,
}

impl Process {
    /// Whether a handle names this process.
    pub fn is(&self, handle: &v1::Process) -> bool {
        [handle.start_ticks, UNKNOWN_START].contains(&self.start_ticks)
            && self.pids().any(|pid| pid == handle.pid)
    }

    /// The pids by which a handle can name this process.
    pub fn pids(&self) -> impl Iterator<Item = u32> {
        self.inner_pids.iter().copied().chain([self.pid])
    }
}

/// All processes that are visible to the agent.
#[derive(Debug, Clone, Default)]
pub struct Processes {
    by_pid: BTreeMap<u32, Process>,
    /// The reason for which an existing process could not be read. If it is set, a process that is
    /// missing here may be alive.
    pub unread: Option<String>,
}

impl FromIterator<Process> for Processes {
    fn from_iter<I: IntoIterator<Item = Process>>(processes: I) -> Self {
        let by_pid = processes.into_iter().map(|process| (process.pid, process)).collect();
        Processes { by_pid, unread: None }
    }
}

impl Processes {
    /// The result of a scan that has failed as a whole.
    pub fn unknown(why: String) -> Self {
        Processes { by_pid: BTreeMap::new(), unread: Some(why) }
    }

    pub fn iter(&self) -> impl Iterator<Item = &Process> {
        self.by_pid.values()
    }

    /// The processes with these pids, as far as they exist.
    pub fn select<'a>(
        &self,
        pids: impl IntoIterator<Item = &'a u32>,
    ) -> impl Iterator<Item = &Process> {
        pids.into_iter().filter_map(|pid| self.by_pid.get(pid))
    }

    pub fn iter_mut(&mut self) -> impl Iterator<Item = &mut Process> {
        self.by_pid.values_mut()
    }

    /// Whether the process of a handle is alive, or any process of its process group or session.
    /// Children continue to use the ports after the process itself has ended. The kernel does not
    /// reuse a pid while a group or session has that number.
    ///
    /// A handle from an inner PID namespace is found by its start time and its pid in that
    /// namespace.
    pub fn is_alive(&self, handle: &v1::Process) -> bool {
        self.liveness()(handle)
    }

    /// Returns [`Processes::is_alive`] for many handles: it indexes the processes once.
    pub fn liveness(&self) -> impl Fn(&v1::Process) -> bool {
        let (mut starts, mut groups) = (BTreeSet::new(), BTreeSet::new());
        for process in self.iter().filter(|process| !process.dead) {
            starts.extend(process.pids().map(|pid| (pid, process.start_ticks)));
            groups.extend([process.group, process.session]);
        }
        move |handle| {
            let is_reused = self.by_pid.get(&handle.pid).is_some_and(|process| !process.is(handle));
            starts.contains(&(handle.pid, handle.start_ticks))
                || starts.contains(&(handle.pid, UNKNOWN_START))
                || (groups.contains(&handle.pid) && !is_reused)
        }
    }

    /// Whether the process with this pid exists and has not ended.
    pub fn lives(&self, pid: u32) -> bool {
        self.by_pid.get(&pid).is_some_and(|process| !process.dead)
    }

    /// Whether a process belongs to the instance that a handle names. At least one of these
    /// conditions must hold:
    ///
    /// - It is the process of the handle, descends from it, or is in its process group or session.
    /// - It is in the cgroup or container of the handle.
    /// - It is the port proxy of such a process.
    pub fn belongs(&self, pid: u32, handle: &v1::liveness::Handle) -> bool {
        let Some(process) = self.by_pid.get(&pid) else { return false };
        let mut served = self.select(&process.serves);
        self.is_part_of(process, handle) || served.any(|served| self.is_part_of(served, handle))
    }

    fn is_part_of(&self, process: &Process, handle: &v1::liveness::Handle) -> bool {
        use v1::liveness::Handle;
        let in_cgroup = |inside: &dyn Fn(&str) -> bool| process.cgroups.iter().any(|c| inside(c));
        match handle {
            Handle::Process(root) => self.descends(process, root),
            Handle::Cgroup(path) => in_cgroup(&|cgroup| is_below(cgroup, path)),
            Handle::Container(id) => in_cgroup(&|cgroup| names_container(cgroup, id)),
        }
    }

    fn descends(&self, process: &Process, root: &v1::Process) -> bool {
        self.ancestry(process).take(ANCESTORS_MAX).any(|process| {
            process.is(root) || process.group == root.pid || process.session == root.pid
        })
    }

    /// Whether the process `pid` descends from `ancestor`; process groups do not count.
    pub fn is_below(&self, pid: u32, ancestor: u32) -> bool {
        let Some(process) = self.by_pid.get(&pid) else { return false };
        self.ancestry(process).skip(1).any(|process| process.pid == ancestor)
    }

    /// The pids of all processes that descend from `ancestor`. The depth of other process trees
    /// adds no cost.
    pub fn descendants(&self, ancestor: u32) -> BTreeSet<u32> {
        let edges: BTreeSet<_> = self.iter().map(|process| (process.parent, process.pid)).collect();
        let mut found = BTreeSet::new();
        let mut pending = vec![ancestor];
        while let Some(parent) = pending.pop() {
            let children = edges.range((parent, 0)..=(parent, u32::MAX)).map(|(_, pid)| *pid);
            pending.extend(children.filter(|pid| found.insert(*pid)));
        }
        found
    }

    /// The process itself, its parent, its grandparent, and so on.
    fn ancestry<'a>(&'a self, process: &'a Process) -> impl Iterator<Item = &'a Process> {
        let parent =
            |of: &&Process| self.by_pid.get(&of.parent).filter(|parent| parent.pid != of.pid);
        // The snapshot is not atomic, so parents may form a cycle. The length is limited for that
        // case.
        successors(Some(process), parent).take(self.by_pid.len() + 1)
    }
}

/// Whether a cgroup is the one at `path` or below it.
fn is_below(cgroup: &str, path: &str) -> bool {
    let (cgroup, path) = (cgroup.trim_matches('/'), path.trim_matches('/'));
    cgroup == path || cgroup.strip_prefix(path).is_some_and(|rest| rest.starts_with('/'))
}

/// Whether a part of the path names this container, in one of the formats of container runtimes:
/// `/docker/<id>`, `docker-<id>.scope` or `cri-containerd-<id>.scope`. The id may be shortened.
pub fn names_container(cgroup: &str, id: &str) -> bool {
    cgroup.split('/').any(|part| {
        let part = part.strip_suffix(".scope").unwrap_or(part);
        part.rsplit(['-', ':']).next().is_some_and(|name| name.starts_with(id))
    })
}

#[cfg(test)]
mod tests {
    use v1::liveness::Handle;

    use super::*;

    fn process(pid: u32, parent: u32, group: u32) -> Process {
        let start_ticks = u64::from(pid) * 100;
        Process { pid, parent, group, session: 1, start_ticks, ..Process::default() }
    }

    fn handle(pid: u32) -> v1::Process {
        v1::Process { pid, start_ticks: u64::from(pid) * 100 }
    }

    #[test]
    fn handle_does_not_match_a_later_process_with_the_same_pid() {
        let processes: Processes = [process(1, 0, 1), process(50, 1, 50)].into_iter().collect();
        assert!(processes.is_alive(&handle(50)));
        assert!(!processes.is_alive(&v1::Process { pid: 50, start_ticks: 4_999 }));
        assert!(!processes.is_alive(&handle(51)));
    }

    #[test]
    fn remaining_processes_of_the_group_keep_a_handle_alive() {
        let left: Processes = [process(1, 0, 1), process(60, 1, 50)].into_iter().collect();
        assert!(left.is_alive(&handle(50)));
        // The pid was reused, so the process group belongs to the new process, too.
        let reused = Process { start_ticks: 9_999, ..process(50, 1, 50) };
        let reused: Processes = [reused, process(60, 50, 50)].into_iter().collect();
        assert!(!reused.is_alive(&handle(50)));
    }

    #[test]
    fn zombies_do_not_keep_a_handle_alive() {
        let dead = Process { dead: true, ..process(50, 1, 50) };
        assert!(!Processes::from_iter([dead.clone()]).is_alive(&handle(50)));
        assert!(Processes::from_iter([dead, process(60, 50, 50)]).is_alive(&handle(50)));
    }

    #[test]
    fn handle_from_an_inner_pid_namespace_is_found() {
        let inner = Process { start_ticks: 700, inner_pids: vec![7], ..process(4242, 1, 4242) };
        let processes = Processes::from_iter([inner]);
        assert!(processes.is_alive(&handle(7)));
        assert!(!processes.is_alive(&handle(8)));
    }

    #[test]
    fn descendants_belong_to_an_instance_and_other_processes_do_not() {
        let tree = [process(1, 0, 1), process(50, 1, 50), process(51, 50, 51), process(52, 51, 51)];
        let processes: Processes = tree.into_iter().chain([process(90, 1, 90)]).collect();
        let root = Handle::Process(handle(50));
        for pid in [50, 51, 52] {
            assert!(processes.belongs(pid, &root), "{pid}");
        }
        for pid in [1, 90, 91] {
            assert!(!processes.belongs(pid, &root), "{pid}");
        }
        let below: Vec<_> = [1, 50, 51, 52, 90, 91]
            .into_iter()
            .filter(|pid| processes.is_below(*pid, 50))
            .collect();
        assert_eq!(below, [51, 52]);
        assert_eq!(processes.descendants(50), [51, 52].into());
    }

    #[test]
    fn port_proxy_belongs_to_its_container_only() {
        let in_container = |pid, id: &str| Process {
            cgroups: vec![format!("/system.slice/docker-{id}.scope")],
            ..process(pid, 1, pid)
        };
        let (own, other) = ("0123456789ab", "ba9876543210");
        let proxy = Process { serves: [50].into(), ..process(90, 1, 90) };
        let processes: Processes =
            [process(1, 0, 1), in_container(50, own), in_container(60, other), proxy]
                .into_iter()
                .collect();
        assert!(processes.belongs(90, &Handle::Container(own.into())));
        assert!(processes.belongs(90, &Handle::Process(handle(50))));
        assert!(!processes.belongs(90, &Handle::Container(other.into())));
    }

    #[test]
    fn cgroups_and_containers_are_matched_by_path() {
        let path = "/system.slice/docker-0123456789abcdef0123.scope/worker";
        let inside = Process { cgroups: vec![path.into()], ..process(50, 1, 50) };
        let processes = Processes::from_iter([inside]);
        for (handle, belongs) in [
            (Handle::Cgroup("system.slice/docker-0123456789abcdef0123.scope".into()), true),
            (Handle::Cgroup("/system.slice".into()), true),
            (Handle::Cgroup("/system".into()), false),
            (Handle::Container("0123456789ab".into()), true),
            (Handle::Container("123456789abc".into()), false),
        ] {
            assert_eq!(processes.belongs(50, &handle), belongs, "{handle:?}");
        }
        for cgroup in [
            "/docker/0123456789ab",
            "/kubepods/pod1/cri-containerd-0123456789ab.scope",
            "/k8s.io:cri-containerd:0123456789ab",
        ] {
            assert!(names_container(cgroup, "0123456789ab"), "{cgroup}");
        }
    }

    #[test]
    fn process_with_an_unknown_start_keeps_only_handles_with_its_pid_alive() {
        let unread = Process { start_ticks: UNKNOWN_START, ..process(50, 1, 1) };
        let processes = Processes::from_iter([unread]);
        assert!(processes.is_alive(&handle(50)) && !processes.is_alive(&handle(51)));
    }
}
