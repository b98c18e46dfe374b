//! Rule `NoLostEvent`: each watch delivers every revision once and in order, all watches deliver
//! the same events, and the events together produce the table.

use std::collections::BTreeMap;

use portwarden_grpc::replay::{Request, Response};
use portwarden_proto::v1;

use super::inspect;
use crate::history::{End, History, Stream};

/// Checks the watches without a filter first, and merges their events. The merged events are the
/// reference for watches of one worker and for listings.
pub fn check(history: &History) -> Vec<String> {
    let mut broken = Vec::new();
    let mut reference = BTreeMap::new();
    let (all, filtered): (Vec<_>, Vec<_>) =
        history.streams.iter().partition(|stream| stream.worker.is_empty());
    for stream in all {
        broken.extend(check_order(stream));
        broken.extend(gaps(stream));
        for (revision, events) in inspect::complete_revisions(&stream.messages) {
            match reference.get(&revision) {
                Some(other) if *other != events => broken.push(format!(
                    "{} delivered revision {revision} as {events:?}, another watch as {other:?}",
                    name(stream)
                )),
                Some(_) => {}
                None => drop(reference.insert(revision, events)),
            }
        }
    }
    for stream in filtered {
        broken.extend(check_order(stream));
        broken.extend(missing_events(stream, &reference));
    }
    if history.header.complete {
        broken.extend(compare_with_listings(history, &reference));
    }
    broken
}

/// Identifies a watch in messages.
fn name(stream: &Stream) -> String {
    format!("watcher {} (from {} at {})", stream.watcher, stream.from, stream.endpoint)
}

/// The highest revision that the watch has delivered completely.
fn delivered(stream: &Stream) -> u64 {
    stream.messages.iter().map(|(_, message)| message.revision).max().unwrap_or(0)
}

/// Finds revisions that the watch delivered twice or in the wrong order.
fn check_order(stream: &Stream) -> Vec<String> {
    let mut broken = Vec::new();
    let (mut delivered, mut last) = (stream.from.saturating_sub(1), 0);
    for (_, message) in &stream.messages {
        for event in &message.events {
            let revision = event.revision;
            if revision <= delivered || revision < last {
                broken.push(format!(
                    "{} delivered revision {revision} after all up to {}",
                    name(stream),
                    delivered.max(last)
                ));
            }
            if revision > message.revision && !message.partial {
                broken.push(format!(
                    "{} delivered revision {revision} in a message that is complete up to {}",
                    name(stream),
                    message.revision
                ));
            }
            last = last.max(revision);
        }
        if message.revision < delivered {
            broken.push(format!(
                "{} went back from revision {delivered} to {}",
                name(stream),
                message.revision
            ));
        }
        delivered = delivered.max(message.revision);
    }
    broken
}

/// Finds revisions that the watch skipped. Each revision has at least one event.
fn gaps(stream: &Stream) -> Vec<String> {
    let groups = inspect::complete_revisions(&stream.messages);
    let missing = (stream.from.max(1)..=delivered(stream)).filter(|r| !groups.contains_key(r));
    missing.map(|revision| format!("{} skips revision {revision}", name(stream))).collect()
}

/// Compares the watch of one worker with the events that concern this worker in `reference`.
fn missing_events(stream: &Stream, reference: &BTreeMap<u64, Vec<v1::WatchEvent>>) -> Vec<String> {
    let groups = inspect::complete_revisions(&stream.messages);
    let mut broken = Vec::new();
    if stream.from > delivered(stream) {
        return broken;
    }
    for (revision, events) in reference.range(stream.from..=delivered(stream)) {
        let wanted: Vec<_> =
            events.iter().filter(|e| concerns(e, &stream.worker)).cloned().collect();
        let found = groups.get(revision).cloned().unwrap_or_default();
        if found != wanted {
            broken.push(format!(
                "{}, of worker {}, delivered revision {revision} as {found:?}, not {wanted:?}",
                name(stream),
                stream.worker
            ));
        }
    }
    broken
}

/// True if a watch of this worker must deliver the event.
fn concerns(event: &v1::WatchEvent, worker: &str) -> bool {
    event.allocation.as_ref().is_some_and(|a| a.worker == worker)
        || event.worker.as_ref().is_some_and(|w| w.name == worker)
}

/// Applies all events, from the first revision on, to an empty set of allocations, and compares the
/// result with every complete listing at the same revision. Stops at the first revision that no
/// watch delivered.
fn compare_with_listings(
    history: &History,
    reference: &BTreeMap<u64, Vec<v1::WatchEvent>>,
) -> Vec<String> {
    let mut listings: BTreeMap<u64, Vec<(u64, &v1::ListResponse)>> = BTreeMap::new();
    for op in &history.ops {
        if let (Request::List(r), End::Ok(Response::List(list))) = (&op.request, &op.end)
            && (&r.worker, &r.selector, &r.name_prefix, r.phase)
                == (&String::new(), &String::new(), &String::new(), 0)
        {
            listings.entry(list.revision).or_default().push((op.id, list));
        }
    }
    let mut broken = Vec::new();
    let mut held: BTreeMap<&str, v1::Allocation> = BTreeMap::new();
    let mut at = 0;
    for (revision, events) in reference {
        if *revision != at + 1 {
            break; // no watch delivered the revisions in between
        }
        at = *revision;
        for event in events {
            let Some(allocation) = &event.allocation else { continue };
            match event.r#type.as_str() {
                "released" | "reclaimed" => drop(held.remove(allocation.name.as_str())),
                _ => drop(held.insert(&allocation.name, allocation.clone())),
            }
        }
        for (op, list) in listings.get(revision).into_iter().flatten() {
            let listed = list.allocations.iter().map(inspect::without_times);
            if !listed.eq(held.values().cloned()) {
                broken.push(format!(
                    "the events up to revision {revision} differ from the listing of op {op}"
                ));
            }
        }
    }
    broken
}
