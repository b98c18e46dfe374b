//! Fast failover: if the leader has failed, the followers elect a new one without waiting for the
//! election timeout (decision 12). There are two signs of a failure.
//!
//! **Its process has ended.** The kernel closes the connections of a process that ends. So a
//! follower can find out at once: it connects to the leader's address, and the host refuses the
//! connection, or another process responds. The follower checks this in three cases:
//!
//! - the stream of log entries from the leader has ended;
//! - a peer requests a pre-vote;
//! - every [`CHECK_INTERVAL`], because there may have been no stream.
//!
//! **It was punctual, and has fallen silent** for its lease and [`SILENCE_MARGIN`]. If messages
//! have been late recently, a machine is overloaded, and only the longer election timeout applies.
//!
//! The voters then start elections one after the other, in the order of their ids and
//! [`ELECTION_INTERVAL`] apart, so that they do not compete. These are openraft's normal elections
//! with a pre-vote, only earlier. A follower that still receives messages from the leader refuses
//! its vote, so a single follower with a wrong result changes nothing.

use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::WatchReceiver as _;
use openraft::raft::TransferLeaderRequest;
use portwarden_raft::{LEADER_LEASE, Metrics, NodeId, STALL_MIN, Vote};
use tokio::time::{sleep, sleep_until};
use tracing::{info, warn};

use super::processor_time::ProcessorTime;
use crate::replica::Replica;

/// How often a follower checks the leader if nothing else indicates a failure.
const CHECK_INTERVAL: Duration = Duration::from_millis(300);
/// The other followers can have received a later message. Their leases end within this time.
const SILENCE_MARGIN: Duration = Duration::from_millis(75);
/// Time between the elections of two voters, and between two attempts of one voter.
const ELECTION_INTERVAL: Duration = Duration::from_millis(50);
/// Number of attempts. After them, the normal election timeout applies.
const ATTEMPTS: u32 = 8;

/// Checks the leader while this node runs.
pub(crate) async fn watch(replica: Arc<Replica>, processor: ProcessorTime) {
    tokio::select! {
        () = replica.network.closed() => {}
        _ = watch_process(&replica) => {}
        _ = watch_silence(&replica, &processor) => {}
    }
}

async fn watch_process(replica: &Replica) -> ! {
    let network = &replica.network;
    let mut logged = None;
    loop {
        tokio::select! {
            () = network.leader_suspected() => {}
            () = sleep(CHECK_INTERVAL) => {}
        }
        network.check_removed();
        replace_if_ended(replica, &mut logged).await;
    }
}

/// Starts an election if the leader's process has ended. The message about the leader is logged
/// only once per vote, because without a majority the node keeps the old leader.
async fn replace_if_ended(replica: &Replica, logged: &mut Option<Vote>) {
    let Some((leader, seen)) = followed(replica) else { return };
    let Some(member) = seen.membership_config.membership().get_node(&leader) else { return };
    if !replica.network.has_process_ended(leader, &member.peer).await {
        return;
    }

    if logged.replace(seen.vote) != Some(seen.vote) {
        info!(leader, "the leader's process is gone");
    }

    // This ends the leader's lease, as if the leader itself had started a transfer. No successor is
    // named.
    let request = TransferLeaderRequest::new(seen.vote, leader, None);
    match replica.raft.handle_transfer_leader(request).await {
        Ok(Ok(())) => replace(replica, leader, &seen, || true).await,
        Ok(Err(_)) => {} // there is a new candidate or leader already
        Err(error) => warn!(%error, "the leader has failed, and Raft has stopped here"),
    }
}

async fn watch_silence(replica: &Replica, processor: &ProcessorTime) -> ! {
    let network = &replica.network;
    let mut handled = None;
    loop {
        let heard = followed(replica).and_then(|(leader, _)| network.last_led_by(leader));
        let Some(at) = heard.filter(|at| handled != Some(*at)) else {
            sleep(CHECK_INTERVAL).await;
            continue;
        };
        handled = Some(at);

        sleep_until(at + LEADER_LEASE + SILENCE_MARGIN).await;
        let is_silent = |leader| network.last_led_by(leader) == Some(at);
        if let Some((leader, seen)) = followed(replica)
            && is_silent(leader)
            && has_short_timeout(replica, processor)
        {
            info!(leader, "the leader has fallen silent");
            replace(replica, leader, &seen, || is_silent(leader)).await;
        }
    }
}

/// Whether elections are enabled, and neither a leader nor this node has stalled recently.
fn has_short_timeout(replica: &Replica, processor: &ProcessorTime) -> bool {
    replica.raft.runtime_config().is_elect_enabled()
        && replica.network.is_led_punctually()
        && processor.longest_recent_delay() <= STALL_MIN
}

/// Returns the leader that this node follows, and the state of Raft in which it does.
fn followed(replica: &Replica) -> Option<(NodeId, Metrics)> {
    let seen = replica.raft.metrics().borrow_watched().clone();
    Some((seen.current_leader.filter(|leader| *leader != replica.id())?, seen))
}

/// Starts elections when it is the turn of this voter, for as long as the leader seems to be gone.
async fn replace(replica: &Replica, leader: NodeId, seen: &Metrics, is_gone: impl Fn() -> bool) {
    let voters = || seen.membership_config.membership().voter_ids().filter(|id| *id != leader);
    if !voters().any(|id| id == replica.id()) {
        return;
    }
    let before = voters().filter(|id| *id < replica.id()).count() as u32;
    sleep(ELECTION_INTERVAL * before).await;

    for _ in 0..ATTEMPTS {
        if replica.raft.metrics().borrow_watched().vote != seen.vote || !is_gone() {
            return;
        }
        if let Err(error) = replica.raft.trigger().elect(true).await {
            return warn!(%error, "cannot start an election");
        }
        sleep(ELECTION_INTERVAL).await;
    }
}
