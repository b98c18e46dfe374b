//! Rule `NoStaleToken`: only the current fencing token changes an allocation, and a takeover raises
//! it.
//!
//! A successful response contains the allocation that the request has changed, so the rule compares
//! the tokens of both. A takeover returns the new token instead. That must be the next one in the
//! history of the name: if `web` had the tokens 4, 6 and 9, only a request with 6 can have got 9.
//!
//! Both checks also hold for a retry, and in a history that lacks requests.

use std::collections::BTreeSet;

use portwarden_grpc::replay::{Request, Response};
use portwarden_proto::v1;
use v1::release_request::Authority;

use super::inspect;
use crate::history::{End, History, Op};

pub fn check(history: &History) -> Vec<String> {
    let tokens: BTreeSet<_> = inspect::all_allocations(history)
        .flat_map(|held| [held.first_token, held.token].map(|token| (held.name.as_str(), token)))
        .collect();

    let changes = history.ops.iter().filter_map(wrong_change);
    changes.chain(history.ops.iter().filter_map(|op| wrong_takeover(op, &tokens))).collect()
}

/// Describes a request that succeeded with another token than that of its allocation.
fn wrong_change(op: &Op) -> Option<String> {
    let End::Ok(response) = &op.end else { return None };
    let sent = match &op.request {
        Request::Confirm(r) => r.token,
        Request::Attach(r) => r.token,
        Request::Stop(r) | Request::Unlist(r) => r.token,
        Request::UpdateAllocation(r) => r.token,
        Request::ReportConflict(r) => r.token,
        Request::Release(v1::ReleaseRequest {
            authority: Some(Authority::Token(token)), ..
        }) => *token,
        _ => return None,
    };

    let v1::Allocation { name, token, .. } = inspect::current_or_ended(response).first()?;
    (sent != *token)
        .then(|| format!("op {} succeeded with token {sent}, but {name} had token {token}", op.id))
}

/// Describes a takeover that did not raise the token, or succeeded with an outdated one.
fn wrong_takeover(op: &Op, tokens: &BTreeSet<(&str, u64)>) -> Option<String> {
    let (Request::TakeOver(request), End::Ok(Response::TakeOver(response))) =
        (&op.request, &op.end)
    else {
        return None;
    };
    let (name, sent) = (request.name.as_str(), request.token);
    let new = response.allocation.as_ref()?.token;
    if new <= sent {
        return Some(format!("op {} took {name} over from token {sent}, and got {new}", op.id));
    }

    let (_, current) = tokens.range((name, sent + 1)..(name, new)).next_back()?;
    Some(format!("op {} took {name} over with token {sent}, but it had token {current}", op.id))
}
