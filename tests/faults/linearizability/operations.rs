//! Translates a history into operations of the model. Watches, revisions and explicitly stale reads
//! are not used.
//!
//! A request that times out has an unknown outcome: it may take effect at any later time, or never.
//! The same holds for the expiry of a lease or of a deadline, and for a grant from the queue. As
//! operations that never return, each of them would double the search. So they are inferred
//! instead, at the time that contradicts the fewest responses:
//!
//! - An unacknowledged grant happens just before the first response that contains it. Without one,
//!   it never happens.
//! - An unacknowledged end happens just after the last such response, but not before its possible
//!   cause. A holding without such a cause never ends.
//!
//! If any valid order exists, then one with these times exists, because a shorter holding only
//! leaves more ports free.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::Range;
use std::rc::Rc;

use itertools::Itertools as _;
use portwarden_grpc::replay::{Request, Response};
use portwarden_harness::checker::inspect::{allocations, is_permanent, stale};
use portwarden_harness::history::{End, History, Nanos, Op};
use portwarden_proto::v1;
use tonic::Code;
use v1::release_request::Authority;

use super::model::{Action, Holding};

/// An action that takes effect at one moment between two times.
#[derive(Debug, Clone)]
pub struct Operation<'a> {
    pub action: Action<'a>,
    pub invoked: Nanos,
    pub returned: Nanos,
    /// `None` for an unacknowledged end whose cause begins after the last request that finds the
    /// holding.
    pub request: Option<&'a Op>,
}

impl fmt::Display for Operation<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.request {
            Some(op) => write!(f, "op {} of process {} {}", op.id, op.process, self.action),
            None => write!(f, "an unacknowledged change {}", self.action),
        }
    }
}

/// The facts about one holding.
pub struct Lifetime {
    /// The time from the first response that contains the holding to its earliest possible end.
    pub certain: Range<Nanos>,
    /// The number of operations that contain it.
    pub operations: usize,
    /// The first of these operations in an order also grants it.
    pub infers_grant: bool,
    /// The last of these operations in an order also frees it.
    pub infers_end: bool,
}

pub type Lifetimes<'a> = BTreeMap<Rc<Holding<'a>>, Lifetime>;

/// An allocation in a response.
type Observation<'a> = (&'a Op, &'a v1::Allocation);

/// The operations of each worker in the order of their start, and its holdings.
pub fn by_worker(history: &History) -> BTreeMap<&str, (Vec<Operation<'_>>, Lifetimes<'_>)> {
    let linearizable = || history.ops.iter().filter(|op| stale(&op.request).is_none());
    let mut workers: BTreeMap<&str, BTreeMap<_, Vec<Observation>>> = BTreeMap::new();
    let mut changes: BTreeMap<&str, Vec<&Op>> = BTreeMap::new();
    for op in linearizable().filter(|op| op.end != End::Fail) {
        for allocation in observed(op) {
            let holdings = workers.entry(&allocation.worker).or_default();
            holdings.entry(holding(allocation)).or_default().push((op, allocation));
        }
        for name in changed_names(&op.request) {
            changes.entry(name).or_default().push(op);
        }
    }

    let mut partitions = BTreeMap::new();
    for (worker, holdings) in workers {
        let names = holdings.keys().map(|holding| holding.name).collect();
        let mut operations = linearizable().filter_map(|op| read(op, worker, &names)).collect_vec();
        let mut lifetimes = Lifetimes::new();
        for (holding, observations) in &holdings {
            let changes = changes.get(holding.name).map_or(&[][..], Vec::as_slice);
            // An incomplete history lacks the requests of agents and supervisors, which can end any
            // holding.
            let may_end =
                if history.header.complete { earliest_end(observations, changes) } else { Some(0) };
            let (own, lifetime) = lifecycle(holding, observations, may_end);
            operations.extend(own);
            lifetimes.insert(holding.clone(), lifetime);
        }
        operations.sort_by_key(|operation| operation.invoked);
        partitions.insert(worker, (operations, lifetimes));
    }
    partitions
}

fn holding(allocation: &v1::Allocation) -> Rc<Holding<'_>> {
    let v1::Allocation { name, uid, swaps, ports, .. } = allocation;
    let ports = ports.iter().map(|port| port.number).collect();
    Rc::new(Holding { name, uid, swaps: *swaps, ports })
}

fn acknowledged<'a>(op: &'a Op, action: Action<'a>) -> Operation<'a> {
    Operation { action, invoked: op.invoked, returned: op.returned, request: Some(op) }
}

/// The allocations that existed at some moment during the request.
fn observed(op: &Op) -> &[v1::Allocation] {
    match &op.end {
        End::Ok(Response::Release(r)) => r.allocation.as_slice(),
        End::Ok(response) => allocations(response),
        _ => &[],
    }
}

/// The operation for a listing, or for a response that misses one of the `names` that this worker
/// has ever had.
fn read<'a>(op: &'a Op, worker: &str, names: &BTreeSet<&str>) -> Option<Operation<'a>> {
    let missing = match (&op.request, &op.end) {
        (_, End::Ok(Response::List(list))) if lists_all(op, worker) => {
            let listed = list.allocations.iter().filter(|held| held.worker == worker);
            return Some(acknowledged(op, Action::List(listed.map(holding).collect())));
        }
        (Request::Get(r), End::Refused { code, .. }) if *code == Code::NotFound as i32 => &r.name,
        (Request::Release(r), End::Ok(Response::Release(done))) if !done.released => &r.name,
        _ => return None,
    };
    names.contains(missing.as_str()).then(|| acknowledged(op, Action::NotFound(missing)))
}

/// Whether the response has all allocations of the worker.
fn lists_all(op: &Op, worker: &str) -> bool {
    let (Request::List(request), End::Ok(Response::List(response))) = (&op.request, &op.end) else {
        return false;
    };
    let other_filters =
        v1::ListRequest { worker: String::new(), page_size: 0, read: None, ..request.clone() };
    (request.worker.is_empty() || request.worker == worker)
        && other_filters == v1::ListRequest::default()
        && response.next_page_token.is_empty()
}

/// The operations of one holding: its grant, the responses other than complete listings that
/// contain it, and its end.
fn lifecycle<'a>(
    holding: &Rc<Holding<'a>>,
    observations: &[Observation<'a>],
    may_end: Option<Nanos>,
) -> (Vec<Operation<'a>>, Lifetime) {
    let mut operations = Vec::new();
    for (op, _) in observations.iter().filter(|(op, held)| !lists_all(op, &held.worker)) {
        let action = match &op.end {
            End::Ok(Response::Allocate(r)) if !r.repeated_request => Action::Grant,
            End::Ok(Response::Release(r)) if !r.lingering => Action::Free,
            _ => Action::Found,
        };
        operations.push(acknowledged(op, action(holding.clone())));
    }

    let requests = || observations.iter().map(|(op, _)| op);
    let first_returned = requests().map(|op| op.returned).fold(Nanos::MAX, Nanos::min);
    let last_invoked = requests().map(|op| op.invoked).fold(0, Nanos::max);
    let mut lifetime = Lifetime {
        certain: first_returned..Nanos::MAX,
        operations: observations.len(),
        infers_grant: !operations.iter().any(|op| matches!(op.action, Action::Grant(_))),
        infers_end: false,
    };
    let release = operations.iter().find(|op| matches!(op.action, Action::Free(_)));
    match (release, may_end) {
        (Some(release), _) => lifetime.certain.end = release.invoked,
        (None, Some(cause)) if cause <= last_invoked => {
            lifetime.certain.end = last_invoked;
            lifetime.infers_end = true;
        }
        (None, Some(cause)) => {
            let action = Action::Free(holding.clone());
            let returned = requests().map(|op| op.returned).fold(cause, Nanos::max);
            operations.push(Operation { action, invoked: cause, returned, request: None });
            lifetime.certain.end = cause;
            lifetime.operations += 1;
        }
        (None, None) => {}
    }
    (operations, lifetime)
}

/// The names of the allocations that a request can end, either itself or by starting a timer.
fn changed_names(request: &Request) -> Vec<&str> {
    match request {
        Request::Release(r) => vec![&r.name],
        Request::ReportConflict(r) => vec![&r.name],
        Request::Attach(r) => vec![&r.name],
        Request::TakeOver(r) => vec![&r.name],
        Request::Confirm(r) if r.lease != 0 => vec![&r.name],
        Request::Cancel(r) => r.claims.iter().map(|claim| claim.name.as_str()).collect(),
        _ => Vec::new(),
    }
}

/// The time from which a holding can end without an acknowledged release. `changes` are the
/// requests for its name.
fn earliest_end(observations: &[Observation], changes: &[&Op]) -> Option<Nanos> {
    let (_, last) = observations.last()?;
    if !is_permanent(last, false) {
        return Some(0);
    }
    let may_end = |op: &Op| match &op.request {
        Request::Release(v1::ReleaseRequest {
            authority: Some(Authority::Token(token)), ..
        }) => observations.iter().any(|(_, held)| held.token == *token),
        Request::Release(_) => op.end == End::Unknown,
        _ => true,
    };
    changes.iter().find(|op| may_end(op)).map(|op| op.invoked)
}
