//! The samples that the leader has counted for each worker.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use itertools::Itertools as _;
use metrics::gauge;
use portwarden_raft::ApplyObserver;
use portwarden_table::{Applied, Command, Event, InstanceName, Leader, Origin, WorkerName};
use portwarden_util::guard;

use super::evidence::{Drift, SampleContext, WorkerEvidence, attributed_gpus};
use super::usage::{Measurement, Measurements};

/// Maximum number of allocations with closed ports that the status names, and of problems of single
/// workers.
const NAMED_MAX: usize = 8;
/// Maximum number of allocations that the status names because no evidence can end them.
const UNPROVABLE_NAMED_MAX: usize = 100;

/// The evidence from all samples. Clones share it.
#[derive(Clone, Default)]
pub(crate) struct Sweeper(pub(super) Arc<Mutex<Sweeps>>);

#[derive(Default)]
pub(crate) struct Sweeps {
    /// The leader under which the samples were counted. Under another leader everything starts
    /// again.
    pub(super) leader: Leader,
    workers: BTreeMap<WorkerName, WorkerSamples>,
    /// The sum over all workers.
    pub(super) drift: Drift,
    /// The sum over all workers.
    missing_gpus: u64,
}

/// The samples of one worker.
#[derive(Default)]
struct WorkerSamples {
    evidence: WorkerEvidence,
    /// The differences that the last sample reported.
    drift: Drift,
    missing_gpus: u32,
    why_gpus_are_missing: Option<String>,
    /// The first `Bound` allocations that do not listen at their address.
    closed: Vec<InstanceName>,
    /// The allocations that no evidence can end.
    unprovable: Vec<InstanceName>,
    /// The other problems that the last sample shows.
    reported: Vec<String>,
    /// Commands that follow from an earlier sample are being proposed. Until then no further ones
    /// are.
    proposing: bool,
    measurement: Option<Arc<Measurement>>,
}

impl Sweeper {
    pub(super) fn sweeps(&self) -> MutexGuard<'_, Sweeps> {
        guard(&self.0)
    }

    /// Deletes all counts. Called when this node stops leading.
    pub fn end(&self) {
        let mut sweeps = self.sweeps();
        *sweeps = Sweeps::default();
        sweeps.show_drift();
        sweeps.change_missing_gpus(0, 0);
    }

    /// Describes the differences between the hosts and the table, for `status`.
    pub fn problems(&self) -> Vec<String> {
        self.sweeps().problems()
    }
}

impl Sweeps {
    pub(super) fn problems(&self) -> Vec<String> {
        let Drift { bound_but_closed, open_but_unknown, held_by_another } = self.drift;
        let workers = || self.workers.values();
        let closed = listed(workers().flat_map(|worker| &worker.closed), NAMED_MAX);
        let closed = format!(
            "held and BOUND, but no process listens on them at the worker's address{}",
            closed.unwrap_or_default()
        );

        let unprovable = workers().flat_map(|worker| &worker.unprovable);
        let unprovable = listed(unprovable, UNPROVABLE_NAMED_MAX).map(|names| {
            format!(
                "these allocations show no sign of life, but their agents cannot prove that they \
                 have ended{names}; if an instance has ended, run `portwarden release NAME --force \
                 --now`"
            )
        });

        let drift = [
            (bound_but_closed, closed.as_str()),
            (open_but_unknown, "in use, but not held by any allocation"),
            (held_by_another, "held, but in use by a process other than the holder's"),
        ];
        let mut problems = Vec::new();
        for (count, what) in drift {
            if count > 0 {
                problems
                    .push(format!("drift: agents report {count} managed ports that are {what}"));
            }
        }
        problems.extend(unprovable);
        problems.extend(workers().flat_map(|worker| &worker.reported).take(NAMED_MAX).cloned());
        problems
    }

    /// Counts a sample. Returns the commands to propose, or the reason why the sample does not
    /// count.
    pub(super) fn evaluate(
        &mut self,
        context: SampleContext<'_>,
    ) -> Result<Vec<Command>, &'static str> {
        if self.leader != context.under {
            *self = Sweeps { leader: context.under, ..Sweeps::default() };
        }

        let SampleContext { worker, sample, now, .. } = context;
        let samples = self.workers.entry(worker.name.clone()).or_default();
        let taken = samples.evidence.take(context);
        if taken.is_ok() {
            samples.unprovable = samples.evidence.unprovable(context);
            let revision = sample.revision;
            let gpus = sample.gpus.clone();
            let observed_for = samples.evidence.observed_for;
            samples.measurement = Some(Arc::new(Measurement {
                received: now,
                revision,
                gpus,
                memory: sample.memory.clone(),
                observed_for,
            }));
        }

        samples.closed = sample.not_listening.iter().take(NAMED_MAX + 1).cloned().collect();
        samples.reported = reported_problems(context);
        samples.why_gpus_are_missing = why_gpus_are_missing(context);
        let before = std::mem::replace(&mut samples.drift, sample.drift);
        let proposing = samples.proposing;
        let missing_before = std::mem::replace(&mut samples.missing_gpus, sample.missing_gpus);
        self.change_drift(before, sample.drift);
        self.change_missing_gpus(missing_before, sample.missing_gpus);

        taken.map(|commands| if proposing { Vec::new() } else { commands })
    }

    pub(super) fn measurement(&self, worker: &WorkerName) -> Option<Arc<Measurement>> {
        self.workers.get(worker)?.measurement.clone()
    }

    pub(super) fn why_gpus_are_missing(&self, worker: &WorkerName) -> Option<String> {
        self.workers.get(worker)?.why_gpus_are_missing.clone()
    }

    /// The last measurement of each worker, unless it is older than `max_age`.
    pub(super) fn measurements(&self, max_age: Duration) -> Measurements {
        let all = self
            .workers
            .iter()
            .filter_map(|(name, samples)| Some((name.clone(), samples.measurement.clone()?)));
        all.filter(|(_, last)| last.received.elapsed() <= max_age).collect()
    }

    pub(super) fn change_drift(&mut self, before: Drift, after: Drift) {
        let Drift { bound_but_closed, open_but_unknown, held_by_another } = &mut self.drift;
        for (total, before, after) in [
            (bound_but_closed, before.bound_but_closed, after.bound_but_closed),
            (open_but_unknown, before.open_but_unknown, after.open_but_unknown),
            (held_by_another, before.held_by_another, after.held_by_another),
        ] {
            *total = total.saturating_sub(before).saturating_add(after);
        }
        self.show_drift();
    }

    fn change_missing_gpus(&mut self, before: u32, after: u32) {
        self.missing_gpus = self.missing_gpus + u64::from(after) - u64::from(before);
        gauge!("portwarden_missing_gpus").set(self.missing_gpus as f64);
    }

    fn show_drift(&self) {
        for (kind, count) in self.drift.kinds() {
            gauge!("portwarden_drift", "kind" => kind).set(count as f64);
        }
    }

    pub(super) fn set_proposing(&mut self, worker: &WorkerName, proposing: bool) {
        if let Some(samples) = self.workers.get_mut(worker) {
            samples.proposing = proposing;
        }
    }

    fn remove_worker(&mut self, worker: &WorkerName) {
        if let Some(samples) = self.workers.remove(worker) {
            self.change_drift(samples.drift, Drift::default());
            self.change_missing_gpus(samples.missing_gpus, 0);
        }
    }
}

/// Lists the first `max` names for the end of a sentence, as in `: a, b and more`. `None` if there
/// are no names.
fn listed<'a>(mut names: impl Iterator<Item = &'a InstanceName>, max: usize) -> Option<String> {
    let first = names.by_ref().take(max).join(", ");
    let more = if names.next().is_some() { " and more" } else { "" };
    (!first.is_empty()).then(|| format!(": {first}{more}"))
}

/// Describes the problems of a worker that its sample shows: a lasting unknown, foreign processes
/// on granted GPUs, the agent's own findings about GPUs, and gaps in the enforcement.
fn reported_problems(context: SampleContext<'_>) -> Vec<String> {
    let SampleContext { worker, sample, .. } = context;
    let unknown = Some(&sample.unknown).filter(|unknown| !unknown.is_empty());
    let unknown = unknown.map(|what| format!("the agent of worker {} {what}", worker.name));
    let foreign = attributed_gpus(context).filter_map(|(gpu, seen)| {
        let (holder, _) = gpu.holders().next()?;
        let process = seen.foreign_compute()?;
        Some(format!(
            "foreign {process} uses GPU {} of worker {}, which is granted to {holder}; ask its \
             user to end it, and to start it with `portwarden run`",
            gpu.index, worker.name
        ))
    });
    let gaps = sample.enforcement_problems.iter();
    let gaps = gaps.map(|what| format!("enforcement on worker {}: {what}", worker.name));
    let of_gpus =
        sample.gpu_problems.iter().map(|what| format!("on worker {}, {what}", worker.name));
    unknown.into_iter().chain(foreign).chain(of_gpus).chain(gaps).collect()
}

/// The agent lists the problems of missing GPUs first. It reports a failure of the whole driver as
/// an unknown.
fn why_gpus_are_missing(SampleContext { sample, .. }: SampleContext<'_>) -> Option<String> {
    if sample.missing_gpus == 0 {
        return None;
    }
    if sample.gpu_problems.is_empty() {
        return (!sample.unknown.is_empty()).then(|| format!("its agent {}", sample.unknown));
    }
    Some(sample.gpu_problems.iter().take(sample.missing_gpus as usize).join("; "))
}

impl ApplyObserver for Sweeper {
    fn applied(&self, _: &Origin, _: &Command, _: &Applied, events: &[Event]) {
        for event in events {
            if let Event::WorkerRemoved(worker) = event {
                self.sweeps().remove_worker(worker);
            }
        }
    }
}
