//! Rule `MajorityServes`: a healthy majority serves, whatever happens to the other nodes.
//!
//! A `MustServe` record marks a time span in which a majority of the voters runs, and can reach
//! each other and the clients. Within that span, the cluster must acknowledge a write at least
//! every 10 s.

use itertools::Itertools as _;

use super::inspect;
use crate::history::{End, History, Nanos, Record};

const OUTAGE_MAX_MS: u64 = 10_000;

pub fn check(history: &History) -> Vec<String> {
    let spans = history.records.iter().filter_map(|record| match record {
        Record::MustServe { from, at } => Some((*from, *at)),
        _ => None,
    });
    spans.flat_map(|(from, until)| outages(history, from, until)).collect()
}

fn outages(history: &History, from: Nanos, until: Nanos) -> Vec<String> {
    let during = history.ops.iter().filter(|op| from <= op.invoked && op.returned <= until);
    let writes = during.filter(|op| inspect::is_write(&op.request) && matches!(op.end, End::Ok(_)));
    let times = writes.map(|op| op.returned).chain([from, until]).sorted();
    let mut broken = Vec::new();
    for (previous, next) in times.tuple_windows() {
        let outage_ms = (next - previous) / 1_000_000;
        if outage_ms > OUTAGE_MAX_MS {
            broken.push(format!(
                "a healthy majority acknowledged no write for {outage_ms} ms, beginning at \
                 {previous} ns; the limit is {OUTAGE_MAX_MS} ms"
            ));
        }
    }
    broken
}
