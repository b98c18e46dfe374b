//! Decides whether a removal, a promotion or a transfer is safe, from the verdicts alone.
//!
//! A change of the voters takes effect once it is in the leader's log, and cannot be undone without
//! a quorum. So the healthy members must be a majority of the new voters. A replacement goes
//! through a joint configuration, and so also needs a majority of the old ones.
//!
//! For example, the voters are 1, 2 and 3, and the disk of member 3 hangs. Without member 2, only
//! one of two voters would be healthy, so its removal is refused. Member 3 can be removed.

use std::collections::{BTreeMap, BTreeSet};

use itertools::Itertools as _;
use portwarden_raft::NodeId;
use tokio::time::Instant;

use super::member_change::NotChanged;
use super::verdict::Verdict;

/// All members with their verdicts, as the leader has assessed them at one moment.
#[derive(Debug)]
pub(crate) struct Roster {
    pub(super) leader: NodeId,
    pub(super) members: BTreeMap<NodeId, Standing>,
}

#[derive(Debug)]
pub(super) struct Standing {
    pub is_voter: bool,
    pub peer: String,
    pub verdict: Verdict,
    pub lag_entries: u64,
    /// When the member last lacked a test entry. The slowest disk has the latest time.
    pub lacked_test_at: Option<Instant>,
}

impl Roster {
    pub fn verdicts(&self) -> impl Iterator<Item = (NodeId, Verdict)> {
        self.members.iter().map(|(id, member)| (*id, member.verdict))
    }

    /// An id that is no member counts as silent.
    pub(super) fn verdict(&self, id: NodeId) -> Verdict {
        self.members.get(&id).map_or(Verdict::Silent, |member| member.verdict)
    }

    pub(super) fn select(&self, filter: impl Fn(&Standing) -> bool) -> BTreeSet<NodeId> {
        self.members.iter().filter(|(_, member)| filter(member)).map(|(id, _)| *id).collect()
    }

    pub(super) fn voters(&self) -> BTreeSet<NodeId> {
        self.select(|member| member.is_voter)
    }

    pub(super) fn healthy(&self) -> BTreeSet<NodeId> {
        self.select(|member| member.verdict == Verdict::Healthy)
    }

    /// Returns the other members with the peer address of this one. They exist after a node has
    /// lost its disk, and has joined again.
    pub(super) fn at_address_of(&self, id: NodeId) -> BTreeSet<NodeId> {
        let peer = self.members.get(&id).map(|member| &member.peer);
        &self.select(|member| Some(&member.peer) == peer) - &[id].into()
    }

    /// Fails unless a majority of `voters` is healthy.
    pub(super) fn check_quorum(&self, voters: &BTreeSet<NodeId>) -> Result<(), NotChanged> {
        let unhealthy = voters - &self.healthy();
        if unhealthy.len() * 2 < voters.len() {
            return Ok(());
        }
        let unhealthy = unhealthy.into_iter().map(|id| (id, self.verdict(id))).collect();
        Err(NotChanged::NoQuorum { voters: voters.clone(), unhealthy })
    }

    /// Fails if stalled voters would keep a change of the learners from being committed. Its entry
    /// would then block their removal.
    pub(super) fn check_learner_change(&self) -> Result<(), NotChanged> {
        if self.voters().iter().any(|id| self.verdict(*id).is_stalled()) {
            self.check_quorum(&self.voters())?;
        }
        Ok(())
    }

    pub(super) fn check_removal(&self, id: NodeId) -> Result<(), NotChanged> {
        self.check_quorum(&(&self.voters() - &[id].into()))
    }

    /// Returns the voters after the promotion of a learner. The learner replaces a voter at its own
    /// address, because both have one certificate, which must not have two votes.
    pub(super) fn check_promotion(&self, id: NodeId) -> Result<BTreeSet<NodeId>, NotChanged> {
        match self.verdict(id) {
            Verdict::Healthy => {}
            Verdict::Pending => return Err(NotChanged::Pending(id)),
            verdict => return Err(NotChanged::CannotVote { id, verdict }),
        }

        let mut voters = &self.voters() - &self.at_address_of(id);
        if voters != self.voters() {
            self.check_quorum(&self.voters())?;
        }
        voters.insert(id);
        self.check_quorum(&voters)?;
        Ok(voters)
    }

    /// Fails unless a voter can win an election, for which a majority must store its votes.
    pub(super) fn check_transfer(&self, id: NodeId) -> Result<(), NotChanged> {
        match self.verdict(id) {
            Verdict::Healthy => self.check_quorum(&self.voters()),
            verdict => Err(NotChanged::CannotLead { id, verdict }),
        }
    }

    /// Returns the healthy voters other than the leader. The smallest lag comes first.
    pub fn successors(&self) -> Vec<NodeId> {
        self.followers().filter(|id| self.verdict(*id) == Verdict::Healthy).collect()
    }

    /// Returns the best successor. Without one, the error names a voter that may still catch up.
    pub(super) fn successor(&self) -> Result<NodeId, NotChanged> {
        if let Some(id) = self.successors().first() {
            return Ok(*id);
        }
        match self.followers().find(|id| self.verdict(*id).is_lagging()) {
            Some(id) => Err(NotChanged::CannotLead { id, verdict: self.verdict(id) }),
            None => Err(NotChanged::NoSuccessor(self.leader)),
        }
    }

    /// Returns the voters other than the leader, ordered by their lag, and then by the speed of
    /// their disks. A candidate that stores its vote slowly delays the election, or loses it.
    fn followers(&self) -> impl Iterator<Item = NodeId> {
        let followers = self.voters().into_iter().filter(|id| *id != self.leader);
        followers
            .sorted_by_key(|id| (self.members[id].lag_entries, self.members[id].lacked_test_at))
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use crate::membership::verdict::STALL_TIMEOUT;

    /// Parses members such as `1 2 3:away 4:slow-spare@3`, of which member 1 leads. A member
    /// without a state is a healthy voter, `away` and `gone` are silent, `stalled` and `hung` are
    /// stalled, and `slow` lags. `@3` means the address of member 3.
    pub fn roster(text: &str) -> Roster {
        let member = |word: &str| {
            let (word, peer) = word.split_once('@').unwrap_or((word, ""));
            let (id, state) = word.split_once(':').unwrap_or((word, "voter"));
            let verdict = match state.trim_end_matches("-spare") {
                "voter" | "spare" => Verdict::Healthy,
                "away" | "gone" => Verdict::Silent,
                "stalled" | "hung" => Verdict::Stalled { disk_wait: STALL_TIMEOUT },
                "slow" => Verdict::Lagging { entries: 300 },
                other => panic!("unknown state {other}"),
            };
            let peer = if peer.is_empty() { id } else { peer }.into();
            let is_voter = !state.ends_with("spare");
            (
                id.parse().unwrap(),
                Standing { is_voter, peer, verdict, lag_entries: 0, lacked_test_at: None },
            )
        };
        Roster { leader: 1, members: text.split(' ').map(member).collect() }
    }

    #[test]
    fn removal_needs_a_healthy_majority_of_the_remaining_voters() {
        for (members, is_allowed) in [
            ("1 2 3", true),
            ("1 2:stalled 3", true),
            ("1 2 3:stalled", false),
            ("1:stalled 2 3", false),
            ("1 2 3:away", false),
            ("1 2 3:slow", false),
            ("1 2 3:stalled 4:spare", false),
            ("1 2 3:stalled 4 5", true),
            ("1 2 3:stalled 4:away 5", false),
            ("1 2:stalled", true),
        ] {
            assert_eq!(roster(members).check_removal(2).is_ok(), is_allowed, "{members}");
        }
    }

    #[test]
    fn refusal_is_transient_only_if_lagging_members_complete_the_quorum() {
        let is_transient = |members| roster(members).check_removal(2).unwrap_err().is_transient();
        assert!(is_transient("1 2 3:slow 4:stalled 5"));
        assert!(!is_transient("1 2 3:slow 4:stalled 5:away"));
    }

    #[test]
    fn only_a_healthy_learner_is_promoted() {
        let promote = |members| roster(members).check_promotion(4).ok();
        assert_eq!(promote("1 2 3:stalled 4:spare"), Some([1, 2, 3, 4].into()));
        assert_eq!(promote("1 2 3:away 4:spare@3"), Some([1, 2, 4].into()));
        for members in ["1 4:stalled-spare", "1 4:slow-spare", "1 4:away-spare"] {
            assert_eq!(promote(members), None, "{members}");
        }
    }

    #[test]
    fn transfer_needs_a_healthy_target_that_can_be_elected() {
        assert_eq!(roster("1:stalled 2 3").check_transfer(2), Ok(()));
        assert!(roster("1 2:stalled 3").check_transfer(2).is_err());
        assert!(roster("1:stalled 2 3:stalled").check_transfer(2).is_err());
    }

    #[test]
    fn successor_is_the_healthy_voter_with_the_smallest_lag() {
        let mut members = roster("1 2:stalled 3 4 5:spare");
        members.members.get_mut(&3).unwrap().lag_entries = 7;
        assert_eq!(members.successors(), [4, 3]);

        assert_eq!(roster("1 2:stalled 3:away").successor(), Err(NotChanged::NoSuccessor(1)));
        assert!(roster("1 2:away 3:slow").successor().unwrap_err().is_transient());
    }
}
