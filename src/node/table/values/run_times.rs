//! The run times of jobs that ended on a worker before its cluster had feature level 10.
//!
//! No rule records or reads them. They are a part of the worker's stored form and so of the digest,
//! which must be the same on the nodes of all versions. So the table keeps them unchanged.

use std::sync::Arc;

use bincode::{BorrowDecode, Encode};

use super::names::Millis;

const JOB_TIME_MAX: Millis = Millis(8 * 86_400_000);
const JOBS_MAX: usize = 8;

#[derive(Debug, Clone, PartialEq, Eq, Default, Encode, BorrowDecode)]
pub struct RunTimes(Arc<[EndedJob]>);

#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, BorrowDecode)]
struct EndedJob {
    ended: Millis,
    run_time: Millis,
}

impl RunTimes {
    pub(crate) fn is_valid(&self, now: Millis) -> bool {
        self.0.len() <= JOBS_MAX
            && self.0.iter().all(|job| job.ended <= now && job.run_time <= JOB_TIME_MAX)
    }
}
