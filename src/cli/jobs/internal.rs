//! The processes that submitted jobs consist of: the scheduler, and the receiver and the executor of an order.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail};
use clap::Parser as _;
use portwarden_jobs::{
    Action, INDEX, Order, Service, State, Submission, accept, schedule, with_index,
};
use portwarden_machine::logging::{LogFormat, log_to_stderr};
use portwarden_proto::v1;
use portwarden_run::signals::Signals;
use portwarden_run::{Grant, Job, RunError, check_executable, check_host, run_in};
use tracing::warn;

use crate::anywhere::host;
use crate::error::{self, usage};
use crate::globals::Globals;
use crate::output::Format;
use crate::run::{start_log, to_exit_code, to_job};
use crate::{Cli, Command, Everyday, account};

pub async fn run(role: &Path, file: &Path, globals: Globals) -> anyhow::Result<()> {
    match role.to_str() {
        Some("schedule") => {
            log_to_stderr("warn", LogFormat::Text)?;
            globals.wait_for_up(Duration::MAX).await?;
            schedule(Service::at(file), globals.patient_client()?, account::prefix()).await?;
        }
        Some("receive") => Order::receive(file, account::name())?,
        // The sender shows the last line, so the error must have no hint.
        Some("execute") => execute(file, globals).await.map_err(|error| anyhow!("{error:#}"))?,
        _ => return Err(usage("--internal: the role must be schedule, receive or execute")),
    }
    Ok(())
}

async fn execute(file: &Path, globals: Globals) -> anyhow::Result<()> {
    let (order, mut submission) = Order::read(file)?;
    let client = globals.patient_client()?;
    let check_host = async || check_host(&client.failing_fast(), &*host(), &order.worker).await;
    match &order.action {
        Action::Probe => {
            load_job(&submission, &order, &globals)?;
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
        &Action::Start { index, version, ref held } => {
            let mut job = load_job(&submission, &order, &globals)?;
            job.claim.name.clone_from(&held.name);
            job.claim.placement = Some(v1::claim::Placement::Worker(held.worker.clone()));
            if submission.spec.array.is_some() {
                job.command = job.command.iter().map(|word| with_index(word, index)).collect();
            }
            let log =
                if submission.spec.is_attached { None } else { Some(submission.open_log(index)?) };
            let grant = Grant::take_over(&client, held, check_host().await?, job.lease_ttl).await?;
            let mut signals = Signals::listen()?;
            submission.start(index, version, held)?;
            if let Some(log) = &log {
                accept(Some(log))?;
            }
            let ended = run_in(client.clone(), host(), &job, &mut signals, grant).await;
            // At the end of a session, systemd sends SIGHUP after SIGTERM.
            let is_terminated = log.is_some() && signals.last_termination().is_some();
            let (state, reason, code) = describe_end(&submission, ended, is_terminated);
            // On NFS, this lets `logs` see all output before the end. The end is also recorded after an error.
            if let Some(log) = log {
                let _ = log.sync_data();
            }
            return Ok(submission.end(index, state, &reason, code).await?);
        }
    }
    Ok(accept(None)?)
}

/// Parses the stored command line. Another machine that lacks the program is unusable, so that it does not make a whole
/// array fail.
fn load_job(submission: &Submission, order: &Order, globals: &Globals) -> anyhow::Result<Job> {
    let args = match Cli::try_parse_from(submission.program()?.words).map(|cli| cli.command) {
        Ok(Command::Everyday(Everyday::Run(args))) => *args,
        Ok(Command::Everyday(Everyday::Submit(args))) => args.run,
        _ => bail!("its version of portwarden lacks a flag of the job"),
    };
    start_log(&args, globals)?;
    let job = to_job(args, globals)?;
    let directory = &submission.spec.directory;
    std::env::set_current_dir(directory).with_context(|| directory.display().to_string())?;
    if order.is_remote && !job.command[0].to_string_lossy().contains(INDEX) {
        check_executable(&job.command[0])?;
    }
    Ok(job)
}

/// Prints the error of `run`, if there is one. Returns the state of the job, the reason, and the exit code of `run`.
fn describe_end(
    submission: &Submission,
    ended: Result<u8, RunError>,
    is_terminated: bool,
) -> (State, String, u8) {
    let interrupted = submission.spec.state_after_interruption();
    let (state, reason) = match &ended {
        Err(RunError::Requested(why) | RunError::Gone(why)) => (State::Stopped, why.clone()),
        Err(RunError::Preempted(why) | RunError::Requeue(why)) => (interrupted, why.clone()),
        _ if is_terminated => (interrupted, "a signal, for example from a shutdown".into()),
        Ok(0) => (State::Succeeded, String::new()),
        Ok(_) => (State::Failed, String::new()),
        Err(error) => (State::Failed, error.to_string()),
    };
    let code = ended.or_else(to_exit_code).unwrap_or_else(|error| {
        error::report(&error, Format::Table, false);
        error::exit_code(&error)
    });
    if state != State::Succeeded && !submission.spec.is_attached {
        let cause = if is_terminated { " after a signal" } else { "" };
        warn!("the job has ended with exit code {code}{cause}");
    }
    (state, reason, code)
}
