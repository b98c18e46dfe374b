//! Applies commands to the table. No other code changes it.
//!
//! [`apply`] validates a command and passes it to the method of `Change` that implements it. Each method looks
//! up the objects involved, checks everything that could refuse the command, and only then changes the state
//! and records an event. So a refused command changes nothing.
//!
//! Clients repeat requests after a lost response. A repeated command therefore returns the earlier result
//! instead of failing: an allocation keeps its claim and its last change, and the methods compare the command
//! with them.

use std::sync::Arc;

use imbl::OrdMap;
use portwarden_identity::Principal;
use portwarden_planted::{self as planted, Bug};
use smallvec::SmallVec;

use super::access::{AccessToken, TokenHash, check_access};
use super::allocation::{
    Allocation, Cause, ChangeKind, HeldPort, LastChange, Lease, Liveness, Phase, ReleaseReason,
    Tombstone,
};
use super::claim::{Claim, Placement, PortRequest, Ports};
use super::command::{
    Actor, Applied, Authority, Command, Event, Events, Lack, Origin, Outcome, Properties,
    ReclaimReason, Refusal, SuspectGpu,
};
use super::limits::*;
use super::name::{InstanceName, Invalid, LeaseId, Millis, Port, Revision, Token, WorkerName};
use super::place::{Fit, Grant, place, take_ports};
use super::ports::{Pool, PortUnavailable, Quarantine, Source};
use super::sizing::Sizing;
use super::state::{FEATURE_LEVEL, State, uuids};
use super::worker::{GpuSpec, Identity, Worker, WorkerPatch, WorkerPhase, WorkerSpec};

/// Applies one command. This never fails: the outcome may be a refusal, which changes nothing.
///
/// A command that changes the table raises the revision by one and returns at least one event. All other
/// commands return no events.
///
/// Some commands are valid only under the leader that proposed them, because they rest on its timers or on
/// agent reports that it received. They are refused if another leader wrote the log entry: the new leader has
/// started its own timers.
pub fn apply(state: &mut State, origin: &Origin, command: &Command) -> (Applied, Events) {
    state.refresh_free_index_if_due();
    let revision = Revision(state.revision.0 + 1);
    let caller = origin.caller.as_deref();
    let mut change = Change { revision, at: origin.at, caller, state, events: Events::new() };
    let Properties { under, target, .. } = command.properties();
    let under = under.filter(|_| !planted::is(Bug::DeposedExpiry));
    let outcome = match under {
        Some(proposed) if proposed != origin.leader => {
            Err(Refusal::Deposed { proposed, leader: origin.leader })
        }
        _ => command.validate().map_err(Refusal::from).and_then(|()| {
            caller.map_or(Ok(()), |caller| check_access(change.state, caller, target))?;
            command.check_level(change.state.feature_level)?;
            change.run(command)
        }),
    };
    let events = change.events;
    debug_assert!(outcome.is_ok() || events.is_empty(), "a refusal changes nothing");
    if !events.is_empty() {
        state.revision.0 += 1;
    }
    (Applied { revision: state.revision, outcome }, events)
}

/// The command that is being applied. Every change of the table adds an event.
struct Change<'a> {
    state: &'a mut State,
    /// The revision that the table gets if the command changes it.
    revision: Revision,
    /// The leader's wall clock when it wrote the log entry.
    at: Millis,
    caller: Option<&'a Principal>,
    events: Events,
}

impl Change<'_> {
    fn run(&mut self, command: &Command) -> Result<Outcome, Refusal> {
        match command {
            Command::RegisterWorker { name, spec } => self.register(name, spec),
            Command::UpdateWorker { name, patch } => self.update(name, patch),
            Command::SetWorkerPhase { name, phase, by } => self.set_phase(name, *phase, *by),
            Command::VerifyWorker { name, by: _ } => self.verify(name),
            Command::RemoveWorker { name, force } => self.remove_worker(name, force.as_deref()),
            Command::Allocate { claims, confirm_within, known } => {
                self.allocate(claims, *confirm_within, *known)
            }
            Command::Confirm { name, token, version, liveness, lease } => {
                self.confirm(name, *token, *version, liveness.as_ref(), *lease)
            }
            Command::Attach { name, token, version, lease } => {
                self.attach(name, *token, *version, *lease)
            }
            Command::Release { name, authority } => self.release(name, authority),
            Command::ReportConflict { name, token, version, port } => {
                self.report_conflict(name, *token, *version, *port)
            }
            Command::Reclaim { name, token, version, ground, under: _ } => {
                self.reclaim(name, *token, *version, ground)
            }
            Command::Quarantine { worker, ports, reason, by } => {
                self.quarantine(worker, ports, reason, *by)
            }
            Command::LiftQuarantine { worker, ports, by, seen } => {
                self.lift(worker, ports, *by, *seen)
            }
            Command::QuarantineGpus { worker, gpus, by } => self.quarantine_gpus(worker, gpus, *by),
            Command::LiftGpuQuarantine { worker, gpus, by, seen } => {
                self.lift_gpus(worker, gpus, *by, *seen)
            }
            Command::GrantLease { ttl } => self.grant_lease(*ttl),
            Command::RevokeLease { id } => self.end_lease(*id, false),
            Command::ExpireLease { id, under: _ } => self.end_lease(*id, true),
            Command::Checkpoint(_) => Ok(Outcome::CheckpointLogged),
            Command::SetFeatureLevel { level } => self.set_feature_level(*level),
            Command::CreateAccessToken { principal, hash, expires_at, bootstrap } => {
                self.create_access_token(principal, *hash, *expires_at, *bootstrap)
            }
            Command::RevokeAccessToken { name } => self.revoke_access_token(name),
            Command::SetSizing { sizing, initial } => self.set_sizing(*sizing, *initial),
        }
    }

    /// The name of the caller, for the records of what it changes.
    fn by(&self) -> Option<Arc<str>> {
        self.caller.map(|caller| caller.name.clone())
    }

    fn set_feature_level(&mut self, asked: u32) -> Result<Outcome, Refusal> {
        if check_level_raise(self.state.feature_level, asked, FEATURE_LEVEL)? {
            self.state.feature_level = asked;
            self.events.push(Event::FeatureLevel(asked));
        }
        Ok(Outcome::FeatureLevel(asked))
    }

    fn set_sizing(&mut self, asked: Sizing, initial: bool) -> Result<Outcome, Refusal> {
        if let Some(held) = self.state.sizing.filter(|held| initial || *held == asked) {
            return Ok(Outcome::Sizing(held));
        }
        self.state.sizing = Some(asked);
        self.events.push(Event::Sizing(asked));
        Ok(Outcome::Sizing(asked))
    }

    // Workers.

    fn register(&mut self, name: &WorkerName, spec: &WorkerSpec) -> Result<Outcome, Refusal> {
        if let Some(worker) = self.state.worker(name) {
            // A registration without an identity, for example by an operator, keeps the one that the agent
            // sent.
            let identity = spec.identity.clone().or_else(|| worker.spec.identity.clone());
            return self.replace_spec(name, WorkerSpec { identity, ..spec.clone() });
        }
        self.check_owners(name, spec)?;
        check_room("workers", self.state.worker_count(), 1, WORKERS_MAX)?;
        Ok(self.put_worker(Worker::new(name.clone(), spec.clone(), self.revision)))
    }

    fn update(&mut self, name: &WorkerName, patch: &WorkerPatch) -> Result<Outcome, Refusal> {
        let spec = patch.onto(&self.worker(name)?.spec);
        spec.validate()?;
        self.replace_spec(name, spec)
    }

    /// Replaces the spec of a worker. The change is refused if it would remove a port or GPU that is held, or
    /// take one that belongs to another worker.
    ///
    /// If the identity changes to another network namespace, a new agent takes the worker over. This is refused
    /// while the old agent still reports.
    fn replace_spec(&mut self, name: &WorkerName, spec: WorkerSpec) -> Result<Outcome, Refusal> {
        let worker = self.worker(name)?;
        if *worker.spec == spec {
            return Ok(Outcome::Worker(worker));
        }
        self.check_owners(name, &spec)?;
        if let Some(what) = worker.describe_loss(&spec) {
            return Err(Refusal::WouldLose { worker: name.clone(), what });
        }
        let next = worker.with_spec(spec, self.revision);
        let (old, new) = match (&worker.spec.identity, &next.spec.identity) {
            (Some(old), Some(new)) if !old.is_same_namespace(new) => (old, new),
            _ => return Ok(self.put_worker(next)),
        };
        // The leader's timers set `Lost` when the old agent stops reporting, so no clock is needed here. An
        // `Unverified` worker comes from a backup, which may contain an earlier boot of the same machine.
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

    /// Orphans the started allocations of a worker whose agent came back in another network namespace of the
    /// same boot. This happens when the container of the worker restarts. The allocations become `Lingering`
    /// until the agent has seen that their instances have ended. Allocations that are still `Reserved` stay as
    /// they are.
    fn end_namespace(&mut self, worker: &Worker) -> Result<(), Refusal> {
        for name in worker.allocations.keys() {
            let started = |held: &&Arc<Allocation>| held.phase != Phase::Reserved;
            if let Some(held) = self.state.allocation(name).filter(started).cloned() {
                let reason = "the network namespace of its worker has ended".into();
                self.linger_or_free(&held, Cause::NamespaceEnded, reason)?;
            }
        }
        Ok(())
    }

    /// Checks that no other worker has the GPUs or the network namespace of this spec, nor the same ports at
    /// the same address.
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
        match self.state.first_overlap(name, spec) {
            Some((range, rival)) => Err(Refusal::AddressTaken {
                address: spec.address.clone(),
                range: range.clone(),
                rival: rival.clone(),
            }),
            None => Ok(()),
        }
    }

    /// Checks that no other worker has the network namespace of this spec, or one of its GPUs without a UUID. A
    /// GPU without a UUID is identified by the boot and its index.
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
    /// An operator's phase takes effect at once, except on a `Lost` or `Unverified` worker, where it is stored
    /// in `phase_before`. The leader switches between `Lost` and `phase_before`, and does not change an
    /// `Unverified` worker.
    fn set_phase(
        &mut self,
        name: &WorkerName,
        asked: WorkerPhase,
        by: Actor,
    ) -> Result<Outcome, Refusal> {
        let worker = self.worker(name)?;
        if asked == WorkerPhase::Lost && !worker.has_agent() {
            // No agent would report again and end this phase.
            return Err(Invalid::new(
                "phase",
                asked.name(),
                "a phase other than LOST, because the worker has no agent",
            )
            .into());
        }
        let away = matches!(worker.phase, WorkerPhase::Lost | WorkerPhase::Unverified);
        let phases = match by {
            Actor::Operator if away => (worker.phase, asked),
            Actor::Operator => (asked, asked),
            Actor::Leader(_) if worker.phase == WorkerPhase::Unverified => {
                (worker.phase, worker.phase_before)
            }
            Actor::Leader(_) if asked == WorkerPhase::Lost => (asked, worker.phase_before),
            Actor::Leader(_) => (worker.phase_before, worker.phase_before),
        };
        Ok(self.put_phases(&worker, phases))
    }

    /// Returns an `Unverified` worker to the phase that it had before the restore. In other phases, this
    /// changes nothing.
    fn verify(&mut self, name: &WorkerName) -> Result<Outcome, Refusal> {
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
        self.put_worker(Worker { phase, phase_before, version, ..Worker::clone(worker) })
    }

    /// Removes a worker. With `force`, this first frees all its allocations; without it, they are a reason to
    /// refuse.
    fn remove_worker(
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
        } else if let Some((example, ())) = worker.allocations.get_min() {
            return Err(Refusal::WorkerInUse {
                worker: name.clone(),
                count: worker.allocations.len() as u64,
                example: example.clone(),
            });
        }
        self.state.drop_worker(name);
        self.events.push(Event::WorkerRemoved(name.clone()));
        Ok(Outcome::WorkerRemoved { removed: true })
    }

    // Allocations.

    /// Grants all claims or none, in the order of the request. Each claim sees the ports and GPUs that earlier
    /// ones took.
    fn allocate(
        &mut self,
        claims: &[Arc<Claim>],
        within: Millis,
        known: Revision,
    ) -> Result<Outcome, Refusal> {
        if let Some(repeated) = self.find_repeated(claims)? {
            return Ok(Outcome::Allocated { allocations: repeated, repeated: true });
        }
        // The index is derived, so its update is no change of the table.
        if claims.iter().any(|claim| has_selector(claim)) {
            self.state.refresh_free_index();
        }
        let plan = self.plan(claims, known)?;
        let allocations = self.commit(plan, claims, within);
        Ok(Outcome::Allocated { allocations, repeated: false })
    }

    /// Decides whether and where all claims are granted. Every reason to refuse new claims belongs here.
    fn plan(&self, claims: &[Arc<Claim>], known: Revision) -> Result<Plan, Refusal> {
        self.check_uids(claims, known)?;
        check_room("allocations", self.state.allocation_count(), claims.len(), ALLOCATIONS_MAX)?;
        let mut plan = Plan::default();
        for (i, claim) in claims.iter().enumerate() {
            let earlier = &claims[..i];
            if claim.lease.is_some() {
                let planned = earlier.iter().filter(|other| other.lease == claim.lease).count();
                self.check_lease(claim.lease, planned)?;
            }
            let fit = place(plan.view_for(claim, earlier, self.state), claim);
            if fit.is_err() && i > 0 && planted::is(Bug::GangInPart) {
                break;
            }
            plan.fits.push(fit?);
        }
        Ok(plan)
    }

    /// Carries out a plan, and returns the new allocations in the order of the claims. This cannot fail.
    fn commit(
        &mut self,
        plan: Plan,
        claims: &[Arc<Claim>],
        within: Millis,
    ) -> Vec<Arc<Allocation>> {
        let Plan { draft, grants, fits } = plan;
        if let Some(draft) = draft {
            *self.state = *draft;
        }
        let mut allocations = Vec::with_capacity(claims.len());
        let (drafted, rest) = claims.split_at(grants.len());
        for (claim, grant) in drafted.iter().zip(grants) {
            allocations.push(self.create_allocation(claim, grant, within));
        }
        for (claim, fit) in rest.iter().zip(fits) {
            let grant = fit.take(self.state, claim);
            allocations.push(self.create_allocation(claim, grant, within));
        }
        allocations
    }

    /// Finds the allocations that an earlier copy of the same request created; `None` if no claim is allocated
    /// yet.
    ///
    /// The request is refused if one of its names is allocated for another request. The whole gang must match:
    /// all of its claims are allocated, and by the same grant.
    fn find_repeated(
        &self,
        claims: &[Arc<Claim>],
    ) -> Result<Option<Vec<Arc<Allocation>>>, Refusal> {
        let mut found: Vec<Arc<Allocation>> = Vec::new();
        for claim in claims {
            let Some(held) = self.state.allocation(&claim.name) else { continue };
            let is_other_grant = found.first().is_some_and(|first| first.token != held.token);
            let difference = match claim.first_difference(&held.claim) {
                None if is_other_grant => Some("gang"),
                difference => difference,
            };
            if let Some(difference) = difference {
                return Err(name_taken(held, difference));
            }
            found.push(held.clone());
        }
        match found.first() {
            None => Ok(None),
            Some(_) if planted::is(Bug::RetryGrantsAnew) => Ok(None),
            Some(first) if found.len() < claims.len() => Err(name_taken(first, "gang")),
            Some(_) => Ok(Some(found)),
        }
    }

    /// Refuses a claim that may be a late copy of a request whose allocation has already ended (see [`Fence`]).
    /// If one claim of a gang is refused, the whole gang is.
    ///
    /// [`Fence`]: super::fence::Fence
    fn check_uids(&self, claims: &[Arc<Claim>], known: Revision) -> Result<(), Refusal> {
        let fence = &self.state.fence;
        let too_old = known != Revision(0) && known < fence.evicted();
        match claims.iter().find(|claim| too_old || fence.has_ended(&claim.name, &claim.uid)) {
            None => Ok(()),
            Some(claim) => Err(Refusal::UidExpired {
                name: claim.name.clone(),
                uid: claim.uid.clone(),
                revision: self.state.revision,
            }),
        }
    }

    fn create_allocation(
        &mut self,
        claim: &Arc<Claim>,
        grant: Grant,
        within: Millis,
    ) -> Arc<Allocation> {
        let Grant { worker, ports, gpus } = grant;
        let allocation = self.state.put_allocation(Allocation {
            claim: claim.clone(),
            worker,
            ports: ports.into(),
            gpus: gpus.into(),
            token: Token(self.revision.0),
            version: self.revision,
            phase: if claim.bound { Phase::Bound } else { Phase::Reserved },
            confirmed: claim.bound,
            reason: None,
            lease: claim.lease,
            liveness: None,
            confirm_within: claim.confirm_within.unwrap_or(within),
            granted_at: self.at,
            changed_at: self.at,
            granted_by: self.by(),
            changed_by: self.by(),
            swaps: 0,
            last_change: None,
        });
        self.state.remove_tombstone(&claim.name);
        self.events.push(Event::Allocated(allocation.clone()));
        allocation
    }

    /// Marks an allocation as `Bound`, and stores the liveness handle and the lease if there are any. This also
    /// revives a `Lingering` allocation.
    fn confirm(
        &mut self,
        name: &InstanceName,
        token: Token,
        version: Revision,
        liveness: Option<&Liveness>,
        lease: Option<LeaseId>,
    ) -> Result<Outcome, Refusal> {
        let held = self.allocation_with_token(name, token)?;
        let changes_nothing = held.phase == Phase::Bound
            && (liveness.is_none() || liveness == held.liveness.as_deref())
            && (lease.is_none() || lease == held.lease);
        if changes_nothing && is_done(&held, version, &ChangeKind::Confirmed) {
            return Ok(Outcome::Confirmed(held));
        }
        let from = check_version(&held, version)?;
        if lease != held.lease {
            self.check_lease(lease, 0)?;
        }
        let confirmed = self.put_changed_allocation(Allocation {
            phase: Phase::Bound,
            confirmed: true,
            reason: None,
            lease: lease.or(held.lease),
            liveness: liveness.cloned().map(Arc::new).or_else(|| held.liveness.clone()),
            last_change: Some(LastChange { from, kind: ChangeKind::Confirmed }),
            ..Allocation::clone(&held)
        });
        Ok(Outcome::Confirmed(confirmed))
    }

    /// Moves an allocation to another lease, or to none. A `Lingering` allocation must be confirmed first.
    fn attach(
        &mut self,
        name: &InstanceName,
        token: Token,
        version: Revision,
        lease: Option<LeaseId>,
    ) -> Result<Outcome, Refusal> {
        let held = self.allocation_with_token(name, token)?;
        if held.phase == Phase::Lingering {
            let reason = held.reason.as_deref().unwrap_or_default().into();
            return Err(Refusal::Lingers { name: name.clone(), reason });
        }
        if held.lease == lease && is_done(&held, version, &ChangeKind::Attached) {
            return Ok(Outcome::Attached(held));
        }
        let from = check_version(&held, version)?;
        self.check_lease(lease, 0)?;
        Ok(Outcome::Attached(self.put_changed_allocation(Allocation {
            lease,
            last_change: Some(LastChange { from, kind: ChangeKind::Attached }),
            ..Allocation::clone(&held)
        })))
    }

    /// Takes an allocation back at the request of the leader.
    ///
    /// The leader decided on this some time ago, so the allocation must still have the same version. If the
    /// decision rests on an agent's report, the agent must have known that version when it looked (field
    /// failures kubernetes-54885, kubernetes-64349).
    fn reclaim(
        &mut self,
        name: &InstanceName,
        token: Token,
        version: Revision,
        ground: &ReclaimReason,
    ) -> Result<Outcome, Refusal> {
        let held = self.allocation_with_token(name, token)?;
        if held.version != version {
            let name = name.clone();
            return Err(Refusal::WrongVersion { name, given: version, held: held.version });
        }
        let worker = self.worker_of(&held)?;
        if let Some(what) = self.reclaim_objection(&held, &worker, ground) {
            return Err(Refusal::NotProven { name: name.clone(), what: what.into() });
        }
        match ground {
            ReclaimReason::Unconfirmed => {
                let reason = format!("not confirmed within {}", held.confirm_within);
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
    /// A `Reserved` allocation is never reclaimed as gone, not even after a reboot: its instance may not have
    /// started yet. It ends when its time to confirm is over.
    fn reclaim_objection(
        &self,
        held: &Allocation,
        worker: &Worker,
        ground: &ReclaimReason,
    ) -> Option<&'static str> {
        let reserved = held.phase == Phase::Reserved;
        let is_of_worker = |identity: &Identity| {
            worker.spec.identity.as_ref().is_some_and(|own| own.is_same_namespace(identity))
        };
        match ground {
            ReclaimReason::Unconfirmed => (!reserved).then_some("it is no longer RESERVED"),
            ReclaimReason::Gone { .. } if reserved => Some("its holder may still be starting"),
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

    /// Handles the loss of a holder, which did not confirm in time or let its lease end. The instance may still
    /// be running.
    ///
    /// On a worker with an agent, the allocation becomes `Lingering` and keeps its ports and GPUs until the
    /// agent has evidence that the instance has ended. Without an agent there will be no evidence, so the
    /// allocation is freed at once.
    fn linger_or_free(
        &mut self,
        held: &Arc<Allocation>,
        cause: Cause,
        reason: String,
    ) -> Result<Outcome, Refusal> {
        let watched = self.worker(&held.worker)?.has_agent();
        let watched = watched && !planted::is(Bug::LeaseLossFrees);
        if !watched {
            self.free(held, ReleaseReason::Reclaimed { cause, reason }, false);
            return Ok(Outcome::Released(Some(held.clone())));
        }
        let from = held.holder_version();
        Ok(Outcome::Lingers(self.put_changed_allocation(Allocation {
            phase: Phase::Lingering,
            reason: Some(reason.into()),
            lease: None,
            last_change: Some(LastChange { from, kind: ChangeKind::Lingered { cause } }),
            ..Allocation::clone(held)
        })))
    }

    /// Releases an allocation for its holder or an operator. This succeeds even if the allocation does not
    /// exist any more.
    fn release(&mut self, name: &InstanceName, authority: &Authority) -> Result<Outcome, Refusal> {
        let Some(held) = self.state.allocation(name).cloned() else {
            return Ok(Outcome::Released(None));
        };
        let why = match authority {
            Authority::Holder(token) | Authority::HolderSawClosed(token) => {
                let token = if planted::is(Bug::ReleaseIgnoresToken) { &held.token } else { token };
                check_token(&held, *token)?;
                ReleaseReason::ByHolder
            }
            Authority::Operator { reason } => ReleaseReason::Forced { reason: reason.clone() },
        };
        self.free(&held, why, matches!(authority, Authority::HolderSawClosed(_)));
        Ok(Outcome::Released(Some(held)))
    }

    /// Removes an allocation and gives back all ports and GPUs that it holds. Every path that ends an
    /// allocation leads here (field failure kubernetes-120536).
    ///
    /// On a worker with an agent, the ports become closing, and are free once the agent has seen them closed.
    /// With `seen_closed`, the holder has already checked this, and the ports are free at once.
    fn free(&mut self, held: &Arc<Allocation>, why: ReleaseReason, seen_closed: bool) {
        let name = held.name();
        let closing = (!seen_closed).then_some(self.revision);
        self.state.change_worker(&held.worker, |worker| {
            let closing = closing.filter(|_| worker.has_agent());
            for port in &held.ports {
                free_port(worker, name, port.number, closing);
            }
            for gpu in &mut worker.gpus {
                gpu.free(name);
            }
            worker.held_memory_bytes -= held.claim.memory_bytes;
            worker.allocations.remove(name);
        });
        self.state.drop_allocation(held.name());
        self.state.fence.record(name, &held.claim.uid, self.revision);
        if why != ReleaseReason::ByHolder {
            let tombstone = Tombstone {
                revision: self.revision,
                at: self.at,
                worker: held.worker.clone(),
                token: held.token,
                why: why.clone(),
                by: self.by(),
            };
            self.state.add_tombstone(held.name().clone(), tombstone);
        }
        self.events.push(Event::Released { allocation: held.clone(), why });
    }

    /// Quarantines a port that is in use by a process outside the table, and gives the allocation another port
    /// of the same range. The allocation becomes `Reserved` again, because the instance has to start on the new
    /// port. If no port is left, the allocation is freed.
    fn report_conflict(
        &mut self,
        name: &InstanceName,
        token: Token,
        version: Revision,
        port: Port,
    ) -> Result<Outcome, Refusal> {
        let held = self.allocation_with_token(name, token)?;
        let number = port.get();
        let swapped = ChangeKind::Swapped { port: number };
        let last_from = held.last_change.as_ref().map_or(Revision(0), |last| last.from);
        if repeats(&held, if version.0 == 0 { last_from } else { version }, &swapped)
            && !held.ports.iter().any(|p| p.number == number)
        {
            return Ok(Outcome::Swapped(held));
        }
        let from = check_version(&held, version)?;
        let Some(reported) = held.ports.iter().find(|p| p.number == number) else {
            return Err(Refusal::PortNotHeld { name: name.clone(), port });
        };

        let mut worker = self.worker_of(&held)?;
        // The table may be wrong about the free ports of such a worker, so it grants none there.
        if matches!(worker.phase, WorkerPhase::Lost | WorkerPhase::Unverified) {
            let (worker, phase) = (worker.name, worker.phase);
            return Err(Refusal::WorkerNotReady { worker, phase });
        }
        let reason = format!("conflict reported by {name}");
        if let Some(pool) = worker.pool_of_mut(number) {
            let source = Source::Conflict;
            pool.quarantine(number, Quarantine { reason, source, since: self.revision });
        }
        worker.version = self.revision;
        let closing = worker.has_agent().then_some(self.revision);
        let moved = replace_port(&mut worker, &held, reported, closing);
        if let Some(pool) = worker.pool_of_mut(number)
            && exceeds_budget(&held, pool)
        {
            match closing {
                Some(since) => pool.mark_closing(number, since),
                None => drop(pool.lift(number)),
            }
        }
        self.state.put_worker(worker);
        let outcome = match moved {
            Ok(ports) => Outcome::Swapped(self.put_changed_allocation(Allocation {
                ports: ports.into(),
                phase: Phase::Reserved,
                confirmed: false,
                reason: None,
                liveness: None,
                swaps: held.swaps + 1,
                last_change: Some(LastChange { from, kind: swapped }),
                ..Allocation::clone(&held)
            })),
            Err(reason) => {
                let cause = Cause::Conflict;
                let why = ReleaseReason::Reclaimed { cause, reason: reason.clone() };
                self.free(&held, why, false);
                Outcome::Reclaimed { allocation: held.clone(), reason }
            }
        };
        self.events.push(Event::Worker(self.worker(&held.worker)?));
        Ok(outcome)
    }

    // Quarantine.

    /// Quarantines ports. An operator's request fails if a port is held or reserved. The leader's request skips
    /// such ports: they may have been granted after the agent looked.
    fn quarantine(
        &mut self,
        name: &WorkerName,
        ports: &[Port],
        reason: &str,
        by: Actor,
    ) -> Result<Outcome, Refusal> {
        let (source, since) = (source_of(by), self.revision);
        self.change_each(name, ports, |worker, port| {
            let number = port.get();
            let pool = worker.pool_of_mut(number);
            let pool = pool.ok_or_else(|| not_free(name, *port, PortUnavailable::Unmanaged))?;
            if is_kept(pool.quarantine_of(number), source) {
                return Ok(false);
            }
            match pool.taken(number) {
                None | Some(PortUnavailable::Quarantined(_) | PortUnavailable::Closing) => {
                    pool.quarantine(number, Quarantine { reason: reason.into(), source, since });
                    Ok(true)
                }
                // The port was granted after the agent looked.
                Some(_) if source == Source::Observed => Ok(false),
                Some(taken) => Err(not_free(name, *port, taken)),
            }
        })
    }

    /// Puts quarantined and closing ports back into use. Ports that the actor may not lift are skipped (see
    /// `may_lift`).
    fn lift(
        &mut self,
        name: &WorkerName,
        ports: &[Port],
        by: Actor,
        seen: Revision,
    ) -> Result<Outcome, Refusal> {
        let known = self.state.revision;
        self.change_each(name, ports, |worker, port| {
            let number = port.get();
            let pool = worker.pool_of_mut(number);
            let pool = pool.ok_or_else(|| not_free(name, *port, PortUnavailable::Unmanaged))?;
            let may = match pool.quarantine_of(number) {
                Some(quarantine) => may_lift(quarantine, by, seen, known),
                None => {
                    let closing = pool.closing_since(number);
                    by == Actor::Operator
                        || closing.is_some_and(|since| (since..=known).contains(&seen))
                }
            };
            Ok(may && pool.lift(number))
        })
    }

    /// Quarantines GPUs. Their current holders keep them.
    fn quarantine_gpus(
        &mut self,
        name: &WorkerName,
        gpus: &[SuspectGpu],
        by: Actor,
    ) -> Result<Outcome, Refusal> {
        let (source, since) = (source_of(by), self.revision);
        self.change_each(name, gpus, |worker, SuspectGpu { index, uuid, reason }| {
            let found = worker.spec.gpus.iter().find(|gpu| gpu.index == *index);
            match (found, uuid) {
                // The GPU was replaced or removed after the agent had looked at it.
                (found, Some(uuid)) if found.is_none_or(|found| found.uuid != *uuid) => {
                    return Ok(false);
                }
                (None, _) => return Err(no_gpu(name, *index)),
                (Some(_), _) => {}
            }
            if is_kept(worker.gpu_quarantine(*index), source) {
                return Ok(false);
            }
            let quarantine = Quarantine { reason: reason.clone(), source, since };
            worker.quarantined_gpus.insert(*index, Arc::new(quarantine));
            Ok(true)
        })
    }

    /// Puts quarantined GPUs back into use. GPUs that the actor may not lift are skipped (see `may_lift`).
    fn lift_gpus(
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

    /// Calls `change` with a copy of the worker for each of these ports or GPUs. `change` returns whether it has
    /// changed the copy. The copy replaces the worker if there was a change and no refusal.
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

    // Leases.

    fn grant_lease(&mut self, ttl: Millis) -> Result<Outcome, Refusal> {
        check_room("leases", self.state.lease_count(), 1, LEASES_MAX)?;
        let id = LeaseId(self.revision.0);
        let lease = Arc::new(Lease { id, ttl, owner: self.by(), allocations: OrdMap::new() });
        self.state.leases.insert(id, lease.clone());
        self.events.push(Event::LeaseGranted(lease.clone()));
        Ok(Outcome::Lease(lease))
    }

    /// Ends a lease. Each of its allocations is orphaned or freed, in the order of their names.
    fn end_lease(&mut self, id: LeaseId, expired: bool) -> Result<Outcome, Refusal> {
        let Some(lease) = self.state.lease(id).cloned() else {
            return Ok(Outcome::LeaseEnded(None));
        };
        let how = if expired { "expired" } else { "was revoked" };
        for name in lease.allocations.keys() {
            if let Some(held) = self.state.allocation(name).cloned() {
                self.linger_or_free(&held, Cause::LeaseEnded, format!("lease {id} {how}"))?;
            }
        }
        self.state.leases.remove(&id);
        self.events.push(Event::LeaseEnded { lease: lease.clone(), expired });
        Ok(Outcome::LeaseEnded(Some(lease)))
    }

    /// Checks that the lease exists and can take one more allocation, besides `planned` ones of the same gang.
    fn check_lease(&self, id: Option<LeaseId>, planned: usize) -> Result<(), Refusal> {
        let Some(id) = id else { return Ok(()) };
        let lease = self.state.lease(id).ok_or(Refusal::NoLease(id))?;
        if lease.allocations.len() + planned >= LEASE_ALLOCATIONS_MAX {
            return Err(Refusal::LeaseFull { lease: id, limit: LEASE_ALLOCATIONS_MAX });
        }
        Ok(())
    }

    // Access tokens.

    /// Creates an access token. A repeat of the same request returns the existing one.
    fn create_access_token(
        &mut self,
        principal: &Arc<Principal>,
        hash: TokenHash,
        expires_at: Option<Millis>,
        bootstrap: bool,
    ) -> Result<Outcome, Refusal> {
        let tokens = &self.state.access_tokens;
        if let Some(held) = tokens.with_name(&principal.name).or(tokens.with_hash(&hash)) {
            let is_repeated =
                held.principal == *principal && (held.hash, held.expires_at) == (hash, expires_at);
            return match is_repeated {
                true => Ok(Outcome::AccessToken(held.clone())),
                false if bootstrap && tokens.bootstrapped => Err(Refusal::Bootstrapped),
                false => Err(Refusal::AccessTokenTaken { name: principal.name.clone() }),
            };
        }
        if bootstrap && tokens.bootstrapped {
            return Err(Refusal::Bootstrapped);
        }
        check_room("access tokens", tokens.len(), 1, ACCESS_TOKENS_MAX)?;
        let (created_at, created_by) = (self.at, self.by());
        let principal = principal.clone();
        let name = principal.name.clone();
        let token = AccessToken { principal, hash, expires_at, created_at, created_by };
        let token = self.state.access_tokens.insert(token);
        self.state.access_tokens.bootstrapped |= bootstrap;
        self.events.push(Event::AccessToken { name, revoked: false });
        Ok(Outcome::AccessToken(token))
    }

    fn revoke_access_token(&mut self, name: &Arc<str>) -> Result<Outcome, Refusal> {
        let revoked = self.state.access_tokens.remove(name);
        if revoked {
            self.events.push(Event::AccessToken { name: name.clone(), revoked });
        }
        Ok(Outcome::AccessTokenRevoked { revoked })
    }

    // Helpers.

    fn worker(&self, name: &WorkerName) -> Result<Arc<Worker>, Refusal> {
        self.state.worker(name).cloned().ok_or_else(|| Refusal::NoWorker(name.clone()))
    }

    fn worker_of(&self, held: &Allocation) -> Result<Worker, Refusal> {
        self.worker(&held.worker).map(|worker| Worker::clone(&worker))
    }

    /// The allocation with this name, if the token is the one of its grant.
    fn allocation_with_token(
        &self,
        name: &InstanceName,
        token: Token,
    ) -> Result<Arc<Allocation>, Refusal> {
        let Some(held) = self.state.allocation(name) else {
            let departed = self.state.tombstone(name).cloned();
            return Err(Refusal::NoAllocation { name: name.clone(), departed });
        };
        check_token(held, token)?;
        Ok(held.clone())
    }

    fn put_worker(&mut self, worker: Worker) -> Outcome {
        let worker = self.state.put_worker(worker);
        self.events.push(Event::Worker(worker.clone()));
        Outcome::Worker(worker)
    }

    /// Stores a changed allocation with a new version.
    fn put_changed_allocation(&mut self, allocation: Allocation) -> Arc<Allocation> {
        let allocation = self.state.put_allocation(Allocation {
            version: self.revision,
            changed_at: self.at,
            changed_by: self.by(),
            ..allocation
        });
        self.events.push(Event::Changed(allocation.clone()));
        allocation
    }
}

/// The placement of all claims of a request.
///
/// A claim must see the ports and GPUs that earlier claims of its gang take. If it may use one of their workers,
/// they first take their resources in a copy of the table. A single claim needs no copy, and neither does a gang
/// that names different workers.
#[derive(Default)]
struct Plan {
    /// A copy of the table in which the first claims have taken their resources, but have no allocations yet.
    draft: Option<Box<State>>,
    /// The resources of these first claims.
    grants: Vec<Grant>,
    /// The fits of the remaining claims, each on another worker.
    fits: SmallVec<[Fit; 1]>,
}

impl Plan {
    /// Returns the table in which `claim` is placed. The plan contains the claims in `earlier`.
    fn view_for<'a>(
        &'a mut self,
        claim: &Claim,
        earlier: &[Arc<Claim>],
        state: &'a State,
    ) -> &'a State {
        let may_share = |fit: &Fit| match &claim.placement {
            Placement::Worker(name) => *name == fit.worker,
            Placement::Select { .. } => true,
        };
        if self.fits.iter().any(may_share) {
            let draft = self.draft.get_or_insert_with(|| Box::new(state.clone()));
            for (fit, claim) in self.fits.drain(..).zip(&earlier[self.grants.len()..]) {
                self.grants.push(fit.take(draft, claim));
            }
            if has_selector(claim) {
                draft.refresh_free_index();
            }
        }
        self.draft.as_deref().unwrap_or(state)
    }
}

fn has_selector(claim: &Claim) -> bool {
    matches!(claim.placement, Placement::Select { .. })
}

/// Replaces the reported port, and returns all ports that the allocation has then. If there is no replacement,
/// the error describes why.
///
/// - A port of a counted request is replaced alone.
/// - A band, which is a request for ports in a row, moves as a whole.
/// - A port that was requested by its number has no replacement.
///
/// With `closing`, the ports that the allocation loses are closing from that revision on.
fn replace_port(
    worker: &mut Worker,
    held: &Allocation,
    reported: &HeldPort,
    closing: Option<Revision>,
) -> Result<Vec<HeldPort>, String> {
    let HeldPort { request, range, number } = reported;
    let asked = &held.claim.ports[usize::from(*request)];
    let (moved, wanted): (Vec<&HeldPort>, Ports) = match asked.ports {
        _ if held.swaps >= SWAPS_MAX => {
            return Err(format!("port {number} is in use, after {SWAPS_MAX} swaps"));
        }
        Ports::Specific(..) => {
            return Err(format!("port {number} is in use, and was asked for by number"));
        }
        Ports::Count(_) => (vec![reported], Ports::Count(1)),
        band @ Ports::Contiguous(_) => {
            (held.ports.iter().filter(|p| p.request == *request).collect(), band)
        }
    };
    // The band's own ports are freed first, so that the new band may overlap with the old one.
    for port in &moved {
        free_port(worker, held.name(), port.number, None);
    }
    // A request without a range means the worker's first one, which may have changed since the grant.
    let wanted = PortRequest { range: Some(range.clone()), ports: wanted, ..asked.clone() };
    let mut given = Vec::with_capacity(moved.len());
    let taken = take_ports(worker, held.name(), *request, &wanted, &mut given);
    for port in &moved {
        if let Some(since) = closing
            && let Some(pool) = worker.pool_of_mut(port.number)
            && pool.is_free(port.number)
        {
            pool.mark_closing(port.number, since);
        }
    }
    taken.map_err(|lack| format!("port {number} is in use, and {}", no_replacement(&lack)))?;
    let replacement = |port: &HeldPort| {
        let at = moved.iter().position(|m| m.number == port.number);
        at.map_or_else(|| port.clone(), |at| given[at].clone())
    };
    Ok(held.ports.iter().map(replacement).collect())
}

/// Describes why there is no replacement for a port. The text becomes part of the table, so all replicas must
/// produce the same one. For this reason it does not use the text of [`Lack`], which may change with every
/// version.
fn no_replacement(lack: &Lack) -> String {
    match lack {
        Lack::Ports { range, wanted: 1, .. } => {
            format!("range {range} has no other free port")
        }
        Lack::Ports { range, wanted, .. } | Lack::Band { range, wanted, .. } => {
            format!("range {range} has no other {wanted} free ports in a row")
        }
        Lack::NoRange(range) => format!("it has no range {range}"),
        // A replacement is requested by count and with a range, so no other kind occurs.
        _ => "there is no other".into(),
    }
}

/// Whether holders have reported too many conflicts, including the current one. If so, the reported port is
/// replaced but not quarantined. Otherwise one faulty client could take all ports of a worker out of use.
fn exceeds_budget(held: &Allocation, pool: &Pool) -> bool {
    let reported = pool.quarantines().filter(|(_, q)| q.source == Source::Conflict).count() as u32;
    let most = (pool.managed_count() / CONFLICTS_PER_RANGE_DIVISOR).max(1);
    held.swaps >= CONFLICTS_PER_ALLOCATION_MAX || reported > most
}

/// Whether the command raises the feature level from `held` to `asked`. A level below the current one is
/// refused, and so is one above `known`, the highest level that this build supports.
pub(super) fn check_level_raise(held: u32, asked: u32, known: u32) -> Result<bool, Refusal> {
    match asked {
        _ if asked < held => Err(Refusal::FeatureLevelPassed { asked, held }),
        _ if asked > known => Err(Refusal::FeatureLevelUnknown { asked, known }),
        _ => Ok(asked > held),
    }
}

/// Refuses `more` new objects if the table would then have more than `limit` of them.
pub(super) fn check_room(
    what: &'static str,
    have: usize,
    more: usize,
    limit: usize,
) -> Result<(), Refusal> {
    if have + more > limit {
        return Err(Refusal::TableFull { what, limit });
    }
    Ok(())
}

/// Frees a port if the allocation still holds it. It may have lost the port to a quarantine. With `closing`,
/// the port is closing from that revision on, and free once the agent has seen it closed.
fn free_port(worker: &mut Worker, holder: &InstanceName, number: u16, closing: Option<Revision>) {
    if let Some(pool) = worker.pool_of_mut(number)
        && pool.holder(number) == Some(holder)
    {
        match closing {
            Some(since) => pool.mark_closing(number, since),
            None => pool.free(number),
        }
    }
}

fn source_of(by: Actor) -> Source {
    match by {
        Actor::Operator => Source::Operator,
        Actor::Leader(_) => Source::Observed,
    }
}

/// Whether an existing quarantine stays when the same port or GPU is quarantined again. Only an operator
/// replaces the quarantine of another source.
fn is_kept(existing: Option<&Quarantine>, source: Source) -> bool {
    existing.is_some_and(|q| q.source == source || source != Source::Operator)
}

/// Whether the actor may lift a quarantine. An operator may lift any. The leader may lift one that no operator
/// set and that the agent knew when it looked: `seen` is the table revision that the agent had, and `known` is
/// the current one.
fn may_lift(quarantine: &Quarantine, by: Actor, seen: Revision, known: Revision) -> bool {
    let was_seen = (quarantine.since..=known).contains(&seen);
    by == Actor::Operator || (quarantine.source != Source::Operator && was_seen)
}

fn no_gpu(worker: &WorkerName, index: u32) -> Refusal {
    Invalid::new("gpus", index, format!("the index of a GPU of worker {worker}")).into()
}

/// Finds a network namespace or a GPU that is part of both specs, and returns its kind and its name.
fn shared_by(a: &WorkerSpec, b: &WorkerSpec) -> Option<(&'static str, String)> {
    let (Some(own), Some(other)) = (&a.identity, &b.identity) else { return None };
    if own.is_same_namespace(other) {
        return Some(("network namespace", format!("{}:{}", own.machine_id, own.namespace)));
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

fn not_free(worker: &WorkerName, port: Port, taken: PortUnavailable) -> Refusal {
    Refusal::PortNotFree { worker: worker.clone(), port, taken }
}

fn name_taken(holder: &Arc<Allocation>, difference: &'static str) -> Refusal {
    Refusal::NameTaken { name: holder.name().clone(), holder: holder.clone(), difference }
}

fn check_token(held: &Allocation, given: Token) -> Result<(), Refusal> {
    if held.token == given {
        return Ok(());
    }
    Err(Refusal::WrongToken { name: held.name().clone(), given, held: held.token })
}

/// Checks the version that a holder sent, and returns the version that its change applies to. The table stores
/// it to recognise a repeat of the same change.
///
/// 0 turns the check off. If the allocation became `Lingering`, the holder may still send the version from
/// before.
fn check_version(held: &Allocation, given: Revision) -> Result<Revision, Refusal> {
    if given == Revision(0) {
        return Ok(held.version);
    }
    if given == held.version || given == held.holder_version() {
        return Ok(given);
    }
    Err(Refusal::WrongVersion { name: held.name().clone(), given, held: held.version })
}

/// Whether a request that would change nothing succeeds: it has the current version or none, or it repeats the
/// last change.
fn is_done(held: &Allocation, given: Revision, kind: &ChangeKind) -> bool {
    given == Revision(0) || given == held.version || repeats(held, given, kind)
}

/// Whether the last change of the allocation was of this kind and applied to this version.
fn repeats(held: &Allocation, from: Revision, kind: &ChangeKind) -> bool {
    held.last_change.as_ref().is_some_and(|last| last.from == from && last.kind == *kind)
}
