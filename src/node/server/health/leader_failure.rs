//! Fast failover: if the leader's process has ended, the followers elect a new one without waiting
//! for the election timeout.
//!
//! The kernel closes the connections of a process that ends. So a follower can find out at once: it
//! connects to the leader's address, and the host refuses the connection, or another process
//! responds. The follower checks this in three cases:
//!
//! - the stream of log entries from the leader has ended;
//! - a peer requests a pre-vote;
//! - every [`CHECK_INTERVAL`], because there may have been no stream.
//!
//! If the leader is gone, the follower no longer rejects votes because of its lease. The voters
//! then start elections one after the other, in the order of their ids and [`ELECTION_INTERVAL`]
//! apart, so that they do not compete. Each election begins with a pre-vote.
//!
//! These are openraft's normal elections, only earlier. A follower that still receives messages
//! from the leader refuses its vote, so a single follower with a wrong result changes nothing. If
//! the leader is paused or its host is unreachable, there is no such sign. Then the election
//! timeout applies as usual.

use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::WatchReceiver as _;
use openraft::raft::TransferLeaderRequest;
use portwarden_raft::Vote;
use tokio::time::sleep;
use tracing::{info, warn};

use crate::replica::Replica;

/// How often a follower checks the leader if nothing else indicates a failure.
const CHECK_INTERVAL: Duration = Duration::from_millis(300);
/// Time between the elections of two voters, and between two attempts of one voter.
const ELECTION_INTERVAL: Duration = Duration::from_millis(50);
/// Number of attempts. After them, the normal election timeout applies.
const ATTEMPTS: u32 = 8;

/// Checks the leader while this node runs.
pub(crate) async fn watch(replica: Arc<Replica>) {
    let network = &replica.network;
    let mut logged = None;
    loop {
        tokio::select! {
            () = network.closed() => return,
            () = network.leader_suspected() => {}
            () = sleep(CHECK_INTERVAL) => {}
        }
        network.check_removed();
        start_election_if_failed(&replica, &mut logged).await;
    }
}

/// Starts an election if the leader's process has ended. Does nothing if this node follows no
/// leader. The message about the leader is logged only once per vote, because without a majority
/// the node keeps the old leader.
async fn start_election_if_failed(replica: &Replica, logged: &mut Option<Vote>) {
    let raft = &replica.raft;
    let seen = raft.metrics().borrow_watched().clone();
    let Some(leader) = seen.current_leader.filter(|leader| *leader != replica.id()) else { return };
    let membership = seen.membership_config.membership();
    let Some(member) = membership.get_node(&leader) else { return };
    if !replica.network.has_process_ended(leader, &member.peer).await {
        return;
    }

    if logged.replace(seen.vote) != Some(seen.vote) {
        info!(leader, "the leader's process is gone");
    }

    // This ends the leader's lease, as if the leader itself had started a transfer. No successor is
    // named.
    let request = TransferLeaderRequest::new(seen.vote, leader, None);
    match raft.handle_transfer_leader(request).await {
        Ok(Ok(())) => {}
        Ok(Err(_)) => return, // there is a new candidate or leader already
        Err(error) => return warn!(%error, "the leader has failed, and Raft has stopped here"),
    }

    // The remaining voters start their elections one after the other, in the order of their ids.
    let voters = || membership.voter_ids().filter(|id| *id != leader);
    if !voters().any(|id| id == replica.id()) {
        return;
    }
    let before = voters().filter(|id| *id < replica.id()).count() as u32;
    sleep(ELECTION_INTERVAL * before).await;

    for _ in 0..ATTEMPTS {
        if raft.metrics().borrow_watched().vote != seen.vote {
            return;
        }
        if let Err(error) = raft.trigger().elect(true).await {
            return warn!(%error, "cannot start an election");
        }
        sleep(ELECTION_INTERVAL).await;
    }
}
