//! The kinds of errors that all client libraries tell apart.

use portwarden_proto::{Precondition, Reason};
use tonic::Code;
use tonic::metadata::MetadataValue;

use super::{ClientError, Refused, own_reason};

/// This key in the metadata of a status marks the refusal of a write. The public fields of
/// [`Refused`] are stable, so it cannot get another one.
const WRITE_MARK: &str = "portwarden-write";

/// The kind of an error, by what the caller can do about it. The names are those of the exceptions
/// in Python.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum ErrorKind {
    /// The claim does not fit now, or exceeds a quota.
    NoCapacity,
    /// Another request has the name or the slot.
    NameTaken,
    /// The allocation has ended, so stop its instance.
    StaleToken,
    /// Another holder is responsible for the instance now, so leave it running.
    TakenOver,
    /// The named worker accepts no new allocations now.
    WorkerNotReady,
    /// There is no such allocation, worker or lease.
    NotFound,
    /// The credentials are missing, or do not allow the call.
    PermissionDenied,
    /// A value is outside its limits.
    InvalidRequest,
    /// The cluster lacks the changes that a watch has requested, so list the allocations again.
    HistoryLost,
    /// The cluster has refused the request for another reason.
    Refused,
    /// No node has served the request, and nothing was changed.
    Unavailable,
    /// The change may or may not have been made.
    OutcomeUnknown,
}

impl ClientError {
    pub fn kind(&self) -> ErrorKind {
        match self {
            ClientError::Endpoint { .. } => ErrorKind::InvalidRequest,
            ClientError::Refused(refused) => refused.kind(),
            ClientError::Unavailable { .. } => ErrorKind::Unavailable,
            ClientError::OutcomeUnknown { .. } => ErrorKind::OutcomeUnknown,
        }
    }
}

impl Refused {
    /// A write that finds no allocation has had a token, so its allocation has ended.
    pub(crate) fn mark_as_write(&mut self) {
        self.status.metadata_mut().insert(WRITE_MARK, MetadataValue::from_static("true"));
    }

    fn kind(&self) -> ErrorKind {
        let has_ended = self.lacks_allocation() && self.status.metadata().contains_key(WRITE_MARK);
        match (own_reason(&self.details), self.status.code()) {
            (Some(Reason::TakenOver), _) => ErrorKind::TakenOver,
            (Some(Reason::UidExpired), _) => ErrorKind::StaleToken,
            _ if has_ended || self.is_for(Precondition::Token) => ErrorKind::StaleToken,
            _ if self.is_for(Precondition::WorkerNotReady) => ErrorKind::WorkerNotReady,
            (Some(Reason::Capacity | Reason::PortsClosing | Reason::LowSpace), _) => {
                ErrorKind::NoCapacity
            }
            (Some(Reason::NameTaken), _) => ErrorKind::NameTaken,
            (Some(Reason::Compacted | Reason::Ahead), _) => ErrorKind::HistoryLost,
            (_, Code::NotFound) => ErrorKind::NotFound,
            (_, Code::PermissionDenied | Code::Unauthenticated) => ErrorKind::PermissionDenied,
            (_, Code::InvalidArgument | Code::OutOfRange) => ErrorKind::InvalidRequest,
            _ => ErrorKind::Refused,
        }
    }
}
