//! Measures how long each member has lacked log entries without any progress.
//!
//! The size of a lag says little in a quiet cluster. If a link loses large packets, a follower
//! stays a few entries behind forever, and still responds to heartbeats.

use std::collections::BTreeMap;
use std::time::Duration;

use portwarden_raft::NodeId;
use tokio::time::Instant;

/// A member that runs, lacks entries, and receives no snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Behind {
    pub member: NodeId,
    /// The term of the leader.
    pub term: u64,
    /// The index of the last entry that the member has acknowledged.
    pub acknowledged: u64,
}

/// The time at which the leader first saw each member in its current position.
#[derive(Debug, Default)]
pub(super) struct Standstills(BTreeMap<Behind, Instant>);

impl Standstills {
    /// Records all members that are behind now.
    pub fn update(&mut self, members: impl IntoIterator<Item = Behind>) {
        let now = Instant::now();
        let with_time = |behind| (behind, self.0.get(&behind).copied().unwrap_or(now));
        self.0 = members.into_iter().map(with_time).collect();
    }

    /// Returns zero if the member has made progress since the last update.
    pub fn duration(&self, behind: Behind) -> Duration {
        self.0.get(&behind).map_or(Duration::ZERO, Instant::elapsed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn any_progress_or_a_new_term_ends_a_standstill() {
        let behind = Behind { member: 2, term: 1, acknowledged: 7 };
        let mut standstills = Standstills::default();
        for _ in 0..3 {
            standstills.update([behind]);
            tokio::time::advance(Duration::from_secs(1)).await;
        }
        assert_eq!(standstills.duration(behind), Duration::from_secs(3));
        assert_eq!(standstills.duration(Behind { acknowledged: 8, ..behind }), Duration::ZERO);
        assert_eq!(standstills.duration(Behind { term: 2, ..behind }), Duration::ZERO);

        standstills.update([]);
        standstills.update([behind]);
        assert_eq!(standstills.duration(behind), Duration::ZERO);
    }
}
