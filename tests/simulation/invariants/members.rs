//! A move of a voter is committed without the help of that voter: the entry with its new address is
//! on the disks of a majority of the other voters.
//!
//! Otherwise a process over a copy of its data directory could form a majority with the voters that
//! only have the old address, and elect a leader without the entries that were committed since the
//! move.

use std::collections::{BTreeMap, BTreeSet};

use portwarden_server::NodeId;
use portwarden_storage::SimulatedDisk;
use portwarden_storage::codec::{MembershipRecord, Position};

use super::Violation;

#[derive(Default)]
pub struct Members {
    /// The last committed membership.
    committed: MembershipRecord,
    /// The node that has moved last, and the entry with its new address.
    pub last_move: Option<(NodeId, Position)>,
}

impl Members {
    /// The recorded peer address of a member.
    pub fn address(&self, id: NodeId) -> Option<&str> {
        self.committed.nodes.get(&id).map(|member| member.peer.as_str())
    }

    /// The voters. During a change of the membership, these are the old and the new ones.
    pub fn voters(&self) -> BTreeSet<NodeId> {
        self.committed.configs.iter().flatten().copied().collect()
    }

    pub fn is_joint(&self) -> bool {
        self.committed.configs.len() > 1
    }

    /// Continues with a membership that was committed in this step, and checks the moves in it.
    pub fn follow(
        &mut self,
        at: Position,
        membership: MembershipRecord,
        disks: &BTreeMap<NodeId, SimulatedDisk>,
    ) -> Result<(), Violation> {
        let before = std::mem::replace(&mut self.committed, membership);
        let has = |id: &&NodeId| disks.get(id).is_some_and(|disk| disk.has_durable_entry(at));
        for (id, member) in &self.committed.nodes {
            let Some(before) = before.nodes.get(id).filter(|held| held.peer != member.peer) else {
                continue;
            };
            self.last_move = Some((*id, at));
            for voters in self.committed.configs.iter().filter(|voters| voters.contains(id)) {
                let others: BTreeSet<_> = voters.iter().filter(|voter| *voter != id).collect();
                let having = others.iter().copied().filter(has).count();
                if having * 2 <= others.len() && !others.is_empty() {
                    return Err(Violation::new(format!(
                        "moves: entry {at} moves node {id} from {} to {}, and is on the disks of \
                         only {having} of the other voters {others:?}",
                        before.peer, member.peer
                    )));
                }
            }
        }
        Ok(())
    }
}
