//! The members of the cluster, their last contact and their lag, from Raft's metrics.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use itertools::Itertools as _;
use openraft::ServerState;
use openraft::raft::Precondition;
use portwarden_raft::{LeaderId, LogId, Member, Metrics, NodeId, TypeConfig};
use tokio::time::Instant;

use super::member_change::NotChanged;
use crate::common::outcome::CallError;
use crate::replica::Replica;

/// A leader and a follower have contact if the last heartbeat or its response is at most this old.
pub(super) const CONTACT_TIMEOUT: Duration = Duration::from_millis(1500);
/// Pause between two views while a change waits for a member.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The membership from the leader's point of view, at one moment.
pub(crate) struct MembershipView {
    pub metrics: Metrics,
    /// The last leader that has contacted this node, and when.
    pub last_led: Option<(NodeId, Instant)>,
}

impl MembershipView {
    pub fn of(replica: &Replica) -> MembershipView {
        MembershipView { metrics: replica.metrics(), last_led: replica.network.last_led() }
    }

    pub fn members(&self) -> BTreeMap<NodeId, &Member> {
        self.metrics.membership_config.nodes().map(|(id, member)| (*id, member)).collect()
    }

    pub fn member(&self, id: NodeId) -> Result<&Member, NotChanged> {
        self.metrics.membership_config.membership().get_node(&id).ok_or(NotChanged::NoMember(id))
    }

    pub fn voters(&self) -> BTreeSet<NodeId> {
        self.metrics.membership_config.membership().voter_ids().collect()
    }

    /// Returns whether this node is a voter.
    pub fn is_voter(&self) -> bool {
        self.voters().contains(&self.metrics.id)
    }

    /// Returns whether the cluster has no other voter than this node.
    pub fn is_only_voter(&self) -> bool {
        self.voters().into_iter().eq([self.metrics.id])
    }

    pub fn is_joint(&self) -> bool {
        self.metrics.membership_config.membership().get_joint_config().len() > 1
    }

    /// Returns whether a change of this member is in the log, and is not both complete and
    /// committed. The next leader may undo it.
    pub(super) fn is_changing(&self, id: NodeId) -> bool {
        let committed = self.metrics.committed_membership_config.membership();
        let record = self.member(id).ok();
        record != committed.get_node(&id) || !self.votes_of(id).all_equal()
    }

    /// Returns whether a member votes, whichever way a change in progress ends.
    pub(super) fn has_committed_vote(&self, id: NodeId) -> bool {
        self.metrics.committed_membership_config.voter_ids().contains(&id)
            && self.votes_of(id).all_equal()
    }

    /// Returns for each set of voters, from the committed membership on, whether it has the member.
    fn votes_of(&self, id: NodeId) -> impl Iterator<Item = bool> {
        let committed = self.metrics.committed_membership_config.membership().get_joint_config();
        let newest = self.metrics.membership_config.membership().get_joint_config();
        committed.iter().chain(newest).map(move |voters| voters.contains(&id))
    }

    /// Like [`MembershipView::members`], but also has those whose removal is not committed yet.
    pub(super) fn members_including_leaving(&self) -> BTreeMap<NodeId, &Member> {
        let committed = self.metrics.committed_membership_config.nodes();
        committed.map(|(id, member)| (*id, member)).chain(self.members()).collect()
    }

    /// Returns whether the change in progress adds voters. The voters that it replaces then become
    /// learners. Without new voters, it removes members.
    pub fn is_replacing(&self) -> bool {
        let configs = self.metrics.membership_config.membership().get_joint_config();
        matches!(&configs[..], [before, .., after] if !after.is_subset(before))
    }

    /// The log entry that contains this membership.
    pub fn at(&self) -> Option<LogId> {
        *self.metrics.membership_config.log_id()
    }

    /// The term and the id of the leader, as this node knows them.
    pub fn leader_id(&self) -> LeaderId {
        self.metrics.vote.leader_id
    }

    /// Makes a change fail if the membership is no longer this one, or if this leader's term has
    /// ended.
    pub fn preconditions(&self) -> [Precondition<TypeConfig>; 2] {
        [
            Precondition::LastMembershipLogId { last_membership_log_id: self.at() },
            Precondition::CommittedLeaderId { committed_leader_id: self.leader_id() },
        ]
    }

    /// Returns whether a member has responded to this leader within [`CONTACT_TIMEOUT`].
    pub(super) fn responds_to_heartbeats(&self, id: NodeId) -> bool {
        self.has_responded_within(id, CONTACT_TIMEOUT)
    }

    pub(super) fn has_responded_within(&self, id: NodeId, limit: Duration) -> bool {
        id == self.metrics.id
            || self.metrics.heartbeat.as_ref().is_some_and(|heard| {
                use openraft::async_runtime::Instant as _;
                heard
                    .get(&id)
                    .and_then(Option::as_ref)
                    .is_some_and(|at| at.into_inner().elapsed() < limit)
            })
    }

    /// Returns whether a majority of the voters counts. A membership change needs that of both the
    /// old and the new ones.
    pub fn is_majority(&self, counts: impl Fn(NodeId) -> bool) -> bool {
        let configs = self.metrics.membership_config.membership().get_joint_config();
        configs
            .iter()
            .all(|voters| voters.iter().filter(|id| counts(**id)).count() * 2 > voters.len())
    }

    /// Returns whether the cluster has a live leader, as far as this node can tell. A leader must
    /// have had contact with a majority recently. A follower must have received a message from its
    /// leader recently.
    pub fn has_leader(&self) -> bool {
        match self.metrics.state {
            ServerState::Leader => self.is_majority(|id| self.responds_to_heartbeats(id)),
            _ => self.last_led.is_some_and(|(leader, at)| {
                self.metrics.current_leader == Some(leader) && at.elapsed() < CONTACT_TIMEOUT
            }),
        }
    }

    pub fn term(&self) -> u64 {
        self.metrics.current_term
    }

    /// Fails if this node does not lead. A deposed leader no longer gets responses, so its view of
    /// the members is outdated.
    pub fn leads(&self) -> Result<(), CallError> {
        match self.metrics.state {
            ServerState::Leader => Ok(()),
            _ => Err(CallError::NotLeader { leader: None }),
        }
    }

    /// Returns the index of the last log entry that a member has acknowledged to this leader.
    /// Returns 0 if there is none, or if this node does not lead.
    pub fn acknowledged(&self, id: NodeId) -> u64 {
        self.matched(id).map_or(0, |at| at.index())
    }

    fn matched(&self, id: NodeId) -> Option<&LogId> {
        self.metrics.replication.as_ref().and_then(|all| all.get(&id)?.as_ref())
    }

    /// Returns how many entries of the leader's log a member lacks.
    pub fn lag(&self, id: NodeId) -> u64 {
        if id == self.metrics.id {
            return 0;
        }
        let have = self.matched(id).map_or(0, |at| at.index() + 1);
        self.metrics.last_log_index.map_or(0, |last| last + 1).saturating_sub(have)
    }
}

#[cfg(test)]
mod tests {
    use openraft::async_runtime::Instant as _;
    use openraft::type_config::alias::InstantOf;
    use openraft::{Membership, StoredMembership};

    use super::*;

    /// The view of leader 1 with the voters 1 to 3. Each follower responds or is silent.
    fn view(responds: [bool; 2]) -> MembershipView {
        let mut metrics = Metrics::new_initial(1);
        metrics.state = ServerState::Leader;
        let nodes: BTreeMap<_, _> = (1..=3).map(|id| (id, Member::default())).collect();
        let membership = Membership::new(vec![[1, 2, 3].into()], nodes).unwrap();
        metrics.membership_config = StoredMembership::new(None, membership).into();

        let now = InstantOf::<TypeConfig>::now();
        let responses = responds.map(|responds| responds.then(|| now.into()));
        metrics.heartbeat = Some((2..).zip(responses).collect());
        MembershipView { metrics, last_led: None }
    }

    /// A view with the sets of voters in the committed and in the newest membership.
    fn during(committed: &[&[NodeId]], newest: &[&[NodeId]]) -> MembershipView {
        let stored = |configs: &[&[NodeId]]| {
            let nodes: BTreeMap<_, _> = (1..=4).map(|id| (id, Member::default())).collect();
            let configs = configs.iter().map(|voters| voters.iter().copied().collect()).collect();
            StoredMembership::new(None, Membership::new(configs, nodes).unwrap()).into()
        };
        let mut view = view([true; 2]);
        view.metrics.committed_membership_config = stored(committed);
        view.metrics.membership_config = stored(newest);
        view
    }

    #[test]
    fn change_lasts_until_its_second_entry_is_committed() {
        let (old, new) = (&[1, 2, 3][..], &[1, 2, 4][..]);
        let joint = &[old, new];
        for view in [during(&[old], joint), during(joint, joint), during(joint, &[new])] {
            assert_eq!([2, 3, 4].map(|id| view.is_changing(id)), [false, true, true]);
            assert_eq!([2, 3, 4].map(|id| view.has_committed_vote(id)), [true, false, false]);
        }

        let done = during(&[new], &[new]);
        assert_eq!([2, 3, 4].map(|id| done.is_changing(id)), [false; 3]);
        assert_eq!([2, 3, 4].map(|id| done.has_committed_vote(id)), [true, false, true]);
    }

    #[test]
    fn interrupted_replacement_keeps_the_old_voter() {
        let is_replacing =
            |new: &[NodeId]| during(&[&[1, 2, 3]], &[&[1, 2, 3], new]).is_replacing();
        assert!(!is_replacing(&[1, 2]));
        assert!(is_replacing(&[1, 2, 3, 4]));
        assert!(is_replacing(&[1, 2, 4]));
    }

    #[tokio::test]
    async fn leader_without_live_majority_does_not_count() {
        assert!(view([true, false]).has_leader());
        assert!(!view([false, false]).has_leader());
    }

    #[tokio::test(start_paused = true)]
    async fn follower_has_leader_while_it_receives_messages() {
        let mut follower = view([false, false]);
        follower.metrics.state = ServerState::Follower;
        assert!(!follower.has_leader());
        follower.metrics.current_leader = Some(2);
        assert!(!follower.has_leader(), "its leader has not contacted it");
        follower.last_led = Some((3, Instant::now()));
        assert!(!follower.has_leader(), "another leader has contacted it");
        follower.last_led = Some((2, Instant::now()));
        assert!(follower.has_leader());
        tokio::time::advance(CONTACT_TIMEOUT).await;
        assert!(!follower.has_leader(), "its leader is silent");
    }
}
