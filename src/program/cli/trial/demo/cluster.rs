//! The cluster of the demo: three processes of `serve`, one of `agent`, and a `run` for each
//! server.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::time::Duration;

use anyhow::Context as _;
use itertools::Itertools as _;
use portwarden_client::{Claim, Client, Gpus, Options, Ports};
use portwarden_proto::v1;

use super::sandbox::{Process, Sandbox, wait_for};
use super::server;

pub const NODES: u16 = 3;
const WORKER: &str = "demo";
const GPU: &str = "memory=80GiB";
/// The GPU memory of one server.
const SERVER_BYTES: u64 = 2 << 30;
/// On a busy machine, earlier retries would only add to the load.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(20);

pub struct Cluster<'a> {
    pub client: Client,
    sandbox: &'a Sandbox,
    endpoints: Vec<String>,
    timeout: Duration,
    agent: Process,
    /// The nodes that were not killed, by their ids.
    nodes: RefCell<BTreeMap<u64, Process>>,
}

impl<'a> Cluster<'a> {
    /// Starts the processes, without waiting for them. No call of a client fails before `timeout`.
    pub fn start(sandbox: &'a Sandbox, timeout: Duration) -> anyhow::Result<Cluster<'a>> {
        let address = |offset| format!("127.0.0.1:{}", sandbox.node_ports.start + offset);
        let endpoints = (0..NODES).map(address).collect_vec();
        let peers = (NODES..2 * NODES).map(address).collect_vec();
        let members = (1..).zip(&peers).map(|(id, peer)| format!("{id}={peer}")).join(",");

        let mut nodes = BTreeMap::new();
        for (id, (endpoint, peer)) in (1..).zip(endpoints.iter().zip(&peers)) {
            // Neither a nearly full disk nor a slow agent may keep the demo from its ports.
            let line = format!(
                "serve --id {id} --data-dir node-{id} --listen {endpoint} --listen-peer {peer} \
                 --initial-cluster {members} --low-space 0 --worker-lost-after 10m"
            );
            nodes.insert(id, sandbox.start(&format!("node-{id}"), line.split(' '))?);
        }

        let line = format!(
            "agent --endpoints {} --worker {WORKER} --address 127.0.0.1 --range service={}-{} \
             --gpu {GPU} --no-driver --interval 1s",
            endpoints.join(","),
            sandbox.worker_ports.start,
            sandbox.worker_ports.end - 1,
        );
        let agent = sandbox.start("agent", line.split(' '))?;

        let client = connect(endpoints.clone(), timeout)?;
        Ok(Cluster { client, sandbox, endpoints, timeout, agent, nodes: nodes.into() })
    }

    /// Waits until all nodes respond, and the agent has registered its worker.
    pub async fn wait_until_ready(&self) -> anyhow::Result<()> {
        for endpoint in &self.endpoints {
            connect(vec![endpoint.clone()], self.timeout)?.known_revision().await?;
        }

        wait_for(async || {
            let workers = self.client.worker_list(Default::default()).await?.items;
            Ok(workers.iter().any(|worker| worker.phase() == v1::WorkerPhase::Ready).then_some(()))
        })
        .await
    }

    /// Waits until the agent or a node ends that the demo has not killed.
    pub async fn wait_for_crash(&self) -> anyhow::Error {
        let Err(crash) = wait_for(async || {
            self.nodes.borrow().values().try_for_each(Process::check_running)?;
            self.agent.check_running()?;
            Ok(None::<!>)
        })
        .await;
        crash
    }

    /// Creates the client of a scheduler. The schedulers begin at different nodes.
    pub async fn connect_scheduler(&self, scheduler: usize) -> anyhow::Result<Client> {
        let mut endpoints = self.endpoints.clone();
        endpoints.rotate_left(scheduler % usize::from(NODES));

        let client = connect(endpoints, self.timeout)?;
        client.known_revision().await?;
        Ok(client)
    }

    /// Waits until a node that was not killed is the leader, and returns its id.
    pub async fn leader(&self) -> anyhow::Result<u64> {
        wait_for(async || {
            let leader = self.client.status().await?.leader;
            Ok(self.nodes.borrow().contains_key(&leader).then_some(leader))
        })
        .await
    }

    pub fn kill_node(&self, id: u64) -> anyhow::Result<()> {
        let node = self.nodes.borrow_mut().remove(&id).context("the node was killed before")?;
        node.check_running()?;
        Ok(node.kill()?)
    }

    pub fn killed_nodes(&self) -> usize {
        usize::from(NODES) - self.nodes.borrow().len()
    }

    /// Starts a server under `run`, as the schedulers of docs/guides/schedulers.md do.
    pub fn launch(&self, grant: v1::Allocation, model: &str) -> anyhow::Result<Managed> {
        let v1::Allocation { name, token, .. } = &grant;
        let (endpoints, seconds) = (self.endpoints.join(","), self.timeout.as_secs());
        let line =
            format!("run {name} --grant {token} --endpoints {endpoints} --timeout {seconds}s --");

        let args = line.split(' ').map(OsStr::new).chain([self.sandbox.program.as_os_str()]);
        let args = args.chain(server::arguments(name, model, "{port}").map(OsStr::new));
        let run = self.sandbox.start(&format!("run-{name}"), args)?;
        Ok(Managed { grant, run })
    }

    /// Waits until `run` has confirmed that its server listens, and returns the allocation. Fails
    /// if the cluster has lost the grant.
    pub async fn wait_until_bound(&self, server: &Managed) -> anyhow::Result<v1::Allocation> {
        let Managed { grant, run } = server;
        wait_for(async || {
            let found = self.client.get(&grant.name, None).await;
            run.check_running()?;

            let held = found?.allocation.filter(|held| held.uid == grant.uid);
            let held = held.with_context(|| format!("the grant of {} is lost", grant.name))?;
            Ok((held.phase() == v1::Phase::Bound).then_some(held))
        })
        .await
    }
}

/// A server under `run`.
pub struct Managed {
    /// The allocation, as the scheduler has received it.
    pub grant: v1::Allocation,
    pub run: Process,
}

fn connect(endpoints: Vec<String>, timeout: Duration) -> anyhow::Result<Client> {
    let options = Options { timeout, attempt_timeout: ATTEMPT_TIMEOUT, ..Options::default() };
    Ok(Client::connect(endpoints, options)?)
}

/// Requests one port and a share of the GPU, for a `run` that starts later.
pub async fn allocate(
    client: &Client,
    name: &str,
    port: Ports,
) -> portwarden_client::Result<v1::Allocation> {
    let gpu = Gpus::count(1).memory_bytes(SERVER_BYTES);
    let claim = Claim::new(name).worker(WORKER).ports(port).gpus(gpu).handover();
    Ok(client.allocate([claim]).await?.allocations.remove(0))
}

pub fn port_of(allocation: &v1::Allocation) -> u16 {
    allocation.port_numbers().first().copied().unwrap_or_default()
}
