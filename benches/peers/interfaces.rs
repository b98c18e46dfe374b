//! Measures the interfaces whose cost could grow with the number of watchers or of allocations.

use std::process::{Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use futures::future::try_join_all;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use portwarden_client::{Claim, Client, Gpus, v1};
use portwarden_loadgen::workload::{register, spec};
use serde::Serialize;

use super::Effort;
use super::json::Connection;
use super::ours::Ours;
use super::report::median;

/// The number of allocations that a selector finds.
const SERVERS_PER_MODEL: usize = 10;
const QUERIES: usize = 50;
const POLL_INTERVAL: Duration = Duration::from_millis(5);
const WRITES_IN_FLIGHT: usize = 256;
/// The end of a watch's text that has the last event, even if progress has followed it.
const TAIL_BYTES: usize = 8 << 10;

/// A figure, with its value in each round.
#[derive(Debug, Serialize)]
pub struct Figure {
    pub what: String,
    pub rounds: Vec<f64>,
}

/// Needs a cluster of its own, because it removes nothing.
pub async fn measure(ours: &Ours, effort: &Effort) -> anyhow::Result<Vec<Figure>> {
    let leader = ours.leader().await?;
    let (client, address) = (ours.client_at(leader)?, ours.endpoints().swap_remove(leader));
    let gpus = vec![v1::GpuSpec { memory_bytes: 80 << 30, ..Default::default() }];
    let workers = (0..effort.workers).map(|number| format!("w{number}"));
    register(&client, workers, &v1::WorkerSpec { gpus, ..spec(10_000, 11_999) }).await?;
    let mut table = Table { client, workers: effort.workers as usize, allocations: 0 };

    let mut rates = Vec::new();
    for _ in 0..effort.rounds {
        rates.push(events_per_second(&mut table, &address, effort).await?);
    }
    let what = format!("events per second for {} watchers with JSON", effort.watchers);
    let mut figures = vec![Figure { what, rounds: rates }];

    for &size in effort.table_sizes {
        table.grow_to(size).await?;
        let mut rounds = Vec::new();
        for _ in 0..effort.rounds {
            rounds.push(query_ms(&table).await?);
        }
        figures.push(Figure { what: format!("{size} allocations: query by labels, ms"), rounds });

        for words in ["list", "list -o json", "gpus --all"] {
            let runs = (0..effort.rounds).map(|_| run(ours.command(words)));
            let (seconds, mib) = runs.collect::<anyhow::Result<_>>()?;
            for (unit, rounds) in [("s", seconds), ("MiB", mib)] {
                figures.push(Figure {
                    what: format!("{size} allocations: `{words}`, {unit}"),
                    rounds,
                });
            }
        }
    }
    Ok(figures)
}

struct Table {
    client: Client,
    workers: usize,
    allocations: usize,
}

impl Table {
    /// The first allocation on each worker gets its GPU. The last one is granted after all others.
    async fn grow_to(&mut self, size: usize) -> anyhow::Result<()> {
        let allocate = async |number: usize| {
            let claim = Claim::new(name_of(number))
                .worker(format!("w{}", number % self.workers))
                .label("app", "llm")
                .label("model", format!("m{}", number / SERVERS_PER_MODEL))
                .port("http")
                .bound();
            let claim = if number < self.workers { claim.gpus(Gpus::count(1)) } else { claim };
            self.client.allocate(vec![claim]).await.map(drop)
        };
        let first = stream::iter(self.allocations..size - 1).map(allocate);
        first.buffer_unordered(WRITES_IN_FLIGHT).try_collect::<()>().await?;
        allocate(size - 1).await?;
        self.allocations = size;
        Ok(())
    }
}

fn name_of(number: usize) -> String {
    format!("server-{number:07}")
}

/// Measures from the first of many writes until each watcher has received the last one.
async fn events_per_second(
    table: &mut Table,
    address: &str,
    effort: &Effort,
) -> anyhow::Result<f64> {
    let size = table.allocations + effort.watched_events;
    let mut watchers = Vec::new();
    for _ in 0..effort.watchers {
        let events = Connection::open(address).await?.watch().await?;
        watchers.push(tokio::spawn(read_until(events, name_of(size - 1))));
    }

    let began = Instant::now();
    table.grow_to(size).await?;
    try_join_all(watchers).await?.into_iter().collect::<anyhow::Result<()>>()?;
    Ok(effort.watched_events as f64 / began.elapsed().as_secs_f64())
}

/// A watch ends rather than skips an event, so only the last event needs to be found.
async fn read_until(mut events: Incoming, name: String) -> anyhow::Result<()> {
    let mut tail = Vec::new();
    while !String::from_utf8_lossy(&tail).contains(&name) {
        let frame = events.frame().await.context("a watch has ended")??;
        let text = frame.into_data().unwrap_or_default();
        tail.extend_from_slice(&text[text.len().saturating_sub(TAIL_BYTES)..]);
        tail.drain(..tail.len().saturating_sub(TAIL_BYTES));
    }
    Ok(())
}

/// Returns the median time of linearizable queries for the servers of different models.
async fn query_ms(table: &Table) -> anyhow::Result<f64> {
    let mut times = Vec::new();
    for query in 0..QUERIES {
        let model = table.allocations / SERVERS_PER_MODEL * query / QUERIES;
        let selector = format!("app=llm,model=m{model}");
        let began = Instant::now();
        let found = table.client.list(v1::ListRequest { selector, ..Default::default() }).await?;
        times.push(began.elapsed().as_secs_f64() * 1000.0);
        ensure!(found.items.len() == SERVERS_PER_MODEL, "m{model} has other servers");
    }
    Ok(median(times))
}

/// Returns the seconds that a command takes, and the most MiB that it has had resident. It polls,
/// because the figure of `wait4` includes the memory of this process.
fn run(mut command: Command) -> anyhow::Result<(f64, f64)> {
    let began = Instant::now();
    let mut child = command.stdout(Stdio::null()).spawn()?;
    let process = procfs::process::Process::new(child.id() as i32)?;
    let mut peak_kib = 0;
    while child.try_wait()?.is_none() {
        peak_kib = process.status()?.vmhwm.unwrap_or(peak_kib);
        thread::sleep(POLL_INTERVAL);
    }
    ensure!(child.wait()?.success(), "{command:?} has failed");
    Ok((began.elapsed().as_secs_f64(), peak_kib as f64 / 1024.0))
}
