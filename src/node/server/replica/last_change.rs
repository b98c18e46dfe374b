//! Tells changes of the table from ticks of the cluster clock.
//!
//! A tick raises the revision up to 80 times a minute, even in an otherwise idle cluster. Work that
//! depends only on the workers, allocations and requests need not be repeated for it.

use std::sync::atomic::{AtomicU64, Ordering};

use portwarden_raft::ApplyObserver;
use portwarden_table::{Applied, Command, Event, Origin, Revision, State};

/// The last revision that has changed more than the clock. It can be newer than the table that
/// readers see.
#[derive(Default)]
pub(crate) struct LastChange(AtomicU64);

impl LastChange {
    pub fn revision(&self) -> Revision {
        Revision(self.0.load(Ordering::Relaxed))
    }
}

pub(crate) fn changes_more_than_clock(events: &[Event]) -> bool {
    events.iter().any(|event| !matches!(event, Event::Tick(_)))
}

impl ApplyObserver for LastChange {
    fn applied(&self, _: &Origin, _: &Command, applied: &Applied, events: &[Event]) {
        if changes_more_than_clock(events) {
            self.0.store(applied.revision.0, Ordering::Relaxed);
        }
    }

    fn installed(&self, state: &State) {
        self.0.store(state.revision.0, Ordering::Relaxed);
    }
}
