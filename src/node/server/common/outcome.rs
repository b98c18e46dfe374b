//! The errors that a caller gets if its call has no result. The table below is complete.
//!
//! | cause | error for the caller | may the server retry the call? |
//! |---|---|---|
//! | this node is not ready, was removed, or knows no leader until the deadline | [`CallError::NotReady`] | no: it has waited already |
//! | the command grants, and this cluster may be the wrong one | [`CallError::NotReady`] | no: the client may have an endpoint of the right one |
//! | a queue is full | [`CallError::Overloaded`] | no: the client retries with backoff |
//! | a Unix account floods the history | [`CallError::Throttled`] | no: the client retries with backoff |
//! | too few members have disk space, and the command makes the table grow | [`CallError::LowSpace`] | no: an operator must free space |
//! | the deadline passed before the command was proposed | [`CallError::Expired`] | no: the caller has stopped waiting |
//! | openraft refused the command before it was appended (`ForwardToLeader`: another leader, a leadership transfer, or no Raft leader lease) | [`CallError::NotLeader`] | yes, within the deadline, at one other node |
//! | the connection to the leader could not be made | `NotSent` | yes, within the deadline |
//! | the command was appended and later discarded (`LogEntryDiscarded`) | [`CallError::Unknown`] | **never** |
//! | openraft has stopped (`Fatal`) | [`CallError::Unknown`] | **never** |
//! | the connection to the leader broke after the request was sent | [`CallError::Unknown`] for writes | never for writes |
//! | the deadline passed after the command was proposed | [`CallError::Unknown`] | **never** |
//!
//! The scripts in `tests/scenarios/outcomes` cause these failures.
//!
//! After [`CallError::Unknown`], the client may retry: the uid or token makes the request
//! idempotent, and the second response shows the result.

use std::time::Duration;

use openraft::errors::{ClientWriteError, LinearizableReadError, RaftError};
pub use portwarden_raft::ForwardError;
use portwarden_raft::{NodeId, TypeConfig};
use tokio::time::Instant;

/// When the caller stops waiting for its result, on tokio's clock.
pub type Deadline = Instant;

/// Why a call has no result. For each variant except `Unknown`, nothing was changed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CallError {
    /// The node cannot serve the call now.
    #[error("not ready: {0}")]
    NotReady(String),
    /// A queue is full.
    #[error("overloaded: too many calls are waiting")]
    Overloaded { retry_after: Duration },
    /// The caller has exceeded a rate limit, and must wait for the `remaining` time.
    #[error("{why}")]
    Throttled { why: String, remaining: Duration },
    /// The disks of too many members are nearly full.
    #[error("disk nearly full: {why}")]
    LowSpace { why: String, retry_after: Duration },
    /// The deadline passed before the command was proposed.
    #[error("the deadline passed before the command was proposed; nothing was changed")]
    Expired,
    /// The command may have been executed, or may still be.
    #[error("outcome unknown: {0}")]
    Unknown(String),
    /// Another node leads.
    #[error("this node is not the leader")]
    NotLeader { leader: Option<NodeId> },
}

/// How long an overloaded server asks the client to wait.
pub const RETRY_AFTER: Duration = Duration::from_millis(100);

/// The error for a write that openraft did not complete.
pub(crate) fn write_error(error: RaftError<TypeConfig, ClientWriteError<TypeConfig>>) -> CallError {
    match error {
        RaftError::APIError(ClientWriteError::ForwardToLeader(to)) => {
            CallError::NotLeader { leader: to.leader_id }
        }
        RaftError::APIError(ClientWriteError::LogEntryDiscarded(_)) => {
            CallError::Unknown("the leader changed after the command was appended".into())
        }
        RaftError::APIError(
            other @ (ClientWriteError::ChangeMembershipError(_)
            | ClientWriteError::PreconditionFailed(_)),
        ) => CallError::Unknown(format!("unexpected response to a command: {other}")),
        RaftError::Fatal(fatal) => CallError::Unknown(format!("the node is stopping: {fatal}")),
    }
}

/// The error for a read that openraft did not complete. A read changes nothing, so it is never
/// `Unknown`.
pub(crate) fn read_error(
    error: RaftError<TypeConfig, LinearizableReadError<TypeConfig>>,
) -> CallError {
    match error {
        RaftError::APIError(LinearizableReadError::ForwardToLeader(to)) => {
            CallError::NotLeader { leader: to.leader_id }
        }
        RaftError::APIError(LinearizableReadError::QuorumNotEnough(_)) => {
            CallError::NotLeader { leader: None }
        }
        RaftError::Fatal(fatal) => CallError::NotReady(format!("the node is stopping: {fatal}")),
    }
}

#[cfg(test)]
mod tests {
    use openraft::errors::{Fatal, ForwardToLeader};

    use super::*;

    /// The server may repeat only commands that were certainly not appended.
    #[test]
    fn command_that_may_be_in_a_log_has_unknown_outcome() {
        let refused = ClientWriteError::ForwardToLeader(ForwardToLeader::empty());
        let answer = write_error(RaftError::APIError(refused));
        assert_eq!(answer, CallError::NotLeader { leader: None });
        let discarded = ClientWriteError::LogEntryDiscarded(ForwardToLeader::empty());
        for in_doubt in [RaftError::APIError(discarded), RaftError::Fatal(Fatal::Stopped)] {
            assert!(matches!(write_error(in_doubt), CallError::Unknown(_)));
        }
    }
}
