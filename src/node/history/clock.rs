//! Steps of the clock. Near a step, the times of the records do not prove that a port or a GPU was
//! unused.
//!
//! An allocation is granted at 12:00. At 12:10 the clock is set back to 11:10, and the allocation
//! ends at 12:05 by the new time. Its record is 12:00 to 12:05, although it also existed at 12:08
//! and at 11:30. The step from 12:10 to 11:10 affects the queries from 10:10 to 13:10, so an empty
//! result means "unknown" there.

use std::collections::BTreeSet;

use redb::{ReadableDatabase as _, ReadableTable as _, ReadableTableMetadata as _};

use super::{CLOCK_STEPS, Error, Store};

/// Maximum number of steps that are kept. The earliest ones are dropped.
pub const CLOCK_STEPS_MAX: usize = 1_000;
/// A difference up to this is no step. The clocks of two leaders always differ a little.
const TOLERANCE_MS: u64 = 2_000;
/// The margin covers at least the time that a node needs to notice a step.
const SHORTEST_MARGIN_MS: u64 = 60_000;
/// A clock that was briefly wrong by a year must not cast doubt on that whole year.
const LONGEST_MARGIN_MS: u64 = 24 * 3600 * 1000;

/// Two different Unix times for the same moment. It is unknown which of them is right.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct ClockStep {
    pub low_ms: u64,
    pub high_ms: u64,
}

impl ClockStep {
    /// Returns a step if a time that cannot be later than `limit_ms` is later nevertheless.
    pub fn if_later(ms: u64, limit_ms: u64) -> Option<ClockStep> {
        (ms.saturating_sub(limit_ms) > TOLERANCE_MS)
            .then_some(ClockStep { low_ms: limit_ms, high_ms: ms })
    }

    /// Whether a period is near one of the two times. The margin is the size of the step, within
    /// its limits.
    pub fn affects(&self, since_ms: u64, until_ms: u64) -> bool {
        let margin_ms = (self.high_ms - self.low_ms).clamp(SHORTEST_MARGIN_MS, LONGEST_MARGIN_MS);
        let near = since_ms.saturating_sub(margin_ms)..=until_ms.saturating_add(margin_ms);
        near.contains(&self.low_ms) || near.contains(&self.high_ms)
    }
}

impl Store {
    pub fn add_clock_steps(&self, steps: &BTreeSet<ClockStep>) -> Result<(), Error> {
        let transaction = self.0.begin_write()?;
        let mut table = transaction.open_table(CLOCK_STEPS)?;
        for step in steps {
            table.insert((step.low_ms, step.high_ms), ())?;
        }
        while table.len()? > CLOCK_STEPS_MAX as u64 {
            table.pop_first()?;
        }
        drop(table);
        Ok(transaction.commit()?)
    }

    pub fn clock_steps(&self) -> Result<Vec<ClockStep>, Error> {
        let table = self.0.begin_read()?.open_table(CLOCK_STEPS)?;
        let steps = table.iter()?.map(|row| {
            let (low_ms, high_ms) = row?.0.value();
            Ok(ClockStep { low_ms, high_ms })
        });
        steps.collect()
    }
}
