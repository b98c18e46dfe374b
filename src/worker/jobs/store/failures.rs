//! Finds the GPUs and machines on which the jobs of an array fail at once, so that the array can
//! avoid them (decision 40).
//!
//! A faulty GPU is free again after each failure, so it would otherwise get most jobs of the array.
//! The rules are functions of the jobs' records, so a new scheduler reaches the same result.
//!
//! # Example
//!
//! ```text
//! time   GPU 0       GPU 1
//! 0 s    job 1 runs  jobs 2, 3 and 4 fail, each after 1 s
//! 3 s                avoided, because job 1 has survived
//! 33 s               job 5 probes it, and fails
//! 94 s               job 6 probes it
//! 97 s               no longer avoided, because job 6 has survived
//! ```
//!
//! # Rules
//!
//! - A job *fails at once* if it fails within [`QUICK_FAILURE_MS`].
//! - A job *survives* if it succeeds, or runs clearly longer than all of the array's quick
//!   failures. If no job had failed on its machine when it started, it only has to outlast the
//!   quickest one. Otherwise one failure after 20 s would let a GPU ruin jobs for another 20 s.
//! - A GPU is *failing* if its last [`CONSECUTIVE_FAILURES`] jobs have failed at once.
//! - So is a machine, if these jobs have no GPU in common, and the last job on each of its GPUs has
//!   failed too.
//! - The array avoids failing places only while it has a *working* one: a place where a job has
//!   survived, which is not failing and can still be granted.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use itertools::Itertools as _;
use portwarden_proto::v1;
use serde::{Deserialize, Serialize};

use super::record::{Record, Start, State};

const CONSECUTIVE_FAILURES: usize = 3;
/// A program may load its libraries and data for this long before it first uses the GPU.
const QUICK_FAILURE_MS: u64 = 120_000;
/// After a failure on its machine, a survivor runs twice as long as the slowest quick failure, and
/// this much longer.
const SURVIVAL_MARGIN_MS: u64 = 1000;
/// The delay of the first probe. It doubles with each failed probe.
const PROBE_DELAY_MS: u64 = 30_000;
/// A repaired GPU is avoided for at most this long. A broken one costs a job at this interval.
const PROBE_DELAY_MAX_MS: u64 = 3_600_000;
/// The number of workers that the cluster accepts in the exclusions of a claim.
const EXCLUDED_WORKERS: usize = 16;

/// A machine, or some of its GPUs, on which the last jobs of an array have failed at once.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailingPlace {
    pub worker: String,
    /// The indexes of the GPUs. Empty: the whole machine.
    pub gpus: Vec<u32>,
    /// The number of consecutive failures.
    pub failures: usize,
    /// The Unix time from which a single job may try the place again.
    pub probe_at_ms: u64,
    /// The GPUs for that job, which are those of the last failure. Empty: any.
    pub probe_gpus: Vec<u32>,
}

impl FailingPlace {
    /// Whether a job with these GPUs of a worker runs on this place.
    pub(crate) fn contains(&self, worker: &str, gpus: &[v1::Gpu]) -> bool {
        self.worker == worker
            && (self.gpus.is_empty() || gpus.iter().any(|gpu| self.gpus.contains(&gpu.index)))
    }

    /// Restricts a claim to this place.
    pub(crate) fn pin(&self, claim: &mut v1::Claim) {
        claim.placement = Some(v1::claim::Placement::Worker(self.worker.clone()));
        claim.exclude.clear();
        if let Some(request) = &mut claim.gpus
            && !self.probe_gpus.is_empty()
        {
            request.count = 0;
            request.indexes.clone_from(&self.probe_gpus);
        }
    }
}

impl fmt::Display for FailingPlace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.gpus[..] {
            [] => {}
            [index] => write!(f, "GPU {index} of ")?,
            several => write!(f, "GPUs {} of ", several.iter().join(","))?,
        }
        write!(f, "{}, where {} consecutive jobs failed at once", self.worker, self.failures)
    }
}

/// A start that has survived, or has failed at once.
#[derive(Clone, Copy)]
struct Trial<'a> {
    start: &'a Start,
    failed_at_ms: Option<u64>,
}

/// The evidence in the records of an array.
pub(crate) struct Findings<'a> {
    failing: Vec<FailingPlace>,
    /// The survivors that are on no failing place, by worker.
    survivors: BTreeMap<&'a str, Vec<&'a Start>>,
}

impl<'a> Findings<'a> {
    pub fn of(records: impl Iterator<Item = &'a Record> + Clone, now_ms: u64) -> Self {
        let mut by_worker = BTreeMap::<&str, Vec<Trial<'_>>>::new();
        for trial in trials(records, now_ms) {
            by_worker.entry(&trial.start.worker).or_default().push(trial);
        }

        let mut findings = Findings { failing: Vec::new(), survivors: BTreeMap::new() };
        for (worker, trials) in by_worker {
            let failing = failing_places(&trials);
            let survivors =
                trials.iter().filter(|trial| trial.failed_at_ms.is_none()).map(|trial| trial.start);
            let survivors = survivors
                .filter(|start| !failing.iter().any(|place| place.contains(worker, &start.gpus)));
            findings.survivors.insert(worker, survivors.collect());
            findings.failing.extend(failing);
        }

        findings.survivors.retain(|_, starts| !starts.is_empty());
        findings
    }

    /// The workers that may have a working place. Without a failing place, none is needed.
    pub fn alternatives(&self) -> Vec<&'a str> {
        if self.failing.is_empty() {
            return Vec::new();
        }
        self.survivors.keys().copied().collect()
    }

    pub fn has_working_place_on(&self, worker: &v1::Worker) -> bool {
        let mut survivors = self.survivors.get(worker.name.as_str()).into_iter().flatten();
        survivors.any(|start| can_grant(worker, start))
    }

    /// The failing places, as far as a claim can exclude them.
    pub fn to_avoid(&self) -> Vec<FailingPlace> {
        let workers = self.failing.chunk_by(|a, b| a.worker == b.worker);
        workers.take(EXCLUDED_WORKERS).flatten().cloned().collect()
    }
}

/// Whether the worker can grant the GPUs of a start again, once they are free.
fn can_grant(worker: &v1::Worker, start: &Start) -> bool {
    let is_offered =
        |index| worker.gpus.iter().any(|gpu| gpu.index == index && gpu.quarantine.is_none());
    worker.phase() == v1::WorkerPhase::Ready && start.gpus.iter().all(|gpu| is_offered(gpu.index))
}

/// Returns the trials, the earliest start first. Without a quick failure there are none.
fn trials<'a>(records: impl Iterator<Item = &'a Record> + Clone, now_ms: u64) -> Vec<Trial<'a>> {
    let run_ms = |start: &Start, until_ms: u64| until_ms.saturating_sub(start.at_ms);
    let failures = records.clone().flat_map(Record::failures);
    let (quick, slow): (Vec<_>, Vec<_>) =
        failures.partition(|(start, end_ms)| run_ms(start, *end_ms) < QUICK_FAILURE_MS);
    let durations = quick.iter().map(|(start, end_ms)| run_ms(start, *end_ms));
    let Some((quickest_ms, slowest_ms)) = durations.minmax().into_option() else {
        return Vec::new();
    };

    let ends = quick.iter().map(|(start, end_ms)| (start.worker.as_str(), *end_ms));
    let first_failures = ends.into_grouping_map().min();
    let has_survived = |start: &Start, until_ms: u64| {
        let first_failure = first_failures.get(start.worker.as_str());
        let needed_ms = if first_failure.is_some_and(|end_ms| *end_ms <= start.at_ms) {
            2 * slowest_ms + SURVIVAL_MARGIN_MS
        } else {
            2 * quickest_ms
        };
        run_ms(start, until_ms) >= needed_ms.min(QUICK_FAILURE_MS)
    };

    let survivors = records.filter_map(|record| {
        record.start().filter(|start| match record.state() {
            State::Succeeded => true,
            State::Running => has_survived(start, now_ms),
            // The time of a waiting job's record is not that of its end. One that continues has
            // reached its time limit.
            State::Waiting => record.continuations > 0,
            State::Failed => false,
            State::Stopped | State::Interrupted => {
                record.exit_code().is_some() && has_survived(start, record.at_ms)
            }
        })
    });

    let survivors = survivors.chain(slow.into_iter().map(|(start, _)| start));
    let quick = quick.iter().map(|&(start, end_ms)| (start, Some(end_ms)));
    let all = survivors.map(|start| (start, None)).chain(quick);
    let all = all.map(|(start, failed_at_ms)| Trial { start, failed_at_ms });
    all.sorted_by_key(|trial| trial.start.at_ms).collect()
}

/// The failures after the last survivor, the latest one first.
fn streak<'a>(trials: impl DoubleEndedIterator<Item = &'a Trial<'a>>) -> Vec<Trial<'a>> {
    trials.rev().take_while(|trial| trial.failed_at_ms.is_some()).copied().collect()
}

/// The Unix time of the next probe after a [`streak`].
///
/// A probe starts on an avoided place, after a pause. Without the pause, the job was already
/// starting when the avoidance began. Half of the delay suffices, because the scheduler's clock may
/// be ahead of the worker's.
fn next_probe_ms(streak: &[Trial<'_>]) -> u64 {
    let mut delay_ms = PROBE_DELAY_MS;
    let mut last_end_ms: u64 = 0;
    for (earlier, trial) in streak.iter().rev().enumerate() {
        let is_probe = trial.start.was_avoided && trial.start.at_ms >= last_end_ms + delay_ms / 2;
        if earlier >= CONSECUTIVE_FAILURES && is_probe {
            delay_ms = PROBE_DELAY_MAX_MS.min(2 * delay_ms);
        }
        last_end_ms = last_end_ms.max(trial.failed_at_ms.unwrap_or(0));
    }
    last_end_ms + delay_ms
}

/// Finds the failing places among the trials of one worker. GPUs with the same last failure form
/// one place.
fn failing_places(trials: &[Trial<'_>]) -> Vec<FailingPlace> {
    let indexes = |trial: &Trial<'_>| trial.start.gpus.iter().map(|gpu| gpu.index).collect_vec();
    let place = |streak: &[Trial<'_>], gpus, probe_gpus| FailingPlace {
        worker: streak[0].start.worker.clone(),
        gpus,
        failures: streak.len(),
        probe_at_ms: next_probe_ms(streak),
        probe_gpus,
    };

    let used: BTreeSet<u32> = trials.iter().flat_map(indexes).collect();
    let on_gpu = |index| streak(trials.iter().filter(|trial| indexes(trial).contains(&index)));
    let by_gpu = used.into_iter().map(|index| (index, on_gpu(index))).collect_vec();

    let on_machine = streak(trials.iter());
    let is_in_all = |index| on_machine.iter().all(|trial| indexes(trial).contains(index));
    if on_machine.len() >= CONSECUTIVE_FAILURES
        && by_gpu.iter().all(|(index, streak)| !streak.is_empty() && !is_in_all(index))
    {
        return vec![place(&on_machine, Vec::new(), Vec::new())];
    }

    let mut places = Vec::<FailingPlace>::new();
    for (index, streak) in by_gpu.iter().filter(|(_, streak)| streak.len() >= CONSECUTIVE_FAILURES)
    {
        let last_gpus = indexes(&streak[0]);
        match places.iter_mut().find(|place| place.probe_gpus == last_gpus) {
            Some(place) => place.gpus.push(*index),
            None => places.push(place(streak, vec![*index], last_gpus)),
        }
    }
    places
}

#[cfg(test)]
mod tests {
    use portwarden_probes::own_runner;

    use super::*;

    /// Parses a job such as `w:0,1=fail`. A failure takes half a second, except for a `slow` or a
    /// `late` one. A `probe` fails on an avoided place.
    fn record(at_ms: u64, job: &str) -> Record {
        let (place, result) = job.split_once('=').unwrap();
        let (worker, gpus) = place.split_once(':').unwrap_or((place, ""));
        let gpu = |index: &str| v1::Gpu { index: index.parse().unwrap(), ..Default::default() };
        let gpus = gpus.split_terminator(',').map(gpu).collect();
        let held = v1::Allocation { worker: worker.into(), gpus, ..Default::default() };
        let mut start = Start::new(&held, own_runner().unwrap()).unwrap();
        start.at_ms = at_ms;
        start.was_avoided = result == "probe";

        let (state, run_ms) = match result {
            "ok" => (State::Succeeded, 500),
            "runs" => (State::Running, 0),
            "slow" => (State::Failed, 20_000),
            "late" => (State::Failed, QUICK_FAILURE_MS),
            _ => (State::Failed, 500),
        };
        let at_ms = start.at_ms + run_ms;
        Record { at_ms, ..Record::default().started(start).exited(state, "", Some(1)) }
    }

    /// Parses jobs that start at intervals of a second.
    fn records(jobs: &str) -> Vec<Record> {
        (0..).zip(jobs.split(' ')).map(|(second, job)| record(second * 1000, job)).collect()
    }

    /// The places that are avoided when the last job has run for a second, if all workers are
    /// usable.
    fn avoided(records: &[Record]) -> Vec<FailingPlace> {
        let findings = Findings::of(records.iter(), records.len() as u64 * 1000);
        if findings.survivors.is_empty() { Vec::new() } else { findings.failing }
    }

    #[test]
    fn place_is_avoided_after_three_quick_failures_while_another_one_works() {
        for (jobs, expected) in [
            ("w:0=runs w:1=fail w:1=fail", ""),
            ("w:0=runs w:1=fail w:1=fail w:1=fail", "GPU 1 of w"),
            ("w:0=runs w:1=fail w:1=late w:1=fail w:1=fail", ""),
            ("w:0,1=ok w:2,3=fail w:2,3=fail w:2,3=fail", "GPUs 2,3 of w"),
            ("w:3=ok w:0,1=fail w:1,2=fail w:0,1=fail", "GPU 1 of w"),
            // A slow failure does not delay the avoidance, but a probe must outlast it.
            ("w:0=runs w:1=slow w:1=fail w:1=fail", "GPU 1 of w"),
            ("w:0=runs w:2=slow w:1=fail w:1=fail w:1=fail", "GPU 1 of w"),
            ("w:1=slow w:1=fail w:1=fail w:1=runs w:0=ok w:0=ok", "GPU 1 of w"),
            // The other job is too young to show that it works.
            ("w:1=fail w:1=fail w:1=fail w:0=runs", ""),
            // The jobs fail everywhere.
            ("w:0=ok w:0=fail w:1=fail w:0=fail w:1=fail w:0=fail w:1=fail", ""),
            ("v:0=ok w:0=fail w:1=fail w:2=fail", "w"),
            ("v=ok w=fail w=fail w=fail", "w"),
            ("v:0=ok w:3=runs w:0=fail w:1=fail w:2=fail", ""),
            // A probe ends the avoidance once it has survived.
            ("w:0=ok w:1=fail w:1=fail w:1=fail w:1=runs", "GPU 1 of w"),
            ("w:0=ok w:1=fail w:1=fail w:1=fail w:1=runs w:0=ok", ""),
        ] {
            let text = avoided(&records(jobs)).iter().join("; ");
            assert_eq!(text.split(", where").next(), Some(expected), "{jobs}");
        }
    }

    #[test]
    fn only_a_failed_probe_doubles_the_delay_up_to_an_hour_also_after_a_retry() {
        let mut records = records(&format!("w:0=ok{}", " w:1=fail".repeat(18)));
        for delay_s in [30, 60, 120, 240, 480, 960, 1920, 3600, 3600] {
            let last = records.last_mut().unwrap();
            let due_ms = last.at_ms + delay_s * 1000;
            *last = last.retried(7);
            assert_eq!(avoided(&records)[0].probe_at_ms, due_ms);

            // The worker's clock is a second behind.
            records.push(record(due_ms - 1000, "w:1=probe"));
        }
    }

    #[test]
    fn failures_that_are_far_apart_are_no_probes() {
        let mut records = (0..9).map(|hour| record(hour * 3_600_000, "w:1=fail")).collect_vec();
        let last_end_ms = records[8].at_ms;
        records.push(record(last_end_ms, "w:0=ok"));
        assert_eq!(avoided(&records)[0].probe_at_ms, last_end_ms + PROBE_DELAY_MS);
    }

    #[test]
    fn claim_can_have_all_exclusions() {
        assert_eq!(EXCLUDED_WORKERS, portwarden_table::limits::EXCLUSIONS_MAX);
    }
}
