//! `portwarden run --anywhere`: connects the terminal and the signals of this process with a
//! program on any machine.
//!
//! This process waits for the grant. The `run` on the granted worker collects it, and records the
//! exit code in a draft submission. The exit code of `ssh` could not distinguish that of the
//! program from a lost connection.

use std::io::{self, IsTerminal as _};
use std::sync::Arc;

use portwarden_client::Client;
use portwarden_proto::v1;
use portwarden_run::signals::{self, Signals, raise_with_default_action};
use portwarden_run::{Acquirer, Launch, RunError, ThisMachine, run_in, unless_signalled};
use rustix::process::Signal;
use tracing::warn;

use super::attached_gang::run_gang;
use super::plan::Plan;
use crate::error::{JobError, Result};
use crate::runner::order::{Action, Sender};
use crate::store::Store;
use crate::store::record::State;
use crate::store::submission::Submission;

/// Runs the program on the worker that the cluster grants, and returns its exit code.
pub async fn run_attached(client: &Client, store: &Store, mut plan: Plan) -> Result<u8> {
    let mut signals = Signals::listen()?;
    let code = loop {
        let spec = plan.spec.job.grant.clone();
        let mut acquirer = Acquirer::new(client, Arc::new(ThisMachine), spec, Launch::Anywhere);
        let ended = run_once(client, store, &mut plan, &mut acquirer, &mut signals).await;
        acquirer.abandon().await;
        match ended {
            Err(JobError::Run(RunError::Requeue(why))) => warn!("{why}; waiting again"),
            ended => break ended?,
        }
    };

    // A shell leaves its loop after Ctrl-C only if the command has died of the signal.
    let by_terminal = signals
        .last_termination()
        .map_or(has_terminal(), |received| received.sender == signals::Sender::Terminal);
    if i32::from(code) == 128 + Signal::INT.as_raw() && by_terminal {
        raise_with_default_action(Signal::INT);
    }
    Ok(code)
}

/// Tries grants until the program has started in one of them, and returns its exit code.
async fn run_once(
    client: &Client,
    store: &Store,
    plan: &mut Plan,
    acquirer: &mut Acquirer,
    signals: &mut Signals,
) -> Result<u8> {
    loop {
        acquirer.place(plan.placement()?);
        let allocation = unless_signalled(acquirer.wait_for_grant(), signals).await?;
        let v1::Allocation { name, worker, .. } = &allocation;

        if plan.spec.nodes().is_some() {
            let allocations = acquirer.allocations().to_vec();
            if let Some(code) = run_gang(client, store, plan, allocations, signals).await? {
                return Ok(code);
            }
        } else if plan.spec.local.contains(worker) {
            let job = &plan.spec.job;
            match unless_signalled(acquirer.collect(&allocation, job.contained.is_some()), signals)
                .await
            {
                Err(lost @ RunError::GrantLost(_)) => warn!("{lost}; requesting it again"),
                grant => return Ok(run_in(client.clone(), job, signals, grant?, || {}).await?),
            }
        } else if allocation.is_hold() && !plan.can_use(worker) {
            return Err(JobError::Conflict(format!(
                "{name} is a hold on {worker}, where the program cannot start"
            )));
        } else if let Some(code) = run_remotely(client, store, plan, allocation, signals).await? {
            return Ok(code);
        }
    }
}

/// Returns `None` if the program has certainly not started. The plan then avoids the worker.
async fn run_remotely(
    client: &Client,
    store: &Store,
    plan: &mut Plan,
    allocation: v1::Allocation,
    signals: &mut Signals,
) -> Result<Option<u8>> {
    let (_guard, mut draft) = store.draft(&plan.spec)?;
    let worker = client.worker_get(&allocation.worker, None).await?.worker.unwrap_or_default();
    let attached = attach(&mut draft, &worker, allocation, signals).await;

    let worker = &worker.name;
    if draft.withdraw_start()? {
        if let Some(received) = signals.last_termination() {
            return Err(RunError::Stopped(received.signal).into());
        }
        let why =
            attached.map_or_else(|error| error.to_string(), |()| "the start has failed".into());
        plan.avoid(worker, &why);
        return Ok(None);
    }

    let record = &draft.jobs[&0];
    match record.exit_code() {
        Some(_) if record.state() == State::Waiting => {
            Err(RunError::Requeue(record.reason.clone()).into())
        }
        Some(code) => Ok(Some(code)),
        None => Err(JobError::OutcomeUnknown(format!(
            "the connection to {worker} has ended before the program; `portwarden history --name \
             {}` shows whether it still runs",
            plan.spec.claim().name
        ))),
    }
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
