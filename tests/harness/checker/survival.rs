//! Rule `NoLostWrite`: acknowledged changes last. The rule checks two things:
//!
//! - A grant that a client has seen is in all later responses, until a client or an operator may
//!   have ended it. The rule only judges *permanent* grants ([`inspect::is_permanent`]), because a
//!   timer or evidence can end the others at any time.
//! - A released grant never appears again, unless the response to the release shows that it
//!   lingers.

use std::collections::{BTreeMap, BTreeSet};

use portwarden_grpc::replay::{Request, Response};
use portwarden_proto::v1;
use tonic::Code;

use super::inspect;
use crate::history::{End, History, Nanos, Op};

pub fn check(history: &History) -> Vec<String> {
    let mut broken = missing_grants(history);
    broken.extend(reappeared(history));
    broken
}

/// A permanent grant, and the time span in which every response must show it.
struct Grant<'a> {
    name: &'a str,
    token: u64,
    from: Nanos,
    until: Nanos,
    allocation: &'a v1::Allocation,
}

/// Finds responses from which a permanent grant is missing.
fn missing_grants(history: &History) -> Vec<String> {
    let grants = permanent_grants(history);
    let by_name: BTreeMap<&str, Vec<&Grant>> =
        grants.iter().fold(BTreeMap::new(), |mut all, grant| {
            all.entry(grant.name).or_insert_with(Vec::new).push(grant);
            all
        });
    let mut broken = Vec::new();
    for op in history.ops.iter().filter(|op| inspect::stale(&op.request).is_none()) {
        let during = |grant: &&&Grant| grant.from < op.invoked && op.returned < grant.until;
        let missed = |grant: &Grant| {
            let Grant { name, token, .. } = grant;
            format!(
                "{name} (token {token}) was acknowledged, but the response of op {} lacks it",
                op.id
            )
        };
        match (&op.request, &op.end) {
            (Request::List(r), End::Ok(Response::List(list))) => {
                let listed: BTreeSet<_> =
                    list.allocations.iter().map(|a| (a.name.as_str(), a.token)).collect();
                let wanted = grants.iter().filter(|grant| lists(r, grant.allocation));
                let gone = wanted.filter(|grant| !listed.contains(&(grant.name, grant.token)));
                broken.extend(gone.filter(|grant| during(&grant)).map(missed));
            }
            (request, end) => {
                let Some(name) = named(request) else { continue };
                let gone = by_name.get(name).into_iter().flatten();
                let gone = gone.filter(|grant| is_gone(end, grant.token)).filter(|f| during(f));
                broken.extend(gone.map(|grant| missed(grant)));
            }
        }
    }
    broken
}

/// All permanent grants. Each span begins when the first response showed the grant, and ends when a
/// client started a request that may end the grant or attach it to a lease.
fn permanent_grants(history: &History) -> Vec<Grant<'_>> {
    let with_agents = inspect::workers_with_agents(history);
    let mut grants: BTreeMap<(&str, u64), Grant> = BTreeMap::new();
    for inspect::Observation { op, allocation } in inspect::observations(history) {
        if !inspect::is_permanent(allocation, with_agents.contains(&allocation.worker)) {
            continue;
        }
        let (name, token) = (allocation.name.as_str(), allocation.token);
        let new = || Grant { name, token, from: op.returned, until: Nanos::MAX, allocation };
        let known = grants.entry((name, token)).or_insert_with(new);
        known.from = known.from.min(op.returned);
    }
    for op in &history.ops {
        let ends =
            |grant: &Grant| inspect::may_free(op, grant.allocation) || attaches_lease(op, grant);
        let end = |grant: &mut Grant| {
            if ends(grant) {
                grant.until = grant.until.min(op.invoked);
            }
        };
        match named(&op.request) {
            Some(name) => {
                grants.range_mut((name, 0)..=(name, u64::MAX)).for_each(|(_, grant)| end(grant));
            }
            None if matches!(op.request, Request::Remove(_)) => grants.values_mut().for_each(end),
            None => {}
        }
    }
    grants.into_values().collect()
}

/// True if the request may attach the grant to a lease. From then on a timer can end it.
fn attaches_lease(op: &Op, grant: &Grant) -> bool {
    match &op.request {
        Request::Confirm(r) => r.token == grant.token && r.lease != 0,
        Request::TakeOver(r) => r.token == grant.token,
        Request::Attach(r) => r.token == grant.token && r.lease != 0,
        _ => false,
    }
}

/// The name of the allocation that a request reads or changes; `None` for requests about something
/// else.
fn named(request: &Request) -> Option<&str> {
    Some(match request {
        Request::Get(r) => &r.name,
        Request::Confirm(r) => &r.name,
        Request::TakeOver(r) => &r.name,
        Request::Attach(r) => &r.name,
        Request::Release(r) => &r.name,
        Request::ReportConflict(r) => &r.name,
        _ => return None,
    })
}

/// True if the response shows that the name is free, or belongs to a grant with another token.
fn is_gone(end: &End, token: u64) -> bool {
    match end {
        End::Refused { code, .. } => *code == Code::NotFound as i32,
        End::Ok(Response::Release(r)) => !r.released,
        End::Ok(response) => inspect::allocations(response).iter().any(|a| a.token != token),
        End::Fail | End::Unknown => false,
    }
}

/// True if a listing with these filters must contain the allocation. Listings with a label selector
/// or a phase never count, because the rule does not evaluate those filters.
fn lists(request: &v1::ListRequest, allocation: &v1::Allocation) -> bool {
    request.selector.is_empty()
        && request.phase == 0
        && (request.worker.is_empty() || request.worker == allocation.worker)
        && allocation.name.starts_with(&request.name_prefix)
}

/// Finds grants that a response shows although an earlier request had released them. A later grant
/// of the same name is correct; its token is higher than the revision of the release.
fn reappeared(history: &History) -> Vec<String> {
    let mut gone: BTreeMap<&str, Vec<(Nanos, u64, u64)>> = BTreeMap::new();
    for op in &history.ops {
        if let (Request::Release(request), End::Ok(Response::Release(r))) = (&op.request, &op.end)
            && !r.lingering
        {
            gone.entry(&request.name).or_default().push((op.returned, r.revision, op.id));
        }
    }
    let mut broken = Vec::new();
    for inspect::Observation { op, allocation } in inspect::observations(history) {
        let before = gone.get(allocation.name.as_str()).into_iter().flatten();
        let back = before
            .filter(|(ended, revision, _)| *ended < op.invoked && allocation.token <= *revision);
        broken.extend(back.map(|(_, _, release)| {
            let (name, token) = (&allocation.name, allocation.token);
            format!("{name} (token {token}) was released by op {release}, but op {} has it", op.id)
        }));
    }
    broken
}
