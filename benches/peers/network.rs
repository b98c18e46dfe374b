//! Measures the latency of portwarden and etcd with a delay between the nodes.
//!
//! The callers reach their node without a delay, and pause at random before each call. Without the
//! pauses, they would fall into step with the batches of the leader, and never wait for one.

use std::path::Path;
use std::time::Duration;

use anyhow::Context as _;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use portwarden_client::{Client, Options};
use portwarden_loadgen::callers::{Pairs, Reads, Turns};
use portwarden_loadgen::load::Caller;
use portwarden_loadgen::workload::{claim, spec};
use serde::Serialize;
use tokio::time::{Instant, sleep};

use super::delay::Proxies;
use super::etcd::Etcd;
use super::ours::Ours;
use super::{Effort, in_turns};

const ROUND_TRIPS_MS: [u32; 2] = [2, 80];
/// The longest pause exceeds the heartbeat intervals of both systems.
const LONGEST_PAUSE: Duration = Duration::from_millis(200);
const WORKER: &str = "network";
/// The allocation that all readers read.
const ALLOCATION: &str = "read";

struct Load {
    what: &'static str,
    callers: u32,
    writes: bool,
    at_leader: bool,
}

const LOADS: [Load; 4] = [
    Load { what: "one reader at the leader", callers: 1, writes: false, at_leader: true },
    Load { what: "8 readers at the leader", callers: 8, writes: false, at_leader: true },
    Load { what: "8 readers at a follower", callers: 8, writes: false, at_leader: false },
    Load { what: "24 writers at the leader", callers: 24, writes: true, at_leader: true },
];

impl Load {
    /// The index of the node that receives the calls.
    fn node(&self, leader: usize) -> usize {
        if self.at_leader { leader } else { (leader + 1) % 3 }
    }
}

/// The latency of one load at one delay. Each system has its median of each round.
#[derive(Debug, Default, Serialize)]
pub struct Latency {
    pub round_trip_ms: u32,
    pub what: &'static str,
    pub portwarden_ms: Vec<f64>,
    pub etcd_ms: Vec<f64>,
}

/// Measures all loads at all delays. Fails if a call fails, or if portwarden holds an election.
pub async fn measure(binary: &Path, dir: &Path, effort: &Effort) -> anyhow::Result<Vec<Latency>> {
    let mut rows = Vec::new();
    for round_trip_ms in ROUND_TRIPS_MS {
        let dir = dir.join(format!("network-{round_trip_ms}"));
        let mut proxies = Proxies::new(Duration::from_millis(round_trip_ms.into()));
        let ours = Ours::start_behind(Some(&mut proxies), binary, &dir, effort.workers).await?;
        let etcd = Etcd::start_behind(Some(&mut proxies), &dir).await?;

        let client = ours.client()?;
        client.worker_register(WORKER, spec(40_000, 49_999)).await?;
        client.allocate(vec![claim(ALLOCATION, WORKER, 1)]).await?;
        let term = ours.term().await?;

        for load in &LOADS {
            let row = Latency { round_trip_ms, ..compare(&ours, &etcd, load, effort).await? };
            eprintln!("{row:.1?}");
            rows.push(row);
        }

        let is_stable = ours.term().await? == term;
        anyhow::ensure!(is_stable, "portwarden held an election at {round_trip_ms} ms");
    }
    Ok(rows)
}

/// Runs a load on both systems in turns.
async fn compare(
    ours: &Ours,
    etcd: &Etcd,
    load: &Load,
    effort: &Effort,
) -> anyhow::Result<Latency> {
    let mut row = Latency { what: load.what, ..Latency::default() };
    for round in 0..effort.rounds {
        let systems = [
            (our_callers(ours, load, round).await?, &mut row.portwarden_ms),
            (etcd_callers(etcd, load).await?, &mut row.etcd_ms),
        ];
        for (callers, medians) in in_turns(round, systems) {
            medians.push(median_ms(callers, effort.network_calls).await.context(load.what)?);
        }
    }
    Ok(row)
}

async fn our_callers(ours: &Ours, load: &Load, round: u32) -> anyhow::Result<Vec<Box<dyn Caller>>> {
    let endpoint = ours.endpoints().remove(load.node(ours.leader().await?));
    let options = Options { combines_calls: false, ..Options::default() };
    let client = Client::connect(vec![endpoint], options)?;
    // The first call opens the connection, so it is not measured.
    client.get(ALLOCATION, None).await?;

    let caller = |number| -> Box<dyn Caller> {
        let client = client.clone();
        if load.writes {
            let claims = vec![claim(&format!("writer-{round}-{number}"), WORKER, 1)];
            Box::new(Pairs { client, claims, turns: Turns::new([].into(), 0), held: Vec::new() })
        } else {
            Box::new(Reads { client, name: ALLOCATION.into(), stale: false })
        }
    };
    Ok((0..load.callers).map(caller).collect())
}

async fn etcd_callers(etcd: &Etcd, load: &Load) -> anyhow::Result<Vec<Box<dyn Caller>>> {
    let node = load.node(etcd.leader().await?);
    etcd.callers_at(&[node], if load.writes { "put" } else { "get" }, load.callers).await
}

/// Runs the callers until they have made `calls` calls on average, and returns the median latency.
async fn median_ms(callers: Vec<Box<dyn Caller>>, calls: usize) -> anyhow::Result<f64> {
    // A single caller makes twice as many calls, because it yields so few samples.
    let samples = calls * callers.len().max(2);
    let call = async |mut caller: Box<dyn Caller>| {
        sleep(LONGEST_PAUSE.mul_f64(rand::random())).await;
        let began = Instant::now();
        let took = caller.call().await.map(|_| began.elapsed());
        Some((took.map_err(anyhow::Error::msg), caller))
    };

    let streams = callers.into_iter().map(|caller| stream::unfold(caller, call).boxed_local());
    let mut times: Vec<Duration> = stream::select_all(streams).take(samples).try_collect().await?;

    times.sort();
    Ok(times[samples / 2].as_secs_f64() * 1000.0)
}
