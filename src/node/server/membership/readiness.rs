//! Readiness, for `/readyz` and the gRPC health check.
//!
//! Load balancers send writes to a ready node, and Kubernetes stops the next node as soon as this
//! one is ready. So a ready node must accept writes, and must count for the quorum.

use super::verdict::STALL_TIMEOUT;
use super::view::MembershipView;
use crate::replica::Replica;

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum NotReady {
    #[error("this node has stopped, or was removed from the cluster")]
    Ended,
    #[error("this node is still recovering its table")]
    Recovering,
    #[error("this node has no contact with a leader")]
    NoLeader,
    #[error("this node is a learner, or the change of its vote is not committed yet")]
    NoVote,
    #[error("the disk of this node hangs")]
    Stalled,
}

pub(crate) fn check(replica: &Replica) -> Result<(), NotReady> {
    if replica.data.log().is_ok_and(|log| log.disk_wait() >= STALL_TIMEOUT) {
        return Err(NotReady::Stalled);
    }
    check_accepts_writes(replica)
}

/// Like [`check`], but ignores the disk, which a node does not need to forward a write.
pub(crate) fn check_accepts_writes(replica: &Replica) -> Result<(), NotReady> {
    let view = MembershipView::of(replica);
    if !replica.runs() || replica.check_member().is_err() {
        Err(NotReady::Ended)
    } else if !view.has_leader() {
        Err(NotReady::NoLeader)
    } else if !replica.has_recovered() || replica.predecessors().is_none() {
        Err(NotReady::Recovering)
    } else if !view.has_committed_vote(replica.id()) {
        Err(NotReady::NoVote)
    } else {
        Ok(())
    }
}
