//! The members whose tables differed in their last consistency check.
//!
//! Such a member exits at once, so it cannot report the reason itself. The leader finds the
//! difference, and sends the ids with its probes. Every node can then name the cause in its status,
//! also if the leader itself has exited. The ids are only in memory.

use std::collections::BTreeSet;

use parking_lot::Mutex;
use portwarden_raft::NodeId;

use super::member_change::MEMBERS_MAX;

#[derive(Debug, Default)]
pub(crate) struct Differing(Mutex<BTreeSet<NodeId>>);

impl Differing {
    pub fn members(&self) -> BTreeSet<NodeId> {
        self.0.lock().clone()
    }

    /// Records the result of a comparison on the leader.
    pub fn record(&self, member: NodeId, differs: bool) {
        let mut members = self.0.lock();
        if differs {
            members.insert(member);
        } else {
            members.remove(&member);
        }
    }

    /// Adopts the ids that the leader has sent.
    pub fn replace(&self, members: impl IntoIterator<Item = NodeId>) {
        *self.0.lock() = members.into_iter().take(MEMBERS_MAX).collect();
    }
}
