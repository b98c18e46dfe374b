//! The samples that the leader has counted for each worker.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use itertools::Itertools as _;
use metrics::gauge;
use parking_lot::{Mutex, MutexGuard};
use portwarden_raft::ApplyObserver;
use portwarden_table::{
    Allocation, Applied, Command, Event, InstanceName, Leader, Origin, WorkerName, WorkerPhase,
};
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::evidence::{WorkerEvidence, attributed_gpus};
use super::instances::{is_vacated, orphaned};
use super::report::{Drift, SampleContext};
use super::usage::{Measurement, Measurements};
use crate::common::problem::{Holder, Problem};

/// Maximum number of allocations with closed ports that the status names, and of problems of single
/// workers.
const NAMED_MAX: usize = 8;
/// Maximum number of allocations that the status names because no evidence can end them.
const UNPROVABLE_NAMED_MAX: usize = 100;

/// The evidence from all samples. Clones share it.
#[derive(Clone, Default)]
pub(crate) struct Samples(pub(super) Arc<Mutex<Sweeps>>);

#[derive(Default)]
pub(crate) struct Sweeps {
    /// The leader under which the samples were counted. Under another leader everything starts
    /// again.
    pub(super) leader: Leader,
    workers: BTreeMap<WorkerName, WorkerSamples>,
    /// The workers whose last samples have something for the status. Probes visit only these.
    with_findings: BTreeSet<WorkerName>,
    /// The sum over all workers.
    pub(super) drift: Drift,
    /// The sum over all workers.
    missing_gpus: u64,
}

/// The samples of one worker.
#[derive(Default)]
struct WorkerSamples {
    evidence: WorkerEvidence,
    /// The status ignores the last sample from this time on, because the worker is then lost.
    outdated_at: Option<Instant>,
    /// The agent could not take its last sample.
    has_failed: bool,
    /// The worker was `Unverified` when its last sample arrived.
    is_unverified: bool,
    /// The differences that the last sample reported.
    drift: Drift,
    missing_gpus: u32,
    why_gpus_are_missing: Option<String>,
    /// The first `Bound` allocations that do not listen at their address.
    closed: Vec<InstanceName>,
    /// The allocations that no evidence can end.
    unprovable: Vec<InstanceName>,
    /// The other problems that the last sample shows.
    reported: Vec<Problem>,
    /// Commands that follow from an earlier sample are being proposed. Until then no further ones
    /// are.
    proposing: bool,
    measurement: Option<Arc<Measurement>>,
    /// The released allocations whose calls wait for the next sample.
    releases: Vec<(Arc<Allocation>, oneshot::Sender<bool>)>,
}

/// The part of the status that follows from the recent samples.
pub(crate) struct Findings {
    pub problems: Vec<Problem>,
    pub notes: Vec<String>,
    /// The first workers whose agents report, but cannot sample their hosts.
    pub unsampled_workers: Vec<String>,
    /// The first unverified workers whose agents report.
    pub unverified_workers: Vec<String>,
}

impl Samples {
    pub(super) fn sweeps(&self) -> MutexGuard<'_, Sweeps> {
        self.0.lock()
    }

    /// Deletes all counts. Called when this node stops leading.
    pub fn end(&self) {
        let mut sweeps = self.sweeps();
        *sweeps = Sweeps::default();
        sweeps.show_drift();
        sweeps.change_missing_gpus(0, 0);
    }

    pub fn findings(&self) -> Findings {
        let sweeps = self.sweeps();
        let first_workers = |applies: fn(&WorkerSamples) -> bool| {
            let workers = sweeps.recent().filter(|(_, samples)| applies(samples));
            workers.take(NAMED_MAX).map(|(name, _)| name.to_string()).collect()
        };
        Findings {
            problems: sweeps.problems(),
            notes: sweeps.notes(),
            unsampled_workers: first_workers(|samples| samples.has_failed),
            unverified_workers: first_workers(|samples| samples.is_unverified),
        }
    }
}

impl Sweeps {
    fn recent(&self) -> impl Iterator<Item = (&WorkerName, &WorkerSamples)> {
        let now = Instant::now();
        let workers = self.with_findings.iter().filter_map(|name| self.workers.get_key_value(name));
        workers.filter(move |(_, samples)| samples.outdated_at > Some(now))
    }

    fn describe_drift(&self, kind: fn(Drift) -> u64, what: &str) -> Option<String> {
        let count: u64 = self.recent().map(|(_, samples)| kind(samples.drift)).sum();
        (count > 0).then(|| format!("drift: agents report {count} managed ports that are {what}"))
    }

    pub(super) fn problems(&self) -> Vec<Problem> {
        let mut problems = Vec::new();

        let taken = self.recent().map(|(worker, samples)| (worker, samples.drift.held_by_another));
        let mut taken = taken.filter(|(_, count)| *count > 0).peekable();
        if let Some(&(worker, _)) = taken.peek() {
            let count = taken.map(|(_, count)| count).sum();
            problems.push(Problem::PortsTaken { count, worker: worker.clone() });
        }

        let mut unprovable = self.recent().flat_map(|(_, samples)| &samples.unprovable).cloned();
        if let Some(first) = unprovable.next() {
            let others = unprovable.by_ref().take(UNPROVABLE_NAMED_MAX - 1).collect();
            let has_more = unprovable.next().is_some();
            problems.push(Problem::EndsUnprovable { first, others, has_more });
        }

        let reported = self.recent().flat_map(|(_, samples)| &samples.reported);
        problems.extend(reported.take(NAMED_MAX).cloned());
        problems
    }

    /// Describes the drift that healthy programs cause, and that harms no other holder. For
    /// example, Ray's dashboard listens only on loopback, and vLLM uses two of its ten ports.
    pub(super) fn notes(&self) -> Vec<String> {
        let closed = format!(
            "held and BOUND, but no process listens on them at the worker's address{}",
            listed(self.recent().flat_map(|(_, samples)| &samples.closed))
        );
        let unknown = "in use, but not held by any allocation";

        let closed = self.describe_drift(|drift| drift.bound_but_closed, &closed);
        let unknown = self.describe_drift(|drift| drift.open_but_unknown, unknown);
        closed.into_iter().chain(unknown).collect()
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
            let is_sampled = |(held, _): &mut (Arc<Allocation>, _)| held.version <= sample.revision;
            for (held, verdict) in samples.releases.extract_if(.., is_sampled) {
                let _ = verdict.send(is_vacated(&held, sample)); // the call may have timed out
            }

            samples.unprovable = samples.evidence.unprovable(context);
            let revision = sample.revision;
            let gpus = sample.gpus.clone();
            let observed_for = samples.evidence.observed_for;
            let listening = sample.in_use.iter().filter(|(_, used)| used.listening);
            samples.measurement = Some(Arc::new(Measurement {
                received: now,
                revision,
                gpus,
                memory: sample.memory.clone(),
                orphan_pids: orphaned(context)
                    .map(|(held, pid)| (held.name().to_string(), pid))
                    .collect(),
                listening: listening.map(|(port, _)| *port).collect(),
                observed_for,
            }));
        }

        samples.outdated_at = Some(now + context.lifecycle.worker_lost_after);
        samples.has_failed = sample.has_failed();
        samples.is_unverified = worker.phase == WorkerPhase::Unverified;
        samples.closed = sample.not_listening.iter().take(NAMED_MAX + 1).cloned().collect();
        samples.reported = reported_problems(context, &samples.evidence);
        let has_drift = sample.drift != Drift::default();
        let has_problems = !samples.reported.is_empty() || !samples.unprovable.is_empty();
        if has_drift || has_problems || samples.is_unverified {
            self.with_findings.insert(worker.name.clone());
        } else {
            self.with_findings.remove(&worker.name);
        }

        samples.why_gpus_are_missing = why_gpus_are_missing(context);
        let before = std::mem::replace(&mut samples.drift, sample.drift);
        let proposing = samples.proposing;
        let missing_before = std::mem::replace(&mut samples.missing_gpus, sample.missing_gpus);
        self.change_drift(before, sample.drift);
        self.change_missing_gpus(missing_before, sample.missing_gpus);

        taken.map(|commands| if proposing { Vec::new() } else { commands })
    }

    pub(super) fn ask_if_vacated(&mut self, held: Arc<Allocation>) -> oneshot::Receiver<bool> {
        let (sender, receiver) = oneshot::channel();
        let releases = &mut self.workers.entry(held.worker.clone()).or_default().releases;
        releases.retain(|(_, verdict)| !verdict.is_closed());
        releases.push((held, sender));
        receiver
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
        self.with_findings.remove(worker);
        if let Some(samples) = self.workers.remove(worker) {
            self.change_drift(samples.drift, Drift::default());
            self.change_missing_gpus(samples.missing_gpus, 0);
        }
    }
}

/// Lists the first names for the end of a sentence, as in `: a, b and more`. Empty if there
/// are no names.
fn listed<'a>(mut names: impl Iterator<Item = &'a InstanceName>) -> String {
    let first = names.by_ref().take(NAMED_MAX).join(", ");
    let more = if names.next().is_some() { " and more" } else { "" };
    if first.is_empty() { first } else { format!(": {first}{more}") }
}

/// Describes the problems of a worker that its sample shows: a lasting unknown, foreign processes
/// on granted GPUs, the agent's own findings about GPUs, gaps in the enforcement, orphans, and
/// programs that only their variables identify.
fn reported_problems(context: SampleContext<'_>, evidence: &WorkerEvidence) -> Vec<Problem> {
    let sample = context.sample;
    let worker = || context.worker.name.clone();
    let mut problems = Vec::new();

    if !sample.unknown.is_empty() {
        let what = sample.unknown.clone();
        problems.push(Problem::AgentCannotObserve { worker: worker(), what });
    }
    for (gpu, seen) in attributed_gpus(context) {
        if let Some((holder, _)) = gpu.holders().next()
            && let Some(process) = seen.foreign_compute()
        {
            let (gpu, holder, process) = (gpu.index, holder.clone(), process.to_string());
            problems.push(Problem::ForeignProcess { worker: worker(), gpu, holder, process });
        }
    }
    for what in sample.gpu_problems.iter().cloned() {
        problems.push(Problem::GpuFinding { worker: worker(), what });
    }
    for what in sample.enforcement_problems.iter().cloned() {
        problems.push(Problem::EnforcementGap { worker: worker(), what });
    }

    let mut orphaned = orphaned(context);
    if let Some((held, pid)) = orphaned.next() {
        let count = 1 + orphaned.count() as u64;
        problems.push(Problem::OrphansRemain { count, holder: Holder::of(held), pid });
    }

    if let Some((name, pid)) = &evidence.kept_by_process
        && let Some(held) = context.state.allocation(name)
    {
        problems.push(Problem::KeptByProcess { holder: Holder::of(held), pid: *pid });
    }
    if let Some(lost) = sample.lost.first() {
        let (count, name) = (sample.lost.len() as u64, lost.name.clone());
        problems.push(Problem::GrantsLost { worker: worker(), count, name, pid: lost.pid });
    }
    problems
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

impl ApplyObserver for Samples {
    fn applied(&self, _: &Origin, _: &Command, _: &Applied, events: &[Event]) {
        for event in events {
            if let Event::WorkerRemoved(worker) = event {
                self.sweeps().remove_worker(worker);
            }
        }
    }
}
