//! Records in a new data directory that it has no data of a retired feature level.
//!
//! Without that record, the next start would inspect a copy of the log, which needs time and free
//! space.

use std::sync::Arc;
use std::time::Duration;

use portwarden_util::spawn_blocking;
use tracing::warn;

use super::Replica;
use crate::common::ticks::ticks;

const CHECK_INTERVAL: Duration = Duration::from_millis(250);

pub(crate) async fn run(replica: Arc<Replica>) {
    // Wait for the first entry: an older version could still fill an empty directory with the data
    // of a retired level.
    let mut every = ticks(CHECK_INTERVAL);
    while replica.view.with_table(|table| table.applied.is_none()) {
        if !replica.runs() {
            return;
        }
        every.tick().await;
    }

    if let Ok(Err(error)) = spawn_blocking(move || replica.data.record_supported_level()).await {
        warn!(%error, "cannot record the feature level, so the next start will inspect the log");
    }
}
