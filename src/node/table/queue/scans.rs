//! The pending scans: the heads that `Dispatch` has yet to examine.
//!
//! A [`Scan`] iterates over the heads that one change may concern, and its cursor is the rank at
//! which it continues. `Dispatch` always advances the scan with the lowest cursor, as in a merge of
//! sorted lists. So the heads are served in the order of their ranks, even if several workers
//! become free at once.

use std::collections::BTreeSet;

use bincode::{BorrowDecode, Encode};
use imbl::{OrdMap, OrdSet};

use super::lines::ResourceKind;
use super::request::Rank;
use crate::allocation::Phase;
use crate::name::{Revision, WorkerName};
use crate::outcome::Event;
use crate::owner::Owner;
use crate::rules::change::Change;
use crate::state::State;
use crate::worker::Worker;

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
}

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) struct PendingScans {
    cursors: OrdMap<Scan, Rank>,
    by_cursor: OrdSet<(Rank, Scan)>,
}

impl PendingScans {
    /// Adds a scan. If it is already pending, its cursor moves back to `from`, but never forward.
    pub fn schedule(&mut self, scan: Scan, from: Rank) {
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

    pub fn schedule_head(&mut self, head: Rank) {
        self.schedule(Scan::Head(head.arrived), head);
    }

    /// Removes the scan with the lowest cursor.
    pub fn pop(&mut self) -> Option<(Rank, Scan)> {
        let (cursor, scan) = self.by_cursor.remove_min()?;
        self.cursors.remove(&scan);
        Some((cursor, scan))
    }

    pub fn lowest_cursor(&self) -> Option<Rank> {
        self.by_cursor.get_min().map(|(cursor, _)| *cursor)
    }

    pub fn iter(&self) -> impl ExactSizeIterator<Item = (&Scan, &Rank)> {
        self.cursors.iter()
    }
}

impl State {
    /// Whether [`Command::Dispatch`](crate::Command) has work to do.
    pub fn needs_dispatch(&self) -> bool {
        !self.queue.scans.cursors.is_empty()
    }

    /// The next head of a scan: the first one at or after the cursor.
    pub(super) fn next_head(&self, scan: &Scan, cursor: Rank) -> Option<Rank> {
        let queue = &self.queue;
        let (name, with_gpus) = match scan {
            Scan::Head(arrived) => {
                return Some(queue.requests.get(arrived)?.0.rank())
                    .filter(|rank| queue.heads.contains(rank));
            }
            Scan::Owner(owner) => return queue.reserved_by.first_from(owner, cursor),
            Scan::All => return queue.heads.get_next(&cursor).copied(),
            Scan::ReservationEnded(name) => (name, true),
            Scan::WorkerChanged(name) => {
                (name, self.worker(name).is_some_and(|w| self.offers_gpus(w)))
            }
        };

        let for_gpus =
            with_gpus.then(|| self.next_first_of_shape(name, ResourceKind::Gpus, cursor)).flatten();
        let for_others = self.next_first_of_shape(name, ResourceKind::Others, cursor);
        [for_gpus, for_others, queue.reserved_on.first_from(name, cursor)]
            .into_iter()
            .flatten()
            .min()
    }

    /// The next head from the cursor on that is the first of its shape, and that names this worker
    /// or has a selector.
    fn next_first_of_shape(
        &self,
        worker: &WorkerName,
        kind: ResourceKind,
        cursor: Rank,
    ) -> Option<Rank> {
        let named_workers = [Some(worker.clone()), None].into_iter();
        named_workers
            .filter_map(|named| self.queue.first_of_shape.first_from(&(kind, named), cursor))
            .min()
    }

    fn offers_gpus(&self, worker: &Worker) -> bool {
        worker.gpus.iter().any(|gpu| worker.has_room_on(gpu))
            || self.indexes.preemptible_on.contains_key(&worker.name)
    }

    /// Whether a pending scan may still give this kind of resource of the worker to a head that
    /// ranks before `rank`.
    pub(super) fn is_promised(&self, worker: &WorkerName, kind: ResourceKind, rank: Rank) -> bool {
        let scans = [Scan::WorkerChanged, Scan::ReservationEnded].map(|scan| scan(worker.clone()));
        let mut cursors = scans.iter().filter_map(|scan| self.queue.scans.cursors.get(scan));
        cursors.any(|cursor| {
            self.next_first_of_shape(worker, kind, *cursor).is_some_and(|head| head < rank)
        })
    }

    pub(crate) fn schedule_all(&mut self) {
        if !self.queue.is_empty() {
            self.queue.scans.schedule(Scan::All, Rank::default());
        }
    }

    /// Schedules all heads if a quota may count another size for their whole GPUs now.
    pub(crate) fn schedule_for_gpus(&mut self, old: Option<&Worker>, new: Option<&Worker>) {
        let [old, new] =
            [old, new].map(|worker| worker.map_or(&[][..], |worker| &worker.spec.gpus));
        if !self.queue.is_empty() && old != new && self.quotas != Default::default() {
            self.schedule_all();
        }
    }

    pub(crate) fn schedule_worker_scan(&mut self, worker: &WorkerName) {
        let scan = Scan::WorkerChanged(worker.clone());
        if let Some(first) = self.next_head(&scan, Rank::default()) {
            self.queue.scans.schedule(scan, first);
        }
    }
}

impl Change<'_> {
    /// Schedules the heads that the events of the command concern. Every change of a worker, an
    /// allocation or a quota has an event, so the rules of other commands need not consider the
    /// queue.
    pub(crate) fn schedule_for_events(&mut self) {
        if self.state.queue.is_empty() {
            return;
        }

        for at in 0..self.events.len() {
            // The standings come first, because a scan starts at the rank that its first head has
            // now.
            if let Event::Allocated(held) | Event::Released { allocation: held, .. } =
                &self.events[at]
            {
                self.update_standings(&held.clone());
            }

            match &self.events[at] {
                Event::Worker(worker) => self.state.schedule_worker_scan(&worker.name),
                Event::WorkerRemoved(name) => self.state.schedule_worker_scan(name),
                Event::Released { allocation, .. } => {
                    self.state.schedule_worker_scan(&allocation.worker);
                    self.state.schedule_quota(&allocation.owner);
                }
                Event::Allocated(held) => self.state.schedule_quota(&held.owner),
                // After a port conflict, the allocation may have got a port that a head has
                // reserved.
                Event::Changed(held) if held.phase == Phase::Reserved && held.swaps > 0 => {
                    self.displace(&held.clone(), Rank::default());
                }
                Event::Quota(_) | Event::FeatureLevel(_) => self.state.schedule_all(),
                // The expected end has changed, so heads may now reserve behind this holder, or
                // backfill beside it.
                Event::Updated(held) | Event::Stopping(held) => {
                    let places = self.state.heads_waiting_for(held).flat_map(|head| head.places());
                    let workers = places.map(|place| &place.worker).chain([&held.worker]);
                    for worker in workers.cloned().collect::<BTreeSet<_>>() {
                        self.state.schedule_worker_scan(&worker);
                    }
                }
                _ => {}
            }
        }
    }
}
