//! The nodes of a simulated cluster. Each runs the complete server over a simulated disk and a
//! simulated network.
//!
//! A node can move to another machine with its disk, and then has another address. Clients use the
//! name of the node, which always leads to its present machine.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::Duration;

use hyper_util::rt::TokioIo;
use portwarden_client::Client;
use portwarden_grpc::WebAccess;
use portwarden_grpc::startup::Server;
use portwarden_harness::caller::Endpoints;
use portwarden_raft::{self as raft, Dial, NodeId};
use portwarden_server::formation::find_cluster_with;
use portwarden_server::{ClusterStart, Lifecycle, Node, NodeConfig, Retention, Upkeep};
use portwarden_storage::{DataDir, SimulatedDisk};
use portwarden_table::Sizing;
use tokio::sync::Notify;
use tonic::codegen::http::Uri;
use tonic::transport::{Channel, Endpoint};

use crate::invariants::NodeView;
use crate::world::{HostId, Net, World};

/// The reason with which the process of a node ends after a request to stop.
pub const STOPPED: &str = "it was stopped";

/// The free space of a low disk, which is far below the default of `--low-space`.
const LOW_BYTES: u64 = 1 << 20;

const PEER_PORT: u16 = 7701;
const CLIENT_PORT: u16 = 7601;

/// The settings that all nodes of a run share.
#[derive(Debug, Clone)]
pub struct Settings {
    /// Number of log entries between two snapshots.
    pub snapshot_every: u64,
    /// Number of log entries between two checkpoints.
    pub checkpoint_every: u64,
    pub lifecycle: Lifecycle,
    pub disk_latency: Duration,
    /// The number of voters that the cluster keeps automatically, if it does.
    pub sizing: Option<Sizing>,
}

/// The state of a node, as the simulation set it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NodeState {
    Runs,
    /// The process was killed or has ended, or the whole machine is without power.
    Down,
    /// The node was removed or lost its disk, and never starts again.
    Gone,
}

/// One node. Its id, disk and data directory persist, while its process starts and ends many times.
pub struct NodeSlot {
    pub id: NodeId,
    /// Its machine.
    pub host: HostId,
    /// The IP address of its machine.
    address: String,
    pub state: NodeState,
    /// Identifies the last process. Each start of any node gets another number.
    pub process: usize,
    pub disk: SimulatedDisk,
    /// The first disk, if the node has lost it. Its acknowledged entries were on this disk.
    lost: Option<SimulatedDisk>,
    dir: PathBuf,
    /// How its process gets into the cluster.
    pub entry: ClusterStart,
    /// The running server, once it has started.
    node: Rc<RefCell<Option<Node>>>,
    /// Asks the process to stop.
    stop: Rc<Notify>,
    /// The last process was asked to stop. It may still serve for a while.
    pub is_stopping: bool,
    /// The process may end on its own for this reason.
    pub may_end: Option<&'static str>,
    /// The disk fails, so the process may end with an error.
    pub disk_fails: bool,
    pub health: Health,
}

/// When a node responded to others, as far as the simulation can tell for certain. All times are
/// simulated.
#[derive(Debug, Clone, Copy, Default)]
pub struct Health {
    /// The last time at which something could keep the node from responding.
    pub disturbed_at: Duration,
    /// The last time at which the node certainly responded.
    pub responded_at: Duration,
    /// The time at which its process ended.
    pub ended_at: Duration,
}

impl NodeSlot {
    fn new(
        id: NodeId,
        host: HostId,
        address: String,
        disk: SimulatedDisk,
        dir: PathBuf,
        entry: ClusterStart,
    ) -> NodeSlot {
        NodeSlot {
            id,
            host,
            address,
            state: NodeState::Down,
            process: 0,
            disk,
            lost: None,
            dir,
            entry,
            node: Rc::default(),
            stop: Rc::default(),
            is_stopping: false,
            may_end: None,
            disk_fails: false,
            health: Health::default(),
        }
    }

    /// The running server; `None` while it starts, or while the node is down.
    pub fn node(&self) -> Option<Node> {
        self.node.borrow().clone()
    }

    /// The disk that must contain everything that the node acknowledged under this id.
    pub fn first_disk(&self) -> SimulatedDisk {
        self.lost.as_ref().unwrap_or(&self.disk).clone()
    }

    /// Whether the data of the node is permanently lost.
    pub fn is_lost(&self) -> bool {
        self.state == NodeState::Gone || self.lost.is_some()
    }

    /// Asks the process to stop, as SIGTERM does.
    pub fn ask_to_stop(&mut self) {
        self.is_stopping = true;
        self.stop.notify_one();
    }

    /// Lets the disk report that it is low on space, or that it has plenty.
    pub fn set_low(&self, is_low: bool) {
        self.disk.set_free_bytes(is_low.then_some(LOW_BYTES));
    }

    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Its present address for other members.
    pub fn peer(&self) -> String {
        format!("{}:{PEER_PORT}", self.address)
    }

    /// Its present address for clients.
    pub fn client(&self) -> String {
        format!("{}:{CLIENT_PORT}", self.address)
    }

    /// Puts the disk of a stopped node into a new machine.
    pub fn move_to_new_machine(&mut self, world: &mut World) {
        assert_eq!(self.state, NodeState::Down, "node {}", self.id);
        self.host = world.add_host(&format!("{}@{}", host_name(self.id), world.hosts()));
        self.address = ip_address(world, self.host);
    }

    /// Puts the disk of a stopped node back into the machine on which it began.
    pub fn move_to_first_machine(&mut self, world: &World) {
        let first = (0..world.hosts()).find(|host| world.name(*host) == host_name(self.id));
        self.host = first.expect("a node with a machine of its own");
        self.address = ip_address(world, self.host);
    }

    /// Starts the process of the node, and its machine if that is off.
    fn start(&mut self, world: &mut World, settings: &Settings, process: usize) {
        world.power_on(self.host);
        self.state = NodeState::Runs;
        self.health.disturbed_at = world.now();
        self.process = process;
        let config = NodeConfig {
            id: self.id,
            data_dir: self.dir.clone(),
            entry: self.entry.clone(),
            advertise_peer: self.peer(),
            advertise: self.client(),
            snapshot_every: settings.snapshot_every,
            upkeep: Upkeep {
                checkpoint_every: settings.checkpoint_every,
                // The history depends on the free space of the real disk, which would make the run
                // unrepeatable. The simulated disk does not hold its file.
                history: Retention { bytes: 0, ..Retention::default() },
                ..Upkeep::default()
            },
            lifecycle: settings.lifecycle.clone(),
            backups: None,
            initial_sizing: settings.sizing,
            machine: None,
        };
        let (net, host, disk) = (world.net.clone(), self.host, self.disk.clone());
        self.stop = Rc::default();
        self.is_stopping = false;
        let (shown, stop) = (self.node.clone(), self.stop.clone());
        world.start(host, || Box::pin(serve(net, host, config, disk, shown, stop)));
    }

    /// Kills the process of the node, or with `silent` cuts the power of its machine. The disk
    /// keeps only the first `kept` of the writes that were not flushed.
    pub fn kill(&mut self, world: &mut World, kept: usize, silent: bool) {
        if self.state != NodeState::Runs {
            return;
        }
        self.state = NodeState::Down;
        self.health.ended_at = world.now();
        self.node.take();
        if silent {
            world.power_off(self.host);
        } else {
            world.kill(self.host);
        }
        self.disk.crash(kept);
    }
}

/// All nodes of a run, including removed ones.
pub struct Cluster {
    pub nodes: Vec<NodeSlot>,
    /// Copies of data directories, whose processes have the ids of other nodes ([`crate::moves`]).
    pub copies: Vec<NodeSlot>,
    /// The number of copies and of processes so far.
    copied: usize,
    started: usize,
    settings: Settings,
    /// The directory with the data directories of all nodes.
    dir: PathBuf,
}

/// The name of the machine on which a node runs.
fn host_name(id: NodeId) -> String {
    format!("n{id}")
}

/// Gives a machine an IP address. Members must not use names as addresses here: nodes resolve them
/// outside of the simulated network.
fn ip_address(world: &World, host: HostId) -> String {
    let address = format!("10.0.{}.{}", host / 256, host % 256);
    world.net.set_name(&address, host);
    address
}

impl Cluster {
    /// Creates a cluster of these nodes. They do not run yet.
    pub fn new(world: &mut World, dir: &Path, ids: Range<NodeId>, settings: Settings) -> Cluster {
        let (nodes, copies, dir) = (Vec::new(), Vec::new(), dir.to_path_buf());
        let mut cluster = Cluster { nodes, copies, copied: 0, started: 0, settings, dir };
        for id in ids {
            let host = world.add_host(&host_name(id));
            cluster.add_slot(world, id, host, ClusterStart::Resume);
        }
        let list: BTreeMap<_, _> =
            cluster.nodes.iter().map(|slot| (slot.id, slot.peer())).collect();
        for slot in &mut cluster.nodes {
            slot.entry = ClusterStart::Create(list.clone());
        }
        cluster
    }

    /// Adds a node with an empty disk on this machine, and returns its index.
    fn add_slot(&mut self, world: &World, id: NodeId, host: HostId, entry: ClusterStart) -> usize {
        let disk = SimulatedDisk::default();
        disk.set_latency(self.settings.disk_latency);
        let (address, dir) = (ip_address(world, host), self.dir.join(format!("node-{id}")));
        self.nodes.push(NodeSlot::new(id, host, address, disk, dir, entry));
        self.nodes.len() - 1
    }

    /// Adds a node that will join the cluster through an existing member. It gets a new machine, or
    /// the one of the node `instead_of`. It does not run yet.
    pub fn add(
        &mut self,
        world: &mut World,
        id: NodeId,
        through: NodeId,
        instead_of: Option<usize>,
    ) -> usize {
        let host = match instead_of {
            Some(lost) => self.nodes[lost].host,
            None => world.add_host(&host_name(id)),
        };
        let through = format!("{}:{PEER_PORT}", host_name(through));
        self.add_slot(world, id, host, ClusterStart::Join(through))
    }

    /// The names at which clients reach all nodes that may serve.
    pub fn endpoints(&self) -> Vec<String> {
        let nodes = self.nodes.iter().filter(|slot| slot.state != NodeState::Gone);
        nodes.map(|slot| format!("{}:{CLIENT_PORT}", host_name(slot.id))).collect()
    }

    /// The machines of all nodes and copies.
    pub fn hosts(&self) -> Vec<HostId> {
        self.nodes.iter().chain(&self.copies).map(|slot| slot.host).collect()
    }

    /// The index of the node whose process runs on this host.
    pub fn at(&self, host: HostId) -> Option<usize> {
        self.running().find(|at| self.nodes[*at].host == host)
    }

    /// Copies the data directory and the disk of a node, as the snapshot of a virtual machine does.
    /// The copy does not run yet, and has the address of the node.
    pub fn copy(&mut self, at: usize) -> NodeSlot {
        self.copied += 1;
        let NodeSlot { id, host, address, disk, dir, entry, .. } = &self.nodes[at];
        let copy = self.dir.join(format!("copy-{}-of-node-{id}", self.copied));
        copy_files(dir, &copy).expect("a copy of its directory");
        let disk = disk.duplicate();
        disk.set_latency(self.settings.disk_latency);
        NodeSlot::new(*id, *host, address.clone(), disk, copy, entry.clone())
    }

    pub fn has_copy(&self, id: NodeId) -> bool {
        self.copies.iter().any(|copy| copy.id == id)
    }

    /// Starts a process over a copy of a data directory.
    pub fn start_copy(&mut self, world: &mut World, mut copy: NodeSlot) {
        self.started += 1;
        copy.start(world, &self.settings, self.started);
        self.copies.push(copy);
    }

    /// Kills the processes over all copies of data directories.
    pub fn stop_copies(&mut self, world: &mut World) {
        self.copies.iter_mut().for_each(|copy| copy.kill(world, 0, false));
    }

    /// Exchanges a node with a copy of its data directory, because the cluster has recorded the
    /// address of the copy.
    pub fn replace_by_copy(&mut self, world: &World, at: usize, copy: usize) {
        let (node, copy) = (&mut self.nodes[at], &mut self.copies[copy]);
        std::mem::swap(node, copy);
        std::mem::swap(&mut node.may_end, &mut copy.may_end);
        world.net.set_name(&host_name(node.id), node.host);
    }

    /// The indexes of all running nodes.
    pub fn running(&self) -> impl Iterator<Item = usize> + '_ {
        (0..self.nodes.len()).filter(|at| self.nodes[*at].state == NodeState::Runs)
    }

    /// The leader. If several nodes consider themselves leader, the one with the highest term.
    pub fn leader(&self) -> Option<usize> {
        let leads = self.running().filter_map(|at| {
            let metrics = self.nodes[at].node()?.raft_metrics();
            (metrics.state == openraft::ServerState::Leader).then_some((metrics.current_term, at))
        });
        leads.max().map(|(_, at)| at)
    }

    /// The states of all nodes that run and are not paused, for the invariants.
    pub fn views(&self, world: &World) -> Vec<NodeView> {
        self.nodes
            .iter()
            .filter(|slot| slot.state == NodeState::Runs && !world.is_paused(slot.host))
            .filter_map(|slot| NodeView::of(slot.id, slot.process, slot.node()?, slot.disk.clone()))
            .collect()
    }

    /// The [`NodeSlot::first_disk`] of each node.
    pub fn first_disks(&self) -> BTreeMap<NodeId, SimulatedDisk> {
        self.nodes.iter().map(|slot| (slot.id, slot.first_disk())).collect()
    }

    /// Starts the process of a node. From now on clients reach it on its present machine.
    pub fn start(&mut self, world: &mut World, at: usize) {
        self.started += 1;
        let slot = &mut self.nodes[at];
        world.net.set_name(&host_name(slot.id), slot.host);
        slot.start(world, &self.settings, self.started);
    }

    /// Kills the process of a node, see [`NodeSlot::kill`].
    pub fn kill(&mut self, world: &mut World, at: usize, kept: usize, silent: bool) {
        self.nodes[at].kill(world, kept, silent);
    }

    /// Replaces the disk of a stopped node with an empty one.
    pub fn wipe(&mut self, at: usize) {
        let slot = &mut self.nodes[at];
        assert_eq!(slot.state, NodeState::Down, "node {}", slot.id);
        let lost = std::mem::take(&mut slot.disk);
        slot.lost.get_or_insert(lost);
        slot.disk.set_latency(self.settings.disk_latency);
        std::fs::remove_dir_all(&slot.dir).expect("its directory");
    }

    /// Writes the state for a new, restored cluster into the empty data directory of a node.
    pub async fn restore(
        dir: PathBuf,
        id: NodeId,
        disk: SimulatedDisk,
        state: portwarden_table::State,
        members: BTreeMap<NodeId, String>,
    ) -> Result<String, String> {
        let data = DataDir::simulated(&dir, id, disk).map_err(|error| error.to_string())?;
        let restored = raft::restore_into(&data, state, &members).await;
        data.close().await;
        restored.map_err(|error| error.to_string())
    }
}

/// Copies a directory with all that it contains.
fn copy_files(from: &Path, to: &Path) -> io::Result<()> {
    std::fs::create_dir_all(to)?;
    for entry in std::fs::read_dir(from)? {
        let entry = entry?;
        let copy = to.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            copy_files(&entry.path(), &copy)?;
        } else {
            std::fs::copy(entry.path(), copy)?;
        }
    }
    Ok(())
}

/// The process of a node, as `portwarden serve` runs it. Returns the reason of its end.
async fn serve(
    net: Net,
    host: HostId,
    config: NodeConfig,
    disk: SimulatedDisk,
    shown: Rc<RefCell<Option<Node>>>,
    stop: Rc<Notify>,
) -> String {
    let config = match find_cluster(&net, host, config, &disk).await {
        Ok(config) => config,
        Err(error) => return error.to_string(),
    };
    let data = match DataDir::simulated(&config.data_dir, config.id, disk) {
        Ok(data) => data,
        Err(error) => return error.to_string(),
    };
    let (peers, clients) = (net.listen(host, PEER_PORT), net.listen(host, CLIENT_PORT));
    let node = match Node::start_with(config, data, peers, dial(&net, host)).await {
        Ok(node) => node,
        Err(error) => return error.to_string(),
    };
    *shown.borrow_mut() = Some(node.clone());
    let server = Server::of(node, WebAccess::default(), clients).await;
    let entered = async {
        match server.enter_cluster().await {
            Ok(()) => std::future::pending().await,
            Err(error) => error.to_string(),
        }
    };
    tokio::select! {
        why = entered => return why,
        why = server.node.failed() => return why,
        why = removed(&server.node) => return why,
        () = stop.notified() => {}
    }
    server.stop().await;
    STOPPED.into()
}

/// Waits until a node with `--expect` has found its cluster. Other nodes keep their settings.
async fn find_cluster(
    net: &Net,
    host: HostId,
    config: NodeConfig,
    disk: &SimulatedDisk,
) -> anyhow::Result<NodeConfig> {
    let ClusterStart::Find(seeds) = config.entry.clone() else { return Ok(config) };
    let expected_id = config.id;

    let data = DataDir::simulated(&config.data_dir, 0, disk.clone())?;
    let peers = net.listen(host, PEER_PORT);
    let found =
        find_cluster_with(config, &seeds, CLIENT_PORT, data, peers, dial(net, host)).await?;

    assert_eq!(found.id, expected_id, "the cluster has chosen another id than the test");
    Ok(found)
}

fn dial(net: &Net, from: HostId) -> Dial {
    let net = net.clone();
    Dial::by(move |endpoint| channel(&net, from, &endpoint))
}

/// Waits until the node is removed from the cluster, and 2 s longer, as `portwarden serve` does.
/// Returns the reason.
async fn removed(node: &Node) -> String {
    let why = node.removed().await;
    tokio::time::sleep(Duration::from_secs(2)).await;
    why
}

/// A gRPC channel from this host to an address in the simulated network.
pub fn channel(net: &Net, from: HostId, endpoint: &Endpoint) -> Channel {
    let net = net.clone();
    let connect = move |to: Uri| {
        let to = to.authority().map(ToString::to_string).unwrap_or_default();
        let connected = net.clone().connect(from, to);
        async move { connected.await.map(TokioIo::new) }
    };
    endpoint.connect_with_connector_lazy(tower::service_fn(connect))
}

/// Opens channels from one host to some nodes.
#[derive(Clone)]
pub struct Connector {
    pub net: Net,
    pub from: HostId,
    pub endpoints: Vec<String>,
}

impl Connector {
    /// Opens the channels with the settings of the client library. A channel belongs to the tokio
    /// runtime in which it is created, so call this in the runtime of the host.
    pub fn open(&self) -> Endpoints {
        let made = |name: &String| {
            let endpoint = Client::endpoint(name).expect("an endpoint");
            (name.clone(), channel(&self.net, self.from, &endpoint))
        };
        self.endpoints.iter().map(made).collect()
    }
}
