//! The clusters that this client refuses, because it has used their successor (decision 35).
//!
//! A cluster lists its predecessors in a header of each response. The client repeats them in each
//! request, and a node refuses a request that lists its own cluster.
//!
//! With [`Options::members_dir`](crate::Options::members_dir), each id is also the name of an empty
//! file in the subdirectory `replaced`. These files apply to all endpoints, and concurrent
//! processes need no lock for them.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use itertools::Itertools as _;
use parking_lot::Mutex;
use portwarden_proto::{REPLACED_HEADER, error_keys as keys};
use tonic::Status;
use tonic::metadata::MetadataMap;
use tonic_types::StatusExt as _;
use uuid::Uuid;

use crate::error::endpoint_error::Cause;

/// Maximum number of clusters that a client refuses. It keeps the newest ones.
const REPLACED_MAX: usize = 32;

#[derive(Debug, Default)]
pub(crate) struct ReplacedClusters {
    dir: Option<PathBuf>,
    /// The newest id comes first.
    ids: Mutex<Vec<Uuid>>,
}

impl ReplacedClusters {
    pub fn load(members_dir: Option<&Path>) -> ReplacedClusters {
        let Some(dir) = members_dir.map(replaced_clusters_dir) else { return Self::default() };
        let ids = read_ids(&dir).unwrap_or_else(|error| {
            // A client that cannot enter the directory has saved nothing there.
            if dir.exists() {
                tracing::warn!(
                    dir = %dir.display(),
                    %error,
                    "cannot read the list of replaced clusters"
                );
            }
            Vec::new()
        });
        ReplacedClusters { dir: Some(dir), ids: Mutex::new(ids) }
    }

    pub fn ids(&self) -> Vec<Uuid> {
        self.ids.lock().clone()
    }

    pub fn contains(&self, id: &str) -> bool {
        id.parse().is_ok_and(|id| self.ids.lock().contains(&id))
    }

    /// Adds clusters, of which the newest comes first. It blocks until a new one is on disk,
    /// because the caller may use a grant of the successor and then crash.
    pub fn extend(&self, replaced: Vec<Uuid>) {
        let mut ids = self.ids.lock();
        for id in replaced.into_iter().take(REPLACED_MAX).rev() {
            if ids.contains(&id) {
                continue;
            }
            ids.insert(0, id);
            ids.truncate(REPLACED_MAX);
            if let Some(dir) = &self.dir
                && let Err(error) = save_id(dir, id)
            {
                tracing::warn!(
                    dir = %dir.display(),
                    %error,
                    "cannot save the id of a replaced cluster"
                );
            }
        }
    }

    pub fn read_header(&self, response: &MetadataMap) {
        if let Some(predecessors) = predecessors_in(response) {
            self.extend(predecessors);
        }
    }

    pub fn add_header(&self, request: &mut MetadataMap) {
        let list = self.ids.lock().iter().join(",");
        if !list.is_empty() {
            request.insert(REPLACED_HEADER, list.parse().expect("UUIDs are ASCII"));
        }
    }

    /// Describes the error of a replaced node, and how to use that node again. Returns `None` for
    /// all other errors.
    pub fn describe_refusal(&self, status: &Status) -> Option<Cause> {
        let info = status.get_details_error_info()?;
        let id: Uuid = info.metadata.get(keys::REPLACED_CLUSTER)?.parse().ok()?;
        let delete = match &self.dir {
            Some(dir) => format!("delete {} and ", dir.join(id.to_string()).display()),
            None => String::new(),
        };
        Some(Cause::ReplacedCluster(format!(
            "the node belongs to the replaced cluster {id} (to use it again, stop its successor, \
             then {delete}restart this program)"
        )))
    }
}

/// The clusters that the sender of a response has replaced, if there are any.
pub(crate) fn predecessors_in(response: &MetadataMap) -> Option<Vec<Uuid>> {
    let list = response.get(REPLACED_HEADER)?.to_str().ok()?;
    Some(list.split(',').filter_map(|id| id.parse().ok()).collect())
}

/// The directory in which clients with this `members_dir` have one file for each cluster that they
/// refuse.
pub fn replaced_clusters_dir(members_dir: &Path) -> PathBuf {
    members_dir.join("replaced")
}

fn read_ids(dir: &Path) -> io::Result<Vec<Uuid>> {
    let mut files: Vec<_> = fs::read_dir(dir)?.try_collect()?;
    files.sort_by_cached_key(|file| file.metadata().and_then(|data| data.modified()).ok());
    let ids = files.iter().rev().filter_map(|file| file.file_name().to_str()?.parse().ok());
    Ok(ids.take(REPLACED_MAX).collect())
}

fn save_id(dir: &Path, id: Uuid) -> io::Result<()> {
    fs::create_dir_all(dir)?;
    File::create(dir.join(id.to_string()))?;
    // The directory itself may be new.
    File::open(dir.join(".."))?.sync_all()?;
    File::open(dir)?.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_valid_ids_are_saved_and_the_newest_are_kept() {
        let dir = tempfile::tempdir().unwrap();
        let load = || ReplacedClusters::load(Some(dir.path()));
        let oldest = Uuid::new_v4();
        let mut response = MetadataMap::new();
        response.insert(REPLACED_HEADER, format!("../file,{oldest}").parse().unwrap());
        load().read_header(&response);
        let replaced = load();
        assert_eq!(replaced.ids(), [oldest]);

        let newer = (0..REPLACED_MAX).map(|_| Uuid::new_v4()).collect_vec();
        replaced.extend(newer.clone());
        assert_eq!(replaced.ids(), newer);
        assert_eq!(load().ids().len(), REPLACED_MAX);
    }
}
