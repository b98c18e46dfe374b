//! Shutdown requests: messages of other members that this node must shut down.
//!
//! A member can inform this node that it was removed from the cluster, or that its id belongs to
//! another data directory. If one such message ended the process, a single faulty or hostile member
//! could stop all others, again after each restart. So a request takes effect only after more than
//! half of the other voters have made it:
//!
//! | other voters | requests that are needed |
//! |---|---|
//! | 1 | 1 |
//! | 2 or 3 | 2 |
//! | 4 or 5 | 3 |
//!
//! A node that has no membership yet has no data to lose. It shuts down after one request.
//!
//! After the first request, the node asks all other members at once (see
//! `PeerNetwork::note_shutdown_request`). So a justified request takes effect within a second or
//! two. If too few of the other voters respond, the node continues to ask. A request that no member
//! contradicts for a minute takes effect too, because the voters that this node knows may all have
//! been replaced.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::time::Instant;

use super::types::NodeId;

/// How long a request counts. Members repeat a justified request at every call.
const SHUTDOWN_REQUEST_TTL: Duration = Duration::from_secs(30);

/// The reason why this node must shut down.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum ShutdownRequest {
    /// The node was removed from the cluster.
    Removed,
    /// Another data directory or another process has the id of this node.
    Replaced,
}

/// The reaction of this node to a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Reaction {
    /// Enough members agree: the request takes effect.
    End,
    /// Ask the other members.
    Ask,
    Wait,
}

/// The requests of the last 30 seconds, with the members that made them.
#[derive(Debug, Default)]
pub(super) struct ShutdownRequests(BTreeMap<(ShutdownRequest, NodeId), Instant>);

impl ShutdownRequests {
    /// Records a request. `voters` are the other voters of the cluster, or `None` if this node has
    /// no membership. Requests of other nodes are ignored.
    pub fn add(
        &mut self,
        request: ShutdownRequest,
        by: NodeId,
        voters: Option<&BTreeSet<NodeId>>,
    ) -> Reaction {
        let Some(voters) = voters else { return Reaction::End };
        if !voters.contains(&by) {
            return Reaction::Wait;
        }

        // If there are requests already, this node is still asking.
        let is_first = self.0.is_empty();
        self.0.insert((request, by), Instant::now());

        let counts = |id: &&NodeId| {
            self.0
                .get(&(request, **id))
                .is_some_and(|made_at| made_at.elapsed() < SHUTDOWN_REQUEST_TTL)
        };
        let has_majority = voters.iter().filter(counts).count() * 2 > voters.len();
        if has_majority {
            Reaction::End
        } else if is_first {
            Reaction::Ask
        } else {
            Reaction::Wait
        }
    }

    /// Removes old requests. Returns one of the others: while there are any, this node must
    /// continue to ask.
    pub fn current(&mut self) -> Option<ShutdownRequest> {
        self.0.retain(|_, made_at| made_at.elapsed() < SHUTDOWN_REQUEST_TTL);
        self.0.keys().next().map(|(request, _)| *request)
    }
}

#[cfg(test)]
mod tests {
    use super::Reaction::{Ask, End, Wait};
    use super::ShutdownRequest::{Removed, Replaced};
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn request_needs_a_majority_of_the_other_voters() {
        for (voters, reactions) in [
            (&[1][..], &[End][..]),
            (&[1, 2], &[Ask, End]),
            (&[1, 2, 3], &[Ask, End, End]),
            (&[1, 2, 3, 4], &[Ask, Wait, End, End]),
        ] {
            let all = voters.iter().copied().collect();
            let mut requests = ShutdownRequests::default();
            let found: Vec<_> =
                voters.iter().map(|by| requests.add(Removed, *by, Some(&all))).collect();
            assert_eq!(found, reactions, "{voters:?}");
        }
        assert_eq!(
            ShutdownRequests::default().add(Replaced, 1, None),
            End,
            "there is no data to lose"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn repeated_outdated_and_other_requests_do_not_add_up() {
        let voters = [1, 2].into();
        let mut requests = ShutdownRequests::default();
        let mut add = |request, by| requests.add(request, by, Some(&voters));
        assert_eq!(add(Removed, 1), Ask);
        assert_eq!(add(Removed, 1), Wait, "one member can request it only once");
        assert_eq!(add(Removed, 7), Wait, "node 7 is no voter");
        assert_eq!(add(Replaced, 2), Wait, "a request of another kind");
        tokio::time::advance(SHUTDOWN_REQUEST_TTL).await;
        assert_eq!(add(Removed, 2), Wait, "the first request is too old");
        assert_eq!(requests.current(), Some(Removed));
        tokio::time::advance(SHUTDOWN_REQUEST_TTL).await;
        assert_eq!(requests.current(), None);
        assert_eq!(requests.add(Removed, 2, Some(&voters)), Ask);
    }
}
