//! Durability: a node answers a request only after its term, vote and log entries are on its disk
//! (Raft §5.1 and figure 2).
//!
//! This module checks votes: the metrics of openraft show a vote only after it was flushed.
//! [`super::commits`] checks entries when a leader counts them.

use portwarden_storage::codec::Ballot;

use super::{NodeView, Violation};

pub fn check(view: &NodeView) -> Result<(), Violation> {
    let vote = &view.metrics.vote;
    let said = (vote.leader_id.term, vote.leader_id.node_id, vote.committed);
    let order = |Ballot { term, node, committed }: Ballot| (term, node, committed);
    match view.disk.durable_vote().map(order) {
        Some(on_disk) if on_disk >= said => Ok(()),
        // The node has never voted.
        None if said.0 == 0 => Ok(()),
        on_disk => Err(Violation::new(format!(
            "durability: node {} voted {said:?}, but its disk has {on_disk:?}",
            view.id
        ))),
    }
}
