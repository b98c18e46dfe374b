//! Rules for granting claims.
//!
//! A request is granted in two steps. `plan` reads the table and either refuses the request or places all of its
//! claims. `commit` then changes the table, and cannot fail. So a gang is atomic without a rollback.

use std::collections::BTreeSet;
use std::sync::Arc;

use portwarden_planted::{self as planted, Bug};

use super::change::{Change, PORTS_PER_STEP, check_room};
use crate::allocation::{Allocation, Phase};
use crate::claim::Claim;
use crate::limits::{ALLOCATIONS_MAX, CLAIMS_MAX, PORTS_PER_ALLOCATE_MAX};
use crate::name::{Invalid, Millis, Revision, Token, check_count};
use crate::outcome::{Event, Outcome};
use crate::place::{Budget, Grant, Plan};
use crate::refusal::Refusal;

impl Change<'_> {
    /// Grants all claims or none.
    pub(crate) fn allocate(
        &mut self,
        claims: &[Arc<Claim>],
        within: Millis,
        known: Revision,
    ) -> Result<Outcome, Refusal> {
        let adoption = claims.first().filter(|claim| claim.adopt.is_some());
        if adoption.is_some() {
            // A running instance may be older than the fence, for example after a restore. The check comes first, so
            // that a holder can tell an allocation that has ended from one that the table never had.
            self.check_uids(claims, Revision(0))?;
        }
        if let Some(repeated) = self.find_repeated(claims)? {
            return Ok(Outcome::Allocated { allocations: repeated, repeated: true });
        }
        if let Some(claim) = adoption {
            let allocations = vec![self.adopt(claim, within)?];
            return Ok(Outcome::Allocated { allocations, repeated: false });
        }
        // The index is derived, so its update is no change of the table.
        if claims.iter().any(|claim| claim.has_selector()) {
            self.state.refresh_free_index();
        }
        let mut budget = Budget::new(self.state);
        let plan = self.plan(claims, known, &mut budget);
        self.work += budget.work();
        let allocations = self.commit(plan?, claims, within);
        self.work += claims.iter().map(|claim| claim.port_count()).sum::<u64>() / PORTS_PER_STEP;
        Ok(Outcome::Allocated { allocations, repeated: false })
    }

    /// Decides whether and where all claims are granted. Every reason to refuse new claims belongs here.
    fn plan(
        &self,
        claims: &[Arc<Claim>],
        known: Revision,
        budget: &mut Budget,
    ) -> Result<Plan, Refusal> {
        self.check_uids(claims, known)?;
        check_room("allocations", self.state.allocation_count(), claims.len(), ALLOCATIONS_MAX)?;
        let plan = Plan::new(self.state, claims, budget);
        // The refusal of the earliest claim is returned.
        let checked = plan.as_ref().map_or_else(|refused| refused.0 + 1, |_| claims.len());
        for (i, claim) in claims[..checked].iter().enumerate() {
            if claim.lease.is_some() {
                let planned = claims[..i].iter().filter(|other| other.lease == claim.lease).count();
                self.check_lease(claim.lease, planned)?;
            }
        }
        plan.map_err(|refused| refused.1)
    }

    /// Carries out a plan, and returns the new allocations in the order of the claims. This cannot fail.
    fn commit(
        &mut self,
        plan: Plan,
        claims: &[Arc<Claim>],
        within: Millis,
    ) -> Vec<Arc<Allocation>> {
        let grants = plan.take(self.state, claims).into_iter();
        grants.map(|(i, grant)| self.create_allocation(&claims[i], grant, within)).collect()
    }

    /// Finds the allocations that an earlier copy of the same request created; `None` if no claim is allocated
    /// yet.
    ///
    /// The request is refused if one of its names is allocated for another request. The whole gang must match:
    /// all of its claims are allocated, and by the same grant.
    fn find_repeated(
        &self,
        claims: &[Arc<Claim>],
    ) -> Result<Option<Vec<Arc<Allocation>>>, Refusal> {
        let mut found: Vec<Arc<Allocation>> = Vec::new();
        for claim in claims {
            let Some(held) = self.state.allocation(&claim.name) else { continue };
            let is_other_grant = found.first().is_some_and(|first| first.token != held.token);
            let is_foreign = self.caller.is_some_and(|caller| !self.state.may_change(caller, held));
            let difference = match claim.first_difference(&held.claim) {
                _ if is_foreign => Some("owner"),
                None if is_other_grant => Some("gang"),
                difference => difference,
            };
            if let Some(difference) = difference {
                return Err(name_taken(held, difference));
            }
            found.push(held.clone());
        }
        match found.first() {
            None => Ok(None),
            Some(_) if planted::is(Bug::RetryGrantsAnew) => Ok(None),
            Some(first) if found.len() < claims.len() => Err(name_taken(first, "gang")),
            Some(_) => Ok(Some(found)),
        }
    }

    /// Refuses a claim that may be a late copy of a request whose allocation has already ended (see [`Fence`]).
    /// If one claim of a gang is refused, the whole gang is.
    ///
    /// [`Fence`]: crate::fence::Fence
    fn check_uids(&self, claims: &[Arc<Claim>], known: Revision) -> Result<(), Refusal> {
        let fence = &self.state.fence;
        let too_old = known != Revision(0) && known < fence.evicted();
        match claims.iter().find(|claim| too_old || fence.has_ended(&claim.name, &claim.uid)) {
            None => Ok(()),
            Some(claim) => Err(Refusal::UidExpired {
                name: claim.name.clone(),
                uid: claim.uid.clone(),
                revision: self.state.revision,
            }),
        }
    }

    pub(super) fn create_allocation(
        &mut self,
        claim: &Arc<Claim>,
        grant: Grant,
        within: Millis,
    ) -> Arc<Allocation> {
        let Grant { worker, ports, gpus } = grant;
        if let Some(request) = &claim.gpus {
            self.state.record_demand(request, &worker, &gpus);
        }
        let confirmed = claim.bound || claim.adopt.is_some();
        let allocation = self.state.put_allocation(Allocation {
            claim: claim.clone(),
            worker,
            ports: ports.into(),
            gpus: gpus.into(),
            token: Token(self.revision.0),
            version: self.revision,
            phase: if confirmed { Phase::Bound } else { Phase::Reserved },
            confirmed,
            reason: None,
            lease: claim.lease,
            liveness: claim.adopt.clone(),
            confirm_within: claim.confirm_within.unwrap_or(within),
            granted_at: self.at,
            changed_at: self.at,
            granted_by: self.by(),
            changed_by: self.by(),
            swaps: 0,
            last_change: None,
            stop: None,
        });
        self.state.remove_tombstone(&claim.name);
        self.events.push(Event::Allocated(allocation.clone()));
        allocation
    }
}

fn name_taken(holder: &Arc<Allocation>, difference: &'static str) -> Refusal {
    Refusal::NameTaken { name: holder.name().clone(), holder: holder.clone(), difference }
}

/// Checks the limits of a request and of each of its claims.
pub(crate) fn check_claims(claims: &[Arc<Claim>], confirm_within: Millis) -> Result<(), Invalid> {
    Millis::span("confirm_within", confirm_within.0)?;
    if claims.is_empty() || claims.len() > CLAIMS_MAX {
        let limit = format!("1 to {CLAIMS_MAX} claims");
        return Err(Invalid::new("claims", claims.len(), limit));
    }
    let mut names = BTreeSet::new();
    let mut ports: u32 = 0;
    for (i, claim) in claims.iter().enumerate() {
        claim.validate().map_err(|e| e.within(format!("claims[{i}]")))?;
        if claim.adopt.is_some() && claims.len() > 1 {
            return Err(Invalid::new("claims", claims.len(), "1 if a claim adopts"));
        }
        if !names.insert(&claim.name) {
            let limit = "unique in the request";
            return Err(Invalid::new(format!("claims[{i}].name"), &claim.name, limit));
        }
        ports += claim.ports.iter().map(|request| request.ports.count()).sum::<u32>();
    }
    check_count("claims.ports", ports as usize, PORTS_PER_ALLOCATE_MAX)
}
