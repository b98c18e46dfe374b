//! Creates the data directory of the first node of a new cluster, from a backup or from a surviving
//! node (decision 9).
//!
//! - The new cluster has its own id, so that nodes of the old one cannot connect to it.
//! - Allocations that were made later are missing. So each worker is `UNVERIFIED`, and grants
//!   nothing until its agent has reported or an operator has verified it.
//! - Later revocations are missing too. So the credentials of clients are unconfirmed.
//! - Unless a restore is a rehearsal, the new cluster records the old one as its predecessor
//!   (decision 35).

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::Context as _;
use itertools::Itertools as _;
use portwarden_client::{ClientTls, replaced_clusters_dir};
use portwarden_listener::tls::TlsFiles;
use portwarden_raft::{
    Backup, NodeId, PanickedEntry, RestoreError, Salvaged, Table, predecessor, restore, salvage,
};
use portwarden_server::history::{recover_history, restore_history};
use portwarden_server::{Credentials, wall_clock};
use portwarden_storage::codec::Position;
use portwarden_storage::{DataDir, Staging, StoreError, replaced_dir, successor_dir};
use portwarden_table::{Predecessor, State, Worker, WorkerPhase};
use serde::Serialize;

use crate::backup_files::{BackupOrigin, read_backup};
use crate::error::{conflict, usage};
use crate::old_members::{OldMember, Presence, describe_alive, probe_all};
use crate::owner::become_owner;
use crate::parse::InitialCluster;
use crate::up_toml::UpToml;

/// A restore finishes despite this error, because the cluster can run without its history.
const HISTORY_MISSING: &str = "the new data directory has the table, but not all of the history";

// The flags that describe the new cluster.
#[derive(Debug, clap::Args)]
pub struct NewCluster {
    /// New data directory for the first node of the new cluster; it must be empty or not exist
    #[arg(long, value_name = "DIR")]
    pub data_dir: PathBuf,
    /// Id of the first node: the lowest id in --initial-cluster
    #[arg(long)]
    pub id: NodeId,
    /// Nodes of the new cluster; ids and peer addresses, as in 1=HOST:PORT,2=HOST:PORT,3=HOST:PORT
    #[arg(long, value_name = "LIST")]
    pub initial_cluster: InitialCluster,
}

/// The JSON of `snapshot restore` and `recover`.
#[derive(Serialize)]
pub struct Created {
    pub cluster_id: String,
    pub data_dir: PathBuf,
    pub revision: u64,
    pub workers: usize,
    pub allocations: usize,
    /// The id of the old cluster. `None` for a rehearsal.
    pub replaces: Option<String>,
    /// The directory with the old log and snapshots, after a recovery in place.
    pub old_data: Option<PathBuf>,
    /// `None` after a recovery.
    pub backup: Option<BackupOrigin>,
    /// The names of the access tokens that stay.
    pub access_tokens: Vec<String>,
    /// An operator must confirm the tokens or the certificates of clients.
    pub needs_confirmation: bool,
}

impl NewCluster {
    /// Creates the cluster from a backup. Unless it `replaces` the old cluster, it is a rehearsal.
    /// Root continues as the owner of the directory.
    pub fn restore(&self, backup: &Backup, replaces: bool) -> anyhow::Result<Created> {
        // The owner of the directory may be unable to reach the file.
        let origin = BackupOrigin::of(&backup.file)?;
        become_owner(&self.data_dir)?;

        let members = backup.file.head().membership.nodes.values();
        let state = if replaces {
            backup.state.successor(predecessor(members.clone()), wall_clock())
        } else {
            backup.state.restored(wall_clock())
        };
        let state =
            state.with_unconfirmed_credentials(had_client_certificates(&backup.state, members));
        let (created, staging) = self.stage(state)?;
        let history = restore_history(&backup.file, &staging.path());
        staging.finish()?;
        history.context(HISTORY_MISSING)?;
        Ok(Created { backup: Some(origin), ..created })
    }

    /// Creates the cluster from a surviving node. A machine of `up` keeps its settings and its
    /// certificates.
    pub fn recover(&self, survivor: &Survivor) -> anyhow::Result<Created> {
        let (created, staging) = self.stage(survivor.recovered_state())?;
        let history = recover_history(survivor.data.path(), &staging.path());
        staging.finish()?;

        UpToml::copy_with_credentials(survivor.data.path(), &self.data_dir)?;
        UpToml::forget_other_machines(&self.data_dir)?;
        history.context(HISTORY_MISSING)?;
        Ok(created)
    }

    /// Writes the table of the new cluster. No node starts on it before [`Staging::finish`].
    fn stage(&self, state: State) -> anyhow::Result<(Created, Staging)> {
        let NewCluster { data_dir, id, initial_cluster } = self;
        if initial_cluster.0.keys().next() != Some(id) {
            return Err(usage(format!(
                "--id: {id} must be the lowest id in --initial-cluster {initial_cluster}. This \
                 node creates the cluster; start the others with empty directories"
            )));
        }

        let replaces = state.predecessors().first().map(|old| old.cluster_id.clone());
        let revision = state.revision.0;
        let (workers, allocations) = (state.worker_count(), state.allocation_count());
        let tokens = state.access_tokens().iter();
        let access_tokens = tokens.map(|token| token.principal.name.to_string()).collect();
        let needs_confirmation =
            !state.access_tokens().is_empty() || state.has_only_unconfirmed_certificates();

        let (cluster_id, staging) =
            restore(state, data_dir, *id, &initial_cluster.0).map_err(|error| match error {
                RestoreError::NotEmpty { .. } => conflict(error.to_string()),
                error => error.into(),
            })?;

        let created = Created {
            cluster_id,
            data_dir: data_dir.clone(),
            revision,
            workers,
            allocations,
            replaces,
            old_data: None,
            backup: None,
            access_tokens,
            needs_confirmation,
        };
        Ok((created, staging))
    }
}

/// Whether `portwarden up` starts this data directory, and not `portwarden serve`.
pub fn is_of_up(data_dir: &Path) -> bool {
    UpToml::exists(data_dir)
}

/// Whether clients could use certificates in the old cluster. A cluster with records accepts only
/// those of its machines.
fn had_client_certificates<'a>(
    old: &State,
    mut members: impl Iterator<Item = &'a portwarden_raft::Member>,
) -> bool {
    members.any(|member| !member.certificate.is_empty()) && !old.certificates().has_records()
}

/// Fails while a member in a backup may still run. Silence does not count, because it is normal for
/// a machine that was lost.
pub async fn check_cluster_is_down(backup: &Backup, tls: Option<ClientTls>) -> anyhow::Result<()> {
    let members = probe_all(backup.file.head().membership.nodes.iter(), tls.as_ref()).await;
    let Some(alive) = describe_alive(&members) else { return Ok(()) };

    Err(conflict(format!(
        "--replace: first check whether a node has a newer log than this backup, because its \
         cluster may still run: {alive}. If `portwarden status` shows a leader, replace only the \
         lost node: `portwarden member remove`, then let a new one join. Otherwise \
         stop all nodes, and run `portwarden recover --inspect` on each. If something else \
         listens at these addresses, pass --force"
    )))
}

/// Fails if the agent of this machine has reached a successor of the cluster in its data directory.
/// A start or a second recovery of that cluster would grant the same ports and GPUs again.
pub(crate) fn check_not_replaced(data_dir: &Path) -> anyhow::Result<()> {
    let Some(id) = DataDir::cluster_of(data_dir) else { return Ok(()) };
    let file = replaced_clusters_dir(data_dir).join(&id);
    if file.try_exists()? {
        return Err(conflict(format!(
            "a recovery or a restore has replaced cluster {id}: move {} away, and let this machine \
             join the new cluster. To use the old one again, stop the new one permanently, and \
             delete {}",
            data_dir.display(),
            file.display()
        )));
    }
    Ok(())
}

/// A stopped node of a cluster that has lost its quorum.
pub struct Survivor {
    /// Its lock keeps the node from starting during the recovery.
    data: DataDir,
    pub id: NodeId,
    /// The state after all entries of the log. The last entries may not be committed. They are
    /// applied anyway, because some of them may have been acknowledged.
    pub table: Table,
    last: Option<Position>,
    /// The first entry that panics. The table then ends before it.
    pub panicked: Option<PanickedEntry>,
}

impl Survivor {
    /// Locks and reads a data directory. Root continues as its owner.
    pub fn read(dir: &Path) -> anyhow::Result<Survivor> {
        become_owner(dir)?;
        let id = DataDir::owner(dir).map_err(|error| usage(error.to_string()))?;
        check_not_replaced(dir)?;
        let data = DataDir::open(dir, id).map_err(|error| match error {
            StoreError::RetiredData { .. } => usage(error.to_string()),
            error => error.into(),
        })?;
        let Salvaged { table, last, panicked } = salvage(&data)?;
        Ok(Survivor { data, id, table, last, panicked })
    }

    /// Like [`Survivor::read`], for a recovery in place.
    pub fn read_own(dir: &Path) -> anyhow::Result<Survivor> {
        if let Some(pid) = DataDir::holder(dir) {
            return Err(conflict(format!(
                "{} is in use by process {pid}: first stop it, with `portwarden down`",
                dir.display()
            )));
        }

        become_owner(dir)?;

        // A user who cannot enter the directory sees only the owner of the directory itself.
        let owner = match DataDir::unix_user(dir) {
            Err(error) if error.kind() == ErrorKind::PermissionDenied => {
                dir.metadata().map(|dir| dir.uid())
            }
            owner => owner,
        };
        if let Ok(owner) = owner
            && owner != rustix::process::geteuid().as_raw()
        {
            return Err(usage(format!(
                "the data in {} belongs to the user with the id {owner}, whose node could not use \
                 the new files: run this command as that user, for example with `sudo -u \
                 '#{owner}'`",
                dir.display()
            )));
        }
        Survivor::read(dir)
    }

    /// Makes this node the only member of a new cluster. It keeps its directory, its id and its
    /// address, so the command that started the old cluster starts the new one.
    pub async fn recover_in_place(self) -> anyhow::Result<Created> {
        let id = self.id;
        let data_dir = self.data.path().to_path_buf();
        let Some(member) = self.table.membership.membership().get_node(&id) else {
            return Err(conflict(format!(
                "{} does not belong to a member of a cluster: run this command on a machine with a \
                 node",
                data_dir.display()
            )));
        };
        let old_data = Some(replaced_dir(&data_dir, &member.cluster_id));
        let initial_cluster = InitialCluster([(id, member.peer.clone())].into());
        let successor = NewCluster { data_dir: successor_dir(&data_dir), id, initial_cluster };

        // An interrupted recovery may have left an incomplete successor.
        if successor.data_dir.try_exists()? {
            std::fs::remove_dir_all(&successor.data_dir)
                .with_context(|| format!("cannot remove {}", successor.data_dir.display()))?;
        }

        UpToml::forget_other_machines(&data_dir)?;
        let (created, staging) = successor.stage(self.recovered_state())?;
        staging.finish()?;
        // Opening the directory moves the successor into place.
        self.data.close().await;
        DataDir::open(&data_dir, id)?;
        Ok(Created { data_dir, old_data, ..created })
    }

    fn recovered_state(&self) -> State {
        let Table { state, membership, .. } = &self.table;
        let has_certificates =
            had_client_certificates(state, membership.nodes().map(|(_, member)| member));
        state.recovered(self.cluster(), wall_clock()).with_unconfirmed_credentials(has_certificates)
    }

    fn cluster(&self) -> Predecessor {
        predecessor(self.table.membership.nodes().map(|(_, member)| member))
    }

    pub fn log_end(&self) -> LogEnd {
        let last = self.last;
        LogEnd {
            cluster_id: self.cluster().cluster_id,
            node: self.id,
            term: last.map_or(0, |last| last.term),
            leader: last.map_or(0, |last| last.node),
            index: last.map_or(0, |last| last.index),
            revision: self.table.state.revision.0,
            panics_at: self.panicked.as_ref().map(|entry| entry.index),
        }
    }

    /// Fails while another member may have a newer log: it accepts connections, or it is one of
    /// enough silent voters to form a quorum with this node.
    pub async fn check_others_are_down(&self, tls: Option<ClientTls>) -> anyhow::Result<()> {
        let tls = self.tls_of_up().or(tls);
        let membership = self.table.membership.membership();
        let others = membership.nodes().filter(|(id, _)| **id != self.id);
        let others = probe_all(others, tls.as_ref()).await;

        let (found, force_if) = if let Some(alive) = describe_alive(&others) {
            (alive, "something else listens at these addresses")
        } else if let Some(silent) = describe_silent_quorum(&others, membership.get_joint_config())
        {
            (silent, "you are sure that these machines are off")
        } else {
            return Ok(());
        };
        Err(conflict(format!(
            "first find the survivor with the newest log: stop each one, run `portwarden recover \
             --inspect` there, and recover only from the newest. The log of node {} ends at {}, \
             and other members may still run: {found}. If a majority of the voters has its data, \
             start them instead: then nothing is lost. If {force_if}, pass --force",
            self.id,
            self.log_end()
        )))
    }

    /// The certificate of the node, if `portwarden up` has stored one in its directory.
    fn tls_of_up(&self) -> Option<ClientTls> {
        let TlsFiles { ca, cert, key } = Credentials::new(self.data.path()).of_node();
        ClientTls::load(ca, Some((cert, key))).ok()
    }
}

/// Describes the silent voters, if they could form a quorum with the survivor. There are two sets
/// of voters during a change of the membership, and either may be in effect.
fn describe_silent_quorum(others: &[OldMember], configs: &[BTreeSet<NodeId>]) -> Option<String> {
    configs.iter().find_map(|voters| {
        let silent = others
            .iter()
            .filter(|member| member.presence == Presence::Silent && voters.contains(&member.id))
            .map(|member| format!("node {} at {} is silent", member.id, member.peer))
            .collect_vec();
        let is_quorum = !silent.is_empty() && (silent.len() + 1) * 2 > voters.len();
        is_quorum.then(|| silent.join(", "))
    })
}

/// The last log entry of a node, and the JSON of `recover --inspect`. The newest log has the
/// highest term, then leader, then index.
#[derive(Serialize, derive_more::Display)]
#[display("term {term}, leader {leader}, index {index}")]
pub struct LogEnd {
    pub cluster_id: String,
    pub node: NodeId,
    pub term: u64,
    pub leader: NodeId,
    pub index: u64,
    /// The revision that a recovery from this node would keep.
    pub revision: u64,
    /// The index of the first entry that panics.
    pub panics_at: Option<u64>,
}

/// The JSON of `snapshot inspect` and `snapshot save`.
#[derive(Debug, Serialize)]
pub struct Summary {
    pub cluster_id: String,
    pub format: u8,
    pub feature_level: u32,
    pub revision: u64,
    pub log_index: u64,
    pub workers: u64,
    pub unverified_workers: u64,
    pub allocations: u64,
    pub leases: u64,
    pub members: Vec<Member>,
    pub bytes: u64,
    pub history_bytes: u64,
}

#[derive(Debug, Serialize)]
pub struct Member {
    pub id: u64,
    pub peer: String,
}

impl Summary {
    /// Reads and checks a backup.
    pub fn read(file: &Path) -> anyhow::Result<Summary> {
        let backup = read_backup(file)?;
        let head = backup.file.head();
        let state = &backup.state;
        let members = head.membership.nodes.iter();
        let unverified = |w: &&Arc<Worker>| w.phase == WorkerPhase::Unverified;

        Ok(Summary {
            cluster_id: backup.cluster_id().to_string(),
            format: portwarden_storage::codec::VERSION,
            feature_level: backup.file.feature_level()?,
            revision: state.revision.0,
            log_index: head.last.map_or(0, |at| at.index),
            workers: state.worker_count() as u64,
            unverified_workers: state.workers_after(None).filter(unverified).count() as u64,
            allocations: state.allocation_count() as u64,
            leases: state.lease_count() as u64,
            members: members.map(|(&id, node)| Member { id, peer: node.peer.clone() }).collect(),
            bytes: backup.file.length_bytes(),
            history_bytes: backup.file.history_bytes(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_silent_voters_count_for_a_quorum_with_the_survivor() {
        let is_quorum = |silent: &[NodeId], configs: &[BTreeSet<NodeId>]| {
            let member = |id| OldMember { id, peer: String::new(), presence: Presence::Silent };
            let others = silent.iter().copied().map(member).collect_vec();
            describe_silent_quorum(&others, configs).is_some()
        };
        let voters = |count| BTreeSet::from_iter(1..=count);

        assert!(is_quorum(&[2], &[voters(3)]));
        assert!(is_quorum(&[2, 3], &[voters(5)]));
        assert!(is_quorum(&[2], &[voters(4), voters(3)]));
        assert!(!is_quorum(&[2, 6], &[voters(5)]), "node 6 is a spare");
        assert!(!is_quorum(&[], &[voters(1)]));
    }
}
