//! Measures how long the clusters serve no writes after a leader is lost or moved.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use portwarden_client::{Client, ClientError, Options};
use portwarden_loadgen::callers::{Pairs, Turns};
use portwarden_loadgen::load::Caller as _;
use portwarden_loadgen::workload::{self, spec};
use portwarden_proto::v1;
use serde::Serialize;
use tokio::time::{Instant, sleep};

use super::etcd::Etcd;
use super::ours::Ours;
use super::report::Failovers;

const WORKER: &str = "failover";
/// Timeout of one attempt at one node.
const ATTEMPT: Duration = Duration::from_millis(200);
/// Pause between two attempts.
const AGAIN_AFTER: Duration = Duration::from_millis(2);
const SERVED_WITHIN: Duration = Duration::from_secs(60);
const MOVE_CALLERS: usize = 16;
const BETWEEN_MOVES: Duration = Duration::from_millis(500);

#[derive(Debug, Default, Serialize)]
pub struct LeaderMove {
    pub moves: u32,
    pub requests: u64,
    pub failed: u64,
    /// The longest time that a caller waited for a response while the leader was moved.
    pub longest_stall_ms: f64,
    /// The same over an equally long period before, without moves.
    pub longest_without_ms: f64,
}

/// The way in which a leader is lost.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Loss {
    /// The process is killed. The kernel closes its connections, so its peers notice it at once.
    Killed,
    /// The process is suspended, and never continues. Its peers notice it only by a timeout, as
    /// after a power failure.
    Stopped,
}

/// Measures the failover of portwarden and etcd in turns.
pub async fn measure_both(
    ours: &Ours,
    etcd: &mut Etcd,
    times: u32,
    loss: Loss,
) -> anyhow::Result<Failovers> {
    let mut failovers = Failovers::default();
    for time in 1..=times {
        let (portwarden, etcd) =
            (measure_portwarden(ours, loss).await?, measure_etcd(etcd, loss).await?);
        failovers.portwarden.push(portwarden);
        failovers.etcd.push(etcd);
        eprintln!(
            "leader {loss:?} {time}/{times}: portwarden {portwarden:.0} ms, etcd {etcd:.0} ms"
        );
    }
    Ok(failovers)
}

fn millis(since: Instant) -> f64 {
    since.elapsed().as_secs_f64() * 1000.0
}

/// Measures the time from the loss of the leader to the next successful allocation. The client uses
/// only the remaining nodes.
async fn measure_portwarden(ours: &Ours, loss: Loss) -> anyhow::Result<f64> {
    let leader = ours.leader().await?;
    let mut endpoints = ours.endpoints();
    endpoints.remove(leader);
    let options = Options { attempt_timeout: ATTEMPT, ..Options::default() };
    let client = Client::connect(endpoints, options)?;
    client.worker_register(WORKER, worker()).await?;
    pair(&client, "before").await?;
    let began = Instant::now();
    match loss {
        Loss::Killed => ours.kill(leader),
        Loss::Stopped => ours.pause(leader),
    }
    let granted = client.allocate(vec![claim("after")]).await?;
    let took = millis(began);
    for held in granted.allocations {
        client.release(&held.name, held.token).await?;
    }
    if loss == Loss::Stopped {
        ours.kill(leader);
    }
    ours.restart(leader).await?;
    Ok(took)
}

async fn measure_etcd(etcd: &mut Etcd, loss: Loss) -> anyhow::Result<f64> {
    let leader = etcd.leader().await?;
    let others: Vec<usize> = (0..3).filter(|at| *at != leader).collect();
    etcd.put(others[0], Duration::from_secs(2)).await;
    let began = Instant::now();
    match loss {
        Loss::Killed => etcd.kill(leader),
        Loss::Stopped => etcd.pause(leader),
    }
    let mut at = 0;
    while !etcd.put(others[at % 2], ATTEMPT).await {
        anyhow::ensure!(began.elapsed() < SERVED_WITHIN, "etcd accepts no put without its leader");
        at += 1;
        sleep(AGAIN_AFTER).await; // an immediate refusal must not cause a busy loop
    }
    let took = millis(began);
    if loss == Loss::Stopped {
        etcd.kill(leader);
    }
    etcd.restart(leader).await?;
    Ok(took)
}

/// Measures how leader moves affect callers that write continuously, compared with an equally long
/// period without moves.
pub async fn move_leader(ours: &Ours, times: u32) -> anyhow::Result<LeaderMove> {
    let stays = under_load(ours, async {
        tokio::time::sleep(BETWEEN_MOVES * (times + 1)).await;
        Ok(())
    });
    let ((), before) = stays.await?;
    let client = ours.client()?;
    let moving = under_load(ours, async {
        let mut moves = 0;
        for time in 0..times {
            tokio::time::sleep(BETWEEN_MOVES).await;
            let leader = ours.leader().await? as u64 + 1;
            let to = (leader + u64::from(time)) % 3 + 1;
            if to != leader {
                client.transfer_leader(to).await?;
                moves += 1;
            }
        }
        tokio::time::sleep(BETWEEN_MOVES).await;
        Ok(moves)
    });
    let (moves, stats) = moving.await?;
    Ok(LeaderMove {
        moves,
        requests: stats.requests,
        failed: stats.failed,
        longest_stall_ms: stats.longest_us as f64 / 1000.0,
        longest_without_ms: before.longest_us as f64 / 1000.0,
    })
}

/// The requests of all callers during a measurement.
#[derive(Debug, Default)]
pub struct LoadStats {
    requests: u64,
    failed: u64,
    pub longest_us: u64,
}

/// Runs `work` while callers write, and returns its result and their statistics.
pub async fn under_load<T>(
    ours: &Ours,
    work: impl Future<Output = anyhow::Result<T>>,
) -> anyhow::Result<(T, LoadStats)> {
    ours.client()?.worker_register(WORKER, worker()).await?;
    let stop = Arc::new(AtomicBool::new(false));
    let mut callers = Vec::new();
    for caller in 0..MOVE_CALLERS {
        let (client, stop) = (ours.client()?, stop.clone());
        callers.push(tokio::spawn(async move {
            let claims = vec![claim(&format!("mover-{caller}"))];
            let turns = Turns::new([].into(), 0);
            let mut pairs = Pairs { client, claims, turns, held: Vec::new() };
            let mut stats = LoadStats::default();
            while !stop.load(Ordering::Relaxed) {
                let began = Instant::now();
                let done = pairs.call().await;
                stats.requests += 1;
                stats.failed += u64::from(done.is_err());
                stats.longest_us = stats.longest_us.max(began.elapsed().as_micros() as u64);
            }
            for held in std::mem::take(&mut pairs.held) {
                pairs.client.release(&held.name, held.token).await?;
            }
            Ok::<_, ClientError>(stats)
        }));
    }
    let worked = work.await;
    stop.store(true, Ordering::Relaxed);
    let mut all = LoadStats::default();
    for caller in callers {
        let stats = caller.await??;
        all.requests += stats.requests;
        all.failed += stats.failed;
        all.longest_us = all.longest_us.max(stats.longest_us);
    }
    Ok((worked?, all))
}

fn worker() -> v1::WorkerSpec {
    spec(40_000, 40_999)
}

fn claim(name: &str) -> v1::Claim {
    workload::claim(&format!("failover-{name}"), WORKER, 1)
}

async fn pair(client: &Client, name: &str) -> Result<(), ClientError> {
    for held in client.allocate(vec![claim(name)]).await?.allocations {
        client.release(&held.name, held.token).await?;
    }
    Ok(())
}
