//! Compares the performance of portwarden with that of etcd, PostgreSQL, Slurm and task-spooler.
//! `scripts/bench` runs this program, and docs/performance.md explains the results.
//!
//! All systems run as processes of this machine, and share one disk. A run has these parts, one
//! after the other:
//!
//! 1. The rates and latencies of [`WORKLOADS`]. In each round, each workload runs for a few
//!    seconds.
//! 2. The loss of a leader ([`failover`]), also beside slow disks ([`slow_disks`]), and needless
//!    elections ([`overload`]).
//! 3. The latency with a delay between the nodes ([`network`]).
//! 4. The start of a job, the hand-over between jobs, and an array ([`jobs`]).
//! 5. A cluster with many agents ([`agents`]), and one with a long queue ([`queue`]).
//! 6. The cost of `Reconcile` at rest ([`services`]).
//! 7. Many watchers, and queries and listings of a large table ([`interfaces`]).

mod agents;
mod bare;
mod delay;
mod etcd;
mod failover;
mod interfaces;
mod jobs;
mod json;
mod network;
mod ours;
mod overload;
mod postgres;
mod processes;
mod queue;
mod report;
mod services;
mod slow_disks;
mod versions;

use std::fmt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use anyhow::ensure;
use clap::Parser;
use portwarden_loadgen::load::{self, Caller, Done, Report};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::Semaphore;
use tokio::time::sleep;

use self::bare::BareCluster;
use self::etcd::Etcd;
use self::failover::Loss;
use self::ours::Ours;
use self::postgres::Postgres;
use self::processes::processor_seconds;
use self::report::Results;

/// Compare portwarden with other systems, in alternating rounds
#[derive(Debug, Parser)]
struct Args {
    /// Run 3 rounds of 2 s instead of 5 rounds of 10 s
    #[arg(long)]
    quick: bool,
    /// Another number of rounds
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..))]
    rounds: Option<u32>,
    /// Another duration of each workload in a round
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..))]
    seconds: Option<u64>,
    /// Only check that every workload works, with a few calls of each; the figures mean nothing
    #[arg(long, conflicts_with_all = ["quick", "seconds"])]
    check: bool,
    /// Output format of the result on stdout
    #[arg(short, long, default_value = "table", value_parser = ["table", "json"])]
    output: String,
    /// The portwarden binary to measure
    #[arg(long, default_value = "target/release/portwarden")]
    binary: PathBuf,
    /// Parent of the new directory for data and logs, which are then kept [default: /var/tmp, and
    /// data and logs are removed unless the run fails]
    #[arg(long)]
    dir: Option<PathBuf>,
    /// Write plots to this directory
    #[arg(long)]
    plots: Option<PathBuf>,
    /// Run only the workloads and parts whose name contains one of these texts, separated by
    /// commas; `summary` runs those of the first table
    #[arg(long, value_delimiter = ',')]
    only: Vec<String>,
    #[command(flatten)]
    serve_bare: bare::Serve,
}

impl Args {
    fn effort(&self) -> Effort {
        let effort = match (self.check, self.quick) {
            (true, _) => CHECK,
            (_, true) => QUICK,
            _ => FULL,
        };
        let duration = self.seconds.map(Duration::from_secs).or(effort.duration);
        Effort { rounds: self.rounds.unwrap_or(effort.rounds), duration, ..effort }
    }

    fn wants(&self, name: &str) -> bool {
        let selects = |text: &String| match text.as_str() {
            "summary" => ["jobs", "failover"].contains(&name) || report::is_in_summary(name),
            text => name.contains(text),
        };
        self.only.is_empty() || self.only.iter().any(selects)
    }

    fn workloads(&self) -> Vec<&'static Workload> {
        WORKLOADS.iter().filter(|workload| self.wants(&workload.to_string())).collect()
    }

    fn wants_anything(&self) -> bool {
        PARTS.iter().any(|part| self.wants(part)) || !self.workloads().is_empty()
    }
}

/// The parts of a run besides the workloads.
const PARTS: &[&str] = &[
    "failover",
    "slow-disks",
    "overload",
    "network",
    "jobs",
    "agents",
    "queue",
    "services",
    "interfaces",
];

/// The size of a run.
struct Effort {
    rounds: u32,
    /// The duration of each workload in a round. `None`: [`CHECK_CALLS`] calls for each caller.
    duration: Option<Duration>,
    /// A workload with more clients runs with this number.
    clients_max: u32,
    workers: u32,
    failovers: u32,
    /// The durations of a sync, for the failovers beside slow disks.
    slow_syncs_ms: &'static [u32],
    /// The loads under which the needless elections are counted.
    busy_threads_per_core: &'static [usize],
    /// The calls of each caller in a round with a delay between the nodes.
    network_calls: usize,
    /// The jobs that each system starts in a round, one at a time.
    starts: usize,
    /// The jobs that each system gets in a round, all at once.
    jobs: usize,
    /// The jobs of the array that each system runs in a round.
    array_jobs: usize,
    agents: u32,
    queue_workers: usize,
    watchers: usize,
    /// The events that each watcher gets in a round.
    watched_events: usize,
    /// The numbers of allocations in which the queries and listings are measured.
    table_sizes: &'static [usize],
}

const FULL: Effort = Effort {
    rounds: 5,
    duration: Some(Duration::from_secs(10)),
    clients_max: u32::MAX,
    workers: 1000,
    failovers: 15,
    slow_syncs_ms: &[500, 1000, 2000],
    busy_threads_per_core: &[50, 150, 300],
    network_calls: 30,
    starts: 20,
    jobs: 40,
    array_jobs: 200,
    agents: 5000,
    queue_workers: 10_000,
    watchers: 200,
    watched_events: 4000,
    table_sizes: &[100_000, 1_000_000],
};
const QUICK: Effort = Effort {
    rounds: 3,
    duration: Some(Duration::from_secs(2)),
    failovers: 7,
    network_calls: 9,
    starts: 10,
    jobs: 16,
    table_sizes: &[100_000],
    ..FULL
};
/// The second round and failover find names and uids that cannot be used again.
const CHECK: Effort = Effort {
    rounds: 2,
    duration: None,
    clients_max: 8,
    workers: 10,
    failovers: 2,
    slow_syncs_ms: &[20],
    busy_threads_per_core: &[1],
    network_calls: 2,
    starts: 1,
    jobs: 5,
    array_jobs: 5,
    agents: 16,
    queue_workers: 32,
    watchers: 2,
    watched_events: 5,
    table_sizes: &[20],
};

/// With three calls, a caller allocates, releases, and allocates again.
const CHECK_CALLS: u32 = 3;
const WARM_UP: Duration = Duration::from_millis(500);
/// Pause after each workload, in which the disk writes the remaining data.
const REST: Duration = Duration::from_millis(250);

/// The result of a workload in one round.
struct Round {
    report: Report,
    /// The processor time of all servers for one operation.
    processor_us: Option<f64>,
}

impl Effort {
    async fn drive(&self, name: &str, callers: Vec<Box<dyn Caller>>) -> anyhow::Result<Report> {
        Ok(self.drive_at(&[], name, callers).await?.report)
    }

    /// Also measures the processor time of the servers with these process ids.
    async fn drive_at(
        &self,
        servers: &[u32],
        name: &str,
        callers: Vec<Box<dyn Caller>>,
    ) -> anyhow::Result<Round> {
        let Some(duration) = self.duration else {
            return Ok(Round { report: check(name, callers).await?, processor_us: None });
        };

        let used = || servers.iter().copied().map(processor_seconds).sum::<anyhow::Result<f64>>();
        let mut seconds = Ok(0.0);
        let over = async {
            let before = used();
            sleep(duration).await;
            seconds = before.and_then(|before| Ok(used()? - before));
        };
        let report = load::drive(name, callers, WARM_UP, over).await?;
        sleep(REST).await;
        let processor_us = seconds? * 1e6 / report.operations as f64;
        Ok(Round { report, processor_us: (!servers.is_empty()).then_some(processor_us) })
    }
}

/// Reverses the order in every second round, so that no measurement always follows the same one.
fn in_turns<T>(round: u32, items: impl IntoIterator<Item = T>) -> Vec<T> {
    let mut turns = Vec::from_iter(items);
    if round % 2 == 1 {
        turns.reverse();
    }
    turns
}

/// A workload on one system: a row of the result.
struct Workload {
    system: &'static str,
    name: &'static str,
    clients: u32,
    /// A description of one operation, for the result; empty if an earlier row has it.
    what: &'static str,
}

impl fmt::Display for Workload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}@{}", self.system, self.name, self.clients)
    }
}

/// Workloads that the summary compares are neighbours, because the speed of the machine changes
/// over time.
const WORKLOADS: &[Workload] = &[
    of("portwarden", "allocate", 1, "unary allocate, then release, 1000 workers"),
    of("portwarden", "batch", 1, "the same with the ordinary calls of the Rust client"),
    of("etcd", "put", 1, "put of 64 bytes, with one key per client"),
    of("portwarden", "json-allocate", 1, "unary allocate, then release, with JSON over HTTP/1.1"),
    of("etcd", "json-put", 1, "put of 64 bytes through etcd's JSON gateway"),
    of("bare", "call", 1, "a call to a program that writes and syncs it together with two others"),
    of("portwarden", "allocate", 64, ""),
    of("etcd", "put", 64, ""),
    of("bare", "call", 64, ""),
    of("portwarden", "json-allocate", 64, ""),
    of("etcd", "json-put", 64, ""),
    of("etcd", "json-put", 256, ""),
    of("portwarden", "json-allocate", 256, ""),
    of("portwarden", "allocate", 256, ""),
    of("etcd", "put", 256, ""),
    of("portwarden", "batch", 256, "ordinary calls of the Rust client, which share requests"),
    of("bare", "call", 256, ""),
    of("python", "sync", 1, "unary allocate, then release, with the Python client"),
    of("python", "asyncio", 1, "the same with its client for asyncio"),
    of("python", "asyncio", 64, "the same with concurrent calls"),
    of(
        "postgres",
        "hot",
        64,
        "next free port of one worker: FOR UPDATE SKIP LOCKED; one server, no replica",
    ),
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
    of("postgres", "spread", 64, "next free port of one of 20 workers"),
    of("portwarden", "batch", 2048, "8 callers with 256 concurrent calls each, in batches"),
    of("etcd", "put", 2048, ""),
    of(
        "portwarden",
        "select",
        2048,
        "batches in which the cluster chooses among 100 workers by a label",
    ),
    of(
        "bare",
        "batch",
        2048,
        "2048 commands in flight to the three bare programs, in requests of 256",
    ),
    of(
        "portwarden",
        "gang64",
        64,
        "gangs of 64 claims of 8 ports each, in batches: 8 clients with 8 each",
    ),
    of("portwarden", "get-batch", 256, "linearizable read of an allocation, in batches"),
    of("portwarden", "get", 256, "the same as a unary call to the leader"),
    of("etcd", "get", 256, "linearizable range of one key"),
    of("portwarden", "json-get", 256, "linearizable read at the leader, with JSON over HTTP/1.1"),
    of("etcd", "json-get", 256, "linearizable range of one key through etcd's JSON gateway"),
    of(
        "portwarden",
        "get-spread",
        256,
        "linearizable read, with the callers spread over the nodes",
    ),
    of("etcd", "get-spread", 256, ""),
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

/// The same allocator as in the portwarden binary, because the bare programs must use the same
/// libraries.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    let args = Args::parse();
    let runtime = if args.serve_bare.is_wanted() {
        portwarden_util::runtime::build()
    } else {
        tokio::runtime::Builder::new_multi_thread().enable_all().build()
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
        "no workload (such as etcd/put@64) and no part (such as jobs) contains a text of --only"
    );
    let within = std::path::absolute(args.dir.as_deref().unwrap_or("/var/tmp".as_ref()))?;
    let dir = tempfile::Builder::new().prefix("portwarden-loadgen-").tempdir_in(within)?;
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
    let effort = args.effort();
    let mut results = Results::begin(effort.rounds, effort.duration.unwrap_or_default().as_secs());
    for version in versions::of_peers()? {
        results.machine += &format!(", {version}");
    }
    // If a part fails, the results of the earlier ones are still printed.
    let measured = measure_parts(args, dir, &mut results).await;
    results.finish();
    if let Some(plots) = &args.plots {
        results.plot(plots)?;
    }
    match args.output.as_str() {
        "json" => println!("{}", serde_json::to_string_pretty(&results)?),
        _ => println!("{}", results.text()),
    }
    measured.and_then(|()| valid(&results))
}

async fn measure_parts(args: &Args, dir: &Path, results: &mut Results) -> anyhow::Result<()> {
    let effort = args.effort();
    if args.wants("failover") || !args.workloads().is_empty() {
        compare_servers(args, dir, results).await?;
    }
    if args.wants("slow-disks") {
        results.slow_disks = slow_disks::measure(&args.binary, dir, &effort).await?;
    }
    if args.wants("overload") {
        let ours = Ours::start(&args.binary, &dir.join("overload"), effort.workers).await?;
        results.overload = overload::measure(&ours, &effort).await?;
    }
    if args.wants("network") {
        results.network = network::measure(&args.binary, dir, &effort).await?;
    }
    if args.wants("jobs") {
        results.jobs = jobs::measure(&args.binary, dir, &effort).await?;
    }
    if args.wants("agents") {
        let ours = Ours::start(&args.binary, &dir.join("agents"), effort.workers).await?;
        results.agents = Some(agents::measure(&ours, &effort).await?);
        eprintln!("{:?}", results.agents);
    }
    if args.wants("queue") {
        let ours = Ours::start(&args.binary, &dir.join("queue"), effort.workers).await?;
        results.queue = Some(queue::measure(&ours, &effort).await?);
    }
    if args.wants("services") {
        let ours = Ours::start(&args.binary, &dir.join("services"), effort.workers).await?;
        results.services = services::measure(&ours, &effort).await?;
    }
    if args.wants("interfaces") {
        let ours = Ours::start(&args.binary, &dir.join("interfaces"), effort.workers).await?;
        results.interfaces = interfaces::measure(&ours, &effort).await?;
    }
    Ok(())
}

/// Measures the workloads and the failovers.
async fn compare_servers(args: &Args, dir: &Path, results: &mut Results) -> anyhow::Result<()> {
    let (effort, workloads) = (args.effort(), args.workloads());
    let Effort { rounds, workers, failovers, .. } = effort;
    let ours = Ours::start(&args.binary, dir, workers).await?;
    let mut etcd = Etcd::start(dir).await?;
    let postgres = Postgres::start(dir).await?;
    let bare = BareCluster::start(dir).await?;

    let mut measured: Vec<Vec<Round>> = workloads.iter().map(|_| Vec::new()).collect();
    for round in 0..rounds {
        results.probe(dir)?;
        for (workload, reports) in in_turns(round, workloads.iter().zip(&mut measured)) {
            let Workload { system, name, clients, .. } = **workload;
            let clients = clients.min(effort.clients_max);
            let measured = match (system, name) {
                ("portwarden", "json-allocate" | "json-get") => {
                    ours.drive_json(name, clients, &effort).await?
                }
                ("portwarden", _) => ours.drive(name, clients, &effort).await?,
                ("python", _) => ours.drive_python(name, clients, &effort).await?,
                ("etcd", "json-put" | "json-get") => {
                    effort
                        .drive_at(&etcd.pids(), name, etcd.json_callers(name, clients).await?)
                        .await?
                }
                ("etcd", _) => {
                    effort.drive_at(&etcd.pids(), name, etcd.callers(name, clients).await?).await?
                }
                ("bare", _) => effort.drive_at(&[], name, bare.callers(name, clients)?).await?,
                _ => effort.drive_at(&[], name, postgres.callers(name, clients).await?).await?,
            };
            let report = &measured.report;
            eprintln!(
                "round {}/{rounds} {system:>10} {name:<13} {clients:>4} clients {:>9.0}/s \
                 p50 {:.2} ms p99 {:.2} ms{}",
                round + 1,
                report.operations_per_second,
                report.latency["all"].p50_ms,
                report.latency["all"].p99_ms,
                report.example_error.as_ref().map(|e| format!(", error: {e}")).unwrap_or_default(),
            );
            reports.push(measured);
        }
    }
    for (workload, reports) in workloads.iter().zip(measured) {
        results.add(workload, &reports);
    }
    if args.wants("failover") {
        results.leader_move = failover::move_leader(&ours, failovers).await?;
        results.failover_ms =
            failover::measure_both(&ours, &mut etcd, failovers, Loss::Killed).await?;
        results.stopped_ms =
            failover::measure_both(&ours, &mut etcd, failovers, Loss::Stopped).await?;
    }
    Ok(())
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

/// Returns an error if a call failed, if a round of some workload completed no operation, or if a
/// worker was lost.
fn valid(results: &Results) -> anyhow::Result<()> {
    let idle = results.rows.iter().filter(|row| row.min_per_second == 0.0);
    let idle = idle.map(|row| format!("{}/{}@{}", row.system, row.workload, row.clients));
    let idle = idle.collect::<Vec<_>>().join(", ");
    ensure!(idle.is_empty(), "these workloads completed no operation in some round: {idle}");
    let failed =
        results.rows.iter().map(|row| row.errors).sum::<u64>() + results.leader_move.failed;
    ensure!(failed == 0, "{failed} calls failed");
    let mut failovers = results.slow_disks.iter().flat_map(|row| &row.portwarden_ms);
    ensure!(failovers.all(Option::is_some), "a failover of portwarden on slow disks has not ended");
    if let Some(agents::Agents { failed, lost, .. }) = &results.agents {
        ensure!(
            failed + lost == 0,
            "{failed} calls of agents failed, and {lost} workers were lost"
        );
    }
    Ok(())
}
