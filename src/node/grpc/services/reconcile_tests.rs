//! Tests the checks of `Reconcile`, and that its steps are those of the caller. The planner has the
//! tests of the rules.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use portwarden_identity::{CertificateId, Principal, Role, Scope};
use portwarden_planner::Checks;
use portwarden_proto::{methods, v1};
use portwarden_server::{LocalCalls as _, Sender};
use portwarden_table::{Command, FEATURE_LEVEL_MIN, Quota, RANKS_LEVEL, Token, make};
use prost::Message as _;
use tokio::time::Instant;
use tonic_types::StatusExt as _;

use super::convert;
use super::method::Method as _;
use super::reconcile::Reconcile;
use crate::testing::{TestNode, claim, count};

pub(super) fn request(service: &str, servers: u32) -> v1::ReconcileRequest {
    v1::ReconcileRequest {
        service: service.into(),
        count: servers,
        version: "v1".into(),
        claim: Some(v1::Claim { ports: vec![count(1)], ..Default::default() }),
        ..Default::default()
    }
}

/// A request for one server with this many ranks.
pub(super) fn with_nodes(nodes: u32) -> v1::ReconcileRequest {
    make::with(request("llm", 1), |all| all.claim.as_mut().unwrap().nodes = nodes)
}

fn preferring(worker: &str) -> v1::ReconcileRequest {
    make::with(request("llm", 1), |all| all.claim.as_mut().unwrap().prefer = vec![worker.into()])
}

pub(super) fn second_worker() -> Command {
    make::register("x", make::spec(&[("service", 41_000, 41_063)], &[]))
}

pub(super) fn scheduler(name: &str, names: &str) -> Arc<Principal> {
    let scope = Scope { names: names.into(), ..Scope::default() };
    Arc::new(Principal::new(name, Role::Scheduler, scope).unwrap())
}

pub(super) async fn call(
    node: &TestNode,
    caller: &str,
    request: v1::ReconcileRequest,
) -> v1::ReconcileResponse {
    let (path, request) = (methods::RECONCILE.info.path, request.encode_to_vec().into());
    let certificate = Some(CertificateId { name: caller.into(), fingerprint: [0; 32] });
    let (caller, deadline) = (scheduler(caller, ""), Instant::now() + Duration::from_secs(60));
    let sender = Sender { certificate, ..caller.into() };
    let response = node.services.call(path, request, "", sender, deadline).await;
    v1::ReconcileResponse::decode(response.unwrap()).unwrap()
}

#[test]
fn missing_or_unusable_field_is_named() {
    type Change<T> = fn(&mut T);
    let refused_field = |request| {
        let details = Reconcile::parse(&request).unwrap_err().get_details_bad_request();
        details.unwrap().field_violations.remove(0).field
    };

    let in_request: [(&str, Change<v1::ReconcileRequest>); 7] = [
        ("max_surge", |request| (request.max_surge, request.max_unavailable) = (Some(0), Some(0))),
        ("service", |request| request.service.clear()),
        ("count", |request| request.count = 0),
        ("count", |request| request.stop_all = true),
        ("version", |request| request.version.clear()),
        ("claim", |request| request.claim = None),
        ("min_ready_ms", |request| request.min_ready_ms = 1),
    ];
    for (field, change) in in_request {
        assert_eq!(refused_field(make::with(request("llm", 1), change)), field);
    }

    let in_claim: [(&str, Change<v1::Claim>); 16] = [
        ("nodes", |claim| claim.nodes = 33),
        ("prefer", |claim| claim.prefer = vec!["w".into(); 257]),
        ("prefer[1]", |claim| claim.prefer = vec!["w".into(), "a b".into()]),
        ("name", |claim| claim.name = "a".into()),
        ("uid", |claim| claim.uid = "a".into()),
        ("slot", |claim| claim.slot = "a".into()),
        ("known_revision", |claim| claim.known_revision = 1),
        ("lease", |claim| claim.lease = 1),
        ("bound", |claim| claim.bound = true),
        ("adopt", |claim| claim.adopt = Some(Default::default())),
        ("ready", |claim| claim.ready = Some(true)),
        ("holder", |claim| claim.holder = Some(Default::default())),
        ("confirm_within_ms", |claim| claim.confirm_within_ms = 5_000),
        ("distinct_worker", |claim| claim.distinct_worker = true),
        ("ports", |claim| claim.ports.clear()),
        ("ports[0].count", |claim| claim.ports = vec![count(0)]),
    ];
    for (field, change) in in_claim {
        let request = make::with(request("llm", 1), |all| change(all.claim.as_mut().unwrap()));
        assert_eq!(refused_field(request), format!("claim.{field}"));
    }

    let stop_all =
        v1::ReconcileRequest { service: "llm".into(), stop_all: true, ..Default::default() };
    Reconcile::parse(&stop_all).unwrap();
}

#[test]
fn service_needs_a_name_that_its_caller_could_allocate() {
    let bob = scheduler("unix:bob", "");
    for (caller, service, is_allowed) in [
        (&bob, "bob/llm", true),
        (&bob, "llm", true),
        (&bob, "alice/llm", false),
        (&scheduler("ci", "llm-"), "llm", true),
        (&scheduler("ci", "llm-"), "llm-large", true),
        (&scheduler("ci", "llm-"), "llama", false),
    ] {
        let parsed = Reconcile::parse(&request(service, 1)).unwrap();
        assert_eq!(Reconcile::denial(&parsed, caller).is_none(), is_allowed, "{service}");
    }
}

#[tokio::test]
async fn concurrent_calls_grant_and_offer_each_server_once() {
    let node = TestNode::start().await;
    let responses = join_all((0..8).map(|_| call(&node, "ann", request("llm", 3)))).await;

    let offered: Vec<_> = responses.iter().flat_map(|response| &response.to_start).collect();
    assert!(offered.iter().all(|grant| grant.granted_by == "ann" && grant.uncollected));
    assert!(offered.iter().all(|grant| grant.is_server_of_service()));
    assert!(responses.iter().all(|response| response.servers.len() == 3));
    assert_eq!(node.state().allocations_named("llm", None).count(), 3);
    assert_eq!(offered.len(), 3);
}

#[tokio::test]
async fn claim_waits_within_the_quota_of_its_caller() {
    let node = TestNode::start().await;
    node.apply(make::set_quota(Some("ann"), Quota { ports: Some(1), ..Quota::default() })).await;

    let progress = call(&node, "ann", request("llm", 2)).await.progress.unwrap();
    assert_eq!(progress.obstacles[0].kind(), v1::obstacle::Kind::Queued);
    let state = node.state();
    let waiting = state.requests().next().unwrap();
    assert_eq!(state.lease(waiting.lease).unwrap().owner.as_deref(), Some("ann"));

    // The priority is checked like that of any claim.
    node.apply(make::set_quota(Some("bob"), Quota { max_priority: Some(0), ..Quota::default() }))
        .await;
    let urgent = v1::ReconcileRequest { priority: 1, ..request("llm", 1) };
    let response = call(&node, "bob", urgent).await;
    assert_eq!(response.progress.unwrap().obstacles[0].kind(), v1::obstacle::Kind::Refused);
    assert_eq!(response.servers, []);
}

#[tokio::test]
async fn released_grant_is_a_failed_start_on_its_worker() {
    let node = TestNode::start().await;
    node.apply(second_worker()).await;
    let first = call(&node, "ann", request("llm", 1)).await.to_start.remove(0);
    node.apply(make::release(&first.name, Token(first.token))).await;

    let response = call(&node, "ann", request("llm", 1)).await;
    assert_ne!(response.to_start[0].worker, first.worker);
    let failed = response.progress.unwrap().obstacles.remove(0);
    assert_eq!((failed.kind(), failed.worker), (v1::obstacle::Kind::StartFailed, first.worker));
}

#[tokio::test]
async fn failed_start_is_blamed_on_the_rank_that_has_ended_first() {
    let node = TestNode::start().await;
    node.apply(second_worker()).await;
    let [_, further] = call(&node, "ann", with_nodes(2)).await.to_start.try_into().unwrap();
    node.apply(make::release(&further.name, Token(further.token))).await;

    let failed = call(&node, "ann", with_nodes(2)).await.progress.unwrap().obstacles.remove(0);
    assert_eq!(failed.kind(), v1::obstacle::Kind::StartFailed);
    assert_eq!((failed.name, failed.worker), (further.name, further.worker));
}

#[tokio::test]
async fn server_starts_on_its_preferred_worker() {
    for worker in ["w", "x"] {
        let node = TestNode::start().await;
        node.apply(second_worker()).await;
        assert_eq!(call(&node, "ann", preferring(worker)).await.to_start[0].worker, worker);
    }
}

#[test]
fn ranks_and_preferences_need_their_feature_level_and_a_service() {
    assert_eq!(Reconcile::parse(&with_nodes(1)).unwrap().feature_level(), FEATURE_LEVEL_MIN);

    for request in [with_nodes(2), preferring("w")] {
        let v1::Claim { nodes, prefer, .. } = request.claim.clone().unwrap();
        assert!(convert::claims(&[v1::Claim { nodes, prefer, ..claim("b") }]).is_err());

        assert_eq!(Reconcile::feature_level(&Reconcile::parse(&request).unwrap()), RANKS_LEVEL);
    }
}

#[tokio::test(start_paused = true)]
async fn report_of_checks_needs_access_and_writes_nothing() {
    let node = TestNode::start().await;
    let server = call(&node, "ann", request("llm", 1)).await.to_start.remove(0);
    let (name, revision) = (make::instance(&server.name), node.state().revision);
    let report = async |caller: Arc<Principal>, uid: &str| {
        let request = v1::ReportChecksRequest {
            name: server.name.clone(),
            uid: uid.into(),
            passed_for_ms: None,
        };
        let (path, request) = (methods::REPORT_CHECKS.info.path, request.encode_to_vec().into());
        let deadline = Instant::now() + Duration::from_secs(60);
        node.services.call(path, request, "", Sender::from(caller), deadline).await.is_ok()
    };

    assert!(!report(scheduler("unix:bob", ""), &server.uid).await);
    assert!(!report(scheduler("ci", "ci-"), &server.uid).await);
    assert!(!report(scheduler("ann", ""), "another").await);
    assert_eq!(node.services.check_reports.of(&name), None);

    assert!(report(scheduler("worker", "llm-"), &server.uid).await);
    assert_eq!(node.services.check_reports.of(&name), Some(Checks::Failing));
    assert_eq!(node.state().revision, revision);
}
