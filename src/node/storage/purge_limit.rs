//! Makes sure that the snapshots and the log together always contain every committed entry.
//!
//! The log store and the snapshot store of a data directory share one [`Coverage`]. Both report
//! their state to it, and it enforces these rules:
//!
//! - The log is purged only up to the *older* of the two newest snapshots, so the node can recover
//!   if the newest one is damaged. With a single snapshot, nothing is purged.
//! - A snapshot from a peer replaces all others, so it is sufficient on its own.
//! - The newest good snapshot ends at or after the entry where the log begins. Otherwise entries
//!   are missing, and the start fails with [`StoreError::Gap`].

use std::path::PathBuf;

use parking_lot::{Mutex, MutexGuard};

use super::StoreError;
use super::codec::Position;

/// The last known state of the log and of the snapshots.
#[derive(Debug)]
pub(super) struct Coverage {
    path: PathBuf,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// The position up to which the log is purged. The outer `None` means that the log is not open
    /// yet.
    purged: Option<Option<Position>>,
    /// Last entry of each good snapshot, newest first. `None` means that the snapshots are not open
    /// yet.
    snapshots: Option<Vec<Option<Position>>>,
    /// The newest snapshot was received from a peer.
    installed: bool,
}

/// The position up to which the log may be purged.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PurgeLimit {
    /// No limit: the log is used without snapshots.
    None,
    /// The log may be purged up to this position. `None` means that nothing may be purged.
    UpTo(Option<Position>),
}

impl Coverage {
    pub fn new(path: PathBuf) -> Self {
        Coverage { path, state: Mutex::default() }
    }

    /// Records that the log was opened. Fails if entries are missing.
    pub fn log_opened(&self, purged: Option<Position>) -> Result<(), StoreError> {
        let mut state = self.lock();
        state.purged = Some(purged);
        self.check(&state)
    }

    /// Records a purge.
    pub fn log_purged(&self, purged: Position) {
        self.lock().purged = Some(Some(purged));
    }

    /// Records the good snapshots. `ends` contains the last entry of each, newest first. Fails if
    /// entries are missing.
    pub fn snapshots(
        &self,
        ends: Vec<Option<Position>>,
        installed: bool,
    ) -> Result<(), StoreError> {
        let mut state = self.lock();
        state.snapshots = Some(ends);
        state.installed = installed;
        self.check(&state)
    }

    /// Returns how far the log may be purged now.
    pub fn purge_limit(&self) -> PurgeLimit {
        let state = self.lock();
        match state.snapshots.as_deref() {
            None => PurgeLimit::None,
            Some([only]) if state.installed => PurgeLimit::UpTo(*only),
            Some([_, older, ..]) => PurgeLimit::UpTo(*older),
            Some(_) => PurgeLimit::UpTo(None),
        }
    }

    /// Compares the log with the newest snapshot, if both are open.
    fn check(&self, state: &State) -> Result<(), StoreError> {
        let (Some(Some(purged)), Some(snapshots)) = (state.purged, &state.snapshots) else {
            return Ok(());
        };
        let newest = snapshots.first().copied().flatten();
        if newest.is_none_or(|newest| newest.index < purged.index) {
            return Err(StoreError::Gap { path: self.path.clone(), purged, newest });
        }
        Ok(())
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(index: u64) -> Option<Position> {
        Some(Position { term: 1, node: 1, index })
    }

    #[test]
    fn purge_limit_is_the_older_snapshot() {
        let coverage = Coverage::new("d".into());
        assert_eq!(coverage.purge_limit(), PurgeLimit::None);
        for (snapshots, installed, limit) in [
            (vec![], false, None),
            (vec![at(9)], false, None),
            (vec![at(9), at(4)], false, at(4)),
            (vec![at(20)], true, at(20)),
            (vec![at(30), at(20)], false, at(20)),
        ] {
            coverage.snapshots(snapshots, installed).unwrap();
            assert_eq!(coverage.purge_limit(), PurgeLimit::UpTo(limit));
        }
    }

    #[test]
    fn gap_is_detected_in_either_order_of_opening() {
        for log_first in [true, false] {
            let coverage = Coverage::new("d".into());
            let steps = || {
                if log_first {
                    coverage.log_opened(at(10))?;
                    coverage.snapshots(vec![at(9)], false)
                } else {
                    coverage.snapshots(vec![at(9)], false)?;
                    coverage.log_opened(at(10))
                }
            };
            let error = steps().unwrap_err().to_string();
            assert!(error.contains("begins after entry 10"), "{error}");
            assert!(error.contains("ends at entry 9"), "{error}");
            coverage.snapshots(vec![at(10)], false).unwrap();
        }
    }
}
