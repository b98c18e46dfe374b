//! Measures how portwarden behaves under growth: `scripts/bench --growth`. The parts are leases
//! that are kept alive, watchers, more callers than the cluster can serve, and the size of the
//! table.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::Context as _;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use itertools::Itertools as _;
use portwarden_client::{Client, Holding, Keeper, LeaseStatus};
use portwarden_loadgen::load::{self, Caller, Done, Report};
use portwarden_loadgen::workload;
use portwarden_proto::v1;
use serde::Serialize;
use tokio::time::{Instant, sleep};

use super::ours::{MIB, Ours};

/// The results of all parts. A part that was not selected is empty.
#[derive(Debug, Default, Serialize)]
pub struct Growth {
    pub stages: Vec<Stages>,
    pub leases: Option<Leases>,
    pub watchers: Option<Watchers>,
    pub overload: Vec<Overload>,
    pub table: Vec<Size>,
}

/// The stages of a unary allocate or release, as mean times in milliseconds. All but `client` come
/// from the metrics of the leader.
#[derive(Debug, Serialize)]
pub struct Stages {
    pub clients: u32,
    /// The whole call, measured by the caller.
    pub client: f64,
    /// From the arrival of the request at the leader to its response.
    pub rpc: f64,
    /// From the arrival at the proposer until the command is part of a log entry.
    pub queue: f64,
    /// From then until the entry is applied. The entry is written locally, sent to the followers,
    /// and synced on a majority.
    pub proposal: f64,
    /// A part of `proposal`: from sending entries to a follower until they are on its disk. The two
    /// followers do that at the same time, and only the faster one delays the entry.
    pub replicate: f64,
    /// The flush of the leader's own log, at the same time as `replicate`.
    pub flush: f64,
    /// A part of `proposal`, after `replicate` and `flush`.
    pub apply: f64,
    pub commands_an_entry: f64,
}

/// Leases with a TTL of 30 s that one keeper renews. Each is renewed after a third of its TTL.
#[derive(Debug, Serialize)]
pub struct Leases {
    pub leases: usize,
    /// Processor use of the leader, and of all three nodes together, in percent of one core.
    pub leader_percent: f64,
    pub nodes_percent: f64,
    /// The processor use of all nodes without leases.
    pub idle_nodes_percent: f64,
    pub lost: usize,
}

/// The throughput of writers without watchers, and with this number of watchers, each of one
/// worker.
#[derive(Debug, Serialize)]
pub struct Watchers {
    pub watchers: usize,
    pub without_per_second: Vec<f64>,
    pub with_per_second: Vec<f64>,
    pub events_heard: u64,
}

/// Many more commands in flight, in batches, than the cluster can serve at once.
#[derive(Debug, Serialize)]
pub struct Overload {
    pub under_way: u32,
    pub per_second: f64,
    pub refused: u64,
    pub example_error: Option<String>,
    pub p99_ms: f64,
    pub leader_resident_mib: f64,
    /// Whether an election took place.
    pub leader_moved: bool,
    /// Leases that were kept alive during the load, and starts on them that were confirmed during
    /// it. `lost` counts the failures of both.
    pub leases: usize,
    pub starts: usize,
    pub lost: usize,
    pub slowest_confirmation_ms: f64,
}

/// The results for one size of the table.
#[derive(Debug, Serialize)]
pub struct Size {
    pub workers: u32,
    pub allocations: u64,
    /// Allocations per second while the table was filled.
    pub filled_per_second: f64,
    /// Pairs of allocate and release in batches. The values from here to `p99_ms` cover only the
    /// time in which no node wrote a snapshot. This field is the length of that time.
    pub free_seconds: f64,
    /// Time that the leader needs to apply one command.
    pub apply_us: f64,
    /// The processor time in `apply_us`.
    pub apply_processor_us: f64,
    pub pairs_per_second: f64,
    pub p50_ms: f64,
    pub p99_ms: f64,
    /// The number of snapshots that the leader wrote during the load, and the mean time for one.
    pub snapshots: f64,
    pub snapshot_seconds: f64,
    /// The calls that were in flight while any node wrote a snapshot.
    pub calls_with_snapshots: usize,
    pub p99_with_snapshots_ms: f64,
    /// The memory of the leader after the load.
    pub leader_resident_mib: f64,
    pub disk_mib: f64,
    /// The latency of the same pairs while backups are read from the leader, one after the other.
    pub p99_in_backup_ms: f64,
    pub backup_mib: f64,
    pub backup_seconds: f64,
    /// The time that a killed follower needs from its start until it is ready.
    pub restart_seconds: f64,
    /// The memory of the follower at that time.
    pub restarted_resident_mib: f64,
    /// A follower was down under the same load until the leader had purged the log entries that it
    /// needed. This is the time from its start until it has applied everything that the leader had
    /// when the follower became ready. `catch_up_snapshots` counts the snapshots that it received.
    pub catch_up_seconds: f64,
    pub catch_up_snapshots: f64,
    /// The time for listing all allocations, page by page.
    pub list_seconds: f64,
}

const TTL: Duration = Duration::from_secs(30);
/// The histograms of a node for [`Stages`], without the prefix `portwarden_`.
const STAGES: [&str; 7] = [
    "rpc_seconds",
    "queue_seconds",
    "proposal_seconds",
    "replicate_seconds",
    "log_flush_seconds",
    "apply_seconds",
    "entry_commands",
];
/// Most lease requests in flight.
const AT_ONCE: usize = 256;
/// The 100 ports of each worker in a large table.
const WORKER_FIRST: u32 = 20_000;
const WORKER_LAST: u32 = 20_099;
/// The callers that fill a table, and the commands that each has in flight.
const FILLERS: usize = 8;
const BATCH: usize = 256;
/// Length of one measurement.
const MEASURED: Duration = Duration::from_secs(5);
/// Many short rounds, because the speed of the machine changes over time.
const WATCH_ROUNDS: usize = 16;
const WATCH_ROUND: Duration = Duration::from_secs(2);
/// The number of clients that share the watches. A node accepts 64 watches on one connection.
const WATCH_CLIENTS: usize = 24;
/// The number of leases and starts during a load, and their time limits.
const STARTS: usize = 200;
const START_TTL: Duration = Duration::from_secs(5);
const START_WITHIN_MS: u64 = 8_000;
const START_EVERY: Duration = Duration::from_millis(20);
/// How long a follower is down. In that time, the log grows by more than the distance between two
/// snapshots.
const FOLLOWER_DOWN: Duration = Duration::from_secs(25);
/// Pause between two queries of the metrics.
const METRICS_PAUSE: Duration = Duration::from_millis(25);
/// Shortest load during which each node must write a snapshot.
const LOAD_MIN: Duration = Duration::from_secs(15);
/// Time in which a snapshot that is being written at the end of the load is completed.
const SNAPSHOT_GRACE: Duration = Duration::from_secs(4);

/// Measures all parts for which `wanted` returns true; it receives the names of the fields of
/// [`Growth`]. `steps` has the numbers of workers and allocations of each table.
pub async fn measure(
    ours: &Ours,
    leases: usize,
    steps: &[(u32, u64)],
    wanted: impl Fn(&str) -> bool,
) -> anyhow::Result<Growth> {
    let mut all = Growth::default();
    if wanted("stages") {
        for clients in [1, 16, 64, 256] {
            all.stages.push(stages(ours, clients).await?);
            eprintln!("{:?}", all.stages.last());
        }
    }
    if wanted("leases") {
        all.leases = Some(measure_leases(ours, leases).await?);
        eprintln!("{:?}", all.leases);
    }
    if wanted("watchers") {
        all.watchers = Some(measure_watchers(ours, 1000).await?);
        eprintln!("{:?}", all.watchers);
    }
    if wanted("overload") {
        for under_way in [2048, 20_480] {
            all.overload.push(measure_overload(ours, under_way).await?);
            eprintln!("{:?}", all.overload.last());
        }
    }
    let mut size = (0, 0);
    if wanted("table") {
        for to in steps {
            all.table.push(measure_table(ours, size, *to).await?);
            eprintln!("{:?}", all.table.last());
            size = *to;
        }
    }
    Ok(all)
}

async fn stages(ours: &Ours, clients: u32) -> anyhow::Result<Stages> {
    let lead = ours.leader().await?;
    let sample = async || -> anyhow::Result<Vec<[f64; 2]>> {
        let metrics = ours.metrics(lead).await?;
        let of = |name| metrics.sum_and_count(&format!("portwarden_{name}"));
        Ok(STAGES.map(of).to_vec())
    };
    let (callers, left) = ours.callers("allocate", clients).await?;
    let before = sample().await?;
    let report = load::drive("allocate", callers, Duration::from_secs(1), sleep(MEASURED)).await?;
    let after = sample().await?;
    ours.clean_up(left).await?;
    let mean =
        after.into_iter().zip(before).map(|(now, was)| (now[0] - was[0]) / (now[1] - was[1]));
    let mean: Vec<f64> = mean.collect();
    Ok(Stages {
        clients,
        client: f64::from(clients) / report.operations_per_second * 1e3,
        rpc: mean[0] * 1e3,
        queue: mean[1] * 1e3,
        proposal: mean[2] * 1e3,
        replicate: mean[3] * 1e3,
        flush: mean[4] * 1e3,
        apply: mean[5] * 1e3,
        commands_an_entry: mean[6],
    })
}

async fn measure_leases(ours: &Ours, count: usize) -> anyhow::Result<Leases> {
    let lead = ours.leader().await?;
    let idle = ours.cpu_percent(sleep(Duration::from_secs(5))).await?;
    let client = ours.client()?;
    let keeper = Keeper::start(client.clone());
    let holdings: Vec<_> = stream::iter(0..count)
        .map(|_| keeper.grant(TTL))
        .buffer_unordered(AT_ONCE)
        .try_collect()
        .await?;
    // After this time, each lease has been renewed once.
    sleep(TTL / 3).await;
    let busy = ours.cpu_percent(sleep(Duration::from_secs(20))).await?;
    let lost = lost(&holdings);
    stream::iter(&holdings)
        .map(|holding| client.lease_revoke(holding.id()))
        .buffer_unordered(AT_ONCE)
        .try_for_each(|_| async { Ok(()) })
        .await?;
    Ok(Leases {
        leases: count,
        leader_percent: busy[lead],
        nodes_percent: busy.iter().sum(),
        idle_nodes_percent: idle.iter().sum(),
        lost,
    })
}

/// The number of leases that are no longer held.
fn lost(holdings: &[Holding]) -> usize {
    let held = |holding: &&Holding| matches!(holding.status(), LeaseStatus::Held { .. });
    holdings.len() - holdings.iter().filter(held).count()
}

/// Runs batches with this number of commands in flight until `over` resolves. They use the given
/// workers, or 1 000 new ones if there are none.
async fn drive_batches(
    ours: &Ours,
    workers: Vec<String>,
    under_way: u32,
    over: impl Future<Output = ()>,
) -> anyhow::Result<(Report, Calls)> {
    let (callers, left) = ours.callers_on(workers, "batch", under_way).await?;
    let calls = Calls::default();
    let timed =
        |caller| -> Box<dyn Caller> { Box::new(TimedCaller { caller, calls: calls.clone() }) };
    let callers = callers.into_iter().map(timed).collect();
    let report = load::drive("batch", callers, Duration::from_secs(1), over).await;
    ours.clean_up(left).await?;
    Ok((report?, calls))
}

/// The start and end of each call.
#[derive(Clone, Default)]
struct Calls(Arc<Mutex<Vec<[Instant; 2]>>>);

struct TimedCaller {
    caller: Box<dyn Caller>,
    calls: Calls,
}

#[tonic::async_trait]
impl Caller for TimedCaller {
    async fn call(&mut self) -> Result<Done, String> {
        let began = Instant::now();
        let done = self.caller.call().await;
        self.calls.all().push([began, Instant::now()]);
        done
    }
}

impl Calls {
    fn all(&self) -> MutexGuard<'_, Vec<[Instant; 2]>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the sorted durations of the calls that started after the first sample and ended
    /// before the last one. The first list has the calls during which a snapshot was written, and
    /// the second has the others.
    fn durations(&self, samples: &MetricsLog) -> [Vec<Duration>; 2] {
        let within =
            |call: &&[Instant; 2]| samples.began() <= call[0] && call[1] <= samples.ended();
        let calls = self.all();
        let (with, without): (Vec<_>, Vec<_>) =
            calls.iter().filter(within).partition(|[from, until]| samples.written(*from, *until));
        let took = |call: &[Instant; 2]| call[1] - call[0];
        [with, without].map(|calls| calls.into_iter().map(took).sorted().collect())
    }
}

/// A percentile of sorted durations in milliseconds; the longest one if there are few.
fn quantile_ms(sorted: &[Duration], percent: usize) -> f64 {
    sorted.get(sorted.len() * percent / 100).map_or(0.0, Duration::as_secs_f64) * 1e3
}

/// Samples of the nodes' metrics during a load: the snapshots of all nodes, and the commands that
/// the leader has applied.
#[derive(Default)]
struct MetricsLog {
    samples: Vec<MetricsSample>,
    /// The periods in which a node wrote a snapshot.
    writing: Vec<[Instant; 2]>,
}

#[derive(Clone, Copy)]
struct MetricsSample {
    at: Instant,
    /// For each node, the total time for writing snapshots, and their number.
    snapshots: [[f64; 2]; 3],
    /// The seconds spent in apply, the processor time in them, and the number of commands.
    applied: [f64; 3],
}

impl MetricsSample {
    async fn take(ours: &Ours, lead: usize) -> anyhow::Result<MetricsSample> {
        let (mut snapshots, mut applied) = ([[0.0; 2]; 3], [0.0; 3]);
        for (node, written) in snapshots.iter_mut().enumerate() {
            let metrics = ours.metrics(node).await?;
            *written = metrics.sum_and_count("portwarden_snapshot_seconds");
            if node == lead {
                applied = [
                    "portwarden_apply_seconds_sum",
                    "portwarden_apply_processor_seconds_sum",
                    "portwarden_commands_applied_total",
                ]
                .map(|name| metrics.sum(name));
            }
        }
        Ok(MetricsSample { at: Instant::now(), snapshots, applied })
    }
}

impl MetricsLog {
    /// Samples until each node has written another snapshot. This takes at least [`LOAD_MIN`], and
    /// at most a minute more.
    async fn under_load(&mut self, ours: &Ours, lead: usize) {
        let began = Instant::now();
        while began.elapsed() < LOAD_MIN + Duration::from_secs(60) {
            if let Ok(sample) = MetricsSample::take(ours, lead).await {
                self.note(self.samples.last().copied().unwrap_or(sample), sample);
                self.samples.push(sample);
            }
            if let [first, .., last] = &*self.samples
                && began.elapsed() >= LOAD_MIN
                && (0..3).all(|node| last.snapshots[node][1] > first.snapshots[node][1])
            {
                return;
            }
            sleep(METRICS_PAUSE).await;
        }
    }

    /// Samples after the load, for snapshots that were being written when it ended.
    async fn afterwards(&mut self, ours: &Ours, lead: usize) -> anyhow::Result<()> {
        let mut before = *self.samples.last().context("no sample of the metrics succeeded")?;
        let until = Instant::now() + SNAPSHOT_GRACE;
        while Instant::now() < until {
            sleep(METRICS_PAUSE).await;
            let now = MetricsSample::take(ours, lead).await?;
            self.note(before, now);
            before = now;
        }
        Ok(())
    }

    /// Records the snapshots that were completed between two samples.
    fn note(&mut self, before: MetricsSample, now: MetricsSample) {
        for (written, known) in now.snapshots.iter().zip(before.snapshots) {
            if written[1] > known[1] {
                let took = Duration::from_secs_f64(written[0] - known[0]);
                self.writing.extend(before.at.checked_sub(took).map(|from| [from, now.at]));
            }
        }
    }

    fn began(&self) -> Instant {
        self.samples.first().map_or_else(Instant::now, |sample| sample.at)
    }

    fn ended(&self) -> Instant {
        self.samples.last().map_or_else(Instant::now, |sample| sample.at)
    }

    /// Whether a snapshot was written at any time in this period.
    fn written(&self, from: Instant, until: Instant) -> bool {
        self.writing.iter().any(|[began, ended]| from <= *ended && until >= *began)
    }

    /// The seconds in which no snapshot was written, and the commands applied in them.
    fn free(&self) -> (f64, [f64; 3]) {
        let (mut seconds, mut applied) = (0.0, [0.0; 3]);
        for (sample, next) in self.samples.iter().tuple_windows() {
            if !self.written(sample.at, next.at) {
                seconds += (next.at - sample.at).as_secs_f64();
                applied = std::array::from_fn(|i| applied[i] + next.applied[i] - sample.applied[i]);
            }
        }
        (seconds, applied)
    }

    /// The total time and the number of the snapshots of one node.
    fn of_node(&self, node: usize) -> [f64; 2] {
        match &*self.samples {
            [first, .., last] => {
                std::array::from_fn(|i| last.snapshots[node][i] - first.snapshots[node][i])
            }
            _ => [0.0; 2],
        }
    }
}

async fn measure_watchers(ours: &Ours, count: usize) -> anyhow::Result<Watchers> {
    let mut per_second: BTreeMap<usize, Vec<f64>> = BTreeMap::new();
    let mut events_heard = 0;
    for round in 0..WATCH_ROUNDS {
        // The order alternates, because the speed of the machine also changes within a round.
        let order = if round % 2 == 0 { [0, count] } else { [count, 0] };
        for watchers in order {
            let (rate, received) = written_under(ours, watchers).await?;
            per_second.entry(watchers).or_default().push(rate);
            events_heard += received;
        }
    }
    anyhow::ensure!(events_heard > 0, "no watcher received an event");
    let mut of = |watchers| per_second.remove(&watchers).unwrap_or_default();
    let (without_per_second, with_per_second) = (of(0), of(count));
    Ok(Watchers { watchers: count, without_per_second, with_per_second, events_heard })
}

/// The throughput of 64 writers with this number of watchers, and the number of events that the
/// watchers received.
async fn written_under(ours: &Ours, watchers: usize) -> anyhow::Result<(f64, u64)> {
    let received = Arc::new(AtomicU64::new(0));
    let (callers, left) = ours.callers("allocate", 64).await?;
    let clients: Vec<Client> =
        (0..WATCH_CLIENTS).map(|at| ours.client_at(at % 3)).collect::<anyhow::Result<_>>()?;
    let prefix = left.prefix().to_string();
    let watches: Vec<_> = (0..watchers)
        .map(|i| {
            let worker = format!("{prefix}w{i}");
            let request = v1::WatchRequest { worker, ..Default::default() };
            let (mut watch, received) =
                (clients[i % WATCH_CLIENTS].watch(request), received.clone());
            tokio::spawn(async move {
                while let Ok(update) = watch.next().await {
                    received.fetch_add(update.events.len() as u64, Ordering::Relaxed);
                }
            })
        })
        .collect();
    sleep(Duration::from_secs(1)).await;
    let report =
        load::drive("allocate", callers, Duration::from_secs(1), sleep(WATCH_ROUND)).await?;
    watches.iter().for_each(|watch| watch.abort());
    ours.clean_up(left).await?;
    Ok((report.operations_per_second, received.load(Ordering::Relaxed)))
}

/// Leases with one unconfirmed start on each. A load on the cluster must not make any of them
/// expire.
struct Starts {
    client: Client,
    holdings: Vec<Holding>,
    reserved: Vec<v1::Allocation>,
}

impl Starts {
    async fn begin(ours: &Ours) -> anyhow::Result<Starts> {
        let client = ours.client()?;
        let keeper = Keeper::start(client.clone());
        let on = "starts".to_string();
        workload::register(&client, [on.clone()].into_iter(), &workload::spec(30_000, 30_999))
            .await?;
        let (mut holdings, mut reserved) = (Vec::new(), Vec::new());
        for i in 0..STARTS {
            let holding = keeper.grant(START_TTL).await?;
            let claim = v1::Claim {
                lease: holding.id(),
                confirm_within_ms: START_WITHIN_MS,
                bound: false,
                ..workload::claim(&format!("start-{i}"), &on, 1)
            };
            reserved.extend(client.allocate(vec![claim]).await?.allocations);
            holdings.push(holding);
        }
        Ok(Starts { client, holdings, reserved })
    }

    /// Confirms the starts one after the other over four seconds, and returns the longest time that
    /// one took.
    async fn confirm(&self) -> Duration {
        let confirmed = self.reserved.iter().zip(0..).map(|(reserved, i)| async move {
            sleep(START_EVERY * i).await;
            let began = Instant::now();
            // `end` counts the failures.
            let _ = self.client.confirm(reserved).await;
            began.elapsed()
        });
        futures::future::join_all(confirmed).await.into_iter().max().unwrap_or_default()
    }

    /// Releases everything, and returns how many leases and starts were lost before.
    async fn end(self) -> anyhow::Result<usize> {
        let mut lost = lost(&self.holdings);
        for v1::Allocation { name, token, .. } in &self.reserved {
            let found = self.client.get(name, None).await.ok().and_then(|got| got.allocation);
            let stands = found
                .is_some_and(|found| found.token == *token && found.phase() == v1::Phase::Bound);
            lost += usize::from(!stands);
            self.client.release(name, *token).await?;
        }
        for lease in &self.holdings {
            self.client.lease_revoke(lease.id()).await?;
        }
        Ok(lost)
    }
}

async fn measure_overload(ours: &Ours, under_way: u32) -> anyhow::Result<Overload> {
    let (lead, term) = (ours.leader().await?, ours.term().await?);
    let starts = Starts::begin(ours).await?;
    let (report, slowest) = futures::future::join(
        drive_batches(ours, Vec::new(), under_way, sleep(MEASURED)),
        starts.confirm(),
    )
    .await;
    let ((report, _), lost) = (report?, starts.end().await?);
    Ok(Overload {
        leases: STARTS,
        starts: STARTS,
        lost,
        slowest_confirmation_ms: slowest.as_secs_f64() * 1e3,
        under_way,
        per_second: report.operations_per_second,
        refused: report.errors,
        example_error: report.example_error,
        p99_ms: report.latency["all"].p99_ms,
        leader_resident_mib: ours.resident_bytes(lead)? / MIB,
        leader_moved: ours.term().await? != term,
    })
}

fn worker(i: u32) -> String {
    format!("scale-{i:06}")
}

/// Creates the allocations `from` to `to`, with one port each, evenly over all workers.
async fn fill(client: &Client, workers: u32, from: u64, to: u64) -> anyhow::Result<()> {
    let next = Arc::new(AtomicU64::new(from));
    let filling = (0..FILLERS).map(|_| {
        let next = next.clone();
        async move {
            loop {
                let first = next.fetch_add(BATCH as u64, Ordering::Relaxed);
                if first >= to {
                    return anyhow::Ok(());
                }
                let allocate = |i: u64| {
                    let on = worker((i % u64::from(workers)) as u32);
                    client.allocate(vec![workload::claim(&format!("scale-{i}"), &on, 1)])
                };
                let calls = (first..to.min(first + BATCH as u64)).map(allocate);
                futures::future::try_join_all(calls).await?;
            }
        }
    });
    futures::future::try_join_all(filling).await.map(drop)
}

/// Starts a follower again. Returns the seconds until it has applied everything that the leader had
/// when the follower became ready, and the number of snapshots that it received.
async fn catch_up(ours: &Ours, lead: usize, follower: usize) -> anyhow::Result<(f64, f64)> {
    let began = Instant::now();
    ours.restart_until_ready(follower).await?;
    let applied = "portwarden_log_applied_index";
    let to = ours.metrics(lead).await?.sum(applied);
    loop {
        let now = ours.metrics(follower).await?;
        if now.sum(applied) >= to {
            let snapshots = now.sum("portwarden_snapshots_installed_total");
            return Ok((began.elapsed().as_secs_f64(), snapshots));
        }
        anyhow::ensure!(began.elapsed() < Duration::from_secs(120), "the follower is still behind");
        sleep(Duration::from_millis(20)).await;
    }
}

/// Extends the table from one size to the next, and measures it.
async fn measure_table(ours: &Ours, from: (u32, u64), to: (u32, u64)) -> anyhow::Result<Size> {
    let (workers, allocations) = to;
    let client = ours.client()?.with_timeout(Duration::from_secs(60));
    let spec = workload::spec(WORKER_FIRST, WORKER_LAST);
    workload::register(&client, (from.0..workers).map(worker), &spec).await?;
    let began = Instant::now();
    fill(&client, workers, from.1, allocations).await?;
    let filled_per_second = (allocations - from.1) as f64 / began.elapsed().as_secs_f64();

    let lead = ours.leader().await?;
    let all = || (0..workers).map(worker).collect::<Vec<_>>();
    let mut samples = MetricsLog::default();
    let (_, calls) = drive_batches(ours, all(), 2048, samples.under_load(ours, lead)).await?;
    samples.afterwards(ours, lead).await?;
    let (free_seconds, [apply, processor, commands]) = samples.free();
    anyhow::ensure!(free_seconds >= 1.0, "nodes wrote snapshots during the whole measurement");
    let [with_snapshots, without] = calls.durations(&samples);
    let [writing, count] = samples.of_node(lead);

    let leader_resident = ours.resident_bytes(lead)?;
    let leader = ours.client_at(lead)?.with_timeout(Duration::from_secs(60));
    let mut backups = Vec::new();
    let over = async {
        let until = Instant::now() + MEASURED;
        while Instant::now() < until {
            let began = Instant::now();
            let copied = leader.backup(Default::default(), || Ok(std::io::sink()), |_| {}).await;
            let bytes = copied.map(|(_, copied)| copied.bytes);
            backups.push(bytes.map(|bytes| (bytes, began.elapsed().as_secs_f64())));
        }
    };
    let (during, _) = drive_batches(ours, all(), 2048, over).await?;
    let backups: Vec<_> = backups.into_iter().collect::<Result<_, _>>()?;
    let backup_seconds = backups.iter().map(|(_, took)| took).sum::<f64>() / backups.len() as f64;
    let (backup_bytes, _) = backups.last().context("no backup was read")?;

    let began = Instant::now();
    let listed = client.list(v1::ListRequest::default()).await?.items.len() as u64;
    anyhow::ensure!(listed == allocations, "{listed} of {allocations} are listed");
    let list_seconds = began.elapsed().as_secs_f64();

    let follower = (lead + 1) % 3;
    ours.kill(follower);
    let began = Instant::now();
    ours.restart_until_ready(follower).await?;
    let restart_seconds = began.elapsed().as_secs_f64();
    ours.healthy().await?;
    let restarted_resident = ours.resident_bytes(follower)?;

    ours.kill(follower);
    let mut caught_up = None;
    let over = async {
        sleep(FOLLOWER_DOWN).await;
        caught_up = Some(catch_up(ours, lead, follower).await);
    };
    drive_batches(ours, all(), 2048, over).await?;
    let (catch_up_seconds, catch_up_snapshots) =
        caught_up.context("the follower was not restarted")??;
    ours.healthy().await?;

    Ok(Size {
        workers,
        allocations,
        filled_per_second,
        free_seconds,
        apply_us: apply / commands * 1e6,
        apply_processor_us: processor / commands * 1e6,
        pairs_per_second: commands / 2.0 / free_seconds,
        p50_ms: quantile_ms(&without, 50),
        p99_ms: quantile_ms(&without, 99),
        snapshots: count,
        snapshot_seconds: writing / count.max(1.0),
        calls_with_snapshots: with_snapshots.len(),
        p99_with_snapshots_ms: quantile_ms(&with_snapshots, 99),
        leader_resident_mib: leader_resident / MIB,
        disk_mib: ours.disk_bytes(lead)? / MIB,
        p99_in_backup_ms: during.latency["all"].p99_ms,
        backup_mib: *backup_bytes as f64 / MIB,
        backup_seconds,
        restart_seconds,
        restarted_resident_mib: restarted_resident / MIB,
        catch_up_seconds,
        catch_up_snapshots,
        list_seconds,
    })
}
