//! Measures what a long queue costs the table: 100 000 requests of 1000 owners wait for 10 000
//! workers. A second table shows the cost of requests that have waited for a day.
//!
//! `cargo bench --bench queue` prints the times. They include neither the log nor the network, so a
//! server slows down by less. `cargo test --bench queue` runs with a hundredth of the size.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Instant;

use portwarden_table::make::{self, Ask as _, ORIGIN};
use portwarden_table::{
    Allocation, Claim, Command, Event, LeaseId, Millis, Origin, Policy, RequestOptions, State,
    WorkerSpec, apply, settle,
};

const WORKERS: usize = 10_000;
const WAITING: usize = 100_000;
const OWNERS: usize = 1000;
const ROUNDS: usize = 50_000;
const HOUR_MS: u64 = 3_600_000;

#[derive(Clone)]
struct Fleet {
    state: State,
    /// Each owner with its waiting lease.
    owners: Vec<(Origin, RequestOptions)>,
    /// The jobs that hold A100s, oldest first.
    running: VecDeque<Arc<Allocation>>,
    /// The numbers of GPUs that jobs request in turn.
    sizes: &'static [u32],
    names: usize,
}

impl Fleet {
    /// Each worker has four GPUs. They are T4s on every tenth worker, and A100s on the others.
    fn new(workers: usize, owners: usize, sizes: &'static [u32]) -> Fleet {
        let (state, running) = (State::default(), VecDeque::new());
        let mut fleet = Fleet { state, owners: Vec::new(), running, sizes, names: 0 };
        for i in 0..workers {
            let gpus = if i % 10 == 0 { (4, "T4", 16) } else { (4, "A100", 80) };
            let ranges = make::ranges(&[("service", 40000, 40999)]);
            let spec = WorkerSpec { ranges, ..make::machine(&[gpus]) };
            fleet.apply(&ORIGIN, &make::register(&format!("w{i}"), spec));
        }
        for i in 0..owners {
            let origin = make::origin_of(&format!("owner{i}"));
            fleet.apply(&origin, &make::grant_lease(10_000));
            fleet.owners.push((origin, make::waiting(LeaseId(fleet.state.revision.0))));
        }
        fleet
    }

    /// Applies a command, serves the queue, and returns the new allocations.
    fn apply(&mut self, origin: &Origin, command: &Command) -> Vec<Arc<Allocation>> {
        let (applied, events) = apply(&mut self.state, origin, command);
        applied.outcome.expect("the command is not refused");
        let later = settle(&mut self.state, origin).into_iter();
        let events = events.into_iter().chain(later.flat_map(|(_, events)| events));
        events
            .filter_map(|e| if let Event::Allocated(held) = e { Some(held) } else { None })
            .collect()
    }

    fn claim(&mut self, worker: &str) -> Claim {
        self.names += 1;
        make::claim(&format!("job{}", self.names), worker)
    }

    fn gpus(&mut self, count: u32, model: &str) -> Claim {
        self.claim("any").select("", Policy::Binpack).gpus_alone(count).filter(make::models(model))
    }

    fn submit(&mut self) {
        let (origin, options) = self.owners[self.names % self.owners.len()].clone();
        let job = self.gpus(self.sizes[self.names % self.sizes.len()], "A100").count(1);
        let granted = self.apply(&origin, &make::submit(&[job], options));
        self.running.extend(granted);
    }

    /// Confirms and releases an allocation.
    fn finish(&mut self, held: &Allocation) {
        self.apply(&ORIGIN, &make::confirm(held.name().as_str(), held.token, 0));
        let granted = self.apply(&ORIGIN, &make::release(held.name().as_str(), held.token));
        self.running.extend(granted);
    }

    /// Submits a job, and ends the oldest one.
    fn job(&mut self) {
        self.submit();
        self.end_oldest();
    }

    fn end_oldest(&mut self) {
        let oldest = self.running.pop_front().expect("a job runs");
        self.finish(&oldest);
    }

    fn advance(&mut self, elapsed_ms: u64) {
        let until = self.state.clock().now.0 + elapsed_ms;
        while self.state.clock().now.0 < until {
            self.apply(&ORIGIN, &make::tick(&self.state, until - self.state.clock().now.0));
        }
    }

    fn port(&mut self) {
        let worker = format!("w{}", self.names % self.state.worker_count());
        let claim = self.claim(&worker).count(1);
        self.unrelated(claim);
    }

    fn t4(&mut self) {
        let claim = self.gpus(1, "T4");
        self.unrelated(claim);
    }

    fn unrelated(&mut self, claim: Claim) {
        let granted = self.apply(&ORIGIN, &make::allocate(&[claim]));
        self.finish(&granted[0]);
    }

    /// The microseconds for one allocation, with its confirmation and release, in the best of five
    /// runs.
    fn time(&self, rounds: usize, round: fn(&mut Fleet)) -> f64 {
        let mut fleet = self.clone();
        let run = |_| {
            let start = Instant::now();
            (0..rounds).for_each(|_| round(&mut fleet));
            start.elapsed().as_secs_f64() * 1e6 / rounds as f64
        };
        (0..5).map(run).fold(f64::INFINITY, f64::min)
    }
}

fn main() {
    let scale = if std::env::args().any(|arg| arg == "--bench") { 1 } else { 100 };
    compare_with_no_queue(scale);
    println!();
    compare_with_a_fresh_queue(scale);
}

fn compare_with_no_queue(scale: usize) {
    let compare = |what: &str, without: &Fleet, with: &Fleet, round: fn(&mut Fleet)| {
        let [without, with] = [without, with].map(|fleet| fleet.time(ROUNDS / scale / 5, round));
        println!("| {what} | {without:.1} µs | {with:.1} µs | {:.0} % |", 100.0 * without / with);
    };
    println!("| allocations | without a queue | with a queue | rate |\n|---|---|---|---|");
    for (jobs, sizes) in [("1 GPU", &[1][..]), ("1, 2 and 4 GPUs", &[1, 2, 4])] {
        let empty = Fleet::new(WORKERS / scale, OWNERS / scale, sizes);
        let mut fleet = empty.clone();
        let mut full = fleet.clone();
        while fleet.state.queue_len() == 0 {
            full = fleet.clone();
            (0..100).for_each(|_| fleet.submit());
        }
        while fleet.state.queue_len() < WAITING / scale {
            fleet.submit();
        }
        compare(&format!("ports, beside jobs for {jobs}"), &full, &fleet, Fleet::port);
        compare(&format!("T4s, beside jobs for {jobs}"), &full, &fleet, Fleet::t4);
        compare(
            &format!("jobs for {jobs}: an empty fleet, and a full one"),
            &empty,
            &fleet,
            Fleet::job,
        );
    }
}

/// 1000 requests of 250 owners wait for 256 A100s. Each owner has another time limit, so no two
/// lines have the same shape. After a day, all of them count as passed over.
fn compare_with_a_fresh_queue(scale: usize) {
    println!("| the end of a job | in a fresh queue | after a day | factor |\n|---|---|---|---|");
    for (jobs, sizes) in [("1 GPU", &[1][..]), ("1, 2 and 4 GPUs", &[1, 2, 4])] {
        let mut fresh = Fleet::new(72, 250 / scale, sizes);
        for (minutes, (_, options)) in (0..).zip(&mut fresh.owners) {
            options.time = Some(Millis(48 * HOUR_MS + minutes * 60_000));
        }
        while fresh.state.queue_len() < 1000 / scale {
            fresh.submit();
        }
        let mut old = fresh.clone();
        old.advance(25 * HOUR_MS);

        let [fresh, old] = [fresh, old].map(|fleet| fleet.time(10, Fleet::end_oldest));
        println!("| jobs for {jobs} | {fresh:.0} µs | {old:.0} µs | {:.1} |", old / fresh);
    }
}
