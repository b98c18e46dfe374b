//! Runs many seeds, each in its own process, and prints the results in order.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc;
use std::time::Duration;

use parking_lot::Mutex;
use portwarden_planted::CHOSEN;
use serde::{Deserialize, Serialize};
use tracing_subscriber::filter::Targets;

use crate::plan::{self, Plan};
use crate::{ARGUMENTS, entropy, log, run, world};

/// Maximum real duration of one run, in seconds. The kernel then kills the process.
const RUN_MAX_SECONDS: u32 = 600;
/// A directory in memory for the data of the nodes.
const MEMORY: &str = "/dev/shm";
const HISTORY: &str = "history.jsonl";

/// Simulate whole clusters with their clients, network and disks, and check them after every
/// millisecond
#[derive(Debug, Clone, clap::Parser)]
#[command(name = "scripts/simulate")]
pub struct Args {
    /// The first seed
    #[arg(long, default_value_t = 1)]
    pub seed: u64,
    /// Number of seeds to run
    #[arg(long, default_value_t = 1)]
    pub seeds: u64,
    /// Duration of the faults in each run, in simulated seconds
    #[arg(long, default_value_t = plan::SECONDS)]
    #[arg(value_parser = clap::value_parser!(u64).range(1..))]
    pub seconds: u64,
    /// Number of seeds to run in parallel [default: one for each processor]
    #[arg(long)]
    pub jobs: Option<usize>,
    /// Directory for the histories of failed runs
    #[arg(long, default_value = "target/simulated")]
    pub keep: PathBuf,
    /// Print the log lines that this filter selects to stderr, for example `info` or
    /// `warn,portwarden=debug`
    #[arg(long)]
    pub log: Option<Targets>,
    /// Format the selected log lines, and print none of them
    #[arg(long, hide = true)]
    pub unseen: bool,
    /// Stop after the first seed with a violation
    #[arg(long)]
    pub first: bool,
    /// Run only this seed, in this process
    #[arg(long, hide = true)]
    pub one: Option<u64>,
}

/// The result of one run. Its process prints it as the last line, in JSON.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Summary {
    pub trace: String,
    pub violations: Vec<String>,
    notes: Vec<String>,
    reached: Vec<String>,
    nodes: u64,
    faults: usize,
    ok: usize,
    refused: usize,
    unknown: usize,
    revisions: u64,
    /// The rounds of reads that one witness has confirmed (decision 44).
    witnessed: u64,
    /// The simulated duration.
    simulated: Duration,
    /// The processor time.
    took: Duration,
}

/// Executes one run, prints its [`Summary`], and ends the process.
pub fn run_one(args: &Args, seed: u64) -> ExitCode {
    if let Some(filter) = &args.log {
        log::print(filter.clone(), args.unseen);
    }
    let dir = data_dir();
    // The paths in the run must not depend on the process, so it only uses relative ones.
    std::env::set_current_dir(dir.path()).expect("a directory that was just made");
    let began = entropy::processor_time();
    simulate_this_process(seed);
    let plan = Plan::of(seed, args.seconds);
    let (nodes, faults) = (plan.nodes, plan.faults.len());
    let outcome = run::run(plan, Path::new("."), command_of(args, seed)).expect("a history");
    let report = &outcome.report;
    let summary = Summary {
        violations: outcome.violations(),
        notes: report.notes.clone(),
        nodes,
        faults,
        ok: report.ok,
        refused: report.refused,
        unknown: report.unknown,
        revisions: outcome.revisions,
        witnessed: crate::metrics::total("portwarden_witnessed_read_rounds_total"),
        simulated: outcome.simulated,
        took: entropy::processor_time() - began,
        trace: outcome.trace,
        reached: outcome.reached,
    };
    if !summary.violations.is_empty() {
        let kept = kept(args, seed);
        let copied = std::fs::create_dir_all(&kept)
            .and_then(|()| std::fs::copy(HISTORY, kept.join(HISTORY)));
        if let Err(why) = copied {
            eprintln!("{}: {why}", kept.display());
        }
    }
    let threads = std::fs::read_dir("/proc/self/task").expect("the threads are listed").count();
    assert_eq!(threads, 1, "a run with a second thread cannot be repeated");
    println!("{}", serde_json::to_string(&summary).expect("a summary can be serialized"));
    drop(dir);
    // Skip the destructors: taking the whole simulation apart would only cost time.
    std::process::exit(0)
}

/// Replaces the clock, the random numbers, the blocking threads and the exit of this process.
pub fn simulate_this_process(seed: u64) {
    // SAFETY: a system call without preconditions.
    unsafe { libc::alarm(RUN_MAX_SECONDS) };
    entropy::start_simulation(seed);
    portwarden_util::disable_blocking_threads();
    portwarden_storage::set_exit_handler(world::exit);
    crate::metrics::record();
}

pub fn data_dir() -> tempfile::TempDir {
    let made = tempfile::tempdir_in(MEMORY).or_else(|_| tempfile::tempdir());
    made.expect("a directory for the data of the nodes")
}

fn kept(args: &Args, seed: u64) -> PathBuf {
    args.keep.join(format!("seed-{seed}"))
}

/// The command that repeats this seed.
fn command_of(args: &Args, seed: u64) -> String {
    let planted = std::env::var(CHOSEN).ok().filter(|bug| !bug.is_empty());
    let planted = planted.map(|bug| format!("{CHOSEN}={bug} "));
    let seconds = match args.seconds {
        plan::SECONDS => String::new(),
        seconds => format!(" --seconds {seconds}"),
    };
    format!("{}scripts/simulate --seed {seed} --seeds 1{seconds}", planted.unwrap_or_default())
}

/// The number of parallel runs for this value of `--jobs`.
pub fn jobs(chosen: Option<usize>) -> usize {
    let processors = std::thread::available_parallelism().map_or(1, usize::from);
    chosen.unwrap_or(processors).clamp(1, 256)
}

/// Runs a seed in a new process, with a planted bug if one is given.
pub fn run_in_process(args: &Args, seed: u64, planted: Option<&str>) -> Result<Summary, String> {
    let keep = std::path::absolute(&args.keep).map_err(|error| error.to_string())?;
    let unseen = if args.unseen { " --unseen" } else { "" };
    let log = args.log.as_ref().map_or(String::new(), |log| format!(" --log {log}{unseen}"));
    let arguments =
        format!("--one {seed} --seconds {} --keep {}{log}", args.seconds, keep.display());
    // A rebuild deletes the file of this program, but `/proc/self/exe` can still start it.
    let ran = Command::new("/proc/self/exe")
        .env(ARGUMENTS, arguments)
        .envs(planted.map(|bug| (CHOSEN, bug)))
        .stdin(Stdio::null())
        .stderr(Stdio::inherit())
        .output()
        .map_err(|error| error.to_string())?;
    let printed = String::from_utf8_lossy(&ran.stdout);
    let summary = printed.lines().last().and_then(|line| serde_json::from_str(line).ok());
    summary.ok_or_else(|| format!("the process ended without a result: {}", ran.status))
}

/// The sums over all runs.
#[derive(Default)]
struct Total {
    runs: u64,
    found: u64,
    ok: usize,
    unknown: usize,
    witnessed: u64,
    simulated: Duration,
    took: Duration,
}

/// Runs all seeds, several in parallel, and prints each result in the order of the seeds. Returns
/// the number of runs with a violation.
pub fn run_all(args: &Args) -> Result<u64, String> {
    let jobs = jobs(args.jobs);
    let began = entropy::real_now();
    let next = AtomicU64::new(0);
    let stop = Mutex::new(false);
    let (done, results) = mpsc::channel();
    let mut total = Total::default();
    std::thread::scope(|scope| {
        for _ in 0..jobs {
            let (done, next, stop) = (done.clone(), &next, &stop);
            scope.spawn(move || {
                loop {
                    let at = next.fetch_add(1, Ordering::Relaxed);
                    if at >= args.seeds || *stop.lock() {
                        return;
                    }
                    let seed = args.seed + at;
                    // Sending only fails when the receiver has ended, and then the result is not
                    // needed.
                    let _ = done.send((seed, run_in_process(args, seed, None)));
                }
            });
        }
        drop(done);
        let mut waiting = BTreeMap::new();
        let mut turn = args.seed;
        for (seed, result) in results {
            waiting.insert(seed, result);
            while let Some(result) = waiting.remove(&turn) {
                total.add(args, turn, result);
                turn += 1;
            }
            if args.first && total.found > 0 {
                *stop.lock() = true;
            }
        }
    });
    total.show(entropy::real_now() - began);
    Ok(total.found)
}

impl Total {
    fn add(&mut self, args: &Args, seed: u64, result: Result<Summary, String>) {
        self.runs += 1;
        let violations = match result {
            Ok(summary) => {
                self.ok += summary.ok;
                self.unknown += summary.unknown;
                self.witnessed += summary.witnessed;
                self.simulated += summary.simulated;
                self.took += summary.took;
                summary.show(seed);
                summary.violations
            }
            Err(why) => {
                println!("seed {seed}");
                vec![why]
            }
        };
        if violations.is_empty() {
            return;
        }
        self.found += 1;
        violations.iter().for_each(|violation| println!("VIOLATION {violation}"));
        println!("history: {}", kept(args, seed).join(HISTORY).display());
        println!("run again: {}", command_of(args, seed));
    }

    fn show(&self, elapsed: Duration) {
        let Total { runs, found, ok, unknown, witnessed, simulated, took } = self;
        let ratio = simulated.as_secs_f64() / took.as_secs_f64().max(1e-9);
        println!("ops: {ok} ok, {unknown} unknown");
        println!("rounds of reads with a witness: {witnessed}");
        println!(
            "{runs} seeds in {:.1} s; simulated {:.0} s in {:.1} s of processor time: {ratio:.1} \
             to 1",
            elapsed.as_secs_f64(),
            simulated.as_secs_f64(),
            took.as_secs_f64(),
        );
        println!("violations: {found}");
    }
}

impl Summary {
    fn show(&self, seed: u64) {
        println!(
            "seed {seed}: {} nodes, {} faults; {} ok, {} refused, {} unknown, {} revisions; {:.1} \
             s in {:.2} s",
            self.nodes,
            self.faults,
            self.ok,
            self.refused,
            self.unknown,
            self.revisions,
            self.simulated.as_secs_f64(),
            self.took.as_secs_f64(),
        );
        println!("trace {}", self.trace);
        self.reached.iter().for_each(|situation| println!("reached: {situation}"));
        self.notes.iter().filter(|note| note.contains("not ")).for_each(|note| println!("{note}"));
    }
}
