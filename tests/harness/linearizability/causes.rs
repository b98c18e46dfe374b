//! The possible causes of changes that no response acknowledges.
//!
//! A request that was refused or "not done" is never a cause. So if it does have an effect, the
//! model rejects the first response that shows that effect.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use portwarden_grpc::replay::{Request, Response};
use portwarden_proto::v1;
use v1::release_request::Authority;

use super::model::{Holding, Token};
use crate::checker::expiry::SLACK;
use crate::checker::inspect;
use crate::history::{End, History, Nanos, Op, Record};

pub struct Causes<'a> {
    /// All claims of the history, by their name and uid.
    pub claims: BTreeMap<(&'a str, &'a str), Claimed<'a>>,
    /// The requests that may have ended an allocation or put it on a lease, by the name and the
    /// token that they have sent.
    changes: BTreeMap<(&'a str, Option<Token>), Vec<&'a Op>>,
    with_agents: BTreeSet<String>,
    recovery: Option<Nanos>,
}

pub struct Claimed<'a> {
    pub claim: &'a v1::Claim,
    /// The requests that may have granted the claim, in the order of their start.
    pub requests: Vec<&'a Op>,
}

impl<'a> Causes<'a> {
    pub fn new(history: &'a History) -> Self {
        let mut claims = BTreeMap::new();
        let mut changes: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for op in &history.ops {
            for claim in inspect::claims(&op.request) {
                let id = (claim.name.as_str(), claim.uid.as_str());
                let claimed = claims.entry(id).or_insert(Claimed { claim, requests: Vec::new() });
                if may_grant(op) {
                    claimed.requests.push(op);
                }
            }
            for target in may_end(op) {
                changes.entry(target).or_default().push(op);
            }
        }

        let recovery = history.records.iter().find_map(|record| match record {
            Record::Recovers { at } => Some(*at),
            _ => None,
        });
        Causes { claims, changes, with_agents: inspect::workers_with_agents(history), recovery }
    }

    /// The time from which a holding can exist; `None` if no request can have caused it.
    pub fn earliest_grant(&self, holding: &Holding<'a>) -> Option<Nanos> {
        // The history lacks the requests of `portwarden run`.
        let Some(claimed) = self.claims.get(&(holding.name, holding.uid)) else { return Some(0) };
        if holding.swaps == 0 {
            return Some(claimed.requests.first()?.invoked);
        }

        let changes = self.changes_with(holding.name, 0..Token::MAX);
        let reports = changes.filter(|op| matches!(op.request, Request::ReportConflict(_)));
        reports.map(|op| op.invoked).min()
    }

    /// Whether another attempt may have granted the claims of this request.
    pub fn may_be_retry(&self, op: &'a Op) -> bool {
        let ids = inspect::claims(&op.request).iter().map(|claim| (&*claim.name, &*claim.uid));
        op.repeats || ids.map(|id| &self.claims[&id]).any(|claimed| claimed.requests.len() > 1)
    }

    /// The time from which an allocation with one of these tokens can get a new one, without a
    /// response that shows it.
    pub fn earliest_takeover(&self, name: &'a str, tokens: Range<Token>) -> Option<Nanos> {
        let in_doubt = self.changes_with(name, tokens).filter(|op| is_in_doubt(op));
        let takeovers = in_doubt.filter(|op| matches!(op.request, Request::TakeOver(_)));
        takeovers.map(|op| op.invoked).chain(self.recovery).min()
    }

    /// The time from which an allocation can end without an acknowledged release.
    pub fn earliest_end(&self, held: &'a v1::Allocation, tokens: Range<Token>) -> Option<Nanos> {
        let without_token = self.changes.get(&(&held.name, None)).into_iter().flatten().copied();
        let requests = self.changes_with(&held.name, tokens).chain(without_token);
        requests.map(|op| op.invoked).chain(self.earliest_reclaim(held)).min()
    }

    /// Whether a grant of this claim would last until a request with its token.
    pub fn is_permanent(&self, claim: &'a v1::Claim, worker: &str) -> bool {
        claim.bound
            && claim.lease == 0
            && !self.with_agents.contains(worker)
            && !self.changes.contains_key(&(&claim.name, None))
    }

    /// The time from which a timer or an agent can end an allocation in this state.
    fn earliest_reclaim(&self, held: &'a v1::Allocation) -> Option<Nanos> {
        if held.lease != 0 || held.uncollected || self.with_agents.contains(&held.worker) {
            return Some(0);
        }
        if held.phase() == v1::Phase::Bound {
            return None;
        }

        let claimed = self.claims.get(&(&held.name, &held.uid));
        let requested = claimed.and_then(|claimed| claimed.requests.first());
        let deadline = requested.map_or(0, |op| op.invoked + held.confirm_within_ms * 1_000_000);
        Some(deadline.saturating_sub(SLACK))
    }

    fn changes_with(&self, name: &'a str, tokens: Range<Token>) -> impl Iterator<Item = &'a Op> {
        let found = self.changes.range((name, Some(tokens.start))..(name, Some(tokens.end)));
        found.flat_map(|(_, ops)| ops).copied()
    }
}

/// The name of the allocation that a request changes, and the token that it has sent for that.
pub fn target(request: &Request) -> Option<(&str, Option<Token>)> {
    let (name, token) = match request {
        Request::Confirm(r) => (&r.name, r.token),
        Request::Attach(r) => (&r.name, r.token),
        Request::Collect(r) => (&r.name, r.token),
        Request::TakeOver(r) => (&r.name, r.token),
        Request::Stop(r) | Request::Unlist(r) => (&r.name, r.token),
        Request::UpdateAllocation(r) => (&r.name, r.token),
        Request::ReportConflict(r) => (&r.name, r.token),
        Request::Release(r) => match r.authority {
            Some(Authority::Token(token)) => (&r.name, token),
            _ => return Some((&r.name, None)),
        },
        _ => return None,
    };
    Some((name, Some(token)))
}

/// Whether the request may have an effect that its response does not show. The client library
/// returns only the response to its last attempt.
fn is_in_doubt(op: &Op) -> bool {
    op.end == End::Unknown || (op.repeats && op.end != End::Fail)
}

fn may_grant(op: &Op) -> bool {
    match &op.end {
        _ if is_in_doubt(op) => true,
        End::Ok(Response::Allocate(response)) => !response.repeated_request,
        End::Ok(Response::Ensure(response)) => response.created,
        _ => false,
    }
}

/// The targets that a request may have ended, either itself or by starting a timer. An acknowledged
/// release is an operation of its own instead.
fn may_end(op: &Op) -> Vec<(&str, Option<Token>)> {
    if !is_in_doubt(op) && !matches!(op.end, End::Ok(_)) {
        return Vec::new();
    }

    let ends_target = match &op.request {
        Request::Cancel(r) => return r.claims.iter().map(|claim| (&*claim.name, None)).collect(),
        Request::Release(_) => is_in_doubt(op),
        Request::Confirm(r) => r.lease != 0,
        Request::Attach(r) => r.lease != 0,
        Request::Collect(_) | Request::TakeOver(_) | Request::ReportConflict(_) => true,
        _ => false,
    };
    if ends_target { Vec::from_iter(target(&op.request)) } else { Vec::new() }
}
