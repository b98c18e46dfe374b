//! The interval of periodic background tasks.

use std::time::Duration;

/// An interval that fires at once, and then once per period. A late tick delays the following ones.
pub(crate) fn ticks(period: Duration) -> tokio::time::Interval {
    let mut ticks = tokio::time::interval(period);
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    ticks
}
