//! The cluster clock and time limits. `rules/time_limits.rs` advances the clock, and has an
//! example.

use bincode::{BorrowDecode, Encode};

use super::invalid::Invalid;
use super::names::Millis;
use crate::limits::{SPAN_MIN_MS, TIME_MAX_MS};

/// The time that leaders have measured and committed. It is unrelated to the Unix time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Encode, BorrowDecode)]
pub struct Clock {
    pub now: Millis,
    /// The start of the newest time limit. Until then, each tick counts for at most one second.
    pub short_until: Millis,
}

/// The time after which an allocation is asked to end.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, BorrowDecode)]
pub struct TimeLimit {
    pub time: Millis,
    /// The value of the cluster clock from which `time` counts.
    pub starts: Millis,
}

impl TimeLimit {
    /// The end on the cluster clock.
    pub fn ends(self) -> Millis {
        Millis(self.starts.0 + self.time.0)
    }

    /// The time that is left when the cluster clock shows `now`.
    pub fn remaining(self, now: Millis) -> Millis {
        self.time.since(now.since(self.starts))
    }
}

/// The times of an allocation that continues an earlier one of its slot, on the cluster clock.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, BorrowDecode)]
pub struct Restart {
    /// The grant of this allocation.
    pub at: Millis,
    /// The end of the slot's last server that has started successfully, or else its first grant.
    pub down_since: Millis,
}

/// Checks a time limit, or a duration in a quota.
pub(crate) fn check_time(field: &str, time: Option<Millis>) -> Result<(), Invalid> {
    match time.filter(|time| !(SPAN_MIN_MS..=TIME_MAX_MS).contains(&time.0)) {
        Some(time) => Err(Invalid::new(field, time, "1s to 3650 days")),
        None => Ok(()),
    }
}
