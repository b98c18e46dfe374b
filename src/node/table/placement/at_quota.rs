//! Places a share whose owner has no GPU left in its quota.

use std::sync::Arc;

use super::budget::Budget;
use super::claimant::QueueSearch;
use crate::state::draining_shares::DrainingShares;
use crate::values::claim::{Claim, GpuChoice, single_share};
use crate::values::place::Place;
use crate::values::worker_spec::GpuShare;

impl QueueSearch<'_> {
    /// Finds a place that adds no GPU to the owner's usage, or does so only during a drain.
    pub(crate) fn fit_at_quota(self, budget: &mut Budget) -> Option<Vec<Place>> {
        let QueueSearch { state, claims, owner, order_key, .. } = self;
        self.fit_on_own_gpus(budget).or_else(|| {
            let draining = state.draining_shares(owner, claims)?;
            let is_allowed = draining.allows(&state.excesses(owner, claims, order_key));
            is_allowed.then(|| self.fit_instead_of(&draining, budget))?
        })
    }

    /// Finds a place for a server that leaves a shared GPU (`state/draining_shares.rs`).
    pub(crate) fn fit_instead_of(
        self,
        draining: &DrainingShares,
        budget: &mut Budget,
    ) -> Option<Vec<Place>> {
        let (claim, spare_gpus) = (single_share(self.claims)?, draining.spare_gpus?);
        if let Some(places) = self.join_own_gpus(claim, budget) {
            return Some(places);
        }
        if claim.gpus.as_ref()?.which.count() as u64 > spare_gpus {
            return None;
        }

        // The other servers of the old GPU must be able to follow.
        let for_all = [Arc::new(with_at_least(claim, draining.most_bytes))];
        let places = QueueSearch { claims: &for_all, ..self }.fit(None, budget)?;
        self.fit_in_reservation(&places, budget)
    }
}

/// Returns a copy of the claim in which each share has at least this size.
fn with_at_least(claim: &Claim, bytes: u64) -> Claim {
    let grow = |share: &GpuShare| match *share {
        GpuShare::MemoryBytes(own) => GpuShare::MemoryBytes(own.max(bytes)),
        GpuShare::Exclusive => GpuShare::Exclusive,
    };

    let mut larger = claim.clone();
    if let Some(request) = &mut larger.gpus {
        request.which = match &request.which {
            GpuChoice::Count(count, share) => GpuChoice::Count(*count, grow(share)),
            GpuChoice::Indexes(shares) => {
                GpuChoice::Indexes(shares.iter().map(|(at, share)| (*at, grow(share))).collect())
            }
        };
    }
    larger
}
