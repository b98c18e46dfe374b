//! `portwarden run`: runs a program, and holds its ports and GPUs for exactly as long as it runs.
//!
//! The normal path:
//!
//! 1. Grant a new lease, and allocate the ports and GPUs on it ([`reserve`]). If they are busy, wait in
//!    the queue ([`waiting`]).
//! 2. Probe each port by binding it ([`ports`]), then start the program with the ports in its environment and
//!    arguments ([`program`]).
//! 3. Wait until the program listens on its ports ([`readiness`]) and can serve ([`health`]), then confirm the
//!    allocation. The confirmation contains a handle of the program, which the worker's agent watches.
//! 4. Keep the lease alive ([`tenure`]) and forward signals ([`crate::child`]) until the program has ended.
//! 5. Release the allocation and return the program's exit code.
//!
//! Exceptions:
//!
//! - The allocation fails with a transient error: `run` retries ([`reserve`]).
//! - A port is in use: `run` reports the conflict, and tries the next port. From the second conflict on, it reports all
//!   ports in use ([`ports::all_in_use`]). [`supervisor`] has the rule for a program that was already started.
//! - The program is the client of a container engine, such as `docker run`: see [`container`].
//! - `run` receives SIGTERM: the instance leaves service discovery before the program gets the signal ([`drain`]).
//! - The allocation is preempted: `run` stops the program. With [`Job::requeue`], it starts again at step 1.
//! - The time limit is over, or the cluster stops the program for another reason: see [`deadlines`].
//! - Another process has waited for the allocation: [`Grant::take_over`] replaces step 1.
//! - The caller has a hold with the name of the job: the program runs in it ([`reuse`]).
//! - The lease is lost: see [`tenure`].
//! - `run` itself is killed: the kernel kills the program. Processes that the program has started may survive. The
//!   agent finds them by their environment, and the allocation stays. An agent with `--enforce` kills them.
//!
//! Invariant: `run` releases an allocation only after every process that the program has started has ended, including
//! daemons that have left its process group. A release tells the cluster that the ports are free.

mod child;
mod container;
mod deadlines;
mod drain;
mod error;
mod foreign;
mod freeze;
mod gpu_names;
mod health;
mod job;
mod monitor;
mod ports;
mod predecessor;
mod program;
mod readiness;
mod reserve;
mod reuse;
pub mod signals;
mod supervisor;
mod tenure;
#[cfg(test)]
mod testing;
mod waiting;

use std::sync::Arc;
use std::time::Duration;

use portwarden_client::{Client, Keeper};
use portwarden_enforce::client::wait_for_rules;
use portwarden_host::{Host, TOKEN_VARIABLE, boot_clock};
use portwarden_proto::v1;
use rustix::process::Signal;
use tokio::time::timeout;
use tracing::{info, warn};

pub use self::container::ContainerSource;
pub use self::error::RunError;
pub use self::job::{Job, OnLeaseLost, RETRY_TIMEOUT, Ready, SUMMARY_TARGET};
pub use self::predecessor::{local_requester, supervisor_handle};
pub use self::program::{check as check_command, check_executable, names_cidfile, summary};
use self::reserve::Reserver;
pub use self::reuse::find_hold;
use self::supervisor::Supervisor;
pub use self::tenure::Grant;
use self::tenure::Tenure;
use self::waiting::Pending;
pub use self::waiting::report_places;
use crate::signals::{Received, Sender, Signals, raise_with_default_action};

/// Longest wait of `hold` for an enforcing agent.
const HOLD_RULES_TIMEOUT: Duration = Duration::from_secs(10);
/// The release is retried for this long during an outage. Without it, the history would lack the exit code.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(60);
/// The release is tried for at least this long, even if signals arrive that ask `run` to stop.
const RELEASE_TIMEOUT_MIN: Duration = Duration::from_secs(5);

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
            Err(RunError::Requeue(why)) => {
                warn!("{why}; the program starts again at its next turn")
            }
            ended => break ended,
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

/// The environment variables for the programs that a user starts in a hold. They lack the token, by which `run` and the
/// agent recognise the processes of a supervised program.
pub async fn variables_of_hold(client: &Client, held: &v1::Allocation) -> Vec<(String, String)> {
    // The hold exists even if the agent is down, and then gets its rules later.
    let indexes = match timeout(HOLD_RULES_TIMEOUT, wait_for_rules(held)).await {
        Ok(Ok(None)) => gpu_names::choose(client, held, false, None).await,
        // On an enforced machine, an index would change with each further hold of the account.
        _ => gpu_names::Indexes::Nowhere,
    };
    let mut env = program::environment(held, false, indexes);
    env.retain(|(key, _)| key != TOKEN_VARIABLE);
    env
}

async fn run_job(
    client: Client,
    host: Arc<dyn Host>,
    job: &Job,
    signals: &mut Signals,
) -> Result<u8, RunError> {
    let keeper = Keeper::start_with(client.clone(), boot_clock());
    // `reserve` has its own retry loop, and logs why.
    let impatient = client.failing_fast();
    let pending = Pending::default();
    let mut reserver = Reserver { client: &impatient, host: &host, keeper: &keeper, job, pending };
    let reserved = tokio::select! {
        reserved = reserver.reserve() => reserved,
        signal = signals.next_termination() => Err(RunError::Stopped(signal)),
    };
    if reserved.is_err() {
        reserver.pending.leave(&impatient).await;
    }
    run_in(client, host, job, signals, reserved?).await
}

/// Like [`run`], in an allocation that exists already. It starts the program again only after a port conflict, and returns
/// also after Ctrl-C. After [`RunError::Requeue`], the caller must wait for the next grant.
pub async fn run_in(
    client: Client,
    host: Arc<dyn Host>,
    job: &Job,
    signals: &mut Signals,
    grant: Grant,
) -> Result<u8, RunError> {
    let held = &grant.held;
    let has_agent = grant.has_agent;
    let default = if has_agent { OnLeaseLost::Keep } else { OnLeaseLost::Stop };
    let on_lease_lost = job.on_lease_lost.unwrap_or(default);
    info!(
        name = held.name,
        worker = held.worker,
        token = held.token,
        lease = grant.lease.id(),
        ?on_lease_lost,
        "allocated ports and GPUs"
    );
    if job.terms.time_ms > 0 && held.is_hold() {
        warn!("--time has no effect in an existing hold, which has its own limit");
    }
    let may_see_foreign_use = has_agent && !held.gpus.is_empty();
    let foreign_use = foreign::warn_of_processes(client.clone(), held.clone());
    let mut tenure = Tenure::new(client, grant, on_lease_lost);
    let mut supervisor = Supervisor::new(host, job, signals, &tenure);
    let warning = tenure.deadlines.clone().warn_before_end(tenure.held.name.clone());
    let ended = tokio::select! {
        never = warning => match never {},
        ended = supervisor.supervise(&mut tenure) => ended,
        never = foreign_use, if may_see_foreign_use => match never {},
    };
    if supervisor.processes_left {
        warn!("cannot end all processes of the program; its allocation is not released");
        return ended;
    }
    let exit_code = supervisor.exit_code;
    let is_stopped = ended.as_ref().is_err_and(RunError::is_stop)
        || signals.last_termination().is_some_and(|received| received.signal == Signal::TERM);
    // After a signal, a user or a shutdown waits for this process. Without its lease, the allocation ends anyway.
    if signals.last_termination().is_none() && !matches!(ended, Err(RunError::LeaseEnds)) {
        tenure.client = tenure.client.with_timeout(RELEASE_TIMEOUT);
    }
    if tenure.held.is_hold() && !is_stopped {
        if let Some(Err(error)) = deliver(tenure.leave(), signals).await {
            warn!("the hold counts as in use until the lease expires: {error}");
        }
        return ended;
    }
    let last_reason = deliver(tenure.release(exit_code), signals).await.flatten();
    match (ended, last_reason) {
        // Another mark, such as that of `portwarden stop`, has replaced the preemption while the program was ending.
        (Err(RunError::Preempted(_)), Some(reason))
            if !matches!(reason, RunError::Preempted(_)) =>
        {
            Err(reason)
        }
        (Err(RunError::Preempted(why)), _)
            if job.requeue && signals.last_termination().is_none() =>
        {
            Err(RunError::Requeue(why))
        }
        (ended, _) => ended,
    }
}

/// Waits for the calls that report the end of the program. Returns `None` if a signal interrupts that.
async fn deliver<T>(calls: impl Future<Output = T>, signals: &mut Signals) -> Option<T> {
    let mut calls = std::pin::pin!(calls);
    if let Ok(result) = timeout(RELEASE_TIMEOUT_MIN, &mut calls).await {
        return Some(result);
    }
    warn!("the program has ended; waiting for the cluster to record that (Ctrl-C gives up)");
    // Only a new signal cancels the release. Earlier ones are discarded, because they were meant to stop the program.
    signals.last_termination();
    tokio::select! {
        result = calls => Some(result),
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
pub async fn check_host(client: &Client, host: &dyn Host, worker: &str) -> Result<bool, RunError> {
    let record = client.worker_get(worker, None).await?.worker.unwrap_or_default();
    let Some(there) = record.spec.unwrap_or_default().identity else { return Ok(false) };
    compare_identities(worker, &there, &host.identity()?)?;
    Ok(true)
}

/// Compares the identity of a worker (`there`) with that of this host (`here`); the error says how they differ.
fn compare_identities(
    worker: &str,
    there: &v1::Identity,
    here: &v1::Identity,
) -> Result<(), RunError> {
    if there.is_same_machine(here) && there.boot_id != here.boot_id {
        return Err(RunError::AgentBehind(format!(
            "the agent of worker {worker} has not registered this boot yet; the cluster would \
             reclaim an allocation that was made before that"
        )));
    }
    if !there.is_same_namespace(here) {
        let place = if there.is_same_machine(here) {
            "in another network namespace"
        } else {
            "on another machine"
        };
        return Err(RunError::Elsewhere(format!(
            "worker {worker} is {place}: its agent does not see what runs here, and a port that is free here may be \
             in use there"
        )));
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
        compare_identities("w", &here, &here).unwrap();
        for (there, says) in [
            (identity("m", "b", 2), "in another network namespace"),
            (identity("other", "b2", 1), "on another machine"),
            (identity("m", "b1", 1), "not registered this boot"),
        ] {
            let error = compare_identities("w", &there, &here).unwrap_err().to_string();
            assert!(error.contains(says), "{error}");
        }
    }
}
