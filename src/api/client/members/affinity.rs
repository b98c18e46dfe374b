//! Keeps a client with its cluster (decision 35).
//!
//! The client takes the id of its cluster from the saved members, or else from the first member
//! list. Each request names that id, and only that cluster and its successors serve it. A client
//! with a single way to the cluster, such as the socket of `up`, expects no id.
//!
//! The client moves to an unrelated cluster only if its own is gone: see [`super::switch`].

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use portwarden_proto::{CLUSTER_HEADER, error_keys as keys};
use tonic::Status;
use tonic::metadata::MetadataMap;
use tonic_types::StatusExt as _;

use super::replaced::ReplacedClusters;
use super::saved_members::{Members, SavedMembers};
use crate::error::endpoint_error::Cause;

pub(crate) const OTHER_CLUSTER: &str = "the node belongs to another cluster";

#[derive(Debug, Default)]
pub(crate) struct Affinity {
    pub replaced: ReplacedClusters,
    own: Mutex<Option<Members>>,
    /// The file from which a restarted client takes its cluster.
    pub file: Option<PathBuf>,
    has_met_other: AtomicBool,
}

impl Affinity {
    pub fn new(replaced: ReplacedClusters, saved: Option<&SavedMembers>) -> Affinity {
        Affinity {
            replaced,
            own: Mutex::new(saved.and_then(SavedMembers::load)),
            file: saved.map(SavedMembers::path),
            has_met_other: AtomicBool::new(false),
        }
    }

    /// The cluster of this client, with its last known members.
    pub fn own(&self) -> Option<Members> {
        self.own.lock().clone()
    }

    /// Whether exactly one member advertises this address.
    pub fn is_member(&self, endpoint: &str) -> bool {
        let own = self.own.lock();
        own.iter().flat_map(|own| &own.endpoints).filter(|member| *member == endpoint).count() == 1
    }

    pub fn set_own(&self, members: Members) {
        *self.own.lock() = Some(members);
    }

    /// Records a member list. Returns false if it is from an unrelated cluster, which can respond
    /// to a request that was sent before the client had an id.
    pub fn accept(&self, members: &Members) -> bool {
        let mut own = self.own.lock();
        let is_accepted =
            own.as_ref().is_none_or(|own| self.continues(&members.cluster_id, &own.cluster_id));
        if is_accepted {
            *own = Some(members.clone());
        }
        is_accepted
    }

    /// Whether the cluster that has responded can take the place of the `expected` one. The node
    /// itself has checked that it is the right successor.
    pub fn continues(&self, found: &str, expected: &str) -> bool {
        found == expected || self.replaced.contains(expected)
    }

    pub fn add_headers(&self, request: &mut MetadataMap) {
        self.replaced.add_header(request);
        if let Some(own) = &*self.own.lock()
            && let Ok(id) = own.cluster_id.parse()
        {
            request.insert(CLUSTER_HEADER, id);
        }
    }

    /// Records the error of a node that belongs to the wrong cluster, and returns a cause that says
    /// how to use that node on purpose. Returns `None` for all other errors.
    pub fn record_refusal(&self, status: &Status) -> Option<Cause> {
        let Some(OtherNode { cluster_id: other, .. }) = OtherNode::of(status) else {
            return self.replaced.describe_refusal(status);
        };
        if other.is_empty() {
            return Some(status.message().into());
        }
        self.has_met_other.store(true, Ordering::Relaxed);

        let Members { cluster_id, endpoints } = self.own()?;
        let delete = match &self.file {
            Some(file) => format!("delete {} and ", file.display()),
            None => String::new(),
        };
        Some(Cause::OtherCluster(format!(
            "{OTHER_CLUSTER}, {other}, while cluster {cluster_id} of this client may still run at \
             {} (to switch on purpose, {delete}restart this program)",
            endpoints.join(", ")
        )))
    }

    /// Whether an unrelated cluster has refused a request since the last call of this function.
    pub fn take_refusal(&self) -> bool {
        self.has_met_other.swap(false, Ordering::Relaxed)
    }
}

/// A node that has refused a request because it expects another cluster.
pub(crate) struct OtherNode {
    /// Empty if the node has no table yet, or its cluster has never had a quorum.
    pub cluster_id: String,
    /// The address that the node advertises.
    pub endpoint: String,
}

impl OtherNode {
    pub fn of(status: &Status) -> Option<OtherNode> {
        let mut facts = status.get_details_error_info()?.metadata;
        let cluster_id = facts.remove(keys::OTHER_CLUSTER)?;
        Some(OtherNode { cluster_id, endpoint: facts.remove(keys::ENDPOINT).unwrap_or_default() })
    }
}
