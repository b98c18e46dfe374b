//! The three nodes of a run, and the operator's procedures on them. The first node founds each
//! cluster alone, and the other two join it, as under `up`.

use std::path::Path;
use std::process::Command;

use portwarden_runner::cli::{CliOutput, path_text};
use portwarden_runner::node::{Node, PEER_PORT, loopback_addresses};

use super::commands::Commands;

pub const FOUNDER: usize = 0;
pub const JOINERS: [usize; 2] = [1, 2];

pub struct Nodes {
    pub all: Vec<Node>,
    commands: Commands,
}

impl Nodes {
    /// Chooses the addresses, and adds them to the endpoints of `commands`.
    pub fn prepare(commands: &mut Commands) -> Nodes {
        let [first, second, third, _] = loopback_addresses();
        let mut all = Node::new_cluster(&[first], PEER_PORT, &commands.dir);
        for (id, address) in [(2, second), (3, third)] {
            all.push(Node::joining(id, address, &all[FOUNDER], &commands.dir));
        }
        commands.endpoints = all.iter().map(Node::client).collect();
        Nodes { all, commands: commands.clone() }
    }

    pub fn start(&mut self, at: usize) {
        let mut command = Command::new(&self.commands.binary);
        command.args(self.all[at].serve_args());
        self.commands.host.run_in(&mut command);
        self.all[at].start(&mut command).expect("the node starts");
    }

    pub fn kill_all(&mut self) {
        self.all.iter_mut().for_each(Node::kill);
    }

    /// Replaces the two other nodes with empty ones, which join the founder and become voters.
    pub fn join(&mut self) -> Result<(), String> {
        JOINERS.iter().for_each(|at| self.all[*at].kill());
        self.commands.insist("member list")?;
        for at in JOINERS {
            let (id, address) = (self.all[at].id + 2, self.all[at].address);
            self.all[at] = Node::joining(id, address, &self.all[FOUNDER], &self.commands.dir);
            self.start(at);
        }
        for at in JOINERS {
            self.commands.insist(&format!("member promote {}", self.all[at].id))?;
        }
        Ok(())
    }

    /// Waits until a node serves a linearizable read, and so has all acknowledged changes.
    pub fn wait_until_current(&self, at: usize) -> Result<(), String> {
        let client = self.commands.stateless(self.all[at].client());
        client.insist("list --only-endpoints").map(drop)
    }

    /// Starts the founder on an empty disk, and waits until the right cluster has a leader, which
    /// calls it. Before such a call, nothing can stop the founder.
    pub fn found_second_cluster(&mut self) -> Result<(), String> {
        // The founder exits if a member calls it before it has bootstrapped its cluster.
        JOINERS.iter().for_each(|at| self.all[*at].process().pause());
        self.start(FOUNDER);
        self.wait_until_current(FOUNDER)?;
        JOINERS.iter().for_each(|at| self.all[*at].process().resume());
        self.wait_until_current(JOINERS[0])
    }

    /// Replaces the cluster with a backup. Only the founder runs afterwards.
    pub fn restore(&mut self, backup: &Path) -> Result<(), String> {
        self.kill_all();
        let founder = &self.all[FOUNDER];
        std::fs::remove_dir_all(&founder.data_dir).map_err(|e| e.to_string())?;
        let [flag, list] = founder.entry.clone();
        let backup = path_text(backup);
        self.rebuild(&["snapshot", "restore", &backup, "--replace", "--id", "1", &flag, &list])
    }

    /// Replaces the cluster with the founder's data. The other nodes are off, and keep their data.
    pub fn recover(&mut self) -> Result<(), String> {
        self.kill_all();
        self.rebuild(&["recover"])
    }

    fn rebuild(&mut self, arguments: &[&str]) -> Result<(), String> {
        let mut command = self.commands.command("");
        command.args(arguments).arg("--data-dir").arg(&self.all[FOUNDER].data_dir);
        let output = CliOutput::of(arguments, &mut command);
        if output.code() != 0 {
            return Err(format!("{arguments:?} failed: {}", output.stderr()));
        }
        self.start(FOUNDER);
        Ok(())
    }
}
