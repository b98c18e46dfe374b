//! Keeps a closing port for its last holder, so that a restarted instance gets its own port again,
//! and no sibling takes it meanwhile (field failure gpustack-4063, decision 30).
//!
//! # Example
//!
//! Allocation `a` holds port 40000 on a worker with an agent. All claims request that port by its
//! number:
//!
//! ```text
//! release a                        the port is closing, and kept for `a`
//! allocate a                       refused: the last instance may still listen, so the client
//!                                  retries
//! lift (the agent saw it closed)   the port is still kept
//! allocate b                       refused: the port is kept for `a`
//! allocate a                       granted
//! ```
//!
//! If `a` does not return, the leader lifts the port again a few seconds later, which frees it.
//! Until then the port counts as closing for every other claim.

use std::borrow::Cow;
use std::sync::Arc;

use super::port_states::Kept;
use super::worker::Worker;
use crate::values::allocation::{Allocation, HeldPort};
use crate::values::claim::{Claim, Ports};
use crate::values::owner::Owner;

impl Worker {
    /// Keeps the closing ports of an allocation that has just ended.
    pub(crate) fn keep_ports(&mut self, held: &Allocation) {
        let name = held.name().clone();
        let owner = held.owner.clone();
        let kept = Arc::new(Kept { name, owner, seen_closed: false });
        for port in &held.ports {
            self.pool_of_mut(port.number).map(|pool| pool.keep(port.number, kept.clone()));
        }
    }

    /// The worker as these claims see it: a closed port is free if its last holder requests it by
    /// number.
    pub(crate) fn with_kept_ports(&self, claims: &[Arc<Claim>], owner: &Owner) -> Cow<'_, Worker> {
        let mut view = Cow::Borrowed(self);
        for claim in claims {
            let is_own = |kept: &Kept| kept.name == claim.name && kept.owner == *owner;
            for request in &claim.ports {
                let Ports::Specific(first, count) = request.ports else { continue };
                for number in first.run_of(count).map(|port| port.get()) {
                    if self.closed_and_kept(number).is_some_and(is_own) {
                        view.to_mut().pool_of_mut(number).map(|pool| pool.lift(number));
                    }
                }
            }
        }
        view
    }

    /// Frees the kept ports among those that were chosen on a view from
    /// [`Worker::with_kept_ports`].
    pub(crate) fn free_kept_ports(&mut self, chosen: &[HeldPort]) {
        for port in chosen {
            if self.closed_and_kept(port.number).is_some() {
                self.pool_of_mut(port.number).map(|pool| pool.lift(port.number));
            }
        }
    }

    fn closed_and_kept(&self, number: u16) -> Option<&Kept> {
        self.pool_of(number)?.kept_for(number).filter(|kept| kept.seen_closed)
    }
}
