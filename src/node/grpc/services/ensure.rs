//! `Allocator.Ensure`: returns the allocation that has a name or fills a slot, or creates it.
//!
//! The method proposes the command of `Allocate`. If another allocation is in the way, the table's
//! refusal contains it, and becomes the response. So the call is atomic, and needs no
//! command of its own (decision 37).

use portwarden_identity::Principal;
use portwarden_proto::{methods, v1};
use portwarden_table::{Allocation, Difference, Invalid, Outcome, Refusal};
use tonic::Status;

use super::allocator::{Allocate, Claims};
use super::convert::{self, Lookup, NodeLookup};
use super::method::{Encoded, Method, Reply, commit, respond};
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

        if let Err(refusal) = &written.applied.outcome
            && let Some(found) = existing(parsed, refusal)
        {
            let lookup = NodeLookup { specs: &written.specs, node };
            let allocation = Some(convert::allocation_for(&context.caller, found, &lookup));
            let revision = written.applied.revision.0;
            return Ok(Encoded::new(&v1::EnsureResponse { allocation, created: false, revision }));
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
    if request.wait_lease != 0 {
        return Err(Invalid::new("wait_lease", request.wait_lease, "0 for Ensure; use Allocate"));
    }
    Ok(())
}

/// The allocation to return in place of a refusal.
pub(crate) fn existing<'a>(parsed: &Claims, refusal: &'a Refusal) -> Option<&'a Allocation> {
    let found: &Allocation = match refusal {
        Refusal::NameTaken { holder, difference: Difference::Uid, .. } => holder,
        Refusal::SlotFilled { occupant, .. } => occupant,
        _ => return None,
    };
    // With the caller's own uid, the refusal stands. After a takeover, for example, the former
    // holder must not start the instance.
    (found.claim.uid != parsed.claims[0].uid).then_some(found)
}

pub(crate) fn created(
    revision: u64,
    outcome: Outcome,
    lookup: &dyn Lookup,
) -> Option<v1::EnsureResponse> {
    let allocation = Allocate::answer(revision, outcome, lookup)?.allocations.pop()?;
    Some(v1::EnsureResponse { allocation: Some(allocation), created: true, revision })
}
