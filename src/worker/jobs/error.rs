//! The reasons why an operation on jobs fails.

use portwarden_client::ClientError;
use portwarden_user::names::NameError;

#[derive(Debug, thiserror::Error)]
pub enum JobError {
    #[error(transparent)]
    Cluster(#[from] ClientError),
    #[error(transparent)]
    Store(#[from] std::io::Error),
    #[error(transparent)]
    Run(#[from] portwarden_run::RunError),
    #[error("outcome unknown: {0}")]
    OutcomeUnknown(String),
    #[error("{0}; a machine that has joined as a worker cannot use others")]
    OnlyThisMachine(ClientError),
    #[error("you have submitted no job {0}; `portwarden jobs` shows your jobs")]
    NotFound(String),
    /// A name stands only for a submission whose format is no longer supported.
    #[error("{0}")]
    OldFormat(String),
    #[error(
        "--nodes {nodes} needs {nodes} machines, and only {usable} can start the job; see the \
         warnings about {unusable}"
    )]
    TooFewMachines { nodes: usize, usable: usize, unusable: String },
    /// A name stands for nothing that the command may use.
    #[error("{0}")]
    Absent(String),
    /// The state of a job or of a worker forbids the operation.
    #[error("{0}")]
    Conflict(String),
}

impl From<NameError> for JobError {
    fn from(error: NameError) -> JobError {
        match error {
            NameError::Cluster(error) => JobError::Cluster(error),
            NameError::Absent(text) => JobError::Absent(text),
            NameError::Ambiguous(text) => JobError::Conflict(text),
        }
    }
}

pub(crate) type Result<T = (), E = JobError> = std::result::Result<T, E>;
