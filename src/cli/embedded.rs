//! Runs a whole cluster in this process, for `dev` and `demo`.
//!
//! The nodes are the same as those of `serve`: they use gRPC on loopback, and write their logs to disk.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::time::Duration;

use portwarden_grpc::startup::{Listeners, Server};
use portwarden_server::{ClusterStart, Lifecycle, NodeConfig, Upkeep};
use tokio::time::{Instant, sleep};

use super::serve::SNAPSHOT_EVERY;

/// Ports of one node. With 0, the system chooses a free port.
#[derive(Clone, Copy)]
pub(super) struct NodePorts {
    pub clients: u16,
    pub peers: u16,
    pub http: Option<u16>,
}

/// Time limit for the election of the first leader.
const LEADER_MAX: Duration = Duration::from_secs(30);

/// Starts nodes 1, 2, … in `dir`, one for each entry of `ports`, and returns their servers.
pub(super) async fn start(dir: &Path, ports: &[NodePorts]) -> anyhow::Result<Vec<Server>> {
    start_with(dir, ports, &Lifecycle::default()).await
}

/// Like [`start`], with other deadlines than the defaults.
pub(super) async fn start_with(
    dir: &Path,
    ports: &[NodePorts],
    lifecycle: &Lifecycle,
) -> anyhow::Result<Vec<Server>> {
    let loopback = |port| SocketAddr::from((Ipv4Addr::LOCALHOST, port));
    let mut bound = Vec::new();
    for node in ports {
        let http = node.http.map(loopback);
        let listeners = Listeners::bind(loopback(node.clients), loopback(node.peers), http).await;
        bound.push(listeners?);
    }
    let ids = 1..;
    let mut initial_cluster = BTreeMap::new();
    for (id, listeners) in ids.clone().zip(&bound) {
        let addr = listeners.peers.local_addr()?;
        initial_cluster.insert(id, addr.to_string());
    }
    let mut servers = Vec::new();
    for (id, listeners) in ids.zip(bound) {
        let advertise = listeners.clients.local_addr()?.to_string();
        let config = NodeConfig {
            id,
            data_dir: dir.join(format!("node-{id}")),
            entry: ClusterStart::Create(initial_cluster.clone()),
            advertise_peer: initial_cluster[&id].clone(),
            advertise,
            snapshot_every: SNAPSHOT_EVERY,
            upkeep: Upkeep::default(),
            lifecycle: lifecycle.clone(),
            backups: None,
            initial_sizing: None,
            machine: None,
        };
        servers.push(Server::start(config, listeners).await?);
    }
    Ok(servers)
}

/// Waits until every server is ready and has a leader. Returns the index of the leader in `servers`.
pub(super) async fn leader(servers: &[Server]) -> anyhow::Result<usize> {
    let deadline = Instant::now() + LEADER_MAX;
    let mut leaders = Vec::new();
    for server in servers {
        let leader = server.node.route(deadline).await?;
        leaders.push(leader.unwrap_or(server.node.id()));
        while !server.node.is_ready() {
            if Instant::now() >= deadline {
                anyhow::bail!("the cluster elected no leader within {LEADER_MAX:?}");
            }
            sleep(Duration::from_millis(10)).await;
        }
    }
    let leader = leaders.last();
    servers
        .iter()
        .position(|s| Some(&s.node.id()) == leader)
        .ok_or_else(|| anyhow::anyhow!("the cluster has no leader"))
}
