//! Rules for granting claims.
//!
//! A request is granted in two steps. `decide` reads the table and either refuses the request or
//! places all of its claims. `commit` then changes the table, and cannot fail. So a gang is atomic
//! without a rollback.

use std::sync::Arc;

use portwarden_planted::{self as planted, Bug};

use super::access::may_change;
use super::change::{Change, PORTS_PER_UNIT};
use crate::command::outcome::{Event, Granted, Outcome};
use crate::command::refusal::Refusal;
use crate::limits::ALLOCATIONS_MAX;
use crate::placement::budget::Budget;
use crate::placement::gang::Plan;
use crate::placement::queue_search::QueueSearch;
use crate::state::State;
use crate::state::accounts::Cap;
use crate::state::worker::{Worker, WorkerPhase};
use crate::values::allocation::{Allocation, Phase};
use crate::values::claim::Claim;
use crate::values::holder::Holder;
use crate::values::names::{Millis, Revision, Token};
use crate::values::owner::Owner;
use crate::values::place::Place;
use crate::values::request::{Rank, Terms};

/// The sender of a request, and the rank that the request has or would have in the queue.
pub(crate) struct Grantee {
    pub owner: Owner,
    pub by: Option<Arc<str>>,
    pub rank: Rank,
    pub terms: Terms,
    /// The time to confirm, for claims that do not set their own.
    pub confirm_within: Millis,
    /// The time that the request has spent in the queue.
    pub waited: Millis,
}

impl Grantee {
    pub fn search<'a>(&'a self, state: &'a State, claims: &'a [Arc<Claim>]) -> QueueSearch<'a> {
        QueueSearch { state, claims, owner: &self.owner, rank: self.rank, time: self.terms.time }
    }
}

/// The resources that the claims of a request get.
#[allow(clippy::large_enum_variant)] // one exists at a time, and most are plans
enum Decision {
    Plan(Plan),
    /// The ordinary plan considers neither the reservations of waiting requests nor kept ports.
    /// These places do.
    Detour(Vec<Place>),
}

impl Change<'_> {
    /// Grants all claims or none. If they may wait and do not fit now, they join the queue.
    pub(crate) fn allocate(
        &mut self,
        claims: &[Arc<Claim>],
        confirm_within: Millis,
        known: Revision,
        terms: Terms,
    ) -> Result<Outcome, Refusal> {
        let adoption = claims.first().filter(|claim| claim.adopt.is_some());
        if adoption.is_some() {
            // The uid of a running instance may be arbitrarily old, for example after a restore, so
            // its age is not checked. Ended uids are refused before anything else, so that a holder
            // can tell an allocation that has ended from one that the table never had.
            self.check_uids(claims, Revision(0))?;
        }

        // A retry gets the result of the first attempt.
        if let Some(repeated) = self.find_repeated(claims)? {
            return Ok(Outcome::Allocated { allocations: repeated, repeated: true });
        }
        if let Some(request) = self.find_waiting(claims, terms)? {
            return Ok(Outcome::Waiting(request));
        }
        self.check_slots(claims)?;

        let owner = self.state.owner_of(self.caller);
        let standing = self.state.standing_of_new(&owner, claims, terms.preemptible);
        let rank = Rank::new(terms, standing, self.revision);
        let to = Grantee { owner, by: self.by(), rank, terms, confirm_within, waited: Millis(0) };

        if let Some(claim) = adoption {
            let rank = Rank { preemptible: terms.preemptible, ..Rank::default() };
            let held = self.adopt(claim, &Grantee { rank, ..to })?;
            // The instance already runs, so it displaces every reservation, even if it is
            // preemptible.
            self.displace(&held, Rank::default());
            return Ok(Outcome::Allocated { allocations: [held].into(), repeated: false });
        }

        self.check_uids(claims, known)?;
        for claim in claims {
            self.check_not_stopped(claim, to.by.as_deref())?;
        }
        self.check_allocation_room(claims)?;
        self.check_max_priority(&to.owner, terms.priority)?;
        let gpu_time = terms.time.filter(|_| claims.iter().any(|claim| claim.gpus.is_some()));
        self.check_max_time(&to.owner, to.by.as_deref(), gpu_time)?;

        // The index is derived data, so a request that is refused later may still update it.
        if claims.iter().any(|claim| claim.has_selector()) {
            self.state.refresh_free_index();
        }
        if let Some(lease) = terms.wait
            && (self.state.lease(lease).is_none() || self.must_wait(claims, terms, &to))
        {
            return self.enqueue(claims, terms, lease, to);
        }

        let mut budget = Budget::default();
        let decision = self.decide(claims, &to, &mut budget);
        self.work += budget.work();
        let allocations = match (decision, terms.wait) {
            (Ok(decision), _) => self.commit(decision, claims, &to),
            (Err(refusal), Some(lease)) if refusal.allows_waiting() => {
                return self.enqueue(claims, terms, lease, to);
            }
            (Err(refusal), _) => return Err(refusal),
        };

        self.work += claims.iter().map(|claim| claim.port_count()).sum::<u64>() / PORTS_PER_UNIT;
        Ok(Outcome::Allocated { allocations, repeated: false })
    }

    /// Checks the limits on allocations. Waiting claims count too, so that their later grant cannot
    /// exceed them.
    pub(super) fn check_allocation_room(&self, claims: &[Arc<Claim>]) -> Result<(), Refusal> {
        self.check_caps(&[(Cap::Gang, claims.len())])?;
        self.check_caps(&Cap::of_claims(claims))?;
        let have = self.state.allocation_count() + self.state.queue.claim_count();
        self.check_shared_room("allocations", have, claims.len(), ALLOCATIONS_MAX)
    }

    /// Decides whether and where all claims are granted now.
    fn decide(
        &self,
        claims: &[Arc<Claim>],
        to: &Grantee,
        budget: &mut Budget,
    ) -> Result<Decision, Refusal> {
        if let Some(excess) = self.state.excess(&to.owner, claims, to.rank) {
            let places = to.search(self.state, claims).fit_on_own_gpus(budget);
            let places = places.ok_or(Refusal::OverQuota(excess))?;
            self.check_leases(claims)?;
            return self.detour(claims, places, to);
        }

        let plan = match self.plan(claims, budget) {
            Err(refusal) if self.may_lack_kept_ports(claims, &refusal) => {
                let places = to.search(self.state, claims).fit(None, budget).ok_or(refusal)?;
                self.check_leases(claims)?;
                return self.detour(claims, places, to);
            }
            plan => plan?,
        };

        if self.state.queue.is_empty() {
            return Ok(Decision::Plan(plan));
        }

        // The plan ignores the queue, so it may take resources that a head has reserved.
        let search = to.search(self.state, claims);
        let rival = plan
            .workers()
            .find_map(|(i, worker)| Some((i, search.rival_on(worker, &claims[i], budget)?)));
        let Some((i, rival)) = rival else {
            for (i, worker) in plan.workers() {
                self.check_unpromised(&claims[i], worker, to)?;
            }
            return Ok(Decision::Plan(plan));
        };

        let reserved =
            || Refusal::Reserved { name: claims[i].name.clone(), request: rival.clone() };
        self.detour(claims, search.fit(None, budget).ok_or_else(reserved)?, to)
    }

    /// Whether the ordinary plan may have failed only because it cannot grant [`Kept`](crate::Kept)
    /// ports.
    fn may_lack_kept_ports(&self, claims: &[Arc<Claim>], refusal: &Refusal) -> bool {
        matches!(refusal, Refusal::NothingFits { shortage, .. } if shortage.is_temporary())
            && claims.iter().any(|claim| claim.names_ports())
    }

    fn detour(
        &self,
        claims: &[Arc<Claim>],
        places: Vec<Place>,
        to: &Grantee,
    ) -> Result<Decision, Refusal> {
        claims
            .iter()
            .zip(&places)
            .try_for_each(|(claim, at)| self.check_unpromised(claim, &at.worker, to))?;
        Ok(Decision::Detour(places))
    }

    /// Places the claims without regard to the queue, and checks their leases.
    fn plan(&self, claims: &[Arc<Claim>], budget: &mut Budget) -> Result<Plan, Refusal> {
        let plan = Plan::new(self.state, claims, budget);
        // If a claim does not fit, only the leases up to that claim are checked. So the error is
        // that of the earliest claim.
        let checked = plan.as_ref().map_or_else(|refused| refused.0 + 1, |_| claims.len());
        self.check_leases(&claims[..checked])?;
        plan.map_err(|refused| refused.1)
    }

    fn check_leases(&self, claims: &[Arc<Claim>]) -> Result<(), Refusal> {
        for (i, claim) in claims.iter().enumerate() {
            if claim.lease.is_some() {
                let planned = claims[..i].iter().filter(|other| other.lease == claim.lease).count();
                self.check_lease(claim.lease, planned)?;
            }
        }
        Ok(())
    }

    /// Carries out a decision, and returns the new allocations in the order of the claims. This
    /// cannot fail.
    fn commit(&mut self, decision: Decision, claims: &[Arc<Claim>], to: &Grantee) -> Granted {
        match decision {
            Decision::Detour(places) => self.grant_places(claims, places, to),
            Decision::Plan(plan) => {
                let places = plan.take(self.state, claims).into_iter();
                places.map(|(i, place)| self.create_allocation(&claims[i], place, to)).collect()
            }
        }
    }

    /// Grants places that a search has found on copies of the workers.
    pub(crate) fn grant_places(
        &mut self,
        claims: &[Arc<Claim>],
        places: Vec<Place>,
        to: &Grantee,
    ) -> Granted {
        let grant = |(claim, place): (&Arc<Claim>, Place)| {
            let hold = |worker: &mut Worker| {
                worker.free_kept_ports(&place.ports);
                worker.hold(claim, &place.ports, &place.gpus)
            };
            let held = self.state.change_worker(&place.worker, hold);
            assert_eq!(held, Some(Ok(())), "the place is free on the real worker too");
            self.create_allocation(claim, place, to)
        };
        claims.iter().zip(places).map(grant).collect()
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
                self.caller.is_some_and(|caller| !may_change(caller, held.granted_by.as_ref()));
            let difference = match claim.first_difference(&held.claim) {
                _ if is_foreign => Some("owner"),
                // The former holder must not receive the new token.
                None if held.taken_from.is_some() => Some("lease"),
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

    pub(super) fn create_allocation(
        &mut self,
        claim: &Arc<Claim>,
        place: Place,
        to: &Grantee,
    ) -> Arc<Allocation> {
        let Place { worker, ports, gpus } = place;
        self.vacate_slot(claim);

        // Only an adoption is granted on a worker that is not ready.
        let worker_lost = claim.adopt.is_some()
            && self.state.worker(&worker).is_some_and(|worker| worker.phase == WorkerPhase::Lost);
        if let Some(request) = &claim.gpus {
            self.state.record_demand(request, &worker, &gpus);
        }

        let confirmed = claim.bound || claim.adopt.is_some();
        let quota = (!gpus.is_empty()).then(|| self.state.quota_for(&to.owner, to.by.as_deref()));
        let time = to.terms.time.into_iter().chain(quota.and_then(|quota| quota.max_time)).min();
        let mut allocation = Allocation {
            claim: claim.clone(),
            worker,
            ports,
            gpus: gpus.into(),
            token: Token(self.revision.0),
            first_token: Token(self.revision.0),
            taken_from: None,
            worker_lost,
            version: self.revision,
            phase: if confirmed { Phase::Bound } else { Phase::Reserved },
            confirmed,
            reason: None,
            lease: claim.lease,
            liveness: claim.adopt.clone(),
            confirm_within: claim.confirm_within.unwrap_or(to.confirm_within),
            granted_at: self.at,
            changed_at: self.at,
            granted_by: to.by.clone(),
            changed_by: to.by.clone(),
            swaps: 0,
            last_change: None,
            stop: None,
            owner: to.owner.clone(),
            preemptible: to.rank.preemptible.then_some(self.revision),
            overdue: false,
            seen_open: false,
            waited: to.waited,
            replaced: Box::default(),
            loopback_ports: Box::default(),
            granted_clock: self.state.clock.now,
            limit: time.map(|time| self.state.start_limit(time)),
            priority: to.terms.priority,
            backfilled: false,
            notice: None,
            uncollected: claim.holder.collects() && !confirmed,
            runner: match &claim.holder {
                Holder::Run(requester) if confirmed => Some(requester.clone()),
                _ => None,
            },
        };
        allocation.backfilled = to.terms.time.is_some()
            && !to.rank.preemptible
            && self.state.heads_waiting_for(&allocation).any(|head| head.rank() < to.rank);

        let allocation = self.state.put_allocation(allocation);
        self.state.remove_tombstone(&claim.name);
        self.events.push(Event::Allocated(allocation.clone()));
        self.displace(&allocation, to.rank);
        allocation
    }
}

fn name_taken(holder: &Arc<Allocation>, difference: &'static str) -> Refusal {
    Refusal::NameTaken { name: holder.name().clone(), holder: holder.clone(), difference }
}
