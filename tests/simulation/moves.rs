//! Nodes that move to other machines, and copies of their data directories.
//!
//! A copy appears, for example, when an operator starts the snapshot of a virtual machine. Its
//! process has the id and the incarnation of the node. The committed membership decides which of
//! the two is the node: the one at the recorded address. The cluster must refuse the other one, so
//! that process may end at any time.
//!
//! A copy becomes the node if the old machine does not respond and the copy lacks nothing. This is
//! how an operator moves a node.

use std::time::Duration;

use rand::rngs::StdRng;
use rand::seq::IteratorRandom as _;

use crate::cluster::{NodeSlot, NodeState};
use crate::sim::{Failure, Sim};

/// How long the cluster gets to accept a process that it must refuse.
const REFUSES_FOR: Duration = Duration::from_secs(4);
/// Duration of a flush on the disks of the voters that must store a move.
const SLOW_FLUSH: Duration = Duration::from_millis(400);
const RECORDED_WITHIN: Duration = Duration::from_secs(20);

impl Sim {
    /// Exchanges a node with its copy, if the cluster has recorded the address of the copy.
    pub fn follow_moves(&mut self) {
        for copy in 0..self.cluster.copies.len() {
            let (id, peer) = (self.cluster.copies[copy].id, self.cluster.copies[copy].peer());
            if self.invariants.members.address(id) != Some(&peer) {
                continue;
            }
            let is_node = |at: &usize| {
                let slot = &self.cluster.nodes[*at];
                slot.id == id && slot.state != NodeState::Gone && slot.peer() != peer
            };
            let Some(at) = (0..self.cluster.nodes.len()).find(is_node) else { continue };
            self.cluster.replace_by_copy(&self.world, at, copy);
            self.invariants.replaced_by_copy(id);
            self.cluster.nodes[at].health.disturbed_at = self.world.now();
            self.fault(format!("a copy of node {id} is the node now, at {peer}"));
        }
    }

    /// Chooses a running node that can be moved or copied.
    pub fn movable(&self, rng: &mut StdRng) -> Option<usize> {
        self.cluster.running().filter(|at| self.is_settled(*at)).choose(rng)
    }

    /// Whether the node is a member at its recorded address, without a copy.
    pub fn is_settled(&self, at: usize) -> bool {
        let slot = &self.cluster.nodes[at];
        slot.may_end.is_none()
            && !self.cluster.has_copy(slot.id)
            && self.invariants.members.address(slot.id) == Some(&slot.peer())
    }

    /// Whether enough other voters can record a move. Without them, the node would have to wait.
    pub fn can_move(&self, at: usize) -> bool {
        !self.has_lost_voter() && !self.is_moving(Some(at))
    }

    /// Whether a node, apart from this one, has an address that the cluster has not recorded yet,
    /// or could fail to find that record after a restart.
    pub fn is_moving(&self, except: Option<usize>) -> bool {
        !self.is_last_move_known()
            || self.cluster.nodes.iter().enumerate().any(|(at, slot)| {
                let recorded = self.invariants.members.address(slot.id);
                Some(at) != except
                    && slot.state != NodeState::Gone
                    && recorded.is_some_and(|known| *known != slot.peer())
            })
    }

    /// Whether each other voter would report the last move as committed, also after a crash.
    fn is_last_move_known(&self) -> bool {
        let Some((moved, entry)) = self.invariants.members.last_move else { return true };
        let voters = self.invariants.members.voters();
        let is_other_voter = |slot: &&NodeSlot| slot.id != moved && voters.contains(&slot.id);
        let mut others = self.cluster.nodes.iter().filter(is_other_voter);
        others.all(|slot| slot.disk.durable_commit() >= Some(entry))
    }

    /// Moves a stopped node to a new machine, and starts it there. If too few others can record
    /// that, it starts at its old address.
    pub fn start_elsewhere(&mut self, at: usize) {
        if !self.can_move(at) {
            return self.start(at);
        }
        self.cluster.nodes[at].move_to_new_machine(&mut self.world);
        let (id, peer) = (self.cluster.nodes[at].id, self.cluster.nodes[at].peer());
        self.fault(format!("node {id} starts at {peer}"));
        self.start(at);
    }

    /// The running voters that do not lead.
    pub fn followers(&self) -> Vec<usize> {
        let (leader, voters) = (self.cluster.leader(), self.invariants.members.voters());
        let follows =
            |at: &usize| Some(*at) != leader && voters.contains(&self.cluster.nodes[*at].id);
        self.cluster.running().filter(follows).collect()
    }

    /// Runs a process over a copy of a node's data directory for a while. Fails if the cluster
    /// accepts it.
    fn refuses(&mut self, at: usize, copy: NodeSlot, when: &str) -> Result<(), Failure> {
        let (id, host) = (self.cluster.nodes[at].id, self.cluster.nodes[at].host);
        self.fault(format!("a process over a copy of node {id} starts at {}, {when}", copy.peer()));
        self.cluster.start_copy(&mut self.world, copy);
        self.run_for(REFUSES_FOR)?;
        self.cluster.stop_copies(&mut self.world);
        if self.cluster.nodes[at].host == host {
            Ok(())
        } else {
            Err(format!("moves: a copy has replaced node {id} {when}"))
        }
    }

    /// Checks the rules for moves one by one, while nothing else disturbs the cluster. A follower
    /// is copied, and then moves.
    pub fn check_moves(&mut self) -> Result<(), Failure> {
        // All nodes have served since, so no move of these copies can be committed any more.
        self.cluster.copies.clear();
        let followers = self.followers();
        let mut movable = followers.iter().copied().filter(|at| self.is_settled(*at));
        let Some(at) = movable.next() else { return Ok(()) };
        let id = self.cluster.nodes[at].id;

        let mut outdated = self.cluster.copy(at);
        outdated.move_to_new_machine(&mut self.world);
        let mut copy = self.cluster.copy(at);
        copy.move_to_new_machine(&mut self.world);
        self.refuses(at, copy, "while the node runs")?;

        // The node acknowledges entries that the older copy does not have. The next leader has not
        // seen this.
        self.wait_until_available()?;
        // A late request of the operator may have made it the leader, and a leader acknowledges
        // nothing.
        if self.cluster.leader() == Some(at) {
            return Ok(());
        }
        self.kill(at, usize::MAX, false);
        if let Some(next) = followers.iter().find(|next| **next != at) {
            let (client, to) = (self.operator(), self.cluster.nodes[*next].id);
            let _ = self.run_as_operator(async move { client.transfer_leader(to).await })?;
        }
        self.refuses(at, outdated, "although the copy lacks acknowledged entries")?;

        // The other voters store the move late. The node itself must not take part in the meantime.
        let others = self.followers();
        let set_latency = |sim: &Sim, latency| {
            others.iter().for_each(|at| sim.cluster.nodes[*at].disk.set_latency(latency));
        };
        set_latency(self, SLOW_FLUSH);
        self.start_elsewhere(at);
        self.run_until_empty("the new address is recorded", RECORDED_WITHIN, |sim| {
            let peer = sim.cluster.nodes[at].peer();
            let is_recorded = sim.invariants.members.address(id) == Some(&peer);
            Ok(if is_recorded { Vec::new() } else { vec![peer] })
        })?;
        set_latency(self, self.plan.settings.disk_latency);
        self.wait_until_available()
    }
}
