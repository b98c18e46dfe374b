//! The rollback check: a node must not start over an outdated copy of its data directory.
//!
//! An outdated copy appears when a disk image or the snapshot of a virtual machine is restored. The
//! copy has the right incarnation, and the node runs at the right address. But the node has
//! acknowledged log entries that it no longer has. The leader would count it as a replica of these
//! entries, and its vote could elect a leader that lacks them. Acknowledged writes would be lost.
//!
//! So before a starting node accepts messages from its peers, it asks the leader for the last entry
//! that it has acknowledged. If its own log ends earlier, it refuses to start.
//!
//! The check needs a leader that has had contact with this node. It does not find an outdated copy
//! in these cases:
//!
//! - All nodes start at the same time, so there is no leader, or none responds to [`ATTEMPTS`]
//!   attempts.
//! - The leader became a member after the copy was made, so this node does not know it.
//! - A virtual machine returns to an earlier state while this process runs, so there is no start.
//!
//! A single member must not be able to stop this node with a false response. So the node trusts a
//! leader only if a majority of the other voters is in the same term, and no member is in a later
//! one. In a cluster of three, both other nodes must therefore respond. If a member reports that it
//! leads and that this node has lost an entry, but too few others respond, then neither starting
//! nor exiting is safe. So the node waits, and asks again.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::join_all;
use portwarden_proto::peer;
use tokio::time::{Instant, sleep, sleep_until};
use tracing::warn;

use crate::probe::{PROBE_TIMEOUT, Probed};
use crate::{Node, NodeId, StartError};

/// Maximum number of attempts. The node retries if a member did not respond in time and no leader
/// was found.
const ATTEMPTS: u32 = 4;
/// Pause between two probes while a member reports a lost entry, and too few others confirm that it
/// leads.
const UNCONFIRMED_PROBE_INTERVAL: Duration = Duration::from_secs(1);

/// A member that has responded, and its response.
type Answer<'a> = (NodeId, &'a peer::ProbeResponse);

/// Fails if the leader has received the acknowledgement of an entry that this node does not have.
/// Returns the last responses of the other members.
pub(crate) async fn check(node: &Node) -> Result<Probed, StartError> {
    let log = node.inner.data.log()?;
    let last_vote = log.vote().map_or((0, 0), |ballot| (ballot.term, ballot.node));
    let applied = node.inner.view.table().applied.map_or(0, |at| at.index);
    let last = node.inner.recovery.last_index_at_start.unwrap_or(0).max(applied);
    let mut voters = node.membership_view().voters();
    voters.remove(&node.id());

    let mut attempt = 0;
    loop {
        attempt += 1;
        let asked = Instant::now();
        let all = node.probe_others(PROBE_TIMEOUT).await;
        let answers: Vec<Answer<'_>> =
            all.iter().filter_map(|(id, answer)| Some((*id, answer.as_ref()?))).collect();

        let leader = find_leader(&answers, &voters);
        if let Some((leader, answer)) = leader
            && let Some(acknowledged) = missing_entry((leader, answer), last_vote, last)
        {
            let id = node.id();
            let path = node.inner.config.data_dir.clone();
            return Err(StartError::OutdatedData { id, path, leader, acknowledged, last });
        }

        // Without a confirmed leader, a report of a missing entry only delays the start.
        let reported_missing = |(id, answer): &Answer<'_>| {
            missing_entry((*id, answer), last_vote, last).map(|entry| (*id, entry))
        };
        if leader.is_none()
            && let Some((member, entry)) = answers.iter().find_map(reported_missing)
        {
            if attempt % ATTEMPTS == 1 {
                warn!(
                    member,
                    entry,
                    last,
                    "this node may have an outdated data directory; it waits until more members \
                     respond"
                );
            }
            sleep(UNCONFIRMED_PROBE_INTERVAL).await;
            continue;
        }

        let silent = all.iter().filter(|(_, answer)| answer.is_none()).map(|(id, _)| *id);
        if leader.is_some() || attempt >= ATTEMPTS || have_ended(node, silent).await {
            return Ok(all);
        }
        // A call can fail at once, for example if the network of this host is not up yet.
        sleep_until(asked + PROBE_TIMEOUT).await;
    }
}

/// Whether none of these members runs, so that it is useless to ask them again.
async fn have_ended(node: &Node, ids: impl Iterator<Item = NodeId>) -> bool {
    let membership_view = node.membership_view();
    let ended = ids.map(async |id| match membership_view.member(id) {
        Ok(member) => node.inner.network.has_process_ended(id, &member.peer).await,
        Err(_) => true,
    });
    join_all(ended).await.into_iter().all(|ended| ended)
}

/// Returns the leader on whose term a majority of the other voters agrees.
fn find_leader<'a>(answers: &[Answer<'a>], voters: &BTreeSet<NodeId>) -> Option<Answer<'a>> {
    let term = answers.iter().map(|(_, answer)| answer.term).max()?;
    let in_term = || answers.iter().filter(|(_, answer)| answer.term == term);
    let agreeing = in_term().filter(|(id, _)| voters.contains(id)).count();
    let leader = in_term().find(|(id, answer)| answer.state == "leader" && voters.contains(id));
    if agreeing * 2 > voters.len() { leader.copied() } else { None }
}

/// Returns the last entry that this node has acknowledged to a leader, if the node does not have
/// it. A deposed leader may remember entries that its successor has removed. Its response is
/// ignored: this node has stored a newer term in its vote.
fn missing_entry((leader, answer): Answer<'_>, last_vote: (u64, NodeId), last: u64) -> Option<u64> {
    let leads = answer.state == "leader" && (answer.term, leader) >= last_vote;
    (leads && answer.acknowledged > last).then_some(answer.acknowledged)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_acknowledged_entry_is_found_unless_leader_was_deposed() {
        let answer = |state: &str, term, acknowledged| peer::ProbeResponse {
            state: state.into(),
            term,
            acknowledged,
            ..Default::default()
        };
        for (answer, expected) in [
            (answer("leader", 3, 28), Some(28)),
            // This node led after the copy was made.
            (answer("leader", 4, 28), Some(28)),
            (answer("leader", 3, 27), None),
            (answer("leader", 2, 28), None),
            (answer("follower", 3, 28), None),
        ] {
            assert_eq!(missing_entry((2, &answer), (3, 2), 27), expected, "{answer:?}");
        }
        // Two nodes may have led one after the other in the same term.
        assert_eq!(missing_entry((1, &answer("leader", 3, 28)), (3, 2), 27), None);
    }

    #[test]
    fn leader_needs_a_majority_of_the_other_voters_in_its_term() {
        let answer = |state: &str, term| peer::ProbeResponse {
            state: state.into(),
            term,
            ..Default::default()
        };
        let (leads, follows) = (answer("leader", 3), answer("follower", 3));
        let (behind, later) = (answer("follower", 2), answer("follower", 4));
        let find = |voters: &[NodeId], answers: &[Answer<'_>]| {
            find_leader(answers, &voters.iter().copied().collect()).map(|(id, _)| id)
        };
        assert_eq!(find(&[1], &[(1, &leads)]), Some(1));
        assert_eq!(find(&[1, 2], &[(1, &leads), (2, &follows)]), Some(1));
        assert_eq!(find(&[1, 2], &[(1, &leads)]), None, "one member alone proves nothing");
        assert_eq!(find(&[1, 2], &[(1, &leads), (2, &behind)]), None);
        assert_eq!(find(&[1, 2, 3], &[(1, &leads), (2, &follows), (3, &later)]), None);
        assert_eq!(find(&[1, 2], &[(1, &leads), (4, &follows)]), None, "node 4 is no voter");
    }
}
