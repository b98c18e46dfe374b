//! The lines of a script that move nodes, copy their disks, and disturb changes of the members.
//!
//! A script can have one `twin`: a second disk, and possibly a second process, with the id of a
//! node. The invariants ignore it, because the cluster must refuse it.

use portwarden_server::ClusterStart;

use super::abort;
use super::state::{Scenario, TWIN};
use crate::cluster::NodeState;

impl Scenario {
    pub fn move_node(&mut self, name: &str, leave_twin: bool) {
        let at = self.index(name);
        if leave_twin {
            self.copy(name);
            self.cluster.replace_by_copy(&self.world, at, 0);
        }
        self.kill(at, 0, false);
        self.cluster.nodes[at].move_to_new_machine(&mut self.world);
        self.cluster.start(&mut self.world, at);
    }

    pub fn move_back(&mut self, name: &str) {
        let at = self.index(name);
        self.kill(at, 0, false);
        self.cluster.nodes[at].move_to_first_machine(&self.world);
        self.cluster.start(&mut self.world, at);
    }

    pub fn wait_for_address(&mut self, name: &str) {
        let (id, peer) = (self.id(name), self.slot(name).peer());
        self.wait_for("the address in the membership", |this| {
            (this.invariants.members.address(id) == Some(&peer)).then_some(())
        });
    }

    pub fn copy(&mut self, name: &str) {
        assert!(self.cluster.copies.is_empty(), "there is a twin already");
        let twin = self.cluster.copy(self.index(name));
        self.cluster.copies.push(twin);
    }

    pub fn start_twin(&mut self) {
        let mut twin = self.cluster.copies.pop().unwrap_or_else(|| abort("there is no twin"));
        twin.move_to_new_machine(&mut self.world);
        self.cluster.start_copy(&mut self.world, twin);
    }

    pub fn swap_disks(&mut self, name: &str) {
        let at = self.index(name);
        assert_eq!(self.slot(TWIN).state, NodeState::Down, "the twin uses its disk");
        self.kill(at, 0, false);
        self.cluster.replace_by_copy(&self.world, at, 0);
    }

    pub fn set_initial_cluster(&mut self, name: &str, members: &[String]) {
        let list = members.iter().map(|member| (self.id(member), self.slot(member).peer()));
        let (at, entry) = (self.index(name), ClusterStart::Create(list.collect()));
        self.cluster.nodes[at].entry = entry;
    }

    pub fn crash_during_change(&mut self) {
        let leader = self.wait_for("an uncommitted change of the voters", |this| {
            let leader = this.cluster.leader()?;
            let written = this.cluster.nodes[leader].node()?.raft_metrics().membership_config;
            written.voter_ids().ne(this.invariants.members.voters()).then_some(leader)
        });
        self.kill(leader, 0, false);
        self.cluster.start(&mut self.world, leader);
    }
}
