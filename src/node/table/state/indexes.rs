//! The indexes over workers and allocations, which keep commands and queries fast.

use std::sync::Arc;

use imbl::{OrdMap, OrdSet};
use smol_str::SmolStr;

use super::accounts::{AccountCounts, Cap};
use super::addresses::{Site, comparable};
use super::free_capacity::{Entries, Free, FreeAmount, Resource};
use super::worker::{Worker, WorkerPhase};
use crate::values::allocation::{Allocation, Lease};
use crate::values::gpu_filter::GpuKind;
use crate::values::lifecycle::Phase;
use crate::values::names::{InstanceName, LabelKey, LabelValue, Millis, Revision, WorkerName};
use crate::values::owner::Owner;
use crate::values::quota::Usage;
use crate::values::vacancy::{OwnedSlot, Vacancy};
use crate::values::worker_spec::{WorkerIdentity, uuids};

/// Indexes over workers and allocations. They are derived from the maps of the
/// [`State`](crate::State), so a snapshot does not contain them.
///
/// # Index of free capacity
///
/// A claim with a selector finds its worker through `by_free`. A claim that names its worker does
/// not need this index, and one worker may change many times before a selector is used. So a change
/// does not update `by_free`, but adds the worker to `stale`. Before `by_free` is read,
/// `State::refresh_free_index` brings it up to date.
///
/// The number of stale entries is limited by [`STALE_SCOPES_MAX`], which bounds the time of that
/// update. A worker beyond the limit is updated in `by_free` immediately (decision 25).
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct Indexes {
    /// The `Ready` workers ordered by free capacity, for each resource: one set of all workers, and
    /// one for each label. It is correct except for the workers in `stale`.
    pub by_free: OrdMap<(IndexScope, Resource), OrdSet<(FreeAmount, WorkerName)>>,
    /// The workers whose entries in `by_free` are outdated, with the values that `by_free` has for
    /// them.
    pub stale: OrdMap<WorkerName, Free>,
    /// The number of scopes of all stale workers, which is the number of entries to update for each
    /// resource.
    pub stale_scopes: usize,
    /// The number of immediate updates since `by_free` was last brought up to date.
    pub immediate_moves: usize,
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
    /// The workers that are not `Ready`.
    pub not_ready: OrdSet<WorkerName>,
    /// The allocations in the phase `Reserved`.
    pub reserved: OrdSet<InstanceName>,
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
    pub outgoing: OrdSet<(OwnedSlot, InstanceName)>,
    /// The vacancies on each worker that has any.
    pub vacancies_on: OrdMap<WorkerName, OrdSet<OwnedSlot>>,
    /// The vacancies by their expiry on the cluster clock.
    pub vacancy_ends: OrdSet<(Millis, OwnedSlot)>,
    /// The preemptible allocations by gang.
    pub preemptible: OrdSet<(Revision, InstanceName)>,
    /// The number of preemptible allocations on each worker that has any.
    pub preemptible_on: OrdMap<WorkerName, u64>,
    /// The sum of each owner's vacancies, and of its allocations that are not preemptible.
    pub usage: OrdMap<Owner, Usage>,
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
    /// The names that have a tombstone, oldest first.
    pub tombstones_by_age: OrdSet<(Revision, InstanceName)>,
}

/// The highest value of `Indexes::stale_scopes`. To bring `by_free` up to date takes one to three
/// microseconds for each scope, and the next command waits for it.
pub(crate) const STALE_SCOPES_MAX: usize = 8192;

/// The index is refreshed after this many immediate updates for each stale worker. A refresh
/// empties `stale`, so that workers which change often can be deferred again. At worst it adds a
/// quarter to the cost of the immediate updates.
pub(super) const MOVED_AT_ONCE_PER_STALE: usize = 4;

/// The workers that one index covers: all, or those with a specific label.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum IndexScope {
    All,
    Label(LabelKey, LabelValue),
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

        let outgoing = |held: &Allocation| {
            if !held.is_restartable() || !held.is_leaving() {
                return None;
            }
            Some((held.owned_slot()?, held.name().clone()))
        };
        if let Some(entry) = old.and_then(outgoing) {
            self.outgoing.remove(&entry);
        }
        if let Some(entry) = new.and_then(outgoing) {
            self.outgoing.insert(entry);
        }

        let Some(held) = new.or(old) else { return };
        let update = |set: &mut OrdSet<InstanceName>, belongs: fn(&Allocation) -> bool| {
            let was_member = old.is_some_and(belongs);
            let is_member = new.is_some_and(belongs);
            if is_member && !was_member {
                set.insert(held.name().clone());
            } else if was_member && !is_member {
                set.remove(held.name());
            }
        };
        update(&mut self.reserved, |held| held.phase() == Phase::Reserved);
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

        // The owner and the amounts of an allocation never change.
        if old.is_some() && new.is_some() {
            return;
        }
        self.count_usage(held, new.is_some());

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
        self.count_usage(&vacancy.ended, true);
    }

    pub(super) fn remove_vacancy(&mut self, vacancy: &Vacancy) {
        let on_worker = &mut self.vacancies_on[&vacancy.ended.worker];
        on_worker.remove(&vacancy.key());
        if on_worker.is_empty() {
            self.vacancies_on.remove(&vacancy.ended.worker);
        }
        self.vacancy_ends.remove(&(vacancy.until, vacancy.key()));
        self.count_usage(&vacancy.ended, false);
    }

    /// Adds an allocation to the sums of its owner and its account, or subtracts it.
    fn count_usage(&mut self, held: &Allocation, is_added: bool) {
        self.count_compute(held, is_added);
        let amounts = Cap::of_claims(std::slice::from_ref(&held.claim));
        self.accounts.count(held.grant.by.as_ref(), &amounts, is_added);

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

    /// Adds or subtracts the GPUs and CPUs of an allocation.
    fn count_compute(&mut self, held: &Allocation, is_added: bool) {
        let one = usize::from(held.computes());
        self.compute_holders =
            if is_added { self.compute_holders + one } else { self.compute_holders - one };
        if !held.gpus.is_empty() && held.claim.slot.is_none() {
            count(&mut self.gpu_jobs, &held.grant.gang, is_added);
        }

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

        self.replace_free(old, new);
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
    }

    /// Records that the free capacity of a worker has changed from `before` to `after`.
    ///
    /// Usually the worker becomes stale. It stops being stale once its capacity is again the one in
    /// `by_free`, as after a grant and its release.
    pub(super) fn free_changed(&mut self, worker: &Worker, before: Free, after: Free) {
        if let Some(indexed) = self.stale.get(&worker.name) {
            if *indexed == after {
                self.stale.remove(&worker.name);
                self.stale_scopes -= scope_count(worker);
            }
            return;
        }
        let scopes = self.stale_scopes + scope_count(worker);
        if scopes > STALE_SCOPES_MAX {
            self.immediate_moves += 1;
            return self.move_free(Some((worker, before)), Some((worker, after)));
        }
        self.stale.insert(worker.name.clone(), before);
        self.stale_scopes = scopes;
    }

    /// Replaces the entries in `by_free` of the worker `old` with those of `new`. Afterwards the
    /// worker is not stale.
    pub(super) fn replace_free(&mut self, old: Option<&Worker>, new: Option<&Worker>) {
        let mut indexed_free = |worker: &Worker| match self.stale.remove(&worker.name) {
            Some(free) => {
                self.stale_scopes -= scope_count(worker);
                free
            }
            None => Free::on(worker),
        };
        let old = old.map(|worker| (worker, indexed_free(worker)));
        self.move_free(old, new.map(|worker| (worker, Free::on(worker))));
    }

    /// Moves a worker within `by_free`. `old` must have the values that the index has now.
    fn move_free(&mut self, old: Option<(&Worker, Free)>, new: Option<(&Worker, Free)>) {
        let is_same_spec = same_spec(old.as_ref().map(|s| s.0), new.as_ref().map(|s| s.0));
        let has_same_gpus = matches!((&old, &new), (Some((_, old)), Some((_, new)))
            if is_same_spec && old.has_same_gpus(new));
        let entries = |side: &Option<(&Worker, Free)>| match side {
            None => Entries::new(),
            Some((_, free)) if has_same_gpus => free.entries_without_gpus(),
            Some((worker, free)) => free.entries(&worker.spec),
        };
        let (before, after) = (entries(&old), entries(&new));
        let stays = |entry: &&_| is_same_spec && before.contains(entry) && after.contains(entry);

        if let Some((worker, _)) = old {
            for (resource, amount) in before.iter().filter(|entry| !stays(entry)) {
                for scope in scopes(worker) {
                    self.remove_free((scope, resource.clone()), &(*amount, worker.name.clone()));
                }
            }
        }

        if let Some((worker, _)) = new {
            for (resource, amount) in after.iter().filter(|entry| !stays(entry)) {
                for scope in scopes(worker) {
                    let set = self.by_free.entry((scope, resource.clone())).or_default();
                    set.insert((*amount, worker.name.clone()));
                }
            }
        }
    }

    fn remove_free(&mut self, key: (IndexScope, Resource), entry: &(FreeAmount, WorkerName)) {
        let emptied = self.by_free.get_mut(&key).is_some_and(|set| {
            set.remove(entry);
            set.is_empty()
        });
        if emptied {
            self.by_free.remove(&key);
        }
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

/// The scopes that a worker belongs to.
pub(crate) fn scopes(worker: &Worker) -> impl Iterator<Item = IndexScope> + '_ {
    let labels = worker.spec.labels.iter();
    std::iter::once(IndexScope::All)
        .chain(labels.map(|(k, v)| IndexScope::Label(k.clone(), v.clone())))
}

fn same_spec(old: Option<&Worker>, new: Option<&Worker>) -> bool {
    old.zip(new).is_some_and(|(old, new)| Arc::ptr_eq(&old.spec, &new.spec))
}

fn scope_count(worker: &Worker) -> usize {
    1 + worker.spec.labels.len()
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
