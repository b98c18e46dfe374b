//! Generates the machines and the workload of a lab.

use rand::RngExt as _;
use rand::rngs::StdRng;

use crate::lab::{
    CPUS_PER_GPU, DAY, HOUR, Job, Kind, MEMORY_GIB_PER_GPU, MINUTE, NAMED_PORT, RACKS, SECOND,
};
use crate::make::{self, GIB};
use crate::{GpuShare, Millis, Ports};

const OWNERS: [&str; 4] = ["ann", "cy", "dee", "eve"];
const LONGEST_JOBS: [u64; 8] =
    [10 * MINUTE, 40 * MINUTE, 2 * HOUR, 6 * HOUR, DAY, 3 * DAY, 10 * DAY, 28 * DAY];

#[derive(Debug)]
pub struct Plan {
    pub machines: u32,
    /// The GPUs of each machine.
    pub gpus: u32,
    pub streams: Vec<Stream>,
    /// The services and Bob's large job, each with the time of its request. The last one is first.
    pub arrivals: Vec<(u64, Job)>,
    /// The GPUs that Ann may hold.
    pub quota_of_ann: Option<u64>,
}

/// An endless series of jobs of one size.
#[derive(Debug)]
pub struct Stream {
    /// The longest job of the series.
    pub job: Job,
    pub run_times: RunTimes,
    pub supply: Supply,
    /// The time of the first request.
    pub start: u64,
}

#[derive(Debug, Clone, Copy)]
pub enum RunTimes {
    Equal,
    /// The jobs differ by up to a fifth.
    Similar,
    /// Any time from a minute on is equally likely.
    Uniform,
    /// Three of four jobs take only minutes.
    MostlyShort,
}

#[derive(Debug, Clone, Copy)]
pub enum Supply {
    /// This many jobs always wait.
    Backlog(usize),
    /// Each job is submitted when the one before it has ended.
    Chain,
}

pub fn any_of<T: Copy>(rng: &mut StdRng, values: &[T]) -> T {
    values[rng.random_range(0..values.len())]
}

impl RunTimes {
    pub fn generate(rng: &mut StdRng) -> RunTimes {
        any_of(rng, &[Self::Equal, Self::Similar, Self::Uniform, Self::MostlyShort])
    }

    pub fn draw(self, rng: &mut StdRng, longest: u64) -> u64 {
        let range = match self {
            RunTimes::Equal => longest..=longest,
            RunTimes::Uniform => MINUTE..=longest,
            RunTimes::MostlyShort if rng.random_ratio(3, 4) => MINUTE..=longest.min(10 * MINUTE),
            RunTimes::Similar | RunTimes::MostlyShort => longest * 4 / 5..=longest,
        };
        rng.random_range(range)
    }
}

impl Plan {
    pub fn generate(rng: &mut StdRng) -> Plan {
        let mut plan = Plan {
            machines: rng.random_range(1..=8),
            gpus: any_of(rng, &[2, 4, 8]),
            streams: Vec::new(),
            arrivals: Vec::new(),
            quota_of_ann: None,
        };

        let longest = any_of(rng, &LONGEST_JOBS);
        let mix = Mix { gpus: plan.gpus, percent: any_of(rng, &[0, 30, 60, 100]) };
        plan.add_streams(rng, mix, longest);
        for _ in 0..rng.random_range(0..=4) {
            let run_time = longest / any_of(rng, &[1, 1, 2, 5]);
            plan.add_streams(rng, mix, run_time);
        }
        for _ in 0..any_of(rng, &[0, 0, 1, 2, plan.machines]) {
            plan.add_service(rng, mix, longest);
        }

        let ranks = rng.random_range(1..=plan.machines);
        let large = Job { ranks, gpus: plan.gpus, ..mix.apply(rng, Job::new("bob", 1, longest)) };
        plan.arrivals.push((rng.random_range(0..3 * longest), large));
        plan.arrivals.sort_by_key(|(time, _)| std::cmp::Reverse(*time));

        if rng.random_ratio(1, 3) {
            let own = plan.streams.iter().map(|stream| stream.job).filter(|job| job.owner == "ann");
            let largest = own.map(|job| u64::from(job.ranks * job.gpus)).max();
            plan.quota_of_ann = largest.map(|gpus| rng.random_range(gpus..=2 * gpus));
        }
        plan
    }

    pub fn longest_job(&self) -> u64 {
        self.streams.iter().map(|stream| stream.job.run_time).fold(0, u64::max)
    }

    /// Adds a backlog, a chain, or one chain on each machine.
    fn add_streams(&mut self, rng: &mut StdRng, mix: Mix, run_time: u64) {
        let job = self.any_job(rng, run_time);
        let job = mix.apply(rng, job);
        let run_times = RunTimes::generate(rng);
        let (supply, machines) = match rng.random_range(0..6) {
            0 | 1 if job.ranks == 1 => (Supply::Chain, (0..self.machines).map(Some).collect()),
            2 => (Supply::Chain, vec![None]),
            _ => (Supply::Backlog(any_of(rng, &[1, 2, 8])), vec![None]),
        };

        for machine in machines {
            let start = rng.random_range(0..run_time);
            self.streams.push(Stream { job: Job { machine, ..job }, run_times, supply, start });
        }
    }

    fn any_job(&self, rng: &mut StdRng, run_time: u64) -> Job {
        let mut job = Job::new(any_of(rng, &OWNERS), 1, run_time);
        job.options.time =
            any_of(rng, &[None, None, Some(run_time), Some(3 * run_time)]).map(Millis);

        let gpus = rng.random_range(1..=self.gpus);
        if self.machines > 1 && rng.random_ratio(1, 4) {
            job.selector = any_of(rng, &RACKS);
        }
        let machines = if job.selector.is_empty() { self.machines } else { self.machines / 2 };
        let ranks = rng.random_range(1..=machines);
        match rng.random_range(0..7) {
            0 => Job { share: GpuShare::MemoryBytes(any_of(rng, &[24, 36, 50]) * GIB), ..job },
            1 => Job { gpus, ..job },
            2 => Job { gpus, ranks, ..job },
            3 => Job { gpus: self.gpus, ..job },
            4 => Job { gpus: self.gpus, ranks, ..job },
            _ => job,
        }
    }

    /// Adds a service. A replica crashes more often than jobs end, or less often. Cy also has jobs.
    fn add_service(&mut self, rng: &mut StdRng, mix: Mix, longest_job: u64) {
        let uptime = longest_job * any_of(rng, &[1, 3, 7, 1000]) / 4;
        let replica = Kind::Replica { downtime: rng.random_range(0..30 * SECOND) };
        let share = |gib| GpuShare::MemoryBytes(gib * GIB);
        let service = Job {
            kind: any_of(rng, &[replica, replica, Kind::Server]),
            machine: Some(rng.random_range(0..self.machines)),
            share: any_of(rng, &[GpuShare::Exclusive, GpuShare::Exclusive, share(4), share(40)]),
            ..Job::new(any_of(rng, &["serving", "cy"]), 1, uptime)
        };
        let mut service = mix.apply(rng, service);
        // A slot does not keep its ports, so a job could take a named one during a restart.
        if matches!(service.ports, Some(Ports::Specific(..))) {
            service.kind = Kind::Server;
        }
        self.arrivals.push((rng.random_range(0..4 * longest_job), service));
    }
}

/// The resources besides GPUs that the jobs of a lab request.
#[derive(Clone, Copy)]
struct Mix {
    /// The GPUs of each machine, which determine its other resources.
    gpus: u32,
    /// The part of the jobs that request such resources.
    percent: u32,
}

impl Mix {
    /// May add CPUs, host memory and ports to a job. Half of these jobs then have no GPUs.
    fn apply(self, rng: &mut StdRng, job: Job) -> Job {
        if !rng.random_ratio(self.percent, 100) {
            return job;
        }

        // The amounts range from an eighth of a machine to all of it.
        let eighths = [1, 1, 2, 3, 4, 6, 8];
        let cpus = self.gpus * CPUS_PER_GPU * any_of(rng, &eighths) / 8;
        let memory_gib = u64::from(self.gpus * any_of(rng, &eighths)) * MEMORY_GIB_PER_GPU / 8;
        let named = Some(Ports::Specific(make::port(NAMED_PORT), 1));
        let unnamed = [Ports::Count(2), Ports::Contiguous(2)].map(Some);
        let ports = any_of(rng, &[None, None, unnamed[0], unnamed[1], named]);

        match rng.random_range(0..8) {
            0 => Job { ports, ..job },
            1 | 2 => Job { cpus, ports, ..job },
            3 => Job { cpus, memory_gib, ports, ..job },
            4 => Job { gpus: 0, cpus, ports, ..job },
            5 => Job { gpus: 0, cpus, memory_gib, ports, ..job },
            6 => Job { gpus: 0, memory_gib, ports, ..job },
            _ => Job { gpus: 0, ranks: 1, ports: named, ..job },
        }
    }
}
