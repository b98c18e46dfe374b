//! Servers that share a GPU of a draining worker. They move one at a time, and the GPU counts
//! towards the quota until the last one has left. So the first one needs a GPU beyond the quota.
//!
//! # Example
//!
//! ann has a quota of one GPU, which her servers `a` and `b` share with 11 GiB each.
//!
//! ```text
//! the worker is drained
//! a moves    to a GPU with 22 GiB free; ann is on two GPUs, so b gets a deadline
//! b moves    to the same GPU, because the quota allows no other
//! ```
//!
//! The GPU must have no job of the owner, because `rules/quota_deadlines.rs` would have to stop it.

use std::sync::Arc;

use itertools::Itertools as _;

use super::State;
use super::servers::RECONCILED_LABEL;
use super::worker::WorkerPhase;
use crate::levels::ROLLOUTS_LEVEL;
use crate::values::allocation::Allocation;
use crate::values::claim::{Claim, single_share};
use crate::values::owner::Owner;
use crate::values::quota::{Excess, Limit};

/// The shares of an owner's servers on the GPUs that they must leave.
pub(crate) struct DrainingShares {
    pub servers: Vec<Arc<Allocation>>,
    /// The most memory that they hold of one GPU.
    pub most_bytes: u64,
    /// The number of GPUs that the quota has left without these. `None` if it is exceeded even so.
    pub spare_gpus: Option<u64>,
}

impl DrainingShares {
    /// Whether a claim with these excesses would be within the quota without the draining GPUs.
    pub(crate) fn allows(&self, excesses: &[Excess]) -> bool {
        self.spare_gpus.is_some() && excesses.iter().all(|excess| excess.limit == Limit::Gpus)
    }
}

impl State {
    /// Returns `None` unless the claims are a share for the service of one of these servers.
    pub(crate) fn draining_shares(
        &self,
        owner: &Owner,
        claims: &[Arc<Claim>],
    ) -> Option<DrainingShares> {
        let service = single_share(claims)?.labels.get(RECONCILED_LABEL)?;
        let allowed = self.quota_of(owner).gpus.filter(|_| self.feature_level >= ROLLOUTS_LEVEL)?;

        let (mut servers, mut most_bytes, mut gpus) = (Vec::new(), 0, 0);
        for (worker, gpu) in self.shared_gpus_of_servers(owner) {
            if self.worker(worker)?.phase != WorkerPhase::Draining {
                continue;
            }
            let holders = gpu.holders().filter_map(|(name, at)| Some((self.allocation(name)?, at)));
            let own = holders.filter(|(held, _)| held.owner == *owner && !held.grant.preemptible);
            let (own, shares): (Vec<_>, Vec<_>) = own.unzip();
            if own.iter().all(|held| held.is_reconciled()) {
                let bytes = shares.into_iter().map(|share| gpu.taken_bytes(share)).sum();
                most_bytes = most_bytes.max(bytes);
                gpus += 1;
                servers.extend(own);
            }
        }
        if !servers.iter().any(|held| held.claim.labels.get(RECONCILED_LABEL) == Some(service)) {
            return None;
        }

        // An earlier move may have its new GPU only as a reservation.
        let heads = self.queue.reserved_by.values(owner.clone());
        let others = heads.map(|head| self.queue.get(head.arrived));
        let others = others.filter(|head| *head.name() != claims[0].name);
        let reserved: u64 = others.map(|head| self.further_need(head, Limit::Gpus)).sum();
        let spare_gpus =
            allowed.saturating_add(gpus).checked_sub(self.usage_of(owner).gpus + reserved);

        let servers = servers.into_iter().sorted_by_key(|held| held.name());
        let servers = servers.dedup_by(|a, b| a.name() == b.name()).cloned().collect();
        Some(DrainingShares { servers, most_bytes, spare_gpus })
    }
}
