//! Deterministic simulation: a whole cluster, its clients and its workers run in one thread, over a
//! simulated network, simulated disks and a simulated clock.
//!
//! The code under test is the real one: the server, the client library and the agent. Only the
//! outermost layer is replaced. The seed decides everything else: the size of the cluster, the
//! requests, the faults, and the delay of each message. So a failure can be repeated exactly, with
//! more log lines if necessary. After every simulated millisecond the test checks the invariants of
//! Raft and of the table ([`invariants`]). At the end it applies the history checker of the fault
//! runs ([`portwarden_harness::checker`]).
//!
//! | module | content |
//! |---|---|
//! | [`plan`] | the parameters that a seed decides |
//! | [`run`] | the phases of one run |
//! | [`sim`] | the state of a run, and the step of time |
//! | [`world`], [`entropy`] | simulated hosts, network, clock and random numbers |
//! | [`cluster`] | the nodes |
//! | [`site`] | workers with agents and instances |
//! | [`clients`] | clients and watchers |
//! | [`nemesis`] | the faults |
//! | [`links`] | a leader behind a firewall, or without responses |
//! | [`moves`] | nodes that move to other machines, and copies of data directories |
//! | [`spares`] | clusters that replace lost voters automatically |
//! | [`changes`] | changes of the members during faults that do not end |
//! | [`services`] | replicas of schedulers that call `Reconcile` during faults |
//! | [`backlog`] | a leader that fails while it serves a long queue |
//! | [`outage`] | a leader that continues after a time without a quorum |
//! | [`sick_nodes`] | a leader that dies or leaves beside slow disks, low disks and narrow links |
//! | [`restore`] | a new cluster from a backup, whose workers are silent |
//! | [`background`] | membership changes and reboots, which take a while |
//! | [`invariants`] | the checks after each step |
//! | [`runner`] | many seeds, each in its own process |
//! | [`scenario`] | the scripts in `tests/scenarios`, which choose their faults themselves |
//! | [`hunt`] | the search for planted bugs |
//!
//! Each seed runs in its own process, because libraries keep counters and caches for the whole
//! process. `scripts/simulate` passes its arguments in the environment variable [`ARGUMENTS`].
//! Without them this program behaves like a test binary of cargo. docs/internals/testing.md
//! describes the simulation.

mod background;
mod backlog;
mod changes;
mod clients;
mod cluster;
mod entropy;
mod hunt;
mod invariants;
mod jobs;
mod links;
mod log;
mod metrics;
mod moves;
mod nemesis;
mod notebooks;
mod outage;
mod plan;
mod restore;
mod run;
mod runner;
mod scenario;
mod services;
mod sick_nodes;
mod sim;
mod site;
mod spares;
mod trace;
mod world;

use std::process::ExitCode;

use clap::Parser as _;
use libtest_mimic::{Arguments, Trial};
use tracing_subscriber::filter::{LevelFilter, Targets};

use self::plan::Plan;
use self::runner::{Args, Summary};

/// Environment variable with the arguments of `scripts/simulate`.
const ARGUMENTS: &str = "PORTWARDEN_SIMULATION";
/// Environment variable with the arguments of `scripts/planted`.
const HUNT_ARGUMENTS: &str = "PORTWARDEN_HUNT";

/// The same allocator as in the server, which is faster than that of glibc.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    if let Some(script) = std::env::var_os(scenario::SCRIPT) {
        scenario::run_script(script.as_ref());
    }

    // The child processes of `scripts/planted` inherit its variable too, so this one has priority.
    let Ok(arguments) = std::env::var(ARGUMENTS) else { return without_simulation() };
    let args =
        Args::parse_from(std::iter::once("scripts/simulate").chain(arguments.split_whitespace()));
    if let Some(seed) = args.one {
        return runner::run_one(&args, seed);
    }
    match runner::run_all(&args) {
        Ok(0) => ExitCode::SUCCESS,
        Ok(_) => ExitCode::FAILURE,
        Err(why) => {
            println!("simulate: {why}");
            ExitCode::from(2)
        }
    }
}

/// Runs `scripts/planted` if its arguments are set, and the tests otherwise.
fn without_simulation() -> ExitCode {
    let Ok(arguments) = std::env::var(HUNT_ARGUMENTS) else { return run_tests() };
    let arguments = std::iter::once("scripts/planted").chain(arguments.split_whitespace());
    if hunt::hunt(&hunt::HuntArgs::parse_from(arguments)) {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    }
}

type Test = (&'static str, fn());

const TESTS: &[Test] = &[
    ("hunt_counts_only_violations_that_the_bug_causes", hunt::test_by_simulation),
    ("hunt_counts_only_test_failures_that_the_bug_causes", hunt::test_by_tests),
    ("each_invariant_can_fail", invariants::tests::each_invariant_can_fail),
    ("short_runs_have_no_violations", short_runs),
];

/// This test takes minutes without optimisation, so it is listed only for `--ignored`, which
/// `.ci/run simulation` passes. A target of its own would compile the simulation twice.
const SLOW_TEST: Test = ("seed_has_same_trace_in_any_process_and_at_any_log_level", same_trace);

/// Runs the tests with the options of other test binaries.
fn run_tests() -> ExitCode {
    let trial = |&(name, test): &Test| {
        Trial::test(name, move || {
            test();
            Ok(())
        })
    };
    let arguments = Arguments::from_args();
    let mut trials: Vec<_> = TESTS.iter().map(trial).collect();
    trials.extend(scenario::trials());
    if arguments.ignored || arguments.include_ignored {
        trials.push(trial(&SLOW_TEST).with_ignored_flag(true));
    }
    libtest_mimic::run(&arguments, trials).exit_code()
}

fn short() -> Args {
    Args::parse_from(["simulate", "--seconds", "2"])
}

/// A seed always produces the same trace. Neither the process nor the log level changes it.
fn same_trace() {
    let run = |args: &Args, seed| runner::run_in_process(args, seed, None).expect("a run");
    let every_line = Targets::new().with_default(LevelFilter::DEBUG);
    let logged = Args { log: Some(every_line), unseen: true, ..short() };
    let (once, again, other) = (run(&short(), 1), run(&logged, 1), run(&short(), 2));
    assert_eq!(once.trace, again.trace, "the same seed, with and without log lines");
    assert_ne!(once.trace, other.trace, "another seed gives another trace");
    for Summary { trace, .. } in [once, again] {
        println!("seed 1: trace {trace}");
    }
}

/// Runs the first two seeds with a small plan, which are quick even without optimisation.
fn short_runs() {
    let seeds = (1..).filter(|seed| Plan::of(*seed, short().seconds).is_small());
    std::thread::scope(|scope| {
        for seed in seeds.take(2) {
            scope.spawn(move || assert_eq!(runner::run_all(&Args { seed, ..short() }), Ok(0)));
        }
    });
}
