//! The checks of a command that do not depend on the table.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::Command;
use super::arguments::{Actor, ReclaimReason, Releaser, Succession, SuspectGpu};
use crate::limits::{
    ACCESS_TOKENS_MAX, ADDRESS_MAX_BYTES, ALSO_IN_USE_MAX, CLAIMS_MAX, GPU_INDEX_MAX,
    GPU_TEXT_MAX_BYTES, GPUS_PER_WORKER_MAX, IDLE_ALLOCATIONS_MAX, NAME_MAX_BYTES,
    PORTS_PER_ALLOCATE_MAX, QUARANTINE_PORTS_MAX, REASON_MAX_BYTES, TEAM_MEMBERS_MAX, TIME_MAX_MS,
};
use crate::state::certificates::CertificateRecord;
use crate::state::worker::WorkerPhase;
use crate::values::claim::Claim;
use crate::values::clock::check_time;
use crate::values::invalid::{Invalid, check_count, check_text};
use crate::values::names::{InstanceName, Millis, Port, Uid};
use crate::values::owner::{Owner, TEAM};
use crate::values::request::{RequestOptions, check_priority};

impl Command {
    /// Checks all limits that the field types do not enforce themselves. The server validates a
    /// command before it proposes it. [`apply()`](crate::apply()) validates it again, so that a bad
    /// log entry cannot corrupt the table.
    ///
    /// # Errors
    ///
    /// Returns the first field that is outside its limits or conflicts with another field.
    pub fn validate(&self) -> Result<(), Invalid> {
        match self {
            Command::RegisterWorker { spec, .. } => spec.validate(),
            Command::Allocate { claims, confirm_within, known: _, options } => {
                check_claims(claims, *confirm_within)?;
                check_options(claims, *options)
            }
            Command::Replace(succession) => check_succession(succession),
            Command::Tick { elapsed, .. } => {
                check_count("elapsed", elapsed.0 as usize, TIME_MAX_MS as usize)
            }
            Command::Update { time, priority, .. } => {
                check_time("time", *time)?;
                check_priority("priority", priority.unwrap_or_default())
            }
            Command::SetNotice { text, .. } => check_text("text", text, REASON_MAX_BYTES),
            Command::StopIdle { idle, .. } => check_count("idle", idle.len(), IDLE_ALLOCATIONS_MAX),
            Command::Cancel { claims } => check_cancelled(claims),
            Command::SetQuota { quota, owner: _ } => quota.validate(),
            Command::SetTeam { team, members } => check_team(team, members),
            Command::Quarantine { ports, reason, .. } => {
                check_port_count(ports)?;
                check_text("reason", reason, REASON_MAX_BYTES)
            }
            Command::SetLoopbackPorts { ports, .. } if ports.is_empty() => Ok(()),
            Command::LiftQuarantine { ports, .. } | Command::SetLoopbackPorts { ports, .. } => {
                check_port_count(ports)
            }
            Command::ReportConflict { also_in_use, .. } => {
                check_count("also_in_use", also_in_use.len(), ALSO_IN_USE_MAX)
            }
            Command::QuarantineGpus { gpus, .. } => check_suspect_gpus(gpus),
            Command::LiftGpuQuarantine { gpus, .. } => check_gpu_indexes(gpus.iter().copied()),
            Command::MarkForeignUse { gpus, .. } => {
                check_count("gpus", gpus.len(), GPUS_PER_WORKER_MAX)
            }
            Command::Confirm { liveness: Some(liveness), .. }
            | Command::ConfirmReadiness { liveness: Some(liveness), .. } => liveness.validate(),
            Command::Collect { runner, .. } | Command::CollectRank { runner, .. } => runner.validate().map_err(|e| e.within("runner")),
            Command::GrantLease { ttl } => Millis::span("ttl", ttl.0).map(drop),
            Command::RemoveWorker { force: Some(reason), .. }
            | Command::Reclaim { ground: ReclaimReason::Gone { reason, .. }, .. }
            | Command::Stop { reason, .. }
            | Command::StopForGood { reason, .. }
            | Command::Unlist { reason, .. }
            | Command::SetHealth { failure: Some(reason), .. } => {
                check_text("reason", reason, REASON_MAX_BYTES)
            }
            Command::Release { facts, .. } | Command::ReleaseForGood { facts, .. } => {
                match &facts.by {
                    Releaser::Operator { reason } => check_text("reason", reason, REASON_MAX_BYTES),
                    Releaser::Holder(_) => Ok(()),
                }
            }
            Command::UpdateWorker { patch, .. } => patch.validate(),
            Command::SetSizing { sizing, initial: _ } => sizing.validate(),
            Command::RecordCertificates { records } => check_records(records),
            Command::RevokeCertificates { name } => check_name(name),
            Command::Guarded { setting, .. } => match setting.0.subject() {
                Some(_) => setting.0.validate(),
                None => {
                    Err(Invalid::new("setting", setting.0.kind(), "a command that sets a value"))
                }
            },
            Command::ConfirmCredentials { names } => {
                let names = names.as_deref().unwrap_or_default();
                check_count("names", names.len(), ACCESS_TOKENS_MAX)?;
                names.iter().try_for_each(|name| check_name(name))
            }
            Command::SetWorkerPhase { phase, by, .. } => check_phase_change(*by, *phase),
            Command::CreateAccessToken { principal, .. } if !principal.role.is_for_clients() => {
                let limit = "reader, scheduler, agent, operator or admin";
                Err(Invalid::new("role", principal.role.name(), limit))
            }
            Command::VerifyWorker { .. }
            | Command::RemoveWorker { .. }
            | Command::Confirm { .. }
            | Command::ConfirmReadiness { .. }
            | Command::Attach { .. }
            | Command::TakeOver { .. }
            | Command::Reclaim { .. }
            | Command::RevokeLease { .. }
            | Command::ExpireLease { .. }
            | Command::Checkpoint(_)
            | Command::SetHealth { failure: None, .. }
            | Command::Dispatch
            | Command::MarkOverdue { .. }
            | Command::MarkSeenOpen { .. }
            | Command::SetFeatureLevel { .. }
            | Command::CreateAccessToken { .. } => Ok(()),
            Command::RevokeAccessToken { name } => check_text("name", name, NAME_MAX_BYTES),
        }
    }
}

/// Checks the limits of a request and of each of its claims.
pub(crate) fn check_claims(claims: &[Arc<Claim>], confirm_within: Millis) -> Result<(), Invalid> {
    Millis::span("confirm_within", confirm_within.0)?;
    if claims.is_empty() || claims.len() > CLAIMS_MAX {
        let limit = format!("1 to {CLAIMS_MAX} claims");
        return Err(Invalid::new("claims", claims.len(), limit));
    }

    let mut names = BTreeSet::new();
    let mut slots = BTreeSet::new();
    let mut ports: u32 = 0;
    for (i, claim) in claims.iter().enumerate() {
        claim.validate().map_err(|e| e.within(format!("claims[{i}]")))?;
        if claim.adopt.is_some() && claims.len() > 1 {
            return Err(Invalid::new("claims", claims.len(), "1 if a claim adopts"));
        }
        if claims.len() > 1 && !names.insert(&claim.name) {
            let limit = "unique in the request";
            return Err(Invalid::new(format!("claims[{i}].name"), &claim.name, limit));
        }
        if let Some(slot) = &claim.slot
            && !slots.insert(slot)
        {
            return Err(Invalid::new(format!("claims[{i}].slot"), slot, "unique in the request"));
        }
        ports += claim.ports.iter().map(|request| request.ports.count()).sum::<u32>();
    }

    check_count("claims.ports", ports as usize, PORTS_PER_ALLOCATE_MAX)
}

/// Checks the options of a request, and that its claims can have them.
pub(crate) fn check_options(claims: &[Arc<Claim>], options: RequestOptions) -> Result<(), Invalid> {
    check_priority("priority", options.priority)?;
    check_time("time", options.time)?;

    for (i, claim) in claims.iter().enumerate() {
        if claim.adopt.is_some() && (options.wait.is_some() || options.priority != 0) {
            let limit = "absent in a request that waits or has a priority";
            return Err(Invalid::new(format!("claims[{i}].adopt"), "", limit));
        }
        if claim.bound && options.wait.is_some() {
            let limit = "false in a request that waits, so that an uncollected grant expires";
            return Err(Invalid::new(format!("claims[{i}].bound"), true, limit));
        }
    }
    Ok(())
}

fn check_succession(succession: &Succession) -> Result<(), Invalid> {
    let claims = std::slice::from_ref(&succession.claim);
    check_text("reason", &succession.reason, REASON_MAX_BYTES)?;
    check_claims(claims, Succession::CONFIRM_WITHIN)?;
    check_options(claims, succession.options())?;
    if succession.claim.slot.is_none() {
        return Err(Invalid::new("claims[0].slot", "", "given for a successor"));
    }
    Ok(())
}

fn check_cancelled(claims: &[(InstanceName, Uid)]) -> Result<(), Invalid> {
    if (1..=CLAIMS_MAX).contains(&claims.len()) {
        return Ok(());
    }
    Err(Invalid::new("claims", claims.len(), format!("1 to {CLAIMS_MAX} claims")))
}

pub(crate) fn check_team(team: &Owner, members: &[Owner]) -> Result<(), Invalid> {
    if !team.is_team() {
        return Err(Invalid::new("team", team, format!("a name that begins with {TEAM}")));
    }
    check_count("members", members.len(), TEAM_MEMBERS_MAX)?;
    match members.iter().find(|member| member.is_team()) {
        Some(nested) => Err(Invalid::new("members", nested, "a user, a token or a certificate")),
        None => Ok(()),
    }
}

/// Checks that the actor may set this phase. An operator cannot set `Lost`, and the leader cannot
/// set `Cordoned` or `Draining`. No command sets `Unverified`; only a restore from a backup does.
fn check_phase_change(by: Actor, phase: WorkerPhase) -> Result<(), Invalid> {
    use WorkerPhase::{Cordoned, Draining, Lost, Ready};
    match (by, phase) {
        (Actor::Operator, Ready | Cordoned | Draining) | (Actor::Leader(_), Ready | Lost) => Ok(()),
        (Actor::Operator, _) => {
            Err(Invalid::new("phase", phase.name(), "READY, CORDONED or DRAINING"))
        }
        (Actor::Leader(_), _) => Err(Invalid::new("phase", phase.name(), "READY or LOST")),
    }
}

fn check_port_count(ports: &[Port]) -> Result<(), Invalid> {
    match ports.len() {
        1..=QUARANTINE_PORTS_MAX => Ok(()),
        n => Err(Invalid::new("ports", n, format!("1 to {QUARANTINE_PORTS_MAX} ports"))),
    }
}

fn check_suspect_gpus(gpus: &[SuspectGpu]) -> Result<(), Invalid> {
    check_gpu_indexes(gpus.iter().map(|gpu| gpu.index))?;
    gpus.iter().enumerate().try_for_each(|(i, SuspectGpu { uuid, reason, .. })| {
        let uuid = uuid.as_deref().unwrap_or_default();
        check_text(&format!("gpus[{i}].uuid"), uuid, GPU_TEXT_MAX_BYTES)?;
        check_text("reason", reason, REASON_MAX_BYTES)
    })
}

fn check_gpu_indexes(indexes: impl ExactSizeIterator<Item = u32>) -> Result<(), Invalid> {
    if !(1..=GPUS_PER_WORKER_MAX).contains(&indexes.len()) {
        let limit = format!("1 to {GPUS_PER_WORKER_MAX} GPUs");
        return Err(Invalid::new("gpus", indexes.len(), limit));
    }
    let mut indexes = indexes;
    match indexes.find(|index| *index > GPU_INDEX_MAX) {
        Some(index) => Err(Invalid::new("gpus.index", index, format!("0 to {GPU_INDEX_MAX}"))),
        None => Ok(()),
    }
}

fn check_records(records: &[CertificateRecord]) -> Result<(), Invalid> {
    records.iter().try_for_each(|record| {
        check_name(&record.name)?;
        check_text("host", &record.host, ADDRESS_MAX_BYTES)
    })
}

fn check_name(name: &str) -> Result<(), Invalid> {
    if name.is_empty() {
        return Err(Invalid::new("name", "", "the name in a certificate"));
    }
    check_text("name", name, NAME_MAX_BYTES)
}
