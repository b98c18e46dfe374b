//! An index over a history for the replay: which requests, responses and events belong to each
//! revision, and which requests may have caused a revision that no response explains.

use std::collections::{BTreeMap, BTreeSet};

use portwarden_grpc::replay::{Request, Response};
use portwarden_proto::v1;
use portwarden_table::{Applied, Command, InstanceReport, Millis, State, apply};
use tonic::Status;

use super::super::inspect;
use crate::history::{End, History, Nanos, Op, Record};

/// The start of the advice that this version appends to a refusal, and the baseline of an upgrade
/// lacks. Any other addition is a difference: it can say that an allocation has ended.
const NEW_ADVICE: &str = "; if that server will not return";

/// Whether the request is a holder's release that states nothing about its instance. The leader
/// proposes it with `may_run` first, and again as it was sent once the GPUs are vacant.
pub fn is_unstated_release(op: &Op) -> bool {
    let Request::Release(request) = &op.request else { return false };
    let is_by_holder = matches!(request.authority, Some(v1::release_request::Authority::Token(_)));
    is_by_holder && !request.may_run && !request.now && request.exit_code.is_none()
}

/// Whether a release may have caused another revision than that of its response.
fn may_have_two_steps(op: &Op) -> bool {
    let End::Ok(Response::Release(response)) = &op.end else { return false };
    let has_waited = |held: &v1::Allocation| held.stop.is_some() && held.liveness.is_none();
    is_unstated_release(op) && response.allocation.as_ref().is_some_and(has_waited)
}

/// The second command of a release, if the state shows its first one, and the client has not
/// received the response of the first one in this state.
fn second_step(op: &Op, first: &Command, state: &State) -> Option<Command> {
    let has_returned = matches!(&op.end, End::Ok(Response::Release(response))
        if response.lingering && response.revision == state.revision.0);
    if !is_unstated_release(op) || has_returned {
        return None;
    }

    let mut second = first.clone();
    let (Command::Release { name, facts } | Command::ReleaseForGood { name, facts }) = &mut second
    else {
        return None;
    };
    facts.instance = InstanceReport::Unstated;
    state.allocation(name)?.is_released().then_some(second)
}

/// A history, indexed by revision. `usize` values are indexes into `history.ops`.
pub struct Facts<'a> {
    pub history: &'a History,
    /// For each request: its command, `None` for a read, or the error with which the request does
    /// not even parse.
    pub commands: Vec<Option<Result<Command, Status>>>,
    /// Writes by the revision of their response. At most one of them caused it; the others are
    /// repeats.
    pub writes: BTreeMap<u64, Vec<usize>>,
    /// Reads by the revision of their response, including stale reads.
    pub reads: BTreeMap<u64, Vec<usize>>,
    /// Responses without a revision, in order of the start of their request. Each comes with the
    /// first revision that may have produced it.
    pub without_revision: Vec<(usize, u64)>,
    /// The same for stale reads, in order of the minimum revision that the client asked for.
    pub stale: Vec<(usize, u64)>,
    /// Writes that may have been executed without a recorded response, by their subject
    /// ([`subjects`]).
    pub unknown: BTreeMap<String, Vec<usize>>,
    /// The watch events of each revision.
    pub events: BTreeMap<u64, Vec<v1::WatchEvent>>,
    /// Allocations by the revision of their last change, from any response or event.
    pub seen: BTreeMap<u64, Vec<v1::Allocation>>,
    /// The names that each revision granted, as far as any response or event shows them.
    pub granted: BTreeMap<u64, BTreeSet<String>>,
    /// The tokens of all known grants by name and uid.
    grants: BTreeMap<(String, String), BTreeSet<u64>>,
    /// Names for which a client may have sent a successful release.
    freed: BTreeSet<String>,
    /// The earliest time at which a response or event proves that a revision exists. The request
    /// that caused the revision began before.
    proven_at: BTreeMap<u64, Nanos>,
    /// The time from which an operator has tried to raise the feature level, and the new level.
    raise: Option<(Nanos, u32)>,
    /// The highest revision in the history.
    pub last: u64,
}

impl<'a> Facts<'a> {
    pub fn new(history: &'a History) -> Facts<'a> {
        let within = Millis(history.header.confirm_within_ms);
        let command = |op: &Op| op.request.command(within).transpose();
        let mut facts = Facts {
            history,
            commands: history.ops.iter().map(command).collect(),
            writes: BTreeMap::new(),
            reads: BTreeMap::new(),
            without_revision: Vec::new(),
            stale: Vec::new(),
            unknown: BTreeMap::new(),
            events: inspect::events_by_revision(history),
            seen: BTreeMap::new(),
            granted: BTreeMap::new(),
            grants: BTreeMap::new(),
            freed: BTreeSet::new(),
            proven_at: BTreeMap::new(),
            raise: history.records.iter().find_map(|record| match record {
                Record::RaisesLevel { at, level } => Some((*at, *level)),
                _ => None,
            }),
            last: 0,
        };
        for (at, op) in history.ops.iter().enumerate() {
            facts.add_op(at, op);
        }
        let answered = facts.writes.keys().chain(facts.reads.keys()).chain(facts.events.keys());
        facts.last = answered.max().copied().unwrap_or(0);
        for held in inspect::all_allocations(history) {
            facts.add_seen(held);
        }
        facts.set_proven_times();
        facts.bound_without_revision();
        facts.stale.sort_by_key(|(_, min)| *min);
        facts
    }

    /// Files one request under its revision, or under the responses without one.
    fn add_op(&mut self, at: usize, op: &Op) {
        let write = inspect::is_write(&op.request);
        let revision = match &op.end {
            End::Ok(response) => inspect::revision(response),
            _ => None,
        };
        match (&op.end, revision) {
            (End::Ok(_), Some(revision)) => {
                let places = if write { &mut self.writes } else { &mut self.reads };
                places.entry(revision).or_default().push(at);
            }
            (End::Ok(Response::KeepAlive(r)), _) if r.renewals.iter().any(|r| r.ttl_ms == 0) => {}
            (End::Ok(_) | End::Refused { .. }, _) => match inspect::stale(&op.request) {
                Some(min) => self.stale.push((at, min)),
                None => self.without_revision.push((at, 0)),
            },
            (End::Fail | End::Unknown, _) => {}
        }
        let in_doubt =
            op.end == End::Unknown || (op.repeats && op.end != End::Fail) || may_have_two_steps(op);
        if let Request::Release(request) = &op.request
            && op.end != End::Fail
        {
            self.freed.insert(request.name.clone());
        }
        if write && in_doubt {
            for subject in subjects(&op.request) {
                self.unknown.entry(subject).or_default().push(at);
            }
        }
    }

    /// Adds an allocation from a response or an event.
    fn add_seen(&mut self, held: &v1::Allocation) {
        let (name, uid) = (held.name.clone(), held.uid.clone());
        self.granted.entry(held.first_token).or_default().insert(name.clone());
        self.grants.entry((name, uid)).or_default().insert(held.first_token);
        let seen = self.seen.entry(held.version).or_default();
        let held = inspect::of_version(held);
        if !seen.contains(&held) {
            seen.push(held);
        }
    }

    /// True if a request without a definite outcome may have caused this revision, although no
    /// watch delivered it. A successful `Allocate` leaves an allocation behind. Either the history
    /// shows that allocation, or it must have had a way to end unseen.
    pub fn may_have_caused(&self, at: usize, revision: u64) -> bool {
        let op = self.op(at);
        let (Request::Allocate(request) | Request::Ensure(request)) = &op.request else {
            return true;
        };
        // A waiting request can leave the queue unseen.
        request.wait_lease != 0
            || request.claims.iter().all(|claim| {
                let of_it = self.grants.get(&(claim.name.clone(), claim.uid.clone()));
                let seen = of_it.is_some_and(|tokens| tokens.contains(&revision));
                let elsewhere = of_it.is_some() && !op.repeats;
                let ends_alone = claim.lease != 0 || (!claim.bound && claim.confirm_within_ms != 0);
                seen || (!elsewhere && (ends_alone || self.freed.contains(&claim.name)))
            })
    }

    /// Fills `proven_at`, from the last revision to the first, because a later revision proves all
    /// earlier ones.
    fn set_proven_times(&mut self) {
        let ops = &self.history.ops;
        let ended = |places: &Vec<usize>| places.iter().map(|at| ops[*at].returned).min();
        let mut proven_at: BTreeMap<u64, Nanos> = BTreeMap::new();
        for (revision, places) in self.writes.iter().chain(&self.reads) {
            let ended = ended(places).unwrap_or(Nanos::MAX);
            proven_at.entry(*revision).and_modify(|at| *at = ended.min(*at)).or_insert(ended);
        }
        for (at, message) in self.history.streams.iter().flat_map(|stream| &stream.messages) {
            for event in &message.events {
                proven_at
                    .entry(event.revision)
                    .and_modify(|proven_at| *proven_at = (*at).min(*proven_at))
                    .or_insert(*at);
            }
        }
        let mut earliest = Nanos::MAX;
        for at in proven_at.values_mut().rev() {
            earliest = earliest.min(*at);
            *at = earliest;
        }
        self.proven_at = proven_at;
    }

    /// The earliest time at which the history proves that the revision exists; [`Nanos::MAX`] if it
    /// never does.
    pub fn exists_by(&self, revision: u64) -> Nanos {
        self.proven_at.range(revision..).next().map_or(Nanos::MAX, |(_, at)| *at)
    }

    /// Sets the first possible revision of each response without one: the highest revision that
    /// another request had returned before this request began.
    fn bound_without_revision(&mut self) {
        let ops = &self.history.ops;
        let fixed = self.writes.iter().chain(&self.reads);
        let mut ended: Vec<(Nanos, u64)> = fixed
            .flat_map(|(revision, places)| places.iter().map(move |at| (*at, *revision)))
            .filter(|(at, _)| inspect::stale(&ops[*at].request).is_none())
            .map(|(at, revision)| (ops[at].returned, revision))
            .collect();
        ended.sort_unstable();
        let mut ended = ended.into_iter().peekable();
        let mut least = 0;
        for (at, from) in &mut self.without_revision {
            while let Some((_, revision)) =
                ended.next_if(|(ended_at, _)| *ended_at < ops[*at].invoked)
            {
                least = least.max(revision);
            }
            *from = least;
        }
    }

    /// The table before the first recorded request. With TLS, the run has already created the
    /// access token of the schedulers.
    pub fn first_table(&self) -> State {
        let level = self.history.records.iter().find_map(|record| match record {
            Record::FirstLevel { level, .. } => Some(*level),
            _ => None,
        });
        let empty = level.map_or_else(State::default, State::at_level);
        if self.history.ops.iter().any(|op| op.caller == inspect::ADMIN) {
            apply_to_copy(&empty, inspect::ADMIN, &inspect::create_token()).1
        } else {
            empty
        }
    }

    /// The command that raises the feature level, if it may have caused the next revision.
    pub fn level_raise(&self, state: &State) -> Option<Command> {
        let (began, level) = self.raise?;
        let may_be_cause =
            state.feature_level < level && began <= self.exists_by(state.revision.0 + 1);
        may_be_cause.then_some(Command::SetFeatureLevel { level })
    }

    pub fn op(&self, at: usize) -> &Op {
        &self.history.ops[at]
    }

    /// The response that the model gives to a request in this state, the state after it, and the
    /// watch events.
    pub fn outcome(
        &self,
        at: usize,
        state: &State,
    ) -> (Result<Response, Status>, State, EventList) {
        let op = self.op(at);
        match &self.commands[at] {
            None => (op.request.read(state), state.clone(), EventList::default()),
            Some(Err(status)) => (Err(status.clone()), state.clone(), EventList::default()),
            Some(Ok(command)) => {
                let second = second_step(op, command, state);
                let command = second.as_ref().unwrap_or(command);
                let (applied, after, events) = apply_to_copy(state, &op.caller, command);
                (op.request.answer(applied, &after), after, events)
            }
        }
    }

    /// True if this response equals the recorded one, apart from timestamps.
    pub fn matches_recorded(&self, at: usize, answer: &Result<Response, Status>) -> bool {
        match (&self.op(at).end, answer) {
            (End::Ok(recorded), Ok(answer)) => {
                inspect::response_without_times(recorded) == inspect::response_without_times(answer)
            }
            (End::Refused { code, message, .. }, Err(status)) => {
                let is_same = status
                    .message()
                    .strip_prefix(message.as_str())
                    .is_some_and(|added| added.is_empty() || added.starts_with(NEW_ADVICE));
                *code == status.code() as i32 && is_same
            }
            _ => false,
        }
    }
}

/// The events of one change, in the form that a watch delivers.
pub type EventList = Vec<v1::WatchEvent>;

/// Applies a command to a copy of the state. Returns the result, the new state and the watch
/// events. `caller` is empty for a command of the leader.
pub fn apply_to_copy(
    state: &State,
    caller: &str,
    command: &Command,
) -> (Applied, State, EventList) {
    let mut after = state.clone();
    let (applied, events) = apply(&mut after, &inspect::origin(caller), command);
    let shown = inspect::watch_events(&events, caller, &after);
    dispatch_silently(&mut after);
    (applied, after, shown.iter().map(inspect::event_without_times).collect())
}

/// Serves the queue, as each node does after each command, up to the next step that has a revision.
fn dispatch_silently(state: &mut State) {
    while state.needs_dispatch() {
        let mut next = state.clone();
        apply(&mut next, &inspect::origin(""), &Command::Dispatch);
        if next.revision != state.revision {
            return;
        }
        *state = next;
    }
}

/// The subjects of a write: the instances, worker or lease that it can change. The replay uses them
/// to find the write that belongs to an event.
pub fn subjects(request: &Request) -> Vec<String> {
    let instance = |name: &str| vec![format!("instance {name}")];
    let worker = |name: &str| vec![format!("worker {name}")];
    match request {
        Request::Allocate(r) | Request::Ensure(r) => {
            r.claims.iter().map(|claim| format!("instance {}", claim.name)).collect()
        }
        Request::Confirm(r) => instance(&r.name),
        Request::Collect(r) => instance(&r.name),
        Request::Attach(r) => instance(&r.name),
        Request::TakeOver(r) => instance(&r.name),
        Request::Release(r) => instance(&r.name),
        Request::Stop(r) | Request::Unlist(r) => instance(&r.name),
        Request::ReportConflict(r) => instance(&r.name),
        Request::UpdateAllocation(r) => instance(&r.name),
        Request::Cancel(r) => r.claims.iter().flat_map(|claim| instance(&claim.name)).collect(),
        Request::SetQuota(_) => vec!["a quota".into()],
        Request::GrantLease(_) => vec!["a new lease".into()],
        Request::RevokeLease(r) => vec![format!("lease {}", r.id)],
        Request::Register(r) => worker(&r.name),
        Request::Update(r) => worker(&r.name),
        Request::SetPhase(r) => worker(&r.name),
        Request::Remove(r) => worker(&r.name),
        Request::Quarantine(r) => worker(&r.worker),
        Request::LiftQuarantine(r) => worker(&r.worker),
        _ => Vec::new(),
    }
}

/// The subject of a read, in the form of [`subjects`]. Empty for listings.
pub fn subject_of_read(request: &Request) -> String {
    match request {
        Request::Get(r) => format!("instance {}", r.name),
        Request::GetWorker(r) => format!("worker {}", r.name),
        Request::GetLease(r) => format!("lease {}", r.id),
        _ => String::new(),
    }
}

/// The subjects of watch events, in the form of [`subjects`].
pub fn subjects_of_events(events: &[v1::WatchEvent]) -> BTreeSet<String> {
    let of = |event: &v1::WatchEvent| {
        let instance = event.allocation.as_ref().map(|a| format!("instance {}", a.name));
        let worker = event.worker.as_ref().map(|w| format!("worker {}", w.name));
        let lease = event.lease.as_ref().map(|lease| match event.r#type.as_str() {
            "lease_granted" => "a new lease".to_string(),
            _ => format!("lease {}", lease.id),
        });
        let other = match event.r#type.as_str() {
            "cancelled" => Some(format!("instance {}", event.reason)),
            "quota" => Some("a quota".into()),
            _ => None,
        };
        let waiting = event.waiting.iter().flat_map(|request| &request.names);
        let waiting: Vec<_> = waiting.map(|name| format!("instance {name}")).collect();
        [instance, worker, lease, other].into_iter().flatten().chain(waiting)
    };
    events.iter().flat_map(of).collect()
}
