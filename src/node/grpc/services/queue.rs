//! The methods of `portwarden.v1.Queue` for waiting requests. [`super::quotas`] has the methods for
//! quotas.
//!
//! **`Await` is a long poll:** the node holds the call until the request leaves the queue. A held
//! call does not take the path of other calls, so that waiting clients cannot starve them:
//!
//! - The node that receives it catches up with the leader, and then waits on its own copy of the
//!   table. So the call occupies no stream between nodes, and continues through an election.
//! - While it waits, it does not count as a call of the node or of its caller. It has a budget of
//!   its own. Above that budget, it is an ordinary read that responds at once.
//!
//! **Positions and reasons** need a sorted queue and a search, so they are computed like large
//! responses.

use std::sync::Arc;
use std::time::Duration;

use itertools::Itertools as _;
use portwarden_proto::v1::await_response::State as RequestState;
use portwarden_proto::{methods, v1};
use portwarden_server::wall_clock;
use portwarden_table::{
    Command, InstanceName, Invalid, Outcome, Phase, Request, State, Uid, limits,
};
use prost::bytes::Bytes;
use tokio::time::{Instant, sleep_until};
use tonic::Status;

use super::convert::{self, Lookup};
use super::filter::Filter;
use super::freshness::Freshness;
use super::method::{Encoded, Listing, Method, PageRequest, Reply, Write};
use super::pagination::Paged;
use super::queue_order::Order;
use super::state::Services;
use super::user_jobs;
use crate::api::Context;
use crate::call::Call;
use crate::errors::{self, Failure};
use crate::handler::{decode, encode};

/// For a longer queue, `Await` can use an order that is up to [`ORDER_TTL`] old.
const SHORT_QUEUE: usize = 1000;
const ORDER_TTL: Duration = Duration::from_secs(1);
/// A held call stops waiting a tenth of its timeout before the deadline, to have time for the
/// response.
const RESPONSE_TIME_DIVISOR: u32 = 10;

/// The names and uids of the claims of one request. It is not empty.
pub(crate) type ClaimIds = Vec<(InstanceName, Uid)>;

pub(crate) fn claim_ids(claims: &[v1::ClaimId]) -> Result<ClaimIds, Status> {
    if !(1..=limits::CLAIMS_MAX).contains(&claims.len()) {
        let limit = format!("1 to {} claims", limits::CLAIMS_MAX);
        return Err(errors::invalid(Invalid::new("claims", claims.len(), limit)));
    }
    if let Some(twice) = claims.iter().duplicates_by(|id| (&id.name, &id.uid)).next() {
        return Err(errors::invalid(Invalid::new("claims", &twice.name, "named only once")));
    }
    let parse = |id: &v1::ClaimId| Ok((InstanceName::parse(&id.name)?, Uid::parse(&id.uid)?));
    Ok(convert::parse_each("claims", claims, parse).map_err(errors::invalid)?.into_iter().collect())
}

/// Converts a request, without its position and its reason.
pub(crate) fn message(request: &Request) -> v1::WaitingRequest {
    let claims = || request.claims.iter();
    let gpus = claims().filter_map(|claim| claim.gpus.as_ref()).map(|gpus| gpus.which.count());
    let ports = claims().flat_map(|claim| &claim.ports).map(|request| request.ports.count());

    let first = &request.claims[0];
    v1::WaitingRequest {
        names: claims().map(|claim| claim.name.to_string()).collect(),
        uid: first.uid.to_string(),
        holder: super::holder::message(&first.holder),
        slot: first.slot.as_ref().map(ToString::to_string).unwrap_or_default(),
        labels: first
            .labels
            .iter()
            .map(|(key, value)| (key.to_string(), value.to_string()))
            .collect(),
        ticket: request.arrived.0,
        owner: request.owner.to_string(),
        priority: request.priority,
        preemptible: request.preemptible,
        lease: request.lease.0,
        queued_at_ms: request.requested_at.0,
        gpus: gpus.sum::<usize>() as u32,
        ports: ports.sum(),
        cpus: claims().map(|claim| claim.cpus).sum(),
        memory_bytes: claims().map(|claim| claim.memory_bytes).sum(),
        time_ms: request.time.unwrap_or_default().0,
        ..Default::default()
    }
}

/// Serves an `Await` that the budget of its caller allows to be held. Both messages are encoded.
pub(crate) async fn hold_await(
    services: &Services,
    call: &Call,
    message: Bytes,
) -> Result<Bytes, Status> {
    let api = &services.api;
    let node = services.node();

    let start = async {
        let request = decode(methods::AWAIT.info, message)?;
        let claims = Await::parse(&request)?;
        api.latest_revision(call.deadline).await?;
        Ok((claims, Duration::from_millis(request.wait_ms)))
    };
    let (claims, wait) = api.start_stream(methods::AWAIT.info, call, start).await?;

    let time = call.deadline - call.arrived;
    let until = call.arrived + wait.min(time - time / RESPONSE_TIME_DIVISOR);
    if let Some(request) = node.with_state(|state| find(state, &claims).cloned()) {
        tokio::select! {
            biased;
            () = node.wait_for_departure(&request) => {}
            () = api.stopping() => return Err(errors::not_ready("this node is stopping")),
            () = sleep_until(until) => {}
        }
    }

    api.check_valid(&call.identity)?;
    Ok(encode(&await_response(services, &claims, &call.context()).await?))
}

/// Answers `Await` from this node's copy of the table. Only the response for a waiting request
/// queues among the large responses, so listings cannot delay a grant.
async fn await_response(
    services: &Services,
    claims: &ClaimIds,
    context: &Context,
) -> Result<v1::AwaitResponse, Failure> {
    let response = services.node().with_state(|state| state_of(state, claims, context));
    let response = match response.waiting {
        Some(_) => response_with_place(services, claims, context).await?,
        None => response,
    };

    if response.allocations.iter().any(|held| !held.confirmed) {
        services.node().admit_handover(context.deadline).await?;
    }
    Ok(response)
}

/// The request may have left the queue before this response is built.
async fn response_with_place(
    services: &Services,
    claims: &ClaimIds,
    context: &Context,
) -> Result<v1::AwaitResponse, Failure> {
    let turn = services.api.inner.builders.turn(context.deadline).await?;
    let (services, claims, context) = (services.clone(), claims.clone(), context.clone());
    let with_place = move || {
        let view = services.node().with_state(State::clone);
        let ttl = if view.queue_len() > SHORT_QUEUE { ORDER_TTL } else { Duration::ZERO };
        explained_state_of(&view, &claims, &context, || services.queue_order.get(&view, ttl))
    };
    Ok(turn.run(with_place).await?)
}

/// Converts a request with its reason and the estimate of its start, but without its position.
fn explained(copy: &mut State, request: &Arc<Request>) -> v1::WaitingRequest {
    let reason = copy.wait_reason(request);
    let starts_in_ms = reason.starts_in().map(|time| time.0);
    v1::WaitingRequest { starts_in_ms, reason: reason.sentence(wall_clock()), ..message(request) }
}

fn find<'a>(view: &'a State, claims: &ClaimIds) -> Option<&'a Arc<Request>> {
    let (name, uid) = &claims[0];
    let has_claim = |request: &&Arc<Request>| {
        request.claims.iter().any(|claim| (&claim.name, &claim.uid) == (name, uid))
    };
    view.request(name).filter(has_claim)
}

/// Returns the state of a request, with its position and its reason if it waits.
pub(crate) fn explained_state_of(
    view: &State,
    claims: &ClaimIds,
    context: &Context,
    order: impl FnOnce() -> Arc<Order>,
) -> v1::AwaitResponse {
    let waiting = find(view, claims).map(|request| v1::WaitingRequest {
        position: order().position(request) as u64,
        ..explained(&mut view.clone(), request)
    });
    v1::AwaitResponse { waiting, ..state_of(view, claims, context) }
}

/// Returns the state of a request, without its position and its reason.
fn state_of(view: &State, claims: &ClaimIds, context: &Context) -> v1::AwaitResponse {
    let mut response = v1::AwaitResponse { revision: view.revision.0, ..Default::default() };
    let held = |(name, uid): &(InstanceName, Uid)| {
        view.allocation(name).filter(|allocation| allocation.claim.uid == *uid)
    };
    let held: Vec<_> = claims.iter().filter_map(held).collect();

    let state = if let Some(request) = find(view, claims) {
        response.waiting = Some(message(request));
        RequestState::Waiting
    } else if held.len() == claims.len()
        && held.iter().all(|a| a.phase() != Phase::Lingering && a.taken_from.is_none())
    {
        response.allocations =
            held.iter().map(|a| convert::allocation_for(&context.caller, a, view)).collect();
        RequestState::Granted
    } else if !held.is_empty() || claims.iter().any(|(name, uid)| view.fence().has_ended(name, uid))
    {
        RequestState::Ended
    } else {
        RequestState::Unknown
    };
    response.set_state(state);
    response
}

/// `Await` for a call that is not held.
pub(crate) struct Await;

impl Method for Await {
    type Request = v1::AwaitRequest;
    type Response = v1::AwaitResponse;
    type Parsed = ClaimIds;
    const METHOD: methods::Method<Self::Request, Self::Response> = methods::AWAIT;

    fn parse(request: &v1::AwaitRequest) -> Result<ClaimIds, Status> {
        claim_ids(&request.claims)
    }

    async fn run(services: &Services, claims: &ClaimIds, context: &Context) -> Reply<Self> {
        services.node().read(context.deadline).await?;
        Ok(Encoded::new(&await_response(services, claims, context).await?))
    }
}

pub(crate) struct Cancel;

impl Write for Cancel {
    type Request = v1::CancelRequest;
    type Response = v1::CancelResponse;
    const METHOD: methods::Method<Self::Request, Self::Response> = methods::CANCEL;

    fn command(request: &v1::CancelRequest) -> Result<Command, Status> {
        Ok(Command::Cancel { claims: claim_ids(&request.claims)? })
    }

    fn answer(revision: u64, outcome: Outcome, _: &dyn Lookup) -> Option<v1::CancelResponse> {
        matches!(outcome, Outcome::Cancelled).then_some(v1::CancelResponse { revision })
    }
}

pub(crate) struct List;

impl List {
    /// Returns all matching requests by position, without pages and reasons.
    #[cfg(any(test, feature = "testing"))]
    pub(crate) fn all(filter: &Filter, view: &State) -> Vec<v1::WaitingRequest> {
        let wanted =
            (1..).zip(view.queue_order()).filter(|(_, request)| matches(filter, request, view));
        wanted
            .map(|(position, request)| v1::WaitingRequest { position, ..message(&request) })
            .collect()
    }
}

fn matches(filter: &Filter, request: &Request, view: &State) -> bool {
    request.claims.iter().any(|claim| filter.matches_claim(claim, view))
}

impl Listing for List {
    type Request = v1::ListQueueRequest;
    type Response = v1::ListQueueResponse;
    type Filter = Filter;
    const METHOD: methods::Method<Self::Request, Self::Response> = methods::QUEUE_LIST;

    fn query(request: &v1::ListQueueRequest) -> Result<(Freshness, Paged<Self::Filter>), Status> {
        let mut filter = Filter::parse(&request.worker, &request.selector, &request.name_prefix)?;
        filter.selections = request.selections;
        let query = Paged::parse(filter, request.page_size, &request.page_token)?;
        Ok((Freshness::parse(request.read.as_ref())?, query))
    }

    fn answer(page: PageRequest<Self::Filter>) -> Result<v1::ListQueueResponse, Status> {
        let PageRequest { services, view, query, context } = page;
        let order = services.queue_order.get(view, Duration::ZERO);
        let position_of = |name: &str| {
            let request = InstanceName::parse(name).ok().and_then(|name| view.request(&name));
            request.map(|request| order.position(request)).ok_or(())
        };
        let skipped = query.after(position_of)?.unwrap_or(0);

        // The reason why a request waits can need a placement search. After half of the remaining
        // time, the page lists the other requests without their reasons.
        let explain_until = Instant::now() + (context.deadline - Instant::now()) / 2;
        let mut copy = view.clone();
        let caller = context.caller.principal();
        let mut shown = |request: &Arc<Request>| {
            let shown = if Instant::now() < explain_until {
                explained(&mut copy, request)
            } else {
                message(request)
            };
            v1::WaitingRequest {
                position: order.position(request) as u64,
                mine: request.requested_by.as_ref() == caller.map(|caller| &caller.name),
                foreign: caller.is_some_and(|caller| {
                    !view.is_accessible(caller, request.name())
                        || user_jobs::protected_user(view, request.name(), caller).is_some()
                }),
                ..shown
            }
        };

        let requests = order.requests.iter().skip(skipped).map(|request| {
            (request.name().as_str(), matches(&query.filter, request, view).then(|| shown(request)))
        });
        let (requests, next_page_token) = page.fill(requests);
        Ok(v1::ListQueueResponse { requests, next_page_token, revision: view.revision.0 })
    }
}

#[cfg(test)]
mod tests {
    use portwarden_identity::{Principal, Role, Scope};
    use portwarden_proto::Reason;
    use portwarden_server::LocalCalls as _;
    use portwarden_table::{Actor, WorkerPhase};
    use tonic::Code;
    use tonic_types::StatusExt as _;

    use super::*;
    use crate::errors::has_reason;
    use crate::testing::{TestNode, claim, count, request, spec};

    /// Calls a method as this Unix user. Root is an admin.
    async fn call<Req: prost::Message, Res: prost::Message + Default>(
        node: &TestNode,
        user: &str,
        method: methods::Method<Req, Res>,
        request: Req,
    ) -> Result<Res, Status> {
        let role = if user == "root" { Role::Admin } else { Role::Scheduler };
        let user =
            Arc::new(Principal::new(&format!("unix:{user}"), role, Scope::default()).unwrap());
        let (request, deadline) =
            (request.encode_to_vec(), Instant::now() + Duration::from_secs(60));
        let response =
            node.services.call(method.info.path, request.into(), "", user.into(), deadline);
        Ok(Res::decode(response.await?).unwrap())
    }

    async fn submit(node: &TestNode, user: &str, claim: v1::Claim) -> v1::AllocateRequest {
        let grant = v1::GrantRequest { ttl_ms: 3_600_000 };
        let lease = call(node, user, methods::LEASE_GRANT, grant).await.unwrap().lease.unwrap();
        let request =
            v1::AllocateRequest { claims: vec![claim], wait_lease: lease.id, ..Default::default() };
        let response = call(node, user, methods::ALLOCATE, request.clone()).await.unwrap();
        assert!(response.waiting.is_some() && response.allocations.is_empty());
        request
    }

    /// A claim for the port that the allocation `a` holds.
    fn busy(name: &str) -> v1::Claim {
        v1::Claim { ports: vec![request(v1::port_request::Ports::Specific(40000))], ..claim(name) }
    }

    #[tokio::test]
    async fn ensure_returns_neither_a_waiting_request_nor_the_token_of_another_user() {
        let node = TestNode::start().await;
        let ensure = async |user: &str, claim: v1::Claim| {
            let claims = vec![v1::Claim { uid: user.into(), ..claim }];
            let request = v1::AllocateRequest { claims, ..Default::default() };
            call(&node, user, methods::ENSURE, request).await
        };
        let in_slot = |name: &str| v1::Claim { slot: "web".into(), ..claim(name) };

        ensure("alice", in_slot("web.1")).await.unwrap();
        assert_eq!(ensure("bob", in_slot("web.1")).await.unwrap_err().code(), Code::AlreadyExists);
        assert_eq!(ensure("bob", in_slot("web.2")).await.unwrap().allocation.unwrap().token, 0);

        submit(&node, "alice", busy("job")).await;
        assert_eq!(ensure("alice", busy("job")).await.unwrap_err().code(), Code::AlreadyExists);
    }

    #[tokio::test]
    async fn racing_calls_of_ensure_share_one_request_and_only_its_sender_creates() {
        let node = TestNode::start().await;
        let grant = v1::GrantRequest { ttl_ms: 3_600_000 };
        let lease = call(&node, "alice", methods::LEASE_GRANT, grant).await.unwrap().lease.unwrap();
        let ensure = async |name: &str, uid: &str, wait_lease| {
            let claims = vec![v1::Claim { uid: uid.into(), slot: "web".into(), ..busy(name) }];
            let request = v1::AllocateRequest { claims, wait_lease, ..Default::default() };
            call(&node, "alice", methods::ENSURE, request).await
        };
        let calls = [("web.1", "first"), ("web.1", "other"), ("web.2", "other")];

        for (name, uid) in calls {
            let response = ensure(name, uid, lease.id).await.unwrap();
            assert_eq!((response.allocation, response.created), (None, false));
            let waiting = response.waiting.unwrap();
            assert_eq!((&*waiting.uid, &*waiting.slot), ("first", "web"));
            ensure(name, "impatient", 0).await.unwrap_err();
        }

        node.apply(portwarden_table::make::force_now("a", "")).await;
        for (name, uid) in calls {
            let response = ensure(name, uid, lease.id).await.unwrap();
            assert_eq!(response.created, uid == "first");
            assert_eq!(response.allocation.unwrap().uid, "first");
        }
    }

    #[tokio::test]
    async fn other_users_neither_cancel_a_request_nor_see_the_token_of_its_grant() {
        let node = TestNode::start().await;
        let claims = vec![v1::ClaimId::from(&submit(&node, "alice", busy("b")).await.claims[0])];
        let cancel = async || {
            let request = v1::CancelRequest { claims: claims.clone() };
            call(&node, "bob", methods::CANCEL, request).await.unwrap_err().code()
        };
        assert_eq!(cancel().await, Code::PermissionDenied);
        let authority = Some(v1::release_request::Authority::Token(2));
        let release = v1::ReleaseRequest { name: "a".into(), authority, ..Default::default() };
        call(&node, "root", methods::RELEASE, release).await.unwrap();
        assert_eq!(cancel().await, Code::PermissionDenied);
        for (user, sees_token) in [("alice", true), ("bob", false)] {
            let request = v1::AwaitRequest { claims: claims.clone(), wait_ms: 0 };
            let granted = call(&node, user, methods::AWAIT, request).await.unwrap().allocations;
            assert_eq!(granted[0].token != 0, sees_token);
        }
    }

    #[tokio::test]
    async fn changed_repeat_of_a_waiting_request_names_the_difference() {
        let node = TestNode::start().await;
        let first = submit(&node, "alice", busy("b")).await;
        for (user, difference, repeat) in [
            ("alice", "preemptible", v1::AllocateRequest { preemptible: true, ..first.clone() }),
            ("alice", "wait", v1::AllocateRequest { wait_lease: 0, ..first.clone() }),
            ("bob", "owner", v1::AllocateRequest { wait_lease: 0, ..first.clone() }),
        ] {
            let status = call(&node, user, methods::ALLOCATE, repeat).await.unwrap_err();
            assert_eq!(status.get_details_error_info().unwrap().metadata["difference"], difference);
        }
    }

    #[tokio::test]
    async fn only_the_owner_updates_a_request_and_its_retry_keeps_the_new_terms() {
        let node = TestNode::start().await;
        let first = submit(&node, "alice", busy("b")).await;
        let update = v1::UpdateAllocationRequest {
            name: "b".into(),
            token: node.state().requests().next().unwrap().arrived.0,
            time_ms: Some(60_000),
            priority: Some(-1),
        };
        let denied = call(&node, "bob", methods::UPDATE, update.clone()).await.unwrap_err();
        assert_eq!(denied.code(), Code::PermissionDenied);
        assert!(has_reason(&denied, Reason::UserDenied));
        let updated = call(&node, "alice", methods::UPDATE, update).await.unwrap().waiting.unwrap();
        assert_eq!((updated.time_ms, updated.priority), (60_000, -1));
        let retried = call(&node, "alice", methods::ALLOCATE, first).await.unwrap();
        assert_eq!(retried.waiting, Some(updated));
    }

    #[tokio::test]
    async fn denials_by_a_quota_have_reasons_of_their_own() {
        let node = TestNode::start().await;
        let quota = Some(v1::Quota { max_time_ms: Some(60_000), ..Default::default() });
        let set = v1::SetQuotaRequest { owner: "unix:alice".into(), quota };
        call(&node, "root", methods::QUOTA_SET, set).await.unwrap();

        let gpus = Some(v1::GpuRequest {
            count: 1,
            share: Some(v1::gpu_request::Share::Exclusive(true)),
            ..Default::default()
        });
        let claims = vec![v1::Claim { gpus, ..claim("b") }];
        let request = v1::AllocateRequest { claims, ..Default::default() };
        for (reason, request) in [
            (Reason::PriorityTooHigh, v1::AllocateRequest { priority: 1, ..request.clone() }),
            (Reason::TimeTooLong, v1::AllocateRequest { time_ms: 61_000, ..request }),
        ] {
            let denied = call(&node, "alice", methods::ALLOCATE, request).await.unwrap_err();
            assert!(has_reason(&denied, reason), "{denied:?}");
        }
    }

    #[tokio::test]
    async fn time_limit_is_between_one_second_and_the_maximum() {
        let node = TestNode::start().await;
        let most = limits::TIME_MAX_MS;
        for (time_ms, is_valid) in [(999, false), (1000, true), (most, true), (most + 1, false)] {
            let claims = vec![claim(&format!("t{time_ms}"))];
            let request = v1::AllocateRequest { claims, time_ms, ..Default::default() };
            let granted = call(&node, "alice", methods::ALLOCATE, request).await;
            let expected = if is_valid { Ok(time_ms) } else { Err(Code::InvalidArgument) };
            assert_eq!(granted.map(|r| r.allocations[0].time_ms).map_err(|e| e.code()), expected);
        }
    }

    #[tokio::test]
    async fn pages_of_the_queue_follow_the_turns_of_users_and_teams() {
        let node = TestNode::start().await;
        let team =
            v1::SetTeamRequest { team: "@t".into(), members: vec!["al".into(), "bo".into()] };
        call(&node, "root", methods::TEAM_SET, team).await.unwrap();
        for (user, name) in [("al", "z"), ("bo", "y"), ("cy", "x")] {
            submit(&node, user, busy(name)).await;
        }
        let mut request = v1::ListQueueRequest { page_size: 1, ..Default::default() };
        for expected in [(1, "z", "@t"), (2, "x", "unix:cy"), (3, "y", "@t")] {
            let page = call(&node, "cy", methods::QUEUE_LIST, request.clone()).await.unwrap();
            let [shown] = &page.requests[..] else { panic!("{page:?}") };
            assert_eq!((shown.position, shown.name(), &*shown.owner), expected);
            assert!(!shown.reason.is_empty());
            request.page_token = page.next_page_token;
        }
        assert_eq!(request.page_token, "");
    }

    #[tokio::test]
    async fn leader_continues_when_the_grants_exceed_the_budget_of_an_entry() {
        let (node, name) =
            (TestNode::start().await, "w".parse::<portwarden_table::WorkerName>().unwrap());
        let mut spec = spec();
        (spec.ranges[0].first, spec.ranges[0].last) = (1, 65_535);
        let spec = convert::worker_spec(Some(&spec)).unwrap();
        node.apply(Command::RegisterWorker { name: name.clone(), spec }).await;
        let set =
            |phase| Command::SetWorkerPhase { name: name.clone(), phase, by: Actor::Operator };
        node.apply(set(WorkerPhase::Cordoned)).await;
        let lease = submit(&node, "root", claim("b")).await.wait_lease;
        let waiting = |i| {
            let claims = vec![v1::Claim { ports: vec![count(16)], ..claim(&format!("b{i}")) }];
            let request = v1::AllocateRequest { claims, wait_lease: lease, ..Default::default() };
            v1::BatchCommand { command: Some(v1::batch_command::Command::Allocate(request)) }
        };
        for first in (0..3000).step_by(250) {
            let batch = v1::BatchRequest { commands: (first..first + 250).map(waiting).collect() };
            call(&node, "root", methods::BATCH, batch).await.unwrap();
        }
        let last = node.state().requests().last().unwrap().clone();
        let entries = || node.node.table().applied.map(|applied| applied.index).unwrap();
        let before = entries();
        tokio::join!(node.node.wait_for_departure(&last), node.apply(set(WorkerPhase::Ready)));
        assert_eq!(node.state().allocation_count(), 3002);
        assert!(entries() > before + 1, "one entry was enough");
    }

    #[tokio::test]
    async fn taken_name_or_slot_shows_the_same_token_as_get() {
        let node = TestNode::start().await;
        let allocate = async |user, name: &str, uid: &str, dry_run| {
            let claims = vec![v1::Claim { uid: uid.into(), slot: "web".into(), ..claim(name) }];
            let request = v1::AllocateRequest { claims, dry_run, ..Default::default() };
            call(&node, user, methods::ALLOCATE, request).await
        };
        let token = allocate("alice", "web.1", "first", false).await.unwrap().allocations[0].token;

        for (user, shown) in [("alice", token), ("root", token), ("bob", 0)] {
            for (name, dry_run) in [("web.1", false), ("web.1", true), ("web.2", false)] {
                let refused = allocate(user, name, "second", dry_run).await.unwrap_err();
                let facts = refused.get_details_error_info().unwrap().metadata;
                assert_eq!(facts["token"], shown.to_string(), "{user} {name} {dry_run}");
            }
        }
    }
}
