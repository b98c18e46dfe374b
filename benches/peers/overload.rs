//! Counts the elections of a healthy cluster on an overloaded machine. Each of them is needless.

use std::thread;
use std::time::{Duration, Instant};

use serde::Serialize;
use tokio::task::spawn_blocking;

use super::Effort;
use super::failover::under_load;
use super::ours::Ours;

/// The time in which the busy threads are created. They would slow that down.
const START_DELAY: Duration = Duration::from_millis(500);

#[derive(Debug, Serialize)]
pub struct Overload {
    pub busy_threads: usize,
    pub seconds: f64,
    /// The rise of the Raft term.
    pub elections: u64,
    pub longest_call_ms: f64,
}

/// Runs more and more busy threads beside the nodes and their writers.
pub async fn measure(ours: &Ours, effort: &Effort) -> anyhow::Result<Vec<Overload>> {
    let cores = thread::available_parallelism()?.get();
    let duration = effort.duration.unwrap_or_default() * 10;
    let mut rows = Vec::new();
    for per_core in effort.busy_threads_per_core {
        let (busy_threads, before) = (per_core * cores, ours.term().await?);
        let overload = async { Ok(spawn_blocking(move || spin(busy_threads, duration)).await?) };
        let ((), calls) = under_load(ours, overload).await?;
        rows.push(Overload {
            busy_threads,
            seconds: duration.as_secs_f64(),
            elections: ours.term().await? - before,
            longest_call_ms: calls.longest_us as f64 / 1000.0,
        });
        eprintln!("{:?}", rows.last());
    }
    Ok(rows)
}

fn spin(threads: usize, duration: Duration) {
    let end = Instant::now() + START_DELAY + duration;
    thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(|| {
                thread::sleep(START_DELAY);
                while Instant::now() < end {}
            });
        }
    });
}
