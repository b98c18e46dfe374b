//! `portwarden jobs`: lists the submitted jobs of this user, and resumes them after a reboot.

mod internal;

use std::path::PathBuf;
use std::time::Duration;

use itertools::Itertools as _;
use portwarden_daemon::logging::{LogFormat, log_to_stderr};
use portwarden_jobs::{
    Cluster, Record, State, Status, Submission, Update, View, free_elsewhere, resume,
    start_standbys,
};

use crate::globals::Globals;
use crate::layout::Kind::{Elastic, Fixed, Name, Optional, Remark, Wide};
use crate::layout::Table;
use crate::{account, output, parse};

/// The states from which a job can be submitted again. The first two are the default.
const RETRIED: [&str; 3] = ["failed", "interrupted", "stopped"];

#[derive(Debug, clap::Args)]
#[command(after_long_help = "Examples:
  portwarden jobs
  portwarden jobs sweep                 # one row for each job of the array
  portwarden jobs sweep --retry --time 8h
  portwarden jobs -o wide               # also the log files

A job is waiting, running, succeeded, failed, stopped, or interrupted by a
reboot, a preemption or an eviction. `running?` means that its machine has lost
contact. For an array, GPUS is the number in use, and TIME is that of its
longest job. ATTEMPT counts the starts, and TIME is that of the last one. Jobs
and their output stay until you delete the directory of their log files.

`portwarden get NAME` has the details of one job. `portwarden queue` and `list`
show the jobs of all users.

The command also resumes the jobs after a reboot, and lets this machine take
them over while the machine of `submit` is down.")]
pub struct Args {
    /// Show only these jobs, and each job of these arrays
    #[arg(value_name = "NAME")]
    names: Vec<String>,
    /// Submit the failed and interrupted ones again; or those in these states, as with
    /// --retry=stopped
    #[arg(long, value_name = "STATE", requires = "names", value_delimiter = ',')]
    #[arg(num_args = 0.., require_equals = true, default_missing_values = &RETRIED[..2])]
    #[arg(value_parser = parse::choice(
        RETRIED,
        [State::Failed, State::Interrupted, State::Stopped],
    ))]
    retry: Vec<State>,
    /// With --retry: new time limit, such as 8h (1s to 3650d)
    #[arg(long, value_name = "DURATION", requires = "retry", value_parser = parse::time)]
    time: Option<Duration>,
    /// With --retry: new priority, -1000 to 1000
    #[arg(
        long,
        value_name = "N",
        requires = "retry",
        allow_negative_numbers = true,
        value_parser = parse::priority
    )]
    priority: Option<i32>,
    /// Run a background process of the jobs; only portwarden itself passes this flag
    #[arg(long, num_args = 2, value_names = ["ROLE", "FILE"], hide = true)]
    internal: Vec<PathBuf>,
}

impl Args {
    /// Whether this process is the scheduler, which needs a runtime with a single thread.
    pub fn is_scheduler(&self) -> bool {
        self.internal.first().is_some_and(|role| role.as_os_str() == internal::SCHEDULE)
    }
}

pub async fn run(args: Args, globals: Globals) -> anyhow::Result<()> {
    if let [role, file] = &args.internal[..] {
        return internal::run(role, file, globals).await;
    }

    log_to_stderr("warn", LogFormat::Plain)?;
    let store = account::store()?;
    let named = args.names.iter().map(|name| account::find_jobs(name));
    let mut submissions =
        if args.names.is_empty() { store.list()? } else { named.try_collect()? };

    // A dependency must wait again before the jobs that follow it.
    submissions.sort_by_key(Submission::id);
    for submission in &mut submissions {
        if args.names.is_empty() {
            submission.refresh()?;
        }
        if !args.retry.is_empty() {
            retry(submission, &args, &globals).await?;
            store.notify_retry()?;
        }
    }

    let jobs = statuses(&mut submissions, &globals).await?;
    if !args.retry.is_empty() {
        // The standbys have exited with the last active job.
        let limit = globals.optional_timeout();
        let client = globals.client()?.with_timeout(limit);
        start_standbys(&client, &submissions, &globals.own_worker()?, limit).await;
    }

    if let Some(job) = jobs.iter().flatten().find(|job| job.stale) {
        output::note(&format!("{} may have ended: {}", job.name, job.next_step(&job.name)));
    }

    let per_row = if args.names.is_empty() || !args.retry.is_empty() { usize::MAX } else { 1 };
    let rows = jobs.iter().flat_map(|jobs| jobs.chunks(per_row)).collect_vec();
    let json = jobs.iter().flatten().collect_vec();
    output::print(globals.output, &json, || table(&rows).render(globals.output))
}

async fn retry(submission: &mut Submission, args: &Args, globals: &Globals) -> anyhow::Result<()> {
    let update = Update { priority: args.priority, time_ms: args.time.map(parse::ms) };
    if args.priority.is_some() || args.time.is_some() {
        submission.check_quota(&globals.client()?, submission.indexes()[0], update).await?;
    }

    // The jobs that have ended can wait again without the cluster.
    let client = globals.client()?.with_timeout(globals.optional_timeout());
    if Cluster::of(&client).await.is_ok_and(|cluster| !submission.spec.belongs_to(&cluster)) {
        return Err(submission.wrong_cluster().into());
    }
    if let Err(error) = submission.check_for_removals(&client).await {
        output::note(&format!("cannot check for removed machines: {error}"));
    }

    let count = submission.retry(&args.retry, update)?;
    let name = &submission.spec.claim().name;
    let states = args.retry.iter().join(",");
    output::note(&format!("jobs of {name} that wait again after --retry={states}: {count}"));
    Ok(())
}

/// Resumes the submissions of this machine, and returns the jobs of each submission. A full disk
/// and an outage of the cluster cause only a note.
pub(crate) async fn statuses(
    submissions: &mut [Submission],
    globals: &Globals,
) -> anyhow::Result<Vec<Vec<Status>>> {
    let store = account::store()?;
    let mut view = View { here: globals.own_worker()?, ..View::default() };
    if !submissions.is_empty()
        && let Err(error) = store.check_writable()
    {
        output::note(&format!("{error}; no job starts until that works"));
        view.disk_error = Some(error.to_string());
    }

    for submission in
        submissions.iter_mut().filter(|submission| submission.spec.origin == view.here)
    {
        if let Err(error) = submission.reap(&submission.spec.local.clone()) {
            output::note(&format!("cannot record the end of a job: {error}"));
        }
    }
    view.has_resumed = resume(&store, submissions, &account::location(globals)?, account::name());

    if submissions
        .iter()
        .flat_map(|submission| submission.jobs.values())
        .any(Record::may_be_in_cluster)
        && let Err(error) = read_cluster(&mut view, submissions, globals).await
    {
        output::note(&format!("cannot read the cluster: {error}"));
    }

    let mut jobs = Vec::new();
    for submission in submissions {
        // Otherwise a job that has just ended would seem to have lost its allocation.
        submission.refresh_jobs(&submission.indexes())?;
        jobs.push(view.statuses(submission));
    }
    Ok(jobs)
}

/// Reads the user's requests and allocations, ends the jobs of removed machines, and mentions free
/// GPUs on other machines.
async fn read_cluster(
    view: &mut View,
    of: &mut [Submission],
    globals: &Globals,
) -> anyhow::Result<()> {
    let client = globals.client()?.with_timeout(globals.optional_timeout());
    view.read_cluster(&client, &account::prefix()).await?;

    for submission in of.iter_mut() {
        if let Err(error) = view.reap_here(&client, submission).await {
            output::note(&format!("cannot check the jobs of this machine: {error}"));
        }
        if let Err(error) = submission.reap_lost(&client, &view.held).await {
            output::note(&format!("cannot check for removed machines: {error}"));
            break;
        }
    }
    view.read_schedulers(&client, of).await?;
    view.read_stops(&client, of).await?;

    let is_queued = |name| view.queue.contains_key::<String>(&name);
    if let Some(first) =
        of.iter().find(|submission| submission.names_in(State::Waiting).any(is_queued))
        && let Some(hint) = free_elsewhere(&client, first.spec.claim()).await
    {
        output::note(&hint);
    }
    Ok(())
}

/// A row has one job, or all jobs of an array.
pub(crate) fn table<'a>(rows: &'a [&'a [Status]]) -> Table<'a, &'a [Status]> {
    let states = |jobs: &&[Status]| {
        let counts = jobs.iter().map(|job| (job.state, job.stale)).sorted().dedup_with_count();
        let text = |(count, (state, stale))| {
            let state = format!("{state}{}", if stale { "?" } else { "" });
            if jobs.len() == 1 { state } else { format!("{count} {state}") }
        };
        counts.map(text).join(", ")
    };
    let time = |jobs: &[Status]| jobs.iter().filter_map(|job| job.elapsed_ms).max();
    let code = |jobs: &[Status]| jobs.iter().filter_map(|job| job.exit_code).max();
    let workers = |jobs: &&[Status]| jobs.iter().flat_map(Status::workers).unique().join(",");
    let reason = |jobs: &&[Status]| {
        let explained = jobs.iter().filter(|job| job.reason.is_some());
        explained.min_by_key(|job| job.state).and_then(|job| job.reason.clone()).unwrap_or_default()
    };

    Table::of(rows)
        .column(Name, "NAME", |jobs| {
            jobs.get(1).and_then(|job| job.array.as_ref()).unwrap_or(&jobs[0].name)
        })
        .column(Fixed, "STATE", states)
        .column(Elastic, "WORKER", workers)
        .column(Optional, "GPUS", |jobs| gpus_cell(jobs))
        .column(Optional, "EXIT", |jobs| {
            code(jobs).map(|code| code.to_string()).unwrap_or_default()
        })
        .column(Optional, "ATTEMPT", |jobs| {
            let latest = jobs.iter().map(|job| job.attempt).filter(|attempt| *attempt > 1).max();
            latest.map(|attempt| attempt.to_string()).unwrap_or_default()
        })
        .column(Fixed, "TIME", |jobs| time(jobs).map(output::duration).unwrap_or_default())
        .column(Fixed, "AGE", |jobs| output::since(jobs[0].submitted_at_ms))
        .column(Wide, "SUBMITTED ON", |jobs| &jobs[0].submitted_on)
        .column(Wide, "LOG", |jobs| most_urgent(jobs).log.display())
        .column(Remark, "REASON", reason)
}

/// The job that decides the log and the next step that are shown for its array.
pub(crate) fn most_urgent(jobs: &[Status]) -> &Status {
    let states =
        [State::Failed, State::Interrupted, State::Running, State::Waiting, State::Stopped];
    let by_state = || states.iter().find_map(|state| jobs.iter().find(|job| job.state == *state));
    jobs.iter().find(|job| job.is_on_lost_worker()).or_else(by_state).unwrap_or(&jobs[0])
}

/// Shows the GPUs of a single job, or the number of GPUs that the running jobs of an array use.
fn gpus_cell(jobs: &[Status]) -> String {
    match jobs {
        [job] if job.ranks.len() > 1 => {
            let of_ranks = job.ranks.iter().map(|rank| output::gpus_text(&rank.gpus));
            of_ranks.filter(|text| !text.is_empty()).join(" + ")
        }
        [job] => output::gpus_text(&job.gpus),
        _ => {
            let running = jobs.iter().filter(|job| job.state == State::Running);
            let counts = running.map(|job| (job.gpus.len() * job.ranks.len().max(1)) as u64);
            output::unless_zero(counts.sum())
        }
    }
}
