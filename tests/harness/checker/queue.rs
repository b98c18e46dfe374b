//! Rule `NoLostRequest`: the promises of the queue that only a history can show. The rule checks
//! five things:
//!
//! - A request keeps its ticket, and so its place, through all elections and restarts.
//! - The cluster never forgets a request that it has acknowledged.
//! - A request is granted at most once, and no other request has the same token.
//! - After a cancellation, the request neither waits nor holds anything, even if it was granted
//!   just before.
//! - A waiting client gets its position and a reason.
//!
//! A request is identified by the name and the uid of its first claim.

use std::collections::BTreeMap;

use portwarden_grpc::replay::{Request, Response};
use portwarden_proto::v1;
use v1::await_response::State;

use super::inspect;
use crate::history::{End, History, Op};

/// The name and the uid of a claim.
type Id<'a> = (&'a str, &'a str);

pub fn check(history: &History) -> Vec<String> {
    let mut broken = tickets(history);
    broken.extend(polls(history));
    broken.extend(tokens(history));
    broken.extend(cancellations(history));
    broken
}

fn id_of(request: &v1::WaitingRequest) -> Id<'_> {
    (request.names.first().map_or("", String::as_str), &request.uid)
}

fn answers(history: &History) -> impl Iterator<Item = (&Op, &Response)> {
    history.ops.iter().filter_map(|op| match &op.end {
        End::Ok(response) => Some((op, response)),
        _ => None,
    })
}

/// Every waiting request in any response or watch event.
fn all_waiting(history: &History) -> impl Iterator<Item = &v1::WaitingRequest> {
    let answered = answers(history).flat_map(|(_, response)| inspect::waiting(response));
    answered.chain(inspect::all_events(history).filter_map(|event| event.waiting.as_ref()))
}

/// Finds requests with two tickets.
fn tickets(history: &History) -> Vec<String> {
    let mut tickets = BTreeMap::new();
    let changed = all_waiting(history).filter_map(|request| {
        let (id, ticket) = (id_of(request), request.ticket);
        let first = *tickets.entry(id).or_insert(ticket);
        (first != ticket).then(|| format!("{id:?} has the tickets {first} and {ticket}"))
    });
    changed.collect()
}

/// Finds responses to `Await` that do not know a request of the queue, or do not explain its wait.
fn polls(history: &History) -> Vec<String> {
    let tickets: BTreeMap<_, _> = all_waiting(history).map(|r| (id_of(r), r.ticket)).collect();
    let judge = |(op, response): (&Op, &Response)| {
        let (Request::Await(asked), Response::Await(r)) = (&op.request, response) else {
            return None;
        };
        let id = asked.claims.first().map(|id| (id.name.as_str(), id.uid.as_str()))?;
        let has_arrived = tickets.get(&id).is_some_and(|ticket| *ticket <= r.revision);
        let is_explained = |w: &v1::WaitingRequest| w.position > 0 && !w.reason.is_empty();
        match r.state() {
            State::Unknown if has_arrived => {
                Some(format!("{id:?} has joined the queue, but is unknown in op {}", op.id))
            }
            State::Waiting if !r.waiting.as_ref().is_some_and(is_explained) => {
                Some(format!("op {} does not explain why {id:?} waits", op.id))
            }
            _ => None,
        }
    };
    answers(history).filter_map(judge).collect()
}

/// Finds requests of the queue whose grants have two tokens, or share one. A takeover is no grant.
fn tokens(history: &History) -> Vec<String> {
    let mut requests: BTreeMap<Id, Id> = BTreeMap::new();
    for op in &history.ops {
        if let Request::Allocate(r) = &op.request
            && r.wait_lease != 0
        {
            let ids = r.claims.iter().map(|claim| (claim.name.as_str(), claim.uid.as_str()));
            requests.extend(ids.clone().zip(ids.take(1).cycle()));
        }
    }
    let (mut tokens, mut holders) = (BTreeMap::new(), BTreeMap::new());
    let mut broken = Vec::new();
    for v1::Allocation { name, uid, first_token: token, .. } in inspect::all_allocations(history) {
        let Some(request) = requests.get(&(name.as_str(), uid.as_str())) else { continue };
        if let Some(other) = tokens.insert(request, token).filter(|other| *other != token) {
            broken.push(format!("{request:?} was granted with the tokens {other} and {token}"));
        }
        if let Some(other) = holders.insert(token, request).filter(|other| *other != request) {
            broken.push(format!("{other:?} and {request:?} share the token {token}"));
        }
    }
    broken
}

/// Finds responses that show a request at or after the revision of its cancellation. An allocation
/// may linger.
fn cancellations(history: &History) -> Vec<String> {
    let mut cancelled: BTreeMap<Id, (u64, u64)> = BTreeMap::new();
    for (op, response) in answers(history) {
        if let (Request::Cancel(asked), Response::Cancel(r)) = (&op.request, response) {
            for id in &asked.claims {
                cancelled.entry((&id.name, &id.uid)).or_insert((r.revision, op.id));
            }
        }
    }
    let mut broken = Vec::new();
    for (op, response) in answers(history) {
        let held = inspect::allocations(response).iter();
        let held = held.filter(|held| held.phase() != v1::Phase::Lingering);
        let held = held.map(|held| (held.name.as_str(), held.uid.as_str()));
        for id in held.chain(inspect::waiting(response).iter().map(id_of)) {
            if let Some((revision, by)) = cancelled.get(&id)
                && inspect::revision(response) >= Some(*revision)
            {
                broken.push(format!("op {by} has cancelled {id:?}, but op {} has it", op.id));
            }
        }
    }
    broken
}
