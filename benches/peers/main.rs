//! Compares the performance of portwarden, etcd and PostgreSQL. `scripts/bench` runs it, and docs/performance.md
//! explains the results.
//!
//! Three nodes of each replicated system and one PostgreSQL server run as processes of this machine. They share one
//! disk, and all of them sync their writes. The rounds are interleaved: each workload runs for a few seconds on one
//! system after the other. The results are medians over the rounds. The callers run in this process, and each sends
//! its next request after the response to the previous one.

mod bare;
mod etcd;
mod failover;
mod growth;
mod ours;
mod postgres;
mod processes;
mod report;
#[allow(dead_code)] // the tests use the rest
#[path = "../../tests/runner/mod.rs"]
mod runner;

use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};
use std::sync::Arc;
use std::time::Duration;

use anyhow::ensure;
use clap::Parser;
use portwarden_bench::load::{self, Caller, Done, Report};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::Semaphore;
use tokio::time::sleep;

use self::bare::BareCluster;
use self::etcd::Etcd;
use self::failover::Loss;
use self::ours::Ours;
use self::postgres::Postgres;
use self::report::{Results, Summary};

/// Compare portwarden with etcd and PostgreSQL, in interleaved rounds
#[derive(Debug, Parser)]
struct Args {
    /// Run 3 rounds of 3 s instead of 5 rounds of 10 s
    #[arg(long)]
    quick: bool,
    /// Only check that every workload works, with a few calls of each; the figures mean nothing
    #[arg(long, conflicts_with_all = ["quick", "growth"])]
    check: bool,
    /// Output format of the result on stdout
    #[arg(short, long, default_value = "table", value_parser = ["table", "json"])]
    output: String,
    /// The portwarden binary to measure
    #[arg(long, default_value = "target/release/portwarden")]
    binary: PathBuf,
    /// Parent of the new directory for data and logs, which are then kept [default: /var/tmp, and data and logs are
    /// removed unless the run fails]
    #[arg(long)]
    dir: Option<PathBuf>,
    /// Write plots to this directory
    #[arg(long)]
    plots: Option<PathBuf>,
    /// Run only workloads, or parts of --growth, whose name contains this text
    #[arg(long)]
    only: Option<String>,
    /// Measure only portwarden instead, with a growing number of leases, watchers, callers and allocations
    #[arg(long)]
    growth: bool,
    #[command(flatten)]
    serve_bare: bare::Serve,
    /// `cargo bench` passes this flag; it has no effect
    #[arg(long, hide = true)]
    bench: bool,
}

impl Args {
    fn effort(&self) -> Effort {
        let (rounds, seconds, workers, failovers) = match (self.check, self.quick) {
            // The second round and failover find names and uids that cannot be used again.
            (true, _) => (2, None, 100, 2),
            (_, true) => (3, Some(3), 1000, 5),
            _ => (5, Some(10), 1000, 15),
        };
        Effort { rounds, seconds, workers, failovers }
    }

    fn wants(&self, name: &str) -> bool {
        self.only.as_ref().is_none_or(|only| name.contains(only))
    }

    fn workloads(&self) -> Vec<&'static Workload> {
        let name = |w: &Workload| format!("{}/{}@{}", w.system, w.name, w.clients);
        WORKLOADS.iter().filter(|w| self.wants(&name(w))).collect()
    }

    fn wants_anything(&self) -> bool {
        match self.growth {
            true => PARTS.iter().any(|part| self.wants(part)),
            false => !self.workloads().is_empty(),
        }
    }
}

/// The size of a run.
struct Effort {
    rounds: u32,
    /// The duration of each workload in a round. `None`: [`CHECK_CALLS`] calls for each caller.
    seconds: Option<u64>,
    workers: u32,
    failovers: u32,
}

/// With three calls, a caller allocates, releases, and allocates again.
const CHECK_CALLS: u32 = 3;
const WARM_UP: Duration = Duration::from_secs(1);
/// Pause after each workload, in which the disk writes the remaining data.
const REST: Duration = Duration::from_millis(500);

/// A workload on one system: a row of the result.
struct Workload {
    system: &'static str,
    name: &'static str,
    clients: u32,
    /// A description of one operation, for the result; empty if an earlier row has it.
    what: &'static str,
}

const WORKLOADS: &[Workload] = &[
    of("portwarden", "allocate", 1, "unary allocate, then release, 1000 workers"),
    of("portwarden", "batch", 1, "the same in batches of one command"),
    of("etcd", "put", 1, "put of 64 bytes, with one key per client"),
    of("bare", "call", 1, "a call to a program that writes and syncs it together with two others"),
    of("portwarden", "allocate", 16, ""),
    of("etcd", "put", 16, ""),
    of("portwarden", "allocate", 64, ""),
    of("etcd", "put", 64, ""),
    of("bare", "call", 64, ""),
    of("portwarden", "allocate", 256, ""),
    of("etcd", "put", 256, ""),
    of("etcd", "put", 2048, ""),
    of("bare", "call", 256, ""),
    of("portwarden", "hot", 64, "unary allocate, then release, one worker"),
    of(
        "portwarden",
        "hot-batch",
        64,
        "the same worker, in batches that 64 clients share, with 1 command in flight each",
    ),
    of("portwarden", "hot-batch", 2048, "the same with 32 commands in flight each"),
    of("bare", "batch", 64, "64 commands in flight to the three bare programs, in two requests"),
    of("etcd", "hot", 64, "next free port of one worker: read, then compare and swap"),
    of(
        "etcd",
        "any",
        64,
        "any free port of one worker: list the keys of the held ports, then create a missing one",
    ),
    of(
        "postgres",
        "hot",
        64,
        "next free port of one worker: FOR UPDATE SKIP LOCKED; one server, no replica",
    ),
    of("postgres", "spread", 64, "the same over 20 workers"),
    of("portwarden", "batch", 256, "commands in batches, 256 in flight: 4 clients with 64 each"),
    of("portwarden", "batch", 2048, "8 clients with 256 each"),
    of(
        "portwarden",
        "select",
        2048,
        "the same, but the cluster chooses among 100 workers by a label",
    ),
    of(
        "bare",
        "batch",
        2048,
        "2048 commands in flight to the three bare programs, in requests of 256",
    ),
    of(
        "bare",
        "table",
        2048,
        "the same, and each of the three applies the commands to a portwarden table",
    ),
    of(
        "portwarden",
        "gang8",
        64,
        "gangs of 8 claims of 8 ports each, in batches: 8 clients with 8 each",
    ),
    of(
        "portwarden",
        "gang64",
        64,
        "gangs of 64 claims of 8 ports each, in batches: 8 clients with 8 each",
    ),
    of("portwarden", "get", 256, "linearizable read of an allocation"),
    of("portwarden", "get-batch", 256, "the same in batches that 256 clients share"),
    of("etcd", "get", 256, "linearizable range of one key"),
    of("portwarden", "get-stale", 256, "read from a node's own table"),
    of("etcd", "get-stale", 256, "serializable range of one key"),
];

const fn of(
    system: &'static str,
    name: &'static str,
    clients: u32,
    what: &'static str,
) -> Workload {
    Workload { system, name, clients, what }
}

/// The same allocator as in the portwarden binary, because the bare programs must use the same libraries.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    let args = Args::parse();
    let runtime = match args.serve_bare.is_wanted() {
        true => portwarden_cli::runtime(),
        false => tokio::runtime::Builder::new_multi_thread().enable_all().build(),
    };
    match runtime.map_err(anyhow::Error::from).and_then(|r| r.block_on(run(args))) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::FAILURE
        }
    }
}

async fn run(args: Args) -> anyhow::Result<()> {
    if args.serve_bare.is_wanted() {
        return args.serve_bare.run().await;
    }
    ensure!(
        args.wants_anything(),
        "no workload (such as etcd/put@64) and no part of --growth contains the text of --only"
    );
    let within = std::path::absolute(args.dir.as_deref().unwrap_or("/var/tmp".as_ref()))?;
    let dir = tempfile::Builder::new().prefix("portwarden-bench-").tempdir_in(within)?;
    let (result, failed) = tokio::select! {
        biased;
        signal = asked_to_end() => (signal.and_then(|by| anyhow::bail!("stopped by {by}")), false),
        result = measure(&args, dir.path()) => {
            let failed = result.is_err();
            (result, failed)
        }
    };
    // The servers have ended, because dropping the future has stopped them.
    if failed || args.dir.is_some() {
        eprintln!("data and logs are kept in {}", dir.keep().display());
    } else {
        dir.close()?;
    }
    result
}

/// Waits for a signal that requests termination, and returns its name.
async fn asked_to_end() -> anyhow::Result<&'static str> {
    let ignored = procfs::process::Process::myself()?.status()?.sigign;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    // SIGHUP is ignored under nohup.
    let mut hangup = match ignored & 1 {
        0 => Some(signal(SignalKind::hangup())?),
        _ => None,
    };
    Ok(tokio::select! {
        _ = interrupt.recv() => "SIGINT",
        _ = terminate.recv() => "SIGTERM",
        Some(_) = async { hangup.as_mut()?.recv().await } => "SIGHUP",
    })
}

async fn measure(args: &Args, dir: &Path) -> anyhow::Result<()> {
    if args.growth {
        return grow(args, dir).await;
    }
    let Effort { rounds, seconds, workers, failovers } = args.effort();
    let workloads = args.workloads();
    let mut results = Results::begin(rounds, seconds.unwrap_or(0));
    for version in versions()? {
        results.machine += &format!(", {version}");
    }
    let ours = Ours::start(&args.binary, dir, workers).await?;
    let etcd = Etcd::start(dir).await?;
    let postgres = Postgres::start(dir).await?;
    let bare = BareCluster::start(dir).await?;

    let mut measured: Vec<Vec<Report>> = workloads.iter().map(|_| Vec::new()).collect();
    for round in 0..rounds {
        results.probe(dir)?;
        let mut turns: Vec<_> = workloads.iter().zip(&mut measured).collect();
        if round % 2 == 1 {
            turns.reverse(); // so that no workload always follows the same one
        }
        for (workload, reports) in turns {
            let Workload { system, name, clients, .. } = workload;
            let (callers, label): (Vec<Box<dyn Caller>>, _) = match *system {
                "portwarden" => ours.callers(name, *clients).await?,
                "etcd" => etcd.callers(name, *clients).await?,
                "bare" => (bare.callers(name, *clients)?, None),
                _ => postgres.callers(name, *clients).await?,
            };
            let report = match seconds {
                Some(seconds) => {
                    let over = async { sleep(Duration::from_secs(seconds)).await };
                    load::drive(*name, callers, WARM_UP, over).await?
                }
                None => check(name, callers).await?,
            };
            ours.clean_up(label).await?;
            if !args.check {
                sleep(REST).await;
            }
            eprintln!(
                "round {}/{rounds} {system:>10} {name:<9} {clients:>4} clients {:>9.0}/s p50 {:.2} ms p99 {:.2} ms{}",
                round + 1,
                report.operations_per_second,
                report.latency["all"].p50_ms,
                report.latency["all"].p99_ms,
                report.example_error.as_ref().map(|e| format!(", error: {e}")).unwrap_or_default(),
            );
            reports.push(report);
        }
    }
    for (workload, reports) in workloads.iter().zip(measured) {
        let Workload { system, name, clients, what } = workload;
        results.rows.push(Summary::of(system, name, *clients, what, &reports));
    }
    if args.only.is_none() {
        let mut etcd = etcd;
        results.leader_move = failover::move_leader(&ours, failovers).await?;
        results.failover_ms =
            failover::measure_both(&ours, &mut etcd, failovers, Loss::Killed).await?;
        results.stopped_ms =
            failover::measure_both(&ours, &mut etcd, failovers.min(3), Loss::Stopped).await?;
    }
    results.finish();
    if let Some(plots) = &args.plots {
        results.plot(plots)?;
    }
    match args.output.as_str() {
        "json" => println!("{}", serde_json::to_string_pretty(&results)?),
        _ => println!("{}", results.text()),
    }
    valid(&results)
}

/// Runs the callers until they have made [`CHECK_CALLS`] calls on average, however long that takes.
async fn check(name: &str, callers: Vec<Box<dyn Caller>>) -> anyhow::Result<Report> {
    struct Counted(Box<dyn Caller>, Arc<Semaphore>);

    #[tonic::async_trait]
    impl Caller for Counted {
        async fn call(&mut self) -> Result<Done, String> {
            let done = self.0.call().await;
            self.1.add_permits(1);
            done
        }
    }

    let (calls, wanted) = (Arc::new(Semaphore::new(0)), CHECK_CALLS * callers.len() as u32);
    let counted = |caller| -> Box<dyn Caller> { Box::new(Counted(caller, calls.clone())) };
    let over = async {
        // Calls before the start of the measurement are not in the report.
        calls.forget_permits(usize::MAX);
        drop(calls.acquire_many(wanted).await);
    };
    load::drive(name, callers.into_iter().map(counted).collect(), Duration::ZERO, over).await
}

/// The versions of etcd and PostgreSQL. The kernel's version is part of `machine`.
fn versions() -> anyhow::Result<[String; 2]> {
    let etcd = processes::output(Command::new("etcd").arg("--version"))?;
    // "etcd Version: 3.4.23", and lines about the build.
    let etcd = etcd.lines().next().unwrap_or_default().replace(" Version:", "");
    Ok([etcd, postgres::version()?])
}

/// Returns an error if a call failed, or if a round of some workload completed no operation.
fn valid(results: &Results) -> anyhow::Result<()> {
    let idle = results.rows.iter().filter(|row| row.min_per_second == 0.0);
    let idle = idle.map(|row| format!("{}/{}@{}", row.system, row.workload, row.clients));
    let idle = idle.collect::<Vec<_>>().join(", ");
    ensure!(idle.is_empty(), "these workloads completed no operation in some round: {idle}");
    let failed =
        results.rows.iter().map(|row| row.errors).sum::<u64>() + results.leader_move.failed;
    ensure!(failed == 0, "{failed} calls failed");
    Ok(())
}

/// Workers and allocations of the tables that --growth measures. Each is ten times as large as the one before.
const SIZES: [(u32, u64); 3] = [(1_000, 10_000), (10_000, 100_000), (100_000, 1_000_000)];
const LEASES: usize = 10_000;
const PARTS: [&str; 5] = ["stages", "leases", "watchers", "overload", "table"];

async fn grow(args: &Args, dir: &Path) -> anyhow::Result<()> {
    let ours = Ours::start(&args.binary, dir, args.effort().workers).await?;
    let sizes = if args.quick { &SIZES[..2] } else { &SIZES[..] };
    let growth = growth::measure(&ours, LEASES, sizes, |part| args.wants(part)).await?;
    println!("{}", serde_json::to_string_pretty(&growth)?);
    Ok(())
}
