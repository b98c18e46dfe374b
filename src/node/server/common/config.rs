//! The settings with which a node starts.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::Duration;

use itertools::Itertools as _;
use portwarden_history::Retention;
use portwarden_raft::NodeId;
use portwarden_table::Sizing;

/// The settings of one node.
#[derive(Debug, Clone)]
pub struct NodeConfig {
    /// 0 with [`ClusterStart::Find`], if the node has no id yet.
    pub id: NodeId,
    pub data_dir: PathBuf,
    /// How this node finds its cluster.
    pub entry: ClusterStart,
    /// The address at which the other nodes reach this one. Empty: the one in the membership.
    pub advertise_peer: String,
    /// The address at which clients reach this node. Empty: the one in the membership.
    pub advertise: String,
    /// Number of log entries after which a snapshot is written.
    pub snapshot_every: u64,
    pub upkeep: Upkeep,
    pub lifecycle: Lifecycle,
    pub backups: Option<BackupPlan>,
    /// The number of voters that a new cluster maintains automatically, if this node is one of
    /// those that bootstrap it.
    pub initial_sizing: Option<Sizing>,
    /// The name of this machine, if `portwarden up` runs the node. Its cluster then records its
    /// certificates.
    pub machine: Option<String>,
}

/// How a node gets into a cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ClusterStart {
    /// The node bootstraps a new cluster with these nodes, itself included. Each comes with its
    /// peer address.
    Create(BTreeMap<NodeId, String>),
    /// The node joins an existing cluster through the member at this peer address.
    Join(String),
    /// The node joins the cluster that it finds at these addresses, or bootstraps a new one with
    /// the nodes there. [`find_cluster`](crate::formation::find_cluster) replaces this by one of
    /// the others before the node starts.
    Find(Seeds),
    /// The node has been in a cluster before. Its data directory contains the members.
    Resume,
}

impl ClusterStart {
    /// The nodes that bootstrap the cluster together. Empty unless this node is one of them.
    pub(crate) fn initial_cluster(&self) -> BTreeMap<NodeId, String> {
        match self {
            ClusterStart::Create(nodes) => nodes.clone(),
            ClusterStart::Join(_) | ClusterStart::Find(_) | ClusterStart::Resume => BTreeMap::new(),
        }
    }
}

/// The flags `--join` and `--expect`, which are the same on all nodes.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Seeds {
    /// The peer addresses of the first nodes.
    pub addresses: BTreeSet<String>,
    /// The number of nodes that bootstrap a cluster together.
    pub expected: usize,
}

impl std::fmt::Display for Seeds {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "--join {} --expect {}", self.addresses.iter().join(","), self.expected)
    }
}

/// The timeouts after which the leader acts on silent holders, agents and schedulers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Lifecycle {
    /// How long an allocation may stay unconfirmed if its request sets no limit.
    pub confirm_within: Duration,
    /// How long the ports of a confirmed allocation must stay closed until its instance counts as
    /// gone.
    pub zombie_after: Duration,
    /// How long an agent may send no report until its worker counts as lost.
    pub worker_lost_after: Duration,
    /// How long a port that was in conflict stays quarantined, on a worker without an agent.
    pub quarantine: Duration,
    /// How long the count and the version of a service stay wanted after their last call. It must
    /// outlast a call that times out, and the restart of a scheduler.
    pub desired_state_ttl: Duration,
}

impl Default for Lifecycle {
    fn default() -> Self {
        Lifecycle {
            confirm_within: Duration::from_secs(600),
            zombie_after: Duration::from_secs(600),
            worker_lost_after: Duration::from_secs(30),
            quarantine: Duration::from_secs(300),
            desired_state_ttl: Duration::from_secs(20),
        }
    }
}

/// The schedule and the place of backups.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BackupPlan {
    pub dir: PathBuf,
    pub every: Duration,
    /// Number of backups of this cluster that are kept.
    pub keep: usize,
}

/// Settings of a node's background tasks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Upkeep {
    /// Size of the log entries, in bytes, after which a snapshot is written even if there are few
    /// of them.
    pub snapshot_every_bytes: u64,
    /// Number of applied entries after which the leader makes the replicas compare their tables. 0
    /// disables this.
    pub checkpoint_every: u64,
    /// The node is low on disk space if the file system of its data directory has fewer free bytes.
    /// 0 disables the check.
    pub low_space_bytes: u64,
    /// The limits of the history. With 0 bytes, the node keeps none.
    pub history: Retention,
    /// The node grants ports and GPUs even with evidence that its cluster is the wrong one.
    pub ignores_other_clusters: bool,
}

impl Default for Upkeep {
    fn default() -> Self {
        Upkeep {
            snapshot_every_bytes: 64 << 20,
            checkpoint_every: 10_000,
            low_space_bytes: 256 << 20,
            history: Retention::default(),
            ignores_other_clusters: false,
        }
    }
}
