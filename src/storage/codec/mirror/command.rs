//! The commands in log entries.

use std::sync::Arc;

use bincode::{BorrowDecode, Encode};
use portwarden_identity::{Role, Scope};
use portwarden_table::{self as table, LeaseId, Millis, Port, Revision, Token};

use super::certificates::CertificateRecord;
use super::claim::{Claim, Liveness, restore_claims};
use super::convert::{Checked, each, mirror_enum, ms, optional, port};
use super::queue::{Quota, Terms};
use super::worker::{WorkerIdentity, WorkerPatch, WorkerPhase, WorkerSpec};
use crate::codec::small_list::SmallList;
use crate::codec::version::Since;

#[derive(Debug, Encode, BorrowDecode)]
#[allow(clippy::large_enum_variant)] // one exists at a time
pub enum Command<'a> {
    RegisterWorker {
        name: &'a str,
        spec: WorkerSpec<'a>,
    },
    UpdateWorker {
        name: &'a str,
        patch: WorkerPatch<'a>,
    },
    SetWorkerPhase {
        name: &'a str,
        phase: WorkerPhase,
        by: Actor,
    },
    VerifyWorker {
        name: &'a str,
        by: Actor,
    },
    RemoveWorker {
        name: &'a str,
        force: Option<&'a str>,
    },
    Allocate {
        claims: SmallList<Claim<'a>>,
        confirm_within: u64,
        known: u64,
    },
    Confirm {
        name: &'a str,
        guard: Guard,
        liveness: Option<Liveness<'a>>,
        lease: Option<u64>,
    },
    Attach {
        name: &'a str,
        guard: Guard,
        lease: Option<u64>,
    },
    Release {
        name: &'a str,
        authority: Authority<'a>,
    },
    ReportConflict {
        name: &'a str,
        guard: Guard,
        port: u16,
        or_keep: Since<5, bool>,
        also_in_use: Since<6, Vec<u16>>,
    },
    Reclaim {
        name: &'a str,
        guard: Guard,
        ground: ReclaimReason<'a>,
        under: Leader,
    },
    Quarantine {
        worker: &'a str,
        ports: Vec<u16>,
        reason: &'a str,
        by: Actor,
    },
    LiftQuarantine {
        worker: &'a str,
        ports: Vec<u16>,
        by: Actor,
        seen: u64,
    },
    GrantLease {
        ttl: u64,
    },
    RevokeLease {
        id: u64,
    },
    ExpireLease {
        id: u64,
        under: Leader,
    },
    TakeDigest,
    CompareDigest {
        entry: u64,
        command: u32,
        revision: u64,
        digest: [u8; 32],
    },
    SetFeatureLevel {
        level: u32,
    },
    QuarantineGpus {
        worker: &'a str,
        gpus: Vec<SuspectGpu<'a>>,
        by: Actor,
    },
    LiftGpuQuarantine {
        worker: &'a str,
        gpus: Vec<u32>,
        by: Actor,
        seen: u64,
    },
    CreateAccessToken {
        principal: Principal<'a>,
        hash: [u8; 32],
        expires_at: Option<u64>,
        bootstrap: bool,
    },
    RevokeAccessToken {
        name: &'a str,
    },
    /// Written from feature level 3 on.
    SetSizing {
        sizing: Sizing,
        initial: bool,
    },
    /// Written from feature level 4 on.
    Stop {
        name: &'a str,
        token: u64,
        reason: &'a str,
    },
    RecordCertificates {
        records: Vec<CertificateRecord<'a>>,
    },
    RevokeCertificates {
        name: &'a str,
    },
    Submit {
        claims: SmallList<Claim<'a>>,
        confirm_within: u64,
        known: u64,
        terms: Terms,
    },
    /// Names with their uids.
    Cancel(Vec<(&'a str, &'a str)>),
    Dispatch,
    MarkOverdue {
        name: &'a str,
        token: u64,
        under: Leader,
    },
    SetQuota(Quota<'a>),
    SetTeam {
        team: &'a str,
        members: Vec<&'a str>,
    },
    /// Written from feature level 5 on.
    MarkSeenOpen {
        name: &'a str,
        guard: Guard,
        under: Leader,
    },
    MarkForeignUse {
        worker: &'a str,
        gpus: Vec<u32>,
        under: Leader,
    },
    /// The name and the token of the allocation, and the ports.
    SetLoopbackPorts(&'a str, u64, Vec<u16>),
    Unlist {
        name: &'a str,
        token: u64,
        reason: &'a str,
    },
    /// The value of the clock, and the time that has elapsed since.
    Tick(u64, u64, Leader),
    /// The name, the token, the time limit and the priority.
    Update(&'a str, u64, Option<u64>, Option<i32>),
    /// The name and the token of the allocation, and the text.
    SetNotice(&'a str, u64, &'a str, Leader),
    /// The name of the request, and the names and tokens of the idle allocations.
    StopIdle(&'a str, Vec<(&'a str, u64)>, Leader),
}

/// The number of voters that the leader keeps.
#[derive(Debug, Encode, BorrowDecode)]
pub struct Sizing {
    voters: u32,
    replace_after: u64,
}

impl From<table::Sizing> for Sizing {
    fn from(table::Sizing { voters, replace_after }: table::Sizing) -> Self {
        Sizing { voters, replace_after: replace_after.0 }
    }
}

impl Sizing {
    pub(super) fn restore(self) -> table::Sizing {
        let Sizing { voters, replace_after } = self;
        table::Sizing { voters, replace_after: Millis(replace_after) }
    }
}

/// A caller that a node has identified.
#[derive(Debug, Encode, BorrowDecode)]
pub struct Principal<'a> {
    name: &'a str,
    role: &'a str,
    names: &'a str,
    worker: &'a str,
}

impl<'a> From<&'a portwarden_identity::Principal> for Principal<'a> {
    fn from(principal: &'a portwarden_identity::Principal) -> Self {
        let portwarden_identity::Principal { name, role, scope: Scope { names, worker } } =
            principal;
        Principal { name, role: role.name(), names, worker }
    }
}

/// The callers of the commands in a batch, in the same order: each with the number of its commands. `None` stands for the
/// leader itself, or for a caller without an identity. Commands beyond the list have no caller.
pub type Callers = Vec<(u32, Option<Arc<portwarden_identity::Principal>>)>;

/// Restores the callers of a batch.
pub fn restore_callers(callers: Vec<(u32, Option<Principal<'_>>)>) -> Result<Callers, String> {
    let restored =
        each(callers, |(count, caller)| Ok((count, optional(caller, Principal::restore)?)));
    restored.map_err(String::from)
}

impl Principal<'_> {
    pub(super) fn restore(self) -> Checked<Arc<portwarden_identity::Principal>> {
        let Principal { name, role, names, worker } = self;
        let role = Role::from_name(role).ok_or_else(|| format!("there is no role {role:?}"))?;
        let scope = Scope { names: names.into(), worker: worker.into() };
        let principal = portwarden_identity::Principal::new(name, role, scope);
        let principal = principal.map_err(|(field, value, limit)| {
            format!("{field} of a caller: {value:?} must be {limit}")
        })?;
        Ok(Arc::new(principal))
    }
}

/// A GPU to quarantine.
#[derive(Debug, Encode, BorrowDecode)]
pub struct SuspectGpu<'a> {
    index: u32,
    uuid: Option<&'a str>,
    reason: &'a str,
}

impl<'a> From<&'a table::SuspectGpu> for SuspectGpu<'a> {
    fn from(table::SuspectGpu { index, uuid, reason }: &'a table::SuspectGpu) -> Self {
        SuspectGpu { index: *index, uuid: uuid.as_deref(), reason }
    }
}

impl SuspectGpu<'_> {
    fn restore(self) -> table::SuspectGpu {
        let SuspectGpu { index, uuid, reason } = self;
        table::SuspectGpu { index, uuid: uuid.map(String::from), reason: reason.into() }
    }
}

/// Identifies the state of an allocation to which a command applies: its fencing token and its version.
#[derive(Debug, Encode, BorrowDecode)]
pub struct Guard {
    token: u64,
    version: u64,
}

impl Guard {
    fn of(token: Token, version: Revision) -> Guard {
        Guard { token: token.0, version: version.0 }
    }
}

/// The term and the node id of a leader.
#[derive(Debug, PartialEq, Encode, BorrowDecode)]
pub struct Leader {
    term: u64,
    node: u64,
}

impl From<table::Leader> for Leader {
    fn from(table::Leader { term, node }: table::Leader) -> Self {
        Leader { term, node }
    }
}

impl From<Leader> for table::Leader {
    fn from(Leader { term, node }: Leader) -> Self {
        table::Leader { term, node }
    }
}

mirror_enum!(Actor { Operator, Leader(leader: Leader) });

#[derive(Debug, Encode, BorrowDecode)]
pub enum ReclaimReason<'a> {
    Unconfirmed,
    Gone { identity: WorkerIdentity<'a>, seen: u64, reason: &'a str },
}

impl<'a> From<&'a table::ReclaimReason> for ReclaimReason<'a> {
    fn from(ground: &'a table::ReclaimReason) -> Self {
        match ground {
            table::ReclaimReason::Unconfirmed => ReclaimReason::Unconfirmed,
            table::ReclaimReason::Gone { identity, seen, reason } => {
                ReclaimReason::Gone { identity: identity.into(), seen: seen.0, reason }
            }
        }
    }
}

impl ReclaimReason<'_> {
    fn restore(self) -> table::ReclaimReason {
        match self {
            ReclaimReason::Unconfirmed => table::ReclaimReason::Unconfirmed,
            ReclaimReason::Gone { identity, seen, reason } => table::ReclaimReason::Gone {
                identity: identity.restore(),
                seen: Revision(seen),
                reason: reason.into(),
            },
        }
    }
}

#[derive(Debug, Encode, BorrowDecode)]
pub enum Authority<'a> {
    Holder(u64),
    Operator(&'a str),
    HolderSawClosed(u64),
    /// This variant and the later ones are written from feature level 4 on.
    HolderMayRun(u64),
    OperatorSawEnded(&'a str),
    HolderSawExit {
        token: u64,
        closed: bool,
        code: i32,
    },
    /// Written from feature level 5 on.
    HolderSawEnded {
        token: u64,
        closed: bool,
    },
}

impl<'a> From<&'a table::Command> for Command<'a> {
    fn from(command: &'a table::Command) -> Self {
        let numbers = |ports: &[Port]| ports.iter().map(|p| p.get()).collect();
        match command {
            table::Command::RegisterWorker { name, spec } => {
                Command::RegisterWorker { name: name.as_str(), spec: spec.into() }
            }
            table::Command::UpdateWorker { name, patch } => {
                Command::UpdateWorker { name: name.as_str(), patch: patch.into() }
            }
            table::Command::SetWorkerPhase { name, phase, by } => Command::SetWorkerPhase {
                name: name.as_str(),
                phase: (*phase).into(),
                by: (*by).into(),
            },
            table::Command::VerifyWorker { name, by } => {
                Command::VerifyWorker { name: name.as_str(), by: (*by).into() }
            }
            table::Command::RemoveWorker { name, force } => {
                Command::RemoveWorker { name: name.as_str(), force: force.as_deref() }
            }
            table::Command::Allocate { claims, confirm_within, known } => Command::Allocate {
                claims: claims.iter().map(|claim| Claim::from(&**claim)).collect(),
                confirm_within: confirm_within.0,
                known: known.0,
            },
            table::Command::Confirm { name, token, version, liveness, lease } => Command::Confirm {
                name: name.as_str(),
                guard: Guard::of(*token, *version),
                liveness: liveness.as_ref().map(Liveness::from),
                lease: lease.map(|id| id.0),
            },
            table::Command::Attach { name, token, version, lease } => Command::Attach {
                name: name.as_str(),
                guard: Guard::of(*token, *version),
                lease: lease.map(|id| id.0),
            },
            table::Command::Release { name, authority } => Command::Release {
                name: name.as_str(),
                authority: match authority {
                    table::Authority::Holder(token) => Authority::Holder(token.0),
                    table::Authority::Operator { reason } => Authority::Operator(reason),
                    table::Authority::HolderSawClosed(token) => Authority::HolderSawClosed(token.0),
                    table::Authority::HolderMayRun(token) => Authority::HolderMayRun(token.0),
                    table::Authority::OperatorSawEnded { reason } => {
                        Authority::OperatorSawEnded(reason)
                    }
                    &table::Authority::HolderSawExit { token, closed, code } => {
                        Authority::HolderSawExit { token: token.0, closed, code }
                    }
                    &table::Authority::HolderSawEnded { token, closed } => {
                        Authority::HolderSawEnded { token: token.0, closed }
                    }
                },
            },
            table::Command::Unlist { name, token, reason } => {
                Command::Unlist { name: name.as_str(), token: token.0, reason }
            }
            table::Command::Stop { name, token, reason } => {
                Command::Stop { name: name.as_str(), token: token.0, reason }
            }
            table::Command::ReportConflict { name, token, version, port, or_keep, also_in_use } => {
                Command::ReportConflict {
                    name: name.as_str(),
                    guard: Guard::of(*token, *version),
                    port: port.get(),
                    or_keep: Since(*or_keep),
                    also_in_use: Since(numbers(also_in_use)),
                }
            }
            table::Command::Reclaim { name, token, version, ground, under } => Command::Reclaim {
                name: name.as_str(),
                guard: Guard::of(*token, *version),
                ground: ground.into(),
                under: (*under).into(),
            },
            table::Command::Quarantine { worker, ports, reason, by } => Command::Quarantine {
                worker: worker.as_str(),
                ports: numbers(ports),
                reason,
                by: (*by).into(),
            },
            table::Command::LiftQuarantine { worker, ports, by, seen } => Command::LiftQuarantine {
                worker: worker.as_str(),
                ports: numbers(ports),
                by: (*by).into(),
                seen: seen.0,
            },
            table::Command::QuarantineGpus { worker, gpus, by } => Command::QuarantineGpus {
                worker: worker.as_str(),
                gpus: gpus.iter().map(SuspectGpu::from).collect(),
                by: (*by).into(),
            },
            table::Command::LiftGpuQuarantine { worker, gpus, by, seen } => {
                Command::LiftGpuQuarantine {
                    worker: worker.as_str(),
                    gpus: gpus.clone(),
                    by: (*by).into(),
                    seen: seen.0,
                }
            }
            table::Command::MarkForeignUse { worker, gpus, under } => Command::MarkForeignUse {
                worker: worker.as_str(),
                gpus: gpus.clone(),
                under: (*under).into(),
            },
            table::Command::GrantLease { ttl } => Command::GrantLease { ttl: ttl.0 },
            table::Command::RevokeLease { id } => Command::RevokeLease { id: id.0 },
            table::Command::ExpireLease { id, under } => {
                Command::ExpireLease { id: id.0, under: (*under).into() }
            }
            table::Command::Checkpoint(table::Checkpoint::Take) => Command::TakeDigest,
            table::Command::Checkpoint(table::Checkpoint::Compare {
                entry,
                command,
                revision,
                digest,
            }) => Command::CompareDigest {
                entry: *entry,
                command: *command,
                revision: revision.0,
                digest: digest.0,
            },
            table::Command::SetFeatureLevel { level } => Command::SetFeatureLevel { level: *level },
            table::Command::CreateAccessToken { principal, hash, expires_at, bootstrap } => {
                Command::CreateAccessToken {
                    principal: (&**principal).into(),
                    hash: *hash,
                    expires_at: expires_at.map(|at| at.0),
                    bootstrap: *bootstrap,
                }
            }
            table::Command::RevokeAccessToken { name } => Command::RevokeAccessToken { name },
            table::Command::SetSizing { sizing, initial } => {
                Command::SetSizing { sizing: (*sizing).into(), initial: *initial }
            }
            table::Command::RecordCertificates { records } => {
                Command::RecordCertificates { records: records.iter().map(Into::into).collect() }
            }
            table::Command::RevokeCertificates { name } => Command::RevokeCertificates { name },
            table::Command::Submit { claims, confirm_within, known, terms } => Command::Submit {
                claims: claims.iter().map(|claim| Claim::from(&**claim)).collect(),
                confirm_within: confirm_within.0,
                known: known.0,
                terms: (*terms).into(),
            },
            table::Command::Cancel { claims } => Command::Cancel(
                claims.iter().map(|(name, uid)| (name.as_str(), uid.as_str())).collect(),
            ),
            table::Command::Dispatch => Command::Dispatch,
            table::Command::MarkOverdue { name, token, under } => {
                Command::MarkOverdue { name: name.as_str(), token: token.0, under: (*under).into() }
            }
            table::Command::MarkSeenOpen { name, token, version, under } => Command::MarkSeenOpen {
                name: name.as_str(),
                guard: Guard::of(*token, *version),
                under: (*under).into(),
            },
            table::Command::SetQuota { owner, quota } => {
                Command::SetQuota(Quota::of(owner.as_ref(), *quota))
            }
            table::Command::SetLoopbackPorts { name, token, ports } => {
                Command::SetLoopbackPorts(name.as_str(), token.0, numbers(ports))
            }
            table::Command::SetTeam { team, members } => Command::SetTeam {
                team: team.as_str(),
                members: members.iter().map(table::Owner::as_str).collect(),
            },
            table::Command::Tick { from, elapsed, under } => {
                Command::Tick(from.0, elapsed.0, (*under).into())
            }
            table::Command::Update { name, token, time, priority } => {
                Command::Update(name.as_str(), token.0, ms(*time), *priority)
            }
            table::Command::SetNotice { name, token, text, under } => {
                Command::SetNotice(name.as_str(), token.0, text, (*under).into())
            }
            table::Command::StopIdle { request, idle, under } => {
                let idle = idle.iter().map(|(name, token)| (name.as_str(), token.0));
                Command::StopIdle(request.as_str(), idle.collect(), (*under).into())
            }
        }
    }
}

impl Command<'_> {
    pub(super) fn restore(self) -> Checked<table::Command> {
        let instance = table::InstanceName::parse;
        let worker_name = table::WorkerName::parse;
        Ok(match self {
            Command::RegisterWorker { name, spec } => {
                table::Command::RegisterWorker { name: worker_name(name)?, spec: spec.restore()? }
            }
            Command::UpdateWorker { name, patch } => {
                table::Command::UpdateWorker { name: worker_name(name)?, patch: patch.restore()? }
            }
            Command::SetWorkerPhase { name, phase, by } => table::Command::SetWorkerPhase {
                name: worker_name(name)?,
                phase: phase.into(),
                by: by.into(),
            },
            Command::VerifyWorker { name, by } => {
                table::Command::VerifyWorker { name: worker_name(name)?, by: by.into() }
            }
            Command::RemoveWorker { name, force } => table::Command::RemoveWorker {
                name: worker_name(name)?,
                force: force.map(String::from),
            },
            Command::Allocate { claims, confirm_within, known } => table::Command::Allocate {
                claims: restore_claims(claims)?,
                confirm_within: Millis(confirm_within),
                known: Revision(known),
            },
            Command::Confirm { name, guard: Guard { token, version }, liveness, lease } => {
                table::Command::Confirm {
                    name: instance(name)?,
                    token: Token(token),
                    version: Revision(version),
                    liveness: optional(liveness, Liveness::restore)?,
                    lease: lease.map(LeaseId),
                }
            }
            Command::Attach { name, guard: Guard { token, version }, lease } => {
                table::Command::Attach {
                    name: instance(name)?,
                    token: Token(token),
                    version: Revision(version),
                    lease: lease.map(LeaseId),
                }
            }
            Command::Release { name, authority } => table::Command::Release {
                name: instance(name)?,
                authority: match authority {
                    Authority::Holder(token) => table::Authority::Holder(Token(token)),
                    Authority::Operator(reason) => {
                        table::Authority::Operator { reason: reason.into() }
                    }
                    Authority::HolderMayRun(token) => table::Authority::HolderMayRun(Token(token)),
                    Authority::OperatorSawEnded(reason) => {
                        table::Authority::OperatorSawEnded { reason: reason.into() }
                    }
                    Authority::HolderSawClosed(token) => {
                        table::Authority::HolderSawClosed(Token(token))
                    }
                    Authority::HolderSawExit { token, closed, code } => {
                        table::Authority::HolderSawExit { token: Token(token), closed, code }
                    }
                    Authority::HolderSawEnded { token, closed } => {
                        table::Authority::HolderSawEnded { token: Token(token), closed }
                    }
                },
            },
            Command::Unlist { name, token, reason } => table::Command::Unlist {
                name: instance(name)?,
                token: Token(token),
                reason: reason.into(),
            },
            Command::Stop { name, token, reason } => table::Command::Stop {
                name: instance(name)?,
                token: Token(token),
                reason: reason.into(),
            },
            Command::ReportConflict {
                name,
                guard: Guard { token, version },
                port: number,
                or_keep,
                also_in_use,
            } => table::Command::ReportConflict {
                name: instance(name)?,
                token: Token(token),
                version: Revision(version),
                port: port(number)?,
                or_keep: or_keep.0,
                also_in_use: each(also_in_use.0, port)?,
            },
            Command::Reclaim { name, guard: Guard { token, version }, ground, under } => {
                table::Command::Reclaim {
                    name: instance(name)?,
                    token: Token(token),
                    version: Revision(version),
                    ground: ground.restore(),
                    under: under.into(),
                }
            }
            Command::Quarantine { worker, ports, reason, by } => table::Command::Quarantine {
                worker: worker_name(worker)?,
                ports: each(ports, port)?,
                reason: reason.into(),
                by: by.into(),
            },
            Command::LiftQuarantine { worker, ports, by, seen } => table::Command::LiftQuarantine {
                worker: worker_name(worker)?,
                ports: each(ports, port)?,
                by: by.into(),
                seen: Revision(seen),
            },
            Command::QuarantineGpus { worker, gpus, by } => table::Command::QuarantineGpus {
                worker: worker_name(worker)?,
                gpus: gpus.into_iter().map(SuspectGpu::restore).collect(),
                by: by.into(),
            },
            Command::LiftGpuQuarantine { worker, gpus, by, seen } => {
                table::Command::LiftGpuQuarantine {
                    worker: worker_name(worker)?,
                    gpus,
                    by: by.into(),
                    seen: Revision(seen),
                }
            }
            Command::MarkForeignUse { worker, gpus, under } => table::Command::MarkForeignUse {
                worker: worker_name(worker)?,
                gpus,
                under: under.into(),
            },
            Command::GrantLease { ttl } => table::Command::GrantLease { ttl: Millis(ttl) },
            Command::RevokeLease { id } => table::Command::RevokeLease { id: LeaseId(id) },
            Command::ExpireLease { id, under } => {
                table::Command::ExpireLease { id: LeaseId(id), under: under.into() }
            }
            Command::TakeDigest => table::Command::Checkpoint(table::Checkpoint::Take),
            Command::CompareDigest { entry, command, revision, digest } => {
                table::Command::Checkpoint(table::Checkpoint::Compare {
                    entry,
                    command,
                    revision: Revision(revision),
                    digest: table::Digest(digest),
                })
            }
            Command::SetFeatureLevel { level } => table::Command::SetFeatureLevel { level },
            Command::CreateAccessToken { principal, hash, expires_at, bootstrap } => {
                table::Command::CreateAccessToken {
                    principal: principal.restore()?,
                    hash,
                    expires_at: expires_at.map(Millis),
                    bootstrap,
                }
            }
            Command::RevokeAccessToken { name } => {
                table::Command::RevokeAccessToken { name: name.into() }
            }
            Command::SetSizing { sizing, initial } => {
                table::Command::SetSizing { sizing: sizing.restore(), initial }
            }
            Command::RecordCertificates { records } => table::Command::RecordCertificates {
                records: each(records, CertificateRecord::restore)?,
            },
            Command::RevokeCertificates { name } => {
                table::Command::RevokeCertificates { name: name.into() }
            }
            Command::Submit { claims, confirm_within, known, terms } => table::Command::Submit {
                claims: restore_claims(claims)?,
                confirm_within: Millis(confirm_within),
                known: Revision(known),
                terms: terms.into(),
            },
            Command::Cancel(claims) => table::Command::Cancel {
                claims: each(claims, |(name, uid)| Ok((instance(name)?, table::Uid::parse(uid)?)))?,
            },
            Command::Dispatch => table::Command::Dispatch,
            Command::MarkOverdue { name, token, under } => table::Command::MarkOverdue {
                name: instance(name)?,
                token: Token(token),
                under: under.into(),
            },
            Command::MarkSeenOpen { name, guard, under } => table::Command::MarkSeenOpen {
                name: instance(name)?,
                token: Token(guard.token),
                version: Revision(guard.version),
                under: under.into(),
            },
            Command::SetQuota(quota) => {
                let (owner, quota) = quota.restore()?;
                table::Command::SetQuota { owner, quota }
            }
            Command::SetLoopbackPorts(name, token, ports) => table::Command::SetLoopbackPorts {
                name: instance(name)?,
                token: Token(token),
                ports: each(ports, port)?,
            },
            Command::SetTeam { team, members } => table::Command::SetTeam {
                team: table::Owner::parse(team)?,
                members: each(members, |member| Ok(table::Owner::parse(member)?))?,
            },
            Command::Tick(from, elapsed, under) => table::Command::Tick {
                from: Millis(from),
                elapsed: Millis(elapsed),
                under: under.into(),
            },
            Command::Update(name, token, time, priority) => table::Command::Update {
                name: instance(name)?,
                token: Token(token),
                time: time.map(Millis),
                priority,
            },
            Command::SetNotice(name, token, text, under) => table::Command::SetNotice {
                name: instance(name)?,
                token: Token(token),
                text: text.into(),
                under: under.into(),
            },
            Command::StopIdle(request, idle, under) => table::Command::StopIdle {
                request: instance(request)?,
                idle: each(idle, |(name, token)| Ok((instance(name)?, Token(token))))?,
                under: under.into(),
            },
        })
    }
}
