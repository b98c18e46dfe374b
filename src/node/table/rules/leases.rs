//! Rules for leases: their grant, their end, and the number of allocations on one.

use std::sync::Arc;

use imbl::OrdMap;

use super::change::Change;
use crate::command::outcome::{Event, Outcome};
use crate::command::refusal::Refusal;
use crate::limits::{LEASE_ALLOCATIONS_MAX, LEASES_MAX};
use crate::state::accounts::Cap;
use crate::values::allocation::Lease;
use crate::values::lifecycle::Cause;
use crate::values::names::{LeaseId, Millis};
use crate::values::request::Departure;

impl Change<'_> {
    pub(crate) fn grant_lease(&mut self, ttl: Millis) -> Result<Outcome, Refusal> {
        self.check_caps(&[(Cap::Leases, 1)])?;
        self.check_shared_room("leases", self.state.lease_count(), 1, LEASES_MAX)?;
        let id = LeaseId(self.revision.0);
        let lease = Arc::new(Lease { id, ttl, owner: self.by(), allocations: OrdMap::new() });
        self.state.leases.insert(id, lease.clone());
        self.state.indexes.count_lease(&lease, true);
        self.events.push(Event::LeaseGranted(lease.clone()));
        Ok(Outcome::Lease(lease))
    }

    /// Ends a lease. Each of its allocations is orphaned or freed, in the order of their names. Its
    /// waiting requests leave the queue.
    pub(crate) fn end_lease(&mut self, id: LeaseId, expired: bool) -> Result<Outcome, Refusal> {
        let Some(lease) = self.state.lease(id).cloned() else {
            return Ok(Outcome::LeaseEnded(None));
        };
        let how = if expired { "expired" } else { "was revoked" };
        for name in lease.allocations.keys() {
            if let Some(held) = self.state.allocation(name).cloned() {
                self.linger_or_free(&held, Cause::LeaseEnded, format!("lease {id} {how}"))?;
            }
        }
        let waiting: Vec<_> = self.state.queue.on_lease(id).cloned().collect();
        for request in waiting.iter() {
            self.dequeue(request, Departure::LeaseEnded);
        }
        self.state.leases.remove(&id);
        self.state.indexes.count_lease(&lease, false);
        self.events.push(Event::LeaseEnded { lease: lease.clone(), expired });
        Ok(Outcome::LeaseEnded(Some(lease)))
    }

    /// Checks that the lease exists and can take one more allocation, besides `planned` ones of the
    /// same gang. Waiting claims count too, so their grant cannot fail.
    pub(crate) fn check_lease(&self, id: Option<LeaseId>, planned: usize) -> Result<(), Refusal> {
        let Some(id) = id else { return Ok(()) };
        let lease = self.state.lease(id).ok_or(Refusal::NoLease(id))?;
        if lease.allocations.len() + self.state.queue.claims_on(id) + planned
            >= LEASE_ALLOCATIONS_MAX
        {
            return Err(Refusal::LeaseFull { lease: id, limit: LEASE_ALLOCATIONS_MAX });
        }
        Ok(())
    }
}
