//! Fault runs in the style of Jepsen: a cluster of real processes serves clients while faults hit
//! it, and a checker decides whether all responses were correct.
//!
//! A run has five phases ([`run`]):
//!
//! 1. It creates hosts, disks and certificates for all nodes ([`rig`]), and starts the cluster.
//! 2. Clients execute random workloads ([`portwarden_harness::workload`]) and watches follow the
//!    table ([`portwarden_harness::watcher`]). Every request, response and event goes into a
//!    history file ([`portwarden_harness::history`]).
//! 3. Meanwhile the run injects faults ([`nemesis`]): killed and paused processes, partitions, slow
//!    or full disks, power cuts.
//! 4. All faults end. The cluster must recover in time, and the run releases everything that is
//!    still allocated.
//! 5. Two independent checkers read the history ([`portwarden_harness::checker`],
//!    [`portwarden_harness::linearizability`]). Their verdicts and the charts of the run go into
//!    one HTML file ([`report`]).
//!
//! Those checkers judge the table. Another kind of run judges the processes on a worker
//! ([`machines`]).
//!
//! `scripts/faults` starts a run with arguments, and `cargo test` has two short ones:
//! [`runs_have_no_violations`] and [`leader_crash`]. docs/internals/testing.md explains the faults.

mod changes;
mod checker;
mod leader_crash;
mod leaders;
mod machines;
mod mistakes;
mod nemesis;
mod real;
mod recovery;
mod report;
mod rig;
mod run;
mod scheduler;
mod sick_nodes;
mod upgrade;
mod verdicts;

use std::path::{Path, PathBuf};

use clap::Parser as _;
use itertools::Itertools as _;
use portwarden_harness::history::History;
use portwarden_harness::linearizability::Verdict;

use self::nemesis::{Kind, Needs};
use self::run::{Plan, Scenario, command_line};
use self::verdicts::Verdicts;

/// The name of the report, beside its history.
const REPORT: &str = "report.html";

/// Run a cluster of real processes under faults, and check all responses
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
    /// Number of clients, apart from those that every run has
    #[arg(long, default_value_t = 20)]
    clients: u32,
    /// Use workers with real agents, and instances that listen on their ports
    #[arg(long)]
    real: bool,
    /// Judge the processes on a worker instead of the table; this run has faults of its own
    #[arg(long, conflicts_with_all = ["real", "plain", "nodes", "clients", "upgrade_from"])]
    machines: bool,
    /// Run nodes and clients without TLS
    #[arg(long)]
    plain: bool,
    /// Path of the portwarden binary to test
    #[arg(long)]
    binary: Option<PathBuf>,
    /// Start the nodes with this earlier release, and upgrade them in stages of --seconds each
    #[arg(long, value_name = "FILE", conflicts_with = "real")]
    upgrade_from: Option<PathBuf>,
    /// Directory for the history, the logs and the report of each run
    #[arg(long, default_value = "target/faults")]
    keep: PathBuf,
    /// Check a recorded history instead of running a cluster
    #[arg(long, value_name = "FILE")]
    check: Option<PathBuf>,
}

impl Args {
    fn seed(&self) -> u64 {
        self.seed.unwrap_or_else(|| rand::random_range(0..1 << 32))
    }

    fn binary(&self) -> PathBuf {
        self.binary.clone().unwrap_or_else(|| env!("CARGO_BIN_EXE_portwarden").into())
    }

    fn dir(&self, seed: u64) -> PathBuf {
        self.keep.join(format!("seed-{seed}-{}", std::process::id()))
    }

    fn machines_plan(&self) -> machines::Plan {
        let (seconds, seed, nemesis) = (self.seconds, self.seed(), self.nemesis.clone());
        machines::Plan { seconds, seed, nemesis, binary: self.binary(), dir: self.dir(seed) }
    }

    fn plan(&self) -> Result<Plan, String> {
        let seed = self.seed();
        let scenario = Scenario::ALL.into_iter().find(|scenario| self.nemesis == [scenario.name()]);
        if let Some(name) = scenario.map(Scenario::name)
            && (self.real || self.nodes < 3)
        {
            return Err(format!("--nemesis {name} needs at least 3 nodes, and excludes --real"));
        }
        if self.upgrade_from.is_some() && (scenario.is_some() || self.nodes < 3) {
            return Err(
                "--upgrade-from needs at least 3 nodes, and excludes --nemesis recover and \
                        mistakes"
                    .into(),
            );
        }
        if self.real && !rig::has_root() {
            return Err("--real needs root".into());
        }
        let plan = Plan {
            seconds: self.seconds,
            seed,
            nodes: self.nodes,
            clients: self.clients,
            real: self.real,
            plain: self.plain,
            kinds: if scenario.is_some() { Vec::new() } else { self.kinds()? },
            scenario,
            binary: self.binary(),
            upgrade_from: self.upgrade_from.clone(),
            dir: self.dir(seed),
        };
        if scenario.is_none() && plan.faults(0).is_empty() {
            let (seconds, long) = (self.seconds, nemesis::LONG);
            return Err(format!(
                "no fault fits into --seconds {seconds}: the first begins after up to 3s, and a \
                 long one takes {long:?}, or twice that with changes of the members"
            ));
        }
        Ok(plan)
    }

    /// The faults that `--nemesis` names, or else all that are possible.
    fn kinds(&self) -> Result<Vec<&'static Kind>, String> {
        let missing = |kind: &Kind| match kind.needs {
            Needs::Root if !rig::has_root() => Some("root"),
            Needs::RealWorkers if !self.real => Some("--real"),
            _ => None,
        };
        if self.nemesis.is_empty() {
            if !rig::has_root() {
                let skipped = nemesis::KINDS.iter().filter(|kind| kind.needs == Needs::Root);
                println!("skipped without root: {}", skipped.map(|kind| kind.name).join(", "));
            }
            return Ok(nemesis::KINDS.iter().filter(|kind| missing(kind).is_none()).collect());
        }
        let named = self.nemesis.iter().map(|name| {
            let kind = nemesis::by_name(name)?;
            match missing(kind) {
                Some(needed) => Err(format!("--nemesis {name} needs {needed}")),
                None => Ok(kind),
            }
        });
        named.collect()
    }
}

/// Checks a history file, prints the verdicts, and writes the report beside the file.
fn check_file(file: &Path) -> Result<Verdict, String> {
    let history = History::read(file)?;
    let verdicts = Verdicts::new(&history);
    let path = file.with_file_name(REPORT);
    println!("report: {}", path.display());
    verdicts.print();
    let page = report::render(&verdicts).map_err(|e| format!("cannot render the report: {e:#}"))?;
    std::fs::write(&path, page).map_err(|e| format!("cannot write {}: {e}", path.display()))?;
    Ok(verdicts.overall())
}

fn execute(plan: Plan) -> Result<Verdict, String> {
    let (again, dir) = (command_line(&plan), plan.dir.clone());
    println!("{again}");
    let history = run::run(plan)?;
    println!("history: {}", history.display());
    let verdict = check_file(&history)?;
    conclude(verdict, &dir, &format!("--check {}", history.display()), &again);
    Ok(verdict)
}

fn execute_on_machines(plan: &machines::Plan) -> Result<Verdict, String> {
    let (again, history) = machines::run(plan)?;
    println!("history: {}", history.display());
    let verdict = machines::check_file(&history)?;
    conclude(verdict, &plan.dir, &format!("--machines --check {}", history.display()), &again);
    Ok(verdict)
}

/// Removes the data directories and certificates of a run that has passed. For any other run, it
/// prints the commands that repeat the check and the run.
fn conclude(verdict: Verdict, dir: &Path, check_flags: &str, again: &str) {
    if verdict == Verdict::Valid {
        let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
        for subdirectory in entries.map(|entry| entry.path()).filter(|path| path.is_dir()) {
            let _ = std::fs::remove_dir_all(subdirectory); // a leftover only takes space
        }
    } else {
        println!("check again: scripts/faults {check_flags}");
        println!("run again: {again}");
    }
}

/// Executes a short run with a fixed seed, and with faults that need no root. Two kinds of
/// processes re-execute this test for another purpose:
///
/// - `scripts/faults` passes the arguments of one run in the environment variable
///   `PORTWARDEN_FAULTS`.
/// - A run with `--real` or `--machines` starts it as the program of an instance.
#[test]
fn runs_have_no_violations() {
    if std::env::var_os(real::SOCKET).is_some() {
        real::listen();
    } else if let Ok(behaviour) = std::env::var(machines::program::BEHAVIOUR) {
        machines::program::main(&behaviour);
    } else if let Ok(arguments) = std::env::var("PORTWARDEN_FAULTS") {
        run_for_script(&arguments);
    } else {
        let line = "faults --seconds=8 --seed=1 --clients=3 --nemesis=kill,kill-all,pause-leader";
        let args = Args::parse_from(line.split(' '));
        assert_eq!(args.plan().and_then(execute), Ok(Verdict::Valid));
    }
}

/// Exits with 1 for violations, and with 2 if the run could not be completed or its verdict is
/// unknown.
fn run_for_script(arguments: &str) {
    let args =
        Args::parse_from(std::iter::once("scripts/faults").chain(arguments.split_whitespace()));
    let done = match &args.check {
        Some(file) if args.machines => machines::check_file(file),
        Some(file) => check_file(file),
        None if args.machines => execute_on_machines(&args.machines_plan()),
        None => args.plan().and_then(execute),
    };
    match done {
        Ok(Verdict::Valid) => {}
        Ok(Verdict::Invalid) => std::process::exit(1),
        Ok(Verdict::Unknown) => std::process::exit(2),
        Err(why) => {
            println!("faults: {why}");
            std::process::exit(2);
        }
    }
}
