//! The weight of events, by which the limits of the [watch hub](super::watch) also bound its
//! memory.
//!
//! An event counts once, and once more for each [`EVENT_BYTES`] that it can keep in memory after
//! the table has dropped them.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use portwarden_table::{Event, Worker, WorkerName};

pub(crate) const EVENT_BYTES: usize = 256;
/// An estimate of the memory for a version of a worker, without its spec and the state of its
/// ports.
const WORKER_VERSION_BYTES: usize = 1024;

/// Weighs a sequence of events.
#[derive(Default)]
pub(crate) struct Weigher(Mutex<LastVersions>);

/// The version of each worker in its last event.
#[derive(Default)]
struct LastVersions {
    by_name: BTreeMap<WorkerName, Weak<Worker>>,
    /// The number of workers at which the versions that no longer exist are removed.
    clean_at: usize,
}

impl Weigher {
    pub fn weigh(&self, events: &[Event]) -> usize {
        events.iter().map(|event| 1 + self.bytes(event) / EVENT_BYTES).sum()
    }

    fn bytes(&self, event: &Event) -> usize {
        match (event, event.allocation()) {
            (_, Some(held)) => held.data_bytes(),
            (Event::Queued(request) | Event::RequestChanged(request), _)
            | (Event::Dequeued { request, .. }, _) => {
                let claims = request.claims.iter().map(|claim| claim.data_bytes());
                claims.sum::<usize>() + request.reservation_bytes()
            }
            // The versions of a worker share most of their memory. The part that only the previous
            // version keeps is known now, so this event counts it.
            (Event::Worker(worker), _) => {
                let previous = self.0.lock().replace(worker);
                WORKER_VERSION_BYTES
                    + previous.map_or(0, |previous| previous.unshared_bytes(worker))
            }
            (Event::WorkerRemoved(name), _) => {
                let last = self.0.lock().by_name.remove(name).and_then(|last| last.upgrade());
                last.map_or(0, |worker| worker.data_bytes())
            }
            _ => 0,
        }
    }
}

impl LastVersions {
    /// Records a version, and returns the previous one if it still exists.
    fn replace(&mut self, worker: &Arc<Worker>) -> Option<Arc<Worker>> {
        if self.by_name.len() > self.clean_at {
            self.by_name.retain(|_, version| version.strong_count() > 0);
            self.clean_at = 2 * self.by_name.len();
        }
        self.by_name.insert(worker.name.clone(), Arc::downgrade(worker))?.upgrade()
    }
}

#[cfg(test)]
mod tests {
    use portwarden_table::make::{self, Ask as _};
    use portwarden_table::{Command, Events, LeaseId, State, apply, settle};

    use super::*;

    /// A table whose events stay in memory, as in the hub.
    #[derive(Default)]
    struct Weighed {
        state: State,
        weigher: Weigher,
        retained: Vec<Events>,
    }

    impl Weighed {
        fn new() -> Weighed {
            let mut table = Weighed::default();
            table.bytes(make::register("w", make::spec(&[("s", 1, 4000)], &[])));
            table
        }

        /// Applies a command, and returns the bytes that its events stand for.
        fn bytes(&mut self, command: Command) -> usize {
            let (applied, events) = apply(&mut self.state, &make::ORIGIN, &command);
            applied.outcome.unwrap();
            let weight = self.weigher.weigh(&events);
            self.retained.push(events);
            weight * EVENT_BYTES
        }

        /// Reports a conflict of the first port of the allocation `a`.
        fn report(&mut self, also_in_use: impl Iterator<Item = u16>) -> usize {
            let held = self.state.allocation(&"a".parse().unwrap()).unwrap();
            let (port, listed) = (held.ports[0].number, Vec::from_iter(also_in_use));
            let report = make::report_many("a", held.token, held.version.0, port, false, &listed);
            self.bytes(report)
        }
    }

    #[test]
    fn worker_counts_with_the_ports_that_have_changed_since_its_last_event() {
        let mut table = Weighed::new();
        table.bytes(make::allocate(&[make::claim("a", "w").count(1)]));
        let scattered = || (100..4000).step_by(32);
        table.report(scattered());
        assert!(table.report(scattered()) > 50_000);
        assert!(table.report(std::iter::empty()) < 10_000);
        table.bytes(make::force("a", "over"));
        assert!(table.bytes(make::remove("w")) > 50_000);
    }

    #[test]
    fn allocation_counts_with_its_replaced_ports() {
        let mut table = Weighed::new();
        let first = table.bytes(make::allocate(&[make::claim("a", "w").count(1000)]));
        table.report(1..=1000);
        assert!(table.bytes(make::force("a", "over")) > first + 10_000);
    }

    #[test]
    fn request_counts_with_its_reservation() {
        let mut table = Weighed::new();
        table.bytes(make::grant_lease(10_000));
        let lease = LeaseId(table.state.revision.0);
        table.bytes(make::allocate(&[make::claim("a", "w").specific(1)]));
        let claim = make::claim("b", "w").specific(1).count(1000);
        table.bytes(make::submit(&[claim], make::waiting(lease)));
        let [(_, reserved)] = &settle(&mut table.state, &make::ORIGIN)[..] else { panic!() };
        assert!(table.weigher.weigh(reserved) * EVENT_BYTES > 20_000);
    }
}
