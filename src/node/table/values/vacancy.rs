//! The place of a server between two of its allocations. `rules/restarts.rs` has the rules, and an
//! example.

use std::fmt;
use std::sync::Arc;

use bincode::{BorrowDecode, Encode};

use super::allocation::{Allocation, AllocationExtensions, HeldGpu};
use super::claim::Claim;
use super::clock::{Restart, TimeLimit};
use super::fallback::Fallback;
use super::names::{InstanceName, Millis};
use super::owner::Owner;
use crate::limits::{FAILED_STARTS_TIMEOUT_MS, VACANCY_TTL_MS};

/// A server that ends sooner after its grant has failed to start, even if it was confirmed. Some
/// schedulers confirm as soon as the process exists.
const STARTED_AFTER: Millis = Millis(60_000);

/// The longest time that a vacancy can have left: like a time limit, it starts after two seconds.
pub(crate) const VACANCY_SPAN: Millis = Millis(VACANCY_TTL_MS + 2000);

/// A slot of one owner. Another owner who uses the same slot inherits nothing.
pub(crate) type OwnedSlot = (Owner, InstanceName);

/// The GPUs, CPUs and host memory of an ended allocation, which are kept for the next
/// allocation of its owner and slot.
#[derive(Debug, Clone, PartialEq, Eq, Encode, BorrowDecode)]
pub struct Vacancy {
    pub ended: Arc<Allocation>,
    /// The cluster clock at the end of the allocation.
    pub since: Millis,
    /// The cluster clock at which the vacancy expires. It moves with the clock while the slot
    /// waits in the queue.
    pub until: Millis,
}

impl Vacancy {
    pub fn slot(&self) -> &InstanceName {
        self.ended.claim.slot.as_ref().expect("only an allocation with a slot leaves a vacancy")
    }

    pub(crate) fn key(&self) -> OwnedSlot {
        (self.ended.owner.clone(), self.slot().clone())
    }

    /// The names under which a caller can know the vacancy: that of the allocation, and that of the
    /// slot, also with the owner in front as in messages.
    pub(crate) fn names(&self) -> [String; 3] {
        let slot = self.slot();
        [self.ended.name().to_string(), slot.to_string(), self.ended.owner.qualify(slot)]
    }

    /// Whether the vacancy exists at this time only because its slot has waited in the queue.
    pub(crate) fn is_prolonged(&self, now: Millis) -> bool {
        now.since(self.since) >= VACANCY_SPAN
    }

    /// The expiry if the vacancy's time stands still while the clock moves from `from` to `now`.
    pub(crate) fn until_after_pause(&self, from: Millis, now: Millis) -> Millis {
        let paused = Millis(now.0 + self.until.since(from).0.max(1));
        let given_up = Millis(self.ended.down_since(self.since).0 + FAILED_STARTS_TIMEOUT_MS);
        let latest = self.ended.limit.map_or(given_up, |limit| limit.ends().min(given_up));
        paused.min(latest).max(self.until)
    }

    /// Whether a claim with these GPUs of the same worker takes at most what the vacancy has.
    pub(crate) fn covers(&self, claim: &Claim, gpus: &[HeldGpu]) -> bool {
        covers((&self.ended.claim, &self.ended.gpus), (claim, gpus))
    }

    /// The fallback of a server in the form of a vacancy, which is how refusals name it.
    pub(crate) fn of_fallback(server: &Allocation, fallback: &Fallback) -> Vacancy {
        let (claim, place) = (fallback.claim.clone(), fallback.place.clone());
        let ended = Allocation {
            claim,
            token: fallback.token,
            worker: place.worker,
            ports: place.ports,
            gpus: place.gpus.into(),
            extensions: AllocationExtensions::default(),
            ..server.clone()
        };
        let since = server.extensions.restart.as_ref().map_or(server.grant.clock, |start| start.at);
        Vacancy { ended: Arc::new(ended), since, until: fallback.until }
    }
}

/// Whether the second claim with its GPUs takes at most what the first one does on the same worker.
pub(crate) fn covers(
    (outer, outer_gpus): (&Claim, &[HeldGpu]),
    (inner, inner_gpus): (&Claim, &[HeldGpu]),
) -> bool {
    let is_covered = |gpu: &HeldGpu| {
        outer_gpus.iter().any(|larger| {
            larger.index == gpu.index
                && larger.memory_bytes >= gpu.memory_bytes
                && (larger.exclusive || !gpu.exclusive)
        })
    };

    // The CPUs of claims with and without GPUs are counted separately.
    inner_gpus.is_empty() == outer_gpus.is_empty()
        && inner_gpus.iter().all(is_covered)
        && inner.counted().all(|kind| inner.amount(kind) <= outer.amount(kind))
}

impl fmt::Display for Vacancy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Allocation { owner, worker, .. } = &*self.ended;
        write!(f, "the restart of {} on {worker}", owner.qualify(self.slot()))
    }
}

impl Allocation {
    pub(crate) fn owned_slot(&self) -> Option<OwnedSlot> {
        let slot = self.claim.slot.clone()?;
        Some((self.owner.clone(), slot))
    }

    /// Whether the allocation may use resources that belong to others.
    pub(crate) fn has_borrowed_place(&self) -> bool {
        self.grant.preemptible || self.grant.backfilled
    }

    /// Whether the grant and the stop mark allow the allocation to leave a vacancy.
    pub(crate) fn is_restartable(&self) -> bool {
        self.claim.slot.is_some()
            && !self.claim.has_only_ports()
            && !self.has_borrowed_place()
            && self.extensions.is_own_stop.unwrap_or(self.stop.is_none())
    }

    /// The limit of a restart whose claim and quota give it this time. `None` if this allocation
    /// has no limit, so that the new one begins with its grant.
    pub(crate) fn continued_limit(&self, time: Millis) -> Option<TimeLimit> {
        let time = time.max(self.extensions.operator_time.unwrap_or_default());
        self.limit.map(|old| TimeLimit { time, ..old })
    }

    /// The cluster clock since which the slot has had no working server, if this allocation ends
    /// at `end`.
    pub(crate) fn down_since(&self, end: Millis) -> Millis {
        let first_start = Restart { at: self.grant.clock, down_since: self.grant.clock };
        let start = self.extensions.restart.as_deref().unwrap_or(&first_start);

        if self.is_confirmed() && !self.is_starting() && end.since(start.at) >= STARTED_AFTER {
            end
        } else {
            start.down_since
        }
    }
}
