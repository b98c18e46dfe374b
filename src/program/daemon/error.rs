//! The errors that have an exit code of their own.

/// An error to which a user or a script can react. It travels inside an [`anyhow::Error`], like a
/// `ClientError`.
#[derive(Debug, thiserror::Error)]
pub enum MachineError {
    /// A setting or an input file is invalid.
    #[error("{0}")]
    Usage(String),
    #[error("{0}")]
    NotFound(String),
    /// The state of the machine or of its cluster forbids the operation.
    #[error("{0}")]
    Conflict(String),
    #[error("{0}")]
    TimedOut(String),
}

/// An error for invalid input that clap cannot detect. The exit code is 2.
pub fn usage(text: impl Into<String>) -> anyhow::Error {
    MachineError::Usage(text.into()).into()
}

pub fn conflict(text: impl Into<String>) -> anyhow::Error {
    MachineError::Conflict(text.into()).into()
}

pub fn not_found(text: impl Into<String>) -> anyhow::Error {
    MachineError::NotFound(text.into()).into()
}

pub fn timed_out(text: impl Into<String>) -> anyhow::Error {
    MachineError::TimedOut(text.into()).into()
}
