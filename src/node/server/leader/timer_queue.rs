//! The running timers of the leader. [`super::timers`] has the rules, and proposes the commands.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use portwarden_planted::{self as planted, Bug};
use portwarden_raft::ApplyObserver;
use portwarden_table::limits::FAILED_STARTS_TIMEOUT_MS;
use portwarden_table::{
    Actor, Allocation, Applied, Command, Event, InstanceName, Leader, Lease, LeaseId, Millis,
    Origin, Phase, Port, ReclaimReason, Revision, Source, State, Worker, WorkerName, WorkerPhase,
};

use super::clock::Clock;
use crate::common::config::Lifecycle;
use crate::common::outcome::CallError;

/// How long an allocation can linger or have a stop mark until waiting requests no longer count on
/// its end. It begins after the grace of the stop.
const OVERDUE_TIMEOUT: Millis = Millis(60_000);
/// The same for the server of a slot while it drains. The cluster does not have its stop
/// delay, so it waits as long as a slot keeps its place without a working server.
const DRAIN_TIMEOUT: Millis = Millis(FAILED_STARTS_TIMEOUT_MS);
/// How long a closed port stays kept for its last holder. A waiting client retries every second.
/// With the 5 s between two reports of an agent, any other claim still gets the port within the
/// default timeout of 10 s.
const KEPT_PORT_TTL: Millis = Millis(3_000);
/// How long an expired lease keeps its requests in the queue while their machine is away.
const AWAY_TIMEOUT: Duration = Duration::from_secs(600);
/// How long its client has to renew such a lease once the machine is back.
const RETURN_TIMEOUT: Duration = Duration::from_secs(10);
/// After a restore, an operator lets each machine rejoin by hand. So its agent may be silent for
/// this many times `worker_lost_after`.
const REJOIN_FACTOR: u32 = 20;
/// Maximum number of timers that are handled in one tick.
const DUE_MAX: usize = 1024;

/// The object of a timer. There is at most one timer for each.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum TimerKey {
    /// The lease expires.
    Lease(LeaseId),
    /// The allocation was not confirmed in time.
    Confirm(InstanceName),
    /// The allocation should have ended by now.
    Overdue(InstanceName),
    /// The agent of the worker does not report.
    Silent(WorkerName),
    /// The agent of an unverified worker does not report. This timer repeats, because the worker
    /// keeps its phase and can get further allocations by adoption.
    Rejoin(WorkerName),
    /// The quarantine of a port ends, on a worker without an agent.
    Quarantine(WorkerName, u16),
    /// The ports that were seen closed at this revision are no longer kept for their last holders.
    Kept(WorkerName, Revision),
}

/// A running timer.
struct Deadline {
    /// When the timer expires, on the leader's own clock.
    at: Duration,
    /// Builds the command to propose then. Each allocation can have a timer, and a [`Command`] is
    /// several times as large as the values that a timer needs for it.
    command: Box<dyn Fn() -> Command + Send>,
    /// The command is being proposed, so the timer can no longer be reset.
    ending: bool,
    /// A proposal of the command had an unknown outcome, so it may still be applied.
    may_be_in_log: bool,
    /// The lease has expired, and was extended because the worker of its requests is away.
    is_extended: bool,
    /// The lease is older than this term, and has not been renewed in it.
    is_inherited: bool,
}

/// The timers of this node. Clones share them. They run only while the node leads.
#[derive(Clone)]
pub(crate) struct Timers(Arc<Mutex<TimerQueue>>);

#[derive(Default)]
pub struct TimerQueue {
    lifecycle: Lifecycle,
    /// The term in which this node leads. `None` while it does not lead; no timer runs then.
    leader_term: Option<LeaderTerm>,
    deadlines: BTreeMap<TimerKey, Deadline>,
    /// The same timers, ordered by the time at which they expire.
    queue: BTreeSet<(Duration, TimerKey)>,
    /// The timers that were extended for each worker. Some may have been restarted or removed
    /// since.
    extended: BTreeMap<WorkerName, BTreeSet<TimerKey>>,
    /// Workers for which an event has arrived in this term. `None` once [`TimerQueue::catch_up`]
    /// has run.
    workers_seen: Option<BTreeSet<WorkerName>>,
}

/// A term of this node as leader, with the clock of its timers.
struct LeaderTerm {
    leader: Leader,
    clock: Clock,
}

impl LeaderTerm {
    /// The time at which a new timer begins.
    fn now(&self) -> Duration {
        self.clock.read().latest
    }
}

/// The result of an attempt to renew a lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Renewal {
    Renewed,
    /// The expiry of the lease is being proposed. The table may still refuse it.
    Ending,
    /// This node does not lead, has not started its timers yet, or the lease has just ended. The
    /// client must retry.
    Retry,
}

impl Timers {
    pub fn timers(&self) -> MutexGuard<'_, TimerQueue> {
        self.0.lock()
    }

    pub fn new(lifecycle: Lifecycle) -> Timers {
        Timers(Arc::new(Mutex::new(TimerQueue { lifecycle, ..TimerQueue::default() })))
    }

    /// Restarts the timer of a lease, unless its expiry is already being proposed.
    pub fn renew(&self, lease: &Lease) -> Renewal {
        self.timers().renew(lease)
    }

    /// Restarts the timer of a worker whose agent has just reported. Returns whether the worker can
    /// become ready, which it cannot while requests with expired leases wait for it.
    pub fn agent_reported(&self, worker: &Worker) -> bool {
        let mut timers = self.timers();
        timers.agent_reported(worker);
        timers.end_extensions(&worker.name)
    }

    pub fn stop_for_overload(&self) {
        if let Some(term) = &mut self.timers().leader_term {
            term.clock.stop_for_overload();
        }
    }

    /// The term in which this node leads, once its timers run.
    pub fn leader(&self) -> Option<Leader> {
        self.timers().leader_term.as_ref().map(|leader_term| leader_term.leader)
    }
}

impl TimerQueue {
    fn renew(&mut self, lease: &Lease) -> Renewal {
        match self.deadlines.get(&TimerKey::Lease(lease.id)) {
            _ if self.leader_term.is_none() => Renewal::Retry,
            // The lease has no timer yet, or has ended since the table was read.
            None => Renewal::Retry,
            Some(_) if planted::is(Bug::RenewedTooLate) => {
                self.start_lease(lease);
                Renewal::Renewed
            }
            Some(deadline) if deadline.ending => Renewal::Ending,
            Some(_) => {
                self.start_lease(lease);
                Renewal::Renewed
            }
        }
    }

    /// Whether the lease was granted or renewed in this term.
    pub fn has_heard_from(&self, id: LeaseId) -> bool {
        self.deadlines.get(&TimerKey::Lease(id)).is_some_and(|deadline| !deadline.is_inherited)
    }

    /// Starts a timer, and replaces an earlier one with the same key.
    fn start<F>(&mut self, key: TimerKey, within: Millis, command: F)
    where
        F: Fn(Leader) -> Command + Send + 'static,
    {
        let Some(term) = &self.leader_term else { return };
        let at = term.now() + Duration::from_millis(within.0);
        let leader = term.leader;
        let command = Box::new(move || command(leader));
        self.stop(&key);
        self.queue.insert((at, key.clone()));
        self.deadlines.insert(
            key,
            Deadline {
                at,
                command,
                ending: false,
                may_be_in_log: false,
                is_extended: false,
                is_inherited: false,
            },
        );
    }

    /// Removes a timer.
    fn stop(&mut self, key: &TimerKey) {
        if let Some(old) = self.deadlines.remove(key) {
            self.queue.remove(&(old.at, key.clone()));
        }
    }

    fn start_lease(&mut self, lease: &Lease) {
        let id = lease.id;
        self.start(TimerKey::Lease(id), lease.ttl, move |under| Command::ExpireLease { id, under });
    }

    /// Starts or stops the confirmation timer for the current version of an allocation. Each
    /// version gets a new timer.
    fn track(&mut self, allocation: &Allocation) {
        let name = allocation.name().clone();
        let &Allocation { token, version, .. } = allocation;
        let key = TimerKey::Confirm(name.clone());
        if allocation.phase() != Phase::Reserved {
            return self.stop(&key);
        }
        self.start(key, allocation.reserved_for(), move |under| {
            let ground = ReclaimReason::Unconfirmed;
            Command::Reclaim { name: name.clone(), token, version, ground, under }
        });
    }

    /// Starts the timer of an allocation when it begins to linger or gets a stop mark. Only a stop
    /// with a grace restarts it, and the end of a drain shortens it.
    fn track_end(&mut self, allocation: &Allocation) {
        let name = allocation.name().clone();
        let token = allocation.token;
        let key = TimerKey::Overdue(name.clone());
        if !allocation.is_leaving() {
            return self.stop(&key);
        }

        let Some(term) = &self.leader_term else { return };
        let within = overdue_timeout(allocation);
        let at = term.now() + Duration::from_millis(within.0);
        if self.deadlines.get(&key).is_none_or(|running| at < running.at) {
            let mark = move |under| Command::MarkOverdue { name: name.clone(), token, under };
            self.start(key, within, mark);
        }
    }

    /// Updates the timers of a worker: for its kept ports, for its silent agent, and for each
    /// quarantined port if it has no agent.
    fn track_worker(&mut self, worker: &Worker) {
        self.track_kept_ports(worker);

        let key = TimerKey::Silent(worker.name.clone());
        if !expects_reports(worker) {
            self.stop(&key);
        } else if !self.deadlines.contains_key(&key) {
            self.start_silence(worker);
        }

        let key = TimerKey::Rejoin(worker.name.clone());
        if !worker.has_agent() || worker.phase != WorkerPhase::Unverified {
            self.stop(&key);
        } else if !self.deadlines.contains_key(&key) && !planted::is(Bug::UnverifiedNeverLost) {
            self.start_rejoin(&worker.name);
        }

        self.track_quarantines(worker);
    }

    /// Keeps a timer for each quarantined port that neither an agent nor an operator will free.
    fn track_quarantines(&mut self, worker: &Worker) {
        let name = &worker.name;
        let suspects: BTreeMap<u16, Revision> = if worker.has_agent() {
            BTreeMap::new()
        } else {
            let all = worker.pools.iter().flat_map(|pool| pool.quarantines());
            let suspects = all.filter(|(_, quarantine)| quarantine.source != Source::Operator);
            suspects.map(|(number, quarantine)| (number, quarantine.since)).collect()
        };

        for key in self.quarantines_on(name) {
            if matches!(&key, TimerKey::Quarantine(_, number) if !suspects.contains_key(number)) {
                self.stop(&key);
            }
        }

        let within = self.lifecycle.quarantine;
        for (number, seen) in suspects {
            let key = TimerKey::Quarantine(name.clone(), number);
            let Ok(port) = Port::new("port", u64::from(number)) else { continue };
            let timed = self.deadlines.get(&key).is_some_and(|deadline| {
                let command = (deadline.command)();
                matches!(command, Command::LiftQuarantine { seen: timed, .. } if timed == seen)
            });
            if !timed {
                self.start(key, Millis::from(within), lift_quarantine(name, vec![port], seen));
            }
        }
    }

    /// Starts the timers for kept ports that were seen closed. They are never stopped: the table
    /// ignores the ports whose state has changed since.
    fn track_kept_ports(&mut self, worker: &Worker) {
        let mut ports_by_revision = BTreeMap::<Revision, Vec<Port>>::new();
        for pool in &worker.pools {
            for (number, seen) in pool.closing().filter(|(number, _)| pool.is_seen_closed(*number))
            {
                ports_by_revision.entry(seen).or_default().extend(Port::new("port", number.into()));
            }
        }

        // The table would refuse the whole command if one of its ports has left the ranges of the
        // worker.
        let is_valid = |deadline: &Deadline| {
            matches!((deadline.command)(), Command::LiftQuarantine { ports, .. }
                if ports.iter().all(|port| worker.pool_of(port.get()).is_some()))
        };
        for (seen, ports) in ports_by_revision {
            let key = TimerKey::Kept(worker.name.clone(), seen);
            if !self.deadlines.get(&key).is_some_and(is_valid) {
                self.start(key, KEPT_PORT_TTL, lift_quarantine(&worker.name, ports, seen));
            }
        }
    }

    fn quarantines_on(&self, worker: &WorkerName) -> Vec<TimerKey> {
        let of = |number| TimerKey::Quarantine(worker.clone(), number);
        self.deadlines.range(of(0)..=of(u16::MAX)).map(|(key, _)| key.clone()).collect()
    }

    fn start_silence(&mut self, worker: &Worker) {
        let within = Millis::from(self.lifecycle.worker_lost_after);
        self.start(TimerKey::Silent(worker.name.clone()), within, mark_lost(worker.name.clone()));
    }

    fn start_rejoin(&mut self, worker: &WorkerName) {
        let within = Millis::from(self.lifecycle.worker_lost_after * REJOIN_FACTOR);
        self.start(TimerKey::Rejoin(worker.clone()), within, mark_lost(worker.clone()));
    }

    /// Restarts the silence timer of a worker, unless its loss is already being proposed.
    fn agent_reported(&mut self, worker: &Worker) {
        if self.deadlines.contains_key(&TimerKey::Rejoin(worker.name.clone())) {
            self.start_rejoin(&worker.name);
        }

        let timed = self.deadlines.get(&TimerKey::Silent(worker.name.clone()));
        if timed.map_or(expects_reports(worker), |deadline| !deadline.ending) {
            self.start_silence(worker);
        }
    }

    /// Extends the timer of a lease that is due, if its requests wait for a worker whose agent has
    /// been silent for half of `worker_lost_after`. Returns whether it did. A lease is extended
    /// once after its last renewal.
    pub fn extend_if_away(&mut self, key: &TimerKey, state: &State) -> bool {
        let (TimerKey::Lease(id), Some(term)) = (key, &self.leader_term) else { return false };
        let Some(worker) = state.awaited_worker(*id) else { return false };

        let soon = term.now() + self.lifecycle.worker_lost_after / 2;
        let silence = self.deadlines.get(&TimerKey::Silent(worker.name.clone()));
        let is_away =
            worker.phase == WorkerPhase::Lost || silence.is_some_and(|silence| silence.at <= soon);
        let at = term.now() + AWAY_TIMEOUT;
        let Some(deadline) = self.deadlines.get_mut(key) else { return false };
        if !is_away || deadline.is_extended || deadline.may_be_in_log {
            return false;
        }

        deadline.at = at;
        deadline.ending = false;
        deadline.is_extended = true;
        self.queue.insert((at, key.clone()));
        self.extended.entry(worker.name.clone()).or_default().insert(key.clone());
        true
    }

    /// Shortens the extensions for a worker that is back to [`RETURN_TIMEOUT`]. Returns true once
    /// none is left.
    fn end_extensions(&mut self, worker: &WorkerName) -> bool {
        let (Some(keys), Some(term)) = (self.extended.get_mut(worker), &self.leader_term) else {
            return true;
        };
        keys.retain(|key| {
            let extended = self.deadlines.get_mut(key).filter(|deadline| deadline.is_extended);
            let Some(deadline) = extended else { return false };
            if self.queue.remove(&(deadline.at, key.clone())) {
                deadline.at = deadline.at.min(term.now() + RETURN_TIMEOUT);
                self.queue.insert((deadline.at, key.clone()));
            }
            true
        });
        keys.is_empty()
    }

    fn mark_seen(&mut self, worker: &WorkerName) {
        if let Some(workers_seen) = &mut self.workers_seen {
            workers_seen.insert(worker.clone());
        }
    }

    fn on_event(&mut self, event: &Event) {
        match event {
            Event::Allocated(allocation) => self.track(allocation),
            Event::Changed(allocation) => {
                self.track(allocation);
                self.track_end(allocation);
            }
            Event::Stopping(allocation) if allocation.stop_grace().is_some() => {
                self.stop(&TimerKey::Overdue(allocation.name().clone()));
                self.track_end(allocation);
            }
            Event::Stopping(allocation)
            | Event::Draining(allocation)
            | Event::Overdue(allocation) => self.track_end(allocation),
            Event::Released { allocation, .. } => {
                self.stop(&TimerKey::Confirm(allocation.name().clone()));
                self.stop(&TimerKey::Overdue(allocation.name().clone()));
            }
            Event::LeaseGranted(lease) => self.start_lease(lease),
            Event::LeaseEnded { lease, .. } => self.stop(&TimerKey::Lease(lease.id)),
            Event::Loopback(_)
            | Event::Queued(_)
            | Event::RequestChanged(_)
            | Event::Dequeued { .. }
            | Event::SeenOpen(_)
            | Event::UidFenced(_)
            | Event::Quota(_)
            | Event::Tick(_)
            | Event::Updated(_)
            | Event::VacancyEnded(_)
            | Event::FeatureLevel(_)
            | Event::AccessToken { .. }
            | Event::Sizing(_)
            | Event::CredentialsConfirmed
            | Event::ServiceDeleted(_)
            | Event::CertificatesRecorded(_)
            | Event::CertificatesRevoked(_) => {}
            Event::Worker(worker) => {
                self.mark_seen(&worker.name);
                self.track_worker(worker);
            }
            Event::WorkerRemoved(name) => {
                self.mark_seen(name);
                self.extended.remove(name);
                self.stop(&TimerKey::Silent(name.clone()));
                self.stop(&TimerKey::Rejoin(name.clone()));
                for key in self.quarantines_on(name).iter() {
                    self.stop(key);
                }
            }
        }
    }

    /// Stops the clock permanently, because the term has ended.
    pub fn end(&mut self) {
        self.leader_term = None;
    }

    /// Starts a new term without any timers.
    pub fn begin(&mut self, leader: Leader) {
        let leader_term = Some(LeaderTerm { leader, clock: Clock::start() });
        let lifecycle = self.lifecycle.clone();
        let workers_seen = Some(BTreeSet::new());
        *self = TimerQueue { leader_term, lifecycle, workers_seen, ..TimerQueue::default() };
    }

    /// Starts the timers for everything in the table for which no event has arrived in this term.
    pub fn catch_up(&mut self, state: &State) {
        for lease in state.leases_after(None) {
            let key = TimerKey::Lease(lease.id);
            if !self.deadlines.contains_key(&key) {
                self.start_lease(lease);
                self.deadlines.entry(key).and_modify(|deadline| deadline.is_inherited = true);
            }
        }

        // An event may be newer than `state`. It has already started all timers of its worker.
        let workers_seen = self.workers_seen.take().unwrap_or_default();
        let others =
            state.workers_after(None).filter(|worker| !workers_seen.contains(&worker.name));
        for worker in others {
            self.track_worker(worker);
        }

        for allocation in state.leaving() {
            if !self.deadlines.contains_key(&TimerKey::Overdue(allocation.name().clone())) {
                self.track_end(allocation);
            }
        }
        for allocation in state.in_phase_reserved() {
            if !self.deadlines.contains_key(&TimerKey::Confirm(allocation.name().clone())) {
                self.track(allocation);
            }
        }
    }

    /// Returns the clock of this term, or `None` if the term has ended.
    pub(super) fn clock(&mut self, under: Leader) -> Option<&mut Clock> {
        let term = self.leader_term.as_mut()?;
        (term.leader == under).then_some(&mut term.clock)
    }

    /// Returns whether any timer has expired.
    pub fn is_due(&self) -> bool {
        let Some(leader_term) = &self.leader_term else { return false };
        self.queue.first().is_some_and(|(at, _)| *at <= leader_term.clock.read().earliest)
    }

    /// Returns the expired timers, at most [`DUE_MAX`], with their commands. Until
    /// [`TimerQueue::settle`] is called, they cannot be reset.
    pub fn take_due(&mut self) -> Vec<(TimerKey, Command)> {
        let Some(term) = &self.leader_term else { return Vec::new() };
        let now = term.clock.read().earliest;

        let mut due = Vec::new();
        while due.len() < DUE_MAX
            && let Some((at, key)) = self.queue.first().cloned()
            && at <= now
        {
            self.queue.pop_first();
            if let Some(deadline) = self.deadlines.get_mut(&key) {
                deadline.ending = true;
                due.push((key, (deadline.command)()));
            }
        }
        due
    }

    /// Handles the result of a proposal. Does nothing if the timer was removed or restarted in the
    /// meantime.
    pub fn settle(
        &mut self,
        key: &TimerKey,
        command: &Command,
        answer: &Result<Applied, CallError>,
    ) {
        let Some(deadline) = self.deadlines.get_mut(key) else { return };
        if (deadline.command)() != *command || !deadline.ending {
            return;
        }

        match answer {
            // The table has applied the command, or refused it because of a change that has updated
            // the timers.
            Ok(_) => match key {
                TimerKey::Rejoin(worker) => self.start_rejoin(worker),
                _ => self.stop(key),
            },
            // The command is proposed again. Until then the holder may renew, unless an earlier
            // proposal may still be applied.
            Err(error) => {
                deadline.may_be_in_log |= matches!(error, CallError::Unknown(_));
                deadline.ending = deadline.may_be_in_log;
                self.queue.insert((deadline.at, key.clone()));
            }
        }
    }
}

/// Returns whether the leader expects reports for this worker. It does not if the worker is lost
/// already, or if it comes from a backup and its agent has not reported yet.
fn expects_reports(worker: &Worker) -> bool {
    worker.has_agent() && !matches!(worker.phase, WorkerPhase::Lost | WorkerPhase::Unverified)
}

/// Returns a function that builds the command of a timer for a silent agent.
fn mark_lost(name: WorkerName) -> impl Fn(Leader) -> Command {
    move |leader| Command::SetWorkerPhase {
        name: name.clone(),
        phase: WorkerPhase::Lost,
        by: Actor::Leader(leader),
    }
}

/// Returns a function that builds the command of a timer for quarantined or kept ports.
fn lift_quarantine(
    worker: &WorkerName,
    ports: Vec<Port>,
    seen: Revision,
) -> impl Fn(Leader) -> Command + use<> {
    let worker = worker.clone();
    move |leader| {
        let (worker, ports) = (worker.clone(), ports.clone());
        Command::LiftQuarantine { worker, ports, by: Actor::Leader(leader), seen }
    }
}

/// The time after which an allocation that is about to end becomes overdue.
fn overdue_timeout(allocation: &Allocation) -> Millis {
    // The lease shows that a holder is alive, and will end the server after its delay.
    let drains = allocation.claim.slot.is_some() && allocation.lease().is_some();

    match allocation.stop_grace() {
        Some(grace) => Millis(grace.0 + OVERDUE_TIMEOUT.0),
        None if drains => DRAIN_TIMEOUT,
        None => OVERDUE_TIMEOUT,
    }
}

impl ApplyObserver for Timers {
    fn applied(&self, _: &Origin, _: &Command, _: &Applied, events: &[Event]) {
        if events.is_empty() {
            return;
        }
        let mut timers = self.timers();
        if timers.leader_term.is_some() {
            for event in events.iter() {
                timers.on_event(event);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use openraft::async_runtime::Instant as _;
    use portwarden_raft::RaftInstant;
    use portwarden_table::make::Ask as _;
    use portwarden_table::{
        Claim, Origin, RangeSpec, WorkerIdentity, WorkerPatch, WorkerSpec, apply, make,
    };

    use super::*;

    const LEADER: Leader = Leader { term: 3, node: 1 };

    fn lease(id: u64, ttl_ms: u64) -> Lease {
        let (id, ttl) = (LeaseId(id), Millis(ttl_ms));
        Lease { id, ttl, owner: None, allocations: Default::default() }
    }

    fn leading() -> TimerQueue {
        let mut timers = TimerQueue::default();
        timers.begin(LEADER);
        timers
    }

    #[tokio::test(start_paused = true)]
    async fn closed_ports_are_kept_for_a_moment() {
        let (mut timers, mut state) = (leading(), State::default());
        let mut run = |timers: &mut TimerQueue, command: Command| {
            let (applied, events) = apply(&mut state, &make::ORIGIN, &command);
            applied.outcome.unwrap();
            events.iter().for_each(|event| timers.on_event(event));
        };
        let spec = |last| {
            let identity = Some(make::booted("b"));
            WorkerSpec { identity, ..make::spec(&[("s", 1, last)], &[]) }
        };
        run(&mut timers, make::register("w", spec(3)));
        run(&mut timers, make::allocate(&[make::claim("a", "w").count(3)]));
        run(&mut timers, make::release("a", portwarden_table::Token(2)));
        run(&mut timers, make::clear("w", &[2, 3], Revision(3)));
        run(&mut timers, make::register("w", spec(2)));
        pass(&mut timers, KEPT_PORT_TTL.0 - 1).await;
        run(&mut timers, make::phase("w", WorkerPhase::Cordoned));
        assert!(!timers.is_due());
        pass(&mut timers, 1).await;
        // Port 1 was not seen closed, and port 3 has left the range.
        let (worker, ports) = (make::worker("w"), make::ports(&[2]));
        let (by, seen) = (Actor::Leader(LEADER), Revision(4));
        let due = timers.take_due();
        let commands = Vec::from_iter(due.into_iter().map(|(_, command)| command));
        assert_eq!(commands, [Command::LiftQuarantine { worker, ports, by, seen }]);
    }

    #[tokio::test(start_paused = true)]
    async fn unverified_worker_has_time_to_rejoin_after_each_report() {
        let (mut timers, mut state) = (leading(), State::default());
        let name = make::worker("w");
        let spec =
            WorkerSpec { identity: Some(make::booted("b")), ..make::spec(&[("s", 1, 3)], &[]) };
        apply(&mut state, &make::ORIGIN, &make::register("w", spec)).0.outcome.unwrap();
        let state = state.restored(Millis(0));
        timers.catch_up(&state);

        let within = Millis::from(timers.lifecycle.worker_lost_after * REJOIN_FACTOR);
        pass(&mut timers, within.0 - 1).await;
        timers.agent_reported(state.worker(&name).unwrap());
        pass(&mut timers, within.0 - 1).await;
        assert!(!timers.is_due());

        pass(&mut timers, 1).await;
        let due = timers.take_due();
        assert_eq!(due, [(TimerKey::Rejoin(name.clone()), mark_lost(name)(LEADER))]);
    }

    #[tokio::test(start_paused = true)]
    async fn new_leader_has_not_heard_from_a_lease_until_its_renewal() {
        let (mut timers, mut state) = (leading(), State::default());
        apply(&mut state, &make::ORIGIN, &make::grant_lease(2_000)).0.outcome.unwrap();
        let lease = state.leases_after(None).next().unwrap();

        timers.catch_up(&state);
        assert!(!timers.has_heard_from(lease.id));
        timers.renew(lease);
        assert!(timers.has_heard_from(lease.id));
    }

    /// Lets time pass in which the leader has a quorum.
    async fn pass(timers: &mut TimerQueue, ms: u64) {
        let end = RaftInstant::now() + Duration::from_millis(ms);
        while RaftInstant::now() < end {
            tokio::time::advance(Duration::from_millis(100).min(end - RaftInstant::now())).await;
            timers.leader_term.as_mut().unwrap().clock.advance(RaftInstant::now());
        }
    }

    #[tokio::test(start_paused = true)]
    async fn lease_expires_exactly_after_its_ttl() {
        let mut timers = leading();
        timers.start_lease(&lease(7, 2_000));
        pass(&mut timers, 1_999).await;
        assert!(!timers.is_due());
        pass(&mut timers, 1).await;
        assert!(timers.is_due());
        let due = timers.take_due();
        let expire = Command::ExpireLease { id: LeaseId(7), under: LEADER };
        assert_eq!(due, [(TimerKey::Lease(LeaseId(7)), expire)]);
    }

    #[tokio::test(start_paused = true)]
    async fn keepalive_restarts_timer_until_expiry_is_proposed() {
        let mut timers = leading();
        timers.start_lease(&lease(7, 2_000));
        pass(&mut timers, 1_500).await;
        assert_eq!(timers.renew(&lease(7, 2_000)), Renewal::Renewed);
        pass(&mut timers, 1_500).await;
        assert!(!timers.is_due());
        pass(&mut timers, 500).await;
        let due = timers.take_due();
        assert_eq!(timers.renew(&lease(7, 2_000)), Renewal::Ending);
        // The command was certainly not proposed, so the holder may renew again.
        let (key, command) = &due[0];
        timers.settle(key, command, &Err(CallError::Expired));
        assert_eq!(timers.renew(&lease(7, 2_000)), Renewal::Renewed);
        assert!(!timers.is_due());
    }

    #[tokio::test(start_paused = true)]
    async fn lease_is_not_renewed_while_its_expiry_may_be_in_the_log() {
        let mut timers = leading();
        timers.start_lease(&lease(7, 2_000));
        pass(&mut timers, 2_000).await;
        let due = timers.take_due();
        let (key, command) = &due[0];
        // The failure of the second proposal proves nothing about the first one.
        for error in [CallError::Unknown(String::new()), CallError::Expired] {
            timers.settle(key, command, &Err(error));
            assert_eq!(timers.renew(&lease(7, 2_000)), Renewal::Ending);
            assert_eq!(timers.take_due(), due);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn new_leader_restarts_all_timers_in_full() {
        let mut state = State::default();
        let grant = Command::GrantLease { ttl: Millis(2_000) };
        apply(&mut state, &Origin::default(), &grant).0.outcome.unwrap();
        let mut timers = leading();
        timers.start_lease(&lease(7, 1_000));
        pass(&mut timers, 60_000).await;
        timers.begin(Leader { term: 4, node: 1 });
        timers.catch_up(&state);
        pass(&mut timers, 1_999).await;
        assert!(!timers.is_due());
        pass(&mut timers, 1).await;
        let under = Leader { term: 4, node: 1 };
        let expire = Command::ExpireLease { id: LeaseId(1), under };
        assert_eq!(timers.take_due(), [(TimerKey::Lease(LeaseId(1)), expire)]);
    }

    #[tokio::test(start_paused = true)]
    async fn timer_counts_no_time_from_before_its_start() {
        let mut timers = leading();
        tokio::time::advance(Duration::from_millis(300)).await;
        timers.start_lease(&lease(7, 2_000));
        pass(&mut timers, 1_999).await;
        assert!(!timers.is_due());
        pass(&mut timers, 1).await;
        assert!(timers.is_due());
    }

    fn change(state: &mut State, command: Command) -> Vec<Event> {
        let origin = Origin { leader: LEADER, ..Origin::default() };
        let (applied, events) = apply(state, &origin, &command);
        applied.outcome.unwrap();
        events.to_vec()
    }

    /// A table with one worker that has no agent.
    fn unwatched() -> (State, WorkerName) {
        let (mut state, name) = (State::default(), WorkerName::parse("w").unwrap());
        let spec = WorkerSpec {
            address: "h".into(),
            labels: Default::default(),
            ranges: vec![RangeSpec {
                name: "s".parse().unwrap(),
                first: Port::new("port", 40_000).unwrap(),
                last: Port::new("port", 40_009).unwrap(),
            }],
            reserved: Default::default(),
            gpus: Vec::new(),
            identity: None,
            ..WorkerSpec::default()
        };
        change(&mut state, Command::RegisterWorker { name: name.clone(), spec });
        (state, name)
    }

    fn adopted(name: &WorkerName) -> Command {
        let identity =
            WorkerIdentity { machine_id: "m".into(), boot_id: "b".into(), namespace: 7, cookie: 0 };
        let patch = WorkerPatch { identity: Some(identity), ..Default::default() };
        Command::UpdateWorker { name: name.clone(), patch }
    }

    fn keys(timers: &TimerQueue) -> Vec<TimerKey> {
        timers.deadlines.keys().cloned().collect()
    }

    #[tokio::test(start_paused = true)]
    async fn event_takes_precedence_over_older_table() {
        let (before, name) = unwatched();
        let quarantine = Command::Quarantine {
            worker: name.clone(),
            ports: vec![Port::new("port", 40_003).unwrap()],
            reason: "in use".into(),
            by: Actor::Leader(LEADER),
        };
        let silent = [TimerKey::Silent(name.clone())];
        let quarantined = [TimerKey::Quarantine(name.clone(), 40_003)];
        for (command, timed) in [(adopted(&name), silent), (quarantine, quarantined)] {
            let (mut timers, mut table) = (leading(), before.clone());
            let events = change(&mut table, command);
            events.iter().for_each(|event| timers.on_event(event));
            timers.catch_up(&before);
            assert_eq!(keys(&timers), timed);
            // Without an event, the timers come from the table.
            let mut timers = leading();
            timers.catch_up(&table);
            assert_eq!(keys(&timers), timed);
        }
        // A removed worker gets no timer from an older table.
        let mut table = before.clone();
        change(&mut table, adopted(&name));
        let stale = table.clone();
        let remove = Command::RemoveWorker { name, force: None };
        let mut timers = leading();
        change(&mut table, remove).iter().for_each(|event| timers.on_event(event));
        timers.catch_up(&stale);
        assert_eq!(keys(&timers), []);
    }

    #[tokio::test(start_paused = true)]
    async fn allocation_is_overdue_a_fixed_time_after_its_stop_mark() {
        let ((mut state, _), name) = (unwatched(), make::instance("a"));
        change(
            &mut state,
            make::allocate(&[Claim { bound: true, ..make::claim("a", "w").count(1) }]),
        );
        let (token, mut timers) = (state.allocation(&name).unwrap().token, leading());
        let stop = Command::Stop {
            name: name.clone(),
            token,
            reason: String::new(),
            kind: Default::default(),
        };
        change(&mut state, stop).iter().for_each(|event| timers.on_event(event));
        let mut successor = leading();
        successor.catch_up(&state);
        assert_eq!(keys(&successor), [TimerKey::Overdue(name.clone())]);
        pass(&mut timers, OVERDUE_TIMEOUT.0 - 1).await;
        timers.on_event(&Event::Changed(state.allocation(&name).unwrap().clone()));
        assert!(!timers.is_due());
        pass(&mut timers, 1).await;
        let (_, command) = timers.take_due().remove(0);
        change(&mut state, command).iter().for_each(|event| timers.on_event(event));
        assert_eq!((state.overdue().count(), keys(&timers)), (1, Vec::new()));
    }

    #[tokio::test(start_paused = true)]
    async fn draining_server_is_overdue_only_a_fixed_time_after_its_holder_is_lost() {
        let (mut state, name) = (State::default(), make::instance("web.a"));
        let spec = make::with(make::spec(&[], &[80]), |s| s.identity = Some(make::booted("b1")));
        let (lease, slot) = (LeaseId(1), Some(make::instance("web")));
        let claim = make::claim("web.a", "w").gpus_alone(1);
        change(&mut state, make::grant_lease(10_000));
        change(&mut state, make::register("w", spec));
        change(
            &mut state,
            make::allocate(&[Claim { slot, lease: Some(lease), bound: true, ..claim }]),
        );
        let (token, mut timers) = (state.allocation(&name).unwrap().token, leading());

        let events = change(&mut state, make::stop("web.a", token, ""));
        events.iter().for_each(|event| timers.on_event(event));
        pass(&mut timers, 10 * OVERDUE_TIMEOUT.0).await;
        assert!(!timers.is_due());

        change(&mut state, make::revoke(lease)).iter().for_each(|event| timers.on_event(event));
        pass(&mut timers, OVERDUE_TIMEOUT.0 - 1).await;
        assert!(!timers.is_due());
        pass(&mut timers, 1).await;
        assert!(timers.is_due());
    }

    #[tokio::test(start_paused = true)]
    async fn allocation_is_not_overdue_during_its_grace() {
        let (mut state, _) = unwatched();
        let claim = Claim { bound: true, ..make::claim("a", "w").count(1) };
        let options =
            portwarden_table::RequestOptions { time: Some(Millis(1000)), ..Default::default() };
        change(&mut state, make::submit(&[claim], options));
        let (token, mut timers) =
            (state.allocation(&make::instance("a")).unwrap().token, leading());
        change(&mut state, make::stop("a", token, ""))
            .iter()
            .for_each(|event| timers.on_event(event));
        // The end of the time limit adds a grace to the earlier mark.
        for _ in 0..3 {
            let tick =
                Command::Tick { from: state.clock().now, elapsed: Millis(1000), under: LEADER };
            change(&mut state, tick).iter().for_each(|event| timers.on_event(event));
        }
        pass(&mut timers, portwarden_table::limits::GRACE_DEFAULT_MS + OVERDUE_TIMEOUT.0 - 1).await;
        assert!(!timers.is_due());
        pass(&mut timers, 1).await;
        assert!(timers.is_due());
    }

    #[tokio::test(start_paused = true)]
    async fn report_starts_missing_silence_timer() {
        let (mut state, name) = unwatched();
        let mut timers = leading();
        timers.agent_reported(state.worker(&name).unwrap());
        assert_eq!(keys(&timers), [], "it has no agent");
        change(&mut state, adopted(&name));
        timers.agent_reported(state.worker(&name).unwrap());
        assert_eq!(keys(&timers), [TimerKey::Silent(name)]);
    }

    #[test]
    fn follower_renews_no_lease() {
        assert_eq!(TimerQueue::default().renew(&lease(7, 1_000)), Renewal::Retry);
    }

    /// The timers and the table of a lost worker, for which a request waits on a lease that has
    /// just been extended.
    async fn away() -> (TimerQueue, State) {
        let (mut timers, mut state) = (leading(), State::default());
        let spec =
            WorkerSpec { identity: Some(make::booted("b")), ..make::spec(&[("s", 1, 1)], &[]) };
        let request = make::submit(&[make::claim("a", "w").count(1)], make::waiting(LeaseId(1)));
        for command in
            [make::grant_lease(30_000), make::register("w", spec), make::lose("w"), request]
        {
            apply(&mut state, &make::ORIGIN, &command).0.outcome.unwrap();
        }
        timers.catch_up(&state);
        pass(&mut timers, 30_000).await;
        let (key, _) = timers.take_due().remove(0);
        let mut present = state.clone();
        apply(&mut present, &make::ORIGIN, &make::find("w"));
        assert!(!timers.extend_if_away(&key, &present) && timers.extend_if_away(&key, &state));
        (timers, state)
    }

    #[tokio::test(start_paused = true)]
    async fn lease_of_a_request_is_extended_once_while_its_machine_is_away() {
        let (mut timers, state) = away().await;
        pass(&mut timers, Millis::from(AWAY_TIMEOUT).0 - 1).await;
        assert!(!timers.is_due());
        pass(&mut timers, 1).await;
        let (key, _) = timers.take_due().remove(0);
        assert!(!timers.extend_if_away(&key, &state));
    }

    #[tokio::test(start_paused = true)]
    async fn worker_stays_lost_until_its_extended_leases_are_renewed_or_over() {
        for is_renewed in [true, false] {
            let (mut timers, state) = away().await;
            let worker = state.worker(&make::worker("w")).unwrap();
            assert!(!timers.end_extensions(&worker.name));
            if is_renewed {
                assert_eq!(timers.renew(&lease(1, 30_000)), Renewal::Renewed);
            }
            pass(&mut timers, Millis::from(RETURN_TIMEOUT).0).await;
            assert_eq!(timers.end_extensions(&worker.name), is_renewed);
            assert_eq!(timers.is_due(), !is_renewed);
        }
    }
}
