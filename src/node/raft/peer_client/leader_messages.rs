//! When this node has heard from leaders, and whether their messages have been punctual.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

use crate::config::STALL_MIN;
use crate::types::NodeId;

/// For this time after a stall, a silence is more likely to be another stall than a failure.
const STALL_TTL: Duration = Duration::from_secs(60);

#[derive(Debug, Default)]
pub(super) struct LeaderMessages {
    /// The term and the time of the last message of each current or former leader.
    last: BTreeMap<NodeId, (u64, Instant)>,
    stalled_at: Option<Instant>,
}

impl LeaderMessages {
    /// Records entries or a heartbeat.
    pub fn note(&mut self, leader: NodeId, term: u64) {
        let now = Instant::now();
        if let Some((last_term, at)) = self.last.insert(leader, (term, now))
            && last_term == term
            && now - at > STALL_MIN
        {
            self.stalled_at = Some(now);
        }
    }

    pub fn latest(&self) -> Option<(NodeId, Instant)> {
        self.last.iter().map(|(leader, (_, at))| (*leader, *at)).max_by_key(|(_, at)| *at)
    }

    pub fn latest_of(&self, leader: NodeId) -> Option<Instant> {
        self.last.get(&leader).map(|(_, at)| *at)
    }

    pub fn are_punctual(&self) -> bool {
        self.stalled_at.is_none_or(|at| at.elapsed() >= STALL_TTL)
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn late_message_counts_for_a_minute() {
        let mut messages = LeaderMessages::default();
        for (gap, is_punctual) in [(STALL_MIN, true), (STALL_MIN, true), (2 * STALL_MIN, false)] {
            advance(gap).await;
            messages.note(1, 7);
            assert_eq!(messages.are_punctual(), is_punctual);
        }

        messages.note(2, 8);
        assert!(!messages.are_punctual(), "an election does not end an overload");
        advance(STALL_TTL).await;
        assert!(messages.are_punctual());
    }

    #[tokio::test(start_paused = true)]
    async fn replaced_leader_has_only_stalled_if_it_returns_in_its_term() {
        let mut messages = LeaderMessages::default();
        for (leader, term) in [(1, 7), (2, 8), (1, 9)] {
            advance(10 * STALL_MIN).await;
            messages.note(leader, term);
            assert!(messages.are_punctual());
        }

        messages.note(2, 8);
        assert!(!messages.are_punctual());
    }
}
