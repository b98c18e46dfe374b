//! Elects the scheduler that serves a submission (decision 47).
//!
//! Each scheduler holds a lease of the cluster. It wins an election by creating the next numbered
//! file in the directory of the submission, and the highest number counts.
//!
//! ```text
//! scheduler-1    lease 17, gpu1    gpu1 has submitted the jobs
//! scheduler-2    lease 52, gpu2    lease 17 has expired, because gpu1 is down
//! scheduler-3    lease 90, gpu1    gpu1 is back, and has precedence
//! ```
//!
//! An election only keeps schedulers from undoing each other's requests. A replaced one may
//! finish its round, and the records of the jobs still prevent a second start.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use portwarden_client::Client;
use serde::{Deserialize, Serialize};
use tonic::Code;

use crate::error::Result;
use crate::files;

/// How well a scheduler can serve a submission, in ascending order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Precedence {
    /// Its machine has joined as a worker, so the cluster grants it none of the other workers that
    /// the jobs allow.
    Confined,
    /// It depends on `ssh` connections that `submit` has not checked.
    Remote,
    /// It is on the only worker that the jobs allow.
    Local,
    /// It is on the submitting machine.
    Origin,
}

/// A scheduler that may serve a submission.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Candidate {
    pub lease: u64,
    pub precedence: Precedence,
    /// The worker of its machine.
    pub worker: String,
    /// Its probes have found workers on which the jobs can start. The scheduler of the submitting
    /// machine always counts as feasible.
    pub is_feasible: bool,
}

/// The result of the latest election that was read. The default is that of a new submission.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Election {
    pub number: u32,
    /// `None` before the first election, and after a resignation.
    pub incumbent: Option<Candidate>,
}

/// A candidate without the names of its fields, so that it also fits on a full disk.
type Stored = Option<(u64, Precedence, String, bool)>;

impl Candidate {
    /// Whether this scheduler replaces one whose lease still exists. A lock admits one scheduler on
    /// each machine, so an older lease from the same machine is that of a dead process.
    pub fn supersedes(&self, incumbent: &Candidate) -> bool {
        let is_restart = self.precedence == incumbent.precedence
            && self.worker == incumbent.worker
            && self.lease > incumbent.lease;
        self.is_feasible
            && (!incumbent.is_feasible || self.precedence > incumbent.precedence || is_restart)
    }
}

impl Election {
    pub fn lease(&self) -> Option<u64> {
        self.incumbent.as_ref().map(|incumbent| incumbent.lease)
    }

    /// Reads the later elections in the directory of a submission.
    pub fn refresh(&mut self, dir: &Path) -> io::Result<()> {
        // An NFS client sees new files after it has opened their directory.
        dir.read_dir().map_err(files::at(dir))?;

        loop {
            let stored = match files::read_link::<Stored>(&self.next_file(dir)) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
                stored => stored?.flatten(),
            };
            self.number += 1;
            self.incumbent = stored.map(|(lease, precedence, worker, is_feasible)| Candidate {
                lease,
                precedence,
                worker,
                is_feasible,
            });
        }
    }

    /// Stores the next incumbent unless another scheduler was faster, and reads the result.
    pub fn replace(&mut self, dir: &Path, next: Option<Candidate>) -> io::Result<()> {
        let stored: Stored =
            next.map(|next| (next.lease, next.precedence, next.worker, next.is_feasible));
        match files::create_link(&self.next_file(dir), &stored) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => Err(error),
            _ => self.refresh(dir),
        }
    }

    fn next_file(&self, dir: &Path) -> PathBuf {
        dir.join(format!("scheduler-{}", self.number + 1))
    }
}

/// Looks up the leases of schedulers, each one once.
#[derive(Default)]
pub(crate) struct LeaseCache(BTreeMap<u64, bool>);

impl LeaseCache {
    pub async fn has_live_incumbent(
        &mut self,
        client: &Client,
        election: &Election,
    ) -> Result<bool> {
        let Some(lease) = election.lease() else { return Ok(false) };
        if let Some(&exists) = self.0.get(&lease) {
            return Ok(exists);
        }

        let exists = match client.lease_get(lease, None).await {
            Err(error) if error.code() == Some(Code::NotFound) => false,
            found => found.map(|_| true)?,
        };
        self.0.insert(lease, exists);
        Ok(exists)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_one_of_two_successors_is_elected() {
        let dir = tempfile::tempdir().unwrap();
        let candidate = |lease| {
            Some(Candidate {
                lease,
                precedence: Precedence::Remote,
                worker: "w".into(),
                is_feasible: true,
            })
        };
        let (mut first, mut second) = (Election::default(), Election::default());

        first.replace(dir.path(), candidate(1)).unwrap();
        second.replace(dir.path(), candidate(2)).unwrap();
        assert_eq!([first.lease(), second.lease()], [Some(1); 2]);

        first.replace(dir.path(), None).unwrap();
        second.refresh(dir.path()).unwrap();
        assert_eq!(second, Election { number: 2, incumbent: None });
    }
}
