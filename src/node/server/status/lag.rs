//! Logs followers that are far behind: when a follower falls behind, its progress every few
//! seconds, and when it has caught up.

use std::collections::BTreeMap;
use std::time::Duration;

use portwarden_raft::NodeId;
use tokio::time::Instant;
use tracing::{info, warn};

/// A follower counts as lagging if it is more entries than this behind the leader.
pub(crate) const LAG_PROBLEM_ENTRIES: u64 = 1000;
/// Minimum time between two messages about the same follower.
const LOG_INTERVAL: Duration = Duration::from_secs(5);

/// For each follower that lags: the time of the last message about it, and its lag at that time.
#[derive(Default)]
pub(crate) struct Lags(BTreeMap<NodeId, (Instant, u64)>);

/// The message to log.
#[derive(Debug, PartialEq, Eq)]
enum Message {
    Behind,
    /// The follower is still behind. `before` is its lag in the last message.
    StillBehind {
        before: u64,
    },
    CaughtUp,
}

impl Lags {
    /// Updates the lag of a follower, in entries, and logs a message if one is due.
    pub fn update(&mut self, member: NodeId, lag: u64) {
        match self.message(member, lag, Instant::now()) {
            Some(Message::Behind) => warn!(member, lag, "follower is falling behind"),
            Some(Message::StillBehind { before }) => {
                info!(member, lag, before, "follower is still behind");
            }
            Some(Message::CaughtUp) => info!(member, "follower has caught up"),
            None => {}
        }
    }

    fn message(&mut self, member: NodeId, lag: u64, now: Instant) -> Option<Message> {
        if lag <= LAG_PROBLEM_ENTRIES {
            return self.0.remove(&member).map(|_| Message::CaughtUp);
        }
        let message = match self.0.get(&member) {
            None => Message::Behind,
            Some((last_message, before)) if now - *last_message >= LOG_INTERVAL => {
                Message::StillBehind { before: *before }
            }
            Some(_) => return None,
        };
        self.0.insert(member, (now, lag));
        Some(message)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lag_is_logged_at_start_end_and_in_intervals() {
        let mut lags = Lags::default();
        let began = Instant::now();
        let mut at = |seconds, lag| lags.message(2, lag, began + Duration::from_secs(seconds));
        assert_eq!(at(0, LAG_PROBLEM_ENTRIES), None);
        assert_eq!(at(1, LAG_PROBLEM_ENTRIES + 1), Some(Message::Behind));
        assert_eq!(at(5, 9000), None);
        assert_eq!(at(6, 8000), Some(Message::StillBehind { before: LAG_PROBLEM_ENTRIES + 1 }));
        assert_eq!(at(11, 5000), Some(Message::StillBehind { before: 8000 }));
        assert_eq!(at(12, LAG_PROBLEM_ENTRIES), Some(Message::CaughtUp));
        assert_eq!(at(13, 0), None);
    }
}
