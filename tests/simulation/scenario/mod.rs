//! Runs the scripts in `tests/scenarios`: real nodes in simulated time, with each step beside its
//! result (see the crate `goldenscript`). docs/internals/testing.md explains how to write one.
//!
//! A script begins with [`Setup`]. Each further line is a [`Step`], which acts on the machines, or
//! a [`Call`](calls::Call) of the API. In addition:
//!
//! - `n1` is the node with the id 1. The roles `leader` and `follower` mean the node that has this
//!   role at the moment.
//! - `!` marks a line that must fail, and `(…)` hides the output of a line.
//! - A prefix such as `n2:` sends a call only to this node. Other calls may use all nodes.
//! - `[once]` sends a call without the client library and its retries, and so shows the response of
//!   the node itself.
//! - `[background]` only starts a call. The step `collect` prints its result.
//! - `[eventually]` repeats a line until it succeeds, or with `!` until it fails.
//!
//! The [invariants](crate::invariants) must hold all the time. Like a seed, each script runs in its
//! own process.

mod calls;
mod leases;
mod membership;
mod output;
mod state;
mod steps;
mod watches;
mod writers;

use std::error::Error;
use std::fmt::Display;
use std::path::{Path, PathBuf};
use std::process::{self, Command};
use std::time::Duration;

use goldenscript::Context;
use libtest_mimic::{Failed, Trial};
use portwarden_runner::random::number_from_env;

use self::state::{Scenario, WAIT_TIMEOUT};
use self::steps::{Setup, Step};
use crate::{entropy, runner};

/// Environment variable with the path of the script that this process runs.
pub const SCRIPT: &str = "PORTWARDEN_SCENARIO";
/// Environment variable with the seed, which decides the delays and the winners of elections.
const SEED: &str = "PORTWARDEN_SEED";
const DIRECTORY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/scenarios");
const TAGS: [&str; 3] = ["once", "background", "eventually"];
/// The pause between two attempts of a line with `[eventually]`.
const REPEAT_DELAY: Duration = Duration::from_millis(50);

/// The output of a line, or the failure that `!` expects.
type Outcome = Result<String, String>;

/// Returns the test `scenarios::SUBJECT::NAME` for each file `SUBJECT/NAME`.
pub fn trials() -> Vec<Trial> {
    let trial = |script: PathBuf| {
        let name = script.strip_prefix(DIRECTORY).expect("a path in the directory");
        let name = format!("scenarios::{}", name.to_string_lossy().replace('/', "::"));
        Trial::test(name, move || run_in_process(&script))
    };
    entries(DIRECTORY).into_iter().flat_map(entries).map(trial).collect()
}

fn entries(directory: impl AsRef<Path>) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(directory).expect("a directory of scenarios");
    let mut paths: Vec<_> = entries.map(|entry| entry.expect("an entry").path()).collect();
    paths.sort();
    paths
}

fn seed() -> u64 {
    number_from_env(SEED).unwrap_or(1)
}

/// Runs a script in a new process. A failure shows the steps between the log lines of the nodes.
fn run_in_process(script: &Path) -> Result<(), Failed> {
    let dir = runner::data_dir();
    let ran =
        Command::new(std::env::current_exe()?).env(SCRIPT, script).current_dir(&dir).output()?;
    if ran.status.success() {
        return Ok(());
    }
    let transcript = String::from_utf8_lossy(&ran.stderr);
    Err(format!("{transcript}{} with {SEED}={}", ran.status, seed()).into())
}

/// Runs a script, and ends the process. The nodes keep their data in the current directory.
pub fn run_script(script: &Path) -> ! {
    output::record_log();
    runner::simulate_this_process(seed());

    let mut runner = Runner::default();
    goldenscript::run(&mut runner, script).unwrap_or_else(|error| abort(error));
    process::exit(0)
}

/// Fails the scenario. An error or a panic would not be enough, because `!` accepts both.
fn abort(why: impl Display) -> ! {
    eprintln!("the scenario has failed: {why}");
    process::exit(1)
}

#[derive(Default)]
struct Runner {
    /// `None` before the first line.
    scenario: Option<Scenario>,
}

impl goldenscript::Runner for Runner {
    type Command = goldenscript::Command;

    fn run(&mut self, line: &Self::Command, context: &Context) -> Result<String, Box<dyn Error>> {
        eprintln!("{:10.6} script     {line}", entropy::simulated_now().as_secs_f64(),);
        if let Some(tag) = context.tags.iter().find(|tag| !TAGS.contains(&tag.as_str())) {
            abort(format!("[{tag}] is none of the tags {TAGS:?}"));
        }
        let Some(scenario) = &mut self.scenario else {
            self.scenario = Some(Setup::try_from(line)?.run(seed()));
            return Ok(String::new());
        };

        let step = Step::try_from(line).unwrap_or_else(|error| abort(error));
        let deadline = scenario.world.now() + WAIT_TIMEOUT;
        let mut outcome = scenario.run(&step, context);
        while context.tags.contains("eventually")
            && outcome.is_err() != context.fail
            && scenario.world.now() < deadline
        {
            scenario.run_for(REPEAT_DELAY);
            outcome = scenario.run(&step, context);
        }

        let stable = |text: String| output::without_details(&text, &scenario.cluster);
        Ok(outcome.map(stable).map_err(stable)?)
    }

    fn end_script(&mut self) -> Result<(), Box<dyn Error>> {
        Ok(self.scenario.as_ref().ok_or("the script is empty")?.check_end()?)
    }
}
