//! Helpers for the messages of the history.

use std::ops::Range;

use crate::v1::{HistoryRecord, HistorySum, PortPeriod};

impl HistoryRecord {
    /// Whether the instance may have ended before the recorded end.
    pub fn is_upper_bound(&self) -> bool {
        self.end.as_ref().is_some_and(|end| end.is_upper_bound)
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
