//! Refuses code that depends on Slurm, and names the equivalents.
//!
//! portwarden neither obeys `#SBATCH` nor sets `SLURM_*`, because libraries such as Lightning would
//! conclude from these variables that `srun` has started them.
//!
//! | the code has | it is refused unless |
//! |---|---|
//! | a directive that changes what the job computes | a flag overrides it, as for `sbatch` |
//! | `$SLURM_X` or `srun` in a shell script | it exists, or the script tests for Slurm |
//! | `SLURM_ARRAY_TASK_ID` in any language, in an array | the job also gets its own index |
//!
//! Other directives, such as `--output`, get a note.

use std::env;
use std::path::Path;

use itertools::Itertools as _;
use portwarden_run::{Code, JobSpec, Word};

use super::program_name::find_program;

const PREFIX: &str = "SLURM_";
const INDEX_VARIABLE: &str = "SLURM_ARRAY_TASK_ID";

/// The options of `sbatch` and the variables of Slurm, each with its equivalent.
const EQUIVALENTS: [(&str, &str); 25] = [
    ("-J --job-name", "the NAME after `submit`"),
    ("-G --gpus --gres --gpus-per-node --gpus-per-task", "--gpus N"),
    ("-c --cpus-per-task", "--cpus N"),
    ("--mem", "--memory SIZE"),
    ("-N --nodes", "--nodes N"),
    ("-t --time", "--time H:MM:SS"),
    ("-a --array", "`submit --array INDEXES`"),
    ("-d --dependency", "--after NAME, or --after-any NAME for afterany"),
    ("-w --nodelist", "--worker NAME"),
    ("-x --exclude", "--selector '@worker!=NAME'"),
    ("-p --partition -C --constraint", "--selector LABEL=VALUE, or --gpu-model"),
    ("--requeue", "--requeue, or --continue N for the time limit"),
    ("--signal", "$PORTWARDEN_STOP_FILE, with --stop-delay and --continue N"),
    ("-o --output -e --error", "`portwarden logs NAME`"),
    ("-D --chdir", "`cd` before `submit`"),
    ("--export", "`export` before `submit`"),
    ("-i --input", "a redirection with `<` in the script"),
    ("SLURM_ARRAY_TASK_ID", "$PORTWARDEN_ARRAY_INDEX"),
    ("SLURM_JOB_ID SLURM_JOBID SLURM_JOB_NAME", "$PORTWARDEN_NAME"),
    ("SLURM_RESTART_COUNT", "$PORTWARDEN_ATTEMPT, which begins with 1"),
    ("SLURM_SUBMIT_DIR", "$PWD"),
    ("SLURM_CPUS_PER_TASK", "$OMP_NUM_THREADS, with --cpus"),
    ("SLURM_NNODES SLURM_JOB_NUM_NODES", "$NNODES, with --nodes"),
    ("SLURM_NODEID SLURM_PROCID", "$NODE_RANK, with --nodes"),
    ("SLURM_NODELIST SLURM_JOB_NODELIST", "$MASTER_ADDR for the first machine, with --nodes"),
];

const SRUN_ADVICE: &str = "instead of srun, start the program directly; with --nodes, the job \
                           already runs on each machine";

/// The flags that only `submit` has.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Batch {
    pub is_array: bool,
    /// The jobs get `{i}`, or read `PORTWARDEN_ARRAY_INDEX`.
    pub uses_index: bool,
    pub has_dependency: bool,
}

/// An option of an `#SBATCH` line.
struct Directive<'a> {
    option: &'a str,
    value: &'a str,
}

/// Checks a job, and returns a note for each directive that is safe to ignore. `batch` is `None`
/// for `run`, which like `srun` starts one job at once.
pub(crate) fn check(
    job: &JobSpec,
    batch: Option<Batch>,
    code: &Code,
) -> Result<Vec<String>, String> {
    check_with(job, batch, code, || find_program("srun".as_ref()).is_some())
}

fn check_with(
    job: &JobSpec,
    batch: Option<Batch>,
    code: &Code,
    srun_exists: impl FnOnce() -> bool,
) -> Result<Vec<String>, String> {
    let mut faults = Vec::new();
    let mut notes = Vec::new();
    for directive in code.sources.iter().flat_map(|source| directives(&source.text)) {
        let option = directive.option;
        match is_met(&directive, job, batch) {
            Some(true) => {}
            Some(false) => faults.push(advice(option)),
            None => notes.push(match equivalent(option) {
                Some(ours) => format!("#SBATCH {option} has no effect; its equivalent is {ours}"),
                None => format!("#SBATCH {option} has no effect"),
            }),
        }
    }

    if batch.is_some_and(|batch| batch.is_array && !batch.uses_index)
        && code.mentions(INDEX_VARIABLE)
    {
        faults.push(advice(INDEX_VARIABLE));
    }
    if !tests_for_slurm(code) {
        let is_assigned = |name| code.words().any(|word| word.assigned_variable() == Some(name));
        let variables = code.words().flat_map(|word| expansions(&word.source)).unique();
        let unset = variables.filter(|name| env::var_os(name).is_none() && !is_assigned(name));
        faults.extend(unset.map(advice));

        if code.commands.iter().any(|words| has_srun(words)) && !srun_exists() {
            faults.push(SRUN_ADVICE.into());
        }
    }

    if faults.is_empty() {
        return Ok(notes.into_iter().unique().collect());
    }
    Err(format!(
        "the job is written for Slurm, but #SBATCH has no effect, and SLURM_* is not set:\n  {}",
        faults.iter().unique().join("\n  ")
    ))
}

/// Whether the job has what a directive requests. `None` if its result does not depend on that.
fn is_met(directive: &Directive<'_>, job: &JobSpec, batch: Option<Batch>) -> Option<bool> {
    let value = directive.value.trim_matches(['"', '\'']);
    Some(match directive.option {
        "--gres" if !value.contains("gpu") => return None,
        "-G" | "--gpus" | "--gres" | "--gpus-per-node" | "--gpus-per-task" => {
            job.grant.claim.gpus.is_some() || job.all_gpus_visible || matches!(value, "0" | "gpu:0")
        }
        "-N" | "--nodes" => job.grant.nodes.is_some() || value.split('-').next() == Some("1"),
        "-a" | "--array" => batch?.is_array,
        "-d" | "--dependency" => batch?.has_dependency,
        "-D" | "--chdir" => Path::new(value).canonicalize().ok() == env::current_dir().ok(),
        "-i" | "--input" => value == "/dev/null",
        "--export" => {
            let mut assignments = value.split(',').filter_map(|word| word.split_once('='));
            assignments.all(|(name, _)| env::var_os(name).is_some())
        }
        _ => return None,
    })
}

/// Like `sbatch`, this reads only the comments before the first command.
fn directives(text: &str) -> Vec<Directive<'_>> {
    let lines = text.lines().map(str::trim);
    let header = lines.take_while(|line| line.is_empty() || line.starts_with('#'));

    let mut found = Vec::new();
    for line in header.filter_map(|line| line.strip_prefix("#SBATCH")) {
        let mut words =
            line.split_whitespace().take_while(|word| !word.starts_with('#')).peekable();
        while let Some(word) = words.next() {
            let (option, value) = if word.starts_with("--") {
                word.split_once('=').unwrap_or((word, ""))
            } else if word.starts_with('-') {
                // The value of a short option can follow without a space, as in `-N2`.
                word.split_at(word.ceil_char_boundary(2))
            } else {
                continue;
            };
            let separate = words.next_if(|next| value.is_empty() && !next.starts_with('-'));
            found.push(Directive { option, value: separate.unwrap_or(value) });
        }
    }
    found
}

/// Whether the code works without Slurm, as after `if [ -n "$SLURM_JOB_ID" ]`, or only writes a
/// script for it.
fn tests_for_slurm(code: &Code) -> bool {
    code.commands.iter().any(|words| {
        let is_test = |(flag, operand): (&Word, &Word)| match &*flag.text {
            "-n" | "-z" | "-v" => {
                words.iter().any(|word| matches!(&*word.text, "[" | "[[" | "test"))
                    && operand.text.contains(PREFIX)
            }
            _ => false,
        };
        let looks_up = words.iter().any(|word| matches!(&*word.text, "-v" | "which" | "type"));
        words.iter().tuple_windows().any(is_test)
            || (looks_up && has_srun(words))
            || words[0].program() == "sbatch"
    })
}

/// Returns the variables of Slurm that a shell expands in a word, unless they have a default.
fn expansions(source: &str) -> Vec<&str> {
    let mut found = Vec::new();
    let mut quote = None;
    let mut characters = source.char_indices();
    while let Some((at, c)) = characters.next() {
        match (c, quote) {
            ('"' | '\'', None) => quote = Some(c),
            _ if Some(c) == quote => quote = None,
            (_, Some('\'')) => {}
            ('\\', _) => drop(characters.next()),
            ('$', _) => {
                let after = &source[at + 1..];
                let rest = after.trim_start_matches('{');
                let end = rest.find(|c: char| !c.is_ascii_alphanumeric() && c != '_');
                let (name, operator) = rest.split_at(end.unwrap_or(rest.len()));
                let has_default = after.starts_with('{')
                    && operator.trim_start_matches(':').starts_with(['-', '=', '+']);
                found.extend((name.starts_with(PREFIX) && !has_default).then_some(name));
            }
            _ => {}
        }
    }
    found
}

fn has_srun(words: &[Word]) -> bool {
    let is_srun = |word: &Word| {
        word.program() == "srun"
            || word.assigned_variable().is_some() && word.text.split(['=', ' ']).contains(&"srun")
    };
    !matches!(words[0].program(), "echo" | "grep" | "ssh") && words.iter().any(is_srun)
}

fn equivalent(theirs: &str) -> Option<&'static str> {
    let found = EQUIVALENTS.iter().find(|(names, _)| names.split(' ').contains(&theirs));
    found.map(|(_, ours)| *ours)
}

/// Says what to write in place of an option or a variable.
fn advice(theirs: &str) -> String {
    let shown = format!("{}{theirs}", if theirs.starts_with('-') { "#SBATCH " } else { "$" });
    match equivalent(theirs) {
        Some(ours) => format!("instead of {shown}, use {ours}"),
        None => format!("{shown} has no equivalent; remove it, or set it yourself"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn faults(script: &str, job: &JobSpec, batch: Batch) -> Vec<String> {
        let code = Code::of_script(&["bash".into()], script);
        let error = check_with(job, Some(batch), &code, || false).err().unwrap_or_default();
        error.lines().skip(1).map(|line| line.trim().into()).collect()
    }

    #[test]
    fn directive_that_changes_the_result_needs_its_flag() {
        let script = "#!/bin/bash\n\
                      #SBATCH --gres=gpu:2 -N2 # -d later\n\
                      #SBATCH --qos high --array 1-9\n\
                      ##SBATCH --chdir=/\n\
                      train\n\
                      #SBATCH --dependency=afterok:7";
        let mut job = JobSpec::default();
        let expected = [
            "instead of #SBATCH --gres, use --gpus N",
            "instead of #SBATCH -N, use --nodes N",
            "instead of #SBATCH --array, use `submit --array INDEXES`",
        ];
        assert_eq!(faults(script, &job, Batch::default()), expected);

        (job.grant.claim.gpus, job.grant.nodes) = (Some(Default::default()), Some(2));
        let batch = Some(Batch { is_array: true, ..Batch::default() });
        let notes = check(&job, batch, &Code::of_script(&["sh".into()], script)).unwrap();
        assert_eq!(notes, ["#SBATCH --qos has no effect"]);
    }

    #[test]
    fn code_that_also_works_without_slurm_is_accepted() {
        for (script, is_refused) in [
            ("cd $SLURM_SUBMIT_DIR", true),
            ("train >\"it's-${SLURM_JOB_ID}\"", true),
            ("cd x&&/usr/bin/srun -n $# a", true),
            ("RUN='srun -l'", true),
            ("#SBATCH --export=ALL,UNSET_RATE=0.1", true),
            ("#SBATCH -N 1 --gres=tmpfs:1G --export=ALL -D .", false),
            ("# srun $SLURM_JOB_ID\n./jsrun srun.log # or srun", false),
            ("echo ${SLURM_JOB_ID:-local} '$SLURM_X' \\$SLURM_X $NO_SLURM_X", false),
            ("export SLURM_JOB_ID=$PORTWARDEN_NAME; echo $SLURM_JOB_ID", false),
            ("if [ -n \"$SLURM_JOB_ID\" ]; then srun a $SLURM_NNODES; else a; fi", false),
        ] {
            let faults = faults(script, &JobSpec::default(), Batch::default());
            assert_eq!(!faults.is_empty(), is_refused, "{script}: {faults:?}");
        }
    }

    #[test]
    fn srun_is_accepted_on_a_machine_that_has_it() {
        let code = Code::of_script(&["bash".into()], "srun train");
        assert_eq!(check_with(&JobSpec::default(), None, &code, || true), Ok(Vec::new()));
    }

    #[test]
    fn default_of_the_index_is_refused_in_an_array() {
        let (script, job) = ("train ${SLURM_ARRAY_TASK_ID:-0}", JobSpec::default());
        let array = Batch { is_array: true, ..Batch::default() };
        let expected = "instead of $SLURM_ARRAY_TASK_ID, use $PORTWARDEN_ARRAY_INDEX";
        assert_eq!(faults(script, &job, array), [expected]);
        assert!(faults(script, &job, Batch { uses_index: true, ..array }).is_empty());
    }
}
