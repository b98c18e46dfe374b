//! One process of `portwarden serve`, with its addresses and its files.
//!
//! [`Node::new_cluster`] creates the nodes of a cluster. The caller starts each one with a command
//! of its own, so that it can add flags, or run the node in a network namespace or under another
//! program.

use std::fs::File;
use std::io::{Read as _, Write as _};
use std::net::{Ipv4Addr, TcpStream};
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixListener};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::LazyLock;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;
use std::{fs, io};

use anyhow::Context as _;
use itertools::Itertools as _;
use rustix::process::{Pid, Signal, kill_process};

use crate::wait::poll_within;

/// The port on which every node listens for clients.
pub const CLIENT_PORT: u16 = 7601;
/// The port on which every node listens for other nodes.
pub const PEER_PORT: u16 = 7701;
/// How long the threads of a process may take to stop after SIGSTOP.
const PAUSED_WITHIN: Duration = Duration::from_secs(60);

/// A running process. Dropping it kills the process.
pub struct Process(Child);

impl Process {
    /// Starts a process without input. It appends its output to the file `log`.
    pub fn start(command: &mut Command, log: &Path) -> anyhow::Result<Process> {
        let out = File::options().create(true).append(true).open(log)?;
        command.stdin(Stdio::null()).stdout(out.try_clone()?).stderr(out);
        let child = command.spawn().with_context(|| format!("cannot start {command:?}"))?;
        Ok(Process(child))
    }

    pub fn pid(&self) -> u32 {
        self.0.id()
    }

    pub fn signal(&self, signal: Signal) {
        let sent = kill_process(Pid::from_child(&self.0), signal);
        sent.expect("a child that was not waited for accepts signals");
    }

    /// Suspends the process, and waits until all its threads have stopped.
    pub fn pause(&self) {
        self.signal(Signal::STOP);
        let paused = poll_within(PAUSED_WITHIN, || self.is_paused().then_some(()));
        paused.expect("all threads stop after SIGSTOP");
    }

    pub fn resume(&self) {
        self.signal(Signal::CONT);
    }

    /// Whether all threads are stopped (state `T`) or have ended (state `Z`).
    fn is_paused(&self) -> bool {
        let threads = fs::read_dir(format!("/proc/{}/task", self.pid())).into_iter().flatten();
        threads.flatten().all(|thread| {
            let stat = fs::read_to_string(thread.path().join("stat")).unwrap_or_default();
            stat.rsplit_once(") ").is_none_or(|(_, rest)| rest.starts_with(['T', 'Z']))
        })
    }

    /// Waits for the process to exit. Returns `None` if it still runs after `limit`.
    pub fn exit_status(&mut self, limit: Duration) -> Option<ExitStatus> {
        poll_within(limit, || self.0.try_wait().expect("the status of a child"))
    }

    /// Kills the process with SIGKILL, and waits for its end.
    pub fn kill(&mut self) {
        let _ = self.0.kill(); // it may have exited already
        let _ = self.0.wait();
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.kill();
    }
}

/// The addresses and the files of a node, and its process while it is started. All nodes use the
/// same ports, so each needs an IP address of its own.
pub struct Node {
    pub id: u64,
    pub address: Ipv4Addr,
    /// The port at which the other nodes reach this one.
    peer_port: u16,
    /// `--initial-cluster` or `--join`, with its value. The server uses it only at its first start.
    pub entry: [String; 2],
    pub data_dir: PathBuf,
    /// The log of all runs of the node.
    pub log_path: PathBuf,
    process: Option<Process>,
}

impl Node {
    /// Creates the nodes of a new cluster, with the ids from 1. Their files are in `dir`.
    /// `peer_port` differs from [`PEER_PORT`] if there is a proxy before each node.
    pub fn new_cluster(addresses: &[Ipv4Addr], peer_port: u16, dir: &Path) -> Vec<Node> {
        let all = (1..).zip(addresses).map(|(id, at)| format!("{id}={at}:{peer_port}")).join(",");
        let entry = ["--initial-cluster".to_string(), all];
        let nodes = (1..).zip(addresses);
        nodes.map(|(id, at)| Node::new(id, *at, peer_port, entry.clone(), dir)).collect()
    }

    /// Creates a node that joins the cluster of `member`.
    pub fn joining(id: u64, address: Ipv4Addr, member: &Node, dir: &Path) -> Node {
        Node::new(id, address, member.peer_port, ["--join".into(), member.peer()], dir)
    }

    fn new(id: u64, address: Ipv4Addr, peer_port: u16, entry: [String; 2], dir: &Path) -> Node {
        let data_dir = dir.join(format!("node-{id}"));
        let log_path = dir.join(format!("node-{id}.log"));
        Node { id, address, peer_port, entry, data_dir, log_path, process: None }
    }

    /// The address for clients (gRPC).
    pub fn client(&self) -> String {
        format!("{}:{CLIENT_PORT}", self.address)
    }

    /// The address for the other nodes.
    pub fn peer(&self) -> String {
        format!("{}:{}", self.address, self.peer_port)
    }

    /// The address of the HTTP endpoint with metrics and readiness.
    pub fn http(&self) -> String {
        format!("{}:7801", self.address)
    }

    /// The arguments that start this node.
    pub fn serve_args(&self) -> Vec<String> {
        let (id, data) = (self.id.to_string(), self.data_dir.display().to_string());
        let peer = format!("{}:{PEER_PORT}", self.address);
        let (client, http) = (self.client(), self.http());
        let own = ["serve", "--id", &id, "--data-dir", &data, "--listen", &client];
        let own = own.into_iter().chain(["--listen-peer", &peer, "--listen-http", &http]);
        own.map(String::from).chain(self.entry.clone()).collect()
    }

    /// Starts the node with a command that contains [`Node::serve_args`].
    pub fn start(&mut self, command: &mut Command) -> anyhow::Result<()> {
        anyhow::ensure!(self.process.is_none(), "node {} is already running", self.id);
        self.process = Some(Process::start(command, &self.log_path)?);
        Ok(())
    }

    pub fn is_started(&self) -> bool {
        self.process.is_some()
    }

    /// The process. Panics if the node is not started.
    pub fn process(&self) -> &Process {
        self.process.as_ref().expect("the node runs")
    }

    /// Kills the node with SIGKILL, as a crash would. Does nothing if it is not started.
    pub fn kill(&mut self) {
        self.process = None;
    }

    /// Waits for the node to exit. Returns `None` if it still runs after `limit`, or is not
    /// started.
    pub fn exit_status(&mut self, limit: Duration) -> Option<ExitStatus> {
        let status = self.process.as_mut()?.exit_status(limit)?;
        self.process = None;
        Some(status)
    }
}

/// The number of test processes that can run on one machine at the same time.
pub const PROCESSES_MAX: u32 = 64;

/// A number from which this process derives its addresses and ports. Its remainder modulo
/// [`PROCESSES_MAX`] differs from that of every other running test process. nextest starts one
/// process for each test, so process ids alone would collide.
pub fn process_number() -> u32 {
    // The lock is a socket with an abstract name, which the kernel frees when the process ends.
    static LOCKED: LazyLock<(u32, UnixListener)> = LazyLock::new(|| {
        let lock = |number: u32| {
            let name = format!("portwarden-test-{}", number % PROCESSES_MAX);
            let address = SocketAddr::from_abstract_name(name).expect("a short name");
            Some((number, UnixListener::bind_addr(&address).ok()?))
        };
        let first = std::process::id();
        let locked = (first..first + PROCESSES_MAX).find_map(lock);
        locked.unwrap_or_else(|| panic!("more than {PROCESSES_MAX} test processes run at once"))
    });
    LOCKED.0
}

/// Returns loopback addresses for a cluster of up to four nodes. Each call returns others, also in
/// parallel processes.
pub fn loopback_addresses() -> [Ipv4Addr; 4] {
    static CLUSTERS: AtomicU32 = AtomicU32::new(0);
    let number = CLUSTERS.fetch_add(1, Ordering::Relaxed);
    let process = process_number();
    // The second octet (64 to 127) and the third depend on the process, the rest on the number of
    // the cluster. So no address is 127.0.0.1.
    let second = 64 + (process >> 6) as u8 % 64;
    let third = (((process & 63) << 2) + (number >> 6)) as u8;
    let fourth = ((number & 63) << 2) as u8;
    [1, 2, 3, 0].map(|node| Ipv4Addr::new(127, second, third, fourth + node))
}

/// Sends an HTTP GET request, and returns the whole response with its headers.
pub fn http_get(address: &str, path: &str) -> io::Result<String> {
    let mut stream = TcpStream::connect(address)?;
    stream.set_read_timeout(Some(Duration::from_secs(5)))?; // the node may be paused
    write!(stream, "GET {path} HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n\r\n")?;
    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    Ok(response)
}

/// Finds a metric in a response of `/metrics`, and sums it over all label sets. `name` may contain
/// labels (`name{label="value"}`) to select one series.
pub fn metric(response: &str, name: &str) -> Option<f64> {
    let value = |line: &str| {
        let (series, value) = line.rsplit_once(' ')?;
        let full = series.split('{').next()?;
        (full == name || series == name).then(|| value.parse::<f64>().ok())?
    };
    response.lines().filter_map(value).reduce(|sum, value| sum + value)
}
