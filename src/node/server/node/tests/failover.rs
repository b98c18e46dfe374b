//! Three nodes with connections in memory, whose leader falls silent.

use std::collections::BTreeMap;
use std::future::ready;
use std::io;
use std::time::Duration;

use futures::channel::mpsc::{UnboundedSender, unbounded};
use futures::future::try_join_all;
use hyper_util::rt::TokioIo;
use portwarden_raft::Dial;
use portwarden_storage::{DataDir, SimulatedDisk};
use tempfile::TempDir;
use tokio::io::{DuplexStream, duplex};
use tokio::time::{sleep, timeout_at};
use tonic::transport::Uri;

use super::{config, deadline};
use crate::{ClusterStart, Node, NodeConfig};

/// Connects to the listener whose position, from 1, is the port of the address.
fn dial(listeners: Vec<UnboundedSender<io::Result<DuplexStream>>>) -> Dial {
    let connect = tower::service_fn(move |to: Uri| {
        let (client, server) = duplex(1 << 16);
        let listener = &listeners[usize::from(to.port_u16().unwrap()) - 1];
        ready(listener.unbounded_send(Ok(server)).map(|()| TokioIo::new(client)))
    });
    Dial::by(move |endpoint| endpoint.connect_with_connector_lazy(connect.clone()))
}

/// Returns the leader and its two followers.
pub(super) async fn start_cluster() -> (Node, Vec<Node>, [TempDir; 3]) {
    let dirs = [(); 3].map(|()| tempfile::tempdir().unwrap());
    let peers: BTreeMap<_, _> = (1..=3).map(|id| (id, format!("127.0.0.1:{id}"))).collect();
    let (listeners, incoming): (Vec<_>, Vec<_>) = dirs.iter().map(|_| unbounded()).unzip();

    let starts = (1..).zip(&dirs).zip(incoming).map(|((id, dir), incoming)| {
        let entry = ClusterStart::Create(peers.clone());
        let config = NodeConfig { id, entry, ..config(&peers[&id], dir) };
        let data = DataDir::simulated(dir.path(), id, SimulatedDisk::default()).unwrap();
        Node::start_with(config, data, incoming, dial(listeners.clone()))
    });
    let mut nodes = try_join_all(starts).await.unwrap();
    try_join_all(nodes.iter().map(Node::enter_cluster)).await.unwrap();
    sleep(Duration::from_secs(5)).await;

    let leader =
        nodes.remove(nodes.iter().position(|node| node.parts.replica.leads().is_some()).unwrap());
    (leader, nodes, dirs)
}

#[tokio::test(start_paused = true)]
async fn replacement_of_a_silent_leader_is_a_failover() {
    let (leader, followers, _dirs) = start_cluster().await;
    leader.parts.replica.raft.runtime_config().heartbeat(false);

    for follower in followers {
        timeout_at(deadline(), follower.wait_for_failover(leader.id())).await.unwrap();
        assert_ne!(follower.route(deadline()).await.unwrap(), Some(leader.id()));
    }
}

#[tokio::test(start_paused = true)]
async fn transfer_of_the_leadership_is_no_failover() {
    let (leader, followers, _dirs) = start_cluster().await;

    let failover = timeout_at(deadline(), followers[0].wait_for_failover(leader.id()));
    let (failover, ()) = tokio::join!(
        failover,
        crate::membership::transfer::hand_over_to(&leader.parts.replica, followers[1].id())
    );

    assert!(followers[1].parts.replica.leads().is_some());
    assert!(failover.is_err(), "calls to the former leader must wait for its response");
}
