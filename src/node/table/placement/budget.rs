//! The limit on the work of one search: the placement of a request, or a search of the queue.
//!
//! The table has no clock, so the searches count steps. A step takes about 0.1 µs in an optimised
//! build. The counts decide where a search ends, so they are a part of the feature level.
//!
//! The work of examining a worker's allocations is *overhead*. It counts against the log entry, and
//! can stop a search from looking for fewer victims. It never makes a search fail. Otherwise, a
//! user with many allocations could block the requests of others.

use std::collections::BTreeMap;

use super::backfill::Loan;
use crate::limits::PLACEMENT_STEPS_MAX;
use crate::values::allocation::{HeldGpu, HeldPort};
use crate::values::gpu_filter::GpuFilter;
use crate::values::names::Revision;

/// The steps to find a worker in the index and to compare its labels.
pub(crate) const LOOKUP_STEPS: u64 = 3;
/// The steps to check a claim on a worker, without those for each GPU and port.
pub(super) const WORKER_STEPS: u64 = 10;
/// The steps to take one port on a copy of a worker.
pub(crate) const PORT_STEPS: u64 = 2;
/// The number of ports that the search for contiguous ports examines in one step.
pub(super) const SCANNED_PORTS_PER_STEP: u64 = 32;
/// The number of links that are read or added up in one step.
pub(super) const LINKS_PER_STEP: u64 = 64;

/// The steps to copy a worker, or to add or remove a holder on a copy.
pub(crate) const COPY_STEPS: u64 = 5;
/// The overhead to add a holder to a worker or to one of its GPUs, or to remove it.
const HOLDER_STEPS: u64 = 10;
/// The steps to add a worker to the index of free capacity, for each of its scopes.
pub(super) const INDEXING_STEPS: u64 = 30;

/// The number of steps in one unit of work of [`EntryBudget`](crate::EntryBudget). A claim for
/// ports that fits on the first worker takes fewer steps, and so costs no unit.
const STEPS_PER_UNIT: u64 = 16;

/// The steps to compare one model with the names in a filter.
pub(super) fn model_steps(filter: &GpuFilter) -> u64 {
    filter.model_bytes().div_ceil(2) as u64
}

/// The overhead to take or to free these resources on a copy of a worker.
pub(super) fn holding_steps(ports: &[HeldPort], gpus: &[HeldGpu]) -> u64 {
    HOLDER_STEPS * (1 + gpus.len() as u64) + PORT_STEPS * ports.len() as u64
}

/// The budget of one search. The table does not change during a search.
#[derive(Default)]
pub(crate) struct Budget {
    spent: u64,
    overhead: u64,
    /// A lower limit for the steps of backtracking. Without it, backtracking can use the whole
    /// budget.
    pub backtracking_steps_max: Option<u64>,
    /// A cache for `State::loan_of`, by the arrival of the head. It is valid until the table
    /// changes.
    pub loans: BTreeMap<Revision, Loan>,
}

impl Budget {
    /// The units of work that count against the log entry.
    pub fn work(&self) -> u64 {
        (self.spent + self.overhead) / STEPS_PER_UNIT
    }

    pub fn add_overhead(&mut self, steps: u64) {
        self.overhead += steps;
    }

    /// Begins another search, with the same limits and the same cache.
    pub fn reset(&mut self) {
        self.spent = 0;
        self.overhead = 0;
    }

    pub fn spent(&self) -> u64 {
        self.spent
    }

    /// Turns the steps that were spent after this many into overhead, so that they do not limit
    /// the next attempt.
    pub fn refund_to(&mut self, spent: u64) {
        self.overhead += self.spent - spent;
        self.spent = spent;
    }

    /// Whether the overhead is still small enough to sort the candidates of a further claim.
    pub fn can_afford_preferences(&self) -> bool {
        self.overhead < PLACEMENT_STEPS_MAX
    }

    /// Begins the search for fewer victims. The returned predicate is true for the next
    /// [`PLACEMENT_STEPS_MAX`] steps, including the overhead.
    pub fn begin_improvement(&self) -> impl Fn(&Budget) -> bool + use<> {
        let limit = self.spent + self.overhead + PLACEMENT_STEPS_MAX;
        move |budget| budget.spent + budget.overhead < limit
    }

    pub fn spend(&mut self, steps: u64) {
        self.spent += steps;
    }

    pub fn is_spent(&self) -> bool {
        self.spent >= PLACEMENT_STEPS_MAX
    }

    /// Whether less than half of the budget is spent. Only then does a search try to improve a
    /// result; the second half is kept for finding any result at all.
    pub fn is_ample(&self) -> bool {
        self.spent < PLACEMENT_STEPS_MAX / 2
    }
}
