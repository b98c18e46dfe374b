//! Decides whether a removal, a promotion or a transfer is safe, from the verdicts and the free
//! disk space.
//!
//! A change of the voters takes effect once it is in the leader's log, and cannot be undone without
//! a quorum. So the healthy members must be a majority of the new voters. A replacement goes
//! through a joint configuration, and so also needs a majority of the old ones.
//!
//! For example, the voters are 1, 2 and 3, and the disk of member 3 hangs. Without member 2, only
//! one of two voters would be healthy, so its removal is refused. Member 3 can be removed.
//!
//! A member that is *low* on disk space counts for that majority, because it still stores entries.
//! But the cluster [refuses allocations](crate::requests::disk_space) while it depends on a low
//! voter. So a planned change must not create that dependence, and a low member is the last choice
//! for a vote or for the leadership.

use std::collections::{BTreeMap, BTreeSet};

use itertools::Itertools as _;
use portwarden_raft::NodeId;
use tokio::time::Instant;

use super::member_change::{LowSpace, NarrowLinks, NotChanged, Urgency};
use super::verdict::{LAG_MAX_ENTRIES, Verdict};
use crate::requests::disk_space::VoterCounts;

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
    pub low_space: Option<LowSpace>,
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

    pub(super) fn low(&self) -> BTreeSet<NodeId> {
        self.select(|member| member.low_space.is_some())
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

    /// Fails if the cluster accepts allocations now, and would not with these voters.
    pub(super) fn check_space(&self, voters: &BTreeSet<NodeId>) -> Result<(), NotChanged> {
        if self.has_space(voters) || !self.has_space(&self.voters()) {
            return Ok(());
        }
        let low = voters.iter().filter_map(|id| Some((*id, self.members.get(id)?.low_space?)));
        Err(NotChanged::NoSpace { voters: voters.clone(), low: low.collect() })
    }

    fn has_space(&self, voters: &BTreeSet<NodeId>) -> bool {
        let with_space =
            self.select(|member| member.low_space.is_none() && !member.verdict.is_absent());
        let counts = VoterCounts {
            all: voters.len(),
            low: (voters & &self.low()).len(),
            with_space: (voters & &with_space).len(),
        };
        counts.allow_growth()
    }

    /// Fails unless one of `voters` could replicate a large entry to a healthy majority of them.
    pub(super) fn check_links(
        &self,
        voters: &BTreeSet<NodeId>,
        narrow: &NarrowLinks,
    ) -> Result<(), NotChanged> {
        let healthy = voters & &self.healthy();
        let reaches_majority = |leader: &NodeId| {
            let is_reached = |id: &&NodeId| !narrow.contains(&[*leader.min(id), *leader.max(id)]);
            healthy.iter().filter(is_reached).count() * 2 > voters.len()
        };
        if narrow.is_empty() || healthy.iter().any(reaches_majority) {
            return Ok(());
        }
        Err(NotChanged::LargeMessagesLost(narrow.clone()))
    }

    /// Fails if stalled voters would keep a change of the learners from being committed. Its entry
    /// would then block their removal.
    pub(super) fn check_learner_change(&self) -> Result<(), NotChanged> {
        if self.voters().iter().any(|id| self.verdict(*id).is_stalled()) {
            self.check_quorum(&self.voters())?;
        }
        Ok(())
    }

    pub(super) fn check_removal(&self, id: NodeId, urgency: Urgency) -> Result<(), NotChanged> {
        let remaining = &self.voters() - &[id].into();
        match urgency {
            Urgency::Planned => {
                self.check_quorum(&remaining)?;
                self.check_space(&remaining)
            }
            Urgency::Urgent => self.check_quorum(&remaining),
            Urgency::Forced => Ok(()),
        }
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
        self.check_space(&voters)?;
        Ok(voters)
    }

    /// Fails unless a voter can win an election, for which a majority must store its votes.
    pub(super) fn check_transfer(&self, id: NodeId) -> Result<(), NotChanged> {
        match self.verdict(id) {
            Verdict::Healthy => self.check_quorum(&self.voters()),
            verdict => Err(NotChanged::CannotLead { id, verdict }),
        }
    }

    /// Returns the healthy voters other than the leader. The best one comes first.
    pub fn successors(&self) -> Vec<NodeId> {
        self.followers().filter(|id| self.verdict(*id) == Verdict::Healthy).collect()
    }

    /// Returns the best successor. Without one, the error names a voter that may still catch up.
    pub(super) fn successor(&self) -> Result<NodeId, NotChanged> {
        // A low voter must not win only because it has stored the test entry first.
        let low = self.low();
        let is_awaited = |id: NodeId| {
            let verdict = self.verdict(id);
            !low.contains(&id)
                && matches!(verdict, Verdict::Lagging { entries: ..=LAG_MAX_ENTRIES })
        };
        if let Some(&best) = self.successors().first()
            && !(low.contains(&best) && self.followers().any(is_awaited))
        {
            return Ok(best);
        }

        match self.followers().find(|id| self.verdict(*id).is_lagging()) {
            Some(id) => Err(NotChanged::CannotLead { id, verdict: self.verdict(id) }),
            None => Err(NotChanged::NoSuccessor(self.leader)),
        }
    }

    /// Returns the voters other than the leader, with the low ones last. They are then ordered by
    /// their lag, and by the speed of their disks. A candidate that stores its vote slowly delays
    /// the election, or loses it.
    fn followers(&self) -> impl Iterator<Item = NodeId> {
        let followers = self.voters().into_iter().filter(|id| *id != self.leader);
        followers.sorted_by_key(|id| {
            let member = &self.members[id];
            (member.low_space.is_some(), member.lag_entries, member.lacked_test_at)
        })
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use crate::membership::verdict::STALL_TIMEOUT;

    /// Parses members such as `1 2 3:away 4:slow-spare@3`, of which member 1 leads. A member
    /// without a state is a healthy voter, `away` and `gone` are silent, `stalled` and `hung` are
    /// stalled, `slow` lags, and `low` is healthy but low on space. `@3` means the address of
    /// member 3.
    pub fn roster(text: &str) -> Roster {
        let member = |word: &str| {
            let (word, peer) = word.split_once('@').unwrap_or((word, ""));
            let (id, state) = word.split_once(':').unwrap_or((word, "voter"));
            let verdict = match state.trim_end_matches("-spare") {
                "voter" | "spare" | "low" => Verdict::Healthy,
                "away" | "gone" => Verdict::Silent,
                "stalled" | "hung" => Verdict::Stalled { disk_wait: STALL_TIMEOUT },
                "slow" => Verdict::Lagging { entries: 300 },
                other => panic!("unknown state {other}"),
            };
            let peer = if peer.is_empty() { id } else { peer }.into();
            let is_voter = !state.ends_with("spare");
            let low_space = state.starts_with("low").then_some(LowSpace { free_bytes: 7 });
            let (lag_entries, lacked_test_at) = (0, None);
            let standing =
                Standing { is_voter, peer, verdict, low_space, lag_entries, lacked_test_at };
            (id.parse().unwrap(), standing)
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
            let checked = roster(members).check_removal(2, Urgency::Planned);
            assert_eq!(checked.is_ok(), is_allowed, "{members}");
        }
    }

    #[test]
    fn planned_removal_must_not_stop_allocations() {
        for (members, is_allowed) in [
            ("1 2 3:low", false),
            ("1:low 2 3", false),
            ("1 2 3:low 4:spare", false),
            ("1 2 3:low 4:away 5", false),
            ("1 2:low 3", true),
            ("1 2 3:low 4 5", true),
            // Allocations have stopped already.
            ("1 2:away 3:low", true),
            ("1:low 2 3:low", true),
        ] {
            let checked = roster(members).check_removal(2, Urgency::Planned);
            assert_eq!(checked.is_ok(), is_allowed, "{members}");
            assert_eq!(roster(members).check_removal(2, Urgency::Urgent), Ok(()), "{members}");
        }
    }

    #[test]
    fn majority_must_exchange_large_messages() {
        for (members, narrow, is_allowed) in [
            ("1 3", vec![[1, 3]], false),
            ("1 3 4 5", vec![[1, 3], [3, 4], [3, 5]], true),
            ("1 3 4:away 5", vec![[1, 3], [3, 5]], false),
            ("1 3 4 5", vec![[1, 3], [1, 4], [1, 5]], true),
        ] {
            let roster = roster(members);
            let checked = roster.check_links(&roster.voters(), &narrow.into_iter().collect());
            assert_eq!(checked.is_ok(), is_allowed, "{members}");
        }
    }

    #[test]
    fn promotion_must_not_stop_allocations() {
        let low = [(4, LowSpace { free_bytes: 7 })].into();
        let refusal = NotChanged::NoSpace { voters: [1, 4].into(), low };
        assert_eq!(roster("1 4:low-spare").check_promotion(4), Err(refusal));
        assert!(roster("1 2 4:low-spare").check_promotion(4).is_ok());
    }

    #[test]
    fn low_voter_leads_only_if_no_other_can() {
        assert_eq!(roster("1 2:low 3").successor(), Ok(3));
        assert_eq!(roster("1 2:low 3:away").successor(), Ok(2));
        assert_eq!(roster("1 2:low 3:slow").successor(), Ok(2));

        let mut during_test = roster("1 2:low 3");
        during_test.members.get_mut(&3).unwrap().verdict = Verdict::Lagging { entries: 1 };
        assert!(during_test.successor().unwrap_err().is_transient());
    }

    #[test]
    fn refusal_is_transient_only_if_lagging_members_complete_the_quorum() {
        let is_transient = |members| {
            roster(members).check_removal(2, Urgency::Planned).unwrap_err().is_transient()
        };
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
