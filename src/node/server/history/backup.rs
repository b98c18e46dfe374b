//! The history in backups, and in new clusters.
//!
//! A restore raises the revision, so the time between the backup and the first change of the new
//! cluster is a gap.

use std::io;
use std::path::Path;

use portwarden_history::{Retention, Store};
use portwarden_proto::peer;
use portwarden_storage::{HISTORY_FILE, SnapshotFile};
use portwarden_table::Revision;
use prost::Message as _;

use super::History;
use super::record::parse_batch;

impl History {
    /// Returns the encoded batches up to a revision. Each step blocks on the disk.
    pub(crate) fn batches(&self, last: Revision) -> impl Iterator<Item = io::Result<Vec<u8>>> {
        let mut first = 1;
        std::iter::from_fn(move || {
            let batch = self.export(first..=last.0).map_err(io::Error::other).transpose()?;
            Some(batch.map(|batch| {
                first = batch.last + 1;
                batch.encode_to_vec()
            }))
        })
    }
}

/// Writes the history of a backup, if it has one, into a new data directory.
pub fn restore_history(backup: &SnapshotFile, data_dir: &Path) -> io::Result<()> {
    if backup.history_bytes() == 0 {
        return Ok(());
    }
    let store = Store::open(&data_dir.join(HISTORY_FILE)).map_err(io::Error::other)?;
    // All records are kept here. The node applies its own retention at its first write.
    let unlimited = Retention { bytes: u64::MAX, ..Retention::default() };
    let restored = backup.read_history(|block| {
        let (span, records) = parse_batch(peer::HistoryBatch::decode(block)?)?;
        store.write(span, &records, unlimited, 0).map(drop).map_err(io::Error::other)
    });
    restored.map_err(io::Error::other)
}

/// Copies the history of a stopped node, if it has one, into a new data directory.
pub fn recover_history(survivor: &Path, data_dir: &Path) -> io::Result<()> {
    let copy = data_dir.join(HISTORY_FILE);
    match std::fs::copy(survivor.join(HISTORY_FILE), &copy) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        copied => copied.and_then(|_| std::fs::File::open(&copy)?.sync_all()),
    }
}
