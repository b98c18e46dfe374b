//! `portwarden submit`: stores a job or an array, and starts the user's scheduler.

use itertools::Itertools as _;
use portwarden_jobs::{Array, Dependency, INDEX, Plan, Spec};
use serde_json::json;

use super::error::{conflict, usage};
use super::globals::Globals;
use super::run::{check_executable, start_log, to_job, to_spec};
use super::{account, output};

#[derive(Debug, clap::Args)]
#[group(skip)]
#[command(
    mut_arg("requeue", |arg| arg.help(
        "Start a job again after a preemption, an eviction or a reboot has interrupted it"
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
like `portwarden run`, with the current directory, environment, umask, soft
limits and niceness, also after you have logged out. Scripts are not copied: a
job reads them when it starts.

`portwarden jobs` shows the jobs, `logs` their output, and `stop` ends them. You
can leave out your user name there. The jobs of an array are named sweep-1,
sweep-2 and so on, and have their index in {i} and PORTWARDEN_ARRAY_INDEX. Write
{{i}} for a literal {i}.

Only this machine starts the jobs. After its reboot, waiting jobs continue with
your next `submit` or `jobs`, or at boot after `loginctl enable-linger`.

Other machines must share the current directory and ~/.local/state, and `ssh`
must reach them without a prompt or an agent. The command names those that fail.

Exit code 4: the name is in use, --worker is unusable, or the jobs would end
with an outer `portwarden run`. Exit code 5: the job can never fit."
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
    let log = args.run.log(&globals);
    start_log(&log)?;
    let mut job = to_job(args.run, &globals)?;
    let name = account::qualify(&job.grant.claim.name);
    let prefix = account::prefix();
    if !name.starts_with(&prefix) {
        return Err(usage(format!("name {name} must have no slash, or begin with {prefix}")));
    }
    job.grant.claim.name.clone_from(&name);
    // An earlier job may still have to build the program.
    if args.after.is_empty() && !job.command[0].to_string_lossy().contains(INDEX) {
        check_executable(&job.command[0])?;
    }
    let client = globals.client()?;
    let store = account::store()?;
    let mut spec = Spec { array: args.array, ..to_spec(job, log, &globals)? };
    for name in args.after.iter().map(|name| account::qualify(name)) {
        spec.after.push(Dependency { id: store.find(&name)?.id(), name });
    }
    let mut plan = Plan::new(&client, spec, anywhere).await?;
    store.check_name(&plan.spec)?;
    if client
        .get(&name, None)
        .await
        .is_ok_and(|found| found.allocation.is_some_and(|it| it.is_hold()))
    {
        return Err(conflict(format!(
            "{name} is a hold, in which only `run` can start a program; choose another name"
        )));
    }
    plan.check(&client, &store, globals.optional_timeout()).await?;
    let hint = plan.hint(&client).await;
    let spec = plan.submit(&store, account::name())?.spec;
    mention_index_in_code(&spec);
    if let Some(hint) = hint {
        output::note(&hint);
    }
    let jobs = spec.indexes().into_iter().map(|index| spec.name_of(index)).collect_vec();
    output::print(globals.output, &json!({"name": name, "jobs": jobs}), || name.clone())
}

/// Shows an argument in which the index is replaced if it looks like code, where `{i}` may mean a variable.
fn mention_index_in_code(spec: &Spec) {
    let first = spec.indexes()[0];
    let [command, other] = [first, first.wrapping_add(1)].map(|index| spec.job_of(index).command);
    let replaced =
        command.iter().zip(&other).filter(|(a, b)| a != b).map(|(word, _)| word.to_string_lossy());
    if let Some(code) = replaced.into_iter().find(|word| word.contains([' ', '"', '\''])) {
        let name = spec.name_of(first);
        output::note(&format!(
            "{INDEX} is the index, so {name} gets `{code}`; write {{{INDEX}}} to keep it"
        ));
    }
}
