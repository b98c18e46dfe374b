//! `portwarden run`: runs a program, and holds its ports and GPUs for exactly as long as it runs.
//!
//! The normal path:
//!
//! 1. Request the ports and GPUs on a new lease, wait for them, and collect the grant
//!    ([`acquire`]).
//! 2. Probe each port by binding it ([`ports`]), then start the program with the ports in its
//!    environment and arguments ([`program`]).
//! 3. Wait until the program listens on its ports ([`readiness`]) and can serve ([`health`]), then
//!    confirm the allocation. The confirmation contains a handle of the program, which the worker's
//!    agent watches.
//! 4. Keep the lease alive ([`holder`]) and forward signals ([`crate::child`]) until the program
//!    has ended.
//! 5. Release the allocation and return the program's exit code.
//!
//! Exceptions:
//!
//! - The allocation fails with a transient error: `run` retries ([`acquire`]).
//! - A port is in use: `run` reports the conflict, and tries the next port. From the second
//!   conflict on, it reports all ports in use ([`ports::list_in_use`]). [`supervisor`] has the rule
//!   for a program that was already started.
//! - The program is the client of a container engine, such as `docker run`: see [`container`],
//!   and [`container_check`] for the commands that are refused.
//! - `run` receives SIGTERM: the instance leaves service discovery before the program gets the
//!   signal ([`drain`]).
//! - The allocation is preempted: `run` stops the program. With [`JobSpec::requeue`], it starts
//!   again at step 1.
//! - The time limit is over, or the cluster stops the program for another reason: see
//!   [`deadlines`]. Each stop begins with a [`notice`].
//! - Another process has waited for the allocation: step 1 is only [`Acquirer::collect`].
//! - A scheduler has requested the allocation, and names it with `--grant`: see [`handover`].
//! - The caller has a hold with the name of the job: the program runs in it ([`reuse`]).
//! - The program is one rank of a job on several machines: see [`gang`] and [`position`].
//! - The grant is one rank of a server on several machines: see [`server_rank`].
//! - The lease is lost: see [`holder`].
//! - `run` itself is killed: the kernel kills the program, and its process group if it has its own
//!   ([`kill_switch`]). The agent finds other survivors by their environment, and the allocation
//!   stays. An agent with `--enforce` kills them.
//!
//! Invariant: `run` releases an allocation only after every process that the program has started
//! has ended, including daemons that have left its process group. A release tells the cluster that
//! the ports are free.

mod acquire;
mod child;
mod code;
mod container;
mod container_check;
mod deadlines;
mod drain;
mod engine_calls;
mod error;
mod freeze;
mod gang;
mod gpu_names;
mod gpu_warnings;
mod handover;
mod health;
mod holder;
mod inherited;
mod kill_switch;
mod machine;
mod memory;
mod monitor;
mod notice;
mod ports;
mod position;
mod program;
mod ranks;
mod readiness;
mod remains;
mod reuse;
mod server_rank;
mod shell;
pub mod signals;
mod spec;
mod supervisor;
#[cfg(test)]
mod testing;
mod torchrun_port;
mod waiting;

use std::sync::Arc;
use std::time::Duration;

use portwarden_client::Client;
use portwarden_enforce::client::wait_for_rules;
use portwarden_enforce::{USER_LABEL, is_enforced};
use portwarden_probes::TOKEN_VARIABLE;
use portwarden_proto::v1;
use rustix::process::Signal;
use tokio::time::timeout;
use tracing::{info, warn};

pub use self::acquire::{Acquirer, Launch};
pub use self::code::{Code, Source};
pub use self::container::ContainerSource;
pub use self::error::RunError;
pub use self::gang::{Halt, Membership};
pub use self::holder::Grant;
use self::holder::Holder;
pub use self::inherited::inherited_variables;
pub use self::machine::{Machine, ThisMachine, check_host, host};
pub use self::position::Position;
pub use self::program::{
    check_executable, names_cidfile, replace as replace_placeholders, summary, tunnel_advice,
};
pub use self::ranks::{rank_name, rank_of, split_rank};
pub use self::remains::Remains;
pub use self::shell::Word;
use self::signals::{Received, Sender, Signals, raise_with_default_action};
pub use self::spec::{GrantSpec, JobSpec, OnLeaseLost, RETRY_TIMEOUT, Ready, SUMMARY_TARGET};
use self::supervisor::Supervisor;
pub use self::torchrun_port::may_span_machines;
pub use self::waiting::report_places;

/// Longest wait of `hold` for an enforcing agent.
const HOLD_RULES_TIMEOUT: Duration = Duration::from_secs(10);
/// The release is retried for this long during an outage. Without it, the history would lack the
/// exit code.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(60);
/// The release is tried for at least this long, even if signals arrive that ask `run` to stop.
const RELEASE_TIMEOUT_MIN: Duration = Duration::from_secs(5);

/// Runs a program until it ends. Returns its exit code as a shell does: 128 plus the signal's
/// number if a signal ended it.
///
/// With `handed_over`, the program runs in the grant that has this fencing token and the name of
/// the job.
///
/// The future must run on the main thread, because it takes over the signals and the children of
/// this process.
pub async fn run(
    client: Client,
    mut job: JobSpec,
    handed_over: Option<u64>,
) -> Result<u8, RunError> {
    const CTRL_C: Received = Received { signal: Signal::INT, sender: Sender::Terminal };
    const INTERRUPTED: u8 = 128 + Signal::INT.as_raw() as u8;
    let mut signals = Signals::listen()?;
    let ended = loop {
        match run_job(&client, &mut job, handed_over, &mut signals).await {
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

/// The environment variables for the programs that a user starts in a hold. They lack the token, by
/// which `run` and the agent recognise the processes of a supervised program.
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

/// The variables that hide all GPUs from a program.
pub fn hiding_variables() -> Vec<(String, String)> {
    let mut env = program::environment(&Default::default(), false, gpu_names::Indexes::Nowhere);
    env.retain(|(key, _)| key.ends_with("_VISIBLE_DEVICES"));
    env
}

/// Acquires a hold, or finds the caller's hold with this name. No process has to keep it alive.
pub async fn hold(client: &Client, mut spec: GrantSpec) -> Result<v1::Allocation, RunError> {
    // The caller may have a token in place of a Unix account, and a hold has no process that shows
    // its user.
    if let Some(v1::claim::Placement::Worker(worker)) = &spec.claim.placement
        && is_enforced(worker)?
    {
        let uid = rustix::process::getuid().as_raw();
        spec.claim.labels.entry(USER_LABEL.into()).or_insert(uid.to_string());
    }
    let mut signals = Signals::listen()?;
    let mut acquirer = Acquirer::new(client, Arc::new(ThisMachine), spec, Launch::Never);
    let allocation = unless_signalled(acquirer.wait_for_grant(), &mut signals).await;
    acquirer.abandon().await;
    match allocation? {
        // A grant needs a confirmation, so that the grant of a dead client expires.
        held if held.phase() == v1::Phase::Reserved => {
            Ok(client.confirm(&held).await?.allocation.unwrap_or_default())
        }
        held => Ok(held),
    }
}

/// Runs a step before the start of a program, unless a signal asks this process to end.
pub async fn unless_signalled<T>(
    step: impl Future<Output = Result<T, RunError>>,
    signals: &mut Signals,
) -> Result<T, RunError> {
    tokio::select! {
        done = step => done,
        signal = signals.next_termination() => Err(RunError::Stopped(signal)),
    }
}

async fn run_job(
    client: &Client,
    job: &mut JobSpec,
    handed_over: Option<u64>,
    signals: &mut Signals,
) -> Result<u8, RunError> {
    let mut acquirer =
        Acquirer::new(client, Arc::new(ThisMachine), job.grant.clone(), Launch::Here);
    let acquire = async {
        match handed_over {
            Some(token) => handover::collect(&mut acquirer, job, token).await,
            None => acquirer.acquire(job.contained.is_some()).await,
        }
    };
    let grant = unless_signalled(acquire, signals).await;
    acquirer.abandon().await;
    run_in(client.clone(), job, signals, grant?, || {}).await
}

/// Like [`run`], in a collected grant. It starts the program again only after a port conflict, and
/// returns also after Ctrl-C. After [`RunError::Requeue`], the caller must wait for the next grant.
///
/// `on_finish` is called before the release, unless a preemption or a signal has interrupted the
/// program.
pub async fn run_in(
    client: Client,
    job: &JobSpec,
    signals: &mut Signals,
    grant: Grant,
    on_finish: impl FnOnce(),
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

    let has_watched_gpus = has_agent && !held.gpus.is_empty();
    let gpu_warnings = gpu_warnings::warn_of_trouble(client.clone(), held.clone());
    // The processes of a container do not descend from this one.
    let has_memory = held.memory_bytes > 0 && job.contained.is_none();
    let memory = memory::watch(held.memory_bytes);

    let mut holder = Holder::new(client, grant, on_lease_lost);
    let mut supervisor = Supervisor::new(host(), job, signals, &holder);
    let warning = holder.deadlines.clone().warn_before_end(holder.held.name.clone());
    let ended = tokio::select! {
        never = warning => match never {},
        ended = supervisor.supervise(&mut holder) => ended,
        never = gpu_warnings, if has_watched_gpus => match never {},
        never = memory, if has_memory => match never {},
    };

    let Supervisor { processes_left, exit_code, .. } = supervisor;
    if signals.last_termination().is_none() && !matches!(ended, Err(RunError::Preempted(_))) {
        on_finish();
    }
    if processes_left {
        warn!("cannot end all processes of the program; its allocation is not released");
        return ended;
    }

    let is_stopped = ended.as_ref().is_err_and(RunError::is_stop)
        || signals.last_termination().is_some_and(|received| received.signal == Signal::TERM);
    // After a signal, a user or a shutdown waits for this process. Without its lease, the
    // allocation ends anyway.
    if signals.last_termination().is_none() && !matches!(ended, Err(RunError::LeaseEnds)) {
        holder.client = holder.client.with_timeout(RELEASE_TIMEOUT);
    }
    if holder.held.is_hold() && !is_stopped {
        if let Some(Err(error)) = deliver(holder.leave(), signals).await {
            warn!("the hold counts as in use until the lease expires: {error}");
        }
        return ended;
    }

    // A rank that another one has stopped has no stop mark, so 0 would be a success in the history.
    let is_halted = holder.gang.is_some() && matches!(ended, Err(RunError::Requested(_)));
    let terminated = 128 + Signal::TERM.as_raw() as u8;
    let exit_code = exit_code.map(|code| if is_halted && code == 0 { terminated } else { code });
    let last_reason = deliver(holder.release(exit_code), signals).await.flatten();
    match (ended, last_reason) {
        // Another mark, such as that of `portwarden stop`, has replaced the preemption while the
        // program was ending.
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

/// Waits for the calls that report the end of the program. Returns `None` if a signal interrupts
/// that.
async fn deliver<T>(calls: impl Future<Output = T>, signals: &mut Signals) -> Option<T> {
    let mut calls = std::pin::pin!(calls);
    if let Ok(result) = timeout(RELEASE_TIMEOUT_MIN, &mut calls).await {
        return Some(result);
    }
    warn!("the program has ended; waiting for the cluster to record that (Ctrl-C gives up)");
    // Only a new signal cancels the release. Earlier ones are discarded, because they were meant to
    // stop the program.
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
