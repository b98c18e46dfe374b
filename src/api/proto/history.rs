//! Helpers for the messages of the history.

use std::ops::Range;

use crate::holder::{RANK_INFIX, RANK_LABEL};
use crate::v1::{HistoryRecord, HistorySum, PortPeriod};

impl HistoryRecord {
    /// Whether the instance may have ended before the recorded end.
    pub fn is_upper_bound(&self) -> bool {
        self.end.as_ref().is_some_and(|end| end.is_upper_bound)
    }

    /// The names of the job and the array of which the allocation was a part. For
    /// `sweep-3.rank1`, they are `sweep-3` and `sweep`.
    pub fn parents(&self) -> impl Iterator<Item = &str> {
        let rank = self.labels.get(RANK_LABEL);
        let job =
            rank.and_then(|rank| self.name.strip_suffix(rank.as_str())?.strip_suffix(RANK_INFIX));
        let array = Some(self.array.as_str()).filter(|array| !array.is_empty());
        job.into_iter().chain(array)
    }
}

impl PortPeriod {
    /// The numbers of all its ports.
    pub fn numbers(&self) -> Range<u32> {
        self.number..self.number.saturating_add(self.count).min(1 << 16)
    }
}

impl HistorySum {
    /// Adds the use in another page, or that of another allocation.
    pub fn add(&mut self, other: &HistorySum) {
        self.allocations = self.allocations.saturating_add(other.allocations);
        self.gpu_ms = self.gpu_ms.saturating_add(other.gpu_ms);
        self.gpu_ms_is_upper_bound |= other.gpu_ms_is_upper_bound;
        self.grants = self.grants.saturating_add(other.grants);
        self.wait_ms = self.wait_ms.saturating_add(other.wait_ms);
        self.longest_wait_ms = self.longest_wait_ms.max(other.longest_wait_ms);
    }
}
