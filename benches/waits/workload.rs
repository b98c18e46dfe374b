//! Jobs with the run times of the GPU jobs in Alibaba's cluster-trace-gpu-v2023. The trace itself
//! may not be redistributed. All times are in milliseconds.

use itertools::Itertools as _;
use portwarden_table::lab::SECOND;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};

/// The number of GPUs of each machine.
pub const MACHINE: u32 = 8;

/// The numbers of GPUs, each with its fraction of the jobs. They are independent of the run time.
const SIZES: [(u32, f64); 4] = [(1, 0.85), (2, 0.08), (4, 0.05), (MACHINE, 0.02)];

/// The quantiles of the run time, as percent and seconds. The run times are cut at 14 days.
const QUANTILES: [(f64, f64); 13] = [
    (0.0, 20.0),
    (1.0, 20.0),
    (10.0, 67.0),
    (25.0, 183.0),
    (50.0, 655.0),
    (75.0, 2_303.0),
    (90.0, 7_390.0),
    (95.0, 17_009.0),
    (98.0, 58_288.0),
    (99.0, 163_477.0),
    (99.5, 1_032_658.0),
    (99.6, 1_209_600.0),
    (100.0, 1_209_600.0),
];

#[derive(Clone, Copy)]
pub struct Job {
    pub arrival: u64,
    pub gpus: u32,
    pub run_time: u64,
}

/// The run time at a percentile below 100. It is interpolated logarithmically.
fn run_time(percent: f64) -> f64 {
    let mut intervals = QUANTILES.into_iter().tuple_windows();
    let ((from, shortest), (to, longest)) =
        intervals.find(|(_, (to, _))| percent < *to).expect("the quantiles end at 100 %");
    shortest * (longest / shortest).powf((percent - from) / (to - from)) * SECOND as f64
}

/// The expected product of the GPUs and the run time of a job.
fn mean_work() -> f64 {
    const STEPS: u32 = 10_000;
    let percents = (0..STEPS).map(|step| (f64::from(step) + 0.5) * 100.0 / f64::from(STEPS));
    let mean_run_time = percents.map(run_time).sum::<f64>() / f64::from(STEPS);
    SIZES.iter().map(|(gpus, fraction)| f64::from(*gpus) * fraction * mean_run_time).sum()
}

/// An endless sequence of jobs with Poisson arrivals. On average they request the fraction `load`
/// of the machines.
pub fn jobs(machines: u32, load: f64, seed: u64) -> impl Iterator<Item = Job> {
    let mean_gap = mean_work() / (f64::from(machines * MACHINE) * load);
    let (mut rng, mut arrival) = (StdRng::seed_from_u64(seed), 0);
    std::iter::repeat_with(move || {
        arrival += (-mean_gap * (1.0 - rng.random::<f64>()).ln()) as u64;
        let gpus = SIZES.choose_weighted(&mut rng, |size| size.1).expect("weights are positive").0;
        Job { arrival, gpus, run_time: run_time(rng.random_range(0.0..100.0)) as u64 }
    })
}

/// Rounds a run time up by at most a quarter. An owner can wait with at most 256 combinations of
/// size and time limit.
pub fn rounded_up(run_time: u64) -> u64 {
    let mut limits = std::iter::successors(Some(20 * SECOND), |limit| Some(limit + limit / 4));
    limits.find(|limit| *limit >= run_time).expect("the limits grow without end")
}
