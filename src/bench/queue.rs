//! Measures what a long queue costs a cluster: `bench-queue WORKERS WAITING SECONDS`.
//!
//! `scripts/bench-queue` starts the nodes and runs this program. It needs a cluster of its own at `$PORTWARDEN_ENDPOINTS`,
//! because it registers GPUs that do not exist, and removes nothing. All requests have one owner, and each job needs one GPU
//! and one port.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use portwarden_bench::callers::{Pairs, Turns};
use portwarden_bench::load::{self, Caller, Done};
use portwarden_client::batch::Command;
use portwarden_client::{Client, Options, v1};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

const CALLERS: usize = 64;
const CONNECTIONS: usize = 4;
const GPUS_PER_WORKER: usize = 4;
/// The time to live of the leases, and the time to confirm a job. It outlasts the measurement.
const TTL: Duration = Duration::from_secs(3600);
/// Maximum wait for the leader to grant the jobs that fit.
const DISPATCH_TIMEOUT: Duration = Duration::from_secs(60);

/// Submits a job, and then ends its oldest one. So the number of its jobs stays the same.
struct Jobs {
    client: Client,
    lease: u64,
    /// The numbers of the jobs that run or wait.
    numbers: Range<usize>,
}

impl Jobs {
    /// Creates the request for a further job.
    fn next_request(&mut self) -> v1::AllocateRequest {
        let share = Some(v1::gpu_request::Share::Exclusive(true));
        let claim = v1::Claim {
            gpus: Some(v1::GpuRequest { count: 1, share, ..Default::default() }),
            confirm_within_ms: TTL.as_millis() as u64,
            ..self.claim(self.numbers.end)
        };
        self.numbers.end += 1;
        v1::AllocateRequest { claims: vec![claim], wait_lease: self.lease, ..Default::default() }
    }

    fn claim(&self, number: usize) -> v1::Claim {
        port_claim(format!("job-{}-{number}", self.lease))
    }
}

#[tonic::async_trait]
impl Caller for Jobs {
    async fn call(&mut self) -> Result<Done, String> {
        let request = self.next_request();
        self.client.submit(request).await.map_err(|e| e.to_string())?;
        // `Cancel` releases a granted job without its token, so the callers need not follow the grants.
        let oldest = v1::ClaimId::from(&self.claim(self.numbers.start));
        self.client.cancel(&[oldest]).await.map_err(|e| e.to_string())?;
        self.numbers.start += 1;
        Ok(Done::one("job"))
    }
}

fn port_claim(name: String) -> v1::Claim {
    let ports = Some(v1::port_request::Ports::Count(1));
    let ports = vec![v1::PortRequest { ports, ..Default::default() }];
    v1::Claim { uid: name.clone(), name, ports, ..Default::default() }
}

struct Bench {
    clients: Vec<Client>,
    workers: Arc<[String]>,
    duration: Duration,
}

impl Bench {
    /// Connects to the leader, and registers the workers.
    async fn start(workers: usize, duration: Duration) -> anyhow::Result<Bench> {
        let options = Options { timeout: Duration::from_secs(60), ..Options::default() };
        let endpoints = std::env::var("PORTWARDEN_ENDPOINTS").context("PORTWARDEN_ENDPOINTS")?;
        let any = Client::connect(endpoints.split(',').map(Into::into).collect(), options.clone())?;
        let status = any.status().await?;
        let leader = status.members.iter().find(|member| member.id == status.leader);
        let leader = &leader.context("the cluster has no leader")?.endpoint;
        let connect = |_| Client::connect(vec![leader.clone()], options.clone());
        let clients = (0..CONNECTIONS).map(connect).collect::<Result<_, _>>()?;
        // The default limit of an owner is lower than the longest queue.
        any.quota_set("", v1::Quota { max_waiting: Some(1_000_000), ..Default::default() }).await?;

        let gpu = |index| v1::GpuSpec { index, memory_bytes: 80 << 30, ..Default::default() };
        let spec = v1::WorkerSpec {
            address: "127.0.0.1".into(),
            ranges: vec![v1::PortRange { name: "bench".into(), first: 10_000, last: 10_999 }],
            gpus: (0..GPUS_PER_WORKER as u32).map(gpu).collect(),
            ..Default::default()
        };
        let workers: Arc<[String]> = (0..workers).map(|i| format!("w{i}")).collect();
        for names in workers.chunks(CALLERS) {
            let calls = names.iter().map(|name| {
                let (client, name, spec) = (any.clone(), name.clone(), spec.clone());
                async move { client.worker_register(&name, spec).await.map(drop) }
            });
            JoinSet::from_iter(calls).join_all().await.into_iter().collect::<Result<(), _>>()?;
        }
        Ok(Bench { clients, workers, duration })
    }

    /// Creates callers without jobs.
    async fn callers(&self) -> anyhow::Result<Vec<Jobs>> {
        let mut callers = Vec::new();
        for client in self.clients.iter().cycle().take(CALLERS) {
            let lease = client.lease_grant(TTL).await?.lease.unwrap_or_default().id;
            callers.push(Jobs { client: client.clone(), lease, numbers: 0..0 });
        }
        Ok(callers)
    }

    /// Submits `count` jobs. The callers take turns, so the oldest jobs of each one are those that run.
    async fn submit(&self, callers: &mut [Jobs], count: usize) -> anyhow::Result<()> {
        const BATCH: usize = 1024;
        let batcher = self.clients[0].batcher();
        for first in (0..count).step_by(BATCH) {
            let numbers = first..count.min(first + BATCH);
            let commands = numbers.map(|i| Command::Allocate(callers[i % CALLERS].next_request()));
            batcher.run(commands.collect()).await.into_iter().try_for_each(|r| r.map(drop))?;
        }
        Ok(())
    }

    /// Waits until this many jobs run and wait. A grant can follow in a later log entry than the release that allows it.
    async fn expect(&self, running: usize, waiting: usize) -> anyhow::Result<()> {
        let (expected, began) = ((running as u64, waiting as u64), Instant::now());
        loop {
            let owner = self.clients[0].quotas("").await?.1.pop().unwrap_or_default();
            let found = (owner.gpus, owner.waiting);
            if found == expected {
                return Ok(());
            }
            ensure!(
                began.elapsed() < DISPATCH_TIMEOUT,
                "{found:?} jobs run and wait; {expected:?} expected"
            );
            sleep(Duration::from_millis(100)).await;
        }
    }

    /// Measures the allocations and releases of ports per second. The names of the allocations begin with `prefix`.
    async fn port_rate(&self, prefix: &str) -> anyhow::Result<f64> {
        let caller = |i: usize| {
            let mut turns = Turns::new(self.workers.clone(), i * self.workers.len() / CALLERS);
            let mut claims = vec![port_claim(format!("{prefix}-{i}"))];
            turns.place(&mut claims);
            Pairs { client: self.clients[i % CONNECTIONS].clone(), claims, turns, held: Vec::new() }
        };
        self.rate((0..CALLERS).map(caller).collect()).await
    }

    async fn rate(&self, callers: Vec<impl Caller>) -> anyhow::Result<f64> {
        let callers = callers.into_iter().map(|caller| Box::new(caller) as _).collect();
        let over = async { sleep(self.duration).await };
        let report = load::drive("queue", callers, self.duration / 5, over).await?;
        ensure!(report.errors == 0, "a call has failed: {:?}", report.example_error);
        Ok(report.operations_per_second)
    }
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let numbers: Result<Vec<usize>, _> = std::env::args().skip(1).map(|n| n.parse()).collect();
    let Ok(&[workers, waiting, seconds]) = numbers.as_deref() else {
        anyhow::bail!("usage: bench-queue WORKERS WAITING SECONDS");
    };
    let bench = Bench::start(workers, Duration::from_secs(seconds as u64)).await?;
    let jobs_without = bench.rate(bench.callers().await?).await?;

    let (gpus, mut callers) = (workers * GPUS_PER_WORKER, bench.callers().await?);
    bench.submit(&mut callers, gpus).await?;
    bench.expect(gpus, 0).await?;
    let ports_without = bench.port_rate("before").await?;

    bench.submit(&mut callers, waiting).await?;
    let ports_with = bench.port_rate("after").await?;
    let jobs_with = bench.rate(callers).await?;
    // Each job that has ended was followed by a grant.
    bench.expect(gpus, waiting).await?;

    println!(
        "| per second, {workers} workers | no queue | {waiting} waiting | rate |\n|---|---|---|---|"
    );
    for (what, without, with) in [
        ("allocations and releases of ports, on a full fleet", ports_without, ports_with),
        ("jobs, on an empty fleet and on a full one", jobs_without, jobs_with),
    ] {
        println!("| {what} | {without:.0} | {with:.0} | {:.0} % |", 100.0 * with / without);
    }
    Ok(())
}
