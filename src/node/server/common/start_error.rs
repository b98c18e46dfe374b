//! The errors with which a node refuses to start.

use std::path::PathBuf;

use portwarden_raft::{ClusterMismatch, NodeId};
use portwarden_storage::{Progress, StoreError};

/// Why a node cannot start. Each message says what to do.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(transparent)]
    Listen(std::io::Error),
    #[error("cannot start Raft: {0}")]
    Raft(String),
    #[error(transparent)]
    Bootstrap(#[from] BootstrapError),
    #[error(transparent)]
    OtherCluster(#[from] ClusterMismatch),
    #[error(
        "node {id} started over a copy of its data directory that is outdated: the log in {} ends \
         at entry {last}, and is from before the node acknowledged entry {} to node {}; put the \
         newest data directory back, or remove member {id} (portwarden member remove {id}) and \
         start over an empty data directory with --join and a new id. If the other voters are too \
         few for a quorum, use `portwarden recover` on one of them",
        .path.display(), .acknowledged.entry, .acknowledged.leader
    )]
    OutdatedData { id: NodeId, path: PathBuf, acknowledged: Progress, last: u64 },
    #[error(
        "{} belongs to a node that has agreed to begin cluster {cluster}, and must not begin or \
         join another one: start it with the same --join and --expect as before",
        .path.display()
    )]
    Agreed { path: PathBuf, cluster: String },
    #[error("node {id} cannot join: {why}")]
    CannotJoin { id: NodeId, why: String },
    #[error("node {id} cannot continue at {address}: {why}")]
    CannotMove { id: NodeId, address: String, why: String },
    #[error("node {id} is refused by its peers: {why}")]
    Refused { id: NodeId, why: String },
    #[error(
        "{} was node {id} of cluster {cluster}, and its log is gone: a node that lost its data is \
         a new node; remove member {id} from the cluster (portwarden member remove {id}), and \
         start over an empty data directory with --join and a new id",
        .path.display()
    )]
    LogLost { id: NodeId, cluster: String, path: PathBuf },
}

/// Why a cluster cannot be created. The process exits with this error.
#[derive(Debug, thiserror::Error)]
pub enum BootstrapError {
    #[error(
        "node {peer} was started with --initial-cluster {theirs}, this node with {ours}; \
         start all nodes with the same list"
    )]
    ListsDiffer { peer: NodeId, theirs: String, ours: String },
    #[error(
        "node {peer} belongs to cluster {cluster} already, but this node's data directory is \
         empty: a node that lost its data is a new node; remove node {id} from the cluster and \
         join under a new id"
    )]
    AlreadyBootstrapped { id: NodeId, peer: NodeId, cluster: String },
    #[error(
        "nodes {first} and {second} use the same certificate, {certificate}: create one for each \
         node (portwarden certs node NAME HOST)"
    )]
    SameCertificate { first: NodeId, second: NodeId, certificate: String },
    #[error(
        "node {peer} supports feature levels only up to {known}, and this node needs at least {}: \
         upgrade node {peer}",
        portwarden_table::FEATURE_LEVEL_MIN
    )]
    TooOld { peer: NodeId, known: u32 },
    #[error("cannot create the cluster: {0}")]
    Raft(String),
}
