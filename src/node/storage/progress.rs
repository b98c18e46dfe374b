//! The progress of a node in Raft, and the file that stores a suspected rollback of it.
//!
//! The file is text. In this example, node 2 led term 5, and has reported the acknowledgement of
//! entry 28, which node 1 wrote in term 4:
//!
//! ```text
//! leader 5 2 entry 4 1 28
//! ```

use super::codec::Position;

pub(super) const SUSPICION: &str = "suspicion";

/// The leader in the vote of a node, and an entry of its log. The order compares the leader first.
///
/// The end of a log alone can go back, because a later leader replaces uncommitted entries. But the
/// node stores its vote for that leader first. So its vote and its last entry together are never
/// less than an earlier acknowledgement, also after a crash.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Progress {
    pub term: u64,
    /// Several nodes can lead one term, in the order of their ids.
    pub leader: u64,
    pub entry: Position,
}

impl Progress {
    /// The term and the node, which identify a leader only together.
    pub fn leader_id(&self) -> (u64, u64) {
        (self.term, self.leader)
    }

    pub(super) fn text(&self) -> String {
        let Progress { term, leader, entry } = self;
        format!("leader {term} {leader} entry {} {} {}\n", entry.term, entry.node, entry.index)
    }

    pub(super) fn parse(text: &str) -> Option<Progress> {
        let mut numbers = text.split_whitespace().filter_map(|word| word.parse().ok());
        let mut next = || numbers.next();
        let progress = Progress {
            term: next()?,
            leader: next()?,
            entry: Position { term: next()?, node: next()?, index: next()? },
        };
        (progress.text() == text).then_some(progress)
    }
}
