//! Tests of the client against nodes that serve, endpoints without a listener, and endpoints that
//! accept connections and never answer.

pub(crate) mod proxy;
mod replicas;

use std::fs;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::http::HeaderMap;
use futures::future::{join, join_all, pending};
use portwarden_dialer::reloaded::CHECK_INTERVAL;
use portwarden_grpc::REQUEST_MAX_BYTES;
use portwarden_grpc::testing::{TestNode, allocate, claim, spec};
use portwarden_proto::v1;
use portwarden_server::CallError;
use portwarden_table as table;
use rcgen::{BasicConstraints, CertificateParams, IsCa, KeyPair};
use tokio::io::copy_bidirectional;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::{JoinSet, yield_now};
use tokio::time::{Instant, advance, pause, resume, sleep, timeout};
use tonic::transport::Channel;
use tonic::{Code, Status};

use self::proxy::Proxy;
use super::{
    Client, ClientError, ClientTls, Filter, Follow, FollowUpdate, Keeper, LeaseStatus, Options,
    StartAttempt, StartError, TokenFile,
};

const PATIENT: Duration = Duration::from_secs(60);

/// Starts a node and returns its address. It ends with the runtime of the test.
async fn node() -> (TestNode, String) {
    let node = TestNode::start().await;
    let address = node.listen().await;
    (node, address)
}

/// Starts a node behind a proxy, and returns the address of the proxy.
async fn proxied() -> (Arc<Proxy>, String) {
    let proxy = Proxy::start().await;
    let address = proxy.listen(pending()).await;
    (proxy, address)
}

/// Starts a node on a listener that has been accepting connections already.
async fn serve_on(listener: TcpListener) {
    TestNode::start().await.serve(listener, None, pending()).await;
}

/// The response to `ListMembers` of a cluster with these endpoints.
fn members(cluster_id: &str, endpoints: &[String]) -> v1::ListMembersResponse {
    let member =
        |endpoint: &String| v1::Member { endpoint: endpoint.clone(), ..Default::default() };
    let members = endpoints.iter().map(member).collect();
    v1::ListMembersResponse {
        members,
        cluster_id: cluster_id.into(),
        sizing: None,
        caller: String::new(),
    }
}

/// A client whose attempts do not time out, for tests that count the requests of a node.
fn patient(address: &str) -> Client {
    let options = Options { timeout: PATIENT, attempt_timeout: PATIENT, ..options() };
    Client::connect(vec![address.into()], options).unwrap()
}

/// Applies the command that the leader proposes after a missed confirm deadline.
async fn miss_deadline(node: &TestNode, held: &v1::Allocation) {
    let missed = table::Command::Reclaim {
        name: held.name.parse().unwrap(),
        token: table::Token(held.token),
        version: table::Revision(held.version),
        ground: table::ReclaimReason::Unconfirmed,
        under: node.leader(),
    };
    node.apply(missed).await;
}

/// An address without a listener. Its socket stays bound, so that no other test gets the port.
async fn unused_address() -> String {
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
    Box::leak(Box::new(socket)).local_addr().unwrap().to_string()
}

/// An address that accepts connections and never answers.
async fn silent_address() -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    tokio::spawn(async move {
        let mut held = Vec::new();
        while let Ok((socket, _)) = listener.accept().await {
            held.push(socket);
        }
    });
    address
}

/// Starts a node that returns its members, but answers no other request in time, as if it were cut
/// off from the other nodes.
async fn cut_off_node() -> (Arc<Proxy>, String) {
    let (proxy, address) = proxied().await;
    *proxy.delay.lock() = PATIENT;
    (proxy, address)
}

/// Forwards connections to a node until the returned sender is set to true. From then on, it
/// accepts connections and forwards nothing, like a process after SIGSTOP.
async fn freezable(node: String) -> (String, watch::Sender<bool>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let (freeze, frozen) = watch::channel(false);
    tokio::spawn(async move {
        while let Ok((mut client, _)) = listener.accept().await {
            let (node, mut frozen) = (node.clone(), frozen.clone());
            tokio::spawn(async move {
                let mut server = TcpStream::connect(node).await.unwrap();
                let is_frozen = async {
                    let _ = frozen.wait_for(|frozen| *frozen).await;
                };
                tokio::select! {
                    biased;
                    () = is_frozen => pending().await,
                    _ = copy_bidirectional(&mut client, &mut server) => {}
                }
            });
        }
    });
    (address, freeze)
}

fn options() -> Options {
    Options {
        timeout: Duration::from_secs(2),
        attempt_timeout: Duration::from_millis(200),
        refresh_members_every: Duration::from_secs(10),
        seed: Some(1),
        ..Options::default()
    }
}

fn client(endpoints: &[&String]) -> Client {
    Client::connect(endpoints.iter().map(ToString::to_string).collect(), options()).unwrap()
}

#[tokio::test]
async fn calls_reach_the_node() {
    let (_, address) = node().await;
    let client = patient(&address);
    let mut unnamed = claim("b");
    unnamed.uid.clear();
    let granted = client.allocate(vec![unnamed]).await.unwrap();
    let held = &granted.allocations[0];
    assert!(!held.uid.is_empty(), "the client chooses a uid");
    assert_eq!(client.get("b", None).await.unwrap().allocation.as_ref(), Some(held));
    client.confirm(held).await.unwrap();
    let request = v1::ListRequest { page_size: 1, ..Default::default() };
    let names: Vec<_> =
        client.list(request).await.unwrap().items.into_iter().map(|a| a.name).collect();
    assert_eq!(names, ["a", "b"]);
    assert!(client.release("b", held.token).await.unwrap().released);
    assert!(!client.release("b", held.token).await.unwrap().released);
    assert_eq!(client.worker_list(Default::default()).await.unwrap().items.len(), 1);
    assert_eq!(client.status().await.unwrap().leader, 1);

    let error = client.get("nope", None).await.unwrap_err();
    assert_eq!(error.code(), Some(Code::NotFound));
    let ClientError::Refused(refused) = error else { panic!("the cluster must refuse") };
    assert_eq!(refused.details.resource_info().unwrap().resource_name, "nope");
}

#[tokio::test]
async fn dead_endpoint_is_skipped() {
    let (_, address) = node().await;
    let client = client(&[&unused_address().await, &address]);
    client.get("a", None).await.unwrap();
    assert_eq!(client.last_endpoint(), address);
    client.get("a", None).await.unwrap();
}

/// The attempt timeout is longer than the timeout of the call here, so only the division of time
/// among endpoints helps.
#[tokio::test]
async fn node_that_is_cut_off_leaves_time_for_others() {
    let ((_, cut_off), (_, address)) = (cut_off_node().await, node().await);
    let options = Options { attempt_timeout: Duration::from_secs(3), ..options() };
    let client = Client::connect(vec![cut_off, address.clone()], options).unwrap();
    client.get("a", None).await.unwrap();
    assert_eq!(client.last_endpoint(), address);
}

/// Limits are per node, so the other node still accepts the request.
#[tokio::test]
async fn overloaded_node_is_replaced_by_another() {
    let ((full, first), (_, second)) = (proxied().await, node().await);
    let overloaded = || CallError::Overloaded { retry_after: Duration::from_millis(1) };
    full.failures.lock().extend(std::iter::repeat_with(overloaded).take(1_000));
    let client = client(&[&first, &second]);
    client.get("a", None).await.unwrap();
    assert_eq!(client.last_endpoint(), second);
}

#[tokio::test]
async fn node_that_quotes_a_refused_connection_is_not_unreachable() {
    let (proxy, address) = proxied().await;
    let quote = CallError::NotReady("node 2 at 10.0.0.2:7602: connection refused".into());
    proxy.failures.lock().push_back(quote);
    patient(&address).failing_fast().get("a", None).await.unwrap();
}

/// The client knows only one node at first, and uses the other one after the first has left.
#[tokio::test]
async fn added_members_are_found() {
    let (_, stays) = node().await;
    let (proxy, goes) = proxied().await;
    let cluster_id = patient(&stays).status().await.unwrap().cluster_id;
    *proxy.members.lock() = members(&cluster_id, &[goes.clone(), stays.clone()]);
    let options = Options { refresh_members_every: Duration::ZERO, ..options() };
    let client = Client::connect(vec![goes.clone()], options).unwrap();
    client.get("a", None).await.unwrap();
    while client.endpoints().len() < 2 {
        tokio::task::yield_now().await;
    }
    proxy.failures.lock().extend(vec![CallError::NotReady("removed".into()); 9]);
    client.get("a", None).await.unwrap();
    assert_eq!(client.last_endpoint(), stays);
}

/// Starts two members of a cluster that share a table. Returns their addresses, and a sender that
/// stops the first one.
async fn two_members(cluster_id: &str) -> ([String; 2], oneshot::Sender<()>) {
    let proxy = Proxy::start().await;
    let (stop, stopped) = oneshot::channel();
    let first = proxy.listen(async move { drop(stopped.await) }).await;
    let both = [first, proxy.listen(pending()).await];
    *proxy.members.lock() = members(cluster_id, &both);
    (both, stop)
}

/// Waits until nobody listens at an address.
async fn wait_until_closed(address: &str) {
    while TcpStream::connect(address).await.is_ok() {
        yield_now().await;
    }
}

#[tokio::test]
async fn client_finds_the_members_that_an_earlier_one_has_saved() {
    let dir = tempfile::tempdir().unwrap();
    let ([first, second], stop) = two_members("ours").await;
    let saving = Options { members_dir: Some(dir.path().join("new")), ..options() };
    let connect = || Client::connect(vec![first.clone()], saving.clone()).unwrap().failing_fast();
    connect().get("a", None).await.unwrap();
    while !fs::exists(dir.path().join(format!("new/{first}.members"))).unwrap() {
        yield_now().await;
    }
    stop.send(()).unwrap();
    wait_until_closed(&first).await;

    let client = connect();
    assert!(client.force_release("a", "").await.unwrap().released);
    assert_eq!(client.last_endpoint(), second);
    let forgetful = Client::connect(vec![first], options()).unwrap().failing_fast();
    assert!(forgetful.get("a", None).await.unwrap_err().is_unreachable());
}

/// The members have left, and a node of another cluster runs at the address of one of them.
#[tokio::test]
async fn outdated_members_change_no_outcome() {
    let dir = tempfile::tempdir().unwrap();
    let ([other, _], _stop) = two_members("theirs").await;
    let (configured, silent) = (unused_address().await, silent_address().await);
    let lines = [configured.as_str(), "ours", &other, &silent, "127.0.0.1:1"];
    let file = dir.path().join(format!("{configured}.members"));
    fs::write(&file, lines.map(|line| format!("{line}\n")).concat()).unwrap();
    let options = Options {
        timeout: PATIENT,
        attempt_timeout: PATIENT,
        members_dir: Some(dir.path().into()),
        ..options()
    };
    let client = Client::connect(vec![configured], options).unwrap().failing_fast();
    let asked = timeout(PATIENT / 2, client.get("a", None)).await;
    let error = asked.expect("the error must not wait for the silent member").unwrap_err();
    assert!(error.is_unreachable(), "{error}");
}

/// A new cluster responds at the configured endpoint. The saved cluster had a second member.
#[tokio::test]
async fn client_switches_only_if_its_saved_members_are_gone() {
    let dir = tempfile::tempdir().unwrap();
    let (new, configured) = node().await;
    let file = dir.path().join(format!("{configured}.members"));
    let connect = |second: String| {
        fs::write(&file, format!("{configured}\nours\n{configured}\n{second}\n")).unwrap();
        let members_dir = Some(dir.path().into());
        let options = Options { attempt_timeout: PATIENT, members_dir, ..options() };
        Client::connect(vec![configured.clone()], options).unwrap()
    };

    // Another process saves a further member after the start of this client.
    let idle = connect(unused_address().await);
    connect(silent_address().await);
    let error = idle.force_release("a", "").await.unwrap_err();
    assert!(matches!(error, ClientError::Unavailable { .. }), "{error}");

    for second in [unused_address().await, new.listen().await] {
        connect(second).with_timeout(PATIENT).failing_fast().get("a", None).await.unwrap();
    }
}

#[tokio::test]
async fn without_any_node_the_call_is_unavailable() {
    let client = client(&[&unused_address().await, &unused_address().await]);
    let asked = timeout(Duration::from_secs(20), client.allocate(vec![claim("b")]));
    let error = asked.await.unwrap().unwrap_err();
    assert!(matches!(error, ClientError::Unavailable { .. }), "{error}");
}

/// An attempt at the silent node would use up the timeout.
#[tokio::test]
async fn silent_node_costs_no_attempt() {
    let endpoints = vec![silent_address().await, node().await.1];
    let patient = Options { timeout: PATIENT, attempt_timeout: PATIENT, ..options() };
    let client = Client::connect(endpoints.clone(), patient.clone()).unwrap();
    let allocated = timeout(PATIENT / 2, client.allocate(vec![claim("b")])).await;
    allocated.expect("the silent node must not use up the timeout").unwrap();
    // The first call of this client is not idempotent.
    let client = Client::connect(endpoints, patient).unwrap();
    let released = timeout(PATIENT / 2, client.force_release("b", "")).await;
    assert!(released.expect("the silent node must not use up the timeout").unwrap().released);
}

#[tokio::test]
async fn node_that_becomes_silent_is_replaced() {
    let node = TestNode::start().await;
    let (first, freeze) = freezable(node.listen().await).await;
    let second = node.listen().await;
    let patient = Options { timeout: PATIENT, attempt_timeout: PATIENT, ..options() };
    let client = Client::connect(vec![first.clone(), second.clone()], patient).unwrap();
    client.allocate(vec![claim("b")]).await.unwrap();
    assert_eq!(client.last_endpoint(), first);
    freeze.send(true).unwrap();
    let allocated = timeout(PATIENT / 2, client.allocate(vec![claim("c")])).await;
    allocated.expect("the silent node must not use up the timeout").unwrap();
    assert_eq!(client.last_endpoint(), second);
}

/// The client checks the node again, because its last response is more than a second old.
#[tokio::test]
async fn non_idempotent_call_avoids_a_node_that_has_become_silent() {
    let node = TestNode::start().await;
    let (first, freeze) = freezable(node.listen().await).await;
    let second = node.listen().await;
    let patient = Options { timeout: PATIENT, attempt_timeout: PATIENT, ..options() };
    let client = Client::connect(vec![first, second], patient).unwrap();
    client.get("a", None).await.unwrap();
    freeze.send(true).unwrap();
    sleep(Duration::from_millis(1_100)).await;
    let released = timeout(PATIENT / 2, client.force_release("a", "")).await;
    assert!(released.expect("a response").unwrap().released);
}

#[tokio::test]
async fn non_idempotent_call_is_not_retried() {
    let ((_, cut_off), (proxy, address)) = (cut_off_node().await, proxied().await);
    let client = client(&[&cut_off, &address]);
    let error = client.force_release("a", "").await.unwrap_err();
    assert!(matches!(error, ClientError::OutcomeUnknown { .. }), "{error}");
    assert_eq!(*proxy.writes.lock(), 0);
}

#[tokio::test]
async fn non_idempotent_call_gets_the_whole_timeout() {
    let (proxy, address) = proxied().await;
    *proxy.delay.lock() = 2 * options().attempt_timeout;
    assert!(client(&[&address]).force_release("a", "").await.unwrap().released);
}

/// The request was never sent, so its outcome is known.
#[tokio::test]
async fn silent_nodes_leave_no_unknown_outcome() {
    let error = client(&[&silent_address().await]).allocate(vec![claim("b")]).await.unwrap_err();
    assert!(matches!(error, ClientError::Unavailable { .. }), "{error}");
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let client = client(&[&listener.local_addr().unwrap().to_string()]).with_timeout(PATIENT);
    let starting = tokio::spawn(async move { client.force_release("a", "").await });
    sleep(2 * options().attempt_timeout).await;
    serve_on(listener).await;
    assert!(starting.await.unwrap().unwrap().released);
}

#[tokio::test]
async fn only_writes_have_unknown_outcomes() {
    let (_, address) = cut_off_node().await;
    let client = client(&[&address]);
    let error = client.allocate(vec![claim("b")]).await.unwrap_err();
    assert!(matches!(error, ClientError::OutcomeUnknown { .. }), "{error}");
    let error = client.get("a", None).await.unwrap_err();
    assert!(matches!(error, ClientError::Unavailable { .. }), "{error}");
}

#[tokio::test]
async fn refused_repeat_is_final_only_with_a_token() {
    let ((_, cut_off), (_, address)) = (cut_off_node().await, node().await);
    let mut elsewhere = claim("b");
    elsewhere.placement = Some(v1::claim::Placement::Worker("nope".into()));
    let other = v1::Allocation { name: "a".into(), token: 99, ..Default::default() };
    let error = client(&[&cut_off, &address]).allocate(vec![elsewhere]).await.unwrap_err();
    assert!(matches!(error, ClientError::OutcomeUnknown { .. }), "{error}");
    let error = client(&[&cut_off, &address]).confirm(&other).await.unwrap_err();
    assert_eq!(error.code(), Some(Code::FailedPrecondition), "{error}");
}

#[tokio::test]
async fn wrong_version_of_a_repeat_is_not_final() {
    let ((_, cut_off), (_, address)) = (cut_off_node().await, node().await);
    let sure = patient(&address);
    let held = sure.allocate(vec![claim("b")]).await.unwrap().allocations.remove(0);
    sure.confirm(&held).await.unwrap();
    let lease = sure.lease_grant(Duration::from_secs(60)).await.unwrap().lease.unwrap().id;
    sure.attach("b", held.token, 0, lease).await.unwrap();

    let attach =
        |client: Client| async move { client.attach("b", held.token, held.version, 0).await };
    let refused = attach(sure.clone()).await.unwrap_err();
    assert_eq!(refused.code(), Some(Code::FailedPrecondition), "{refused}");
    let unknown = attach(client(&[&cut_off, &address])).await.unwrap_err();
    assert!(matches!(unknown, ClientError::OutcomeUnknown { .. }), "{unknown}");
    // For a confirmation, the client can read whether it was applied.
    let held = v1::Allocation {
        version: held.version,
        ..sure.get("b", None).await.unwrap().allocation.unwrap()
    };
    let refused = sure.confirm(&held).await.unwrap_err();
    assert_eq!(refused.code(), Some(Code::FailedPrecondition), "{refused}");
    let confirmed = client(&[&cut_off, &address]).confirm(&held).await.unwrap().allocation.unwrap();
    assert_eq!((confirmed.phase(), confirmed.lease), (v1::Phase::Bound, lease));
}

#[tokio::test]
async fn client_waits_for_an_overloaded_or_starting_node() {
    let (proxy, address) = proxied().await;
    *proxy.failures.lock() = [
        CallError::Overloaded { retry_after: Duration::from_millis(20) },
        CallError::NotReady("starting".into()),
        CallError::Expired,
    ]
    .into();
    client(&[&address]).allocate(vec![claim("b")]).await.unwrap();
}

#[tokio::test]
async fn overload_is_distinguished_from_an_unready_node() {
    let (proxy, address) = proxied().await;
    let asked = CallError::Overloaded { retry_after: Duration::from_millis(100) };
    let client = patient(&address).with_timeout(Duration::from_secs(2));
    for (then, expected) in [(asked.clone(), true), (CallError::NotReady("starting".into()), false)]
    {
        *proxy.failures.lock() = vec![then; 1000].into();
        proxy.failures.lock().push_front(asked.clone());
        match client.get("a", None).await {
            Err(ClientError::Unavailable { overloaded, .. }) => assert_eq!(overloaded, expected),
            other => panic!("{other:?}"),
        }
    }
}

#[tokio::test]
async fn backup_waits_for_the_requested_pause() {
    let (proxy, address) = proxied().await;
    let retry_after = Duration::from_millis(600);
    proxy.failures.lock().push_back(CallError::Overloaded { retry_after });
    let began = Instant::now();
    client(&[&address]).backup(Default::default(), || Ok(Vec::new()), |_| ()).await.unwrap();
    assert!(began.elapsed() >= retry_after / 2, "{:?}", began.elapsed());
}

/// An attempt that cannot be answered in time would turn "not done" into "outcome unknown".
#[tokio::test]
async fn no_attempt_starts_without_time_for_its_response() {
    let (proxy, address) = proxied().await;
    let client = patient(&address);
    let longer = CallError::Overloaded { retry_after: 2 * PATIENT };
    *proxy.failures.lock() = vec![longer].into();
    let asked = timeout(PATIENT / 2, client.allocate(vec![claim("b")]));
    let refused = asked.await.unwrap().unwrap_err();
    assert!(matches!(refused, ClientError::Unavailable { overloaded: true, .. }), "{refused}");
}

#[tokio::test]
async fn each_command_of_a_batch_has_its_own_result_and_retries() {
    let (proxy, address) = proxied().await;
    let client = patient(&address);
    let overloaded = CallError::Overloaded { retry_after: Duration::from_millis(100) };
    *proxy.failures.lock() = vec![overloaded; 50].into();
    let mut names: Vec<_> = (0..59).map(|i| format!("b{i}")).collect();
    names.push("not a name".into());
    let mut answers = join_all(names.iter().map(|name| client.allocate(vec![claim(name)]))).await;
    assert_eq!(answers.pop().unwrap().unwrap_err().code(), Some(Code::InvalidArgument));
    for (answer, name) in answers.into_iter().zip(names) {
        assert_eq!(answer.unwrap().allocations[0].name, name);
    }
    assert_eq!(*proxy.writes.lock(), 110);
}

/// The node would refuse an oversized request as a whole.
#[tokio::test]
async fn large_batches_are_split_into_several_requests() {
    let client = patient(&node().await.1);
    let mut names = vec!["n".repeat(10_000); 250];
    names.push("n".repeat(REQUEST_MAX_BYTES));
    let answers = join_all(names.iter().map(|name| client.release(name, 1))).await;
    for (at, answer) in answers.into_iter().enumerate() {
        let refused = answer.expect_err("its name is too long").code();
        let code = if at < 250 { Code::InvalidArgument } else { Code::OutOfRange };
        assert_eq!(refused, Some(code), "{at}");
    }
}

/// The other calls neither prolong a command, nor end with it.
#[tokio::test]
async fn command_in_a_batch_expires_with_its_caller() {
    let (proxy, address) = proxied().await;
    let client = patient(&address);
    client.get("a", None).await.unwrap();
    *proxy.delay.lock() = Duration::from_secs(4);
    let hasty = client.with_timeout(Duration::from_millis(500));
    let calls = [(&client, "b"), (&client, "c"), (&hasty, "d"), (&client, "e")];
    let answers = join_all(calls.map(|(client, name)| client.allocate(vec![claim(name)]))).await;
    assert!(matches!(answers[..], [Ok(_), Ok(_), Err(ClientError::OutcomeUnknown { .. }), Ok(_)]));
    assert_eq!(*proxy.writes.lock(), 3);
}

#[tokio::test]
async fn command_that_is_cancelled_in_an_open_batch_is_not_sent() {
    let (proxy, address) = proxied().await;
    let client = patient(&address);
    client.get("a", None).await.unwrap();
    let mut calls = ["b", "c", "d"].map(|name| Box::pin(client.allocate(vec![claim(name)])));
    for call in &mut calls {
        assert!(futures::poll!(call).is_pending());
    }
    let [alone, cancelled, shared] = calls;
    drop(cancelled);
    tokio::try_join!(alone, shared).unwrap();
    assert_eq!(*proxy.writes.lock(), 2);
}

#[tokio::test]
async fn unknown_outcome_names_the_batch_that_carried_the_call() {
    let (proxy, address) = proxied().await;
    let client = patient(&address);
    client.get("a", None).await.unwrap();
    // The retries are refused, because the name is taken.
    proxy.failures.lock().extend(vec![CallError::Unknown("it broke".into()); 3]);
    let claims = ["1", "2", "3"].map(|uid| v1::Claim { uid: uid.into(), ..claim("a") });

    let answers = join_all(claims.map(|claim| client.allocate(vec![claim]))).await;

    let batch_id = proxy.batch_id.lock().clone().unwrap();
    for batched in answers.into_iter().skip(1) {
        let error = batched.unwrap_err().to_string();
        assert!(error.contains(&format!("(request id {batch_id})")), "{error}");
    }
}

#[tokio::test]
async fn commands_of_a_denied_batch_are_sent_alone() {
    let (proxy, address) = proxied().await;
    let client = patient(&address);
    client.get("a", None).await.unwrap();
    *proxy.batch_denials.lock() = 2;
    for _ in 0..2 {
        assert!(join_all((0..8).map(|_| client.get("a", None))).await.iter().all(Result::is_ok));
    }
    assert_eq!(*proxy.batch_denials.lock(), 1, "the client tries only one batch");
}

/// Each task waits for its answer before it sends the next command.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_callers_share_requests() {
    let (proxy, address) = proxied().await;
    let client = patient(&address);
    let ask = |client: Client| async move {
        for _ in 0..20 {
            let got = client.get("a", None).await.unwrap();
            assert_eq!(got.allocation.unwrap().name, "a");
        }
    };
    let all: JoinSet<()> = (0..32).map(|_| ask(client.clone())).collect();
    timeout(Duration::from_secs(20), all.join_all()).await.unwrap();
    let requests = *proxy.reads.lock();
    assert!((20..32 * 20 / 2).contains(&requests), "{requests}");
}

#[tokio::test]
async fn concurrent_calls_without_a_node_fail_in_time() {
    let given = Duration::from_secs(2);
    let client = client(&[&unused_address().await]).with_timeout(given);
    let all = (0..300).map(|i| {
        let client = client.clone();
        async move { client.allocate(vec![claim(&format!("b{i}"))]).await }
    });
    // On a busy machine an attempt may time out before the connection is refused.
    let open = |e: &ClientError| {
        matches!(e, ClientError::Unavailable { .. } | ClientError::OutcomeUnknown { .. })
    };
    for answer in timeout(10 * given, join_all(all)).await.expect("an answer to each") {
        assert!(answer.as_ref().is_err_and(open), "{answer:?}");
    }
}

#[test]
fn endpoints_are_checked() {
    for bad in ["", "a", "a:0", "a:65536", "ftp://a:1", "a b:1", "a:x"] {
        assert!(Client::endpoint(bad).is_err(), "{bad}");
    }
    for good in ["127.0.0.1:7601", "http://node-1:7601", "https://a:1/", "[::1]:7601"] {
        assert!(Client::endpoint(good).is_ok(), "{good}");
    }
    assert!(Client::connect(vec![], Options::default()).is_err());
    assert!(Client::connect(vec!["https://a:1".into()], Options::default()).is_err(), "no CA");
}

fn until(status: LeaseStatus) -> Duration {
    let LeaseStatus::Held { until } = status else { panic!("{status:?}") };
    until
}

#[tokio::test]
async fn revoked_lease_is_gone_and_others_are_renewed() {
    let (_, address) = node().await;
    let client = patient(&address);
    let keeper = Keeper::start(client.clone());
    let mut leases = Vec::new();
    for _ in 0..100 {
        leases.push(keeper.grant(Duration::from_secs(5)).await.unwrap());
    }
    let mut revoked = leases.pop().unwrap();
    assert!(client.lease_revoke(revoked.id()).await.unwrap().revoked);
    assert!(!client.lease_revoke(revoked.id()).await.unwrap().revoked);
    assert_eq!(revoked.lost().await, LeaseStatus::Gone);
    let before: Vec<_> = leases.iter().map(|lease| until(lease.status())).collect();
    for (lease, before) in leases.iter_mut().zip(before) {
        while until(lease.status()) == before {
            lease.changed().await;
        }
    }
    assert_eq!(client.lease_list(Default::default()).await.unwrap().items.len(), 99);
}

#[tokio::test]
async fn copy_follows_changes_and_is_listed_again_after_a_restore() {
    let (proxy, address) = proxied().await;
    let client = patient(&address);
    let mut copy = client.follow(Filter { worker: "w".into(), ..Filter::default() });
    let names = |copy: &Follow| copy.allocations().keys().cloned().collect::<Vec<_>>();
    assert_eq!(copy.next().await.unwrap(), FollowUpdate::Listed);
    assert_eq!(names(&copy), ["a"]);

    let release = |name: &str| table::Command::Release {
        name: name.parse().unwrap(),
        facts: table::ReleaseFacts::by_operator("test"),
    };
    proxy.node().apply(allocate("b")).await;
    proxy.node().apply(release("a")).await;
    while names(&copy) != ["b"] {
        assert!(matches!(copy.next().await.unwrap(), FollowUpdate::WatchUpdate(_)));
    }
    let revision = proxy.node().state().revision.0;
    assert_eq!(copy.revision(), revision);

    // Restore the table, which continues at a revision that no watcher has seen.
    proxy.switch_to(TestNode::restored(&proxy.node().state()).await).await;
    let restored = proxy.node().state();
    while copy.next().await.unwrap() != FollowUpdate::Listed {}
    assert_eq!((names(&copy), copy.revision()), (vec!["b".to_string()], restored.revision.0));
    // Restore an older table, at a revision that the copy has already passed.
    proxy.switch_to(TestNode::start().await).await;
    let older = proxy.node().state();
    while copy.next().await.unwrap() != FollowUpdate::Listed {}
    assert_eq!((names(&copy), copy.revision()), (vec!["a".to_string()], older.revision.0));
}

#[tokio::test]
async fn copy_equals_the_listing_after_a_worker_has_moved() {
    let (node, address) = node().await;
    let client = patient(&address);
    // With this filter, the watch has no events of workers.
    let mut copy = client.follow(Filter { name_prefix: "a".into(), ..Filter::default() });
    copy.next().await.unwrap();

    let patch = table::WorkerPatch { address: Some("10.0.0.8".into()), ..Default::default() };
    node.apply(table::Command::UpdateWorker { name: "w".parse().unwrap(), patch }).await;
    let listing = client.list(v1::ListRequest::default()).await.unwrap();
    while copy.revision() < listing.revision {
        copy.next().await.unwrap();
    }
    assert_eq!(Vec::from_iter(copy.allocations().values().cloned()), listing.items);
}

#[tokio::test]
async fn start_replaces_ports_in_use() {
    let (_, address) = node().await;
    let client = patient(&address);
    let held = client.get("a", None).await.unwrap().allocation.unwrap();
    let in_use = |port| Ok::<_, ()>(StartAttempt::InUse { port, why: "address in use".into() });
    let (held, started) = client
        .start_on(held, 10, async |held| match held.ports[0].number {
            port @ 40000..40003 => in_use(port),
            port => Ok(StartAttempt::Started(port)),
        })
        .await
        .unwrap();
    assert_eq!((started, held.ports[0].number, held.swaps), (40003, 40003, 3));

    let given_up = client.start_on(held, 1, async |held| in_use(held.ports[0].number)).await;
    let Err(StartError::NoPortLeft(error)) = given_up else { panic!("all ports are in use") };
    assert!(!error.reclaimed);
    assert_eq!(error.tried.iter().map(|(port, _)| *port).collect::<Vec<_>>(), [40003, 40004]);
}

#[tokio::test]
async fn start_skips_the_listed_ports_after_the_second_conflict() {
    let (_, address) = node().await;
    let client = patient(&address);
    let held = client.get("a", None).await.unwrap().allocation.unwrap();
    let in_use = 40000..40008;
    let start = async |held: &v1::Allocation| match held.ports[0].number {
        port if in_use.contains(&port) => {
            Ok::<_, ()>(StartAttempt::InUse { port, why: String::new() })
        }
        port => Ok(StartAttempt::Started(port)),
    };
    let list = |_| async { in_use.clone().collect() };
    let (held, started) = client.start_avoiding(held, 2, list, start).await.unwrap();
    assert_eq!((started, held.swaps), (40008, 2));
}

#[tokio::test]
async fn start_keeps_a_tolerable_port_if_there_is_no_other() {
    let (_, address) = node().await;
    let client = patient(&address);
    let mut only = claim("b");
    only.ports[0].ports = Some(v1::port_request::Ports::Specific(40010));
    let held = client.allocate(vec![only]).await.unwrap().allocations.remove(0);
    let why = "old connections".into();
    let mut attempts =
        [StartAttempt::PrefersOther { port: 40010, why }, StartAttempt::Started(())].into_iter();
    let started = client.start_on(held.clone(), 1, async |_| attempts.next().ok_or(())).await;
    assert_eq!(started.unwrap().0, held);
}

#[tokio::test]
async fn failed_start_lists_the_tried_ports() {
    let (_, address) = node().await;
    let client = patient(&address);
    let mut only = claim("b");
    only.ports[0].ports = Some(v1::port_request::Ports::Specific(40010));
    let held = client.allocate(vec![only]).await.unwrap().allocations.remove(0);
    let in_use = async |held: &v1::Allocation| {
        Ok::<StartAttempt<()>, ()>(StartAttempt::InUse {
            port: held.ports[0].number,
            why: "held".into(),
        })
    };
    let Err(StartError::NoPortLeft(error)) = client.start_on(held, 10, in_use).await else {
        panic!("the only port is in use")
    };
    assert!(error.reclaimed, "{error}");
    assert!(error.to_string().ends_with("tried 40010 (held)"), "{error}");
}

/// The start took longer than the confirm deadline, so the allocation lingers without its lease.
#[tokio::test]
async fn late_confirmation_returns_to_the_same_lease() {
    let (node, address) = node().await;
    let client = patient(&address);
    let held = allocate_with_agent(&client).await;
    miss_deadline(&node, &held).await;
    let lingering = client.get("b", None).await.unwrap().allocation.unwrap();
    assert_eq!((lingering.phase(), lingering.lease), (v1::Phase::Lingering, 0));

    let revived = client.confirm(&held).await.unwrap().allocation.unwrap();
    assert_eq!((revived.phase(), revived.lease), (v1::Phase::Bound, held.lease));
    assert_eq!(revived.token, held.token);
    // The client does not confirm again if the ports have changed.
    let swapped = client.report_conflict("b", held.token, 0, held.ports[0].number).await.unwrap();
    miss_deadline(&node, &swapped.allocation.unwrap()).await;
    let refused = client.confirm(&held).await.unwrap_err();
    assert_eq!(refused.code(), Some(Code::FailedPrecondition));
}

/// Allocates on a worker with an agent, under a lease.
async fn allocate_with_agent(client: &Client) -> v1::Allocation {
    let identity =
        v1::Identity { machine_id: "m".into(), boot_id: "b".into(), namespace: 7, cookie: 0 };
    let spec = v1::WorkerSpec { identity: Some(identity), ..spec() };
    client.worker_register("w", spec).await.unwrap();
    let lease = client.lease_grant(Duration::from_secs(60)).await.unwrap().lease.unwrap().id;
    let leased = v1::Claim { lease, ..claim("b") };
    client.allocate(vec![leased]).await.unwrap().allocations.remove(0)
}

/// The first confirmation has an unknown outcome, a read shows that it was not applied, and no node
/// accepts the second.
#[tokio::test]
async fn uncertain_confirmation_stays_unknown() {
    let (proxy, address) = proxied().await;
    let client = client(&[&address]);
    let held = allocate_with_agent(&client).await;
    let moved = client.attach("b", held.token, 0, 0).await.unwrap().allocation.unwrap();
    miss_deadline(&proxy.node(), &moved).await;
    let reads = *proxy.reads.lock();
    proxy.failures.lock().push_back(CallError::Unknown("lost".into()));
    let once_seen = async {
        while *proxy.reads.lock() == reads {
            yield_now().await;
        }
        let not_served = vec![CallError::NotReady("starting".into()); 1000];
        proxy.failures.lock().extend(not_served);
    };
    let both = join(client.confirm(&held), once_seen);
    let (confirmed, ()) = timeout(Duration::from_secs(20), both).await.unwrap();
    let unknown = matches!(confirmed, Err(ClientError::OutcomeUnknown { .. }));
    assert!(unknown, "{confirmed:?}");
}

fn get_a(channel: &Channel) -> impl Future<Output = Result<(), tonic::Status>> + use<> {
    let mut client = v1::allocator_client::AllocatorClient::new(channel.clone());
    async move { client.get(v1::GetRequest { name: "a".into(), read: None }).await.map(drop) }
}

/// Most callers of a stalled node give up, and the calls of the others continue. The h2 library
/// closes a connection after 20 resets of streams that it has not accepted yet.
#[tokio::test]
async fn cancelled_calls_do_not_break_others() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let channel = Client::endpoint(&address).unwrap().connect_lazy();
    let patient = tokio::spawn(get_a(&channel));
    let given_up = (0..60).map(|_| timeout(Duration::from_millis(200), get_a(&channel)));
    assert!(join_all(given_up).await.iter().all(Result::is_err));
    serve_on(listener).await;
    patient.await.unwrap().unwrap();
}

#[tokio::test]
async fn dry_run_and_explain_change_nothing() {
    let (node, address) = node().await;
    let (client, before) = (patient(&address), node.state().revision);
    let shown = client.allocate_dry_run(vec![claim("b")]).await.unwrap();
    assert_eq!(shown.allocations[0].ports[0].number, 40001);
    let explained = client.explain(vec![claim("b")], None).await.unwrap();
    assert!(explained.refusal.is_empty() && explained.claims[0].workers[0].fits);
    assert_eq!(node.state().revision, before);
}

/// Restores the table, so that the cluster refuses all uids chosen before.
async fn expire_uids(proxy: &Proxy) {
    let restored = TestNode::restored(&proxy.node().state()).await;
    let (name, by) = ("w".parse().unwrap(), table::Actor::Operator);
    restored.apply(table::Command::VerifyWorker { name, by }).await;
    proxy.switch_to(restored).await;
}

#[tokio::test]
async fn client_replaces_only_its_own_expired_uids() {
    let (proxy, address) = proxied().await;
    let (client, unnamed) =
        (patient(&address), |name: &str| v1::Claim { uid: "".into(), ..claim(name) });
    let known = client.known_revision().await.unwrap();
    assert_eq!(
        known,
        proxy.node().state().revision.0,
        "the client reads the revision before the first response"
    );

    expire_uids(&proxy).await;
    let granted = client.allocate(vec![unnamed("b"), unnamed("c")]).await.unwrap();
    assert_eq!(granted.allocations.len(), 2);
    assert_eq!(client.known_revision().await.unwrap(), granted.revision);

    let own = v1::Claim { known_revision: known, ..claim("e") };
    for refused in [
        client.allocate(vec![own.clone()]).await.unwrap_err(),
        client.allocate(vec![own.clone(), unnamed("f")]).await.unwrap_err(),
    ] {
        assert_eq!(refused.reason(), Some(portwarden_proto::Reason::UidExpired));
    }
}

/// A server that refuses all calls, and returns the header `authorization` of each.
async fn listen_for_tokens() -> (String, mpsc::UnboundedReceiver<String>) {
    let (sender, received) = mpsc::unbounded_channel();
    let refuse = move |headers: HeaderMap| {
        let token = headers.get("authorization").and_then(|value| value.to_str().ok());
        sender.send(token.unwrap_or_default().to_string()).unwrap();
        async { Status::permission_denied("").into_http::<Body>() }
    };
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let app = axum::Router::new().fallback(refuse);
    tokio::spawn(async move { axum::serve(listener, app).await });
    (address, received)
}

/// The channel of this test has no TLS, although the options have.
#[tokio::test]
async fn each_request_contains_the_current_token() {
    let dir = tempfile::tempdir().unwrap();
    let path = |name: &str| dir.path().join(name);
    let replace = |token: &str| {
        fs::write(path("new"), token).unwrap();
        fs::rename(path("new"), path("token")).unwrap();
    };
    let mut ca = CertificateParams::default();
    ca.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let ca = ca.self_signed(&KeyPair::generate().unwrap()).unwrap();
    fs::write(path("ca.crt"), ca.pem()).unwrap();
    replace("first");

    let (address, mut received) = listen_for_tokens().await;
    let channel = Client::endpoint(&address).unwrap().connect_lazy();
    let options = Options {
        timeout: PATIENT,
        attempt_timeout: PATIENT,
        tls: Some(ClientTls::load(path("ca.crt"), None).unwrap()),
        token: Some(TokenFile::load(path("token")).unwrap()),
        ..options()
    };
    let client = Client::from_channels(vec![(address.clone(), channel)], options.clone()).unwrap();
    for token in ["first", "second"] {
        replace(token);
        pause();
        advance(CHECK_INTERVAL).await;
        resume();
        client.get("a", None).await.unwrap_err();
        client.watch(v1::WatchRequest::default()).next().await.unwrap_err();
        for _ in 0..2 {
            assert_eq!(received.recv().await.unwrap(), format!("Bearer {token}"));
        }
    }

    let without_tls = Client::connect(vec![address], Options { tls: None, ..options });
    let error = without_tls.err().expect("the token would not be encrypted").to_string();
    assert!(error.contains("must use TLS"), "{error}");
}
