//! Checks the bounds of `docs/concepts/queue.md` in generated labs, which run in simulated time.
//!
//! In each lab, several owners submit endless streams of jobs, services start and restart, and Bob
//! requests whole machines. Most labs also have jobs with CPUs, host memory and ports.
//!
//! `PORTWARDEN_CASES` is the number of labs, and `PORTWARDEN_SEED` the seed of the first one.

mod plan;
mod room;
mod shares;
mod trial;

use std::ops::Range;

use rand::SeedableRng as _;
use rand::rngs::StdRng;

use self::plan::{Plan, RunTimes, Stream, Supply};
use self::trial::Trial;
use super::properties::{cases, number};
use crate::lab::{DAY, HOUR, Job};

/// The number of labs in a full run.
const CASES: u32 = 10;

fn seeds() -> Range<u64> {
    let first = number("PORTWARDEN_SEED", 1);
    first..first + u64::from(cases(CASES))
}

/// Runs a lab for each seed, and returns the results if all meet their bounds.
fn in_each_lab<T>(seeds: Range<u64>, run: impl Fn(u64) -> Result<T, String>) -> Vec<T> {
    let (mut results, mut failures) = (Vec::new(), Vec::new());
    for seed in seeds {
        match run(seed) {
            Ok(result) => results.push(result),
            Err(error) => failures.push(format!(
                "{error}\n  replay: PORTWARDEN_SEED={seed} PORTWARDEN_CASES=1 \
                 cargo test -p portwarden-table labs"
            )),
        }
    }
    assert!(failures.is_empty(), "{} labs fail:\n{}", failures.len(), failures.join("\n"));
    results
}

/// Prints the median and the maximum of some waits, and checks the median.
fn check_median(subject: &str, mut percents: Vec<u64>) {
    // The median of a few labs says nothing.
    if percents.len() >= 15 {
        percents.sort_unstable();
        let (median, max) = (percents[percents.len() / 2], percents[percents.len() - 1]);
        println!("{subject}: median {median} %, maximum {max} % of the longest job");
        assert!(median <= 200, "{subject} exceeds two lengths of the longest job in the median");
    }
}

#[test]
fn no_request_starves() {
    let waits = in_each_lab(seeds(), |seed| {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut trial = Trial::new(Plan::generate(&mut rng), rng);
        trial.run()?;
        Ok((trial.longest_wait_percent(), trial.wait_of_bob_percent()))
    });

    let (of_first, of_bob): (Vec<_>, Vec<_>) = waits.into_iter().unzip();
    check_median("a lab's longest wait of a first request", of_first);
    check_median("Bob's whole wait", of_bob.into_iter().flatten().collect());
}

/// Bob needs two machines, on each of which Ann runs one job a day.
#[test]
fn gang_starts_behind_alternating_daily_jobs() {
    let chain = |machine: u32| Stream {
        job: Job { machine: Some(machine), ..Job::new("ann", 1, DAY) },
        run_times: RunTimes::Equal,
        supply: Supply::Chain,
        start: HOUR + u64::from(machine) * DAY / 2,
    };
    let plan = Plan {
        machines: 2,
        gpus: 8,
        streams: vec![chain(0), chain(1)],
        arrivals: vec![(10 * DAY, Job { ranks: 2, ..Job::new("bob", 8, HOUR) })],
        quota_of_ann: None,
    };

    let mut trial = Trial::new(plan, StdRng::seed_from_u64(1));
    trial.run().unwrap();
    assert!(trial.wait_of_bob_percent().is_some());
}

/// Ann's array holds 24 of 32 CPUs at all times, and Bob needs 16.
#[test]
fn job_without_gpus_starts_beside_an_array_with_gpus() {
    let array = Stream {
        job: Job { cpus: 6, ..Job::new("ann", 1, 2 * HOUR) },
        run_times: RunTimes::Similar,
        supply: Supply::Backlog(8),
        start: HOUR,
    };
    let plan = Plan {
        machines: 1,
        gpus: 4,
        streams: vec![array],
        arrivals: vec![(DAY, Job { cpus: 16, ..Job::new("bob", 0, HOUR) })],
        quota_of_ann: None,
    };

    let mut trial = Trial::new(plan, StdRng::seed_from_u64(1));
    trial.run().unwrap();
    assert!(trial.wait_of_bob_percent().is_some());
    assert_eq!(trial.lab.gpu_time("ann"), 4 * (trial.lab.now - HOUR), "a GPU was idle");
}
