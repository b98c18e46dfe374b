//! The indexes over workers and allocations, which keep commands and queries fast.

use std::collections::BTreeSet;

use imbl::{OrdMap, OrdSet};
use itertools::Itertools as _;
use smol_str::SmolStr;

use super::accounts::{AccountCounts, Cap};
use super::addresses::{self, Site, comparable};
use super::fallbacks::{Carrier, FallbackIndex};
use super::free_index::FreeIndex;
use super::label_index::LabelIndex;
use super::server_usage::ServerUsage;
use super::servers::{ReconciledServers, ServerCounts};
use super::worker::{Worker, WorkerPhase, same_spec};
use crate::values::allocation::{Allocation, Lease};
use crate::values::gpu_filter::GpuKind;
use crate::values::lifecycle::Phase;
use crate::values::names::{InstanceName, Millis, Revision, WorkerName};
use crate::values::owner::Owner;
use crate::values::quota::Usage;
use crate::values::vacancy::{OwnedSlot, Vacancy};
use crate::values::worker_spec::{WorkerIdentity, uuids};

/// Indexes over workers and allocations. They are derived from the maps of the
/// [`State`](crate::State), so a snapshot does not contain them.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct Indexes {
    pub free: FreeIndex,
    /// The number of GPUs of each kind, on all workers.
    pub gpu_kinds: OrdMap<GpuKind, u64>,
    /// The number of GPUs of each model, on all workers.
    pub gpu_models: OrdMap<SmolStr, u64>,
    /// The worker that has the GPU with this UUID.
    pub gpu_owner: OrdMap<String, WorkerName>,
    /// The boot id and the inode number of the network namespace of each worker with an agent.
    /// Several workers have the same pair if the kernel has reused the number of a namespace that
    /// has ended.
    pub namespaces: OrdSet<(String, u64, WorkerName)>,
    /// The port ranges of all workers, ordered by address. It does not contain loopback addresses.
    pub sites: OrdSet<Site>,
    /// The same for the addresses that workers advertise.
    pub advertised: OrdSet<Site>,
    /// The addresses at which the ranges of two workers overlap (see `shared_ports.rs`).
    pub contested_addresses: OrdSet<SmolStr>,
    /// The workers that are not `Ready`.
    pub not_ready: OrdSet<WorkerName>,
    pub in_phase_reserved: OrdSet<InstanceName>,
    /// The allocations in the phase `Lingering`.
    pub lingering: OrdSet<InstanceName>,
    /// The allocations that are expected to end soon.
    pub leaving: OrdSet<InstanceName>,
    /// The overdue allocations that do not linger: they were asked to end, and their holders have
    /// not released them.
    pub overdue: OrdSet<InstanceName>,
    /// The allocations with an unhealthy mark, except those that are starting, draining or
    /// stopping.
    pub unhealthy: OrdSet<InstanceName>,
    /// The slot, the revision of the grant and the name of each allocation that occupies a slot.
    pub occupants: OrdSet<(InstanceName, Revision, InstanceName)>,
    /// The restartable allocations that are expected to end soon, by slot.
    pub outgoing: OrdSet<(InstanceName, InstanceName)>,
    /// The slot and the name of each allocation that has a slot, and is out of contact.
    pub out_of_contact: OrdSet<(InstanceName, InstanceName)>,
    /// The slots that have an allocation which is exempt from the quota.
    pub exempt_slots: OrdSet<OwnedSlot>,
    /// Counts the vacancies, and the allocations that were not asked to end.
    pub servers: ServerCounts,
    pub reconciled: ReconciledServers,
    pub labels: LabelIndex,
    /// The vacancies on each worker that has any.
    pub vacancies_on: OrdMap<WorkerName, OrdSet<OwnedSlot>>,
    /// The vacancies by each of their [names](Vacancy::names).
    pub vacancies_named: OrdMap<String, OrdSet<OwnedSlot>>,
    /// The vacancies by their expiry on the cluster clock.
    pub vacancy_ends: OrdSet<(Millis, OwnedSlot)>,
    pub fallbacks: FallbackIndex,
    /// The preemptible allocations by gang.
    pub preemptible: OrdSet<(Revision, InstanceName)>,
    /// The number of preemptible allocations on each worker that has any.
    pub preemptible_on: OrdMap<WorkerName, u64>,
    /// The sum of each owner's vacancies, and of its allocations that are neither preemptible nor
    /// exempt.
    pub usage: OrdMap<Owner, Usage>,
    /// The part of `usage` that belongs to services.
    pub server_usage: ServerUsage,
    /// The sum of each owner's preemptible allocations.
    pub preemptible_usage: OrdMap<Owner, Usage>,
    /// The number of shares that an owner has of a GPU. The owner is paired with whether the shares
    /// are preemptible.
    pub shares: OrdMap<((Owner, bool), WorkerName, u32), u64>,
    /// The number of an owner's shares beyond the first of each GPU.
    pub repeated_gpus: OrdMap<(Owner, bool), u64>,
    /// The allocations and leases of each Unix account.
    pub accounts: AccountCounts,
    /// The number of allocations with GPUs or CPUs. The queue needs their ages, so the clock runs
    /// while one exists.
    pub compute_holders: usize,
    /// The number of allocations with GPUs and without a slot, by the revision of their grant.
    pub gpu_jobs: OrdMap<Revision, u64>,
    /// The allocations whose time limit has yet to stop them, by their end on the cluster clock.
    pub ends: OrdSet<(Millis, InstanceName)>,
    /// The allocations that may still be evicted for a quota, by their deadlines.
    pub quota_deadlines: OrdSet<(Millis, InstanceName)>,
    /// The names that have a tombstone, oldest first.
    pub tombstones_by_age: OrdSet<(Revision, InstanceName)>,
}

impl Indexes {
    /// Replaces the entries of the allocation `old` with those of `new`.
    pub(crate) fn replace_allocation(
        &mut self,
        old: Option<&Allocation>,
        new: Option<&Allocation>,
    ) {
        let occupancy = |held: &Allocation| {
            Some((held.occupied_slot()?.clone(), held.grant.gang, held.name().clone()))
        };
        if let Some(entry) = old.and_then(occupancy) {
            self.occupants.remove(&entry);
        }
        if let Some(entry) = new.and_then(occupancy) {
            self.occupants.insert(entry);
        }

        let update_by_slot = |set: &mut OrdSet<_>, belongs: fn(&Allocation) -> bool| {
            let entry = |held: &Allocation| {
                let slot = held.claim.slot.as_ref().filter(|_| belongs(held))?;
                Some((slot.clone(), held.name().clone()))
            };
            if let Some(entry) = old.and_then(entry) {
                set.remove(&entry);
            }
            set.extend(new.and_then(entry));
        };
        update_by_slot(&mut self.outgoing, |held| held.is_restartable() && held.is_leaving());
        update_by_slot(&mut self.out_of_contact, Allocation::is_out_of_contact);

        self.reconciled.replace(old, new);
        self.labels.replace(old, new);

        let Some(held) = new.or(old) else { return };
        let [was_server, is_server] = [old, new].map(|held| held.is_some_and(|h| h.stop.is_none()));
        if was_server != is_server {
            self.servers.count(&held.owner, &held.claim, &held.worker, is_server);
        }

        let update = |set: &mut OrdSet<InstanceName>, belongs: fn(&Allocation) -> bool| {
            let was_member = old.is_some_and(belongs);
            let is_member = new.is_some_and(belongs);
            if is_member && !was_member {
                set.insert(held.name().clone());
            } else if was_member && !is_member {
                set.remove(held.name());
            }
        };
        update(&mut self.in_phase_reserved, |held| held.phase() == Phase::Reserved);
        update(&mut self.lingering, |held| held.phase() == Phase::Lingering);
        update(&mut self.leaving, Allocation::is_leaving);
        update(&mut self.overdue, |held| held.overdue && held.phase() != Phase::Lingering);
        update(&mut self.unhealthy, |held| {
            let has_failed = held.unhealthy.as_ref().is_some_and(|mark| !mark.starting);
            has_failed && held.draining.is_none() && held.stop.is_none()
        });

        if let Some(end) = old.and_then(Allocation::pending_end) {
            self.ends.remove(&(end, held.name().clone()));
        }
        if let Some(end) = new.and_then(Allocation::pending_end) {
            self.ends.insert((end, held.name().clone()));
        }

        if let Some(deadline) = old.and_then(Allocation::pending_quota_deadline) {
            self.quota_deadlines.remove(&(deadline, held.name().clone()));
        }
        if let Some(deadline) = new.and_then(Allocation::pending_quota_deadline) {
            self.quota_deadlines.insert((deadline, held.name().clone()));
        }

        let exempt_slot = |held: &Allocation| held.is_exempt().then(|| held.owned_slot())?;
        if let Some(slot) = old.and_then(exempt_slot) {
            self.exempt_slots.remove(&slot);
        }
        if let Some(slot) = new.and_then(exempt_slot) {
            self.exempt_slots.insert(slot);
        }
        let versions = [(old, false), (new, true)];
        for (held, is_present) in versions {
            if let Some(held) = held
                && let Some(fallback) = held.fallback()
            {
                self.fallbacks.set(fallback, &Carrier::Server(held.name().clone()), is_present);
            }
        }

        let counting = |held: &Allocation| (held.is_exempt(), held.fallback().is_some());
        if old.map(counting) != new.map(counting) {
            for (held, is_added) in versions {
                if let Some(held) = held.filter(|held| !held.is_exempt()) {
                    self.count_usage(held, is_added);
                }
            }
        }

        // The owner and the amounts of an allocation never change.
        if old.is_some() && new.is_some() {
            return;
        }
        self.count_holder(held, new.is_some());

        match (held.preemptible_gang(), new) {
            (Some(gang), Some(_)) => {
                self.preemptible.insert((gang, held.name().clone()));
                *self.preemptible_on.entry(held.worker.clone()).or_default() += 1;
            }
            (Some(gang), None) => {
                self.preemptible.remove(&(gang, held.name().clone()));
                count_down(&mut self.preemptible_on, &held.worker);
            }
            (None, _) => {}
        }
    }

    pub(crate) fn add_vacancy(&mut self, vacancy: &Vacancy) {
        self.vacancies_on.entry(vacancy.ended.worker.clone()).or_default().insert(vacancy.key());
        self.vacancy_ends.insert((vacancy.until, vacancy.key()));
        for name in vacancy.names() {
            self.vacancies_named.entry(name).or_default().insert(vacancy.key());
        }
        self.count_vacancy(vacancy, true);
    }

    pub(super) fn remove_vacancy(&mut self, vacancy: &Vacancy) {
        let on_worker = &mut self.vacancies_on[&vacancy.ended.worker];
        on_worker.remove(&vacancy.key());
        if on_worker.is_empty() {
            self.vacancies_on.remove(&vacancy.ended.worker);
        }
        self.vacancy_ends.remove(&(vacancy.until, vacancy.key()));
        for name in vacancy.names() {
            if let Some(slots) = self.vacancies_named.get_mut(&name) {
                slots.remove(&vacancy.key());
                if slots.is_empty() {
                    self.vacancies_named.remove(&name);
                }
            }
        }
        self.count_vacancy(vacancy, false);
    }

    fn count_vacancy(&mut self, vacancy: &Vacancy, is_added: bool) {
        let ended = &vacancy.ended;
        if let Some(fallback) = ended.fallback() {
            self.fallbacks.set(fallback, &Carrier::Vacancy(vacancy.key()), is_added);
        }
        self.servers.count(&ended.owner, &ended.claim, &ended.worker, is_added);
        self.count_holder(ended, is_added);
        self.count_usage(ended, is_added);
    }

    /// Adds an allocation to the sums of its owner, or subtracts it.
    pub(crate) fn count_usage(&mut self, held: &Allocation, is_added: bool) {
        self.server_usage.count(held, is_added);
        self.count_shares(held, is_added);

        let usages =
            if held.grant.preemptible { &mut self.preemptible_usage } else { &mut self.usage };
        let usage = usages.entry(held.owner.clone()).or_default();
        usage.count(held, is_added);
        if *usage == Usage::default() {
            usages.remove(&held.owner);
        }
    }

    pub(crate) fn count_lease(&mut self, lease: &Lease, is_added: bool) {
        self.accounts.count(lease.owner.as_ref(), &[(Cap::Leases, 1)], is_added);
    }

    /// Adds an allocation to the counts of its account and of the cluster, or subtracts it.
    fn count_holder(&mut self, held: &Allocation, is_added: bool) {
        let amounts = Cap::of_claims(std::slice::from_ref(&held.claim));
        self.accounts.count(held.grant.by.as_ref(), &amounts, is_added);

        let one = usize::from(held.computes());
        self.compute_holders =
            if is_added { self.compute_holders + one } else { self.compute_holders - one };
        if !held.gpus.is_empty() && held.claim.slot.is_none() {
            count(&mut self.gpu_jobs, &held.grant.gang, is_added);
        }
    }

    fn count_shares(&mut self, held: &Allocation, is_added: bool) {
        for gpu in held.gpus.iter().filter(|gpu| !gpu.exclusive) {
            let owner = (held.owner.clone(), held.grant.preemptible);
            let key = (owner.clone(), held.worker.clone(), gpu.index);
            let shares_before = self.shares.get(&key).copied().unwrap_or(0);
            count(&mut self.shares, &key, is_added);
            if shares_before > u64::from(!is_added) {
                count(&mut self.repeated_gpus, &owner, is_added);
            }
        }
    }

    /// Replaces the entries of the worker `old` with those of `new`. Indexes whose values are the
    /// same are not touched.
    pub(crate) fn replace(&mut self, old: Option<&Worker>, new: Option<&Worker>) {
        let is_unready = |worker: &&Worker| worker.phase != WorkerPhase::Ready;
        if let Some(old) = old.filter(is_unready) {
            self.not_ready.remove(&old.name);
        }
        if let Some(new) = new.filter(is_unready) {
            self.not_ready.insert(new.name.clone());
        }

        self.free.replace(old, new);
        if same_spec(old, new) {
            return;
        }

        if let Some(old) = old {
            for uuid in uuids(&old.spec) {
                self.gpu_owner.remove(uuid);
            }
            for kind in old.spec.gpu_kinds() {
                count_down(&mut self.gpu_models, &kind.model);
                count_down(&mut self.gpu_kinds, &kind);
            }
            if let Some(identity) = &old.spec.identity {
                self.namespaces.remove(&namespace_key(identity, &old.name));
            }
            for site in sites(old) {
                self.sites.remove(&site);
            }
            for site in advertised_sites(old) {
                self.advertised.remove(&site);
            }
        }

        if let Some(new) = new {
            for uuid in uuids(&new.spec) {
                self.gpu_owner.insert(uuid.clone(), new.name.clone());
            }
            for kind in new.spec.gpu_kinds() {
                *self.gpu_models.entry(kind.model.clone()).or_default() += 1;
                *self.gpu_kinds.entry(kind).or_default() += 1;
            }
            if let Some(identity) = &new.spec.identity {
                self.namespaces.insert(namespace_key(identity, &new.name));
            }
            self.sites.extend(sites(new));
            self.advertised.extend(advertised_sites(new));
        }

        let specs = old.into_iter().chain(new).map(|worker| &worker.spec);
        let changed = specs.flat_map(|spec| [&spec.address, &spec.advertise_address]);
        for address in changed.filter_map(|address| comparable(address)).collect::<BTreeSet<_>>() {
            if self.has_overlap_at(&address) {
                self.contested_addresses.insert(address);
            } else {
                self.contested_addresses.remove(&address);
            }
        }
    }

    /// The sites are ordered by their first ports. So if any of them overlap, two adjacent ones do.
    fn has_overlap_at(&self, address: &str) -> bool {
        let all =
            addresses::at(&self.sites, address).merge(addresses::at(&self.advertised, address));
        all.dedup().tuple_windows().any(|(low, high)| high.first <= low.last)
    }
}

/// Adds or subtracts one. A key without a count is absent.
pub(crate) fn count<K: Ord + Clone>(counts: &mut OrdMap<K, u64>, key: &K, is_added: bool) {
    if is_added {
        *counts.entry(key.clone()).or_default() += 1;
    } else {
        count_down(counts, key);
    }
}

/// Subtracts one from a count, and removes it at 0.
pub(super) fn count_down<K: Ord + Clone>(counts: &mut OrdMap<K, u64>, key: &K) {
    match counts.get_mut(key) {
        Some(count @ 2..) => *count -= 1,
        _ => {
            counts.remove(key);
        }
    }
}

/// The port ranges of a worker with its address. Empty if the address is not compared between
/// workers.
pub(crate) fn sites(worker: &Worker) -> impl Iterator<Item = Site> + '_ {
    sites_with(&worker.spec.address, worker)
}

/// Like [`sites`], with the address that the worker advertises.
pub(crate) fn advertised_sites(worker: &Worker) -> impl Iterator<Item = Site> + '_ {
    sites_with(&worker.spec.advertise_address, worker)
}

fn sites_with<'a>(address: &str, worker: &'a Worker) -> impl Iterator<Item = Site> + use<'a> {
    comparable(address).filter(|address| !address.is_empty()).into_iter().flat_map(move |address| {
        worker.spec.ranges.iter().map(move |range| Site {
            address: address.clone(),
            first: range.first.get(),
            last: range.last.get(),
            worker: worker.name.clone(),
        })
    })
}

pub(crate) fn namespace_key(
    identity: &WorkerIdentity,
    owner: &WorkerName,
) -> (String, u64, WorkerName) {
    (identity.boot_id.clone(), identity.namespace, owner.clone())
}
