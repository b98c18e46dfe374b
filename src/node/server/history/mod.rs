//! The history: a record of each allocation that has ended (decision 27).
//!
//! 1. `apply` puts each ended allocation into a bounded queue ([`pending`]).
//! 2. A task writes the queue to the [`Store`], after at most a second ([`writer`]).
//! 3. Another task copies the revisions that the store lacks from the voters ([`copier`]). This one
//!    rule repairs a new node, an installed snapshot, an overflow of the queue and a damaged file.
//!
//! The store also has the steps of the clock that this node has seen ([`clock`]).
//!
//! An error of the store never stops the node. The store is closed, and the writer opens and
//! verifies it again.

mod backup;
mod clock;
mod copier;
mod pending;
mod record;
mod writer;

use std::collections::BTreeSet;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::future::BoxFuture;
use metrics::counter;
use parking_lot::Mutex;
use portwarden_history::{ClockStep, Error, Reader, Retention, Store};
use portwarden_raft::ApplyObserver;
use portwarden_storage::{HISTORY_FILE, panic_text};
use portwarden_table::{Applied, Command, Event, Millis, Origin, Revision, State};
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, timeout_at};
use tracing::error;

pub use self::backup::{recover_history, restore_history};
use self::clock::StepDetector;
pub(crate) use self::copier::copy_missing;
use self::pending::Pending;
pub use self::record::{decode_record, owner_tag, record_of};
use crate::common::config::NodeConfig;
use crate::common::outcome::{CallError, Deadline};
use crate::common::wall_clock::wall_clock;
use crate::replica::last_change::changes_more_than_clock;

/// The writer starts at once when the queue has this many records.
const WRITE_BATCH_RECORDS: usize = 8192;
/// How long a snapshot or a stopping node waits for the writer.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

/// The history of one node.
pub struct History {
    path: PathBuf,
    retention: Retention,
    low_space_bytes: u64,
    /// The start of the node, by the wall clock and by the monotonic clock.
    started: (Millis, Instant),
    detector: Mutex<StepDetector>,
    pending: Mutex<Pending>,
    /// `None` while the store is closed.
    store: Mutex<Option<Arc<Store>>>,
    /// Why the last write has failed, or why the store was closed.
    error: Mutex<Option<String>>,
    /// Wakes the writer, which then waits for more changes.
    changed: Notify,
    /// Makes the writer write at once, without waiting for more changes.
    urgent: Notify,
    /// The last revision that the writer has written or failed to write.
    attempted: watch::Sender<Option<u64>>,
    /// Counts the events after which the store may lack revisions.
    losses: watch::Sender<u64>,
    /// The value of `losses` at the start of the copier's last complete round. If `losses` is
    /// higher, a round is due.
    repaired: AtomicU64,
}

impl History {
    pub(crate) fn new(config: &NodeConfig) -> History {
        let started = (wall_clock(), Instant::now());
        History {
            path: config.data_dir.join(HISTORY_FILE),
            retention: config.upkeep.history,
            low_space_bytes: config.upkeep.low_space_bytes,
            started,
            detector: Mutex::new(StepDetector::new(started)),
            pending: Mutex::default(),
            store: Mutex::default(),
            error: Mutex::default(),
            changed: Notify::new(),
            urgent: Notify::new(),
            attempted: watch::Sender::new(None),
            losses: watch::Sender::new(1),
            repaired: AtomicU64::new(0),
        }
    }

    /// Deletes the store, if there is one. A store beside an empty log is left over from another
    /// cluster, whose revisions mean something else.
    pub(crate) fn discard(&self) {
        let _ = std::fs::remove_file(&self.path);
    }

    /// A node whose limit is 0 bytes keeps no history.
    pub fn is_enabled(&self) -> bool {
        self.retention.bytes > 0
    }

    /// Whether the copier has yet to ask the voters for the revisions of the last loss.
    pub(crate) fn is_copying(&self) -> bool {
        self.is_enabled() && self.repaired.load(Ordering::Relaxed) < *self.losses.borrow()
    }

    pub(crate) fn error(&self) -> Option<String> {
        self.error.lock().clone()
    }

    /// Waits until the store has the records up to an applied revision, or until their write has
    /// failed. Readers then see a gap.
    pub async fn flush(&self, revision: Revision, deadline: Deadline) -> Result<(), CallError> {
        let is_done = |attempted: &Option<u64>| *attempted >= Some(revision.0);
        let mut attempted = self.attempted.subscribe();
        if !self.is_enabled() || is_done(&attempted.borrow()) {
            return Ok(());
        }
        self.changed.notify_one();
        self.urgent.notify_one();
        match timeout_at(deadline, attempted.wait_for(is_done)).await {
            Ok(_) => Ok(()),
            Err(_) => Err(CallError::NotReady(
                "this node is still verifying or writing its history".into(),
            )),
        }
    }

    /// Like [`History::flush`], for all applied revisions and for at most [`FLUSH_TIMEOUT`].
    /// Returns the last revision, unless the time has passed.
    pub(crate) async fn flush_all(&self) -> Option<Revision> {
        let last = self.pending.lock().last_revision();
        self.flush(last, Instant::now() + FLUSH_TIMEOUT).await.ok().map(|()| last)
    }

    /// Reads the store. Blocks on the disk.
    pub fn read<T>(&self, read: impl FnOnce(&Reader) -> Result<T, Error>) -> Result<T, String> {
        self.with_store(|store| read(&store.read()?))
    }

    /// Returns all steps that this node has seen. Blocks on the disk.
    pub fn clock_steps(&self) -> Result<BTreeSet<ClockStep>, String> {
        let mut steps = self.detector.lock().check_clocks(wall_clock(), Instant::now());
        // The clock of the leader is ahead of this node's if its last entry seems to come from the
        // future.
        steps.extend(ClockStep::if_later(self.detector.lock().entry_ms, wall_clock().0));
        steps.extend(self.with_store(|store| store.clock_steps())?);
        Ok(steps)
    }

    /// Writes the unsaved steps to the store. After an error, they stay in memory for the next
    /// attempt.
    fn save_clock_steps(&self) {
        let steps = self.detector.lock().check_clocks(wall_clock(), Instant::now());
        if !steps.is_empty() && self.with_store(|store| store.add_clock_steps(&steps)).is_ok() {
            self.detector.lock().unsaved.retain(|step| !steps.contains(step));
        }
    }

    /// Uses the store, and closes it after an error or a panic.
    fn with_store<T>(&self, work: impl FnOnce(&Store) -> Result<T, Error>) -> Result<T, String> {
        let store = self.store.lock().clone();
        let store =
            store.ok_or_else(|| self.error().unwrap_or("the history is not open".into()))?;
        let why = match catch_unwind(AssertUnwindSafe(|| work(&store))) {
            Ok(Ok(result)) => return Ok(result),
            Ok(Err(error)) => error.to_string(),
            Err(panic) => panic_text(&*panic).to_string(),
        };
        let why = self.fail(&why);
        self.store.lock().take();
        self.changed.notify_one();
        Err(why)
    }

    /// Records an error, and returns its full text. A repeated error is logged once.
    fn fail(&self, why: &str) -> String {
        let why = format!("{}: {why}", self.path.display());
        counter!("portwarden_history_errors_total").increment(1);
        if self.error.lock().replace(why.clone()).as_ref() != Some(&why) {
            error!(why, "cannot use the history");
        }
        why
    }

    fn note_loss(&self) {
        self.losses.send_modify(|count| *count += 1);
    }
}

impl ApplyObserver for History {
    fn applied(&self, origin: &Origin, command: &Command, applied: &Applied, events: &[Event]) {
        if events.is_empty() {
            return;
        }
        self.detector.lock().check_entry(origin.at);
        let mut pending = self.pending.lock();
        if !pending.push(origin, command, applied.revision, events) {
            self.note_loss();
        }
        // A tick is not worth a sync of the disk. The next write covers its revision.
        if changes_more_than_clock(events) {
            self.changed.notify_one();
        }
        if pending.len() >= WRITE_BATCH_RECORDS {
            self.urgent.notify_one();
        }
    }

    fn installed(&self, state: &State) {
        self.pending.lock().restart_at(state);
        self.changed.notify_one();
        self.note_loss();
    }

    /// A restart applies only the entries after the snapshot, so earlier records must be on the
    /// disk.
    fn before_snapshot(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {
            self.flush_all().await;
        })
    }
}
