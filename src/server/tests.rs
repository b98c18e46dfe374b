//! Tests of one whole node. Its disk is simulated and its clock is paused, so a timeout passes only when all tasks wait.

use std::io;
use std::pin::pin;
use std::time::Duration;

use futures::{FutureExt as _, stream};
use openraft::ServerState;
use openraft::raft::AppendEntriesRequest;
use portwarden_identity::CertificateId;
use portwarden_net::connections::Connection;
use portwarden_raft::{Dial, Vote};
use portwarden_storage::{DataDir, SimulatedDisk};
use portwarden_table::Command;
use tempfile::TempDir;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};

use crate::{CallError, ClusterStart, Deadline, Lifecycle, Node, NodeConfig, Retention, Upkeep};

/// The node has no peers, so nobody connects to this address.
const PEER_ADDRESS: &str = "127.0.0.1:1";

fn deadline() -> Deadline {
    Instant::now() + Duration::from_secs(10)
}

/// Starts the leader of a cluster of one node.
async fn start_leader() -> (Node, TempDir) {
    let dir = tempfile::tempdir().unwrap();
    let data = DataDir::simulated(dir.path(), 1, SimulatedDisk::default()).unwrap();
    let history = Retention { bytes: 0, ..Retention::default() };
    let config = NodeConfig {
        id: 1,
        data_dir: dir.path().into(),
        entry: ClusterStart::Create([(1, PEER_ADDRESS.into())].into()),
        advertise_peer: PEER_ADDRESS.into(),
        advertise: String::new(),
        snapshot_every: 20_000,
        upkeep: Upkeep { low_space_bytes: 0, history, ..Upkeep::default() },
        lifecycle: Lifecycle::default(),
        backups: None,
        initial_sizing: None,
        machine: None,
    };
    let peers = stream::pending::<io::Result<Connection>>();
    let node = Node::start_with(config, data, peers, Dial::default()).await.unwrap();
    node.enter_cluster().await.unwrap();
    assert_eq!(node.route(deadline()).await, Ok(None));
    node.read(deadline()).await.unwrap();
    (node, dir)
}

#[tokio::test(start_paused = true)]
async fn new_leader_refuses_a_certificate_whose_revocation_it_has_not_applied_yet() {
    let (node, _dir) = start_leader().await;
    let (raft, term) = (&node.inner.raft, node.raft_metrics().current_term);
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
    let leads =
        node.wait_for_raft(|now| now.state == ServerState::Leader && now.current_term > term);
    assert!(timeout_at(deadline(), leads).await.unwrap());

    assert!(node.accepts(&certificate), "the table lacks the revocation");
    let mut confirmed = pin!(node.confirm_certificate(&certificate, deadline()));
    assert_eq!(confirmed.as_mut().now_or_never(), None);
    unblock.send(()).unwrap();
    assert_eq!(confirmed.await, Ok(false));
}
