//! `portwarden submit`: stores a job or an array, and starts the user's scheduler.

mod input;

use std::ffi::{OsStr, OsString};
use std::fmt::Display;
use std::io;
use std::num::NonZero;
use std::path::{Path, PathBuf};
use std::time::Duration;

use itertools::Itertools as _;
use portwarden_jobs::{
    Array, Dependency, INDEX, Plan, SCRIPT_MAX_BYTES, Script, Spec, may_still_run, start_standbys,
};
use portwarden_run::{Code, JobSpec, replace_placeholders};
use portwarden_util::text;
use serde_json::json;
use tracing::warn;

use crate::error::{conflict, usage};
use crate::globals::Globals;
use crate::user::run::sections::{FIRST_OF_SUBMIT, Sections as _};
use crate::user::run::slurm::{self, Batch};
use crate::user::run::{check_executable, mistakes, start_log, to_job, to_spec};
use crate::{account, output};

/// The highest value of `--continue`.
const CONTINUATIONS_MAX: u32 = 1000;
/// The default of `--stop-delay` with `--continue`. Without time to save, each attempt would begin
/// from scratch.
const SAVE_DELAY: Duration = Duration::from_mins(2);

#[derive(Debug, clap::Args)]
#[group(skip)]
#[command(
    mut_arg("requeue", |arg| arg.help(
        "Start a job again after a preemption, an eviction or a reboot has interrupted it"
    )),
    mut_arg("command", |arg| arg.required(false).required_unless_present("script")),
    with_sections(FIRST_OF_SUBMIT),
    override_usage = "portwarden submit [OPTIONS] [NAME] <--script <FILE>|-- <CMD>...>",
    after_long_help = "Examples:
  portwarden submit --gpus 1 -- python train.py
  portwarden submit sweep --gpus 1 --array 1-200 --anywhere \\
    -- python train.py --seed {i}
  portwarden submit eval --after sweep --gpus 1 -- python eval.py
  portwarden submit --gpus 1 --time 24h --continue 5 -- python train.py
  portwarden submit --gpus 1 --script job.sh -- --seed 7

The command prints the name, such as alice/sweep, and returns. Each job runs
like `portwarden run`, with the current directory, environment, umask, soft
limits and niceness, also after you have logged out. It has no input, and
PYTHONUNBUFFERED is 1 unless you have set it.

A job reads its files when it starts. Only the script of --script is copied now;
it runs with the interpreter of its #! line, or else with bash. #SBATCH lines
have no effect. If the result depends on one, such as --gres or --array, the
command refuses the job until you pass the flag that replaces it.

At its time limit, a job gets a notice: the file $PORTWARDEN_STOP_FILE appears.
SIGTERM follows after --stop-delay. With --continue, that is 2m by default, so
the job can save. It then joins the end of the queue, whatever its exit code is.
PORTWARDEN_ATTEMPT is 1 at the first start, 2 at the second, and so on.

`portwarden jobs` shows the jobs, `logs` their output, and `stop` ends them. You
can leave out your user name there. The jobs of an array are named sweep-1,
sweep-2 and so on, and have their index in {i} and PORTWARDEN_ARRAY_INDEX. Write
{{i}} for a literal {i}.

An array avoids a GPU or a machine on which three consecutive jobs fail at
once, while others run well. Single jobs try it again later.

This machine starts the jobs. After its reboot, waiting jobs continue with your
next `submit` or `jobs`, or at boot after `loginctl enable-linger`. If the jobs
can use other machines, up to two of these stand by, and take over meanwhile.

Other machines must share the current directory and ~/.local/state, and `ssh`
must reach them without a prompt or an agent. The command names those that fail.

Exit code 4: the name is in use, --worker is unusable, or the jobs would end
with an outer `portwarden run`. Exit code 5: the job can never fit."
)]
pub struct Args {
    #[command(flatten)]
    pub run: crate::user::run::JobFlags,
    /// One job for each index {i}, such as 1-200; also 1,5,9 or 0-90:10, and 1-200%4 runs 4 at a
    /// time
    #[arg(long, value_name = "INDEXES")]
    array: Option<Array>,
    /// Stop the rest of the array once this many jobs have failed; jobs that have started continue
    #[arg(long, value_name = "N", requires = "array")]
    max_fails: Option<NonZero<usize>>,
    /// Start only after these jobs have succeeded; otherwise the job fails without a start
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    after: Vec<String>,
    /// Start only after these jobs have ended, even if some have failed or were stopped
    #[arg(long, value_name = "NAME", value_delimiter = ',', help_heading = "Queue")]
    after_any: Vec<String>,
    /// After the time limit, wait for the next turn and start again, up to N times (0 to 1000)
    #[arg(long = "continue", value_name = "N", default_value_t = 0)]
    #[arg(value_parser = clap::value_parser!(u32).range(0..=i64::from(CONTINUATIONS_MAX)))]
    continuations: u32,
    /// Run a copy of this script, or of stdin for -; the words after -- are its arguments
    #[arg(long, value_name = "FILE")]
    script: Option<PathBuf>,
}

pub async fn run(mut args: Args, globals: Globals) -> anyhow::Result<()> {
    let anywhere = args.run.is_anywhere();
    let log = args.run.log(&globals);
    start_log(&log)?;

    let script = args.script.as_deref().map(read_script).transpose()?;
    // The job gets the name of its script, and not that of the interpreter.
    args.run.command.splice(..0, args.script.clone().map(OsString::from));
    if args.continuations > 0 {
        args.run.stop_delay.get_or_insert(SAVE_DELAY);
    }
    let mut job = to_job(args.run, &globals)?;
    if let Some(Script { interpreter, text }) = &script {
        job.check_script(interpreter, text.as_bytes()).map_err(usage)?;
        job.command.splice(..0, interpreter.clone());
        job.may_span_machines = portwarden_run::may_span_machines(&job.command, text.as_bytes());
    }

    let has_dependency = !args.after.is_empty() || !args.after_any.is_empty();
    check_code(&job, script.as_ref(), args.array.is_some(), has_dependency).map_err(usage)?;

    let name = account::qualify(&job.grant.claim.name);
    let prefix = account::prefix();
    if !name.starts_with(&prefix) {
        return Err(usage(format!("name {name} must have no slash, or begin with {prefix}")));
    }
    job.grant.claim.name.clone_from(&name);

    // An earlier job may still have to build the program.
    if !has_dependency && !job.command[0].to_string_lossy().contains(INDEX) {
        check_executable(&job.command[0])?;
    }

    let client = globals.client()?;
    let store = account::store()?;
    let mut spec = Spec { array: args.array, ..to_spec(job, log, &globals)? };
    spec.continuations = args.continuations;
    spec.max_fails = args.max_fails;
    spec.script = script;
    mention_script_of_ranks(&spec);
    for (names, may_fail) in [(&args.after, false), (&args.after_any, true)] {
        for name in names.iter().map(|name| account::qualify(name)) {
            spec.after.push(Dependency { id: store.find(&name)?.id(), name, may_fail });
        }
    }

    let mut plan = Plan::new(&client, spec, anywhere).await?;
    // The scheduler of an earlier job with this name may have died with that job's machine.
    if let Ok(mut earlier) = store.find(&name)
        && let Some(lost) = earlier.check_for_removals(&client).await?.first()
    {
        return Err(conflict(format!("{}; choose another name meanwhile", may_still_run(lost))));
    }
    store.check_name(&plan.spec)?;
    let existing = client.get(&name, None).await.ok().and_then(|found| found.allocation);
    if existing.is_some_and(|held| held.is_hold()) {
        return Err(conflict(format!(
            "{name} is a hold, in which only `run` can start a program; choose another name"
        )));
    }
    plan.check(&client, &store, globals.optional_timeout()).await?;

    let hint = plan.hint(&client).await;
    // The writer of a pipe has had the most time by now.
    input::check(&plan.spec.job.command, args.script.as_deref()).map_err(usage)?;
    let here = plan.spec.origin.clone();
    let submission = plan.submit(&store, account::name())?;
    let added = std::slice::from_ref(&submission);
    start_standbys(&client, added, &here, globals.optional_timeout()).await;

    let spec = submission.spec;
    mention_index_in_code(&spec);
    if let Some(hint) = hint {
        output::note(&hint);
    }

    let jobs = spec.indexes().into_iter().map(|index| spec.name_of(index)).collect_vec();
    output::print(globals.output, &json!({"name": name, "jobs": jobs}), || name.clone())
}

fn read_script(path: &Path) -> anyhow::Result<Script> {
    let text = match path.to_str() {
        Some("-") => text::read(io::stdin(), SCRIPT_MAX_BYTES),
        _ => text::read_file(path, SCRIPT_MAX_BYTES),
    };
    let refuse = |why: &dyn Display| usage(format!("--script {} {why}", path.display()));
    Script::parse(&text.map_err(|why| refuse(&why))?).map_err(|why| refuse(&why))
}

/// Refuses code with which the jobs would succeed, and have the wrong result.
fn check_code(
    job: &JobSpec,
    script: Option<&Script>,
    is_array: bool,
    has_dependency: bool,
) -> Result<(), String> {
    let code = match script {
        Some(script) => Code::of_script(&script.interpreter, &script.text),
        None => mistakes::code_of(&job.command),
    };
    mistakes::check(job, &code)?;

    let uses_index = code.mentions("PORTWARDEN_ARRAY_INDEX") || job.command.iter().any(has_index);
    let is_in_script = script.is_some_and(|script| {
        let mut lines = script.text.lines().filter(|line| !line.trim_start().starts_with('#'));
        lines.any(has_index)
    });
    if is_array && is_in_script && !uses_index {
        return Err(format!(
            "{INDEX} is not replaced inside a script, so all jobs would do the same; use \
             $PORTWARDEN_ARRAY_INDEX there, or pass `-- {INDEX}` as its argument"
        ));
    }

    let notes = slurm::check(job, Some(Batch { is_array, uses_index, has_dependency }), &code)?;
    for note in notes {
        output::note(&note);
    }
    Ok(())
}

fn has_index(word: impl AsRef<OsStr>) -> bool {
    let with = |index: &str| {
        replace_placeholders(word.as_ref(), |inside| (inside == b"i").then(|| index.into()))
    };
    with("0") != with("1")
}

/// Warns that each rank runs the whole script, unless the script distinguishes the ranks.
fn mention_script_of_ranks(spec: &Spec) {
    let (Some(script), Some(nodes @ 2..)) = (&spec.script, spec.nodes()) else { return };
    if !script.text.contains("NODE_RANK") {
        warn!(
            "the whole script runs on each of the {nodes} machines, unlike under sbatch; put a \
             step that must run once into `if [ $NODE_RANK = 0 ]`, or into a job of its own"
        );
    }
}

/// Shows an argument in which the index is replaced if it looks like code, where `{i}` may mean a
/// variable.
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
