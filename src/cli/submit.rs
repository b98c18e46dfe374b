//! `portwarden submit`: stores a job or an array, and starts the user's scheduler.

use std::time::Duration;

use clap::builder::Resettable;
use itertools::Itertools as _;
use portwarden_agent::run::check_executable;
use portwarden_client::Client;
use portwarden_jobs::{
    Array, Dependency, LOGOUT_KILLS, ORIGIN_VARIABLE, Program, Service, Spec, Store, Submission,
    logout_kills,
};
use serde_json::json;
use tokio::time::{sleep, timeout};
use tracing::warn;

use super::anywhere::{Plan, free_elsewhere};
use super::error::{CliError, exit_with, usage};
use super::globals::Globals;
use super::run::{own_worker, start_log, to_exit_code, to_job};
use super::{account, output, queue};

/// The placeholder for the index of a job in its array.
pub const INDEX: &str = "{i}";
/// The command waits this long for the requests of its jobs, so that the next command finds them in the queue.
const QUEUED_TIMEOUT: Duration = Duration::from_secs(1);
const QUEUED_INTERVAL: Duration = Duration::from_millis(25);
/// This job of a large array shows whether the array waits, because the last one is not in the queue yet.
const HINT_POSITION: usize = 16;

#[derive(Debug, clap::Args)]
#[group(skip)]
#[command(
    mut_arg("requeue", |arg| arg.requires(Resettable::Reset).help(
        "Start a job again after a preemption or a reboot has interrupted it"
    )),
    mut_arg("port", |arg| arg.help_heading("Advanced")),
    mut_arg("gpu", |arg| arg.help_heading("Advanced")),
    override_usage = "portwarden submit [OPTIONS] [NAME] -- <CMD>...",
    after_long_help = "Examples:
  portwarden submit --gpus 1 -- python train.py
  portwarden submit sweep --gpus 1 --array 1-200 --anywhere \\
    -- python train.py --seed {i}
  portwarden submit eval --after sweep --gpus 1 -- python eval.py

The command prints the name, such as alice/sweep, and returns. Each job runs
like `portwarden run`, with the current directory and environment, also after
you have logged out. Scripts are not copied: a job reads them when it starts.

`portwarden jobs` shows the jobs, `logs` their output, and `stop` ends them. You
can leave out your user name there. The jobs of an array are named sweep-1,
sweep-2 and so on, and have their index in {i} and PORTWARDEN_ARRAY_INDEX.

Only this machine starts the jobs. After its reboot, waiting jobs continue with
your next `submit` or `jobs`, or at boot after `loginctl enable-linger`.

Other machines must share the current directory and ~/.local/state, and `ssh`
must reach them without a prompt or an agent. The command names those that fail.

Exit code 4: a job with this name is active, or --worker is unusable. Exit code
5: the job can never fit."
)]
pub struct Args {
    #[command(flatten)]
    pub run: super::run::Args,
    /// One job for each index {i}, such as 1-200; also 1,5,9 or 0-90:10, and 1-200%4 runs 4 at a time
    #[arg(long, value_name = "INDEXES")]
    array: Option<Array>,
    /// Start only after these jobs have succeeded; otherwise the job fails without a start
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    after: Vec<String>,
}

pub async fn run(args: Args, globals: Globals) -> anyhow::Result<()> {
    let anywhere = args.run.anywhere;
    start_log(&args.run, &globals)?;
    let mut job = to_job(args.run, &globals)?;
    let name = account::qualify(&job.claim.name);
    if !name.starts_with(&account::prefix()) {
        return Err(usage(format!(
            "name {name} must have no slash, or begin with {}",
            account::prefix()
        )));
    }
    job.claim.name.clone_from(&name);
    // An earlier job may still have to build the program.
    if args.after.is_empty()
        && !job.command[0].to_string_lossy().contains(INDEX)
        && let Err(error) = check_executable(&job.command[0])
    {
        output::note("for a script in this directory, write `-- bash job.sh` or `-- ./job.sh`");
        return to_exit_code(error).and_then(exit_with);
    }
    let (client, store, here) = (globals.client()?, account::store()?, own_worker(&globals)?);
    let mut plan = Plan::new(&client, &globals, &job, here.clone(), anywhere).await?;
    plan.spec.array = args.array;
    for name in &args.after {
        let id = account::find_jobs(name)?.0.id();
        plan.spec.after.push(Dependency { id, name: account::qualify(name) });
    }
    check_names(&store, &plan.spec)?;
    plan.check(&client).await?;
    let mut spec = plan.spec;
    if let Some(origin) = std::env::var(ORIGIN_VARIABLE).ok().filter(|origin| *origin != here) {
        (spec.local, spec.origin) = (vec![origin.clone()], origin);
    }
    let mut submission = add(&store, &spec)?;
    store.notify().unwrap_or_else(|error| warn!("the jobs start with a delay: {error}"));
    resume(&store, [&spec], &here);
    if logout_kills(account::name()) {
        warn!("{LOGOUT_KILLS}");
    }
    let jobs = spec.indexes().into_iter().map(|index| spec.name_of(index)).collect_vec();
    output::print(globals.output, &json!({"name": name, "jobs": jobs}), || name.clone())?;
    if spec.after.is_empty() {
        let _ = timeout(QUEUED_TIMEOUT, wait_until_queued(&client, &mut submission)).await;
        let index = spec.indexes().get(HINT_POSITION).copied().unwrap_or(spec.last_index());
        let claim = spec.request(index).claims.remove(0);
        free_elsewhere(&client, claim).await.iter().for_each(|hint| output::note(hint));
    }
    Ok(())
}

/// Starts the schedulers of those submissions that belong to this machine, and deletes its old ones.
pub fn resume<'a>(store: &Store, active: impl IntoIterator<Item = &'a Spec>, here: &str) {
    for spec in active.into_iter().filter(|it| it.origin == here).unique_by(|it| &it.connection) {
        if let Err(error) = Service::of(store, spec).start(account::name(), &spec.connection) {
            warn!(
                "your jobs wait until you run `portwarden jobs` in a new login on {here}: {error}"
            );
        }
    }
    store.expire(here).unwrap_or_else(|error| warn!("cannot delete old jobs: {error}"));
}

/// Adds the submission, unless another one has taken its name during the probes.
fn add(store: &Store, spec: &Spec) -> anyhow::Result<Submission> {
    let name = &spec.claim.name;
    let _reserved = store.reserve(name).map_err(|error| match error.kind() {
        std::io::ErrorKind::AlreadyExists => {
            CliError::Conflict(format!("another command is submitting {name}: {error}"))
                .with_hint("if that command was killed, remove this directory")
        }
        _ => error.into(),
    })?;
    check_names(store, spec)?;
    if store.find(name)?.is_some() {
        warn!("{name} was used before; --after and `jobs --retry` now mean only the new jobs");
    }
    Ok(store.add(spec, &Program::of_this_process()?)?)
}

/// Refuses a name that also stands for an active job.
fn check_names(store: &Store, new: &Spec) -> anyhow::Result<()> {
    for mut old in store.list()? {
        let names = [&new.claim.name, &old.spec.claim.name];
        let is_shared =
            |name: &&String| !new.select(name).is_empty() && !old.spec.select(name).is_empty();
        let shared = names.into_iter().find(is_shared).cloned();
        if let Some(name) = shared {
            old.refresh_jobs(&old.spec.select(&name))?;
            if old.is_active() {
                let error = CliError::Conflict(format!("{name} still waits or runs"));
                return Err(error.with_hint(
                    "choose another name, or see `portwarden jobs` and `portwarden stop`",
                ));
            }
        }
    }
    Ok(())
}

async fn wait_until_queued(client: &Client, submission: &mut Submission) -> std::io::Result<()> {
    let last = submission.spec.last_index();
    let name = submission.spec.name_of(last);
    while submission.jobs[&last].version == 0 && queue::look_up(client, &name).await.is_err() {
        sleep(QUEUED_INTERVAL).await;
        submission.refresh_jobs(&[last])?;
    }
    Ok(())
}
