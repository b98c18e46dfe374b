//! `portwarden jobs`: lists the submitted jobs of this user, and resumes them after a reboot.

mod internal;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use itertools::Itertools as _;
use portwarden_client::{Client, ClientError};
use portwarden_jobs::{Record, Spec, State, Submission};
use portwarden_machine::logging::{LogFormat, log_to_stderr};
use portwarden_proto::v1;
use serde::Serialize;

use super::anywhere::free_elsewhere;
use super::error::CliError;
use super::globals::Globals;
use super::layout::Kind::{Elastic, Fixed, Name, Optional, Remark, Wide};
use super::layout::Table;
use super::run::own_worker;
use super::{account, output, submit};

/// The timeout for the reasons of waiting jobs. All other columns need no cluster.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Debug, clap::Args)]
#[command(after_long_help = "Examples:
  portwarden jobs
  portwarden jobs sweep                 # one row for each job of the array
  portwarden jobs sweep --retry
  portwarden jobs -o wide               # also the log files

A job is waiting, running, succeeded, failed, stopped, or interrupted by a
reboot or a preemption. Jobs and their output are kept for 30 days after their
end. `portwarden queue` and `portwarden list` show the jobs of all users.

On the machine of `submit`, the command also resumes the jobs after a reboot.")]
pub struct Args {
    /// Show only these jobs, and each job of these arrays
    #[arg(value_name = "NAME")]
    names: Vec<String>,
    /// Submit the failed and interrupted ones among them again
    #[arg(long, requires = "names")]
    retry: bool,
    /// Run a background process of the jobs; only portwarden itself passes this flag
    #[arg(long, num_args = 2, value_names = ["ROLE", "FILE"], help_heading = "Advanced")]
    internal: Vec<PathBuf>,
}

#[derive(Serialize)]
struct Job {
    name: String,
    state: State,
    worker: Option<String>,
    exit_code: Option<u8>,
    reason: Option<String>,
    array: Option<String>,
    submitted_on: String,
    submitted_at_ms: u64,
    started_at_ms: Option<u64>,
    ended_at_ms: Option<u64>,
    log: PathBuf,
}

/// The names that the cluster has, each with the reason to show if its job waits.
type Reasons = BTreeMap<String, String>;

pub async fn run(args: Args, globals: Globals) -> anyhow::Result<()> {
    if let [role, file] = &args.internal[..] {
        return internal::run(role, file, globals).await;
    }
    log_to_stderr("warn", LogFormat::Plain)?;
    let (store, here) = (account::store()?, own_worker(&globals)?);
    let named = args.names.iter().map(|name| account::find_jobs(name).map(|(found, _)| found));
    let mut submissions =
        if args.names.is_empty() { store.list()? } else { named.try_collect()? };
    // A dependency must wait again before the jobs that follow it.
    submissions.sort_by_key(Submission::id);
    for submission in &mut submissions {
        if args.names.is_empty() {
            submission.refresh()?;
        }
        if submission.spec.origin == here {
            submission.reap(&submission.spec.local.clone())?;
        }
        if args.retry {
            retry(submission, &here)?;
            store.notify()?;
        }
    }
    let active = submissions.iter().filter(|it| it.is_active()).map(|it| &it.spec).collect_vec();
    submit::resume(&store, active.iter().copied(), &here);
    let client = globals.client()?.with_timeout(globals.timeout.unwrap_or(QUEUE_TIMEOUT));
    let reasons = fetch_reasons(&client, &active).await.unwrap_or_else(|error| {
        output::note(&format!("cannot read the queue: {error}"));
        Reasons::new()
    });
    let jobs_of = |it: &Submission| {
        it.jobs.keys().map(|index| describe(it, *index, &reasons, &here)).collect_vec()
    };
    let jobs = submissions.iter().map(jobs_of).collect_vec();
    output::print(globals.output, &jobs.iter().flatten().collect_vec(), || {
        let rows = match args.names.is_empty() || args.retry {
            true => jobs.iter().map(Vec::as_slice).collect_vec(),
            false => jobs.iter().flat_map(|jobs| jobs.chunks(1)).collect(),
        };
        table(&rows).render(globals.output)
    })
}

fn retry(submission: &mut Submission, here: &str) -> anyhow::Result<()> {
    let (name, origin) = (submission.spec.claim.name.clone(), &submission.spec.origin);
    if origin != here {
        return Err(CliError::Conflict(format!(
            "{name} was submitted on {origin}; run this command there"
        ))
        .into());
    }
    let mut count = 0;
    for index in
        [State::Failed, State::Interrupted].map(|state| submission.in_state(state)).concat()
    {
        let ended = Record { is_stopping: false, ..submission.jobs[&index].clone() };
        if submission.advance(index, ended.next(State::Waiting, ""))? {
            submission.log(index, "the job was submitted again")?;
            count += 1;
        }
    }
    output::note(&format!("failed and interrupted jobs of {name} that wait again: {count}"));
    Ok(())
}

/// Reads the user's requests and allocations, and mentions free GPUs on other machines.
async fn fetch_reasons(client: &Client, active: &[&Spec]) -> Result<Reasons, ClientError> {
    let Some(first) = active.first() else { return Ok(Reasons::new()) };
    let request = v1::ListQueueRequest { name_prefix: account::prefix(), ..Default::default() };
    let waiting = client.queue(request).await?.items;
    let request = v1::ListRequest { name_prefix: account::prefix(), ..Default::default() };
    let held = client.list(request).await?.items.into_iter().map(|held| match held.phase() {
        v1::Phase::Reserved => (held.name, format!("starts on {}", held.worker)),
        _ => (held.name, "waits for the end of its earlier allocation".into()),
    });
    let last = first.request(first.last_index()).claims.remove(0);
    free_elsewhere(client, last).await.iter().for_each(|hint| output::note(hint));
    Ok(waiting.into_iter().map(|it| (it.name().into(), it.reason)).chain(held).collect())
}

fn describe(submission: &Submission, index: u32, reasons: &Reasons, here: &str) -> Job {
    let (spec, record) = (&submission.spec, &submission.jobs[&index]);
    let (name, waits) = (spec.name_of(index), record.state == State::Waiting);
    let throttle = spec.array.as_ref().and_then(|array| array.throttle);
    let mut reason = match (reasons.get(&name), throttle) {
        (Some(reason), _) if waits => reason.clone(),
        _ if !waits || !record.reason.is_empty() => record.reason.clone(),
        (_, Some(throttle)) if spec.after.is_empty() => format!("{throttle} may run at a time"),
        _ => spec.after.iter().map(|it| format!("starts after {}", it.name)).join("; "),
    };
    // The record is outdated if the scheduler on the other machine has ended.
    if spec.origin != here && record.state.is_active() && !reasons.contains_key(&name) {
        let what = output::non_empty(&reason).unwrap_or("not found in the cluster");
        reason = format!("{what}; after a reboot of {}, run `portwarden jobs` there", spec.origin);
    }
    let start = record.start.as_ref().filter(|_| !waits);
    Job {
        name,
        state: record.state,
        worker: start.map(|start| start.worker.clone()),
        exit_code: record.exit_code.filter(|_| !waits),
        reason: Some(reason).filter(|reason| !reason.is_empty()),
        array: spec.array.as_ref().map(|_| spec.claim.name.clone()),
        submitted_on: spec.origin.clone(),
        submitted_at_ms: spec.submitted_at_ms,
        started_at_ms: start.map(|start| start.at_ms),
        ended_at_ms: (!record.state.is_active()).then_some(record.at_ms),
        log: submission.log_file(index),
    }
}

/// A row has one job, or all jobs of an array.
fn table<'a>(rows: &'a [&'a [Job]]) -> Table<'a, &'a [Job]> {
    let states = |jobs: &&[Job]| match jobs {
        [job] => job.state.to_string(),
        _ => {
            let counts = jobs.iter().map(|job| job.state).sorted().dedup_with_count();
            counts.map(|(count, state)| format!("{count} {state}")).join(", ")
        }
    };
    let run_time = |jobs: &&[Job]| {
        let started = jobs.iter().filter_map(|job| job.started_at_ms).min()?;
        Some(match jobs.iter().try_fold(started, |last, job| Some(job.ended_at_ms?.max(last))) {
            Some(ended) => output::duration(ended - started),
            None => output::since(started),
        })
    };
    let reason = |jobs: &&[Job]| {
        let explained = jobs.iter().filter(|job| job.reason.is_some());
        explained.min_by_key(|job| job.state).and_then(|job| job.reason.clone()).unwrap_or_default()
    };
    Table::of(rows)
        .column(Name, "NAME", |jobs| {
            jobs.get(1).and_then(|it| it.array.as_ref()).unwrap_or(&jobs[0].name)
        })
        .column(Fixed, "STATE", states)
        .column(Elastic, "WORKER", |jobs| {
            jobs.iter().flat_map(|job| &job.worker).sorted().dedup().join(",")
        })
        .column(Optional, "EXIT", |jobs| {
            jobs.iter().flat_map(|job| job.exit_code).max().iter().join("")
        })
        .column(Fixed, "TIME", |jobs| run_time(jobs).unwrap_or_default())
        .column(Fixed, "AGE", |jobs| output::since(jobs[0].submitted_at_ms))
        .column(Wide, "SUBMITTED ON", |jobs| &jobs[0].submitted_on)
        .column(Wide, "LOG", |jobs| jobs[0].log.display())
        .column(Remark, "REASON", reason)
}
