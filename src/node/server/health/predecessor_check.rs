//! The task that probes the last addresses of the nodes of replaced clusters (decision 35).

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use metrics::gauge;
use portwarden_listener::tls::{id_of, unverified_chain};
use portwarden_table::PredecessorNode;

use super::predecessors::Predecessors;
use crate::common::ticks::ticks;
use crate::membership::view::MembershipView;
use crate::replica::Replica;

const CHECK_INTERVAL: Duration = Duration::from_secs(3);
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// Searches for running predecessors while Raft runs.
pub(crate) async fn run(replica: Arc<Replica>, findings: Arc<Predecessors>) {
    let mut every = ticks(CHECK_INTERVAL);
    while replica.runs() {
        every.tick().await;
        findings.set_alive(find_alive(&replica).await);
        let count = findings.problems(replica.id()).len();
        gauge!("portwarden_replaced_nodes_alive", "node" => replica.id().to_string())
            .set(count as f64);
    }
}

/// Returns the cluster id and the peer address of each old node that responds.
async fn find_alive(replica: &Replica) -> Vec<(String, String)> {
    let view = MembershipView::of(replica);
    let is_reused = |peer: &str| view.members().values().any(|member| member.peer == peer);
    let mut probes = Vec::new();
    for predecessor in replica.predecessors().unwrap_or_default() {
        let cluster_id = &predecessor.cluster_id;
        for old in &predecessor.nodes {
            // A member at this address may have kept the key of the old node.
            let may_compare_key = !is_reused(&old.peer);
            probes.push(async move {
                let found = replica.network.probe_anonymously(&old.peer, PROBE_TIMEOUT).await;
                let is_alive = match found {
                    Some(found) => found.cluster == *cluster_id,
                    None => may_compare_key && shows_old_key(old).await,
                };
                is_alive.then(|| (cluster_id.clone(), old.peer.clone()))
            });
        }
    }
    join_all(probes).await.into_iter().flatten().collect()
}

/// Recognises an old node by its certificate. `up --restore` creates a new CA, so the old nodes
/// accept no probe.
async fn shows_old_key(old: &PredecessorNode) -> bool {
    let Some(fingerprint) = old.fingerprint else { return false };
    let Ok(chain) = unverified_chain(&old.peer, PROBE_TIMEOUT).await else { return false };
    chain.first().and_then(id_of).is_some_and(|shown| shown.fingerprint == fingerprint)
}
