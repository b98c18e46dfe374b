//! The facts that the scheduler of another machine needs to serve a submission (decision 47).
//!
//! A marker file proves that the receiver of an order shares the working directory of the sender.
//! Without the submitting machine, the path alone could mean any directory. So each receiver of a
//! marker records a [`Stamp`] of its directory, which counts as the submitter's from then on.

use std::collections::BTreeMap;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

use serde::{Deserialize, Serialize};

use crate::files;
use crate::spec::Connection;

/// The stamp of gpu2 is the file `directory-gpu2` of a submission.
const STAMP_PREFIX: &str = "directory-";

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Succession {
    /// The submitter's name in the cluster. Another caller would neither find the allocations of
    /// the jobs, nor use their quota.
    pub caller: String,
    /// The stamps from the probes of `submit`.
    pub(crate) stamps: Stamps,
    /// The endpoints of all members, if the submitter has named some. It may have named only its
    /// own machine.
    pub(crate) endpoints: Vec<String>,
}

/// The machine on which a scheduler runs, and its own way to the cluster.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Location {
    pub worker: String,
    pub connection: Connection,
}

/// The stamps of the working directory, by worker.
pub(crate) type Stamps = BTreeMap<String, Stamp>;

/// Identifies a directory on one machine. It has no device number, which a reboot can change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Stamp {
    machine_id: String,
    inode: u64,
    /// Not all file systems have the time of the creation.
    created: Option<Duration>,
}

impl Stamp {
    pub fn of(directory: &Path) -> io::Result<Stamp> {
        let metadata = directory.metadata().map_err(files::at(directory))?;
        Ok(Stamp {
            machine_id: portwarden_run::host().identity()?.machine_id,
            inode: metadata.ino(),
            created: metadata.created().ok().and_then(|at| at.duration_since(UNIX_EPOCH).ok()),
        })
    }

    /// Stores the stamp of a worker in the directory of a submission, unless it is there already.
    pub fn record(&self, dir: &Path, worker: &str) -> io::Result<()> {
        let file = dir.join(format!("{STAMP_PREFIX}{worker}"));
        if files::read::<Stamp>(&file).is_ok_and(|recorded| recorded == *self) {
            return Ok(());
        }
        files::replace(&file, self)
    }
}

/// Reads the stamps in the directory of a submission.
pub(crate) fn read_stamps(dir: &Path) -> io::Result<Stamps> {
    let mut stamps = Stamps::new();
    for name in files::names_in(dir)? {
        if let Some(worker) = name.strip_prefix(STAMP_PREFIX) {
            stamps.insert(worker.into(), files::read(&dir.join(&name))?);
        }
    }
    Ok(stamps)
}
