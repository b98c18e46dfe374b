//! Clusters of machines for submitted jobs. They run sshd, and share a small `/home`.

use std::sync::Arc;
use std::time::Duration;

use itertools::Itertools as _;
use serde_json::Value;

use super::hardware::{Disk, Hardware};
use super::{IS_UP, Kind, Machine};
use crate::json::text;
use crate::network::Network;
use crate::spawned::is_running;
use crate::wait::{wait_for, wait_within};

impl Machine {
    /// Starts a cluster whose machines w1, w2 and so on have two GPUs each. The roles are those of
    /// the further machines.
    pub fn cluster<const N: usize>(roles: &[&str]) -> [Machine; N] {
        Machine::cluster_with(roles, Kind::Rebootable)
    }

    pub fn cluster_with<const N: usize>(roles: &[&str], kind: Kind) -> [Machine; N] {
        let mut machines = Machine::boot_all(kind);
        Machine::form_cluster(&mut machines, roles);
        machines
    }

    /// Boots the machines of a cluster, but does not start portwarden.
    pub fn boot_all<const N: usize>(kind: Kind) -> [Machine; N] {
        let mut network = Network::new();
        let homes = Arc::new(Disk::new("size=32m,nr_inodes=5000,mode=755"));
        std::array::from_fn(|_| {
            let mut hardware = Hardware::new(network.add_host(), kind);
            hardware.shared_homes = Some(homes.clone());
            Machine::boot(hardware)
        })
    }

    pub fn form_cluster(machines: &mut [Machine], roles: &[&str]) {
        machines[0].start_up("");
        for (at, role) in (1..).zip(roles) {
            machines[0].cli("root", &format!("join-token create --role {role} >token")).ok();
            machines[at].start_up("--join 10.65.0.1 --join-token-file token");
        }
        for number in 1..=machines.len() {
            machines[0]
                .cli("root", &format!("worker apply w{number} --gpu memory=1GiB --gpu memory=1GiB"))
                .ok();
        }
    }

    /// Starts portwarden with the name and the address of the machine.
    pub fn start_up(&mut self, flags: &str) {
        let enforce = if self.hardware.kind == Kind::Enforced { "--enforce" } else { "" };
        self.up = Some(self.up("root", &format!("{} {enforce} {flags}", self.identity_flags())));
    }

    pub fn stop_up(&mut self) {
        self.cli("root", "down").ok();
        self.up.take().expect("`up` runs").ended();
    }

    fn identity_flags(&self) -> String {
        format!("--worker w{} --address {}", self.number(), self.hardware.host.address)
    }

    /// Replaces the stopped cluster with a backup. The GPUs have no driver, so an operator must
    /// verify the worker.
    pub fn restore(&mut self, file: &str) {
        self.sh("root", "rm -r /var/lib/portwarden").ok();
        let flags = self.identity_flags();
        let up = self.spawn("root", &format!("up {flags} --replace --restore {file}"));
        up.wait_for_stderr("portwarden worker verify");

        self.cli("root", &format!("worker verify w{}", self.number())).ok();
        up.wait_for_stdout(IS_UP);
        self.up = Some(up);
    }

    /// Kills all processes of a [`Kind::Rebootable`] machine.
    pub fn power_off(&mut self) {
        let first = self.first_process();
        self.init.kill();
        wait_for("the shutdown", || (!is_running(first)).then_some(()));
    }

    pub fn power_on(&mut self) {
        self.power_on_without_up();
        self.start_up("");
    }

    pub fn power_on_without_up(&mut self) {
        self.init = self.hardware.boot(&self.files);
    }

    /// Boots a machine that is off with an empty disk and a new machine id. It keeps its address
    /// and the shared `/home`, and does not start portwarden.
    pub fn reinstall(&mut self) {
        self.hardware.replace_disk();
        self.power_on_without_up();
        self.sh("root", "tr -d - </proc/sys/kernel/random/uuid >/etc/machine-id").ok();
    }

    pub fn jobs(&self, user: &str, names: &str) -> Vec<Value> {
        serde_json::from_value(self.cli(user, &format!("jobs {names} -o json")).ok())
            .expect("an array")
    }

    /// Waits until these jobs of alice have these states, which are separated by spaces.
    pub fn wait_for_states(&self, names: &str, states: &str) {
        let current = || self.jobs("alice", names).iter().map(|job| text(&job["state"])).join(" ");
        wait_within(Duration::from_secs(180), states, || (current() == states).then_some(()));
    }

    /// The number of rows of a listing.
    pub fn count(&self, listing: &str) -> usize {
        self.cli("root", &format!("{listing} -o json")).ok().as_array().expect("an array").len()
    }

    /// Reads a file in the home directory of a user, also while the machine is off.
    pub fn lines(&self, user: &str, file: &str) -> Vec<String> {
        let homes = self.hardware.shared_homes.as_ref().expect("a machine of a cluster");
        let text = std::fs::read_to_string(homes.path().join(user).join(file));
        text.unwrap_or_default().lines().map(String::from).collect()
    }
}
