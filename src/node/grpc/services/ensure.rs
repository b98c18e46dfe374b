//! `Allocator.Ensure`: returns the allocation that has a name or fills a slot, or creates it.
//!
//! The method proposes the command of `Allocate`. If another allocation or request is in the way,
//! the table's refusal contains it, and becomes the response. So the call is atomic, and needs no
//! command of its own (decision 37).

use portwarden_identity::Principal;
use portwarden_proto::{methods, v1};
use portwarden_table::{Allocation, Applied, Difference, Invalid, Outcome, Refusal};
use tonic::Status;

use super::allocator::{Allocate, Claims};
use super::convert::{self, Lookup, NodeLookup};
use super::method::{Encoded, Method, Reply, commit, respond};
use super::queue;
use super::state::Services;
use crate::api::Context;
use crate::errors;

pub(crate) struct Ensure;

impl Method for Ensure {
    type Request = v1::AllocateRequest;
    type Response = v1::EnsureResponse;
    type Parsed = Claims;
    const METHOD: methods::Method<Self::Request, Self::Response> = methods::ENSURE;

    fn parse(request: &v1::AllocateRequest) -> Result<Claims, Status> {
        check(request).map_err(errors::invalid)?;
        Allocate::parse(request)
    }

    fn feature_level(parsed: &Claims) -> u32 {
        parsed.feature_level()
    }

    fn denial(parsed: &Claims, caller: &Principal) -> Option<&'static str> {
        parsed.denial(caller)
    }

    async fn run(services: &Services, parsed: &Claims, context: &Context) -> Reply<Self> {
        let node = services.node();
        let written = commit(node, parsed.command(node.confirm_within()), context).await?;

        let lookup = NodeLookup { specs: &written.specs, node };
        let show = |found: &Allocation| convert::allocation_for(&context.caller, found, &lookup);
        if let Some(response) = existing(parsed, &written.applied, show) {
            return Ok(Encoded::new(&response));
        }

        Ok(Encoded::new(&respond(node, written, context, created)?))
    }
}

/// Refuses the requests that only `Allocate` serves.
fn check(request: &v1::AllocateRequest) -> Result<(), Invalid> {
    let [claim] = request.claims.as_slice() else {
        return Err(Invalid::new("claims", request.claims.len(), "1 claim for Ensure"));
    };
    if claim.adopt.is_some() {
        return Err(Invalid::new("claims[0].adopt", "", "absent for Ensure; use Allocate"));
    }
    if request.dry_run {
        return Err(Invalid::new("dry_run", true, "false for Ensure; use Allocate"));
    }
    if request.wait_lease != 0 && claim.slot.is_empty() {
        let limit = "0 for Ensure, unless the claim has a slot";
        return Err(Invalid::new("wait_lease", request.wait_lease, limit));
    }
    Ok(())
}

/// The response in place of a refusal, with the allocation or the request of another caller.
///
/// With the caller's own uid, the refusal stands. After a takeover, for example, the former holder
/// must not start the instance.
pub(crate) fn existing(
    parsed: &Claims,
    applied: &Applied,
    show: impl FnOnce(&Allocation) -> v1::Allocation,
) -> Option<v1::EnsureResponse> {
    let own = &parsed.claims[0];
    let mut response = v1::EnsureResponse { revision: applied.revision.0, ..Default::default() };

    match applied.outcome.as_ref().err()? {
        Refusal::NameTaken { holder: found, difference: Difference::Uid, .. }
        | Refusal::SlotFilled { occupant: found, .. }
            if found.claim.uid != own.uid =>
        {
            response.allocation = Some(show(found));
        }
        Refusal::NameWaits { request, difference: Difference::Uid, .. }
        | Refusal::SlotAwaited { request, .. }
            if parsed.options.wait.is_some() && request.claims[0].uid != own.uid =>
        {
            response.waiting = Some(queue::message(request));
        }
        _ => return None,
    }
    Some(response)
}

/// The response with the caller's own allocation or request.
pub(crate) fn created(
    revision: u64,
    outcome: Outcome,
    lookup: &dyn Lookup,
) -> Option<v1::EnsureResponse> {
    let v1::AllocateResponse { mut allocations, waiting, .. } =
        Allocate::answer(revision, outcome, lookup)?;
    let allocation = allocations.pop();
    Some(v1::EnsureResponse { created: allocation.is_some(), allocation, revision, waiting })
}
