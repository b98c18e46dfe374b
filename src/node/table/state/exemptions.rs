//! The server on a dead machine that its owner's quota does not count, so that it can be replaced.
//!
//! # Example
//!
//! ann has a quota of one GPU, and her server `web.a` has the slot `web`.
//!
//! ```text
//! the worker of web.a is lost    web.a still counts, so a job of ann waits
//! allocate web.b for slot web    granted; web.a is now exempt
//! the worker of web.b is lost
//! allocate web.c for slot web    refused: the slot already has its exemption
//! the worker of web.a returns    web.a counts again, until it has ended
//! ```
//!
//! The exemption begins only with the replacement. Otherwise another request of the owner could
//! take the freed quota first.

use std::sync::Arc;

use itertools::Itertools as _;

use super::State;
use crate::levels::SERVICES_LEVEL;
use crate::values::allocation::Allocation;
use crate::values::claim::Claim;
use crate::values::names::InstanceName;
use crate::values::owner::Owner;

impl State {
    /// The allocations that become exempt if these claims are granted: one of each slot that is out
    /// of contact. A shared GPU counts while any share of it does. So if the quota limits GPUs, the
    /// owner's other servers on such a GPU are included.
    pub(crate) fn exempted_by(&self, owner: &Owner, claims: &[Arc<Claim>]) -> Vec<Arc<Allocation>> {
        if self.feature_level < SERVICES_LEVEL || !self.is_limited(owner) {
            return Vec::new();
        }

        let qualifies = |held: &&Arc<Allocation>| {
            let is_first = |slot| !self.indexes.exempt_slots.contains(&slot);
            held.owner == *owner
                && !held.grant.preemptible
                && held.is_out_of_contact()
                && held.owned_slot().is_some_and(is_first)
        };
        let slots = claims.iter().filter_map(|claim| claim.slot.as_ref());
        let mut all =
            slots.filter_map(|slot| self.out_of_contact_in(slot).find(qualifies)).collect_vec();
        if self.quota_of(owner).gpus.is_some() {
            let neighbours = all.iter().flat_map(|held| self.gpu_neighbours(held));
            all.extend(neighbours.filter(qualifies).collect_vec());
        }

        all.sort_by_key(|held| &held.claim.slot);
        all.dedup_by_key(|held| &held.claim.slot);
        all.into_iter().cloned().collect()
    }

    /// The other exempt allocations of the same owner, if this one is exempt.
    pub(crate) fn exempt_beside<'a>(
        &'a self,
        held: &'a Allocation,
    ) -> impl Iterator<Item = &'a Arc<Allocation>> {
        let slots = self.indexes.exempt_slots.range((held.owner.clone(), InstanceName::lowest())..);
        let own = slots.take_while(|(owner, _)| held.is_exempt() && *owner == held.owner);
        own.flat_map(|(_, slot)| self.out_of_contact_in(slot)).filter(|other| {
            other.owner == held.owner && other.is_exempt() && other.name() != held.name()
        })
    }

    /// The allocations of a slot whose machines may be dead, also if they were asked to end.
    pub(crate) fn out_of_contact_in<'a>(
        &'a self,
        slot: &'a InstanceName,
    ) -> impl Iterator<Item = &'a Arc<Allocation>> {
        let entries = self.indexes.out_of_contact.range((slot.clone(), InstanceName::lowest())..);
        entries.take_while(move |(of, _)| of == slot).filter_map(|(_, name)| self.allocation(name))
    }

    /// The holders of the GPUs of this allocation.
    fn gpu_neighbours(&self, held: &Allocation) -> Vec<&Arc<Allocation>> {
        let gpus = self.worker(&held.worker).into_iter().flat_map(|worker| &worker.gpus);
        let shared = gpus.filter(|gpu| held.gpus.iter().any(|own| own.index == gpu.index));
        let names = shared.flat_map(|gpu| gpu.holders.keys());
        names.filter_map(|name| self.allocation(name)).collect()
    }
}
