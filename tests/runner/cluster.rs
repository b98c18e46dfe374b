//! Starts a cluster of real `portwarden serve` processes for a test.
//!
//! A test creates a [`Cluster`], runs CLI commands against it, and kills, pauses or restarts single
//! nodes:
//!
//! ```ignore
//! let mut cluster = Cluster::start(3);
//! cluster.worker("w", 40_063);
//! let leader = cluster.leader();
//! cluster.kill(leader);
//! cluster.cli(&["allocate", "a", "--worker", "w", "--ports", "1"]).ok();
//! ```
//!
//! - Functions identify a node by its index in [`Cluster::nodes`], not by its node id.
//! - Every cluster has its own loopback addresses (127.x.y.z), so many clusters run at the same
//!   time with the same ports.
//! - Each wait polls for a condition with [`wait_for`], and panics after a minute.
//! - Dropping the [`Cluster`] kills its nodes. If the test is panicking, it also prints the end of
//!   their logs.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use portwarden_client::{Client, Options};
use rustix::process::Signal;
use serde_json::Value;
use tokio::runtime::{Builder, Runtime};

use crate::cli::{CliOutput, binary, run_cli};
use crate::node::{Node, PEER_PORT, http_get, loopback_addresses, metric};
use crate::wait::{WAIT_MAX, wait_for};

/// The limit for the peak memory of a node under attack, in MiB. A node without load needs less
/// than a quarter of it.
const RESIDENT_MAX_MIB: u64 = 640;

/// The nodes of one cluster, with a temporary directory for their data and logs.
pub struct Cluster {
    pub nodes: Vec<Node>,
    /// Additional `serve` flags, passed to every node that is started from now on.
    pub flags: Vec<String>,
    /// Like `flags`, for single nodes by their index.
    pub node_flags: BTreeMap<usize, Vec<String>>,
    dir: tempfile::TempDir,
}

impl Cluster {
    /// Starts `count` nodes, and waits until they have a leader and each of them is ready.
    pub fn start(count: usize) -> Cluster {
        Cluster::start_with(count, &[])
    }

    /// Like [`Cluster::start`], with additional `serve` flags.
    pub fn start_with(count: usize, flags: &[&str]) -> Cluster {
        let mut cluster = Cluster::prepare(count);
        cluster.flags = flags.iter().map(|flag| flag.to_string()).collect();
        for at in 0..cluster.nodes.len() {
            cluster.spawn(at);
        }
        cluster.leader();
        for node in &cluster.nodes {
            wait_for("each node to be ready", || {
                http_get(&node.http(), "/readyz").ok().filter(|text| text.contains("200 OK"))
            });
        }
        cluster
    }

    /// Chooses addresses and creates the temporary directory, but starts no node.
    pub fn prepare(count: usize) -> Cluster {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let nodes = Node::new_cluster(&loopback_addresses()[..count], PEER_PORT, dir.path());
        Cluster { nodes, flags: Vec::new(), node_flags: BTreeMap::new(), dir }
    }

    /// Adds a node that will join the cluster, and returns its index. The caller starts it with
    /// [`Cluster::spawn`].
    pub fn add_joining(&mut self, id: u64) -> usize {
        // The clusters of this process use all fourth octets, so the address differs in the second
        // one.
        let [a, b, c, d] = self.nodes[0].address.octets();
        let address = Ipv4Addr::new(a, b + 64, c, (d & !3) + (id % 4) as u8);
        self.nodes.push(Node::joining(id, address, &self.nodes[0], self.dir.path()));
        self.nodes.len() - 1
    }

    pub fn data_dir(&self, at: usize) -> PathBuf {
        self.nodes[at].data_dir.clone()
    }

    /// Adds a `serve` flag for all nodes that are started from now on.
    pub fn add_flag(&mut self, name: &str, value: &str) {
        self.flags.extend([name.to_string(), value.to_string()]);
    }

    /// Panics if a started node has exited.
    pub fn assert_running(&mut self) {
        for node in &mut self.nodes {
            let ended = node.exit_status(Duration::ZERO);
            assert!(ended.is_none(), "node {} has exited: {ended:?}", node.id);
        }
    }

    /// The exit code of a node that has exited, or -1 if a signal killed it. `None` while it
    /// runs.
    pub fn try_exit_code(&mut self, at: usize) -> Option<i32> {
        Some(self.nodes[at].exit_status(Duration::ZERO)?.code().unwrap_or(-1))
    }

    /// The temporary directory of the cluster. Tests put their own files there too.
    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// The `--initial-cluster` list: `ID=PEER_ADDRESS` of all nodes that bootstrap the cluster.
    pub fn initial_cluster(&self) -> String {
        self.nodes[0].entry[1].clone()
    }

    /// The complete arguments with which [`Cluster::spawn`] starts a node.
    pub fn serve_args(&self, at: usize) -> Vec<String> {
        let own = self.node_flags.get(&at).cloned().unwrap_or_default();
        [self.nodes[at].serve_args(), self.flags.clone(), own].concat()
    }

    /// Starts a node.
    pub fn spawn(&mut self, at: usize) {
        let mut command = Command::new(binary());
        command.args(self.serve_args(at));
        self.spawn_as(at, command);
    }

    /// Starts a node with another command, for example under `strace`.
    pub fn spawn_as(&mut self, at: usize, mut command: Command) {
        // A node on a busy machine reports that it lacks processor time. Many tests wait for a
        // status without problems, so a failpoint hides that report.
        let own = command.get_envs().find(|(name, _)| *name == "FAILPOINTS");
        let own = own.and_then(|(_, value)| value).unwrap_or_default().display();
        command.env("FAILPOINTS", format!("ignore-lack-of-cpu=return;{own}"));

        // A new founder at an unused address need not listen for former members.
        if self.nodes.len() == 1 && !self.nodes[at].log_path.exists() {
            command.env("PORTWARDEN_IGNORE_OTHER_CLUSTERS", "true");
        }

        self.nodes[at].start(&mut command).expect("the node starts");
    }

    /// Starts a node that can open 512 files. It then has at most 256 connections of clients, 64 of
    /// other nodes, and 32 for HTTP.
    pub fn spawn_with_few_files(&mut self, at: usize) {
        let mut command = Command::new("bash");
        command.args(["-c", "ulimit -n 512; exec \"$@\"", "bash", binary()]);
        command.args(self.serve_args(at));
        self.spawn_as(at, command);
    }

    /// Kills a node with SIGKILL, as a crash would.
    pub fn kill(&mut self, at: usize) {
        assert!(self.nodes[at].is_started(), "node {} is not started", self.nodes[at].id);
        self.nodes[at].kill();
    }

    /// Suspends a node, and waits until all its threads have stopped.
    pub fn pause(&self, at: usize) {
        self.nodes[at].process().pause();
    }

    pub fn resume(&self, at: usize) {
        self.nodes[at].process().resume();
    }

    /// Kills all nodes that are started.
    pub fn kill_all(&mut self) {
        self.nodes.iter_mut().for_each(Node::kill);
    }

    /// Stops a node with SIGTERM, and returns its exit code.
    pub fn terminate(&mut self, at: usize) -> Option<i32> {
        self.nodes[at].process().signal(Signal::TERM);
        self.ended(at)
    }

    /// Waits until a node exits, and returns its exit code. `None` means that a signal killed it.
    pub fn ended(&mut self, at: usize) -> Option<i32> {
        self.nodes[at].exit_status(WAIT_MAX).expect("the node exits").code()
    }

    /// The log of a node, including its earlier runs.
    pub fn log(&self, at: usize) -> String {
        std::fs::read_to_string(&self.nodes[at].log_path).unwrap_or_default()
    }

    /// The client addresses of all nodes, as a value for `--endpoints`.
    pub fn endpoints(&self) -> String {
        self.nodes.iter().map(Node::client).collect::<Vec<_>>().join(",")
    }

    /// The process ids of all nodes.
    pub fn pids(&self) -> Vec<u32> {
        self.nodes.iter().map(|node| node.process().pid()).collect()
    }

    /// The peak resident memory of a node, in MiB.
    pub fn peak_resident_mib(&self, at: usize) -> u64 {
        peak_resident_mib(self.nodes[at].process().pid())
    }

    /// Asserts that each node still allocates a port of the worker `w`, and responds to health
    /// checks.
    pub fn assert_serving(&self) {
        for node in &self.nodes {
            let name = format!("through-{}", node.id);
            self.cli_at(&node.client(), &["allocate", &name, "--worker", "w", "--ports", "1"]).ok();
            self.cli(&["release", &name, "--force", "--reason", "test"]).ok();
            for path in ["/healthz", "/readyz"] {
                let response = http_get(&node.http(), path).expect("a response");
                assert!(response.starts_with("HTTP/1.1 200"), "{path}: {response}");
            }
        }
    }

    /// Asserts that no node has ever used more than [`RESIDENT_MAX_MIB`].
    pub fn assert_memory_is_bounded(&self) {
        for (at, node) in self.nodes.iter().enumerate() {
            let peak = self.peak_resident_mib(at);
            eprintln!("node {}: peak memory {peak} MiB", node.id);
            assert!(peak < RESIDENT_MAX_MIB, "node {} used {peak} MiB", node.id);
        }
    }

    /// Reads a [`metric`] of a node. `None` if the node does not respond or does not export it.
    pub fn metric(&self, at: usize, name: &str) -> Option<f64> {
        metric(&http_get(&self.nodes[at].http(), "/metrics").ok()?, name)
    }

    /// Waits until `status --check` finds no problem.
    pub fn wait_until_healthy(&self) {
        wait_for("status --check to find no problem", || {
            (self.cli(&["status", "--check"]).code() == 0).then_some(())
        });
    }

    /// Waits until the cluster has a leader whose process was started here, and returns its index.
    pub fn leader(&self) -> usize {
        wait_for("a leader", || {
            let out = self.cli(&["status", "-o", "json", "--timeout", "5s"]);
            let leader = out.json()?.get("leader")?.as_u64()?;
            self.nodes.iter().position(|n| n.id == leader && n.is_started())
        })
    }

    /// Runs a CLI command with the endpoints of all nodes, and waits until it ends.
    pub fn cli(&self, args: &[&str]) -> CliOutput {
        self.cli_at(&self.endpoints(), args)
    }

    /// Like [`Cluster::cli`], for a command line whose words have no spaces.
    pub fn line(&self, line: &str) -> CliOutput {
        self.cli(&line.split(' ').collect::<Vec<_>>())
    }

    /// Like [`Cluster::cli`], with the given `--endpoints`.
    pub fn cli_at(&self, endpoints: &str, args: &[&str]) -> CliOutput {
        run_cli(endpoints, args)
    }

    /// Registers a worker that has the ports 40000 to `last` in range `service`, and one GPU of
    /// 24 GiB.
    pub fn worker(&self, name: &str, last: u16) {
        let range = format!("service=40000-{last}");
        self.cli(&[
            "worker",
            "register",
            name,
            "--address",
            "127.0.0.1",
            "--range",
            &range,
            "--gpu",
            "memory=24GiB,model=RTX4090",
        ])
        .ok();
    }

    /// Allocates a gang of 64 claims, one port each, in one command. Its labels make a log entry of
    /// about 258 kB.
    pub fn large_gang(&self, worker: &str, prefix: &str) -> CliOutput {
        let labels: serde_json::Map<_, _> =
            (0..32).map(|i| (format!("k{i:062}"), "v".repeat(63).into())).collect();
        let claims: Vec<_> = (0..64)
            .map(|i| {
                let (name, ports) = (format!("{prefix}-{i}"), serde_json::json!([{ "count": 1 }]));
                serde_json::json!({
                    "name": name, "worker": worker, "ports": ports, "labels": labels,
                })
            })
            .collect();
        let file = self.dir().join("gang.json");
        std::fs::write(&file, serde_json::json!({ "claims": claims }).to_string()).expect("a file");
        self.cli(&["allocate", "-f", &file.display().to_string(), "--timeout", "20s"])
    }

    /// All allocations, from a linearizable read.
    pub fn list(&self) -> Vec<Value> {
        let ran = wait_for("a list", || {
            let ran = self.cli(&["list", "-o", "json", "--timeout", "20s"]);
            (ran.code() == 0).then_some(ran)
        });
        ran.ok().as_array().expect("an array").clone()
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if std::thread::panicking() {
            for at in 0..self.nodes.len() {
                let log = self.log(at);
                let lines: Vec<_> = log.lines().collect();
                let tail = lines[lines.len().saturating_sub(60)..].join("\n");
                eprintln!("--- last log lines of node {}:\n{tail}", self.nodes[at].id);
            }
        }
    }
}

/// Creates a client for all nodes, and the runtime that it needs. The caller must keep the runtime.
pub fn connect_client(cluster: &Cluster) -> (Runtime, Client) {
    let runtime = client_runtime();
    let endpoints = cluster.nodes.iter().map(Node::client).collect();
    let options = Options { timeout: Duration::from_secs(20), ..Options::default() };
    let client = runtime.block_on(async { Client::connect(endpoints, options) });
    (runtime, client.expect("a client"))
}

/// The peak resident memory of a process, in MiB.
pub fn peak_resident_mib(pid: u32) -> u64 {
    let status = format!("/proc/{pid}/status");
    let status = std::fs::read_to_string(status).expect("the process is alive");
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).expect("its peak");
    let kib: u64 = line.trim().trim_end_matches("kB").trim().parse().expect("a number");
    kib / 1024
}

/// Creates a runtime for clients whose calls continue while the test waits for something else.
pub fn client_runtime() -> Runtime {
    Builder::new_multi_thread().worker_threads(1).enable_all().build().expect("a runtime")
}

/// A command that looks for other members, and saves them in the directory of the cluster.
pub fn discovering(
    cluster: &Cluster,
    mut command: Command,
    endpoints: &str,
    args: &[&str],
) -> Command {
    command.env_remove("PORTWARDEN_ONLY_ENDPOINTS").env("XDG_CACHE_HOME", cluster.dir());
    command.args(["--endpoints", endpoints]).args(args);
    command
}
