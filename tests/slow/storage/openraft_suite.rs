//! openraft's test suite for log stores and state machines.

use std::sync::Arc;

use openraft::StorageError;
use openraft::testing::log::{StoreBuilder, Suite};
use portwarden_raft::{ApplyObserver, ElectionPause, RaftLog, StateMachine, TypeConfig};
use portwarden_storage::{LogStore, SnapshotStore};
use tempfile::TempDir;

struct Ignore;

impl ApplyObserver for Ignore {
    fn applied(
        &self,
        _: &portwarden_table::Origin,
        _: &portwarden_table::Command,
        _: &portwarden_table::Applied,
        _: &[portwarden_table::Event],
    ) {
    }
}

/// Opens the log and the snapshots independently, because the suite purges entries that no snapshot
/// contains.
struct Builder;

impl StoreBuilder<TypeConfig, RaftLog, StateMachine, TempDir> for Builder {
    async fn build(&self) -> Result<(TempDir, RaftLog, StateMachine), StorageError<TypeConfig>> {
        let dir = tempfile::tempdir().unwrap();
        let log = LogStore::open(&dir.path().join("log")).unwrap();
        let snapshots = SnapshotStore::open(&dir.path().join("snapshots")).unwrap();
        let (machine, _) = StateMachine::open(snapshots, Arc::new(Ignore)).unwrap();
        Ok((dir, RaftLog::new(log, ElectionPause::default()), machine))
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn openraft_suite_passes() {
    Suite::test_all(Builder).await.unwrap();
}
