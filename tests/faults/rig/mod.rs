//! The test cluster: each node, client and watcher has its own host. The functions start,
//! stop, pause and replace nodes.

pub mod certificates;
pub mod disk;
pub mod net;
pub mod proxy;

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use portwarden_harness::checker::inspect::ADMIN;
use portwarden_harness::history::{Record, Recorder};
use portwarden_runner::lossy_fs::Cut;
use portwarden_runner::network::Host;
use portwarden_runner::node::{self as runner, CLIENT_PORT, PEER_PORT};
use rustix::process::Signal;
use rustix::thread::{CapabilitySet, capabilities};

use self::certificates::Certificates;
use self::disk::Disk;
use self::net::Net;
use self::proxy::Proxy;
use crate::real::Site;

/// How long a node may take to stop after SIGTERM. A leader first transfers its leadership and
/// answers requests in flight.
const STOP_MAX: Duration = Duration::from_secs(8);
const LIBFAKETIME: &str = "/usr/lib/x86_64-linux-gnu/faketime/libfaketime.so.1";

/// The state of the process of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NodeState {
    Runs,
    Paused,
    Dead,
}

/// A node with its own host and disk. Rust drops the fields in this order, so the process ends
/// before its disk is unmounted.
pub struct Node {
    pub server: runner::Node,
    /// The program for the next start of the node.
    pub binary: PathBuf,
    pub host: Host,
    pub disk: Disk,
    pub disk_hangs: bool,
    pub state: NodeState,
    /// The node is being removed from the cluster, so its process may exit on its own.
    pub leaving: bool,
    /// A proxy before the peer port, which can delay the traffic of peers.
    pub proxy: Option<Proxy>,
}

impl Drop for Node {
    fn drop(&mut self) {
        // Not even SIGKILL ends a process that waits for a hung disk.
        self.disk.resume();
    }
}

/// The port of the proxy before the peer port.
const PROXY_PORT: u16 = 7711;
/// The ports at which clients and peers call a node.
pub const NODE_PORTS: [u16; 3] = [CLIENT_PORT, PEER_PORT, PROXY_PORT];

/// Whether this process may create networks and mount disks. In a container, user 0 often may not.
pub fn has_root() -> bool {
    let own = capabilities(None).expect("a process can read its own capabilities");
    own.effective.contains(CapabilitySet::SYS_ADMIN | CapabilitySet::NET_ADMIN)
}

/// All parts of a running test cluster. Rust drops the fields in this order, so the network goes
/// last.
pub struct Rig {
    pub site: Option<Site>,
    pub nodes: Vec<Node>,
    pub certificates: Certificates,
    pub net: Net,
    pub dir: PathBuf,
    pub recorder: Arc<Recorder>,
    binary: PathBuf,
    /// Additional flags of `serve`.
    flags: Vec<String>,
    /// Nodes run with libfaketime, so that faults can change their wall clock.
    faketime: bool,
}

pub struct Options {
    pub nodes: u64,
    pub binary: PathBuf,
    pub flags: Vec<String>,
    pub faketime: bool,
    /// Nodes and clients do not use TLS.
    pub plain: bool,
    /// Each node gets a proxy, so that faults can delay the traffic of peers.
    pub proxies: bool,
    /// Each host gets a network namespace.
    pub namespaces: bool,
}

impl Rig {
    /// Creates the network, hosts and disks without starting a node. `disk` creates the disk of a
    /// node.
    pub fn prepare(
        dir: &Path,
        options: Options,
        recorder: Arc<Recorder>,
        disk: impl Fn(u64, &Path) -> Result<Disk, String>,
    ) -> Result<Rig, String> {
        let mut net = if options.namespaces { Net::create()? } else { Net::loopback() };
        let hosts: Vec<_> = (0..options.nodes).map(|_| net.add_host()).collect();
        let addresses: Vec<_> = hosts.iter().map(|host| host.address).collect();
        let peer_port = if options.proxies { PROXY_PORT } else { PEER_PORT };
        let servers = runner::Node::new_cluster(&addresses, peer_port, dir);
        let Options { binary, flags, faketime, plain, proxies, .. } = options;
        let faketime = faketime && Path::new(LIBFAKETIME).exists();
        let mut certificates = Certificates::new(dir, &binary, plain, faketime)?;
        let mut nodes = Vec::new();
        for (mut server, host) in servers.into_iter().zip(hosts) {
            certificates.add_node(server.id, host.address)?;
            let disk = disk(server.id, &server.data_dir)?;
            server.data_dir = disk.data();
            let proxy = proxies.then(|| Proxy::start(&host, PROXY_PORT, PEER_PORT));
            let (state, leaving) = (NodeState::Dead, false);
            nodes.push(Node {
                server,
                binary: binary.clone(),
                host,
                disk,
                disk_hangs: false,
                state,
                leaving,
                proxy,
            });
        }
        let (site, dir) = (None, dir.to_path_buf());
        Ok(Rig { site, nodes, certificates, net, dir, recorder, binary, flags, faketime })
    }

    pub fn endpoints(&self) -> Vec<String> {
        self.nodes.iter().map(|node| node.server.client()).collect()
    }

    pub fn addresses(&self) -> Vec<Ipv4Addr> {
        self.nodes.iter().map(|node| node.host.address).collect()
    }

    pub fn has_faketime(&self) -> bool {
        self.faketime
    }

    /// The file from which libfaketime reads the clock error of a node.
    pub fn clock_path(&self, id: u64) -> PathBuf {
        self.dir.join(format!("node-{id}.clock"))
    }

    /// Starts the process of a node.
    pub fn start(&mut self, at: usize) {
        let node = &self.nodes[at];
        self.recorder.put(|at| Record::Starts { at, node: node.server.id });
        let mut command = Command::new(&node.binary);
        command
            .args(node.server.serve_args())
            .args(["--advertise-peer", &node.server.peer()])
            .args(self.certificates.node_flags(node.server.id))
            .args(&self.flags);
        if self.faketime {
            let clock = self.clock_path(node.server.id);
            if !clock.exists() {
                std::fs::write(&clock, "+0").expect("a file for the clock");
            }
            command
                .env("LD_PRELOAD", LIBFAKETIME)
                .env("FAKETIME_TIMESTAMP_FILE", clock)
                .env("FAKETIME_NO_CACHE", "1")
                .env("FAKETIME_DONT_FAKE_MONOTONIC", "1");
        }
        node.host.run_in(&mut command);
        let node = &mut self.nodes[at];
        node.server.start(&mut command).expect("the node starts");
        node.state = NodeState::Runs;
    }

    /// Replaces a removed node with a new one on the same host. The new node has an empty disk and
    /// an id that was never used.
    pub fn replace(&mut self, at: usize) -> Result<(), String> {
        self.kill(at, None);
        let id = self.nodes.iter().map(|node| node.server.id).max().unwrap_or(0) + 1;
        let next = &self.nodes[(at + 1) % self.nodes.len()];
        let mut others = self.nodes[at + 1..].iter().chain(&self.nodes[..at]);
        let member = &others.find(|node| !node.leaving).unwrap_or(next).server;
        let address = self.nodes[at].host.address;
        self.certificates.add_node(id, address)?;
        let mut server = runner::Node::joining(id, address, member, &self.dir);
        let disk = Disk::plain(&server.data_dir)?;
        server.data_dir = disk.data();
        let node = &mut self.nodes[at];
        (node.server, node.disk, node.leaving) = (server, disk, false);
        self.start(at);
        Ok(())
    }

    /// Starts a new cluster from the data of one dead node, at the same address. Confirms the
    /// certificates of the clients, and verifies a worker.
    pub fn recover(&mut self, at: usize, worker: &str) -> Result<(), String> {
        self.recorder.put(|at| Record::Recovers { at });
        let server = &mut self.nodes[at].server;
        let old = std::mem::replace(&mut server.data_dir, self.dir.join("recovered"));
        server.entry = ["--initial-cluster".into(), format!("{}={}", server.id, server.peer())];
        let mut recover = Command::new(&self.binary);
        recover.args(["recover", "--id", &server.id.to_string()]).args(&server.entry);
        succeed(recover.arg("--from").arg(old).arg("--data-dir").arg(&server.data_dir))?;
        self.start(at);

        if !self.certificates.flags(ADMIN).is_empty() {
            // The node creates the secret for the confirmation when it starts.
            succeed(&mut self.cli(&["worker", "list", "--timeout", "60s"]))?;
            let server = &self.nodes[at].server;
            let mut confirm = self.cli_as(ADMIN, &[server.client()], &["recover", "--confirm-all"]);
            succeed(confirm.args(["--timeout", "60s", "--data-dir"]).arg(&server.data_dir))?;
        }
        succeed(&mut self.cli(&["worker", "verify", worker, "--timeout", "60s"]))
    }

    /// Prepares a command line call of an admin with the addresses of all nodes. The calling thread
    /// must be in the network of the run.
    pub fn cli(&self, args: &[&str]) -> Command {
        self.cli_as(ADMIN, &self.endpoints(), args)
    }

    /// Like [`Rig::cli`], with another certificate or other endpoints.
    pub fn cli_as(&self, name: &str, endpoints: &[String], args: &[&str]) -> Command {
        let mut command = Command::new(&self.binary);
        command.args(["--endpoints", &endpoints.join(",")]);
        command.args(self.certificates.flags(name)).args(args);
        // The command saves facts about its cluster, which do not belong in the cache of the user.
        let cache = std::path::absolute(self.dir.join("cache")).expect("a path");
        command.env("XDG_CACHE_HOME", cache);
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null());
        command
    }

    /// The role of each member by id; `None` if no node answers.
    pub fn members(&self) -> Option<BTreeMap<u64, String>> {
        let listed =
            self.cli(&["member", "list", "-o", "json", "--timeout", "5s"]).output().ok()?;
        let members: serde_json::Value = serde_json::from_slice(&listed.stdout).ok()?;
        let role = |member: &serde_json::Value| {
            Some((member["id"].as_u64()?, member["role"].as_str()?.to_string()))
        };
        members.as_array()?.iter().map(role).collect()
    }

    pub fn status(&self) -> Option<serde_json::Value> {
        let status = self.cli(&["status", "-o", "json", "--timeout", "4s"]).output().ok()?;
        serde_json::from_slice(&status.stdout).ok()
    }

    /// Reads a metric of a node; `None` if the node does not respond, or lacks the metric.
    pub fn metric(&self, at: usize, name: &str) -> Option<f64> {
        let mut curl = self.certificates.curl(&self.nodes[at].server.http(), "/metrics");
        let output = curl.output().expect("curl is installed");
        runner::metric(&String::from_utf8_lossy(&output.stdout), name)
    }

    /// The index of the leader; `None` if the status names none, or one that does not run.
    pub fn leader(&self) -> Option<usize> {
        let status = self.status()?;
        self.running().into_iter().find(|at| status["leader"] == self.nodes[*at].server.id)
    }

    /// Kills a node with SIGKILL. With `cut`, its disk loses power too.
    pub fn kill(&mut self, at: usize, cut: Option<Cut>) {
        let node = &mut self.nodes[at];
        node.server.kill();
        node.state = NodeState::Dead;
        if let Some(cut) = cut {
            node.disk.cut(cut);
        }
    }

    /// Stops a node with SIGTERM, and kills it after [`STOP_MAX`].
    pub fn stop(&mut self, at: usize) {
        let server = &mut self.nodes[at].server;
        server.process().signal(Signal::TERM);
        server.exit_status(STOP_MAX);
        self.kill(at, None);
    }

    pub fn pause(&mut self, at: usize) {
        self.nodes[at].server.process().pause();
        self.nodes[at].state = NodeState::Paused;
    }

    pub fn resume(&mut self, at: usize) {
        if self.nodes[at].state == NodeState::Paused {
            self.nodes[at].server.process().resume();
            self.nodes[at].state = NodeState::Runs;
        }
    }

    /// Detects nodes that exited on their own, and records them. This is expected of removed nodes,
    /// and of nodes with a full disk.
    pub fn detect_exits(&mut self) {
        for node in &mut self.nodes {
            let Some(status) = node.server.exit_status(Duration::ZERO) else { continue };
            node.state = NodeState::Dead;
            let code = status.code().unwrap_or(-1);
            let full = node.disk.is_small() && code == portwarden_storage::FATAL_EXIT;
            let id = node.server.id;
            match (full, node.leaving) {
                (true, _) => self.recorder.fault(format!("node {id} exited: its disk is full")),
                (_, true) => self
                    .recorder
                    .fault(format!("node {id} exited before its replacement, with status {code}")),
                _ => self.recorder.put(|at| Record::Ended { at, node: id, code }),
            }
        }
    }

    /// The indexes of all running nodes, in ascending order.
    pub fn running(&self) -> Vec<usize> {
        (0..self.nodes.len()).filter(|at| self.nodes[*at].state == NodeState::Runs).collect()
    }

    /// The number of nodes in a majority.
    pub fn majority(&self) -> usize {
        self.nodes.len() / 2 + 1
    }
}

pub fn succeed(command: &mut Command) -> Result<(), String> {
    match command.stderr(Stdio::piped()).output() {
        Ok(output) if output.status.success() => Ok(()),
        Ok(output) => Err(format!("{command:?}: {}", String::from_utf8_lossy(&output.stderr))),
        Err(error) => Err(format!("{command:?}: {error}")),
    }
}
