//! The part of a quota that the servers of `Reconcile` hold. They do not end like jobs, so a
//! request gains nothing by keeping the rest of the quota while they are in its way.
//!
//! # Example
//!
//! ann has a quota of 6 GPUs, a server on 4, and a job on 1. Each of these requests must wait:
//!
//! ```text
//! request                       it keeps from her later requests
//! 2 GPUs                        2, because it starts when the job has ended
//! 4 GPUs                        nothing
//! a placeholder for 6 GPUs      2, because its successor can then replace the server
//! ```
//!
//! `tests/scripts/quota_of_servers` runs such cases.

use super::State;
use super::servers::RECONCILED_LABEL;
use super::worker::Gpu;
use crate::levels::ROLLOUTS_LEVEL;
use crate::limits::PLACEMENT_CANDIDATES_MAX;
use crate::values::allocation::Allocation;
use crate::values::claim::single_share;
use crate::values::names::WorkerName;
use crate::values::owner::Owner;
use crate::values::quota::{Limit, Usage};
use crate::values::request::{Request, Status};
use crate::values::worker_spec::GpuShare;

impl Allocation {
    /// Whether this is a server of `Reconcile` that counts towards a quota.
    pub(crate) fn is_reconciled(&self) -> bool {
        self.claim.labels.contains_key(RECONCILED_LABEL) && !self.grant.preemptible
    }
}

impl State {
    /// The status of a head that exceeds this limit of its quota now.
    pub(crate) fn status_over(&self, head: &Request, limit: Limit) -> Status {
        if self.feature_level >= ROLLOUTS_LEVEL && !self.fits_beside_servers(head) {
            return Status::BlockedByServers;
        }
        Status::OverQuota(Some(limit))
    }

    /// The limit that a placeholder's successor would exceed now, because it is a larger version.
    pub(crate) fn limit_of_growth(&self, placeholder: &Request) -> Option<Limit> {
        let (quota, usage) = (self.quota_of(&placeholder.owner), self.usage_of(&placeholder.owner));
        let is_exceeded = |limit: &Limit| {
            let left = quota.of(*limit).map(|most| most.saturating_sub(usage.of(*limit)));
            left.is_some_and(|left| self.growth(placeholder, *limit) > left)
        };
        Limit::ALL.into_iter().find(is_exceeded).filter(|_| self.feature_level >= ROLLOUTS_LEVEL)
    }

    /// The amount that a placeholder's successor needs beyond that of the server it replaces.
    pub(super) fn growth(&self, placeholder: &Request, limit: Limit) -> u64 {
        let Some(old) = self.server_of_other_version(placeholder) else { return 0 };
        let mut returned = Usage::default();
        for rank in self.ranks_of(old) {
            returned.count(rank, true);
        }
        self.need(&placeholder.claims, limit).saturating_sub(returned.of(limit))
    }

    /// Whether the quota would have room for the head once the owner's jobs have ended.
    fn fits_beside_servers(&self, head: &Request) -> bool {
        // The grant of the head frees the quota of the earlier servers of its slots.
        let mut servers = self.indexes.server_usage.clone();
        let kept = head.slots().flat_map(|slot| self.places_kept_for(slot));
        let exempted = self.exempted_by(&head.owner, &head.claims);
        for held in kept.chain(&exempted).filter(|held| held.owner == head.owner) {
            servers.count(held, false);
        }

        let quota = self.quota_of(&head.owner);
        let usage = servers.sums.get(&head.owner).copied().unwrap_or_default();
        Limit::ALL.into_iter().all(|limit| {
            let Some(allowed) = quota.of(limit) else { return true };
            self.further_need(head, limit) <= allowed.saturating_sub(usage.of(limit))
                || limit == Limit::Gpus && self.could_join_servers(head)
        })
    }

    /// Whether the head is for a share, and fits on a GPU of its owner's servers once the owner's
    /// jobs have left it. It needs no further GPU of the quota then.
    fn could_join_servers(&self, head: &Request) -> bool {
        let request = single_share(&head.claims).and_then(|claim| claim.gpus.as_ref());
        let Some(wanted) = request.and_then(|request| request.which.largest_share_bytes()) else {
            return false;
        };

        let bytes_of_job = |(name, share)| match (self.allocation(name), share) {
            (Some(held), GpuShare::MemoryBytes(bytes))
                if held.owner == head.owner && !held.is_reconciled() =>
            {
                bytes
            }
            _ => 0,
        };
        self.shared_gpus_of_servers(&head.owner).any(|(_, gpu)| {
            let of_jobs: u64 = gpu.holders().map(bytes_of_job).sum();
            of_jobs > 0 && wanted <= gpu.free_bytes() + of_jobs
        })
    }

    /// A server that the head may replace, because it belongs to another version of its service.
    fn server_of_other_version(&self, head: &Request) -> Option<&Allocation> {
        let wanted = &head.claims[0];
        let service = (wanted.labels.get(RECONCILED_LABEL)?.clone(), head.requested_by.clone());
        let names = self.indexes.reconciled.0.get(&service)?.iter();
        let mut servers = names.take(PLACEMENT_CANDIDATES_MAX).filter_map(|n| self.allocation(n));
        let old =
            servers.find(|held| held.stop.is_none() && held.claim.is_other_version_than(wanted))?;
        Some(old)
    }

    /// Lists up to [`PLACEMENT_CANDIDATES_MAX`] GPUs of which the owner's servers have shares.
    pub(super) fn shared_gpus_of_servers<'a>(
        &'a self,
        owner: &'a Owner,
    ) -> impl Iterator<Item = (&'a WorkerName, &'a Gpu)> {
        let all =
            self.indexes.server_usage.shares.range((owner.clone(), WorkerName::lowest(), 0)..);
        let own = all.take_while(move |((of, ..), _)| of == owner).take(PLACEMENT_CANDIDATES_MAX);
        own.filter_map(|((_, worker, index), _)| {
            Some((worker, self.worker(worker)?.gpus.iter().find(|gpu| gpu.index == *index)?))
        })
    }
}
