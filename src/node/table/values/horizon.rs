//! The age up to which a waiting request expects a holder to end (decision 31).
//!
//! # Example
//!
//! ```text
//! a job ends after  typical age  horizon
//! (none yet)        0            1 h
//! 10 min            15 min       1 h
//! 2 h               1.5 h        1.5 h    the job has exceeded the horizon, which grows by half
//! 100 days          2.25 h       2.25 h   an outlier counts no more than any other long job
//! 2 h               2.25 h       2.25 h
//! ```

use bincode::{BorrowDecode, Encode};

use super::names::Millis;

/// The horizon of a new request.
const HORIZON_MIN: Millis = Millis(3_600_000);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Encode, BorrowDecode)]
pub struct Horizon {
    /// The horizon without its minimum. A reservation prefers holders below this age, so that a new
    /// service does not cost an hour among jobs of a minute.
    pub typical_age: Millis,
}

impl Horizon {
    /// The age at which a holder counts as a service.
    pub(crate) fn age(self) -> Millis {
        self.typical_age.max(HORIZON_MIN)
    }

    /// The horizon after the end of a job.
    pub(crate) fn after_job(self, run_time: Millis) -> Horizon {
        let plus_half = |time: Millis| Millis(time.0.saturating_add(time.0 / 2));
        let typical_age = if run_time >= self.age() {
            plus_half(self.age())
        } else {
            plus_half(run_time).clamp(self.typical_age, self.age())
        };
        Horizon { typical_age }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn horizon_grows_as_in_the_example() {
        let minutes = |count: u64| Millis(count * 60_000);
        let mut horizon = Horizon::default();
        for (run_time, typical_age, age) in
            [(10, 15, 60), (120, 90, 90), (144_000, 135, 135), (120, 135, 135)]
        {
            horizon = horizon.after_job(minutes(run_time));
            assert_eq!((horizon.typical_age, horizon.age()), (minutes(typical_age), minutes(age)));
        }
    }
}
