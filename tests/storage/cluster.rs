//! Small clusters that consist only of storage, Raft and the peer network, on loopback addresses.
//! They test replication, restarts, snapshots, leadership transfer, and nodes that are refused.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::Path;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures::stream::BoxStream;
use futures::{FutureExt as _, StreamExt as _, poll};
use openraft::ReadPolicy;
use openraft::async_runtime::WatchReceiver as _;
use openraft::errors::{RPCError, RaftError};
use openraft::network::{RPCOption, RaftNetworkFactory as _, v2::RaftNetworkV2 as _};
use openraft::raft::{AppendEntriesRequest, AppendError};
use parking_lot::Mutex;
use portwarden_proto::peer as proto;
use portwarden_raft::*;
use portwarden_runner::spawned::free_ports;
use portwarden_runner::wait::wait_for;
use portwarden_storage::DataDir;
use portwarden_table::{self as table, Applied, Command, Event, digest};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;
use tower::util::MapRequestLayer;

use crate::samples;

const TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Default)]
struct Recorder(Mutex<Vec<String>>);

impl ApplyObserver for Recorder {
    fn applied(&self, _: &table::Origin, command: &Command, applied: &Applied, _: &[Event]) {
        self.0.lock().push(format!("{} {}", command.kind(), applied.revision));
    }

    fn installed(&self, _: &table::State) {
        self.0.lock().push("installed".into());
    }
}

struct Hooks;

#[tonic::async_trait]
impl PeerHooks for Hooks {
    async fn forward(
        &self,
        request: proto::ForwardRequest,
        _: tokio::time::Instant,
    ) -> proto::ForwardResponse {
        let echo = proto::forward_response::Result::Response(request.request);
        proto::ForwardResponse { result: Some(echo) }
    }

    fn give_up(&self, _: &proto::GiveUpRequest) {}

    async fn probe(&self, _: proto::ProbeRequest) -> proto::ProbeResponse {
        proto::ProbeResponse { pristine: true, ..Default::default() }
    }

    async fn join(
        &self,
        _: proto::JoinRequest,
        _: Option<&portwarden_identity::CertificateId>,
    ) -> Result<proto::JoinResponse, Status> {
        Err(Status::unimplemented("not used by these tests"))
    }

    async fn history(&self, _: proto::HistoryRequest) -> Result<proto::HistoryResponse, Status> {
        Err(Status::unimplemented("not used by these tests"))
    }

    async fn certify(
        &self,
        _: proto::CertifyRequest,
        _: &str,
        _: bool,
    ) -> Result<proto::CertifyResponse, Status> {
        Err(Status::unimplemented("not used by these tests"))
    }
}

struct Node {
    id: NodeId,
    incarnation: String,
    address: SocketAddr,
    dir: DataDir,
    raft: Raft,
    view: TableView,
    recorder: Arc<Recorder>,
    network: PeerNetwork,
    /// The number of calls that other nodes have begun. A stream is one call.
    calls: Arc<AtomicUsize>,
    stop: tokio::sync::oneshot::Sender<()>,
    server: JoinHandle<()>,
}

impl Node {
    /// Starts a node. The caller binds `listener` first, so that the other nodes already have its
    /// address.
    async fn start(dir: &Path, id: NodeId, listener: TcpListener, snapshot_every: u64) -> Node {
        let address = listener.local_addr().unwrap();
        let dir = DataDir::open(dir, id).unwrap();
        let cluster = ClusterCell::default();
        if let Some(known) = dir.cluster_id() {
            cluster.set(&known).unwrap();
        }
        let local = LocalIdentity {
            node_id: id,
            incarnation: dir.incarnation().into(),
            session: dir.session().into(),
            peer: String::new(),
            client_endpoint: String::new(),
        };
        let network = PeerNetwork::new(local, cluster, Default::default());
        let cell = RaftCell::default();
        let (log, snapshots) = (dir.log().unwrap(), dir.snapshots().unwrap());
        let service = peer_service(
            cell.clone(),
            network.clone(),
            Arc::new(Hooks),
            snapshots.clone(),
            log.clone(),
        );
        let incoming = tokio_stream::wrappers::TcpListenerStream::new(listener);
        let calls = Arc::<AtomicUsize>::default();
        let counter = calls.clone();
        let count_call = MapRequestLayer::new(move |request| {
            counter.fetch_add(1, Ordering::Relaxed);
            request
        });
        let serve = peer_transport().layer(count_call).add_service(service);
        let (stop, stopped) = tokio::sync::oneshot::channel();
        let server = tokio::spawn(async move {
            let stopped = async { stopped.await.unwrap_or_default() };
            serve.serve_with_incoming_shutdown(incoming, stopped).await.unwrap();
        });
        let recorder = Arc::new(Recorder::default());
        let (machine, view) = StateMachine::open(snapshots, recorder.clone()).unwrap();
        let config = raft_config(snapshot_every).unwrap();
        let log = RaftLog::new(log, network.election_pause().clone());
        let raft = Raft::new(id, config, network.clone(), log, machine).await.unwrap();
        raft.is_initialized().await.unwrap();
        network.follow(raft.metrics(), view.clone());
        assert!(cell.set(raft.clone()));
        let incarnation = dir.incarnation().to_string();
        Node { id, incarnation, address, dir, raft, view, recorder, network, calls, stop, server }
    }

    /// Stops the node. When this returns, none of its tasks run any more. Returns its address for a
    /// restart.
    async fn stop(self) -> SocketAddr {
        self.raft.shutdown().await.unwrap();
        self.network.close();
        drop(self.raft);
        self.stop.send(()).unwrap();
        self.server.await.unwrap();
        drop((self.view, self.network));
        let closed = tokio::time::timeout(TIMEOUT, self.dir.close()).await;
        closed.expect("tasks of the node are still running");
        self.address
    }

    /// Waits until this node has applied everything that the other node has applied.
    async fn caught_up(&self, with: &Node) {
        let applied = with.view.table().applied;
        let caught_up = self.view.wait_for(|table| table.applied >= applied);
        tokio::time::timeout(TIMEOUT, caught_up).await.expect("the node did not catch up");
    }

    fn digest(&self) -> table::Digest {
        digest(&self.view.table().state)
    }
}

/// The port is not an ephemeral one, so no other test takes it while its node restarts.
async fn listen() -> TcpListener {
    TcpListener::bind(("127.0.0.1", free_ports(1))).await.unwrap()
}

/// Listens at the address of a stopped node. A process that a parallel test is starting can still
/// hold a copy of the old socket.
fn listen_again(address: SocketAddr) -> TcpListener {
    let listener = wait_for("the port", || std::net::TcpListener::bind(address).ok());
    listener.set_nonblocking(true).unwrap();
    TcpListener::from_std(listener).unwrap()
}

fn member(node: &Node) -> Member {
    let (peer, client) = (node.address.to_string(), format!("client of {}", node.address));
    let incarnation = node.incarnation.clone();
    Member {
        cluster_id: "cluster".into(),
        peer,
        client,
        incarnation,
        begins_at_level: table::FEATURE_LEVEL,
        fingerprint: None,
        certificate: String::new(),
    }
}

/// Waits for a leader and returns its index in `nodes`.
async fn leader(nodes: &[Node]) -> usize {
    let wait = nodes[0].raft.wait(Some(TIMEOUT));
    let known = |m: &Metrics| m.current_leader.is_some_and(|id| nodes.iter().any(|n| n.id == id));
    let id = wait.metrics(known, "a leader").await.unwrap().current_leader.unwrap();
    nodes.iter().position(|node| node.id == id).unwrap()
}

/// Writes the commands through the current leader, and returns its index in `nodes`. A new leader
/// accepts writes only after a quorum has confirmed it, so failed writes are repeated. A command
/// may thus be applied twice; all commands in these tests are idempotent.
///
/// openraft publishes its metrics after it has responded. This function waits for them, so that a
/// test can read the leader's committed vote and its last log index there.
async fn write(nodes: &[Node], commands: &[Command]) -> usize {
    loop {
        let place = leader(nodes).await;
        let node = &nodes[place];
        let mut metrics = node.raft.metrics();
        let batch = Batch::new(samples::ORIGIN.at, commands.to_vec());
        match node.raft.client_write(batch).await {
            Ok(written) => {
                // The writer can read its own write on the leader.
                assert!(node.view.table().applied >= Some(written.log_id));
                assert_eq!(written.data.applied.len(), commands.len());

                let wait = node.raft.wait(Some(TIMEOUT));
                wait.applied_index_at_least(Some(written.log_id.index), "the write").await.unwrap();
                return place;
            }
            Err(RaftError::APIError(_)) => {
                tokio::time::timeout(TIMEOUT, metrics.changed()).await.unwrap().unwrap();
            }
            Err(error) => panic!("{error}"),
        }
    }
}

struct Cluster {
    dirs: Vec<tempfile::TempDir>,
    nodes: Vec<Node>,
}

async fn cluster(count: u64, snapshot_every: u64) -> Cluster {
    let (mut dirs, mut nodes) = (Vec::new(), Vec::new());
    for id in 1..=count {
        let dir = tempfile::tempdir().unwrap();
        nodes.push(Node::start(dir.path(), id, listen().await, snapshot_every).await);
        dirs.push(dir);
    }
    let members: BTreeMap<_, _> = nodes.iter().map(|n| (n.id, member(n))).collect();
    nodes[0].raft.initialize(members).await.unwrap();
    Cluster { dirs, nodes }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restarted_follower_catches_up() {
    let Cluster { dirs, mut nodes } = cluster(3, 50_000).await;
    let mut first = 0;
    for command in samples::plain() {
        first = write(&nodes, &[command]).await;
    }
    let mut expected = samples::state_of(&samples::plain());
    expected.feature_level = table::FEATURE_LEVEL;
    for node in &nodes {
        expected.remember_member(node.id, &node.incarnation);
    }
    assert_eq!(nodes[first].digest(), digest(&expected));

    // A stopped follower misses a batch.
    let away = (first + 1) % 3;
    let node = nodes.remove(away);
    let (id, address) = (node.id, node.stop().await);
    let first = write(&nodes, &[samples::register("w8", 0), samples::register("w9", 0)]).await;
    let listener = listen_again(address);
    nodes.push(Node::start(dirs[away].path(), id, listener, 50_000).await);
    for node in &nodes {
        node.caught_up(&nodes[first]).await;
        assert_eq!(node.digest(), nodes[first].digest());
        let table = node.view.table();
        let (_, record) = table.membership.membership().nodes().next().unwrap();
        assert_eq!(record.cluster_id, "cluster");
    }
    // Each node reported every command to its observer, in order, and once per start.
    let observed = nodes[first].recorder.0.lock().clone();
    assert!(observed.len() >= samples::plain().len() + 2);
    assert_eq!(*nodes[2].recorder.0.lock(), observed);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_restart_keeps_the_table() {
    let Cluster { dirs, mut nodes } = cluster(3, 5).await;
    let mut first = 0;
    for command in samples::plain() {
        first = write(&nodes, &[command]).await;
    }
    let before = nodes[first].view.table();
    let mut addresses = Vec::new();
    for node in nodes.drain(..) {
        addresses.push((node.id, node.stop().await));
    }
    for ((id, address), dir) in addresses.into_iter().zip(&dirs) {
        let listener = listen_again(address);
        nodes.push(Node::start(dir.path(), id, listener, 5).await);
    }
    for node in &nodes {
        node.raft.wait_for_recovery(Some(TIMEOUT)).await.unwrap();
        assert!(node.view.table().applied >= before.applied);
        assert_eq!(node.digest(), digest(&before.state));
    }
    let first = write(&nodes, &[samples::register("w9", 0)]).await;
    for node in &nodes {
        node.caught_up(&nodes[first]).await;
        assert_eq!(node.digest(), nodes[first].digest());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_member_receives_a_snapshot() {
    let Cluster { nodes, dirs: _dirs } = cluster(1, 10).await;
    for i in 0..30 {
        let many = (i * 50..i * 50 + 50).map(|i| samples::register(&format!("w{i}"), 2));
        write(&nodes, &many.collect::<Vec<_>>()).await;
    }
    let one = &nodes[0];
    // Wait until the log no longer contains the first entries.
    let purged = |m: &Metrics| m.purged.is_some_and(|at| at.index > 10);
    one.raft.wait(Some(TIMEOUT)).metrics(purged, "the log is purged").await.unwrap();

    let dir = tempfile::tempdir().unwrap();
    let two = Node::start(dir.path(), 2, listen().await, 10).await;
    one.raft.add_learner(2, member(&two), true).await.unwrap();
    two.caught_up(one).await;
    assert_eq!(two.digest(), one.digest());
    assert_eq!(two.recorder.0.lock()[0], "installed");
    assert_eq!(two.view.table().membership.membership().nodes().count(), 2);

    // The snapshot survives a restart.
    let expected = two.digest();
    let address = two.stop().await;
    let two = Node::start(dir.path(), 2, listen_again(address), 10).await;
    two.caught_up(one).await;
    assert_eq!(two.digest(), expected);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leadership_transfer_succeeds() {
    let Cluster { nodes, dirs: _dirs } = cluster(3, 50_000).await;
    let from = write(&nodes, &[samples::register("w1", 0)]).await;
    let to = (from + 1) % 3;
    nodes[to].caught_up(&nodes[from]).await;
    nodes[from].raft.trigger().transfer_leader(nodes[to].id).await.unwrap();
    let moved = |m: &Metrics| m.current_leader == Some(nodes[to].id);
    for node in &nodes {
        node.raft.wait(Some(TIMEOUT)).metrics(moved, "leadership moved").await.unwrap();
    }
    write(&nodes, &[samples::register("w2", 0)]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn forward_errors_tell_whether_the_request_was_sent() {
    let Cluster { nodes, dirs: _dirs } = cluster(2, 50_000).await;
    leader(&nodes).await;
    let (one, two) = (&nodes[0].network, nodes[1].address.to_string());
    let call = |remaining_ms| proto::ForwardRequest {
        request: vec![1, 2, 3].into(),
        remaining_ms,
        ..Default::default()
    };
    let answer = one.forward(2, &two, call(10_000)).await.unwrap();
    let echo = proto::forward_response::Result::Response(vec![1, 2, 3].into());
    assert_eq!(answer.result, Some(echo));
    assert!(one.probe(2, &two, Default::default(), TIMEOUT).await.unwrap().pristine);

    let not_sent = |result| match result {
        Err(ForwardError::NotSent(why)) => why,
        other => panic!("expected not sent: {other:?}"),
    };
    let why = not_sent(one.forward(3, &two, call(10_000)).await);
    assert!(why.contains("this is node 2") && why.contains("for node 3"), "{why}");
    not_sent(one.forward(2, &two, call(0)).await);
    // The connection is refused, because this port was just released.
    let gone = listen().await.local_addr().unwrap().to_string();
    let why = not_sent(one.forward(2, &gone, call(10_000)).await);
    assert!(why.contains("refused"), "{why}");
    // The connection succeeds, but there is no response.
    let silent = listen().await;
    let address = silent.local_addr().unwrap().to_string();
    let broken = one.forward(2, &address, call(50)).await;
    assert!(matches!(broken, Err(ForwardError::Broken(_))), "{broken:?}");
}

/// This program does not know the rules of the new level, so it must stop instead of applying
/// entries wrongly.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_stops_at_an_unknown_feature_level() {
    let Cluster { nodes, dirs } = cluster(1, 50_000).await;
    write(&nodes, &[samples::register("w1", 0)]).await;
    let raft = &nodes[0].raft;
    let raise = |level| Batch::new(samples::ORIGIN.at, vec![Command::SetFeatureLevel { level }]);
    let known = table::FEATURE_LEVEL;
    raft.client_write(raise(known)).await.unwrap();
    assert!(raft.client_write(raise(known + 1)).await.is_err());
    let wait = raft.wait(Some(TIMEOUT));
    let metrics = wait.metrics(|now| now.running_state.is_err(), "the stop").await.unwrap();
    let stopped = metrics.running_state.unwrap_err().to_string();
    let why =
        format!("the cluster has feature level {}, this build supports up to {known}", known + 1);
    assert!(stopped.contains(&why), "{stopped}");
    let table = nodes[0].view.table();
    assert_eq!((table.state.feature_level, table.state.revision), (known, table::Revision(1)));
    drop(dirs);
}

/// A peer accepts connections but does not respond, and most callers give up. In an earlier
/// version, each of them reset its stream. h2 closes a connection after 20 resets, so the outcome
/// of the other calls was unknown.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cancelled_calls_do_not_break_other_calls() {
    let (one, two) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let one = Node::start(one.path(), 1, listen().await, 50_000).await;
    // Connections to this listener succeed, but are not served yet.
    let held_up = listen().await;
    let address = held_up.local_addr().unwrap().to_string();
    let call = |remaining_ms| {
        let request = proto::ForwardRequest { remaining_ms, ..Default::default() };
        let (network, address) = (one.network.clone(), address.clone());
        async move { network.forward(2, &address, request).await }
    };
    let patient = tokio::spawn(call(30_000));
    let given_up = futures::future::join_all((0..60).map(|_| call(200))).await;
    let dropped = tokio::spawn(futures::future::join_all((0..30).map(|_| call(30_000))));
    let probes = (0..60)
        .map(|_| one.network.probe(2, &address, Default::default(), Duration::from_millis(200)));
    assert!(futures::future::join_all(probes).await.iter().all(Result::is_err));
    dropped.abort();
    assert!(given_up.iter().all(|answer| matches!(answer, Err(ForwardError::Broken(_)))));
    let _two = Node::start(two.path(), 2, held_up, 50_000).await;
    // The late node responds that it has no cluster. This proves that the patient call reached it.
    let Err(ForwardError::NotSent(why)) = patient.await.unwrap() else { panic!("an answer") };
    assert!(why.contains("has no cluster"), "{why}");
    assert!(one.network.probe(2, &address, Default::default(), TIMEOUT).await.is_ok());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_with_a_lost_disk_is_refused() {
    let Cluster { mut nodes, dirs: _dirs } = cluster(3, 50_000).await;
    let first = write(&nodes, &[samples::register("w1", 0)]).await;
    for node in &nodes {
        node.caught_up(&nodes[first]).await;
    }
    let away = (first + 1) % 3;
    let node = nodes.remove(away);
    let (id, address) = (node.id, node.stop().await);
    let empty = tempfile::tempdir().unwrap();
    let listener = listen_again(address);
    let wiped = Node::start(empty.path(), id, listener, 50_000).await;
    let mut refusals = wiped.network.refusals();
    let refused = refusals.wait_for(Option::is_some);
    let refused = tokio::time::timeout(TIMEOUT, refused).await;
    let refused = refused.expect("the node was not refused").unwrap();
    assert!(refused.as_ref().unwrap().contains("must join under a new id"), "{refused:?}");
    drop(refused);
    assert_eq!(wiped.view.table().applied, None);
    assert_eq!(wiped.raft.metrics().borrow_watched().last_log_index, None);
}

/// Raft waits before it repeats a failed request. The client must not connect before it has taken a
/// request from Raft. Otherwise Raft would see no failed request, and would reconnect without a
/// pause and use a whole core.
#[tokio::test]
async fn unreachable_peer_is_called_once_per_request() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::start(dir.path(), 1, listen().await, 50_000).await;
    let gone = listen().await.local_addr().unwrap().to_string();
    let member = Member { peer: gone, ..Member::default() };
    let mut client = node.network.clone().new_client(2, &member).await;
    let (pause, mut paused) = tokio::sync::mpsc::channel(1);
    let requests = futures::stream::once(Box::pin(async move {
        pause.send(()).await.unwrap();
        AppendEntriesRequest {
            vote: openraft::Vote::new(1, 1),
            prev_log_id: None,
            entries: Vec::new(),
            leader_commit: None,
        }
    }));
    let failed = client.stream_append(requests, RPCOption::new(TIMEOUT)).await;
    assert!(failed.is_err(), "the port is closed");
    assert_eq!(paused.recv().await, Some(()), "the client took no request");
}

/// A replication stream from a leader to a follower. The follower has already answered the first
/// request, a heartbeat.
struct ReplicationStream {
    _cluster: Cluster,
    client: PeerClient,
    /// The requests that the client takes from Raft.
    requests: Option<mpsc::Receiver<AppendEntriesRequest<TypeConfig>>>,
    request_queue: mpsc::Sender<AppendEntriesRequest<TypeConfig>>,
    /// Forwards the bytes of the connection. Aborting it breaks the connection.
    proxy: JoinHandle<()>,
}

impl ReplicationStream {
    async fn prepare() -> ReplicationStream {
        let cluster = cluster(3, 50_000).await;
        let nodes = &cluster.nodes;
        let leader = write(nodes, &[samples::register("w1", 0)]).await;
        let (leader, follower) = (&nodes[leader], &nodes[(leader + 1) % 3]);
        follower.caught_up(leader).await;
        let (listener, to) = (listen().await, follower.address);
        let member =
            Member { peer: listener.local_addr().unwrap().to_string(), ..Member::default() };
        let proxy = tokio::spawn(async move {
            let (mut near, _) = listener.accept().await.unwrap();
            let mut far = TcpStream::connect(to).await.unwrap();
            let _ = tokio::io::copy_bidirectional(&mut near, &mut far).await;
        });
        let client = leader.network.clone().new_client(follower.id, &member).await;
        let (request_queue, requests) = mpsc::channel(1);
        let vote = leader.raft.metrics().borrow_watched().vote;
        let (prev_log_id, entries, leader_commit) = (None, Vec::new(), None);
        request_queue
            .send(AppendEntriesRequest { vote, prev_log_id, entries, leader_commit })
            .await
            .unwrap();
        let requests = Some(requests);
        ReplicationStream { _cluster: cluster, client, requests, request_queue, proxy }
    }

    async fn answers(&mut self) -> BoxStream<'_, Result<Appended, RPCError<TypeConfig>>> {
        let requests = ReceiverStream::new(self.requests.take().unwrap());
        let option = RPCOption::new(TIMEOUT);
        let mut answers = self.client.stream_append(requests, option).await.unwrap();
        assert!(matches!(answers.next().await, Some(Ok(Ok(None)))));
        answers
    }
}

type Appended = openraft::raft::AppendResult<TypeConfig>;

/// Otherwise the old stream would take requests that openraft intends for the next one. In an
/// earlier version, a member that had received a snapshot then counted as behind forever, and the
/// log grew.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dropped_stream_takes_no_more_requests() {
    let mut stream = ReplicationStream::prepare().await;
    drop(stream.answers().await);
    let closed = tokio::time::timeout(TIMEOUT, stream.request_queue.closed()).await;
    closed.expect("the requests were not dropped");
}

/// openraft would relate an error to later requests that the stream has not sent yet, and would
/// ignore their responses.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn idle_stream_ends_without_error_when_the_connection_breaks() {
    let mut stream = ReplicationStream::prepare().await;
    let proxy = stream.proxy.abort_handle();
    let mut answers = stream.answers().await;
    proxy.abort();
    let end = tokio::time::timeout(TIMEOUT, answers.next()).await.expect("the stream did not end");
    assert!(end.is_none(), "{end:?}");
}

/// A proxy in front of a node, which can hold back the bytes of each direction.
struct Gate {
    address: SocketAddr,
    passes_requests: watch::Sender<bool>,
    passes_responses: watch::Sender<bool>,
}

impl Gate {
    async fn before(node: &Node) -> Gate {
        let (listener, to) = (listen().await, node.address);
        let address = listener.local_addr().unwrap();
        let (passes_requests, requests) = watch::channel(true);
        let (passes_responses, responses) = watch::channel(true);
        tokio::spawn(async move {
            while let Ok((caller, _)) = listener.accept().await {
                let (from_caller, to_caller) = caller.into_split();
                let Ok(node) = TcpStream::connect(to).await else { return };
                let (from_node, to_node) = node.into_split();
                tokio::spawn(Gate::copy(from_caller, to_node, requests.clone()));
                tokio::spawn(Gate::copy(from_node, to_caller, responses.clone()));
            }
        });
        Gate { address, passes_requests, passes_responses }
    }

    async fn copy(
        mut from: OwnedReadHalf,
        mut to: OwnedWriteHalf,
        mut passes: watch::Receiver<bool>,
    ) {
        let mut buffer = [0; 4096];
        while let Ok(length @ 1..) = from.read(&mut buffer).await
            && passes.wait_for(|passes| *passes).await.is_ok()
            && to.write_all(&buffer[..length]).await.is_ok()
        {}
    }
}

/// Sends a heartbeat with this vote, and returns the response.
async fn send_heartbeat(client: &mut PeerClient, vote: Vote) -> Appended {
    let request =
        AppendEntriesRequest { vote, prev_log_id: None, entries: vec![], leader_commit: None };
    client.append_entries(request, RPCOption::new(TIMEOUT)).await.unwrap()
}

/// A follower checks the identity of the leader only at the start of a stream.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn heartbeats_without_a_pause_still_open_new_streams() {
    let cluster = cluster(1, 50_000).await;
    let leader = &cluster.nodes[write(&cluster.nodes, &[samples::register("w1", 0)]).await];
    let vote = leader.raft.metrics().borrow_watched().vote;

    // This node is no member, so only the test calls it.
    let dir = tempfile::tempdir().unwrap();
    let follower = Node::start(dir.path(), 2, listen().await, 50_000).await;
    let mut client = leader.network.clone().new_heartbeat_client(2, &member(&follower)).await;

    let heartbeats = async {
        while follower.calls.load(Ordering::Relaxed) < 2 {
            assert!(send_heartbeat(&mut client, vote).await.is_ok());
        }
    };
    tokio::time::timeout(TIMEOUT, heartbeats).await.expect("all heartbeats used one stream");
}

/// Heartbeats share a stream, on which only the order relates a response to its request.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn response_to_an_abandoned_heartbeat_does_not_count_for_the_next() {
    let cluster = cluster(3, 50_000).await;
    let nodes = &cluster.nodes;
    let leader = write(nodes, &[samples::register("w1", 0)]).await;
    let (leader, follower) = (&nodes[leader], &nodes[(leader + 1) % 3]);
    follower.caught_up(leader).await;

    let gate = Gate::before(follower).await;
    let member = Member { peer: gate.address.to_string(), ..Member::default() };
    let mut client = leader.network.clone().new_heartbeat_client(follower.id, &member).await;
    let current = leader.raft.metrics().borrow_watched().vote;
    assert!(send_heartbeat(&mut client, current).await.is_ok());

    gate.passes_responses.send_replace(false);
    assert!(send_heartbeat(&mut client, current).now_or_never().is_none());
    gate.passes_responses.send_replace(true);

    let outdated = Vote::new_committed(current.leader_id.term - 1, leader.id);
    let response = send_heartbeat(&mut client, outdated).await;
    assert!(matches!(response, Err(AppendError::HigherVote(_))), "{response:?}");
}

/// A response that a follower sent before a read must not confirm the leadership for that read,
/// because the follower may have voted for another leader since
/// (docs/decisions/0044-follower-reads.md).
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn delayed_response_does_not_confirm_a_later_read() {
    let dirs = [(); 3].map(|()| tempfile::tempdir().unwrap());
    let (mut nodes, mut gates, mut members) = (Vec::new(), Vec::new(), BTreeMap::new());
    for (id, dir) in (1..).zip(&dirs) {
        let node = Node::start(dir.path(), id, listen().await, 50_000).await;
        let gate = Gate::before(&node).await;
        members.insert(id, Member { peer: gate.address.to_string(), ..member(&node) });
        nodes.push(node);
        gates.push(gate);
    }
    nodes[0].raft.initialize(members).await.unwrap();
    let at = write(&nodes, &[samples::register("w1", 0)]).await;
    let (leader, followers) = (&nodes[at].raft, [(at + 1) % 3, (at + 2) % 3]);
    let index = leader.metrics().borrow_watched().last_log_index.unwrap() + 1;

    // Both followers store an entry. Their responses are delayed, and they receive nothing after
    // it.
    for follower in followers {
        nodes[follower].caught_up(&nodes[at]).await;
        gates[follower].passes_responses.send_replace(false);
    }
    let batch = Batch::new(samples::ORIGIN.at, vec![samples::register("w2", 0)]);
    let mut written = pin!(leader.client_write(batch));
    assert!(poll!(&mut written).is_pending());
    for follower in followers {
        let wait = nodes[follower].raft.wait(Some(TIMEOUT));
        wait.log_index_at_least(Some(index), "the entry").await.unwrap();
        gates[follower].passes_requests.send_replace(false);
    }

    let mut read = pin!(leader.get_read_linearizer(ReadPolicy::ReadIndex));
    assert!(poll!(&mut read).is_pending());
    // Raft handles its calls in order, so the read has begun when this one returns.
    leader.is_initialized().await.unwrap();
    // The first response commits the entry. The leader announces that in a request that ends at the
    // same entry.
    gates[followers[0]].passes_responses.send_replace(true);
    written.await.unwrap();
    gates[followers[1]].passes_responses.send_replace(true);
    let read = tokio::time::timeout(TIMEOUT, read).await.expect("the read did not end");
    assert!(read.is_err(), "no follower has responded to a request that was sent after the read");
}
