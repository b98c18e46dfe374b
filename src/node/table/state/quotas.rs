//! Quotas, which limit what an owner holds and requests.
//!
//! An allocation counts until it has ended, unless it is preemptible. A request must also leave
//! enough quota for earlier heads of its owner: the first one that is over each limit, and all that
//! have reservations. For example, with a quota of 4 GPUs, 1 held and a head that waits for 4, a
//! later request for 1 GPU waits too. Otherwise small jobs could keep the quota in use and starve
//! the large one. A head that waits for the owner's servers is an exception (`server_quota.rs`).
//!
//! A claim that replaces a server needs quota only if it is larger. The old server is either
//! unreachable (`exemptions.rs`), or is stopped for it (`rules/queue/successors.rs`).

use std::sync::Arc;

use imbl::OrdMap;
use portwarden_identity::is_user_name;
use portwarden_planted::{self as planted, Bug};

use super::State;
use crate::levels::ROLLOUTS_LEVEL;
use crate::limits::GPU_KINDS_MAX;
use crate::values::allocation::{Allocation, HeldGpu};
use crate::values::claim::{Claim, GpuChoice};
use crate::values::extensions::QuotaExtensions;
use crate::values::names::Millis;
use crate::values::owner::Owner;
use crate::values::place::Place;
use crate::values::quota::{Excess, Limit, Quota, Usage};
use crate::values::request::{OrderKey, Request};
use crate::values::worker_spec::GpuShare;

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct Quotas {
    pub(crate) default: Quota,
    pub(crate) by_owner: OrdMap<Owner, Quota>,
    /// The team of each caller that has one.
    pub(crate) teams: OrdMap<Owner, Owner>,
}

impl State {
    /// The quota that applies to an owner.
    pub fn quota_of(&self, owner: &Owner) -> Quota {
        self.quota_for(owner, Some(owner.as_str()))
    }

    /// The quota that applies to the requests of the caller `by` for an owner, which may be its
    /// team. Its durations are `None` if there is no limit.
    pub fn quota_for(&self, owner: &Owner, by: Option<&str>) -> Quota {
        let default = self.quotas.default;
        let own = self.quotas.by_owner.get(owner).copied().unwrap_or_default();
        let is_user = by.is_some_and(is_user_name);
        let for_users = |own: Option<Millis>, default: Option<Millis>| {
            let time = if is_user { own.or(default) } else { own };
            time.filter(|time| time.0 > 0)
        };
        Quota {
            gpus: own.gpus.or(default.gpus),
            gpu_memory_bytes: own.gpu_memory_bytes.or(default.gpu_memory_bytes),
            ports: own.ports.or(default.ports),
            cpus: own.cpus.or(default.cpus),
            memory_bytes: own.memory_bytes.or(default.memory_bytes),
            max_priority: own.max_priority.or(default.max_priority),
            max_waiting: own.max_waiting.or(default.max_waiting),
            max_time: for_users(own.max_time, default.max_time),
            max_idle: for_users(own.max_idle, default.max_idle),
            max_grace: own.max_grace.or(default.max_grace),
            extensions: QuotaExtensions {},
        }
    }

    pub fn default_quota(&self) -> Quota {
        self.quotas.default
    }

    /// The owners with a quota of their own, as it was set.
    pub fn quotas(&self) -> impl Iterator<Item = (&Owner, &Quota)> {
        self.quotas.by_owner.iter()
    }

    pub fn usage_of(&self, owner: &Owner) -> Usage {
        self.usage_in(&self.indexes.usage, owner, false)
    }

    /// The sum of the owner's preemptible allocations, which its quota does not count.
    pub fn preemptible_usage_of(&self, owner: &Owner) -> Usage {
        self.usage_in(&self.indexes.preemptible_usage, owner, true)
    }

    fn usage_in(&self, sums: &OrdMap<Owner, Usage>, owner: &Owner, preemptible: bool) -> Usage {
        let sum = sums.get(owner).copied().unwrap_or_default();
        let repeated = self.indexes.repeated_gpus.get(&(owner.clone(), preemptible));
        Usage { gpus: sum.gpus - repeated.unwrap_or(&0), ..sum }
    }

    /// The owners that hold something or wait. An owner can appear several times.
    pub fn active_owners(&self) -> impl Iterator<Item = &Owner> {
        let holding = self.indexes.usage.keys().chain(self.indexes.preemptible_usage.keys());
        holding.chain(self.queue.count_by_owner.keys())
    }

    /// Whether the owner has a limit on any resource.
    pub(crate) fn is_limited(&self, owner: &Owner) -> bool {
        let quota = self.quota_of(owner);
        Limit::ALL.iter().any(|limit| quota.of(*limit).is_some())
    }

    /// The reason why the quota does not allow claims with this order key now. If several limits
    /// are exceeded, one that the claims exceed on their own is reported, because waiting cannot
    /// help then.
    pub(crate) fn excess(
        &self,
        owner: &Owner,
        claims: &[Arc<Claim>],
        order_key: OrderKey,
    ) -> Option<Excess> {
        if order_key.preemptible || !self.is_limited(owner) {
            return None;
        }
        most_lasting(self.excesses(owner, claims, order_key))
    }

    /// Like [`State::excesses`], if the ranks in `old` end before the claims are granted.
    pub(crate) fn excesses_in_exchange_for(
        &self,
        old: &[Arc<Allocation>],
        owner: &Owner,
        claims: &[Arc<Claim>],
        order_key: OrderKey,
    ) -> Vec<Excess> {
        let mut replaced = old.to_vec();
        // The successor does not wait for a rank on a dead machine, but exempts it.
        if old.iter().any(|held| self.rank_of(&held.claim).is_some()) {
            replaced.extend(self.exempted_by(owner, claims));
        }
        self.excesses_without(&replaced, owner, claims, order_key)
    }

    pub(crate) fn excesses(
        &self,
        owner: &Owner,
        claims: &[Arc<Claim>],
        order_key: OrderKey,
    ) -> Vec<Excess> {
        self.excesses_without(&self.exempted_by(owner, claims), owner, claims, order_key)
    }

    /// The limits that the claims exceed if they take the place of the allocations in `replaced`.
    fn excesses_without(
        &self,
        replaced: &[Arc<Allocation>],
        owner: &Owner,
        claims: &[Arc<Claim>],
        order_key: OrderKey,
    ) -> Vec<Excess> {
        let quota = self.quota_of(owner);
        let (before, usage) = (self.usage_of(owner), self.usage_without(replaced, owner));
        let ahead = self.heads_with_kept_quota(owner, order_key);
        // An allocation that is beyond the quota has none to pass on.
        let is_exchange = !replaced.iter().any(|held| self.is_beyond_quota(held));

        let excesses = Limit::ALL.into_iter().filter_map(|limit| {
            let allowed = quota.of(limit)?;
            let held = usage.of(limit);
            let wanted = self.need(claims, limit);
            // The sums of `Usage` wrap.
            let freed = before.of(limit).wrapping_sub(held);
            if wanted <= freed && is_exchange {
                return None;
            }

            let held = if planted::is(Bug::QuotaForgetsHoldings) { 0 } else { held };
            let kept: u64 = ahead.iter().map(|head| self.further_need(head, limit)).sum();
            let left = allowed.saturating_sub(held);
            (wanted > left.saturating_sub(kept)).then(|| {
                let first = ahead.iter().find(|head| self.further_need(head, limit) > 0);
                let kept_for =
                    if wanted <= left { first.map(|head| head.name().clone()) } else { None };
                Excess { owner: owner.clone(), limit, allowed, held, wanted, kept_for }
            })
        });
        excesses.collect()
    }

    fn usage_without(&self, ending: &[Arc<Allocation>], owner: &Owner) -> Usage {
        if ending.is_empty() {
            return self.usage_of(owner);
        }
        let mut later = self.clone();
        for held in ending.iter().filter(|held| !held.is_exempt()) {
            later.indexes.count_usage(held, false);
        }
        later.usage_of(owner)
    }

    /// The owner's heads for which a request with this order key must leave a part of the quota. A
    /// guarantee binds all priorities, like a vacancy.
    fn heads_with_kept_quota(&self, owner: &Owner, order_key: OrderKey) -> Vec<&Arc<Request>> {
        let queue = &self.queue;
        let over_quota = Limit::ALL.map(|limit| queue.over_quota.first(&(owner.clone(), limit)));
        let all = over_quota.into_iter().flatten().chain(queue.reserved_by.values(owner.clone()));
        let binds = |head: &&Arc<Request>| {
            head.order_key() < order_key
                || head.guarantee().is_some() && head.arrived != order_key.arrived
        };
        all.map(|head| queue.get(head.arrived)).filter(binds).collect()
    }

    /// Whether a successor of the owner leaves a shared GPU. Its part of the quota depends on that
    /// GPU becoming free, so the owner must get no further share of it.
    pub(crate) fn is_leaving_shared_gpu(&self, owner: &Owner) -> bool {
        let heads = self.queue.reserved_by.values(owner.clone());
        heads.map(|head| self.queue.get(head.arrived)).any(|head| {
            self.replaced_by(head).iter().any(|old| old.gpus.iter().any(|gpu| !gpu.exclusive))
                && self.further_need(head, Limit::Gpus) > 0
        })
    }

    /// The amount that the grant of a head adds to its owner's usage. A successor gets back the
    /// amount of its old server, or of the vacancy that this has left.
    pub(super) fn further_need(&self, head: &Request, limit: Limit) -> u64 {
        if head.is_placeholder() && self.feature_level >= ROLLOUTS_LEVEL {
            return self.growth(head, limit);
        }
        let need = self.need(&head.claims, limit);
        let Some(guarantee) = head.guarantee() else { return need };
        let vacated = self.vacancies_for(head).map(|vacancy| &vacancy.ended);
        let nodes = head.extensions.replaced_ranks.unwrap_or(1) as usize;
        let ranks = self.replaced_by(head).into_iter().chain(vacated).take(nodes);

        let (mut returned, mut returned_gpus) = (Usage::default(), 0);
        for old in ranks.filter(|old| old.owner == head.owner) {
            // The owner may stay on a shared GPU that the successor leaves.
            let place = guarantee.reservation.places.iter().find(|at| at.worker == old.worker);
            let is_returned = |gpu: &&HeldGpu| {
                gpu.exclusive || place.is_some_and(|at| at.gpus.iter().any(|g| g.index == gpu.index))
            };
            returned.count(old, true);
            returned_gpus += old.gpus.iter().filter(is_returned).count() as u64;
        }
        returned.gpus = returned_gpus;
        need.saturating_sub(returned.of(limit))
    }

    /// The reason why the quota does not allow the owner to hold this place in addition. Waiting
    /// requests do not count.
    pub(crate) fn excess_at(&self, owner: &Owner, claim: &Claim, place: &Place) -> Option<Excess> {
        let (quota, usage) = (self.quota_of(owner), self.usage_of(owner));
        let shares =
            place.gpus.iter().map(|gpu| ((owner.clone(), false), place.worker.clone(), gpu.index));
        let more = Usage {
            gpus: shares.filter(|share| !self.indexes.shares.contains_key(share)).count() as u64,
            gpu_memory_bytes: place.gpus.iter().map(|gpu| gpu.memory_bytes).sum(),
            ports: place.ports.len() as u64,
            cpus: claim.cpus.into(),
            memory_bytes: claim.memory_bytes,
        };

        Limit::ALL.into_iter().find_map(|limit| {
            let allowed = quota.of(limit)?;
            let held = usage.of(limit);
            let wanted = more.of(limit);
            (wanted > allowed.saturating_sub(held)).then(|| Excess {
                owner: owner.clone(),
                limit,
                allowed,
                held,
                wanted,
                kept_for: None,
            })
        })
    }

    /// The amount of a resource that the claims count against a quota. Before the grant the GPU is
    /// unknown, so a whole GPU counts with the largest memory that its claim accepts.
    pub(super) fn need(&self, claims: &[Arc<Claim>], limit: Limit) -> u64 {
        let need = |claim: &Arc<Claim>| match (limit, claim.gpus.as_ref().map(|gpus| &gpus.which)) {
            (Limit::Ports, _) => claim.port_count(),
            (Limit::Cpus, _) => claim.cpus.into(),
            (Limit::Memory, _) => claim.memory_bytes,
            (_, None) => 0,
            (Limit::Gpus, Some(which)) => which.count() as u64,
            (Limit::GpuMemory, Some(GpuChoice::Count(count, share))) => {
                u64::from(*count) * self.most_bytes(claim, *share)
            }
            (Limit::GpuMemory, Some(GpuChoice::Indexes(shares))) => {
                shares.values().map(|share| self.most_bytes(claim, *share)).sum()
            }
        };
        claims.iter().map(need).sum()
    }

    fn most_bytes(&self, claim: &Claim, share: GpuShare) -> u64 {
        if let GpuShare::MemoryBytes(bytes) = share {
            return bytes;
        }
        let kinds: Vec<_> = match claim.placement.worker() {
            Some(name) => self.worker(name).iter().flat_map(|w| w.spec.gpu_kinds()).collect(),
            None => self.indexes.gpu_kinds.keys().take(GPU_KINDS_MAX).cloned().collect(),
        };
        let accepted =
            kinds.iter().filter(|kind| claim.gpus.as_ref().is_some_and(|ask| ask.accepts(kind)));
        accepted.map(|kind| kind.memory_bytes).max().unwrap_or(0)
    }
}

/// Prefers an excess that no wait can end.
pub(crate) fn most_lasting(excesses: Vec<Excess>) -> Option<Excess> {
    excesses.into_iter().min_by_key(|excess| !excess.is_beyond_quota())
}
