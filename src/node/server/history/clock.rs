//! Detects steps of the clock, from two sources:
//!
//! - A log entry has an earlier time than the previous one. Every node sees this, also across a
//!   restart or an election.
//! - The wall clock of this node moves differently from its monotonic clock. Only this reveals a
//!   forward step, and a backward step while the cluster is idle.

use std::collections::BTreeSet;
use std::mem::replace;

use portwarden_history::{CLOCK_STEPS_MAX, ClockStep};
use portwarden_table::Millis;
use tokio::time::Instant;

pub(super) struct StepDetector {
    /// The time of the last log entry that has changed the table.
    pub entry_ms: u64,
    /// The last reading of the wall clock and of the monotonic clock.
    reading: (Millis, Instant),
    /// The steps that the store may not have yet.
    pub unsaved: BTreeSet<ClockStep>,
}

impl StepDetector {
    pub fn new(reading: (Millis, Instant)) -> StepDetector {
        StepDetector { entry_ms: 0, reading, unsaved: BTreeSet::new() }
    }

    pub fn check_entry(&mut self, at: Millis) {
        let previous_ms = replace(&mut self.entry_ms, at.0);
        self.add(ClockStep::if_later(previous_ms, at.0));
    }

    /// Compares the clocks of this node with their last reading. Returns all unsaved steps.
    pub fn check_clocks(&mut self, wall: Millis, monotonic: Instant) -> BTreeSet<ClockStep> {
        let (last_wall, last_monotonic) = replace(&mut self.reading, (wall, monotonic));
        let expected_ms = last_wall.0 + (monotonic - last_monotonic).as_millis() as u64;
        self.add(ClockStep::if_later(wall.0.max(expected_ms), wall.0.min(expected_ms)));
        self.unsaved.clone()
    }

    fn add(&mut self, step: Option<ClockStep>) {
        self.unsaved.extend(step);
        if self.unsaved.len() > CLOCK_STEPS_MAX {
            self.unsaved.pop_first();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn times(steps: &BTreeSet<ClockStep>) -> Vec<(u64, u64)> {
        steps.iter().map(|step| (step.low_ms / 1000, step.high_ms / 1000)).collect()
    }

    #[test]
    fn own_clock_steps_in_both_directions() {
        let start = Instant::now();
        let mut detector = StepDetector::new((Millis(100_000), start));
        let mut check = |wall: u64, elapsed| {
            times(&detector.check_clocks(Millis(wall * 1000), start + Duration::from_secs(elapsed)))
        };
        assert_eq!(check(110, 10), []);
        assert_eq!(check(150, 110), [(150, 210)], "backward, although the time has grown");
        assert_eq!(check(160, 120), [(150, 210)]);
        assert_eq!(check(900, 130), [(150, 210), (170, 900)]);
    }

    #[test]
    fn entry_before_the_previous_one_is_a_step() {
        let mut detector = StepDetector::new((Millis(0), Instant::now()));
        for seconds in [100, 900, 899, 50, 60] {
            detector.check_entry(Millis(seconds * 1000));
        }
        assert_eq!(times(&detector.unsaved), [(50, 899)]);
    }
}
