//! Quotas, which limit what an owner holds and requests.
//!
//! An allocation counts until it has ended, unless it is preemptible. A request must also leave
//! enough quota for earlier heads of its owner: the first one that is over each limit, and all that
//! have reservations. For example, with a quota of 4 GPUs, 1 held and a head that waits for 4, a
//! later request for 1 GPU waits too. Otherwise small jobs could keep the quota in use and starve
//! the large one.

use std::fmt;
use std::sync::Arc;

use bincode::{BorrowDecode, Encode};
use imbl::OrdMap;
use itertools::Itertools as _;
use portwarden_identity::is_user_name;
use portwarden_planted::{self as planted, Bug};
use strum::IntoStaticStr;

use super::admission::check_priority;
use super::request::Rank;
use super::scans::Scan;
use super::search::QueueSearch;
use crate::allocation::Allocation;
use crate::claim::{Claim, GpuChoice};
use crate::limits::{GPU_KINDS_MAX, PLACEMENT_CANDIDATES_MAX, QUEUE_MAX, QUOTAS_MAX};
use crate::name::{InstanceName, Invalid, Millis, WorkerName};
use crate::outcome::{Event, Outcome};
use crate::owner::Owner;
use crate::place::{Budget, COPY_STEPS, Place, place_among};
use crate::refusal::Refusal;
use crate::rules::change::{Change, check_room};
use crate::shortage::rounded_size;
use crate::state::State;
use crate::time::check_time;
use crate::worker::{GpuShare, WorkerPhase};

/// The limits of one owner. A field that is `None` has the value of the default quota, or else no
/// limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Encode, BorrowDecode)]
pub struct Quota {
    pub gpus: Option<u64>,
    pub gpu_memory_bytes: Option<u64>,
    pub ports: Option<u64>,
    pub cpus: Option<u64>,
    pub memory_bytes: Option<u64>,
    pub max_priority: Option<i32>,
    /// The number of waiting requests. Without a value, it is
    /// [`WAITING_DEFAULT_MAX`](crate::limits).
    pub max_waiting: Option<u64>,
    /// The default and the maximum for the time limit of a grant with GPUs. 0: no limit. The value
    /// of the default quota applies only to Unix users.
    pub max_time: Option<Millis>,
    /// The time for which GPUs may be idle before a waiting request can have them. 0: no limit. The
    /// value of the default quota applies only to Unix users.
    pub max_idle: Option<Millis>,
    /// The [`grace`](crate::Stop::grace) of a stop. Without a value, it is
    /// [`GRACE_DEFAULT_MS`](crate::limits).
    pub max_grace: Option<Millis>,
}

/// A resource that quotas limit.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, IntoStaticStr, Encode, BorrowDecode,
)]
#[strum(serialize_all = "snake_case")]
pub enum Limit {
    Gpus,
    GpuMemory,
    Ports,
    Cpus,
    Memory,
}

/// An amount of each resource. A GPU counts once, however many shares of it an owner has.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Usage {
    pub gpus: u64,
    pub gpu_memory_bytes: u64,
    pub ports: u64,
    pub cpus: u64,
    pub memory_bytes: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct Quotas {
    pub(super) default: Quota,
    pub(super) by_owner: OrdMap<Owner, Quota>,
    /// The team of each caller that has one.
    pub(super) teams: OrdMap<Owner, Owner>,
}

/// The reason why a quota does not allow a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Excess {
    pub owner: Owner,
    pub limit: Limit,
    pub allowed: u64,
    pub held: u64,
    pub wanted: u64,
    /// The earlier request for which the rest of the quota is kept, if this one would fit
    /// otherwise.
    pub kept_for: Option<InstanceName>,
}

impl Limit {
    pub const ALL: [Limit; 5] =
        [Limit::Gpus, Limit::GpuMemory, Limit::Ports, Limit::Cpus, Limit::Memory];

    pub fn name(self) -> &'static str {
        self.into()
    }
}

impl Quota {
    fn of(&self, limit: Limit) -> Option<u64> {
        [self.gpus, self.gpu_memory_bytes, self.ports, self.cpus, self.memory_bytes][limit as usize]
    }

    pub(crate) fn validate(&self) -> Result<(), Invalid> {
        if let Some(most) = self.max_waiting.filter(|most| *most > QUEUE_MAX as u64) {
            return Err(Invalid::new("max_waiting", most, format!("at most {QUEUE_MAX}")));
        }
        let unless_zero = |time: Option<Millis>| time.filter(|time| time.0 > 0);
        check_time("max_time", unless_zero(self.max_time))?;
        check_time("max_idle", unless_zero(self.max_idle))?;
        check_time("max_grace", self.max_grace)?;
        self.max_priority.map_or(Ok(()), |priority| check_priority("max_priority", priority))
    }
}

impl Usage {
    fn of(&self, limit: Limit) -> u64 {
        [self.gpus, self.gpu_memory_bytes, self.ports, self.cpus, self.memory_bytes][limit as usize]
    }

    /// Adds or subtracts an allocation. The sums wrap, because the limits allow more GPU memory
    /// than 64 bits can count.
    pub(crate) fn count(&mut self, held: &Allocation, is_added: bool) {
        let change = if is_added { u64::wrapping_add } else { u64::wrapping_sub };
        let bytes = held.gpus.iter().map(|gpu| gpu.memory_bytes).sum();
        self.gpus = change(self.gpus, held.gpus.len() as u64);
        self.gpu_memory_bytes = change(self.gpu_memory_bytes, bytes);
        self.ports = change(self.ports, held.ports.len() as u64);
        self.cpus = change(self.cpus, held.claim.cpus.into());
        self.memory_bytes = change(self.memory_bytes, held.claim.memory_bytes);
    }
}

impl Excess {
    /// Whether the request alone is larger than the quota.
    pub fn is_beyond_quota(&self) -> bool {
        self.wanted > self.allowed
    }
}

impl fmt::Display for Excess {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (unit, show): (_, fn(u64) -> String) = match self.limit {
            Limit::Gpus => ("GPUs", |count| count.to_string()),
            Limit::GpuMemory => ("GPU memory", rounded_size),
            Limit::Ports => ("ports", |count| count.to_string()),
            Limit::Cpus => ("CPUs", |count| count.to_string()),
            Limit::Memory => ("host memory", rounded_size),
        };
        let unit = if self.allowed == 1 { unit.trim_end_matches('s') } else { unit };

        let [allowed, held, wanted] = [self.allowed, self.held, self.wanted].map(show);
        let owner = self.owner.short();
        if self.is_beyond_quota() {
            return write!(f, "the quota of {owner} is {allowed} {unit}; {wanted} requested");
        }
        write!(f, "{owner} holds {held} of {allowed} {unit} of its quota; {wanted} requested")?;
        if let Some(name) = &self.kept_for {
            write!(f, ", and {name} comes first")?;
        }
        Ok(())
    }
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
            own.or(default.filter(|_| is_user)).filter(|time| time.0 > 0)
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
    pub(super) fn is_limited(&self, owner: &Owner) -> bool {
        let quota = self.quota_of(owner);
        Limit::ALL.iter().any(|limit| quota.of(*limit).is_some())
    }

    /// The reason why the quota does not allow claims with this rank now. If several limits are
    /// exceeded, one that the claims exceed on their own is reported, because waiting cannot help
    /// then.
    pub(crate) fn excess(
        &self,
        owner: &Owner,
        claims: &[Arc<Claim>],
        rank: Rank,
    ) -> Option<Excess> {
        if rank.preemptible || !self.is_limited(owner) {
            return None;
        }
        self.excesses(owner, claims, rank)
            .into_iter()
            .min_by_key(|excess| !excess.is_beyond_quota())
    }

    fn excesses(&self, owner: &Owner, claims: &[Arc<Claim>], rank: Rank) -> Vec<Excess> {
        let quota = self.quota_of(owner);
        let usage = self.usage_of(owner);

        // A part of the quota is kept for the owner's earlier heads.
        let queue = &self.queue;
        let over_quota = Limit::ALL.map(|limit| queue.over_quota.first(&(owner.clone(), limit)));
        let reserved = queue.reserved_by.values(owner.clone());
        let ahead = over_quota.into_iter().flatten().filter(|head| *head < rank);
        let ahead = ahead.chain(reserved.take_while(|head| *head < rank));
        let ahead = ahead.map(|head| queue.get(head.arrived)).collect_vec();

        let excesses = Limit::ALL.into_iter().filter_map(|limit| {
            let allowed = quota.of(limit)?;
            let held = usage.of(limit);
            let wanted = self.need(claims, limit);
            let held = if planted::is(Bug::QuotaForgetsHoldings) { 0 } else { held };
            let kept: u64 = ahead.iter().map(|head| self.need(&head.claims, limit)).sum();
            let left = allowed.saturating_sub(held);
            (wanted > left.saturating_sub(kept)).then(|| {
                let first = ahead.iter().find(|head| self.need(&head.claims, limit) > 0);
                let kept_for = first.filter(|_| wanted <= left).map(|head| head.name().clone());
                Excess { owner: owner.clone(), limit, allowed, held, wanted, kept_for }
            })
        });
        excesses.collect()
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
    fn need(&self, claims: &[Arc<Claim>], limit: Limit) -> u64 {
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

    /// Schedules the heads that may have become over quota, or within it, after a change of the
    /// owner's usage or reservations. Of the heads that are over a limit, only the first is
    /// scheduled: if it proceeds, this is called again.
    pub(super) fn schedule_quota(&mut self, owner: &Owner) {
        if !self.is_limited(owner) {
            return;
        }
        for limit in Limit::ALL {
            if let Some(head) = self.queue.over_quota.first(&(owner.clone(), limit)) {
                self.queue.scans.schedule_head(head);
            }
        }
        if let Some(first) = self.queue.reserved_by.first(owner) {
            self.queue.scans.schedule(Scan::Owner(owner.clone()), first);
        }
    }
}

impl QueueSearch<'_> {
    /// Finds a place for shares on GPUs on which their owner already is, if only its quota of GPUs
    /// forbids other ones. Earlier heads of the owner that are over quota go first, because new
    /// shares could keep these GPUs forever.
    pub(crate) fn fit_on_own_gpus(self, budget: &mut Budget) -> Option<Vec<Place>> {
        let QueueSearch { state, claims, owner, rank, .. } = self;
        let claim = single_share(claims)?;
        let mut waiting =
            Limit::ALL.iter().filter_map(|l| state.queue.over_quota.first(&(owner.clone(), *l)));
        let is_only_gpus =
            |excess: &Excess| excess.limit == Limit::Gpus && excess.held <= excess.allowed;
        if waiting.any(|head| head < rank)
            || !state.excesses(owner, claims, rank).iter().all(is_only_gpus)
        {
            return None;
        }

        let own = (owner.clone(), false);
        let first = claim.placement.worker().cloned();
        let shared = state
            .indexes
            .shares
            .range((own.clone(), first.unwrap_or_else(WorkerName::lowest), 0)..);
        let shared = shared.take_while(|((of, ..), _)| *of == own).take(PLACEMENT_CANDIDATES_MAX);
        let mut workers = shared
            .filter_map(|((_, name, _), _)| state.worker(name))
            .dedup_by(|a, b| a.name == b.name);

        workers.find_map(|worker| {
            budget.spend(COPY_STEPS);
            if worker.phase != WorkerPhase::Ready || !claim.placement.accepts(worker) {
                return None;
            }

            // All GPUs without a share of the owner count as full.
            let mut view = self.view(worker, budget).into_owned();
            for gpu in &mut view.gpus {
                let share = (own.clone(), worker.name.clone(), gpu.index);
                if !state.indexes.shares.contains_key(&share) {
                    gpu.held_bytes = gpu.capacity_bytes;
                }
            }
            place_among(state, vec![view], claims, budget).ok()
        })
    }
}

/// The only claim, if it requests shares and no whole GPUs.
pub(super) fn single_share(claims: &[Arc<Claim>]) -> Option<&Claim> {
    let [claim] = claims else { return None };
    claim.gpus.as_ref()?.which.shares().all(|share| share != GpuShare::Exclusive).then_some(claim)
}

impl Change<'_> {
    /// Replaces the quota of an owner, or the default quota. A lower quota ends nothing.
    pub(crate) fn set_quota(
        &mut self,
        owner: Option<&Owner>,
        quota: Quota,
    ) -> Result<Outcome, Refusal> {
        let Quotas { default, by_owner, .. } = &mut self.state.quotas;
        let before = match owner {
            None => Some(std::mem::replace(default, quota)),
            Some(owner) if quota == Quota::default() => by_owner.remove(owner),
            Some(owner) => {
                let more = usize::from(!by_owner.contains_key(owner));
                check_room("quotas", by_owner.len(), more, QUOTAS_MAX)?;
                by_owner.insert(owner.clone(), quota)
            }
        };
        if before.unwrap_or_default() != quota {
            self.events.push(Event::Quota(owner.cloned()));
        }
        Ok(Outcome::QuotaSet)
    }

    /// Refuses a time limit for GPUs above that of the quota.
    pub(crate) fn check_max_time(
        &self,
        owner: &Owner,
        by: Option<&str>,
        time: Option<Millis>,
    ) -> Result<(), Refusal> {
        match time.and_then(|time| Some((time, self.state.quota_for(owner, by).max_time?))) {
            Some((time, most)) if time > most => Err(Refusal::Denied {
                caller: owner.as_str().into(),
                what: format!("can hold GPUs for up to {most}, and not {time}"),
            }),
            _ => Ok(()),
        }
    }

    /// Checks the priority of an `Update`. An operator may exceed the owner's quota.
    pub(crate) fn check_new_priority(
        &self,
        owner: &Owner,
        new: Option<i32>,
    ) -> Result<(), Refusal> {
        new.filter(|_| !self.is_by_operator())
            .map_or(Ok(()), |new| self.check_max_priority(owner, new))
    }

    /// Refuses a priority above that of the owner's quota. Without one, an ordinary Unix user can
    /// use at most 0.
    pub(crate) fn check_max_priority(&self, owner: &Owner, priority: i32) -> Result<(), Refusal> {
        let is_ordinary = self.caller.is_some_and(|caller| caller.is_limited_to_own());
        match self.state.quota_of(owner).max_priority.or(is_ordinary.then_some(0)) {
            Some(most) if priority > most => Err(Refusal::Denied {
                caller: owner.as_str().into(),
                what: format!("can use priorities up to {most}, and not {priority}"),
            }),
            _ => Ok(()),
        }
    }
}
