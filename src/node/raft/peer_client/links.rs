//! The state of the links from this node to the voters.
//!
//! A link has a direction, which is that of its connections. A firewall on the machine of node 1
//! breaks the link from node 2 to node 1, while node 1 can still call node 2 and receives its
//! responses.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;

use portwarden_util::guard;

use crate::types::NodeId;

/// A link is broken after this many consecutive checks without a response.
const CHECKS_UNTIL_BROKEN: u32 = 3;
/// A broken link is reported after this many consecutive checks during which its target was alive.
/// With fewer, every node that stops or starts would be reported for a moment.
const CHECKS_UNTIL_REPORTED: u32 = 3;

/// The links whose last check has failed, by their target.
#[derive(Debug, Default)]
pub struct Links(Mutex<BTreeMap<NodeId, FailingLink>>);

#[derive(Debug, Default)]
struct FailingLink {
    failed_checks: u32,
    /// The consecutive checks during which the link was broken and its target was alive.
    checks_while_alive: u32,
    /// The target has called this node since the last check.
    has_called: bool,
}

impl FailingLink {
    fn is_broken(&self) -> bool {
        self.failed_checks >= CHECKS_UNTIL_BROKEN
    }
}

impl Links {
    /// Records the response to a check or to a forwarded call. An overloaded leader may respond to
    /// checks too late, and its other responses then show that the link works.
    pub(crate) fn record_response(&self, target: NodeId) {
        guard(&self.0).remove(&target);
    }

    pub(crate) fn record_call_from(&self, sender: NodeId) {
        if let Some(link) = guard(&self.0).get_mut(&sender) {
            link.has_called = true;
        }
    }

    /// Records the targets that have not responded in one round of checks. `is_reached_by_others`
    /// tells whether another voter can call such a target.
    pub fn record_round(
        &self,
        silent: &BTreeSet<NodeId>,
        is_reached_by_others: impl Fn(NodeId) -> bool,
    ) {
        let mut links = guard(&self.0);
        links.retain(|target, _| silent.contains(target));
        for target in silent {
            let link = links.entry(*target).or_default();
            link.failed_checks += 1;
            let is_alive = std::mem::take(&mut link.has_called) || is_reached_by_others(*target);
            if is_alive && link.is_broken() {
                link.checks_while_alive += 1;
            } else {
                link.checks_while_alive = 0;
            }
        }
    }

    /// The voters that this node cannot call, including those that are down.
    pub fn broken(&self) -> Vec<NodeId> {
        self.targets(FailingLink::is_broken)
    }

    /// The voters that this node cannot call although they are running.
    pub fn blocked(&self) -> Vec<NodeId> {
        self.targets(|link| link.checks_while_alive >= CHECKS_UNTIL_REPORTED)
    }

    fn targets(&self, matches: fn(&FailingLink) -> bool) -> Vec<NodeId> {
        let links = guard(&self.0);
        links.iter().filter(|(_, link)| matches(link)).map(|(target, _)| *target).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn link_is_blocked_only_if_its_target_is_alive() {
        let (down, calling, reached, overloaded) = (1, 2, 3, 4);
        let links = Links::default();
        for _ in 1..CHECKS_UNTIL_BROKEN + CHECKS_UNTIL_REPORTED {
            assert!(links.blocked().is_empty());
            links.record_call_from(calling);
            links.record_response(overloaded);
            links.record_round(&[down, calling, reached, overloaded].into(), |id| id == reached);
        }
        assert_eq!(links.broken(), [down, calling, reached]);
        assert_eq!(links.blocked(), [calling, reached]);
        links.record_round(&[down].into(), |_| false);
        assert_eq!(links.broken(), [down]);
    }
}
