//! A cluster of one real node with its log in memory, and messages for tests.

pub mod replay;

use std::collections::BTreeMap;
use std::future::pending;
use std::io;
use std::time::Duration;

use futures::stream;
use portwarden_listener::connections::{Connection, Kind, tcp_incoming};
use portwarden_listener::tls::ServerTls;
use portwarden_proto::v1;
use portwarden_raft::{Dial, restore_into};
use portwarden_server::{ClusterStart, Lifecycle, Node, NodeConfig, NodeId, Upkeep};
use portwarden_storage::{DataDir, SimulatedDisk};
use portwarden_table::{Command, Leader, Millis, State};
use tempfile::TempDir;
use tokio::net::TcpListener;
use tokio::time::Instant;

pub use super::errors::call as status_of;
use super::json::WebAccess;
use super::server::{Readiness, serve};
use super::services::{Services, convert};

const ID: NodeId = 1;
/// The node has no peers, so nobody connects to this address.
const PEER_ADDRESS: &str = "127.0.0.1:1";
const TIMEOUT: Duration = Duration::from_secs(60);

pub fn claim(name: &str) -> v1::Claim {
    v1::Claim {
        name: name.into(),
        uid: format!("{name}-uid"),
        placement: Some(v1::claim::Placement::Worker("w".into())),
        ports: vec![count(1)],
        ..Default::default()
    }
}

pub fn count(n: u32) -> v1::PortRequest {
    request(v1::port_request::Ports::Count(n))
}

pub fn request(ports: v1::port_request::Ports) -> v1::PortRequest {
    v1::PortRequest { ports: Some(ports), ..Default::default() }
}

pub fn spec() -> v1::WorkerSpec {
    v1::WorkerSpec {
        address: "10.0.0.1".into(),
        ranges: vec![v1::PortRange { name: "service".into(), first: 40000, last: 40063 }],
        ..Default::default()
    }
}

/// The command for [`claim`].
pub fn allocate(name: &str) -> Command {
    Command::allocate(convert::claims(&[claim(name)]).unwrap(), Millis(600_000))
}

/// The commands that register the worker `w`, and allocate `a` on it.
pub(crate) fn first_commands() -> [Command; 2] {
    let spec = convert::worker_spec(Some(&spec())).unwrap();
    [Command::RegisterWorker { name: "w".parse().unwrap(), spec }, allocate("a")]
}

/// A node that runs until the runtime of its test ends.
///
/// It advertises no address, so a client stays with the endpoints that the test gives it.
#[derive(Clone)]
pub struct TestNode {
    pub node: Node,
    pub(crate) services: Services,
    /// The web pages that can use the listeners of the node.
    pub(crate) web: WebAccess,
}

impl TestNode {
    /// Starts a leader whose table has the worker `w`, and the allocation `a` on it.
    pub async fn start() -> TestNode {
        let node = TestNode::without_leader().await;
        node.become_leader().await;
        for command in first_commands() {
            node.apply(command).await;
        }
        node
    }

    /// Starts a node whose cluster is never bootstrapped.
    pub async fn without_leader() -> TestNode {
        let (dir, data) = data_dir();
        TestNode::open(dir, data, ClusterStart::Create(members())).await
    }

    /// Starts a leader from a backup of this table.
    pub async fn restored(backup: &State) -> TestNode {
        let (dir, data) = data_dir();
        restore_into(&data, backup.restored(Millis(0)), &members()).await.unwrap();
        let node = TestNode::open(dir, data, ClusterStart::Resume).await;
        node.become_leader().await;
        node
    }

    async fn open(dir: TempDir, data: DataDir, entry: ClusterStart) -> TestNode {
        let config = NodeConfig {
            id: ID,
            data_dir: dir.path().into(),
            entry,
            advertise_peer: PEER_ADDRESS.into(),
            advertise: String::new(),
            snapshot_every: 20_000,
            upkeep: Upkeep {
                low_space_bytes: 0,
                ignores_other_clusters: true,
                ..Upkeep::default()
            },
            lifecycle: Lifecycle::default(),
            backups: None,
            initial_sizing: None,
            machine: None,
        };

        // The directory must outlive this handle, because a test may keep only the address of the
        // node.
        tokio::spawn(async move {
            let _dir = dir;
            pending::<()>().await;
        });

        let peers = stream::pending::<io::Result<Connection>>();
        let node = Node::start_with(config, data, peers, Dial::default()).await.unwrap();
        TestNode { services: Services::new(node.clone()), node, web: WebAccess::default() }
    }

    async fn become_leader(&self) {
        self.node.enter_cluster().await.unwrap();
        let deadline = Instant::now() + TIMEOUT;
        assert_eq!(self.node.route(deadline).await, Ok(None));
        self.node.read(deadline).await.unwrap();
    }

    /// The current table.
    pub fn state(&self) -> State {
        self.node.table().state.clone()
    }

    /// The term of this node, for the commands that only a leader may propose.
    pub fn leader(&self) -> Leader {
        Leader { term: self.node.raft_metrics().current_term, node: ID }
    }

    /// Proposes a command, which the table must accept.
    pub async fn apply(&self, command: Command) {
        let written = self.node.propose(command, Instant::now() + TIMEOUT).await.unwrap();
        written.applied.outcome.unwrap();
    }

    /// Serves clients on a new local address, and returns the address.
    pub async fn listen(&self) -> String {
        self.listen_with(None, pending()).await
    }

    /// Like [`TestNode::listen`], with TLS if `tls` is given, and only until `shutdown` resolves.
    pub async fn listen_with(
        &self,
        tls: Option<ServerTls>,
        shutdown: impl Future<Output = ()> + Send + 'static,
    ) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        self.serve(listener, tls, shutdown).await;
        address
    }

    /// Serves the clients of a listener until `shutdown` resolves.
    pub async fn serve(
        &self,
        listener: TcpListener,
        tls: Option<ServerTls>,
        shutdown: impl Future<Output = ()> + Send + 'static,
    ) {
        let (services, web, readiness) =
            (self.services.clone(), self.web.clone(), Readiness::new().await);
        let incoming = tcp_incoming(listener, Kind::Client, tls);
        tokio::spawn(serve(services, web, readiness, incoming, shutdown));
    }
}

fn members() -> BTreeMap<NodeId, String> {
    [(ID, PEER_ADDRESS.into())].into()
}

fn data_dir() -> (TempDir, DataDir) {
    let dir = tempfile::tempdir().unwrap();
    let data = DataDir::simulated(dir.path(), ID, SimulatedDisk::default()).unwrap();
    (dir, data)
}
