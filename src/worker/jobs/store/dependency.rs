//! The conditions of `--after` and `--after-any`.

use std::io;

use super::record::State;
use super::submission::Submission;
use crate::spec::Dependency;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// Some of the earlier jobs still wait or run.
    Pending,
    Met,
    /// The earlier jobs have ended, and the later ones must not start.
    Broken,
}

impl Dependency {
    /// `earlier` must have the records of exactly the named jobs.
    pub(crate) fn verdict(&self, earlier: &Submission) -> Verdict {
        if earlier.is_active() {
            Verdict::Pending
        } else if self.may_fail || earlier.jobs.values().all(|job| job.state() == State::Succeeded)
        {
            Verdict::Met
        } else {
            Verdict::Broken
        }
    }

    /// Reads the named jobs. `later` is the submission that has this dependency.
    pub(crate) fn read_verdict(&self, later: &Submission) -> io::Result<Verdict> {
        let mut earlier = Submission::open(&later.dir.with_file_name(&self.id))?;
        earlier.refresh_jobs(&earlier.spec.select(&self.name))?;
        Ok(self.verdict(&earlier))
    }
}
