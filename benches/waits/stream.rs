//! Alice keeps four machines full of jobs for one GPU, and Bob requests whole machines. Alice
//! always has jobs waiting, so a GPU is idle only if it is reserved.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use portwarden_table::{Millis, RequestOptions};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{Rng as _, SeedableRng as _};

use crate::cluster::Cluster;
use crate::workload::{DAY, HOUR, MACHINE, MINUTE};

const MACHINES: u32 = 4;
const GPUS: u64 = (MACHINES * MACHINE) as u64;
/// A run ends after this many of Alice's longest jobs, if Bob still waits.
const ROUNDS_MAX: u64 = 12;

pub struct Stream {
    pub name: &'static str,
    /// Each job of Alice takes its run time from one of these ranges.
    run_times: &'static [RangeInclusive<u64>],
    time_limit: Option<Millis>,
    priority_of_bob: i32,
    pub services: Option<Services>,
}

/// The start of the services, of which one holds a GPU on each machine forever.
#[derive(Clone, Copy, PartialEq)]
pub enum Services {
    BeforeBob,
    AfterBob,
}

const ABOUT_A_DAY: RangeInclusive<u64> = 18 * HOUR..=30 * HOUR;
const MINUTES: RangeInclusive<u64> = 5 * MINUTE..=15 * MINUTE;

pub const STREAMS: [Stream; 11] = [
    Stream::of("5 to 15 min", &[MINUTES]),
    Stream::of("3 to 5 h", &[3 * HOUR..=5 * HOUR]),
    Stream::of("18 to 30 h", &[ABOUT_A_DAY]),
    Stream {
        time_limit: Some(Millis(DAY)),
        ..Stream::of("22 h, with `--time 24h`", &[22 * HOUR..=22 * HOUR])
    },
    Stream { priority_of_bob: 1, ..Stream::of("18 to 30 h; Bob has priority 1", &[ABOUT_A_DAY]) },
    Stream::of("5 to 7 days", &[5 * DAY..=7 * DAY]),
    Stream::of("1 h to 7 days", &[HOUR..=7 * DAY]),
    Stream::of("minutes, hours and a day, mixed", &[MINUTES, HOUR..=5 * HOUR, ABOUT_A_DAY]),
    Stream {
        services: Some(Services::BeforeBob),
        ..Stream::of("18 to 30 h; services start before Bob's request", &[ABOUT_A_DAY])
    },
    Stream {
        services: Some(Services::AfterBob),
        ..Stream::of("18 to 30 h; services start after it", &[ABOUT_A_DAY])
    },
    Stream {
        services: Some(Services::AfterBob),
        ..Stream::of("5 to 7 days; services start after it", &[5 * DAY..=7 * DAY])
    },
];

/// The measurements from Bob's request to his start, or to the end of the run.
pub struct Outcome {
    pub wait: u64,
    /// The fraction of all GPU time.
    pub idle_share: f64,
    /// The longest time for which one GPU was idle without interruption.
    pub longest_idle: u64,
}

impl Stream {
    const fn of(name: &'static str, run_times: &'static [RangeInclusive<u64>]) -> Stream {
        Stream { name, run_times, time_limit: None, priority_of_bob: 0, services: None }
    }

    pub fn longest_job(&self) -> u64 {
        self.run_times.iter().map(|range| *range.end()).fold(0, u64::max)
    }

    /// Runs the stream until Bob has this many machines. With an even seed, Alice's first jobs
    /// start together and Bob arrives before any has ended. Otherwise he finds a steady state.
    pub fn run(&self, machines: u32, seed: u64) -> Outcome {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut cluster = Cluster::new(MACHINES, MACHINE);
        if self.services == Some(Services::BeforeBob) {
            cluster.submit_services();
        }

        let mut arrival = MINUTE;
        if seed % 2 == 1 {
            for _ in 0..GPUS {
                cluster.run_until(cluster.now + self.longest_job() / GPUS);
                self.submit(&mut cluster, &mut rng);
            }
            arrival = rng.random_range(2 * cluster.now..3 * cluster.now);
        }
        while cluster.now < arrival {
            self.refill(&mut cluster, &mut rng);
            cluster.step(arrival);
        }

        let options = RequestOptions { priority: self.priority_of_bob, ..Default::default() };
        let large = cluster.submit_gang("bob", machines, MACHINE, HOUR, options);
        if self.services == Some(Services::AfterBob) {
            cluster.submit_services();
        }
        self.measure(&mut cluster, large, &mut rng)
    }

    fn measure(&self, cluster: &mut Cluster, large: usize, rng: &mut StdRng) -> Outcome {
        let arrival = cluster.now;
        let end = arrival + ROUNDS_MAX * self.longest_job();
        let (mut idle_since, mut idle_time, mut longest_idle) = (BTreeMap::new(), 0, 0);
        while cluster.jobs[large].start.is_none() && cluster.now < end {
            self.refill(cluster, rng);
            let (from, idle) = (cluster.now, cluster.idle_gpus());
            cluster.step(end);

            idle_since.retain(|gpu, _| idle.contains(gpu));
            for gpu in idle {
                let since = *idle_since.entry(gpu).or_insert(from);
                idle_time += cluster.now - from;
                longest_idle = longest_idle.max(cluster.now - since);
            }
        }

        let wait = cluster.now - arrival;
        Outcome { wait, idle_share: idle_time as f64 / (GPUS * wait) as f64, longest_idle }
    }

    fn refill(&self, cluster: &mut Cluster, rng: &mut StdRng) {
        while cluster.waiting("alice") < GPUS as usize {
            self.submit(cluster, rng);
        }
    }

    fn submit(&self, cluster: &mut Cluster, rng: &mut StdRng) {
        let range = self.run_times.choose(rng).expect("a stream has run times").clone();
        let options = RequestOptions { time: self.time_limit, ..RequestOptions::default() };
        cluster.submit("alice", 1, rng.random_range(range), options);
    }
}
