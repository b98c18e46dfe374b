//! The shares of two owners who always have jobs waiting.

use itertools::Itertools as _;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::plan::{RunTimes, any_of};
use super::{in_each_lab, seeds};
use crate::lab::{CPUS_PER_GPU, DAY, HOUR, Job, Kind, Lab, MEMORY_GIB_PER_GPU, MINUTE};
use crate::make::GIB;
use crate::{GpuShare, Ports};

/// A contest lasts for this many lengths of the longer job.
const ROUNDS: u64 = 12;

/// Two owners each keep `backlog` jobs waiting. The first one begins on the empty lab.
#[derive(Debug)]
struct Contest {
    jobs: [Job; 2],
    run_times: RunTimes,
    backlog: u64,
}

impl Contest {
    /// Generates jobs of equal size. Those of the first owner are up to 12 times as long.
    fn generate(rng: &mut StdRng, ranks: u32, gpus: u32, share: GpuShare) -> Contest {
        let long = any_of(rng, &[20 * MINUTE, 3 * HOUR, 12 * HOUR, DAY, DAY]);
        let short = long / any_of(rng, &[1, 2, 5, 12]);
        let cpus = gpus * any_of(rng, &[0, 6, CPUS_PER_GPU]);
        let memory_gib = u64::from(gpus) * any_of(rng, &[0, MEMORY_GIB_PER_GPU]);
        let ports = any_of(rng, &[None, Some(Ports::Count(1))]);
        let job = |owner, run_time| Job {
            ranks,
            share,
            cpus,
            memory_gib,
            ports,
            ..Job::new(owner, gpus, run_time)
        };
        Contest {
            jobs: [job("alice", long), job("bob", short)],
            run_times: RunTimes::generate(rng),
            backlog: any_of(rng, &[1, 2, 8]),
        }
    }

    fn run(&self, lab: &mut Lab, rng: &mut StdRng, rounds: u64) {
        let end = lab.now + rounds * self.jobs[0].run_time;
        while lab.now < end {
            for job in self.jobs {
                while lab.waiting(job.owner) < self.backlog {
                    lab.submit(Job { run_time: self.run_times.draw(rng, job.run_time), ..job });
                }
            }
            lab.step(end);
        }
    }

    /// Returns the smaller share in percent, if it is at least a third of the time of the GPUs that
    /// the jobs can use. The head start of the first owner does not count.
    fn smaller_share(&self, mut lab: Lab, gpus: u32, rng: &mut StdRng) -> Result<u64, String> {
        self.run(&mut lab, rng, 2);
        let (start, before) = (lab.now, self.jobs.map(|job| lab.gpu_time(job.owner)));
        self.run(&mut lab, rng, ROUNDS);

        let capacity = u64::from(gpus) * (lab.now - start);
        let used = [0, 1].map(|i| lab.gpu_time(self.jobs[i].owner) - before[i]);
        let percents = used.map(|time| 100 * time / capacity);
        if used.iter().any(|time| 3 * time < capacity) {
            return Err(format!("the owners get {percents:?} % of {gpus} GPUs in {self:?}"));
        }
        Ok(percents[0].min(percents[1]))
    }
}

/// Starts a server of a third owner on 4 GiB of a GPU.
fn with_notebook(mut lab: Lab) -> Lab {
    let share = GpuShare::MemoryBytes(4 * GIB);
    lab.submit(Job { share, kind: Kind::Server, ..Job::new("cy", 1, DAY) });
    lab
}

#[test]
fn each_owner_gets_a_third_if_four_jobs_fit() {
    let shares = in_each_lab(seeds(), |seed| {
        let rng = &mut StdRng::seed_from_u64(seed);
        let fitting = rng.random_range(4..=8);
        let (whole, part) = (GpuShare::Exclusive, GpuShare::MemoryBytes(50 * GIB));
        let (lab, ranks, gpus, share) = match rng.random_range(0..8) {
            0 => (Lab::new(1, fitting), 1, 1, whole),
            1 => (Lab::new(1, 2 * fitting), 1, 2, whole),
            2 => (Lab::new(fitting, 4), 1, 4, whole),
            3 => (Lab::new(fitting, 2), 2, 1, whole),
            4 => (Lab::new(2 * fitting, 2), 2, 2, whole),
            5 => (with_notebook(Lab::new(1, fitting + 1)), 1, 1, whole),
            6 => (with_notebook(Lab::new(1, 2 * fitting + 1)), 1, 2, whole),
            _ => (with_notebook(Lab::new(1, fitting)), 1, 1, part),
        };
        Contest::generate(rng, ranks, gpus, share).smaller_share(lab, fitting * ranks * gpus, rng)
    });
    println!("the smallest share is {} %", shares.into_iter().fold(100, u64::min));
}

#[test]
fn owners_take_turns_if_one_job_fits() {
    in_each_lab(seeds(), |seed| {
        let rng = &mut StdRng::seed_from_u64(seed);
        let machines = rng.random_range(1..=3);
        let gpus = rng.random_range(3..=4);
        let contest = Contest::generate(rng, machines, gpus, GpuShare::Exclusive);
        let mut lab = Lab::new(machines, 4);
        contest.run(&mut lab, rng, ROUNDS);

        // Alice's second job was waiting before Bob came.
        let starts = lab.jobs.iter().filter_map(|each| Some((each.start?, each.job.owner)));
        let owners = starts.sorted().skip(1).map(|(_, owner)| owner).collect_vec();
        if owners.iter().tuple_windows().any(|(one, next)| one == next) {
            return Err(format!("the jobs start in the order {owners:?} in {contest:?}"));
        }
        Ok(())
    });
}

#[test]
fn each_owner_gets_a_third_beside_jobs_of_weeks_or_for_the_whole_machine() {
    for jobs in [
        [Job::new("alice", 1, 21 * DAY), Job::new("bob", 1, 2 * DAY)],
        [Job::new("alice", 4, 40 * MINUTE), Job::new("bob", 1, 40 * MINUTE)],
    ] {
        let contest = Contest { jobs, run_times: RunTimes::Similar, backlog: 8 };
        contest.smaller_share(Lab::new(1, 4), 4, &mut StdRng::seed_from_u64(1)).unwrap();
    }
}

#[test]
fn each_owner_gets_a_third_beside_a_notebook() {
    let jobs = [Job::new("alice", 1, DAY), Job::new("bob", 1, 2 * HOUR)];
    let contest = Contest { jobs, run_times: RunTimes::Similar, backlog: 8 };
    let lab = with_notebook(Lab::new(1, 8));
    contest.smaller_share(lab, 7, &mut StdRng::seed_from_u64(1)).unwrap();
}
