//! Backups of the whole table: on request as a stream, and on a schedule as files.
//!
//! A backup contains this node's own copy of the table at one moment. Taking the copy costs O(1),
//! and writing it does not delay other work.
//!
//! A scheduled backup is written under a temporary name, and renamed once it is complete and on
//! disk. Only then are the oldest backups deleted. If the table has not changed since the last
//! backup, none is written.
//!
//! Each node writes its own backups, also at each start, and several nodes can share a directory.
//! So an interval can have several backups, of which all but the newest are deleted first.

use std::collections::BTreeSet;
use std::io::{self, Write};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use fail::fail_point;
use metrics::{counter, gauge};
use parking_lot::Mutex;
use portwarden_proto::v1;
use portwarden_raft::{self as raft, NodeId, Table};
use portwarden_storage::BackupPlace;
use portwarden_table::Revision;
use tempfile::NamedTempFile;
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, mpsc};
use tokio::task::spawn_blocking;
use tokio::time::timeout;
use tracing::{error, info};

use crate::common::config::BackupPlan;
use crate::common::outcome::{CallError, RETRY_AFTER};
use crate::common::problem::Problem;
use crate::common::ticks::ticks;
use crate::common::wall_clock::wall_clock;
use crate::history::History;
use crate::replica::Replica;

/// Size of one piece of a streamed backup. A client sees progress only in whole pieces, so they
/// must be small enough for a slow link.
const CHUNK_BYTES: usize = 16 << 10;
/// Maximum number of pieces that wait for the reader.
const CHUNKS_AHEAD: usize = 64;
/// Maximum number of backups that clients read at the same time. Each uses a thread, and keeps its
/// copy of the table in memory.
const READ_AT_ONCE_MAX: usize = 4;
/// A streamed backup is cancelled if its reader takes no piece for this long.
const SEND_TIMEOUT: Duration = Duration::from_secs(30);

/// The pieces of a streamed backup. An error ends the stream.
pub type Pieces = mpsc::Receiver<io::Result<Vec<u8>>>;

/// Writes a backup into a channel, piece by piece. It runs on a thread that may block. Writing
/// fails if the reader has gone or takes no piece for [`SEND_TIMEOUT`].
struct ChunkWriter {
    piece: Vec<u8>,
    out: mpsc::Sender<io::Result<Vec<u8>>>,
}

impl ChunkWriter {
    fn send(&mut self) -> io::Result<()> {
        let piece = std::mem::take(&mut self.piece);
        let sent = Handle::current().block_on(timeout(SEND_TIMEOUT, self.out.send(Ok(piece))));
        let unread = || format!("no piece was read for {SEND_TIMEOUT:?}");
        sent.map_err(|_| io::Error::new(io::ErrorKind::TimedOut, unread()))?
            .map_err(|_| io::ErrorKind::BrokenPipe.into())
    }
}

impl Write for ChunkWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let taken = bytes.len().min(CHUNK_BYTES - self.piece.len());
        self.piece.extend_from_slice(&bytes[..taken]);
        if self.piece.len() == CHUNK_BYTES {
            self.send()?;
        }
        Ok(taken)
    }

    fn flush(&mut self) -> io::Result<()> {
        if self.piece.is_empty() { Ok(()) } else { self.send() }
    }
}

/// The backups that clients read from this node.
pub(crate) struct BackupStreams {
    replica: Arc<Replica>,
    history: Arc<History>,
    permits: Arc<Semaphore>,
}

impl BackupStreams {
    pub fn new(replica: Arc<Replica>, history: Arc<History>) -> BackupStreams {
        BackupStreams { replica, history, permits: Arc::new(Semaphore::new(READ_AT_ONCE_MAX)) }
    }

    /// Starts a backup of this node's current table, and with `history` of its history up to that
    /// revision. Fails if too many backups are being read.
    pub fn start(&self, history: Option<Revision>) -> Result<(Arc<Table>, Pieces), CallError> {
        let Ok(permit) = self.permits.clone().try_acquire_owned() else {
            return Err(CallError::Overloaded { retry_after: RETRY_AFTER });
        };

        let table = self.replica.table();
        let (written, now) = (table.clone(), wall_clock());
        let source = self.history.clone();
        let (out, pieces) = mpsc::channel(CHUNKS_AHEAD);
        let broken = out.clone();
        let writing = spawn_blocking(move || {
            let _permit = permit;
            fail_point!("backup-write");
            let mut writer = ChunkWriter { piece: Vec::new(), out };
            let batches = history.into_iter().flat_map(|last| source.batches(last));
            raft::write_backup(&written, batches, now, &mut writer).and_then(|()| writer.flush())
        });

        // A write error must reach the reader. A stream that simply ended would look like a
        // complete backup.
        tokio::spawn(async move {
            let written = writing.await.unwrap_or_else(|panicked| Err(io::Error::other(panicked)));
            if let Err(error) = written {
                let _ = broken.send(Err(error)).await; // fails if the reader has gone
            }
        });
        Ok((table, pieces))
    }
}

/// How often a starting node checks whether it can write its first backup.
const START_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How often a node checks the directory and its mount, even if no backup is due.
const PLACE_CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// The longest time until a failed backup is repeated, so that `status` soon shows a repair.
const RETRY_DELAY: Duration = Duration::from_secs(60);
/// After this time, `status` reports a directory that does not respond.
const DIRECTORY_TIMEOUT: Duration = Duration::from_secs(10);
/// After this time, `status` reports a backup that is still being written.
const WRITE_TIMEOUT: Duration = Duration::from_secs(300);
const PREFIX: &str = "portwarden-";
/// The end of the file name of a scheduled backup.
pub const SUFFIX: &str = ".backup";
/// The width of the revision in a file name.
const REVISION_DIGITS: usize = 20;

/// Creates the empty file for a backup. The directory may belong to another account, so a backup
/// only creates and renames files, which follows no link in it.
fn create_file(dir: &Path) -> io::Result<NamedTempFile> {
    tempfile::Builder::new().prefix(".part-").tempfile_in(dir)
}

/// Writes a backup into a new file in `dir`. The file gets its final name once it is complete.
fn write_one(
    mut temp: NamedTempFile,
    dir: &Path,
    table: &Table,
    cluster: &str,
) -> io::Result<PathBuf> {
    {
        let mut out = io::BufWriter::with_capacity(CHUNK_BYTES, temp.as_file_mut());
        raft::write_backup(table, std::iter::empty(), wall_clock(), &mut out)?;
        out.flush()?;
    }
    temp.as_file().sync_all()?;
    // The file names sort in the order of the revisions.
    let name = format!("{PREFIX}{cluster}-{:0REVISION_DIGITS$}{SUFFIX}", table.state.revision.0);
    let path = dir.join(name);
    temp.persist(&path).map_err(|error| error.error)?;
    std::fs::File::open(dir)?.sync_all()?;
    Ok(path)
}

/// Deletes all but `keep` scheduled backups of this cluster. Other files are not touched.
///
/// The newest backup of each interval has precedence. With hourly backups from 9:40, 10:20, 10:40
/// and 11:00, and `keep` = 3, the one from 10:20 is deleted.
fn retain(BackupPlan { dir, every, keep }: &BackupPlan, cluster: &str) -> io::Result<()> {
    let prefix = format!("{PREFIX}{cluster}-");
    let is_scheduled = |name: &str| {
        let revision = name.strip_prefix(&prefix).and_then(|rest| rest.strip_suffix(SUFFIX));
        revision.is_some_and(|text| text.len() == REVISION_DIGITS && text.parse::<u64>().is_ok())
    };
    // The times of the files come from one clock, even if several nodes have written them.
    let with_interval = |item: std::fs::DirEntry| {
        let name = item.file_name().into_string().ok().filter(|name| is_scheduled(name))?;
        let file = item.metadata().ok().filter(std::fs::Metadata::is_file)?;
        let time = Duration::new(file.mtime().try_into().ok()?, file.mtime_nsec().try_into().ok()?);
        Some((name, time.as_nanos() / every.as_nanos()))
    };
    let mut backups: Vec<_> = std::fs::read_dir(dir)?.flatten().filter_map(with_interval).collect();
    backups.sort();

    let mut intervals = BTreeSet::new();
    let (newest, others): (Vec<_>, Vec<_>) =
        backups.into_iter().rev().partition(|(_, interval)| intervals.insert(*interval));
    for (name, _) in newest.iter().chain(&others).skip(*keep) {
        match std::fs::remove_file(dir.join(name)) {
            // Several nodes can share the directory.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            removed => removed?,
        }
    }
    Ok(())
}

/// The state of the scheduled backups, for `status`. Clones share it.
#[derive(Clone, Default)]
pub(crate) struct BackupStatus(Arc<Mutex<Findings>>);

#[derive(Default)]
struct Findings {
    /// The result of the last check of the directory, if that has succeeded.
    place: Option<BackupPlace>,
    /// The last failure, until a backup succeeds.
    problem: Option<Problem>,
}

impl BackupStatus {
    pub fn problem(&self) -> Option<Problem> {
        self.0.lock().problem.clone()
    }

    pub fn place(&self, member: NodeId) -> Option<v1::BackupPlace> {
        self.0.lock().place.as_ref().map(|place| v1::BackupPlace {
            member,
            dir: place.dir.display().to_string(),
            mount_point: place.mount_point.display().to_string(),
            on_data_disk: place.is_on_data_disk,
        })
    }

    /// Describes a directory that the operator has chosen, and may believe to be on another disk.
    pub fn note(&self, member: NodeId) -> Option<String> {
        let place = self.0.lock().place.clone()?;
        (place.is_on_data_disk && !place.is_in_data_dir).then(|| {
            format!(
                "member {member} writes its backups to {}, on the same file system as its data",
                place.dir.display()
            )
        })
    }
}

/// Writes one scheduled backup, and deletes the oldest ones.
async fn save(
    plan: BackupPlan,
    table: Arc<Table>,
    cluster: String,
    report_hang: &impl Fn(String),
) -> io::Result<PathBuf> {
    let create = {
        let dir = plan.dir.clone();
        move || create_file(&dir)
    };
    let temp = run_blocking(create, DIRECTORY_TIMEOUT, report_hang).await?;

    let write = move || {
        let path = write_one(temp, &plan.dir, &table, &cluster)?;
        retain(&plan, &cluster)?;
        Ok(path)
    };
    run_blocking(write, WRITE_TIMEOUT, report_hang).await
}

/// Runs `work` on another thread. After `limit`, this reports a hang and keeps waiting, so that a
/// directory that hangs takes only one thread.
async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
    limit: Duration,
    report_hang: &impl Fn(String),
) -> io::Result<T> {
    let mut working = spawn_blocking(work);
    if let Ok(result) = timeout(limit, &mut working).await {
        return result?;
    }

    report_hang(format!("the file system has not finished within {} s", limit.as_secs()));
    working.await?
}

/// Writes scheduled backups while Raft runs.
pub(crate) async fn run(
    replica: Arc<Replica>,
    plan: BackupPlan,
    data_dir: PathBuf,
    status: BackupStatus,
) {
    let id = replica.id().to_string();
    let report_failure = |why: String| {
        let (member, dir) = (replica.id(), plan.dir.clone());
        let problem = Some(Problem::BackupFails { member, dir, why: why.clone() });
        if std::mem::replace(&mut status.0.lock().problem, problem.clone()) != problem {
            error!(dir = %plan.dir.display(), error = %why, "cannot write a backup");
        }
    };
    let report_lost_place = |why: String| {
        status.0.lock().place = None;
        report_failure(why);
    };
    let mut every = ticks(plan.every);
    let mut last: Option<Revision> = None;

    while replica.runs() {
        let is_due = timeout(PLACE_CHECK_INTERVAL, every.tick()).await.is_ok();

        let (dir, data_dir) = (plan.dir.clone(), data_dir.clone());
        let prepare = move || BackupPlace::prepare(&dir, &data_dir);
        let place = match run_blocking(prepare, DIRECTORY_TIMEOUT, &report_lost_place).await {
            Ok(place) => Some(place),
            Err(error) => {
                report_lost_place(error.to_string());
                counter!("portwarden_backups_total", "result" => "failed").increment(1);
                continue;
            }
        };

        // A place that is new, or is back, gets a backup at once.
        if std::mem::replace(&mut status.0.lock().place, place.clone()) != place {
            last = None;
        } else if !is_due {
            continue;
        }

        let table: Arc<Table> = replica.table();
        // A starting node may still have an empty or outdated table. It checks again soon, because
        // the regular interval would delay its first backup by a whole period.
        let is_complete = replica.has_recovered() && table.applied.is_some();
        let cluster = if is_complete { replica.cluster_id() } else { None };
        let Some(cluster) = cluster.map(String::from) else {
            every.reset_after(START_CHECK_INTERVAL);
            continue;
        };
        let revision = table.state.revision;
        if last == Some(revision) {
            continue;
        }

        let result = match save(plan.clone(), table, cluster, &report_failure).await {
            Ok(path) => {
                info!(path = %path.display(), %revision, "wrote a backup");
                gauge!("portwarden_backup_revision", "node" => id.clone()).set(revision.0 as f64);
                last = Some(revision);
                status.0.lock().problem = None;
                "ok"
            }
            Err(error) => {
                report_failure(error.to_string());
                every.reset_after(RETRY_DELAY.min(plan.every));
                "failed"
            }
        };
        counter!("portwarden_backups_total", "result" => result).increment(1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn unread_backup_is_cancelled() {
        let (out, mut pieces) = mpsc::channel(1);
        let writing = spawn_blocking(move || {
            let mut writer = ChunkWriter { piece: Vec::new(), out };
            loop {
                if let Err(error) = writer.write_all(&[0; CHUNK_BYTES + 1]) {
                    return error.kind();
                }
            }
        });
        // A slow reader is tolerated.
        for _ in 0..10 {
            assert_eq!(pieces.recv().await.unwrap().unwrap().len(), CHUNK_BYTES);
            tokio::time::advance(SEND_TIMEOUT / 3).await;
        }
        assert!(!writing.is_finished());
        while !writing.is_finished() {
            tokio::time::advance(SEND_TIMEOUT).await;
            tokio::task::yield_now().await;
        }
        assert_eq!(writing.await.unwrap(), io::ErrorKind::TimedOut);
    }

    fn hourly(dir: &Path, keep: usize) -> BackupPlan {
        BackupPlan { dir: dir.into(), every: Duration::from_hours(1), keep }
    }

    #[test]
    fn backups_of_several_nodes_and_restarts_cover_as_many_intervals_as_are_kept() {
        let dir = tempfile::tempdir().unwrap();
        let file = |minute: u64| dir.path().join(format!("portwarden-c-{minute:020}.backup"));
        // Three nodes write a backup each hour, and one of them restarts in each minute of hour 28.
        let minutes = (0..30 * 60).filter(|minute| minute % 20 == 10 || minute / 60 == 28);
        for minute in minutes {
            let time = std::time::UNIX_EPOCH + Duration::from_mins(minute);
            std::fs::File::create(file(minute)).unwrap().set_modified(time).unwrap();
            retain(&hourly(dir.path(), 24), "c").unwrap();
        }

        let kept = (0..30 * 60).filter(|minute| file(*minute).exists());
        assert_eq!(kept.map(|minute| minute / 60).collect::<Vec<_>>(), Vec::from_iter(6..30));
        assert!(file(29 * 60 + 50).exists());
    }

    #[test]
    fn only_old_backups_of_this_cluster_are_deleted() {
        let dir = tempfile::tempdir().unwrap();
        let mut table = Table::default();
        std::fs::write(dir.path().join("portwarden-other-00000000000000000001.backup"), "")
            .unwrap();
        for name in ["notes", "portwarden-c-0-before-upgrade.backup", "portwarden-c-1.backup"] {
            std::fs::write(dir.path().join(name), "").unwrap();
        }
        for revision in 1..=4 {
            table.state = portwarden_table::make::empty_at(revision);
            let temp = create_file(dir.path()).unwrap();
            let path = write_one(temp, dir.path(), &table, "c").unwrap();
            let read = portwarden_raft::Backup::read(&path).unwrap();
            assert_eq!(read.state, table.state);
            retain(&hourly(dir.path(), 2), "c").unwrap();
        }
        let mut names: Vec<_> = std::fs::read_dir(dir.path())
            .unwrap()
            .map(|item| item.unwrap().file_name().into_string().unwrap())
            .collect();
        names.sort();
        assert_eq!(
            names,
            [
                "notes",
                "portwarden-c-0-before-upgrade.backup",
                "portwarden-c-00000000000000000003.backup",
                "portwarden-c-00000000000000000004.backup",
                "portwarden-c-1.backup",
                "portwarden-other-00000000000000000001.backup",
            ]
        );
    }
}
