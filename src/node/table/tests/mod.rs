//! Tests of the table.
//!
//! - [`scripts`] runs scripts with each command beside its result. New rules are tested there.
//! - [`properties`] compares the table with a simple [`model`] over random commands.
//! - [`queue_model`] checks the promises of the queue over random commands, and [`restart_model`]
//!   follows the slots in them.
//! - [`shared_ports`] sends random commands to workers whose ranges overlap at one address.
//! - [`labs`] checks the bounds on waits and shares over generated workloads.
//! - [`divergence`] compares it with a replica that restarts from snapshots, over long random logs.
//! - [`golden`] compares it with the recorded behavior of each feature level, and [`level_13`]
//!   has examples for it.
//! - The other files each test the rules of one subject. A test creates a [`Table`], applies
//!   commands to it, and checks the outcomes and the events. The functions in [`make`] build the
//!   commands.

use portwarden_identity::{Principal, Role};

use super::*;

mod access;
mod accounts;
mod allocate;
mod commands;
mod divergence;
mod explained;
mod gangs;
mod golden;
mod gpu_choice;
mod gpus;
mod guards;
mod label_index;
mod labs;
mod late_copies;
mod late_settings;
mod leases;
mod level_13;
mod levels;
mod life;
mod limits_hold;
mod lingering;
mod model;
mod placement;
mod properties;
mod quarantines;
mod queue;
mod queue_model;
mod reclaim;
mod restart_model;
mod restore;
mod scripts;
mod service_records;
mod shared_ports;
mod snapshots;
mod unconfirmed;
mod work;
mod workers;

use crate::make::*;

/// A table under test. After every command, [`Table::apply`] checks that:
///
/// - all invariants and the promises of the queue hold,
/// - a refused command has changed nothing,
/// - a change of the table comes with an event, another digest, and a revision that is higher by
///   one,
/// - a command without a change has none of them. `Dispatch` may advance the scans of the queue
///   without an event, and a guarded setting may be recorded without one.
#[derive(Default)]
struct Table {
    state: State,
    /// The events of the last command.
    events: Vec<Event>,
}

impl Table {
    /// A table with the worker `w`, whose range `service` has the ports 40000 to `last`.
    fn with_ports(last: u16) -> Self {
        let mut table = Table::default();
        table.ok(register("w", spec(&[("service", 40000, last)], &[])));
        table
    }

    /// The same with an agent, which runs during boot `b1`, and a GPU of 24 GiB.
    fn with_agent(last: u16) -> Self {
        let mut table = Table::default();
        let span = ("service", 40000, last);
        let watched = with(spec(&[span], &[24]), |s| s.identity = Some(booted("b1")));
        table.ok(register("w", watched));
        table
    }

    fn apply(&mut self, command: Command) -> Result<Outcome, Refusal> {
        self.apply_from(&ORIGIN, command)
    }

    fn apply_from(&mut self, origin: &Origin, command: Command) -> Result<Outcome, Refusal> {
        let before = self.state.clone();
        let (applied, events) = apply(&mut self.state, origin, &command);
        check_invariants(&self.state).unwrap();
        let changed = before != self.state;
        assert_eq!(changed, digest(&before) != digest(&self.state));
        promises::check_step(&before, &command, &events, &self.state).unwrap();
        let may_lack_events = matches!(command, Command::Dispatch | Command::Guarded { .. });
        assert!(applied.outcome.is_ok() || !changed, "{command:?}: a refusal must change nothing");
        let changed = changed && (!may_lack_events || !events.is_empty());
        assert_eq!(changed, !events.is_empty(), "{command:?}: a change needs an event");
        assert_eq!(self.state.revision.0, before.revision.0 + u64::from(changed), "{command:?}");
        assert_eq!(applied.revision, self.state.revision);
        self.events = events.into_vec();
        applied.outcome
    }

    /// Applies a command that must not be refused.
    fn ok(&mut self, command: Command) -> Outcome {
        let shown = format!("{command:?}");
        self.apply(command).unwrap_or_else(|refusal| panic!("{shown}: {refusal}"))
    }

    /// Applies a command that must be refused.
    fn refused(&mut self, command: Command) -> Refusal {
        self.apply(command).expect_err("refused")
    }

    /// Applies a command that must not be refused, and must not change the table.
    fn noop(&mut self, command: Command) -> Outcome {
        let before = self.state.revision;
        let outcome = self.ok(command);
        assert_eq!(self.state.revision, before, "the revision must not change");
        outcome
    }

    fn grant(&mut self, claim: Claim) -> std::sync::Arc<Allocation> {
        self.gang(&[claim]).remove(0)
    }

    /// Grants several claims with one command.
    fn gang(&mut self, claims: &[Claim]) -> Vec<std::sync::Arc<Allocation>> {
        match self.ok(allocate(claims)) {
            Outcome::Allocated { allocations, repeated: false } => allocations.into_vec(),
            other => panic!("not a new grant: {other:?}"),
        }
    }

    /// Grants a claim and confirms it.
    fn bound(&mut self, claim: Claim) -> Allocation {
        let held = self.grant(claim);
        self.ok(confirm(held.name().as_str(), held.token, 0));
        self.get(held.name().as_str()).clone()
    }

    /// Marks the agent of a worker as lost. Then an agent with another identity registers, and
    /// reports.
    fn change_agent(&mut self, name: &str, identity: WorkerIdentity) {
        self.ok(lose(name));
        self.ok(reboot(name, identity));
        self.ok(find(name));
    }

    /// Grants a claim that is not confirmed in time. Its worker must have an agent.
    fn lingering(&mut self, claim: Claim) -> Allocation {
        let held = self.grant(claim);
        self.ok(reclaim_unconfirmed(&held));
        self.get(held.name().as_str()).clone()
    }

    /// Grants a lease of 10 s.
    fn lease(&mut self) -> LeaseId {
        match self.ok(grant_lease(10_000)) {
            Outcome::Lease(lease) => lease.id,
            other => panic!("no lease: {other:?}"),
        }
    }

    fn get(&self, name: &str) -> &Allocation {
        self.state.allocation(&instance(name)).unwrap()
    }

    fn is_held(&self, name: &str) -> bool {
        self.state.allocation(&instance(name)).is_some()
    }

    /// The names of the allocations on a lease.
    fn names_on(&self, id: LeaseId) -> Vec<&str> {
        self.state.lease(id).unwrap().allocations.keys().map(InstanceName::as_str).collect()
    }

    fn worker(&self, name: &str) -> &Worker {
        self.state.worker(&worker(name)).unwrap()
    }
}

/// A caller without a scope.
fn caller(name: &str, role: Role) -> std::sync::Arc<Principal> {
    Principal { name: name.into(), role, scope: Default::default() }.into()
}

/// The numbers of the ports that an allocation holds.
fn numbers(allocation: &Allocation) -> Vec<u16> {
    allocation.ports.iter().map(|p| p.number).collect()
}

/// The indexes of the GPUs that an allocation holds.
fn gpus(allocation: &Allocation) -> Vec<u32> {
    allocation.gpus.iter().map(|g| g.index).collect()
}

/// The refusal for a name that has neither an allocation nor a tombstone.
fn no_allocation(name: &str) -> Refusal {
    Refusal::NoAllocation { name: instance(name), departed: None }
}

/// The reason why the table refused a reclaim.
fn objection(refusal: Refusal) -> String {
    match refusal {
        Refusal::NotProven { what, .. } => what,
        other => panic!("refused for another reason: {other}"),
    }
}

/// The missing resource in the refusal of a claim that names its worker.
fn lack(refusal: Refusal) -> Lack {
    match refusal {
        Refusal::NothingFits { shortage: Shortage::OnWorker { lack, .. }, .. } => lack,
        other => panic!("refused for another reason: {other}"),
    }
}

/// Describes the result of a command in one line. The model and the table must agree on it.
fn answer(outcome: &Result<Outcome, Refusal>) -> String {
    match outcome {
        Ok(Outcome::Worker(w)) => format!("worker {} {}", w.name, w.phase.name()),
        Ok(Outcome::WorkerRemoved { removed }) => format!("removed {removed}"),
        Ok(Outcome::Allocated { allocations, repeated }) => {
            let all: Vec<_> = allocations.iter().map(|a| describe_allocation(a)).collect();
            format!("{} {}", if *repeated { "repeated" } else { "granted" }, all.join("; "))
        }
        Ok(Outcome::Waiting(request)) => format!("waiting {}", request.name()),
        Ok(Outcome::Cancelled) => "cancelled".into(),
        Ok(Outcome::Dispatched) => "dispatched".into(),
        Ok(Outcome::QuotaSet) => "quota set".into(),
        Ok(Outcome::LoopbackPortsSet) => "loopback".into(),
        Ok(Outcome::Updated(a)) => format!("updated {}", a.name()),
        Ok(Outcome::Clock(now)) => format!("clock {now}"),
        Ok(Outcome::Confirmed(a)) => format!("confirmed {}", describe_allocation(a)),
        Ok(Outcome::Attached(a)) => format!("attached {}", describe_allocation(a)),
        Ok(Outcome::TakenOver(a)) => format!("taken {}", describe_allocation(a)),
        Ok(Outcome::SeenOpen(a)) => format!("marked {}", a.name()),
        Ok(Outcome::NotSwapped { allocation, reason }) => {
            format!("kept {}: {reason}", describe_allocation(allocation))
        }
        Ok(Outcome::Lingers(a)) => format!("lingers {}", describe_allocation(a)),
        Ok(Outcome::Stopping(a)) => format!("stopping {}", a.is_some()),
        Ok(Outcome::Lease(lease)) => format!("lease {}", lease.id),
        Ok(Outcome::LeaseEnded(lease)) => format!("ended {}", lease.is_some()),
        Ok(Outcome::Released(a)) => format!("released {}", a.is_some()),
        Ok(Outcome::VacancyEnded) => "vacancy ended".into(),
        Ok(Outcome::ServiceDeleted) => "service deleted".into(),
        Ok(Outcome::Swapped(a)) => format!("swapped {}", describe_allocation(a)),
        Ok(Outcome::Reclaimed { allocation, .. }) => format!("reclaimed {}", allocation.name()),
        Ok(Outcome::CheckpointLogged) => "noted".into(),
        Ok(Outcome::FeatureLevel(level)) => format!("level {level}"),
        Ok(Outcome::AccessToken(token)) => format!("access token {}", token.principal.name),
        Ok(Outcome::AccessTokenRevoked { revoked }) => format!("revoked {revoked}"),
        Ok(Outcome::Certificates { changed }) => format!("certificates changed {changed}"),
        Ok(Outcome::CredentialsConfirmed) => "credentials confirmed".into(),
        Ok(Outcome::Sizing(sizing)) => format!("sizing {sizing}"),
        Err(refusal) => {
            let debug = format!("{refusal:?}");
            let variant = debug.split(|c: char| !c.is_alphanumeric()).next();
            format!("refused {}", variant.unwrap_or_default())
        }
    }
}

fn status(request: &Request) -> &'static str {
    match &request.status {
        Status::Waiting => "waiting",
        Status::OverQuota(_) => "over quota",
        Status::BlockedByServers => "blocked by servers",
        Status::AwaitsOutgoing => "awaits its predecessor",
        Status::Guaranteed(_) => "guaranteed",
        Status::Reserved(reservation) if reservation.is_hard => "preempting",
        Status::Reserved(_) => "reserved",
    }
}

fn describe_allocation(a: &Allocation) -> String {
    let ports: Vec<_> = a.ports.iter().map(|p| p.number).collect();
    let gpus: Vec<_> = a.gpus.iter().map(|g| g.index).collect();
    let lease = a.lease().map_or(String::new(), |id| format!(" lease {id}"));
    let stop = match &a.stop {
        Some(stop) => format!(" stop {}", stop.cause.name()),
        None if a.draining.is_some() => " stop unlisted".into(),
        None => String::new(),
    };
    let health =
        a.unhealthy.as_ref().map_or(String::new(), |mark| format!(" fails: {}", mark.reason));
    format!(
        "{} on {} ports {ports:?} gpus {gpus:?} token {} version {} {}{lease}{stop}{health}",
        a.name(),
        a.worker,
        a.token,
        a.version,
        a.phase().name()
    )
}
