//! Adds the refusals that the model can judge to the operations.
//!
//! The model gives each holding its shortest possible life, and so can lack the one that has caused
//! a refusal. Suppose that the release of `web` times out at second 4, and a read at second 9 does
//! not find it. Between these times the name is *in doubt*, and refusals that depend on it are left
//! out. A refusal for capacity depends on all names of its worker.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use itertools::Itertools as _;
use portwarden_proto::v1;
use tonic::Code;

use super::causes::{Causes, Claimed, target};
use super::model::{Action, Refusal, Share};
use super::operations::{Lifetimes, Operation, Workers, acknowledged};
use crate::checker::inspect::{self, SMALL_WORKER};
use crate::history::{End, History, Nanos, Op};

/// The times at which an allocation of each name may exist, although the model lacks it.
type Doubts<'a> = BTreeMap<&'a str, Vec<Range<Nanos>>>;

pub fn add<'a>(history: &'a History, causes: &Causes<'a>, workers: &mut Workers<'a>) {
    let mut places: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    for (worker, (_, lifetimes)) in workers.iter() {
        for holding in lifetimes.keys() {
            places.entry(holding.name).or_default().insert(*worker);
        }
    }
    let refusals = history.ops.iter().filter_map(|op| Some((op, refusal(op, causes)?)));
    let refusals = refusals.collect_vec();

    for (&worker, (operations, lifetimes)) in workers {
        let mut own = refusals.clone();
        own.retain(|(_, refusal)| match name_of(*refusal) {
            Some(name) => places.get(name).is_some_and(|places| places.iter().eq([&worker])),
            None => worker == SMALL_WORKER,
        });

        // Doubts are expensive, so only the names that matter get them.
        let mut names: BTreeSet<_> = own.iter().filter_map(|(_, why)| name_of(*why)).collect();
        if worker == SMALL_WORKER {
            let claims = causes.claims.values().map(|claimed| claimed.claim);
            names.extend(claims.filter(|claim| is_for(claim, worker)).map(|claim| &*claim.name));
        }
        let mut doubts: Doubts = names.into_iter().map(|name| (name, Vec::new())).collect();
        add_doubts_of_holdings(&mut doubts, operations, lifetimes, causes);
        add_doubts_of_claims(&mut doubts, worker, operations, lifetimes, causes);

        own.retain(|(op, refusal)| !is_in_doubt(op, *refusal, &doubts));
        operations.extend(own.into_iter().map(|(op, why)| acknowledged(op, Action::Refuse(why))));
        operations.sort_by_key(|operation| operation.invoked);
    }
}

/// Returns the refusal of a request, if the model has its kind.
fn refusal<'a>(op: &'a Op, causes: &Causes<'a>) -> Option<Refusal<'a>> {
    let End::Refused { code, detail, .. } = &op.end else { return None };
    match (Code::from(*code), detail.as_str(), inspect::claims(&op.request)) {
        (Code::AlreadyExists, "allocation", [claim]) if claim.slot.is_empty() => {
            Some(Refusal::NameTaken(&claim.name))
        }
        (Code::ResourceExhausted, "CAPACITY", [claim]) if is_for(claim, SMALL_WORKER) => {
            let gpu = claim.gpus.as_ref().map(|gpus| match gpus.share {
                Some(v1::gpu_request::Share::MemoryBytes(bytes)) => Share::Bytes(bytes),
                _ => Share::Exclusive,
            });
            Some(Refusal::NoRoom { ports: inspect::port_count(claim), gpu })
        }
        (Code::FailedPrecondition, "TOKEN", _) => {
            let (name, Some(sent)) = target(&op.request)? else { return None };
            let takeover = causes.earliest_takeover(name, sent..sent + 1);
            takeover.is_none_or(|at| op.returned < at).then_some(Refusal::WrongToken(name, sent))
        }
        _ => None,
    }
}

fn name_of(refusal: Refusal<'_>) -> Option<&str> {
    match refusal {
        Refusal::NameTaken(name) | Refusal::WrongToken(name, _) => Some(name),
        Refusal::NoRoom { .. } => None,
    }
}

fn is_for(claim: &v1::Claim, worker: &str) -> bool {
    matches!(&claim.placement, Some(v1::claim::Placement::Worker(named)) if named == worker)
}

fn is_in_doubt(op: &Op, refusal: Refusal, doubts: &Doubts) -> bool {
    let overlaps = |doubt: &Range<Nanos>| doubt.start <= op.returned && op.invoked <= doubt.end;
    match name_of(refusal) {
        Some(name) => doubts[name].iter().any(overlaps),
        None => doubts.values().flatten().any(overlaps),
    }
}

/// A holding is in doubt before its inferred grant, and from its earliest end until a response
/// proves that end. This includes a release in flight, so that no refusal enlarges the search.
fn add_doubts_of_holdings<'a>(
    doubts: &mut Doubts<'a>,
    operations: &[Operation<'a>],
    lifetimes: &Lifetimes<'a>,
    causes: &Causes<'a>,
) {
    for (holding, lifetime) in lifetimes {
        let Some(doubts) = doubts.get_mut(holding.name) else { continue };
        let Range { start, end } = lifetime.certain;
        if lifetime.inferred_grant.is_some() {
            doubts.extend(causes.earliest_grant(holding).map(|cause| cause..start));
        }

        let ended = lifetime.released.or_else(|| {
            let later = &operations[operations.partition_point(|op| op.invoked <= start)..];
            Some(later.iter().find(|op| lacks(op, holding.name, holding.uid))?.returned)
        });
        doubts.push(end..ended.unwrap_or(Nanos::MAX));
    }
}

/// A claim that no response contains may have been granted at any time after its request. If that
/// grant would be permanent, it is also later than each response that lacks it.
fn add_doubts_of_claims<'a>(
    doubts: &mut Doubts<'a>,
    worker: &str,
    operations: &[Operation<'a>],
    lifetimes: &Lifetimes<'a>,
    causes: &Causes<'a>,
) {
    let first_holdings = lifetimes.keys().filter(|holding| holding.swaps == 0);
    let seen: BTreeSet<_> = first_holdings.map(|holding| (holding.name, holding.uid)).collect();

    for (&(name, uid), Claimed { claim, requests }) in &causes.claims {
        let (Some(doubts), Some(first)) = (doubts.get_mut(name), requests.first()) else {
            continue;
        };
        if seen.contains(&(name, uid)) {
            continue;
        }

        let mut from = first.invoked;
        if is_for(claim, worker)
            && causes.is_permanent(claim, worker)
            && let Some(last) = operations.iter().rfind(|op| lacks(op, name, uid))
        {
            from = from.max(last.invoked);
        }
        doubts.push(from..Nanos::MAX);
    }
}

/// Whether a response proves that the worker has no allocation with this name and uid.
fn lacks(operation: &Operation, name: &str, uid: &str) -> bool {
    let holdings = operation.action.holdings();
    let named = holdings.iter().find(|(holding, _)| holding.name == name);
    match (&operation.action, named) {
        _ if operation.request.is_none() => false,
        (_, Some((holding, _))) => holding.uid != uid,
        (Action::NotFound(missing), None) => *missing == name,
        (action, None) => matches!(action, Action::List(_)),
    }
}
