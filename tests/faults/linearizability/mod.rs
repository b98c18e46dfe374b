//! A second verdict on a history, which uses neither the table's code nor its revisions.
//!
//! [`operations`] translates the requests and responses into operations of a small [`model`] of
//! ports. The crate `todc-utils` then searches for an order of these operations that both the model
//! and real time allow. It implements the algorithm of Wing, Gong and Lowe, as Knossos and
//! Porcupine do.
//!
//! Workers share no ports, so each worker is a partition. A [`search`] that exceeds its time or its
//! memory has the verdict [`Verdict::Unknown`].

pub mod model;
mod operations;
mod search;
#[cfg(test)]
mod tests;

use std::time::{Duration, Instant};

use portwarden_harness::history::History;

use self::model::Contradiction;
use self::operations::Lifetimes;
pub use self::operations::Operation;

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

/// The operation that cannot follow the longest valid order.
pub struct Anomaly<'a> {
    pub operation: Operation<'a>,
    pub contradiction: Contradiction<'a>,
}

/// Checks each worker, for at most `timeout`.
pub fn check(history: &History, timeout: Duration) -> Vec<Partition<'_>> {
    let check = |(worker, (operations, lifetimes)): (_, (Vec<_>, _))| {
        let (verdict, anomaly) =
            search::check_worker(&operations, &lifetimes, Instant::now() + timeout);
        Partition { worker, operations, lifetimes, verdict, anomaly }
    };
    operations::by_worker(history).into_iter().map(check).collect()
}

/// The verdict on all workers. A history without any grant proves nothing.
pub fn verdict(partitions: &[Partition]) -> Verdict {
    partitions.iter().map(|partition| partition.verdict).max().unwrap_or(Verdict::Unknown)
}
