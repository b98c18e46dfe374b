//! Runs three nodes of portwarden, and creates the callers of its workloads.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
use portwarden_client::{Client, Options};
use portwarden_loadgen::load::Caller;
use portwarden_loadgen::workload::{Args, Bench, Workload, leader_first};
use portwarden_proto::v1;
use portwarden_runner::node::{Node, PEER_PORT, loopback_addresses};
use rustix::process::Signal;

use super::delay::Proxies;
use super::json::{self, Connection};
use super::processes::{end_with_parent, output, processor_seconds};
use super::{Effort, Round};

pub const MIB: f64 = 1_048_576.0;
/// The port of the proxy in front of a node.
const PROXY_PORT: u16 = PEER_PORT + 1;

/// A running cluster of three portwarden nodes.
pub struct Ours {
    binary: PathBuf,
    dir: PathBuf,
    /// The number of workers that a workload registers.
    workers: u32,
    nodes: Mutex<Vec<Node>>,
}

/// The workers and allocations that a workload has left in the table, for the clean-up.
pub struct Leftovers {
    bench: Bench,
    args: Args,
}

impl Leftovers {
    /// The common prefix of the names of all workers and allocations.
    pub fn prefix(&self) -> &str {
        &self.bench.prefix
    }
}

impl Ours {
    pub async fn start(binary: &Path, dir: &Path, workers: u32) -> anyhow::Result<Ours> {
        Ours::start_behind(None, binary, dir, workers).await
    }

    /// Starts nodes that reach each other through proxies, if there are any.
    pub async fn start_behind(
        proxies: Option<&mut Proxies>,
        binary: &Path,
        dir: &Path,
        workers: u32,
    ) -> anyhow::Result<Ours> {
        let addresses = &loopback_addresses()[..3];
        let peer_port = if proxies.is_some() { PROXY_PORT } else { PEER_PORT };
        if let Some(proxies) = proxies {
            for &address in addresses {
                proxies.add((address, PROXY_PORT).into(), (address, PEER_PORT).into()).await?;
            }
        }

        std::fs::create_dir_all(dir)?;
        let nodes = Mutex::new(Node::new_cluster(addresses, peer_port, dir));
        let ours = Ours { binary: binary.to_path_buf(), dir: dir.to_path_buf(), workers, nodes };
        (0..3).try_for_each(|at| ours.start_node(at))?;
        ours.healthy().await?;
        Ok(ours)
    }

    fn nodes(&self) -> MutexGuard<'_, Vec<Node>> {
        self.nodes.lock()
    }

    fn start_node(&self, at: usize) -> anyhow::Result<()> {
        let mut nodes = self.nodes();
        let mut command = Command::new(&self.binary);
        command.args(nodes[at].serve_args()).args(["--log-level", "warn"]);
        command.args(["--advertise-peer", &nodes[at].peer()]);
        nodes[at].start(end_with_parent(&mut command, Signal::KILL))
    }

    pub fn endpoints(&self) -> Vec<String> {
        self.nodes().iter().map(Node::client).collect()
    }

    /// A client that uses only this node.
    pub fn client_at(&self, at: usize) -> anyhow::Result<Client> {
        Ok(Client::connect(vec![self.endpoints()[at].clone()], Options::default())?)
    }

    pub fn pid(&self, at: usize) -> u32 {
        self.nodes()[at].process().pid()
    }

    pub fn pids(&self) -> [u32; 3] {
        [0, 1, 2].map(|at| self.pid(at))
    }

    /// A command of the measured program, as a client of this cluster.
    pub fn command(&self, words: &str) -> Command {
        let mut command = Command::new(&self.binary);
        command.args(words.split(' ')).env("PORTWARDEN_ENDPOINTS", self.endpoints().join(","));
        command
    }

    /// The processor use of each node until `over` resolves, in percent of one core.
    pub async fn cpu_percent(&self, over: impl Future<Output = ()>) -> anyhow::Result<Vec<f64>> {
        let used = || self.pids().into_iter().map(processor_seconds).collect::<Result<Vec<_>, _>>();
        let (before, began) = (used()?, Instant::now());
        over.await;
        let seconds = began.elapsed().as_secs_f64();
        Ok(used()?.iter().zip(before).map(|(now, was)| (now - was) / seconds * 100.0).collect())
    }

    pub fn resident_bytes(&self, at: usize) -> anyhow::Result<f64> {
        let stat = procfs::process::Process::new(self.pid(at) as i32)?.stat()?;
        Ok((stat.rss * procfs::page_size()) as f64)
    }

    pub fn client(&self) -> anyhow::Result<Client> {
        Ok(Client::connect(self.endpoints(), Options::default())?)
    }

    /// Waits until the cluster has a leader and reports no problems.
    pub async fn healthy(&self) -> anyhow::Result<v1::StatusResponse> {
        let client = self.client()?.with_timeout(Duration::from_secs(2));
        for _ in 0..300 {
            match client.status().await {
                Ok(status) if status.problems.is_empty() && status.leader != 0 => {
                    return Ok(status);
                }
                _ => tokio::time::sleep(Duration::from_millis(100)).await,
            }
        }
        anyhow::bail!(
            "portwarden is not healthy after 30 s: see the logs in {}",
            self.dir.display()
        )
    }

    pub async fn term(&self) -> anyhow::Result<u64> {
        Ok(self.healthy().await?.term)
    }

    /// The index of the leader, from 0.
    pub async fn leader(&self) -> anyhow::Result<usize> {
        Ok(self.healthy().await?.leader as usize - 1)
    }

    pub fn kill(&self, at: usize) {
        self.nodes()[at].kill();
    }

    pub fn pause(&self, at: usize) {
        self.nodes()[at].process().pause();
    }

    pub async fn restart(&self, at: usize) -> anyhow::Result<()> {
        self.start_node(at)?;
        self.healthy().await.map(drop)
    }

    /// Creates the callers of a workload, on workers that are registered for it.
    pub async fn callers(
        &self,
        name: &str,
        clients: u32,
    ) -> anyhow::Result<(Vec<Box<dyn Caller>>, Leftovers)> {
        self.callers_on(Vec::new(), name, clients).await
    }

    /// The same on existing workers, or on new ones if `on` is empty.
    pub async fn callers_on(
        &self,
        on: Vec<String>,
        name: &str,
        clients: u32,
    ) -> anyhow::Result<(Vec<Box<dyn Caller>>, Leftovers)> {
        let workload = match name {
            "batch" | "hot-batch" | "select" | "gang64" => Workload::Batch,
            "get" | "get-spread" => Workload::Get,
            "get-batch" => Workload::GetBatch,
            "get-stale" => Workload::GetStale,
            _ => Workload::Allocate,
        };
        // For batches, `clients` is the number of commands in flight over all callers.
        let (callers, batch) = match (name, clients) {
            ("hot-batch", _) => (clients.min(64), clients.div_ceil(64)),
            ("batch", ..=256) => (clients, 1),
            ("select", _) => (8, clients / 8),
            ("batch", ..=4096) => (8, clients / 8),
            ("batch", _) => (clients / 256, 256),
            ("gang64", _) => (8, clients / 8),
            _ => (clients, 1),
        };
        let spread = name == "get-spread";
        let args = Args {
            workload,
            clients: callers,
            seconds: 0,
            hot: name.starts_with("hot"),
            workers: self.workers,
            by_label: name == "select",
            gang: if name == "gang64" { 64 } else { 1 },
            ports: if name == "gang64" { 8 } else { 1 },
            batch,
            connections: match workload {
                Workload::Batch => 2,
                _ if spread => 3,
                _ => 4,
            },
            spread,
        };
        let client = self.client()?;
        let run: String = client.new_uid().chars().take(8).collect();
        let endpoints = leader_first(&client, &self.endpoints()).await?;
        let options = Options::default();
        let bench = Bench { prefix: format!("bench-{run}-"), endpoints, options, on };
        bench.register(&args).await?;
        let callers = bench.callers(&args).await?;
        Ok((callers, Leftovers { bench, args }))
    }

    pub async fn clean_up(&self, left: Leftovers) -> anyhow::Result<()> {
        left.bench.clean_up(&left.args).await
    }

    /// Measures a workload with the Rust client.
    pub async fn drive(&self, name: &str, clients: u32, effort: &Effort) -> anyhow::Result<Round> {
        let (callers, left) = self.callers(name, clients).await?;
        let round = effort.drive_at(&self.pids(), name, callers).await?;
        self.clean_up(left).await?;
        Ok(round)
    }

    /// Measures `json-allocate` or `json-get` at the leader, on the same workers and allocations as
    /// with gRPC.
    pub async fn drive_json(
        &self,
        name: &str,
        clients: u32,
        effort: &Effort,
    ) -> anyhow::Result<Round> {
        // Without callers, the workload for gRPC only creates its workers and allocations.
        let is_read = name == "json-get";
        let (_, left) = self.callers(if is_read { "get" } else { "allocate" }, 0).await?;
        let request = v1::ListRequest { name_prefix: left.prefix().into(), ..Default::default() };
        let to_read = self.client()?.list(request).await?.items;
        let leader = self.endpoints().swap_remove(self.leader().await?);

        let mut callers: Vec<Box<dyn Caller>> = Vec::new();
        for i in 0..clients {
            let connection = Connection::open(&leader).await?;
            callers.push(if is_read {
                let name = to_read[i as usize % to_read.len()].name.clone();
                Box::new(json::Reads { connection, name })
            } else {
                Box::new(json::Pairs::new(connection, left.prefix(), self.workers, i))
            });
        }

        let round = effort.drive_at(&self.pids(), name, callers).await?;
        self.clean_up(left).await?;
        Ok(round)
    }

    /// Measures the workload `allocate` with the Python client of this tree. `api` is `sync` or
    /// `asyncio`.
    pub async fn drive_python(
        &self,
        api: &str,
        clients: u32,
        effort: &Effort,
    ) -> anyhow::Result<Round> {
        let (_, left) = self.callers("allocate", 0).await?;
        let seconds = effort.duration.unwrap_or_default().as_secs_f64();
        let mut python = Command::new("python3");
        python.env("PYTHONPATH", "clients/python/src").arg("benches/peers/client.py");
        python.args([api, &left.bench.endpoints[0], left.prefix()]);
        python.args([self.workers.to_string(), clients.to_string(), seconds.to_string()]);
        let report = serde_json::from_str(&output(&mut python)?)?;
        self.clean_up(left).await?;
        Ok(Round { report, processor_us: None })
    }
}
