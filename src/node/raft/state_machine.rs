//! The state machine that openraft drives: it applies committed log entries to the table.
//!
//! openraft calls [`StateMachine::apply`](RaftStateMachine::apply) with a stream of committed
//! entries. For each entry, the state machine runs every command on the table and reports it to the
//! [`ApplyObserver`]. After the last entry it notifies all tasks that wait for the [`TableView`],
//! and then sends the responses. So a client that has a response finds its change in the view and
//! in everything that the observer maintains.
//!
//! The table is in memory. Two things make it durable:
//!
//! - The log has every entry since the last snapshot.
//! - A snapshot file has the whole table. A separate thread writes it from a clone, so `apply`
//!   never waits for a snapshot.
//!
//! At a start, the newest readable snapshot becomes the table, and openraft applies the log entries
//! after it.
//!
//! Cost of clones: a clone of the table is O(1), because it shares all data with the original. But
//! the next change must copy each shared part that it touches. So the state machine makes a clone
//! only when a reader asks for one, and drops its own reference before it applies the next entry.

use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, OnceLock, RwLock, RwLockReadGuard, RwLockWriteGuard};
use std::time::Duration;

use fail::fail_point;
use futures::future::BoxFuture;
use futures::{Stream, StreamExt as _};
use metrics::histogram;
use nix::time::ClockId;
use openraft::entry::RaftPayload as _;
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::{EntryPayload, OptionalSend, RaftSnapshotBuilder};
use portwarden_planted::{self as planted, Bug};
use portwarden_storage::{SnapshotFile, SnapshotStore, StoreError, exit_after_panic, panic_text};
use portwarden_table::{self as table, Applied, Checkpoint, Command, Event, Leader, Origin, Specs};
use portwarden_util::{BackgroundDrop, spawn_blocking};
use tokio::sync::watch;
use tokio::time::Instant;

use super::convert;
use super::panicked_entry::PanickedEntry;
use super::types::{
    Batch, BatchReply, Entry, LogId, Snapshot, SnapshotMeta, StoredMembership, TypeConfig,
};

/// A handle on the Raft group of this node.
pub type Raft = openraft::Raft<TypeConfig, StateMachine>;

/// Pause before the next attempt to write a snapshot, if the disk was full.
const SNAPSHOT_RETRY_DELAY: Duration = Duration::from_secs(1);

/// Receives every change of the table. The calls run inside `apply`, before the responses, so they
/// must not block.
pub trait ApplyObserver: Send + Sync + 'static {
    /// Runs after each command, in the order of the log, before its response is sent. It must not
    /// read the [`TableView`], which is locked until the whole entry is applied: that would be a
    /// deadlock.
    fn applied(&self, origin: &Origin, command: &Command, applied: &Applied, events: &[Event]);

    /// Runs after `applied` for a checkpoint command. `state` is the table at that point of the
    /// log.
    fn checkpoint(&self, _at: CommandAt, _checkpoint: &Checkpoint, _state: &table::State) {}

    /// Runs once after each call of `apply`. The view shows `state`, which has all changes since
    /// the last call.
    fn published(&self, _state: &table::State) {}

    /// A snapshot from the leader has replaced the whole table. The view shows it as `state`.
    fn installed(&self, _state: &table::State) {}

    /// Runs outside of `apply`, before a snapshot is written. The snapshot waits for it.
    fn before_snapshot(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {})
    }
}

/// The position of a command: the index of its log entry, and its number in that entry, from 0.
pub type CommandAt = (u64, u32);

/// The table and its position in the log, at one moment. A clone is O(1).
#[derive(Debug, Clone, Default)]
pub struct Table {
    /// The last log entry that the table has.
    pub applied: Option<LogId>,
    pub membership: StoredMembership,
    pub state: table::State,
}

impl Table {
    /// Returns whether the table contains the log entry with this index.
    pub fn has_applied(&self, index: u64) -> bool {
        self.applied.is_some_and(|applied| applied.index >= index)
    }
}

/// Read access to the current table. All clones show the same table, which changes with each
/// applied entry.
#[derive(Debug, Clone)]
pub struct TableView {
    /// This is the standard library's lock, because a panic must poison it: see [`poisoned`].
    current: Arc<RwLock<Current>>,
    changed: watch::Receiver<()>,
}

#[derive(Debug)]
struct Current {
    table: Table,
    /// A clone of `table`, made for the first reader after the last change and shared by the later
    /// ones.
    shared: OnceLock<Arc<Table>>,
}

impl TableView {
    /// Returns the current table for longer use. Blocks while an entry is being applied.
    pub fn table(&self) -> Arc<Table> {
        self.current().shared()
    }

    /// Runs `at` on the current table without a clone. Blocks while an entry is being applied. The
    /// next entry waits until `at` returns, so it must be fast.
    pub fn with_table<T>(&self, at: impl FnOnce(&Table) -> T) -> T {
        at(&self.current().table)
    }

    /// Returns the first table that meets the condition. It waits forever if none does, so the
    /// caller must set a timeout.
    pub async fn wait_for(&self, mut condition: impl FnMut(&Table) -> bool) -> Arc<Table> {
        let mut changed = self.changed.clone();
        loop {
            changed.mark_unchanged();
            {
                let current = self.current();
                if condition(&current.table) {
                    return current.shared();
                }
            }
            if changed.changed().await.is_err() {
                // The state machine was dropped, so the table never changes again.
                std::future::pending().await
            }
        }
    }

    fn current(&self) -> RwLockReadGuard<'_, Current> {
        self.current.read().unwrap_or_else(|_| poisoned())
    }

    fn change(&self) -> RwLockWriteGuard<'_, Current> {
        let mut current = self.current.write().unwrap_or_else(|_| poisoned());
        current.shared.take();
        current
    }
}

impl Current {
    fn shared(&self) -> Arc<Table> {
        self.shared.get_or_init(|| Arc::new(self.table.clone())).clone()
    }
}

/// Exits the process, because the lock is poisoned. A command has panicked, and may have changed
/// only a part of the table.
fn poisoned() -> ! {
    exit_after_panic("the table is inconsistent, because a change of it has panicked")
}

/// Why a log entry was not applied.
#[derive(Debug, thiserror::Error)]
pub(super) enum ApplyError {
    /// This version cannot read or apply the entry. The table has not changed.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The table may have only a part of the entry, and must not be used any more.
    #[error("{0}")]
    Panicked(PanickedEntry),
}

/// Applies log entries to the table. The module documentation describes it.
pub struct StateMachine {
    view: TableView,
    changed: watch::Sender<()>,
    snapshots: SnapshotStore,
    observer: Arc<dyn ApplyObserver>,
}

/// The lowest feature level that this version does not support.
const UNKNOWN_LEVEL: u32 = table::FEATURE_LEVEL + 1;

impl StateMachine {
    /// Loads the newest snapshot that is not damaged. Blocks on the disk.
    ///
    /// Fails if the disk fails, if the snapshot has an unsupported format or feature level, or if
    /// it is damaged and the log does not have the entries since the previous one.
    pub fn open(
        snapshots: SnapshotStore,
        observer: Arc<dyn ApplyObserver>,
    ) -> Result<(StateMachine, TableView), StoreError> {
        // The snapshot, or else the first membership in the log, sets the feature level.
        let state = table::State::at_level(table::FEATURE_LEVEL_MIN);
        let mut table = Table { state, ..Table::default() };
        while let Some(file) = snapshots.newest() {
            match load(&file) {
                Ok(loaded) => {
                    let path = file.path().display();
                    let revision = loaded.state.revision;
                    tracing::info!(%path, %revision, "loaded the newest snapshot");
                    table = loaded;
                    break;
                }
                Err(error @ StoreError::Damaged { .. }) => snapshots.set_aside(&file, &error)?,
                Err(error) => return Err(error),
            }
        }

        let (changed, changes) = watch::channel(());
        let current = Arc::new(RwLock::new(Current { table, shared: OnceLock::new() }));
        let view = TableView { current, changed: changes };
        let machine = StateMachine { view: view.clone(), changed, snapshots, observer };
        Ok((machine, view))
    }

    /// Applies an entry without a running Raft: for the recovery of a data directory.
    pub(super) fn apply_offline(&mut self, entry: &Entry) -> Result<(), ApplyError> {
        self.apply_one(&mut self.view.change().table, entry).map(drop)
    }

    /// Applies a committed entry. If it panics, the process exits while the table is still locked,
    /// so no reader sees a part of the entry.
    fn apply_or_exit(&mut self, entry: &Entry) -> Result<BatchReply, StoreError> {
        let mut current = self.view.change();
        match self.apply_one(&mut current.table, entry) {
            Ok(reply) => Ok(reply),
            Err(ApplyError::Store(error)) => Err(error),
            Err(ApplyError::Panicked(entry)) => entry.exit(),
        }
    }

    /// Implements the planted bug [`Bug::ExpiryOutsideLog`].
    pub fn apply_outside_log(&mut self, command: &Command) {
        let Command::ExpireLease { under, .. } = command else { return };
        let origin = Origin { leader: *under, ..Origin::default() };
        let mut current = self.view.change();
        let (applied, events) = table::apply(&mut current.table.state, &origin, command);
        self.observer.applied(&origin, command, &applied, &events);
        drop(current);
        self.published();
    }

    fn apply_one(&self, table: &mut Table, entry: &Entry) -> Result<BatchReply, ApplyError> {
        let (at, payload) = (entry.log_id, &entry.payload);
        if let EntryPayload::Normal(batch) = payload {
            check_feature_level(batch)?;
        }

        let Table { applied, membership, state } = table;
        if let Some(new) = payload.get_membership() {
            // The first membership sets the feature level of a new cluster.
            if membership.nodes().next().is_none()
                && let Some(level) = new.nodes().map(|(_, member)| member.begins_at_level).max()
            {
                if level < table::FEATURE_LEVEL_MIN {
                    return Err(StoreError::FeatureLevelTooOld { found: level }.into());
                }
                if level > table::FEATURE_LEVEL {
                    let known = table::FEATURE_LEVEL;
                    return Err(StoreError::FeatureLevel { found: level, known }.into());
                }
                state.feature_level = level;
            }

            for (id, member) in new.nodes() {
                state.remember_member(*id, &member.incarnation);
                state.remember_certificate(*id, &member.certificate);
            }
            *membership = StoredMembership::new(Some(at), new);
        }
        *applied = Some(at);

        let EntryPayload::Normal(batch) = payload else { return Ok(BatchReply::default()) };
        let mut results = Vec::with_capacity(batch.commands().len());
        let apply = AssertUnwindSafe(|| self.apply_commands(state, at, batch, &mut results));
        match catch_unwind(apply) {
            Ok(()) => Ok(BatchReply { applied: results, ..BatchReply::default() }),
            Err(panic) => Err(ApplyError::Panicked(PanickedEntry {
                index: at.index,
                batch: batch.clone(),
                completed: results.len(),
                message: panic_text(&*panic).into(),
            })),
        }
    }

    /// Applies the commands of an entry in their order, and appends the result of each one.
    fn apply_commands(
        &self,
        state: &mut table::State,
        at: LogId,
        batch: &Batch,
        results: &mut Vec<Applied>,
    ) {
        let leader = Leader { term: at.leader_id.term, node: at.leader_id.node_id };
        let mut origin = Origin { leader, at: batch.at(), caller: None };
        let mut budget = table::EntryBudget::default();

        for ((command, caller), number) in batch.commands().iter().zip(batch.callers()).zip(0..) {
            origin.caller = caller.cloned();
            let altered = with_process_id(command);
            let command = altered.as_ref().unwrap_or(command);
            let (applied, events) = budget.apply(state, &origin, command);
            let command = command.unguarded();
            // A test can let one kind of command panic, for example with `quarantine=panic`.
            fail_point!(command.kind());
            self.observer.applied(&origin, command, &applied, &events);
            if let Command::Checkpoint(checkpoint) = command {
                self.observer.checkpoint((at.index, number), checkpoint, state);
            }

            // The command may allow waiting requests to be granted. These grants have no caller.
            origin.caller = None;
            while let Some((applied, events)) = budget.dispatch(state, &origin) {
                self.observer.applied(&origin, &Command::Dispatch, &applied, &events);
            }
            results.push(applied);
        }
    }

    /// The specs of the workers on which the allocations in the responses are. They travel with the
    /// responses, because the table may be locked for the next entry by the time at which a
    /// response is built.
    fn specs(&self, applied: &[Applied]) -> Specs {
        let workers = applied.iter().flat_map(Applied::workers).collect();
        self.view.with_table(|table| table.state.specs_of(&workers))
    }

    /// Notifies the waiting readers and the observer that the view has new data.
    fn published(&self) {
        self.changed.send_replace(());
        self.observer.published(&self.view.current().table.state);
    }
}

/// Fails if the batch raises the cluster to a feature level that this version does not support.
fn check_feature_level(batch: &Batch) -> Result<(), StoreError> {
    let level = |command: &Command| match *command {
        Command::SetFeatureLevel { level: found @ UNKNOWN_LEVEL.. } => Some(found),
        _ => None,
    };
    match batch.commands().iter().find_map(level) {
        Some(found) => Err(StoreError::FeatureLevel { found, known: table::FEATURE_LEVEL }),
        None => Ok(()),
    }
}

/// The processor time that the current thread has used.
fn processor_time() -> Duration {
    ClockId::CLOCK_THREAD_CPUTIME_ID.now().map(Duration::from).unwrap_or_default()
}

/// Reads the table from a snapshot file, and checks it.
fn load(file: &SnapshotFile) -> Result<Table, StoreError> {
    let meta = convert::meta(file.head())
        .map_err(|error| StoreError::damaged(file.path(), error.to_string()))?;
    let state = file.load()?;
    Ok(Table { applied: meta.last_log_id, membership: meta.last_membership, state })
}

/// Writes a snapshot of the table from the moment at which the builder was created.
pub struct SnapshotBuilder {
    table: BackgroundDrop<Arc<Table>>,
    snapshots: SnapshotStore,
    observer: Arc<dyn ApplyObserver>,
}

impl RaftSnapshotBuilder<TypeConfig> for SnapshotBuilder {
    type SnapshotData = SnapshotFile;

    async fn build_snapshot(&mut self) -> Result<Snapshot, io::Error> {
        let meta = SnapshotMeta {
            last_log_id: self.table.applied,
            last_membership: self.table.membership.clone(),
        };
        self.observer.before_snapshot().await;

        let began = Instant::now();
        loop {
            let head = convert::head(&meta);
            let state = self.table.state.clone();
            let snapshots = self.snapshots.clone();
            let written = spawn_blocking(move || snapshots.write(&head, &state));
            match written.await.map_err(io::Error::other)? {
                Ok(snapshot) => {
                    let seconds = began.elapsed().as_secs_f64();
                    histogram!("portwarden_snapshot_seconds").record(seconds);
                    return Ok(Snapshot { meta, snapshot });
                }
                // The incomplete file is deleted. The log still has all entries, so the snapshot
                // can wait.
                Err(error) if error.is_full() => {
                    tracing::warn!(%error, "disk is full; the snapshot will be retried");
                    tokio::time::sleep(SNAPSHOT_RETRY_DELAY).await;
                }
                Err(error) => return Err(error.into()),
            }
        }
    }
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotData = SnapshotFile;
    type SnapshotBuilder = SnapshotBuilder;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), io::Error> {
        let state = self.view.with_table(|table| (table.applied, table.membership.clone()));
        if planted::is(Bug::AppliedTwice)
            && let (Some(at), membership) = &state
            && at.index > 0
        {
            let before = LogId { index: at.index - 1, ..*at };
            return Ok((Some(before), membership.clone()));
        }
        Ok(state)
    }

    async fn apply<S>(&mut self, mut entries: S) -> Result<(), io::Error>
    where
        S: Stream<Item = Result<EntryResponder<TypeConfig>, io::Error>> + Unpin + OptionalSend,
    {
        let began = Instant::now();
        let mut worked = Duration::ZERO;
        let mut answers = Vec::new();

        while let Some(next) = entries.next().await {
            let (entry, responder) = next?;
            // The task can move to another thread between two entries, so the time is taken for
            // each entry.
            let before = processor_time();
            let mut reply = self.apply_or_exit(&entry)?;
            if let Some(responder) = responder {
                reply.specs = Arc::new(self.specs(&reply.applied));
                answers.push((responder, reply));
            }
            worked += processor_time().saturating_sub(before);
        }

        histogram!("portwarden_apply_seconds").record(began.elapsed().as_secs_f64());
        histogram!("portwarden_apply_processor_seconds").record(worked.as_secs_f64());

        self.published();
        for (responder, reply) in answers {
            responder.send(reply);
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder {
        let (snapshots, observer) = (self.snapshots.clone(), self.observer.clone());
        SnapshotBuilder { table: self.view.table().into(), snapshots, observer }
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        snapshot: SnapshotFile,
    ) -> Result<(), io::Error> {
        if convert::head(meta) != *snapshot.head() {
            return Err(io::Error::other("the snapshot file does not match its announced head"));
        }

        let snapshots = self.snapshots.clone();
        // Load the snapshot before it replaces the others, so that a damaged one does no harm.
        let installed = spawn_blocking(move || {
            let table = load(&snapshot)?;
            snapshots.install(&snapshot)?;
            Ok::<_, StoreError>(table)
        });
        let table = installed.await.map_err(io::Error::other)??;

        let old = std::mem::replace(&mut self.view.change().table, table);
        drop(BackgroundDrop::from(old));
        let index = meta.last_log_id.map_or(0, |at| at.index);
        tracing::info!(index, "installed a snapshot from the leader");

        // Observers come first, so that a waiting reader is checked against the certificates of the
        // new table.
        self.observer.installed(&self.view.current().table.state);
        self.changed.send_replace(());
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot>, io::Error> {
        let Some(snapshot) = self.snapshots.newest() else { return Ok(None) };
        let meta = convert::meta(snapshot.head()).map_err(io::Error::other)?;
        Ok(Some(Snapshot { meta, snapshot }))
    }
}

/// Returns a copy of the command with the id of this process in it, if [`Bug::DependsOnProcess`]
/// applies to it.
fn with_process_id(command: &Command) -> Option<Command> {
    let mut command = planted::is(Bug::DependsOnProcess).then(|| command.unguarded().clone())?;
    let Command::Quarantine { reason, .. } = &mut command else { return None };
    reason.push_str(&std::process::id().to_string());
    Some(command)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use portwarden_storage::DataDir;
    use portwarden_table::Revision;

    use super::*;
    use crate::Member;
    use crate::backup::NoObserver;

    /// A node with an older version can receive an entry that raises the feature level above what
    /// it supports.
    #[test]
    fn entry_with_unsupported_feature_level_changes_nothing() {
        let dir = tempfile::tempdir().unwrap();
        let data = DataDir::open(dir.path(), 1).unwrap();
        let snapshots = data.snapshots().unwrap();
        let (mut machine, view) = StateMachine::open(snapshots, Arc::new(NoObserver)).unwrap();
        let grant = Command::GrantLease { ttl: table::Millis(60_000) };
        let entry = |index, commands| {
            let leader_id = openraft::vote::leader_id_adv::LeaderId { term: 1, node_id: 1 };
            let log_id = LogId { leader_id, index };
            let batch = Batch::new(table::Millis(0), commands);
            Entry { log_id, payload: EntryPayload::Normal(batch) }
        };
        machine.apply_or_exit(&entry(1, vec![grant.clone()])).unwrap();
        let before = view.table();
        let level = Command::SetFeatureLevel { level: UNKNOWN_LEVEL };
        let error = machine.apply_or_exit(&entry(2, vec![grant, level])).unwrap_err();
        assert!(matches!(error, StoreError::FeatureLevel { found: UNKNOWN_LEVEL, .. }), "{error}");
        let after = view.table();
        assert_eq!((after.applied, &after.state), (before.applied, &before.state));
        assert_eq!(after.state.revision, Revision(1));
    }

    /// The entries after the first membership were applied under the rules of its level.
    #[test]
    fn log_that_begins_below_the_lowest_feature_level_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let snapshots = DataDir::open(dir.path(), 1).unwrap().snapshots().unwrap();
        let (mut machine, view) = StateMachine::open(snapshots, Arc::new(NoObserver)).unwrap();
        let mut bootstrap = |begins_at_level| {
            let nodes = BTreeMap::from([(1, Member { begins_at_level, ..Member::default() })]);
            let membership = openraft::Membership::new(vec![[1].into()], nodes).unwrap();
            let leader_id = openraft::vote::leader_id_adv::LeaderId { term: 0, node_id: 1 };
            let log_id = LogId { leader_id, index: 0 };
            machine.apply_or_exit(&Entry { log_id, payload: EntryPayload::Membership(membership) })
        };
        for level in 0..table::FEATURE_LEVEL_MIN {
            assert!(matches!(bootstrap(level), Err(StoreError::FeatureLevelTooOld { .. })));
            assert_eq!(view.table().applied, None);
        }
        assert!(matches!(bootstrap(UNKNOWN_LEVEL), Err(StoreError::FeatureLevel { .. })));
        bootstrap(table::FEATURE_LEVEL_MIN).unwrap();
        assert_eq!(view.table().state.feature_level, table::FEATURE_LEVEL_MIN);
    }
}
