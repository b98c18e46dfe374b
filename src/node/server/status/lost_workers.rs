//! Remembers when each `LOST` worker was marked, for the age in `status`.
//!
//! The times come from the log entries. A snapshot lacks them, so its workers count from the moment
//! at which this node loads it. An age is therefore a lower bound.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use portwarden_raft::ApplyObserver;
use portwarden_table::{Applied, Command, Event, Millis, Origin, State, WorkerName, WorkerPhase};

use crate::common::wall_clock::wall_clock;

#[derive(Default)]
pub(crate) struct LostWorkers(Mutex<BTreeMap<WorkerName, Millis>>);

impl LostWorkers {
    pub fn lost_for(&self, worker: &WorkerName) -> Duration {
        let since = self.0.lock().get(worker).copied();
        Duration::from_millis(since.map_or(0, |since| wall_clock().since(since).0))
    }
}

impl ApplyObserver for LostWorkers {
    fn applied(&self, origin: &Origin, _: &Command, _: &Applied, events: &[Event]) {
        for event in events {
            match event {
                Event::Worker(worker) if worker.phase == WorkerPhase::Lost => {
                    self.0.lock().entry(worker.name.clone()).or_insert(origin.at);
                }
                Event::Worker(worker) => _ = self.0.lock().remove(&worker.name),
                Event::WorkerRemoved(name) => _ = self.0.lock().remove(name),
                _ => {}
            }
        }
    }

    fn installed(&self, state: &State) {
        let now = wall_clock();
        let lost = state.workers_after(None).filter(|worker| worker.phase == WorkerPhase::Lost);
        *self.0.lock() = lost.map(|worker| (worker.name.clone(), now)).collect();
    }
}
