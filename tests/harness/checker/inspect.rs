//! Helpers that extract facts from recorded requests, responses and watch events, whatever their
//! type.
//!
//! The rules use them to ask the same question of every operation: which allocations does this
//! response contain, at which revision, and which requests may have ended an allocation?

use std::collections::BTreeMap;
use std::sync::Arc;

use portwarden_grpc::replay::{self, Request, Response};
use portwarden_identity::{Principal, Role, Scope};
use portwarden_proto::v1;
use portwarden_table::{Command, Event, Origin, State};
use v1::port_request::Ports;

use crate::history::{End, History, Nanos, Op};

/// The callers of a run with TLS whose name is also their role. All other callers are schedulers.
pub const ADMIN: &str = "admin";
pub const SCHEDULER: &str = "scheduler";
/// Workers with a real agent, in runs that have them.
pub const REAL_WORKERS: [&str; 2] = ["real0", "real1"];
/// A worker that only the workload `replicas` uses. It has no agent, no quarantines and no waiting
/// requests, so its allocations alone decide whether a claim fits.
pub const SMALL_WORKER: &str = "small";

/// The caller with this name, or `None` for an empty name.
pub fn principal(caller: &str) -> Option<Arc<Principal>> {
    let role = Role::from_name(caller).unwrap_or(Role::Scheduler);
    Principal::new(caller, role, Scope::default()).ok().map(Arc::new)
}

/// The origin of a command from this caller. The name is empty for commands of the leader, and
/// without TLS.
pub fn origin(caller: &str) -> Origin {
    Origin { caller: principal(caller), ..Origin::default() }
}

/// The command that creates the access token of the schedulers. The hash is not the real one: no
/// recorded response depends on it.
pub fn create_token() -> Command {
    let principal = principal(SCHEDULER).expect("a role");
    Command::CreateAccessToken { principal, hash: [0; 32], expires_at: None, bootstrap: false }
}

/// The events of a change by this caller, in the form that watchers receive. `table` is the table
/// after the change.
pub fn watch_events(events: &[Event], caller: &str, table: &State) -> Vec<v1::WatchEvent> {
    let mut shown = replay::watch_events(events, table.revision, table);
    shown.iter_mut().for_each(|event| event.by = caller.into());
    shown
}

/// The allocations that a response contains, in the state that they had when the node created the
/// response. Responses to requests that ended an allocation return none.
pub fn allocations(response: &Response) -> &[v1::Allocation] {
    match response {
        Response::Allocate(r) => &r.allocations,
        Response::Confirm(r) => r.allocation.as_slice(),
        Response::Ensure(r) => r.allocation.as_slice(),
        Response::Attach(r) | Response::Collect(r) => r.allocation.as_slice(),
        Response::TakeOver(r) => r.allocation.as_slice(),
        Response::Stop(r) | Response::Unlist(r) => r.allocation.as_slice(),
        Response::ReportConflict(r) if !r.reclaimed => r.allocation.as_slice(),
        Response::UpdateAllocation(r) => r.allocation.as_slice(),
        Response::Get(r) => r.allocation.as_slice(),
        Response::List(r) => &r.allocations,
        Response::Await(r) => &r.allocations,
        _ => &[],
    }
}

/// Like [`allocations`], but includes an allocation that the request has ended.
pub fn current_or_ended(response: &Response) -> &[v1::Allocation] {
    match response {
        Response::Release(r) => r.allocation.as_slice(),
        Response::ReportConflict(r) => r.allocation.as_slice(),
        response => allocations(response),
    }
}

pub fn claims(request: &Request) -> &[v1::Claim] {
    match request {
        Request::Allocate(r) | Request::Ensure(r) => &r.claims,
        _ => &[],
    }
}

/// The number of ports that a claim asks for.
pub fn port_count(claim: &v1::Claim) -> usize {
    let of = |request: &v1::PortRequest| match &request.ports {
        Some(Ports::Count(count) | Ports::Contiguous(count)) => *count as usize,
        Some(Ports::Specific(_)) => 1,
        None => 0, // the cluster refuses such a request
    };
    claim.ports.iter().map(of).sum()
}

/// The first request with each claim, by the name and the uid of the claim.
pub fn first_requests(history: &History) -> BTreeMap<(&str, &str), &Op> {
    let mut first = BTreeMap::new();
    for op in &history.ops {
        for claim in claims(&op.request) {
            first.entry((claim.name.as_str(), claim.uid.as_str())).or_insert(op);
        }
    }
    first
}

/// The waiting requests that a response contains.
pub fn waiting(response: &Response) -> &[v1::WaitingRequest] {
    match response {
        Response::Allocate(r) => r.waiting.as_slice(),
        Response::Await(r) => r.waiting.as_slice(),
        Response::UpdateAllocation(r) => r.waiting.as_slice(),
        Response::ListQueue(r) => &r.requests,
        _ => &[],
    }
}

/// The table revision of a response. Only keepalives have none: leases are renewed outside the
/// table.
pub fn revision(response: &Response) -> Option<u64> {
    Some(match response {
        Response::Allocate(r) => r.revision,
        Response::Confirm(r) => r.revision,
        Response::Ensure(r) => r.revision,
        Response::Attach(r) | Response::Collect(r) => r.revision,
        Response::TakeOver(r) => r.revision,
        Response::Release(r) => r.revision,
        Response::Stop(r) | Response::Unlist(r) => r.revision,
        Response::ReportConflict(r) => r.revision,
        Response::UpdateAllocation(r) => r.revision,
        Response::GrantLease(r) => r.revision,
        Response::RevokeLease(r) => r.revision,
        Response::Register(r)
        | Response::Update(r)
        | Response::SetPhase(r)
        | Response::Quarantine(r)
        | Response::LiftQuarantine(r)
        | Response::GetWorker(r) => r.revision,
        Response::Remove(r) => r.revision,
        Response::Get(r) => r.revision,
        Response::List(r) => r.revision,
        Response::GetLease(r) => r.revision,
        Response::Cancel(r) => r.revision,
        Response::SetQuota(r) => r.revision,
        Response::Await(r) => r.revision,
        Response::ListQueue(r) => r.revision,
        Response::KeepAlive(_) => return None,
    })
}

/// For a read that accepts a stale copy: the minimum revision that it asked for. `None` for
/// linearizable reads and for writes.
pub fn stale(request: &Request) -> Option<u64> {
    let read = match request {
        Request::Get(r) => r.read.as_ref(),
        Request::List(r) => r.read.as_ref(),
        Request::GetWorker(r) => r.read.as_ref(),
        Request::GetLease(r) => r.read.as_ref(),
        Request::ListQueue(r) => r.read.as_ref(),
        _ => None,
    };
    read.filter(|read| read.stale).map(|read| read.min_revision)
}

/// True if the request can change the table.
pub fn is_write(request: &Request) -> bool {
    !matches!(
        request,
        Request::Get(_)
            | Request::List(_)
            | Request::GetWorker(_)
            | Request::GetLease(_)
            | Request::KeepAlive(_)
            | Request::Await(_)
            | Request::ListQueue(_)
    )
}

/// The allocation without its timestamps. They come from the clock of the leader, which the model
/// does not have.
pub fn without_times(allocation: &v1::Allocation) -> v1::Allocation {
    let mut allocation = allocation.clone();
    clear_times(&mut allocation);
    allocation
}

/// The part of an allocation that its version determines. A stop mark, an update, a notice and
/// loopback ports do not change the version.
pub fn of_version(allocation: &v1::Allocation) -> v1::Allocation {
    v1::Allocation {
        stop: None,
        time_ms: 0,
        priority: 0,
        notice: String::new(),
        worker_lost: false,
        loopback_ports: Vec::new(),
        ..without_times(allocation)
    }
}

/// The event without its timestamps.
pub fn event_without_times(event: &v1::WatchEvent) -> v1::WatchEvent {
    let mut event = v1::WatchEvent { at_ms: 0, ..event.clone() };
    event.allocation.iter_mut().for_each(clear_times);
    event.waiting.iter_mut().for_each(clear_request_times);
    event
}

/// The response without its timestamps.
pub fn response_without_times(response: &Response) -> Response {
    let mut response = response.clone();
    match &mut response {
        Response::Allocate(v1::AllocateResponse { allocations, waiting, .. })
        | Response::Await(v1::AwaitResponse { allocations, waiting, .. }) => {
            allocations.iter_mut().for_each(clear_times);
            waiting.iter_mut().for_each(clear_request_times);
        }
        Response::ListQueue(r) => {
            for request in &mut r.requests {
                clear_request_times(request);
                // These describe the reader, and the reads of the model have no caller.
                (request.mine, request.foreign) = (false, false);
            }
        }
        Response::Confirm(r) => r.allocation.iter_mut().for_each(clear_times),
        Response::Ensure(r) => r.allocation.iter_mut().for_each(clear_times),
        Response::Attach(r) | Response::Collect(r) => r.allocation.iter_mut().for_each(clear_times),
        Response::TakeOver(r) => r.allocation.iter_mut().for_each(clear_times),
        Response::Release(r) => r.allocation.iter_mut().for_each(clear_times),
        Response::Stop(r) | Response::Unlist(r) => r.allocation.iter_mut().for_each(clear_times),
        Response::ReportConflict(r) => r.allocation.iter_mut().for_each(clear_times),
        Response::UpdateAllocation(r) => {
            r.allocation.iter_mut().for_each(clear_times);
            r.waiting.iter_mut().for_each(clear_request_times);
        }
        Response::Get(r) => r.allocation.iter_mut().for_each(clear_times),
        Response::List(r) => r.allocations.iter_mut().for_each(clear_times),
        _ => {}
    }
    response
}

/// The remaining time is that of the moment in which the node sent the message, which can be after
/// later ticks. The facts follow from the other fields.
fn clear_times(allocation: &mut v1::Allocation) {
    (allocation.state, allocation.fills_slot, allocation.discovery) = (None, None, None);
    allocation.remaining_ms = None;
    (allocation.granted_at_ms, allocation.changed_at_ms) = (0, 0);
    allocation.stop.iter_mut().for_each(|stop| stop.at_ms = 0);
    allocation.unhealthy.iter_mut().for_each(|mark| mark.at_ms = 0);
}

/// The reason contains durations.
fn clear_request_times(request: &mut v1::WaitingRequest) {
    (request.queued_at_ms, request.starts_in_ms, request.reason) = (0, None, String::new());
}

/// The events of each revision, merged from all watches without a filter.
pub fn events_by_revision(history: &History) -> BTreeMap<u64, Vec<v1::WatchEvent>> {
    let mut all: BTreeMap<u64, Vec<v1::WatchEvent>> = BTreeMap::new();
    for stream in history.streams.iter().filter(|stream| stream.worker.is_empty()) {
        for (revision, events) in complete_revisions(&stream.messages) {
            all.entry(revision).or_insert(events);
        }
    }
    all
}

/// The events of one watch, grouped by revision. A revision whose last message did not arrive is
/// left out, because its events may be incomplete.
pub fn complete_revisions(
    messages: &[(Nanos, v1::WatchResponse)],
) -> BTreeMap<u64, Vec<v1::WatchEvent>> {
    let mut by_revision: BTreeMap<u64, Vec<v1::WatchEvent>> = BTreeMap::new();
    let mut complete = 0;
    for (_, message) in messages {
        for event in &message.events {
            by_revision.entry(event.revision).or_default().push(event_without_times(event));
        }
        complete = complete.max(message.revision);
    }
    by_revision.retain(|revision, _| *revision <= complete);
    by_revision
}

/// Every allocation in any response or watch event of the history, including stale reads and
/// allocations that had just ended.
pub fn all_allocations(history: &History) -> impl Iterator<Item = &v1::Allocation> {
    let answered = history.ops.iter().filter_map(|op| match &op.end {
        End::Ok(response) => Some(response),
        _ => None,
    });
    let answered = answered.flat_map(current_or_ended);
    answered.chain(all_events(history).filter_map(|event| event.allocation.as_ref()))
}

/// The events of all watches.
pub fn all_events(history: &History) -> impl Iterator<Item = &v1::WatchEvent> {
    let messages = history.streams.iter().flat_map(|stream| &stream.messages);
    messages.flat_map(|(_, message)| &message.events)
}

/// An allocation in the response of a linearizable request. The allocation was in this state at
/// some moment between the start and the end of the request.
pub struct Observation<'a> {
    pub op: &'a Op,
    pub allocation: &'a v1::Allocation,
}

/// All observations in a history. Responses to stale reads are left out.
pub fn observations(history: &History) -> impl Iterator<Item = Observation<'_>> {
    history.ops.iter().filter(|op| stale(&op.request).is_none()).flat_map(|op| {
        let seen = match &op.end {
            End::Ok(response) => allocations(response),
            _ => &[],
        };
        seen.iter().map(move |allocation| Observation { op, allocation })
    })
}

/// True if the request may have taken resources from this allocation: a release, a conflict report,
/// or the forced removal of its worker. A request without a definite outcome counts; one that
/// certainly failed does not.
pub fn may_free(op: &Op, allocation: &v1::Allocation) -> bool {
    use v1::release_request::Authority;
    if op.end == End::Fail {
        return false;
    }
    match &op.request {
        Request::Release(r) if r.name == allocation.name => match &r.authority {
            Some(Authority::Token(token)) => *token == allocation.token,
            Some(Authority::Force(_)) => true,
            None => false,
        },
        Request::ReportConflict(r) => r.name == allocation.name && r.token == allocation.token,
        Request::Remove(r) => r.name == allocation.worker && r.force.is_some(),
        _ => false,
    }
}

/// Workers that have a real agent, or were registered with the identity of one. The leader can
/// reclaim their allocations on evidence from the agent.
pub fn workers_with_agents(history: &History) -> std::collections::BTreeSet<String> {
    let registered = history.ops.iter().filter_map(|op| match &op.request {
        Request::Register(r) => Some(r),
        _ => None,
    });
    registered
        .filter(|r| r.spec.as_ref().is_some_and(|spec| spec.identity.is_some()))
        .map(|r| r.name.clone())
        .chain(REAL_WORKERS.map(String::from))
        .collect()
}
