//! Rebuilds the table from a snapshot.

use std::sync::Arc;

use imbl::OrdMap;

use super::access::AccessTokens;
use super::allocation::{Allocation, Lease, Tombstone};
use super::certificates::Certificates;
use super::demand::Demand;
use super::fence::{Fence, Fingerprint};
use super::invariants::check_invariants;
use super::limits::TOMBSTONES_MAX;
use super::name::{InstanceName, LabelKey, LeaseId, Millis, Revision, WorkerName};
use super::ports::{PastPortState, Pool, Quarantine};
use super::queue::QueueRecord;
use super::sizing::Sizing;
use super::state::State;
use super::time::Clock;
use super::worker::{Worker, WorkerPhase, WorkerSpec};

/// Rebuilds a [`State`] from the records of a snapshot.
///
/// Workers and leases must be added first, then allocations, which take their ports and GPUs from the workers. Each
/// step and [`StateBuilder::finish`] check the records, so that a corrupt snapshot is rejected and never served.
#[derive(Debug, Default)]
pub struct StateBuilder {
    state: State,
    queue: Vec<QueueRecord>,
}

impl StateBuilder {
    pub fn new(feature_level: u32, revision: Revision) -> Self {
        StateBuilder {
            state: State { feature_level, revision, ..State::default() },
            queue: Vec::new(),
        }
    }

    /// Adds a worker. `pools` already contain the cursors, queues and quarantines, but no holders.
    /// [`StateBuilder::finish`] checks that they match the spec.
    pub fn worker(
        &mut self,
        name: WorkerName,
        spec: WorkerSpec,
        (phase, phase_before): (WorkerPhase, WorkerPhase),
        pools: Vec<Pool>,
        [created, version, booted]: [Revision; 3],
    ) -> Result<(), String> {
        if self.state.worker(&name).is_some() {
            return Err(format!("worker {name} is recorded twice"));
        }
        let new = Worker::with_pools(name, Arc::new(spec), pools.into(), created);
        let worker = Worker { phase, phase_before, version, booted, ..new };
        self.state.workers.insert(worker.name.clone(), Arc::new(worker));
        Ok(())
    }

    /// Restores the last state of ports that are now reserved or outside all ranges of a worker that was added
    /// before.
    pub fn past(
        &mut self,
        worker: &WorkerName,
        past: impl IntoIterator<Item = (u16, PastPortState)>,
    ) {
        if let Some(worker) = self.state.workers.get_mut(worker) {
            Arc::make_mut(worker).past = past.into_iter().collect();
        }
    }

    /// Restores the marks of foreign use of a worker that was added before.
    pub fn foreign_use(&mut self, worker: &WorkerName, gpus: Vec<u32>) {
        if let Some(worker) = self.state.workers.get_mut(worker) {
            Arc::make_mut(worker).foreign_use = gpus.into_iter().collect();
        }
    }

    /// Adds the quarantine of a GPU. Its worker must have been added before.
    pub fn gpu_quarantine(
        &mut self,
        worker: &WorkerName,
        index: u32,
        quarantine: Quarantine,
    ) -> Result<(), String> {
        let Some(found) = self.state.workers.get_mut(worker) else {
            return Err(format!("GPU {index} of worker {worker}, which does not exist"));
        };
        match Arc::make_mut(found).quarantined_gpus.insert(index, Arc::new(quarantine)) {
            None => Ok(()),
            Some(_) => Err(format!("worker {worker}: GPU {index} is quarantined twice")),
        }
    }

    /// Adds an allocation, which takes its ports and GPUs on its worker.
    pub fn allocation(&mut self, allocation: Allocation) -> Result<(), String> {
        let name = allocation.name().clone();
        let fail = |what: &str| Err(format!("allocation {name}: {what}"));
        if self.state.allocation(&name).is_some() {
            return fail("is recorded twice");
        }
        if allocation.lease.is_some_and(|lease| self.state.lease(lease).is_none()) {
            return fail("its lease does not exist");
        }
        let Some(worker) = self.state.workers.get_mut(&allocation.worker) else {
            return fail("its worker does not exist");
        };
        if let Err(what) =
            Arc::make_mut(worker).hold(&allocation.claim, &allocation.ports, &allocation.gpus)
        {
            return fail(&what);
        }
        self.state.put_allocation(allocation);
        Ok(())
    }

    /// Adds a lease without allocations. They are attached when they are added themselves.
    pub fn lease(
        &mut self,
        id: LeaseId,
        ttl: Millis,
        owner: Option<Arc<str>>,
    ) -> Result<(), String> {
        let lease = Lease { id, ttl, owner, allocations: OrdMap::new() };
        self.state.indexes.count_lease(&lease, true);
        match self.state.leases.insert(id, Arc::new(lease)) {
            None => Ok(()),
            Some(_) => Err(format!("lease {id} is recorded twice")),
        }
    }

    /// Adds a tombstone. The oldest must come first.
    pub fn tombstone(&mut self, name: InstanceName, tombstone: Tombstone) -> Result<(), String> {
        let newest = self.state.indexes.tombstones_by_age.get_max().map(|(revision, _)| *revision);
        if newest.is_some_and(|newest| tombstone.revision < newest)
            || self.state.tombstones.contains_key(&name)
        {
            return Err(format!("the tombstone of {name} is out of order"));
        }
        if self.state.tombstones.len() == TOMBSTONES_MAX {
            return Err("too many tombstones are recorded".into());
        }
        self.state.add_tombstone(name, tombstone);
        Ok(())
    }

    /// Restores the fence. `ended` must start with the oldest pair.
    pub fn fence(
        &mut self,
        evicted: Revision,
        ended: impl IntoIterator<Item = (Revision, Fingerprint)>,
    ) -> Result<(), String> {
        self.state.fence = Fence::restore(evicted, ended)?;
        Ok(())
    }

    pub fn access_tokens(&mut self, tokens: AccessTokens) {
        self.state.access_tokens = tokens;
    }

    pub fn clock(&mut self, clock: Clock) {
        self.state.clock = clock;
    }

    pub fn sizing(&mut self, sizing: Sizing) {
        self.state.sizing = Some(sizing);
    }

    pub fn demand(&mut self, demand: Demand) {
        self.state.demand = demand;
    }

    pub fn certificates(&mut self, certificates: Certificates) {
        self.state.certificates = certificates;
    }

    pub fn operator_labels(&mut self, keys: Vec<LabelKey>) {
        self.state.operator_labels = keys.into();
    }

    pub fn member(&mut self, id: u64, incarnation: &str) {
        self.state.remember_member(id, incarnation);
    }

    /// Adds the next record of [`State::queue_records`].
    pub fn queue_record(&mut self, record: QueueRecord) {
        self.queue.push(record);
    }

    /// Builds the indexes, and returns the state if all invariants hold.
    pub fn finish(mut self) -> Result<State, String> {
        let State { workers, indexes, .. } = &mut self.state;
        workers.values().for_each(|worker| indexes.replace(None, Some(worker)));
        self.state.restore_queue(&self.queue)?;
        check_invariants(&self.state)?;
        Ok(self.state)
    }
}
