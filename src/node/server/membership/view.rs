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

/// A follower counts as live if it has responded to the leader within this time. A leader counts as
/// live if its follower has received a message from it within this time.
pub(crate) const CONTACT_TIMEOUT: Duration = Duration::from_millis(1500);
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
    pub fn is_live(&self, id: NodeId) -> bool {
        id == self.metrics.id
            || self.metrics.heartbeat.as_ref().is_some_and(|heard| {
                use openraft::async_runtime::Instant as _;
                heard
                    .get(&id)
                    .and_then(Option::as_ref)
                    .is_some_and(|at| at.into_inner().elapsed() < CONTACT_TIMEOUT)
            })
    }

    /// Returns how many of these members are live.
    pub fn live(&self, members: &BTreeSet<NodeId>) -> usize {
        members.iter().filter(|id| self.is_live(**id)).count()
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
            ServerState::Leader => self.is_majority(|id| self.is_live(id)),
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

    /// Returns the live voters other than this leader, each with its lag in entries. The smallest
    /// lag comes first.
    pub fn successors(&self) -> impl Iterator<Item = (u64, NodeId)> {
        let others = self.voters().into_iter().filter(|id| *id != self.metrics.id);
        others.filter(|id| self.is_live(*id)).map(|id| (self.lag(id), id)).sorted()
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
