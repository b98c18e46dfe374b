//! Drops the log entries and snapshots from before a rise of the feature level.
//!
//! A later release lacks the rules of the old level, and refuses a directory that still has such
//! data. [Compaction](super::compaction) would drop it only after two spans, which can take months
//! in a quiet cluster. So each node takes these steps once it has applied the rise:
//!
//! 1. It writes a snapshot at the new level.
//! 2. It replaces the older snapshot by a copy of the new one. So it still survives a damaged
//!    snapshot, and needs no further log entry for that.
//! 3. It purges the log up to the snapshot, and waits until the purge is durable.
//! 4. It records the new level as the oldest one in its data directory.
//!
//! The directory has every committed entry after each step. Only the record ends the work, so a
//! node that crashes earlier repeats all steps after its restart.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use portwarden_storage::{DataDir, StoreError};
use portwarden_util::spawn_blocking;
use tracing::{info, warn};

use super::Replica;
use crate::common::ticks::ticks;

const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// Pause after an error of the disk, for example because it has no room for the copy.
const RETRY_DELAY: Duration = Duration::from_secs(10);

/// The table has this feature level from this log entry on, or from an earlier one.
#[derive(Clone, Copy)]
struct Reached {
    level: u32,
    index: u64,
}

pub(crate) async fn run(replica: Arc<Replica>) {
    let mut every = ticks(CHECK_INTERVAL);
    let mut finished_level = None;

    while replica.runs() {
        every.tick().await;
        let reached = replica.view.with_table(|table| {
            Some(Reached { level: table.state.feature_level, index: table.applied?.index })
        });
        let Some(reached) = reached.filter(|now| finished_level < Some(now.level)) else {
            continue;
        };

        let result = tokio::select! {
            biased;
            _ = replica.raft_ended() => return,
            result = drop_older_data(&replica, reached) => result,
        };
        match result {
            Ok(()) => finished_level = Some(reached.level),
            Err(error) => {
                warn!(%error, "cannot drop the data of the previous feature level; will retry");
                let _ = tokio::time::timeout(RETRY_DELAY, replica.raft_ended()).await;
            }
        }
    }
}

async fn drop_older_data(replica: &Arc<Replica>, reached: Reached) -> io::Result<()> {
    let Reached { level, index } = reached;
    if on_disk(replica, DataDir::oldest_level).await? >= Some(level) {
        return Ok(());
    }

    let (log, snapshots) = (replica.data.log()?, replica.data.snapshots()?);
    let newest_end = || Some(snapshots.newest()?.head().last?.index);
    let mut every = ticks(CHECK_INTERVAL);

    // Raft ignores the request while it writes an earlier snapshot.
    while newest_end() < Some(index) {
        replica.raft.trigger().snapshot().await.map_err(io::Error::other)?;
        every.tick().await;
    }
    on_disk(replica, |data| data.snapshots()?.replace_older_by_copy()).await?;

    // A leader postpones the purge while it sends these entries to a member. It ignores a request
    // for entries that it has purged before, also if the log kept them for the older snapshot. So
    // this request goes as far as possible.
    while log.bounds().0.map(|purged| purged.index) < Some(index) {
        let upto = newest_end().unwrap_or(index);
        replica.raft.trigger().purge_log(upto).await.map_err(io::Error::other)?;
        every.tick().await;
    }
    log.flush().await;

    on_disk(replica, move |data| data.record_oldest_level(level)).await?;
    info!(level, "dropped the log entries and snapshots of earlier feature levels");
    Ok(())
}

async fn on_disk<T: Send + 'static>(
    replica: &Arc<Replica>,
    step: impl FnOnce(&DataDir) -> Result<T, StoreError> + Send + 'static,
) -> io::Result<T> {
    let replica = replica.clone();
    Ok(spawn_blocking(move || step(&replica.data)).await.map_err(io::Error::other)??)
}
