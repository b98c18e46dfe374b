//! Test helpers: a node in memory that listens on a socket, and a client that is connected to it.

use std::time::Duration;

use portwarden_client::{Client, Holding, Keeper, Options};
use portwarden_grpc::testing::{TestNode, claim, spec};
use portwarden_proto::v1;

/// Starts a node.
pub async fn start_node() -> (TestNode, Client) {
    let node = TestNode::start().await;
    let address = node.listen().await;
    (node, Client::connect(vec![address], Options::default()).unwrap())
}

/// Starts a node with a worker `w` that has an agent.
pub async fn start_node_with_worker() -> (TestNode, Client) {
    let (node, client) = start_node().await;
    let identity =
        v1::Identity { machine_id: "m".into(), boot_id: "b".into(), namespace: 7, cookie: 0 };
    let watched = v1::WorkerSpec { identity: Some(identity), ..spec() };
    client.worker_register("w", watched).await.unwrap();
    (node, client)
}

/// Allocates `b` on a new lease with this TTL.
pub async fn allocate_on_lease(
    client: &Client,
    ttl: Duration,
) -> (Keeper, Holding, v1::Allocation) {
    let keeper = Keeper::start(client.clone());
    let lease = keeper.grant(ttl).await.unwrap();
    let leased = v1::Claim { lease: lease.id(), ..claim("b") };
    let held = client.allocate(vec![leased]).await.unwrap().allocations.remove(0);
    (keeper, lease, held)
}
