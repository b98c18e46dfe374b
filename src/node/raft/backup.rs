//! Backups of the table, and new clusters from a backup.
//!
//! A backup is a snapshot file: it has the same blocks and checksums, and the membership of its
//! cluster.
//!
//! [`restore`] turns a table into the data directory of the first node of a new cluster. The
//! directory has:
//!
//! - a new cluster id,
//! - a snapshot of the table, which the caller has prepared for a [new
//!   cluster](table::State::restored),
//! - an empty log that continues after the snapshot,
//! - the members of the new cluster. All except this node are pending until they join.
//!
//! If a cluster has permanently lost most of its nodes, [`salvage`] reads the table from the data
//! directory of a survivor.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{self, Write};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use portwarden_storage::codec::{Ballot, Member, MembershipRecord, Position, SnapshotHead};
use portwarden_storage::{self as storage, DataDir, SnapshotFile, Staging, StoreError};
use portwarden_table::{
    self as table, Applied, Command, Event, Origin, Predecessor, PredecessorNode,
};

use super::convert;
use super::panicked_entry::PanickedEntry;
use super::state_machine::{ApplyError, ApplyObserver, StateMachine, Table};
use super::types::{NodeId, SnapshotMeta};

/// The log index of a restored table. Only a quorum of the new cluster can commit a later entry.
pub const RESTORED_INDEX: u64 = 1;

/// Writes a backup of the table to `out`, with the membership of its cluster, these blocks of the
/// history, and the Unix time.
pub fn write_backup(
    table: &Table,
    history: impl Iterator<Item = io::Result<Vec<u8>>>,
    now: table::Millis,
    out: &mut impl Write,
) -> io::Result<()> {
    let last_membership = table.membership.clone();
    let meta = SnapshotMeta { last_log_id: table.applied, last_membership };
    storage::write_backup(out, &convert::head(&meta), &table.state, history, now)
}

/// The content of a backup. All checksums and invariants were checked.
#[derive(Debug)]
pub struct Backup {
    pub file: SnapshotFile,
    pub state: table::State,
}

impl Backup {
    pub fn read(path: &Path) -> Result<Backup, RestoreError> {
        let read = || {
            let file = SnapshotFile::read(path)?;
            Ok(Backup { state: file.load_for_restore()?, file })
        };
        read().map_err(|error| match error {
            StoreError::Damaged { path, what } => RestoreError::Unusable { path, what },
            other => other.into(),
        })
    }

    /// The id of the cluster from which the backup is. Empty if the file has no members.
    pub fn cluster_id(&self) -> &str {
        self.file.head().membership.nodes.values().next().map_or("", |member| &member.cluster_id)
    }
}

/// Describes the cluster with these members, for the table of its
/// [successor](table::State::successor).
pub fn predecessor<'a>(members: impl Iterator<Item = &'a Member>) -> Predecessor {
    let mut members = members.peekable();
    let cluster_id = members.peek().map(|member| member.cluster_id.clone()).unwrap_or_default();
    let node = |member: &Member| PredecessorNode {
        peer: member.peer.clone(),
        fingerprint: member.fingerprint,
    };
    Predecessor { cluster_id, nodes: members.map(node).collect() }
}

/// Why a data directory could not be created.
#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error("{} is not a complete backup: {what}; use another file", .path.display())]
    Unusable { path: PathBuf, what: String },
    #[error(
        "{} is not empty, because it contains {}: restore into a new or empty directory",
        .dir.display(),
        .found.display()
    )]
    NotEmpty { dir: PathBuf, found: PathBuf },
    #[error("{}: {what}: {source}", .path.display())]
    Io { path: PathBuf, what: &'static str, source: io::Error },
}

/// Creates the data directory `dir` for node `id`, which can bootstrap a new cluster with this
/// table. `members` are the peer addresses of all nodes of the new cluster. The caller must have
/// prepared the table for a [new cluster](table::State::restored).
///
/// Returns the id of the new cluster, and the unfinished directory. The caller can add the history,
/// and must then call [`Staging::finish`].
///
/// An existing directory is filled and not replaced, because it can be a mount point.
pub fn restore(
    state: table::State,
    dir: &Path,
    id: NodeId,
    members: &BTreeMap<NodeId, String>,
) -> Result<(String, Staging), RestoreError> {
    let io = |what| move |source| RestoreError::Io { path: dir.to_path_buf(), what, source };

    storage::secure_dir(dir)?;
    if let Some(name) = Staging::obstacle(dir)? {
        return Err(RestoreError::NotEmpty { dir: dir.to_path_buf(), found: name.into() });
    }

    // Other users must not read the table. A directory of another owner, such as a volume of
    // Kubernetes, keeps the mode that its owner has chosen.
    if let Err(error) = fs::set_permissions(dir, fs::Permissions::from_mode(0o700))
        && error.kind() != io::ErrorKind::PermissionDenied
    {
        return Err(io("cannot make the directory private")(error));
    }

    let staging = Staging::begin(dir)?;
    let cluster = fill(state, &staging.path(), id, members)?;
    Ok((cluster, staging))
}

fn fill(
    state: table::State,
    dir: &Path,
    id: NodeId,
    members: &BTreeMap<NodeId, String>,
) -> Result<String, StoreError> {
    let data = DataDir::open(dir, id)?;
    let cluster = futures::executor::block_on(restore_into(&data, state, members))?;
    futures::executor::block_on(data.close());
    Ok(cluster)
}

/// Fills an empty data directory. [`restore`] describes the content.
pub async fn restore_into(
    data: &DataDir,
    mut state: table::State,
    members: &BTreeMap<NodeId, String>,
) -> Result<String, StoreError> {
    let id = data.node_id();
    let cluster = uuid::Uuid::new_v4().to_string();
    data.set_cluster_id(&cluster)?;

    let record = |(member, peer): (&NodeId, &String)| {
        let incarnation = if *member == id { data.incarnation() } else { "" };
        let record = Member {
            cluster_id: cluster.clone(),
            peer: peer.clone(),
            client: String::new(),
            incarnation: incarnation.into(),
            // The snapshot has the feature level.
            begins_at_level: 0,
            fingerprint: None,
            certificate: String::new(),
        };
        (*member, record)
    };

    let at = Position { term: 1, node: id, index: RESTORED_INDEX };
    let head = SnapshotHead {
        last: Some(at),
        membership_at: Some(at),
        membership: MembershipRecord {
            configs: vec![BTreeSet::from_iter(members.keys().copied())],
            nodes: members.iter().map(record).collect(),
        },
    };
    for (member, record) in &head.membership.nodes {
        state.remember_member(*member, &record.incarnation);
    }
    data.snapshots()?.write(&head, &state)?;

    let log = data.log()?;
    log.purge(at);
    // The first leader will have a later term. This returns once everything is on the disk.
    let ballot = Ballot { term: at.term, node: id, committed: true };
    log.save_vote(ballot).await;
    Ok(cluster)
}

/// Ignores all events.
pub(super) struct NoObserver;

impl ApplyObserver for NoObserver {
    fn applied(&self, _: &Origin, _: &Command, _: &Applied, _: &[Event]) {}
}

/// The content of the data directory of a stopped node.
#[derive(Debug)]
pub struct Salvaged {
    pub table: Table,
    /// The last entry of the log or of the snapshot.
    pub last: Option<Position>,
    /// The first entry that panics. The table has neither this entry nor a later one.
    pub panicked: Option<PanickedEntry>,
}

/// Reads the table from the data directory of a stopped node. It has the newest snapshot and every
/// log entry, including those that were not committed. So it has every acknowledged change that
/// this node received, but none that only other nodes have.
pub fn salvage(data: &DataDir) -> Result<Salvaged, StoreError> {
    let mut end = u64::MAX;
    let mut panicked = None;
    let table = loop {
        match replay(data, end) {
            Ok(table) => break table,
            Err(ApplyError::Store(error)) => return Err(error),
            // The panic has spoilt the table, so the replay begins again.
            Err(ApplyError::Panicked(entry)) => {
                end = entry.index;
                panicked = Some(entry);
            }
        }
    };

    let (_, last_in_log) = data.log()?.bounds();
    let last = if panicked.is_some() {
        last_in_log
    } else {
        table.applied.as_ref().map(convert::position)
    };
    Ok(Salvaged { table, last, panicked })
}

/// Loads the newest snapshot, and applies the log entries before the index `end`.
fn replay(data: &DataDir, end: u64) -> Result<Table, ApplyError> {
    let log = data.log()?;
    let (mut machine, view) = StateMachine::open(data.snapshots()?, Arc::new(NoObserver))?;
    let mut next = view.table().applied.map_or(0, |at| at.index + 1);
    while next < end {
        let records = log.read(next..end, SALVAGE_BYTES)?;
        let Some(last) = records.last() else { break };
        next = last.at.index + 1;
        for record in &records {
            let entry = convert::entry(record)
                .map_err(|error| StoreError::damaged(data.path(), error.to_string()))?;
            machine.apply_offline(&entry)?;
        }
    }
    Ok(Table::clone(&view.table()))
}

/// Maximum size of the log entries that are read at once.
const SALVAGE_BYTES: usize = 16 << 20;
