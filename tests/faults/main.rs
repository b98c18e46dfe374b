//! Fault runs in the style of Jepsen: a cluster of real processes serves clients while faults hit it, and a
//! checker decides whether all responses were correct.
//!
//! A run has five phases ([`run`]):
//!
//! 1. It creates network namespaces, disks and certificates for all nodes ([`rig`]), and starts the cluster.
//! 2. Clients execute random workloads ([`workload`]) and watches follow the table ([`watcher`]). Every
//!    request, response and event goes into a history file ([`history`]).
//! 3. Meanwhile the run injects faults ([`nemesis`]): killed and paused processes, partitions, slow or full
//!    disks, power cuts.
//! 4. All faults end. The cluster must recover in time, and the run releases everything that is still
//!    allocated.
//! 5. The checker ([`checker`]) reads the history and reports every violation.
//!
//! `scripts/faults` starts a run with arguments; `.ci/run full` executes a few short ones, and `cargo test` has
//! [`leader_crash`]. docs/testing.md explains the faults and the results so far.

mod caller;
mod checker;
mod history;
mod leader_crash;
#[allow(dead_code)] // the tests in `cluster` use the rest
#[path = "../cluster/lossy_fs.rs"]
mod lossy_fs;
mod nemesis;
mod real;
mod rig;
mod run;
#[allow(dead_code)] // the other tests use the rest
#[path = "../runner/mod.rs"]
mod runner;
mod watcher;
mod workload;

use std::path::PathBuf;

use clap::Parser as _;

use self::history::History;
use self::run::{Plan, command_line};

/// Run a cluster of real processes under faults, and check all responses. Needs root
#[derive(clap::Parser)]
#[command(name = "scripts/faults")]
struct Args {
    /// How many seconds to inject faults
    #[arg(long, default_value_t = 60)]
    seconds: u64,
    /// Seed for faults, disks and workloads [default: random]
    #[arg(long)]
    seed: Option<u64>,
    /// Inject only these faults, separated by commas
    #[arg(long, value_delimiter = ',')]
    nemesis: Vec<String>,
    /// Number of nodes
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u64).range(1..=7))]
    nodes: u64,
    /// Number of clients, apart from those of the queue
    #[arg(long, default_value_t = 20)]
    clients: u32,
    /// Use workers with real agents, and instances that listen on their ports
    #[arg(long)]
    real: bool,
    /// Run nodes and clients without TLS
    #[arg(long)]
    plain: bool,
    /// Path of the portwarden binary to test
    #[arg(long)]
    binary: Option<PathBuf>,
    /// Directory for the history, the logs and the timeline of a run with violations
    #[arg(long, default_value = "target/faults")]
    keep: PathBuf,
    /// Check a recorded history instead of running a cluster
    #[arg(long, value_name = "FILE")]
    check: Option<PathBuf>,
}

impl Args {
    fn plan(&self) -> Result<Plan, String> {
        let seed = self.seed.unwrap_or_else(|| rand::random_range(0..1 << 32));
        let kinds: Result<Vec<_>, _> = match self.nemesis.as_slice() {
            [] => Ok(nemesis::KINDS.iter().collect()),
            names => names.iter().map(|name| nemesis::by_name(name)).collect(),
        };
        let binary = self.binary.clone();
        let binary = binary.unwrap_or_else(|| env!("CARGO_BIN_EXE_portwarden").into());
        Ok(Plan {
            seconds: self.seconds,
            seed,
            nodes: self.nodes,
            clients: self.clients,
            real: self.real,
            plain: self.plain,
            kinds: kinds?,
            binary,
            dir: self.keep.join(format!("seed-{seed}-{}", std::process::id())),
        })
    }
}

/// Prints a report, and returns the number of violations.
fn print_report(report: &checker::Report) -> usize {
    report.notes.iter().for_each(|note| println!("{note}"));
    println!("refused: {}, certainly not executed: {}", report.refused, report.failed);
    for violation in &report.violations {
        println!("VIOLATION {violation}");
    }
    println!("ops: {} ok, {} unknown", report.ok, report.unknown);
    println!("violations: {}", report.violations.len());
    report.violations.len()
}

/// Checks a history file, and returns the number of violations.
fn check_file(file: &std::path::Path) -> Result<usize, String> {
    Ok(print_report(&checker::check(&History::read(file)?)))
}

/// Executes a run, and returns the number of violations. Keeps its directory only if there are any.
fn execute(plan: Plan) -> Result<usize, String> {
    let (again, dir) = (command_line(&plan), plan.dir.clone());
    println!("{again}");
    let outcome = run::run(plan)?;
    if outcome.interrupted {
        let _ = std::fs::remove_dir_all(&dir);
        return Err("interrupted: all processes, namespaces and mounts are removed".into());
    }
    let violations = print_report(&outcome.report);
    if violations == 0 {
        let _ = std::fs::remove_dir_all(&dir);
        return Ok(0);
    }
    run::write_timelines(&outcome.history)?;
    println!("files kept in: {}", dir.display());
    println!("check again: scripts/faults --check {}", outcome.history.display());
    println!("run again: {again}");
    Ok(violations)
}

/// Executes a short run with a fixed seed. Two kinds of processes re-execute this test for another purpose:
///
/// - `scripts/faults` passes the arguments of one run in the environment variable `PORTWARDEN_FAULTS`.
/// - A run with `--real` starts it as the program of an instance.
#[test]
#[ignore = "needs root, ip, nft and FUSE"]
fn runs_have_no_violations() {
    if std::env::var_os(real::SOCKET).is_some() {
        real::listen();
    } else if let Ok(arguments) = std::env::var("PORTWARDEN_FAULTS") {
        run_for_script(&arguments);
    } else {
        let args = Args::parse_from(["faults", "--seconds=20", "--seed=1", "--clients=6"]);
        let keep = std::env::temp_dir().join("portwarden-faults");
        assert_eq!(Args { keep, ..args }.plan().and_then(execute), Ok(0));
    }
}

/// Exits with 1 for violations, and with 2 if the run could not be completed.
fn run_for_script(arguments: &str) {
    let args =
        Args::parse_from(std::iter::once("scripts/faults").chain(arguments.split_whitespace()));
    let done = match &args.check {
        Some(file) => check_file(file),
        None => args.plan().and_then(execute),
    };
    match done {
        Ok(0) => {}
        Ok(_) => std::process::exit(1),
        Err(why) => {
            println!("faults: {why}");
            std::process::exit(2);
        }
    }
}
