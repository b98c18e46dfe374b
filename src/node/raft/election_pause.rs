//! Holds back the messages that would make an election fail, mainly on slow disks (decision 12).
//!
//! An election needs three syncs in sequence before its winner sends a heartbeat. openraft's
//! election timeout is fixed, so on slow disks the next election would interrupt each one. But
//! every such election begins with a pre-vote, and this module holds that back:
//!
//! **While a node stores a vote, and then for [`PAUSE_SYNCS`] times as long as that has taken, it
//! neither requests nor grants a pre-vote.**
//!
//! For example, all syncs take 1 s:
//!
//! | time | candidate | voter |
//! |---|---|---|
//! | 0 to 1 s | stores its own vote | |
//! | 1 to 2 s | requests votes, and pauses | stores the vote, and responds |
//! | 2 to 3 s | has won, and stores that | pauses, although its election timeout has passed |
//! | 3 to 4 s | sends a heartbeat and its first entry | stores the result, which is a vote too |
//! | 4 to 5 s | sends no heartbeat before it has a response | pauses, stores the entry, responds |
//!
//! A node only measures its own disk. That is enough, because a new election needs a majority too.
//! If that majority includes a slow node, its pause stops the pre-vote. Otherwise the new election
//! is fast, and ends before the next timeout.
//!
//! A leader that leaves needs two more pauses:
//!
//! - **A node that is stopping pauses for good.** It must not win an election, and the others then
//!   proceed as after its crash.
//! - **A transfer pauses all voters while the successor waits for its disk.** The successor stores
//!   its vote before it sends any request, so the others would time out, and elect another node.
//!
//! A follower refuses its vote while the leader's heartbeats arrive. So a leader that should be
//! replaced also pauses its replication:
//!
//! - while it gets no responses from a majority, which the link check finds;
//! - once it is stopping, and has had the time to transfer its leadership.
//!
//! Each pause only drops messages, as a network can, so safety does not depend on it.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use portwarden_planted::{self as planted, Bug};
use tokio::time::Instant;

use crate::config::LEADER_LEASE;
use crate::types::NodeId;

/// The length of the pause, in syncs of this node. The next step of the election needs one sync,
/// and can first wait for another one. The third allows for a slower disk.
const PAUSE_SYNCS: u32 = 3;
/// The longest pause. A disk that has hung for a minute must not delay elections for three more.
const PAUSE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a node waits for a successor after each announcement. If the successor or the old
/// leader dies, the election is late by at most this time.
const SUCCESSOR_TIMEOUT: Duration = Duration::from_millis(600);

/// Decides which messages this node holds back, so that an election can succeed. Clones share the
/// state.
#[derive(Debug, Clone, Default)]
pub struct ElectionPause(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    vote: LastVote,
    /// The target of a transfer, and the end of the wait for it.
    successor: Option<(NodeId, Instant)>,
    stopping_since: Option<Instant>,
    /// The term in which this leader gets no responses from a majority.
    term_without_majority: Option<u64>,
}

#[derive(Debug, Clone, Copy, Default)]
enum LastVote {
    #[default]
    NoneSinceStart,
    Storing,
    PausesUntil(Instant),
}

impl ElectionPause {
    /// Runs `write`, which makes a vote durable, and begins the pause. openraft stores one vote
    /// at a time.
    pub(crate) async fn store_vote(&self, write: impl Future<Output = ()>) {
        let began = Instant::now();
        self.0.lock().vote = LastVote::Storing;
        write.await;

        let pause = (began.elapsed() * PAUSE_SYNCS).min(PAUSE_TIMEOUT);
        self.0.lock().vote = LastVote::PausesUntil(Instant::now() + pause);
    }

    /// Pauses for a short time, or until `successor` leads.
    pub fn wait_for_successor(&self, successor: NodeId) {
        self.0.lock().successor = Some((successor, Instant::now() + SUCCESSOR_TIMEOUT));
    }

    /// Ends the wait for this node, which has sent a heartbeat.
    pub(crate) fn note_leader(&self, leader: NodeId) {
        self.0.lock().successor.take_if(|(successor, _)| *successor == leader);
    }

    /// Pauses for good, because this node is stopping.
    pub fn withdraw(&self) {
        self.0.lock().stopping_since.get_or_insert_with(Instant::now);
    }

    /// Pauses the replication of this term, or resumes it with `None`. Returns the previous value.
    pub fn set_term_without_majority(&self, term: Option<u64>) -> Option<u64> {
        std::mem::replace(&mut self.0.lock().term_without_majority, term)
    }

    /// Fails while this node must send no heartbeats, entries or snapshots of this term.
    pub(crate) fn check_replication(&self, term: Option<u64>) -> Result<(), &'static str> {
        let state = self.0.lock();
        if state.stopping_since.is_some_and(|since| since.elapsed() >= LEADER_LEASE) {
            return Err("this node is stopping");
        }
        if term.is_some() && state.term_without_majority == term {
            return Err("the leader gets no responses from a majority of the voters");
        }
        Ok(())
    }

    /// Fails while this node must neither request nor grant a pre-vote.
    pub(crate) fn check_pre_vote(&self) -> Result<(), &'static str> {
        let state = self.0.lock();
        let awaits_successor = state.successor.is_some_and(|(_, end)| Instant::now() < end);
        let is_stopping = state.stopping_since.is_some();
        if (is_stopping || awaits_successor) && !planted::is(Bug::TransferInterrupted) {
            return Err("this node is stopping, or waits for the successor of the leader");
        }

        let is_paused = match state.vote {
            LastVote::NoneSinceStart => false,
            LastVote::Storing => true,
            LastVote::PausesUntil(end) => Instant::now() < end,
        };
        if is_paused && !planted::is(Bug::ElectionInterrupted) {
            return Err("this node waits for the result of the current election");
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    /// Returns for how many milliseconds pre-votes are refused after a sync of `sync_ms`.
    async fn pause_ms(pause: &ElectionPause, sync_ms: u64) -> u128 {
        let write = async {
            sleep(Duration::from_millis(sync_ms)).await;
            assert!(pause.check_pre_vote().is_err(), "the vote is not stored yet");
        };
        pause.store_vote(write).await;

        let stored_at = Instant::now();
        while pause.check_pre_vote().is_err() {
            sleep(Duration::from_millis(1)).await;
        }
        stored_at.elapsed().as_millis()
    }

    #[tokio::test(start_paused = true)]
    async fn pause_follows_the_last_sync_up_to_a_limit() {
        let pause = ElectionPause::default();
        assert_eq!(pause.check_pre_vote(), Ok(()));

        assert_eq!(pause_ms(&pause, 1_000).await, 3_000);
        assert_eq!(pause_ms(&pause, 60_000).await, 5_000);
        assert_eq!(pause_ms(&pause, 2).await, 6);
    }

    #[tokio::test(start_paused = true)]
    async fn stopping_node_replicates_only_for_the_time_of_a_transfer() {
        let pause = ElectionPause::default();
        pause.withdraw();
        assert!(pause.check_pre_vote().is_err() && pause.check_replication(Some(1)).is_ok());

        sleep(LEADER_LEASE).await;
        assert!(pause.check_pre_vote().is_err() && pause.check_replication(Some(1)).is_err());
    }

    #[tokio::test(start_paused = true)]
    async fn wait_for_a_successor_ends_with_its_heartbeat_or_a_timeout() {
        let pause = ElectionPause::default();
        pause.wait_for_successor(2);
        pause.note_leader(1);
        assert!(pause.check_pre_vote().is_err(), "the old leader still sends its entries");
        pause.note_leader(2);
        assert_eq!(pause.check_pre_vote(), Ok(()));

        pause.wait_for_successor(2);
        sleep(SUCCESSOR_TIMEOUT).await;
        assert_eq!(pause.check_pre_vote(), Ok(()));
    }
}
