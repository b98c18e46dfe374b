//! Ends the excess of an owner whose server was replaced beyond its quota.
//!
//! A replacement may exceed the quota if the old server is unreachable (`state/exemptions.rs`), or
//! shares a draining GPU (`state/draining_shares.rs`). The old server normally ends soon after. But
//! that is up to its owner, so it gets a deadline.
//!
//! # Example
//!
//! ann has a quota of one GPU.
//!
//! ```text
//! the worker of web.a is lost
//! allocate web.b for slot web   granted; web.a has a deadline in an hour
//! the worker of web.a returns   ann holds two GPUs, and never confirms web.b
//! an hour passes                web.a is evicted
//! ```
//!
//! If the quota has room for the server at its deadline, it keeps running. An exempt server
//! needs that room beside the owner's other exempt ones.
//!
//! `tests/scripts/beyond_quota` runs these cases.

use std::slice;
use std::sync::Arc;

use super::change::Change;
use crate::levels::ROLLOUTS_LEVEL;
use crate::limits::{EXPIRIES_PER_TICK_MAX, QUOTA_EXCESS_TIMEOUT_MS};
use crate::state::State;
use crate::values::allocation::Allocation;
use crate::values::claim::Claim;
use crate::values::lifecycle::StopCause;
use crate::values::names::Millis;
use crate::values::owner::Owner;
use crate::values::quota::{Limit, Usage};

impl Change<'_> {
    /// Stores an allocation with a deadline. It keeps one that it already has.
    pub(super) fn put_with_quota_deadline(&mut self, mut held: Allocation) {
        if self.state.feature_level >= ROLLOUTS_LEVEL {
            let deadline = Millis(self.state.clock.now.0 + QUOTA_EXCESS_TIMEOUT_MS);
            held.extensions.quota_deadline.get_or_insert(deadline);
        }
        self.state.put_allocation(held);
    }

    /// Starts the deadlines if this grant has taken a GPU beyond the quota.
    pub(super) fn limit_excess_of(&mut self, new: &Allocation) {
        let is_exceeded = |most| self.state.usage_of(&new.owner).gpus > most;
        if new.is_reconciled() && self.state.quota_of(&new.owner).gpus.is_some_and(is_exceeded) {
            self.limit_draining_shares(&new.owner, &new.claim);
        }
    }

    /// Gives a deadline to the servers whose draining GPUs this claim has been allowed to replace.
    pub(super) fn limit_draining_shares(&mut self, owner: &Owner, claim: &Arc<Claim>) {
        let Some(draining) = self.state.draining_shares(owner, slice::from_ref(claim)) else {
            return;
        };
        for held in draining.servers.iter().filter(|held| held.extensions.quota_deadline.is_none())
        {
            self.work += 1;
            self.put_with_quota_deadline(Allocation::clone(held));
        }
    }

    /// Evicts the allocations that exceed a quota at their deadlines.
    pub(super) fn enforce_quota_deadlines(&mut self) {
        let mut examined = 0;
        while examined < EXPIRIES_PER_TICK_MAX {
            let first = self.state.indexes.quota_deadlines.get_min();
            let due = first.filter(|(deadline, _)| *deadline <= self.state.clock.now);
            let Some(held) = due.and_then(|(_, name)| self.state.allocation(name)).cloned() else {
                return;
            };

            self.work += 1;
            // The check below also examines the owner's other exempt allocations.
            examined += 1 + self.state.exempt_beside(&held).count();
            if self.state.is_beyond_quota(&held) {
                let reason = "a replacement has kept its owner above the quota for an hour";
                self.ask_to_stop(&held, StopCause::Evicted, reason);
                continue;
            }

            // Another request can still take the quota of an exempt allocation.
            let mut spared = Allocation::clone(&held);
            spared.extensions.quota_deadline = None;
            if spared.is_exempt() {
                self.put_with_quota_deadline(spared);
            } else {
                self.state.put_allocation(spared);
            }
        }
    }
}

impl State {
    /// Whether the allocation has a deadline, and holds a resource of which its owner has too much.
    /// The allocation counts even if it has just ended, or is exempt. If it is exempt, the owner's
    /// other exempt allocations count too.
    pub(crate) fn is_beyond_quota(&self, held: &Allocation) -> bool {
        if held.extensions.quota_deadline.is_none() {
            return false;
        }

        let mut with_it = self.clone();
        if self.allocation(held.name()).is_none_or(|stored| stored.is_exempt()) {
            with_it.indexes.count_usage(held, true);
        }
        for other in self.exempt_beside(held) {
            // Do not evict a wanted server for the sake of one that was already asked to end.
            if other.pending_quota_deadline().is_some()
                && (other.stop.is_none() || held.stop.is_some())
            {
                with_it.indexes.count_usage(other, true);
            }
        }
        let (quota, usage) = (self.quota_of(&held.owner), with_it.usage_of(&held.owner));
        let mut own = Usage::default();
        own.count(held, true);

        let is_exceeded = |limit| quota.of(limit).is_some_and(|most| usage.of(limit) > most);
        Limit::ALL.into_iter().any(|limit| own.of(limit) > 0 && is_exceeded(limit))
    }
}

impl Allocation {
    /// The deadline, unless a stop already limits the time of the allocation.
    pub(crate) fn pending_quota_deadline(&self) -> Option<Millis> {
        let has_grace = self.stop.as_ref().is_some_and(|stop| stop.grace.is_some());
        self.extensions.quota_deadline.filter(|_| !has_grace)
    }
}
