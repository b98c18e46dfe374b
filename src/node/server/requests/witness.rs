//! Confirms a read in one round trip, in a cluster of up to three voters (decision 44).
//!
//! The leader and any other voter are a quorum there. So if that voter, the *witness*, still has
//! the leader's vote after a read has arrived, no later leader has acknowledged a write before the
//! read.
//!
//! ```text
//! a read arrives at n2   n2 has the vote (term 5, n1), and sends it with its request for an index
//! n1 gets the request    it leads with that vote, and responds at once with its commit index
//! a read arrives at n1   n1 notes its commit index, and asks n2 and n3 for their votes
//! ```
//!
//! In each other case, the leader confirms the read with openraft's heartbeats.

use std::collections::BTreeSet;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use openraft::ServerState;
use portwarden_planted::{self as planted, Bug};
use portwarden_proto::{methods, peer};
use portwarden_raft::NodeId;
use prost::Message as _;
use prost::bytes::Bytes;

use super::forward::{Sender, forward};
use crate::common::outcome::Deadline;
use crate::replica::Replica;

const VOTERS_MAX: usize = 3;

/// Returns the current vote of this node. Raft's metrics would not do, because openraft grants a
/// vote before it updates them.
///
/// A node that has moved, or is suspected of a rollback, must not be a witness. It serves neither
/// reads nor forwarded calls until it takes part in Raft, and so never gets here.
pub(crate) fn testify(replica: &Replica) -> Option<peer::Witness> {
    let vote = replica.data.log().ok()?.vote()?;
    let vote = Some(peer::LeaderId { term: vote.term, node: vote.node });
    Some(peer::Witness { node: replica.id(), vote })
}

/// Returns the read index for the reads that had arrived at a witness before it read its vote.
pub(crate) async fn index_for(replica: &Replica, witness: &peer::Witness) -> Option<u64> {
    Leadership::of(replica).await?.confirm(witness)
}

/// Returns the read index for the reads that have arrived at this node, once a witness has
/// confirmed that it leads.
pub(crate) async fn ask_witnesses(replica: &Replica, deadline: Deadline) -> Option<u64> {
    let leadership = Leadership::of(replica).await?;
    let ask = async |voter| {
        let path = methods::WITNESS.info.path;
        let sent = forward(replica, voter, path, Bytes::new(), Sender::default(), deadline);
        let witness = peer::Witness::decode(sent.await.ok()?.ok()?).ok()?;
        leadership.confirm(&witness)
    };

    let mut asked: FuturesUnordered<_> = leadership.witnesses().map(ask).collect();
    while let Some(response) = asked.next().await {
        if response.is_some() {
            return response;
        }
    }
    None
}

/// The state of a leader at one moment.
struct Leadership {
    vote: peer::LeaderId,
    /// An entry of this leader, so it follows all entries that earlier leaders have committed.
    commit_index: u64,
    voters: BTreeSet<NodeId>,
}

impl Leadership {
    /// Returns `None` unless this node leads, has committed an entry of its own, and has a single
    /// set of voters.
    async fn of(replica: &Replica) -> Option<Leadership> {
        let leadership = replica.raft.with_raft_state(|state| {
            let leader = state.vote_ref().leader_id;
            let committed = state.cluster_committed().max(state.local_committed())?;
            let membership = state.membership_state.effective().membership();
            let [voters] = &membership.get_joint_config()[..] else { return None };

            let is_ready =
                state.server_state == ServerState::Leader && committed.leader_id == leader;
            is_ready.then(|| Leadership {
                vote: peer::LeaderId { term: leader.term, node: leader.node_id },
                commit_index: committed.index,
                voters: voters.clone(),
            })
        });
        leadership.await.ok()?
    }

    /// The voters that each form a quorum with the leader.
    fn witnesses(&self) -> impl Iterator<Item = NodeId> {
        let is_small = self.voters.len() <= VOTERS_MAX || planted::is(Bug::WitnessAmongFive);
        let is_enough = is_small && self.voters.contains(&self.vote.node);
        self.voters.iter().copied().filter(move |id| is_enough && *id != self.vote.node)
    }

    /// Returns the read index if the witness confirms this leader.
    fn confirm(&self, witness: &peer::Witness) -> Option<u64> {
        let has_vote = witness.vote == Some(self.vote) || planted::is(Bug::WitnessVoteIgnored);
        if !has_vote || !self.witnesses().any(|id| id == witness.node) {
            return None;
        }

        metrics::counter!("portwarden_witnessed_read_rounds_total").increment(1);
        Some(self.commit_index)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether a witness with this vote confirms node 1, which leads in term 5.
    fn confirms(voters: &[NodeId], witness: NodeId, (term, node): (u64, NodeId)) -> bool {
        let vote = peer::LeaderId { term: 5, node: 1 };
        let leader =
            Leadership { vote, commit_index: 42, voters: voters.iter().copied().collect() };
        let witness = peer::Witness { node: witness, vote: Some(peer::LeaderId { term, node }) };
        leader.confirm(&witness) == Some(42)
    }

    #[test]
    fn witness_needs_the_vote_of_the_leader() {
        assert!(confirms(&[1, 2, 3], 2, (5, 1)));
        for vote in [(6, 3), (6, 1), (5, 3), (4, 1)] {
            assert!(!confirms(&[1, 2, 3], 2, vote), "{vote:?}");
        }
    }

    #[test]
    fn witness_and_leader_must_be_a_quorum() {
        assert!(confirms(&[1, 2], 2, (5, 1)));
        assert!(!confirms(&[1, 2, 3, 4, 5], 2, (5, 1)));
        assert!(!confirms(&[1, 2, 3], 4, (5, 1)), "a learner");
        assert!(!confirms(&[1, 2, 3], 1, (5, 1)), "the leader itself");
        assert!(!confirms(&[2, 3, 4], 2, (5, 1)), "a leader that is leaving");
    }
}
