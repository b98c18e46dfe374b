//! `portwarden run`: runs a program, and holds its ports and GPUs for exactly as long as it runs.
//!
//! The normal path:
//!
//! 1. Grant a new lease, and allocate the ports and GPUs on it ([`reserve`](mod@reserve)).
//! 2. Probe each port by binding it, then start the program with the ports in its environment and arguments.
//! 3. Wait until the program listens on its ports, then confirm the allocation. The confirmation contains a handle,
//!    by which the worker's agent can check whether the program is alive.
//! 4. Keep the lease alive and forward signals until the program has ended ([`hold`]).
//! 5. Release the allocation and return the program's exit code.
//!
//! Exceptions:
//!
//! - The allocation fails with a transient error: `run` retries ([`reserve`](mod@reserve)).
//! - A port is in use. Either the probe finds that, or the program exits before it listens and a second probe finds
//!   it. `run` reports the conflict, and tries the next port.
//! - The program exits before it listens, while connections of the port's previous user are still closing. `run`
//!   starts the program again as soon as the kernel has closed them, which takes a minute at most.
//! - The program exits for another reason: `run` exits with the same code.
//! - The program is the client of a container engine, such as `docker run`: see [`container`].
//! - The lease is lost: see [`hold`].
//! - `run` itself is killed: the kernel kills the program. Processes that the program has started may survive. If
//!   they are in the program's process group, its handle covers them, and the allocation stays.
//!
//! Invariant: `run` releases an allocation only after every process that the program has started has ended, including
//! daemons that have left its process group. A release tells the cluster that the ports are free.

mod container;
mod hold;
mod ports;
mod predecessor;
mod program;
mod readiness;
mod reserve;
mod signals;

use std::ffi::OsString;
use std::io;
use std::ops::RangeInclusive;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use portwarden_client::{Client, ClientError, Keeper, NoPortLeft, StartAttempt, StartError};
use portwarden_proto::v1;
use portwarden_proto::v1::liveness::Handle;
use portwarden_runtime::spawn_blocking;
use rustix::process::Signal;
use tokio::time::{Instant, sleep, timeout};
use tracing::{info, warn};

pub use self::container::ContainerSource;
use self::container::Running;
pub use self::hold::OnLeaseLost;
use self::hold::{Hold, StopReason};
use self::ports::{port_numbers, probe_ports};
pub use self::program::{check as check_command, names_cidfile};
pub use self::readiness::Ready;
use self::readiness::{Stage, stage};
use self::reserve::{Reserved, reserve};
use self::signals::{Signals, requests_termination};
use super::host::child::{self, exit_code};
use super::host::{Host, SampleRequest, boot_clock};

/// Shortest and longest pause between two checks whether a starting program listens.
const CHECK_PAUSE_MIN: Duration = Duration::from_millis(50);
const CHECK_PAUSE_MAX: Duration = Duration::from_secs(1);
/// Number of consecutive checks that must find a foreign process on a port before the port counts as in use.
const FOREIGN_CHECKS_MIN: u32 = 2;
/// Pause between two checks for connections that are closing.
const CLOSING_CHECK_PAUSE: Duration = Duration::from_secs(1);
/// Time between SIGTERM and SIGKILL for orphaned child processes of the program.
const LEFTOVERS_GRACE: Duration = Duration::from_secs(5);

/// The release is tried for at least this long, even if signals arrive that ask `run` to stop.
const RELEASE_TIMEOUT_MIN: Duration = Duration::from_secs(5);
/// Longest wait for killed processes to end. A process that waits for a disk ends late.
const KILL_TIMEOUT: Duration = Duration::from_secs(10);

/// The program to run, what it needs, and the time limits.
pub struct Job {
    /// The ports and GPUs to allocate. `run` fills in the lease.
    pub claim: v1::Claim,
    /// The program and its arguments; not empty.
    pub command: Vec<OsString>,
    /// How to find the container that the command starts, if it starts one.
    pub contained: Option<ContainerSource>,
    /// How long to retry after transient errors.
    pub wait: Duration,
    /// How many port conflicts to report before giving up. After each one, the cluster grants another port.
    pub retries: u32,
    pub lease_ttl: Duration,
    /// `None`: [`OnLeaseLost::Keep`] if the worker has an agent, else [`OnLeaseLost::Stop`].
    pub on_lease_lost: Option<OnLeaseLost>,
    /// How long the program may take until it listens.
    pub start_timeout: Duration,
    pub ready: Ready,
    /// Time between SIGTERM and SIGKILL when `run` itself stops the program.
    pub stop_grace: Duration,
    /// Whether a program without an allocated GPU sees all GPUs of the host.
    pub all_gpus_visible: bool,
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
    #[error("cannot start {program}: {error}")]
    NotStarted { program: String, error: io::Error },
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
    #[error("cannot use this host: {0}")]
    Host(#[from] io::Error),
    /// A signal arrived while the program did not run.
    #[error("stopped by signal {} while the program was not running", .0.as_raw())]
    Stopped(Signal),
    /// The program exited with this code before it listened, and not because of a port.
    #[error("the program exited with code {0} before it listened on its ports")]
    Ended(u8),
}

impl From<StopReason> for RunError {
    fn from(lost: StopReason) -> Self {
        match lost {
            StopReason::LeaseEnds => RunError::LeaseEnds,
            StopReason::Gone(why) => RunError::Gone(why),
        }
    }
}

/// Runs a program until it ends. Returns its exit code as a shell does: 128 plus the signal's number if a signal
/// ended it.
pub async fn run(client: Client, host: Arc<dyn Host>, job: Job) -> Result<u8, RunError> {
    let mut signals = Signals::listen()?;
    if let Err(why) = child::adopt_orphans() {
        warn!("cannot track processes that leave the program's process group: {why}");
    }
    let keeper = Keeper::start_with(client.clone(), boot_clock());
    // `reserve` has its own retry loop, and logs why.
    let impatient = client.failing_fast();
    let reserved = tokio::select! {
        reserved = reserve(&impatient, &host, &keeper, &job) => reserved?,
        // An allocation that was granted meanwhile expires with its lease.
        signal = signals.next_termination() => return Err(RunError::Stopped(signal)),
    };
    let Reserved { lease, requested_at, held, has_agent } = reserved;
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
    let mut supervisor =
        Supervisor { host, job: &job, signals: &mut signals, processes_left: false };
    let ended = supervisor.supervise(&mut hold).await;
    match supervisor.processes_left {
        true => warn!("cannot end all processes of the program; its allocation is not released"),
        false => {
            let mut released = std::pin::pin!(hold.release());
            // Supervisors and users may send the signal more than once; ignore the earlier ones.
            if timeout(RELEASE_TIMEOUT_MIN, &mut released).await.is_err() {
                signals.discard_pending();
                tokio::select! {
                    () = released => {}
                    _ = signals.next_termination() => warn!(
                        "stopped before the allocation was released; the cluster reclaims it after \
                         the lease has expired"
                    ),
                }
            }
        }
    }
    ended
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

/// Starts the program of a job, forwards signals to it, and ends its orphaned child processes.
struct Supervisor<'a> {
    host: Arc<dyn Host>,
    job: &'a Job,
    signals: &'a mut Signals,
    /// Some processes of the program could not be ended. They may still use its ports.
    processes_left: bool,
}

/// The reason for which a program does not listen.
enum StartFailure {
    /// Another process has this port; the text names it.
    InUse(u32, String),
    /// The program exited with this code, which is not 0.
    Ended(u8),
}

impl Supervisor<'_> {
    /// Starts the program and waits until it has ended. Afterwards none of its processes is left, or `processes_left`
    /// is set.
    async fn supervise(&mut self, hold: &mut Hold) -> Result<u8, RunError> {
        let (client, held) = (hold.client(), hold.held.clone());
        let started = client.start_on(held, self.job.retries, async |held| {
            hold.held = held.clone();
            let tried = self.try_start(held, hold).await;
            if let Ok(StartAttempt::InUse { .. }) = tried {
                hold.restart_confirm_time();
            }
            tried
        });
        let (held, mut child) = match started.await {
            Ok(started) => started,
            Err(StartError::Start(RunError::Ended(code))) => return Ok(code),
            Err(StartError::Start(error)) => return Err(error),
            Err(StartError::Call(error)) => return Err(error.into()),
            Err(StartError::NoPortLeft(error)) => return Err(RunError::NoPortLeft(error)),
        };
        hold.held = held;
        let ended = self.keep_running(&mut child, hold).await;
        self.end_all(&mut child, hold.time_until_kill()).await;
        ended
    }

    /// Tries to start the program on the ports that `held` has now. Returns [`StartAttempt::InUse`] if one of them is in use,
    /// so that the caller reports the conflict and tries again with the next port.
    async fn try_start(
        &mut self,
        held: &v1::Allocation,
        hold: &mut Hold,
    ) -> Result<StartAttempt<Running>, RunError> {
        let ports = port_numbers(held);
        // The deadline for closing connections. It is set when the program fails for the first time.
        let mut closing_deadline = None;
        loop {
            let probed = tokio::select! {
                probed = probe_ports(&ports) => probed?,
                signal = self.signals.next_termination() => return Err(RunError::Stopped(signal)),
            };
            if let Some((port, why)) = probed.in_use {
                return Ok(in_use(port, why));
            }
            // The requests to the cluster may have taken so long that the lease is about to expire.
            if hold.is_ending() {
                return Err(RunError::LeaseEnds);
            }
            let shown = program::display(&self.job.command);
            info!(?ports, program = shown, "starting the program");
            let make = |cidfile: Option<&Path>| {
                program::program(&self.job.command, held, cidfile, self.job.all_gpus_visible)
            };
            let mut child = Running::start(self.host.clone(), self.job.contained.clone(), make)
                .await
                .map_err(|error| RunError::NotStarted { program: shown, error })?;
            let failed = match self.wait_until_ready(&mut child, held, hold).await {
                Ok(None) => return Ok(StartAttempt::Started(child)),
                Ok(Some(failed)) => Ok(failed),
                Err(error) => Err(error),
            };
            self.end_all(&mut child, hold.time_until_kill()).await;
            let code = match failed? {
                StartFailure::InUse(port, why) => return Ok(in_use(port, why)),
                StartFailure::Ended(code) => code,
            };
            // The program's orphaned processes have ended, so these are the ports of another program.
            if let Some((port, why)) = probe_ports(&ports).await?.in_use {
                return Ok(in_use(port, format!("the program ended with {code}; {why}")));
            }
            let until = *closing_deadline.get_or_insert_with(|| Instant::now() + self.job.wait);
            if !self.wait_for_closing_connections(&ports, until, hold).await? {
                return Err(RunError::Ended(code));
            }
        }
    }

    /// Waits until the kernel has closed the remaining connections of the ports' previous user. A server without
    /// SO_REUSEADDR cannot bind a port before that (field failure vllm-9737). Returns whether a new start is
    /// worthwhile: false if there were no such connections, or if some are left at `until`.
    async fn wait_for_closing_connections(
        &mut self,
        ports: &[u16],
        until: Instant,
        hold: &mut Hold,
    ) -> Result<bool, RunError> {
        let mut waited = false;
        let mut gone = std::pin::pin!(hold.wait_until_lost());
        loop {
            let Some(port) = probe_ports(ports).await?.closing else { return Ok(waited) };
            if Instant::now() >= until {
                return Ok(false);
            }
            if !waited {
                info!(
                    port,
                    "waiting until the kernel has closed old connections of the port, then \
                     starting the program again"
                );
                waited = true;
            }
            tokio::select! {
                () = sleep(CLOSING_CHECK_PAUSE) => {}
                signal = self.signals.next_termination() => return Err(RunError::Stopped(signal)),
                () = hold.wait_until_ending() => return Err(RunError::LeaseEnds),
                lost = &mut gone => return Err(lost.into()),
            }
        }
    }

    /// Waits until the program listens and returns `None`, or returns the reason for which it does not.
    async fn wait_until_ready(
        &mut self,
        child: &mut Running,
        held: &v1::Allocation,
        hold: &mut Hold,
    ) -> Result<Option<StartFailure>, RunError> {
        let deadline = Instant::now() + self.job.start_timeout;
        let ports = port_numbers(held);
        let mut check = ReadinessCheck { ports, pause: CHECK_PAUSE_MIN, foreign_checks: 0 };
        let mut stopping = false;
        let mut gone = std::pin::pin!(hold.wait_until_lost());
        loop {
            let pause = check.pause;
            tokio::select! {
                status = child.ended() => {
                    let code = exit_code(status?);
                    // A program that exits with 0 may have started a daemon.
                    return match stopping || code == 0 {
                        true => Err(RunError::Ended(code)),
                        false => Ok(Some(StartFailure::Ended(code))),
                    };
                }
                signal = self.signals.next() => {
                    stopping |= requests_termination(signal);
                    child.signal(signal);
                }
                () = hold.wait_until_ending() => return Err(RunError::LeaseEnds),
                lost = &mut gone => return Err(lost.into()),
                () = sleep(pause) => match check.run(&self.host, self.job.ready, child).await? {
                    Stage::Ready => return Ok(None),
                    Stage::Foreign { port, pid }
                        if check.foreign_checks >= FOREIGN_CHECKS_MIN && !stopping =>
                    {
                        let why = format!("process {pid} listens on it");
                        return Ok(Some(StartFailure::InUse(port.into(), why)));
                    }
                    Stage::Waiting | Stage::Foreign { .. } => {}
                },
                () = tokio::time::sleep_until(deadline) => return Err(self.not_listening(&check)),
            }
        }
    }

    fn not_listening(&self, check: &ReadinessCheck) -> RunError {
        let ports: Vec<_> = check.ports.iter().map(u16::to_string).collect();
        RunError::NotListening {
            program: program::display(&self.job.command),
            ports: ports.join(", "),
            within: self.job.start_timeout,
        }
    }

    /// Confirms the allocation of a program that listens, then waits until the program has ended. Returns an error if
    /// the program must stop first, because its allocation is lost.
    async fn keep_running(&mut self, child: &mut Running, hold: &mut Hold) -> Result<u8, RunError> {
        let liveness = match child.liveness() {
            Ok(liveness) => Some(liveness),
            Err(why) => {
                warn!("{why}; the agent can only watch the ports of the program");
                None
            }
        };
        let lost = {
            let mut gone = std::pin::pin!(hold.wait_until_lost());
            let mut held = std::pin::pin!(confirm_and_keep(hold, liveness));
            loop {
                tokio::select! {
                    status = child.ended() => return Ok(exit_code(status?)),
                    signal = self.signals.next() => child.signal(signal),
                    lost = &mut held => break lost,
                    lost = &mut gone => break lost,
                }
            }
        };
        warn!("stopping the program");
        Err(lost.into())
    }

    /// Ends all remaining processes of the program: sends SIGTERM, and SIGKILL to those that have not ended after the
    /// grace period or after `at_most`.
    async fn end_all(&mut self, child: &mut Running, at_most: Duration) {
        let grace = match child.has_ended() {
            true => LEFTOVERS_GRACE,
            false => self.job.stop_grace,
        };
        if child.has_ended() && child.has_left().await {
            warn!("the program has ended; stopping its orphaned child processes");
        }
        child.signal_all(Signal::TERM).await;
        if timeout(grace.min(at_most), wait_until_all_ended(child)).await.is_ok() {
            return;
        }
        warn!("killing the remaining processes of the program");
        child.signal_all(Signal::KILL).await;
        self.processes_left |= timeout(KILL_TIMEOUT, wait_until_all_ended(child)).await.is_err();
    }
}

fn in_use(port: u32, why: String) -> StartAttempt<Running> {
    info!(port, why, "port is in use; trying the next one");
    StartAttempt::InUse { port, why }
}

/// Waits until the program and all its descendants have ended.
async fn wait_until_all_ended(child: &mut Running) {
    let _ = child.ended().await; // the caller already has the status, or does not need it
    let mut pause = Duration::from_millis(1);
    loop {
        let looked = Instant::now();
        if !child.has_left().await {
            return;
        }
        // On a host with many processes, a single scan takes long.
        sleep(pause.max(looked.elapsed())).await;
        pause = (pause * 2).min(CHECK_PAUSE_MIN);
    }
}

/// Confirms the allocation, then keeps it until the program must stop.
async fn confirm_and_keep(hold: &mut Hold, liveness: Option<v1::Liveness>) -> StopReason {
    if let Err(lost) = hold.confirm(liveness.clone()).await {
        return lost;
    }
    info!(
        name = hold.held.name,
        ports = ?port_numbers(&hold.held),
        lease = hold.lease(),
        "the program listens; its allocation is confirmed"
    );
    hold.keep(liveness).await
}

/// Polls, with exponential backoff, whether a starting program listens.
struct ReadinessCheck {
    ports: Vec<u16>,
    pause: Duration,
    /// Number of consecutive checks that found a foreign process on one of the ports.
    foreign_checks: u32,
}

impl ReadinessCheck {
    async fn run(
        &mut self,
        host: &Arc<dyn Host>,
        ready: Ready,
        child: &mut Running,
    ) -> io::Result<Stage> {
        self.pause = (self.pause * 3 / 2).min(CHECK_PAUSE_MAX);
        let program = Handle::Process(child.process());
        let handles: Vec<_> = std::iter::once(program).chain(child.find().await).collect();
        let ports: Vec<RangeInclusive<u16>> = self.ports.iter().map(|port| *port..=*port).collect();
        let host = host.clone();
        let look = move || {
            // Looking up the owners of sockets is expensive, so first check whether there are any.
            let seen = host.look(&SampleRequest { ports: ports.clone(), handles: vec![] })?;
            match seen.sockets.is_empty() && handles.len() == 1 {
                true => Ok(seen),
                false => host.look(&SampleRequest { ports, handles }),
            }
        };
        let seen = spawn_blocking(look).await.map_err(io::Error::other)??;
        // A container engine may publish the ports before the container has a process. Until then, the owner of the
        // ports is unknown.
        if child.is_contained() && matches!(seen.alive.get(1), None | Some(Some(false))) {
            self.foreign_checks = 0;
            return Ok(Stage::Waiting);
        }
        let is_the_programs = |pid| child.has_started(pid, &seen.processes);
        let stage = stage(&self.ports, ready, is_the_programs, &seen);
        let is_foreign = matches!(stage, Stage::Foreign { .. });
        self.foreign_checks = if is_foreign { self.foreign_checks + 1 } else { 0 };
        Ok(stage)
    }
}

#[cfg(test)]
mod tests {
    use super::super::host::Linux;
    use super::super::host::gpus::NoGpus;
    use super::*;
    use crate::testing::{allocate_on_lease, start_node_with_worker};

    /// Another program may already use the ports and the GPU memory.
    #[tokio::test]
    async fn starting_program_is_stopped_when_its_allocation_is_released() {
        let (_, client) = start_node_with_worker().await;
        let (keeper, lease, held) = allocate_on_lease(&client, Duration::from_secs(3)).await;
        let requested_at = keeper.now();
        let mut hold =
            Hold::new(client.clone(), keeper, lease, OnLeaseLost::Keep, requested_at, held.clone());
        let job = Job {
            claim: v1::Claim::default(),
            command: ["sleep", "1000"].map(OsString::from).to_vec(),
            contained: None,
            wait: Duration::ZERO,
            retries: 0,
            lease_ttl: Duration::from_secs(3),
            on_lease_lost: None,
            start_timeout: Duration::from_secs(60),
            ready: Ready::All,
            stop_grace: Duration::from_secs(10),
            all_gpus_visible: false,
        };
        let host = Arc::new(Linux::new(Box::new(NoGpus)));
        let mut signals = Signals::none();
        let mut supervisor =
            Supervisor { host, job: &job, signals: &mut signals, processes_left: false };
        client.release(&held.name, held.token).await.unwrap();
        let ended = supervisor.supervise(&mut hold).await;
        assert!(matches!(ended, Err(RunError::Gone(_))), "{ended:?}");
        assert!(!supervisor.processes_left);
    }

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
