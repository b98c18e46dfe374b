//! A second verdict on a history, which uses neither the table's code nor its revisions.
//!
//! `operations` translates the requests and responses into operations of a small [`model`] of
//! names, ports, GPU memory and tokens. The crate `todc-utils` then searches for an order of these
//! operations that both the model and real time allow. It implements the algorithm of Wing, Gong
//! and Lowe, as Knossos and Porcupine do.
//!
//! Workers share no resources, so each worker is a partition. A search that exceeds its time or
//! its memory has the verdict [`Verdict::Unknown`].

mod causes;
pub mod model;
mod operations;
mod refusals;
mod search;

use std::time::{Duration, Instant};

use portwarden_grpc::replay::Request;

use self::causes::Causes;
use self::model::{Capacity, Contradiction};
use self::operations::Lifetimes;
pub use self::operations::Operation;
use crate::history::History;

/// How long the search may take for one worker.
pub const SEARCH_TIMEOUT: Duration = Duration::from_secs(120);

/// The verdict on a whole is the maximum of the verdicts on its parts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Verdict {
    Valid,
    Unknown,
    Invalid,
}

impl Verdict {
    pub fn name(self) -> &'static str {
        match self {
            Verdict::Valid => "valid",
            Verdict::Unknown => "unknown",
            Verdict::Invalid => "invalid",
        }
    }
}

/// The operations of one worker in the order of their start, and the verdict on them.
pub struct Partition<'a> {
    pub worker: &'a str,
    pub operations: Vec<Operation<'a>>,
    pub lifetimes: Lifetimes<'a>,
    pub verdict: Verdict,
    /// The first anomaly of an invalid partition. The state after it is undefined, so the search
    /// ends there.
    pub anomaly: Option<Anomaly<'a>>,
}

impl Partition<'_> {
    /// Explains why the partition is not valid.
    pub fn problem(&self) -> Option<String> {
        let why = match &self.anomaly {
            Some(anomaly) => format!("{}, but {}", anomaly.operation, anomaly.contradiction),
            None if self.verdict == Verdict::Valid => return None,
            None => "the search has exceeded its time or its memory".into(),
        };
        Some(format!("Linearizability: worker {}: {why}", self.worker))
    }
}

/// The operation that cannot follow the longest valid order.
pub struct Anomaly<'a> {
    pub operation: Operation<'a>,
    pub contradiction: Contradiction<'a>,
}

/// Checks each worker, for at most `timeout`.
pub fn check(history: &History, timeout: Duration) -> Vec<Partition<'_>> {
    let causes = Causes::new(history);
    let mut workers = operations::by_worker(history, &causes);
    refusals::add(history, &causes, &mut workers);

    let mut partitions = Vec::new();
    for (worker, (operations, lifetimes)) in workers {
        let (capacity, deadline) = (capacity(history, worker), Instant::now() + timeout);
        let (verdict, anomaly) = search::check_worker(&operations, &lifetimes, &capacity, deadline);
        partitions.push(Partition { worker, operations, lifetimes, verdict, anomaly });
    }
    partitions
}

/// The capacity in the registration of a worker. It is empty if the history lacks that request.
fn capacity(history: &History, worker: &str) -> Capacity {
    let spec = history.ops.iter().find_map(|op| match &op.request {
        Request::Register(request) if request.name == worker => request.spec.as_ref(),
        _ => None,
    });
    let Some(spec) = spec else { return Capacity::default() };

    let ports = spec.ranges.iter().flat_map(|range| range.first..=range.last);
    Capacity {
        ports: ports.filter(|port| !spec.reserved.contains(port)).count(),
        gpu_bytes: spec.gpus.iter().map(|gpu| (gpu.index, gpu.memory_bytes)).collect(),
    }
}

/// The verdict on all workers. A history without any grant proves nothing.
pub fn verdict(partitions: &[Partition]) -> Verdict {
    partitions.iter().map(|partition| partition.verdict).max().unwrap_or(Verdict::Unknown)
}
