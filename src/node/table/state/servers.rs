//! Counts the servers of each service on each worker, for the policy `Spread` (see
//! `placement/spread.rs`).
//!
//! A *service* is an owner together with the value of the label `app`, if there is one. Other
//! labels do not count, so the versions of a rollout are one service.
//!
//! [`ReconciledServers`] has the narrower services of `Reconcile`. No grant depends on it.

use std::sync::Arc;

use imbl::{OrdMap, OrdSet};

use super::indexes::count;
use crate::values::allocation::Allocation;
use crate::values::claim::{Claim, Policy};
use crate::values::names::{InstanceName, LabelValue, WorkerName};
use crate::values::owner::Owner;

/// The label that names the service of a server.
pub const SERVICE_LABEL: &str = "app";
/// The label with the name under which `Reconcile` has requested a server.
pub const RECONCILED_LABEL: &str = "portwarden/service";

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Service {
    owner: Owner,
    app: Option<LabelValue>,
}

impl Service {
    /// Returns `None` for a claim without a slot, the label `app` or the policy `Spread`. Otherwise
    /// an owner's jobs would count as servers of its service without a label.
    pub(crate) fn of(owner: &Owner, claim: &Claim) -> Option<Service> {
        let app = claim.labels.get(SERVICE_LABEL);
        let is_server =
            app.is_some() || claim.slot.is_some() || claim.placement.policy() == Policy::Spread;
        is_server.then(|| Service { owner: owner.clone(), app: app.cloned() })
    }
}

/// The number of servers of each service on each worker. A clone is O(1).
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct ServerCounts(OrdMap<(Service, WorkerName), u64>);

impl ServerCounts {
    /// Adds the server of this claim, or subtracts it.
    pub(crate) fn count(&mut self, owner: &Owner, claim: &Claim, on: &WorkerName, is_added: bool) {
        if let Some(service) = Service::of(owner, claim) {
            count(&mut self.0, &(service, on.clone()), is_added);
        }
    }

    pub(crate) fn on(&self, service: &Service, worker: &WorkerName) -> u64 {
        self.0.get(&(service.clone(), worker.clone())).copied().unwrap_or(0)
    }
}

/// The value of [`RECONCILED_LABEL`], and the caller that has requested the allocation.
pub(crate) type NameAndCaller = (LabelValue, Option<Arc<str>>);

/// The allocations with [`RECONCILED_LABEL`]. A clone is O(1).
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct ReconciledServers(pub OrdMap<NameAndCaller, OrdSet<InstanceName>>);

impl ReconciledServers {
    pub(crate) fn replace(&mut self, old: Option<&Allocation>, new: Option<&Allocation>) {
        let entry = |held: &Allocation| {
            let name = held.claim.labels.get(RECONCILED_LABEL)?;
            Some(((name.clone(), held.grant.by.clone()), held.name().clone()))
        };
        let (old, new) = (old.and_then(entry), new.and_then(entry));
        if old == new {
            return;
        }

        if let Some((service, server)) = old {
            let servers = &mut self.0[&service];
            servers.remove(&server);
            if servers.is_empty() {
                self.0.remove(&service);
            }
        }
        if let Some((service, server)) = new {
            self.0.entry(service).or_default().insert(server);
        }
    }
}
