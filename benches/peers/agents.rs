//! Measures what many agents cost a cluster.
//!
//! All agents run in this process. Each has a client, and so a connection, of its own. It makes the
//! calls of `portwarden agent`: it registers its worker, follows it through a watch, and reports at
//! the default interval. Only its samples are made up. They show eight GPUs, and four running
//! instances with one port and one GPU each.

use std::rc::Rc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use anyhow::ensure;
use portwarden_client::{Client, ClientError, Filter, FollowUpdate, Options, v1};
use portwarden_loadgen::load::Report;
use portwarden_loadgen::workload::{claim, spec};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use serde::Serialize;
use tokio::sync::Semaphore;
use tokio::task::{JoinSet, LocalSet};
use tokio::time::{Instant, sleep, sleep_until};

use super::Effort;
use super::ours::{MIB, Ours};

/// The default of `portwarden agent --interval`.
const INTERVAL: Duration = Duration::from_secs(5);
/// The delay between the starts of two agents. 5 000 agents are spread over one interval.
const START_DELAY: Duration = Duration::from_millis(1);
/// The number of agents that start at the same time. The others wait if the machine is slow.
const STARTS_AT_ONCE: usize = 64;
const START_TIMEOUT: Duration = Duration::from_secs(120);
const GPUS: u32 = 8;
const INSTANCES: u32 = 4;

#[derive(Debug, Serialize)]
pub struct Agents {
    pub agents: u32,
    /// The time in which all agents ran, and the reports that the leader counted in it.
    pub seconds: f64,
    pub reports: u64,
    /// Failed reports and interrupted watches.
    pub failed: u64,
    /// How often the leader declared a worker lost.
    pub lost: u64,
    pub without: Nodes,
    pub with: Nodes,
}

/// The state of the nodes, the leader first.
#[derive(Debug, Serialize)]
pub struct Nodes {
    /// The processor use in percent of one core, without other load than the agents.
    pub cpu_percent: Vec<f64>,
    pub resident_mib: Vec<f64>,
    /// The workload `allocate` with 1 and with 64 callers, on other workers.
    pub allocations: Vec<Report>,
}

impl Nodes {
    /// Measures the processor use during `idle`, and then the allocations.
    async fn measure(ours: &Ours, effort: &Effort, idle: Duration) -> anyhow::Result<Nodes> {
        let leader = ours.leader().await?;
        let mut cpu_percent = ours.cpu_percent(sleep(idle)).await?;
        cpu_percent.rotate_left(leader);
        let resident = |at| anyhow::Ok(ours.resident_bytes((leader + at) % 3)? / MIB);
        let resident_mib = (0..3).map(resident).collect::<Result<_, _>>()?;
        let mut allocations = Vec::new();
        for callers in [1, effort.clients_max.min(64)] {
            let report = ours.drive("allocate", callers, effort).await?.report;
            ensure!(report.errors == 0, "a call has failed: {:?}", report.example_error);
            allocations.push(report);
        }
        Ok(Nodes { cpu_percent, resident_mib, allocations })
    }
}

/// The counters that all agents share.
#[derive(Default)]
struct Counters {
    /// The agents whose first report has ended.
    started: AtomicU64,
    reports: AtomicU64,
    failed: AtomicU64,
    lost: AtomicU64,
    /// The time without reports after which the leader declares a worker lost.
    lost_after_ms: AtomicU64,
}

impl Counters {
    fn fail(&self, error: &ClientError) {
        if self.failed.fetch_add(1, Relaxed) == 0 {
            eprintln!("the first failed call of an agent: {error}");
        }
    }
}

/// Needs a cluster of its own, because it removes nothing.
pub async fn measure(ours: &Ours, effort: &Effort) -> anyhow::Result<Agents> {
    // Each agent has a connection.
    let files = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: files.maximum, ..files })?;
    let without = Nodes::measure(ours, effort, effort.duration.unwrap_or_default()).await?;
    let (counters, starts) =
        (Rc::new(Counters::default()), Rc::new(Semaphore::new(STARTS_AT_ONCE)));
    // The future of a listing is not `Send`.
    let (thread, mut agents) = (LocalSet::new(), JoinSet::new());
    for number in 0..effort.agents {
        agents.spawn_local_on(
            agent(number, ours.endpoints(), counters.clone(), starts.clone()),
            &thread,
        );
    }
    let measured = async {
        tokio::select! {
            Some(ended) = agents.join_next() => match ended?? {},
            measured = measure_beside_agents(ours, effort, &counters, without) => measured,
        }
    };
    thread.run_until(measured).await
}

async fn measure_beside_agents(
    ours: &Ours,
    effort: &Effort,
    counters: &Counters,
    without: Nodes,
) -> anyhow::Result<Agents> {
    let deadline = Instant::now() + START_TIMEOUT;
    while counters.started.load(Relaxed) < effort.agents.into() {
        let started = &counters.started;
        ensure!(
            Instant::now() < deadline,
            "only {started:?} agents report after {START_TIMEOUT:?}"
        );
        sleep(Duration::from_millis(100)).await;
    }
    ensure!(counters.reports.swap(0, Relaxed) > 0, "the leader has ignored all reports");
    let began = Instant::now();
    // In a shorter time, no worker could be lost.
    let lost_after = Duration::from_millis(counters.lost_after_ms.load(Relaxed));
    let with = Nodes::measure(ours, effort, effort.duration.map_or(Duration::ZERO, |_| lost_after))
        .await?;
    Ok(Agents {
        agents: effort.agents,
        seconds: began.elapsed().as_secs_f64(),
        reports: counters.reports.load(Relaxed),
        failed: counters.failed.load(Relaxed),
        lost: counters.lost.load(Relaxed),
        without,
        with,
    })
}

/// Runs one agent. Returns only if its start fails.
async fn agent(
    number: u32,
    mut endpoints: Vec<String>,
    counters: Rc<Counters>,
    starts: Rc<Semaphore>,
) -> anyhow::Result<!> {
    sleep(START_DELAY * number).await;
    let starting = starts.acquire().await?;
    endpoints.rotate_left(number as usize % 3);
    let client = Client::connect(endpoints, Options::default())?;
    let mut report = register(number, &client).await?;
    let mut copy = client.follow(Filter { worker: report.worker.clone(), ..Filter::default() });
    copy.next().await?;
    client.worker_get(&report.worker, None).await?;
    drop(starting);
    let revision = AtomicU64::new(copy.revision());
    let follow = async {
        loop {
            match copy.next().await {
                Ok(FollowUpdate::WatchUpdate(update)) => {
                    let workers = update.events.iter().filter_map(|event| event.worker.as_ref());
                    let lost = workers.filter(|worker| worker.phase() == v1::WorkerPhase::Lost);
                    counters.lost.fetch_add(lost.count() as u64, Relaxed);
                }
                Ok(FollowUpdate::Listed) => {}
                Err(error) => {
                    counters.fail(&error);
                    sleep(INTERVAL).await;
                }
            }
            revision.store(copy.revision(), Relaxed);
        }
    };
    let send = async {
        loop {
            let next = Instant::now() + INTERVAL;
            (report.sample, report.revision) = (report.sample + 1, revision.load(Relaxed));
            match client.with_timeout(INTERVAL).worker_report(report.clone()).await {
                Ok(response) => {
                    counters.reports.fetch_add(response.ignored.is_empty().into(), Relaxed);
                    counters.lost_after_ms.store(response.lost_after_ms, Relaxed);
                }
                Err(error) => counters.fail(&error),
            }
            counters.started.fetch_add((report.sample == 1).into(), Relaxed);
            sleep_until(next).await;
        }
    };
    tokio::select! {
        never = follow => never,
        never = send => never,
    }
}

/// Registers a worker, and allocates its instances. Returns the report that shows them running.
async fn register(number: u32, client: &Client) -> anyhow::Result<v1::ReportRequest> {
    let worker = format!("agent-{number}");
    let (machine_id, boot_id) = (format!("{number:032x}"), client.new_uid());
    let identity = Some(v1::Identity { machine_id, boot_id, namespace: 1, cookie: 1 });
    let gpu = |index| v1::GpuSpec { index, memory_bytes: 80 << 30, ..Default::default() };
    let spec = v1::WorkerSpec {
        address: format!("{worker}.example"),
        gpus: (0..GPUS).map(gpu).collect(),
        identity: identity.clone(),
        ..spec(20_000, 23_999)
    };
    client.worker_register(&worker, spec).await?;

    let share = Some(v1::gpu_request::Share::Exclusive(true));
    let gpus = Some(v1::GpuRequest { count: 1, share, ..Default::default() });
    let instance =
        |i| v1::Claim { gpus: gpus.clone(), ..claim(&format!("{worker}-{i}"), &worker, 1) };
    let instances = client.allocate((0..INSTANCES).map(instance)).await?.allocations;

    let gpus = (0..GPUS).map(|index| v1::GpuInUse { index, ..Default::default() }).collect();
    let run = client.new_uid();
    let mut report = v1::ReportRequest { worker, identity, run, gpus, ..Default::default() };
    for (v1::Allocation { name, token, ports, gpus, .. }, pid) in instances.into_iter().zip(1000..)
    {
        let (index, used_bytes) = (gpus[0].index, 60 << 30);
        report.ports.push(v1::PortInUse { number: ports[0].number, listening: true, pid });
        report.handles.push(v1::HandleState {
            name: name.clone(),
            token,
            alive: true,
            orphan_pid: 0,
        });
        report.gpus[index as usize] = v1::GpuInUse {
            index,
            processes: 1,
            used_bytes,
            pid,
            utilization_percent: Some(90),
            idle_ms: 0,
            holders: vec![v1::HolderUsage { name, used_bytes, overused: false }],
            ..Default::default()
        };
    }
    Ok(report)
}
