//! Rule `MajorityServes`: a healthy majority serves, whatever happens to the other nodes.
//!
//! A `MustServe` record marks a time span in which a majority of the voters runs, and can reach
//! each other and the clients. Within that span, the cluster must acknowledge a write at least
//! every 10 s.
//!
//! A majority with slow or low disks needs longer, and may refuse other writes than releases. For
//! such faults, a `MustRelease` record names one allocation and its deadline.

use itertools::Itertools as _;
use portwarden_grpc::replay::Request;

use super::inspect;
use crate::history::{End, History, Nanos, Record};

const OUTAGE_MAX_MS: u64 = 10_000;

pub fn check(history: &History) -> Vec<String> {
    let mut broken = Vec::new();
    for record in &history.records {
        match record {
            Record::MustServe { from, at } => broken.extend(outages(history, *from, *at)),
            Record::MustRelease { at, name, within_ms }
                if !is_released(history, name, at + within_ms * 1_000_000) =>
            {
                broken.push(format!(
                    "a majority acknowledged no release of {name} within {within_ms} ms, beginning \
                     at {at} ns"
                ));
            }
            _ => {}
        }
    }
    broken
}

fn is_released(history: &History, name: &str, deadline: Nanos) -> bool {
    history.ops.iter().any(|op| {
        let is_release = matches!(&op.request, Request::Release(release) if release.name == name);
        is_release && matches!(op.end, End::Ok(_)) && op.returned <= deadline
    })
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
