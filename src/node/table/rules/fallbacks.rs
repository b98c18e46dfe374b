//! A place that a service gives up in a rollout stays its own, so that a rollback finds it
//! (decision 52).
//!
//! # Example
//!
//! A worker has two GPUs. The server `v1` of a service holds both, and bob's job waits.
//!
//! ```text
//! replace v1 by v2, for one GPU    v2 gets GPU 0; GPU 1 is in its fallback, so bob still waits
//! allocate spot, preemptible       granted on GPU 1
//! v2 crashes; allocate v1 again    spot is preempted, and v1 gets both GPUs
//! ```
//!
//! # Rules
//!
//! - A server of `Reconcile` gets a [`Fallback`] if the previous server of its slot had other
//!   labels, which include the version, and had resources that the new one does not hold.
//! - The next server of the slot inherits it, unless that is the rollback or holds all of it. So
//!   the place of the first version outlasts crashes and further deploys.
//! - Its free part is open to the service and to higher priorities. Preemptible jobs borrow it.
//! - A claim of the slot that fits into it goes first, like a restart in its vacancy.
//! - The quota counts the larger of the server and its fallback.
//! - The table has no health checks. The planner ends the fallback once the server is proven, with
//!   a stop for good of the previous server. Otherwise it ends with the place of the slot, or half
//!   an hour after the previous server has last worked.
//!
//! `tests/scripts/fallbacks` runs these cases.

use std::sync::Arc;

use itertools::Itertools as _;

use super::change::Change;
use crate::command::outcome::Event;
use crate::levels::ROLLOUTS_LEVEL;
use crate::limits::{EXPIRIES_PER_TICK_MAX, FAILED_STARTS_TIMEOUT_MS};
use crate::state::State;
use crate::state::fallbacks::Carrier;
use crate::state::servers::is_same_service;
use crate::values::allocation::Allocation;
use crate::values::fallback::Fallback;
use crate::values::names::Millis;
use crate::values::vacancy::{Vacancy, covers};

impl State {
    /// The fallback of an allocation that continues `old`, which has ended at `end`.
    pub(super) fn fallback_after(
        &self,
        old: &Allocation,
        end: Millis,
        new: &Allocation,
    ) -> Option<Arc<Fallback>> {
        if self.feature_level < ROLLOUTS_LEVEL
            || !is_same_service(&old.claim, &new.claim)
            || new.has_borrowed_place()
        {
            return None;
        }

        let fallback = old.extensions.fallback.clone().unwrap_or_else(|| {
            let until = Millis(old.down_since(end).0 + FAILED_STARTS_TIMEOUT_MS);
            Arc::new(Fallback::of(old, until))
        });
        let Fallback { claim, place, until, .. } = &*fallback;
        let holds_all =
            new.worker == place.worker && covers((&new.claim, &new.gpus), (claim, &place.gpus));
        let is_needed = claim.labels != new.claim.labels && !holds_all && self.clock.now < *until;
        is_needed.then_some(fallback)
    }
}

impl Change<'_> {
    pub(super) fn expire_fallbacks(&mut self) {
        let expired = self.state.indexes.fallbacks.expired(self.state.clock.now);
        for carrier in expired.take(EXPIRIES_PER_TICK_MAX).cloned().collect_vec() {
            self.end_fallback(&carrier);
        }
    }

    /// Removes a fallback, and lets the queue examine its resources and its part of the quota.
    pub(super) fn end_fallback(&mut self, carrier: &Carrier) {
        let before = self.state.server_of(carrier).clone();
        let mut server = Allocation::clone(&before);
        server.extensions.fallback = None;

        match carrier {
            Carrier::Server(_) => {
                self.events.push(Event::Updated(self.state.put_allocation(server)))
            }
            Carrier::Vacancy(slot) => {
                let vacancy = self.state.take_vacancy(slot).expect("the index has it");
                self.state.put_vacancy(Arc::new(Vacancy { ended: Arc::new(server), ..*vacancy }));
            }
        }

        self.work += 1;
        self.update_standings(&before);
        self.schedule_around(&before);
        self.state.schedule_quota_after(&before);
    }
}
