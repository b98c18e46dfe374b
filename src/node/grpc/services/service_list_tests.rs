//! Tests `ListServices` and the gauges. The planner has the tests of the states.

use std::sync::Arc;
use std::time::Duration;

use itertools::Itertools as _;
use portwarden_identity::{Principal, Role, Scope};
use portwarden_planner::ABANDON_TIMEOUT;
use portwarden_proto::methods::{self, Method};
use portwarden_proto::v1;
use portwarden_proto::v1::allocation::Discovery;
use portwarden_proto::v1::service::State;
use portwarden_server::LocalCalls as _;
use portwarden_table::{Command, Leader, Token, make};
use prost::Message;
use tokio::time::{Instant, advance};

use super::reconcile_tests::{call, request, scheduler, second_worker, with_nodes};
use super::service_metrics::ServiceMetrics;
use super::service_turns::SERVICES_PER_IDENTITY_MAX;
use crate::testing::{TestNode, claim};

async fn send<Req: Message, Res: Message + Default>(
    node: &TestNode,
    caller: Arc<Principal>,
    method: Method<Req, Res>,
    request: Req,
) -> Res {
    let (path, request) = (method.info.path, request.encode_to_vec().into());
    let deadline = Instant::now() + Duration::from_secs(60);
    let response = node.services.call(path, request, "", caller.into(), deadline).await;
    Res::decode(response.unwrap()).unwrap()
}

async fn page(node: &TestNode, request: v1::ListServicesRequest) -> v1::ListServicesResponse {
    let reader = Arc::new(Principal::new("monitor", Role::Reader, Scope::default()).unwrap());
    send(node, reader, methods::LIST_SERVICES, request).await
}

async fn list(node: &TestNode, name: &str) -> Vec<v1::Service> {
    page(node, v1::ListServicesRequest { name: name.into(), ..Default::default() }).await.services
}

/// Starts the only server of a service, and proves it.
async fn start_server(node: &TestNode, caller: Arc<Principal>, service: &str) -> v1::Allocation {
    let mut response = send(node, caller.clone(), methods::RECONCILE, on("w", service)).await;
    let server = response.to_start.remove(0);
    let v1::Allocation { name, uid, token, .. } = server.clone();
    let confirm = v1::ConfirmRequest { name: name.clone(), token, ..Default::default() };
    send(node, caller.clone(), methods::CONFIRM, confirm).await;
    let checks = v1::ReportChecksRequest { name, uid, passed_for_ms: Some(60_000) };
    send(node, caller.clone(), methods::REPORT_CHECKS, checks).await;
    send(node, caller, methods::RECONCILE, on("w", service)).await;
    server
}

/// A request for one server on this worker. Only `w` exists.
fn on(worker: &str, service: &str) -> v1::ReconcileRequest {
    let mut request = request(service, 1);
    request.claim.as_mut().unwrap().placement = Some(v1::claim::Placement::Worker(worker.into()));
    request
}

/// Collects and confirms a rank, as its `run` does.
async fn start_rank(node: &TestNode, grant: &v1::Allocation) -> v1::Allocation {
    let (caller, name, token) = (scheduler("ann", ""), grant.name.clone(), grant.token);
    let lease = v1::GrantRequest { ttl_ms: 3_600_000 };
    let lease = send(node, caller.clone(), methods::LEASE_GRANT, lease).await.lease.unwrap().id;
    let process = Some(v1::Process { pid: 7, start_ticks: 1 });
    let runner = Some(v1::Runner { process, ..Default::default() });

    for ports_final in [false, true] {
        let (name, runner) = (name.clone(), runner.clone());
        let collect = v1::CollectRequest { name, token, lease, runner, as_rank: true, ports_final };
        let held = send(node, caller.clone(), methods::COLLECT, collect).await.allocation.unwrap();
        assert_eq!(held.rank.unwrap().ports_final, ports_final);
    }
    let confirm = v1::ConfirmRequest { name, token, ..Default::default() };
    send(node, caller, methods::CONFIRM, confirm).await.allocation.unwrap()
}

#[tokio::test(start_paused = true)]
async fn server_with_ranks_counts_once_and_only_its_first_rank_is_discovered() {
    let node = TestNode::start().await;
    node.apply(second_worker()).await;
    let [first, further] = call(&node, "ann", with_nodes(2)).await.to_start.try_into().unwrap();
    assert_eq!(first.rank.as_ref().unwrap().name_of(1), further.name);
    assert_eq!(first.ports.iter().map(|port| &port.name).collect_vec(), ["", "master"]);
    assert_eq!(further.ports.len(), 1);

    assert_eq!(start_rank(&node, &first).await.discovery(), Discovery::Listed);
    assert_eq!(list(&node, "").await[0].ready, 0);
    assert_eq!(start_rank(&node, &further).await.discovery(), Discovery::Hidden);
    let [service] = list(&node, "llm").await.try_into().unwrap();
    assert_eq!((service.ready, service.nodes, service.active_ranks), (1, Some(2), 2));
    assert_eq!((service.servers.len(), service.workers), (2, 2));

    let text = ServiceMetrics::new(node.services.clone()).render();
    for (name, value) in [("ready_servers", 1), ("nodes", 2), ("active_ranks", 2)] {
        let series = format!("portwarden_service_{name}{{service=\"llm\",caller=\"ann\"}}");
        assert!(text.contains(&format!("{series} {value}\n")), "{text}");
    }

    // Rank 0 fails its checks and exits only because of the other one.
    node.apply(make::release_exited(&further.name, Token(further.token), 137)).await;
    node.apply(make::set_health(&first.name, Token(first.token), Some("timeout"))).await;
    node.apply(make::release_exited(&first.name, Token(first.token), 1)).await;
    let [service] = list(&node, "").await.try_into().unwrap();
    assert_eq!((service.restarts, service.last_failure.unwrap().name), (1, further.name));
}

#[tokio::test(start_paused = true)]
async fn service_of_a_renamed_token_is_abandoned_and_not_doubled() {
    let node = TestNode::start().await;
    let (principal, hash) = (scheduler("old", ""), [7; 32]);
    node.apply(Command::CreateAccessToken { principal, hash, expires_at: None, bootstrap: false })
        .await;
    start_server(&node, scheduler("old", ""), "llm").await;
    node.apply(Command::RevokeAccessToken { name: "old".into() }).await;

    advance(ABANDON_TIMEOUT - Duration::from_secs(10)).await;
    let [silent] = list(&node, "llm").await.try_into().unwrap();
    assert_eq!(silent.state(), State::Complete);
    assert!(silent.summary.starts_with("its scheduler has not called for 29"), "{silent:?}");

    // The listing was no call, and the leader does not forget the last one.
    for minutes in [1, 60] {
        advance(Duration::from_secs(60 * minutes)).await;
        call(&node, "new", request("llm", 1)).await;
        let [new, old] = list(&node, "llm").await.try_into().unwrap();
        assert_eq!((new.caller.as_str(), new.state()), ("new", State::Degraded));
        assert_eq!((old.state(), old.count, old.ready), (State::Abandoned, Some(1), 1));
        assert!(old.summary.contains(&format!("stop --prefix {}", old.server_prefix)));
        assert_eq!(new.servers, []);
        assert_eq!(new.obstacles[0].kind(), v1::obstacle::Kind::ForeignServer);
        assert!(old.has_server(&old.servers[0]) && !new.has_server(&old.servers[0]));
    }
}

#[tokio::test(start_paused = true)]
async fn new_leader_counts_from_its_election() {
    let node = TestNode::start().await;
    start_server(&node, scheduler("ann", ""), "llm").await;
    let id = node.services.service_turns.last_calls(node.leader()).unwrap().by_service.pop_first();
    advance(2 * ABANDON_TIMEOUT).await;

    let next_term = Leader { term: node.leader().term + 1, ..node.leader() };
    let calls = node.services.service_turns.last_calls(next_term).unwrap();
    assert_eq!((calls.by_service.len(), calls.age_of(&id.unwrap().0)), (0, Duration::ZERO));
}

#[tokio::test(start_paused = true)]
async fn service_without_servers_is_listed_while_it_is_called() {
    let node = TestNode::start().await;
    call(&node, "ann", on("none", "llm")).await;
    let revision = node.state().revision;

    let [service] = list(&node, "").await.try_into().unwrap();
    assert_eq!(service.state(), State::Degraded);
    assert_eq!(service.obstacles[0].kind(), v1::obstacle::Kind::Refused);
    assert_eq!(node.state().revision, revision);

    advance(ABANDON_TIMEOUT).await;
    assert_eq!(list(&node, "").await, []);
}

#[tokio::test(start_paused = true)]
async fn service_that_has_lost_everything_is_listed_with_its_restarts_until_it_is_deleted() {
    let old = TestNode::start().await;
    for code in [1, 137] {
        let server = start_server(&old, scheduler("ann", ""), "llm").await;
        old.apply(make::release_exited(&server.name, Token(server.token), code)).await;
    }

    // This leader has neither the memory nor the log of the old one.
    let node = TestNode::restored(&old.state()).await;
    for state in [State::Degraded, State::Abandoned] {
        let [lost] = list(&node, "").await.try_into().unwrap();
        assert_eq!((lost.state(), lost.restarts), (state, 2));
        assert_eq!(lost.last_failure.unwrap().exit_code, Some(137));
        assert!(lost.summary.contains(&format!("stop {} --for-good", lost.id)), "{}", lost.summary);

        let text = ServiceMetrics::new(node.services.clone()).render();
        for (name, value) in [("degraded", 1), ("restarts_total", 2), ("last_exit_code", 137)] {
            let series = format!("portwarden_service_{name}{{service=\"llm\",caller=\"ann\"}}");
            assert!(text.contains(&format!("{series} {value}\n")), "{text}");
        }
        advance(ABANDON_TIMEOUT).await;
    }

    let stop_all =
        v1::ReconcileRequest { service: "llm".into(), stop_all: true, ..Default::default() };
    call(&node, "bob", stop_all.clone()).await;
    assert_eq!(list(&node, "").await.len(), 1);
    assert!(call(&node, "ann", stop_all).await.progress.unwrap().complete);
    assert_eq!(list(&node, "").await, []);
}

#[tokio::test]
async fn listing_has_only_real_servers_and_no_tokens() {
    let node = TestNode::start().await;
    let scope = Scope { worker: "w".into(), ..Scope::default() };
    let on_worker = Arc::new(Principal::new("ann", Role::Scheduler, scope).unwrap());
    start_server(&node, scheduler("ann", ""), "llm").await;
    start_server(&node, on_worker, "llm").await;

    let prefix = list(&node, "llm").await.remove(0).server_prefix;
    let labels = [("portwarden/service".into(), "llm".into())].into();
    let claims = vec![v1::Claim { labels, ..claim(&format!("{prefix}7.1")) }];
    let copy = v1::AllocateRequest { claims, ..Default::default() };
    send(&node, scheduler("bob", ""), methods::ALLOCATE, copy).await;

    let services = list(&node, "llm").await;
    assert_eq!(services.len(), 2);
    for service in services {
        assert_eq!((service.state(), service.servers.len()), (State::Complete, 1));
        assert_eq!(service.servers[0].token, 0);
    }
}

#[tokio::test]
async fn server_that_has_ended_since_the_last_call_is_not_proven() {
    let node = TestNode::start().await;
    let server = start_server(&node, scheduler("ann", ""), "llm").await;
    assert_eq!(list(&node, "llm").await[0].proven, Some(1));

    node.apply(make::release_exited(&server.name, Token(server.token), 1)).await;
    assert_eq!(list(&node, "llm").await[0].proven, Some(0));
}

#[tokio::test]
async fn pages_and_series_are_bounded_and_no_identity_displaces_another() {
    let node = TestNode::start().await;
    start_server(&node, scheduler("ann", ""), "zoo").await;
    for number in 0..SERVICES_PER_IDENTITY_MAX + 10 {
        call(&node, "bob", on("none", &format!("s{number}"))).await;
    }

    let first = page(&node, Default::default()).await;
    let page_token = first.next_page_token;
    let last = page(&node, v1::ListServicesRequest { page_token, ..Default::default() }).await;
    assert_eq!((first.services.len(), last.next_page_token.as_str()), (1000, ""));
    let names = first.services.iter().chain(&last.services).map(|service| &service.name);
    assert_eq!(names.unique().count(), SERVICES_PER_IDENTITY_MAX + 1);

    let text = ServiceMetrics::new(node.services.clone()).render();
    let wanted = text.lines().filter(|line| line.starts_with("portwarden_service_wanted_servers"));
    assert_eq!(wanted.count(), SERVICES_PER_IDENTITY_MAX + 1);
    assert!(text.contains("portwarden_service_ready_servers{service=\"zoo\",caller=\"ann\"} 1\n"));
    assert!(text.contains("portwarden_service_degraded{service=\"s0\",caller=\"bob\"} 1\n"));
}
