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
//! counts.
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

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::mem::{Discriminant, discriminant};
use std::time::Duration;

use portwarden_planted::{self as planted, Bug};
use portwarden_proto::v1;
use portwarden_table::limits::QUARANTINE_PORTS_MAX;
use portwarden_table::{
    Actor, Allocation, AllocationStatus, Cause, ChangeKind, Command, GPU_OVERHEAD_BYTES, Gpu,
    GpuShare, GpuSpec, HeldGpu, InstanceName, Leader, Liveness, Millis, Phase, Port, ReclaimReason,
    Revision, Source, State, StopKind, SuspectGpu, Token, Unhealthy, Worker, WorkerIdentity,
    WorkerName, WorkerPhase,
};
use tokio::time::Instant;

use super::lost_grants::{self, LostGrant};
use crate::common::config::Lifecycle;

/// Consecutive samples that prove that a process has ended, or that the ports of a failed start are
/// closed.
const GONE_SAMPLES: u32 = 3;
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

/// A report of an agent about its worker.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Sample {
    pub worker: WorkerName,
    pub identity: WorkerIdentity,
    /// The revision that the agent had received before it looked.
    pub revision: Revision,
    /// A random id of the agent process. Empty if the agent does not send one.
    pub run: String,
    /// Rises from one sample to the next within one agent process.
    pub number: u64,
    /// Ports that are the local port of some socket.
    pub in_use: BTreeMap<u16, InUse>,
    /// For each allocation whose process or container the agent can check: the token of the
    /// allocation, and whether the process or container is alive.
    pub handles: BTreeMap<InstanceName, (Token, bool)>,
    /// For each allocation in `handles` of which only orphaned processes remain: one of their pids.
    pub orphans: BTreeMap<InstanceName, u32>,
    /// For each allocation without a handle whose variables a live process has: its token, and the
    /// pid. The pid is `None` if a process that may have them could not be read.
    pub shown: BTreeMap<InstanceName, (Token, Option<u32>)>,
    pub lost: Vec<LostGrant>,
    /// `lost` may be incomplete.
    pub may_miss_lost: bool,
    /// Allocations whose ports are closed now, but of which the agent has seen a port in use
    /// before.
    pub closed: BTreeSet<InstanceName>,
    /// The GPUs that responded. Empty without a driver.
    pub gpus: BTreeMap<u32, GpuUse>,
    /// The GPUs that cannot be used, with the reason.
    pub gpu_faults: BTreeMap<u32, String>,
    /// The driver has not responded for some GPUs.
    pub gpus_pending: bool,
    /// Describes a probe of the agent that has failed for a while, and how to fix it. Empty if
    /// there is none.
    pub unknown: String,
    /// The allocations whose cgroups an enforcing agent had found empty before it looked.
    pub emptied: BTreeSet<Token>,
    pub enforcement_problems: Vec<String>,
    pub gpu_problems: Vec<String>,
    /// The number of GPUs that the worker lacks because they have never worked.
    pub missing_gpus: u32,
    /// The host memory that allocations use, for display.
    pub memory: Vec<v1::MemoryInUse>,
    pub drift: Drift,
    /// The allocations with a port that counts in [`Drift::bound_but_closed`].
    pub not_listening: BTreeSet<InstanceName>,
}

impl Sample {
    /// Whether the agent only reports why it cannot sample its host.
    pub(super) fn has_failed(&self) -> bool {
        self.revision == Revision(0) && !self.unknown.is_empty()
    }
}

/// How a port is in use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct InUse {
    pub listening: bool,
    /// The process that uses the port; 0 if unknown.
    pub pid: u32,
}

/// The use of a GPU that has responded.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct GpuUse {
    /// The number of processes, without residents such as a display server.
    pub processes: u32,
    pub used_bytes: u64,
    /// The part of `used_bytes` that residents use.
    pub resident_bytes: u64,
    /// The driver cannot list the processes.
    pub hides_processes: bool,
    /// The holders that certainly do not use the GPU.
    pub vacated: BTreeSet<Token>,
    /// A process on the GPU that belongs to no holder; 0 if none is known.
    pub pid: u32,
    pub utilization_percent: Option<u32>,
    /// For how long the utilization has been 0.
    pub idle_for: Duration,
    /// The bytes that the processes of each allocation use, as far as the agent can attribute them.
    pub holders: BTreeMap<InstanceName, u64>,
    /// The processes that certainly belong to no holder, the largest first.
    pub foreign: Vec<v1::ForeignProcess>,
}

impl GpuUse {
    /// The largest foreign process that computes on the GPU, and is no resident.
    pub(super) fn foreign_compute(&self) -> Option<&v1::ForeignProcess> {
        self.foreign.iter().find(|process| process.competes())
    }
}

/// The number of differences between the host and the table, by kind.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Drift {
    /// Ports of confirmed allocations on which no process listens.
    pub bound_but_closed: u64,
    /// Ports in use that no allocation holds.
    pub open_but_unknown: u64,
    /// Ports in use by a process other than the holder's.
    pub held_by_another: u64,
}

impl Drift {
    pub(super) fn kinds(self) -> [(&'static str, u64); 3] {
        [
            ("bound_but_closed", self.bound_but_closed),
            ("open_but_unknown", self.open_but_unknown),
            ("held_by_another", self.held_by_another),
        ]
    }
}

/// A sample, with everything that it is compared with.
#[derive(Clone, Copy)]
pub(super) struct SampleContext<'a> {
    pub state: &'a State,
    pub worker: &'a Worker,
    pub sample: &'a Sample,
    pub lifecycle: &'a Lifecycle,
    /// The current leader.
    pub under: Leader,
    pub now: Instant,
}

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
    /// The end of each [`Allocation::reclaim_grace`], counted from the first sample after the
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

/// The amount of evidence that is needed.
enum Proof {
    /// This number of consecutive samples.
    Samples(u32),
    /// Consecutive samples over this time.
    For(Duration),
}

/// The result of a rule that applies: the proof that is needed, and the reason to record.
type Evidence = (Proof, String);

/// Decides whether a sample suggests that an allocation is gone, by the table of rules above.
fn end_evidence(held: &Allocation, context: SampleContext<'_>, was_open: bool) -> Option<Evidence> {
    if held.phase() == Phase::Reserved || held.version > context.sample.revision {
        return None;
    }
    let facts = Facts::new(held, context, was_open);

    // An empty cgroup overrides the handle, which the holder has chosen.
    if let Some(evidence) = facts.cgroup_is_empty() {
        return Some(evidence);
    }
    if let Some(handle) = facts.decisive_handle() {
        return facts.process_has_ended(handle);
    }
    // Until the confirmation, the agent checks the runner. Its program may open the ports and GPUs
    // at any time.
    if !held.is_confirmed() && facts.handle_state == HandleState::MayBeAlive {
        return None;
    }

    if let Some(evidence) = facts.released_and_unused() {
        return Some(evidence);
    }
    if facts.of_earlier_namespace {
        return facts.namespace_has_ended();
    }
    if let Some(evidence) = facts.worker_has_booted() {
        return Some(evidence);
    }
    if is_hold(held) {
        let is_stopping = held.status() == AllocationStatus::Stopping;
        return unused_evidence(held, context.sample).filter(|_| is_stopping);
    }

    // The instance may run although its ports are closed: a model may load for longer than the
    // confirm deadline. Each process on a GPU that only this allocation holds counts as its own.
    if (facts.gpus.has_own_process || facts.gpus.may_use_whole_gpu) && !facts.of_earlier_boot {
        return None;
    }
    // The rule for a boot decides once the driver has responded.
    if facts.booted_since && facts.gpus.await_data() {
        return None;
    }

    facts
        .run_has_ended()
        .or_else(|| facts.start_was_not_confirmed())
        .or_else(|| facts.ports_stayed_closed())
        .or_else(|| facts.gpus_stayed_vacant())
        .or_else(|| facts.nothing_to_observe())
        .or_else(|| facts.ports_were_never_in_use())
}

/// The facts that one sample and the table establish about one allocation.
struct Facts<'a> {
    held: &'a Allocation,
    zombie_after: Duration,
    cgroup_empty: bool,
    handle_of_this_boot: Option<&'a Liveness>,
    handle_state: HandleState,
    /// A runner of this boot has not confirmed, and the agent cannot tell whether its program runs.
    may_load_unseen: bool,
    /// No port is in use. This also holds for an allocation without ports.
    ports_closed: bool,
    /// A port was seen in use at some time.
    was_open: bool,
    gpus: GpuFacts,
    missed_confirm_deadline: bool,
    of_earlier_namespace: bool,
    /// The revisions show that the worker has booted since the instance started.
    booted_since: bool,
    /// The revisions or the handle show that the instance ran on an earlier boot.
    of_earlier_boot: bool,
}

/// The agent's result for the process or container of an allocation, or for its `run` if it is
/// unconfirmed.
#[derive(Clone, Copy, PartialEq, Eq)]
enum HandleState {
    Ended,
    /// It is alive, or the result is for another token.
    MayBeAlive,
    Unseen,
}

/// The facts about the GPUs of one allocation.
#[derive(Default)]
struct GpuFacts {
    /// A GPU has responded, and is not vacant.
    in_use: bool,
    /// Such a GPU lists its processes.
    visibly_in_use: bool,
    /// The agent attributes memory on such a GPU to this allocation.
    has_own_process: bool,
    /// A GPU that is held exclusively is not vacant, or its data is pending.
    may_use_whole_gpu: bool,
    /// The sample has no data for a GPU.
    lacks_data: bool,
    /// The driver may still respond for some GPUs of the worker.
    driver_pending: bool,
}

impl GpuFacts {
    fn new(held: &Allocation, sample: &Sample) -> Self {
        let mut facts = GpuFacts { driver_pending: sample.gpus_pending, ..GpuFacts::default() };
        for gpu in &held.gpus {
            match sample.gpus.get(&gpu.index) {
                None => {
                    facts.lacks_data = true;
                    facts.may_use_whole_gpu |= gpu.exclusive && sample.gpus_pending;
                }
                Some(seen) if seen.vacated.contains(&held.token) => {}
                Some(seen) => {
                    facts.in_use = true;
                    facts.has_own_process |= seen.holders.contains_key(held.name());
                    facts.may_use_whole_gpu |= gpu.exclusive;
                    facts.visibly_in_use |= !seen.hides_processes;
                }
            }
        }
        facts
    }

    fn are_vacant(&self) -> bool {
        !self.in_use && !self.lacks_data
    }

    /// Whether a GPU without data may be in use. On a host without a driver, no data will ever
    /// come, and so the other evidence must suffice.
    fn await_data(&self) -> bool {
        self.lacks_data && self.driver_pending
    }

    fn count_as_vacant(&self) -> bool {
        !self.in_use && !self.await_data()
    }
}

impl<'a> Facts<'a> {
    fn new(held: &'a Allocation, context: SampleContext<'_>, was_open: bool) -> Self {
        let SampleContext { worker, sample, lifecycle, .. } = context;
        let handle_of_this_boot =
            held.liveness().filter(|handle| handle.boot_id == sample.identity.boot_id);
        let handle_state = match sample.handles.get(held.name()) {
            Some((token, alive)) if *token == held.token && !alive => HandleState::Ended,
            Some(_) => HandleState::MayBeAlive,
            None => HandleState::Unseen,
        };

        // The revision by which the instance had started. For a confirmed allocation that is the
        // holder's last change, because the expiry of its lease raises the version without a new
        // start. An unconfirmed instance may start at any time.
        let last_start = if held.is_confirmed() { held.holder_version() } else { held.version };
        // The leader may learn of a reboot only after a new instance was confirmed. A handle of the
        // current boot proves that the instance was started after the reboot.
        let booted_since = last_start < worker.booted && handle_of_this_boot.is_none();
        // A scheduler may have changed the allocation after the boot, for example its lease. Its
        // handle still names the earlier boot.
        let names_other_boot = held.liveness().is_some() && handle_of_this_boot.is_none();

        Facts {
            held,
            zombie_after: lifecycle.zombie_after,
            cgroup_empty: sample.emptied.contains(&held.token),
            handle_of_this_boot,
            handle_state,
            may_load_unseen: !held.is_confirmed()
                && handle_state == HandleState::Unseen
                && held.runner().is_some_and(|runner| runner.boot_id == sample.identity.boot_id),
            ports_closed: !has_port_in_use(held, sample) || planted::is(Bug::SweepWithoutEvidence),
            was_open,
            gpus: GpuFacts::new(held, sample),
            missed_confirm_deadline: missed_confirm_deadline(held),
            of_earlier_namespace: lingers_for(held, Cause::NamespaceEnded),
            booted_since,
            of_earlier_boot: booted_since || names_other_boot,
        }
    }

    /// Returns the handle if it alone decides, so that the ports and GPUs do not matter.
    fn decisive_handle(&self) -> Option<&'a Liveness> {
        let decides = match self.handle_state {
            // A hold outlives the programs that `run` starts in it.
            HandleState::Ended => !is_hold(self.held),
            HandleState::MayBeAlive => true,
            // An agent in a new container can never see the processes of the old one, and a
            // released allocation must end even if the agent cannot see its handle.
            HandleState::Unseen => !self.of_earlier_namespace && !self.held.is_released(),
        };
        if decides { self.handle_of_this_boot } else { None }
    }

    fn has_ports_and_all_closed(&self) -> bool {
        !self.held.ports.is_empty() && self.ports_closed
    }

    fn confirm_within(&self) -> Duration {
        Duration::from_millis(self.held.grant.confirm_within.0)
    }
}

/// The rules, in the order of the table. Each relies on the guards before it in [`end_evidence`].
impl Facts<'_> {
    fn cgroup_is_empty(&self) -> Option<Evidence> {
        let applies = self.cgroup_empty && self.gpus.count_as_vacant() && !is_hold(self.held);
        applies.then(|| (Proof::Samples(1), "its cgroup is empty".into()))
    }

    fn process_has_ended(&self, handle: &Liveness) -> Option<Evidence> {
        let applies = self.handle_state == HandleState::Ended;
        applies.then(|| (Proof::Samples(GONE_SAMPLES), format!("{handle} is gone")))
    }

    fn released_and_unused(&self) -> Option<Evidence> {
        // After a conflict, or the end of the `run`, a port in use is that of a foreign process.
        let run_has_ended = !self.held.is_confirmed() && self.handle_state == HandleState::Ended;
        let has_foreign_port = run_has_ended || lingers_for(self.held, Cause::Conflict);
        let is_unused = (self.ports_closed || has_foreign_port) && self.gpus.count_as_vacant();
        let proof = if self.may_load_unseen {
            Proof::For(self.confirm_within())
        } else {
            Proof::Samples(GONE_SAMPLES)
        };

        let reason = "it was released, and its ports and GPUs are no longer in use";
        (self.held.is_released() && is_unused).then(|| (proof, reason.into()))
    }

    fn namespace_has_ended(&self) -> Option<Evidence> {
        let applies = self.ports_closed && !self.gpus.may_use_whole_gpu;
        let proof = if self.gpus.count_as_vacant() {
            Proof::Samples(GONE_SAMPLES)
        } else {
            // A process may belong to another instance that shares the GPU.
            Proof::For(self.zombie_after)
        };
        applies.then(|| (proof, "the network namespace in which it was started has ended".into()))
    }

    /// No process survives a boot, so a GPU whose processes are hidden counts as vacant here.
    fn worker_has_booted(&self) -> Option<Evidence> {
        let has_handle = self.held.liveness().is_some();
        let is_unused = self.ports_closed && !self.gpus.visibly_in_use && !self.gpus.await_data();
        let applies = self.booted_since && (has_handle || is_unused);
        let samples = if has_handle { 1 } else { GONE_SAMPLES };
        applies.then(|| (Proof::Samples(samples), "its worker has booted since".into()))
    }

    fn run_has_ended(&self) -> Option<Evidence> {
        let applies = !self.held.is_confirmed()
            && self.handle_state == HandleState::Ended
            && self.ports_closed
            && !self.gpus.await_data();
        let reason = "its `portwarden run` has ended before the start was confirmed";
        applies.then(|| (Proof::Samples(GONE_SAMPLES), reason.into()))
    }

    /// This rule never reclaims an allocation before its confirm deadline.
    fn start_was_not_confirmed(&self) -> Option<Evidence> {
        let applies = !self.held.is_confirmed() && self.has_ports_and_all_closed();
        let proof = if self.missed_confirm_deadline {
            Proof::Samples(GONE_SAMPLES)
        } else {
            Proof::For(self.confirm_within())
        };
        applies.then(|| (proof, "its start was not confirmed, and its ports are closed".into()))
    }

    /// A port that was never seen in use may be in use where the agent cannot see it. This does not
    /// matter if the instance ran on an earlier boot.
    fn ports_stayed_closed(&self) -> Option<Evidence> {
        let applies = self.held.is_confirmed()
            && self.has_ports_and_all_closed()
            && (self.was_open || self.of_earlier_boot);
        applies.then(|| lasting(self.zombie_after, "its ports were closed for"))
    }

    fn gpus_stayed_vacant(&self) -> Option<Evidence> {
        let has_only_gpus = self.held.ports.is_empty() && !self.held.gpus.is_empty();
        let applies = has_only_gpus && self.gpus.are_vacant() && !self.held.is_released();
        applies.then(|| lasting(self.zombie_after, "no process was on its GPUs for"))
    }

    /// The agent can observe nothing of such an instance, and only a count is at stake.
    fn nothing_to_observe(&self) -> Option<Evidence> {
        let holds_nothing = self.held.ports.is_empty() && self.held.gpus.is_empty();
        let applies = holds_nothing && self.held.phase() == Phase::Lingering;
        applies.then(|| lasting(self.zombie_after, "it has no handle, and has lingered for"))
    }

    fn ports_were_never_in_use(&self) -> Option<Evidence> {
        let is_unused = self.has_ports_and_all_closed() && !self.was_open && self.gpus.are_vacant();
        let applies = self.held.is_confirmed() && must_show_use(self.held) && is_unused;
        applies.then(|| lasting(self.confirm_within(), "its ports and GPUs were not used within"))
    }
}

fn lingers_for(held: &Allocation, cause: Cause) -> bool {
    held.last_change.as_ref().is_some_and(|last| last.kind == ChangeKind::Lingered { cause })
}

fn missed_confirm_deadline(held: &Allocation) -> bool {
    // A restored handover lingers after the shorter time for its collection.
    lingers_for(held, Cause::Unconfirmed) && !held.is_handover_without_runner()
}

/// Evidence that must last for `span`, which is appended to the reason.
fn lasting(span: Duration, reason: &str) -> Evidence {
    (Proof::For(span), format!("{reason} {}", Millis::from(span)))
}

/// Like [`end_evidence`], for an allocation that was asked to end, and ends as soon as it is
/// certainly unused.
fn unused_evidence(held: &Allocation, sample: &Sample) -> Option<Evidence> {
    let may_be_alive = match sample.handles.get(held.name()) {
        Some(seen) => *seen != (held.token, false),
        None => held.liveness().is_some_and(|handle| handle.boot_id == sample.identity.boot_id),
    };
    let is_unused = !may_be_alive
        && held.version <= sample.revision
        && !has_port_in_use(held, sample)
        && held.gpus.iter().all(|gpu| is_vacant(held, gpu, sample) == Some(true));

    let reason = "it was asked to end, and its ports and GPUs are not in use";
    is_unused.then(|| (Proof::Samples(GONE_SAMPLES), reason.into()))
}

/// Whether the holder has left the allocation's GPUs, and no process has its variables.
pub(super) fn is_vacated(held: &Allocation, sample: &Sample) -> bool {
    GpuFacts::new(held, sample).count_as_vacant() && !sample.shown.contains_key(held.name())
}

/// Asks the holder to end a program that only its variables identify. The stop mark frees its slot.
fn stop_of_shown(held: &Allocation, pid: u32) -> Command {
    let failure =
        if held.is_confirmed() { "no longer serves" } else { "was not confirmed in time" };
    Command::Stop {
        name: held.name().clone(),
        token: held.token,
        reason: format!("it {failure}, and process {pid} still runs"),
        kind: StopKind::Instance,
    }
}

/// Whether the allocation is one of `portwarden hold`. It is meant to be unused at times, so it
/// ends only after a stop mark, a release or a boot.
fn is_hold(held: &Allocation) -> bool {
    held.is_confirmed() && held.claim.holder.traits().outlives_programs
}

/// Whether anything suggests that the instance runs or starts, or that its holder is alive.
fn shows_life(held: &Allocation, sample: &Sample) -> bool {
    held.phase() == Phase::Reserved
        || held.lease().is_some()
        || (is_hold(held) && held.status() != AllocationStatus::Stopping)
        || sample.handles.get(held.name()) == Some(&(held.token, true))
        || sample.shown.contains_key(held.name())
        || has_port_in_use(held, sample)
        || held.gpus.iter().any(|gpu| is_vacant(held, gpu, sample) == Some(false))
}

fn has_port_in_use(held: &Allocation, sample: &Sample) -> bool {
    held.ports.iter().any(|port| sample.in_use.contains_key(&port.number))
}

/// Whether the instance does not use one of its GPUs. `None` if the sample has no data for the GPU.
fn is_vacant(held: &Allocation, gpu: &HeldGpu, sample: &Sample) -> Option<bool> {
    Some(sample.gpus.get(&gpu.index)?.vacated.contains(&held.token))
}

/// Whether a confirmed allocation is reclaimed if the agent never sees its ports in use.
///
/// A lease shows that the holder is alive. A claim that was granted as `bound` has never reported
/// that its instance listens, so it has no deadline unless it sets one.
fn must_show_use(held: &Allocation) -> bool {
    held.lease().is_none() && (!held.claim.bound || held.claim.confirm_within.is_some())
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

/// The allocations of which only orphaned processes remain, each with the pid of one. After a
/// takeover, the end of the first holder's `run` shows nothing.
pub(super) fn orphaned(context: SampleContext<'_>) -> impl Iterator<Item = (&Allocation, u32)> {
    let SampleContext { state, worker, sample, .. } = context;
    sample.orphans.iter().filter_map(move |(name, pid)| {
        let held = state.allocation(name)?;
        let applies = held.worker == worker.name
            && held.taken_from.is_none()
            && sample.handles.get(name) == Some(&(held.token, true));
        applies.then_some((&**held, *pid))
    })
}

/// The commands that make service discovery prefer other servers to those that have only orphans.
/// A `run` that has ended does not return, so these commands are valid however late they arrive.
fn marks_of_orphans(context: SampleContext<'_>) -> impl Iterator<Item = Command> {
    let unmarked = orphaned(context).filter(|(held, _)| held.failed_check().is_none());
    unmarked.map(|(held, _)| Command::SetHealth {
        name: held.name().clone(),
        token: held.token,
        failure: Some(Unhealthy::ONLY_ORPHANS.into()),
    })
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
