//! Tests the table of `src/node/server/common/outcome.rs`, row by row: which failures mean "not done", and
//! which mean "outcome unknown".
//!
//! Most tests run three nodes in this process and inject failures at failpoints. Each call is a
//! single attempt at one node, without the client library and its retries, so that the test sees
//! the response of the server.
//!
//! Every test checks these rules:
//! - A change that was reported as done is in the table.
//! - A change that was reported as not done never appears in the table.
//! - A server does not propose a command again if its first proposal may still be committed.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use fail::FailScenario;
use portwarden_grpc::startup::{Listeners, Server};
use portwarden_proto::{Reason, v1};
use portwarden_runner::cluster::Cluster;
use portwarden_runner::random::number_from_env;
use portwarden_runner::wait::wait_for;
use portwarden_runner::wire::{NodeClient, block_on, claim, reason, spec};
use portwarden_server::membership::NotChanged;
use portwarden_server::{CallError, ClusterStart, Lifecycle, NodeConfig, Upkeep};
use portwarden_table::WorkerName;
use prost::Message as _;
use rand::rngs::StdRng;
use rand::{Rng as _, SeedableRng as _};
use tonic::{Code, Request, Status};

/// Three nodes in this process. Failpoints are global, so only one test with [`Nodes`] can run at a
/// time.
struct Nodes<'a> {
    servers: Vec<Server>,
    _dir: tempfile::TempDir,
    _failures: FailScenario<'a>,
}

/// The number of log entries that the nodes proposed since the counter was created. Proposals that
/// Raft refused before it appended them do not count, because the node may propose them again.
type Proposals = Arc<AtomicUsize>;

/// Starts the nodes, waits until they have a leader, and registers worker `w`.
async fn start<'a>() -> Nodes<'a> {
    let failures = FailScenario::setup();
    let dir = tempfile::tempdir().unwrap();
    let any = SocketAddr::from(([127, 0, 0, 1], 0));
    let mut bound = Vec::new();
    for id in 1..=3 {
        bound.push((id, Listeners::bind(any, any, None).await.unwrap()));
    }
    let peer = |(id, l): &(u64, Listeners)| (*id, l.peers.local_addr().unwrap().to_string());
    let initial_cluster: BTreeMap<_, _> = bound.iter().map(peer).collect();
    let mut servers = Vec::new();
    for (id, listeners) in bound {
        let config = NodeConfig {
            id,
            data_dir: dir.path().join(id.to_string()),
            entry: ClusterStart::Create(initial_cluster.clone()),
            advertise_peer: initial_cluster[&id].clone(),
            advertise: listeners.clients.local_addr().unwrap().to_string(),
            snapshot_every: 20_000,
            // Checkpoints are log entries too, and would disturb the count.
            upkeep: Upkeep { checkpoint_every: 0, ..Upkeep::default() },
            lifecycle: Lifecycle::default(),
            backups: None,
            initial_sizing: None,
            machine: None,
        };
        servers.push(Server::start(config, listeners).await.unwrap());
    }
    futures::future::try_join_all(servers.iter().map(Server::enter_cluster)).await.unwrap();
    let nodes = Nodes { servers, _dir: dir, _failures: failures };
    let register = v1::RegisterRequest { name: "w".into(), spec: Some(spec(40_999)) };
    nodes.leader().await.workers.register(register).await.unwrap();
    nodes
}

impl Nodes<'_> {
    /// The index of the leader in `servers`.
    async fn leader_index(&self) -> usize {
        let deadline = tokio::time::Instant::now() + Duration::from_secs(20);
        let leader = self.servers[0].node.route(deadline).await.unwrap();
        let leader = leader.unwrap_or(self.servers[0].node.id());
        self.servers.iter().position(|s| s.node.id() == leader).unwrap()
    }

    fn client(&self, at: usize) -> NodeClient {
        NodeClient::at(self.servers[at].endpoint())
    }

    async fn leader(&self) -> NodeClient {
        self.client(self.leader_index().await)
    }

    async fn follower(&self) -> NodeClient {
        self.client((self.leader_index().await + 1) % 3)
    }

    /// The names of all allocations, from a linearizable read.
    async fn held(&self) -> Vec<String> {
        let list = v1::ListRequest { page_size: 10_000, ..Default::default() };
        let listed = self.leader().await.allocator.list(list).await.unwrap().into_inner();
        listed.allocations.into_iter().map(|a| a.name).collect()
    }

    /// Starts to count proposals, with callbacks at two failpoints.
    fn count_proposals(&self) -> Proposals {
        let proposals = Proposals::default();
        let (proposed, refused) = (proposals.clone(), proposals.clone());
        let on_propose = move || {
            proposed.fetch_add(1, Ordering::AcqRel);
        };
        let on_refuse = move || {
            refused.fetch_sub(1, Ordering::AcqRel);
        };
        fail::cfg_callback("propose", on_propose).unwrap();
        fail::cfg_callback("propose-refused", on_refuse).unwrap();
        proposals
    }
}

/// Allocates one port with a single attempt and this timeout.
async fn allocate(
    client: &mut NodeClient,
    name: &str,
    within: Duration,
) -> Result<v1::Allocation, Status> {
    let claims = vec![claim(name, "w", 1)];
    let mut request = Request::new(v1::AllocateRequest { claims, ..Default::default() });
    request.set_timeout(within);
    let response = client.allocator.allocate(request).await?.into_inner();
    Ok(response.allocations.into_iter().next().expect("one of one claim"))
}

/// A timeout that is long enough for the server to respond, also on a busy machine.
const LONG: Duration = Duration::from_secs(30);

/// The result that a response reports.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum CallOutcome {
    Done,
    NotDone,
    Unknown,
}

/// Derives the [`CallOutcome`] from the reason in the status. Panics on any other error.
fn outcome_of(answer: &Result<v1::Allocation, Status>) -> CallOutcome {
    let Err(status) = answer else { return CallOutcome::Done };
    match reason(status) {
        Some(Reason::OutcomeUnknown) => CallOutcome::Unknown,
        Some(Reason::NotReady | Reason::NotExecuted | Reason::Overloaded) => CallOutcome::NotDone,
        other => panic!("{other:?}: {status:?}"),
    }
}

/// Each row is a failure of a single request. Its columns are: the failpoint, its action, whether
/// the request goes to a follower, the reported outcome, whether the change was made, and the
/// number of proposals.
#[test]
fn each_failure_reports_the_right_outcome() {
    use CallOutcome::*;
    let rows = [
        // The proposal does not reach the log, but the server cannot detect that.
        ("propose-before-append", "1*return", false, Unknown, false, 1),
        // The change is committed and applied, but the result is lost inside the leader.
        ("propose-after-append", "1*return", false, Unknown, true, 1),
        ("propose-after-append", "1*return", true, Unknown, true, 1),
        // Raft refuses the proposal before it appends it. The server retries until a leader accepts
        // it.
        ("propose-not-leader", "3*return", false, Done, true, 1),
        ("propose-not-leader", "3*return", true, Done, true, 1),
        ("propose-full", "1*return", false, NotDone, false, 0),
        ("propose-full", "1*return", true, NotDone, false, 0),
        // The follower cannot connect to the leader. It retries, and then forwards the request.
        ("forward-before-send", "3*return", true, Done, true, 1),
        // The connection fails after the request was sent: before the leader executes it, after
        // that, or when the response arrives.
        ("forward-received", "1*return", true, Unknown, false, 0),
        ("forward-executed", "1*return", true, Unknown, true, 1),
        ("forward-answer-lost", "1*return", true, Unknown, true, 1),
    ];
    block_on(async {
        let nodes = start().await;
        for (at, (point, action, over_follower, expected, done, proposed)) in
            rows.into_iter().enumerate()
        {
            let mut client =
                if over_follower { nodes.follower().await } else { nodes.leader().await };
            let name = format!("row{at}");
            let proposals = nodes.count_proposals();
            fail::cfg(point, action).unwrap();
            let answer = allocate(&mut client, &name, LONG).await;
            fail::remove(point);
            assert_eq!(outcome_of(&answer), expected, "{point}: {answer:?}");
            assert_eq!(proposals.load(Ordering::Acquire), proposed, "{point}: proposals");
            assert_eq!(nodes.held().await.contains(&name), done, "{point}");
            // A repetition with the same uid succeeds, and returns the existing allocation if there
            // is one.
            let again = allocate(&mut client, &name, LONG).await.unwrap();
            if let Ok(first) = &answer {
                assert_eq!(first, &again, "{point}");
            }
        }
        // Reads have no side effects, so the server retries them after every failure.
        let mut client = nodes.follower().await;
        for point in ["forward-received", "forward-executed", "forward-answer-lost"] {
            fail::cfg(point, "2*return").unwrap();
            let get = v1::GetRequest { name: "row0".into(), read: None };
            client.allocator.get(get).await.unwrap_or_else(|status| panic!("{point}: {status:?}"));
            fail::remove(point);
        }
    });
}

/// A removal takes several log entries. Once the first is applied, an error must not promise that
/// nothing was changed.
#[test]
fn interrupted_removal_of_a_machine_has_unknown_outcome() {
    block_on(async {
        let nodes = start().await;
        let node = &nodes.servers[nodes.leader_index().await].node;
        let name = WorkerName::parse("w").unwrap();
        let deadline = tokio::time::Instant::now() + LONG;
        // The worker is drained, and then the proposal of its removal is refused.
        fail::cfg("propose-full", "1*off->1*return").unwrap();
        let removed = node.remove_machine(&name, false, None, deadline).await;
        fail::remove("propose-full");
        assert!(matches!(removed, Err(NotChanged::Call(CallError::Unknown(_)))), "{removed:?}");
        node.remove_machine(&name, false, None, deadline).await.unwrap();
        assert!(node.read(deadline).await.unwrap().state.worker(&name).is_none());
    });
}

/// Sends a hundred requests to random nodes. Half of them fail at a random failpoint.
#[test]
fn random_failures_report_the_right_outcome() {
    const POINTS: [&str; 8] = [
        "propose-before-append",
        "propose-after-append",
        "propose-not-leader",
        "propose-full",
        "forward-before-send",
        "forward-received",
        "forward-executed",
        "forward-answer-lost",
    ];
    let seed = number_from_env("PORTWARDEN_SEED").unwrap_or_else(rand::random);
    eprintln!("PORTWARDEN_SEED={seed}");
    let mut rng = StdRng::seed_from_u64(seed);
    block_on(async {
        let nodes = start().await;
        let mut clients: Vec<_> = (0..3).map(|at| nodes.client(at)).collect();
        let proposals = nodes.count_proposals();
        let mut replies = Vec::new();
        for i in 0..100 {
            let point = POINTS[rng.random_range(0..POINTS.len())];
            if rng.random_bool(0.5) {
                fail::cfg(point, "1*return").unwrap();
            }
            let name = format!("i{i}");
            let before = proposals.load(Ordering::Acquire);
            let answer = allocate(&mut clients[rng.random_range(0..3)], &name, LONG).await;
            let proposed = proposals.load(Ordering::Acquire) - before;
            assert!(proposed <= 1, "{name} was proposed {proposed} times ({point})");
            replies.push((name, outcome_of(&answer), point));
            fail::remove(point);
        }
        let held = nodes.held().await;
        for (name, outcome, point) in replies {
            match outcome {
                CallOutcome::Done => assert!(held.contains(&name), "{name} was lost ({point})"),
                CallOutcome::NotDone => assert!(!held.contains(&name), "{name} appeared ({point})"),
                CallOutcome::Unknown => {}
            }
        }
    });
}

/// A node that gets a forwarded request, and is not the leader, does not forward it again. It
/// refuses the request, and the first node looks for the leader again.
#[test]
fn request_is_forwarded_only_once() {
    block_on(async {
        let nodes = start().await;
        let leader = nodes.leader_index().await;
        let (one, two) =
            (&nodes.servers[(leader + 1) % 3].node, &nodes.servers[(leader + 2) % 3].node);
        let forwards = Arc::new(AtomicUsize::new(0));
        let counter = forwards.clone();
        let count = move || {
            counter.fetch_add(1, Ordering::AcqRel);
        };
        fail::cfg_callback("forward-before-send", count).unwrap();
        let request =
            v1::AllocateRequest { claims: vec![claim("a", "w", 1)], ..Default::default() };
        let deadline = tokio::time::Instant::now() + LONG;
        let path = "/portwarden.v1.Allocator/Allocate";
        let answer =
            one.forward(two.id(), path, request.encode_to_vec().into(), None, None, deadline).await;
        let status = answer.expect("an answer").expect_err("a refusal");
        assert_eq!(reason(&status), Some(Reason::NotLeader), "{status:?}");
        assert_eq!(forwards.load(Ordering::Acquire), 1, "only the first node forwards the request");
        assert!(nodes.held().await.is_empty());
    });
}

/// Raft stops while a proposal waits for its quorum. The entry is in the log, so a later leader may
/// still commit it.
#[test]
fn pending_proposal_of_a_stopping_node_is_unknown() {
    block_on(async {
        let mut nodes = start().await;
        let leader_index = nodes.leader_index().await;
        let leader = nodes.servers.remove(leader_index);
        for other in nodes.servers.drain(..) {
            other.abort().await;
        }
        let mut client = NodeClient::at(leader.endpoint());
        let proposed = Arc::new(tokio::sync::Notify::new());
        let notify = proposed.clone();
        fail::cfg_callback("propose", move || notify.notify_one()).unwrap();
        let waiting = tokio::spawn(async move { allocate(&mut client, "a", LONG).await });
        proposed.notified().await;
        leader.node.stop().await;
        let answer = waiting.await.unwrap();
        assert_eq!(outcome_of(&answer), CallOutcome::Unknown, "{answer:?}");
    });
}

/// If the stream ended without an error, the client would take an incomplete backup for a complete
/// one.
#[test]
fn failed_backup_ends_with_an_error() {
    block_on(async {
        let nodes = start().await;
        fail::cfg("backup-write", "panic").unwrap();
        let (_, mut pieces) = nodes.servers[0].node.backup(None).unwrap();
        let mut whole = None;
        while let Some(piece) = pieces.recv().await {
            whole = Some(piece.is_ok());
        }
        assert_eq!(whole, Some(false));
    });
}

/// Each backup needs a thread and a copy of the table. So the number of concurrent backups is
/// limited, or slow readers would use up the threads.
#[test]
fn fifth_concurrent_backup_is_refused() {
    block_on(async {
        let nodes = start().await;
        let node = &nodes.servers[0].node;
        fail::cfg("backup-write", "pause").unwrap();
        let mut begun = Vec::new();
        let refused = loop {
            match node.backup(None) {
                Ok((_, pieces)) => begun.push(pieces),
                Err(error) => break error,
            }
        };
        assert!(matches!(refused, CallError::Overloaded { .. }), "{refused:?}");
        assert_eq!(begun.len(), 4);
        fail::remove("backup-write");
        for mut pieces in begun {
            while let Some(piece) = pieces.recv().await {
                piece.unwrap();
            }
        }
        node.backup(None).unwrap();
    });
}

/// A node without a cluster has no leader. It reports "not done" within the deadline, and the
/// change is not made later either.
#[test]
fn request_without_a_leader_is_not_done() {
    let mut cluster = Cluster::prepare(3);
    cluster.spawn(0);
    block_on(async {
        let mut client = NodeClient::to(&cluster, 0);
        wait_for("the node to listen", || {
            std::net::TcpStream::connect(cluster.nodes[0].client()).ok()
        });
        // On a busy machine the deadline of the client can expire before the server responds. Then
        // the test tries again with more time.
        for attempt in 0.. {
            let name = format!("early{attempt}");
            let answer = allocate(&mut client, &name, Duration::from_secs(1 + attempt)).await;
            if answer.as_ref().is_err_and(|status| reason(status).is_some()) {
                assert_eq!(outcome_of(&answer), CallOutcome::NotDone, "{answer:?}");
                break;
            }
            assert!(answer.is_err() && attempt < 5, "{answer:?}");
        }
    });
    cluster.spawn(1);
    cluster.spawn(2);
    cluster.leader();
    cluster.worker("w", 40063);
    assert!(cluster.list().is_empty());
}

/// The leader has no followers until the deadline. Entries in its log are reported as unknown.
/// Requests that still wait in its queue are not done, and must not be done later.
#[test]
fn leader_without_a_majority_responds_at_the_deadline() {
    let cluster = Cluster::start(3);
    cluster.worker("w", 40999);
    let leader = cluster.leader();
    let others = [(leader + 1) % 3, (leader + 2) % 3];
    for at in others {
        cluster.pause(at);
    }
    // The calls arrive one by one and outnumber the entries in flight, so some expire in the queue.
    const CALLS: u64 = 48;
    let within = Duration::from_millis(1500);
    let answers = block_on(async {
        let client = NodeClient::to(&cluster, leader);
        let calls = (0..CALLS).map(|i| {
            let mut client = client.clone();
            async move {
                tokio::time::sleep(Duration::from_millis(5 * i)).await;
                let began = Instant::now();
                let answer = allocate(&mut client, &format!("i{i}"), within).await;
                (format!("i{i}"), answer, began.elapsed())
            }
        });
        futures::future::join_all(calls).await
    });
    for at in others {
        cluster.resume(at);
    }
    for (name, answer, took) in &answers {
        assert!(answer.is_err(), "{name}: done without a majority");
        assert!(*took < within + Duration::from_secs(3), "{name}: {took:?}");
    }
    cluster.leader();
    cluster.cli(&["allocate", "after", "--worker", "w", "--ports", "1", "--timeout", "30s"]).ok();
    let held: Vec<_> =
        cluster.list().iter().map(|a| a["name"].as_str().unwrap().to_string()).collect();
    for (name, answer, _) in &answers {
        // If the deadline of the client expired first, the status has no reason, and the outcome is
        // unknown too.
        let not_done = answer.as_ref().err().and_then(reason).is_some_and(|why| {
            matches!(why, Reason::NotExecuted | Reason::NotReady | Reason::Overloaded)
        });
        assert!(!(not_done && held.contains(name)), "{name} appeared: {answer:?}");
    }
}

/// A leader without followers appends an entry, and is paused. The others elect a new leader, and
/// the entry is discarded when the old leader resumes. The outcome is reported as unknown.
#[test]
fn discarded_log_entry_is_unknown() {
    let mut cluster = Cluster::start(3);
    cluster.worker("w", 40999);
    let leader = cluster.leader();
    let others = [(leader + 1) % 3, (leader + 2) % 3];
    for at in others {
        cluster.kill(at);
    }
    let endpoint = cluster.nodes[leader].client();
    let last_log = || cluster.metric(leader, "portwarden_log_last_index").expect("the metric");
    let before = last_log();
    let waiting = std::thread::spawn(move || {
        block_on(async {
            allocate(&mut NodeClient::at(&endpoint), "lost", Duration::from_secs(30)).await
        })
    });
    wait_for("the entry to be appended", || (last_log() > before).then_some(()));
    cluster.pause(leader);
    for at in others {
        cluster.spawn(at);
    }
    let awake = others.map(|at| cluster.nodes[at].client()).join(",");
    let args = ["allocate", "kept", "--worker", "w", "--ports", "1", "--timeout", "30s"];
    cluster.cli_at(&awake, &args).ok();
    cluster.resume(leader);
    let answer = waiting.join().expect("the caller");
    assert_eq!(outcome_of(&answer), CallOutcome::Unknown, "{answer:?}");
    assert_eq!(answer.unwrap_err().code(), Code::Unknown);
    let names: Vec<_> = cluster.list().iter().map(|a| a["name"].clone()).collect();
    assert_eq!(names, ["kept"]);
}

/// A page token begins with the id of the node that has answered.
#[test]
fn follower_answers_reads_unless_it_lags() {
    block_on(async {
        let nodes = start().await;
        let at = (nodes.leader_index().await + 1) % 3;
        let own_prefix = format!("{}.", nodes.servers[at].node.id());
        let mut leader = nodes.leader().await;
        let answers_itself = async |written: &v1::Allocation| {
            let list = v1::ListRequest { page_size: 1, ..Default::default() };
            let page = nodes.client(at).allocator.list(list).await.unwrap().into_inner();
            assert!(page.revision >= written.version, "the read is stale");
            page.next_page_token.starts_with(&own_prefix)
        };
        allocate(&mut leader, "a", LONG).await.unwrap();
        let written = allocate(&mut leader, "b", LONG).await.unwrap();

        fail::cfg("read-index-ahead", "return").unwrap();
        let forwards = async { while answers_itself(&written).await {} };
        tokio::time::timeout(LONG, forwards).await.expect("a follower that lags forwards reads");

        fail::remove("read-index-ahead");
        let written = allocate(&mut leader, "c", LONG).await.unwrap();
        let answers = async { while !answers_itself(&written).await {} };
        tokio::time::timeout(LONG, answers).await.expect("the follower has caught up");
    });
}
