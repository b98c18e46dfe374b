//! The rules by which samples of an agent become evidence.
//!
//! An agent sends a sample of its worker every few seconds: the ports in use, the processes and
//! containers that are alive, and the use of the GPUs. Each sample is compared with the table. If
//! enough consecutive samples show the same, this counts as proof, and the leader proposes a
//! command.
//!
//! # Example
//!
//! Allocation `job` holds port 40000, and was confirmed with process 77. Its lease has expired at
//! revision 6, so it is `Lingering`. The leader receives these samples, each with the newest
//! revision that the agent had seen:
//!
//! ```text
//! revision  process 77  port 40000  result
//! 5         alive       in use      nothing: the instance still runs
//! 5         gone        closed      nothing: the allocation has changed since the sample
//! 6         gone        closed      1 of 3 samples
//! 6         gone        closed      2 of 3 samples
//! 6         gone        closed      `Reclaim` ends `job` at revision 7; its port is closing
//! 7                     closed      `LiftQuarantine` records the closed port; a timer frees it
//! ```
//!
//! # Rules
//!
//! A GPU is *vacant* for an allocation if the agent is certain that this holder does not use it.
//! `src/worker/probes/gpu_users.rs` decides that.
//!
//! The rules that reclaim an allocation are listed by precedence: the first one that applies
//! counts. Their code is in [`super::instances`].
//!
//! | the samples show | for | result | proven after |
//! |---|---|---|---|
//! | the ports are closed, the GPUs are vacant, and no handle is alive | a preemptible allocation, or a plain one of a Unix user with a time limit, in any phase, after the grace of its stop | reclaimed | [`GONE_SAMPLES`] |
//! | its cgroup is empty, and the GPUs are vacant | an allocation of `run` on an enforced worker | reclaimed | one sample |
//! | the process or container has ended | an allocation with a liveness handle | reclaimed | [`GONE_SAMPLES`] |
//! | its `run` or a process of that is alive | an unconfirmed allocation | kept | |
//! | the ports are closed, and the GPUs are vacant | a released, unconfirmed allocation whose `run` the agent cannot check | reclaimed | its whole `confirm_within` |
//! | the ports are closed, and the GPUs are vacant | a released allocation without a handle that the agent can see | reclaimed | [`GONE_SAMPLES`] |
//! | the ports are closed, the GPUs are vacant, and the agent cannot see the handle | an allocation from an earlier network namespace of the worker | reclaimed | [`GONE_SAMPLES`] |
//! | the same, but a GPU that it shares is not vacant | the same | reclaimed | `zombie_after` |
//! | the worker has booted since | an allocation that was confirmed with a handle of an earlier boot | reclaimed | one sample |
//! | the worker has booted since, the ports are closed, and the GPUs are vacant | an allocation that was confirmed without a handle, or that was already lingering | reclaimed | [`GONE_SAMPLES`] |
//! | the ports are closed, and the GPUs are vacant | a hold with a stop mark; the rules below do not end a hold | reclaimed | [`GONE_SAMPLES`] |
//! | a process of its own is on a GPU, or a whole GPU is not vacant | an allocation of this boot | kept | |
//! | its `run` has ended, the ports are closed, and its whole GPUs are vacant | an unconfirmed allocation that lingers | reclaimed | [`GONE_SAMPLES`] |
//! | the ports are closed | an allocation that was not confirmed by its confirm deadline | reclaimed | [`GONE_SAMPLES`] |
//! | the ports are closed | an unconfirmed allocation whose lease expired before its confirm deadline | reclaimed | its whole `confirm_within` |
//! | a port is in use | an allocation that was confirmed without a handle | marked as seen open | one sample |
//! | the ports are closed, and one of them was in use before | an allocation that was confirmed without a handle of this boot | reclaimed | `zombie_after` |
//! | the GPUs are vacant | the same, without ports | reclaimed | `zombie_after` |
//! | nothing | a lingering allocation without a handle, ports and GPUs | reclaimed | `zombie_after` |
//! | the ports were never in use, and the GPUs are vacant | the same, without a lease; if it was granted as `bound`, its claim must set `confirm_within` | reclaimed | its whole `confirm_within` |
//! | a process has its variables | an allocation without a handle that missed its confirm deadline, or that a rule above would reclaim | kept, and asked to end | one sample, or as that rule |
//! | its `run` and its program have ended, and orphaned processes remain | an allocation of `run` that was not taken over | kept, and marked as unhealthy | one sample |
//! | a process listens on a free port | a port that was never granted, or a sample of the newest revision | quarantined | one sample |
//! | a free port is in use in another way | any free port | quarantined | [`FOREIGN_SAMPLES`] |
//! | a process shows a grant that a restore has lost | its ports and GPUs (`lost_grants.rs`) | quarantined | one sample |
//! | all ports and GPUs in use belong to allocations, and no handle is gone | a worker that was restored from a backup | verified | one sample |
//! | a quarantined port is closed | a quarantine that no operator has set | lifted | [`FREE_SAMPLES`] |
//! | a GPU has a fault | any GPU | quarantined | one sample |
//! | a GPU has much more memory in use than is allocated, and a foreign process | any GPU | quarantined | one sample |
//! | a GPU has much more memory in use than is allocated | any GPU | quarantined | [`FULL_GPU_SAMPLES`] |
//! | foreign processes use enough memory to quarantine a free GPU | a GPU whose holders have handles, and are no holds | quarantined | one sample |
//! | a quarantined GPU responds and has free memory | a quarantine that no operator has set | lifted | [`FREE_SAMPLES`] |
//! | a foreign compute process | any GPU | marked as the last choice | one sample |
//! | no foreign compute process | a GPU with that mark | the mark is removed | [`UNMARK_SAMPLES`] |
//! | the port is closed | a released port that has not been granted again | free for its last holder, and shortly afterwards for all | one sample |
//! | the port is in use | a released port that has not been granted again | quarantined | [`CLOSING_TIMEOUT`] |
//!
//! # Limits of the evidence
//!
//! - A sample carries the revision that the agent knew before it looked. It proves nothing about
//!   newer changes. Without this rule, a sweep with an outdated view frees ports in use (field
//!   failures kubernetes-54885 and kubernetes-64349).
//! - A GPU is never vacant while the driver's answer for it is pending.
//! - The count starts again when the agent was silent, when it restarts, and when the leader
//!   changes.
//! - If two agents report for one worker, only the one that started last counts. The other one
//!   counts again once the first is silent.
//! - The leader detects a boot when the agent reports it. An allocation that was confirmed shortly
//!   before may have been started after the boot.
//! - A process that is alive while its port is closed counts as drift. The allocation is never
//!   reclaimed for that.
//! - An allocation without a lease is *unprovable* if it shows no sign of life for `zombie_after`,
//!   and no rule applies to it. Only a release can end it, so `status` names it.
//! - A sample leads to at most [`RECLAIMS_MAX`] reclaims for each owner, and [`COMMANDS_MAX`]
//!   commands of each other kind.

use std::collections::{BTreeMap, VecDeque};
use std::mem::{Discriminant, discriminant};
use std::time::Duration;

use portwarden_planted::{self as planted, Bug};
use portwarden_table::limits::QUARANTINE_PORTS_MAX;
use portwarden_table::{
    Actor, AllocationStatus, Command, GPU_OVERHEAD_BYTES, Gpu, GpuShare, GpuSpec, InstanceName,
    Port, ReclaimReason, Revision, Source, SuspectGpu, Token, WorkerPhase,
};
use tokio::time::Instant;

use super::instances::{
    GONE_SAMPLES, Proof, end_evidence, has_port_in_use, is_hold, marks_of_orphans,
    missed_confirm_deadline, shows_life, stop_of_shown, unused_evidence,
};
use super::lost_grants;
use super::report::{GpuUse, InUse, SampleContext};

/// Consecutive samples that prove that a foreign process uses a free port. A single sample is not
/// enough: the port may be the local end of a closing connection, or its holder may have released
/// it after the sample was taken.
const FOREIGN_SAMPLES: u32 = 2;
/// How long a released port may stay in use before it counts as used by a foreign process. Many
/// systems give a server 30 s to shut down.
const CLOSING_TIMEOUT: Duration = Duration::from_secs(60);
/// Consecutive samples that prove that a quarantined port is free, or that a quarantined GPU works
/// again.
const FREE_SAMPLES: u32 = 3;
/// Consecutive samples that prove that a GPU is too full. In a single sample, the memory may still
/// belong to a holder that has just released the GPU, unless the agent has found a foreign process.
const FULL_GPU_SAMPLES: u32 = 2;
/// Consecutive samples without a foreign process after which a GPU loses its mark. A mark costs
/// little, so it stays between the jobs of a script, which would otherwise cause two log entries
/// each.
const UNMARK_SAMPLES: u32 = 12;
/// Minimum time between two samples that count. A state must persist for a while to be proven, so
/// faster samples are ignored.
const MIN_SAMPLE_INTERVAL: Duration = Duration::from_millis(500);
/// Number of earlier agent processes of a worker that are remembered. They show whether an old
/// agent still runs beside its successor.
const FORMER_RUNS: usize = 4;
/// Maximum number of commands of one kind that follow from one sample. The next samples lead to the
/// rest.
pub(super) const COMMANDS_MAX: usize = 64;
/// The same for reclaims. They count for each owner, so the allocations of one cannot delay those
/// of the others.
pub(super) const RECLAIMS_MAX: usize = 1024;

/// The state that is kept between the samples of one worker.
#[derive(Default)]
pub(super) struct WorkerEvidence {
    /// The id of the agent process that started last, and the ids of earlier ones.
    run: String,
    former_runs: VecDeque<String>,
    number: u64,
    at: Option<Instant>,
    /// The time that the current series of consecutive samples covers.
    pub observed_for: Duration,
    /// An allocation that only a process with its variables keeps, and the pid of that process.
    pub kept_by_process: Option<(InstanceName, u32)>,
    /// Allocations that seem to be gone.
    gone: BTreeMap<InstanceName, Streak>,
    /// Ports in use that no allocation holds: the number of consecutive samples that showed it, and
    /// since when.
    foreign_ports: BTreeMap<u16, (u32, Instant)>,
    /// Allocations of which a port was seen in use, with their tokens. This covers the time until
    /// the table has [`seen_open`](portwarden_table::Observations::seen_open).
    seen_open: BTreeMap<InstanceName, Token>,
    /// Allocations that show no sign of life and to which no rule applies, with their tokens and
    /// since when.
    unprovable: BTreeMap<InstanceName, (Token, Instant)>,
    /// The end of each `Allocation::reclaim_grace`, counted from the first sample after the
    /// stop. It restarts with the series of samples, because an outage may have kept the stop from
    /// the holder. A gap of up to `worker_lost_after` still counts.
    grace_ends: BTreeMap<(InstanceName, Token), Instant>,
    /// For each quarantined port that is closed: when its quarantine began, and the number of
    /// consecutive samples.
    free: BTreeMap<u16, (Revision, u32)>,
    gpus: BTreeMap<u32, GpuStreak>,
    /// For each GPU with a mark of foreign use: the number of consecutive samples without a foreign
    /// process.
    unused: BTreeMap<u32, u32>,
}

/// The number of consecutive samples in which a GPU was in the same condition.
struct GpuStreak {
    uuid: String,
    condition: Discriminant<GpuCondition>,
    samples: u32,
}

/// The state of a GPU in one sample, with the reason why it is unusable.
enum GpuCondition {
    Usable,
    Faulty(String),
    Full(String),
}

/// The consecutive samples in which an allocation seemed to be gone.
#[derive(Debug, Clone, Copy)]
struct Streak {
    version: Revision,
    /// Whether one of its ports was ever seen in use. That selects another rule, so the count
    /// restarts when it changes.
    was_open: bool,
    samples: u32,
    since: Instant,
    /// The number of samples that must still show no process with its variables. A single scan of
    /// the processes can miss one that forks and exits.
    doubts: u32,
    /// The rule has the evidence that it needs.
    is_proven: bool,
}

/// Returns why a GPU cannot be granted although it responds: much more memory is in use than is
/// allocated. The memory of residents does not count.
pub(super) fn excess_memory(gpu: &Gpu, seen: &GpuUse) -> Option<String> {
    let held = gpu.held_bytes();
    let holders = gpu.holders().count() as u64;
    let is_alone = gpu.holders().any(|(_, share)| share == GpuShare::Exclusive);
    let used = seen.used_bytes.saturating_sub(seen.resident_bytes);
    if is_alone || used <= held + GPU_OVERHEAD_BYTES * (holders + 1) {
        return None;
    }

    let used = used >> 20;
    let held = held >> 20;
    let by = match seen.foreign.iter().find(|process| !process.resident) {
        Some(process) => format!(", {process} holds none of them"),
        _ if seen.pid != 0 => format!(", process {} holds none of them", seen.pid),
        _ => String::new(),
    };
    Some(format!("{used} MiB are in use and {held} MiB are held{by}"))
}

/// Returns why a GPU must not pass from its holders to the next request: foreign processes use so
/// much memory that [`excess_memory`] would apply without the holders. The queue grants a GPU in
/// the log entry that releases it, so no sample would show it in between.
///
/// The owner of a hold may start processes directly, and a hold lasts until they have ended.
fn foreign_memory(context: SampleContext<'_>, gpu: &Gpu, seen: &GpuUse) -> Option<String> {
    let mut holders = gpu.holders().filter_map(|(name, _)| context.state.allocation(name));
    if !had_all_handles(context, gpu) || holders.any(|held| is_hold(held)) {
        return None;
    }

    let foreign = || seen.foreign.iter().filter(|process| !process.resident);
    let largest = foreign().next()?;
    let used = foreign().fold(0, |sum: u64, process| sum.saturating_add(process.used_bytes));
    (used > GPU_OVERHEAD_BYTES).then(|| {
        format!("{} MiB are in use without an allocation, mainly by {largest}", used >> 20)
    })
}

/// Whether the agent had a handle of each holder of the GPU when it took the sample.
fn had_all_handles(SampleContext { state, sample, .. }: SampleContext<'_>, gpu: &Gpu) -> bool {
    gpu.holders().all(|(name, _)| {
        let held = state.allocation(name);
        held.is_some_and(|held| held.liveness().is_some() && held.version <= sample.revision)
    })
}

/// The GPUs of which the sample lists the foreign processes. Either no process is on them, or the
/// agent had a handle of each holder.
pub(super) fn attributed_gpus(context: SampleContext<'_>) -> impl Iterator<Item = (&Gpu, &GpuUse)> {
    let SampleContext { worker, sample, .. } = context;
    let sampled = worker.gpus.iter().filter_map(|gpu| Some((gpu, sample.gpus.get(&gpu.index)?)));
    sampled.filter(move |(gpu, seen)| seen.processes == 0 || had_all_handles(context, gpu))
}

impl WorkerEvidence {
    /// Counts a sample. Returns the commands to propose, or the reason why the sample does not
    /// count.
    pub fn take(&mut self, context: SampleContext<'_>) -> Result<Vec<Command>, &'static str> {
        let SampleContext { state, sample, lifecycle, now, .. } = context;
        if sample.has_failed() {
            return Err("it has no data, so the worker will be marked as lost");
        }
        if sample.revision > state.revision {
            return Err("it has a revision that does not exist yet");
        }

        let since = self.at.map(|at| now.duration_since(at));
        let silent = since.is_none_or(|since| since > lifecycle.worker_lost_after);
        let restarted = sample.run != self.run;
        // Samples of a replaced agent process are ignored while its successor reports. An agent
        // without a run id counts as replaced.
        let is_former = sample.run.is_empty() || self.former_runs.contains(&sample.run);
        if restarted && is_former && !silent && !self.run.is_empty() {
            return Err("another agent reports for this worker: stop one of them");
        }

        if restarted {
            self.switch_run(&sample.run);
        }

        let falls = sample.number < self.number;
        match since {
            Some(_) if !restarted && sample.number == self.number => {
                return Err("it was counted already");
            }
            // Without a run id, a smaller number may come from a new agent process.
            Some(_) if falls && !sample.run.is_empty() => {
                return Err("it is older than the last one");
            }
            Some(since) if since < MIN_SAMPLE_INTERVAL => {
                return Err("it came too soon after the last one");
            }
            _ => {}
        }

        if !restarted {
            self.observed_for += since.unwrap_or_default();
        }
        if silent || falls {
            self.reset_streaks();
        }
        self.number = sample.number;
        self.at = Some(now);
        Ok(self.count(context))
    }

    /// The allocations that would have been reclaimed by now if the samples could prove their end.
    pub fn unprovable(&self, context: SampleContext<'_>) -> Vec<InstanceName> {
        let is_old = |since| context.now.duration_since(since) >= context.lifecycle.zombie_after;
        let old = self.unprovable.iter().filter(|(_, (_, since))| is_old(*since));
        old.map(|(name, _)| name.clone()).collect()
    }

    /// Switches to a new agent process. Samples of the earlier one no longer count.
    fn switch_run(&mut self, run: &str) {
        self.reset_streaks();
        self.number = 0;
        self.former_runs.retain(|former| former != run);
        let before = std::mem::replace(&mut self.run, run.into());
        if !before.is_empty() {
            self.former_runs.push_back(before);
        }
        if self.former_runs.len() > FORMER_RUNS {
            self.former_runs.pop_front();
        }
    }

    /// Resets everything that requires consecutive samples.
    fn reset_streaks(&mut self) {
        self.observed_for = Duration::ZERO;
        self.gone.clear();
        self.grace_ends.clear();
        self.foreign_ports.clear();
        self.free.clear();
        self.gpus.clear();
        self.unused.clear();
    }

    /// Compares a sample with the table, and returns the commands for everything that it completes
    /// the proof for.
    fn count(&mut self, context: SampleContext<'_>) -> Vec<Command> {
        let SampleContext { worker, sample, under, .. } = context;
        let mut commands = self.count_gone(context);
        commands.extend(self.stop_shown(context));
        commands.extend(self.count_gpus(context));
        commands.extend(self.count_foreign_use(context));
        commands.extend(self.count_foreign_ports(context).into_iter().take(COMMANDS_MAX));
        commands.extend(self.count_free(context));

        // A restored worker is verified only if the agent has received the restored table and all
        // ports and GPUs in use belong to allocations. Otherwise, resources that were granted after
        // the backup could be granted twice. A GPU whose processes the agent cannot count prevents
        // the verification.
        let unverified = worker.phase == WorkerPhase::Unverified;
        let clear = |gpu: &Gpu| match sample.gpus.get(&gpu.index) {
            _ if !worker.is_schedulable(gpu) => true,
            Some(seen) => {
                let is_unused = seen.processes == 0 && !seen.hides_processes;
                (is_unused || !gpu.is_idle()) && excess_memory(gpu, seen).is_none()
            }
            None => false,
        };

        // An allocation whose process has ended also prevents the verification: an instance that
        // the backup lacks may be using its ports and GPUs.
        let has_ended = self.gone.keys().any(|name| sample.handles.contains_key(name));
        let nothing_else = commands.is_empty()
            && !has_ended
            && !sample.may_miss_lost
            && self.foreign_ports.is_empty()
            && worker.gpus.iter().all(clear);

        if unverified && sample.revision >= worker.version && nothing_else {
            let name = worker.name.clone();
            let by = Actor::Leader(under);
            commands.push(Command::VerifyWorker { name, by });
        }

        commands.extend(self.marks_of_open_ports(context).take(COMMANDS_MAX));
        commands.extend(marks_of_orphans(context).take(COMMANDS_MAX));
        commands
    }

    /// The commands that record in the table which allocations were seen open. Only those without a
    /// handle need it.
    fn marks_of_open_ports(&self, context: SampleContext<'_>) -> impl Iterator<Item = Command> {
        let SampleContext { state, under, .. } = context;
        self.seen_open
            .keys()
            .filter_map(move |name| state.allocation(name))
            .filter(|held| {
                held.is_confirmed() && held.liveness().is_none() && !held.observed.seen_open
            })
            .map(move |held| {
                let name = held.name().clone();
                let token = held.token;
                let version = held.version;
                Command::MarkSeenOpen { name, token, version, under }
            })
    }

    /// Allocations whose instances have ended.
    fn count_gone(&mut self, context: SampleContext<'_>) -> Vec<Command> {
        let SampleContext { state, worker, sample, under, now, .. } = context;

        // Each map is rebuilt, so it keeps only the entries that this sample renews.
        let before = std::mem::take(&mut self.gone);
        let seen_open = std::mem::take(&mut self.seen_open);
        let unprovable = std::mem::take(&mut self.unprovable);
        let grace_ends = std::mem::take(&mut self.grace_ends);

        let mut commands = Vec::new();
        let mut reclaims_of = BTreeMap::<_, usize>::new();
        for held in state.allocations_on(worker, None) {
            let was_open = held.observed.seen_open
                || seen_open.get(held.name()) == Some(&held.grant.token)
                || sample.closed.contains(held.name())
                || has_port_in_use(held, sample);
            if was_open {
                self.seen_open.insert(held.name().clone(), held.grant.token);
            }

            let is_past_grace = held.reclaim_grace().is_some_and(|grace| {
                let key = (held.name().clone(), held.grant.token);
                let end = *grace_ends.get(&key).unwrap_or(&(now + Duration::from_millis(grace.0)));
                self.grace_ends.insert(key, end);
                end <= now
            });

            let unused = is_past_grace.then(|| unused_evidence(held, sample)).flatten();
            let Some((proof, reason)) = unused.or_else(|| end_evidence(held, context, was_open))
            else {
                // A sample that is older than the allocation shows nothing about it.
                if held.version <= sample.revision && !shows_life(held, sample) {
                    let known =
                        unprovable.get(held.name()).filter(|(token, _)| *token == held.token);
                    self.unprovable
                        .insert(held.name().clone(), *known.unwrap_or(&(held.token, now)));
                }
                continue;
            };

            let mut streak = match before.get(held.name()) {
                Some(streak) if (streak.version, streak.was_open) == (held.version, was_open) => {
                    Streak { samples: streak.samples + 1, ..*streak }
                }
                _ => Streak {
                    version: held.version,
                    was_open,
                    samples: 1,
                    since: now,
                    doubts: 0,
                    is_proven: false,
                },
            };
            let is_shown =
                sample.shown.contains_key(held.name()) && !planted::is(Bug::ShownGrantIgnored);
            streak.doubts = if is_shown { GONE_SAMPLES } else { streak.doubts.saturating_sub(1) };
            streak.is_proven = match proof {
                Proof::Samples(samples) => streak.samples >= samples,
                Proof::For(span) => now.duration_since(streak.since) >= span,
            };
            self.gone.insert(held.name().clone(), streak);

            let reclaims = reclaims_of.entry(&held.grant.by).or_default();
            if streak.is_proven && streak.doubts == 0 && *reclaims < RECLAIMS_MAX {
                *reclaims += 1;
                let identity = sample.identity.clone();
                let seen = sample.revision;
                commands.push(Command::Reclaim {
                    name: held.name().clone(),
                    token: held.token,
                    version: held.version,
                    ground: ReclaimReason::Gone { identity, seen, reason },
                    under,
                });
            }
        }
        commands
    }

    /// Allocations whose starts have failed or whose servers seem dead, although a process still
    /// has their variables. `count_gone` must have counted the sample.
    fn stop_shown(&mut self, context: SampleContext<'_>) -> Vec<Command> {
        let SampleContext { state, worker, sample, .. } = context;
        let kept = sample.shown.iter().filter_map(|(name, (token, pid))| {
            let held = state.allocation(name)?;
            let is_current = (&held.worker, held.token) == (&worker.name, *token)
                && held.version <= sample.revision;
            let has_failed = missed_confirm_deadline(held)
                || self.gone.get(name).is_some_and(|streak| streak.is_proven);
            (is_current && has_failed).then_some((held, (*pid)?))
        });
        let kept = Vec::from_iter(kept);

        self.kept_by_process = kept.first().map(|(held, pid)| (held.name().clone(), *pid));
        let unmarked = kept.iter().filter(|(held, _)| held.status() != AllocationStatus::Stopping);
        unmarked.map(|(held, pid)| stop_of_shown(held, *pid)).take(COMMANDS_MAX).collect()
    }

    /// GPUs that cannot be used, and quarantined GPUs that work again.
    fn count_gpus(&mut self, context: SampleContext<'_>) -> Vec<Command> {
        let SampleContext { worker, sample, under, .. } = context;
        // The worker has changed since the sample, so the GPU indexes in the sample may mean other
        // GPUs now.
        if sample.revision < worker.version {
            return Vec::new();
        }

        let before = std::mem::take(&mut self.gpus);
        let (mut unfit, mut well) = (Vec::new(), Vec::new());
        for (gpu, GpuSpec { index, uuid, .. }) in worker.gpus.iter().zip(&worker.spec.gpus) {
            let seen = sample.gpus.get(index);
            let current = match (sample.gpu_faults.get(index), seen) {
                (Some(reason), _) => GpuCondition::Faulty(reason.clone()),
                (None, Some(seen)) => excess_memory(gpu, seen)
                    .or_else(|| foreign_memory(context, gpu, seen))
                    .map_or(GpuCondition::Usable, GpuCondition::Full),
                // Without a driver, no sample shows that a GPU is usable.
                (None, None)
                    if !sample.gpus_pending
                        && worker.gpu_quarantine(*index).is_some_and(lost_grants::has_caused) =>
                {
                    GpuCondition::Usable
                }
                (None, None) => continue,
            };

            let condition = discriminant(&current);
            let samples = match before.get(index) {
                Some(s) if s.condition == condition && s.uuid == *uuid => s.samples + 1,
                _ => 1,
            };
            self.gpus.insert(*index, GpuStreak { uuid: uuid.clone(), condition, samples });

            let has_foreign =
                seen.is_some_and(|seen| seen.foreign.iter().any(|process| !process.resident));
            let needed = if has_foreign { 1 } else { FULL_GPU_SAMPLES };
            let mut suspect = |reason| {
                unfit.push(SuspectGpu { index: *index, uuid: Some(uuid.clone()), reason });
            };
            match (current, worker.gpu_quarantine(*index)) {
                (_, Some(quarantine)) if quarantine.source == Source::Operator => {}
                (GpuCondition::Faulty(reason), old)
                    if old.is_none_or(|old| old.reason != reason) =>
                {
                    suspect(reason);
                }
                (GpuCondition::Full(reason), None) if samples >= needed => suspect(reason),
                // This reason has the current memory, so it replaces an earlier one only once.
                (GpuCondition::Full(reason), Some(_)) if samples == FREE_SAMPLES => suspect(reason),
                (GpuCondition::Usable, Some(_)) if samples >= FREE_SAMPLES => well.push(*index),
                _ => {}
            }
        }

        let name = &worker.name;
        let by = Actor::Leader(under);
        let seen = sample.revision;
        let mut commands = Vec::new();
        if !unfit.is_empty() {
            commands.push(Command::QuarantineGpus { worker: name.clone(), gpus: unfit, by });
        }
        if !well.is_empty() {
            commands.push(Command::LiftGpuQuarantine {
                worker: name.clone(),
                gpus: well,
                by,
                seen,
            });
        }
        commands
    }

    /// GPUs that foreign processes have begun or ceased to use.
    fn count_foreign_use(&mut self, context: SampleContext<'_>) -> Option<Command> {
        let SampleContext { worker, sample, under, .. } = context;
        if sample.revision < worker.version {
            return None;
        }

        let before = std::mem::take(&mut self.unused);
        let mut marked = worker.foreign_use.clone();
        for (gpu, seen) in attributed_gpus(context) {
            let samples = before.get(&gpu.index).map_or(1, |samples| samples + 1);
            if seen.foreign_compute().is_some() {
                marked.insert(gpu.index);
            } else if samples >= UNMARK_SAMPLES {
                marked.remove(&gpu.index);
            } else if worker.has_foreign_use(gpu) {
                self.unused.insert(gpu.index, samples);
            }
        }

        (marked != worker.foreign_use).then(|| Command::MarkForeignUse {
            worker: worker.name.clone(),
            gpus: marked.into_iter().collect(),
            under,
        })
    }

    /// Ports in use that no allocation holds.
    fn count_foreign_ports(&mut self, context: SampleContext<'_>) -> Vec<Command> {
        let SampleContext { state, worker, sample, under, now, .. } = context;
        let before = std::mem::take(&mut self.foreign_ports);
        let mut commands = Vec::new();
        for (number, InUse { listening, pid }) in &sample.in_use {
            let Some(pool) = worker.pool_of(*number) else { continue };
            let closing = pool.closing_since(*number).is_some();
            let Ok(port) = Port::new("port", u64::from(*number)) else { continue };
            if !closing && !pool.is_free(*number) {
                continue;
            }

            // In an older sample, the port may still have been in use by a holder that has released
            // it since.
            let sure = sample.revision == state.revision || pool.is_unused(*number);
            let (samples, since) = before.get(number).copied().unwrap_or((0, now));
            let samples = samples + 1;
            self.foreign_ports.insert(*number, (samples, since));

            let known = worker.phase != WorkerPhase::Unverified;
            let is_foreign = if closing {
                now.duration_since(since) >= CLOSING_TIMEOUT
            } else {
                (*listening && sure) || samples >= FOREIGN_SAMPLES
            };
            if is_foreign || !known {
                let by = match pid {
                    0 => "the kernel, a firewall rule or an unknown process".to_string(),
                    pid => format!("process {pid}"),
                };
                commands.push(Command::Quarantine {
                    worker: worker.name.clone(),
                    ports: vec![port],
                    reason: format!("in use by {by}"),
                    by: Actor::Leader(under),
                });
            }
        }
        commands
    }

    /// Quarantined and released ports that are closed, so that they can be granted again.
    fn count_free(&mut self, context: SampleContext<'_>) -> Vec<Command> {
        let SampleContext { worker, sample, under, .. } = context;
        let before = std::mem::take(&mut self.free);
        let suspects = worker.pools.iter().flat_map(|pool| pool.quarantines());
        for (number, quarantine) in suspects {
            let known = quarantine.source != Source::Operator
                && quarantine.since <= sample.revision
                && !sample.in_use.contains_key(&number);
            if known {
                let samples = match before.get(&number) {
                    Some((since, samples)) if *since == quarantine.since => samples + 1,
                    _ => 1,
                };
                self.free.insert(number, (quarantine.since, samples));
            }
        }

        let proven = self.free.iter().filter(|(_, (_, samples))| *samples >= FREE_SAMPLES);
        // Only samples that the agent began after it had received the release count. A kept port
        // that was seen closed already is freed by a timer.
        let closed = worker.pools.iter().flat_map(|pool| {
            pool.closing().filter(move |(number, since)| {
                *since <= sample.revision
                    && !sample.in_use.contains_key(number)
                    && !pool.is_seen_closed(*number)
            })
        });

        let numbers = proven.map(|(number, _)| *number).chain(closed.map(|(number, _)| number));
        let ports: Vec<Port> =
            numbers.filter_map(|number| Port::new("port", u64::from(number)).ok()).collect();
        let lift = |ports: &[Port]| Command::LiftQuarantine {
            worker: worker.name.clone(),
            ports: ports.to_vec(),
            by: Actor::Leader(under),
            seen: sample.revision,
        };
        ports.chunks(QUARANTINE_PORTS_MAX).map(lift).collect()
    }
}
