//! Drives concurrent callers, and measures their calls.
//!
//! This is a closed loop: each caller makes its next call when the previous one has returned. So a
//! slower cluster gets fewer requests, and the number of calls in flight never exceeds the number
//! of callers.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use hdrhistogram::Histogram;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;
use tokio::time::Instant;

/// A client that makes one call after the other. Other systems than portwarden can implement it
/// too.
#[tonic::async_trait]
pub trait Caller: Send + 'static {
    /// Makes the next call. An error is counted, and the caller continues with its next call.
    async fn call(&mut self) -> Result<Done, String>;
}

/// The result of one successful call.
#[derive(Debug, Clone, Copy)]
pub struct Done {
    /// Kind of the call, such as `allocate`. The report has a latency for each kind.
    pub kind: &'static str,
    /// Number of operations in the call: 1, or the size of the batch. Each claim of a gang counts.
    pub operations: u64,
    /// Number of ports that were granted.
    pub ports: u64,
}

impl Done {
    /// A call with one operation that grants no ports.
    pub fn one(kind: &'static str) -> Done {
        Done { kind, operations: 1, ports: 0 }
    }
}

/// The result of a measurement, and the JSON of `portwarden bench`.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Report {
    pub workload: String,
    pub clients: u32,
    pub seconds: f64,
    pub operations: u64,
    pub operations_per_second: f64,
    /// Number of ports granted per second.
    pub ports_per_second: f64,
    pub errors: u64,
    /// Text of the first error.
    pub example_error: Option<String>,
    /// Latency of the calls, by their kind. `all` is that of all calls together.
    pub latency: BTreeMap<String, Latency>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Latency {
    pub calls: u64,
    pub p50_ms: f64,
    pub p90_ms: f64,
    pub p99_ms: f64,
    pub max_ms: f64,
}

#[derive(Default)]
struct Measured {
    by_kind: BTreeMap<&'static str, Histogram<u64>>,
    operations: u64,
    ports: u64,
    errors: u64,
    example_error: Option<String>,
    /// The time is over, so no caller begins another call.
    is_over: bool,
}

/// Creates a histogram in microseconds, with three significant digits. It grows with its largest
/// value.
fn histogram() -> Histogram<u64> {
    Histogram::new(3).expect("the precision is valid")
}

/// Runs the callers for `warm_up`, and then measures until `over` resolves.
///
/// A call counts if it returns during the measurement. The function waits for the calls that are
/// still in flight at the end, but does not count them. If no call has returned by then, the
/// measurement lasts until the first one does, so that a slow cluster also gets a result.
pub async fn drive(
    workload: impl Into<String>,
    callers: Vec<Box<dyn Caller>>,
    warm_up: Duration,
    over: impl Future<Output = ()>,
) -> anyhow::Result<Report> {
    let clients = callers.len() as u32;
    // All callers share one `Measured`. Creating the large histograms for each caller would take
    // CPU time from them.
    let measured = Arc::new(Mutex::new(Some(Measured::default())));
    let mut running = JoinSet::new();
    for caller in callers {
        running.spawn(call_repeatedly(caller, measured.clone()));
    }

    // The results of the warm-up are discarded.
    tokio::time::sleep(warm_up).await;
    *measured.lock() = Some(Measured::default());
    let began = Instant::now();
    over.await;

    let mut is_empty = false;
    if let Some(so_far) = &mut *measured.lock() {
        so_far.is_over = true;
        is_empty = so_far.by_kind.is_empty() && so_far.errors == 0;
    }
    if is_empty && let Some(ended) = running.join_next().await {
        ended?;
    }
    let seconds = began.elapsed().as_secs_f64();
    let all = measured.lock().take();

    while let Some(ended) = running.join_next().await {
        ended?;
    }

    let Measured { by_kind, operations, ports, errors, example_error, .. } =
        all.unwrap_or_default();
    let mut latency: BTreeMap<String, Latency> =
        by_kind.iter().map(|(kind, histogram)| (kind.to_string(), latency_of(histogram))).collect();
    let mut sum = histogram();
    for histogram in by_kind.values() {
        sum.add(histogram)?;
    }
    latency.insert("all".into(), latency_of(&sum));

    Ok(Report {
        workload: workload.into(),
        clients,
        seconds,
        operations,
        operations_per_second: operations as f64 / seconds,
        ports_per_second: ports as f64 / seconds,
        errors,
        example_error,
        latency,
    })
}

/// Makes calls until the time is over. They count until `measured` is taken away.
async fn call_repeatedly(mut caller: Box<dyn Caller>, measured: Arc<Mutex<Option<Measured>>>) {
    loop {
        let began = Instant::now();
        let result = caller.call().await;

        let mut locked = measured.lock();
        let Some(measured) = locked.as_mut() else { return };
        match result {
            Ok(done) => {
                let took_us = began.elapsed().as_micros() as u64;
                measured.operations += done.operations;
                measured.ports += done.ports;
                *measured.by_kind.entry(done.kind).or_insert_with(histogram) += took_us;
            }
            Err(error) => {
                measured.errors += 1;
                measured.example_error.get_or_insert(error);
            }
        }
        if measured.is_over {
            return;
        }
    }
}

fn latency_of(histogram: &Histogram<u64>) -> Latency {
    let at = |quantile| histogram.value_at_quantile(quantile) as f64 / 1000.0;
    Latency {
        calls: histogram.len(),
        p50_ms: at(0.50),
        p90_ms: at(0.90),
        p99_ms: at(0.99),
        max_ms: histogram.max() as f64 / 1000.0,
    }
}
