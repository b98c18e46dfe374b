//! The proposer packs the commands of many clients into few Raft log entries.
//!
//! Each log entry costs every node one message and one disk flush, whether it carries one command
//! or 512. Under a light [`Load`] that cost does not matter, and each command is proposed at once.
//! Otherwise the proposer batches:
//!
//! - While no entry is in flight, a command is proposed at once.
//! - While an entry is in flight, new commands wait in two bounded queues, the urgent lane and the
//!   normal lane. When the entry is answered, all waiting commands become the next entry, up to
//!   [`ENTRY_COMMANDS_MAX`] commands and [`ENTRY_WEIGHT_MAX_BYTES`].
//! - A further entry starts before that answer if the waiting commands fill an entry, or if
//!   [`PIPELINE_DELAY`] has passed since the last entry was proposed. At most
//!   [`BATCHED_IN_FLIGHT_MAX`] such entries are in flight.
//! - Clients often send the next command as soon as the last one is answered. An entry waits
//!   briefly for them if that has paid off recently: see [`BatchDelay`].
//!
//! Invariants:
//!
//! - Admission never blocks. If a lane is full, the call fails with [`CallError::Overloaded`].
//! - The urgent lane holds confirmations, releases and similar commands ([`Command::properties`]).
//!   It has its own capacity and goes first, so a flood of allocations cannot block the release of
//!   ports.
//! - The last eighth of an entry is reserved for the normal lane while that lane has waiting
//!   commands. So a flood of releases cannot starve allocations.
//! - A [`Group`] of commands that were submitted together stays together: it is queued, proposed
//!   and answered as a unit.
//! - A command is dropped before it is proposed if its deadline has passed or its caller has gone.
//!   An atomic transition decides between "proposed" and "abandoned". So the answer
//!   [`CallError::Expired`], which promises that nothing was changed, is always true.

use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};
use std::time::Duration;

use fail::fail_point;
use futures::future::join_all;
use itertools::Itertools as _;
use parking_lot::Mutex;
use portwarden_identity::Principal;
use portwarden_raft::{Batch, BatchReply, ENTRIES_IN_FLIGHT_MAX, Raft};
use portwarden_storage::codec::Callers;
use portwarden_table::{Applied, Command, Specs};
use portwarden_util::TokenBucket;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use tokio::time::{Instant, sleep_until, timeout_at};

use crate::common::outcome::{CallError, RETRY_AFTER, write_error};
use crate::common::request_trace::{self, Stage, StageGuard};
use crate::common::wall_clock::entry_time;

/// Maximum number of commands that wait in each lane.
const LANE_COMMANDS_MAX: usize = 8192;
/// The part of the urgent lane that the batches of ordinary accounts cannot use. Deadlines run
/// while the lane is full, so one account must not keep the others from confirming.
const URGENT_RESERVE_COMMANDS: usize = LANE_COMMANDS_MAX / 2;
/// Maximum number of commands in one entry. The last group that is added from each lane may exceed
/// it, because groups are never split.
const ENTRY_COMMANDS_MAX: usize = 512;
/// Maximum weight (estimated size in bytes) of the commands in one entry. Here too, the last group
/// may exceed it.
const ENTRY_WEIGHT_MAX_BYTES: usize = 1 << 20;
/// The share of an entry that is reserved for the normal lane while that lane has waiting commands.
/// The first normal group is added even if the last urgent group has already filled the entry.
const NORMAL_SHARE_COMMANDS: usize = ENTRY_COMMANDS_MAX / 8;
const NORMAL_SHARE_WEIGHT_BYTES: usize = ENTRY_WEIGHT_MAX_BYTES / 8;
/// Maximum number of batched entries that are proposed and not yet answered.
const BATCHED_IN_FLIGHT_MAX: usize = 4;
/// Maximum number of unbatched entries in flight. The limits are separate, so the start of a burst
/// does not delay its rest.
const UNBATCHED_IN_FLIGHT_MAX: usize = ENTRIES_IN_FLIGHT_MAX - BATCHED_IN_FLIGHT_MAX;
/// How long an entry that is not full waits for the answer to the entries before it.
const PIPELINE_DELAY: Duration = Duration::from_millis(5);

/// The result of a command that the table has applied. The command itself may still have been
/// refused: see `applied`.
#[derive(Debug, Clone)]
pub struct Written {
    pub applied: Applied,
    /// The specs of the workers that hold the allocations in `applied`. The map may contain other
    /// workers too.
    pub specs: Arc<Specs>,
}

/// The submitting side of the proposer. Clones share the same lanes.
#[derive(Clone)]
pub(crate) struct Proposer {
    urgent: Lane,
    normal: Lane,
    /// Notified when the waiting commands fill an entry.
    entry_full: Arc<Notify>,
}

/// A bounded queue of groups.
#[derive(Clone)]
struct Lane {
    queue: mpsc::UnboundedSender<Group>,
    /// Each permit admits one command. A command holds its permit from admission until it is packed
    /// into an entry.
    permits: Arc<Semaphore>,
}

/// Commands of one caller that are proposed in the same entry, or not at all.
struct Group {
    commands: Vec<Command>,
    caller: Option<Arc<Principal>>,
    urgent: bool,
    queued: Instant,
    deadline: Instant,
    state: Arc<AtomicU8>,
    answer: Answer,
    _permits: OwnedSemaphorePermit,
    _queue_stage: Option<StageGuard>,
}

// The states of a group. The packer moves it from `QUEUED` to `PROPOSED`; a caller that stops
// waiting moves it from `QUEUED` to `ABANDONED`. The first transition wins.
const QUEUED: u8 = 0;
const PROPOSED: u8 = 1;
const ABANDONED: u8 = 2;

/// Moves a group out of `QUEUED`. Returns false if the other side was faster.
fn leave_queue(state: &AtomicU8, verdict: u8) -> bool {
    state.compare_exchange(QUEUED, verdict, Ordering::AcqRel, Ordering::Acquire).is_ok()
}

impl Lane {
    fn new() -> (Lane, mpsc::UnboundedReceiver<Group>) {
        let (queue, queued) = mpsc::unbounded_channel();
        (Lane { queue, permits: Arc::new(Semaphore::new(LANE_COMMANDS_MAX)) }, queued)
    }

    /// Acquires the permits for this many commands, if `reserve` permits remain afterwards.
    fn admit(&self, commands: usize, reserve: usize) -> Option<OwnedSemaphorePermit> {
        let permits = self.permits.clone().try_acquire_many_owned(commands as u32).ok()?;
        (self.permits.available_permits() >= reserve).then_some(permits)
    }
}

/// The number of commands that wait in both lanes.
fn waiting(lane_permits: [&Semaphore; 2]) -> usize {
    lane_permits.map(|permits| LANE_COMMANDS_MAX - permits.available_permits()).iter().sum()
}

impl Proposer {
    /// Returns the proposer and the future that packs and proposes commands. The future ends when
    /// every clone of the proposer is dropped.
    pub fn new(raft: Raft) -> (Proposer, impl Future<Output = ()> + Send) {
        let (proposer, lanes) = Proposer::with_lanes();
        let in_flight = InFlight::new(&proposer);
        (proposer, pack(raft, in_flight, lanes))
    }

    fn with_lanes() -> (Proposer, Lanes) {
        let (urgent, urgent_queue) = Lane::new();
        let (normal, normal_queue) = Lane::new();
        let proposer = Proposer { urgent, normal, entry_full: Arc::default() };
        (proposer, Lanes { urgent: urgent_queue, normal: normal_queue })
    }

    /// Proposes one command, and returns once this node has applied it.
    pub async fn propose(
        &self,
        command: Command,
        caller: Option<&Arc<Principal>>,
        deadline: Instant,
    ) -> Result<Written, CallError> {
        let BatchReply { mut applied, specs } =
            self.propose_group(vec![command], caller.cloned(), deadline).await?;
        Ok(Written { applied: applied.pop().expect("one answer to one command"), specs })
    }

    /// Proposes many commands of one caller in as few entries as possible. Returns one result for
    /// each command, in the same order. Urgent commands may be applied before normal ones that
    /// precede them in `commands`.
    pub async fn propose_all(
        &self,
        commands: Vec<Command>,
        caller: Option<&Arc<Principal>>,
        deadline: Instant,
    ) -> Vec<Result<Written, CallError>> {
        let mut answers = vec![None; commands.len()];
        let groups = grouped(commands).into_iter().map(|(places, commands)| async move {
            (places, self.propose_group(commands, caller.cloned(), deadline).await)
        });

        for (places, result) in join_all(groups).await {
            match result {
                Ok(BatchReply { applied, specs }) => {
                    for (at, applied) in places.into_iter().zip(applied) {
                        answers[at] = Some(Ok(Written { applied, specs: specs.clone() }));
                    }
                }
                Err(error) => {
                    for at in places {
                        answers[at] = Some(Err(error.clone()));
                    }
                }
            }
        }

        let lost = || Err(CallError::Unknown("the command got no answer".into()));
        answers.into_iter().map(|answer| answer.unwrap_or_else(lost)).collect()
    }

    /// Proposes commands that are either all urgent or all normal. Returns one result for each, in
    /// the same order.
    async fn propose_group(
        &self,
        commands: Vec<Command>,
        caller: Option<Arc<Principal>>,
        deadline: Instant,
    ) -> Result<BatchReply, CallError> {
        let urgent = commands.iter().all(is_urgent);
        let lane = if urgent { &self.urgent } else { &self.normal };
        fail_point!("propose-full", |_| Err(CallError::Overloaded { retry_after: RETRY_AFTER }));
        fail_point!("propose-not-leader", |_| Err(CallError::NotLeader { leader: None }));

        let is_account = caller.as_ref().is_some_and(|caller| caller.is_limited_to_own());
        let reserve =
            if urgent && is_account && commands.len() > 1 { URGENT_RESERVE_COMMANDS } else { 0 };
        let Some(permits) = lane.admit(commands.len(), reserve) else {
            metrics::counter!("portwarden_proposals_refused_total", "reason" => "overloaded")
                .increment(commands.len() as u64);
            return Err(CallError::Overloaded { retry_after: RETRY_AFTER });
        };

        for (count, kind) in commands.iter().map(Command::kind).dedup_with_count() {
            metrics::counter!("portwarden_proposals_total", "command" => kind)
                .increment(count as u64);
        }

        let _stage = request_trace::enter(Stage::Commit);
        let state = Arc::new(AtomicU8::new(QUEUED));
        let (answer, answered) = oneshot::channel();
        let queued = Instant::now();
        let group = Group {
            commands,
            caller,
            urgent,
            queued,
            deadline,
            state: state.clone(),
            answer,
            _permits: permits,
            _queue_stage: request_trace::enter(Stage::Queue),
        };

        let stopping = || CallError::NotReady("the node is stopping".into());
        lane.queue.send(group).map_err(|_| stopping())?;
        if waiting([&self.urgent.permits, &self.normal.permits]) >= ENTRY_COMMANDS_MAX {
            self.entry_full.notify_one();
        }

        // Without a result, the outcome is only certain if the group is still in the queue.
        match timeout_at(deadline, answered).await {
            Ok(Ok(result)) => result,
            Ok(Err(_)) if leave_queue(&state, ABANDONED) => Err(stopping()),
            Ok(Err(_)) => Err(CallError::Unknown("the node lost the proposal".into())),
            Err(_) if leave_queue(&state, ABANDONED) => Err(CallError::Expired),
            Err(_) => Err(CallError::Unknown(
                "the deadline passed while the command was in the log".into(),
            )),
        }
    }
}

/// Splits commands into groups that each fit into one entry and use one lane. Each command comes
/// with its index in `commands`.
fn grouped(commands: Vec<Command>) -> Vec<(Vec<usize>, Vec<Command>)> {
    let mut groups: Vec<(Vec<usize>, Vec<Command>)> = Vec::new();
    // For each lane: the group that is being filled, and its weight in bytes.
    let mut open: [Option<(usize, usize)>; 2] = [None; 2];

    for (place, command) in commands.into_iter().enumerate() {
        let weight = weight_bytes(&command);
        let open = &mut open[usize::from(is_urgent(&command))];
        let (at, filled) = match *open {
            Some((at, filled))
                if filled + weight <= ENTRY_WEIGHT_MAX_BYTES
                    && groups[at].1.len() < ENTRY_COMMANDS_MAX =>
            {
                (at, filled)
            }
            _ => {
                groups.push(Default::default());
                (groups.len() - 1, 0)
            }
        };

        *open = Some((at, filled + weight));
        groups[at].0.push(place);
        groups[at].1.push(command);
    }
    groups
}

fn is_urgent(command: &Command) -> bool {
    command.properties().lane == portwarden_table::Lane::Urgent
}

/// The rate of proposed commands. The load is light up to 500 commands a second, with bursts of 16.
struct Load(TokenBucket);

impl Load {
    const COMMAND_INTERVAL: Duration = Duration::from_millis(2);
    const BURST_COMMANDS: u32 = 16;
    /// The load is light again within this time after a flood.
    const RECOVERY_DELAY: Duration = Duration::from_millis(500);

    fn new() -> Load {
        let refill_time = Load::COMMAND_INTERVAL * Load::BURST_COMMANDS;
        Load(TokenBucket::new(Load::BURST_COMMANDS.into(), refill_time))
    }

    fn add(&mut self, commands: usize) {
        self.0.take(commands);
        self.0.refill_within(Load::RECOVERY_DELAY);
    }

    fn is_light(&self) -> bool {
        self.0.debt().is_zero()
    }
}

/// Limits the entries in flight, and decides when the next one may start.
struct InFlight {
    batched_permits: Arc<Semaphore>,
    unbatched_permits: Arc<Semaphore>,
    lane_permits: [Arc<Semaphore>; 2],
    entry_full: Arc<Notify>,
    /// When the last batched entry was proposed.
    last_batch_at: Instant,
    load: Load,
}

impl InFlight {
    fn new(proposer: &Proposer) -> InFlight {
        let Proposer { urgent, normal, entry_full, .. } = proposer;
        InFlight {
            batched_permits: Arc::new(Semaphore::new(BATCHED_IN_FLIGHT_MAX)),
            unbatched_permits: Arc::new(Semaphore::new(UNBATCHED_IN_FLIGHT_MAX)),
            lane_permits: [urgent.permits.clone(), normal.permits.clone()],
            entry_full: entry_full.clone(),
            last_batch_at: Instant::now(),
            load: Load::new(),
        }
    }

    /// Returns once the waiting commands fill an entry.
    async fn full(&self) {
        while self.waiting() < ENTRY_COMMANDS_MAX {
            self.entry_full.notified().await;
        }
    }

    /// The number of batched entries in flight.
    fn batched_count(&self) -> usize {
        BATCHED_IN_FLIGHT_MAX - self.batched_permits.available_permits()
    }

    /// The number of commands that wait to be packed.
    fn waiting(&self) -> usize {
        let [urgent, normal] = &self.lane_permits;
        waiting([urgent, normal])
    }

    /// Waits until the next entry may be proposed. The entry counts as in flight until the returned
    /// permit is dropped. Under a light load there is no wait. Otherwise it ends when one of these
    /// is true, and fewer than [`BATCHED_IN_FLIGHT_MAX`] batched entries are in flight:
    ///
    /// - all of them are answered;
    /// - the waiting commands fill an entry;
    /// - [`PIPELINE_DELAY`] has passed since the last one was proposed.
    async fn permit(&mut self) -> Option<OwnedSemaphorePermit> {
        if self.load.is_light()
            && let Ok(permit) = self.unbatched_permits.clone().try_acquire_owned()
        {
            return Some(permit);
        }

        tokio::select! {
            // All permits are free once all entries are answered.
            _ = self.batched_permits.acquire_many(BATCHED_IN_FLIGHT_MAX as u32) => {}
            () = self.full() => {}
            () = sleep_until(self.last_batch_at + PIPELINE_DELAY) => {}
        }
        let permit = self.batched_permits.clone().acquire_owned().await.ok();
        self.last_batch_at = Instant::now();
        permit
    }
}

/// Decides whether the next entry waits for clients that were just answered.
///
/// Many clients send their next command as soon as the last one is answered. Without a delay, the
/// commands of the other clients start a new entry first. The clients then split into two halves
/// that take turns, and each entry carries only half of the commands. A short wait brings all of
/// them into the same entry.
///
/// The wait is wasted if the clients send at their own pace. So after such a wait the next entries
/// skip it: [`SKIP_MIN`] entries at first, four times as many after each further failure, up to
/// [`SKIP_MAX`].
struct BatchDelay {
    last: Arc<Mutex<Answered>>,
    /// The number of coming entries that do not wait.
    skips_left: u32,
    /// The number of entries that will not wait after the next wasted wait.
    next_skips: u32,
}

/// The entry that was answered last: its number of commands, when it was answered, and how long
/// that took.
#[derive(Debug, Clone, Copy)]
struct Answered {
    commands: usize,
    at: Instant,
    took: Duration,
}

/// Bounds for the number of entries that skip the wait after a wasted wait.
const SKIP_MIN: u32 = 4;
const SKIP_MAX: u32 = 1024;

impl BatchDelay {
    fn new() -> BatchDelay {
        let none = Answered { commands: 0, at: Instant::now(), took: Duration::ZERO };
        BatchDelay { last: Arc::new(Mutex::new(none)), skips_left: 0, next_skips: SKIP_MIN }
    }

    /// Returns how many clients may send again, and until when to wait for them. The wait lasts at
    /// most as long as the last entry took, and at most [`PIPELINE_DELAY`]. Returns `None` if that
    /// time has passed already, or if the wait is being skipped.
    fn expected(&mut self) -> Option<(usize, Instant)> {
        if self.skips_left > 0 {
            self.skips_left -= 1;
            return None;
        }
        let last = *self.last.lock();
        let until = last.at + last.took.min(PIPELINE_DELAY);
        (Instant::now() < until).then_some((last.commands, until))
    }

    /// Records how many of the expected commands arrived during a wait.
    ///
    /// Fewer than three quarters count as a wasted wait. Clients that send at their own pace
    /// deliver about half of the expected number in that time, so this threshold tells them apart.
    fn arrived(&mut self, commands: usize, expected: usize) {
        if 4 * commands < 3 * expected {
            self.skips_left = self.next_skips;
            self.next_skips = (4 * self.next_skips).min(SKIP_MAX);
        } else {
            self.next_skips = (self.next_skips / 2).max(SKIP_MIN);
        }
    }
}

/// The receiving side of the two lanes.
struct Lanes {
    urgent: mpsc::UnboundedReceiver<Group>,
    normal: mpsc::UnboundedReceiver<Group>,
}

impl Lanes {
    /// Returns a waiting group for this entry, or `None` if nothing waits or the entry is full.
    fn try_next(&mut self, entry: &Entry) -> Option<Group> {
        if entry.rest_is_for_normal()
            && let Ok(group) = self.normal.try_recv()
        {
            return Some(group);
        }
        if !entry.has_room() {
            return None;
        }
        self.urgent.try_recv().or_else(|_| self.normal.try_recv()).ok()
    }

    /// Waits for the next group; urgent groups come first. Returns `None` once all senders are
    /// dropped.
    async fn next(&mut self) -> Option<Group> {
        tokio::select! {
            biased;
            Some(group) = self.urgent.recv() => Some(group),
            Some(group) = self.normal.recv() => Some(group),
            else => None,
        }
    }
}

/// Packs waiting groups into entries and proposes them, until all senders are dropped.
async fn pack(raft: Raft, mut in_flight: InFlight, mut lanes: Lanes) {
    let mut batch_delay = BatchDelay::new();
    let mut several_callers = false;
    while let Some(first) = lanes.next().await {
        let idle = in_flight.batched_count() == 0;
        // Commands that arrive during this wait join the same entry.
        let Some(permit) = in_flight.permit().await else { return };
        // If no batch was in flight, the waiting commands may come from the clients that
        // `batch_delay` expects. They must not be counted both as waiting and as expected.
        let already_waiting = if idle { 0 } else { in_flight.waiting() };
        if several_callers {
            // Several clients are active: let those that are ready to run add their commands first.
            tokio::task::yield_now().await;
        }

        let mut entry = Entry::default();
        entry.add(first);
        while let Some(group) = lanes.try_next(&entry) {
            entry.add(group);
        }

        // Under load, the only batch in flight waits for the commands that `batch_delay` expects.
        let may_wait = in_flight.batched_count() == 1 && !in_flight.load.is_light();
        if may_wait && let Some((commands, until)) = batch_delay.expected() {
            let all = already_waiting + commands;
            if entry.has_room() && entry.commands.len() < all {
                let expected = all - entry.commands.len();
                let arrived = entry.gather(&mut lanes, all, until).await;
                batch_delay.arrived(arrived, expected);
            }
        }
        if entry.commands.is_empty() {
            continue;
        }

        in_flight.load.add(entry.commands.len());
        several_callers = entry.groups.len() > 1;
        metrics::histogram!("portwarden_entry_commands").record(entry.commands.len() as f64);
        let raft = raft.clone();
        let last = batch_delay.last.clone();
        tokio::spawn(async move {
            let commands = entry.commands.len();
            let began = Instant::now();
            entry.propose(raft).await;
            *last.lock() = Answered { commands, at: Instant::now(), took: began.elapsed() };
            drop(permit);
        });
    }
}

/// A log entry that is being filled.
#[derive(Default)]
struct Entry {
    commands: Vec<Command>,
    callers: Callers,
    /// The number of commands from the normal lane.
    normal: usize,
    /// For each group: its number of commands, and the channel for its result.
    groups: Vec<(usize, Answer)>,
    weight_bytes: usize,
}

type Answer = oneshot::Sender<Result<BatchReply, CallError>>;

impl Entry {
    fn has_room(&self) -> bool {
        self.commands.len() < ENTRY_COMMANDS_MAX && self.weight_bytes < ENTRY_WEIGHT_MAX_BYTES
    }

    /// Returns whether the rest of this entry is reserved for the normal lane.
    fn rest_is_for_normal(&self) -> bool {
        let nearly_full = self.commands.len() >= ENTRY_COMMANDS_MAX - NORMAL_SHARE_COMMANDS
            || self.weight_bytes >= ENTRY_WEIGHT_MAX_BYTES - NORMAL_SHARE_WEIGHT_BYTES;
        let goes_in = self.has_room() || self.normal == 0;
        nearly_full
            && goes_in
            && self.normal < NORMAL_SHARE_COMMANDS
            && self.weight_bytes < ENTRY_WEIGHT_MAX_BYTES
    }

    /// Adds a group. Drops it instead if its deadline has passed or its caller has stopped waiting.
    fn add(&mut self, group: Group) {
        let wanted = group.deadline > Instant::now() && !group.answer.is_closed();
        if !wanted || !leave_queue(&group.state, PROPOSED) {
            let _ = group.answer.send(Err(CallError::Expired));
            return;
        }
        let waited = group.queued.elapsed().as_secs_f64();
        metrics::histogram!("portwarden_queue_seconds").record(waited);
        self.weight_bytes += group.commands.iter().map(weight_bytes).sum::<usize>();
        self.normal += if group.urgent { 0 } else { group.commands.len() };
        self.groups.push((group.commands.len(), group.answer));
        self.callers.push((group.commands.len() as u32, group.caller));
        self.commands.extend(group.commands);
    }

    /// Adds groups until the entry is full, has `commands` commands, or `until` has passed. Returns
    /// how many commands arrived in time.
    async fn gather(&mut self, lanes: &mut Lanes, commands: usize, until: Instant) -> usize {
        let at_first = self.commands.len();
        let mut arrived = 0;
        while self.has_room() && self.commands.len() < commands {
            let Ok(Some(group)) = timeout_at(until, lanes.next()).await else { break };
            self.add(group);
            // Late commands do not count as arrived. The timer may fire a millisecond late, which
            // can be as long as a whole entry takes.
            if Instant::now() > until {
                break;
            }
            arrived = self.commands.len() - at_first;
        }
        arrived
    }

    /// Appends the entry to the Raft log, waits until it is applied, and sends each group its
    /// results.
    async fn propose(self, raft: Raft) {
        let started = Instant::now();
        let Entry { commands, callers, groups, .. } = self;
        let count = commands.len();

        fail_point!("propose");
        // Simulates a crash of this task: no caller gets a result.
        fail_point!("propose-before-append", |_| ());
        let result = raft.client_write(Batch::with_callers(entry_time(), commands, callers)).await;
        fail_point!("propose-after-append", |_| ());
        metrics::histogram!("portwarden_proposal_seconds").record(started.elapsed().as_secs_f64());

        match result {
            Ok(response) if response.data.applied.len() == count => {
                let BatchReply { applied, specs } = response.data;
                let mut applied = applied.into_iter();
                for (count, answer) in groups {
                    let applied = applied.by_ref().take(count).collect();
                    let _ = answer.send(Ok(BatchReply { applied, specs: specs.clone() }));
                }
            }
            Ok(response) => {
                let got = response.data.applied.len();
                fail(groups, CallError::Unknown(format!("{count} commands got {got} answers")));
            }
            Err(error) => {
                let error = write_error(error);
                // The entry was not appended, so the caller may propose the command again.
                fail_point!(
                    "propose-refused",
                    matches!(error, CallError::NotLeader { .. }),
                    |_| ()
                );
                fail(groups, error);
            }
        }
    }
}

fn fail(groups: Vec<(usize, Answer)>, error: CallError) {
    for (_, answer) in groups {
        let _ = answer.send(Err(error.clone()));
    }
}

fn weight_bytes(command: &Command) -> usize {
    command.properties().weight_bytes
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use portwarden_identity::{Role, Scope};
    use portwarden_table::{LeaseId, Millis};

    use super::*;

    #[tokio::test]
    async fn batches_of_an_account_cannot_fill_the_urgent_lane() {
        let (proposer, _lanes) = Proposer::with_lanes();
        let deadline = Instant::now() + Duration::from_secs(60);
        let machine = Principal::new("w", Role::Admin, Scope::default()).unwrap();
        let is_queued = |user: &str, count: usize| {
            let commands = vec![Command::RevokeLease { id: LeaseId(1) }; count];
            let caller = machine.user(user, false).map(Arc::new);
            proposer.propose_group(commands, caller, deadline).now_or_never().is_none()
        };

        while is_queued("unix:alice", 256) {}

        assert!(is_queued("unix:bob", 1));
    }

    #[tokio::test]
    async fn full_lane_rejects_commands_and_urgent_lane_has_its_own_capacity() {
        let (proposer, mut lanes) = Proposer::with_lanes();
        let deadline = Instant::now() + Duration::from_secs(60);
        let propose = |command| proposer.propose(command, None, deadline).now_or_never();
        let grant = || Command::GrantLease { ttl: Millis(1000) };
        for _ in 0..LANE_COMMANDS_MAX {
            assert!(propose(grant()).is_none());
        }
        let refused = propose(grant());
        assert!(matches!(refused, Some(Err(CallError::Overloaded { .. }))), "{refused:?}");
        assert!(propose(Command::RevokeLease { id: LeaseId(1) }).is_none());
        // Packing a command frees its place in the lane.
        drop(lanes.normal.recv().await);
        assert!(propose(grant()).is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn entries_start_at_once_while_the_load_is_light() {
        let (proposer, _lanes) = Proposer::with_lanes();
        let mut in_flight = InFlight::new(&proposer);
        let mut permits = Vec::new();
        while let Some(permit) = in_flight.permit().now_or_never() {
            permits.push(permit);
            in_flight.load.add(1);
            tokio::time::advance(Load::COMMAND_INTERVAL).await;
        }
        assert_eq!(permits.len(), UNBATCHED_IN_FLIGHT_MAX + 1, "the first batch does not wait");

        drop(permits.remove(0));
        in_flight.load.add(LANE_COMMANDS_MAX);
        assert!(in_flight.permit().now_or_never().is_none());

        tokio::time::advance(Load::RECOVERY_DELAY).await;
        assert!(in_flight.load.is_light());
    }

    #[tokio::test(start_paused = true)]
    async fn entry_waits_for_previous_answer_unless_full_or_late() {
        let (proposer, _lanes) = Proposer::with_lanes();
        let mut in_flight = InFlight::new(&proposer);
        in_flight.load.add(ENTRY_COMMANDS_MAX);
        let first = in_flight.permit().now_or_never().flatten().expect("nothing is in flight");
        assert!(in_flight.permit().now_or_never().is_none());
        drop(first);
        let began = Instant::now();
        let _second = in_flight.permit().await;
        assert_eq!(began.elapsed(), Duration::ZERO, "the first entry was answered");
        let _third = in_flight.permit().await;
        assert_eq!(began.elapsed(), PIPELINE_DELAY);
        let deadline = Instant::now() + Duration::from_secs(60);
        let propose =
            |command: Command, count| proposer.propose_group(vec![command; count], None, deadline);
        let release = Command::RevokeLease { id: LeaseId(1) };
        let mut urgent = std::pin::pin!(propose(release, 100));
        assert!(urgent.as_mut().now_or_never().is_none());
        let mut waiting = Box::pin(in_flight.permit());
        assert!(waiting.as_mut().now_or_never().is_none(), "100 commands do not fill an entry");
        let grant = Command::GrantLease { ttl: Millis(1000) };
        let mut rest = std::pin::pin!(propose(grant, ENTRY_COMMANDS_MAX - 100));
        assert!(rest.as_mut().now_or_never().is_none());
        let fourth = waiting.now_or_never().flatten().expect("the commands fill an entry");
        let fifth = in_flight.permit().now_or_never().flatten();
        assert!(fifth.is_some() && in_flight.permit().now_or_never().is_none(), "4 in flight");
        drop(fourth);
        assert!(in_flight.permit().now_or_never().flatten().is_some());
        assert_eq!(began.elapsed(), PIPELINE_DELAY);
    }

    #[tokio::test(start_paused = true)]
    async fn batch_delay_waits_for_answered_clients_and_backs_off() {
        let ms = Duration::from_millis;
        let mut batch_delay = BatchDelay::new();
        assert_eq!(batch_delay.expected(), None, "no entry was answered yet");
        let answered = |batch_delay: &BatchDelay, took| {
            let at = Instant::now();
            *batch_delay.last.lock() = Answered { commands: 4, at, took };
            at
        };
        let at = answered(&batch_delay, ms(2));
        assert_eq!(batch_delay.expected(), Some((4, at + ms(2))));
        tokio::time::advance(ms(2)).await;
        assert_eq!(batch_delay.expected(), None, "the time to wait has passed");
        let at = answered(&batch_delay, ms(2_000));
        assert_eq!(batch_delay.expected(), Some((4, at + PIPELINE_DELAY)), "the wait is capped");

        // Records a wait, and returns how many entries skip the next one.
        let mut skips_after = |arrived| {
            batch_delay.arrived(arrived, 4);
            answered(&batch_delay, ms(2));
            (0..).take_while(|_| batch_delay.expected().is_none()).count() as u32
        };
        assert_eq!(skips_after(3), 0);
        assert_eq!([skips_after(2), skips_after(0)], [SKIP_MIN, 4 * SKIP_MIN]);
        assert_eq!([0; 4].map(&mut skips_after)[3], SKIP_MAX);
        assert_eq!([4; 9].map(&mut skips_after), [0; 9]);
        assert_eq!(skips_after(0), SKIP_MIN, "earlier failures are forgotten");
    }

    #[tokio::test(start_paused = true)]
    async fn gather_stops_at_expected_count_full_entry_or_deadline() {
        let (proposer, mut lanes) = Proposer::with_lanes();
        let deadline = Instant::now() + Duration::from_secs(60);
        let grant = Command::GrantLease { ttl: Millis(1000) };
        let ask =
            |count| Box::pin(proposer.propose_group(vec![grant.clone(); count], None, deadline));
        let mut asked: Vec<_> = [1, 1, 2, ENTRY_COMMANDS_MAX, 1, 1].into_iter().map(ask).collect();
        assert!(asked.iter_mut().all(|asked| asked.now_or_never().is_none()));
        let until = Instant::now() + Duration::from_millis(2);
        let mut entry = Entry::default();
        assert_eq!(entry.gather(&mut lanes, 3, until).await, 4, "groups are not split");
        assert_eq!(entry.gather(&mut lanes, 10_000, until).await, ENTRY_COMMANDS_MAX);
        assert!(!entry.has_room());
        let mut last = Entry::default();
        assert_eq!(last.gather(&mut lanes, 1, until).await, 1);
        tokio::time::advance(Duration::from_millis(3)).await;
        assert_eq!(last.gather(&mut lanes, 3, until).await, 0, "one command arrived too late");
        assert_eq!(last.commands.len(), 2);
        assert_eq!(last.gather(&mut lanes, 3, until).await, 0, "no command comes");
    }

    #[tokio::test]
    async fn last_eighth_of_entry_is_reserved_for_normal_lane() {
        /// Fills entries from the lanes; returns the urgent and normal commands in each. Arguments:
        /// groups, commands per group.
        async fn entries(urgent: (usize, usize), normal: (usize, usize)) -> Vec<(usize, usize)> {
            let (proposer, mut lanes) = Proposer::with_lanes();
            let deadline = Instant::now() + Duration::from_secs(60);
            let release = Command::RevokeLease { id: LeaseId(1) };
            let grant = Command::GrantLease { ttl: Millis(1000) };
            let ask = |command: &Command, (groups, each): (usize, usize)| {
                let group = vec![command.clone(); each];
                let asked = std::iter::repeat_n(group, groups);
                asked.map(|group| Box::pin(proposer.propose_group(group, None, deadline))).collect()
            };
            let mut asked: Vec<_> = ask(&release, urgent);
            asked.extend::<Vec<_>>(ask(&grant, normal));
            assert!(asked.iter_mut().all(|asked| asked.now_or_never().is_none()));
            let mut entries = Vec::new();
            loop {
                let mut entry = Entry::default();
                while let Some(group) = lanes.try_next(&entry) {
                    entry.add(group);
                }
                if entry.commands.is_empty() {
                    return entries;
                }
                entries.push((entry.commands.len() - entry.normal, entry.normal));
            }
        }
        assert_eq!(entries((1_000, 1), (100, 1)).await, [(448, 64), (476, 36), (76, 0)]);
        assert_eq!(entries((600, 1), (0, 0)).await, [(512, 0), (88, 0)], "nothing is reserved");
        assert_eq!(entries((100, 1), (600, 1)).await, [(100, 412), (0, 188)], "urgent goes first");
        let groups = [(512, 256), (512, 256), (0, 256)];
        assert_eq!(entries((4, 256), (3, 256)).await, groups, "groups are not split");
    }

    #[tokio::test(start_paused = true)]
    async fn trace_separates_the_queue_from_the_commit() {
        let (proposer, mut lanes) = Proposer::with_lanes();
        let trace = request_trace::RequestTrace::new("a".into(), Instant::now());
        let deadline = Instant::now() + Duration::from_secs(9);
        let write = proposer.propose(Command::GrantLease { ttl: Millis(1000) }, None, deadline);
        let mut entry = Entry::default();
        let pack = async {
            tokio::time::sleep(Duration::from_secs(2)).await;
            entry.add(lanes.normal.recv().await.unwrap());
        };

        let (written, ()) = tokio::join!(trace.clone().scope(write), pack);

        assert!(matches!(written, Err(CallError::Unknown(_))), "{written:?}");
        assert_eq!(trace.time_in(Stage::Queue), Duration::from_secs(2));
        assert_eq!(trace.time_in(Stage::Commit), Duration::from_secs(7));
    }

    #[tokio::test]
    async fn abandoned_command_is_not_proposed() {
        let (proposer, mut lanes) = Proposer::with_lanes();
        let deadline = Instant::now() + Duration::from_secs(60);
        let mut entry = Entry::default();
        let grant = || Command::GrantLease { ttl: Millis(1000) };
        assert!(proposer.propose(grant(), None, deadline).now_or_never().is_none(), "dropped");
        entry.add(lanes.normal.recv().await.unwrap());
        assert!(entry.commands.is_empty());
        let waits = proposer.propose(grant(), None, deadline);
        tokio::pin!(waits);
        assert!(waits.as_mut().now_or_never().is_none());
        entry.add(lanes.normal.recv().await.unwrap());
        assert_eq!(entry.commands, [grant()]);
    }
}
