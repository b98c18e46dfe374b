//! Values that never decrease (Raft, figure 2):
//!
//! - The term and the vote of a node, even over restarts.
//! - The commit index, the applied entry and the table revision, while a process runs.
//! - The table revision of a node that has recovered after a restart: it is at least the highest
//!   revision that the node had before.
//!
//! A node that lost its disk has lost all these values. It must not vote or accept entries again
//! under its old id.

use std::collections::{BTreeMap, BTreeSet};

use portwarden_server::NodeId;

use super::{NodeView, Violation};

/// The values of one node.
#[derive(Debug, Clone, Copy, PartialEq, Default)]
struct Values {
    /// Term, candidate, and whether the vote was committed by a majority.
    vote: (u64, NodeId, bool),
    committed: Option<u64>,
    applied: Option<u64>,
    revision: u64,
}

#[derive(Default)]
pub struct Monotonic {
    previous: BTreeMap<NodeId, Values>,
    /// The highest revision of each node, over all its processes.
    newest: BTreeMap<NodeId, u64>,
    /// Nodes that lost their disk, and with it their votes and entries.
    wiped: BTreeSet<NodeId>,
}

impl Monotonic {
    /// Registers the loss of a disk. From now on the node must not take part in the cluster.
    pub fn wiped(&mut self, id: NodeId) {
        self.previous.remove(&id);
        self.newest.remove(&id);
        self.wiped.insert(id);
    }

    /// Forgets the vote of a node, because another data directory is the node from now on.
    pub fn replaced_by_copy(&mut self, id: NodeId) {
        self.previous.remove(&id);
    }

    /// Forgets the values that may decrease over a restart.
    pub fn ended(&mut self, id: NodeId) {
        if let Some(previous) = self.previous.get_mut(&id) {
            *previous = Values { vote: previous.vote, ..Values::default() };
        }
    }

    pub fn check(&mut self, view: &NodeView) -> Result<(), Violation> {
        let NodeView { id, has_recovered, metrics, table, .. } = view;
        let vote = &metrics.vote;
        let now = Values {
            vote: (vote.leader_id.term, vote.leader_id.node_id, vote.committed),
            committed: metrics.local_committed.as_ref().map(|id| id.index),
            applied: table.applied.as_ref().map(|id| id.index),
            revision: table.state.revision.0,
        };
        if self.wiped.contains(id) && (now.vote.0 > 0 || view.last.is_some()) {
            let vote = now.vote;
            return Err(Violation::new(format!(
                "node {id} lost its disk, but takes part again: {vote:?}"
            )));
        }
        let previous = self.previous.entry(*id).or_default();
        let decreased = |what: &str, now: &dyn std::fmt::Debug, before: &dyn std::fmt::Debug| {
            Err(Violation::new(format!(
                "monotonic: the {what} of node {id} went from {before:?} back to {now:?}"
            )))
        };
        if now.vote < previous.vote {
            return decreased("vote", &now.vote, &previous.vote);
        }
        if now.committed < previous.committed {
            return decreased("commit", &now.committed, &previous.committed);
        }
        if now.applied < previous.applied {
            return decreased("applied entry", &now.applied, &previous.applied);
        }
        if now.revision < previous.revision {
            return decreased("revision", &now.revision, &previous.revision);
        }
        *previous = now;
        let newest = self.newest.entry(*id).or_default();
        if *has_recovered && now.revision < *newest {
            return decreased("revision after a restart", &now.revision, newest);
        }
        *newest = now.revision.max(*newest);
        Ok(())
    }
}
