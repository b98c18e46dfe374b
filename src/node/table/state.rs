//! The state of the replicated table, and the indexes that keep commands and queries fast.
//!
//! [`State`] stores workers, allocations and leases in ordered persistent maps. Two of its parts
//! are derived:
//!
//! - `Indexes` answers questions that would need a walk over all workers or allocations, for
//!   example which workers have 4 GiB of free GPU memory. Every method that changes a map also
//!   updates the indexes.
//! - A lease and a worker list the names of their allocations.

use std::collections::BTreeSet;
use std::sync::Arc;

use imbl::{OrdMap, OrdSet};
use smol_str::SmolStr;

use super::access::AccessTokens;
use super::accounts::{AccountCounts, Cap};
use super::address::{self, Site, comparable};
use super::allocation::{Allocation, Lease, Phase, Tombstone};
use super::certificates::{CertificateRecord, Certificates};
use super::demand::Demand;
use super::fence::Fence;
use super::free::{Entries, Free, FreeAmount, Resource};
use super::gpu_filter::GpuKind;
use super::levels::FEATURE_LEVEL;
use super::limits::TOMBSTONES_MAX;
use super::name::{InstanceName, LabelKey, LabelValue, LeaseId, Millis, Revision, WorkerName};
use super::predecessor::Predecessor;
use super::queue::{Owner, Queue, Quotas, Usage};
use super::sizing::Sizing;
use super::time::Clock;
use super::worker::{RangeSpec, Specs, Worker, WorkerIdentity, WorkerPhase, WorkerSpec};

/// The data that all replicas agree on, and the indexes derived from it.
///
/// A clone is O(1) and does not change with the original, because the maps share their structure.
/// Snapshots, listings and digests are computed from such clones while [`apply()`](super::apply())
/// continues.
#[derive(Debug, Clone)]
pub struct State {
    /// Selects the rules of [`apply()`](super::apply()). A command raises it, so that all replicas
    /// switch at the same log entry.
    pub feature_level: u32,
    /// The revision of the last change.
    pub revision: Revision,
    pub(super) workers: OrdMap<WorkerName, Arc<Worker>>,
    pub(super) allocations: OrdMap<InstanceName, Arc<Allocation>>,
    pub(super) leases: OrdMap<LeaseId, Arc<Lease>>,
    /// How allocations ended that their holders did not release: the newest [`TOMBSTONES_MAX`]. A
    /// name loses its tombstone when it is allocated again.
    pub(super) tombstones: OrdMap<InstanceName, Tombstone>,
    /// The uids whose allocations have ended.
    pub(super) fence: Fence,
    /// All node ids that were ever members of the cluster, each with the incarnation that it is
    /// bound to. Another node can never use the same id. The incarnation is empty until the node
    /// has reported it.
    pub(super) members: OrdMap<u64, String>,
    pub(super) predecessors: Arc<[Predecessor]>,
    pub(super) access_tokens: AccessTokens,
    /// `None` until it is set.
    pub(super) sizing: Option<Sizing>,
    pub(super) demand: Demand,
    pub(super) certificates: Certificates,
    /// The label keys that an operator has set on any worker. Agents cannot set them.
    pub(super) operator_labels: OrdSet<LabelKey>,
    pub(super) queue: Queue,
    pub(super) quotas: Quotas,
    pub(super) clock: Clock,
    pub(super) indexes: Indexes,
}

/// Indexes over workers and allocations. They are derived from the maps of the [`State`], so a
/// snapshot does not contain them.
///
/// # Index of free capacity
///
/// A claim with a selector finds its worker through `by_free`. A claim that names its worker does
/// not need this index, and one worker may change many times before a selector is used. So a change
/// does not update `by_free`, but adds the worker to `stale`. Before `by_free` is read,
/// `State::refresh_free_index` brings it up to date.
///
/// The number of stale entries is limited by [`STALE_SCOPES_MAX`], which bounds the time of that
/// update. A worker beyond the limit is updated in `by_free` immediately (decision 16).
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) struct Indexes {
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
    /// The name of the allocation that occupies each slot.
    pub occupants: OrdMap<InstanceName, InstanceName>,
    /// The preemptible allocations by gang.
    pub preemptible: OrdSet<(Revision, InstanceName)>,
    /// The number of preemptible allocations on each worker that has any.
    pub preemptible_on: OrdMap<WorkerName, u64>,
    /// The sum of each owner's allocations that are not preemptible.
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
    /// The allocations whose time limit has yet to stop them, by their end on the cluster clock.
    pub ends: OrdSet<(Millis, InstanceName)>,
    /// The names that have a tombstone, oldest first.
    pub tombstones_by_age: OrdSet<(Revision, InstanceName)>,
}

/// The highest value of `Indexes::stale_scopes`. To bring `by_free` up to date takes one to three
/// microseconds for each scope, and the next command waits for it.
pub(super) const STALE_SCOPES_MAX: usize = 8192;
/// The index is refreshed after this many immediate updates for each stale worker. A refresh
/// empties `stale`, so that workers which change often can be deferred again. At worst it adds a
/// quarter to the cost of the immediate updates.
const MOVED_AT_ONCE_PER_STALE: usize = 4;

/// The workers that one index covers: all, or those with a specific label.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum IndexScope {
    All,
    Label(LabelKey, LabelValue),
}

impl Default for State {
    fn default() -> Self {
        State {
            feature_level: FEATURE_LEVEL,
            revision: Revision(0),
            workers: OrdMap::new(),
            allocations: OrdMap::new(),
            leases: OrdMap::new(),
            tombstones: OrdMap::new(),
            fence: Fence::default(),
            members: OrdMap::new(),
            predecessors: Arc::default(),
            access_tokens: AccessTokens::default(),
            sizing: None,
            demand: Demand::default(),
            certificates: Certificates::default(),
            operator_labels: OrdSet::new(),
            queue: Queue::default(),
            quotas: Quotas::default(),
            clock: Clock::default(),
            indexes: Indexes::default(),
        }
    }
}

/// Compares only the replicated data. Replicas may have updated their indexes at different times.
impl PartialEq for State {
    fn eq(&self, other: &State) -> bool {
        let State {
            feature_level,
            revision,
            workers,
            allocations,
            leases,
            tombstones,
            fence,
            members,
            predecessors,
            access_tokens,
            sizing,
            demand,
            certificates,
            operator_labels,
            queue,
            quotas,
            clock,
            indexes: _,
        } = self;

        *feature_level == other.feature_level
            && *revision == other.revision
            && *workers == other.workers
            && *allocations == other.allocations
            && *leases == other.leases
            && *tombstones == other.tombstones
            && *fence == other.fence
            && *members == other.members
            && *predecessors == other.predecessors
            && *access_tokens == other.access_tokens
            && *sizing == other.sizing
            && *demand == other.demand
            && *certificates == other.certificates
            && *operator_labels == other.operator_labels
            && *queue == other.queue
            && *quotas == other.quotas
            && *clock == other.clock
    }
}

impl Eq for State {}

impl State {
    /// An empty table with the rules of this feature level.
    pub fn at_level(feature_level: u32) -> State {
        State { feature_level, ..State::default() }
    }

    pub fn worker(&self, name: &WorkerName) -> Option<&Arc<Worker>> {
        self.workers.get(name)
    }

    /// The specs of those workers that exist.
    pub fn specs_of(&self, workers: &BTreeSet<&WorkerName>) -> Specs {
        let found = |name: &&WorkerName| {
            self.workers.get_key_value(*name).map(|(name, w)| (name.clone(), w.spec.clone()))
        };
        workers.iter().filter_map(found).collect()
    }

    pub fn allocation(&self, name: &InstanceName) -> Option<&Arc<Allocation>> {
        self.allocations.get(name)
    }

    /// Records a member of the cluster permanently. If the id is already bound to an incarnation,
    /// it keeps that one.
    ///
    /// The ids come from the membership entries of the log, so all replicas record the same. This
    /// is not a change of the table and does not raise the revision.
    pub fn remember_member(&mut self, id: u64, incarnation: &str) {
        if self.members.get(&id).is_none_or(String::is_empty) {
            self.members.insert(id, incarnation.into());
        }
    }

    /// Records that a member has the certificate with this name. Like [`State::remember_member`],
    /// this is not a change of the table.
    pub fn remember_certificate(&mut self, id: u64, name: &str) {
        if let Some(record) = self.certificates.record(name).filter(|held| held.member < Some(id)) {
            let record = CertificateRecord { member: Some(id), ..CertificateRecord::clone(record) };
            self.certificates.put(record);
        }
    }

    /// The incarnation that a node id is bound to. It is empty if the node has not reported it yet,
    /// and `None` if the id was never used.
    pub fn member_incarnation(&self, id: u64) -> Option<&str> {
        self.members.get(&id).map(String::as_str)
    }

    /// All node ids that were ever used, in ascending order, each with its incarnation.
    pub fn members(&self) -> impl Iterator<Item = (u64, &str)> {
        self.members.iter().map(|(id, incarnation)| (*id, incarnation.as_str()))
    }

    pub fn lease(&self, id: LeaseId) -> Option<&Arc<Lease>> {
        self.leases.get(&id)
    }

    pub fn lease_count(&self) -> usize {
        self.leases.len()
    }

    /// The leases in the order of their ids. Starts after the id `after`, if there is one.
    pub fn leases_after(&self, after: Option<LeaseId>) -> impl Iterator<Item = &Arc<Lease>> {
        self.leases.range(after_bounds(after.as_ref())).map(|(_, lease)| lease)
    }

    /// How the last allocation with this name ended. `None` if its holder released it, or if the
    /// tombstone was evicted.
    pub fn tombstone(&self, name: &InstanceName) -> Option<&Tombstone> {
        self.tombstones.get(name)
    }

    /// All tombstones, oldest first.
    pub fn tombstones(&self) -> impl Iterator<Item = (&InstanceName, &Tombstone)> {
        let names = self.indexes.tombstones_by_age.iter().map(|(_, name)| name);
        names.filter_map(|name| self.tombstones.get_key_value(name))
    }

    pub fn access_tokens(&self) -> &AccessTokens {
        &self.access_tokens
    }

    /// The number of voters that the leader keeps. `None`: it changes the voters only if an
    /// operator requests it.
    pub fn sizing(&self) -> Option<Sizing> {
        self.sizing
    }

    pub fn certificates(&self) -> &Certificates {
        &self.certificates
    }

    pub fn fence(&self) -> &Fence {
        &self.fence
    }

    /// Clears the fence, so that claims with ended uids are accepted too. This is only for a copy
    /// of the state on which a dry run tries a request.
    pub fn clear_fence(&mut self) {
        self.fence = Fence::default();
    }

    /// The workers whose agents run during this boot of a machine, ordered by network namespace.
    pub(super) fn workers_of_boot<'a>(
        &'a self,
        boot_id: &'a str,
    ) -> impl Iterator<Item = &'a Arc<Worker>> {
        self.indexes
            .namespaces
            .range((boot_id.to_string(), 0, WorkerName::lowest())..)
            .take_while(move |(boot, ..)| boot == boot_id)
            .filter_map(|(_, _, name)| self.workers.get(name))
    }

    /// The allocations in the phase `Reserved`, ordered by name.
    pub fn reserved(&self) -> impl Iterator<Item = &Arc<Allocation>> {
        self.indexes.reserved.iter().filter_map(|name| self.allocations.get(name))
    }

    /// The allocations in the phase `Lingering`, ordered by name.
    pub fn lingering(&self) -> impl Iterator<Item = &Arc<Allocation>> {
        self.indexes.lingering.iter().filter_map(|name| self.allocations.get(name))
    }

    /// The allocations that were asked to end, and are overdue without lingering, ordered by name.
    pub fn overdue(&self) -> impl Iterator<Item = &Arc<Allocation>> {
        self.indexes.overdue.iter().filter_map(|name| self.allocations.get(name))
    }

    /// The allocations for which [`Allocation::is_leaving`] holds, ordered by name.
    pub fn leaving(&self) -> impl Iterator<Item = &Arc<Allocation>> {
        self.indexes.leaving.iter().filter_map(|name| self.allocations.get(name))
    }

    /// The remaining members of a preemptible gang.
    pub(super) fn preemptible_gang(
        &self,
        gang: Revision,
    ) -> impl Iterator<Item = &Arc<Allocation>> {
        let members = self.indexes.preemptible.range((gang, InstanceName::lowest())..);
        let members = members.take_while(move |(of, _)| *of == gang);
        members.filter_map(|(_, name)| self.allocations.get(name))
    }

    pub fn phase_count(&self, phase: Phase) -> usize {
        let Indexes { reserved, lingering, .. } = &self.indexes;
        match phase {
            Phase::Reserved => reserved.len(),
            Phase::Lingering => lingering.len(),
            Phase::Bound => self.allocations.len() - reserved.len() - lingering.len(),
        }
    }

    pub fn worker_count(&self) -> usize {
        self.workers.len()
    }

    pub fn allocation_count(&self) -> usize {
        self.allocations.len()
    }

    /// The workers ordered by name. Starts after the name `after` in O(log n), for paging.
    pub fn workers_after(&self, after: Option<&WorkerName>) -> impl Iterator<Item = &Arc<Worker>> {
        self.workers.range(after_bounds(after)).map(|(_, worker)| worker)
    }

    /// The allocations ordered by name. Starts after the name `after`, if there is one.
    pub fn allocations_after(
        &self,
        after: Option<&InstanceName>,
    ) -> impl Iterator<Item = &Arc<Allocation>> {
        self.allocations.range(after_bounds(after)).map(|(_, allocation)| allocation)
    }

    /// The allocations whose names start with `prefix`, ordered by name. Starts after the name
    /// `after`, if there is one.
    pub fn allocations_named(
        &self,
        prefix: &str,
        after: Option<&InstanceName>,
    ) -> impl Iterator<Item = &Arc<Allocation>> {
        use std::ops::Bound::{Excluded, Included, Unbounded};
        let start = match after {
            Some(after) if after.as_str() >= prefix => Excluded(after.as_str()),
            _ => Included(prefix),
        };
        self.allocations
            .range::<_, str>((start, Unbounded))
            .take_while(move |(name, _)| name.as_str().starts_with(prefix))
            .map(|(_, allocation)| allocation)
    }

    /// The allocations on one worker, ordered by name. Starts after the name `after`, if there is
    /// one.
    pub fn allocations_on<'a>(
        &'a self,
        worker: &'a Worker,
        after: Option<&InstanceName>,
    ) -> impl Iterator<Item = &'a Arc<Allocation>> {
        let names = worker.allocations.range(after_bounds(after)).map(|(name, ())| name);
        names.filter_map(|name| self.allocations.get(name))
    }

    /// Finds a range of `spec` with a port that another worker manages at the same address. Returns
    /// that range and the other worker's range.
    ///
    /// Takes O(ranges at the address).
    pub(super) fn first_overlap<'a>(
        &self,
        name: &WorkerName,
        spec: &'a WorkerSpec,
    ) -> Option<(&'a RangeSpec, &Site)> {
        let before = self.worker(name).map(|worker| &worker.spec);
        if before
            .is_some_and(|before| before.address == spec.address && before.ranges == spec.ranges)
        {
            return None;
        }
        let here = address::at(&self.indexes.sites, &spec.address);
        here.filter(|site| site.worker != *name).find_map(|site| {
            spec.ranges.iter().find(|range| site.overlaps(range)).map(|range| (range, site))
        })
    }

    /// The port ranges of all workers that have or advertise this address.
    pub(super) fn sites_at(&self, address: &str) -> impl Iterator<Item = &Site> {
        let Indexes { sites, advertised, .. } = &self.indexes;
        address::at(sites, address).chain(address::at(advertised, address))
    }

    /// Adds or replaces a worker, and updates the indexes.
    pub(super) fn put_worker(&mut self, worker: Worker) -> Arc<Worker> {
        let worker = Arc::new(worker);
        let old = self.workers.insert(worker.name.clone(), worker.clone());
        self.indexes.replace(old.as_deref(), Some(&worker));
        self.schedule_for_gpus(old.as_deref(), Some(&worker));
        worker
    }

    /// Changes the ports and GPUs that are held on a worker, and updates the indexes. `None` if
    /// there is no such worker. `change` must not touch the spec or the phase.
    ///
    /// The worker is changed in place. Only parts that a clone of the state shares are copied.
    pub(super) fn change_worker<T>(
        &mut self,
        name: &WorkerName,
        change: impl FnOnce(&mut Worker) -> T,
    ) -> Option<T> {
        let worker = Arc::make_mut(self.workers.get_mut(name)?);
        let before = Free::on(worker);
        let result = change(worker);
        let after = Free::on(worker);
        if after != before {
            self.indexes.free_changed(worker, before, after);
        }
        Some(result)
    }

    /// Brings the index of free capacity up to date if many workers had to be updated immediately.
    ///
    /// A worker stays in `stale` until the next refresh, even if it never changes again, as when a
    /// cluster fills up. Such workers can fill `stale`, and then every change of another worker
    /// pays for an immediate update.
    pub(super) fn refresh_free_index_if_due(&mut self) {
        let Indexes { stale, immediate_moves, .. } = &self.indexes;
        if *immediate_moves > MOVED_AT_ONCE_PER_STALE * stale.len() {
            self.refresh_free_index();
        }
    }

    /// Brings `Indexes::by_free` up to date. Callers must do this before they read it.
    pub(super) fn refresh_free_index(&mut self) {
        self.indexes.immediate_moves = 0;
        while let Some((name, _)) = self.indexes.stale.get_min() {
            let worker = self.workers.get(name);
            let Some(worker) = worker else { unreachable!("a removed worker is not stale") };
            self.indexes.replace_free(Some(worker), Some(worker));
        }
    }

    pub(super) fn drop_worker(&mut self, name: &WorkerName) {
        let old = self.workers.remove(name);
        self.indexes.replace(old.as_deref(), None);
        self.schedule_for_gpus(old.as_deref(), None);
    }

    /// Adds or replaces an allocation, and updates the indexes and its lease.
    pub(super) fn put_allocation(&mut self, mut allocation: Allocation) -> Arc<Allocation> {
        allocation.ports.shrink_to_fit(); // the allocation stays in the table
        let allocation = Arc::new(allocation);
        let old = self.allocations.insert(allocation.name().clone(), allocation.clone());
        self.update_allocation_indexes(old.as_deref(), Some(&allocation));
        allocation
    }

    /// The allocation that occupies a slot, even if its worker is lost.
    pub(super) fn occupant(&self, slot: &InstanceName) -> Option<&Arc<Allocation>> {
        self.allocation(self.indexes.occupants.get(slot)?)
    }

    pub(super) fn drop_allocation(&mut self, name: &InstanceName) {
        let old = self.allocations.remove(name);
        self.update_allocation_indexes(old.as_deref(), None);
    }

    /// Updates the indexes of allocations and the names on the leases after an allocation changed.
    fn update_allocation_indexes(&mut self, old: Option<&Allocation>, new: Option<&Allocation>) {
        let Some(name) = new.or(old).map(Allocation::name) else { return };
        self.indexes.replace_allocation(old, new);
        let (before, after) = (old.and_then(|a| a.lease), new.and_then(|a| a.lease));
        if before == after {
            return;
        }
        let mut names_on = |id: Option<LeaseId>, change: &dyn Fn(&mut OrdMap<InstanceName, ()>)| {
            if let Some(lease) = id.and_then(|id| self.leases.get_mut(&id)) {
                change(&mut Arc::make_mut(lease).allocations);
            }
        };
        names_on(before, &|names| {
            names.remove(name);
        });
        names_on(after, &|names| {
            names.insert(name.clone(), ());
        });
    }

    /// Records how an allocation ended. The oldest tombstone is evicted if there are too many.
    pub(super) fn add_tombstone(&mut self, name: InstanceName, tombstone: Tombstone) {
        self.remove_tombstone(&name);
        self.indexes.tombstones_by_age.insert((tombstone.revision, name.clone()));
        self.tombstones.insert(name, tombstone);
        if self.tombstones.len() > TOMBSTONES_MAX
            && let Some((_, oldest)) = self.indexes.tombstones_by_age.get_min().cloned()
        {
            self.remove_tombstone(&oldest);
        }
    }

    /// Removes the tombstone of a name that is allocated again.
    pub(super) fn remove_tombstone(&mut self, name: &InstanceName) {
        // `remove` copies the nodes that a clone of the state shares, even if the name is absent.
        if self.tombstones.contains_key(name)
            && let Some(tombstone) = self.tombstones.remove(name)
        {
            self.indexes.tombstones_by_age.remove(&(tombstone.revision, name.clone()));
        }
    }
}

/// Adds or subtracts one. A key without a count is absent.
pub(super) fn count<K: Ord + Clone>(counts: &mut OrdMap<K, u64>, key: &K, is_added: bool) {
    if is_added {
        *counts.entry(key.clone()).or_default() += 1;
    } else {
        count_down(counts, key);
    }
}

fn after_bounds<K: Clone>(after: Option<&K>) -> (std::ops::Bound<K>, std::ops::Bound<K>) {
    use std::ops::Bound::{Excluded, Unbounded};
    (after.map_or(Unbounded, |name| Excluded(name.clone())), Unbounded)
}

impl Indexes {
    /// Replaces the entries of the allocation `old` with those of `new`.
    pub(super) fn replace_allocation(
        &mut self,
        old: Option<&Allocation>,
        new: Option<&Allocation>,
    ) {
        if let Some(slot) = old.and_then(Allocation::occupied_slot) {
            self.occupants.remove(slot);
        }
        if let Some(new) = new
            && let Some(slot) = new.occupied_slot()
        {
            self.occupants.insert(slot.clone(), new.name().clone());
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
        update(&mut self.reserved, |held| held.phase == Phase::Reserved);
        update(&mut self.lingering, |held| held.phase == Phase::Lingering);
        update(&mut self.leaving, Allocation::is_leaving);
        update(&mut self.overdue, |held| held.overdue && held.phase != Phase::Lingering);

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
        self.count_compute(held, new.is_some());
        let amounts = Cap::of_claims(std::slice::from_ref(&held.claim));
        self.accounts.count(held.granted_by.as_ref(), &amounts, new.is_some());

        match (held.preemptible, new) {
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

        let usages =
            if held.preemptible.is_some() { &mut self.preemptible_usage } else { &mut self.usage };
        let usage = usages.entry(held.owner.clone()).or_default();
        usage.count(held, new.is_some());
        if *usage == Usage::default() {
            usages.remove(&held.owner);
        }
    }

    pub(super) fn count_lease(&mut self, lease: &Lease, is_added: bool) {
        self.accounts.count(lease.owner.as_ref(), &[(Cap::Leases, 1)], is_added);
    }

    /// Adds or subtracts the GPUs and CPUs of an allocation.
    fn count_compute(&mut self, held: &Allocation, is_added: bool) {
        let one = usize::from(!held.gpus.is_empty() || held.claim.cpus > 0);
        self.compute_holders =
            if is_added { self.compute_holders + one } else { self.compute_holders - one };
        for gpu in held.gpus.iter().filter(|gpu| !gpu.exclusive) {
            let owner = (held.owner.clone(), held.preemptible.is_some());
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
    pub(super) fn replace(&mut self, old: Option<&Worker>, new: Option<&Worker>) {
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
    fn free_changed(&mut self, worker: &Worker, before: Free, after: Free) {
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
    fn replace_free(&mut self, old: Option<&Worker>, new: Option<&Worker>) {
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
pub(super) fn scopes(worker: &Worker) -> impl Iterator<Item = IndexScope> + '_ {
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
pub(super) fn sites(worker: &Worker) -> impl Iterator<Item = Site> + '_ {
    sites_with(&worker.spec.address, worker)
}

/// Like [`sites`], with the address that the worker advertises.
pub(super) fn advertised_sites(worker: &Worker) -> impl Iterator<Item = Site> + '_ {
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

pub(super) fn namespace_key(
    identity: &WorkerIdentity,
    owner: &WorkerName,
) -> (String, u64, WorkerName) {
    (identity.boot_id.clone(), identity.namespace, owner.clone())
}

pub(super) fn uuids(spec: &WorkerSpec) -> impl Iterator<Item = &String> {
    spec.gpus.iter().map(|gpu| &gpu.uuid).filter(|uuid| !uuid.is_empty())
}
