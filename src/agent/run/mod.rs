//! `portwarden run`: runs a program, and holds its ports and GPUs for exactly as long as it runs.
//!
//! The normal path:
//!
//! 1. Grant a new lease, and allocate the ports and GPUs on it ([`reserve`](mod@reserve)). If they are busy, wait in
//!    the queue ([`waiting`]).
//! 2. Probe each port by binding it ([`ports`]), then start the program with the ports in its environment and
//!    arguments ([`program`]).
//! 3. Wait until the program listens on its ports ([`readiness`]), then confirm the allocation. The confirmation
//!    contains a handle, by which the worker's agent can check whether the program is alive.
//! 4. Keep the lease alive ([`hold`]) and forward signals ([`crate::host::child`]) until the program has ended.
//! 5. Release the allocation and return the program's exit code.
//!
//! Exceptions:
//!
//! - The allocation fails with a transient error: `run` retries ([`reserve`](mod@reserve)).
//! - A port is in use: `run` reports the conflict, and tries the next port. [`supervisor`] has the rule for a program
//!   that was already started.
//! - The program is the client of a container engine, such as `docker run`: see [`container`].
//! - The allocation is preempted: `run` stops the program. With [`Job::requeue`], it starts again at step 1.
//! - The lease is lost: see [`hold`].
//! - `run` itself is killed: the kernel kills the program. Processes that the program has started may survive. The
//!   agent finds them by their environment, and the allocation stays.
//!
//! Invariant: `run` releases an allocation only after every process that the program has started has ended, including
//! daemons that have left its process group. A release tells the cluster that the ports are free.

mod container;
mod hold;
mod monitor;
mod ports;
mod predecessor;
mod program;
mod readiness;
mod reserve;
mod supervisor;
mod waiting;

use std::ffi::OsString;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use portwarden_client::{Client, ClientError, Keeper, NoPortLeft, WaitError};
use portwarden_proto::v1;
use rustix::process::Signal;
use tokio::time::timeout;
use tracing::{info, warn};

pub use self::container::ContainerSource;
pub use self::hold::OnLeaseLost;
use self::hold::{Hold, StopReason};
pub(crate) use self::predecessor::supervisor_handle;
pub use self::program::{check as check_command, check_executable, names_cidfile};
pub use self::readiness::Ready;
use self::reserve::{Reserved, reserve};
use self::supervisor::Supervisor;
use self::waiting::Pending;
pub use self::waiting::PlaceReport;
use super::host::signals::{Received, Sender, Signals, raise_with_default_action};
use super::host::{Host, boot_clock};

/// The log target of the lines that show the user the place in the queue, the grant, and a requested stop.
pub const SUMMARY_TARGET: &str = "portwarden_agent::run::summary";
/// The release is tried for at least this long, even if signals arrive that ask `run` to stop.
const RELEASE_TIMEOUT_MIN: Duration = Duration::from_secs(5);

/// How long `run` retries after transient errors if the job has no time limit.
pub const RETRY_TIMEOUT: Duration = Duration::from_secs(90);

/// The program to run, what it needs, and the time limits.
pub struct Job {
    /// The ports and GPUs to allocate. `run` fills in the lease.
    pub claim: v1::Claim,
    /// The program and its arguments; not empty.
    pub command: Vec<OsString>,
    /// How to find the container that the command starts, if it starts one.
    pub contained: Option<ContainerSource>,
    /// How long to wait for the ports and GPUs, in the queue and after transient errors. `None`: the wait in the queue
    /// has no limit.
    pub wait: Option<Duration>,
    pub priority: i32,
    pub preemptible: bool,
    /// Whether the program starts again after a preemption.
    pub requeue: bool,
    /// How many port conflicts to report before giving up. After each one, the cluster grants another port.
    pub retries: u32,
    pub lease_ttl: Duration,
    /// `None`: [`OnLeaseLost::Keep`] if the worker has an agent, else [`OnLeaseLost::Stop`].
    pub on_lease_lost: Option<OnLeaseLost>,
    /// How long the program may take until it listens.
    pub start_timeout: Duration,
    pub ready: Ready,
    /// Time between a request to stop and SIGTERM, in which load balancers can remove the instance.
    pub stop_delay: Duration,
    /// Time between SIGTERM and SIGKILL when `run` itself stops the program or its orphaned processes.
    pub stop_grace: Duration,
    /// Whether a program without an allocated GPU sees all GPUs of the host.
    pub all_gpus_visible: bool,
}

impl Job {
    /// How long to retry after transient errors.
    fn retry_timeout(&self) -> Duration {
        self.wait.unwrap_or(RETRY_TIMEOUT)
    }
}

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
        "the lease could not be kept alive, or the allocation was not confirmed in time; the \
         program does not run, because the cluster then reuses the ports of a worker without an \
         agent"
    )]
    LeaseEnds,
    #[error(
        "the program was stopped because the cluster has reclaimed its allocation or its ports: {0}"
    )]
    Gone(String),
    /// A caller has asked the program to end, with `portwarden stop`.
    #[error("{0}")]
    Requested(String),
    /// The program was stopped, because a waiting request needs its ports or GPUs.
    #[error("{0}")]
    Preempted(String),
    /// The request was still in the queue at the end of [`Job::wait`].
    #[error("{0}")]
    NotGranted(String),
    #[error("{}", WaitError::Lost)]
    PlaceLost,
    #[error("cannot use this host: {0}")]
    Host(#[from] io::Error),
    /// A signal arrived while the program did not run.
    #[error("cancelled by signal {} before the start of the program", .0.as_raw())]
    Stopped(Signal),
}

impl From<StopReason> for RunError {
    fn from(lost: StopReason) -> Self {
        match lost {
            StopReason::LeaseEnds => RunError::LeaseEnds,
            StopReason::Gone(why) => RunError::Gone(why),
            StopReason::Requested(why) => RunError::Requested(why),
            StopReason::Preempted(why) => RunError::Preempted(why),
        }
    }
}

/// Runs a program until it ends. Returns its exit code as a shell does: 128 plus the signal's number if a signal
/// ended it.
///
/// The future must run on the main thread, because it takes over the signals and the children of this process.
pub async fn run(client: Client, host: Arc<dyn Host>, job: Job) -> Result<u8, RunError> {
    const CTRL_C: Received = Received { signal: Signal::INT, sender: Sender::Terminal };
    const INTERRUPTED: u8 = 128 + Signal::INT.as_raw() as u8;
    let mut signals = Signals::listen()?;
    let ended = loop {
        match run_job(client.clone(), host.clone(), &job, &mut signals).await {
            Ok(Ended::Requeue(why)) => warn!("{why}; the program starts again at its next turn"),
            Ok(Ended::Exited(code)) => break Ok(code),
            Err(error) => break Err(error),
        }
    };
    // A shell leaves its loop or script after Ctrl-C only if the command has died of the signal.
    if matches!(ended, Ok(INTERRUPTED) | Err(RunError::Stopped(Signal::INT)))
        && signals.last_termination() == Some(CTRL_C)
    {
        raise_with_default_action(Signal::INT);
    }
    ended
}

/// The end of one allocation of a job.
enum Ended {
    Exited(u8),
    /// The program was preempted, and all its processes have ended. The text has the details.
    Requeue(String),
}

async fn run_job(
    client: Client,
    host: Arc<dyn Host>,
    job: &Job,
    signals: &mut Signals,
) -> Result<Ended, RunError> {
    let keeper = Keeper::start_with(client.clone(), boot_clock());
    // `reserve` has its own retry loop, and logs why.
    let impatient = client.failing_fast();
    let mut pending = Pending::default();
    let reserved = tokio::select! {
        reserved = reserve(&impatient, &host, &keeper, job, &mut pending) => reserved,
        signal = signals.next_termination() => Err(RunError::Stopped(signal)),
    };
    if reserved.is_err() {
        pending.leave(&impatient).await;
    }
    let Reserved { lease, requested_at, held, has_agent } = reserved?;
    let id = lease.id();
    let default = if has_agent { OnLeaseLost::Keep } else { OnLeaseLost::Stop };
    let on_lease_lost = job.on_lease_lost.unwrap_or(default);
    info!(
        name = held.name,
        worker = held.worker,
        token = held.token,
        lease = id,
        ?on_lease_lost,
        "allocated ports and GPUs"
    );
    let mut hold = Hold::new(client, keeper, lease, on_lease_lost, requested_at, held);
    let mut supervisor = Supervisor::new(host, job, signals);
    let ended = supervisor.supervise(&mut hold).await;
    if supervisor.processes_left {
        warn!("cannot end all processes of the program; its allocation is not released");
        return ended.map(Ended::Exited);
    }
    let exit_code = supervisor.exit_code;
    let last_reason = release(hold, exit_code, signals).await;
    match (ended, last_reason) {
        // `portwarden stop` has replaced the mark of the preemption while the program was ending.
        (
            Err(RunError::Preempted(_)),
            Some(reason @ (StopReason::Requested(_) | StopReason::Gone(_))),
        ) => Err(reason.into()),
        (Err(RunError::Preempted(why)), _)
            if job.requeue && signals.last_termination().is_none() =>
        {
            Ok(Ended::Requeue(why))
        }
        (ended, _) => ended.map(Ended::Exited),
    }
}

/// Releases the allocation, unless a signal interrupts that. Returns the stop mark that it had at its end.
async fn release(hold: Hold, exit_code: Option<u8>, signals: &mut Signals) -> Option<StopReason> {
    let mut released = std::pin::pin!(hold.release(exit_code));
    if let Ok(reason) = timeout(RELEASE_TIMEOUT_MIN, &mut released).await {
        return reason;
    }
    // Supervisors and users may send the signal more than once; ignore the earlier ones.
    signals.last_termination();
    tokio::select! {
        reason = released => reason,
        _ = signals.next_termination() => {
            warn!(
                "stopped before the allocation was released; the cluster reclaims it after the \
                 lease has expired"
            );
            None
        }
    }
}

/// Checks that a worker is this host, and returns whether the worker has an agent. A worker without an agent has no
/// identity to compare, and is accepted.
async fn check_host(client: &Client, host: &dyn Host, worker: &str) -> Result<bool, RunError> {
    let record = client.worker_get(worker, None).await?.worker.unwrap_or_default();
    let Some(there) = record.spec.unwrap_or_default().identity else { return Ok(false) };
    let here = host.identity()?;
    let booted = there.is_same_machine(&here) && there.boot_id != here.boot_id;
    compare_identities(worker, &there, &here).map_err(match booted {
        true => RunError::AgentBehind,
        false => RunError::Elsewhere,
    })?;
    Ok(true)
}

/// Compares the identity of a worker (`there`) with that of this host (`here`); the error says how they differ.
fn compare_identities(
    worker: &str,
    there: &v1::Identity,
    here: &v1::Identity,
) -> Result<(), String> {
    let shown =
        |i: &v1::Identity| format!("network namespace {} of machine {}", i.namespace, i.machine_id);
    if there.is_same_machine(here) && there.boot_id != here.boot_id {
        return Err(format!(
            "the agent of worker {worker} has not registered this boot yet; the cluster would \
             reclaim an allocation that was made before that"
        ));
    }
    if !there.is_same_namespace(here) {
        return Err(format!(
            "worker {worker} is {}, but this is {}: the worker's agent does not see what runs \
             here, and a port that is free here may be in use there",
            shown(there),
            shown(here)
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn program_runs_only_on_the_host_of_its_worker() {
        let identity = |machine: &str, boot: &str, namespace| v1::Identity {
            machine_id: machine.into(),
            boot_id: boot.into(),
            namespace,
            cookie: 0,
        };
        let here = identity("m", "b", 1);
        assert_eq!(compare_identities("w", &here, &here), Ok(()));
        for (there, says) in [
            (identity("m", "b", 2), "network namespace 2 of machine m"),
            (identity("other", "b2", 1), "machine other"),
            (identity("m", "b1", 1), "not registered this boot"),
        ] {
            let error = compare_identities("w", &there, &here).unwrap_err();
            assert!(error.contains(says), "{error}");
        }
    }
}
