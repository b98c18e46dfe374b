//! Clusters that keep their size: spares replace voters that are gone, without an operator.
//!
//! The simulation checks each replacement when the leader writes it into its log:
//!
//! - The replaced voter has been silent or stalled for the configured time.
//! - All other voters respond, unless they can be replaced too.
//!
//! Neither rule applies if the machine of the voter has returned with an empty disk.
//!
//! The simulation knows only some of the times at which a voter responds or is silent for certain.
//! In doubt it accepts the change.
//!
//! A lost voter is replaced if there is a spare. Otherwise it stays a voter, and `status` reports
//! it. This also holds if an operator has promoted the last spare, so that the cluster has more
//! voters than it needs.

use std::time::Duration;

use portwarden_proto::v1;
use portwarden_proto::v1::problem::Kind;
use portwarden_server::NodeId;
use rand::SeedableRng as _;
use rand::rngs::StdRng;
use rand::seq::IteratorRandom as _;

use crate::background::Pending;
use crate::cluster::{NodeSlot, NodeState};
use crate::invariants::{NodeView, quorums};
use crate::run::FREED_WITHIN;
use crate::sim::{Failure, Sim};

/// How often the simulation looks at the health of the nodes.
const HEALTH_EVERY_MS: u128 = 100;
/// A member that was not disturbed for this time responds to its leader.
const RESPONDS_AFTER: Duration = Duration::from_secs(4);
/// The leader has noticed the end of a process after this time, even if it was about to change the
/// voters.
const NOTICED_AFTER: Duration = Duration::from_millis(5_200);

impl Sim {
    /// Adds the spares, which join the cluster as learners.
    pub fn add_spares(&mut self) -> Result<(), Failure> {
        for _ in 0..self.plan.spares {
            self.add_member(None).ok_or("no member can accept a spare")?;
        }
        self.wait_until_available()
    }

    /// How long a voter must be gone until a spare replaces it. `None` if only operators change the
    /// voters.
    fn replace_after(&self) -> Option<Duration> {
        let sizing = self.plan.settings.sizing?;
        Some(Duration::from_millis(sizing.replace_after.0))
    }

    /// Records which nodes respond at the moment.
    pub fn note_health(&mut self) {
        let now = self.now();
        if self.plan.settings.sizing.is_none() || !now.as_millis().is_multiple_of(HEALTH_EVERY_MS) {
            return;
        }
        let disturbed = self.world.net.disturbed();
        for slot in &mut self.cluster.nodes {
            let is_well = slot.node().is_some()
                && !self.world.is_paused(slot.host)
                && !disturbed.contains(&slot.host)
                && slot.disk.latency() <= self.plan.settings.disk_latency
                && self.invariants.members.address(slot.id) == Some(&slot.peer());
            if !is_well {
                slot.health.disturbed_at = now;
            } else if now - slot.health.disturbed_at >= RESPONDS_AFTER {
                slot.health.responded_at = now;
            }
        }
    }

    /// Checks a change of the voters, once the leader has written it into its log.
    pub fn check_replacement(&mut self, view: &NodeView) -> Result<(), Failure> {
        let at = view.metrics.membership_config.log_id().map(|id| (id.leader_id.term, id.index));
        let (Some(limit), Some(_)) = (self.replace_after(), view.leads()) else { return Ok(()) };
        let configs = quorums(view);
        let [before, after] = &configs[..] else { return Ok(()) };
        if std::mem::replace(&mut self.last_change, at) == at {
            return Ok(());
        }
        let slot = |id: &NodeId| self.cluster.nodes.iter().find(|slot| slot.id == *id);
        let (left, replaced): (Vec<_>, Vec<_>) =
            before.iter().filter_map(slot).partition(|slot| after.contains(&slot.id));
        // An operator replaces voters at any time, and so does a new voter at the same address.
        let needs_no_delay = |old: &&NodeSlot| {
            old.may_end.is_some() || after.iter().filter_map(slot).any(|new| new.host == old.host)
        };
        if replaced.is_empty() || replaced.iter().any(needs_no_delay) {
            return Ok(());
        }
        let now = self.now();
        let responded = |slot: &&&NodeSlot| now - slot.health.responded_at < limit;
        if let Some(slot) = replaced.iter().find(responded) {
            let (id, ago) = (slot.id, now - slot.health.responded_at);
            return Err(format!(
                "spares: voter {id} is replaced, but has responded {ago:?} ago; the limit is \
                 {limit:?}"
            ));
        }
        let is_silent = |slot: &&&NodeSlot| {
            slot.state != NodeState::Runs && now - slot.health.ended_at > NOTICED_AFTER
        };
        match left.iter().filter(responded).find(is_silent) {
            None => Ok(()),
            Some(NodeSlot { id, .. }) => {
                Err(format!("spares: voters are replaced while voter {id} is down as well"))
            }
        }
    }

    /// Whether a node that never comes back still counts as a voter.
    pub fn has_lost_voter(&self) -> bool {
        let voters = self.invariants.members.voters();
        let is_lost = |slot: &NodeSlot| slot.is_lost() && voters.contains(&slot.id);
        self.cluster.nodes.iter().any(is_lost)
    }

    fn remaining_nodes(&self) -> impl Iterator<Item = &NodeSlot> {
        self.cluster.nodes.iter().filter(|slot| slot.state != NodeState::Gone)
    }

    /// Whether a member is available to replace a voter: it does not vote, and the cluster does not
    /// need it to grow.
    pub fn has_spare(&self) -> bool {
        let Some(sizing) = self.plan.settings.sizing else { return false };
        let members = &self.invariants.members;
        let joined = self.remaining_nodes().filter(|slot| members.address(slot.id).is_some());
        joined.count() > members.voters().len().max(sizing.voters as usize)
    }

    /// Chooses a running voter whose permanent loss the cluster tolerates. At least one of the
    /// first nodes always remains, because clients know only these.
    pub fn expendable(&self, rng: &mut StdRng) -> Option<usize> {
        let voters = self.invariants.members.voters();
        let first = self.remaining_nodes().filter(|slot| slot.id <= self.plan.nodes);
        let replacing =
            self.pending.iter().any(|pending| matches!(pending, Pending::Replace { .. }));
        let is_busy = replacing || self.has_lost_voter() || self.is_moving(None);
        if is_busy || first.count() < 2 {
            return None;
        }
        let is_voter = |at: &usize| voters.contains(&self.cluster.nodes[*at].id);
        self.cluster.running().filter(|at| self.is_settled(*at)).filter(is_voter).choose(rng)
    }

    /// Destroys a node with its disk.
    pub fn lose(&mut self, at: usize) {
        self.kill(at, 0, true);
        self.cluster.nodes[at].state = NodeState::Gone;
    }

    /// Permanently loses a voter while nothing else disturbs the cluster. If there are enough
    /// voters, another one is down for a while when the first one could be replaced.
    pub fn check_spares(&mut self) -> Result<(), Failure> {
        let lost = self.expendable(&mut StdRng::seed_from_u64(self.plan.seed));
        let (Some(limit), Some(lost)) = (self.replace_after(), lost) else { return Ok(()) };
        let (id, has_spare) = (self.cluster.nodes[lost].id, self.has_spare());
        self.fault(format!("node {id} is lost for good"));
        self.lose(lost);
        if !has_spare {
            return self.check_lost_voter_stays(id);
        }
        if self.invariants.members.voters().len() >= 5 {
            // The leader can replace the first one at `limit` after it has noticed the loss. By
            // then it has noticed the loss of the second one, too.
            let down_before = Duration::from_secs(4);
            self.run_for(limit.saturating_sub(down_before))?;
            let second = self.followers().into_iter().next();
            second.into_iter().for_each(|at| self.kill(at, usize::MAX, false));
            self.run_for(down_before + NOTICED_AFTER + Duration::from_secs(1))?;
            second.into_iter().for_each(|at| self.start(at));
        }
        self.wait_for_size()
    }

    /// Checks a cluster without a spare: `status` reports the lost voter, the voters stay the same,
    /// and the remaining nodes serve.
    fn check_lost_voter_stays(&mut self, lost: NodeId) -> Result<(), Failure> {
        let before = self.invariants.members.voters();
        let is_expected = |problem: &v1::Problem| {
            let member = problem.subject.as_ref().and_then(|subject| subject.member);
            problem.kind() == Kind::MemberUnreachable
                && member == Some(lost)
                && problem.text.contains("there is no spare")
        };
        self.run_until_empty("the status reports the lost voter", FREED_WITHIN, |sim| {
            let client = sim.operator();
            let status = sim.run_as_operator(async move { client.status().await })?;
            Ok(match status.map(|status| status.problem_details) {
                Ok(problems) if problems.iter().any(is_expected) => vec![],
                other => vec![format!("{other:?}")],
            })
        })?;
        self.wait_until_available()?;
        match self.invariants.members.voters() {
            after if after == before => Ok(()),
            after => Err(format!("spares: voters {before:?} became {after:?} without a spare")),
        }
    }

    /// Waits until the cluster has all its voters again, without an operator.
    pub fn wait_for_size(&mut self) -> Result<(), Failure> {
        self.run_until_empty("the cluster has its size", FREED_WITHIN, |sim| {
            let Some(sizing) = sim.plan.settings.sizing else { return Ok(Vec::new()) };
            let members = &sim.invariants.members;
            let (voters, wanted) = (members.voters(), sizing.voters as usize);
            let is_complete =
                !members.is_joint() && !sim.has_lost_voter() && voters.len() >= wanted;
            Ok((!is_complete)
                .then(|| format!("voters {voters:?} of {wanted}"))
                .into_iter()
                .collect())
        })
    }
}
