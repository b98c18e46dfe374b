//! Rules for taking ports and GPUs out of use, and for putting them back. Also the marks of GPUs in
//! foreign use.

use std::sync::Arc;

use super::change::Change;
use crate::command::arguments::{Actor, SuspectGpu};
use crate::command::outcome::Outcome;
use crate::command::refusal::Refusal;
use crate::state::port_pool::{PortUnavailable, Quarantine, Source};
use crate::state::worker::Worker;
use crate::values::invalid::Invalid;
use crate::values::names::{Port, Revision, WorkerName};

impl Change<'_> {
    /// Quarantines ports. An operator's request fails if a port is held or reserved. The leader's
    /// request skips such ports: they may have been granted after the agent's sample.
    pub(crate) fn quarantine(
        &mut self,
        name: &WorkerName,
        ports: &[Port],
        reason: &str,
        by: Actor,
    ) -> Result<Outcome, Refusal> {
        let source = source_of(by);
        let since = self.revision;
        self.change_each(name, ports, |worker, port| {
            let number = port.get();
            let pool = worker.pool_of_mut(number);
            let pool = pool.ok_or_else(|| not_free(name, *port, PortUnavailable::Unmanaged))?;
            if is_kept(pool.quarantine_of(number), source) {
                return Ok(false);
            }

            match pool.taken(number) {
                None
                | Some(
                    PortUnavailable::Quarantined(_)
                    | PortUnavailable::Closing
                    | PortUnavailable::Kept(_),
                ) => {
                    pool.quarantine(number, Quarantine { reason: reason.into(), source, since });
                    Ok(true)
                }
                // The port was granted after the agent's sample.
                Some(_) if source == Source::Observed => Ok(false),
                Some(taken) => Err(not_free(name, *port, taken)),
            }
        })
    }

    /// Puts quarantined and closing ports back into use. Ports that the actor may not lift are
    /// skipped (see `may_lift`). Only an operator frees a [`Kept`](crate::Kept) port in one step.
    pub(crate) fn lift(
        &mut self,
        name: &WorkerName,
        ports: &[Port],
        by: Actor,
        seen: Revision,
    ) -> Result<Outcome, Refusal> {
        let known = self.state.revision;
        let revision = self.revision;
        self.change_each(name, ports, |worker, port| {
            let number = port.get();
            let pool = worker.pool_of_mut(number);
            let pool = pool.ok_or_else(|| not_free(name, *port, PortUnavailable::Unmanaged))?;

            Ok(match pool.quarantine_of(number) {
                Some(quarantine) => may_lift(quarantine, by, seen, known) && pool.lift(number),
                None if by == Actor::Operator => pool.lift(number),
                None => {
                    pool.closing_since(number).is_some_and(|since| (since..=known).contains(&seen))
                        && pool.lift_or_mark_closed(number, revision)
                }
            })
        })
    }

    /// Quarantines GPUs. Their current holders keep them. The leader can replace the reason of its
    /// own quarantine.
    pub(crate) fn quarantine_gpus(
        &mut self,
        name: &WorkerName,
        gpus: &[SuspectGpu],
        by: Actor,
    ) -> Result<Outcome, Refusal> {
        let source = source_of(by);
        let since = self.revision;
        self.change_each(name, gpus, |worker, SuspectGpu { index, uuid, reason }| {
            let found = worker.spec.gpus.iter().find(|gpu| gpu.index == *index);
            // The GPU was replaced or removed after the agent's sample.
            if let Some(uuid) = uuid
                && found.is_none_or(|found| found.uuid != *uuid)
            {
                return Ok(false);
            }
            if found.is_none() {
                return Err(no_gpu(name, *index));
            }

            let is_outdated =
                |old: &Quarantine| old.source == Source::Observed && old.reason != *reason;
            if is_kept(worker.gpu_quarantine(*index).filter(|old| !is_outdated(old)), source) {
                return Ok(false);
            }

            let quarantine = Quarantine { reason: reason.clone(), source, since };
            worker.quarantined_gpus.insert(*index, Arc::new(quarantine));
            Ok(true)
        })
    }

    /// Puts quarantined GPUs back into use. GPUs that the actor may not lift are skipped (see
    /// `may_lift`).
    pub(crate) fn lift_gpus(
        &mut self,
        name: &WorkerName,
        gpus: &[u32],
        by: Actor,
        seen: Revision,
    ) -> Result<Outcome, Refusal> {
        let known = self.state.revision;
        self.change_each(name, gpus, |worker, index| match worker.gpu_quarantine(*index) {
            Some(quarantine) if may_lift(quarantine, by, seen, known) => {
                worker.quarantined_gpus.remove(index);
                Ok(true)
            }
            None if by == Actor::Operator && worker.gpus.iter().all(|g| g.index != *index) => {
                Err(no_gpu(name, *index))
            }
            _ => Ok(false),
        })
    }

    /// Replaces the marks of foreign use. GPUs that were removed after the agent's sample are
    /// skipped. A mark on a GPU that was replaced is harmless, and a later sample removes it.
    pub(crate) fn mark_foreign_use(
        &mut self,
        name: &WorkerName,
        gpus: &[u32],
    ) -> Result<Outcome, Refusal> {
        let worker = self.worker(name)?;
        let existing = worker.gpus.iter().map(|gpu| gpu.index);
        let foreign_use = existing.filter(|index| gpus.contains(index)).collect();
        if foreign_use == worker.foreign_use {
            return Ok(Outcome::Worker(worker));
        }
        Ok(self.put_worker(Worker {
            foreign_use,
            version: self.revision,
            ..Worker::clone(&worker)
        }))
    }

    /// Calls `change` with a copy of the worker for each of these ports or GPUs. `change` returns
    /// whether it has changed the copy. The copy replaces the worker if there was a change and no
    /// refusal.
    fn change_each<T>(
        &mut self,
        name: &WorkerName,
        items: &[T],
        change: impl Fn(&mut Worker, &T) -> Result<bool, Refusal>,
    ) -> Result<Outcome, Refusal> {
        let worker = self.worker(name)?;
        let mut next = Worker { version: self.revision, ..Worker::clone(&worker) };
        let mut changed = false;
        for item in items {
            changed |= change(&mut next, item)?;
        }
        Ok(if changed { self.put_worker(next) } else { Outcome::Worker(worker) })
    }
}

fn source_of(by: Actor) -> Source {
    match by {
        Actor::Operator => Source::Operator,
        Actor::Leader(_) => Source::Observed,
    }
}

/// Whether an existing quarantine stays when the same port or GPU is quarantined again. Only an
/// operator replaces the quarantine of another source.
fn is_kept(existing: Option<&Quarantine>, source: Source) -> bool {
    existing.is_some_and(|q| q.source == source || source != Source::Operator)
}

/// Whether the actor may lift a quarantine. An operator may lift any. The leader may lift one that
/// no operator set and that the agent knew when it took its sample: `seen` is the table revision
/// that the agent had, and `known` is the current one.
fn may_lift(quarantine: &Quarantine, by: Actor, seen: Revision, known: Revision) -> bool {
    let was_seen = (quarantine.since..=known).contains(&seen);
    by == Actor::Operator || (quarantine.source != Source::Operator && was_seen)
}

fn no_gpu(worker: &WorkerName, index: u32) -> Refusal {
    Invalid::new("gpus", index, format!("the index of a GPU of worker {worker}")).into()
}

fn not_free(worker: &WorkerName, port: Port, taken: PortUnavailable) -> Refusal {
    Refusal::PortNotFree { worker: worker.clone(), port, taken }
}
