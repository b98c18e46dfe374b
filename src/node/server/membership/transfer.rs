//! Transfers the leadership.
//!
//! From the start of a transfer, the leader refuses writes until another node leads, or for an
//! election timeout. So the successor must be healthy. It takes over once it has every entry.

use std::time::Duration;

use portwarden_raft::NodeId;
use tokio::time::{Instant, sleep, timeout};
use tracing::{info, warn};

use super::assessor::Assessor;
use super::view::{MembershipView, POLL_INTERVAL};
use crate::replica::Replica;

/// How long a leader waits for another node to take over.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(3);

/// Transfers the leadership to a healthy voter, if this node leads and there is one. Clients then
/// need not wait for an election when this node stops serving.
pub(crate) async fn hand_over(replica: &Replica, assessor: &Assessor) {
    let view = MembershipView::of(replica);
    if view.leads().is_err() {
        return;
    }

    for successor in assessor.roster(&view).successors() {
        // The voter may have died since its last heartbeat. A test entry could delay a shutdown.
        if assessor.probe(&view, successor).await {
            info!(successor, "transferring leadership");
            return hand_over_to(replica, successor).await;
        }
    }
}

/// Starts a transfer, and waits until this node no longer leads.
pub(crate) async fn hand_over_to(replica: &Replica, successor: NodeId) {
    let started = Instant::now();
    if let Err(error) = replica.raft.trigger().transfer_leader(successor).await {
        warn!(successor, %error, "cannot transfer leadership");
        return;
    }

    let handed_over = async {
        tokio::select! {
            _ = replica.wait_for_raft(|now| !now.state.is_leader()) => {}
            () = wait_until_led_by(replica, successor, started) => {}
        }
    };
    if timeout(TRANSFER_TIMEOUT, handed_over).await.is_err() {
        warn!(successor, "the successor did not take over in time; an election follows");
    }
}

/// Waits for a heartbeat of the new leader. Raft's metrics would not show it on a stalled node,
/// where Raft waits until its vote is on disk.
pub(super) async fn wait_until_led_by(replica: &Replica, leader: NodeId, since: Instant) {
    while replica.network.last_led_by(leader).is_none_or(|at| at < since) {
        sleep(POLL_INTERVAL).await;
    }
}
