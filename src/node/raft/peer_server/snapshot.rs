//! Receives a snapshot from the leader into a file.

use std::time::Duration;

use portwarden_proto::peer as proto;
use portwarden_proto::peer::snapshot_request::Part;
use portwarden_storage::codec::SnapshotHead;
use portwarden_storage::{SnapshotFile, SnapshotStore, StoreError};
use portwarden_util::spawn_blocking;
use tokio::time::Instant;
use tonic::{Status, Streaming};
use tracing::info;

/// Interval of the log messages about the progress of a snapshot.
const PROGRESS_LOG_INTERVAL: Duration = Duration::from_secs(5);

/// Receives a snapshot and checks all of it before Raft installs it.
pub(super) async fn receive(
    snapshots: SnapshotStore,
    mut messages: Streaming<proto::SnapshotRequest>,
    length: u64,
    announced: SnapshotHead,
) -> Result<SnapshotFile, Status> {
    let mut incoming = on_disk(move || snapshots.receive()).await?;
    let mut received = 0;
    info!(bytes = length, "receiving a snapshot from the leader");
    let mut logged_at = Instant::now();

    let crc32 = loop {
        match messages.message().await?.and_then(|message| message.part) {
            Some(Part::Data(data)) => {
                received += data.len() as u64;
                if received > length {
                    return Err(Status::invalid_argument(format!(
                        "more than the announced {length} bytes"
                    )));
                }

                incoming = on_disk(move || incoming.write(&data).map(|()| incoming)).await?;
                if logged_at.elapsed() >= PROGRESS_LOG_INTERVAL {
                    logged_at = Instant::now();
                    info!(received, of = length, "receiving a snapshot from the leader");
                }
            }
            Some(Part::End(proto::SnapshotEnd { crc32 })) => break crc32,
            Some(Part::Head(_)) | None => {
                return Err(Status::invalid_argument("the snapshot ended before its last message"));
            }
        }
    };

    info!(bytes = length, "received a snapshot; checking it");
    let file = on_disk(move || {
        let file = incoming.finish(length, crc32)?;
        file.verify()?;
        Ok(file)
    });
    let file = file.await?;
    if *file.head() != announced {
        return Err(Status::invalid_argument(
            "the snapshot file does not match its announced head",
        ));
    }
    Ok(file)
}

/// Runs a blocking disk operation of the snapshot.
async fn on_disk<T: Send + 'static>(
    step: impl FnOnce() -> Result<T, StoreError> + Send + 'static,
) -> Result<T, Status> {
    let failed = |why: &dyn std::fmt::Display| Status::internal(format!("a snapshot: {why}"));
    spawn_blocking(step).await.map_err(|error| failed(&error))?.map_err(|error| {
        tracing::error!(%error, "cannot store a snapshot from the leader");
        failed(&error)
    })
}
