//! The snapshots that this node is sending, as a sign of progress of their receivers.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::types::NodeId;

/// The start of the running transfer to each member.
#[derive(Debug, Default)]
pub(super) struct Transfers(Mutex<BTreeMap<NodeId, Instant>>);

/// Ends a transfer when it is dropped.
pub(super) struct Transfer<'a> {
    transfers: &'a Transfers,
    target: NodeId,
    began: Instant,
}

impl Transfers {
    pub fn begin(&self, target: NodeId) -> Transfer<'_> {
        let began = Instant::now();
        self.0.lock().insert(target, began);
        Transfer { transfers: self, target, began }
    }

    /// Returns how long the transfer to a member has run, if there is one.
    pub fn age(&self, target: NodeId) -> Option<Duration> {
        self.0.lock().get(&target).map(Instant::elapsed)
    }
}

impl Drop for Transfer<'_> {
    fn drop(&mut self) {
        // The next transfer can begin before Raft has cancelled this one.
        let mut transfers = self.transfers.0.lock();
        if transfers.get(&self.target) == Some(&self.began) {
            transfers.remove(&self.target);
        }
    }
}
