//! The results of commands that were not refused, and the events for watchers.

use std::sync::Arc;

use smallvec::SmallVec;

use super::refusal::Refusal;
use crate::state::access_tokens::AccessToken;
use crate::state::certificates::CertificateRecord;
use crate::state::worker::Worker;
use crate::values::allocation::{Allocation, Lease, ReleaseReason};
use crate::values::names::{InstanceName, Millis, Revision, WorkerName};
use crate::values::owner::Owner;
use crate::values::request::{Departure, Request};
use crate::values::sizing::Sizing;
use crate::values::vacancy::Vacancy;

/// The result of a command, and the revision of the table after it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Applied {
    pub revision: Revision,
    pub outcome: Result<Outcome, Refusal>,
}

impl Applied {
    /// The workers of the allocations in the outcome, or of the one that has caused a refusal.
    pub fn workers(&self) -> impl Iterator<Item = &WorkerName> {
        let rival = match &self.outcome {
            Err(Refusal::NameTaken { holder, .. }) => Some(&holder.worker),
            Err(Refusal::SlotFilled { occupant, .. }) => Some(&occupant.worker),
            _ => None,
        };
        self.outcome.iter().flat_map(Outcome::allocations).map(|held| &held.worker).chain(rival)
    }
}

/// The result of a command that was not refused.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome {
    /// The worker after the command. All commands that change a worker return it.
    Worker(Arc<Worker>),
    /// `removed` is false if the worker did not exist.
    WorkerRemoved {
        removed: bool,
    },
    /// The allocations in the order of the claims. `repeated` is true if an earlier copy of the
    /// same request had already created them.
    Allocated {
        allocations: Granted,
        repeated: bool,
    },
    /// The request waits in the queue.
    Waiting(Arc<Request>),
    /// The claims neither wait nor have a holder any more.
    Cancelled,
    Dispatched,
    /// The quota or the team is as requested.
    QuotaSet,
    Confirmed(Arc<Allocation>),
    Attached(Arc<Allocation>),
    TakenOver(Arc<Allocation>),
    SeenOpen(Arc<Allocation>),
    LoopbackPortsSet,
    /// The allocation after a change of its time limit, priority, notice or health.
    Updated(Arc<Allocation>),
    /// The cluster clock after the command.
    Clock(Millis),
    /// The allocation is `Lingering`: it is without a holder, and its instance may still run.
    Lingers(Arc<Allocation>),
    /// The allocation with its stop mark or draining mark; `None` if it no longer existed.
    Stopping(Option<Arc<Allocation>>),
    /// The allocation that was freed; `None` if it no longer existed.
    Released(Option<Arc<Allocation>>),
    /// The allocation no longer existed, and the command has ended the vacancy of its slot.
    VacancyEnded,
    /// The allocation after the reported port was replaced.
    Swapped(Arc<Allocation>),
    /// The reported port could not be replaced, and the allocation keeps it.
    NotSwapped {
        allocation: Arc<Allocation>,
        reason: String,
    },
    /// The reported port could not be replaced, so the whole allocation was freed, or lingers.
    Reclaimed {
        allocation: Arc<Allocation>,
        reason: String,
    },
    Lease(Arc<Lease>),
    /// The lease before it ended; `None` if it no longer existed.
    LeaseEnded(Option<Arc<Lease>>),
    /// The log has the checkpoint.
    CheckpointLogged,
    /// The feature level after the command.
    FeatureLevel(u32),
    AccessToken(Arc<AccessToken>),
    /// `revoked` is false if there was no such access token.
    AccessTokenRevoked {
        revoked: bool,
    },
    /// The setting after the command.
    Sizing(Sizing),
    /// `changed` is false if the certificates were already recorded, or already revoked.
    Certificates {
        changed: bool,
    },
    CredentialsConfirmed,
    /// A stop for good has named a service without servers, and has deleted its record.
    ServiceDeleted,
}

impl Outcome {
    /// All allocations that the outcome contains.
    pub fn allocations(&self) -> &[Arc<Allocation>] {
        match self {
            Outcome::Allocated { allocations, .. } => allocations,
            Outcome::Confirmed(allocation)
            | Outcome::Attached(allocation)
            | Outcome::TakenOver(allocation)
            | Outcome::Lingers(allocation)
            | Outcome::Stopping(Some(allocation))
            | Outcome::Released(Some(allocation))
            | Outcome::SeenOpen(allocation)
            | Outcome::Updated(allocation)
            | Outcome::Swapped(allocation)
            | Outcome::NotSwapped { allocation, .. }
            | Outcome::Reclaimed { allocation, .. } => std::slice::from_ref(allocation),
            Outcome::Worker(_)
            | Outcome::WorkerRemoved { .. }
            | Outcome::Waiting(_)
            | Outcome::Cancelled
            | Outcome::Dispatched
            | Outcome::QuotaSet
            | Outcome::LoopbackPortsSet
            | Outcome::Clock(_)
            | Outcome::Released(None)
            | Outcome::Stopping(None)
            | Outcome::VacancyEnded
            | Outcome::Lease(_)
            | Outcome::LeaseEnded(_)
            | Outcome::CheckpointLogged
            | Outcome::FeatureLevel(_)
            | Outcome::AccessToken(_)
            | Outcome::AccessTokenRevoked { .. }
            | Outcome::Certificates { .. }
            | Outcome::CredentialsConfirmed
            | Outcome::ServiceDeleted
            | Outcome::Sizing(_) => &[],
        }
    }
}

/// The allocations of one request, in the order of its claims.
pub type Granted = SmallVec<Arc<Allocation>, 1>;

/// The changes that one command made, in order. Most commands make one, which needs no heap
/// allocation.
pub type Events = SmallVec<Event, 1>;

/// A change of the table, as watchers receive it. All events of one command have the same revision.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event {
    /// A worker was registered, or its spec, phase or quarantines changed.
    Worker(Arc<Worker>),
    WorkerRemoved(WorkerName),
    Allocated(Arc<Allocation>),
    /// An allocation changed. Its `last_change` describes how.
    Changed(Arc<Allocation>),
    /// The instance of an allocation was asked to end.
    Stopping(Arc<Allocation>),
    /// The instance of an allocation was taken out of service discovery.
    Draining(Arc<Allocation>),
    /// The loopback ports of an allocation changed.
    Loopback(Arc<Allocation>),
    Released {
        allocation: Arc<Allocation>,
        why: ReleaseReason,
    },
    LeaseGranted(Arc<Lease>),
    /// `expired` is true if the lease was not kept alive, and false if its holder revoked it.
    LeaseEnded {
        lease: Arc<Lease>,
        expired: bool,
    },
    FeatureLevel(u32),
    /// An access token was created or revoked.
    AccessToken {
        name: Arc<str>,
        revoked: bool,
    },
    Sizing(Sizing),
    CertificatesRecorded(Arc<CertificateRecord>),
    /// The cluster no longer accepts certificates with this name.
    CertificatesRevoked(Arc<str>),
    Queued(Arc<Request>),
    /// The status, the standing or the options of a waiting request changed.
    RequestChanged(Arc<Request>),
    /// A request left the queue. If it was granted, the events for its allocations follow.
    Dequeued {
        request: Arc<Request>,
        why: Departure,
    },
    /// An allocation should have ended by now.
    Overdue(Arc<Allocation>),
    /// The worker's agent has seen a port of the allocation in use.
    SeenOpen(Arc<Allocation>),
    /// A claim was cancelled before it arrived, or a submitted job or array with this name was
    /// stopped.
    UidFenced(InstanceName),
    /// The quota or the members of this owner changed, or the default quota.
    Quota(Option<Owner>),
    /// The cluster clock advanced to this value.
    Tick(Millis),
    /// The time limit, the priority, the notice, the health or `worker_lost` of an allocation
    /// changed, or a part of its worker's spec that the API shows with it.
    Updated(Arc<Allocation>),
    /// A release, a stop or a successor has ended a vacancy. Other ends follow from other events.
    VacancyEnded(Arc<Vacancy>),
    /// An operator has confirmed credentials that the cluster had inherited.
    CredentialsConfirmed,
    /// The service of `Reconcile` with this id has lost its record.
    ServiceDeleted(InstanceName),
}

impl Event {
    /// The allocation that changed, if the event is about one.
    pub fn allocation(&self) -> Option<&Allocation> {
        match self {
            Event::Allocated(allocation)
            | Event::Changed(allocation)
            | Event::Stopping(allocation)
            | Event::Draining(allocation)
            | Event::Loopback(allocation)
            | Event::Overdue(allocation)
            | Event::SeenOpen(allocation)
            | Event::Updated(allocation)
            | Event::Released { allocation, .. } => Some(allocation),
            Event::Worker(_)
            | Event::WorkerRemoved(_)
            | Event::LeaseGranted(_)
            | Event::LeaseEnded { .. }
            | Event::FeatureLevel(_)
            | Event::AccessToken { .. }
            | Event::CertificatesRecorded(_)
            | Event::CertificatesRevoked(_)
            | Event::Queued(_)
            | Event::RequestChanged(_)
            | Event::Dequeued { .. }
            | Event::UidFenced(_)
            | Event::Quota(_)
            | Event::Tick(_)
            | Event::VacancyEnded(_)
            | Event::CredentialsConfirmed
            | Event::ServiceDeleted(_)
            | Event::Sizing(_) => None,
        }
    }
}
