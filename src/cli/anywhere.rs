//! `portwarden run --anywhere`: connects the terminal and the signals of this process with a program on any machine.
//!
//! This process waits for the grant. The `run` on the granted worker takes it over, and records the exit code in a draft
//! submission. The exit code of `ssh` could not distinguish that of the program from a lost connection.

use std::io::{self, IsTerminal as _};
use std::sync::Arc;
use std::time::Duration;

use portwarden_client::{Client, ClientError, Keeper};
use portwarden_host::gpus::NoGpus;
use portwarden_host::{Host as _, Linux, wall_clock_ms};
use portwarden_jobs::{Action, Plan, Sender, Spec, State, Submission};
use portwarden_proto::v1;
use portwarden_run::signals::{self, Signals, raise_with_default_action};
use portwarden_run::{self as run, Grant, Job, RunError, SUMMARY_TARGET};
use rustix::process::Signal;
use tokio::time::Instant;
use tonic::Code;
use tracing::{info, warn};

use super::error::timed_out;
use super::globals::Globals;
use super::{account, parse, queue};

/// The confirm deadline of a job that is confirmed as soon as it starts. It frees the grant of a dead scheduler.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(120);

/// Finds the workers for a job of `run` or `submit`.
pub async fn plan(globals: &Globals, job: &Job, anywhere: bool) -> anyhow::Result<Plan> {
    let mut spec = Spec {
        claim: job.claim.clone(),
        priority: job.terms.priority,
        preemptible: job.terms.preemptible,
        time_ms: job.terms.time_ms,
        wait: job.wait,
        requeue: job.requeue,
        directory: std::env::current_dir()?,
        submitted_at_ms: wall_clock_ms(),
        connection: globals.connection_flags()?,
        origin: globals.own_worker()?,
        ..Spec::default()
    };
    if job.claim.ports.is_empty() && job.contained.is_none() {
        spec.claim.confirm_within_ms = parse::ms(HANDOVER_TIMEOUT);
    }
    Ok(Plan::new(&globals.client()?, spec, &host().identity()?, anywhere).await?)
}

/// Checks that the caller may use the other machines, and that the job can start.
pub async fn check(client: &Client, globals: &Globals, plan: &mut Plan) -> anyhow::Result<()> {
    // This request has neither a priority nor a time limit, for which the cluster could also deny it.
    if !plan.remote.is_empty()
        && let Err(error) = client.allocate_dry_run(vec![plan.spec.claim.clone()]).await
        && error.code() == Some(Code::PermissionDenied)
    {
        anyhow::bail!("{error}; a machine that has joined as a worker cannot use others");
    }
    Ok(plan.check(client, &account::store()?, globals.optional_timeout()).await?)
}

pub fn host() -> Arc<Linux> {
    Arc::new(Linux::new(Box::new(NoGpus)))
}

/// Runs the program on the worker that the cluster grants, and returns its exit code. An error can be a [`RunError`].
pub async fn run(client: &Client, job: &Job, mut plan: Plan) -> anyhow::Result<u8> {
    let mut signals = Signals::listen()?;
    let code = loop {
        let held = wait_for_grant(client, plan.request()?, job.wait, &mut signals).await?;
        let id = [v1::ClaimId { name: held.name.clone(), uid: held.uid.clone() }];
        if plan.spec.local.contains(&held.worker) {
            let has_agent = run::check_host(client, &*host(), &held.worker).await;
            let has_agent = cancel_on_error(client, &id, has_agent).await?;
            let grant = Grant::take_over(client, &held, has_agent, job.lease_ttl).await?;
            match run::run_in(client.clone(), host(), job, &mut signals, grant).await {
                Err(RunError::Requeue(why)) => warn!("{why}; waiting again"),
                ended => break ended?,
            }
            continue;
        }
        let draft = account::store().and_then(|store| Ok(store.draft(&plan.spec)?));
        let (_guard, mut draft) = cancel_on_error(client, &id, draft).await?;
        let found = client.worker_get(&held.worker, None).await;
        let worker = cancel_on_error(client, &id, found).await?.worker.unwrap_or_default();
        let attached = attach(&mut draft, &worker, held, &mut signals).await;
        if draft.withdraw_start()? {
            client.cancel(&id).await?;
            if let Some(received) = signals.last_termination() {
                return Err(RunError::Stopped(received.signal).into());
            }
            let why =
                attached.map_or_else(|error| error.to_string(), |()| "the start has failed".into());
            plan.avoid(&worker.name, &why);
            continue;
        }
        let record = &draft.jobs[&0];
        let name = &job.claim.name;
        let worker = &worker.name;
        match record.exit_code {
            Some(_) if record.state == State::Waiting => warn!("waiting again"),
            Some(code) => break code,
            None => Err(timed_out(format!(
                "outcome unknown: the connection to {worker} has ended before the program; \
                 `portwarden history --name {name}` shows whether it still runs"
            )))?,
        }
    };
    // A shell leaves its loop after Ctrl-C only if the command has died of the signal.
    let by_terminal = signals
        .last_termination()
        .map_or(has_terminal(), |it| it.sender == signals::Sender::Terminal);
    if code == queue::INTERRUPTED && by_terminal {
        raise_with_default_action(Signal::INT);
    }
    Ok(code)
}

/// Cancels a grant if a step before the start has failed. If that fails too, the grant ends at its confirm deadline.
async fn cancel_on_error<T, E>(
    client: &Client,
    id: &[v1::ClaimId],
    step: Result<T, E>,
) -> Result<T, E> {
    if step.is_err() {
        let _ = client.cancel(id).await;
    }
    step
}

async fn wait_for_grant(
    client: &Client,
    request: v1::AllocateRequest,
    wait: Option<Duration>,
    signals: &mut Signals,
) -> Result<v1::Allocation, RunError> {
    let mut waiter = Keeper::start(client.clone()).wait_for(request);
    let show = run::report_places(|text| info!(target: SUMMARY_TARGET, "{text}"));
    let granted = tokio::select! {
        granted = waiter.granted_before(wait.map(|wait| Instant::now() + wait), show) => granted.map_err(RunError::from),
        signal = signals.next_termination() => Err(RunError::Stopped(signal)),
    };
    // If this fails, the request ends with its lease.
    let _: Result<(), ClientError> = waiter.cancel().await;
    Ok(granted?.pop().unwrap_or_default())
}

/// Runs `ssh` until it ends. It cannot forward signals, so each one is a further order.
async fn attach(
    draft: &mut Submission,
    worker: &v1::Worker,
    held: v1::Allocation,
    signals: &mut Signals,
) -> io::Result<()> {
    let mut sender = Sender::new(draft, worker);
    // The probe finds the destination, without showing the errors of the other one.
    sender.send(Action::Probe).await?;
    let start = Action::Start { index: 0, version: 0, held: held.into() };
    let (mut ssh, _files) = sender.attach(start, has_terminal())?;
    loop {
        let signal = tokio::select! {
            ended = ssh.wait() => return ended.map(drop),
            received = signals.next() => received.signal,
        };
        if signals::SUSPENDING.contains(&signal) {
            raise_with_default_action(signal);
        } else if signals::TERMINATING.contains(&signal) && draft.withdraw_start()? {
            return Ok(());
        } else if ![Signal::CONT, Signal::WINCH].contains(&signal)
            && let Err(error) = sender.send(Action::Signal(signal.as_raw())).await
        {
            warn!("cannot forward signal {}: {error}", signal.as_raw());
            if signals::TERMINATING.contains(&signal) {
                return Ok(());
            }
        }
    }
}

/// A remote terminal would merge stdout and stderr, and change the bytes of a pipe.
fn has_terminal() -> bool {
    io::stdin().is_terminal() && io::stdout().is_terminal() && io::stderr().is_terminal()
}
