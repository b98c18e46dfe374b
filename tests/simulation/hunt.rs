//! Searches for planted bugs: `scripts/planted`.
//!
//! The build contains several known bugs ([`portwarden_planted`]), and the environment variable [`CHOSEN`]
//! enables one of them. For each bug this program runs seeds of the simulation until one reports a
//! violation. If none does within the budget, it runs the other test binaries. The search shows that the
//! tests would detect such bugs. Without a bug, the same seeds must pass.

use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use portwarden_planted::{ALL, Bug, CHOSEN};

use crate::entropy::real_now;
use crate::runner::{self, Args};

/// Bugs that a simulation cannot show, because they only appear in a cluster of several processes.
const NOT_SIMULATED: &[Bug] = &[Bug::DependsOnProcess];

/// The test targets that run for a bug that no simulation detects, as arguments of `cargo test`.
const OTHER_TESTS: [&str; 3] = ["--package=portwarden-table", "--lib", "--test=planted"];

/// Check that the tests detect every planted bug
#[derive(Debug, clap::Parser)]
#[command(name = "scripts/planted")]
pub struct HuntArgs {
    /// Search only for these bugs, separated by commas; `NAME:SEED` tries that seed before the search
    #[arg(long, value_delimiter = ',', value_parser = parse_bug)]
    bugs: Vec<ChosenBug>,
    /// Maximum time to search for each bug in simulations, in seconds
    #[arg(long, default_value_t = 120)]
    budget: u64,
    /// Duration of the faults in each run, in simulated seconds
    #[arg(long, default_value_t = 20)]
    seconds: u64,
    /// Number of seeds to run in parallel [default: one for each processor]
    #[arg(long)]
    jobs: Option<usize>,
    /// Number of seeds to run without a bug first; they must pass
    #[arg(long, default_value_t = 8)]
    control: u64,
    /// Directory for the histories of failed runs
    #[arg(long, default_value = "target/planted/found")]
    keep: PathBuf,
}

/// An item of `--bugs`.
#[derive(Debug, Clone)]
struct ChosenBug {
    bug: Bug,
    /// A seed that has detected the bug before. It saves time until a change of the code gives the seed another run.
    known_seed: Option<u64>,
}

fn parse_bug(text: &str) -> Result<ChosenBug, String> {
    let (name, seed) = text.split_once(':').map_or((text, None), |(name, seed)| (name, Some(seed)));
    let found = ALL.iter().find(|(_, known, _)| *known == name);
    let (bug, ..) = found.ok_or("src/planted.rs has no bug with this name")?;
    let known_seed = seed.map(str::parse).transpose().map_err(|_| "the seed must be a number")?;
    Ok(ChosenBug { bug: *bug, known_seed })
}

/// Searches for all chosen bugs. Returns true if each of them was caught.
pub fn hunt(args: &HuntArgs) -> Result<bool, String> {
    let chosen = |bug: &Bug| args.bugs.iter().find(|chosen| chosen.bug == *bug);
    let bugs: Vec<_> =
        ALL.iter().filter(|(bug, ..)| args.bugs.is_empty() || chosen(bug).is_some()).collect();
    let simulated = Args {
        seconds: args.seconds,
        jobs: args.jobs,
        keep: args.keep.clone(),
        seeds: args.control,
        ..runner::standard()
    };
    println!("without a bug:");
    if runner::run_all(&simulated)? > 0 {
        return Err("the control seeds failed without a bug".into());
    }
    let mut caught = 0;
    for (bug, name, what) in &bugs {
        let began = real_now();
        let known_seed = chosen(bug).and_then(|chosen| chosen.known_seed);
        let mut found = known_seed.and_then(|seed| by_seed(&simulated, name, seed));
        if found.is_none() && !NOT_SIMULATED.contains(bug) {
            found = by_simulation(&simulated, name, Duration::from_secs(args.budget));
        }
        let found = found.or_else(|| by_tests(name));
        let took = (real_now() - began).as_secs_f64();
        match found {
            Some(by) => {
                caught += 1;
                println!("{name} ({what}): caught after {took:.1} s by {by}");
            }
            None => println!("{name} ({what}): NOT CAUGHT in {took:.1} s"),
        }
    }
    println!("caught {caught} of {}", bugs.len());
    Ok(caught == bugs.len())
}

/// Runs seeds with the bug until one reports a violation. Describes that seed.
fn by_simulation(args: &Args, bug: &str, budget: Duration) -> Option<String> {
    let until = real_now() + budget;
    let next = AtomicU64::new(1);
    let done = AtomicBool::new(false);
    let found = Mutex::new(None);
    std::thread::scope(|scope| {
        for _ in 0..runner::jobs(args) {
            scope.spawn(|| {
                while !done.load(Ordering::Relaxed) && real_now() < until {
                    let seed = next.fetch_add(1, Ordering::Relaxed);
                    let Some(by) = by_seed(args, bug, seed) else { continue };
                    done.store(true, Ordering::Relaxed);
                    found.lock().expect("nobody panics").get_or_insert(by);
                }
            });
        }
    });
    found.into_inner().expect("nobody panics")
}

/// Runs one seed with the bug. Describes its first violation, if it has one.
fn by_seed(args: &Args, bug: &str, seed: u64) -> Option<String> {
    let violations = match runner::run_in_process(args, seed, Some(bug)) {
        Ok(summary) => summary.violations,
        Err(why) => vec![why],
    };
    let shown: String = violations.first()?.lines().next()?.chars().take(160).collect();
    Some(format!("the simulation, seed {seed}: {shown}"))
}

/// Finds a test that fails because of the bug: it fails with the bug, alone too, and passes alone without
/// it. Each test target is built only when it is needed, because that takes minutes.
fn by_tests(bug: &str) -> Option<String> {
    OTHER_TESTS.into_iter().find_map(|target| {
        let cargo_test = || {
            let mut command = Command::new("cargo");
            command.args(["test", "--locked", target]).stdin(Stdio::null());
            command
        };
        let built = cargo_test().arg("--no-run").status();
        assert!(built.is_ok_and(|status| status.success()), "cannot build `cargo test {target}`");
        let run = |bug: &str, args: &[&str]| {
            cargo_test().arg("--").args(args).env(CHOSEN, bug).output().ok()
        };
        let passes = |bug: &str, test: &str| {
            run(bug, &[test, "--exact"]).is_some_and(|ran| ran.status.success())
        };
        let printed = run(bug, &[])?.stdout;
        let printed = String::from_utf8_lossy(&printed);
        let mut failed = printed.lines().filter_map(|line| {
            line.strip_prefix("test ").and_then(|line| line.strip_suffix(" ... FAILED"))
        });
        let test = failed.find(|test| !passes(bug, test) && passes("", test))?;
        Some(format!("`cargo test {target} {test}`"))
    })
}
