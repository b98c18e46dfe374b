//! Derives the rules from the machine and its allocations, without any I/O.
//!
//! For example, alice (user 1001) is granted GPU 0 and port 20000, and `run` then starts her
//! program in cgroup 77:
//!
//! ```text
//! the machine      Managed(GPU 0)  Managed(20000)
//! after the grant  User(GPU 0, 1001)  User(20000, 1001)
//! after the start  Cgroup(GPU 0, 77)  User(20000, 1001)  Cgroup(20000, 77)  Job(77)
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv6Addr;

use portwarden_identity::unix_account;
use portwarden_proto::v1;
use serde::{Deserialize, Serialize};

use crate::rule::{Resource, Rule};

/// The value of `--enforce`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, clap::ValueEnum)]
pub enum Scope {
    #[default]
    All,
    Gpus,
    Ports,
}

impl Scope {
    pub fn has_gpus(self) -> bool {
        self != Scope::Ports
    }

    pub fn has_ports(self) -> bool {
        self != Scope::Gpus
    }
}

/// Identifies an allocation also across a restore, which changes its token and the names of
/// certificates. The Unix user is a part of the key, because anybody can claim the name and the uid
/// after a restore.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct AllocationKey {
    pub name: String,
    uid: String,
    user: Option<String>,
}

impl From<&v1::Allocation> for AllocationKey {
    fn from(held: &v1::Allocation) -> Self {
        let (name, uid) = (held.name.clone(), held.uid.clone());
        AllocationKey { name, uid, user: unix_account(&held.granted_by) }
    }
}

/// The device nodes that a process must open to use a GPU or a MIG slice.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GpuDevices {
    pub nodes: Vec<Resource>,
    pub drives_display: bool,
}

/// The parts of an agent's sample on which the rules depend.
#[derive(Default)]
pub struct Observation {
    /// The UUIDs of the GPUs that the worker offers, or is about to offer, by their indexes.
    pub gpus: BTreeMap<u32, String>,
    /// The GPUs of the driver by their UUIDs, including those that the worker does not offer.
    pub devices: BTreeMap<String, GpuDevices>,
    /// The driver has responded for all of its GPUs.
    pub has_all_devices: bool,
    /// The ports of the worker's ranges that are not reserved, and those of the machine's node.
    pub ports: BTreeSet<u32>,
    pub ports_in_use: BTreeSet<u32>,
    /// Describes the ports that the kernel can assign without a `bind`, which no filter prevents.
    pub ephemeral_overlap: Option<String>,
}

/// The facts about the machine from which rules follow. They survive a restart and an upgrade of
/// the agent.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Machine {
    pub scope: Scope,
    gpus: BTreeMap<u32, String>,
    /// A GPU stays here while the driver does not respond, so that a failure opens nothing.
    devices: BTreeMap<String, GpuDevices>,
    has_all_devices: bool,
    ports: BTreeSet<u32>,
    /// These ports were in use when they became managed. Anybody can bind one of them until it is
    /// granted.
    pub open_ports: BTreeSet<u32>,
    /// The last grant of these ports was private. A server can outlive its grant, so a port stays
    /// here while it is in use.
    private_ports: BTreeSet<u32>,
    /// The users that can open all GPUs outside of jobs.
    pub exempt: BTreeSet<u32>,
    pub addresses: BTreeSet<Ipv6Addr>,
}

/// The cgroups that use an allocation of `run`.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Cgroups {
    pub job: u64,
    /// `None` if the program starts no container.
    pub container: Option<Vec<u64>>,
    /// The agent has begun to kill the job. A process that survives this must not keep the job's
    /// rights.
    #[serde(skip)]
    pub was_killed: bool,
    /// The job was due to be killed, and its cgroup is now empty.
    #[serde(skip)]
    pub has_ended: bool,
}

impl Machine {
    pub fn observe(&mut self, seen: Observation) {
        self.has_all_devices = seen.has_all_devices;
        let is_offered = |uuid: &String| seen.gpus.values().any(|offered| offered == uuid);
        if seen.has_all_devices {
            // An offered GPU may return to the driver, unless another one has its nodes by now.
            self.devices.retain(|uuid, _| is_offered(uuid));
            self.devices.retain(|_, old| seen.devices.values().all(|new| new.nodes != old.nodes));
        }
        self.devices.extend(seen.devices);
        self.gpus = if self.scope.has_gpus() { seen.gpus } else { BTreeMap::new() };
        let ports = if self.scope.has_ports() { seen.ports } else { BTreeSet::new() };
        self.open_ports.extend(seen.ports_in_use.difference(&self.ports));
        self.open_ports.retain(|port| ports.contains(port));
        self.private_ports.retain(|port| seen.ports_in_use.contains(port));
        self.ports = ports;
    }

    /// Records the ports of a current allocation, and returns whether that changes
    /// [`Machine::rules`]. The caller repeats this after [`Machine::observe`].
    pub fn record_ports(&mut self, held: &v1::Allocation) -> bool {
        let mut has_changed = false;
        for port in held.ports.iter().map(|port| port.number) {
            has_changed |= self.open_ports.remove(&port);
            has_changed |= if held.is_private() {
                self.private_ports.insert(port)
            } else {
                self.private_ports.remove(&port)
            };
        }
        has_changed
    }

    /// The indexes of the worker's GPUs, each with its devices if they are known.
    pub fn gpus(&self) -> impl Iterator<Item = (u32, Option<&GpuDevices>)> {
        self.gpus.iter().map(|(index, uuid)| (*index, self.devices.get(uuid)))
    }

    fn nodes_of(&self, index: u32) -> &[Resource] {
        self.gpus.get(&index).and_then(|uuid| self.devices.get(uuid)).map_or(&[], |gpu| &gpu.nodes)
    }

    /// The GPUs of the driver that everybody can open.
    fn open_gpus(&self) -> impl Iterator<Item = &GpuDevices> {
        let is_offered = |uuid| self.gpus.values().any(|offered| offered == uuid);
        let all = self.devices.iter();
        all.filter_map(move |(uuid, gpu)| (gpu.drives_display || !is_offered(uuid)).then_some(gpu))
    }

    /// The nodes that need a right, each with the index of a GPU. MIG slices share the node of
    /// their GPU, which must stay open if one of them is.
    pub fn managed_nodes(&self) -> BTreeMap<Resource, u32> {
        let open: BTreeSet<_> = self.open_gpus().flat_map(|gpu| &gpu.nodes).collect();
        let of_gpu = |index| self.nodes_of(index).iter().map(move |node| (*node, index));
        let nodes = self.gpus.keys().copied().flat_map(of_gpu);
        nodes.filter(|(node, _)| !open.contains(node)).collect()
    }

    /// Whether a job can open no GPU of the machine other than its own.
    pub fn isolates_jobs(&self) -> bool {
        let are_known = self.has_all_devices && self.gpus().all(|(_, devices)| devices.is_some());
        are_known && self.open_gpus().next().is_none()
    }

    /// The rules that do not depend on an allocation.
    pub fn rules(&self) -> BTreeSet<Rule> {
        let ports = self.ports.difference(&self.open_ports).map(|port| Resource::port(*port));
        let mut rules: BTreeSet<_> = ports.map(Rule::Managed).collect();
        for node in self.managed_nodes().into_keys() {
            rules.insert(Rule::Managed(node));
            rules.extend(self.exempt.iter().map(|uid| Rule::User(node, *uid)));
        }
        rules.extend(self.private_ports.iter().map(|port| Rule::Private(Resource::port(*port))));
        rules.extend(self.addresses.iter().copied().map(Rule::Local));
        rules
    }

    /// The rules that follow from an allocation. `uid` is its account, if that is known.
    pub fn rules_of(
        &self,
        held: &v1::Allocation,
        uid: Option<u32>,
        cgroups: Option<&Cgroups>,
    ) -> BTreeSet<Rule> {
        let container = cgroups
            .filter(|cgroups| !cgroups.has_ended)
            .and_then(|cgroups| cgroups.container.as_ref());
        let job = cgroups.filter(|cgroups| !cgroups.was_killed).map(|cgroups| cgroups.job);
        let of_job = |resource| job.map(|id| Rule::Cgroup(resource, id));
        let rights = |resource, uid: Option<u32>| {
            let shared = container.into_iter().flatten().map(move |id| Rule::Shared(resource, *id));
            shared.chain(of_job(resource)).chain(uid.map(|uid| Rule::User(resource, uid)))
        };

        let mut rules = BTreeSet::new();
        for port in held.ports.iter().map(|port| Resource::port(port.number)) {
            rules.insert(Rule::Managed(port));
            rules.extend(rights(port, uid));
        }

        // A rootless engine leaves the job, and prepares the GPUs before its container exists.
        let is_for_account = held.is_hold() || cgroups.is_none() || container.is_some();
        let account = if is_for_account { uid } else { None };
        // A new MIG slice can have the index of a destroyed one that is still held.
        let is_same =
            |gpu: &&v1::Gpu| gpu.uuid.is_empty() || self.gpus.get(&gpu.index) == Some(&gpu.uuid);
        for node in held.gpus.iter().filter(is_same).flat_map(|gpu| self.nodes_of(gpu.index)) {
            match held.request_to_end() {
                None => rules.extend(rights(*node, account)),
                // Only the job keeps its right, because its deadline ends it.
                Some(_) => rules.extend(of_job(*node)),
            }
        }
        rules
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(minor: u32) -> Resource {
        Resource::device(195, minor)
    }

    /// Two slices, A and B, share node 0. The worker offers those in `offered`.
    fn slices(offered: &[&str]) -> Observation {
        let slice = |own| GpuDevices { nodes: vec![node(0), node(own)], drives_display: false };
        Observation {
            gpus: (0..).zip(offered.iter().map(ToString::to_string)).collect(),
            devices: [("A".into(), slice(1)), ("B".into(), slice(2))].into(),
            has_all_devices: true,
            ..Observation::default()
        }
    }

    #[test]
    fn node_stays_open_if_an_unmanaged_slice_needs_it() {
        let mut machine = Machine::default();
        machine.observe(slices(&["A"]));
        assert_eq!(machine.rules(), [Rule::Managed(node(1))].into());
        assert!(!machine.isolates_jobs());
        machine.observe(slices(&["A", "B"]));
        assert_eq!(machine.rules(), [0, 1, 2].map(node).map(Rule::Managed).into());
        assert!(machine.isolates_jobs());
    }

    #[test]
    fn grant_does_not_open_the_slice_that_has_replaced_its_own() {
        let mut machine = Machine::default();
        machine.observe(slices(&["A", "B"]));
        for (uuid, rights) in [("A", 2), ("replaced", 0)] {
            let gpus = vec![v1::Gpu { uuid: uuid.into(), ..Default::default() }];
            let held = v1::Allocation { gpus, ..Default::default() };
            assert_eq!(machine.rules_of(&held, Some(1001), None).len(), rights);
        }
    }

    #[test]
    fn failed_driver_opens_no_gpu() {
        let mut machine = Machine::default();
        machine.observe(slices(&["A", "B"]));
        let before = machine.rules();
        for has_all_devices in [false, true] {
            let gpus = slices(&["A", "B"]).gpus;
            machine.observe(Observation { gpus, has_all_devices, ..Observation::default() });
            assert_eq!(machine.rules(), before);
        }
    }

    #[test]
    fn port_stays_open_only_if_it_was_in_use_when_it_became_managed() {
        let mut machine = Machine::default();
        for (ports, in_use) in [(1..=2, vec![1]), (1..=4, vec![2, 3])] {
            let (ports, ports_in_use) = (ports.collect(), in_use.into_iter().collect());
            machine.observe(Observation { ports, ports_in_use, ..Observation::default() });
        }
        assert_eq!(machine.rules(), [2, 4].map(Resource::port).map(Rule::Managed).into());
    }

    #[test]
    fn key_survives_a_restore_but_not_a_change_of_the_user() {
        let key = |token, by: &str| {
            let held = v1::Allocation { token, granted_by: by.into(), ..Default::default() };
            AllocationKey::from(&held)
        };
        assert_eq!(key(1, "old-certificate"), key(2, "new-certificate"));
        assert_ne!(key(1, "unix:alice"), key(1, "unix:bob"));
    }

    #[test]
    fn container_and_account_lose_the_gpus_when_the_job_ends() {
        let mut machine = Machine::default();
        machine.observe(slices(&["A"]));
        let held = v1::Allocation { gpus: vec![v1::Gpu::default()], ..Default::default() };
        for has_ended in [false, true] {
            let cgroups =
                Cgroups { job: 7, container: Some(vec![8]), was_killed: false, has_ended };
            let rules = machine.rules_of(&held, Some(1001), Some(&cgroups));
            for right in [Rule::Shared(node(1), 8), Rule::User(node(1), 1001)] {
                assert_eq!(rules.contains(&right), !has_ended, "{right:?}");
            }
        }
    }

    #[test]
    fn killed_job_loses_its_gpus_before_it_is_empty() {
        let mut machine = Machine::default();
        machine.observe(slices(&["A"]));
        let held = v1::Allocation { gpus: vec![v1::Gpu::default()], ..Default::default() };
        for was_killed in [false, true] {
            let cgroups = Cgroups { job: 7, was_killed, ..Cgroups::default() };
            assert_eq!(machine.rules_of(&held, Some(1001), Some(&cgroups)).is_empty(), was_killed);
        }
    }

    #[test]
    fn port_stays_private_until_it_is_closed_or_granted_again() {
        let mut machine = Machine::default();
        let port = |number| v1::Port { number, ..Default::default() };
        let labels = [(portwarden_proto::PRIVATE_LABEL.into(), "true".into())].into();
        let ports = [1, 2, 3].map(port).into();
        machine.record_ports(&v1::Allocation { ports, labels, ..Default::default() });
        machine.observe(Observation { ports_in_use: [1, 2].into(), ..Observation::default() });
        machine.record_ports(&v1::Allocation { ports: vec![port(2)], ..Default::default() });
        assert_eq!(machine.rules(), [Rule::Private(Resource::port(1))].into());
    }

    #[test]
    fn file_of_an_earlier_version_can_lack_fields() {
        assert_eq!(serde_json::from_str::<Machine>("{}").unwrap(), Machine::default());
    }
}
