//! Rules for workers: their registration, changes of their specs and phases, and their removal.

use std::sync::Arc;

use super::change::{Change, PORTS_PER_UNIT, check_room};
use crate::command::arguments::Actor;
use crate::command::outcome::{Event, Outcome};
use crate::command::refusal::Refusal;
use crate::limits::WORKERS_MAX;
use crate::state::worker::{Worker, WorkerPhase};
use crate::values::allocation::{Allocation, ReleaseReason};
use crate::values::invalid::Invalid;
use crate::values::lifecycle::{Cause, Phase};
use crate::values::names::WorkerName;
use crate::values::worker_spec::{GpuSpec, WorkerPatch, WorkerSpec, uuids};

impl Change<'_> {
    pub(crate) fn register(
        &mut self,
        name: &WorkerName,
        spec: &WorkerSpec,
    ) -> Result<Outcome, Refusal> {
        // A registration without an identity, for example by an operator, keeps the one that the
        // agent sent.
        let held = || self.state.worker(name)?.spec.identity.clone();
        let identity = spec.identity.clone().or_else(held);
        self.set_spec(name, WorkerSpec { identity, ..spec.clone() })
    }

    pub(crate) fn update(
        &mut self,
        name: &WorkerName,
        patch: &WorkerPatch,
    ) -> Result<Outcome, Refusal> {
        let spec = patch.onto(&self.worker(name)?.spec);
        spec.validate()?;
        self.set_spec(name, spec)
    }

    fn set_spec(&mut self, name: &WorkerName, spec: WorkerSpec) -> Result<Outcome, Refusal> {
        let spec = self.restrict_agent(name, spec)?;
        let label_keys = self.new_operator_labels(name, &spec)?;
        let outcome = match self.state.worker(name).cloned() {
            Some(old) => {
                let outcome = self.replace_spec(name, spec)?;
                self.announce_spec(&old);
                outcome
            }
            None => self.add_worker(name, spec)?,
        };
        self.state.operator_labels.extend(label_keys);
        Ok(outcome)
    }

    /// The API shows an allocation with the address and the GPU vendors of its worker. If these
    /// differ from `old`, each allocation gets an event, so that watchers update their copies.
    fn announce_spec(&mut self, old: &Worker) {
        let Some(new) = self.state.worker(&old.name) else { return };
        let has_other_vendor = |gpu: &GpuSpec| {
            old.spec.gpus.iter().any(|was| was.index == gpu.index && was.vendor != gpu.vendor)
        };
        let differs = new.spec.client_address() != old.spec.client_address()
            || new.spec.gpus.iter().any(has_other_vendor);

        if differs {
            for held in new.allocations.keys().filter_map(|name| self.state.allocation(name)) {
                self.events.push(Event::Updated(held.clone()));
            }
        }
    }

    fn add_worker(&mut self, name: &WorkerName, spec: WorkerSpec) -> Result<Outcome, Refusal> {
        self.check_owners(name, &spec)?;
        check_room("workers", self.state.worker_count(), 1, WORKERS_MAX)?;
        Ok(self.put_worker(Worker::new(name.clone(), Arc::new(spec), self.revision)))
    }

    /// Replaces the spec of a worker. The change is refused if it would remove a port or GPU that
    /// is held, or take one that belongs to another worker.
    ///
    /// If the identity changes to another network namespace, a new agent takes the worker over.
    /// This is refused while the old agent still reports.
    fn replace_spec(&mut self, name: &WorkerName, spec: WorkerSpec) -> Result<Outcome, Refusal> {
        let worker = self.worker(name)?;
        if *worker.spec == spec {
            return Ok(Outcome::Worker(worker));
        }

        self.check_owners(name, &spec)?;
        let keeps_pools = worker.spec.has_same_ports(&spec);
        if !keeps_pools {
            self.work += worker.used_ports() / PORTS_PER_UNIT;
        }
        if let Some(what) = worker.describe_loss(&spec) {
            return Err(Refusal::WouldLose { worker: name.clone(), what });
        }

        let mut next = worker.with_spec(spec, self.revision);
        if !keeps_pools {
            next.rebuild_pools(self.revision);
        }

        let (old, new) = match (&worker.spec.identity, &next.spec.identity) {
            (Some(old), Some(new)) if !old.is_same_namespace(new) => (old, new),
            _ => return Ok(self.put_worker(next)),
        };
        // The leader's timers set `Lost` when the old agent stops reporting, so no clock is needed
        // here. An `Unverified` worker comes from a backup, which may contain an earlier boot of
        // the same machine.
        if !matches!(worker.phase, WorkerPhase::Lost | WorkerPhase::Unverified) {
            return Err(Refusal::AgentReports { worker: name.clone(), held: old.clone() });
        }

        let is_same_boot = new.boot_id == old.boot_id;
        let outcome = self.put_worker(next);
        if is_same_boot {
            self.end_namespace(&worker)?;
        }
        Ok(outcome)
    }

    /// Orphans the started allocations of a worker whose agent came back in another network
    /// namespace of the same boot. This happens when the container of the worker restarts. The
    /// allocations become `Lingering` until the agent has seen that their instances have ended.
    /// Allocations that are still `Reserved` stay as they are.
    fn end_namespace(&mut self, worker: &Worker) -> Result<(), Refusal> {
        for name in worker.allocations.keys() {
            let started = |held: &&Arc<Allocation>| held.phase() != Phase::Reserved;
            if let Some(held) = self.state.allocation(name).filter(started).cloned() {
                let reason = "the network namespace of its worker has ended".into();
                self.linger_or_free(&held, Cause::NamespaceEnded, reason)?;
            }
        }
        Ok(())
    }

    /// Checks that no other worker has the GPUs or the network namespace of this spec, nor the same
    /// ports at the same address, be it a worker's own or an advertised one.
    fn check_owners(&self, name: &WorkerName, spec: &WorkerSpec) -> Result<(), Refusal> {
        let indexes = &self.state.indexes;
        let taken = |what, value: &str, owner: Option<&WorkerName>| match owner {
            Some(owner) if owner != name => {
                Err(Refusal::IdentityTaken { what, value: value.to_string(), owner: owner.clone() })
            }
            _ => Ok(()),
        };

        for uuid in uuids(spec) {
            taken("GPU", uuid, indexes.gpu_owner.get(uuid))?;
        }
        self.check_machine(name, spec)?;

        let at_own_address = self.state.first_overlap(name, spec);
        let at_own_address = at_own_address.map(|(range, rival)| (&*spec.address, range, rival));
        match at_own_address.or_else(|| self.state.first_new_overlap(name, spec)) {
            Some((address, range, rival)) => Err(Refusal::AddressTaken {
                address: address.into(),
                range: range.clone(),
                rival: rival.clone(),
            }),
            None => Ok(()),
        }
    }

    /// Checks that no other worker has the network namespace of this spec, or one of its GPUs
    /// without a UUID. A GPU without a UUID is identified by the boot and its index.
    fn check_machine(&self, name: &WorkerName, spec: &WorkerSpec) -> Result<(), Refusal> {
        let Some(identity) = &spec.identity else { return Ok(()) };
        let others = self.state.workers_of_boot(&identity.boot_id);
        for other in others.filter(|other| other.name != *name) {
            if let Some((what, value)) = shared_by(spec, &other.spec) {
                return Err(Refusal::IdentityTaken { what, value, owner: other.name.clone() });
            }
        }
        Ok(())
    }

    /// Sets the phase of a worker, or the phase that it returns to.
    ///
    /// An operator's phase takes effect immediately, except on a `Lost` or `Unverified` worker,
    /// where it is stored in `phase_before`. The leader switches between `Lost` and `phase_before`.
    /// An `Unverified` worker keeps its phase, so that it can still rejoin: the leader only
    /// switches `worker_lost` of its allocations.
    pub(crate) fn set_phase(
        &mut self,
        name: &WorkerName,
        asked: WorkerPhase,
        by: Actor,
    ) -> Result<Outcome, Refusal> {
        let worker = self.worker(name)?;
        if asked == WorkerPhase::Lost && !worker.has_agent() {
            // No agent would report again and end this phase.
            let limit = "a phase other than LOST, because the worker has no agent";
            return Err(Invalid::new("phase", asked.name(), limit).into());
        }

        let away = matches!(worker.phase, WorkerPhase::Lost | WorkerPhase::Unverified);
        let phases = match by {
            Actor::Operator if away => (worker.phase, asked),
            Actor::Operator => (asked, asked),
            Actor::Leader(_) if worker.phase == WorkerPhase::Unverified => {
                self.set_worker_lost(&worker, asked == WorkerPhase::Lost);
                (worker.phase, worker.phase_before)
            }
            Actor::Leader(_) if asked == WorkerPhase::Lost => (asked, worker.phase_before),
            Actor::Leader(_) => (worker.phase_before, worker.phase_before),
        };
        Ok(self.put_phases(&worker, phases))
    }

    /// Returns an `Unverified` worker to the phase that it had before the restore. In other phases,
    /// this changes nothing.
    pub(crate) fn verify(&mut self, name: &WorkerName) -> Result<Outcome, Refusal> {
        let worker = self.worker(name)?;
        let phases = match worker.phase {
            WorkerPhase::Unverified => (worker.phase_before, worker.phase_before),
            phase => (phase, worker.phase_before),
        };
        Ok(self.put_phases(&worker, phases))
    }

    fn put_phases(
        &mut self,
        worker: &Arc<Worker>,
        (phase, phase_before): (WorkerPhase, WorkerPhase),
    ) -> Outcome {
        if (worker.phase, worker.phase_before) == (phase, phase_before) {
            return Outcome::Worker(worker.clone());
        }
        let version = self.revision;
        let outcome =
            self.put_worker(Worker { phase, phase_before, version, ..Worker::clone(worker) });
        let is_lost = phase == WorkerPhase::Lost;
        let is_verified = worker.phase == WorkerPhase::Unverified && phase != worker.phase;
        if is_verified || is_lost != (worker.phase == WorkerPhase::Lost) {
            self.set_worker_lost(worker, is_lost);
        }
        outcome
    }

    /// Updates all allocations of a worker. They keep their versions, because their holders have no
    /// part in this.
    fn set_worker_lost(&mut self, worker: &Worker, worker_lost: bool) {
        for name in worker.allocations.keys() {
            if let Some(held) = self.state.allocation(name)
                && held.observed.worker_lost != worker_lost
            {
                let mut changed = Allocation::clone(held);
                changed.observed.worker_lost = worker_lost;
                let was_exempt = changed.extensions.is_exempt.take().is_some();
                let changed = self.state.put_allocation(changed);
                if was_exempt {
                    self.update_standings(&changed);
                    self.state.schedule_quota(&changed.owner);
                }
                self.events.push(Event::Updated(changed));
            }
        }
    }

    /// Removes a worker. With `force`, this first frees all its allocations; without it, they are a
    /// reason to refuse.
    pub(crate) fn remove_worker(
        &mut self,
        name: &WorkerName,
        force: Option<&str>,
    ) -> Result<Outcome, Refusal> {
        let Some(worker) = self.state.worker(name).cloned() else {
            return Ok(Outcome::WorkerRemoved { removed: false });
        };

        if let Some(reason) = force {
            for holder in worker.allocations.keys() {
                if let Some(held) = self.state.allocation(holder).cloned() {
                    let why = ReleaseReason::Forced { reason: reason.into() };
                    self.free(&held, why, false);
                }
            }
        } else {
            worker.check_unused()?;
        }

        self.state.drop_worker(name);
        self.events.push(Event::WorkerRemoved(name.clone()));
        Ok(Outcome::WorkerRemoved { removed: true })
    }
}

impl Worker {
    /// Checks that the worker has no allocations.
    ///
    /// # Errors
    ///
    /// Returns [`Refusal::WorkerInUse`], with their number and one example, if it has any.
    pub fn check_unused(&self) -> Result<(), Refusal> {
        let Some((example, ())) = self.allocations.get_min() else { return Ok(()) };
        let worker = self.name.clone();
        let count = self.allocations.len() as u64;
        Err(Refusal::WorkerInUse { worker, count, example: example.clone() })
    }
}

/// Finds a network namespace or a GPU that is part of both specs, and returns its kind and its
/// name.
fn shared_by(a: &WorkerSpec, b: &WorkerSpec) -> Option<(&'static str, String)> {
    let (Some(own), Some(other)) = (&a.identity, &b.identity) else { return None };
    if own.is_same_namespace(other) {
        return Some(("network namespace", format!("on machine {}", own.machine_id)));
    }
    if own.boot_id != other.boot_id {
        return None;
    }
    let is_shared = |gpu: &&GpuSpec| {
        let same = b.gpus.iter().find(|other| other.index == gpu.index);
        same.is_some_and(|same| gpu.uuid.is_empty() || same.uuid.is_empty())
    };
    let gpu = a.gpus.iter().find(is_shared)?;
    Some(("GPU", format!("{} of boot {} (give UUIDs if they differ)", gpu.index, own.boot_id)))
}
