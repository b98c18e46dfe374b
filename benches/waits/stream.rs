//! Alice submits an endless stream of jobs, and Bob requests whole machines.

#![expect(clippy::single_range_in_vec_init, reason = "the settings are lists of ranges")]

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use portwarden_table::lab::{DAY, HOUR, Job, Lab, MINUTE};
use portwarden_table::{Millis, RequestOptions};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};

use crate::workload::MACHINE;

/// A run ends after this many of Alice's longest jobs, if Bob still waits.
const ROUNDS_MAX: u64 = 12;

pub struct Stream {
    pub name: &'static str,
    layout: Layout,
    /// Each job of Alice takes its run time from one of these ranges.
    run_times: &'static [RangeInclusive<u64>],
    time_limit: Option<Millis>,
    priority_of_bob: i32,
    pub services: Option<Services>,
}

#[derive(Clone, Copy, PartialEq)]
enum Layout {
    /// Jobs for one GPU always wait for four machines, so a GPU is idle only if it is reserved.
    SingleGpus,
    /// Jobs for a whole machine always wait for two machines.
    WholeMachines,
    /// Each of two machines runs one job for one GPU after another.
    Chains,
}

impl Layout {
    fn machines(self) -> u32 {
        if self == Layout::SingleGpus { 4 } else { 2 }
    }

    fn running_jobs(self) -> u32 {
        if self == Layout::SingleGpus { self.machines() * MACHINE } else { self.machines() }
    }
}

/// The start of the services, of which one holds a GPU on each machine forever.
#[derive(Clone, Copy, PartialEq)]
pub enum Services {
    BeforeBob,
    AfterBob,
}

const ABOUT_A_DAY: RangeInclusive<u64> = 18 * HOUR..=30 * HOUR;
const MINUTES: RangeInclusive<u64> = 5 * MINUTE..=15 * MINUTE;

pub const STREAMS: [Stream; 14] = [
    Stream::of("5 to 15 min", &[MINUTES]),
    Stream::of("3 to 5 h", &[3 * HOUR..=5 * HOUR]),
    Stream::of("18 to 30 h", &[ABOUT_A_DAY]),
    Stream {
        time_limit: Some(Millis(DAY)),
        ..Stream::of("22 h, with `--time 24h`", &[22 * HOUR..=22 * HOUR])
    },
    Stream { priority_of_bob: 1, ..Stream::of("18 to 30 h; Bob has priority 1", &[ABOUT_A_DAY]) },
    Stream::of("5 to 7 days", &[5 * DAY..=7 * DAY]),
    Stream::of("2 to 4 weeks", &[14 * DAY..=28 * DAY]),
    Stream::of("1 h to 7 days", &[HOUR..=7 * DAY]),
    Stream::of("minutes, hours and a day, mixed", &[MINUTES, HOUR..=5 * HOUR, ABOUT_A_DAY]),
    Stream {
        layout: Layout::WholeMachines,
        ..Stream::of("whole machines for 22 to 26 h", &[22 * HOUR..=26 * HOUR])
    },
    Stream {
        layout: Layout::Chains,
        time_limit: Some(Millis(DAY)),
        ..Stream::of("one GPU of each machine, in daily slices", &[DAY..=DAY])
    },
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
        Stream {
            name,
            layout: Layout::SingleGpus,
            run_times,
            time_limit: None,
            priority_of_bob: 0,
            services: None,
        }
    }

    pub fn longest_job(&self) -> u64 {
        self.run_times.iter().map(|range| *range.end()).fold(0, u64::max)
    }

    /// The number of Alice's longest jobs for which Bob may wait. His horizon needs eight ends to
    /// reach a day, which takes four rounds if only two jobs run at a time. Four weeks need 17.
    pub fn rounds_allowed(&self) -> u64 {
        match self.layout {
            Layout::SingleGpus if self.longest_job() <= 7 * DAY => 2,
            Layout::SingleGpus => 3,
            Layout::WholeMachines | Layout::Chains => 7,
        }
    }

    /// Runs the stream until Bob has this many machines. With an even seed, Alice's first jobs
    /// start together and Bob arrives before any has ended. Otherwise he finds a steady state.
    pub fn run(&self, machines: u32, seed: u64) -> Outcome {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut lab = Lab::new(self.layout.machines(), MACHINE);
        if self.services == Some(Services::BeforeBob) {
            self.submit_services(&mut lab);
        }

        let mut arrival = MINUTE;
        if seed % 2 == 1 {
            let count = self.layout.running_jobs();
            for i in 0..count {
                lab.run_until(lab.now + self.longest_job() / u64::from(count));
                self.submit(&mut lab, &mut rng, (self.layout == Layout::Chains).then_some(i));
            }
            arrival = rng.random_range(2 * lab.now..3 * lab.now);
        }
        while lab.now < arrival {
            self.refill(&mut lab, &mut rng);
            lab.step(arrival);
        }

        let options = RequestOptions { priority: self.priority_of_bob, ..Default::default() };
        let large = lab.submit(Job { ranks: machines, options, ..Job::new("bob", MACHINE, HOUR) });
        if self.services == Some(Services::AfterBob) {
            self.submit_services(&mut lab);
        }
        self.measure(&mut lab, large, &mut rng)
    }

    fn measure(&self, lab: &mut Lab, large: usize, rng: &mut StdRng) -> Outcome {
        let arrival = lab.now;
        let end = arrival + ROUNDS_MAX * self.longest_job();
        let (mut idle_since, mut idle_time, mut longest_idle) = (BTreeMap::new(), 0, 0);
        while lab.jobs[large].start.is_none() && lab.now < end {
            self.refill(lab, rng);
            let (from, idle) = (lab.now, lab.idle_gpus());
            lab.step(end);

            idle_since.retain(|gpu, _| idle.contains(gpu));
            for gpu in idle {
                let since = *idle_since.entry(gpu).or_insert(from);
                idle_time += lab.now - from;
                longest_idle = longest_idle.max(lab.now - since);
            }
        }

        let wait = lab.now - arrival;
        let gpu_time = u64::from(self.layout.machines() * MACHINE) * wait;
        Outcome { wait, idle_share: idle_time as f64 / gpu_time as f64, longest_idle }
    }

    fn refill(&self, lab: &mut Lab, rng: &mut StdRng) {
        if self.layout != Layout::Chains {
            while lab.waiting("alice") < self.layout.running_jobs().into() {
                self.submit(lab, rng, None);
            }
            return;
        }

        for machine in (0..self.layout.machines()).map(Some) {
            let last = lab.jobs.iter().rfind(|submitted| submitted.job.machine == machine);
            if last.is_none_or(|last| last.has_ended(lab.now)) {
                self.submit(lab, rng, machine);
            }
        }
    }

    fn submit(&self, lab: &mut Lab, rng: &mut StdRng, machine: Option<u32>) {
        let range = self.run_times.choose(rng).expect("a stream has run times").clone();
        let gpus = if self.layout == Layout::WholeMachines { MACHINE } else { 1 };
        let options = RequestOptions { time: self.time_limit, ..RequestOptions::default() };
        lab.submit(Job { machine, options, ..Job::new("alice", gpus, rng.random_range(range)) });
    }

    /// Submits a service for one GPU of each machine. Its priority gets it the next free one.
    fn submit_services(&self, lab: &mut Lab) {
        let options = RequestOptions { priority: 1, ..RequestOptions::default() };
        for machine in (0..self.layout.machines()).map(Some) {
            lab.submit(Job { machine, options, ..Job::new("carol", 1, 1000 * DAY) });
        }
    }
}
