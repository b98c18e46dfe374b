//! Translates a history into operations of the model. Watches, revisions and explicitly stale reads
//! are not used.
//!
//! A request that times out has an unknown outcome: it may take effect at any later time, or never.
//! The same holds for the expiry of a lease or of a deadline, and for a grant from the queue. As
//! operations that never return, each of them would double the search. So they are inferred
//! instead, at the time that contradicts the fewest responses:
//!
//! - An unacknowledged grant or takeover happens just before the first response that shows it.
//!   Without one, it never happens.
//! - An unacknowledged end happens just after the last response that contains the holding.
//! - None of them happens without a [possible cause](super::causes).
//!
//! If any valid order exists, then one with these times exists, because a shorter holding only
//! leaves more resources free. [Refusals](super::refusals) are the exception.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::Range;
use std::rc::Rc;

use itertools::Itertools as _;
use portwarden_grpc::replay::{Request, Response};
use portwarden_proto::v1;
use tonic::Code;

use super::causes::{Causes, target};
use super::model::{Action, Holding, Share, Token};
use crate::checker::inspect::{current_or_ended, stale};
use crate::history::{End, History, Nanos, Op};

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
    /// The first of these operations in an order also grants it, with this token.
    pub inferred_grant: Option<Token>,
    /// The first operation with one of these tokens also takes it over.
    pub inferred_tokens: BTreeSet<Token>,
    /// The last of these operations in an order also frees it.
    pub infers_end: bool,
    /// The time at which a client received the response to its release.
    pub released: Option<Nanos>,
}

pub type Lifetimes<'a> = BTreeMap<Rc<Holding<'a>>, Lifetime>;

/// The operations of each worker in the order of their start, and its holdings.
pub type Workers<'a> = BTreeMap<&'a str, (Vec<Operation<'a>>, Lifetimes<'a>)>;

/// An allocation in a response.
type Observation<'a> = (&'a Op, &'a v1::Allocation);

pub fn by_worker<'a>(history: &'a History, causes: &Causes<'a>) -> Workers<'a> {
    let linearizable = || history.ops.iter().filter(|op| stale(&op.request).is_none());
    let mut observed: BTreeMap<&str, BTreeMap<_, Vec<Observation>>> = BTreeMap::new();
    for op in linearizable() {
        let End::Ok(response) = &op.end else { continue };
        for allocation in current_or_ended(response) {
            let holdings = observed.entry(&allocation.worker).or_default();
            holdings.entry(holding(allocation)).or_default().push((op, allocation));
        }
    }

    let mut workers = Workers::new();
    for (worker, holdings) in observed {
        let names = holdings.keys().map(|holding| holding.name).collect();
        let mut operations = linearizable().filter_map(|op| read(op, worker, &names)).collect_vec();
        let mut lifetimes = Lifetimes::new();
        for (holding, observations) in &holdings {
            let (own, lifetime) = lifecycle(holding, observations, causes);
            operations.extend(own);
            lifetimes.insert(holding.clone(), lifetime);
        }
        operations.sort_by_key(|operation| operation.invoked);
        workers.insert(worker, (operations, lifetimes));
    }
    workers
}

fn holding(allocation: &v1::Allocation) -> Rc<Holding<'_>> {
    let v1::Allocation { name, uid, swaps, ports, gpus, .. } = allocation;
    let ports = ports.iter().map(|port| port.number).collect();
    let share = |gpu: &v1::Gpu| {
        (gpu.index, if gpu.exclusive { Share::Exclusive } else { Share::Bytes(gpu.memory_bytes) })
    };
    Rc::new(Holding { name, uid, swaps: *swaps, ports, gpus: gpus.iter().map(share).collect() })
}

pub fn acknowledged<'a>(op: &'a Op, action: Action<'a>) -> Operation<'a> {
    Operation { action, invoked: op.invoked, returned: op.returned, request: Some(op) }
}

/// The operation for a listing, or for a response that misses one of the `names` that this worker
/// has ever had.
fn read<'a>(op: &'a Op, worker: &str, names: &BTreeSet<&str>) -> Option<Operation<'a>> {
    let missing: &str = match (&op.request, &op.end) {
        (_, End::Ok(Response::List(list))) if lists_all(op, worker) => {
            let listed = list.allocations.iter().filter(|held| held.worker == worker);
            let listed = listed.map(|held| (holding(held), held.token)).collect();
            return Some(acknowledged(op, Action::List(listed)));
        }
        (Request::Get(r), End::Refused { code, .. }) if *code == Code::NotFound as i32 => &r.name,
        (Request::Release(r), End::Ok(Response::Release(done))) if !done.released => &r.name,
        (request, End::Refused { code, detail, .. })
            if *code == Code::NotFound as i32 && detail == "allocation" =>
        {
            target(request)?.0
        }
        _ => return None,
    };
    names.contains(missing).then(|| acknowledged(op, Action::NotFound(missing)))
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
    causes: &Causes<'a>,
) -> (Vec<Operation<'a>>, Lifetime) {
    let own = observations.iter().filter(|(op, held)| !lists_all(op, &held.worker));
    let own = own.map(|&(op, held)| acknowledged(op, action(op, holding, held.token, causes)));
    let mut operations = own.collect_vec();

    let tokens = tokens(observations);
    let (&first_token, &last_token) = tokens.keys().minmax().into_option().expect("an observation");
    let &(last_op, last_state) = observations.last().expect("an observation");
    let returned = || observations.iter().map(|(op, _)| op.returned);
    let first_returned = returned().fold(Nanos::MAX, Nanos::min);

    let has_grant = operations.iter().any(|op| matches!(op.action, Action::Grant(..)));
    let has_cause = causes.earliest_grant(holding).is_some_and(|at| at <= first_returned);
    let mut lifetime = Lifetime {
        certain: first_returned..Nanos::MAX,
        operations: observations.len(),
        inferred_grant: (has_cause && !has_grant).then_some(first_token),
        inferred_tokens: BTreeSet::new(),
        infers_end: false,
        released: None,
    };
    for ((&old, _), (&new, &seen)) in tokens.iter().tuple_windows() {
        if causes.earliest_takeover(holding.name, old..new).is_some_and(|at| at <= seen) {
            lifetime.inferred_tokens.insert(new);
        }
    }

    let release = operations.iter().find(|op| matches!(op.action, Action::Free(..)));
    match (release, causes.earliest_end(last_state, first_token..last_token + 1)) {
        (Some(release), _) => {
            lifetime.certain.end = release.invoked;
            lifetime.released = Some(release.returned);
        }
        (None, Some(cause)) if cause <= last_op.invoked => {
            lifetime.certain.end = last_op.invoked;
            lifetime.infers_end = true;
        }
        (None, Some(cause)) => {
            let action = Action::Free(holding.clone(), last_token);
            let returned = returned().fold(cause, Nanos::max);
            operations.push(Operation { action, invoked: cause, returned, request: None });
            lifetime.certain.end = cause;
            lifetime.operations += 1;
        }
        (None, None) => {}
    }
    (operations, lifetime)
}

/// The action of a request whose response contains the holding with the token `shown`.
fn action<'a>(
    op: &'a Op,
    holding: &Rc<Holding<'a>>,
    shown: Token,
    causes: &Causes<'a>,
) -> Action<'a> {
    let holding = holding.clone();
    let token = target(&op.request).and_then(|(_, sent)| sent).unwrap_or(shown);
    match &op.end {
        End::Ok(Response::Allocate(r)) if !r.repeated_request => Action::Grant(holding, token),
        End::Ok(Response::Ensure(r)) if r.created && !causes.may_be_retry(op) => {
            Action::Grant(holding, token)
        }
        End::Ok(Response::Release(r)) if !r.lingering => Action::Free(holding, token),
        End::Ok(Response::TakeOver(_)) => Action::TakeOver { holding, from: token, to: shown },
        _ => Action::Found(holding, token),
    }
}

/// The tokens of a holding, each with the time of the first response that proves it.
fn tokens(observations: &[Observation]) -> BTreeMap<Token, Nanos> {
    let mut tokens = BTreeMap::new();
    for (op, held) in observations.iter().sorted_by_key(|(op, _)| op.returned) {
        tokens.entry(held.token).or_insert(op.returned);
        if let Request::TakeOver(request) = &op.request {
            tokens.entry(request.token).or_insert(op.returned);
        }
    }
    tokens
}
