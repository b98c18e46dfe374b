//! `portwarden submit`: stores a job or an array, and starts the user's scheduler.

use clap::builder::Resettable;
use itertools::Itertools as _;
use portwarden_jobs::{
    Array, Dependency, INDEX, LOGOUT_KILLS, ORIGIN_VARIABLE, logout_kills, resume,
};
use portwarden_run::check_executable;
use serde_json::json;
use tracing::warn;

use super::error::{exit_with, usage};
use super::globals::Globals;
use super::run::{start_log, to_exit_code, to_job};
use super::{account, anywhere, output};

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

Exit code 4: the name is in use, or --worker is unusable. Exit code 5: the job
can never fit."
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
    let prefix = account::prefix();
    if !name.starts_with(&prefix) {
        return Err(usage(format!("name {name} must have no slash, or begin with {prefix}")));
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
    let client = globals.client()?;
    let store = account::store()?;
    let here = globals.own_worker()?;
    let mut plan = anywhere::plan(&globals, &job, anywhere).await?;
    plan.spec.array = args.array;
    for name in args.after.iter().map(|name| account::qualify(name)) {
        plan.spec.after.push(Dependency { id: store.find(&name)?.id(), name });
    }
    store.check_name(&plan.spec)?;
    anywhere::check(&client, &globals, &mut plan).await?;
    let hint = plan.hint(&client).await;
    let mut spec = plan.spec;
    if let Some(origin) = std::env::var(ORIGIN_VARIABLE).ok().filter(|origin| *origin != here) {
        spec.local = vec![origin.clone()];
        spec.origin = origin;
    }
    let added = store.add(&spec)?;
    if let Err(error) = store.notify() {
        warn!("the jobs start with a delay: {error}");
    }
    resume(&store, &[added], &here, account::name());
    if logout_kills(account::name()) {
        warn!("{LOGOUT_KILLS}");
    }
    if let Some(hint) = hint {
        output::note(&hint);
    }
    let jobs = spec.indexes().into_iter().map(|index| spec.name_of(index)).collect_vec();
    output::print(globals.output, &json!({"name": name, "jobs": jobs}), || name.clone())
}
