//! Keeps the counters and gauges of each host apart, although all nodes share one process. A
//! counter continues after a restart.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use metrics::{Counter, Gauge, Histogram, Key, KeyName, Metadata, Recorder, SharedString, Unit};
use parking_lot::Mutex;

use crate::world;

/// The value of each series, by the name of its host and its key.
type Series = Mutex<BTreeMap<(String, Key), Arc<AtomicU64>>>;

static COUNTERS: Series = Mutex::new(BTreeMap::new());
/// A gauge stores the bits of an `f64`.
static GAUGES: Series = Mutex::new(BTreeMap::new());

/// Records the metrics of this process from now on.
pub fn record() {
    metrics::set_global_recorder(ByHost).expect("the only recorder");
}

/// Returns the sum over all labels of a metric, or `None` if the host has no such metric.
pub fn value(host: &str, name: &str) -> Option<f64> {
    let counters = values(&COUNTERS, host, name).into_iter().map(|count| count as f64);
    let gauges = values(&GAUGES, host, name).into_iter().map(f64::from_bits);
    counters.chain(gauges).reduce(|sum, value| sum + value)
}

/// Returns the sum of a counter over all hosts.
pub fn total(name: &str) -> u64 {
    let counters = COUNTERS.lock();
    let named = counters.iter().filter(|((_, key), _)| key.name() == name);
    named.map(|(_, count)| count.load(Ordering::Relaxed)).sum()
}

fn values(series: &Series, host: &str, name: &str) -> Vec<u64> {
    series
        .lock()
        .iter()
        .filter(|((owner, key), _)| owner == host && key.name() == name)
        .map(|(_, value)| value.load(Ordering::Relaxed))
        .collect()
}

fn register(series: &Series, key: &Key) -> Arc<AtomicU64> {
    let host = world::current_name().unwrap_or_default();
    series.lock().entry((host, key.clone())).or_default().clone()
}

struct ByHost;

impl Recorder for ByHost {
    fn describe_counter(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn describe_gauge(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn describe_histogram(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn register_counter(&self, key: &Key, _: &Metadata<'_>) -> Counter {
        Counter::from_arc(register(&COUNTERS, key))
    }

    fn register_gauge(&self, key: &Key, _: &Metadata<'_>) -> Gauge {
        Gauge::from_arc(register(&GAUGES, key))
    }

    fn register_histogram(&self, _: &Key, _: &Metadata<'_>) -> Histogram {
        Histogram::noop()
    }
}
