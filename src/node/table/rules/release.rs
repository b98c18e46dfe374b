//! Rules for the end of an allocation: a caller asks its instance to stop, its holder or an
//! operator releases it, or the leader reclaims it.

use std::sync::Arc;

use portwarden_planted::{self as planted, Bug};

use super::change::{Change, check_holder, check_token};
use crate::command::arguments::{InstanceReport, ReclaimReason, ReleaseFacts, Releaser, StopKind};
use crate::command::outcome::{Event, Outcome};
use crate::command::refusal::Refusal;
use crate::limits::GRACE_DEFAULT_MS;
use crate::state::worker::{Worker, WorkerPhase};
use crate::values::allocation::{Allocation, ChangeKind, LastChange, ReleaseReason, Tombstone};
use crate::values::claim::Claim;
use crate::values::holder::Holder;
use crate::values::lifecycle::{Cause, Draining, Lifecycle, Phase, Stop, StopCause};
use crate::values::names::{InstanceName, Millis, Revision, Token};
use crate::values::request::Departure;
use crate::values::worker_spec::WorkerIdentity;

/// Whether a program may use the allocation, now or later, given the caller's report about it.
///
/// Closed ports and vacant GPUs prove nothing. A server that loads its model has not opened them
/// yet, and one that shuts down closes its ports before it frees its GPUs.
fn program_may_exist(held: &Allocation, report: InstanceReport) -> bool {
    if held.is_uncollected() && !planted::is(Bug::UncollectedGrantLingers) {
        return false;
    }

    match report {
        InstanceReport::Ended { .. } => false,
        InstanceReport::MayRun => true,
        // A holder that starts its program itself, and has given no handle, is the only one that
        // can check. A backup may lack the runner, so the kind of holder counts instead.
        InstanceReport::Unstated => {
            let has_handle = held.liveness().is_some() && !planted::is(Bug::ReleaseIgnoresHandle);
            // A port swap removes the handle of a hold, but a `run` may still use that hold.
            let holder = held.claim.holder.traits();
            let is_swapped_hold = holder.outlives_programs && held.conflicts.swaps > 0;
            has_handle || is_swapped_hold || holder.collects
        }
    }
}

impl ReleaseFacts {
    /// A holder needs the allocation's token, and an operator needs none. Returns the reason to
    /// record.
    fn authorize(&self, held: &Allocation) -> Result<ReleaseReason, Refusal> {
        match &self.by {
            Releaser::Holder(token) => {
                let token = if planted::is(Bug::ReleaseIgnoresToken) { held.token } else { *token };
                check_holder(held, token)?;
                Ok(ReleaseReason::ByHolder)
            }
            Releaser::Operator { reason } => Ok(ReleaseReason::Forced { reason: reason.into() }),
        }
    }

    /// The cause and the reason of the stop mark, if the allocation lingers.
    fn stop_mark(&self) -> (StopCause, &str) {
        match &self.by {
            Releaser::Holder(_) => (StopCause::Released, ""),
            Releaser::Operator { reason } => (StopCause::Forced, reason),
        }
    }
}

impl Change<'_> {
    /// Asks the instance of an allocation to end, or removes a waiting request. This succeeds even
    /// if neither exists any more.
    pub(crate) fn stop(
        &mut self,
        name: &InstanceName,
        token: Token,
        reason: &str,
        kind: StopKind,
    ) -> Result<Outcome, Refusal> {
        if kind != StopKind::Evict
            && let Some(request) = self.state.request(name).cloned()
        {
            check_token(name, request.token(), token)?;
            for claim in &request.claims {
                self.remember_stop(claim, request.requested_by.as_deref(), kind);
            }
            self.dequeue(&request, Departure::Stopped { reason: reason.into() });
            return Ok(Outcome::Cancelled);
        }

        let Some(held) = self.state.allocation(name).cloned() else {
            return Ok(self.stop_ended(name, token, kind));
        };
        check_holder(&held, token)?;
        if kind == StopKind::Evict {
            let marked = self.ask_to_stop(&held, StopCause::Evicted, reason);
            return Ok(Outcome::Stopping(Some(marked)));
        }

        let marked = self.ask_to_stop(&held, StopCause::Requested, reason);
        self.remember_stop(&held.claim, held.grant.by.as_deref(), kind);

        // A waiting `run` must see the mark. The scheduler of a job may be down, and its next claim
        // is refused anyway. The `run` of a handover never makes a claim.
        if !program_may_exist(&held, InstanceReport::MayRun)
            && held.claim.holder.traits().is_passed_on
        {
            self.free(&marked, ReleaseReason::ByHolder, false);
            return Ok(Outcome::Stopping(None));
        }
        Ok(Outcome::Stopping(Some(marked)))
    }

    /// Makes the table refuse the further claims of a submitted job, or of its whole array.
    fn remember_stop(&mut self, claim: &Claim, user: Option<&str>, kind: StopKind) {
        let Holder::Job(job) = &claim.holder else { return };
        let name = match &job.array {
            Some(array) if kind == StopKind::Array => array,
            _ => &claim.name,
        };
        if !self.state.fence.is_stopped(name, job, user) {
            self.state.fence.record_stop(name, job, user, self.revision);
            self.events.push(Event::UidFenced(name.clone()));
        }
    }

    /// Takes an instance out of service discovery, without asking it to end. An instance with a
    /// stop mark has already left it.
    pub(crate) fn unlist(
        &mut self,
        name: &InstanceName,
        token: Token,
        reason: &str,
    ) -> Result<Outcome, Refusal> {
        let held = self.allocation_with_token(name, token)?;
        if held.draining.is_some() || held.stop.is_some() {
            return Ok(Outcome::Stopping(Some(held)));
        }

        let draining =
            Some(Arc::new(Draining { reason: reason.into(), by: self.by(), at: self.at }));
        let held = self.state.put_allocation(Allocation { draining, ..Allocation::clone(&held) });
        self.events.push(Event::Draining(held.clone()));
        Ok(Outcome::Stopping(Some(held)))
    }

    /// Sets the stop mark, unless the allocation has one that takes precedence.
    pub(crate) fn ask_to_stop(
        &mut self,
        held: &Arc<Allocation>,
        cause: StopCause,
        reason: &str,
    ) -> Arc<Allocation> {
        let Some(marked) = self.marked(held, cause, reason) else { return held.clone() };
        let marked = self.state.put_allocation(marked);
        self.events.push(Event::Stopping(marked.clone()));
        marked
    }

    /// Returns a copy of the allocation with a new stop mark; `None` if it keeps the one that it
    /// has.
    pub(super) fn marked(
        &self,
        held: &Allocation,
        cause: StopCause,
        reason: &str,
    ) -> Option<Allocation> {
        let old = held.stop.as_deref();
        let quota = self.state.quota_for(&held.owner, held.grant.by.as_deref());

        // A holder must not evade the grace with a mark of its own. So the grace is independent of
        // the cause, and each request to end sets it if a waiting request could stop the
        // allocation.
        let sets_grace = match cause {
            StopCause::Preempted | StopCause::Evicted | StopCause::Idle | StopCause::Expired => {
                true
            }
            StopCause::Requested | StopCause::Released | StopCause::Forced => {
                held.grant.preemptible || quota.max_idle.is_some() && !held.gpus.is_empty()
            }
        };
        let new_grace = sets_grace.then_some(quota.max_grace.unwrap_or(Millis(GRACE_DEFAULT_MS)));
        let grace = old.and_then(|old| old.grace).or(new_grace);

        let mut extensions = held.extensions.clone();
        extensions.is_own_stop = self.is_own_stop(held, cause);

        let stop = match old.filter(|old| old.cause >= cause) {
            Some(old) if old.grace == grace && extensions == held.extensions => return None,
            Some(old) => Stop { grace, ..old.clone() },
            None => Stop { cause, reason: reason.into(), by: self.by(), at: self.at, grace },
        };
        Some(Allocation { stop: Some(Arc::new(stop)), extensions, ..held.clone() })
    }

    /// Releases an allocation for its holder or an operator. This succeeds even if the allocation
    /// no longer exists.
    pub(crate) fn release(
        &mut self,
        name: &InstanceName,
        facts: &ReleaseFacts,
    ) -> Result<Outcome, Refusal> {
        let Some(held) = self.state.allocation(name).cloned() else {
            return self.release_ended(name, facts);
        };
        let why = facts.authorize(&held)?;

        if !self.outlasts_release(&held, facts.instance)? {
            self.free(&held, why, facts.ports_closed);
            return Ok(Outcome::Released(Some(held)));
        }

        let (cause, reason) = facts.stop_mark();
        let Some(marked) = self.marked(&held, cause, reason) else {
            return Ok(Outcome::Lingers(held));
        };
        let reason = "released while its instance may still run".into();
        self.linger_or_free(&Arc::new(marked), Cause::Released, reason)
    }

    /// Whether the allocation may end only once the worker's agent has seen its program end.
    /// Without an agent, there will be no such evidence.
    fn needs_evidence(&self, held: &Allocation, report: InstanceReport) -> Result<bool, Refusal> {
        Ok(program_may_exist(held, report) && self.worker(&held.worker)?.has_agent())
    }

    /// Whether the allocation lingers after a release with this report.
    ///
    /// Freed ports are closing until the agent has seen them closed. That is enough if the holder
    /// has started the program itself, whereas a runner's program may still be about to open them.
    pub(super) fn outlasts_release(
        &self,
        held: &Allocation,
        report: InstanceReport,
    ) -> Result<bool, Refusal> {
        let holder = held.claim.holder.traits();
        let is_entered_hold = holder.outlives_programs && held.liveness().is_some();
        if held.claim.has_only_ports() && !holder.collects && !is_entered_hold {
            return Ok(false);
        }
        Ok(self.needs_evidence(held, report)? && !planted::is(Bug::ReleaseFreesBusyGpu))
    }

    /// Records that the worker's agent has seen a port of this version of the allocation in use.
    /// The version does not change, because the holder has no part in this.
    pub(crate) fn mark_seen_open(
        &mut self,
        name: &InstanceName,
        token: Token,
        version: Revision,
    ) -> Result<Outcome, Refusal> {
        let mut held = self.allocation_at_version(name, token, version)?;
        if !held.observed.seen_open {
            let mut seen = Allocation::clone(&held);
            seen.observed.seen_open = true;
            held = self.state.put_allocation(seen);
            self.events.push(Event::SeenOpen(held.clone()));
        }
        Ok(Outcome::SeenOpen(held))
    }

    /// The allocation, if it has not changed since the leader made a decision about it.
    fn allocation_at_version(
        &self,
        name: &InstanceName,
        token: Token,
        version: Revision,
    ) -> Result<Arc<Allocation>, Refusal> {
        let held = self.allocation_with_token(name, token)?;
        if held.version != version {
            let name = name.clone();
            return Err(Refusal::WrongVersion { name, given: version, held: held.version });
        }
        Ok(held)
    }

    /// Takes an allocation back at the request of the leader.
    ///
    /// The leader decided on this some time ago, so the allocation must still have the same
    /// version. If the decision rests on an agent's report, the agent must have known that version
    /// when it took its sample (field failures kubernetes-54885, kubernetes-64349).
    pub(crate) fn reclaim(
        &mut self,
        name: &InstanceName,
        token: Token,
        version: Revision,
        ground: &ReclaimReason,
    ) -> Result<Outcome, Refusal> {
        let held = self.allocation_at_version(name, token, version)?;
        let worker = self.worker_of(&held)?;
        if let Some(what) = self.reclaim_objection(&held, &worker, ground) {
            return Err(Refusal::NotProven { name: name.clone(), what: what.into() });
        }

        match ground {
            ReclaimReason::Unconfirmed => {
                let step = if held.is_uncollected() { "collected" } else { "confirmed" };
                let reason = format!("not {step} within {}", held.reserved_for());
                self.linger_or_free(&held, Cause::Unconfirmed, reason)
            }
            ReclaimReason::Gone { reason, .. } => {
                let why = ReleaseReason::Reclaimed { cause: Cause::Gone, reason: reason.clone() };
                self.free(&held, why, false);
                Ok(Outcome::Released(Some(held)))
            }
        }
    }

    /// Describes why the reason is not sufficient to reclaim the allocation; `None` if it is.
    ///
    /// A `Reserved` allocation is not reclaimed as gone, not even after a reboot: its instance may
    /// not have started yet. It ends when its time to confirm is over, or its
    /// [`Allocation::reclaim_grace`].
    fn reclaim_objection(
        &self,
        held: &Allocation,
        worker: &Worker,
        ground: &ReclaimReason,
    ) -> Option<&'static str> {
        let reserved = held.phase() == Phase::Reserved;
        let is_of_worker = |identity: &WorkerIdentity| {
            worker.spec.identity.as_ref().is_some_and(|own| own.is_same_namespace(identity))
        };

        match ground {
            ReclaimReason::Unconfirmed => (!reserved).then_some("it is no longer RESERVED"),
            ReclaimReason::Gone { .. } if reserved && held.reclaim_grace().is_none() => {
                Some("its holder may still be starting")
            }
            ReclaimReason::Gone { identity, .. } if !is_of_worker(identity) => {
                Some("the agent looked on another worker or during another boot")
            }
            ReclaimReason::Gone { .. } if worker.phase == WorkerPhase::Lost => {
                Some("the worker's agent no longer reports")
            }
            ReclaimReason::Gone { seen, .. } if *seen < held.version => {
                Some("it changed after the agent looked")
            }
            ReclaimReason::Gone { seen, .. } if *seen > self.state.revision => {
                Some("the agent sent a revision that does not exist yet")
            }
            ReclaimReason::Gone { .. } => None,
        }
    }

    /// Handles the loss of a holder, which did not confirm in time or let its lease end. The
    /// instance may still be running.
    ///
    /// On a worker with an agent, the allocation becomes `Lingering` and keeps its ports and GPUs
    /// until the agent has evidence that the instance has ended. Without an agent there will be no
    /// evidence, so the allocation is freed immediately. So is an uncollected grant, which has no
    /// instance.
    pub(super) fn linger_or_free(
        &mut self,
        held: &Arc<Allocation>,
        cause: Cause,
        reason: String,
    ) -> Result<Outcome, Refusal> {
        if !self.needs_evidence(held, InstanceReport::MayRun)? || planted::is(Bug::LeaseLossFrees) {
            self.free(held, ReleaseReason::Reclaimed { cause, reason }, false);
            return Ok(Outcome::Released(Some(held.clone())));
        }

        let from = held.holder_version();
        let confirmation = held.lifecycle.confirmation().cloned();
        Ok(Outcome::Lingers(self.put_changed_allocation(Allocation {
            lifecycle: Lifecycle::Lingering { cause, reason: reason.into(), confirmation },
            last_change: Some(LastChange { from, kind: ChangeKind::Lingered { cause } }),
            ..Allocation::clone(held)
        })))
    }

    /// Removes an allocation and gives back all ports and GPUs that it holds. Every path that ends
    /// an allocation leads here (field failure kubernetes-120536).
    ///
    /// On a worker with an agent, the ports become closing, and are [`Kept`](crate::Kept) for the
    /// same name and owner. With `seen_closed`, the holder has checked that they are closed, and
    /// they are free immediately. So are those of an uncollected grant.
    pub(super) fn free(&mut self, held: &Arc<Allocation>, why: ReleaseReason, seen_closed: bool) {
        let name = held.name();
        let closing = (!seen_closed && !held.is_uncollected()).then_some(self.revision);
        self.state.change_worker(&held.worker, |worker| {
            let closing = if worker.has_agent() { closing } else { None };
            worker.free(held, closing);
            if closing.is_some() {
                worker.keep_ports(held);
            }
        });
        self.state.drop_allocation(name);
        self.vacate(held, &why);
        self.state.fence.record(name, &held.claim.uid, self.revision);

        // If an operator has forced the release, the tombstone says so, even if the agent's
        // evidence ends the allocation later.
        let (recorded, by) = match held.stop.as_deref() {
            Some(Stop { cause: StopCause::Forced, reason, by, .. }) => {
                (ReleaseReason::Forced { reason: reason.clone() }, by.clone())
            }
            _ => (why.clone(), self.by()),
        };
        if recorded != ReleaseReason::ByHolder {
            let tombstone = Tombstone {
                revision: self.revision,
                at: self.at,
                worker: held.worker.clone(),
                token: held.token,
                why: recorded,
                by,
            };
            self.state.add_tombstone(held.name().clone(), tombstone);
        }

        self.events.push(Event::Released { allocation: held.clone(), why });
    }
}

/// Refuses a holder's change of an allocation that was released. For the holder, it has ended with
/// the release.
pub(crate) fn check_not_released(held: &Allocation) -> Result<(), Refusal> {
    let Some(Stop { cause, reason, by, at, .. }) = held.stop.as_deref() else { return Ok(()) };
    let why = match cause {
        StopCause::Preempted
        | StopCause::Evicted
        | StopCause::Idle
        | StopCause::Expired
        | StopCause::Requested => return Ok(()),
        StopCause::Released => ReleaseReason::ByHolder,
        StopCause::Forced => ReleaseReason::Forced { reason: reason.clone() },
    };

    let revision = held.version;
    let worker = held.worker.clone();
    let token = held.token;
    let departed = Tombstone { revision, at: *at, worker, token, why, by: by.clone() };
    Err(Refusal::NoAllocation { name: held.name().clone(), departed: Some(departed) })
}
