//! Tests of one whole node. Its disk is simulated and its clock is paused, so a timeout passes only
//! when all tasks wait.

mod clock;
mod failover;

use std::io;
use std::pin::pin;
use std::time::Duration;

use futures::{FutureExt as _, stream};
use openraft::ServerState;
use openraft::raft::AppendEntriesRequest;
use portwarden_identity::CertificateId;
use portwarden_listener::connections::Connection;
use portwarden_raft::{Dial, Vote};
use portwarden_storage::{DataDir, SimulatedDisk};
use portwarden_table::make::{self, Ask as _};
use portwarden_table::{
    Claim, Command, Millis, Outcome, RequestOptions, State, WorkerPhase, WorkerSpec,
};
use tempfile::TempDir;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use crate::{CallError, ClusterStart, Deadline, Lifecycle, Node, NodeConfig, Retention, Upkeep};

/// The node has no peers, so nobody connects to this address.
const PEER_ADDRESS: &str = "127.0.0.1:1";

fn deadline() -> Deadline {
    Instant::now() + Duration::from_secs(10)
}

/// Starts the leader of a cluster of one node.
async fn start_leader() -> (Node, TempDir) {
    let dir = tempfile::tempdir().unwrap();
    let node = start_at(PEER_ADDRESS, &dir, SimulatedDisk::default()).await;
    wait_until_leading(&node).await;
    (node, dir)
}

async fn start_at(peer_address: &str, dir: &TempDir, disk: SimulatedDisk) -> Node {
    let data = DataDir::simulated(dir.path(), 1, disk).unwrap();
    let peers = stream::pending::<io::Result<Connection>>();
    Node::start_with(config(peer_address, dir), data, peers, Dial::default()).await.unwrap()
}

fn config(peer_address: &str, dir: &TempDir) -> NodeConfig {
    let history = Retention { bytes: 0, ..Retention::default() };
    NodeConfig {
        id: 1,
        data_dir: dir.path().into(),
        entry: ClusterStart::Create([(1, PEER_ADDRESS.into())].into()),
        advertise_peer: peer_address.into(),
        advertise: String::new(),
        snapshot_every: 20_000,
        upkeep: Upkeep {
            low_space_bytes: 0,
            history,
            ignores_other_clusters: true,
            ..Upkeep::default()
        },
        lifecycle: Lifecycle::default(),
        backups: None,
        initial_sizing: None,
        machine: None,
    }
}

async fn wait_until_leading(node: &Node) {
    node.enter_cluster().await.unwrap();
    assert_eq!(node.route(deadline()).await, Ok(None));
    node.read(deadline()).await.unwrap();
}

/// The client port opens right after the start. The test has one thread, so no background task can
/// run before its check.
#[tokio::test(start_paused = true)]
async fn only_voter_records_its_new_address_before_its_start_ends() {
    let dir = tempfile::tempdir().unwrap();
    let disk = SimulatedDisk::default();
    let node = start_at(PEER_ADDRESS, &dir, disk.clone()).await;
    wait_until_leading(&node).await;
    node.stop().await;

    // The first move changes only the port.
    for address in ["127.0.0.1:2", "127.0.0.2:2"] {
        let node = start_at(address, &dir, disk.clone()).await;
        assert_eq!(node.membership().members[0].peer_endpoint, address);
        node.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn new_leader_refuses_a_certificate_whose_revocation_it_has_not_applied_yet() {
    let (node, _dir) = start_leader().await;
    let (raft, term) = (&node.parts.replica.raft, node.raft_metrics().current_term);
    let certificate = CertificateId { name: "gpu1".into(), fingerprint: [1; 32] };
    assert_eq!(node.confirm_certificate(&certificate, deadline()).await, Ok(true));

    // The state machine is blocked, so the revocation is committed, but not applied.
    let (unblock, unblocked) = oneshot::channel::<()>();
    let blocked = raft.external_state_machine_request(move |_| Box::pin(unblocked.map(drop)));
    blocked.await.unwrap();
    let revoke = Command::RevokeCertificates { name: certificate.name.clone() };
    assert!(matches!(node.propose(revoke, deadline()).await, Err(CallError::Unknown(_))));

    // A heartbeat of another leader ends the term. The node then wins the next election.
    let vote = Vote::new_committed(term + 1, 2);
    let heartbeat =
        AppendEntriesRequest { vote, prev_log_id: None, entries: Vec::new(), leader_commit: None };
    let _ = raft.append_entries(heartbeat).await.unwrap();
    let leads = node
        .parts
        .replica
        .wait_for_raft(|now| now.state == ServerState::Leader && now.current_term > term);
    assert!(timeout_at(deadline(), leads).await.unwrap());

    assert!(node.accepts(&certificate), "the table lacks the revocation");
    let mut confirmed = pin!(node.confirm_certificate(&certificate, deadline()));
    assert_eq!(confirmed.as_mut().now_or_never(), None);
    unblock.send(()).unwrap();
    assert_eq!(confirmed.await, Ok(false));
}

#[tokio::test(start_paused = true)]
async fn entries_of_an_earlier_leader_in_the_same_term_are_not_current() {
    let (node, _dir) = start_leader().await;
    assert!(node.parts.replica.has_applied_earlier_terms());

    let vote = Vote::new_committed(node.raft_metrics().current_term, 2);
    let heartbeat =
        AppendEntriesRequest { vote, prev_log_id: None, entries: Vec::new(), leader_commit: None };
    node.parts.replica.raft.runtime_config().elect(false);
    let _ = node.parts.replica.raft.append_entries(heartbeat).await.unwrap();
    timeout_at(deadline(), node.parts.replica.wait_for_raft(|now| now.vote == vote)).await.unwrap();

    assert!(!node.parts.replica.has_applied_earlier_terms());
}

/// Grants `a` with this time limit. Returns the moment of the request.
async fn grant_for(node: &Node, time: Duration) -> Instant {
    let options =
        RequestOptions { time: Some(Millis(time.as_millis() as u64)), ..RequestOptions::default() };
    let claim = Claim { bound: true, ..make::claim("a", "w").gpus_alone(1) };
    let requested = Instant::now();
    for command in [make::register("w", make::spec(&[], &[80])), make::submit(&[claim], options)] {
        node.propose(command, deadline()).await.unwrap().applied.outcome.unwrap();
    }
    requested
}

/// Checks that `a` gets its stop mark at this time, or at most 3 s later.
async fn assert_ends_at(node: &Node, end: Instant) {
    let is_stopped =
        |state: &State| state.allocation(&make::instance("a")).unwrap().status().is_ending();
    sleep_until(end).await;
    assert!(!node.with_state(is_stopped), "the end is early");
    sleep(Duration::from_secs(3)).await;
    assert!(node.with_state(is_stopped), "the end is late");
}

#[tokio::test(start_paused = true)]
async fn clock_runs_only_while_it_is_needed_and_does_not_drift() {
    let (node, _dir) = start_leader().await;
    sleep(Duration::from_secs(70)).await;
    assert_eq!(node.with_state(State::clock).now, Millis(0));
    let time = Duration::from_secs(150);
    let granted = grant_for(&node, time).await;

    sleep(Duration::from_secs(70)).await;
    let checked = node.parts.observers.digests.latest().unwrap().revision;
    sleep(Duration::from_secs(70)).await;
    let latest = node.parts.observers.digests.latest().unwrap();
    assert_eq!(latest.revision, checked, "ticks alone need no consistency check");
    assert_ends_at(&node, granted + time).await;
}

#[tokio::test(start_paused = true)]
async fn tick_with_an_unknown_outcome_counts_once() {
    let (node, _dir) = start_leader().await;
    let time = Duration::from_secs(40);
    let granted = grant_for(&node, time).await;
    sleep(Duration::from_secs(5)).await;
    // The state machine is blocked for longer than two attempts take.
    let blocked = sleep(Duration::from_secs(12));
    node.parts
        .replica
        .raft
        .external_state_machine_request(move |_| Box::pin(blocked))
        .await
        .unwrap();
    assert_ends_at(&node, granted + time).await;
}

#[tokio::test(start_paused = true)]
async fn leader_serves_a_queue_that_is_too_long_for_one_entry() {
    let (node, _dir) = start_leader().await;
    let commit = async |command| node.propose(command, deadline()).await.unwrap().applied.outcome;
    let spec = make::spec(&[("service", 1_000, 1_999)], &[]);
    commit(make::register("w", WorkerSpec { memory_bytes: 1 << 50, ..spec })).await.unwrap();
    commit(make::phase("w", WorkerPhase::Cordoned)).await.unwrap();
    let Ok(Outcome::Lease(lease)) = commit(make::grant_lease(60_000)).await else { panic!() };
    // The requests differ in their memory, so each grant reorders all others. That exceeds the work
    // of one entry.
    for gib in 1..=200 {
        let claim = make::claim(&format!("job-{gib}"), "w").count(1).memory_gib(gib);
        commit(make::submit(&[claim], make::waiting(lease.id))).await.unwrap();
    }

    commit(make::phase("w", WorkerPhase::Ready)).await.unwrap();
    assert!(node.with_state(State::needs_dispatch), "one entry has served the whole queue");
    sleep(Duration::from_millis(500)).await;
    assert_eq!(node.with_state(State::queue_len), 0);
}
