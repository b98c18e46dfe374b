//! `portwarden snapshot`: saves backups, inspects them, and creates a new cluster from one.
//!
//! A backup is one file with the complete state of the cluster: workers, allocations and leases.
//! `restore` does not change a running cluster. It writes a data directory, from which the first
//! node of a new cluster starts.

use std::fs::File;
use std::io::BufWriter;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use itertools::Itertools as _;
use portwarden_client::{BackupError, BackupSummary};
use portwarden_daemon::backup_files::{self, ScheduledBackup, check_destination, read_backup};
use portwarden_daemon::paths;
use portwarden_daemon::restore::{Created, NewCluster, Summary, check_cluster_is_down, is_of_up};
use portwarden_proto::v1;
use serde::Serialize;
use tempfile::NamedTempFile;

use crate::error::usage;
use crate::globals::Globals;
use crate::output;

#[derive(Debug, clap::Subcommand)]
#[command(after_long_help = "Examples:
  portwarden snapshot save backup.snap
  portwarden snapshot inspect backup.snap
  portwarden snapshot restore backup.snap --data-dir ./n1 --id 1 \\
    --initial-cluster 1=10.0.0.1:7701")]
pub enum Args {
    /// Save a backup of the running cluster to a file
    #[command(after_long_help = "Examples:
  portwarden snapshot save backup.snap
  portwarden snapshot save backup.snap --history

The backup contains every change that was acknowledged before the command
started. Any node can serve it. The file appears under its name only after it is
complete and checked.")]
    Save {
        /// Path of the backup; only an earlier backup there is replaced
        file: PathBuf,
        /// Include the history
        #[arg(long)]
        history: bool,
    },
    /// Check a backup, and show a summary of its contents
    #[command(after_long_help = "Examples:
  portwarden snapshot inspect backup.snap
  portwarden snapshot inspect backup.snap -o json
  portwarden snapshot inspect /var/lib/portwarden/backups

For a directory, the command lists the scheduled backups in it, the oldest
first. The list includes damaged ones.")]
    Inspect {
        /// Path of the backup file, or a --backup-dir to list
        file: PathBuf,
    },
    /// Create the data directory of the first node of a new cluster from a backup
    #[command(override_usage = RESTORE_USAGE, after_long_help = RESTORE_HELP)]
    Restore {
        /// Backup file; for a --backup-dir, its newest one
        file: PathBuf,
        #[command(flatten)]
        cluster: NewCluster,
        /// Replace the old cluster; clients of the new one then refuse it. Omit this for a
        /// rehearsal
        #[arg(long)]
        replace: bool,
        /// Replace it even if one of its members may still run
        #[arg(long, requires = "replace")]
        force: bool,
    },
}

const RESTORE_USAGE: &str = "\
portwarden snapshot restore [OPTIONS] --data-dir <DIR> --id <ID>
         --initial-cluster <LIST> <FILE>";

const RESTORE_HELP: &str = "\
Examples:
  # A new cluster of one node
  portwarden snapshot restore backup.snap --data-dir ./n1 --id 1 \\
    --initial-cluster 1=127.0.0.1:7701
  portwarden serve --id 1 --data-dir ./n1 --initial-cluster 1=127.0.0.1:7701

  # A new cluster of three nodes: restore the node with the lowest id; start the
  # others with the same list and empty directories
  portwarden snapshot restore backup.snap --data-dir ./n1 --id 1 \\
    --initial-cluster 1=10.0.0.1:7701,2=10.0.0.2:7701,3=10.0.0.3:7701

The backup does not contain allocations that were made after it. So every worker
is UNVERIFIED at first: it keeps its allocations, but gets no new ones until its
agent has checked its ports and GPUs, or until `portwarden worker verify`.

The new cluster refuses the fencing tokens of the old one. To get its new token,
an instance retries its allocate request with the same uid. Access tokens are not
restored either: begin with `portwarden token bootstrap`.

If the new cluster takes over, stop the old one permanently, and pass --replace.
Without it, the restore is a rehearsal, and clients keep using the old cluster.

--replace is refused while the address of an old member accepts connections,
unless the node there is empty or of an unrelated cluster. With TLS, that
check needs --ca, --cert and --key of a node.

For a cluster of `portwarden up`, use `portwarden up --restore FILE` instead.";

pub async fn run(args: Args, globals: Globals) -> anyhow::Result<()> {
    match args {
        Args::Save { file, history } => save(&file, history, globals).await,
        Args::Inspect { file } if file.is_dir() => list(&file, &globals),
        Args::Inspect { file } => {
            let summary = Inspection::of(&file)?;
            output::print(globals.output, &summary, || text(&summary))
        }
        Args::Restore { file, cluster, replace, force } => {
            let backup = read_backup(&file)?;
            if replace && !force {
                check_cluster_is_down(&backup, globals.tls()?).await?;
            }
            print_created(&cluster, &cluster.restore(&backup, replace)?, globals)
        }
    }
}

/// Lists the scheduled backups in a directory. The container image has no `ls` for that.
fn list(dir: &Path, globals: &Globals) -> anyhow::Result<()> {
    let backups = ScheduledBackup::list(dir)?;
    let line = |backup: &ScheduledBackup| {
        let written_at = output::timestamp(backup.written_at_ms);
        format!("{written_at}  {:>9}  {}", output::bytes(backup.bytes), backup.file.display())
    };
    output::print(globals.output, &backups, || backups.iter().map(line).join("\n"))
}

/// Downloads a backup into a temporary file next to `file`, checks it, and renames it.
///
/// If the connection breaks, the client starts again with another node and a new temporary file.
async fn save(file: &Path, history: bool, globals: Globals) -> anyhow::Result<()> {
    let dir = paths::parent(file);
    let cannot = |error: std::io::Error| usage(format!("{}: {error}", file.display()));
    if file == Path::new("-") {
        return Err(usage("-: a backup cannot go to stdout; pass the path of a file"));
    }
    check_destination(file)?;
    // A rename needs the same file system. Check that the directory is writable before the download
    // starts.
    NamedTempFile::new_in(dir).map_err(cannot)?;

    let client = globals.admin_client().await?;
    let bar = output::progress_bar("saving {bytes} ({bytes_per_sec})", 0);
    let fresh = || NamedTempFile::new_in(dir).map(BufWriter::new);
    let progress = |copied: BackupSummary| bar.set_position(copied.bytes);
    let saved = client.backup(v1::SnapshotRequest { history }, fresh, progress).await;
    bar.finish_and_clear();
    let (out, _) = saved.map_err(|error| match error {
        BackupError::Client(error) => error.into(),
        BackupError::Write(error) => anyhow::anyhow!("{}: {error}", file.display()),
    })?;

    let temp = out.into_inner().map_err(|error| error.into_error())?;
    temp.as_file().sync_all()?;
    // This detects an incomplete or damaged file now, and not when somebody needs it.
    let summary = Inspection::of(temp.path())?;
    check_destination(file)?;
    temp.persist(file)?;
    File::open(dir)?.sync_all()?;

    output::print(globals.output, &summary, || {
        let revision = summary.content.revision;
        format!("saved {} at revision {revision}\n\n{}", file.display(), text(&summary))
    })
}

/// Tells the operator where a new cluster comes from, and what it means for the old one.
pub(crate) fn note_origin(created: &Created) {
    if let Some(backup) = &created.backup {
        output::note(&format!("restored the backup {backup}"));
        output::note(
            "a restore drops all access tokens, because some may have been revoked since the \
             backup: give each scheduler and each other client a new one",
        );
    }
    if !created.access_tokens.is_empty() {
        output::note(&format!(
            "the new cluster keeps the access tokens {}. Join tokens are no longer valid",
            created.access_tokens.join(", ")
        ));
    }
    if created.needs_confirmation {
        output::note(
            "the newest revocations may be lost, so clients with a token or a certificate get no \
             new grants yet. Once the cluster runs, pass those that are still valid to `portwarden \
             recover --confirm NAME...`, or use --confirm-all",
        );
    }

    output::note(&match &created.replaces {
        Some(old) => format!(
            "the nodes of the old cluster {old} must stay off: move their data directories away \
             before they can start. Clients and agents refuse them after their first response from \
             the new cluster, but nothing can keep a majority of the old nodes from granting the \
             same ports and GPUs to other clients"
        ),
        None => "this restore is a rehearsal, so clients still accept the old cluster; if the new \
                 one is to take over, restore it with --replace instead"
            .into(),
    });
}

/// Prints a new cluster, and the commands for the next steps.
pub(crate) fn print_created(
    cluster: &NewCluster,
    created: &Created,
    globals: Globals,
) -> anyhow::Result<()> {
    note_origin(created);
    output::print(globals.output, created, || {
        let NewCluster { data_dir, id, initial_cluster } = cluster;
        let Created { cluster_id, workers, allocations, .. } = created;
        let dir = data_dir.display();
        let peer = &initial_cluster.0[id];

        // If the peer address is not on loopback, suggest to listen for clients on the same host,
        // with TLS.
        let host = peer.rsplit_once(':').map_or(peer.as_str(), |(host, _)| host);
        let addr = peer.parse::<SocketAddr>();
        let here = host == "localhost" || addr.is_ok_and(|addr| addr.ip().is_loopback());
        let beyond = if here {
            String::new()
        } else {
            format!(" --listen {host}:7601 --ca ca.crt --cert NAME.crt --key NAME.key")
        };
        let start = if is_of_up(&cluster.data_dir) {
            format!("up --data-dir {dir}")
        } else {
            format!(
                "serve --id {id} --data-dir {dir} --listen-peer {peer}{beyond} --initial-cluster \
                 {initial_cluster}"
            )
        };

        format!(
            "created cluster {cluster_id} in {dir}, with {workers} workers and {allocations} \
             allocations\n\nNext:\n  portwarden {start}\n  portwarden worker verify --all    # for \
             workers that no agent can check\n\nWorkers accept no new allocations until they are \
             verified."
        )
    })
}

/// The JSON of `save` and `inspect`.
#[derive(Serialize)]
struct Inspection {
    #[serde(flatten)]
    content: Summary,
    /// `None` if the backup does not record its time.
    written_at_ms: Option<u64>,
}

impl Inspection {
    fn of(file: &Path) -> anyhow::Result<Inspection> {
        let content = Summary::read(file)?;
        Ok(Inspection { content, written_at_ms: backup_files::written_at_ms(file) })
    }
}

fn text(Inspection { content: summary, written_at_ms }: &Inspection) -> String {
    let written = written_at_ms.map_or("unknown".into(), output::timestamp);
    let Summary { cluster_id, revision, log_index, workers, allocations, leases, .. } = summary;
    let members = summary.members.iter().map(|m| format!("{}={}", m.id, m.peer)).join(",");
    let history = Some(summary.history_bytes).filter(|bytes| *bytes > 0).map(output::bytes);

    format!(
        "cluster:      {cluster_id}\n\
         written:      {written}\n\
         members:      {members}\n\
         revision:     {revision}\n\
         log index:    {log_index}\n\
         workers:      {workers}\n\
         allocations:  {allocations}\n\
         leases:       {leases}\n\
         history:      {}\n\
         format:       {}, feature level {}\n\
         size:         {}\n\
         checksums and invariants hold",
        history.unwrap_or("none".into()),
        summary.format,
        summary.feature_level,
        output::bytes(summary.bytes),
    )
}
