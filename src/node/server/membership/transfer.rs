//! Transfers the leadership.
//!
//! From the start of a transfer, the leader refuses writes until another node leads. So the
//! successor must be healthy. It takes over once it has stored every entry, and then its vote.
//!
//! openraft gives the successor only one election timeout for that, which is too short for a slow
//! disk. [`hand_over_to`] extends it, and [`hand_over`] accepts any winner instead.

use std::sync::Arc;
use std::time::Duration;

use portwarden_proto::peer;
use portwarden_raft::{NodeId, Vote};
use tokio::time::{Instant, sleep, timeout};
use tracing::{info, warn};

use super::assessor::Assessor;
use super::probe::PROBE_TIMEOUT;
use super::report::Report;
use super::verdict::STALL_TIMEOUT;
use super::view::{MembershipView, POLL_INTERVAL};
use crate::replica::Replica;

/// How long the caller of a transfer waits for another node to take over.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(3);
/// The pause between two checks of the successor's disk.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// The longest time for which a slow successor delays other elections.
const SLOW_SUCCESSOR_TIMEOUT: Duration = Duration::from_secs(20);

/// Gives up the leadership, if this node leads and there is a healthy voter. That voter starts an
/// election at once, but does not delay faster ones, because nothing has tested its disk.
pub(crate) async fn hand_over(replica: &Replica, assessor: &Assessor) {
    let view = MembershipView::of(replica);
    if view.leads().is_err() || replica.has_unreported_term() {
        return;
    }

    for successor in assessor.roster(&view).successors() {
        // The voter may have died since its last heartbeat. A test entry could delay a shutdown.
        if assessor.probe(&view, successor).await {
            info!(successor, "transferring leadership");
            return transfer(replica, successor).await;
        }
    }
}

/// Transfers the leadership to this voter, even if its disk is slow. The transfer can outlast the
/// call.
pub(crate) async fn hand_over_to(replica: &Arc<Replica>, successor: NodeId) {
    let support = support_successor(replica.clone(), replica.metrics().vote, successor);
    tokio::spawn(timeout(SLOW_SUCCESSOR_TIMEOUT, support));
    transfer(replica, successor).await;
}

/// Starts a transfer, and waits until this node no longer leads.
async fn transfer(replica: &Replica, successor: NodeId) {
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
        warn!(successor, "the successor has not taken over yet");
    }
}

/// Holds other elections back while the successor waits for its disk, until there is a new leader.
/// `vote` is that of the leadership which ends.
///
/// A successor that dies or whose disk hangs gets no further time, so a normal election follows.
async fn support_successor(replica: Arc<Replica>, vote: Vote, successor: NodeId) {
    let (started, view) = (Instant::now(), MembershipView::of(&replica));
    let Ok(member) = view.member(successor) else { return };
    announce(&replica, &view, successor);

    loop {
        sleep(CHECK_INTERVAL).await;
        let request = peer::ProbeRequest::default();
        let response = replica.network.probe(successor, &member.peer, request, PROBE_TIMEOUT).await;
        let Ok(report) = response.map(Report::from) else { return };

        let now = replica.metrics();
        let has_new_leader = report.live_leader == Some(successor)
            || replica.network.last_led().is_some_and(|(_, at)| at >= started)
            || (now.state.is_leader() && now.vote != vote);
        if has_new_leader || !replica.runs() {
            return;
        }

        if report.disk_wait.is_some_and(|wait| !wait.is_zero() && wait < STALL_TIMEOUT) {
            announce(&replica, &view, successor);
            // The successor refuses a transfer unless it stores its last entry within 400 ms.
            if now.vote == vote {
                let _ = replica.raft.trigger().transfer_leader(successor).await;
            }
        }
    }
}

/// Lets all voters wait for the successor, for a moment.
fn announce(replica: &Replica, view: &MembershipView, successor: NodeId) {
    replica.network.election_pause().wait_for_successor(successor);

    for id in view.voters().into_iter().filter(|id| ![replica.id(), successor].contains(id)) {
        let Ok(member) = view.member(id) else { continue };
        let (network, address) = (replica.network.clone(), member.peer.clone());
        let request = peer::ProbeRequest { successor: Some(successor), ..Default::default() };
        tokio::spawn(async move { network.probe(id, &address, request, PROBE_TIMEOUT).await });
    }
}

/// Waits for a heartbeat of the new leader. Raft's metrics would not show it on a stalled node,
/// where Raft waits until its vote is on disk.
pub(super) async fn wait_until_led_by(replica: &Replica, leader: NodeId, since: Instant) {
    while replica.network.last_led_by(leader).is_none_or(|at| at < since) {
        sleep(POLL_INTERVAL).await;
    }
}
