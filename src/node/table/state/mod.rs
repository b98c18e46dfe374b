//! The state of the replicated table, and the indexes that keep commands and queries fast.
//!
//! [`State`] stores workers, allocations and leases in ordered persistent maps. Two of its parts
//! are derived:
//!
//! - `Indexes` answers questions that would need a walk over all workers or allocations, for
//!   example which workers have 4 GiB of free GPU memory. Every method that changes a map also
//!   updates the indexes.
//! - A lease and a worker list the names of their allocations.

pub(crate) mod access_tokens;
pub(crate) mod accounts;
pub(crate) mod addresses;
pub(crate) mod certificates;
mod counted_resources;
pub(crate) mod demand;
pub(crate) mod draining_shares;
mod exemptions;
pub(crate) mod fallbacks;
pub(crate) mod fence;
pub(crate) mod free_capacity;
pub(crate) mod free_index;
mod held_resources;
pub(crate) mod indexes;
pub(crate) mod kept_places;
mod kept_ports;
mod label_index;
pub(crate) mod port_pool;
pub(crate) mod port_states;
pub(crate) mod queue;
pub(crate) mod quotas;
mod ranks;
pub(crate) mod recent_settings;
mod server_quota;
mod server_usage;
pub(crate) mod servers;
pub(crate) mod service_records;
mod shared_ports;
mod teams;
mod unconfirmed;
mod vacancies;
pub(crate) mod worker;

use std::collections::BTreeSet;
use std::sync::Arc;

use imbl::{OrdMap, OrdSet};
use itertools::Either;

use self::access_tokens::AccessTokens;
use self::addresses::Site;
use self::certificates::{CertificateRecord, Certificates};
use self::demand::Demand;
use self::fence::Fence;
use self::free_capacity::Free;
use self::free_index::FreeSets;
use self::indexes::Indexes;
use self::queue::Queue;
use self::quotas::Quotas;
use self::recent_settings::RecentSettings;
use self::service_records::{ServiceRecord, ServiceRecords};
use self::worker::Worker;
use crate::levels::FEATURE_LEVEL;
use crate::limits::TOMBSTONES_MAX;
use crate::values::allocation::{Allocation, Lease, Tombstone};
use crate::values::clock::Clock;
use crate::values::lifecycle::Phase;
use crate::values::names::{
    InstanceName, LabelKey, LabelValue, LeaseId, Millis, Revision, WorkerName,
};
use crate::values::owner::Owner;
use crate::values::predecessor::Predecessor;
use crate::values::request::Request;
use crate::values::selector::Selector;
use crate::values::sizing::Sizing;
use crate::values::unconfirmed::Unconfirmed;
use crate::values::vacancy::{OwnedSlot, Vacancy};
use crate::values::worker_spec::{RangeSpec, Specs, WorkerSpec};

/// The data that all replicas agree on, and the indexes derived from it.
///
/// A clone is O(1) and does not change with the original, because the maps share their structure.
/// Snapshots, listings and digests are computed from such clones while [`apply()`](crate::apply())
/// continues.
#[derive(Debug, Clone)]
pub struct State {
    /// Selects the rules of [`apply()`](crate::apply()). A command raises it, so that all replicas
    /// switch at the same log entry.
    pub feature_level: u32,
    /// The revision of the last change.
    pub revision: Revision,
    pub(crate) workers: OrdMap<WorkerName, Arc<Worker>>,
    pub(crate) allocations: OrdMap<InstanceName, Arc<Allocation>>,
    pub(crate) leases: OrdMap<LeaseId, Arc<Lease>>,
    /// How allocations ended that their holders did not release: the newest [`TOMBSTONES_MAX`]. A
    /// name loses its tombstone when it is allocated again.
    pub(crate) tombstones: OrdMap<InstanceName, Tombstone>,
    /// The uids whose allocations have ended.
    pub(crate) fence: Fence,
    /// All node ids that were ever members of the cluster, each with the incarnation that it is
    /// bound to. Another node can never use the same id. The incarnation is empty until the node
    /// has reported it.
    pub(crate) members: OrdMap<u64, String>,
    pub(crate) predecessors: Arc<[Predecessor]>,
    pub(crate) access_tokens: AccessTokens,
    /// `None` until it is set.
    pub(crate) sizing: Option<Sizing>,
    pub(crate) demand: Demand,
    pub(crate) certificates: Certificates,
    /// The label keys that an operator has set on any worker. Agents cannot set them.
    pub(crate) operator_labels: OrdSet<LabelKey>,
    pub(crate) queue: Queue,
    pub(crate) quotas: Quotas,
    pub(crate) vacancies: OrdMap<OwnedSlot, Arc<Vacancy>>,
    pub(crate) recent_settings: RecentSettings,
    pub(crate) unconfirmed: Arc<Unconfirmed>,
    pub(crate) service_records: ServiceRecords,
    pub(crate) clock: Clock,
    pub(crate) indexes: Indexes,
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
            vacancies: OrdMap::new(),
            recent_settings: RecentSettings::default(),
            unconfirmed: Arc::default(),
            service_records: ServiceRecords::default(),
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
            vacancies,
            recent_settings,
            unconfirmed,
            service_records,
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
            && *vacancies == other.vacancies
            && *recent_settings == other.recent_settings
            && *unconfirmed == other.unconfirmed
            && *service_records == other.service_records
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

    /// The number of instances that should serve, but fail their health checks.
    pub fn unhealthy_count(&self) -> usize {
        self.indexes.unhealthy.len()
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
    pub(crate) fn workers_of_boot<'a>(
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
    pub fn in_phase_reserved(&self) -> impl Iterator<Item = &Arc<Allocation>> {
        self.indexes.in_phase_reserved.iter().filter_map(|name| self.allocations.get(name))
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
    pub(crate) fn preemptible_gang(
        &self,
        gang: Revision,
    ) -> impl Iterator<Item = &Arc<Allocation>> {
        let members = self.indexes.preemptible.range((gang, InstanceName::lowest())..);
        let members = members.take_while(move |(of, _)| *of == gang);
        members.filter_map(|(_, name)| self.allocations.get(name))
    }

    pub fn phase_count(&self, phase: Phase) -> usize {
        let Indexes { in_phase_reserved: reserved, lingering, .. } = &self.indexes;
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

    /// The name and the caller of each service of `Reconcile` that has an allocation, in order.
    /// Starts at `from`, if there is one.
    pub fn services_from(
        &self,
        from: Option<&(LabelValue, Option<Arc<str>>)>,
    ) -> impl Iterator<Item = &(LabelValue, Option<Arc<str>>)> {
        use std::ops::Bound::{Included, Unbounded};
        let start = from.cloned().map_or(Unbounded, Included);
        self.indexes.reconciled.0.range((start, Unbounded)).map(|(service, _)| service)
    }

    /// The records of services in order. Starts at this name and caller, if there are any.
    pub fn service_records_from(
        &self,
        from: Option<&(LabelValue, Option<Arc<str>>)>,
    ) -> impl Iterator<Item = &Arc<ServiceRecord>> + use<'_> {
        self.service_records.starting_at(from)
    }

    /// The allocations of this caller that have the label of the service, ordered by name.
    pub fn allocations_of_service(
        &self,
        name: &LabelValue,
        caller: &Option<Arc<str>>,
    ) -> impl Iterator<Item = &Arc<Allocation>> {
        let names = self.indexes.reconciled.0.get(&(name.clone(), caller.clone()));
        names.into_iter().flatten().map(|name| &self.allocations[name])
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

    /// Like [`State::allocations_named`], but skips most allocations that the selector does not
    /// match, if it requires the value of a label. The caller must still apply the selector.
    pub fn candidates_for(
        &self,
        selector: &Selector,
        prefix: &str,
        after: Option<&InstanceName>,
    ) -> impl Iterator<Item = &Arc<Allocation>> {
        let mut named = self.allocations_named(prefix, after).peekable();
        let labels = &self.indexes.labels;
        match named.peek().and_then(|first| labels.candidates(selector, first.name())) {
            Some(names) => {
                let names = names.take_while(move |name| name.as_str().starts_with(prefix));
                Either::Left(names.map(|name| &self.allocations[name]))
            }
            None => Either::Right(named),
        }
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
    pub(crate) fn first_overlap<'a>(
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
        let here = addresses::at(&self.indexes.sites, &spec.address);
        here.filter(|site| site.worker != *name).find_map(|site| {
            spec.ranges.iter().find(|range| site.overlaps(range)).map(|range| (range, site))
        })
    }

    /// The port ranges of all workers that have or advertise this address.
    pub(crate) fn sites_at<'a>(
        &'a self,
        address: &str,
    ) -> impl Iterator<Item = &'a Site> + use<'a> {
        let Indexes { sites, advertised, .. } = &self.indexes;
        addresses::at(sites, address).chain(addresses::at(advertised, address))
    }

    /// Adds or replaces a worker, and updates the indexes.
    pub(crate) fn put_worker(&mut self, worker: Worker) -> Arc<Worker> {
        self.schedule_rivals(&worker.name);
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
    pub(crate) fn change_worker<T>(
        &mut self,
        name: &WorkerName,
        change: impl FnOnce(&mut Worker) -> T,
    ) -> Option<T> {
        let worker = Arc::make_mut(self.workers.get_mut(name)?);
        let before = Free::on(worker);
        let result = change(worker);
        let after = Free::on(worker);
        if after != before {
            self.indexes.free.record_change(worker, before, after);
        }
        Some(result)
    }

    /// The index of free capacity. It is always up to date.
    pub(crate) fn workers_by_free(&self) -> &FreeSets {
        self.indexes.free.current(&self.workers)
    }

    /// Makes the next [`State::workers_by_free`] cheaper. No result depends on this call.
    pub(crate) fn refresh_free_index(&mut self) {
        self.indexes.free.refresh(&self.workers);
    }

    pub(crate) fn refresh_free_index_if_due(&mut self) {
        if self.indexes.free.is_refresh_due() {
            self.refresh_free_index();
        }
    }

    pub(crate) fn drop_worker(&mut self, name: &WorkerName) {
        self.schedule_rivals(name);
        let old = self.workers.remove(name);
        self.indexes.replace(old.as_deref(), None);
        self.schedule_for_gpus(old.as_deref(), None);
    }

    /// Adds or replaces an allocation, and updates the indexes and its lease.
    pub(crate) fn put_allocation(&mut self, mut allocation: Allocation) -> Arc<Allocation> {
        allocation.ports.shrink_to_fit(); // the allocation stays in the table
        let allocation = Arc::new(allocation);
        let old = self.allocations.insert(allocation.name().clone(), allocation.clone());
        self.update_allocation_indexes(old.as_deref(), Some(&allocation));
        allocation
    }

    /// The allocations that occupy a slot, even if their workers are lost: at most an instance, and
    /// then its replacement.
    pub(crate) fn occupants(&self, slot: &InstanceName) -> Vec<Arc<Allocation>> {
        let first = (slot.clone(), Revision(0), InstanceName::lowest());
        let entries = self.indexes.occupants.range(first..).take_while(|(of, ..)| of == slot);
        entries.filter_map(|(.., name)| self.allocation(name).cloned()).collect()
    }

    /// The names of the allocations and of the waiting request that a grant of the slot would end.
    pub fn displaced_from(&self, slot: &InstanceName) -> Vec<InstanceName> {
        if self.is_filled(slot) {
            return Vec::new();
        }
        let occupants = self.occupants(slot).into_iter().map(|held| held.name().clone());
        occupants.chain(self.queue.for_slot(slot).map(|request| request.name().clone())).collect()
    }

    /// Whether the slot has an occupant that is in contact, and so admits no other.
    pub(crate) fn is_filled(&self, slot: &InstanceName) -> bool {
        self.occupants(slot).iter().any(|occupant| occupant.fills_slot())
    }

    pub(crate) fn drop_allocation(&mut self, name: &InstanceName) {
        let old = self.allocations.remove(name);
        self.update_allocation_indexes(old.as_deref(), None);
    }

    /// Updates the indexes of allocations and the names on the leases after an allocation changed.
    fn update_allocation_indexes(&mut self, old: Option<&Allocation>, new: Option<&Allocation>) {
        let Some(name) = new.or(old).map(Allocation::name) else { return };
        self.indexes.replace_allocation(old, new);
        let (before, after) = (old.and_then(Allocation::lease), new.and_then(Allocation::lease));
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
    pub(crate) fn add_tombstone(&mut self, name: InstanceName, tombstone: Tombstone) {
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
    pub(crate) fn remove_tombstone(&mut self, name: &InstanceName) {
        // `remove` copies the nodes that a clone of the state shares, even if the name is absent.
        if self.tombstones.contains_key(name)
            && let Some(tombstone) = self.tombstones.remove(name)
        {
            self.indexes.tombstones_by_age.remove(&(tombstone.revision, name.clone()));
        }
    }

    /// The waiting request that has a claim with this name.
    pub fn request(&self, name: &InstanceName) -> Option<&Arc<Request>> {
        self.queue.names.get(name).map(|arrived| self.queue.get(*arrived))
    }

    /// The waiting requests of the claims whose names start with `prefix`, ordered by these names.
    pub fn requests_named(&self, prefix: &str) -> impl Iterator<Item = &Arc<Request>> {
        use std::ops::Bound::{Included, Unbounded};
        let names = self.queue.names.range::<_, str>((Included(prefix), Unbounded));
        let names = names.take_while(move |(name, _)| name.as_str().starts_with(prefix));
        names.map(|(_, arrived)| self.queue.get(*arrived))
    }

    /// The waiting requests, oldest first.
    pub fn requests(&self) -> impl Iterator<Item = &Arc<Request>> {
        self.queue.requests.values().map(|(request, _)| request)
    }

    /// The worker that the first request on a lease names, if the lease has no allocations.
    pub fn awaited_worker(&self, lease: LeaseId) -> Option<&Arc<Worker>> {
        self.lease(lease).filter(|lease| lease.allocations.is_empty())?;
        self.worker(self.queue.on_lease(lease).next()?.claims[0].placement.worker()?)
    }

    pub fn queue_len(&self) -> usize {
        self.queue.requests.len()
    }

    /// The number of waiting requests of an owner.
    pub fn waiting_of(&self, owner: &Owner) -> u64 {
        self.queue.count_by_owner.get(owner).copied().unwrap_or(0)
    }

    pub fn clock(&self) -> Clock {
        self.clock
    }

    /// The time until an allocation is asked to end. `None` without a limit.
    pub fn remaining(&self, held: &Allocation) -> Option<Millis> {
        held.limit.map(|limit| limit.remaining(self.clock.now))
    }

    /// The clusters that this one has replaced, the newest first. They never change while the
    /// cluster exists.
    pub fn predecessors(&self) -> &Arc<[Predecessor]> {
        &self.predecessors
    }
}

fn after_bounds<K: Clone>(after: Option<&K>) -> (std::ops::Bound<K>, std::ops::Bound<K>) {
    use std::ops::Bound::{Excluded, Unbounded};
    (after.map_or(Unbounded, |name| Excluded(name.clone())), Unbounded)
}
