//! Rule `NoEarlyExpiry`: leases, confirm deadlines and time limits never end early.
//!
//! A timer cannot start before the client has sent its request, and it has ended when a client
//! receives the result. So at least its duration lies between these two moments:
//!
//! - A lease counts from the last acknowledged request that granted or renewed it.
//! - A confirm deadline and a time limit count from the first request with the claim. A restart
//!   inherits its time limit, so that of a slot counts from the first request for the slot.
//!
//! Timers whose requests the history lacks are not judged.

use std::collections::{BTreeMap, BTreeSet};

use portwarden_grpc::replay::{Request, Response};
use portwarden_proto::v1;
use tonic::Code;

use super::inspect;
use crate::history::{End, History, Nanos, Op, Record};

/// How early a timer may end because the clocks of the leader and of this process differ: 50 ms.
pub const SLACK: Nanos = 50_000_000;
const TIME_LIMIT: &str = "time limit";

pub fn check(history: &History) -> Vec<String> {
    let mut broken = leases(history);
    broken.extend(deadlines(history));
    broken
}

/// Whether the history shows the end of any timer.
pub fn applies_to(history: &History) -> bool {
    ends_of_leases(history).next().is_some()
        || inspect::all_events(history).any(|event| expired_timer(event).is_some())
}

/// Finds confirm deadlines and time limits that ended before their time.
fn deadlines(history: &History) -> Vec<String> {
    let requests = inspect::first_requests(history);
    let messages = history.streams.iter().flat_map(|stream| &stream.messages);

    let mut broken = Vec::new();
    for (at, message) in messages {
        for (held, timer, duration_ms) in message.events.iter().filter_map(expired_timer) {
            let first = if timer == TIME_LIMIT && !held.slot.is_empty() {
                first_request_for_slot(history, &held.slot)
            } else {
                requests.get(&(held.name.as_str(), held.uid.as_str())).copied()
            };
            if let Some(op) = first
                && at + SLACK < op.invoked + duration_ms * 1_000_000
            {
                let used_ms = at.saturating_sub(op.invoked) / 1_000_000;
                broken.push(format!(
                    "the {timer} of {} is {duration_ms} ms, but ended {used_ms} ms after op {}",
                    held.name, op.id
                ));
            }
        }
    }
    broken
}

fn first_request_for_slot<'a>(history: &'a History, slot: &str) -> Option<&'a Op> {
    let is_for_slot =
        |op: &&Op| inspect::claims(&op.request).iter().any(|claim| claim.slot == slot);
    history.ops.iter().filter(is_for_slot).min_by_key(|op| op.invoked)
}

/// The allocation whose timer has caused this event, with the kind and the milliseconds of the
/// timer.
fn expired_timer(event: &v1::WatchEvent) -> Option<(&v1::Allocation, &'static str, u64)> {
    let held = event.allocation.as_ref()?;
    match event.r#type.as_str() {
        "lingering" | "reclaimed" if event.reason.contains("not confirmed within") => {
            Some((held, "confirm deadline", held.confirm_within_ms))
        }
        "stopping" if held.stop.as_ref()?.cause() == v1::stop::Cause::Expired => {
            Some((held, TIME_LIMIT, held.time_ms))
        }
        _ => None,
    }
}

/// Finds leases that ended before their time.
fn leases(history: &History) -> Vec<String> {
    let lives = lease_lives(history);
    let mut broken = Vec::new();
    for (at, id, by) in ends_of_leases(history) {
        if let Some((until, op)) = lives.get(&id).filter(|(until, _)| at < *until) {
            let early = (until + SLACK - at) / 1_000_000;
            broken.push(format!(
                "lease {id} ended {early} ms too early: op {op} renewed it, {by} shows its end"
            ));
        }
    }
    broken
}

/// For each lease: the time until which it must exist, and the request that renewed it last. Leases
/// that a client may have revoked are left out.
pub fn lease_lives(history: &History) -> BTreeMap<u64, (Nanos, u64)> {
    let mut lives: BTreeMap<u64, (Nanos, u64)> = BTreeMap::new();
    let mut revoked = BTreeSet::new();
    for op in &history.ops {
        let alive: Vec<_> = match (&op.request, &op.end) {
            (Request::RevokeLease(r), end) if *end != End::Fail => {
                revoked.insert(r.id);
                continue;
            }
            (_, End::Ok(Response::KeepAlive(r))) => {
                r.renewals.iter().map(|renewal| (renewal.id, renewal.ttl_ms)).collect()
            }
            (_, End::Ok(Response::GrantLease(v1::GrantResponse { lease: Some(lease), .. }))) => {
                vec![(lease.id, lease.ttl_ms)]
            }
            _ => continue,
        };
        for (id, ttl_ms) in alive.into_iter().filter(|(_, ttl_ms)| *ttl_ms > 0) {
            let until = (op.invoked + ttl_ms * 1_000_000).saturating_sub(SLACK);
            let life = lives.entry(id).or_insert((until, op.id));
            if life.0 < until {
                *life = (until, op.id);
            }
        }
    }

    lives.retain(|id, _| !revoked.contains(id));
    lives
}

/// For each ended lease: a time at which it had certainly ended, its id, and the source of that
/// fact.
fn ends_of_leases(history: &History) -> impl Iterator<Item = (Nanos, u64, String)> {
    let answered = history.ops.iter().flat_map(|op| {
        let ended: Vec<_> = match (&op.request, &op.end) {
            (Request::GetLease(r), End::Refused { code, .. })
                if *code == Code::NotFound as i32 && inspect::stale(&op.request).is_none() =>
            {
                vec![r.id]
            }
            (_, End::Ok(Response::KeepAlive(r))) => {
                let ended = r.renewals.iter().filter(|renewal| renewal.ttl_ms == 0);
                ended.map(|renewal| renewal.id).collect()
            }
            _ => Vec::new(),
        };
        ended.into_iter().map(move |id| (op.returned, id, format!("op {}", op.id)))
    });
    let watched = history.records.iter().flat_map(|record| match record {
        Record::Watched { at, watcher, message } => message
            .events
            .iter()
            .filter(|event| event.r#type == "lease_ended")
            .filter_map(|event| event.lease.as_ref())
            .map(|lease| (*at, lease.id, format!("watcher {watcher}")))
            .collect(),
        _ => Vec::new(),
    });
    answered.chain(watched)
}
