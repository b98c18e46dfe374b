//! The pending scans: the heads that `Dispatch` has yet to examine.
//!
//! A [`Scan`] iterates over the heads that one change may concern, and its cursor is the order key
//! at which it continues. `Dispatch` always advances the scan with the lowest cursor, as in a merge
//! of sorted lists. So the heads are served in the order of the queue, even if several workers
//! become free at once.

use bincode::{BorrowDecode, Encode};
use imbl::{OrdMap, OrdSet};

use crate::values::names::{Revision, WorkerName};
use crate::values::owner::Owner;
use crate::values::request::OrderKey;

/// A list of heads to examine, named after the change that concerns them.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Encode, BorrowDecode)]
pub enum Scan {
    /// The worker or its allocations have changed. The scan covers the heads with reservations on
    /// it, and the first head of each shape that can use its free resources.
    WorkerChanged(WorkerName),
    /// A reservation on the worker has ended. The first head of each shape may now fit there, or be
    /// allowed to reserve.
    ReservationEnded(WorkerName),
    /// The scan covers only the head that arrived at this revision. It has become the first of its
    /// shape, or its owner's usage has changed.
    Head(Revision),
    /// The owner's usage has changed, so its heads with reservations may now exceed its quota.
    Owner(Owner),
    /// A change may concern each head: a quota or the GPUs of a worker have changed, or a minute
    /// has passed.
    All,
    /// The request that arrived at this revision may fit into the vacancies of its slots. It need
    /// not be a head, and the cursor is before all requests of the vacancy's priority.
    Restart(Revision),
    /// The scan covers the heads that the owner's servers of `Reconcile` block. It follows a change
    /// of these servers, or of an earlier head of the owner.
    Servers(Owner),
}

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct PendingScans {
    pub(super) cursors: OrdMap<Scan, OrderKey>,
    by_cursor: OrdSet<(OrderKey, Scan)>,
}

impl PendingScans {
    /// Adds a scan. If it is already pending, its cursor moves back to `from`, but never forward.
    pub fn schedule(&mut self, scan: Scan, from: OrderKey) {
        match self.cursors.get(&scan) {
            Some(cursor) if *cursor <= from => return,
            Some(cursor) => {
                self.by_cursor.remove(&(*cursor, scan.clone()));
            }
            None => {}
        }
        self.cursors.insert(scan.clone(), from);
        self.by_cursor.insert((from, scan));
    }

    pub fn schedule_head(&mut self, head: OrderKey) {
        self.schedule(Scan::Head(head.arrived), head);
    }

    /// Removes the scan with the lowest cursor.
    pub fn pop(&mut self) -> Option<(OrderKey, Scan)> {
        let (cursor, scan) = self.by_cursor.remove_min()?;
        self.cursors.remove(&scan);
        Some((cursor, scan))
    }

    pub fn lowest_cursor(&self) -> Option<OrderKey> {
        self.by_cursor.get_min().map(|(cursor, _)| *cursor)
    }

    pub fn iter(&self) -> impl ExactSizeIterator<Item = (&Scan, &OrderKey)> {
        self.cursors.iter()
    }
}
