//! Reads a snapshot file in chunks while it is sent to a member.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use portwarden_proto::peer as proto;
use portwarden_proto::peer::snapshot_request::Part;
use portwarden_storage::{SnapshotFile, fatal};
use portwarden_util::spawn_blocking;
use tokio::sync::mpsc;
use tokio::time::sleep;

const SNAPSHOT_CHUNK_BYTES: usize = 256 << 10;
/// Number of chunks that are read from the file before the peer has taken them.
pub(super) const SNAPSHOT_CHUNKS_AHEAD: usize = 4;

/// Exits the process if the snapshot file is damaged. Otherwise this node would send it to the peer
/// forever. At the next start, the node renames the file to `*.damaged` and uses the older
/// snapshot.
pub(super) async fn check_snapshot(file: SnapshotFile) {
    if let Ok(Err(error)) = spawn_blocking(move || file.check()).await {
        fatal("a snapshot that a member needs is damaged", &error);
    }
}

/// Sends the head of a snapshot, its file in chunks, and its end. Stops if the receiver is gone or
/// the file cannot be read. The peer then misses the end, and rejects the incomplete snapshot.
pub(super) async fn send_file(
    file: SnapshotFile,
    head: proto::SnapshotHead,
    parts: mpsc::Sender<proto::SnapshotRequest>,
    progress: Arc<AtomicU64>,
) {
    let send = async |part| {
        progress.fetch_add(1, Ordering::Relaxed);
        parts.send(proto::SnapshotRequest { part: Some(part) }).await.is_ok()
    };
    if !send(Part::Head(head)).await {
        return;
    }

    let mut crc = crc32fast::Hasher::new();
    let mut offset = 0;
    loop {
        let chunk = match read_chunk(&file, offset).await {
            Ok(chunk) => chunk,
            Err(error) => {
                let path = file.path().display();
                tracing::error!(%path, %error, "cannot read a snapshot to send it to a member");
                return;
            }
        };
        if chunk.is_empty() {
            break;
        }

        crc.update(&chunk);
        offset += chunk.len() as u64;
        if !send(Part::Data(chunk.into())).await {
            return;
        }
    }

    send(Part::End(proto::SnapshotEnd { crc32: crc.finalize() })).await;
}

/// Reads the chunk at `offset`. Empty at the end of the file.
async fn read_chunk(file: &SnapshotFile, offset: u64) -> std::io::Result<Vec<u8>> {
    let file = file.clone();
    let read = spawn_blocking(move || {
        let mut chunk = vec![0; SNAPSHOT_CHUNK_BYTES];
        loop {
            match file.read_at(&mut chunk, offset) {
                Err(error) if error.kind() == std::io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
                Ok(read) => {
                    chunk.truncate(read);
                    return Ok(chunk);
                }
            }
        }
    });
    read.await.map_err(std::io::Error::other)?
}

/// Returns when no chunk was sent for `limit`. After the last chunk, this is how long the peer can
/// take to install it.
pub(super) async fn stalled(progress: &AtomicU64, limit: Duration) {
    let mut seen = None;
    loop {
        let now = progress.load(Ordering::Relaxed);
        if seen == Some(now) {
            return;
        }
        seen = Some(now);
        sleep(limit).await;
    }
}
