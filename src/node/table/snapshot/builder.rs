//! Rebuilds the table from the records of a snapshot.

use std::sync::Arc;

use imbl::OrdMap;

use super::invariants::check_invariants;
use super::queue::QueueRecord;
use super::records::{Header, LeaseRecord, Record, WorkerRecord};
use crate::limits::{GPU_MEMORY_MAX_BYTES, TOMBSTONES_MAX};
use crate::state::State;
use crate::state::access_tokens::AccessTokens;
use crate::state::certificates::Certificates;
use crate::state::demand::Demand;
use crate::state::fence::Fence;
use crate::state::port_pool::Pool;
use crate::state::recent_settings::RecentSettings;
use crate::state::service_records::ServiceKey;
use crate::state::worker::{Worker, new_pool};
use crate::values::allocation::{Allocation, Lease};
use crate::values::names::{InstanceName, LeaseId, Revision, WorkerName};
use crate::values::vacancy::{OwnedSlot, Vacancy};

/// Rebuilds a [`State`] from [`State::records`].
///
/// The builder checks the order and the number of the records, and finally all invariants. So a
/// corrupt snapshot is rejected and never served.
#[derive(Debug, Default)]
pub struct StateBuilder {
    state: State,
    queue: Vec<QueueRecord>,
    last: Option<Key>,
    /// The number of records that the header has announced, and that were not added yet.
    missing: u64,
}

/// The position of a record in a snapshot. Keys must ascend, which also excludes duplicates.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Key {
    Header,
    Lease(LeaseId),
    Worker(WorkerName),
    Allocation(InstanceName),
    Tombstone(Revision, InstanceName),
    Fence,
    AccessTokens,
    Certificates,
    /// The queue checks the order of its own records, so they are only numbered.
    Queue(usize),
    Vacancy(OwnedSlot),
    RecentSettings,
    Unconfirmed,
    Service(ServiceKey),
}

impl StateBuilder {
    /// Adds the next record.
    ///
    /// # Errors
    ///
    /// Fails if the record is repeated, out of order or not announced by the header, or if its
    /// content is invalid or conflicts with earlier records. The builder must then be discarded.
    pub fn add(&mut self, record: Record) -> Result<(), String> {
        self.advance_to(&record)?;

        let state = &mut self.state;
        match record {
            Record::Header(header) => self.set_header(header),
            Record::Lease(LeaseRecord { id, ttl, owner }) => {
                let lease = Lease { id, ttl, owner, allocations: OrdMap::new() };
                state.indexes.count_lease(&lease, true);
                state.leases.insert(id, Arc::new(lease));
            }
            Record::Worker(record) => {
                let name = record.name.clone();
                let worker =
                    restore_worker(record).map_err(|why| format!("worker {name}: {why}"))?;
                state.workers.insert(name, Arc::new(worker));
            }
            Record::Allocation(held) => {
                take_resources(state, &held)
                    .map_err(|why| format!("allocation {}: {why}", held.name()))?;
                state.put_allocation(Arc::unwrap_or_clone(held));
            }
            Record::Tombstone(name, tombstone) => {
                if state.tombstones.contains_key(&name) {
                    return Err(format!("{name} has two tombstones"));
                }
                if state.tombstones.len() == TOMBSTONES_MAX {
                    return Err("too many tombstones are recorded".into());
                }
                state.add_tombstone(name, tombstone);
            }
            Record::Fence { evicted, ended } => state.fence = Fence::restore(evicted, ended)?,
            Record::AccessTokens { bootstrapped, tokens } => {
                state.access_tokens = AccessTokens::restore(bootstrapped, tokens)?;
            }
            Record::Certificates { records, revoked } => {
                state.certificates = Certificates::restore(records, revoked)?;
            }
            Record::Queue(record) => self.queue.push(record),
            Record::Vacancy(vacancy) => {
                check_values(&vacancy.ended)
                    .map_err(|why| format!("the vacancy of {}: {why}", vacancy.slot()))?;
                state.put_vacancy(vacancy);
            }
            Record::RecentSettings { last, records } => {
                state.recent_settings = RecentSettings::restore(last, records)?;
            }
            Record::Unconfirmed(unconfirmed) => state.unconfirmed = unconfirmed,
            Record::Service(record) => {
                if !state.service_records.put(record) {
                    return Err("the records of services exceed their limits".into());
                }
            }
        }
        Ok(())
    }

    /// Builds the indexes, and returns the state.
    ///
    /// # Errors
    ///
    /// Fails if the header or a record is missing, if the queue cannot be restored, or if an
    /// invariant does not hold.
    pub fn finish(mut self) -> Result<State, String> {
        if self.last.is_none() {
            return Err("the header is missing".into());
        }
        if self.missing > 0 {
            return Err(format!("{} records are missing", self.missing));
        }

        let State { workers, indexes, .. } = &mut self.state;
        for worker in workers.values() {
            indexes.replace(None, Some(worker));
        }
        self.state.restore_queue(&self.queue)?;

        check_invariants(&self.state)?;
        Ok(self.state)
    }

    /// Checks that this record can be the next one, and counts it.
    fn advance_to(&mut self, record: &Record) -> Result<(), String> {
        let key = match record {
            Record::Header(_) => Key::Header,
            Record::Lease(lease) => Key::Lease(lease.id),
            Record::Worker(worker) => Key::Worker(worker.name.clone()),
            Record::Allocation(held) => Key::Allocation(held.name().clone()),
            Record::Tombstone(name, tombstone) => Key::Tombstone(tombstone.revision, name.clone()),
            Record::Fence { .. } => Key::Fence,
            Record::AccessTokens { .. } => Key::AccessTokens,
            Record::Certificates { .. } => Key::Certificates,
            Record::Queue(_) => Key::Queue(self.queue.len()),
            Record::Vacancy(vacancy) => {
                Key::Vacancy(vacancy.ended.owned_slot().ok_or("a vacancy has no slot")?)
            }
            Record::RecentSettings { .. } => Key::RecentSettings,
            Record::Unconfirmed(_) => Key::Unconfirmed,
            Record::Service(record) => Key::Service(record.key.clone()),
        };

        if self.last.as_ref().is_some_and(|last| key <= *last) {
            return Err(format!("the record {key:?} is repeated or out of order"));
        }
        if key != Key::Header {
            if self.missing == 0 {
                return Err(format!("no header has announced the record {key:?}"));
            }
            self.missing -= 1;
        }

        self.last = Some(key);
        Ok(())
    }

    fn set_header(&mut self, header: Header) {
        let Header {
            feature_level,
            revision,
            clock,
            sizing,
            demand_by_model,
            demand_granted,
            members,
            predecessors,
            operator_labels,
            record_count,
        } = header;

        self.missing = record_count;
        self.state = State {
            feature_level,
            revision,
            clock,
            sizing,
            demand: Demand {
                by_model: demand_by_model.into_iter().collect(),
                granted: demand_granted,
            },
            members: members.into_iter().collect(),
            predecessors: predecessors.into(),
            operator_labels: operator_labels.into_iter().collect(),
            ..State::default()
        };
    }
}

/// Returns the worker without any holders.
fn restore_worker(record: WorkerRecord) -> Result<Worker, String> {
    let WorkerRecord {
        name,
        spec,
        phase,
        phase_before,
        pools,
        past,
        quarantined_gpus,
        foreign_use,
        gpu_run_times,
        cpu_run_times,
        created,
        version,
        booted,
    } = record;

    spec.validate().map_err(|invalid| invalid.to_string())?;
    if pools.len() != spec.ranges.len() {
        return Err(format!("it has {} pools for {} ranges", pools.len(), spec.ranges.len()));
    }

    let mut restored = Vec::with_capacity(pools.len());
    for (pool, range) in pools.into_iter().zip(&spec.ranges) {
        restored.push(Pool::restore(new_pool(range, &spec), pool)?);
    }

    Ok(Worker {
        phase,
        phase_before,
        past: past.into_iter().collect(),
        quarantined_gpus: quarantined_gpus.into_iter().collect(),
        foreign_use,
        gpu_run_times,
        cpu_run_times,
        version,
        booted,
        ..Worker::with_pools(name, spec, restored.into(), created)
    })
}

/// Checks the values on which the indexes rely, because the invariants are only checked at the end.
fn check_values(held: &Allocation) -> Result<(), String> {
    held.claim.validate().map_err(|invalid| invalid.to_string())?;
    if !held.gpus.is_sorted_by(|a, b| a.index < b.index) {
        return Err("its GPUs are out of order".into());
    }
    if held.limit.is_some_and(|limit| limit.starts.0.checked_add(limit.time.0).is_none()) {
        return Err("its end is out of range".into());
    }
    if held.gpus.iter().any(|gpu| gpu.memory_bytes > GPU_MEMORY_MAX_BYTES) {
        return Err("its GPU memory is out of range".into());
    }

    let Some(fallback) = held.fallback() else { return Ok(()) };
    if held.claim.slot.is_none() || fallback.claim.slot != held.claim.slot {
        return Err("its fallback is not of its slot".into());
    }
    check_values(&Vacancy::of_fallback(held, fallback).ended)
}

/// Makes the allocation the holder of its ports and GPUs.
fn take_resources(state: &mut State, held: &Allocation) -> Result<(), String> {
    check_values(held)?;
    if held.lease().is_some_and(|lease| state.lease(lease).is_none()) {
        return Err("its lease does not exist".into());
    }
    let worker = state.workers.get_mut(&held.worker).ok_or("its worker does not exist")?;
    Arc::make_mut(worker).hold(&held.claim, &held.ports, &held.gpus)
}
