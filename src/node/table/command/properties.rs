//! The facts about each command that are needed before it is applied: its feature level, its
//! urgency, its size and its target.

use std::sync::Arc;

use super::Command;
use super::refusal::Refusal;
use crate::levels::{FEATURE_LEVEL_MIN, GUARDS_LEVEL, RANKS_LEVEL};
use crate::values::claim::Claim;
use crate::values::names::{InstanceName, Leader, LeaseId, Uid, WorkerName};

/// The facts about a command that the table and the layers above it need before it is applied.
#[derive(Debug, Clone, Copy)]
pub struct Properties<'a> {
    /// The feature level that the command needs. Nodes that lack this level cannot decode the
    /// command.
    ///
    /// Only a new variant, a new field or a formerly invalid value may raise it, and never a value
    /// that an older node accepts. An older leader would log such a command, and only the newer
    /// replicas would refuse it.
    pub feature_level: u32,
    pub lane: Lane,
    pub growth: Growth,
    /// A rough upper bound of the command's size in the log. It only has to keep log entries
    /// bounded.
    pub weight_bytes: usize,
    /// The leader that proposed the command, if the command is valid only in that leader's term.
    pub under: Option<Leader>,
    /// The objects that must be in the scope of the caller.
    pub target: Target<'a>,
}

/// The queue in which a command waits on the leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Lane {
    /// The command confirms, frees or quarantines resources, so a flood of allocations must not
    /// delay it.
    Urgent,
    Normal,
}

/// The effect of a command on the size of the table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Growth {
    /// The command adds workers, ports or allocations. The leader refuses it while disks are nearly
    /// full.
    Grows,
    /// The command adds at most a small record. Clients and operators may need it to keep or free
    /// resources.
    Steady,
}

/// The objects that a command changes, as far as the scope of its caller restricts them.
#[derive(Debug, Clone, Copy)]
pub enum Target<'a> {
    /// The names, leases and workers of these claims, and the lease on which they wait.
    Claims(&'a [Arc<Claim>], Option<LeaseId>),
    /// The instances with these names.
    Uids(&'a [(InstanceName, Uid)]),
    /// An instance, and the lease to which it moves.
    Instance(&'a InstanceName, Option<LeaseId>),
    Worker(&'a WorkerName),
    Lease(LeaseId),
    /// No object that a scope restricts. The role of the caller is sufficient.
    Cluster,
}

/// The weight of a command without lists, and of each item in a list.
const BASE_WEIGHT_BYTES: usize = 512;

const ITEM_WEIGHT_BYTES: usize = 160;

/// This many port numbers or GPU indexes weigh as much as one item.
const NUMBERS_PER_ITEM: usize = 16;

/// The weight of a claim, in items.
fn weight_items(claim: &Claim) -> usize {
    let handle = if claim.adopt.is_some() { 8 } else { 0 };
    let holder = claim.holder.data_bytes().div_ceil(ITEM_WEIGHT_BYTES);
    let models = claim.gpus.as_ref().map_or(0, |gpus| gpus.filter.models.len());
    let exclusions: usize =
        claim.exclusions.values().map(|gpus| 2 + gpus.len() / NUMBERS_PER_ITEM).sum();
    let workers = exclusions + claim.preferred().len();

    8 + claim.ports.len() + claim.labels.len() + handle + holder + models + workers
}

impl Command {
    /// Returns the properties of the command. Each arm must state all of them, so none has a
    /// default to forget.
    #[inline]
    pub fn properties(&self) -> Properties<'_> {
        use Growth::{Grows, Steady};
        use Lane::{Normal, Urgent};
        use Target::{Claims, Cluster, Instance, Lease, Uids, Worker};

        let (lane, growth, items, under, target) = match self {
            Command::RegisterWorker { name, spec } => {
                let items = spec.ranges.len()
                    + 2 * spec.gpus.len()
                    + spec.labels.len()
                    + (spec.reserved.len() + 3 * spec.gpu_links.len()) / NUMBERS_PER_ITEM;
                (Normal, Grows, items, None, Worker(name))
            }
            Command::UpdateWorker { name, patch } => {
                let items = patch.ranges.as_ref().map_or(0, Vec::len)
                    + 2 * patch.gpus.as_ref().map_or(0, Vec::len)
                    + patch
                        .gpu_links
                        .as_ref()
                        .map_or(0, |links| 3 * links.len() / NUMBERS_PER_ITEM)
                    + patch.labels.as_ref().map_or(0, |labels| labels.len())
                    + patch.reserved.as_ref().map_or(0, |ports| ports.len() / NUMBERS_PER_ITEM);
                // An agent reports a reboot with such a patch, which leads to reclaims.
                let growth = if patch.sets_only_identity() { Steady } else { Grows };
                (Normal, growth, items, None, Worker(name))
            }
            Command::SetWorkerPhase { name, by, .. } => {
                (Normal, Steady, 0, by.leader(), Worker(name))
            }
            Command::VerifyWorker { name, by } => (Urgent, Steady, 0, by.leader(), Worker(name)),
            Command::RemoveWorker { name, .. } => (Normal, Steady, 0, None, Worker(name)),
            Command::Allocate { claims, options, .. } => {
                let items = claims.iter().map(|claim| weight_items(claim)).sum();
                (Normal, Grows, items, None, Claims(claims, options.wait))
            }
            Command::Replace(succession) => {
                let claims =
                    Claims(std::slice::from_ref(&succession.claim), Some(succession.lease));
                (Normal, Grows, 2 + weight_items(&succession.claim), None, claims)
            }
            Command::Confirm { name, lease, .. }
            | Command::ConfirmReadiness { name, lease, .. }
            | Command::Attach { name, lease, .. } => {
                (Urgent, Steady, 0, None, Instance(name, *lease))
            }
            Command::TakeOver { name, lease, .. } => {
                (Urgent, Steady, 0, None, Instance(name, Some(*lease)))
            }
            Command::Collect { name, lease, .. } | Command::CollectRank { name, lease, .. } => {
                (Urgent, Steady, 1, None, Instance(name, Some(*lease)))
            }
            Command::Release { name, .. }
            | Command::ReleaseForGood { name, .. }
            | Command::Stop { name, .. }
            | Command::StopForGood { name, .. }
            | Command::Unlist { name, .. }
            | Command::SetHealth { name, .. } => (Urgent, Steady, 0, None, Instance(name, None)),
            Command::SetLoopbackPorts { name, ports, .. } => {
                (Urgent, Steady, ports.len() / NUMBERS_PER_ITEM, None, Instance(name, None))
            }
            // The cost grows with the list, so the report is admitted like an allocation.
            Command::ReportConflict { name, also_in_use, .. } if !also_in_use.is_empty() => {
                let items = also_in_use.len() / NUMBERS_PER_ITEM;
                (Normal, Grows, items, None, Instance(name, None))
            }
            Command::ReportConflict { name, .. } => (Urgent, Steady, 0, None, Instance(name, None)),
            Command::Reclaim { under, .. } | Command::ExpireLease { under, .. } => {
                (Urgent, Steady, 0, Some(*under), Cluster)
            }
            Command::Quarantine { worker, ports, by, .. }
            | Command::LiftQuarantine { worker, ports, by, .. } => {
                (Urgent, Steady, ports.len() / NUMBERS_PER_ITEM, by.leader(), Worker(worker))
            }
            Command::QuarantineGpus { worker, gpus, by } => {
                (Urgent, Steady, 3 * gpus.len(), by.leader(), Worker(worker))
            }
            Command::LiftGpuQuarantine { worker, gpus, by, .. } => {
                (Urgent, Steady, gpus.len() / NUMBERS_PER_ITEM, by.leader(), Worker(worker))
            }
            Command::MarkForeignUse { gpus, under, .. } => {
                let items = gpus.len() / NUMBERS_PER_ITEM;
                (Urgent, Steady, items, Some(*under), Cluster)
            }
            Command::GrantLease { .. } => (Normal, Steady, 0, None, Cluster),
            Command::RevokeLease { id } => (Urgent, Steady, 0, None, Lease(*id)),
            Command::Checkpoint(_) => (Normal, Steady, 0, None, Cluster),
            Command::SetFeatureLevel { .. } => (Normal, Steady, 0, None, Cluster),
            Command::CreateAccessToken { .. } => (Normal, Steady, 0, None, Cluster),
            Command::RevokeAccessToken { .. } => (Urgent, Steady, 0, None, Cluster),
            Command::SetSizing { .. } => (Normal, Steady, 0, None, Cluster),
            Command::RecordCertificates { records } => {
                (Normal, Steady, 8 * records.len(), None, Cluster)
            }
            Command::RevokeCertificates { .. } => (Urgent, Steady, 0, None, Cluster),
            Command::Cancel { claims } => (Urgent, Steady, 3 * claims.len(), None, Uids(claims)),
            Command::Dispatch => (Urgent, Steady, 0, None, Cluster),
            Command::MarkOverdue { under, .. } => (Urgent, Steady, 0, Some(*under), Cluster),
            Command::SetQuota { .. } => (Normal, Steady, 0, None, Cluster),
            Command::SetTeam { members, .. } => (Normal, Steady, members.len(), None, Cluster),
            Command::MarkSeenOpen { under, .. } => (Normal, Steady, 0, Some(*under), Cluster),
            Command::Tick { under, .. } | Command::SetNotice { under, .. } => {
                (Urgent, Steady, 0, Some(*under), Cluster)
            }
            Command::Update { name, .. } => (Urgent, Steady, 0, None, Instance(name, None)),
            Command::StopIdle { idle, under, .. } => {
                (Urgent, Steady, 2 * idle.len(), Some(*under), Cluster)
            }
            Command::ConfirmCredentials { names } => {
                (Normal, Steady, 2 * names.as_ref().map_or(0, Vec::len), None, Cluster)
            }
            Command::Guarded { setting, .. } => {
                let plain = setting.0.properties();
                return Properties { feature_level: self.feature_level(), ..plain };
            }
        };

        let weight_bytes = BASE_WEIGHT_BYTES + items * ITEM_WEIGHT_BYTES;
        Properties {
            feature_level: self.feature_level(),
            lane,
            growth,
            weight_bytes,
            under,
            target,
        }
    }

    /// A command or a variant that the lowest level lacks must get its own level here.
    fn feature_level(&self) -> u32 {
        match self {
            Command::Allocate { claims, options, .. } => options.feature_level_with(claims),
            Command::RegisterWorker { spec, .. } => spec.extensions.feature_level(),
            Command::UpdateWorker { patch, .. } => patch.extensions.feature_level(),
            Command::SetQuota { quota, .. } => quota.extensions.feature_level(),
            Command::Replace(succession) => {
                succession.options().feature_level_with(std::slice::from_ref(&succession.claim))
            }
            Command::Guarded { setting, .. } => setting.0.feature_level().max(GUARDS_LEVEL),
            Command::ConfirmCredentials { .. } => GUARDS_LEVEL,
            Command::CollectRank { .. } => RANKS_LEVEL,
            _ => FEATURE_LEVEL_MIN,
        }
    }

    /// Checks that the command exists at the feature level `held`. Every level has the command that
    /// raises it.
    ///
    /// # Errors
    ///
    /// Returns [`Refusal::NeedsFeatureLevel`] if the command needs a higher level.
    pub fn check_level(&self, held: u32) -> Result<(), Refusal> {
        if matches!(self, Command::SetFeatureLevel { .. }) {
            return Ok(());
        }
        match self.properties().feature_level {
            needed if needed > held => Err(Refusal::NeedsFeatureLevel { needed, held }),
            _ => Ok(()),
        }
    }
}
