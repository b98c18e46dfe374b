//! The table as a list of records. A snapshot stores this list, and the digest hashes it.
//!
//! The list is canonical: equal tables have equal records, in the same order. It omits all derived
//! state, such as indexes and the holders of ports. [`StateBuilder`](crate::StateBuilder) computes
//! that again.
//!
//! This file destructures each type that has a record of its own, so a new field does not compile
//! until it is handled.

use std::collections::BTreeSet;
use std::iter::once;
use std::sync::Arc;

use bincode::{BorrowDecode, Encode};

use super::queue::QueueRecord;
use crate::state::State;
use crate::state::access_tokens::AccessToken;
use crate::state::certificates::CertificateRecord;
use crate::state::demand::Demand;
use crate::state::fence::Fingerprint;
use crate::state::port_pool::{PastPortState, Pool, PoolRecord, Quarantine};
use crate::state::recent_settings::{RecentSettings, SettingRecord};
use crate::state::service_records::ServiceRecord;
use crate::state::worker::{Worker, WorkerPhase};
use crate::values::allocation::{Allocation, Lease, Tombstone};
use crate::values::clock::Clock;
use crate::values::collections::SmallMap;
use crate::values::digest::{Digest, Hasher};
use crate::values::names::{InstanceName, LabelKey, LeaseId, Millis, Revision, WorkerName};
use crate::values::predecessor::Predecessor;
use crate::values::run_times::RunTimes;
use crate::values::sizing::Sizing;
use crate::values::unconfirmed::Unconfirmed;
use crate::values::vacancy::Vacancy;
use crate::values::worker_spec::WorkerSpec;

/// A part of the table. The records of a table are in the order of these variants.
#[derive(Debug, Clone, Encode, BorrowDecode)]
pub enum Record {
    Header(Header),
    /// Leases are ordered by id.
    Lease(LeaseRecord),
    /// Workers are ordered by name.
    Worker(WorkerRecord),
    /// Allocations are ordered by name.
    Allocation(Arc<Allocation>),
    /// Tombstones are ordered by revision, and then by name.
    Tombstone(InstanceName, Tombstone),
    Fence {
        evicted: Revision,
        ended: Vec<(Revision, Fingerprint)>,
    },
    AccessTokens {
        bootstrapped: bool,
        tokens: Vec<AccessToken>,
    },
    Certificates {
        records: Vec<CertificateRecord>,
        revoked: Vec<Arc<str>>,
    },
    Queue(QueueRecord),
    /// Vacancies are ordered by owner, and then by slot.
    Vacancy(Arc<Vacancy>),
    /// This record and the next one exist only if they have content, which needs level 13.
    RecentSettings {
        last: u64,
        records: Vec<SettingRecord>,
    },
    Unconfirmed(Arc<Unconfirmed>),
    /// Services are ordered by key. They also need level 13.
    Service(Arc<ServiceRecord>),
}

/// The small fields of a [`State`].
#[derive(Debug, Clone, Encode, BorrowDecode)]
pub struct Header {
    pub feature_level: u32,
    pub revision: Revision,
    pub clock: Clock,
    pub sizing: Option<Sizing>,
    pub demand_by_model: SmallMap<String, u64>,
    pub demand_granted: u64,
    pub members: SmallMap<u64, String>,
    pub predecessors: Vec<Predecessor>,
    pub operator_labels: BTreeSet<LabelKey>,
    /// The number of records after the header, by which a reader detects missing ones.
    pub record_count: u64,
}

/// A [`Lease`] without the names of its allocations.
#[derive(Debug, Clone, Encode, BorrowDecode)]
pub struct LeaseRecord {
    pub id: LeaseId,
    pub ttl: Millis,
    pub owner: Option<Arc<str>>,
}

/// A [`Worker`] without the holders of its ports, GPUs and memory.
#[derive(Debug, Clone, Encode, BorrowDecode)]
pub struct WorkerRecord {
    pub name: WorkerName,
    pub spec: Arc<WorkerSpec>,
    pub phase: WorkerPhase,
    pub phase_before: WorkerPhase,
    pub pools: Vec<PoolRecord>,
    pub past: SmallMap<u16, PastPortState>,
    pub quarantined_gpus: SmallMap<u32, Arc<Quarantine>>,
    pub foreign_use: BTreeSet<u32>,
    pub gpu_run_times: RunTimes,
    pub cpu_run_times: RunTimes,
    pub created: Revision,
    pub version: Revision,
    pub booted: Revision,
}

impl State {
    pub fn records(&self) -> impl Iterator<Item = Record> {
        let allocations = self.allocations.values().cloned().map(Record::Allocation);
        self.records_before_allocations().chain(allocations).chain(self.records_after_allocations())
    }

    /// The first part of [`State::records`], for a writer that encodes the allocations on several
    /// threads.
    pub fn records_before_allocations(&self) -> impl Iterator<Item = Record> {
        let State {
            feature_level,
            revision,
            clock,
            sizing,
            demand: Demand { by_model, granted },
            members,
            predecessors,
            operator_labels,
            leases,
            workers,
            allocations,
            // These fields follow the allocations.
            tombstones: _,
            fence: _,
            access_tokens: _,
            certificates: _,
            queue: _,
            quotas: _,
            vacancies: _,
            recent_settings: _,
            unconfirmed: _,
            service_records: _,
            // This field is derived.
            indexes: _,
        } = self;

        let later_count = self.records_after_allocations().count();
        let header = Header {
            feature_level: *feature_level,
            revision: *revision,
            clock: *clock,
            sizing: *sizing,
            demand_by_model: by_model
                .iter()
                .map(|(model, sum)| (model.to_string(), *sum))
                .collect(),
            demand_granted: *granted,
            members: members.clone().into_iter().collect(),
            predecessors: predecessors.to_vec(),
            operator_labels: operator_labels.iter().cloned().collect(),
            record_count: (leases.len() + workers.len() + allocations.len() + later_count) as u64,
        };

        once(Record::Header(header))
            .chain(leases.values().map(|lease| Record::Lease(lease.record())))
            .chain(workers.values().map(|worker| Record::Worker(worker.record())))
    }

    /// The last part of [`State::records`].
    pub fn records_after_allocations(&self) -> impl Iterator<Item = Record> {
        let State { fence, access_tokens, certificates, .. } = self;
        let lists = [
            Record::Fence { evicted: fence.evicted(), ended: fence.ended().collect() },
            Record::AccessTokens {
                bootstrapped: access_tokens.is_bootstrapped(),
                tokens: access_tokens.iter().map(Arc::as_ref).cloned().collect(),
            },
            Record::Certificates {
                records: certificates.records_after("").map(Arc::as_ref).cloned().collect(),
                revoked: certificates.revoked_after("").cloned().collect(),
            },
        ];

        let RecentSettings { last, records } = &self.recent_settings;
        let settings = (*last > 0).then(|| Record::RecentSettings {
            last: *last,
            records: records.iter().copied().collect(),
        });
        let unconfirmed = (*self.unconfirmed != Unconfirmed::default())
            .then(|| Record::Unconfirmed(self.unconfirmed.clone()));

        self.tombstones()
            .map(|(name, tombstone)| Record::Tombstone(name.clone(), tombstone.clone()))
            .chain(lists)
            .chain(self.queue_records().map(Record::Queue))
            .chain(self.vacancies().cloned().map(Record::Vacancy))
            .chain(settings)
            .chain(unconfirmed)
            .chain(self.service_records_from(None).cloned().map(Record::Service))
    }
}

impl Lease {
    fn record(&self) -> LeaseRecord {
        let Lease { id, ttl, owner, allocations: _ } = self;
        LeaseRecord { id: *id, ttl: *ttl, owner: owner.clone() }
    }
}

impl Worker {
    fn record(&self) -> WorkerRecord {
        let Worker {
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
            // These fields are derived from the allocations.
            gpus: _,
            held: _,
            allocations: _,
        } = self;

        WorkerRecord {
            name: name.clone(),
            spec: spec.clone(),
            phase: *phase,
            phase_before: *phase_before,
            pools: pools.iter().map(Pool::record).collect(),
            past: past.clone().into_iter().collect(),
            quarantined_gpus: quarantined_gpus.clone().into_iter().collect(),
            foreign_use: foreign_use.clone(),
            gpu_run_times: gpu_run_times.clone(),
            cpu_run_times: cpu_run_times.clone(),
            created: *created,
            version: *version,
            booted: *booted,
        }
    }
}

/// Computes the SHA-256 of the records of a table. This takes O(table), so nodes do it in the
/// background, on a clone.
pub fn digest(state: &State) -> Digest {
    let mut hasher = Hasher::default();
    for record in state.records() {
        hasher.add(record);
    }
    Digest(hasher.finish())
}
