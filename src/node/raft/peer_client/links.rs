//! The state of the links from this node to the voters.
//!
//! A link has a direction, which is that of its connections. A firewall on the machine of node 1
//! breaks the link from node 2 to node 1, while node 1 can still call node 2 and receives its
//! responses.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::types::NodeId;

/// A link is broken after this many consecutive checks without a response.
const CHECKS_UNTIL_BROKEN: u32 = 3;
/// A running node calls each voter once a second, so a call is a sign of life for this long.
const CALL_TTL: Duration = Duration::from_secs(3);

/// The links whose last check has failed, by their target.
#[derive(Debug, Default)]
pub struct Links(Mutex<BTreeMap<NodeId, FailingLink>>);

#[derive(Debug)]
struct FailingLink {
    since: Instant,
    failed_checks: u32,
    /// The value of `failed_checks` at the first call from the target to this node.
    first_call: Option<u32>,
    /// The last call, once a whole check has failed since the first one. Before that, the target
    /// may just have started.
    called_at: Option<Instant>,
}

impl Links {
    /// Records the response to a check or to a forwarded call. An overloaded leader may respond to
    /// checks too late, and its other responses then show that the link works.
    pub(crate) fn record_response(&self, target: NodeId) {
        self.0.lock().remove(&target);
    }

    pub(crate) fn record_call_from(&self, sender: NodeId) {
        if let Some(link) = self.0.lock().get_mut(&sender) {
            let first_call = *link.first_call.get_or_insert(link.failed_checks);
            if link.failed_checks > first_call + 1 {
                link.called_at = Some(Instant::now());
            }
        }
    }

    /// Records the targets that have not responded in one round of checks.
    pub fn record_round(&self, silent: &BTreeSet<NodeId>) {
        let mut links = self.0.lock();
        links.retain(|target, _| silent.contains(target));
        for target in silent {
            let new = FailingLink {
                since: Instant::now(),
                failed_checks: 0,
                first_call: None,
                called_at: None,
            };
            links.entry(*target).or_insert(new).failed_checks += 1;
        }
    }

    /// The voters that this node cannot call, including those that are down.
    pub fn broken(&self) -> Vec<NodeId> {
        let links = self.0.lock();
        let broken = links.iter().filter(|(_, link)| link.failed_checks >= CHECKS_UNTIL_BROKEN);
        broken.map(|(target, _)| *target).collect()
    }

    /// `None` if the voter has responded to its last check.
    pub fn silent_for(&self, target: NodeId) -> Option<Duration> {
        self.0.lock().get(&target).map(|link| link.since.elapsed())
    }

    /// Whether a voter that does not respond still calls this node.
    pub(super) fn is_calling(&self, target: NodeId) -> bool {
        let called_at = self.0.lock().get(&target).and_then(|link| link.called_at);
        called_at.is_some_and(|at| at.elapsed() < CALL_TTL)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn link_is_broken_after_consecutive_checks_without_a_response() {
        let (down, calling, overloaded) = (1, 2, 3);
        let links = Links::default();
        for _ in 0..CHECKS_UNTIL_BROKEN {
            assert!(links.broken().is_empty());
            links.record_call_from(calling);
            links.record_response(overloaded);
            links.record_round(&[down, calling, overloaded].into());
        }
        assert_eq!(links.broken(), [down, calling]);
        assert!(!links.is_calling(calling), "it may just have started");
        links.record_call_from(calling);
        assert!(links.is_calling(calling) && !links.is_calling(down));

        tokio::time::advance(CALL_TTL).await;
        assert!(!links.is_calling(calling));
        links.record_round(&[down].into());
        assert_eq!(links.broken(), [down]);
        assert_eq!(links.silent_for(down), Some(CALL_TTL));
    }
}
