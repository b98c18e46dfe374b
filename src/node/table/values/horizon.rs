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
//!
//! # Ends that come together
//!
//! If each allocation counted, the end of one old service on 16 GPUs would raise a horizon from an
//! hour to four weeks. So the ranks of a gang count once, and so do replicas that end together.
//! The jobs of an array must count separately, or a request behind daily arrays would wait for nine
//! days. Servers without slots look the same, so such ends count only until the horizon exceeds
//! the wait of the request.

use bincode::{BorrowDecode, Encode};

use super::names::{Millis, Revision};

/// The horizon of a new request.
const HORIZON_MIN: Millis = Millis(3_600_000);
/// Ends within this time come together. It is twice the default grace of a stop.
const TOGETHER_INTERVAL: Millis = Millis(600_000);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Encode, BorrowDecode)]
pub struct Horizon {
    /// The horizon without its minimum. A reservation prefers holders below this age, so that a new
    /// service does not cost an hour among jobs of a minute.
    pub typical_age: Millis,
    last_growth: Option<Growth>,
}

/// The end of a job that had exceeded the horizon.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Encode, BorrowDecode)]
struct Growth {
    clock: Millis,
    gang: Revision,
}

/// The end of an allocation, which no restart follows.
#[derive(Clone, Copy)]
pub(crate) struct JobEnd {
    pub clock: Millis,
    pub run_time: Millis,
    pub gang: Revision,
    pub has_slot: bool,
}

impl Horizon {
    /// The age at which a holder counts as a service.
    pub(crate) fn age(self) -> Millis {
        self.typical_age.max(HORIZON_MIN)
    }

    /// The horizon after the end of a job, for a request that has waited for this long.
    pub(crate) fn after_job(self, end: JobEnd, waited: Millis) -> Horizon {
        let plus_half = |time: Millis| Millis(time.0.saturating_add(time.0 / 2));
        if end.run_time < self.age() {
            let typical_age = plus_half(end.run_time).clamp(self.typical_age, self.age());
            return Horizon { typical_age, ..self };
        }
        if self.has_counted(end, waited) {
            return self;
        }

        let growth = Growth { clock: end.clock, gang: end.gang };
        Horizon { typical_age: plus_half(self.age()), last_growth: Some(growth) }
    }

    /// Whether the last growth stands for this end too.
    fn has_counted(self, end: JobEnd, waited: Millis) -> bool {
        let Some(last) = self.last_growth else { return false };
        let is_together = end.clock.since(last.clock) < TOGETHER_INTERVAL;
        let may_be_replica = end.has_slot || waited < self.age();
        end.gang == last.gang || (is_together && may_be_replica)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn minutes(count: u64) -> Millis {
        Millis(count * 60_000)
    }

    /// The end of a job of 100 days, for a request that has waited since minute 0.
    fn job(gang: u64, minute: u64) -> JobEnd {
        let (clock, run_time) = (minutes(minute), minutes(144_000));
        JobEnd { clock, run_time, gang: Revision(gang), has_slot: false }
    }

    fn age_after_16(end: impl Fn(u64) -> JobEnd) -> Millis {
        let ends = (0..16).map(end);
        ends.fold(Horizon::default(), |horizon, end| horizon.after_job(end, end.clock)).age()
    }

    #[test]
    fn horizon_grows_as_in_the_example() {
        let mut horizon = Horizon::default();
        let rows = [(10, 15, 60), (120, 90, 90), (144_000, 135, 135), (120, 135, 135)];
        for (hour, (run_time, typical_age, age)) in (0..).zip(rows) {
            let end = JobEnd { run_time: minutes(run_time), ..job(hour, 60 * hour) };
            horizon = horizon.after_job(end, end.clock);
            assert_eq!((horizon.typical_age, horizon.age()), (minutes(typical_age), minutes(age)));
        }
    }

    #[test]
    fn ranks_of_a_gang_count_once() {
        assert_eq!(age_after_16(|rank| job(1, 50_000 + 60 * rank)), minutes(90));
    }

    #[test]
    fn replicas_count_once_in_ten_minutes() {
        let replica = |gang, minute| JobEnd { has_slot: true, ..job(gang, minute) };
        assert_eq!(age_after_16(|i| replica(i, 50_000)), minutes(90));
        assert_eq!(age_after_16(|i| replica(i, 50_000 + i)), minutes(135));
    }

    #[test]
    fn jobs_that_end_together_count_until_the_horizon_exceeds_the_wait() {
        assert_eq!(age_after_16(|i| job(i, 5)), minutes(90));
        assert_eq!(age_after_16(|i| job(i, 120)), minutes(135));
    }
}
