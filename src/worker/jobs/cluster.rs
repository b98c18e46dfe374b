//! The identity of the cluster to which a submission belongs (decision 48).
//!
//! A user has one state directory for all clusters. Endpoints cannot tell these apart: one cluster
//! has many addresses, and each `portwarden dev` is a new cluster at the same address.

use std::fmt;

use portwarden_client::{Client, ClientError};
use serde::{Deserialize, Serialize};

/// The id that `portwarden status` shows. A restore and a recovery create a new one.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ClusterId(String);

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cluster {
    pub id: ClusterId,
    /// The clusters that this one has replaced (decision 35).
    predecessors: Vec<ClusterId>,
}

impl Cluster {
    pub fn new(id: String, predecessors: Vec<String>) -> Cluster {
        let predecessors = predecessors.into_iter().map(ClusterId).collect();
        Cluster { id: ClusterId(id), predecessors }
    }

    /// Identifies the cluster that a client reaches.
    pub async fn of(client: &Client) -> Result<Cluster, ClientError> {
        let (id, predecessors) = client.lineage().await?;
        Ok(Cluster::new(id, predecessors))
    }

    /// Whether this cluster is `earlier`, or has taken its place. A second restore of one backup
    /// takes the place of the first, although it records only their common predecessor.
    pub fn continues(&self, earlier: &Cluster) -> bool {
        let is_replaced = |id| self.predecessors.contains(id);
        self.id == earlier.id
            || is_replaced(&earlier.id)
            || earlier.predecessors.iter().any(is_replaced)
    }
}

impl fmt::Display for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl fmt::Display for Cluster {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "cluster {}", self.id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The first word is the id, and the others are the predecessors.
    fn cluster(ids: &str) -> Cluster {
        let mut ids = ids.split(' ').map(|id| ClusterId(id.into()));
        Cluster { id: ids.next().unwrap(), predecessors: ids.collect() }
    }

    #[test]
    fn only_a_cluster_and_its_successors_continue_it() {
        for (current, earlier, continues) in [
            ("lab", "lab", true),
            ("third second lab", "lab", true),
            ("restored-again lab", "restored lab", true),
            ("playground", "lab", false),
            ("restored playground", "lab", false),
            ("lab", "restored lab", false),
        ] {
            assert_eq!(cluster(current).continues(&cluster(earlier)), continues, "{current}");
        }
    }
}
