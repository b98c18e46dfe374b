//! Searches for planted bugs: `scripts/planted`.
//!
//! Test builds contain several known bugs ([`portwarden_planted`]), and the environment variable
//! [`CHOSEN`] enables one of them. A bug is *caught* if a seed of the simulation or another test
//! fails with it, and passes without it. Only reported results count. A process that cannot start
//! or that crashes catches nothing, and neither does a compile error or a filter that matches no
//! test.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use clap::Parser as _;
use parking_lot::Mutex;
use portwarden_planted::{ALL, Bug, CHOSEN};

use crate::HUNT_ARGUMENTS;
use crate::entropy::real_now;
use crate::plan::Plan;
use crate::runner::{self, Args};

/// The bugs that the simulation rarely or never finds, each with a filter for the tests to try
/// first.
const NOT_SIMULATED: [(Bug, &str); 20] = [
    (Bug::RecoveredEarly, "stale_read_after_restart"),
    (Bug::WipedNodeVotes, "wiped_node_is_refused"),
    (Bug::MoveWithOldSelfAlive, "copy_is_refused_while_the_original_runs"),
    (Bug::SecondReplacementEarly, "membership::sizing::"),
    (Bug::ReadJoinsRound, "read_rounds::"),
    (Bug::WitnessVoteIgnored, "witness::"),
    (Bug::WitnessAmongFive, "witness_needs_a_quorum"),
    (Bug::DeposedExpiry, "deposed"),
    (Bug::RenewedTooLate, "timer_queue::"),
    (Bug::GangInPart, "gang"),
    (Bug::PortGrantedTwice, "demo_starts_ten_servers"),
    (Bug::UnboundedReservations, "scripts_have_the_recorded_output"),
    (Bug::FailedChecksIgnored, "services_keep_their_servers"),
    (Bug::NeedlessVictims, "large_gang_can_preempt"),
    (Bug::DependsOnProcess, "follower_that_differs"),
    (Bug::OutdatedFreeIndex, "divergence::"),
    (Bug::LateSettingApplied, "late_settings::"),
    (Bug::LostGrantIgnored, "lost_grant_is_withheld"),
    (Bug::ShownGrantIgnored, "loads_beyond_its_confirm_deadline"),
    (Bug::WrongClusterGrants, "wrong_cluster::"),
];

/// The test targets that run for a bug that no seed finds, as an argument of `cargo test`.
const OTHER_TESTS: &str = "--lib";
/// These targets take too long as a whole, so they run only with a filter.
const FILTERED_TESTS: &[&str] = &["--test=cluster", "--test=slow", "--test=simulation"];

/// The search for a bug tries this many seeds. Unlike a limit on time, a count gives the same
/// result on a slow machine.
const SEEDS_MAX: usize = 20;

/// The search for a bug fails after this many runs of the simulation without a result.
const CRASHES_MAX: usize = 5;

/// Check that the tests detect every planted bug
#[derive(Debug, clap::Parser)]
#[command(name = "scripts/planted")]
pub struct HuntArgs {
    /// Search only for these bugs, separated by commas; `NAME:SEED` tries that seed first
    #[arg(long, value_delimiter = ',', value_parser = parse_bug)]
    bugs: Vec<ChosenBug>,
    /// Time after which the search for a bug starts no further seed, in seconds [default: a fixed
    /// number of seeds]
    #[arg(long)]
    budget: Option<u64>,
    /// Duration of the faults in each run, in simulated seconds
    #[arg(long, default_value_t = 20)]
    seconds: u64,
    /// Number of bugs to search for in parallel [default: one for each processor]
    #[arg(long)]
    jobs: Option<usize>,
    /// Directory for the histories of failed runs
    #[arg(long, default_value = "target/planted/found")]
    keep: PathBuf,
}

/// An item of `--bugs`.
#[derive(Debug, Clone)]
struct ChosenBug {
    bug: Bug,
    name: &'static str,
    /// A seed that has detected the bug before. It saves time until a change of the code gives the
    /// seed another run.
    known_seed: Option<u64>,
}

fn parse_bug(text: &str) -> Result<ChosenBug, String> {
    let (name, seed) = text.split_once(':').map_or((text, None), |(name, seed)| (name, Some(seed)));
    let found = ALL.iter().find(|(_, known, _)| *known == name);
    let &(bug, name, _) = found.ok_or("src/support/planted has no bug with this name")?;
    let known_seed = seed.map(str::parse).transpose().map_err(|_| "the seed must be a number")?;
    Ok(ChosenBug { bug, name, known_seed })
}

/// Whether a run has the bug.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Run {
    WithBug,
    Control,
}

impl ChosenBug {
    /// The value of [`CHOSEN`] for a run.
    fn variable(&self, run: Run) -> &'static str {
        if run == Run::WithBug { self.name } else { "" }
    }
}

/// The description of the seed or test that has caught a bug, if there is one. An error ends the
/// search for the bug.
type Catch = Result<Option<String>, String>;

/// Searches for all chosen bugs. Returns true if each of them was caught.
pub fn hunt(args: &HuntArgs) -> bool {
    let all: Vec<_> =
        ALL.iter().map(|&(bug, name, _)| ChosenBug { bug, name, known_seed: None }).collect();
    let bugs = if args.bugs.is_empty() { &all } else { &args.bugs };
    let (next, caught) = (AtomicUsize::new(0), AtomicUsize::new(0));
    let clean_seeds = Mutex::default();
    let work = || {
        while let Some(chosen) = bugs.get(next.fetch_add(1, Ordering::Relaxed)) {
            let began = real_now();
            let catch = search(args, chosen, &clean_seeds);
            let (name, took) = (chosen.name, (real_now() - began).as_secs_f64());
            match catch {
                Ok(Some(by)) => {
                    caught.fetch_add(1, Ordering::Relaxed);
                    println!("{name}: caught after {took:.1} s by {by}");
                }
                Ok(None) => println!("{name}: NOT CAUGHT in {took:.1} s"),
                Err(why) => println!("{name}: NOT CAUGHT, because {why}"),
            }
        }
    };
    std::thread::scope(|scope| {
        for _ in 0..runner::jobs(args.jobs) {
            scope.spawn(work);
        }
    });
    let caught = caught.into_inner();
    println!("caught {caught} of {}", bugs.len());
    caught == bugs.len()
}

/// Searches for one bug: in the simulation until the budget is used up, and then in the other
/// tests. `clean_seeds` has the seeds that have passed without a bug, so that several bugs share a
/// control run.
fn search(args: &HuntArgs, chosen: &ChosenBug, clean_seeds: &Mutex<BTreeSet<u64>>) -> Catch {
    let simulation = Args {
        seconds: args.seconds,
        keep: args.keep.join(chosen.name),
        ..Args::parse_from(["scripts/simulate"])
    };
    let simulate = |seed, run| {
        if run == Run::Control && clean_seeds.lock().contains(&seed) {
            return Ok(None);
        }
        let summary = runner::run_in_process(&simulation, seed, Some(chosen.variable(run)))?;
        if run == Run::Control && summary.violations.is_empty() {
            clean_seeds.lock().insert(seed);
        }
        Ok(summary.violations.into_iter().next())
    };
    let test = |test_args: &[&str], run| cargo_test(test_args, chosen.variable(run));

    let began = real_now();
    let is_in_budget = |tried: usize| match args.budget {
        Some(seconds) => real_now() < began + Duration::from_secs(seconds),
        None => tried < SEEDS_MAX,
    };
    let seeds = (1..)
        .filter(|seed| has_phase_for(&Plan::of(*seed, args.seconds), chosen.bug))
        .enumerate()
        .map_while(|(tried, seed)| is_in_budget(tried).then_some(seed));
    let seeds = chosen.known_seed.into_iter().chain(seeds);

    let first = match NOT_SIMULATED.iter().find(|(bug, _)| *bug == chosen.bug) {
        Some((_, filter)) => by_tests(filter, test)?,
        None => by_simulation(seeds, simulate)?,
    };
    if first.is_some() { Ok(first) } else { by_tests("", test) }
}

/// Returns false if the bug shows only in an optional phase, and the plan omits that phase.
fn has_phase_for(plan: &Plan, bug: Bug) -> bool {
    match bug {
        Bug::RestoreReusesTokens | Bug::UnverifiedNeverLost => plan.restores,
        Bug::MovedNodeVotesEarly => plan.checks_members,
        Bug::HungDiskIgnored => plan.changes_members && !plan.restores,
        Bug::ServiceIgnoresIdentity | Bug::StartingServerCounts | Bug::GuaranteeIgnored => {
            plan.checks_services()
        }
        Bug::BacklogAbandoned => plan.checks_backlog,
        Bug::SlowVoteLost | Bug::ElectionInterrupted | Bug::TransferInterrupted => {
            plan.slow_sync.is_some()
        }
        _ => true,
    }
}

/// Finds a seed that has a violation with the bug, and none without it. `simulate` returns the
/// first violation of a run, and fails if the run has no result.
fn by_simulation(
    seeds: impl Iterator<Item = u64>,
    simulate: impl Fn(u64, Run) -> Result<Option<String>, String>,
) -> Catch {
    let mut crashes = 0;
    for seed in seeds {
        let violation = match simulate(seed, Run::WithBug) {
            Ok(Some(violation)) => violation,
            Ok(None) => continue,
            Err(why) => {
                crashes += 1;
                if crashes == CRASHES_MAX {
                    return Err(format!("{crashes} seeds have no result; seed {seed}: {why}"));
                }
                continue;
            }
        };
        if let Some(why) = simulate(seed, Run::Control).unwrap_or_else(Some) {
            return Err(format!("seed {seed} also fails without a bug: {why}"));
        }
        let shown: String = violation.chars().take_while(|c| *c != '\n').take(160).collect();
        return Ok(Some(format!("the simulation, seed {seed}: {shown}")));
    }
    Ok(None)
}

/// Finds a test that fails with the bug, also when it runs alone, and passes without it. `test`
/// returns the output of the test harness for these arguments.
fn by_tests(filter: &str, test: impl Fn(&[&str], Run) -> Result<String, String>) -> Catch {
    for name in tests_with_result(&test(&[filter], Run::WithBug)?, "FAILED") {
        let has = |output: &str, result| tests_with_result(output, result).any(|t| t == name);
        let with_bug = test(&[name, "--exact"], Run::WithBug)?;
        let control = test(&[name, "--exact"], Run::Control)?;
        // Several crates can have a test with this name.
        if has(&with_bug, "FAILED") && has(&control, "ok") && !has(&control, "FAILED") {
            return Ok(Some(format!("the test {name}")));
        }
    }
    Ok(None)
}

/// The names in the lines `test NAME ... RESULT`. This program pads the names of its tests.
fn tests_with_result<'a>(output: &'a str, result: &'a str) -> impl Iterator<Item = &'a str> {
    let results = output.lines().filter_map(|line| line.strip_prefix("test ")?.split_once(" ... "));
    results.filter(move |(_, found)| *found == result).map(|(name, _)| name.trim_end())
}

/// Runs [`OTHER_TESTS`] with a bug, and returns their output. Fails if they do not start.
fn cargo_test(test_args: &[&str], bug: &str) -> Result<String, String> {
    let ran = Command::new("cargo")
        .args(["test", "--locked", "--no-fail-fast"])
        .arg(OTHER_TESTS)
        .args(if test_args == [""] { &[] } else { FILTERED_TESTS })
        .arg("--")
        .args(test_args)
        .env(CHOSEN, bug)
        .env_remove(HUNT_ARGUMENTS)
        .stdin(Stdio::null())
        .output()
        .map_err(|error| format!("cargo cannot start: {error}"))?;
    if ran.stdout.is_empty() {
        Err(format!("no test has started: {}", String::from_utf8_lossy(&ran.stderr)))
    } else {
        Ok(String::from_utf8_lossy(&ran.stdout).into())
    }
}

/// Each letter is the result of a seed: `v` is a violation, `x` a crash, and `.` a pass.
pub fn test_by_simulation() {
    for (with_bug, control, expected) in [
        ("..v", "...", Ok(Some("the simulation, seed 2: violation"))),
        ("...", "...", Ok(None)),
        ("x", ".", Ok(None)),
        ("xv", "..", Ok(Some("the simulation, seed 1: violation"))),
        ("xxxxxv", "......", Err("5 seeds have no result; seed 4: crash")),
        ("vv", "v.", Err("seed 0 also fails without a bug: violation")),
        ("vv", "x.", Err("seed 0 also fails without a bug: crash")),
    ] {
        let catch = by_simulation(0..with_bug.len() as u64, |seed, run| {
            let results = if run == Run::WithBug { with_bug } else { control };
            match results.as_bytes()[seed as usize] {
                b'v' => Ok(Some("violation".into())),
                b'x' => Err("crash".into()),
                _ => Ok(None),
            }
        });
        let catch = catch.as_ref().map(Option::as_deref).map_err(String::as_str);
        assert_eq!(catch, expected, "{with_bug} with the bug, {control} without");
    }
}

pub fn test_by_tests() {
    let (failed, ok, ignored) = ("test a ... FAILED", "test a ... ok", "test a ... ignored");
    let no_match = "running 0 tests\ntest result: ok. 0 passed; 0 failed";
    for (together, alone, control, is_caught) in [
        (failed, failed, ok, true),
        ("test a    ... FAILED", failed, ok, true),
        (ok, failed, ok, false),
        (no_match, failed, ok, false),
        (failed, ok, ok, false),
        (failed, no_match, ok, false),
        (failed, failed, failed, false),
        (failed, failed, no_match, false),
        (failed, failed, ignored, false),
        (failed, failed, "test a ... ok\ntest a ... FAILED", false),
    ] {
        let catch = by_tests("", |args, run| match (args, run) {
            (_, Run::Control) => Ok(control.into()),
            ([_, "--exact"], Run::WithBug) => Ok(alone.into()),
            (_, Run::WithBug) => Ok(together.into()),
        });
        let expected = Ok(is_caught.then(|| "the test a".into()));
        assert_eq!(catch, expected, "{together:?}, alone {alone:?}, control {control:?}");
    }
    assert!(by_tests("", |_, _| Err("a compile error".into())).is_err());
}
