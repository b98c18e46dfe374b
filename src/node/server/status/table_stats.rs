//! Statistics of the table, for metrics and for the status: free ports, full ranges, lost workers
//! and so on.
//!
//! They are counted on a copy of the table in the background, at a cost proportional to the number
//! of workers. Concurrent callers share one result. For a large table, a result is valid for
//! [`LARGE_TABLE_TTL`].

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use metrics::gauge;
use portwarden_proto::v1;
use portwarden_table::{
    Allocation, AllocationStatus, Gpu, Pool, Quarantine, Revision, Site, Source, State, Usage,
    Worker, WorkerName, WorkerPhase,
};
use portwarden_util::spawn_blocking;
use tokio::sync::Mutex;
use tokio::time::Instant;

use crate::common::problem::{Holder, Problem};
use crate::replica::Replica;
use crate::replica::last_change::LastChange;

/// With more workers than this, the table counts as large.
const SMALL_WORKERS: usize = 1000;
const LARGE_TABLE_TTL: Duration = Duration::from_secs(1);
/// A range is nearly full if less than this part of it is free: a tenth.
const NEARLY_FULL_DIVISOR: u32 = 10;
/// Maximum number of workers of one phase that the status names.
const NAMED_MAX: usize = 8;

/// Statistics over all workers at one revision.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct TableStats {
    revision: Revision,
    /// The number of workers in each phase, in the order of [`WorkerPhase::ALL`].
    workers: [u64; WorkerPhase::ALL.len()],
    free: u64,
    held: u64,
    quarantined: u64,
    reserved: u64,
    full: Ranges,
    nearly_full: Ranges,
    /// The number of workers whose ranges overlap with those of another one at the same address.
    overlapping: u64,
    /// An example of such a worker, with the range of the other one.
    overlap: Option<(WorkerName, Site)>,
    pub load: v1::Load,
    gpu_bytes: u64,
    gpu_held_bytes: u64,
    quarantined_gpus: u64,
    /// The part of `quarantined_gpus` that operators have set.
    quarantined_by_operators: u64,
    /// Free, but reserved for waiting requests.
    idle: Usage,
    /// An example of a quarantined GPU: its worker, its index and the reason.
    quarantined_gpu: Option<(WorkerName, u32, String)>,
    /// The number of held GPUs that are idle while requests wait for them.
    idle_held_gpus: u64,
    /// An example of such a GPU: its index and its holder.
    idle_held_gpu: Option<(u32, Holder)>,
    /// The first lost workers by name.
    pub lost: Vec<WorkerName>,
    /// The first unverified workers by name.
    pub unverified: Vec<WorkerName>,
    /// The first workers by name that an operator has cordoned or drained.
    closed: Vec<(WorkerName, WorkerPhase)>,
    /// The problems of the allocations that should have ended.
    overdue: Vec<Problem>,
}

/// A number of port ranges, with the worker and the name of one as an example.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
struct Ranges {
    count: u64,
    example: Option<(WorkerName, String)>,
}

impl Ranges {
    fn add(&mut self, worker: &WorkerName, pool: &Pool) {
        self.count += 1;
        self.example.get_or_insert_with(|| (worker.clone(), pool.name.to_string()));
    }
}

impl TableStats {
    pub fn of(state: &State) -> TableStats {
        let revision = state.revision;
        let idle = state.idle_reserved();
        let mut stats = TableStats { revision, idle, ..TableStats::default() };
        stats.overdue = overdue_problems(state);
        stats.load.waiting = state.queue_len() as u64;

        for worker in state.workers_after(None) {
            stats.workers[worker.phase as usize] += 1;
            let is_lost = worker.phase == WorkerPhase::Lost;
            stats.name_if_not_ready(worker);

            if let Some(rival) = state.overlaps_of(worker).next() {
                stats.overlapping += 1;
                stats.overlap.get_or_insert_with(|| (worker.name.clone(), rival.clone()));
            }

            for pool in &worker.pools {
                stats.free += u64::from(pool.free_count());
                stats.held += u64::from(pool.held_count());
                stats.quarantined += u64::from(pool.quarantined_count());
                stats.reserved += u64::from(pool.reserved_count());
                if is_lost {
                    continue;
                }
                if pool.free_count() == 0 && pool.reserved_count() < pool.managed_count() {
                    stats.full.add(&worker.name, pool);
                } else if pool.free_count() < pool.managed_count() / NEARLY_FULL_DIVISOR {
                    stats.nearly_full.add(&worker.name, pool);
                }
            }

            let reserved: BTreeSet<_> =
                state.kept_gpus(&worker.name).map(|(index, _)| index).collect();
            for gpu in &worker.gpus {
                stats.load.gpus += 1;
                stats.gpu_bytes += gpu.capacity_bytes;
                stats.gpu_held_bytes += gpu.held_bytes();
                if stats.load.waiting > 0 && !is_lost {
                    stats.count_if_idle(state, gpu);
                }

                // The agent of a cordoned worker withholds its GPUs, which is no problem.
                if worker.phase != WorkerPhase::Ready {
                    continue;
                }
                if let Some(Quarantine { reason, source, .. }) = worker.gpu_quarantine(gpu.index) {
                    stats.quarantined_gpus += 1;
                    stats.quarantined_by_operators += u64::from(*source == Source::Operator);
                    stats.quarantined_gpu.get_or_insert_with(|| {
                        (worker.name.clone(), gpu.index, reason.to_string())
                    });
                } else if gpu.is_idle()
                    && !worker.has_foreign_use(gpu)
                    && !reserved.contains(&gpu.index)
                {
                    stats.load.free_gpus += 1;
                }
            }
        }
        stats
    }

    /// Records the name of a worker that is not ready, if it is among the first of its phase.
    fn name_if_not_ready(&mut self, worker: &Worker) {
        if self.workers[worker.phase as usize] > NAMED_MAX as u64 {
            return;
        }
        match worker.phase {
            WorkerPhase::Ready => {}
            WorkerPhase::Lost => self.lost.push(worker.name.clone()),
            WorkerPhase::Unverified => self.unverified.push(worker.name.clone()),
            WorkerPhase::Cordoned | WorkerPhase::Draining => {
                self.closed.push((worker.name.clone(), worker.phase));
            }
        }
    }

    /// Describes the workers that an operator has closed, and may have forgotten.
    pub fn notes(&self) -> impl Iterator<Item = String> {
        self.closed.iter().map(|(worker, phase)| {
            format!(
                "worker {worker} is {}, and gets no new allocations until `portwarden worker \
                 uncordon {worker}`",
                phase.name()
            )
        })
    }

    /// Counts a GPU if the leader has warned one of its holders. Idleness is the only reason for a
    /// notice.
    fn count_if_idle(&mut self, state: &State, gpu: &Gpu) {
        let mut holders = gpu.holders().filter_map(|(name, _)| state.allocation(name));
        let Some(held) = holders.find(|held| held.notice.is_some()) else { return };
        self.idle_held_gpus += 1;
        self.idle_held_gpu.get_or_insert_with(|| (gpu.index, Holder::of(held)));
    }

    /// Describes everything that an operator should check, except for the workers in `lost` and
    /// `unverified`.
    pub fn problems(&self) -> Vec<Problem> {
        let mut problems = Vec::new();

        let count = self.workers[WorkerPhase::Lost as usize];
        if count > self.lost.len() as u64 {
            problems.push(Problem::ManyWorkersLost { count });
        }
        let count = self.workers[WorkerPhase::Unverified as usize];
        if count > self.unverified.len() as u64 {
            problems.push(Problem::ManyWorkersUnverified { count });
        }

        if let Ranges { count, example: Some((worker, range)) } = self.full.clone() {
            problems.push(Problem::RangesFull { count, worker, range });
        }
        if let Ranges { count, example: Some((worker, range)) } = self.nearly_full.clone() {
            problems.push(Problem::RangesNearlyFull { count, worker, range });
        }
        if let Some((worker, rival)) = self.overlap.clone() {
            problems.push(Problem::RangesOverlap { count: self.overlapping, worker, rival });
        }

        if let Some((worker, gpu, reason)) = self.quarantined_gpu.clone() {
            let count = self.quarantined_gpus;
            problems.push(Problem::GpusQuarantined { count, worker, gpu, reason });
        }
        if let Some((gpu, holder)) = self.idle_held_gpu.clone() {
            problems.push(Problem::GpusIdle { count: self.idle_held_gpus, gpu, holder });
        }

        problems.extend_from_slice(&self.overdue);
        problems
    }

    /// Updates the metrics of this node.
    pub fn show(&self, node: &str) {
        let set = |name: &'static str, label: (&'static str, &'static str), value: u64| {
            let labels = [("node", node.to_string()), (label.0, label.1.to_string())];
            gauge!(name, &labels).set(value as f64);
        };

        for (phase, count) in WorkerPhase::ALL.iter().zip(self.workers) {
            set("portwarden_workers", ("phase", phase.name()), count);
        }
        for (state, count) in [
            ("free", self.free),
            ("held", self.held),
            ("quarantined", self.quarantined),
            ("reserved", self.reserved),
        ] {
            set("portwarden_ports", ("state", state), count);
        }

        set("portwarden_queue_idle", ("kind", "gpus"), self.idle.gpus);
        set("portwarden_queue_idle", ("kind", "ports"), self.idle.ports);
        gauge!("portwarden_queue_awaited_idle_gpus", "node" => node.to_string())
            .set(self.idle_held_gpus as f64);

        set("portwarden_ranges", ("state", "full"), self.full.count);
        set("portwarden_ranges", ("state", "nearly_full"), self.nearly_full.count);

        let observed = self.quarantined_gpus - self.quarantined_by_operators;
        set("portwarden_quarantined_gpus", ("source", "observed"), observed);
        set("portwarden_quarantined_gpus", ("source", "operator"), self.quarantined_by_operators);
        set("portwarden_gpu_bytes", ("state", "held"), self.gpu_held_bytes);
        set("portwarden_gpu_bytes", ("state", "free"), self.gpu_bytes - self.gpu_held_bytes);
    }
}

/// Describes the allocations that have not ended in time. Every program with a GPU lingers while it
/// shuts down, which is no problem. On a lost worker, the worker is the problem. Orphans have a
/// problem of their own, which names a process.
fn overdue_problems(state: &State) -> Vec<Problem> {
    let counts =
        |held: &Allocation| held.overdue && !held.observed.worker_lost && !held.has_only_orphans();
    let mut problems = Vec::new();

    let mut lingering = state.lingering().filter(|held| counts(held));
    if let Some(example) = lingering.next() {
        problems.push(Problem::AllocationsLinger {
            count: 1 + lingering.count() as u64,
            holder: Holder::of(example),
            reason: example.lingering_reason().unwrap_or_default().into(),
            is_asked_to_end: example.status() == AllocationStatus::Stopping,
        });
    }

    if let Some(held) = state.overdue().find(|held| counts(held)) {
        problems.push(Problem::AllocationOverdue(Holder::of(held)));
    }
    problems
}

/// Provides the statistics of this node's own copy of the table.
pub(crate) struct StatsSource {
    replica: Arc<Replica>,
    last_change: Arc<LastChange>,
    cache: StatsCache,
}

impl StatsSource {
    pub fn new(replica: Arc<Replica>, last_change: Arc<LastChange>) -> StatsSource {
        StatsSource { replica, last_change, cache: StatsCache::default() }
    }

    pub async fn current(&self) -> TableStats {
        self.cache.of(|| (self.replica.table().state.clone(), self.last_change.revision())).await
    }
}

/// The newest statistics, and when they were counted.
#[derive(Default)]
struct StatsCache(Mutex<(TableStats, Option<Instant>)>);

impl StatsCache {
    /// Returns statistics of the table that `now` returns with its last change. A caller that
    /// arrives while they are being counted waits, and then shares the result if the table has not
    /// changed.
    async fn of(&self, now: impl FnOnce() -> (State, Revision)) -> TableStats {
        let mut newest = self.0.lock().await;
        let (known, at) = &*newest;
        let (state, last_change) = now();
        let large = state.worker_count() > SMALL_WORKERS;
        let still_valid = large && at.is_some_and(|at| at.elapsed() < LARGE_TABLE_TTL);
        if known.revision < last_change.min(state.revision)
            && !still_valid
            && let Ok(stats) = spawn_blocking(move || TableStats::of(&state)).await
        {
            *newest = (stats, Some(Instant::now()));
        }
        newest.0.clone()
    }
}

#[cfg(test)]
mod tests {
    use portwarden_table::make::{self, Ask as _};
    use portwarden_table::{
        Claim, Command, Labels, Millis, Origin, Port, RangeSpec, WorkerSpec, apply,
    };

    use super::*;

    fn port(number: u64) -> Port {
        Port::new("port", number).unwrap()
    }

    fn done(state: &mut State, command: Command) {
        apply(state, &Origin::default(), &command).0.outcome.unwrap();
    }

    fn register(state: &mut State, name: &str, ports: u64) {
        let range = RangeSpec {
            name: "service".parse().unwrap(),
            first: port(40_000),
            last: port(40_000 + ports - 1),
        };
        let spec = WorkerSpec {
            address: format!("{name}.example"),
            labels: Labels::new(),
            ranges: vec![range],
            reserved: Default::default(),
            gpus: Vec::new(),
            identity: None,
            ..WorkerSpec::default()
        };
        done(state, Command::RegisterWorker { name: name.parse().unwrap(), spec });
    }

    fn take(state: &mut State, worker: &str, name: &str, ports: u32) {
        let claim = Claim { bound: true, ..make::claim(name, worker).count(ports) };
        done(state, Command::allocate([claim], Millis(600_000)));
    }

    #[test]
    fn overlap_at_an_advertised_address_is_a_problem_until_the_ranges_are_separate() {
        let mut state = State::default();
        let advertise = |state: &mut State, name: &str, first: u16| {
            let spec = make::spec(&[("service", first, first + 9)], &[]);
            let advertise_address = "203.0.113.5".into();
            done(state, make::register(name, WorkerSpec { advertise_address, ..spec }));
        };
        advertise(&mut state, "a", 40_000);
        done(&mut state, make::register("b", make::spec(&[("service", 40_009, 40_018)], &[])));
        make::force_advertise(&mut state, "b", "203.0.113.5");

        let problems = TableStats::of(&state).problems();
        let [Problem::RangesOverlap { count: 2, worker, rival }] = &problems[..] else {
            panic!("{problems:?}")
        };
        assert_eq!((worker.as_str(), rival.worker.as_str()), ("a", "b"));

        advertise(&mut state, "b", 40_010);
        assert_eq!(TableStats::of(&state).problems(), []);
    }

    #[test]
    fn gpu_that_is_kept_for_a_restart_is_not_free() {
        let mut state = State::default();
        let slot = Some(make::instance("web"));
        done(&mut state, make::register("w", make::spec(&[], &[80, 80])));
        done(
            &mut state,
            make::allocate(&[Claim { slot, ..make::claim("web.a", "w").gpus_alone(1) }]),
        );

        let token = state.allocation(&make::instance("web.a")).unwrap().token;
        done(&mut state, make::release("web.a", token));
        assert_eq!(TableStats::of(&state).load.free_gpus, 1);
    }

    #[test]
    fn gpu_that_is_reserved_for_a_waiting_request_is_not_free() {
        let mut state = State::default();
        done(&mut state, make::register("w", make::spec(&[], &[80, 80])));
        done(&mut state, make::allocate(&[make::claim("small", "w").gpus_alone(1)]));
        assert_eq!(TableStats::of(&state).load.free_gpus, 1);

        done(&mut state, make::grant_lease(60_000));
        let waiting = make::waiting(portwarden_table::LeaseId(state.revision.0));
        let waiting = portwarden_table::RequestOptions { priority: 1, ..waiting };
        done(&mut state, make::submit(&[make::claim("large", "w").gpus_alone(2)], waiting));
        done(&mut state, Command::Dispatch);
        assert_eq!(TableStats::of(&state).load, v1::Load { gpus: 2, free_gpus: 0, waiting: 1 });
    }

    #[test]
    fn worker_that_was_left_draining_has_a_note() {
        let mut state = State::default();
        register(&mut state, "a", 20);
        assert_eq!(TableStats::of(&state).notes().count(), 0);

        let (phase, by) = (WorkerPhase::Draining, portwarden_table::Actor::Operator);
        done(&mut state, Command::SetWorkerPhase { name: make::worker("a"), phase, by });
        let stats = TableStats::of(&state);
        assert!(stats.notes().any(|note| note.contains("`portwarden worker uncordon a`")));
        assert_eq!(stats.problems(), []);
    }

    #[test]
    fn full_ranges_are_problems_with_an_example() {
        let mut state = State::default();
        register(&mut state, "a", 20);
        register(&mut state, "b", 20);
        register(&mut state, "c", 20);
        assert_eq!(TableStats::of(&state).problems(), []);
        take(&mut state, "a", "x", 20);
        take(&mut state, "b", "y", 19);
        let stats = TableStats::of(&state);
        assert_eq!((stats.held, stats.free), (39, 21));
        let range = || "service".to_string();
        let full = |count| Problem::RangesFull { count, worker: make::worker("a"), range: range() };
        let nearly_full =
            Problem::RangesNearlyFull { count: 1, worker: make::worker("b"), range: range() };
        assert_eq!(stats.problems(), [full(1), nearly_full]);
        take(&mut state, "b", "z", 1);
        assert_eq!(TableStats::of(&state).problems(), [full(2)]);
    }

    #[tokio::test(start_paused = true)]
    async fn large_table_is_counted_at_intervals() {
        let cache = StatsCache::default();
        let free = async |state: &State| cache.of(|| (state.clone(), state.revision)).await.free;
        let mut state = State::default();
        register(&mut state, "w0", 1);
        assert_eq!(free(&state).await, 1);
        register(&mut state, "w1", 1);
        assert_eq!(free(&state).await, 2);
        (2..=SMALL_WORKERS).for_each(|i| register(&mut state, &format!("w{i}"), 1));
        assert_eq!(free(&state).await, 2, "the last result is still valid");
        tokio::time::advance(LARGE_TABLE_TTL).await;
        assert_eq!(free(&state).await, 1 + SMALL_WORKERS as u64);
    }
}
