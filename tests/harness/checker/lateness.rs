//! Rule `NoLateExpiry`: under one leader, a lease ends at most 5 s of service after its TTL.
//!
//! A new leader restarts all timers, and time without a quorum does not count. So the rule adds up
//! only the time for which the history proves all of this:
//!
//! - One process led in one term.
//! - It acknowledged writes in quick succession. A machine that is too busy proves no service.
//! - The lease existed at the revisions of these writes, and no keepalive was in flight any more.
//!
//! Confirm deadlines and time limits use the same clock, so the rule judges only leases.

use std::collections::BTreeMap;
use std::ops::Range;

use itertools::Itertools as _;
use portwarden_grpc::replay::{Request, Response};

use super::inspect;
use crate::history::{End, History, Nanos, Op, Record};

const MS: Nanos = 1_000_000;
const LATE_MAX_MS: u64 = 5_000;
/// Service is interrupted if two consecutive writes together take longer than this.
const GAP_MAX_MS: u64 = 300;
/// The service that the leader's clock may miss around each interruption.
const INTERRUPTION_MS: u64 = 700;

pub fn check(history: &History) -> Vec<String> {
    let terms = terms(history);
    let writes = history.ops.iter().filter_map(|op| match &op.end {
        End::Ok(response) if inspect::is_write(&op.request) && is_steady(op, op) => {
            Some((inspect::revision(response)?, op))
        }
        _ => None,
    });
    let writes = writes.sorted_by_key(|(revision, _)| *revision).collect_vec();
    let position = |revision| writes.partition_point(|(own, _)| *own < revision);

    let mut broken = Vec::new();
    for (id, Lease { ttl_ms, renewed, revisions }) in leases(history) {
        let during_lease = &writes[position(revisions.start)..position(revisions.end)];
        for term in &terms {
            let from = renewed.max(term.start);
            let counted = during_lease.iter().map(|(_, op)| *op);
            let counted = counted.filter(|op| from <= op.invoked && op.returned <= term.end);
            let served_ms = served_ms(counted.collect());
            if served_ms > ttl_ms + LATE_MAX_MS {
                broken.push(format!(
                    "lease {id} has a TTL of {ttl_ms} ms, but outlived {served_ms} ms of service \
                     under one leader, beginning at {from} ns"
                ));
            }
        }
    }
    broken
}

pub fn applies_to(history: &History) -> bool {
    !terms(history).is_empty() && !history.streams.is_empty()
}

/// The spans between samples of the same leader and term. A leader that restarts can keep its term,
/// so that ends a span too.
fn terms(history: &History) -> Vec<Range<Nanos>> {
    let mut terms: Vec<Range<Nanos>> = Vec::new();
    let mut current = None;
    for record in &history.records {
        match *record {
            Record::Leads { from, at, node, term } => match terms.last_mut() {
                Some(span) if current == Some((node, term)) => span.end = from,
                _ => {
                    current = Some((node, term));
                    terms.push(at..at);
                }
            },
            Record::Starts { node, .. } => current = current.filter(|(leader, _)| *leader != node),
            _ => {}
        }
    }
    terms
}

struct Lease {
    ttl_ms: u64,
    /// The end of its last grant or keepalive. A keepalive with an unknown outcome never ends.
    renewed: Nanos,
    /// The revisions at which the watches prove that it exists.
    revisions: Range<u64>,
}

fn leases(history: &History) -> BTreeMap<u64, Lease> {
    let events = inspect::events_by_revision(history);
    let survives = |id: u64, revision: u64| {
        let Some(events) = events.get(&revision) else { return false };
        let ends = events.iter().filter(|event| event.r#type == "lease_ended");
        ends.filter_map(|event| event.lease.as_ref()).all(|lease| lease.id != id)
    };

    let mut leases = BTreeMap::new();
    for op in &history.ops {
        if let End::Ok(Response::GrantLease(granted)) = &op.end
            && let Some(lease) = &granted.lease
        {
            let mut revisions = granted.revision..granted.revision;
            while survives(lease.id, revisions.end) {
                revisions.end += 1;
            }
            leases
                .insert(lease.id, Lease { ttl_ms: lease.ttl_ms, renewed: op.returned, revisions });
        }

        let Request::KeepAlive(request) = &op.request else { continue };
        for id in &request.ids {
            leases.entry(*id).and_modify(|lease| lease.renewed = lease.renewed.max(op.returned));
        }
    }
    leases
}

fn served_ms(mut writes: Vec<&Op>) -> u64 {
    writes.sort_by_key(|op| op.returned);
    let series = writes.chunk_by(|previous, next| is_steady(previous, next));
    let lengths = series.map(|ops| (ops[ops.len() - 1].returned - ops[0].returned) / MS);
    lengths.map(|length_ms| length_ms.saturating_sub(INTERRUPTION_MS)).sum()
}

fn is_steady(first: &Op, last: &Op) -> bool {
    last.returned - first.invoked <= GAP_MAX_MS * MS
}
