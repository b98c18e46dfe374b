//! Checks two promises about the quota of GPUs over time. It counts the GPUs itself.
//!
//! - A request that its owner's servers keep out of the quota delays no other request.
//! - An owner holds more than its quota for at most an hour, unless an operator has caused that.

use std::collections::BTreeMap;
use std::sync::Arc;

use itertools::Itertools as _;
use portwarden_table::{
    Allocation, GpuChoice, GpuShare, Limit, Millis, Owner, RECONCILED_LABEL, Request, State,
    WaitReason,
};

/// An hour, and the time until the table has acted.
const EXCESS_MAX_MS: u64 = 3_610_000;

#[derive(Default)]
pub struct QuotaChecker {
    /// The most GPUs that each owner may keep: its quota, or what it held or was guaranteed at the
    /// time it was set.
    allowed: BTreeMap<Owner, usize>,
    excess_since: BTreeMap<Owner, Millis>,
}

impl QuotaChecker {
    /// Call this after each change of a quota or a team.
    pub fn on_quota(&mut self, state: &State) {
        // A server that restarts keeps its place, also if its caller has joined or left a team.
        let own = state.quotas().filter(|(owner, _)| {
            !owner.as_str().starts_with('@') && !has_any_in_team(state, owner.as_str())
        });
        let allowed = own.filter_map(|(owner, quota)| {
            let held = state.usage_of(owner).gpus.max(gpus_with_guarantees(state, owner) as u64);
            Some((owner.clone(), quota.gpus?.max(held) as usize))
        });
        self.allowed = allowed.collect();
        self.excess_since.clear();
    }

    pub fn check(&mut self, state: &State) -> Result<(), String> {
        let now = state.clock().now;
        for (owner, allowed) in &self.allowed {
            let held = gpus_of(state, owner, |held| held.marks().stop.is_none());
            if held <= *allowed {
                self.excess_since.remove(owner);
            } else if now.0 - self.excess_since.entry(owner.clone()).or_insert(now).0
                > EXCESS_MAX_MS
            {
                return Err(format!("{owner} keeps {held} of {allowed} GPUs"));
            }
        }

        let limited = state.requests().filter(|r| state.quota_of(&r.owner).gpus.is_some());
        for request in limited {
            if state
                .requests()
                .any(|other| other.owner == request.owner && is_kept_out(state, other))
                && let WaitReason::Quota(excess) = state.clone().wait_reason(request)
                && let Some(first) = excess.kept_for.and_then(|name| state.request(&name))
                && excess.limit == Limit::Gpus
                && is_kept_out(state, first)
            {
                return Err(format!("{} waits for {}", request.name(), first.name()));
            }
        }
        Ok(())
    }
}

/// Whether the request is for whole GPUs, and too large for the quota that the servers leave.
fn is_kept_out(state: &State, request: &Request) -> bool {
    let claim = &request.claims[0];
    let Some(GpuChoice::Count(wanted, GpuShare::Exclusive)) = claim.gpus.as_ref().map(|g| &g.which)
    else {
        return false;
    };

    let is_other_server = |held: &Allocation| {
        held.claim.labels.contains_key(RECONCILED_LABEL)
            && request.claims.iter().all(|rank| rank.slot != held.claim.slot)
            && !held.is_out_of_contact()
    };
    let wanted = u64::from(*wanted) * request.claims.len() as u64;
    let needed = gpus_of(state, &request.owner, is_other_server) as u64 + wanted;
    let has_no_place = request.guarantee().is_none() && !request.is_placeholder();
    has_no_place && state.quota_of(&request.owner).gpus.is_some_and(|quota| needed > quota)
}

fn gpus_of(state: &State, owner: &Owner, counts: impl Fn(&Allocation) -> bool) -> usize {
    let is_own = |held: &&Arc<Allocation>| held.owner == *owner && !held.grant.preemptible;
    let all = state.allocations_after(None).filter(is_own).filter(|held| counts(held));
    let gpus = all.flat_map(|held| held.gpus.iter().map(|gpu| (&held.worker, gpu.index)));
    gpus.sorted().dedup().count()
}

fn gpus_with_guarantees(state: &State, owner: &Owner) -> usize {
    let is_own = |held: &&Arc<Allocation>| held.owner == *owner && !held.grant.preemptible;
    let held = state.allocations_after(None).filter(is_own).map(|a| (&a.worker, &a.gpus[..]));
    let guarantees = state.requests().filter(|r| r.owner == *owner).filter_map(|r| r.guarantee());
    let places = guarantees.flat_map(|guarantee| &guarantee.reservation.places);
    let all = held.chain(places.map(|place| (&place.worker, &place.gpus[..])));
    all.flat_map(|(on, gpus)| gpus.iter().map(move |gpu| (on, gpu.index))).sorted().dedup().count()
}

/// Whether a team owns one of the caller's allocations, vacancies or requests.
fn has_any_in_team(state: &State, caller: &str) -> bool {
    let held = state.allocations_after(None).chain(state.vacancies().map(|kept| &kept.ended));
    let held = held.map(|held| (&held.grant.by, &held.owner));
    let mut all = held.chain(state.requests().map(|waits| (&waits.requested_by, &waits.owner)));
    all.any(|(by, owner)| by.as_deref() == Some(caller) && owner.as_str() != caller)
}
