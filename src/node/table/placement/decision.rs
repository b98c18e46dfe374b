//! The entry point of placement: [`decide`] chooses the resources for all claims of a new request.
//!
//! Most requests need only a [`Plan`], which is fast because it ignores owners and the queue. The
//! slower [`QueueSearch`] takes over in four cases:
//!
//! - The owner is at its quota of GPUs, but may get another share of a GPU that it already uses.
//! - A requested port is closing, and may be kept for this claim.
//! - Resources of a planned worker are kept for somebody.
//! - A planned worker shares ports with another one at the same address.

use std::sync::Arc;

use smallvec::SmallVec;

use super::budget::Budget;
use super::claimant::{Claimant, QueueSearch, Rank};
use super::gang::Plan;
use super::spread::{self, Spread};
use crate::command::refusal::Refusal;
use crate::state::State;
use crate::state::kept_places::KeptPlace;
use crate::state::queue::ResourceKind;
use crate::values::allocation::Allocation;
use crate::values::claim::Claim;
use crate::values::names::{LeaseId, Millis, WorkerName};
use crate::values::owner::Owner;
use crate::values::place::Place;
use crate::values::request::{OrderKey, RequestOptions};
use crate::values::vacancy::Vacancy;

/// The sender of a request, and the order key that the request has or would have in the queue.
pub(crate) struct Grantee {
    pub owner: Owner,
    pub by: Option<Arc<str>>,
    pub order_key: OrderKey,
    pub options: RequestOptions,
    /// The time to confirm, for claims that do not set their own.
    pub confirm_within: Millis,
    /// The time that the request has spent in the queue.
    pub waited: Millis,
}

impl Grantee {
    /// Whether these claims are a restart of `old`, as far as the time limit is concerned.
    pub fn can_continue(&self, state: &State, claims: &[Arc<Claim>], old: &Allocation) -> bool {
        let has_gpus = claims.iter().any(|claim| claim.gpus.is_some());
        let time = state.allowed_time(&self.owner, self.by.as_deref(), self.options.time, has_gpus);
        state.has_time_left(old, time.map(|time| state.total_time(&claims[0], old, time)))
    }

    pub fn search<'a>(&'a self, state: &'a State, claims: &'a [Arc<Claim>]) -> QueueSearch<'a> {
        QueueSearch {
            state,
            claims,
            owner: &self.owner,
            order_key: self.order_key,
            rank: Rank::of(self.options),
            time: self.options.time,
            claimant: Claimant::New,
        }
    }
}

/// The resources that the claims of a request get. It is valid until a worker changes.
pub(crate) struct Decision {
    found: Found,
    pub entitlement: Entitlement,
}

/// The reason why a request gets its places.
#[derive(Clone)]
pub(crate) enum Entitlement {
    /// The places were kept for the request, so it takes nothing from any other.
    Kept,
    /// It is the request's turn. The places may overlap these vacancies, which were open to it.
    Turn(Vec<Arc<Vacancy>>),
}

/// The result of placing a new request.
#[allow(clippy::large_enum_variant)] // one exists at a time
pub(crate) enum Placed {
    Now(Decision),
    /// The request must wait in the queue, on this lease.
    Later(LeaseId),
}

#[allow(clippy::large_enum_variant)] // one exists at a time, and most are plans
enum Found {
    Plan(Plan),
    /// The result of a [`QueueSearch`], in the order of the claims.
    Places(Vec<Place>),
}

/// The reason why a request cannot be granted now.
pub(crate) struct Unplaced {
    pub refusal: Refusal,
    /// The refusal concerns only this many claims, from the start of the request.
    pub claim_count: usize,
}

/// Decides whether and where all claims are granted now.
pub(crate) fn decide(
    state: &State,
    claims: &[Arc<Claim>],
    to: &Grantee,
    budget: &mut Budget,
) -> Result<Decision, Box<Unplaced>> {
    let search = to.search(state, claims);
    let unplaced = |refusal, claim_count| Box::new(Unplaced { refusal, claim_count });

    let found = if let Some(excess) = state.excess(&to.owner, claims, to.order_key) {
        let places = search.fit_at_quota(budget);
        Found::Places(places.ok_or_else(|| unplaced(Refusal::OverQuota(excess), 0))?)
    } else {
        let spread = Spread::of(state, &to.owner, claims);
        let plan = spread::with_fallback(spread, budget, |spread, budget| {
            Plan::new(state, claims, spread, budget)
        });
        match plan {
            Ok(plan) if is_unobstructed(state) => Found::Plan(plan),
            Ok(plan) => avoid_obstacles(search, plan, budget)
                .map_err(|refusal| unplaced(refusal, claims.len()))?,
            Err(refused) => {
                let (position, refusal) = *refused;
                let places = fit_on_kept_ports(search, &refusal, budget);
                Found::Places(places.ok_or_else(|| unplaced(refusal, position + 1))?)
            }
        }
    };

    if state.needs_dispatch() && is_promised(search, &found) {
        return Err(unplaced(Refusal::Overloaded, claims.len()));
    }
    Ok(Decision { found, entitlement: Entitlement::Turn(Vec::new()) })
}

/// Whether the table has nothing that a [`Plan`] ignores.
fn is_unobstructed(state: &State) -> bool {
    state.queue.is_empty()
        && state.vacancies.is_empty()
        && state.indexes.fallbacks.is_empty()
        && state.indexes.contested_addresses.is_empty()
}

/// Keeps the plan, unless it may take a kept place, or a port of a worker's rival.
fn avoid_obstacles(
    search: QueueSearch<'_>,
    plan: Plan,
    budget: &mut Budget,
) -> Result<Found, Refusal> {
    let refusal = plan.workers().find_map(|(i, worker)| {
        let claim = &search.claims[i];
        let name = claim.name.clone();
        Some(match search.obstacles_on(worker, claim, budget).next()? {
            KeptPlace::Reservation(head) => Refusal::Reserved { name, request: head.clone() },
            for_slot => Refusal::ReservedForRestart { name, vacancy: for_slot.to_vacancy()? },
        })
    });
    let refusal = refusal.or_else(|| refusal_for_shared_ports(search, &plan));
    let Some(refusal) = refusal else { return Ok(Found::Plan(plan)) };

    search.fit(None, budget).map(Found::Places).ok_or(refusal)
}

fn refusal_for_shared_ports(search: QueueSearch<'_>, plan: &Plan) -> Option<Refusal> {
    let mut with_ports = plan.workers().filter(|(i, _)| !search.claims[*i].ports.is_empty());
    with_ports.find_map(|(i, worker)| {
        let rival = search.state.rivals_of(worker).into_iter().next()?.clone();
        let name = search.claims[i].name.clone();
        Some(Refusal::PortsShared { name, worker: worker.clone(), rival })
    })
}

/// Searches again if the plan may have failed only because it cannot grant [`Kept`](crate::Kept)
/// ports.
fn fit_on_kept_ports(
    search: QueueSearch<'_>,
    refusal: &Refusal,
    budget: &mut Budget,
) -> Option<Vec<Place>> {
    let Refusal::NothingFits { shortage, .. } = refusal else { return None };
    if !shortage.is_temporary() || !search.claims.iter().any(|claim| claim.names_ports()) {
        return None;
    }
    search.fit(None, budget)
}

/// Whether an earlier head may still get the free resources of a chosen worker from a pending scan.
/// Scans stay pending only after the queue has spent its budget in a log entry, so this is
/// transient.
fn is_promised(search: QueueSearch<'_>, found: &Found) -> bool {
    let competes = |(i, worker): (usize, &WorkerName)| {
        let claim = &search.claims[i];
        let is_promised = |kind| search.state.is_promised(worker, kind, search.order_key);
        let takes_others = !claim.ports.is_empty() || claim.is_only_counted();
        claim.gpus.is_some() && is_promised(ResourceKind::Gpus)
            || takes_others && is_promised(ResourceKind::Others)
    };

    match found {
        Found::Plan(plan) => plan.workers().any(competes),
        Found::Places(places) => places.iter().map(|place| &place.worker).enumerate().any(competes),
    }
}

impl Decision {
    /// Accepts the places that a [`QueueSearch`] has found.
    pub fn from_places(places: Vec<Place>, entitlement: Entitlement) -> Decision {
        Decision { found: Found::Places(places), entitlement }
    }

    /// Takes the resources from the workers. Returns the position and the place of each claim, in
    /// the order of the request.
    pub fn take(self, state: &mut State, claims: &[Arc<Claim>]) -> SmallVec<(usize, Place), 1> {
        let places = match self.found {
            Found::Plan(plan) => return plan.take(state, claims),
            Found::Places(places) => places,
        };

        for (claim, place) in claims.iter().zip(&places) {
            let held = state.change_worker(&place.worker, |worker| {
                worker.free_kept_ports(&place.ports);
                worker.hold(claim, &place.ports, &place.gpus)
            });
            assert_eq!(held, Some(Ok(())), "the place is free on the real worker too");
        }
        places.into_iter().enumerate().collect()
    }
}
