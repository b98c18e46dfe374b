//! Measures what a long queue costs a cluster. All requests have one owner, and each job needs one
//! GPU and one port.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use anyhow::ensure;
use portwarden_client::{Client, v1};
use portwarden_loadgen::callers::{Pairs, Turns};
use portwarden_loadgen::load::{Caller, Done};
use portwarden_loadgen::workload::{register, spec};
use serde::Serialize;
use tokio::time::{Instant, sleep};

use super::Effort;
use super::ours::Ours;

const CALLERS: usize = 64;
const CONNECTIONS: usize = 4;
const GPUS_PER_WORKER: usize = 4;
const WAITING_PER_WORKER: usize = 10;
/// The time to live of the leases, and the time to confirm a job. It outlasts the measurement.
const TTL: Duration = Duration::from_secs(3600);
/// Maximum wait for the leader to grant the jobs that fit.
const DISPATCH_TIMEOUT: Duration = Duration::from_secs(60);

/// Rates per second, first without a queue and then with it.
#[derive(Debug, Serialize)]
pub struct Queue {
    pub workers: usize,
    pub waiting: usize,
    /// Allocations and releases of ports, while all GPUs are held.
    pub ports_per_second: [f64; 2],
    /// Jobs on an empty fleet, and on a full one.
    pub jobs_per_second: [f64; 2],
}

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
        // `Cancel` releases a granted job without its token, so the callers need not follow the
        // grants.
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

struct Bench<'a> {
    clients: Vec<Client>,
    workers: Arc<[String]>,
    effort: &'a Effort,
}

impl<'a> Bench<'a> {
    /// Connects to the leader, and registers the workers.
    async fn start(ours: &Ours, effort: &'a Effort) -> anyhow::Result<Bench<'a>> {
        let leader = ours.leader().await?;
        let connect = |_| anyhow::Ok(ours.client_at(leader)?.with_timeout(DISPATCH_TIMEOUT));
        let clients: Vec<_> = (0..CONNECTIONS).map(connect).collect::<Result<_, _>>()?;
        // The default limit of an owner is lower than the longest queue.
        let quota = v1::Quota { max_waiting: Some(1_000_000), ..Default::default() };
        clients[0].quota_set("", quota).await?;

        let gpu = |index| v1::GpuSpec { index, memory_bytes: 80 << 30, ..Default::default() };
        let gpus = (0..GPUS_PER_WORKER as u32).map(gpu).collect();
        let spec = v1::WorkerSpec { gpus, ..spec(10_000, 10_999) };
        let workers: Arc<[String]> = (0..effort.queue_workers).map(|i| format!("w{i}")).collect();
        register(&clients[0], workers.iter().cloned(), &spec).await?;
        Ok(Bench { clients, workers, effort })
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

    /// Submits `count` jobs. The callers take turns, so the oldest jobs of each one are those that
    /// run.
    async fn submit(&self, callers: &mut [Jobs], count: usize) -> anyhow::Result<()> {
        // Concurrent calls have no order, so each round has one job of each caller.
        for first in (0..count).step_by(CALLERS) {
            let numbers = first..count.min(first + CALLERS);
            let calls =
                numbers.map(|i| self.clients[0].submit(callers[i % CALLERS].next_request()));
            futures::future::try_join_all(calls).await?;
        }
        Ok(())
    }

    /// Waits until this many jobs run and wait. A grant can follow in a later log entry than the
    /// release that allows it.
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

    /// Measures the allocations and releases of ports per second. The names of the allocations
    /// begin with `prefix`.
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
        let report = self.effort.drive("queue", callers).await?;
        ensure!(report.errors == 0, "a call has failed: {:?}", report.example_error);
        Ok(report.operations_per_second)
    }
}

/// Needs a cluster of its own, because it removes nothing.
pub async fn measure(ours: &Ours, effort: &Effort) -> anyhow::Result<Queue> {
    let (workers, waiting) = (effort.queue_workers, effort.queue_workers * WAITING_PER_WORKER);
    let bench = Bench::start(ours, effort).await?;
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
    Ok(Queue {
        workers,
        waiting,
        ports_per_second: [ports_without, ports_with],
        jobs_per_second: [jobs_without, jobs_with],
    })
}
