//! What a single sample shows about the instance of one allocation: whether it seems to be gone,
//! and how much more evidence that needs. [`super::evidence`] lists the rules, and counts the
//! samples.

use std::time::Duration;

use portwarden_planted::{self as planted, Bug};
use portwarden_table::{
    Allocation, AllocationStatus, Cause, ChangeKind, Command, HeldGpu, Liveness, Millis, Phase,
    StopKind, Unhealthy,
};

use super::report::{Sample, SampleContext};

/// Consecutive samples that prove that a process has ended, or that the ports of a failed start are
/// closed.
pub(super) const GONE_SAMPLES: u32 = 3;

/// The amount of evidence that is needed.
pub(super) enum Proof {
    /// This number of consecutive samples.
    Samples(u32),
    /// Consecutive samples over this time.
    For(Duration),
}

/// The result of a rule that applies: the proof that is needed, and the reason to record.
pub(super) type Evidence = (Proof, String);

/// Decides whether a sample suggests that an allocation is gone.
pub(super) fn end_evidence(
    held: &Allocation,
    context: SampleContext<'_>,
    was_open: bool,
) -> Option<Evidence> {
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

/// The rules, by precedence. Each relies on the guards before it in [`end_evidence`].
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

pub(super) fn missed_confirm_deadline(held: &Allocation) -> bool {
    // A restored handover lingers after the shorter time for its collection.
    lingers_for(held, Cause::Unconfirmed) && !held.is_handover_without_runner()
}

/// Evidence that must last for `span`, which is appended to the reason.
fn lasting(span: Duration, reason: &str) -> Evidence {
    (Proof::For(span), format!("{reason} {}", Millis::from(span)))
}

/// Like [`end_evidence`], for an allocation that was asked to end, and ends as soon as it is
/// certainly unused.
pub(super) fn unused_evidence(held: &Allocation, sample: &Sample) -> Option<Evidence> {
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
pub(super) fn stop_of_shown(held: &Allocation, pid: u32) -> Command {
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
pub(super) fn is_hold(held: &Allocation) -> bool {
    held.is_confirmed() && held.claim.holder.traits().outlives_programs
}

/// Whether anything suggests that the instance runs or starts, or that its holder is alive.
pub(super) fn shows_life(held: &Allocation, sample: &Sample) -> bool {
    held.phase() == Phase::Reserved
        || held.lease().is_some()
        || (is_hold(held) && held.status() != AllocationStatus::Stopping)
        || sample.handles.get(held.name()) == Some(&(held.token, true))
        || sample.shown.contains_key(held.name())
        || has_port_in_use(held, sample)
        || held.gpus.iter().any(|gpu| is_vacant(held, gpu, sample) == Some(false))
}

pub(super) fn has_port_in_use(held: &Allocation, sample: &Sample) -> bool {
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
pub(super) fn marks_of_orphans(context: SampleContext<'_>) -> impl Iterator<Item = Command> {
    let unmarked = orphaned(context).filter(|(held, _)| held.failed_check().is_none());
    unmarked.map(|(held, _)| Command::SetHealth {
        name: held.name().clone(),
        token: held.token,
        failure: Some(Unhealthy::ONLY_ORPHANS.into()),
    })
}
