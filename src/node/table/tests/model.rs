//! A simple model of the table, for comparison with the real one ([`super::properties`]).
//!
//! The model favors obvious code over speed: it scans linearly, and works on a copy of everything.
//! If a command fails half way, the copy is dropped. It shares no rules with the real table, so the
//! same mistake is unlikely in both.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::*;

/// The whole table.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Model {
    pub revision: u64,
    pub workers: BTreeMap<WorkerName, Host>,
    pub held: BTreeMap<InstanceName, Held>,
    pub leases: BTreeMap<LeaseId, Millis>,
    /// Ended allocations that their holder did not release, with the reason.
    pub gone: BTreeMap<InstanceName, &'static str>,
    /// The names and uids of allocations that have ended.
    pub ended: BTreeSet<(InstanceName, Uid)>,
    /// The table refuses uids that were chosen before this revision.
    pub oldest: u64,
    pub sizing: Option<Sizing>,
}

/// A worker.
#[derive(Debug, Clone, PartialEq)]
pub struct Host {
    pub spec: WorkerSpec,
    pub phase: WorkerPhase,
    /// The phase that an operator has set.
    pub wanted: WorkerPhase,
    pub created: u64,
    /// The revision of its current boot.
    pub booted: u64,
    /// The ports of all ranges, with their range and state.
    pub ports: BTreeMap<u16, (RangeName, PortState)>,
    /// The last state of ports that were used before, and are now reserved or outside of all
    /// ranges.
    pub past: BTreeMap<u16, PortState>,
    /// Quarantined GPUs, with the source and the revision of the quarantine.
    pub bad_gpus: BTreeMap<u32, (Source, u64)>,
    /// GPUs that foreign processes use.
    pub foreign: BTreeSet<u32>,
    /// Counts freed ports, so that the longest free port can be found.
    pub clock: u64,
}

/// The state of a port.
#[derive(Debug, Clone, PartialEq)]
pub enum PortState {
    /// Free, with the value of the clock at its release; 0 if it was never used. The lowest value
    /// is allocated first.
    Free(u64),
    Held,
    /// Quarantined, with the source and the revision.
    Quarantined(Source, u64),
    Reserved,
    /// Released at this revision, but no agent has reported it as closed yet.
    Closing(u64),
    /// Closing, and kept for this name. With `true`, an agent has reported it as closed at this
    /// revision.
    Kept(u64, InstanceName, bool),
}

/// An allocation.
#[derive(Debug, Clone, PartialEq)]
pub struct Held {
    pub claim: Claim,
    pub worker: WorkerName,
    /// The ports for each request of the claim.
    pub ports: Vec<Vec<u16>>,
    pub gpus: BTreeSet<u32>,
    pub token: u64,
    pub first_token: u64,
    /// The revision of the grant, which a restore keeps.
    pub granted: u64,
    pub taken_from: Option<u64>,
    pub version: u64,
    pub phase: Phase,
    pub confirmed: bool,
    pub lease: Option<LeaseId>,
    pub liveness: Option<Liveness>,
    pub last: Option<LastChange>,
    pub swaps: u32,
    /// The reason of the mark, and whether the instance is still starting.
    pub unhealthy: Option<(String, bool)>,
    pub draining: bool,
    pub stop: Option<StopCause>,
    pub seen_open: bool,
    pub uncollected: bool,
    pub runner: Option<Arc<Runner>>,
    pub loopback: BTreeSet<u16>,
    /// Its worker is unverified, and the leader has found the agent silent.
    pub silent: bool,
}

/// The result of a command as a short word, or the name of the refusal. [`shown`](Model::shown)
/// contains the details.
pub type ShortResult = Result<&'static str, &'static str>;

impl Model {
    /// Applies a command. The revision grows only if the command changed something.
    pub fn apply(&mut self, command: &Command) -> ShortResult {
        let before = self.revision;
        let mut next = Model { revision: before + 1, ..self.clone() };
        let short = next.run(command)?;
        next.settle_slots();
        next.revision = before;
        if next != *self {
            *self = Model { revision: before + 1, ..next };
        }
        Ok(short)
    }

    /// The part of the model that the real table shows too: without the times of releases, and
    /// without the uids of ended allocations. Both still appear in the results of later commands.
    pub fn shown(&self) -> Model {
        let mut shown = Model { ended: BTreeSet::new(), oldest: 0, ..self.clone() };
        for host in shown.workers.values_mut() {
            host.clock = 0;
            let free =
                host.ports.values_mut().filter(|(_, slot)| matches!(slot, PortState::Free(_)));
            free.for_each(|(_, slot)| *slot = PortState::Free(0));
            let free = host.past.values_mut().filter(|slot| matches!(slot, PortState::Free(_)));
            free.for_each(|slot| *slot = PortState::Free(0));
        }
        shown
    }

    /// Turns the model into the table of a new cluster, as the restore of a backup does.
    pub fn restored(&mut self) {
        self.revision += RESTORE_GAP;
        self.oldest = self.revision;
        for held in self.held.values_mut() {
            (held.token, held.version, held.last) = (self.revision, self.revision, None);
            held.first_token = self.revision;
            held.silent |= self.workers[&held.worker].phase == WorkerPhase::Lost;
            held.uncollected = false;
        }
        self.workers.values_mut().for_each(|host| host.phase = WorkerPhase::Unverified);
    }

    /// Executes a command on the copy.
    fn run(&mut self, command: &Command) -> ShortResult {
        match command {
            Command::Reclaim { under, .. }
            | Command::ExpireLease { under, .. }
            | Command::MarkSeenOpen { under, .. }
            | Command::MarkForeignUse { under, .. }
            | Command::SetWorkerPhase { by: Actor::Leader(under), .. }
            | Command::VerifyWorker { by: Actor::Leader(under), .. }
            | Command::Quarantine { by: Actor::Leader(under), .. }
            | Command::LiftQuarantine { by: Actor::Leader(under), .. }
            | Command::QuarantineGpus { by: Actor::Leader(under), .. }
            | Command::LiftGpuQuarantine { by: Actor::Leader(under), .. }
                if *under != LEADER =>
            {
                Err("Deposed")
            }
            Command::RegisterWorker { name, spec } => {
                let known = self.workers.get(name).and_then(|host| host.spec.identity.clone());
                let identity = spec.identity.clone().or(known);
                self.change_spec(name, WorkerSpec { identity, ..spec.clone() })
            }
            Command::UpdateWorker { name, patch } => {
                let spec = patch.onto(&self.host(name)?.spec);
                self.change_spec(name, spec)
            }
            Command::SetWorkerPhase { name, phase, by } => self.set_phase(name, *phase, *by),
            Command::VerifyWorker { name, .. } => {
                let host = self.host(name)?;
                if host.phase == WorkerPhase::Unverified {
                    host.phase = host.wanted;
                }
                self.set_silent(name, false);
                Ok("worker")
            }
            Command::RemoveWorker { name, force } => {
                let on = self.names(|held| held.worker == *name);
                if force.is_none() && !on.is_empty() {
                    return Err("WorkerInUse");
                }
                on.iter().try_for_each(|held| self.drop(held, "forced", "").map(drop))?;
                Ok(self.workers.remove(name).map_or("removed false", |_| "removed true"))
            }
            Command::Allocate { claims, known, options, .. } => {
                assert_eq!(*options, RequestOptions::default(), "the model has no queue");
                let ended = |c: &Arc<Claim>| self.ended.contains(&(c.name.clone(), c.uid.clone()));
                match claims.iter().find(|claim| claim.adopt.is_some()) {
                    Some(claim) if ended(claim) => return Err("UidExpired"),
                    Some(claim) if !self.held.contains_key(&claim.name) => {
                        self.check_slot(claim)?;
                        return self.adopt(claim);
                    }
                    _ => {}
                }
                let Some(first) = claims.iter().find_map(|c| self.held.get(&c.name)) else {
                    let is_late = (1..self.oldest).contains(&known.0) || claims.iter().any(ended);
                    claims.iter().try_for_each(|claim| self.check_slot(claim))?;
                    if is_late {
                        return Err("UidExpired");
                    }
                    return self.place_with_kept_ports(claims);
                };
                let mut held = claims.iter().map(|c| Some((c, self.held.get(&c.name)?)));
                let same = |(c, h): (&Arc<Claim>, &Held)| {
                    h.claim == **c && h.token == first.token && h.taken_from.is_none()
                };
                if held.all(|pair| pair.is_some_and(same)) {
                    Ok("repeated")
                } else {
                    Err("NameTaken")
                }
            }
            Command::Confirm { name, token, version, liveness, lease }
            | Command::ConfirmReadiness { name, token, version, liveness, lease, .. } => {
                let held = self.unreleased(name, token.0)?;
                let unhealthy = match command {
                    Command::ConfirmReadiness { is_ready: true, .. } => {
                        held.unhealthy.clone().filter(|(_, is_starting)| !is_starting)
                    }
                    Command::ConfirmReadiness { .. } if !held.confirmed => {
                        Some(("starting".into(), true))
                    }
                    _ => held.unhealthy.clone(),
                };
                let next = Held {
                    unhealthy,
                    phase: Phase::Bound,
                    confirmed: true,
                    lease: lease.or(held.lease),
                    liveness: liveness.clone().or(held.liveness.clone()),
                    ..held.clone()
                };
                self.change(held, next, version.0, ChangeKind::Confirmed, "confirmed")
            }
            Command::Attach { name, token, version, lease } => {
                let held = self.unreleased(name, token.0)?;
                if held.phase == Phase::Lingering {
                    return Err("Lingers");
                }
                let next = Held { lease: *lease, ..held.clone() };
                self.change(held, next, version.0, ChangeKind::Attached, "attached")
            }
            Command::Collect { name, token, lease, runner } => {
                let held = self.unreleased(name, token.0)?;
                let next =
                    Held { lease: Some(*lease), runner: Some(runner.clone()), ..held.clone() };
                if next == held {
                    return Ok("attached");
                }
                let is_spent = held.claim.holder == Holder::Handover && !held.uncollected;
                if held.runner.is_some() || held.phase != Phase::Reserved || is_spent {
                    return Err("Collected");
                }
                self.change(Held { lease: None, ..held }, next, 0, ChangeKind::Attached, "attached")
            }
            Command::TakeOver { name, token, lease, force } => {
                self.take_over(name, token.0, *lease, *force)
            }
            Command::Release { name, .. } if !self.held.contains_key(name) => Ok("released false"),
            Command::Release { name, facts } => match (&facts.by, facts.instance) {
                (Releaser::Operator { .. }, InstanceReport::Ended { .. }) => {
                    self.drop(name, "forced", "released true")
                }
                (Releaser::Operator { .. }, _) => {
                    self.release_running(name, StopCause::Forced, "forced")
                }
                (Releaser::Holder(token), InstanceReport::MayRun) => {
                    self.owned(name, token.0)?;
                    self.release_running(name, StopCause::Released, "released")
                }
                (Releaser::Holder(token), InstanceReport::Unstated)
                    if self.outlasts_plain_release(name) =>
                {
                    self.owned(name, token.0)?;
                    self.release_running(name, StopCause::Released, "released")
                }
                (Releaser::Holder(token), _) if !facts.ports_closed => {
                    self.owned(name, token.0)?;
                    self.drop(name, "released", "released true")
                }
                (Releaser::Holder(token), _) => {
                    let held = self.owned(name, token.0)?.clone();
                    let short = self.drop(name, "released", "released true");
                    let now = self.revision;
                    let host = self.host(&held.worker)?;
                    let kept = PortState::Kept(now, name.clone(), false);
                    held.ports.iter().flatten().for_each(|n| host.free(*n, kept.clone()));
                    short
                }
            },
            Command::Stop { name, .. } if !self.held.contains_key(name) => Ok("stopping false"),
            Command::Stop { name, token, .. } => {
                let held = self.owned(name, token.0)?;
                if held.uncollected && held.claim.holder == Holder::Handover {
                    return self.drop(name, "released", "stopping false");
                }
                if held.stop.is_none() {
                    held.stop = Some(StopCause::Requested);
                }
                Ok("stopping true")
            }
            // The slots of the model have only ports, and so keep no place.
            Command::ReleaseForGood { name, facts } => {
                self.run(&Command::Release { name: name.clone(), facts: facts.clone() })
            }
            Command::StopForGood { name, token, reason, kind } => {
                let (name, reason) = (name.clone(), reason.clone());
                self.run(&Command::Stop { name, token: *token, reason, kind: *kind })
            }
            Command::Unlist { name, token, .. } => {
                let held = self.owned(name, token.0)?;
                held.draining |= held.stop.is_none();
                Ok("stopping true")
            }
            Command::SetHealth { name, token, failure } => {
                let held = self.owned(name, token.0)?;
                if held.unhealthy.is_none() || failure.is_none() {
                    held.unhealthy = failure.clone().map(|reason| (reason, !held.confirmed));
                }
                Ok("updated")
            }
            Command::SetLoopbackPorts { name, token, ports } => {
                let held = self.owned(name, token.0)?;
                held.loopback = ports.iter().map(|port| port.get()).collect();
                held.loopback.retain(|number| held.ports.concat().contains(number));
                Ok("loopback")
            }
            Command::ReportConflict { name, token, version, port, or_keep, also_in_use } => {
                let before = self.clone();
                let listed = also_in_use.iter().map(|port| port.get()).collect();
                let mut short = self.report(name, token.0, version.0, port.get(), &listed)?;
                if short == "reclaimed" && !or_keep {
                    *self = before.clone();
                    short = self.report(name, token.0, version.0, port.get(), &BTreeSet::new())?;
                }
                let holder = &before.held[name].claim.holder;
                let is_of_run = matches!(holder, Holder::Run(_) | Holder::Job(_));
                match short {
                    "reclaimed" if *or_keep => {
                        *self = before;
                        Ok("kept")
                    }
                    "reclaimed" if !is_of_run && before.outlasts_plain_release(name) => {
                        *self = before;
                        self.release_running(name, StopCause::Released, "released")?;
                        Ok("reclaimed")
                    }
                    "reclaimed" if !is_of_run && before.waits_for_agent(name) => {
                        *self = before;
                        self.held.get_mut(name).unwrap().stop = Some(StopCause::Released);
                        self.linger_or_free(name, "conflict")?;
                        Ok("reclaimed")
                    }
                    short => Ok(short),
                }
            }
            Command::MarkSeenOpen { name, token, version, .. } => {
                let held = self.owned(name, token.0)?;
                held.seen_open = true;
                if held.version == version.0 { Ok("marked") } else { Err("WrongVersion") }
            }
            Command::Reclaim { name, token, version, ground, .. } => {
                let held = self.owned(name, token.0)?.clone();
                if held.version != version.0 {
                    return Err("WrongVersion");
                }
                match ground {
                    ReclaimReason::Unconfirmed if held.phase == Phase::Reserved => {
                        self.linger_or_free(name, "unconfirmed")
                    }
                    ReclaimReason::Gone { identity, seen, .. }
                        if self.proves(&held, identity, seen.0) =>
                    {
                        self.drop(name, "gone", "released true")
                    }
                    _ => Err("NotProven"),
                }
            }
            Command::Quarantine { worker, ports, by, .. } => self.quarantine(worker, ports, *by),
            Command::LiftQuarantine { worker, ports, by, seen } => {
                let now = self.revision;
                let host = self.host(worker)?;
                for port in ports {
                    let (_, slot) = host.ports.get(&port.get()).ok_or("PortNotFree")?.clone();
                    let (by_operator, since) = match slot {
                        PortState::Quarantined(source, since) => {
                            (source == Source::Operator, since)
                        }
                        PortState::Closing(since) | PortState::Kept(since, ..) => (false, since),
                        _ => continue,
                    };
                    match slot {
                        _ if *by == Actor::Operator => host.free(port.get(), slot),
                        _ if by_operator || !(since..now).contains(&seen.0) => {}
                        PortState::Kept(_, name, false) => {
                            host.ports.get_mut(&port.get()).unwrap().1 =
                                PortState::Kept(now, name, true);
                        }
                        _ => host.free(port.get(), slot),
                    }
                }
                Ok("worker")
            }
            Command::QuarantineGpus { worker, gpus, by } => self.quarantine_gpus(worker, gpus, *by),
            Command::LiftGpuQuarantine { worker, gpus, by, seen } => {
                let now = self.revision;
                let host = self.host(worker)?;
                for index in gpus {
                    match (by, host.bad_gpus.get(index)) {
                        (Actor::Operator, None) if host.gpu(*index).is_none() => {
                            return Err("Invalid");
                        }
                        (Actor::Leader(_), Some((Source::Operator, _)) | None) => {}
                        (Actor::Leader(_), Some((_, since)))
                            if !(*since..now).contains(&seen.0) => {}
                        _ => drop(host.bad_gpus.remove(index)),
                    }
                }
                Ok("worker")
            }
            Command::MarkForeignUse { worker, gpus, .. } => {
                let host = self.host(worker)?;
                host.foreign =
                    gpus.iter().copied().filter(|index| host.gpu(*index).is_some()).collect();
                Ok("worker")
            }
            Command::GrantLease { ttl } => {
                self.leases.insert(LeaseId(self.revision), *ttl);
                Ok("lease")
            }
            Command::RevokeLease { id } | Command::ExpireLease { id, .. } => {
                let was = self.leases.remove(id).is_some();
                let on = self.names(|held| held.lease == Some(*id));
                on.iter()
                    .try_for_each(|name| self.linger_or_free(name, "lease_ended").map(drop))?;
                Ok(if was { "ended true" } else { "ended false" })
            }
            Command::Checkpoint(_) => Ok("noted"),
            // The model starts at the highest level.
            Command::SetFeatureLevel { level: ..FEATURE_LEVEL } => Err("FeatureLevelPassed"),
            Command::SetFeatureLevel { level: FEATURE_LEVEL } => Ok("level"),
            Command::SetFeatureLevel { .. } => Err("FeatureLevelUnknown"),
            Command::CreateAccessToken { .. }
            | Command::RevokeAccessToken { .. }
            | Command::RecordCertificates { .. }
            | Command::ConfirmCredentials { .. }
            | Command::RevokeCertificates { .. } => {
                unreachable!("the model has no credentials")
            }
            Command::Cancel { .. }
            | Command::Dispatch
            | Command::Replace(_)
            | Command::CollectRank { .. }
            | Command::MarkOverdue { .. }
            | Command::Tick { .. }
            | Command::Update { .. }
            | Command::SetNotice { .. }
            | Command::StopIdle { .. }
            | Command::SetQuota { .. }
            | Command::SetTeam { .. } => unreachable!("the model has no queue"),
            Command::Guarded { .. } => unreachable!("the model has no late copies"),
            Command::SetSizing { sizing, initial } => {
                if !initial || self.sizing.is_none() {
                    self.sizing = Some(*sizing);
                }
                Ok("sizing")
            }
        }
    }

    /// The names of all matching allocations.
    fn names(&self, which: impl Fn(&Held) -> bool) -> Vec<InstanceName> {
        self.held.iter().filter(|(_, held)| which(held)).map(|(name, _)| name.clone()).collect()
    }

    /// Applies a change whose caller names the version that it knows; 0 accepts any version. A
    /// retried request gets the same result without a further change. The version from before the
    /// allocation was orphaned is valid too.
    fn change(
        &mut self,
        held: Held,
        next: Held,
        version: u64,
        kind: ChangeKind,
        short: &'static str,
    ) -> ShortResult {
        let repeated = held.last.as_ref().is_some_and(|l| l.from.0 == version && l.kind == kind);
        if next == held && (repeated || version == 0 || version == held.version) {
            return Ok(short);
        }
        let from = held.resolve_version(version)?;
        if next.lease != held.lease {
            if held.lease.is_some() && next.lease.is_some() {
                return Err("Leased");
            }
            self.check_lease(next.lease)?;
        }
        let host = &self.workers[&held.worker];
        if let (Some(handle), Some(agent)) = (&next.liveness, &host.spec.identity)
            && next.liveness != held.liveness
            && handle.boot_id != agent.boot_id
            && !matches!(host.phase, WorkerPhase::Lost | WorkerPhase::Unverified)
        {
            return Err("Invalid");
        }
        let last = Some(LastChange { from, kind });
        let name = held.claim.name.clone();
        self.held.insert(name, Held { version: self.revision, last, uncollected: false, ..next });
        Ok(short)
    }

    fn take_over(
        &mut self,
        name: &InstanceName,
        token: u64,
        to: LeaseId,
        force: bool,
    ) -> ShortResult {
        let (taken_from, lease) = (Some(token), Some(to));
        if self.held.get(name).is_some_and(|h| h.taken_from == taken_from && h.lease == lease) {
            return Ok("taken");
        }
        let held = self.unreleased(name, token)?;
        if held.claim.holder != Holder::Scheduler {
            return Err("Invalid");
        }
        if let Some(LastChange { kind: ChangeKind::Lingered { cause }, .. }) = held.last
            && cause != Cause::LeaseEnded
        {
            return Err("Lingers");
        }
        let phase = if held.confirmed { Phase::Bound } else { Phase::Reserved };
        if !force && held.lease.is_some_and(|own| own != to) {
            return Err("Leased");
        }
        self.check_lease(lease)?;
        let last = Some(LastChange { from: Revision(held.version), kind: ChangeKind::TakenOver });
        let (token, version) = (self.revision, self.revision);
        self.held
            .insert(name.clone(), Held { token, version, taken_from, lease, phase, last, ..held });
        Ok("taken")
    }

    /// Asks each allocation to end whose slot has a newer one that serves, or both an older and a
    /// newer one.
    fn settle_slots(&mut self) {
        let replaced = self.names(|held| {
            let in_slot =
                |other: &&Held| other.stop.is_none() && other.claim.slot == held.claim.slot;
            let others = || self.held.values().filter(in_slot);
            let has_older = others().any(|other| other.granted < held.granted);
            let mut newer = others().filter(|other| other.granted > held.granted);
            held.claim.slot.is_some()
                && newer.any(|new| {
                    has_older || new.confirmed && !new.draining && new.unhealthy.is_none()
                })
        });
        for name in replaced {
            self.held.get_mut(&name).unwrap().stop.get_or_insert(StopCause::Requested);
        }
    }

    /// Refuses a claim unless the machines of all allocations in its slot may be dead.
    fn check_slot(&self, claim: &Claim) -> Result<(), &'static str> {
        for held in self.held.values() {
            let is_wanted = held.stop.is_none();
            if is_wanted && claim.slot.is_some() && held.claim.slot == claim.slot {
                let has_run = held.claim.holder != Holder::Scheduler && !held.uncollected;
                let is_lost = held.silent || self.workers[&held.worker].phase == WorkerPhase::Lost;
                if !is_lost || (has_run && held.lease.is_some()) {
                    return Err("SlotFilled");
                }
            }
        }
        Ok(())
    }

    /// Releases an allocation whose instance may still run. Its GPUs and host memory wait for the
    /// agent.
    fn release_running(
        &mut self,
        name: &InstanceName,
        stop: StopCause,
        cause: &'static str,
    ) -> ShortResult {
        if !self.waits_for_agent(name) {
            return self.drop(name, cause, "released true");
        }
        let held = self.held.get_mut(name).unwrap();
        if held.stop == Some(stop) || held.stop == Some(StopCause::Forced) {
            return Ok("lingers");
        }
        held.stop = Some(stop);
        self.linger_or_free(name, "released")
    }

    fn outlasts_plain_release(&self, name: &InstanceName) -> bool {
        let held = &self.held[name];
        (held.liveness.is_some() || held.claim.holder.traits().collects)
            && self.waits_for_agent(name)
    }

    /// True if the allocation has GPUs, host memory or a runner, on a worker with an agent.
    fn waits_for_agent(&self, name: &InstanceName) -> bool {
        let held = &self.held[name];
        let only_ports = held.gpus.is_empty() && held.claim.memory_bytes == 0;
        (!only_ports || held.claim.holder.traits().collects)
            && !held.uncollected
            && self.workers[&held.worker].spec.identity.is_some()
    }

    /// Grants the named ports and GPUs to a running instance, unless an allocation or an operator
    /// has taken them.
    fn adopt(&mut self, claim: &Claim) -> ShortResult {
        let Placement::Worker(worker) = &claim.placement else { unreachable!("it is invalid") };
        self.check_lease(claim.lease)?;
        let (host, handle) = (self.host(worker)?, claim.adopt.as_deref().unwrap());
        let reports = !matches!(host.phase, WorkerPhase::Lost | WorkerPhase::Unverified);
        if reports && host.spec.identity.as_ref().is_some_and(|own| own.boot_id != handle.boot_id) {
            return Err("Invalid");
        }
        for request in &claim.ports {
            let Ports::Specific(first, count) = request.ports else {
                unreachable!("it is invalid")
            };
            for port in first.run_of(count) {
                match host.ports.get(&port.get()).map(|(_, slot)| slot.clone()) {
                    Some(PortState::Quarantined(Source::Operator, _)) => {}
                    Some(
                        slot @ (PortState::Quarantined(..)
                        | PortState::Closing(_)
                        | PortState::Kept(..)),
                    ) => host.free(port.get(), slot),
                    _ => {}
                }
            }
        }
        let bad_gpus = std::mem::take(&mut host.bad_gpus);
        self.give(claim, worker, Policy::Binpack).ok_or("NothingFits")?;
        self.host(worker)?.bad_gpus = bad_gpus;
        let held = self.held.get_mut(&claim.name).unwrap();
        (held.phase, held.confirmed, held.liveness) = (Phase::Bound, true, Some(handle.clone()));
        Ok("granted")
    }

    /// Ends an allocation whose holder no longer responds. On a worker with an agent, the ports
    /// stay allocated until the agent proves that the instance has ended.
    fn linger_or_free(&mut self, name: &InstanceName, cause: &'static str) -> ShortResult {
        let held = self.held[name].clone();
        if self.host(&held.worker)?.spec.identity.is_none() || held.uncollected {
            return self.drop(name, cause, "released true");
        }
        let cause = match cause {
            "lease_ended" => Cause::LeaseEnded,
            "namespace_ended" => Cause::NamespaceEnded,
            "released" => Cause::Released,
            "conflict" => Cause::Conflict,
            _ => Cause::Unconfirmed,
        };
        let from = match &held.last {
            Some(last) if held.phase == Phase::Lingering => last.from,
            _ => Revision(held.version),
        };
        let last = Some(LastChange { from, kind: ChangeKind::Lingered { cause } });
        let (version, phase, lease) = (self.revision, Phase::Lingering, None);
        self.held.insert(name.clone(), Held { version, phase, lease, last, ..held });
        Ok("lingers")
    }

    /// True if evidence from this identity and revision proves that the instance has ended.
    fn proves(&self, held: &Held, identity: &WorkerIdentity, seen: u64) -> bool {
        let host = &self.workers[&held.worker];
        held.phase != Phase::Reserved
            && host.phase != WorkerPhase::Lost
            && host.spec.identity.as_ref().is_some_and(|own| same_namespace(own, identity))
            && (held.version..self.revision).contains(&seen)
    }

    fn check_lease(&self, id: Option<LeaseId>) -> Result<(), &'static str> {
        if id.is_none_or(|id| self.leases.contains_key(&id)) { Ok(()) } else { Err("NoLease") }
    }

    fn set_phase(&mut self, name: &WorkerName, phase: WorkerPhase, by: Actor) -> ShortResult {
        let host = self.host(name)?;
        if phase == WorkerPhase::Lost && host.spec.identity.is_none() {
            return Err("Invalid");
        }
        let ready = !matches!(host.phase, WorkerPhase::Lost | WorkerPhase::Unverified);
        if by == Actor::Operator {
            host.wanted = phase;
        }
        if host.phase != WorkerPhase::Unverified && (ready || by != Actor::Operator) {
            host.phase = if phase == WorkerPhase::Lost { phase } else { host.wanted };
        } else if by != Actor::Operator {
            self.set_silent(name, phase == WorkerPhase::Lost);
        }
        Ok("worker")
    }

    fn set_silent(&mut self, worker: &WorkerName, silent: bool) {
        for held in self.held.values_mut().filter(|held| held.worker == *worker) {
            held.silent = silent;
        }
    }

    /// Quarantines ports. Only an operator can lift the quarantine of an operator.
    fn quarantine(&mut self, worker: &WorkerName, ports: &[Port], by: Actor) -> ShortResult {
        let now = self.revision;
        let host = self.host(worker)?;
        for port in ports {
            let (_, slot) = host.ports.get_mut(&port.get()).ok_or("PortNotFree")?;
            match (by, &*slot) {
                (Actor::Operator, PortState::Quarantined(Source::Operator, _)) => {}
                (
                    Actor::Operator,
                    PortState::Free(_)
                    | PortState::Quarantined(..)
                    | PortState::Closing(_)
                    | PortState::Kept(..),
                ) => {
                    *slot = PortState::Quarantined(Source::Operator, now);
                }
                (Actor::Operator, _) => return Err("PortNotFree"),
                (_, PortState::Free(_) | PortState::Closing(_) | PortState::Kept(..)) => {
                    *slot = PortState::Quarantined(Source::Observed, now);
                }
                _ => {}
            }
        }
        Ok("worker")
    }

    fn quarantine_gpus(
        &mut self,
        worker: &WorkerName,
        gpus: &[SuspectGpu],
        by: Actor,
    ) -> ShortResult {
        let now = self.revision;
        let host = self.host(worker)?;
        for SuspectGpu { index, uuid, .. } in gpus {
            let there = host.gpu(*index).map(|gpu| gpu.uuid.clone());
            if uuid.is_some() && *uuid != there {
                continue;
            }
            there.ok_or("Invalid")?;
            match (by, host.bad_gpus.get(index)) {
                (Actor::Operator, Some((Source::Operator, _))) | (Actor::Leader(_), Some(_)) => {}
                (Actor::Operator, _) => drop(host.bad_gpus.insert(*index, (Source::Operator, now))),
                _ => drop(host.bad_gpus.insert(*index, (Source::Observed, now))),
            }
        }
        Ok("worker")
    }

    /// Changes the specification of a worker. Ports keep their state. A change is refused if an
    /// allocation would lose its port range, GPU, GPU memory or machine.
    fn change_spec(&mut self, name: &WorkerName, spec: WorkerSpec) -> ShortResult {
        let boot = |spec: &WorkerSpec| spec.identity.as_ref().map(|id| id.boot_id.clone());
        let old = self.workers.get(name).cloned().unwrap_or_else(|| Host {
            spec: spec.clone(),
            phase: WorkerPhase::Ready,
            wanted: WorkerPhase::Ready,
            created: self.revision,
            booted: if spec.identity.is_some() { self.revision } else { 0 },
            ports: BTreeMap::new(),
            past: BTreeMap::new(),
            bad_gpus: BTreeMap::new(),
            foreign: BTreeSet::new(),
            clock: 0,
        });
        let booted = match boot(&old.spec) {
            before if before == boot(&spec) => old.booted,
            None => old.created,
            Some(_) => self.revision,
        };
        let (mut ports, mut clock, mut past) = (BTreeMap::new(), old.clock, old.past.clone());
        let was_used = |slot: &PortState| {
            !matches!(slot, PortState::Held | PortState::Reserved | PortState::Free(0))
        };
        let used = old.ports.iter().filter(|(_, (_, slot))| was_used(slot));
        past.extend(used.map(|(n, (_, slot))| match slot {
            PortState::Kept(since, ..) => (*n, PortState::Closing(*since)),
            _ => (*n, slot.clone()),
        }));
        for range in &spec.ranges {
            for n in range.first.get()..=range.last.get() {
                let slot = match old.ports.get(&n) {
                    _ if spec.reserved.iter().any(|p| p.get() == n) => PortState::Reserved,
                    None | Some((_, PortState::Reserved)) => match past.remove(&n) {
                        None => PortState::Free(0),
                        // Treat it as the port that was freed last.
                        Some(PortState::Free(_)) => {
                            clock += 1;
                            PortState::Free(clock)
                        }
                        // The agent did not look at it meanwhile.
                        Some(PortState::Closing(_)) => PortState::Closing(self.revision),
                        Some(slot) => slot,
                    },
                    Some((_, slot)) => {
                        past.remove(&n);
                        slot.clone()
                    }
                };
                ports.insert(n, (range.name.clone(), slot));
            }
        }
        let uuids = |spec: &WorkerSpec| -> BTreeSet<String> {
            spec.gpus.iter().map(|g| g.uuid.clone()).filter(|uuid| !uuid.is_empty()).collect()
        };
        let others = self.workers.iter().filter(|other| other.0 != name).map(|other| &other.1.spec);
        let same_gpu = |a: &GpuSpec, b: &GpuSpec| {
            a.index == b.index && (a.uuid.is_empty() || b.uuid.is_empty())
        };
        let shares_machine = |other: &WorkerSpec| match (&spec.identity, &other.identity) {
            (Some(own), Some(its)) if own.boot_id == its.boot_id => {
                same_namespace(own, its)
                    || spec.gpus.iter().any(|a| other.gpus.iter().any(|b| same_gpu(a, b)))
            }
            _ => false,
        };
        for other in others {
            if shares_machine(other) || !uuids(&spec).is_disjoint(&uuids(other)) {
                return Err("IdentityTaken");
            }
        }
        let at = |spec: &WorkerSpec| -> BTreeSet<(String, u16)> {
            let numbers = spec.ranges.iter().flat_map(|r| r.first.get()..=r.last.get());
            let shared = |(address, _): &(String, u16)| !["", "127.0.0.1"].contains(&&**address);
            // The sample addresses have one other spelling.
            let both = [&spec.address, &spec.advertise_address].map(|a| a.replace("::FFFF:", ""));
            let pairs = numbers.flat_map(|number| both.clone().map(|address| (address, number)));
            pairs.filter(shared).collect()
        };
        let had = self.workers.get(name).map(|host| at(&host.spec)).unwrap_or_default();
        let added: BTreeSet<_> = at(&spec).difference(&had).cloned().collect();
        if self
            .workers
            .iter()
            .any(|other| other.0 != name && !added.is_disjoint(&at(&other.1.spec)))
        {
            return Err("AddressTaken");
        }
        let no_port =
            |(n, p): (_, &(_, PortState))| p.1 == PortState::Held && ports.get(n) != Some(p);
        let no_gpu = |old: &GpuSpec| {
            let fits = |new: &GpuSpec| {
                new.uuid == old.uuid
                    && match self.shared_bytes(name, old) {
                        None => new.memory_bytes == old.memory_bytes,
                        Some(used) => used <= capacity(&spec, new),
                    }
            };
            self.is_held(name, old)
                && !spec.gpus.iter().any(|new| new.index == old.index && fits(new))
        };
        let no_home = match (&old.spec.identity, &spec.identity) {
            (Some(old), Some(new)) => {
                old.machine_id != new.machine_id && old.boot_id != new.boot_id
            }
            _ => false,
        };
        if old.ports.iter().any(no_port)
            || old.spec.gpus.iter().any(no_gpu)
            || no_home && self.held.values().any(|held| held.worker == *name)
            || spec.memory_bytes < self.held_memory(name)
        {
            return Err("WouldLose");
        }
        let mut namespace_ended = false;
        if let (Some(was), Some(is)) = (&old.spec.identity, &spec.identity)
            && !same_namespace(was, is)
        {
            if !matches!(old.phase, WorkerPhase::Lost | WorkerPhase::Unverified) {
                return Err("AgentReports");
            }
            namespace_ended = was.boot_id == is.boot_id;
        }
        let is_same = |index: &u32| {
            let uuid = |spec: &WorkerSpec| {
                spec.gpus.iter().find(|g| g.index == *index).map(|g| g.uuid.clone())
            };
            uuid(&spec).is_some() && uuid(&spec) == uuid(&old.spec)
        };
        let mut bad_gpus = old.bad_gpus.clone();
        bad_gpus.retain(|index, (source, _)| *source == Source::Operator || is_same(index));
        let foreign = old.foreign.iter().copied().filter(is_same).collect();
        let host = Host { spec, ports, past, bad_gpus, foreign, clock, booted, ..old };
        self.workers.insert(name.clone(), host);
        if namespace_ended {
            let started = self.names(|held| held.worker == *name && held.phase != Phase::Reserved);
            for held in started {
                self.linger_or_free(&held, "namespace_ended")?;
            }
        }
        Ok("worker")
    }

    /// Places the claims on free ports if they fit there, and else also on the closed ports that
    /// are kept for them.
    fn place_with_kept_ports(&mut self, claims: &[Arc<Claim>]) -> ShortResult {
        let (mut opened, mut kept) = (self.clone(), Vec::new());
        let short = self.place_all(claims);
        if short != Err("NothingFits") {
            return short;
        }
        for (worker, host) in &mut opened.workers {
            for (number, (_, slot)) in &mut host.ports {
                let PortState::Kept(_, name, true) = slot else { continue };
                let own = claims.iter().filter(|claim| claim.name == *name);
                let names_it = own.flat_map(|claim| &claim.ports).any(|asked| {
                    matches!(asked.ports, Ports::Specific(first, count)
                        if first.run_of(count).any(|port| port.get() == *number))
                });
                if names_it {
                    kept.push((
                        worker.clone(),
                        *number,
                        std::mem::replace(slot, PortState::Free(0)),
                    ));
                }
            }
        }
        // If the claims find no place this way either, the first refusal stands.
        opened
            .place_all(claims)
            .map_err(|why| if why == "NoLease" { why } else { "NothingFits" })?;
        for (worker, number, slot) in kept {
            let (_, now) = opened.host(&worker)?.ports.get_mut(&number).unwrap();
            if *now != PortState::Held {
                *now = slot;
            }
        }
        *self = opened;
        Ok("granted")
    }

    /// Places the most constrained claim first. The model does not backtrack (see
    /// [`Model::follow`]).
    fn place_all(&mut self, claims: &[Arc<Claim>]) -> ShortResult {
        let mut claims = claims.to_vec();
        claims.sort_by_key(|claim| {
            let ports = || claim.ports.iter().map(|request| request.ports);
            let gpus = claim.gpus.as_deref().map(|gpus| &gpus.which);
            std::cmp::Reverse((
                matches!(gpus, Some(GpuChoice::Indexes(_))),
                ports().any(|ports| matches!(ports, Ports::Specific(..))),
                matches!(claim.placement, Placement::Worker(_)),
                gpus.map(|which| (which.count(), which.largest_share_bytes().unwrap_or(u64::MAX))),
                ports()
                    .filter(|ports| matches!(ports, Ports::Contiguous(_)))
                    .map(Ports::count)
                    .max(),
                (ports().map(Ports::count).sum::<u32>(), claim.memory_bytes),
            ))
        });
        claims.iter().try_for_each(|claim| self.clone().place(claim).map(drop))?;
        claims.iter().try_fold("granted", |_, claim| self.place(claim))
    }

    /// Grants a gang as the table has done after backtracking. Fails unless its ports and GPUs are
    /// free.
    pub fn follow(&mut self, gang: &[Arc<Allocation>]) -> ShortResult {
        self.revision += 1;
        for granted in gang {
            self.check_slot(&granted.claim)?;
            let mut exact = Claim { ports: Default::default(), ..Claim::clone(&granted.claim) };
            exact = granted.ports.iter().fold(exact, |exact, port| exact.specific(port.number));
            if let Some(gpus) = &mut exact.gpus {
                let share = |gpu: &HeldGpu| Some((gpu.index, share_of(&gpus.which, gpu.index)?));
                gpus.which = GpuChoice::Indexes(granted.gpus.iter().filter_map(share).collect());
            }
            let host = &self.workers[&granted.worker];
            let is_allowed = match &exact.placement {
                Placement::Worker(name) => *name == granted.worker,
                Placement::Select { selector, .. } => selector.matches(&host.spec.labels),
            };
            (is_allowed && host.phase == WorkerPhase::Ready).then_some(()).ok_or("NothingFits")?;
            self.give(&exact, &granted.worker, Policy::Binpack).ok_or("NothingFits")?;
            let held = self.held.get_mut(granted.name()).unwrap();
            held.claim = Claim::clone(&granted.claim);
            held.ports = vec![vec![]; held.claim.ports.len()];
            granted.ports.iter().for_each(|p| held.ports[usize::from(p.request)].push(p.number));
        }
        Ok("granted")
    }

    /// The number of servers on the worker from which the claim keeps away. All claims of the tests
    /// have one owner, and no labels.
    fn peers(&self, worker: &WorkerName, claim: &Claim) -> usize {
        let spreads = |claim: &Claim| claim.placement.policy() == Policy::Spread;
        if !spreads(claim) {
            return 0;
        }

        let here = self.held.values().filter(|held| held.worker == *worker && held.stop.is_none());
        here.filter(|held| spreads(&held.claim) || held.claim.slot.is_some()).count()
    }

    /// The position of a worker in the order of a policy. All GPUs of the tests are of one model.
    fn rank(&self, name: &WorkerName, claim: &Claim, policy: Policy) -> [u64; 4] {
        let host = &self.workers[name];
        let key = |free| sort_key(policy, free);
        let Some(GpuRequest { which, .. }) = claim.gpus.as_deref() else {
            if claim.ports.is_empty() {
                return [0, 0, key(host.spec.memory_bytes - self.held_memory(name)), 0];
            }
            let free = host.ports.values().filter(|port| matches!(port.1, PortState::Free(_)));
            return [0, 0, key(free.count() as u64), 0];
        };
        let good = || host.spec.gpus.iter().filter(|gpu| !host.bad_gpus.contains_key(&gpu.index));
        let idle = || good().filter(|gpu| !self.is_held(name, gpu));
        let total = key(good().map(|gpu| self.free(name, gpu)).sum());
        let packs = u64::from(policy == Policy::Binpack);
        let by_gpu = good().filter_map(|gpu| {
            let (free, is_idle) = (self.free(name, gpu), !self.is_held(name, gpu));
            // Idle GPUs are ranked by their size, whatever residents use of it.
            let size = capacity(&host.spec, gpu);
            let alike = idle().filter(|other| other.memory_bytes == gpu.memory_bytes).count();
            match which.largest_share_bytes() {
                None if is_idle && alike >= which.count() => Some([0, 0, key(alike as u64), total]),
                Some(bytes)
                    if is_idle && (bytes <= size || matches!(which, GpuChoice::Indexes(_))) =>
                {
                    Some([packs, packs * size, key(alike as u64), total])
                }
                Some(bytes) if bytes <= free => Some([1 - packs, 0, key(free), total]),
                _ => None,
            }
        });
        by_gpu.min().unwrap_or([2, 0, key(idle().count() as u64), 0])
    }

    /// Tries all matching workers in the order of the policy, and takes the first that fits without
    /// a GPU in foreign use, or else the first that fits.
    fn place(&mut self, claim: &Claim) -> ShortResult {
        self.check_lease(claim.lease)?;
        let (workers, policy) = match &claim.placement {
            Placement::Worker(name) => match self.workers.get(name).ok_or("NoWorker")?.phase {
                WorkerPhase::Ready => (vec![name.clone()], Policy::Binpack),
                _ => return Err("WorkerNotReady"),
            },
            Placement::Select { selector, policy } => {
                let mut fit: Vec<_> = self.workers.iter().collect();
                fit.retain(|w| {
                    w.1.phase == WorkerPhase::Ready && selector.matches(&w.1.spec.labels)
                });
                fit.sort_by_key(|w| (self.peers(w.0, claim), self.rank(w.0, claim, *policy), w.0));
                (fit.into_iter().map(|w| w.0.clone()).collect(), *policy)
            }
        };
        let give = |worker| {
            let mut next = self.clone();
            next.give(claim, worker, policy).map(|()| next)
        };
        let has_foreign_use = |next: &Model| {
            let held = &next.held[&claim.name];
            !held.gpus.is_disjoint(&next.workers[&held.worker].foreign)
        };
        *self = workers.iter().filter_map(give).min_by_key(has_foreign_use).ok_or("NothingFits")?;
        Ok("granted")
    }

    /// Allocates GPUs and ports on one worker. Specific ports come first, then contiguous ones,
    /// then the others. `None` if the claim does not fit.
    fn give(&mut self, claim: &Claim, worker: &WorkerName, policy: Policy) -> Option<()> {
        if self.held_memory(worker) + claim.memory_bytes > self.workers[worker].spec.memory_bytes {
            return None;
        }
        let mut gpus = BTreeSet::new();
        if let Some(GpuRequest { which, policy: own, .. }) = claim.gpus.as_deref() {
            let policy = own.unwrap_or(policy);
            let host = &self.workers[worker];
            let mut fit: Vec<_> = host.spec.gpus.iter().collect();
            fit.retain(|gpu| !host.bad_gpus.contains_key(&gpu.index));
            fit.retain(|gpu| match share_of(which, gpu.index) {
                Some(GpuShare::MemoryBytes(bytes)) => bytes <= self.free(worker, gpu),
                Some(GpuShare::Exclusive) => !self.is_held(worker, gpu),
                None => false,
            });
            let opens = |gpu| policy == Policy::Binpack && !self.is_held(worker, gpu);
            fit.sort_by_key(|gpu| {
                let is_foreign = host.foreign.contains(&gpu.index);
                (is_foreign, opens(*gpu), sort_key(policy, self.free(worker, gpu)), gpu.index)
            });
            gpus.extend(fit.get(..which.count())?.iter().map(|gpu| gpu.index));
        }
        let host = self.workers.get_mut(worker)?;
        let mut ports = vec![vec![]; claim.ports.len()];
        let mut requests: Vec<_> = claim.ports.iter().zip(&mut ports).collect();
        requests.sort_by_key(|(asked, _)| match asked.ports {
            Ports::Specific(..) => 0,
            Ports::Contiguous(_) => 1,
            Ports::Count(_) => 2,
        });
        for (asked, ports) in requests {
            *ports = host.take(asked)?;
        }
        let held = Held {
            claim: claim.clone(),
            worker: worker.clone(),
            ports,
            gpus,
            token: self.revision,
            version: self.revision,
            phase: if claim.bound { Phase::Bound } else { Phase::Reserved },
            confirmed: claim.bound,
            lease: claim.lease,
            liveness: None,
            last: None,
            first_token: self.revision,
            granted: self.revision,
            taken_from: None,
            swaps: 0,
            unhealthy: None,
            draining: false,
            stop: None,
            seen_open: false,
            uncollected: claim.holder != Holder::Scheduler,
            runner: None,
            loopback: BTreeSet::new(),
            silent: false,
        };
        self.held.insert(claim.name.clone(), held);
        self.gone.remove(&claim.name);
        Some(())
    }

    /// Handles a conflict report: quarantines the port, and replaces it. A contiguous request gets
    /// a new contiguous block. The ports in `listed` move too, or are skipped. Without a
    /// replacement the allocation ends.
    fn report(
        &mut self,
        name: &InstanceName,
        token: u64,
        version: u64,
        number: u16,
        listed: &BTreeSet<u16>,
    ) -> ShortResult {
        let mut held = self.unreleased(name, token)?;
        let kind = ChangeKind::Swapped { port: number };
        let request = held.ports.iter().position(|ports| ports.contains(&number));
        let repeated = held
            .last
            .as_ref()
            .is_some_and(|last| last.kind == kind && (version == 0 || version == last.from.0));
        if request.is_none() && repeated {
            return Ok("swapped");
        }
        let from = held.resolve_version(version)?;
        request.ok_or("PortNotHeld")?;
        let now = self.revision;
        let host = self.host(&held.worker)?;
        if matches!(host.phase, WorkerPhase::Lost | WorkerPhase::Unverified) {
            return Err("WorkerNotReady");
        }
        host.ports.get_mut(&number).unwrap().1 = PortState::Quarantined(Source::Conflict, now);
        let old = held.ports.concat();
        let mut hidden = vec![];
        for (n, (_, slot)) in host.ports.iter_mut().filter(|(n, _)| listed.contains(n)) {
            if matches!(slot, PortState::Free(_)) || *n != number && old.contains(n) {
                *slot = PortState::Held;
                hidden.push(*n);
            }
        }
        let mut is_replaced = true;
        for (asked, ports) in held.claim.ports.iter().zip(&mut held.ports) {
            let (mut asked, mut moved) = (asked.clone(), ports.clone());
            moved.retain(|n| *n == number || listed.contains(n));
            let Some(first) = moved.first() else { continue };
            asked.range = Some(host.ports[first].0.clone());
            match &mut asked.ports {
                Ports::Count(n) => *n = moved.len() as u32,
                Ports::Contiguous(_) => moved.clone_from(ports),
                Ports::Specific(..) => {
                    is_replaced &= !moved.contains(&number);
                    continue;
                }
            }
            moved
                .iter()
                .filter(|n| !listed.contains(n))
                .for_each(|n| host.free(*n, PortState::Held));
            let given = host.take(&asked);
            moved.iter().for_each(|n| host.mark_closing(*n, now));
            is_replaced &= given.is_some();
            let places = ports.iter_mut().filter(|n| moved.contains(n));
            places.zip(given.unwrap_or_default()).for_each(|(old, new)| *old = new);
        }
        for n in hidden.into_iter().filter(|n| !held.ports.concat().contains(n)) {
            host.free(n, PortState::Held);
            if old.contains(&n) {
                host.mark_closing(n, now);
            }
        }
        // Limits the damage of wrong reports: no quarantine after 8 reports for one allocation, or
        // if reports already block a quarter of the range.
        let range = host.ports[&number].0.clone();
        let there = || host.ports.values().filter(|port| port.0 == range);
        let reported = there()
            .filter(|port| matches!(port.1, PortState::Quarantined(Source::Conflict, _)))
            .count();
        if held.swaps >= 8 || reported > (there().count() / 4).max(1) {
            host.free(number, PortState::Quarantined(Source::Conflict, now));
            host.mark_closing(number, now);
        }
        if !is_replaced || held.swaps >= 32 {
            return self.drop(name, "conflict", "reclaimed");
        }
        (held.phase, held.confirmed, held.liveness) = (Phase::Reserved, false, None);
        (held.version, held.last) = (now, Some(LastChange { from, kind }));
        (held.swaps, held.seen_open) = (held.swaps + 1, false);
        held.loopback.clear();
        held.unhealthy = None;
        held.uncollected = false;
        self.held.insert(name.clone(), held);
        Ok("swapped")
    }

    /// Ends an allocation, and frees its ports.
    fn drop(
        &mut self,
        name: &InstanceName,
        cause: &'static str,
        short: &'static str,
    ) -> ShortResult {
        let held = self.held.remove(name).ok_or("NoAllocation")?;
        let now = self.revision;
        self.ended.insert((name.clone(), held.claim.uid.clone()));
        let host = self.host(&held.worker)?;
        for number in held.ports.iter().flatten() {
            if host.ports[number].1 == PortState::Held {
                host.free(*number, PortState::Held);
                if !held.uncollected {
                    host.mark_closing(*number, now);
                }
            }
            if !held.uncollected
                && let Some((_, slot @ PortState::Closing(_))) = host.ports.get_mut(number)
            {
                *slot = PortState::Kept(now, name.clone(), false);
            }
        }
        let cause = if held.stop == Some(StopCause::Forced) { "forced" } else { cause };
        if cause != "released" {
            self.gone.insert(name.clone(), cause);
        }
        Ok(short)
    }

    fn host(&mut self, name: &WorkerName) -> Result<&mut Host, &'static str> {
        self.workers.get_mut(name).ok_or("NoWorker")
    }

    /// The allocation, if the token is correct.
    fn owned(&mut self, name: &InstanceName, token: u64) -> Result<&mut Held, &'static str> {
        let held = self.held.get_mut(name).ok_or("NoAllocation")?;
        if held.first_token <= token && token < held.token {
            return Err("TakenOver");
        }
        if held.token == token { Ok(held) } else { Err("WrongToken") }
    }

    /// A copy of the allocation, if its holder can still change it.
    fn unreleased(&mut self, name: &InstanceName, token: u64) -> Result<Held, &'static str> {
        let held = self.owned(name, token)?;
        match held.stop {
            Some(StopCause::Released | StopCause::Forced) => Err("NoAllocation"),
            _ => Ok(held.clone()),
        }
    }

    /// True if an allocation uses the GPU.
    fn is_held(&self, worker: &WorkerName, gpu: &GpuSpec) -> bool {
        self.held.values().any(|h| h.worker == *worker && h.gpus.contains(&gpu.index))
    }

    /// The memory that allocations share on a GPU, in bytes. `None` if one of them holds it alone.
    fn shared_bytes(&self, worker: &WorkerName, gpu: &GpuSpec) -> Option<u64> {
        let on = self.held.values().filter(|h| h.worker == *worker && h.gpus.contains(&gpu.index));
        on.map(|h| match share_of(&h.claim.gpus.as_ref().unwrap().which, gpu.index) {
            Some(GpuShare::MemoryBytes(bytes)) => Some(bytes),
            _ => None,
        })
        .sum()
    }

    fn free(&self, worker: &WorkerName, gpu: &GpuSpec) -> u64 {
        let used = self.shared_bytes(worker, gpu);
        let capacity = capacity(&self.workers[worker].spec, gpu);
        used.map_or(0, |used| capacity.saturating_sub(used + gpu.resident_bytes))
    }

    fn held_memory(&self, worker: &WorkerName) -> u64 {
        self.held.values().filter(|h| h.worker == *worker).map(|h| h.claim.memory_bytes).sum()
    }
}

/// The memory of a GPU that can be granted in total.
fn capacity(worker: &WorkerSpec, gpu: &GpuSpec) -> u64 {
    match worker.gpu_overcommit_percent {
        0 => gpu.memory_bytes,
        percent => gpu.memory_bytes * u64::from(percent) / 100,
    }
}

fn share_of(which: &GpuChoice, index: u32) -> Option<GpuShare> {
    match which {
        GpuChoice::Count(_, share) => Some(*share),
        GpuChoice::Indexes(shares) => shares.get(&index).copied(),
    }
}

impl Held {
    /// Checks the version in a request, and returns the version that the change is based on.
    fn resolve_version(&self, version: u64) -> Result<Revision, &'static str> {
        let silent = |last: &LastChange| {
            matches!(last.kind, ChangeKind::Lingered { .. }) && last.from.0 == version
        };
        match version {
            0 => Ok(Revision(self.version)),
            _ if version == self.version => Ok(Revision(version)),
            _ if self.last.as_ref().is_some_and(silent) => Ok(Revision(version)),
            _ => Err("WrongVersion"),
        }
    }
}

impl Host {
    fn gpu(&self, index: u32) -> Option<&GpuSpec> {
        self.spec.gpus.iter().find(|gpu| gpu.index == index)
    }

    /// Frees a port if it is in the state `was`.
    fn free(&mut self, number: u16, was: PortState) {
        if let Some((_, slot)) = self.ports.get_mut(&number).filter(|p| p.1 == was) {
            self.clock += 1;
            *slot = PortState::Free(self.clock);
        }
    }

    /// Marks a port that was just freed as closing, if the worker has an agent. The agent must
    /// report it as closed before its next use.
    fn mark_closing(&mut self, number: u16, now: u64) {
        if let Some((_, slot @ PortState::Free(_))) = self.ports.get_mut(&number)
            && self.spec.identity.is_some()
        {
            *slot = PortState::Closing(now);
        }
    }

    /// Allocates ports for one request; `None` if it does not fit.
    fn take(&mut self, asked: &PortRequest) -> Option<Vec<u16>> {
        let range = match (&asked.range, asked.ports) {
            (Some(range), _) => range.clone(),
            (None, Ports::Specific(port, _)) => self.ports.get(&port.get())?.0.clone(),
            (None, _) => self.spec.ranges.first()?.name.clone(),
        };
        let mut free: Vec<(u64, u16)> = vec![];
        for (number, (of, slot)) in &self.ports {
            if let PortState::Free(since) = slot
                && *of == range
            {
                free.push((*since, *number));
            }
        }
        let given = match asked.ports {
            Ports::Specific(first, count) => {
                let find = |port: Port| free.iter().find(|f| f.1 == port.get()).copied();
                first.run_of(count).map(find).collect::<Option<_>>()?
            }
            Ports::Count(n) => {
                free.sort();
                free.get(..n as usize)?.to_vec()
            }
            // Splits each run of free ports into blocks, and takes the block that has been
            // completely free for the longest time.
            Ports::Contiguous(n) => {
                let runs = free.chunk_by(|a, b| a.1 + 1 == b.1);
                let windows = runs.flat_map(|run| run.chunks_exact(n as usize));
                windows.min_by_key(|window| window.iter().map(|f| f.0).max())?.to_vec()
            }
        };
        given.iter().for_each(|f| self.ports.get_mut(&f.1).unwrap().1 = PortState::Held);
        Some(given.into_iter().map(|f| f.1).collect())
    }
}

/// True if both identities are the same boot and network namespace. A missing cookie matches any.
fn same_namespace(a: &WorkerIdentity, b: &WorkerIdentity) -> bool {
    let cookies_differ = a.cookie != b.cookie && a.cookie != 0 && b.cookie != 0;
    (&a.boot_id, a.namespace) == (&b.boot_id, b.namespace) && !cookies_differ
}

/// The sort key of a policy: the least free capacity first, or the most.
fn sort_key(policy: Policy, free: u64) -> u64 {
    if policy == Policy::Spread { u64::MAX - free } else { free }
}
