//! The task that searches for a successor of this cluster at the addresses of its members, and
//! passes its findings to the [`GrantGate`].
//!
//! A successor cannot report itself. A rehearsal of `recover` on other machines creates one too,
//! and must not stop the grants of production.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use tracing::{error, info};

use crate::common::ticks::ticks;
use crate::membership::probe::PROBE_TIMEOUT;
use crate::membership::view::MembershipView;
use crate::replica::Replica;
use crate::requests::grant_gate::GrantGate;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Probes the members while Raft runs, and logs when the grants stop and continue.
pub(crate) async fn run(replica: Arc<Replica>, gate: Arc<GrantGate>) {
    let mut every = ticks(CHECK_INTERVAL);
    let (mut is_first_round, mut was_stopped) = (true, false);
    while replica.runs() {
        every.tick().await;
        gate.record_successors(find_successors(&replica, is_first_round).await);
        is_first_round = false;

        let refusal = gate.refusal();
        match &refusal {
            Some(why) if !was_stopped => error!(why, "this node refuses new grants"),
            None if was_stopped => info!("this node accepts new grants again"),
            _ => {}
        }
        was_stopped = refusal.is_some();
    }
}

/// Returns the peer address and the cluster id of each successor that responds. After the first
/// round, it skips the voters that respond to the [link check](super::link_check).
async fn find_successors(replica: &Replica, is_first_round: bool) -> Vec<(String, String)> {
    let Some(own) = replica.cluster_id() else { return Vec::new() };
    let (view, network) = (MembershipView::of(replica), &replica.network);
    let voters = view.voters();
    let responds = |id| voters.contains(&id) && network.links().silent_for(id).is_none();

    let mut members = view.members();
    members.retain(|id, _| *id != replica.id() && (is_first_round || !responds(*id)));
    let probes = members.into_values().map(|member| async move {
        let found = network.probe_anonymously(&member.peer, PROBE_TIMEOUT).await?;
        let is_successor = found.replaced_clusters.iter().any(|replaced| replaced == own);
        is_successor.then(|| (member.peer.clone(), found.cluster))
    });
    join_all(probes).await.into_iter().flatten().collect()
}
