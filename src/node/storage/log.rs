//! The Raft log and the vote, stored in sled behind a write-ahead journal.
//!
//! sled holds two trees. The first contains the log entries, split into chunks ([`super::chunks`]).
//! The second contains the vote, the committed position and the purged position.
//!
//! In normal operation, [`LogStore::append`] puts entries into memory and into the queue of the
//! writer thread. Readers see them at once. The writer takes everything that is queued, writes it
//! as one batch, flushes once, and then reports completion to all callers. Recent entries stay in
//! memory, so replication and apply rarely read the disk.
//!
//! Invariants:
//!
//! - Writes reach the disk in the order of the calls. After a crash, the log contains a prefix of
//!   them.
//! - An append, a vote or a truncation is durable when its completion is reported. If a write
//!   fails, the process exits without reporting anything ([`fatal`]).
//! - The indexes of the entries are contiguous. Opening the log reads all entries. It fails on a
//!   gap, a missing chunk or a wrong checksum. It also fails if the last entry or the vote is older
//!   than the recorded [`HighWaterMark`].
//! - sled panics on some kinds of damage. The panic is caught and reported as a damaged log.
//! - The directory and all files in it are synced before the first write is acknowledged, because
//!   sled does not sync its file names and its configuration.
//! - A truncation is durable before it returns. The next step may install a snapshot that conflicts
//!   with the truncated entries; a restart would refuse to open a log with both.
//! - A purge and the committed position become durable with the next flush. Until then, a crash can
//!   undo them.
//! - Readers no longer see purged entries once [`LogStore::purge`] returns. The writer removes them
//!   from the disk later, in slices, while its queue is empty.

use std::collections::{BTreeMap, VecDeque};
use std::fs::{self, File};
use std::io;
use std::ops::{Bound, Range};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use metrics::histogram;
use parking_lot::{Mutex, MutexGuard};
use portwarden_planted::{self as planted, Bug};
use tokio::sync::Notify;

use super::StoreError;
use super::chunks::{chunks, key, parse_key, read_disk, read_entries};
use super::codec::{self, Ballot, Position};
use super::disk::{COMMITTED, Changes, Disk, Key, PURGED, Sled, VOTE};
use super::files::DirLock;
use super::high_water_mark::{HighWaterMark, LogEnd};
use super::journal::JournaledDisk;
use super::pending_writes::PendingWrites;
use super::purge_limit::{Coverage, PurgeLimit};
use super::record::LogRecord;
use super::recovery::{catch_panics, create_database, open_sled, sync_all_files};
use super::sync::{self, ExitOnPanic, fatal};
#[cfg(any(test, feature = "testing"))]
use super::testing::SimulatedDisk;

/// Largest payload of one entry, in bytes.
pub const ENTRY_MAX_BYTES: usize = 16 << 20;
/// Limits of one round of the writer: bytes of entries, and number of queued operations.
const ROUND_BYTES: usize = 8 << 20;
const ROUND_OPS: usize = 1024;
/// Keys that a purge removes before the writer checks its queue again.
const PURGE_SLICE_KEYS: usize = 1024;
/// Limit for flushed entries that stay in memory, in bytes of their payloads.
const TAIL_BYTES: usize = 4 << 20;
/// Limit for entries that wait for the disk, in bytes of their payloads. Above it, this node
/// accepts no entries from a leader and should not be the leader itself.
const UNFLUSHED_FOLLOWER_MAX_BYTES: usize = 32 << 20;
/// Hard limit for entries that wait for the disk, in bytes of their payloads. Above it, every
/// append waits.
const UNFLUSHED_MAX_BYTES: usize = 64 << 20;
/// Limit for flushed entries that are also kept decoded, in bytes of their payloads. Decoded
/// entries take about ten times as much memory. They are kept because they will soon be applied.
const DECODED_BYTES: usize = 256 << 10;
/// The same limit for entries that are not flushed or not committed yet.
const DECODED_AHEAD_BYTES: usize = 8 << 20;
/// A flush that takes this long is logged. A write can wait for two flushes, so this is half of the
/// time after which a request counts as slow.
const SLOW_FLUSH_THRESHOLD: Duration = Duration::from_millis(250);

/// Completion callback. The writer thread calls it once the append is durable, so it must not
/// block.
pub type Done = Box<dyn FnOnce() + Send>;

/// The log of one node. Clones share the same log. Dropping the last clone writes everything that
/// is queued, and then closes the files.
#[derive(Debug, Clone)]
pub struct LogStore {
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    path: PathBuf,
    disk: Arc<dyn Disk>,
    state: Arc<LogState>,
    coverage: Arc<Coverage>,
    /// The log was opened without snapshots, so it may begin at any index.
    standalone: bool,
    /// `None` only while the log is being dropped.
    queue: Option<Queue>,
    /// `None` if the writer is a task and not a thread.
    writer: Option<JoinHandle<()>>,
}

/// The queue of the writer, which is a thread, or a task over a simulated disk.
#[derive(Debug)]
enum Queue {
    Thread(mpsc::Sender<Op>),
    #[cfg(any(test, feature = "testing"))]
    Task(tokio::sync::mpsc::UnboundedSender<Op>),
}

impl Queue {
    /// Returns false if the writer has ended.
    fn send(&self, op: Op) -> bool {
        match self {
            Queue::Thread(queue) => queue.send(op).is_ok(),
            #[cfg(any(test, feature = "testing"))]
            Queue::Task(queue) => queue.send(op).is_ok(),
        }
    }
}

/// State that the [`LogStore`] shares with its writer.
#[derive(Debug, Default)]
struct LogState {
    index: Mutex<Index>,
    /// The committed position that was saved last. It has its own lock, because the writer reads it
    /// while a caller may still hold the lock of `index`.
    committed: Mutex<Option<Position>>,
    /// Notified after each flush.
    flushed: Notify,
}

impl LogState {
    fn index(&self) -> MutexGuard<'_, Index> {
        self.index.lock()
    }

    fn committed(&self) -> MutexGuard<'_, Option<Position>> {
        self.committed.lock()
    }
}

/// Summary of the log in memory. It already includes the operations that are still queued.
#[derive(Debug, Default)]
struct Index {
    /// Incremented by each truncation and purge, so that a reader can detect that entries were
    /// removed.
    epoch: u64,
    purged: Option<Position>,
    /// Index of the first entry, or of the next one if the log is empty.
    first_index: u64,
    /// Position of the last entry. If the log is empty, this is the same as `purged`.
    last: Option<Position>,
    vote: Option<Ballot>,
    pending: PendingWrites,
    /// Payload bytes of the entries found at the start, and of all entries appended since.
    appended_bytes: u64,
    tail: Tail,
}

/// Cache of the newest entries. It always contains the entries that are not on the disk yet.
#[derive(Debug, Default)]
struct Tail {
    entries: BTreeMap<u64, TailEntry>,
    bytes: usize,
    /// Index and payload bytes of each entry that is kept decoded, oldest first. An entry may have
    /// been removed from the log meanwhile.
    decoded: VecDeque<(u64, usize)>,
    decoded_bytes: usize,
    /// Number of the last append. All appends up to `flushed` are on the disk.
    appends: u64,
    flushed: u64,
    /// Payload bytes of the appends after `flushed`.
    unflushed_bytes: usize,
}

/// An entry, and the number of the append that added it.
#[derive(Debug)]
struct TailEntry {
    append: u64,
    record: LogRecord,
}

/// An operation for the writer.
enum Op {
    Append {
        append: u64,
        records: Vec<LogRecord>,
        done: Done,
    },
    Vote {
        ballot: Ballot,
        done: tokio::sync::oneshot::Sender<()>,
    },
    /// Removes all entries from index `end` on. `last` is the last position that remains.
    Truncate {
        end: u64,
        last: Option<Position>,
        done: tokio::sync::oneshot::Sender<()>,
    },
    /// Removes all entries up to and including this one.
    Purge(Position),
    Flush {
        done: tokio::sync::oneshot::Sender<()>,
    },
}

impl LogStore {
    /// Opens a log that has no snapshots beside it. The log may then begin at any index, and purges
    /// are not limited.
    ///
    /// # Errors
    ///
    /// - [`StoreError::Io`] if a file operation fails, or a thread cannot be started.
    /// - [`StoreError::Damaged`] if the log is damaged, or has lost a durable entry or vote.
    /// - [`StoreError::Version`] or [`StoreError::VersionTooOld`] if it has another format version.
    /// - [`StoreError::NotDurable`] if this binary was linked so that flushes are not durable.
    pub fn open(path: &Path) -> Result<LogStore, StoreError> {
        let coverage = Arc::new(Coverage::new(path.to_path_buf()));
        fs::create_dir_all(path).map_err(StoreError::io(path, "cannot be created"))?;
        let lock = File::open(path).map_err(StoreError::io(path, "cannot be opened"))?;
        LogStore::start(path, coverage, Arc::new(DirLock::new(lock)), true)
    }

    /// Opens the log of a data directory. `lock` is held until nothing can write to the directory
    /// any more.
    pub(super) fn open_in(
        path: &Path,
        coverage: Arc<Coverage>,
        lock: Arc<DirLock>,
    ) -> Result<LogStore, StoreError> {
        LogStore::start(path, coverage, lock, false)
    }

    fn start(
        path: &Path,
        coverage: Arc<Coverage>,
        lock: Arc<DirLock>,
        standalone: bool,
    ) -> Result<LogStore, StoreError> {
        sync::verify()?;

        let disk = catch_panics(path, || {
            create_database(path)?;
            let db = open_sled(path)?;
            let tree =
                |name| db.open_tree(name).map_err(StoreError::sled(path, "cannot be opened"));
            let (entries, meta) = (tree("entries")?, tree("meta")?);
            let log_path = path.to_path_buf();
            let sled = Arc::new(Sled { db, entries, meta });
            JournaledDisk::open(path, sled, move |error| failed(&log_path, &error))
        })?;

        let (mark, marked) = HighWaterMark::open(&path.join("mark"))?;
        let disk = Arc::new(disk);
        let state = catch_panics(path, || scan(path, &*disk, standalone, &marked))?;
        coverage.log_opened(state.index().purged)?;
        sync_all_files(path)?;

        let writer = Writer::new(path, disk.clone(), Some(mark), state.clone(), lock);
        let (queue, ops) = mpsc::channel();
        let thread = std::thread::Builder::new()
            .name("log-writer".into())
            .spawn(move || writer.run(&ops))
            .map_err(StoreError::io(path, "cannot start the thread that writes the log"))?;

        let queue = Some(Queue::Thread(queue));
        let writer = Some(thread);
        let path = path.to_path_buf();
        let shared = Shared { path, disk, state, coverage, standalone, queue, writer };
        Ok(LogStore { shared: Arc::new(shared) })
    }

    /// Opens a log on a simulated disk. Its writer is a task of the async runtime, and flushes take
    /// simulated time. `path` is only used in messages.
    #[cfg(any(test, feature = "testing"))]
    pub(super) fn simulated(
        path: &Path,
        disk: SimulatedDisk,
        coverage: Arc<Coverage>,
        lock: Arc<DirLock>,
    ) -> Result<LogStore, StoreError> {
        let state = scan(path, &disk, false, &LogEnd::default())?;
        coverage.log_opened(state.index().purged)?;
        let disk = Arc::new(disk);
        let writer = Writer::new(path, disk.clone(), None, state.clone(), lock);
        let (queue, ops) = tokio::sync::mpsc::unbounded_channel();
        tokio::spawn(writer.run_as_task(ops, SimulatedDisk::clone(&disk)));
        let queue = Some(Queue::Task(queue));
        let writer = None;
        let path = path.to_path_buf();
        let shared = Shared { path, disk, state, coverage, standalone: false, queue, writer };
        Ok(LogStore { shared: Arc::new(shared) })
    }

    /// Returns whether no entry and no vote was ever written.
    pub fn is_pristine(&self) -> bool {
        let index = self.index();
        index.last.is_none() && index.vote.is_none()
    }

    /// Returns the position up to which the log was purged, and the position of the last entry.
    pub fn bounds(&self) -> (Option<Position>, Option<Position>) {
        let index = self.index();
        (index.purged, index.last)
    }

    pub fn vote(&self) -> Option<Ballot> {
        self.index().vote
    }

    /// Returns the payload bytes of all entries found at the start and appended since. This counter
    /// never decreases.
    pub fn appended_bytes(&self) -> u64 {
        self.index().appended_bytes
    }

    /// Returns the committed position that was saved last. After a crash, this can be an older one.
    pub fn committed(&self) -> Option<Position> {
        *self.shared.state.committed()
    }

    /// Returns the entries of `range` that the log contains, in order and as of a single moment. It
    /// stops before `max_bytes` of payloads are exceeded, but returns at least one entry if there
    /// is any. Entries that are no longer in memory are read from the disk.
    ///
    /// # Errors
    ///
    /// [`StoreError::Io`] if the disk cannot be read, and [`StoreError::Damaged`] if an entry on it
    /// is missing or damaged. [`StoreError::Version`] if an entry has another format version.
    pub fn read(&self, range: Range<u64>, max_bytes: usize) -> Result<Vec<LogRecord>, StoreError> {
        loop {
            let (epoch, on_disk, mut newest) = {
                let index = self.index();
                let first = index.first_index.max(range.start);
                let end = index.last.map_or(0, |at| at.index + 1).min(range.end);
                if first >= end {
                    return Ok(Vec::new());
                }
                let newest: Vec<_> =
                    index.tail.entries.range(first..end).map(|(_, e)| e.record.clone()).collect();
                let tail_from = newest.first().map_or(end, |record| record.at.index);
                (index.epoch, first..tail_from, newest)
            };

            let path = &self.shared.path;
            let disk = &*self.shared.disk;
            let read = catch_panics(path, || read_disk(path, disk, on_disk, max_bytes));
            // A truncation or purge ran during the read, so the result could mix two states of the
            // log.
            if self.index().epoch != epoch {
                continue;
            }

            // The entries in memory follow those from the disk, as far as `max_bytes` allows.
            let (mut records, bytes, complete) = read?;
            let mut left = max_bytes.saturating_sub(bytes);
            if complete {
                let fits = newest.iter().take_while(|record| {
                    let fits = record.payload.len() <= left;
                    left = left.saturating_sub(record.payload.len());
                    fits
                });
                let count = fits.count().max(usize::from(records.is_empty()));
                newest.truncate(count);
                records.append(&mut newest);
            }
            return Ok(records);
        }
    }

    /// Appends entries. Readers see them when this function returns; `done` is called once they are
    /// durable.
    ///
    /// # Errors
    ///
    /// [`StoreError::Misuse`] if the entries do not continue the log, or one is larger than
    /// [`ENTRY_MAX_BYTES`]. The log is unchanged then.
    pub fn append(&self, records: Vec<LogRecord>, done: Done) -> Result<(), StoreError> {
        let mut index = self.index();
        let first_index = match (index.last, records.first()) {
            (None, Some(first)) if self.shared.standalone => first.at.index,
            _ => index.first_index,
        };

        // Check all entries before the index changes.
        let mut last = index.last;
        for record in &records {
            let next = last.map_or(first_index, |last| last.index + 1);
            if record.at.index != next {
                let what = format!("cannot append entry {}: the next index is {next}", record.at);
                return Err(self.misuse(what));
            }
            if record.payload.len() > ENTRY_MAX_BYTES {
                let bytes = record.payload.len();
                let what = format!(
                    "entry {} has {bytes} bytes; the limit is {ENTRY_MAX_BYTES}",
                    record.at
                );
                return Err(self.misuse(what));
            }
            last = Some(record.at);
        }

        index.first_index = first_index;
        index.last = last;
        index.appended_bytes += records.iter().map(|r| r.payload.len() as u64).sum::<u64>();
        let append = index.tail.push(&records);

        // The writer needs only the encoded payload.
        let records =
            records.into_iter().map(|record| LogRecord { batch: None, ..record }).collect();
        self.send(&mut index, Op::Append { append, records, done });
        Ok(())
    }

    /// Returns how long the oldest queued operation has waited for a single sync of the disk, or
    /// zero if none waits.
    pub fn disk_wait(&self) -> Duration {
        self.index().pending.disk_wait(Instant::now())
    }

    /// Returns whether so many bytes wait for the disk that this node should not be the leader.
    pub fn is_overloaded(&self) -> bool {
        self.index().tail.unflushed_bytes > UNFLUSHED_FOLLOWER_MAX_BYTES
    }

    /// Waits until the log can accept entries from a leader.
    pub async fn wait_for_follower_capacity(&self) {
        self.wait_for_unflushed_at_most(UNFLUSHED_FOLLOWER_MAX_BYTES).await;
    }

    /// Waits until this node can append entries of its own.
    pub async fn wait_for_capacity(&self) {
        self.wait_for_unflushed_at_most(UNFLUSHED_MAX_BYTES).await;
    }

    /// Waits until at most `bytes` of payloads wait for the disk.
    async fn wait_for_unflushed_at_most(&self, bytes: usize) {
        loop {
            let flushed = self.shared.state.flushed.notified();
            if self.index().tail.unflushed_bytes <= bytes {
                return;
            }
            flushed.await;
        }
    }

    /// Saves the vote, and returns once it is durable.
    pub async fn save_vote(&self, ballot: Ballot) {
        let (done, saved) = tokio::sync::oneshot::channel();
        {
            let mut index = self.index();
            index.vote = Some(ballot);
            if planted::is(Bug::VoteNotDurable) {
                return;
            }
            self.send(&mut index, Op::Vote { ballot, done });
        }
        self.written(saved).await;
    }

    /// Saves the committed position. It is written with the next flush, and does not cause one.
    pub fn save_committed(&self, committed: Option<Position>) {
        *self.shared.state.committed() = committed;
    }

    /// Removes all entries after `last`, or all entries if it is `None`. Returns once they are
    /// durably removed.
    pub async fn truncate_after(&self, last: Option<Position>) {
        let (done, truncated) = tokio::sync::oneshot::channel();
        {
            let mut index = self.index();
            let last = last.or(index.purged);
            if last.map(|at| at.index) >= index.last.map(|at| at.index) {
                return;
            }
            let end = last.map_or(0, |at| at.index + 1);
            index.epoch += 1;
            index.last = last;
            index.tail.truncate(end);
            self.send(&mut index, Op::Truncate { end, last, done });
        }
        self.written(truncated).await;
    }

    /// Purges the entries up to `upto`, but only as far as the snapshots allow. If the log ends at
    /// or before `upto`, a snapshot has replaced the log, and all entries are purged.
    pub fn purge(&self, upto: Position) {
        let mut index = self.index();
        let replaced = index.last.is_none_or(|last| last.index <= upto.index);
        let upto = match self.shared.coverage.purge_limit() {
            PurgeLimit::None => upto,
            PurgeLimit::UpTo(_) if replaced => upto,
            PurgeLimit::UpTo(None) => return,
            PurgeLimit::UpTo(Some(limit)) if limit.index < upto.index => limit,
            PurgeLimit::UpTo(Some(_)) => upto,
        };
        if index.purged.is_some_and(|purged| purged.index >= upto.index) {
            return;
        }

        index.epoch += 1;
        index.purged = Some(upto);
        index.first_index = upto.index + 1;
        if index.last.is_none_or(|last| last.index <= upto.index) {
            index.last = Some(upto);
        }
        index.tail.purge(upto.index);

        self.shared.coverage.log_purged(upto);
        self.send(&mut index, Op::Purge(upto));
    }

    /// Returns once all earlier operations are durable, including purges.
    pub async fn flush(&self) {
        let (done, flushed) = tokio::sync::oneshot::channel();
        self.send(&mut self.index(), Op::Flush { done });
        self.written(flushed).await;
    }

    fn index(&self) -> MutexGuard<'_, Index> {
        self.shared.state.index()
    }

    /// Queues an operation. The caller holds the lock of the index, so the queue has the same order
    /// as the changes of the index.
    fn send(&self, index: &mut Index, op: Op) {
        if !matches!(op, Op::Purge(_)) {
            index.pending.push(Instant::now());
        }
        if let Some(queue) = &self.shared.queue
            && !queue.send(op)
        {
            fatal("the thread that writes the log has ended", &self.shared.path.display());
        }
    }

    /// Waits for the writer to complete an operation.
    async fn written(&self, done: tokio::sync::oneshot::Receiver<()>) {
        if done.await.is_err() {
            fatal("the thread that writes the log has ended", &self.shared.path.display());
        }
    }

    fn misuse(&self, what: String) -> StoreError {
        StoreError::Misuse { path: self.shared.path.clone(), what }
    }
}

impl Drop for Shared {
    fn drop(&mut self) {
        drop(self.queue.take());
        if let Some(writer) = self.writer.take() {
            // If the writer panicked, the process has already ended.
            let _ = writer.join();
        }
    }
}

impl Tail {
    /// Adds the entries of one append, and returns the number of that append.
    fn push(&mut self, records: &[LogRecord]) -> u64 {
        self.appends += 1;
        for record in records {
            self.bytes += record.payload.len();
            self.unflushed_bytes += record.payload.len();
            if record.batch.is_some() {
                self.decoded_bytes += record.payload.len();
                self.decoded.push_back((record.at.index, record.payload.len()));
            }
            let entry = TailEntry { append: self.appends, record: record.clone() };
            self.entries.insert(record.at.index, entry);
        }
        self.drop_decoded(DECODED_AHEAD_BYTES, u64::MAX);
        self.appends
    }

    fn truncate(&mut self, end: u64) {
        let gone = self.entries.split_off(&end);
        self.bytes -= gone.values().map(|e| e.record.payload.len()).sum::<usize>();
    }

    fn purge(&mut self, upto: u64) {
        let stay = self.entries.split_off(&(upto + 1));
        let gone = std::mem::replace(&mut self.entries, stay);
        self.bytes -= gone.values().map(|e| e.record.payload.len()).sum::<usize>();
    }

    /// Records that append number `append` and all before it are on the disk. `bytes` is the size
    /// of their payloads. Uncommitted entries stay decoded, because they are still to be applied.
    fn record_flush(&mut self, append: u64, bytes: usize, committed: Option<Position>) {
        self.flushed = self.flushed.max(append);
        self.unflushed_bytes -= bytes;
        self.evict();
        self.drop_decoded(DECODED_BYTES, committed.map_or(0, |at| at.index));
    }

    /// Evicts the oldest flushed entries until the cache is within its limit.
    fn evict(&mut self) {
        while self.bytes > TAIL_BYTES
            && let Some(oldest) = self.entries.first_entry()
            && oldest.get().append <= self.flushed
        {
            self.bytes -= oldest.remove().record.payload.len();
        }
    }

    /// Drops the decoded form of the oldest entries, up to index `upto`, until at most `max_bytes`
    /// remain. The encoded payloads stay in memory.
    fn drop_decoded(&mut self, max_bytes: usize, upto: u64) {
        while self.decoded_bytes > max_bytes
            && let Some(&(index, bytes)) = self.decoded.front()
            && index <= upto
        {
            self.decoded.pop_front();
            self.decoded_bytes -= bytes;
            // If another entry has replaced this one since, readers simply decode it again.
            if let Some(entry) = self.entries.get_mut(&index) {
                entry.record.batch = None;
            }
        }
    }
}

/// The writer: it applies the queued operations to the disk, in rounds. Each round has at most one
/// flush. All its disk operations block.
struct Writer {
    path: PathBuf,
    disk: Arc<dyn Disk>,
    state: Arc<LogState>,
    /// `None` if the disk is simulated.
    mark: Option<HighWaterMark>,
    /// The last entry and the vote that are durable.
    durable: LogEnd,
    /// The writer is removing the entries up to this index from the disk.
    purging: Option<u64>,
    /// The committed position that was last written to the disk.
    written: Option<Position>,
    /// Lower bound for the key of the first entry on the disk. It lets each purge slice skip the
    /// keys that were already removed.
    oldest: Bound<Key>,
    _lock: Arc<DirLock>,
}

/// The operations that share one flush.
#[derive(Default)]
struct Round {
    /// Changes of entries that are not yet handed to the disk.
    batch: Changes,
    bytes: usize,
    ops: usize,
    /// The last entry and the vote once this round is durable.
    log_end: LogEnd,
    /// Number of the last append in this round.
    append: u64,
    appended: Vec<Done>,
    /// Completion of votes, truncations and explicit flushes.
    changed: Vec<tokio::sync::oneshot::Sender<()>>,
    /// A snapshot has replaced the whole log. The new purged position is flushed at once, because
    /// no appended entry will show after a crash that the log continues after this snapshot.
    replaced: bool,
}

impl Writer {
    fn new(
        path: &Path,
        disk: Arc<dyn Disk>,
        mark: Option<HighWaterMark>,
        state: Arc<LogState>,
        lock: Arc<DirLock>,
    ) -> Writer {
        let written = *state.committed();
        let (durable, purging) = {
            let index = state.index();
            let durable = LogEnd { last: index.last, vote: index.vote };
            (durable, index.purged.map(|at| at.index))
        };

        Writer {
            path: path.to_path_buf(),
            disk,
            mark,
            durable,
            purging,
            written,
            oldest: Bound::Unbounded,
            state,
            _lock: lock,
        }
    }

    fn run(mut self, ops: &mpsc::Receiver<Op>) {
        let _guard = ExitOnPanic("the thread that writes the log");
        loop {
            match self.next(ops) {
                Ok(first) => {
                    let round = self.gather(first, || ops.try_recv().ok());
                    self.finish(round);
                }
                Err(RecvTimeoutError::Disconnected) => break,
                Err(RecvTimeoutError::Timeout) if self.purging.is_some() => self.purge_slice(),
                Err(RecvTimeoutError::Timeout) => self.update_mark(HighWaterMark::sync),
            }
        }
        self.write_committed(self.durable.last);
        self.or_exit(self.disk.flush());
        self.update_mark(HighWaterMark::sync);
        self.or_exit(self.disk.close());
    }

    /// The same loop as a task, for a simulated disk.
    #[cfg(any(test, feature = "testing"))]
    async fn run_as_task(
        mut self,
        mut ops: tokio::sync::mpsc::UnboundedReceiver<Op>,
        disk: SimulatedDisk,
    ) {
        while let Some(first) = ops.recv().await {
            let round = self.gather(first, || ops.try_recv().ok());
            disk.flush_time().await;
            self.finish(round);
            while self.purging.is_some() {
                self.purge_slice();
            }
        }
        self.write_committed(self.durable.last);
    }

    /// Collects the queued operations, up to the limits of one round.
    fn gather(&mut self, first: Op, mut next: impl FnMut() -> Option<Op>) -> Round {
        let mut round = Round { log_end: self.durable, ..Round::default() };
        self.take(&mut round, first);
        while round.bytes < ROUND_BYTES && round.ops < ROUND_OPS {
            match next() {
                Some(op) => self.take(&mut round, op),
                None => break,
            }
        }
        if planted::is(Bug::AckedBeforeSync) {
            for done in round.appended.drain(..) {
                done();
            }
        }
        round
    }

    /// Returns the next operation. A timeout means that the queue is empty, and that the writer
    /// should continue a purge or sync the high-water mark.
    fn next(&self, ops: &mpsc::Receiver<Op>) -> Result<Op, RecvTimeoutError> {
        let idle = match self.purging {
            Some(_) => Some(Duration::ZERO),
            None => self.mark.as_ref().and_then(HighWaterMark::due),
        };
        match idle {
            Some(idle) => ops.recv_timeout(idle),
            None => ops.recv().map_err(|mpsc::RecvError| RecvTimeoutError::Disconnected),
        }
    }

    /// Adds an operation to the round.
    fn take(&mut self, round: &mut Round, op: Op) {
        round.ops += 1;
        match op {
            Op::Append { append, records, done } => {
                for record in &records {
                    round.bytes += record.payload.len();
                    let parts = chunks(record).into_iter();
                    round.batch.extend(parts.map(|(key, value)| (key, Some(value))));
                }
                round.log_end.last = records.last().map(|r| r.at).or(round.log_end.last);
                round.append = append;
                round.appended.push(done);
            }
            Op::Vote { ballot, done } => {
                self.set(round, VOTE, Some(codec::encode_ballot(&ballot)));
                round.log_end.vote = Some(ballot);
                round.changed.push(done);
            }
            Op::Truncate { end, last, done } => {
                self.truncate(round, end, last);
                round.changed.push(done);
            }
            Op::Purge(upto) => {
                self.set(round, PURGED, Some(codec::encode_position(&upto)));
                if round.log_end.last.is_none_or(|last| last.index < upto.index) {
                    round.log_end.last = Some(upto);
                    round.replaced = true;
                }
                self.purging = Some(upto.index);
            }
            Op::Flush { done } => round.changed.push(done),
        }
    }

    /// Writes the round, flushes if anybody waits for it, and reports completion.
    fn finish(&mut self, mut round: Round) {
        self.write_batch(&mut round);
        self.write_committed(round.log_end.last);
        if round.appended.is_empty() && round.changed.is_empty() && !round.replaced {
            return; // no caller waits: the next flush includes the changes
        }

        let began = Instant::now();
        self.or_exit(self.disk.flush());
        let took = began.elapsed();
        histogram!("portwarden_log_flush_seconds").record(took.as_secs_f64());
        if took >= SLOW_FLUSH_THRESHOLD {
            tracing::warn!(took_ms = took.as_millis() as u64, "slow disk sync");
        }

        self.durable = round.log_end;
        let committed = *self.state.committed();
        {
            let mut index = self.state.index();
            index.pending.record_flush(round.appended.len() + round.changed.len(), Instant::now());
            index.tail.record_flush(round.append, round.bytes, committed);
        }

        self.state.flushed.notify_waiters();
        for done in round.appended {
            done();
        }
        for done in round.changed {
            let _ = done.send(()); // the caller may have been cancelled
        }

        let durable = self.durable;
        self.update_mark(|mark| mark.note(durable));
    }

    /// Writes a value after all earlier changes of this round.
    fn set(&self, round: &mut Round, key: &str, value: Option<Vec<u8>>) {
        self.write_batch(round);
        self.or_exit(self.disk.set(key, value));
    }

    /// Writes the committed position, but at most `last`, the end of the log on the disk.
    fn write_committed(&mut self, last: Option<Position>) {
        let committed = (*self.state.committed()).min(last);
        if self.written != committed {
            let value = committed.map(|at| codec::encode_position(&at));
            self.or_exit(self.disk.set(COMMITTED, value));
            self.written = committed;
        }
    }

    fn write_batch(&self, round: &mut Round) {
        let batch = std::mem::take(&mut round.batch);
        self.or_exit(self.disk.write(batch));
    }

    /// Removes the entries from index `end` on. The high-water mark is lowered first.
    fn truncate(&mut self, round: &mut Round, end: u64, last: Option<Position>) {
        self.write_batch(round);
        // The mark must never be ahead of the log that a crash would leave behind.
        if self.durable.last.map(|at| at.index) > last.map(|at| at.index) {
            self.durable.last = last;
        }
        let durable = self.durable;
        self.update_mark(|mark| mark.lower(durable));
        round.log_end.last = last;
        self.remove(self.disk.range((Bound::Included(key(end, 0)), Bound::Unbounded)));
    }

    /// Removes the next purged keys from the disk, at most [`PURGE_SLICE_KEYS`] of them.
    fn purge_slice(&mut self) {
        let Some(upto) = self.purging else { return };
        let oldest = self.disk.range((self.oldest, Bound::Excluded(key(upto + 1, 0))));
        match self.remove(oldest.take(PURGE_SLICE_KEYS)).as_slice() {
            [.., last] => self.oldest = Bound::Excluded(*last),
            [] => self.purging = None,
        }
    }

    /// Removes the given keys in one atomic write, and returns them.
    fn remove(
        &self,
        found: impl Iterator<Item = sled::Result<(sled::IVec, sled::IVec)>>,
    ) -> Vec<Key> {
        let keys = found.map(|pair| self.or_exit(pair).0);
        let gone: Vec<Key> = keys.filter_map(|key| key.as_ref().try_into().ok()).collect();
        self.or_exit(self.disk.write(gone.iter().map(|key| (*key, None)).collect()));
        gone
    }

    fn update_mark(&mut self, step: impl FnOnce(&mut HighWaterMark) -> io::Result<()>) {
        let done = self.mark.as_mut().map_or(Ok(()), step);
        self.or_exit(done);
        self.state.index().pending.record_progress(Instant::now());
    }

    /// Returns the value, or exits the process if the disk failed.
    fn or_exit<T, E: std::fmt::Display>(&self, result: Result<T, E>) -> T {
        result.unwrap_or_else(|error| failed(&self.path, &error))
    }
}

/// Exits the process because the log cannot be read or written.
fn failed(path: &Path, error: &dyn std::fmt::Display) -> ! {
    let error = error.to_string();
    if error.contains("corrupt") {
        fatal("the log is damaged", &StoreError::damaged(path, error));
    }
    fatal(&format!("the log in {} cannot be written", path.display()), &error)
}

/// Reads the whole log, checks it, and compares it with the high-water mark.
fn scan(
    path: &Path,
    disk: &dyn Disk,
    standalone: bool,
    marked: &LogEnd,
) -> Result<Arc<LogState>, StoreError> {
    let get = |key| disk.get(key).map_err(StoreError::sled(path, "cannot be read"));
    let position = |key| {
        let bytes = get(key)?;
        let decoded = bytes.map(|bytes| codec::decode_position(&bytes));
        decoded.transpose().map_err(StoreError::codec(path))
    };
    let vote = get(VOTE)?.map(|bytes| codec::decode_ballot(&bytes));
    let vote = vote.transpose().map_err(StoreError::codec(path))?;
    let (committed, purged) = (position(COMMITTED)?, position(PURGED)?);

    let mut first_index = purged.map_or(0, |at| at.index + 1);
    // Read the values and the purged entries too, so that damage in them is found now and not by a
    // later write or purge.
    let purged_before = (Bound::Unbounded, Bound::Excluded(key(first_index, 0)));
    for pair in disk.values().chain(disk.range(purged_before)) {
        pair.map_err(StoreError::sled(path, "cannot be read"))?;
    }

    if standalone && purged.is_none() {
        let first = disk.range((Bound::Unbounded, Bound::Unbounded)).next().transpose();
        let first = first.map_err(StoreError::sled(path, "cannot be read"))?;
        first_index = first.and_then(|(key, _)| parse_key(&key)).map_or(0, |(index, _)| index);
    }

    let mut last = purged;
    let mut appended_bytes = 0;
    let entries = disk.range((Bound::Included(key(first_index, 0)), Bound::Unbounded));
    for record in read_entries(path, first_index, entries) {
        let LogRecord { at, payload, .. } = record?;
        appended_bytes += payload.len() as u64;
        if let Some(before) = last
            && (at.term, at.node) < (before.term, before.node)
        {
            let what = format!("entry {at} has an older term than entry {before} before it");
            return Err(StoreError::damaged(path, what));
        }
        marked.check_entry(path, at)?;
        last = Some(at);
    }
    marked.check_end(path, last)?;
    marked.check_vote(path, vote)?;

    let index = Index { purged, first_index, last, vote, appended_bytes, ..Index::default() };
    let (index, committed) = (index.into(), committed.into());
    Ok(Arc::new(LogState { index, committed, flushed: Notify::new() }))
}

#[cfg(test)]
mod tests {
    use portwarden_table::{Command, Millis};

    use super::*;
    use crate::codec::Batch;

    /// After a restart, a committed position beyond the end of the log would be ignored. The node
    /// would then treat no entry as committed.
    #[test]
    fn committed_position_is_limited_to_end_of_log() {
        let (dir, disk) = (tempfile::tempdir().unwrap(), SimulatedDisk::default());
        let lock = Arc::new(DirLock::new(File::open(dir.path()).unwrap()));
        let on = Arc::new(disk.clone());
        let mut writer = Writer::new(dir.path(), on, None, Arc::default(), lock);
        let at = |index| Some(Position { term: 1, node: 1, index });
        *writer.state.committed() = at(7);
        for (last, written) in [(5, 5), (9, 7), (9, 7)] {
            writer.write_committed(at(last));
            let found = disk.get(COMMITTED).unwrap().unwrap();
            assert_eq!(Some(codec::decode_position(&found).unwrap()), at(written));
        }
    }

    /// Raft can commit and apply entries that are durable on the other nodes only. This must not
    /// fill the memory of a node whose disk hangs.
    #[tokio::test(start_paused = true)]
    async fn entries_waiting_for_a_hung_disk_are_limited() {
        let (dir, disk) = (tempfile::tempdir().unwrap(), SimulatedDisk::default());
        let lock = Arc::new(DirLock::new(File::open(dir.path()).unwrap()));
        let coverage = Arc::new(Coverage::new(dir.path().into()));
        let log = LogStore::simulated(dir.path(), disk.clone(), coverage, lock).unwrap();
        disk.set_latency(Duration::from_secs(3600));
        let grants = vec![Command::GrantLease { ttl: Millis(60_000) }; 1 << 20];
        let batch = Batch::new(Millis(0), grants);
        let bytes = batch.payload().len();
        let mut appended = 0;
        loop {
            let at = Position { term: 1, node: 1, index: appended };
            let record = LogRecord::new(at, batch.payload().clone()).with_batch(batch.clone());
            log.append(vec![record], Box::new(|| ())).unwrap();
            appended += 1;
            if tokio::time::timeout(Duration::from_secs(1), log.wait_for_capacity()).await.is_err()
            {
                break;
            }
            tokio::task::yield_now().await;
        }
        assert_eq!(appended as usize, UNFLUSHED_MAX_BYTES / bytes + 1);
        assert!(log.is_overloaded() && log.disk_wait() > Duration::ZERO);
        let decoded = |index: &Index| index.tail.decoded.len() * bytes;
        assert!(decoded(&log.index()) <= DECODED_AHEAD_BYTES);
        disk.set_latency(Duration::ZERO);
        log.wait_for_follower_capacity().await;
        assert!(!log.is_overloaded());
        log.save_vote(Ballot { term: 2, node: 1, committed: false }).await;
        assert_eq!(log.disk_wait(), Duration::ZERO);
        disk.set_latency(Duration::from_secs(3600));
        let vote = log.save_vote(Ballot { term: 3, node: 1, committed: false });
        assert!(tokio::time::timeout(Duration::from_secs(1), vote).await.is_err());
        assert!(log.disk_wait() > Duration::ZERO, "pending votes count too");
    }

    /// Simulations repair the disk after their last fault, and expect the node to continue.
    #[tokio::test(start_paused = true)]
    async fn repaired_simulated_disk_completes_pending_write() {
        let (dir, disk) = (tempfile::tempdir().unwrap(), SimulatedDisk::default());
        let lock = Arc::new(DirLock::new(File::open(dir.path()).unwrap()));
        let coverage = Arc::new(Coverage::new(dir.path().into()));
        let log = LogStore::simulated(dir.path(), disk.clone(), coverage, lock).unwrap();
        disk.set_latency(Duration::from_secs(3600));
        let began = tokio::time::Instant::now();
        let mut vote = Box::pin(log.save_vote(Ballot { term: 1, node: 1, committed: false }));
        assert!(tokio::time::timeout(Duration::from_secs(1), &mut vote).await.is_err());
        disk.set_latency(Duration::from_secs(2));
        vote.await;
        assert_eq!(began.elapsed().as_secs(), 2);
    }

    /// After a snapshot from a peer replaced the log, there may be no write for a long time. If the
    /// snapshot file is lost meanwhile, the next start has to notice it.
    #[tokio::test(start_paused = true)]
    async fn replacing_the_log_by_a_snapshot_is_flushed_at_once() {
        let (dir, disk) = (tempfile::tempdir().unwrap(), SimulatedDisk::default());
        let open = || {
            let lock = Arc::new(DirLock::new(File::open(dir.path()).unwrap()));
            let coverage = Arc::new(Coverage::new(dir.path().into()));
            LogStore::simulated(dir.path(), disk.clone(), coverage, lock).unwrap()
        };
        let log = open();
        log.save_vote(Ballot { term: 1, node: 1, committed: false }).await;
        let flushes = disk.flushes();
        let upto = Position { term: 1, node: 1, index: 100 };
        log.purge(upto);
        for _ in 0..1000 {
            if disk.flushes() > flushes {
                break;
            }
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        drop(log);
        disk.crash(0);
        assert_eq!(open().bounds(), (Some(upto), Some(upto)));
    }

    #[test]
    fn only_the_newest_entries_stay_decoded() {
        let grant = Command::GrantLease { ttl: Millis(60_000) };
        let batch = Batch::new(Millis(0), vec![grant; 20_000]);
        let bytes = batch.payload().len();
        let record = |index| {
            let at = Position { term: 1, node: 1, index };
            LogRecord::new(at, batch.payload().clone()).with_batch(batch.clone())
        };
        let new = DECODED_BYTES / bytes;
        let all: Vec<LogRecord> = (1..=2 * new as u64).map(record).collect();
        let mut tail = Tail::default();
        tail.flushed = tail.push(&all);
        tail.truncate(2 * new as u64); // this entry is appended again below
        tail.push(&all[2 * new - 1..]);
        tail.drop_decoded(DECODED_BYTES, u64::MAX);
        let is_decoded = |at: usize| tail.entries[&(at as u64)].record.batch().is_some();
        assert!((new + 2..=2 * new).all(is_decoded) && !(1..new).any(is_decoded));
        assert!(tail.entries.values().map(|kept| &kept.record).eq(&all), "the payloads stay");
    }
}
