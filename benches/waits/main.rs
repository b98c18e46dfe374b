//! Measures how long jobs wait, by running them on the real table in simulated time
//! (docs/concepts/queue.md). It prints:
//!
//! - the mean waits of a production workload under several rules for reservations,
//! - the wait of a job for whole machines in an endless stream of small jobs, and its cost, and
//! - the shares of two users whose jobs differ in length.
//!
//! `cargo bench --bench waits [-- /PATH/FILE.svg]` also draws the plot, and fails if portwarden
//! misses a goal. `cargo test --bench waits` runs too few jobs to judge the mean waits, so it
//! checks only the other goals.

#![allow(clippy::disallowed_types, reason = "floats are forbidden only in the table itself")]

mod cluster;
mod easy;
mod plot;
mod stream;
mod workload;

use itertools::{Itertools as _, iproduct};
use portwarden_table::{Millis, RequestOptions};

use self::cluster::Cluster;
use self::stream::{STREAMS, Stream};
use self::workload::{DAY, HOUR, Job, MACHINE, MINUTE, SECOND};

const SEEDS: u64 = 20;
const JOBS: usize = 8000;
/// The mean wait may be this many times that without reservations.
const WAIT_RATIO_MAX: f64 = 1.25;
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

        if stream.services.is_none() && wait > 2 * stream.longest_job() {
            missed.push(format!("{name}: Bob waits for more than two rounds"));
        }
        // A new service looks like one of Alice's jobs, so two days apply to jobs of 30 hours.
        let idle_max = 2 * DAY * (stream.longest_job() / HOUR) / 30;
        if stream.services.is_some() && (idle > idle_max || share > IDLE_SHARE_MAX) {
            missed.push(format!("{name}: GPUs stay idle behind the services"));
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
    let is_full = std::env::args().any(|arg| arg == "--bench");
    let (seeds, jobs, stream_seeds, duration) =
        if is_full { (SEEDS, JOBS, STREAM_SEEDS, 3 * HOUR) } else { (1, 100, 1, 5 * MINUTE) };
    let (results, mut missed) = compare_rules(seeds, jobs);
    missed.retain(|_| is_full);
    missed.extend(compare_streams(stream_seeds));
    missed.extend(compare_shares(duration));
    if let Some(file) = std::env::args().find(|arg| arg.ends_with(".svg")) {
        std::fs::write(file, plot::svg(&results))?;
    }
    assert!(missed.is_empty(), "{}", missed.join("; "));
    Ok(())
}
