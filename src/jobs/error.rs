//! The reasons why an operation on jobs fails.

use portwarden_client::ClientError;

#[derive(Debug, thiserror::Error)]
pub enum JobError {
    #[error(transparent)]
    Cluster(#[from] ClientError),
    #[error(transparent)]
    Store(#[from] std::io::Error),
    #[error("you have submitted no job {0}; `portwarden jobs` shows your jobs")]
    NotFound(String),
    /// The state of a job or of a worker forbids the operation.
    #[error("{0}")]
    Conflict(String),
}

pub(crate) type Result<T = ()> = std::result::Result<T, JobError>;
