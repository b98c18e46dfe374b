//! Executes an order on its worker. For a start, this process is the job's `run`.

use std::sync::Arc;

use portwarden_client::Client;
use portwarden_proto::v1;
use portwarden_run::signals::Signals;
use portwarden_run::{RunError, ThisMachine, check_executable, check_host, run_in};
use tracing::warn;

use crate::array::INDEX;
use crate::attempt::End;
use crate::error::Result;
use crate::files;
use crate::order::{Action, Order, accept};
use crate::rank::Rank;
use crate::record::State;
use crate::submission::Submission;

/// `report` prints an error of `run`, and returns its exit code.
pub async fn execute(
    client: Client,
    order: Order,
    mut submission: Submission,
    report: fn(RunError) -> u8,
) -> Result {
    let check_host = async || check_host(&client.failing_fast(), &ThisMachine, &order.worker).await;
    match &order.action {
        Action::Probe => {
            enter_directory(&submission, &order)?;
            files::check_writable(&submission.dir)?;
            check_host().await?;
        }
        Action::Reap => {
            check_host().await?;
            submission.refresh()?;
            submission.reap(std::slice::from_ref(&order.worker))?;
        }
        Action::Signal(number) => {
            submission.refresh()?;
            if let Some(start) = submission.jobs[&0].running() {
                start.signal(*number)?;
            }
        }
        Action::Start { index, version, held } => {
            enter_directory(&submission, &order)?;
            return run_job(client, submission, *index, *version, held, report).await;
        }
    }
    Ok(accept(None)?)
}

/// Another machine that lacks the program is unusable, so that it does not make a whole array fail.
fn enter_directory(Submission { spec, .. }: &Submission, order: &Order) -> Result {
    std::env::set_current_dir(&spec.directory).map_err(files::at(&spec.directory))?;
    let program = &spec.job.command[0];
    if order.is_remote && !program.to_string_lossy().contains(INDEX) {
        check_executable(program)?;
    }
    Ok(())
}

async fn run_job(
    client: Client,
    mut submission: Submission,
    index: u32,
    version: u32,
    offer: &v1::Allocation,
    report: fn(RunError) -> u8,
) -> Result {
    let is_detached = !submission.spec.is_attached;
    let rank = Rank::of(&submission, index, offer);
    let number = rank.as_ref().map_or(0, |rank| rank.number);
    let log = is_detached.then(|| submission.open_log(index, number)).transpose()?;
    let machine = Arc::new(ThisMachine);
    let grant = match submission.collect(&client, machine, index, offer).await {
        // The job waits again, and the machine is not at fault.
        Err(RunError::GrantLost(_)) if is_detached => return Ok(accept(None)?),
        collected => collected?,
    };
    let mut signals = Signals::listen()?;
    let mut grant = match &rank {
        Some(rank) => rank.get_ready(&client, &submission, version, grant, &mut signals).await?,
        None => submission.start(&client, &ThisMachine, index, version, grant).await?,
    };
    if is_detached {
        accept(log.as_ref())?;
    }
    // A rank waits only now, because its worker gets no further order until it has accepted this
    // one.
    if let Some(rank) = &rank {
        match rank.start(&client, &mut submission, version, grant, &mut signals).await? {
            Some(started) => grant = started,
            None => return Ok(()),
        }
    }
    if let Err(error) = submission.context().and_then(|context| context.warn_of_differences()) {
        warn!("cannot check the limits of the job: {error}");
    }
    let job = submission.spec.job_of(index);
    let finish = || rank.as_ref().map_or_else(|| submission.finish(index), Rank::finish);
    let ended = run_in(client, &job, &mut signals, grant, finish).await;

    // At the end of a session, systemd sends SIGHUP after SIGTERM.
    let is_terminated = is_detached
        && signals.last_termination().is_some()
        && rank.as_ref().map_or_else(|| submission.is_unfinished(index), Rank::is_unfinished)?;
    let interrupted = submission.spec.state_after_interruption();
    let (state, reason) = match &ended {
        Err(RunError::Requested(why) | RunError::Gone(why)) => (State::Stopped, why.clone()),
        Err(RunError::Preempted(why) | RunError::Requeue(why)) => (interrupted, why.clone()),
        _ if is_terminated => (interrupted, "a signal, for example from a shutdown".into()),
        Ok(0) => (State::Succeeded, String::new()),
        Ok(_) => (State::Failed, String::new()),
        Err(error) => (State::Failed, error.to_string()),
    };
    let continues = matches!(ended, Err(RunError::Expired(_))) && submission.may_continue(index);
    let code = ended.unwrap_or_else(report);
    if let Some(log) = log {
        if state != State::Succeeded && !continues {
            let cause = if is_terminated { " after a signal" } else { "" };
            warn!("the job has ended with exit code {code}{cause}");
        }
        // On NFS, this lets `logs` see all output before the end. The end is also recorded after an
        // error.
        let _ = log.sync_data();
    }
    match rank {
        Some(rank) => {
            rank.end(&mut submission, End { state, code: Some(code), reason, continues }).await
        }
        None if continues => submission.continue_later(index, code).await,
        None => submission.end(index, state, &reason, code).await,
    }
}
