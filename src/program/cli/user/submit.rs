//! `portwarden submit`: stores a job or an array, and starts the user's scheduler.

mod slurm;

use std::ffi::OsString;
use std::fs::File;
use std::io::{self, IsTerminal as _};
use std::num::NonZero;
use std::path::{Path, PathBuf};

use itertools::Itertools as _;
use portwarden_jobs::{
    Array, Dependency, INDEX, Plan, Script, Spec, may_still_run, start_standbys,
};
use rustix::fs::{FileType, fstat};
use serde_json::json;
use tracing::warn;

use crate::error::{conflict, usage};
use crate::globals::Globals;
use crate::user::run::sections::{FIRST_OF_SUBMIT, Sections as _};
use crate::user::run::{check_executable, start_log, to_job, to_spec};
use crate::{account, output};

/// The highest value of `--continue`.
const CONTINUATIONS_MAX: u32 = 1000;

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
  portwarden submit --gpus 1 --time 24h --continue 5 --stop-delay 2m \\
    -- python train.py
  portwarden submit --gpus 1 --script job.sh -- --seed 7

The command prints the name, such as alice/sweep, and returns. Each job runs
like `portwarden run`, with the current directory, environment, umask, soft
limits and niceness, also after you have logged out. It has no input, and
PYTHONUNBUFFERED is 1 unless you have set it.

A job reads its files when it starts. Only the script of --script is copied now;
it runs with the interpreter of its #! line, or else with bash. #SBATCH lines
have no effect, and the command prints the flags that replace them.

At its time limit, a job gets a notice: the file $PORTWARDEN_STOP_FILE appears.
SIGTERM follows after --stop-delay, so the job can save first. With --continue,
it then joins the end of the queue, whatever its exit code is.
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
    let mut job = to_job(args.run, &globals)?;
    if let Some(script) = &script {
        job.check_script(&script.interpreter, &script.text).map_err(usage)?;
        job.command.splice(..0, script.interpreter.clone());
        job.may_span_machines = portwarden_run::may_span_machines(&job.command, &script.text);
    }
    slurm::warn_of_slurm(&job.command, script.as_ref());

    let name = account::qualify(&job.grant.claim.name);
    let prefix = account::prefix();
    if !name.starts_with(&prefix) {
        return Err(usage(format!("name {name} must have no slash, or begin with {prefix}")));
    }
    job.grant.claim.name.clone_from(&name);

    // An earlier job may still have to build the program.
    if args.after.is_empty()
        && args.after_any.is_empty()
        && !job.command[0].to_string_lossy().contains(INDEX)
    {
        check_executable(&job.command[0])?;
    }

    let client = globals.client()?;
    let store = account::store()?;
    let mut spec = Spec { array: args.array, ..to_spec(job, log, &globals)? };
    spec.continuations = args.continuations;
    spec.max_fails = args.max_fails;
    spec.script = script;
    mention_index_in_script(&spec);
    mention_script_of_ranks(&spec);
    mention_missing_stop_delay(&spec);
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
    let here = plan.spec.origin.clone();
    let submission = plan.submit(&store, account::name())?;
    let added = std::slice::from_ref(&submission);
    start_standbys(&client, added, &here, globals.optional_timeout()).await;

    let spec = submission.spec;
    mention_index_in_code(&spec);
    if has_unread_input(&spec.job.command) {
        warn!(
            "the job does not get the input of `submit`; pass a script with `--script -`, and \
             data in a file"
        );
    }
    if let Some(hint) = hint {
        output::note(&hint);
    }

    let jobs = spec.indexes().into_iter().map(|index| spec.name_of(index)).collect_vec();
    output::print(globals.output, &json!({"name": name, "jobs": jobs}), || name.clone())
}

fn read_script(path: &Path) -> anyhow::Result<Script> {
    let read = match path.to_str() {
        Some("-") => Script::read(io::stdin()),
        _ => File::open(path)
            .map_err(|error| format!("cannot be read: {error}"))
            .and_then(Script::read),
    };
    read.map_err(|why| usage(format!("--script {} {why}", path.display())))
}

/// Whether stdin has data that the job will lack. Nothing is read, because the data may be that of
/// a `while read` loop.
///
/// `ssh` gives every command an empty pipe. So such a pipe counts only for a command such as
/// `bash -s` or `python -`, which would have read its program there.
fn has_unread_input(command: &[OsString]) -> bool {
    let stdin = io::stdin();
    let has_data = rustix::io::ioctl_fionread(&stdin).is_ok_and(|bytes| bytes > 0);
    let is_pipe = fstat(&stdin).is_ok_and(|stat| FileType::from_raw_mode(stat.st_mode).is_fifo());
    let program = Path::new(&command[0]).file_name().unwrap_or_default().to_string_lossy();
    let reads_program = (program.starts_with("python")
        || matches!(&*program, "sh" | "bash" | "zsh"))
        && command[1..].iter().all(|word| word.as_encoded_bytes().starts_with(b"-"));
    !stdin.is_terminal() && (has_data || is_pipe && reads_program)
}

/// Warns if the jobs of an array would all do the same, because only their script has the
/// placeholder.
fn mention_index_in_script(spec: &Spec) {
    let (Some(script), Some(_)) = (&spec.script, &spec.array) else { return };
    let text = String::from_utf8_lossy(&script.text).replace("${i}", "");
    let has_index = text.contains("PORTWARDEN_ARRAY_INDEX")
        || spec.job.command.iter().any(|word| word.to_string_lossy().contains(INDEX));
    if text.contains(INDEX) && !has_index {
        warn!("{INDEX} is not replaced inside a script; use $PORTWARDEN_ARRAY_INDEX there");
    }
}

/// Warns if a job that saves at the notice would begin each attempt from scratch.
fn mention_missing_stop_delay(spec: &Spec) {
    if spec.continuations > 0 && spec.job.stop_delay.is_zero() {
        warn!(
            "--continue without --stop-delay leaves no time to save, because SIGTERM comes \
             together with the notice; unless the program saves at SIGTERM, submit it with a \
             delay such as `--stop-delay 2m`"
        );
    }
}

/// Warns that each rank runs the whole script, unless the script distinguishes the ranks.
fn mention_script_of_ranks(spec: &Spec) {
    let (Some(script), Some(nodes @ 2..)) = (&spec.script, spec.nodes()) else { return };
    if !String::from_utf8_lossy(&script.text).contains("NODE_RANK") {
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
