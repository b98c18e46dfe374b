//! Backups of the whole table: on request as a stream, and on a schedule as files.
//!
//! A backup contains this node's own copy of the table at one moment. Taking the copy costs O(1),
//! and writing it does not delay other work.
//!
//! A scheduled backup is written under a temporary name, and renamed once it is complete and on
//! disk. Only then are the oldest backups deleted. If the table has not changed since the last
//! backup, none is written.

use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use fail::fail_point;
use metrics::{counter, gauge};
use parking_lot::Mutex;
use portwarden_raft::{self as raft, Table};
use portwarden_storage::check_backup_dir;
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
        let written = table.clone();
        let source = self.history.clone();
        let (out, pieces) = mpsc::channel(CHUNKS_AHEAD);
        let broken = out.clone();
        let writing = spawn_blocking(move || {
            let _permit = permit;
            fail_point!("backup-write");
            let mut writer = ChunkWriter { piece: Vec::new(), out };
            let batches = history.into_iter().flat_map(|last| source.batches(last));
            raft::write_backup(&written, batches, &mut writer).and_then(|()| writer.flush())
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
/// The longest time until a failed backup is repeated, so that `status` soon shows a repair.
const RETRY_DELAY: Duration = Duration::from_secs(60);
/// After this time, `status` reports a directory that does not respond.
const DIRECTORY_TIMEOUT: Duration = Duration::from_secs(10);
/// After this time, `status` reports a backup that is still being written.
const WRITE_TIMEOUT: Duration = Duration::from_secs(300);
const PREFIX: &str = "portwarden-";
/// The end of the file name of a scheduled backup.
pub const SUFFIX: &str = ".backup";

/// Creates the empty file for a backup. The directory may belong to another account, so a backup
/// only creates and renames files, which follows no link in it.
fn create_file(dir: &Path) -> io::Result<NamedTempFile> {
    check_backup_dir(dir)?;
    std::fs::create_dir_all(dir)?;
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
        raft::write_backup(table, std::iter::empty(), &mut out)?;
        out.flush()?;
    }
    temp.as_file().sync_all()?;
    // The file names sort in the order of the revisions.
    let name = format!("{PREFIX}{cluster}-{:020}{SUFFIX}", table.state.revision.0);
    let path = dir.join(name);
    temp.persist(&path).map_err(|error| error.error)?;
    std::fs::File::open(dir)?.sync_all()?;
    Ok(path)
}

/// Deletes the oldest backups of this cluster, and keeps the newest `keep`. Other files are not
/// touched.
fn retain(dir: &Path, cluster: &str, keep: usize) -> io::Result<()> {
    let prefix = format!("{PREFIX}{cluster}-");
    let mut names: Vec<_> = std::fs::read_dir(dir)?
        .filter_map(|item| item.ok()?.file_name().into_string().ok())
        .filter(|name| name.starts_with(&prefix) && name.ends_with(SUFFIX))
        .collect();
    names.sort();
    for name in names.iter().take(names.len().saturating_sub(keep)) {
        match std::fs::remove_file(dir.join(name)) {
            // Several nodes can share the directory.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            removed => removed?,
        }
    }
    Ok(())
}

/// The failure of the last scheduled backup, until one succeeds. Clones share it.
#[derive(Clone, Default)]
pub(crate) struct BackupFailure(Arc<Mutex<Option<Problem>>>);

impl BackupFailure {
    pub fn problem(&self) -> Option<Problem> {
        self.0.lock().clone()
    }
}

/// Writes one scheduled backup, and deletes the oldest ones.
async fn save(
    BackupPlan { dir, keep, .. }: BackupPlan,
    table: Arc<Table>,
    cluster: String,
    report_hang: &impl Fn(String),
) -> io::Result<PathBuf> {
    let create = {
        let dir = dir.clone();
        move || create_file(&dir)
    };
    let temp = run_blocking(create, DIRECTORY_TIMEOUT, report_hang).await?;

    let write = move || {
        let path = write_one(temp, &dir, &table, &cluster)?;
        retain(&dir, &cluster, keep)?;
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
pub(crate) async fn run(replica: Arc<Replica>, plan: BackupPlan, failure: BackupFailure) {
    let id = replica.id().to_string();
    let report_failure = |why: String| {
        error!(dir = %plan.dir.display(), error = %why, "cannot write a backup");
        let (member, dir) = (replica.id(), plan.dir.clone());
        *failure.0.lock() = Some(Problem::BackupFails { member, dir, why });
    };
    let mut every = ticks(plan.every);
    let mut last: Option<Revision> = None;

    while replica.runs() {
        every.tick().await;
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
                *failure.0.lock() = None;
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

    #[test]
    fn only_old_backups_of_this_cluster_are_deleted() {
        let dir = tempfile::tempdir().unwrap();
        let mut table = Table::default();
        std::fs::write(dir.path().join("portwarden-other-00000000000000000001.backup"), "")
            .unwrap();
        std::fs::write(dir.path().join("notes"), "").unwrap();
        for revision in 1..=4 {
            table.state = portwarden_table::make::empty_at(revision);
            let temp = create_file(dir.path()).unwrap();
            let path = write_one(temp, dir.path(), &table, "c").unwrap();
            let read = portwarden_raft::Backup::read(&path).unwrap();
            assert_eq!(read.state, table.state);
            retain(dir.path(), "c", 2).unwrap();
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
                "portwarden-c-00000000000000000003.backup",
                "portwarden-c-00000000000000000004.backup",
                "portwarden-other-00000000000000000001.backup",
            ]
        );
    }
}
