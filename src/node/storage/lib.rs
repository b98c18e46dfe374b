//! Durable storage of one node: the Raft log and vote, the snapshots, and the node's identity.
//!
//! ```text
//! DATA_DIR/LOCK         locked while a process uses the directory
//! DATA_DIR/identity     node id, incarnation and cluster id              (`dir`)
//! DATA_DIR/proposal     the new cluster that the node has agreed to      (`proposal`)
//! DATA_DIR/suspicion    an acknowledgement that the node may have lost   (`progress`)
//! DATA_DIR/oldest-level no data below has a lower feature level          (`oldest_level`)
//! DATA_DIR/log/         a sled database: log entries, vote, committed
//!                       and purged positions                             (`log`)
//! DATA_DIR/log/journal  write-ahead journal in front of sled             (`journal`)
//! DATA_DIR/log/mark     last entry and vote that were known durable      (`high_water_mark`)
//! DATA_DIR/snapshots/   one file per snapshot; the newest two are kept   (`snapshot`)
//! DATA_DIR/reserve      allocated space, freed when the disk is full     (`space`)
//! DATA_DIR/bootstrap-secret  for the first access token, with TLS        (`bootstrap_secret`)
//! DATA_DIR/backup-mount the mount point of the scheduled backups         (`backup_place`)
//! DATA_DIR/replaced-ID/ the data from before a recovery in place         (`succession`)
//! ```
//!
//! In normal operation, one writer thread appends entries and votes. It writes everything in its
//! queue, flushes once, and then reports completion to all callers. From time to time the node
//! writes its whole table to a new snapshot file. The log is then purged up to the *older* of the
//! two newest snapshots.
//!
//! Errors are handled in two ways:
//!
//! - A file that is damaged, missing or inconsistent with the others prevents the start. The
//!   [`StoreError`] names the file and the remedy.
//! - A failed write or sync ends the process ([`fatal`]), because the state of the disk is then
//!   unknown.
//!
//! Invariants:
//!
//! - No write is acknowledged before it is durable, and a failed sync is never retried.
//! - No other account can change an open directory, and it contains no link (`ownership`).
//! - Data of another format version, or of a retired feature level, is refused before anything is
//!   written to it.
//! - The newest good snapshot ends at or after the entry where the log begins, so no entries are
//!   missing between them.
//! - This crate does not depend on openraft; `portwarden_raft` implements openraft's traits on top
//!   of it.
//!
//! All functions block on the disk, except the `async` ones. Only this layer may use operating
//! system threads, file times and randomness that the async runtime does not control.

#![warn(clippy::missing_errors_doc)]
#![expect(
    clippy::disallowed_types,
    clippy::disallowed_methods,
    reason = "storage has threads of its own, and measures the real disk"
)]

mod backup_place;
mod bootstrap_secret;
mod chunks;
pub mod codec;
mod dir;
mod disk;
mod error;
mod files;
mod high_water_mark;
mod journal;
mod log;
mod oldest_level;
mod ownership;
mod pending_writes;
mod progress;
mod proposal;
mod purge_limit;
mod record;
mod recovery;
mod snapshot;
mod space;
mod staging;
mod succession;
mod sync;
#[cfg(any(test, feature = "testing"))]
mod testing;

pub use backup_place::BackupPlace;
pub use bootstrap_secret::{BOOTSTRAP_SECRET, bootstrap_secret};
pub use dir::DataDir;
pub use error::StoreError;
pub use files::HISTORY_FILE;
pub use log::{Done, ENTRY_MAX_BYTES, LogStore};
pub use ownership::{Exposure, open_regular_file, secure_dir};
pub use progress::Progress;
pub use proposal::{Proposal, ProposedMember};
pub use record::LogRecord;
pub use snapshot::{
    Incoming, SnapshotFile, SnapshotStore, is_snapshot, write_backup, write_snapshot,
};
pub use space::{Reserve, free_bytes};
pub use staging::Staging;
pub use succession::{replaced_dir, successor_dir};
pub use sync::{
    FATAL_EXIT, PANIC_EXIT, exit_after_panic, exit_at_once, fatal, panic_text, set_exit_handler,
    sync_file_range,
};
#[cfg(any(test, feature = "testing"))]
pub use testing::SimulatedDisk;
