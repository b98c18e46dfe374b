//! The run times of the jobs that have ended on a worker. Only feature level 9 records and reads
//! them: see `state/queue/level_9.rs`.

use std::sync::Arc;

use bincode::{BorrowDecode, Encode};
use itertools::Itertools as _;

use super::names::Millis;

const DAY_MS: u64 = 86_400_000;
/// An allocation that ran for longer counts as a service, and is not recorded. Jobs of a week are
/// within this limit.
const JOB_TIME_MAX: Millis = Millis(8 * DAY_MS);
/// The three longest jobs decide the estimate. The others take their places when they expire.
const JOBS_MAX: usize = 8;

/// The longest of the recent jobs, in the order of their ends.
///
/// A new job replaces an expired one, or else the shortest. So thousands of short jobs on one GPU
/// do not hide the long ones on the others, and nothing is forgotten while no job ends.
#[derive(Debug, Clone, PartialEq, Eq, Default, Encode, BorrowDecode)]
pub struct RunTimes(Arc<[EndedJob]>);

#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, BorrowDecode)]
struct EndedJob {
    ended: Millis,
    run_time: Millis,
}

impl EndedJob {
    /// The time that a similar job may take. The record also expires this long after its end, when
    /// such a job would have replaced it.
    fn with_margin(&self) -> Millis {
        Millis(self.run_time.0 * 3 / 2)
    }

    fn is_expired(&self, at: Millis) -> bool {
        at.since(self.ended) > self.with_margin()
    }
}

impl RunTimes {
    /// Adds a job that ran between these two values of the cluster clock.
    pub(crate) fn record(&mut self, started: Millis, ended: Millis) {
        let run_time = ended.since(started);
        if run_time == Millis(0) || run_time > JOB_TIME_MAX {
            return;
        }

        let mut jobs = self.0.to_vec();
        jobs.push(EndedJob { ended, run_time });
        if jobs.len() > JOBS_MAX {
            let expired = jobs.iter().position(|job| job.is_expired(ended));
            let shortest = jobs.iter().position_min_by_key(|job| job.run_time);
            jobs.remove(expired.or(shortest).expect("the list is not empty"));
        }
        self.0 = jobs.into();
    }

    /// The run time within which a job that began at `started` is expected to end, on a worker with
    /// this many GPUs or CPUs. Records that had expired by then count as 0.
    ///
    /// The third longest job decides, because two may be outliers. For example, jobs of 90, 80, 20
    /// and five times 2 hours give 1.5 * 20 = 30 hours. With at most six records or GPUs the second
    /// longest decides, and with at most three the longest, so one round of jobs is enough.
    pub(crate) fn estimate(&self, started: Millis, devices: usize) -> Millis {
        let outliers = self.0.len().min(devices).saturating_sub(1) / 3;
        let recent = self.0.iter().filter(|job| !job.is_expired(started));
        let mut longest = recent.map(EndedJob::with_margin).k_largest(outliers + 1);
        longest.nth(outliers).unwrap_or_default()
    }

    pub(crate) fn is_valid(&self, now: Millis) -> bool {
        self.0.len() <= JOBS_MAX
            && self.0.iter().all(|job| job.ended <= now && job.run_time <= JOB_TIME_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR_MS: u64 = DAY_MS / 24;

    /// The estimate after groups of jobs, each given as a count and a run time. A group starts
    /// when the previous one ends. All times are in hours.
    fn estimate_after(groups: &[(usize, u64)]) -> u64 {
        let (mut run_times, mut now) = (RunTimes::default(), Millis(0));
        for &(count, hours) in groups {
            let ended = Millis(now.0 + hours * HOUR_MS);
            (0..count).for_each(|_| run_times.record(now, ended));
            now = ended;
        }
        assert!(run_times.is_valid(now));
        run_times.estimate(now, 8).0 / HOUR_MS
    }

    #[test]
    fn estimate_ignores_two_exceptions_and_all_services() {
        assert_eq!(estimate_after(&[]), 0);
        assert_eq!(estimate_after(&[(1, 20)]), 30);
        assert_eq!(estimate_after(&[(2, 192), (8, 2)]), 3);
        assert_eq!(estimate_after(&[(3, 192), (8, 2)]), 288);
        assert_eq!(estimate_after(&[(3, 193), (8, 2)]), 3);
    }

    #[test]
    fn old_jobs_say_nothing_about_a_holder_that_starts_after_a_pause() {
        assert_eq!(estimate_after(&[(8, 20), (0, 30)]), 30);
        assert_eq!(estimate_after(&[(8, 20), (0, 31)]), 0);
    }

    #[test]
    fn one_long_job_is_enough_on_a_small_worker() {
        let mut run_times = RunTimes::default();
        (0..8).for_each(|_| run_times.record(Millis(0), Millis(2)));
        run_times.record(Millis(2), Millis(102));
        assert_eq!([2, 8].map(|gpus| run_times.estimate(Millis(2), gpus).0), [150, 3]);
    }

    #[test]
    fn short_jobs_replace_long_ones_only_when_these_have_expired() {
        let after_rounds = |count| estimate_after(&[vec![(3, 20)], vec![(8, 2); count]].concat());
        assert_eq!(after_rounds(15), 30);
        assert_eq!(after_rounds(16), 3);
    }
}
