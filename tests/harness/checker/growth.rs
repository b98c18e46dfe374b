//! Rule `RevisionsGrow`: revisions and tokens only grow in real time, and a (name, token) pair
//! identifies one grant.
//!
//! If one request ended before another one began, the second response must not have a lower
//! revision than the first. Stale reads are exempt, but must respect the minimum revision that
//! their client asked for. The rule sorts all requests by time and sweeps over them once, in O(n
//! log n).

use std::collections::BTreeMap;

use portwarden_grpc::replay::Response;
use portwarden_proto::v1;

use super::inspect;
use crate::history::{End, History, Nanos, Op, Record};

pub fn check(history: &History) -> Vec<String> {
    let mut broken = revisions(history);
    broken.extend(tokens(history));
    broken.extend(grants(history));
    broken
}

/// All successful operations whose response has a revision, with the response and its revision.
fn answers(history: &History) -> impl Iterator<Item = (&Op, &Response, u64)> {
    history.ops.iter().filter_map(|op| match &op.end {
        End::Ok(response) => inspect::revision(response).map(|revision| (op, response, revision)),
        _ => None,
    })
}

/// Compares each operation in `later` with the highest value of all operations in `earlier` that
/// had ended before it began.
///
/// Both lists contain (time, value, operation); the time is the end for `earlier` and the start for
/// `later`. `judge` gets the highest earlier value with its operation, and then the later value
/// with its operation.
fn sweep<'a>(
    mut earlier: Vec<(Nanos, u64, &'a Op)>,
    mut later: Vec<(Nanos, u64, &'a Op)>,
    mut judge: impl FnMut(u64, &'a Op, u64, &'a Op),
) {
    earlier.sort_by_key(|(at, ..)| *at);
    later.sort_by_key(|(at, ..)| *at);
    let mut earlier = earlier.into_iter().peekable();
    let mut most: Option<(u64, &Op)> = None;
    for (began, value, op) in later {
        while let Some((_, value, op)) = earlier.next_if(|(ended, ..)| *ended < began) {
            if most.is_none_or(|(most, _)| most < value) {
                most = Some((value, op));
            }
        }
        if let Some((least, before)) = most {
            judge(least, before, value, op);
        }
    }
}

/// Finds responses whose revision is lower than one that a client had received before.
fn revisions(history: &History) -> Vec<String> {
    let mut broken = Vec::new();
    let ended = answers(history).map(|(op, _, revision)| (op.returned, revision, op)).collect();
    let fresh = answers(history).filter(|(op, ..)| inspect::stale(&op.request).is_none());
    let began = fresh.map(|(op, _, revision)| (op.invoked, revision, op)).collect();
    sweep(ended, began, |least, before, revision, op| {
        if revision < least {
            broken.push(format!(
                "op {} returned revision {revision}, but op {} returned {least} before it began",
                op.id, before.id
            ));
        }
    });
    for (op, _, revision) in answers(history) {
        if let Some(min) = inspect::stale(&op.request)
            && revision < min
        {
            broken.push(format!("op {} required revision {min}, got {revision}", op.id));
        }
    }
    broken
}

/// Finds new grants whose token is not above all revisions that clients had received before the
/// request.
fn tokens(history: &History) -> Vec<String> {
    let mut broken = Vec::new();
    let ended = answers(history).map(|(op, _, revision)| (op.returned, revision, op)).collect();
    let fresh = history.ops.iter().filter_map(|op| match &op.end {
        End::Ok(Response::Allocate(r)) if !r.repeated_request => {
            r.allocations.first().map(|a| (op.invoked, a.token, op))
        }
        _ => None,
    });
    sweep(ended, fresh.collect(), |least, before, token, op| {
        if token <= least {
            broken.push(format!(
                "op {} was granted token {token}, but op {} had returned {least} before it began",
                op.id, before.id
            ));
        }
    });
    broken
}

/// The properties of a grant that never change while its name and token stay the same.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Grant {
    uid: String,
    worker: String,
    gpus: Vec<(u32, u64, bool)>,
}

/// Finds (name, token) pairs that identify two different grants, in responses and watch events.
fn grants(history: &History) -> Vec<String> {
    let mut broken = Vec::new();
    let mut known: BTreeMap<(String, u64), Grant> = BTreeMap::new();
    let mut see = |allocation: &v1::Allocation, by: String| {
        let gpus = allocation.gpus.iter().map(|g| (g.index, g.memory_bytes, g.exclusive));
        let (uid, worker) = (allocation.uid.clone(), allocation.worker.clone());
        let grant = Grant { uid, worker, gpus: gpus.collect() };
        let name = (allocation.name.clone(), allocation.token);
        match known.get(&name) {
            Some(other) if *other != grant => broken.push(format!(
                "{} under token {} is {grant:?} in {by}, but was {other:?} before",
                name.0, name.1
            )),
            Some(_) => {}
            None => drop(known.insert(name, grant)),
        }
    };
    for (op, response, _) in answers(history) {
        for allocation in inspect::allocations(response) {
            see(allocation, format!("op {}", op.id));
        }
    }
    for record in &history.records {
        if let Record::Watched { watcher, message, .. } = record {
            for allocation in message.events.iter().filter_map(|event| event.allocation.as_ref()) {
                see(allocation, format!("watcher {watcher}"));
            }
        }
    }
    broken
}
