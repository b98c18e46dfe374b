//! Measures how long jobs wait, by running them on the real table in simulated time
//! (docs/internals/queue.md). It prints:
//!
//! - the mean waits of a production workload under several rules for reservations,
//! - the wait of a job for whole machines in an endless stream of other jobs, and its cost, and
//! - the shares of two users whose jobs differ in length or size.
//!
//! `cargo bench --bench waits` fails if portwarden misses a goal. `cargo test --bench waits` runs
//! too few jobs to judge the mean waits, so it checks only the other goals.

#![allow(clippy::disallowed_types, reason = "floats are forbidden only in the table itself")]

mod easy;
mod stream;
mod workload;

use itertools::{Itertools as _, iproduct};
use portwarden_table::lab::{self, DAY, HOUR, Lab, MINUTE, SECOND};
use portwarden_table::{Millis, RequestOptions};

use self::stream::{STREAMS, Stream};
use self::workload::{Job, MACHINE};

const SEEDS: u64 = 20;
const JOBS: usize = 8000;
const STREAM_SEEDS: u64 = 6;
/// A request that can never start may keep this fraction of the GPU time idle.
const IDLE_SHARE_MAX: f64 = 0.1;

#[derive(Clone, Copy)]
struct Fleet {
    name: &'static str,
    machines: u32,
    load: f64,
}

const FLEETS: [Fleet; 2] = [
    Fleet { name: "one machine, load 0.25", machines: 1, load: 0.25 },
    Fleet { name: "three machines, load 0.5", machines: 3, load: 0.5 },
];

#[derive(Clone, Copy)]
enum Rule {
    NoReservations,
    NoTimes,
    LongestTimes,
    TrueTimes,
    Easy,
}

/// Mean waits in hours.
#[derive(Clone, Copy)]
struct Waits {
    all: f64,
    of_whole_machines: f64,
}

impl Rule {
    fn name(self) -> &'static str {
        match self {
            Rule::NoReservations => "no reservations",
            Rule::NoTimes => "portwarden, no declared times",
            Rule::LongestTimes => "portwarden, all declare 14 days",
            Rule::TrueTimes => "portwarden, true times",
            Rule::Easy => "EASY backfilling, true times",
        }
    }

    /// Returns the start of each job.
    fn starts(self, machines: u32, jobs: &[Job]) -> Vec<u64> {
        let options: fn(&Job) -> RequestOptions = match self {
            Rule::Easy => return easy::starts(machines, jobs),
            // Preemptible requests neither reserve nor preempt.
            Rule::NoReservations => {
                |_| RequestOptions { preemptible: true, ..RequestOptions::default() }
            }
            Rule::NoTimes => |_| RequestOptions::default(),
            Rule::LongestTimes => |_| declaring(14 * DAY),
            Rule::TrueTimes => |job| declaring(workload::rounded_up(job.run_time)),
        };
        let mut lab = Lab::new(machines, MACHINE);
        for job in jobs {
            lab.run_until(job.arrival);
            let options = options(job);
            lab.submit(lab::Job { options, ..lab::Job::new("alice", job.gpus, job.run_time) });
        }
        while !lab.is_idle() {
            lab.step(u64::MAX);
        }
        lab.jobs.iter().map(|job| job.start.expect("no job waits for idle machines")).collect()
    }

    /// The waits of all seeds together. Every rule gets the same jobs.
    fn measure(self, fleet: &Fleet, seeds: u64, count: usize) -> Waits {
        let (mut all, mut of_whole_machines) = (Vec::new(), Vec::new());
        for seed in 0..seeds {
            let jobs = workload::jobs(fleet.machines, fleet.load, seed).take(count).collect_vec();
            for (job, start) in jobs.iter().zip(self.starts(fleet.machines, &jobs)) {
                all.push(start - job.arrival);
                of_whole_machines.extend((job.gpus == MACHINE).then(|| start - job.arrival));
            }
        }
        let mean = |waits: Vec<u64>| hours(waits.iter().sum()) / waits.len() as f64;
        Waits { all: mean(all), of_whole_machines: mean(of_whole_machines) }
    }
}

fn declaring(time: u64) -> RequestOptions {
    RequestOptions { time: Some(Millis(time)), ..RequestOptions::default() }
}

fn hours(time: u64) -> f64 {
    time as f64 / HOUR as f64
}

/// The percentages of a machine that two owners get in 40 lengths of the first job, if both always
/// have jobs waiting.
fn shares(jobs: [lab::Job; 2]) -> [f64; 2] {
    let duration = 40 * jobs[0].run_time;
    let mut lab = Lab::new(1, MACHINE);
    while lab.now < duration {
        for job in jobs {
            while lab.waiting(job.owner) < MACHINE.into() {
                lab.submit(job);
            }
        }
        lab.step(duration);
    }
    jobs.map(|job| 100.0 * lab.gpu_time(job.owner) as f64 / (u64::from(MACHINE) * duration) as f64)
}

/// Prints the mean waits, and returns the missed goals.
fn compare_rules(seeds: u64, jobs: usize) -> Vec<String> {
    use Rule::*;
    println!("Mean wait in hours, of all jobs and of those for a whole machine:\n");
    println!("| rule | {} |\n|---|---|---|", FLEETS.map(|fleet| fleet.name).join(" | "));
    let results = [NoReservations, NoTimes, LongestTimes, TrueTimes, Easy].map(|rule| {
        let waits = FLEETS.map(|fleet| rule.measure(&fleet, seeds, jobs));
        let cells = waits.map(|wait| format!("{:.2}, {:.0}", wait.all, wait.of_whole_machines));
        println!("| {} | {} |", rule.name(), cells.join(" | "));
        waits
    });
    let mut missed = Vec::new();
    for (at, fleet) in FLEETS.iter().enumerate() {
        let [_, undeclared, _, exact, _] = results.map(|waits| waits[at].all);
        if exact > undeclared {
            missed.push(format!("{}: true times make the waits longer", fleet.name));
        }
    }
    missed
}

/// Prints Bob's wait for one or two machines in each stream, and returns the missed goals.
fn compare_streams(seeds: u64) -> Vec<String> {
    println!("\n| Alice's jobs | Bob's longest wait | mean idle share | longest idle time |");
    println!("|---|---|---|---|");
    let mut missed = Vec::new();
    for stream @ Stream { name, .. } in &STREAMS {
        let runs = iproduct!(1..=2, 0..seeds).map(|(machines, seed)| stream.run(machines, seed));
        let runs = runs.collect_vec();
        let wait = runs.iter().map(|run| run.wait).fold(0, u64::max);
        let idle = runs.iter().map(|run| run.longest_idle).fold(0, u64::max);
        let share = runs.iter().map(|run| run.idle_share).sum::<f64>() / runs.len() as f64;
        let percent = 100.0 * share;
        println!("| {name} | {:.1} h | {percent:.0} % | {:.1} h |", hours(wait), hours(idle));

        if stream.services.is_none() && wait > stream.rounds_allowed() * stream.longest_job() {
            missed.push(format!("{name}: Bob waits for too many rounds"));
        }
        let idle_max = stream.longest_job() * 3 / 2 + MINUTE;
        if stream.services.is_some() && (idle > idle_max || share > IDLE_SHARE_MAX) {
            missed.push(format!("{name}: GPUs stay idle behind the services"));
        }
    }
    missed
}

/// Prints the shares of two owners, and returns the missed goals.
fn compare_shares() -> Vec<String> {
    println!("\n| Alice's jobs | Bob's jobs for 1 GPU | shares |\n|---|---|---|");
    let mut missed = Vec::new();
    for (gpus, of_alice, of_bob) in [
        (1, 20 * SECOND, SECOND),
        (1, DAY, 2 * HOUR),
        (1, 21 * DAY, 12 * HOUR),
        (MACHINE, 40 * MINUTE, 40 * MINUTE),
    ] {
        let jobs = [lab::Job::new("alice", gpus, of_alice), lab::Job::new("bob", 1, of_bob)];
        let [alice, bob] = shares(jobs);
        let name = format!("{gpus} of {MACHINE} GPUs for {}", Millis(of_alice));
        println!("| {name} | {} | {alice:.0} % and {bob:.0} % |", Millis(of_bob));

        if alice.min(bob) < 100.0 / 3.0 {
            missed.push(format!("{name}: an owner gets less than a third"));
        }
    }
    missed
}

fn main() {
    let is_full = std::env::args().any(|arg| arg == "--bench");
    let (seeds, jobs, stream_seeds) =
        if is_full { (SEEDS, JOBS, STREAM_SEEDS) } else { (1, 100, 1) };
    let mut missed = compare_rules(seeds, jobs);
    missed.retain(|_| is_full);
    missed.extend(compare_streams(stream_seeds));
    missed.extend(compare_shares());
    assert!(missed.is_empty(), "{}", missed.join("; "));
}
