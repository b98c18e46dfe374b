//! The rule for granting a request. It has four steps:
//!
//! 1. **Recognise a retry**, which gets the result of the first attempt.
//! 2. **Check** that the request is no late copy, and is within the limits of its caller.
//! 3. **Place** all claims. A request that does not fit is refused, or waits in the queue.
//! 4. **Commit**: take the resources, and store the allocations.
//!
//! Only the last step takes resources, and it cannot fail. So a gang is atomic without a rollback.

use std::sync::Arc;

use portwarden_planted::{self as planted, Bug};

use super::access::may_change;
use super::change::{Change, PORTS_PER_UNIT};
use crate::command::outcome::{Event, Granted, Outcome};
use crate::command::refusal::Refusal;
use crate::limits::ALLOCATIONS_MAX;
use crate::placement::budget::Budget;
use crate::placement::decision::{Decision, Entitlement, Grantee, Placed, decide};
use crate::state::accounts::Cap;
use crate::state::worker::WorkerPhase;
use crate::values::allocation::{
    Allocation, AllocationExtensions, Grant, Observations, PortConflicts,
};
use crate::values::claim::Claim;
use crate::values::difference::Difference;
use crate::values::holder::Holder;
use crate::values::lifecycle::{Collection, Confirmation, Lifecycle};
use crate::values::names::{Millis, Revision, Token};
use crate::values::place::Place;
use crate::values::request::{OrderKey, RequestOptions};

impl Change<'_> {
    /// Grants all claims or none. If they may wait and do not fit now, they join the queue.
    pub(crate) fn allocate(
        &mut self,
        claims: &[Arc<Claim>],
        confirm_within: Millis,
        known: Revision,
        options: RequestOptions,
    ) -> Result<Outcome, Refusal> {
        if let Some(earlier) = self.recognise_retry(claims, options)? {
            return Ok(earlier);
        }

        let to = self.grantee(claims, confirm_within, options);
        if let Some(claim) = adoption(claims) {
            return self.adopt(claim, to);
        }
        self.as_seen_by(&to, claims, |change, _| change.check_request(claims, known, &to))?;

        let placed = self.place(claims, &to);
        if planted::is(Bug::GangInPart) && placed.is_err() && claims.len() > 1 {
            return self.allocate(&claims[..1], confirm_within, known, options);
        }

        let decision = match placed? {
            Placed::Now(decision) => decision,
            Placed::Later(lease) => return self.enqueue(claims, options, lease, to),
        };

        self.work += claims.iter().map(|claim| claim.port_count()).sum::<u64>() / PORTS_PER_UNIT;
        let allocations = self.commit(decision, claims, &to);
        Ok(Outcome::Allocated { allocations, repeated: false })
    }

    pub(super) fn grantee(
        &self,
        claims: &[Arc<Claim>],
        confirm_within: Millis,
        options: RequestOptions,
    ) -> Grantee {
        let owner = self.state.owner_of(self.caller);
        let standing = self.state.standing_of_new(&owner, claims, options);
        let order_key = OrderKey::new(options, standing, self.revision);
        Grantee { owner, by: self.by(), order_key, options, confirm_within, waited: Millis(0) }
    }

    // Step 1: recognise a retry.

    /// Returns the result of an earlier copy of the request, if that is granted or waits.
    pub(super) fn recognise_retry(
        &self,
        claims: &[Arc<Claim>],
        options: RequestOptions,
    ) -> Result<Option<Outcome>, Refusal> {
        if adoption(claims).is_some() {
            // The uid of a running instance may be arbitrarily old, for example after a restore, so
            // its age is not checked. Ended uids are refused before anything else, so that a holder
            // can tell an allocation that has ended from one that the table never had.
            self.check_uids(claims, Revision(0))?;
        }

        if let Some(allocations) = self.find_repeated(claims)? {
            return Ok(Some(Outcome::Allocated { allocations, repeated: true }));
        }
        Ok(self.find_waiting(claims, options)?.map(Outcome::Waiting))
    }

    /// Finds the allocations that an earlier copy of the same request created; `None` if no claim
    /// is allocated yet.
    ///
    /// The request is refused if one of its names is allocated for another request. The whole gang
    /// must match: all of its claims are allocated, and by the same grant.
    fn find_repeated(&self, claims: &[Arc<Claim>]) -> Result<Option<Granted>, Refusal> {
        let mut found = Granted::new();
        for claim in claims {
            let Some(held) = self.state.allocation(&claim.name) else { continue };

            let is_other_grant = found.first().is_some_and(|first| first.token != held.token);
            let is_foreign =
                self.caller.is_some_and(|caller| !may_change(caller, held.grant.by.as_ref()));
            let difference = match claim.first_difference(&held.claim) {
                _ if is_foreign => Some(Difference::Owner),
                // The former holder must not receive the new token.
                None if held.taken_from.is_some() => Some(Difference::Lease),
                None if is_other_grant => Some(Difference::Gang),
                difference => difference,
            };
            if let Some(difference) = difference {
                return Err(name_taken(held, difference));
            }

            found.push(held.clone());
        }

        // A second grant of a GPU would fail an assertion, before any checker could see this bug.
        if planted::is(Bug::RetryGrantsAnew) && found.iter().all(|held| held.gpus.is_empty()) {
            return Ok(None);
        }

        match found.first() {
            None => Ok(None),
            Some(first) if found.len() < claims.len() => Err(name_taken(first, Difference::Gang)),
            Some(_) => Ok(Some(found)),
        }
    }

    // Step 2: check.

    pub(super) fn check_request(
        &self,
        claims: &[Arc<Claim>],
        known: Revision,
        to: &Grantee,
    ) -> Result<(), Refusal> {
        self.check_slots(claims)?;
        self.check_uids(claims, known)?;
        for claim in claims {
            self.check_not_stopped(claim, to.by.as_deref())?;
        }

        self.check_allocation_room(claims)?;
        self.check_max_priority(&to.owner, to.options.priority)?;
        if claims.iter().any(|claim| claim.gpus.is_some()) {
            self.check_max_time(&to.owner, to.by.as_deref(), to.options.time)?;
        }
        Ok(())
    }

    /// Refuses a claim that may be a late copy of a request whose allocation has already ended (see
    /// [`Fence`]). If one claim of a gang is refused, the whole gang is.
    ///
    /// [`Fence`]: crate::Fence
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

    /// Refuses the claim of a submitted job that was stopped, alone or with its array.
    fn check_not_stopped(&self, claim: &Claim, user: Option<&str>) -> Result<(), Refusal> {
        let Holder::Job(job) = &claim.holder else { return Ok(()) };
        let mut names = job.array.iter().chain([&claim.name]);
        match names.find(|name| self.state.fence.is_stopped(name, job, user)) {
            Some(name) => Err(Refusal::JobStopped { name: name.clone() }),
            None => Ok(()),
        }
    }

    /// Checks the limits on allocations. Those that the table has promised count too, so that their
    /// later grants cannot exceed them.
    pub(super) fn check_allocation_room(&self, claims: &[Arc<Claim>]) -> Result<(), Refusal> {
        self.check_caps(&[(Cap::Gang, claims.len())])?;
        self.check_caps(&Cap::of_claims(claims))?;
        let have = self.state.committed_allocation_count();
        self.check_shared_room("allocations", have, claims.len(), ALLOCATIONS_MAX)
    }

    // Step 3: place.

    fn place(&mut self, claims: &[Arc<Claim>], to: &Grantee) -> Result<Placed, Refusal> {
        if let Some(lease) = to.options.wait.filter(|_| to.options.kind().is_placeholder()) {
            return Ok(Placed::Later(lease));
        }
        self.restart_or_else(claims, to, |change| change.place_as_new(claims, to))
    }

    fn place_as_new(&mut self, claims: &[Arc<Claim>], to: &Grantee) -> Result<Placed, Refusal> {
        // The index is derived data, so a request that is refused later may still update it.
        if claims.iter().any(|claim| claim.has_selector()) {
            self.state.refresh_free_index();
        }
        if let Some(lease) = to.options.wait
            && (self.state.lease(lease).is_none() || self.must_wait(claims, to.options, to))
        {
            return Ok(Placed::Later(lease));
        }

        let mut budget = Budget::default();
        let decision = decide(self.state, claims, to, &mut budget);
        self.work += budget.work();

        // If a claim does not fit, only the leases up to that claim are checked. So the error is
        // that of the earliest claim.
        let checked = decision.as_ref().err().map_or(claims.len(), |unplaced| unplaced.claim_count);
        self.check_leases(&claims[..checked])?;

        match (decision, to.options.wait) {
            (Ok(decision), _) => Ok(Placed::Now(decision)),
            (Err(unplaced), Some(lease)) if unplaced.refusal.allows_waiting() => {
                Ok(Placed::Later(lease))
            }
            (Err(unplaced), _) => Err(unplaced.refusal),
        }
    }

    pub(super) fn check_leases(&self, claims: &[Arc<Claim>]) -> Result<(), Refusal> {
        for (i, claim) in claims.iter().enumerate() {
            if claim.lease.is_some() {
                let planned = claims[..i].iter().filter(|other| other.lease == claim.lease).count();
                self.check_lease(claim.lease, planned)?;
            }
        }
        Ok(())
    }

    // Step 4: commit.

    /// Carries out a decision, and returns the new allocations in the order of the claims.
    pub(super) fn commit(
        &mut self,
        decision: Decision,
        claims: &[Arc<Claim>],
        to: &Grantee,
    ) -> Granted {
        let entitlement = decision.entitlement.clone();
        let places = decision.take(self.state, claims).into_iter();
        let granted = places
            .map(|(i, place)| self.create_allocation(&claims[i], place, to, &entitlement))
            .collect();
        self.end_used_places(&entitlement);
        granted
    }

    pub(super) fn create_allocation(
        &mut self,
        claim: &Arc<Claim>,
        place: Place,
        to: &Grantee,
        entitlement: &Entitlement,
    ) -> Arc<Allocation> {
        let Place { worker, ports, gpus } = place;

        // Only an adoption is granted on a worker that is not ready.
        let worker_lost = claim.adopt.is_some()
            && self.state.worker(&worker).is_some_and(|worker| worker.phase == WorkerPhase::Lost);
        if let Some(request) = &claim.gpus {
            self.state.record_demand(request, &worker, &gpus);
        }

        let (lifecycle, collection) = initial_state(claim);
        let time =
            self.state.allowed_time(&to.owner, to.by.as_deref(), to.options.time, !gpus.is_empty());
        let grant = Grant {
            token: Token(self.revision.0),
            gang: self.revision,
            by: to.by.clone(),
            at: self.at,
            clock: self.state.clock.now,
            waited: to.waited,
            confirm_within: claim.confirm_within.unwrap_or(to.confirm_within),
            preemptible: to.order_key.preemptible,
            backfilled: false,
        };

        let mut allocation = Allocation {
            claim: claim.clone(),
            grant,
            owner: to.owner.clone(),
            priority: to.options.priority,
            limit: time.map(|time| self.state.start_limit(time)),
            worker,
            ports,
            gpus: gpus.into(),
            conflicts: PortConflicts::default(),
            token: Token(self.revision.0),
            taken_from: None,
            lifecycle,
            collection,
            version: self.revision,
            changed_at: self.at,
            changed_by: to.by.clone(),
            last_change: None,
            observed: Observations { worker_lost, ..Observations::default() },
            notice: None,
            unhealthy: (claim.extensions.is_ready == Some(false)).then(|| self.starting_mark()),
            draining: None,
            stop: None,
            overdue: false,
            extensions: AllocationExtensions::default(),
        };
        let has_competed = matches!(entitlement, Entitlement::Turn(_));
        allocation.grant.backfilled = has_competed
            && to.options.time.is_some()
            && self.state.passes_head(&allocation, to.order_key);
        self.continue_slot(&mut allocation, to, entitlement);

        let allocation = self.state.put_allocation(allocation);
        self.state.remove_tombstone(&claim.name);
        self.events.push(Event::Allocated(allocation.clone()));
        self.stop_replaced(&allocation);
        if has_competed {
            self.displace(&allocation, to.order_key);
            self.limit_excess_of(&allocation);
        } else {
            self.displace_hard_reservations(&allocation);
        }
        allocation
    }
}

/// The claim of a request that adopts a running instance. Such a request has no other claim.
fn adoption(claims: &[Arc<Claim>]) -> Option<&Arc<Claim>> {
    claims.first().filter(|claim| claim.adopt.is_some())
}

fn initial_state(claim: &Claim) -> (Lifecycle, Collection) {
    let lease = claim.lease;
    if !claim.bound && claim.adopt.is_none() {
        let collection = if claim.holder.traits().collects {
            Collection::Pending
        } else {
            Collection::Untracked
        };
        return (Lifecycle::Reserved { lease }, collection);
    }

    let confirmation = Confirmation { liveness: claim.adopt.clone() };
    let collection = match &claim.holder {
        Holder::Run(requester) => Collection::Collected(requester.clone()),
        _ => Collection::Untracked,
    };
    (Lifecycle::Bound { lease, confirmation }, collection)
}

fn name_taken(holder: &Arc<Allocation>, difference: Difference) -> Refusal {
    Refusal::NameTaken { name: holder.name().clone(), holder: holder.clone(), difference }
}
