//! The rules of the queue that only feature level 9 has. There, each worker estimates a horizon
//! from its [`RunTimes`](crate::RunTimes), and that applies to all requests.
//!
//! A release without level 9 deletes this file, the branches that use it, and the methods of
//! `RunTimes`. Only the type has to stay, because snapshots contain it.

use std::collections::BTreeSet;

use itertools::Itertools as _;

use crate::state::State;
use crate::values::allocation::Allocation;
use crate::values::horizon::Horizon;
use crate::values::names::Millis;

pub(crate) const PASSED_OVER_DELAY: Millis = Millis(3_600_000);

impl State {
    pub(crate) fn has_level_9_queue(&self) -> bool {
        self.feature_level == 9
    }

    /// The horizon that the holder's worker has for it.
    pub(crate) fn horizon_of_level_9(&self, held: &Allocation) -> Horizon {
        let Some(worker) = self.worker(&held.worker) else { return Horizon::default() };
        let typical_age = if held.gpus.is_empty() {
            worker.cpu_run_times.estimate(held.grant.clock, worker.spec.cpus as usize)
        } else {
            worker.gpu_run_times.estimate(held.grant.clock, worker.gpus.len())
        };
        Horizon::new(typical_age)
    }

    /// Records the end of a job. If that changes its worker's run times, the gangs with a
    /// reservation there may lend more on their other workers, so these are scanned too.
    pub(crate) fn record_run_time(&mut self, held: &Allocation) {
        // The program of an overdue allocation may have ended long before.
        if !held.computes() || held.overdue {
            return;
        }

        let now = self.clock.now;
        let has_changed = self.change_worker(&held.worker, |worker| {
            let run_times = if held.gpus.is_empty() {
                &mut worker.cpu_run_times
            } else {
                &mut worker.gpu_run_times
            };
            let before = run_times.clone();
            run_times.record(held.grant.clock, now);
            *run_times != before
        });
        if has_changed == Some(true) {
            let heads = self.queue.reserved_on.values(held.worker.clone());
            let workers = heads.flat_map(|head| self.queue.get(head.arrived).reserved_workers());
            for worker in workers.cloned().collect::<BTreeSet<_>>() {
                self.schedule_worker_scan(&worker);
            }
        }
    }

    /// Gives each head the longest horizon of its reserved workers, before the table leaves level
    /// 9. Otherwise the upgrade would end all reservations behind holders of more than an hour.
    pub(crate) fn keep_horizons_of_level_9(&mut self) {
        if !self.has_level_9_queue() {
            return;
        }

        for name in self.queue.reserved_workers.keys().cloned().collect_vec() {
            let names = self.worker(&name).into_iter().flat_map(|worker| worker.allocations.keys());
            let holders = names.filter_map(|name| self.allocation(name));
            let longest = holders.map(|held| self.horizon_of_level_9(held)).max();
            for head in self.queue.reserved_on.values(name) {
                let horizon = self.queue.horizons.entry(head.arrived).or_default();
                *horizon = longest.unwrap_or_default().max(*horizon);
            }
        }
    }
}
