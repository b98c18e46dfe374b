//! Rules for the changes that a holder makes to its allocation: it collects or confirms it,
//! attaches it to a lease, or reports its health and its loopback ports.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::change::Change;
use super::release::check_not_released;
use crate::command::outcome::{Event, Outcome};
use crate::command::refusal::Refusal;
use crate::state::worker::{Worker, WorkerPhase};
use crate::values::allocation::{Allocation, ChangeKind, LastChange};
use crate::values::holder::{Holder, Runner};
use crate::values::invalid::Invalid;
use crate::values::lifecycle::{Collection, Confirmation, Lifecycle, Phase, Unhealthy};
use crate::values::liveness::Liveness;
use crate::values::names::{InstanceName, LeaseId, Port, Revision, Token};

impl Change<'_> {
    /// Finds an allocation whose holder may still change it.
    ///
    /// Each change invalidates the agent's evidence. So a holder could keep a preempted allocation
    /// for ever by changing it.
    pub(super) fn changeable_allocation(
        &self,
        name: &InstanceName,
        token: Token,
    ) -> Result<Arc<Allocation>, Refusal> {
        let held = self.allocation_with_token(name, token)?;
        check_not_released(&held)?;
        match self.caller.filter(|caller| caller.is_limited_to_own()) {
            Some(user) if held.overdue && held.preemption_grace().is_some() => {
                let what =
                    format!("can only release {name}, because the grace of its stop is over");
                Err(Refusal::no_access(user.name.clone(), what))
            }
            _ => Ok(held),
        }
    }

    /// Marks an allocation as `Bound`, and stores the liveness handle and the lease if there are
    /// any. This also revives a `Lingering` allocation.
    ///
    /// Only the first confirmation can state that the instance is not ready. So a late copy of it
    /// cannot take a ready server out of discovery.
    pub(crate) fn confirm(
        &mut self,
        name: &InstanceName,
        token: Token,
        version: Revision,
        liveness: Option<&Liveness>,
        lease: Option<LeaseId>,
        is_ready: Option<bool>,
    ) -> Result<Outcome, Refusal> {
        let held = self.changeable_allocation(name, token)?;
        let becomes_ready = is_ready == Some(true) && held.is_starting();
        let changes_nothing = held.phase() == Phase::Bound
            && !becomes_ready
            && (liveness.is_none() || liveness == held.liveness())
            && (lease.is_none() || lease == held.lease());
        if changes_nothing && is_done(&held, version, &ChangeKind::Confirmed) {
            return Ok(Outcome::Confirmed(held));
        }

        let from = check_version(&held, version)?;
        if lease != held.lease() {
            check_not_on_other_lease(&held, lease)?;
            self.check_lease(lease, 0)?;
        }
        if let Some(new) = liveness.filter(|new| Some(*new) != held.liveness()) {
            check_handle(&*self.worker(&held.worker)?, new)?;
        }

        let lease = lease.or(held.lease());
        let confirmation =
            Confirmation { liveness: liveness.or(held.liveness()).cloned().map(Arc::new) };
        let unhealthy = if becomes_ready {
            None
        } else if is_ready == Some(false) && !held.is_confirmed() {
            Some(self.starting_mark())
        } else {
            health_mark_on(&held, lease)
        };
        let confirmed = self.put_changed_allocation(Allocation {
            lifecycle: Lifecycle::Bound { lease, confirmation },
            unhealthy,
            overdue: held.overdue && held.stop.is_some(),
            last_change: Some(LastChange { from, kind: ChangeKind::Confirmed }),
            ..Allocation::clone(&held)
        });

        self.stop_replaced(&confirmed);
        if held.overdue {
            self.state.schedule_worker_scan(&held.worker);
        }
        Ok(Outcome::Confirmed(confirmed))
    }

    /// The mark of an instance whose holder has stated that it is not ready yet.
    pub(super) fn starting_mark(&self) -> Arc<Unhealthy> {
        Arc::new(Unhealthy { starting: true, reason: "starting".into(), at: self.at })
    }

    /// Puts an allocation on a lease, or detaches it. A `Lingering` allocation must be confirmed
    /// first.
    pub(crate) fn attach(
        &mut self,
        name: &InstanceName,
        token: Token,
        version: Revision,
        lease: Option<LeaseId>,
    ) -> Result<Outcome, Refusal> {
        let held = self.changeable_allocation(name, token)?;
        if held.phase() == Phase::Lingering {
            return Err(lingers(&held));
        }
        if held.lease() == lease && is_done(&held, version, &ChangeKind::Attached) {
            return Ok(Outcome::Attached(held));
        }

        let from = check_version(&held, version)?;
        check_not_on_other_lease(&held, lease)?;
        self.check_lease(lease, 0)?;

        Ok(Outcome::Attached(self.put_changed_allocation(Allocation {
            lifecycle: held.lifecycle.with_lease(lease),
            unhealthy: health_mark_on(&held, lease),
            last_change: Some(LastChange { from, kind: ChangeKind::Attached }),
            ..Allocation::clone(&held)
        })))
    }

    /// Gives a grant to the process that will start its program, and moves it to the lease of that
    /// process. Only one process succeeds.
    pub(crate) fn collect(
        &mut self,
        name: &InstanceName,
        token: Token,
        lease: LeaseId,
        runner: &Arc<Runner>,
    ) -> Result<Outcome, Refusal> {
        let held = self.changeable_allocation(name, token)?;
        if self.state.rank_of(&held.claim).is_some() {
            let limit = "no rank of a server on several machines, which needs a `portwarden run` \
                         of version 0.11 or later";
            return Err(Invalid::new("name", name, limit).into());
        }
        self.give_to_runner(held, lease, runner).map(Outcome::Attached)
    }

    pub(super) fn give_to_runner(
        &mut self,
        held: Arc<Allocation>,
        lease: LeaseId,
        runner: &Arc<Runner>,
    ) -> Result<Arc<Allocation>, Refusal> {
        if held.runner() == Some(&**runner) && held.lease() == Some(lease) {
            return Ok(held);
        }

        // A backup may lack the runner. Unlike a job, a handover has no other record of its start.
        let may_have_started = held.claim.holder == Holder::Handover && !held.is_uncollected();
        if held.runner().is_some() || held.phase() != Phase::Reserved || may_have_started {
            return Err(Refusal::Collected { name: held.name().clone() });
        }
        if held.lease() != Some(lease) {
            self.check_lease(Some(lease), 0)?;
        }

        Ok(self.put_changed_allocation(Allocation {
            lifecycle: Lifecycle::Reserved { lease: Some(lease) },
            collection: Collection::Collected(runner.clone()),
            last_change: Some(LastChange { from: held.version, kind: ChangeKind::Attached }),
            ..Allocation::clone(&held)
        }))
    }

    /// Sets or removes the unhealthy mark. An existing mark stays, so that its age is that of the
    /// failure.
    pub(crate) fn set_health(
        &mut self,
        name: &InstanceName,
        token: Token,
        failure: Option<&str>,
    ) -> Result<Outcome, Refusal> {
        let held = self.allocation_with_token(name, token)?;
        if held.unhealthy.is_some() == failure.is_some() {
            return Ok(Outcome::Updated(held));
        }

        let starting = !held.is_confirmed();
        let unhealthy = failure
            .map(|reason| Arc::new(Unhealthy { starting, reason: reason.into(), at: self.at }));
        let held = self.state.put_allocation(Allocation { unhealthy, ..Allocation::clone(&held) });
        self.events.push(Event::Updated(held.clone()));
        self.stop_replaced(&held);
        Ok(Outcome::Updated(held))
    }

    /// Replaces the loopback ports of an allocation. Like a stop mark, this keeps the version, so
    /// that an agent's call invalidates no request of the holder.
    pub(crate) fn set_loopback_ports(
        &mut self,
        name: &InstanceName,
        token: Token,
        ports: &[Port],
    ) -> Result<Outcome, Refusal> {
        let held = self.allocation_with_token(name, token)?;
        let given: BTreeSet<_> = ports.iter().map(|port| port.get()).collect();
        let numbers = held.ports.iter().map(|port| port.number);
        let loopback_ports: Box<[u16]> = numbers.filter(|number| given.contains(number)).collect();
        if loopback_ports != held.observed.loopback_ports {
            let mut changed = Allocation::clone(&held);
            changed.observed.loopback_ports = loopback_ports;
            self.events.push(Event::Loopback(self.state.put_allocation(changed)));
        }
        Ok(Outcome::LoopbackPortsSet)
    }
}

/// The unhealthy mark that an allocation keeps when its holder puts it on `lease`. A hold without a
/// lease is between two programs, and the next one must not inherit the mark.
fn health_mark_on(held: &Allocation, lease: Option<LeaseId>) -> Option<Arc<Unhealthy>> {
    if held.claim.holder.traits().outlives_programs && lease.is_none() {
        return None;
    }
    held.unhealthy.clone()
}

/// Refuses a move from one lease to another. The holder of the first lease may be alive, so the
/// move must fence it.
pub(super) fn check_not_on_other_lease(
    held: &Allocation,
    new: Option<LeaseId>,
) -> Result<(), Refusal> {
    match (held.lease(), new) {
        (Some(lease), Some(new)) if lease != new => {
            Err(Refusal::Leased { name: held.name().clone(), lease })
        }
        _ => Ok(()),
    }
}

/// The refusal of a change that a `Lingering` allocation does not allow.
pub(super) fn lingers(held: &Allocation) -> Refusal {
    let reason = held.lingering_reason().unwrap_or_default().into();
    Refusal::Lingers { name: held.name().clone(), reason }
}

/// Refuses a handle from another boot than the one that the worker's agent reports. The agent could
/// never find that instance, which runs on another machine or has ended. The record of a worker
/// whose agent is silent may be outdated, so any handle passes there.
pub(super) fn check_handle(worker: &Worker, liveness: &Liveness) -> Result<(), Invalid> {
    let is_silent = matches!(worker.phase, WorkerPhase::Lost | WorkerPhase::Unverified);
    match &worker.spec.identity {
        Some(identity) if !is_silent && identity.boot_id != liveness.boot_id => {
            let limit = format!(
                "{}, the current boot of worker {}: start the instance on that machine; if it has \
                 just rebooted, wait until its agent has registered",
                identity.boot_id, worker.name
            );
            Err(Invalid::new("liveness.boot_id", &liveness.boot_id, limit))
        }
        _ => Ok(()),
    }
}

/// Checks the version that a holder sent, and returns the version that its change applies to. The
/// table stores it to recognise a retry of the same change.
///
/// 0 turns the check off. If the allocation became `Lingering`, the holder may still send the
/// version from before.
pub(super) fn check_version(held: &Allocation, given: Revision) -> Result<Revision, Refusal> {
    if given == Revision(0) {
        return Ok(held.version);
    }
    if given == held.version || given == held.holder_version() {
        return Ok(given);
    }
    Err(Refusal::WrongVersion { name: held.name().clone(), given, held: held.version })
}

/// Whether a request that would change nothing succeeds: it has the current version or none, or it
/// repeats the last change.
fn is_done(held: &Allocation, given: Revision, kind: &ChangeKind) -> bool {
    given == Revision(0) || given == held.version || repeats(held, given, kind)
}

/// Whether the last change of the allocation was of this kind and applied to this version.
pub(super) fn repeats(held: &Allocation, from: Revision, kind: &ChangeKind) -> bool {
    held.last_change.as_ref().is_some_and(|last| last.from == from && last.kind == *kind)
}
