//! Measures how long jobs wait, by running them on the real table in simulated time
//! (docs/concepts/queue.md). It prints:
//!
//! - the mean waits of a production workload under several rules for reservations,
//! - the wait of a job for a whole machine among an endless stream of small jobs, and
//! - the shares of two users whose jobs differ in length.
//!
//! `cargo bench --bench waits [-- /PATH/FILE.svg]` also draws the plot, and fails if portwarden
//! misses a goal. `cargo test --bench waits` runs too few jobs to judge the mean waits, so it
//! checks only the other goals.

#![allow(clippy::disallowed_types, reason = "floats are forbidden only in the table itself")]

mod cluster;
mod easy;
mod plot;
mod workload;

use itertools::{Itertools as _, iproduct};
use portwarden_table::{Millis, RequestOptions};

use self::cluster::Cluster;
use self::workload::{DAY, HOUR, Job, MACHINE, MINUTE, SECOND};

const SEEDS: u64 = 20;
const JOBS: usize = 8000;
/// The mean wait may be this many times that without reservations.
const WAIT_RATIO_MAX: f64 = 1.25;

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
        let mut cluster = Cluster::new(machines, MACHINE);
        for job in jobs {
            cluster.run_until(job.arrival);
            cluster.submit("alice", job.gpus, job.run_time, options(job));
        }
        while !cluster.is_idle() {
            cluster.step(u64::MAX);
        }
        cluster.jobs.iter().map(|job| job.start.expect("no job waits for idle machines")).collect()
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

/// The wait of `owner` for a whole machine, while alice always has jobs for one GPU waiting. Her
/// jobs have the same length, and their ends are spread evenly. The result is above `limit` if the
/// job does not start in time.
fn wait_in_stream(
    machines: u32,
    length: u64,
    options: RequestOptions,
    owner: &'static str,
    limit: u64,
) -> u64 {
    let mut cluster = Cluster::new(machines, MACHINE);
    for _ in 0..machines * MACHINE {
        cluster.run_until(cluster.now + length / u64::from(machines * MACHINE));
        cluster.submit("alice", 1, length, options);
    }
    let (arrival, large) =
        (cluster.now, cluster.submit(owner, MACHINE, length, RequestOptions::default()));
    while cluster.jobs[large].start.is_none() && cluster.now - arrival <= limit {
        if cluster.waiting("alice") <= MACHINE as usize {
            cluster.submit("alice", 1, length, options);
        } else {
            cluster.step(u64::MAX);
        }
    }
    cluster.now - arrival
}

/// The percentage of the GPU time that goes to bob's jobs of 1 s, while alice's take 20 s. Both
/// always have jobs waiting for one of four GPUs.
fn share_of_short_jobs(duration: u64) -> f64 {
    let mut cluster = Cluster::new(1, 4);
    while cluster.now < duration {
        for (owner, length) in [("alice", 20 * SECOND), ("bob", SECOND)] {
            while cluster.waiting(owner) < 4 {
                cluster.submit(owner, 1, length, RequestOptions::default());
            }
        }
        cluster.step(duration);
    }
    let of_bob = cluster.jobs.iter().filter(|job| job.owner == "bob");
    let used = of_bob.filter_map(|job| Some(job.run_time.min(duration - job.start?)));
    100.0 * used.sum::<u64>() as f64 / (4 * duration) as f64
}

/// Prints the mean waits, and returns them with the goals that they miss.
fn compare_rules(seeds: u64, jobs: usize) -> (Vec<(Rule, [Waits; 2])>, Vec<String>) {
    use Rule::*;
    println!("Mean wait in hours, of all jobs and of those for a whole machine:\n");
    println!("| rule | {} |\n|---|---|---|", FLEETS.map(|fleet| fleet.name).join(" | "));
    let results = [NoReservations, NoTimes, LongestTimes, TrueTimes, Easy].map(|rule| {
        let waits = FLEETS.map(|fleet| rule.measure(&fleet, seeds, jobs));
        let cells = waits.map(|wait| format!("{:.2}, {:.0}", wait.all, wait.of_whole_machines));
        println!("| {} | {} |", rule.name(), cells.join(" | "));
        (rule, waits)
    });
    let mut missed = Vec::new();
    for (at, fleet) in FLEETS.iter().enumerate() {
        let [unreserved, undeclared, longest, exact, _] = results.map(|(_, waits)| waits[at].all);
        if undeclared.max(longest) > WAIT_RATIO_MAX * unreserved {
            missed.push(format!("{}: reservations cost too much", fleet.name));
        }
        if exact > undeclared {
            missed.push(format!("{}: true times make the waits longer", fleet.name));
        }
    }
    (results.into(), missed)
}

/// Prints the longest wait of a large job for each length of the small ones, and returns the missed
/// goals.
fn compare_streams(lengths: &[u64]) -> Vec<String> {
    println!("\n| length of the small jobs | wait for a whole machine | goal |\n|---|---|---|");
    let mut missed = Vec::new();
    for &length in lengths {
        let limit = HOUR + 10 * length;
        let cases =
            iproduct!(FLEETS, [RequestOptions::default(), declaring(length)], ["alice", "bob"]);
        let waits = cases.map(|(fleet, options, owner)| {
            wait_in_stream(fleet.machines, length, options, owner, limit)
        });
        let wait = waits.fold(0, u64::max);
        println!("| {} | {:.2} h | {:.2} h |", Millis(length), hours(wait), hours(limit));
        if wait > limit {
            missed.push(format!("a large job starves behind jobs of {}", Millis(length)));
        }
    }
    missed
}

/// Prints the shares of two users, and returns the missed goal.
fn compare_shares(duration: u64) -> Option<String> {
    let share = share_of_short_jobs(duration);
    println!("\nBeside jobs of 20 s, jobs of 1 s get {share:.0} % of four GPUs.");
    (!(40.0..=60.0).contains(&share)).then(|| "the shares of two users are unequal".into())
}

fn main() -> std::io::Result<()> {
    const LENGTHS: [u64; 7] =
        [MINUTE, 10 * MINUTE, 50 * MINUTE, 70 * MINUTE, 2 * HOUR, 8 * HOUR, DAY];
    let is_full = std::env::args().any(|arg| arg == "--bench");
    let (seeds, jobs, lengths, duration) = if is_full {
        (SEEDS, JOBS, &LENGTHS[..], 3 * HOUR)
    } else {
        (1, 100, &LENGTHS[..4], 5 * MINUTE)
    };
    let (results, mut missed) = compare_rules(seeds, jobs);
    missed.retain(|_| is_full);
    missed.extend(compare_streams(lengths));
    missed.extend(compare_shares(duration));
    if let Some(file) = std::env::args().find(|arg| arg.ends_with(".svg")) {
        std::fs::write(file, plot::svg(&results))?;
    }
    assert!(missed.is_empty(), "{}", missed.join("; "));
    Ok(())
}
