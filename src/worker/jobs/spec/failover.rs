//! The facts that the scheduler of another machine needs to serve a submission (decision 47).
//!
//! A marker file proves that the receiver of an order shares the working directory of the sender.
//! Without the submitting machine, the path alone could mean any directory. So each receiver of a
//! marker records the [`DirectoryId`] of its directory, which counts as the submitter's from then
//! on.

use std::collections::BTreeMap;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

use portwarden_user::Connection;
use serde::{Deserialize, Serialize};

use crate::files;

/// The directory id of gpu2 is the file `directory-gpu2` of a submission.
const FILE_PREFIX: &str = "directory-";

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Failover {
    /// The submitter's name in the cluster. Another caller would neither find the allocations of
    /// the jobs, nor use their quota.
    pub caller: String,
    /// The directory ids from the probes of `submit`.
    pub(crate) directory_ids: DirectoryIds,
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

/// The ids of the working directory, by worker.
pub(crate) type DirectoryIds = BTreeMap<String, DirectoryId>;

/// Identifies a directory on one machine. It has no device number, which a reboot can change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DirectoryId {
    machine_id: String,
    inode: u64,
    /// Not all file systems have the time of the creation.
    created: Option<Duration>,
}

impl DirectoryId {
    pub fn of(directory: &Path) -> io::Result<DirectoryId> {
        let metadata = directory.metadata().map_err(files::at(directory))?;
        Ok(DirectoryId {
            machine_id: portwarden_run::host().identity()?.machine_id,
            inode: metadata.ino(),
            created: metadata.created().ok().and_then(|at| at.duration_since(UNIX_EPOCH).ok()),
        })
    }

    /// Stores the directory id of a worker in the directory of a submission, unless it is there
    /// already.
    pub fn record(&self, dir: &Path, worker: &str) -> io::Result<()> {
        let file = dir.join(format!("{FILE_PREFIX}{worker}"));
        if files::read::<DirectoryId>(&file).is_ok_and(|recorded| recorded == *self) {
            return Ok(());
        }
        files::replace(&file, self)
    }
}

/// Reads the directory ids in the directory of a submission.
pub(crate) fn read_directory_ids(dir: &Path) -> io::Result<DirectoryIds> {
    let mut directory_ids = DirectoryIds::new();
    for name in files::names_in(dir)? {
        if let Some(worker) = name.strip_prefix(FILE_PREFIX) {
            directory_ids.insert(worker.into(), files::read(&dir.join(&name))?);
        }
    }
    Ok(directory_ids)
}
