//! Rule `NoDoubleGrant`: two allocations never hold the same port, GPU memory, name or slot at the
//! same time, a retry creates no second allocation, and a grant has one runner.
//!
//! The rule needs neither revisions nor a model. For each grant it computes the time span in which
//! the grant *certainly* held its resources, and then looks for spans that contradict each other:
//!
//! - A name and a first token identify one grant, and its ports change only by swaps, which are
//!   counted. So between two responses that show the same grant with the same swap count, the grant
//!   held these ports all the time. The span starts at the end of the first request that saw the
//!   grant, and lasts until the start of the last one.
//! - If neither a confirm deadline nor an agent can end the grant, the span lasts longer: until a
//!   client starts a request that may end it, or until its lease may expire.
//! - Spans of two grants on the same port, name or slot must not overlap. Spans on the same GPU
//!   must fit into its memory together.
//! - A grant leaves its slot when it is asked to end. On a worker with an agent it can be lost, and
//!   then shares the slot with its replacement. The two are never both ready.
//!
//! In runs with real instances the history also contains the sockets of their processes. While a
//! port certainly belongs to one allocation, no process of another allocation may listen on it,
//! unless an operator released that one by force.
//!
//! The rule takes O(n log n) time.

use std::collections::{BTreeMap, BTreeSet};

use portwarden_grpc::replay::Request;
use portwarden_proto::v1;

use super::{expiry, inspect};
use crate::history::{End, History, Nanos, Op, Record};

/// How late the test harness may notice that a process has ended: 300 ms.
pub const SOCKET_SLACK: Nanos = 300_000_000;

/// A time span in which a grant certainly held one resource.
#[derive(Debug, Clone, PartialEq)]
struct Span {
    from: Nanos,
    until: Nanos,
    name: String,
    token: u64,
    /// GPU memory that the grant holds; 0 for other resources.
    bytes: u64,
    exclusive: bool,
}

/// A resource that a grant can hold. Ports and GPUs have the name of their worker.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Resource {
    Port(String, u32),
    Gpu(String, u32),
    Name(String),
    /// A slot, among the grants that cannot be lost because their workers have no agent.
    Slot(String),
    /// A slot, among the grants that are ready.
    ServedSlot(String),
}

/// Returns a description of each resource that was held twice.
pub fn check(history: &History) -> Vec<String> {
    let spans = spans(history);
    let usable = usable(history);
    let mut broken = Vec::new();
    for (resource, spans) in &spans {
        match resource {
            Resource::Port(worker, port) => {
                broken.extend(overlaps(&format!("port {port} of {worker}"), spans));
            }
            Resource::Gpu(worker, index) => {
                let usable = usable.get(resource).copied();
                broken.extend(overcommitted(&format!("GPU {index} of {worker}"), spans, usable));
            }
            Resource::Name(name) => broken.extend(overlaps(&format!("the name {name}"), spans)),
            Resource::Slot(slot) | Resource::ServedSlot(slot) => {
                broken.extend(overlaps(&format!("slot {slot}"), spans));
            }
        }
    }
    broken.extend(sockets(history, &spans));
    broken.extend(granted_again(history));
    broken.extend(collected_again(history));
    broken
}

/// Finds grants that two runners have collected. Each of them would start a program.
fn collected_again(history: &History) -> Vec<String> {
    let mut runners = BTreeMap::new();
    let mut broken = Vec::new();
    for op in &history.ops {
        let (Request::Collect(request), End::Ok(_)) = (&op.request, &op.end) else { continue };
        let v1::CollectRequest { name, token, runner, .. } = request;
        if *runners.entry((name, token)).or_insert(runner) != runner {
            broken.push(format!("op {} gave {name} (token {token}) to a second runner", op.id));
        }
    }
    broken
}

/// Finds claims that were granted more than once.
fn granted_again(history: &History) -> Vec<String> {
    // An incomplete history can span a `recover`, which replaces all tokens.
    if !history.header.complete {
        return Vec::new();
    }

    let mut grants: BTreeMap<(&str, &str), BTreeSet<u64>> = BTreeMap::new();
    for held in inspect::all_allocations(history) {
        grants.entry((&held.name, &held.uid)).or_default().insert(held.first_token);
    }

    let mut broken = Vec::new();
    for ((name, uid), op) in inspect::first_requests(history) {
        if let Some(tokens) = grants.get(&(name, uid))
            && tokens.len() > 1
        {
            broken.push(format!("claim {name} of op {} has the grants {tokens:?}", op.id));
        }
    }
    broken
}

/// The possible causes for the end of a grant in one history.
struct Ends<'a> {
    with_agents: BTreeSet<String>,
    ops: BTreeMap<&'a str, Vec<&'a Op>>,
    leases: BTreeMap<u64, (Nanos, u64)>,
}

impl<'a> Ends<'a> {
    fn new(history: &'a History) -> Self {
        Ends {
            with_agents: inspect::workers_with_agents(history),
            ops: ending_ops(history),
            leases: expiry::lease_lives(history),
        }
    }

    /// The earliest time at which an allocation in this state may lose a resource; 0 for any time.
    fn earliest(&self, held: &v1::Allocation, resource: &Resource) -> Nanos {
        let is_slot = matches!(resource, Resource::Slot(_) | Resource::ServedSlot(_));
        let may_leave_slot = is_slot && (held.preemptible || held.time_ms != 0);
        let has_agent = self.with_agents.contains(&held.worker);
        if held.phase() != v1::Phase::Bound || has_agent || may_leave_slot {
            return 0;
        }

        let expires = match self.leases.get(&held.lease) {
            _ if held.lease == 0 => Nanos::MAX,
            Some((until, _)) => *until,
            None => 0,
        };
        let ops = self.ops.get(held.name.as_str()).into_iter().flatten();
        let ending = ops.filter(|op| match op.request {
            Request::Stop(_) | Request::UpdateAllocation(_) => is_slot,
            _ => ends(op, held),
        });
        ending.map(|op| op.invoked).fold(expires, Nanos::min)
    }
}

/// The spans of all grants, for each resource in order of their start. Spans that are empty are
/// left out: a grant that only one response shows proves nothing.
fn spans(history: &History) -> BTreeMap<Resource, Vec<Span>> {
    let ends = Ends::new(history);
    let mut held: BTreeMap<(Resource, String, u64, u32), Span> = BTreeMap::new();
    for inspect::Observation { op, allocation } in inspect::observations(history) {
        let has_agent = ends.with_agents.contains(&allocation.worker);
        for (resource, bytes, exclusive) in resources(allocation, has_agent) {
            let until = ends.earliest(allocation, &resource).max(op.invoked);
            let (name, token) = (allocation.name.clone(), allocation.first_token);
            let key = (resource, name.clone(), token, allocation.swaps);
            let span = Span { from: op.returned, until, name, token, bytes, exclusive };
            let known = held.entry(key).or_insert(span);
            known.from = known.from.min(op.returned);
            known.until = known.until.max(until);
        }
    }
    let mut by_resource: BTreeMap<Resource, Vec<Span>> = BTreeMap::new();
    for ((resource, ..), span) in held.into_iter().filter(|(_, span)| span.from < span.until) {
        by_resource.entry(resource).or_default().push(span);
    }
    by_resource.values_mut().for_each(|spans| spans.sort_by_key(|span| span.from));
    by_resource
}

/// The resources of an allocation, each with its GPU memory in bytes and whether it is
/// exclusive.
fn resources(
    allocation: &v1::Allocation,
    has_agent: bool,
) -> impl Iterator<Item = (Resource, u64, bool)> + '_ {
    let worker = &allocation.worker;
    let is_asked_to_end =
        allocation.stop.as_ref().is_some_and(|stop| stop.cause() != v1::stop::Cause::Unlisted);

    let mut whole = vec![Resource::Name(allocation.name.clone())];
    whole.extend(allocation.ports.iter().map(|port| Resource::Port(worker.clone(), port.number)));
    if !allocation.slot.is_empty() && !is_asked_to_end && !has_agent {
        whole.push(Resource::Slot(allocation.slot.clone()));
    }
    let is_ready = allocation.confirmed && !allocation.is_starting();
    if !allocation.slot.is_empty() && is_ready && allocation.stop.is_none() {
        whole.push(Resource::ServedSlot(allocation.slot.clone()));
    }

    let whole = whole.into_iter().map(|resource| (resource, 0, true));
    whole.chain(allocation.gpus.iter().map(move |gpu| {
        (Resource::Gpu(worker.clone(), gpu.index), gpu.memory_bytes, gpu.exclusive)
    }))
}

/// For each allocation name: the requests after which its resources may have changed hands. Besides
/// releases, these are requests that attach a lease, because from then on a timer can end the
/// allocation. A stop or a new time limit can vacate its slot.
fn ending_ops(history: &History) -> BTreeMap<&str, Vec<&Op>> {
    let mut ending_ops: BTreeMap<&str, Vec<&Op>> = BTreeMap::new();
    let mut removals = Vec::new();
    for op in history.ops.iter().filter(|op| op.end != End::Fail) {
        match &op.request {
            Request::Release(r) => ending_ops.entry(&r.name).or_default().push(op),
            Request::ReportConflict(r) => ending_ops.entry(&r.name).or_default().push(op),
            Request::Confirm(r) if r.lease != 0 => ending_ops.entry(&r.name).or_default().push(op),
            Request::TakeOver(r) => ending_ops.entry(&r.name).or_default().push(op),
            Request::Attach(r) if r.lease != 0 => ending_ops.entry(&r.name).or_default().push(op),
            Request::Stop(r) => ending_ops.entry(&r.name).or_default().push(op),
            Request::UpdateAllocation(r) => ending_ops.entry(&r.name).or_default().push(op),
            Request::Cancel(r) => {
                for claim in &r.claims {
                    ending_ops.entry(&claim.name).or_default().push(op);
                }
            }
            Request::Remove(r) if r.force.is_some() => removals.push(op),
            _ => {}
        }
    }
    ending_ops.values_mut().for_each(|ops| ops.extend(&removals));
    ending_ops
}

/// True if the request may end this grant, or may make it depend on a lease.
fn ends(op: &Op, allocation: &v1::Allocation) -> bool {
    let loosened = match &op.request {
        Request::Confirm(r) => r.token == allocation.token,
        Request::TakeOver(r) => r.token == allocation.token,
        Request::Attach(r) => r.token == allocation.token,
        Request::Cancel(_) => true,
        _ => false,
    };
    loosened || inspect::may_free(op, allocation)
}

/// Finds overlaps between spans of different grants. `spans` are sorted by start, so it is enough
/// to compare each span with the one before it that lasts longest.
fn overlaps(what: &str, spans: &[Span]) -> Vec<String> {
    let mut broken = Vec::new();
    let mut longest: Option<&Span> = None;
    for span in spans {
        if let Some(other) = longest
            && other.until > span.from
            && (&other.name, other.token) != (&span.name, span.token)
        {
            broken.push(format!(
                "{what} is held by {} (token {}) and by {} (token {}) at {} ns",
                other.name, other.token, span.name, span.token, span.from
            ));
        }
        if longest.is_none_or(|longest| longest.until < span.until) {
            longest = Some(span);
        }
    }
    broken
}

/// Finds moments at which the grants on one GPU need more memory than it has, or share it although
/// one of them is exclusive. `usable` is the memory of the GPU in bytes, if the history contains
/// it.
fn overcommitted(what: &str, spans: &[Span], usable: Option<u64>) -> Vec<String> {
    let mut broken = Vec::new();
    let mut current: Vec<&Span> = Vec::new();
    for span in spans {
        current.retain(|other| other.until > span.from);
        current.push(span);
        let names = || current.iter().map(|span| span.name.as_str()).collect::<Vec<_>>().join(", ");
        let held: u64 = current.iter().map(|span| span.bytes).sum();
        if current.len() > 1 && current.iter().any(|span| span.exclusive) {
            broken.push(format!("{what} is held exclusively by one of {}", names()));
        } else if usable.is_some_and(|usable| held > usable) {
            broken.push(format!("{what}: {held} bytes are held by {}, too many", names()));
        }
    }
    broken
}

/// The memory of each GPU in bytes: the largest value of all registrations of its worker.
fn usable(history: &History) -> BTreeMap<Resource, u64> {
    let mut usable = BTreeMap::new();
    for op in &history.ops {
        let Request::Register(r) = &op.request else { continue };
        for gpu in r.spec.iter().flat_map(|spec| &spec.gpus) {
            let known = usable.entry(Resource::Gpu(r.name.clone(), gpu.index)).or_insert(0);
            *known = gpu.memory_bytes.max(*known);
        }
    }
    usable
}

/// A socket of a real instance: the process of a grant listened on a port in this time span.
pub struct Socket<'a> {
    from: Nanos,
    pub until: Nanos,
    pub name: &'a str,
    pub token: u64,
    resource: Resource,
}

/// Finds ports that certainly belonged to one grant while the process of another one listened on
/// them. A forced release, or the removal of the worker, ends the responsibility of the old holder.
fn sockets(history: &History, spans: &BTreeMap<Resource, Vec<Span>>) -> Vec<String> {
    let mut broken = Vec::new();
    let ending_ops = ending_ops(history);
    for Socket { from, until, name, token, resource } in listening(history) {
        let forced =
            ending_ops.get(name).into_iter().flatten().filter_map(|op| match &op.request {
                Request::Release(r) => {
                    matches!(r.authority, Some(v1::release_request::Authority::Force(_)))
                        .then_some(op.invoked)
                }
                Request::Remove(_) => Some(op.invoked),
                _ => None,
            });
        let until = forced.min().unwrap_or(until).min(until);
        for span in spans.get(&resource).into_iter().flatten() {
            let another = (span.name.as_str(), span.token) != (name, token);
            if another && span.from + SOCKET_SLACK < until && from < span.until {
                broken.push(format!(
                    "{resource:?} belonged to {} (token {}) while a process of {name} \
                     (token {token}) listened on it",
                    span.name, span.token
                ));
            }
        }
    }
    broken
}

/// All sockets of real instances in the history.
pub fn listening(history: &History) -> Vec<Socket<'_>> {
    let mut sockets: Vec<Socket> = Vec::new();
    for record in &history.records {
        match record {
            Record::Listens { at, name, token, worker, port } => sockets.push(Socket {
                from: *at,
                until: Nanos::MAX,
                name,
                token: *token,
                resource: Resource::Port(worker.clone(), *port),
            }),
            Record::Closed { at, name, token, worker, port } => {
                let resource = Resource::Port(worker.clone(), *port);
                let open = sockets.iter_mut().rev().find(|socket| {
                    (socket.name, socket.token, &socket.resource)
                        == (name.as_str(), *token, &resource)
                });
                if let Some(socket) = open {
                    socket.until = *at;
                }
            }
            _ => {}
        }
    }
    sockets
}
