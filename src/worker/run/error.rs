//! The reasons why `run` ends without the exit code of its program.

use std::io;
use std::time::Duration;

use portwarden_client::{ClientError, NoPortLeft, StartError, WaitError};
use rustix::process::Signal;

#[derive(Debug, thiserror::Error)]
pub enum RunError {
    #[error(transparent)]
    Call(#[from] ClientError),
    #[error(transparent)]
    NoPortLeft(Box<NoPortLeft>),
    /// The allocation is on a worker other than this host.
    #[error("{0}")]
    Elsewhere(String),
    /// The worker's agent has not registered the current boot of this host yet.
    #[error("{0}")]
    AgentBehind(String),
    /// Another `run` on this host holds the name, or its orphaned processes do.
    #[error("{0}")]
    Held(String),
    #[error(
        "old connections of port {port} are still closing after {waited:?}, so no program can bind \
         it; see --wait"
    )]
    PortClosing { port: u16, waited: Duration },
    /// `code` is the exit code of a shell in this case.
    #[error("cannot start {program}: {error}")]
    NotStarted { program: String, error: io::Error, code: u8 },
    #[error(
        "{program} did not listen on ports {ports} within {within:?} and was stopped; see \
         --start-timeout and --listens"
    )]
    NotListening { program: String, ports: String, within: Duration },
    #[error(
        "{check} did not respond with success within {within:?}, so the program was stopped; see \
         --start-timeout and --ready"
    )]
    NotHealthy { check: String, within: Duration },
    #[error("started no program, because another rank of the server was not ready in {within:?}")]
    RanksMissing { within: Duration },
    #[error(
        "the lease could not be kept alive, or the allocation was not confirmed in time; the \
         program must not run, because the cluster then reuses the ports of a worker without an \
         agent"
    )]
    LeaseEnds,
    #[error("the program has lost its allocation or its ports: {0}")]
    Gone(String),
    /// A caller has asked the program to end with `portwarden stop`, or the cluster has because its
    /// GPUs were idle.
    #[error("{0}")]
    Requested(String),
    /// The program was stopped, because a waiting request needs its ports or GPUs, or an operator
    /// its worker.
    #[error("{0}")]
    Preempted(String),
    /// The program was preempted, all its processes have ended, and it should wait again
    /// ([`JobSpec::requeue`](super::JobSpec::requeue)).
    #[error("{0}")]
    Requeue(String),
    /// The program was stopped at the end of its time limit.
    #[error("{0}")]
    Expired(String),
    /// The request was still in the queue at the end of
    /// [`GrantSpec::wait`](super::GrantSpec::wait).
    #[error("{0}")]
    NotGranted(String),
    #[error("{}", WaitError::Lost)]
    PlaceLost,
    /// The grant has ended before this process could collect it, or another process has collected
    /// it.
    #[error("the grant was lost before the start: {0}")]
    GrantLost(String),
    /// The grant of `run --grant` has ended, is in use, or does not fit the job.
    #[error("started no program in the grant {name}: {why}")]
    UnusableGrant { name: String, why: String },
    #[error("cannot use this host: {0}")]
    Host(#[from] io::Error),
    /// A signal arrived while the program did not run.
    #[error("cancelled by signal {} before the start of the program", .0.as_raw())]
    Stopped(Signal),
}

impl RunError {
    /// Whether the program was stopped because of a stop mark.
    pub(super) fn is_stop(&self) -> bool {
        matches!(self, RunError::Requested(_) | RunError::Preempted(_) | RunError::Expired(_))
    }

    /// Adds a clause to the text of a stop.
    pub(super) fn explain_stop(&mut self, clause: &str) {
        if let RunError::Requested(why) | RunError::Preempted(why) | RunError::Expired(why) = self {
            *why = format!("{why}; {clause}");
        }
    }
}

impl From<StartError<RunError>> for RunError {
    fn from(error: StartError<RunError>) -> RunError {
        match error {
            StartError::Start(error) => error,
            StartError::Call(error) => error.into(),
            StartError::NoPortLeft(error) => RunError::NoPortLeft(error),
        }
    }
}

impl From<WaitError> for RunError {
    fn from(error: WaitError) -> RunError {
        match error {
            WaitError::Call(error) => RunError::Call(error),
            WaitError::Lost => RunError::PlaceLost,
            WaitError::Removed(_) => RunError::Requested(error.to_string()),
            WaitError::TimedOut(_) => RunError::NotGranted(error.to_string()),
        }
    }
}
