//! The pending replacements of voters, which the leader reports in the status.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use portwarden_raft::NodeId;
use tokio::time::Instant;
use tracing::warn;

/// The failed voters, as this leader reports them in the status. Empty on all other nodes.
#[derive(Debug, Default)]
pub(crate) struct Replacements(Mutex<Reported>);

#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Reported {
    /// The time from which a spare can replace the voter.
    pub due_at: BTreeMap<NodeId, Instant>,
    /// The voters that are due and cannot be replaced, each with the reason.
    pub blocked: BTreeMap<NodeId, String>,
}

impl Replacements {
    pub fn replaced_in_ms(&self) -> BTreeMap<NodeId, u64> {
        let now = Instant::now();
        let left = |at: &Instant| at.saturating_duration_since(now).as_millis();
        let due_at = &self.0.lock().due_at;
        due_at.iter().map(|(id, at)| (*id, left(at).try_into().unwrap_or(u64::MAX))).collect()
    }

    pub fn blocked(&self) -> BTreeMap<NodeId, String> {
        self.0.lock().blocked.clone()
    }

    /// Reports a new state. Logs each blocked replacement when it appears.
    pub fn report(&self, new: Reported) {
        let mut reported = self.0.lock();
        for (member, why) in &new.blocked {
            if reported.blocked.get(member) != Some(why) {
                warn!(member, why, "no spare can replace a failed voter");
            }
        }
        *reported = new;
    }
}
