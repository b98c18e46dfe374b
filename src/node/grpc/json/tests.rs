//! Tests of the JSON interface, with a node in memory and real connections.

use std::time::Duration;

use portwarden_proto::{discover, methods, v1};
use portwarden_server::RETRY_AFTER;
use portwarden_server::watch::WatchEnd;
use portwarden_table::make;
use prost_reflect::DynamicMessage;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};
use tonic::body::Body;
use tonic::codegen::http::Request;
use tonic::transport::Endpoint;
use tower::ServiceExt as _;

use super::events::last_complete;
use super::{TARGETS_PATH, WebAccess, encode_request, may_have_large_response};
use crate::descriptors::TYPES;
use crate::limits::{CALLS_IN_FLIGHT_MAX, JSON_ITEMS_MAX, REQUEST_MAX_BYTES};
use crate::recent_events::EventText;
use crate::services;
use crate::services::pagination::PAGE_SIZE_DEFAULT;
use crate::services::watch::EncodedEvents;
use crate::testing::{TestNode, allocate};

const JSON: &str = "Content-Type: application/json\r\n";

/// Starts a node, and returns it with its address.
async fn node() -> (TestNode, String) {
    let origins = vec!["https://console.example.com".into()];
    let web = WebAccess { origins, hosts: vec!["node1".into()] };
    let node = TestNode { web, ..TestNode::start().await };
    let address = node.listen().await;
    (node, address)
}

/// Sends a request with HTTP/1.1. `headers` are complete lines, and replace the header `Host` if
/// they have one.
async fn send(address: &str, start: &str, headers: &str, body: &str) -> TcpStream {
    let host = if headers.contains("Host:") { "" } else { "Host: localhost\r\n" };
    let length = body.len();
    let request = format!(
        "{start} HTTP/1.1\r\n{host}{headers}Content-Length: {length}\r\nConnection: close\r\n\r\n\
         {body}"
    );
    let mut stream = TcpStream::connect(address).await.unwrap();
    // The node may refuse a large request before it has read all of it.
    let _ = stream.write_all(request.as_bytes()).await;
    stream
}

/// A complete response: the status, the headers in lower case, and the body.
struct Received {
    status: u16,
    headers: String,
    body: Value,
}

async fn request(address: &str, start: &str, headers: &str, body: &str) -> Received {
    let mut received = String::new();
    send(address, start, headers, body).await.read_to_string(&mut received).await.unwrap();
    let (headers, body) = received.split_once("\r\n\r\n").expect("a response");
    Received {
        status: headers.split(' ').nth(1).and_then(|status| status.parse().ok()).expect("a status"),
        headers: headers.to_lowercase(),
        body: serde_json::from_str(body).unwrap_or_default(),
    }
}

async fn post(address: &str, path: &str, body: &str) -> Received {
    request(address, &format!("POST {path}"), JSON, body).await
}

/// Returns the JSON of the detail with this type.
fn detail<'a>(error: &'a Value, kind: &str) -> &'a Value {
    let mut details = error["details"].as_array().expect("details").iter();
    let found = details.find(|detail| detail["type"] == format!("google.rpc.{kind}"));
    &found.unwrap_or_else(|| panic!("no {kind} in {error}"))["debug"]
}

#[tokio::test]
async fn each_method_answers_an_empty_request() {
    let (_, address) = node().await;
    for method in methods::ALL {
        let received = post(&address, method.path, "{}").await;
        let code = received.body["code"].as_str().unwrap_or_default();
        let expected: &[_] = match services::handler(method.path) {
            Some(_) => &[
                (200, ""),
                (400, "invalid_argument"),
                (400, "failed_precondition"),
                (404, "not_found"),
            ],
            // These return streams.
            None => &[(404, "unimplemented"), (405, "unimplemented")],
        };
        let answer = (received.status, code);
        assert!(expected.contains(&answer), "{}: {answer:?} {}", method.path, received.body);
        assert!(received.headers.contains("content-type: application/json"));
    }
}

#[tokio::test]
async fn messages_have_the_canonical_json() {
    let (_, address) = node().await;
    let claim = json!({"name": "b", "uid": "u", "worker": "w", "ports": [{"count": 1}],
        "confirm_within_ms": 5000, "knownRevision": "1"});
    let request = json!({ "claims": [claim] }).to_string();
    let path = methods::ALLOCATE.info.path;
    let granted = post(&address, path, &request).await;
    assert_eq!(granted.status, 200, "{}", granted.body);
    let allocation = &granted.body["allocations"][0];
    assert_eq!(allocation["ports"], json!([{"name": "", "range": "service", "number": 40_001}]));
    assert_eq!(allocation["confirmWithinMs"], "5000");
    assert_eq!((&allocation["phase"], &allocation["token"]), (&json!("RESERVED"), &json!("3")));
    assert_eq!(granted.body["repeatedRequest"], false);
    assert_eq!(post(&address, path, &request).await.body["repeatedRequest"], true);
}

#[tokio::test]
async fn zeros_are_sent_and_unset_fields_are_not() {
    let (_, address) = node().await;
    let mut watch = Watch::start(&address, "?namePrefix=g", "").await;
    assert_eq!(watch.next().await.1, "progress");
    let spec = json!({"address": "gpu1", "gpus": [{"index": 0, "memoryBytes": 9}]});
    let register = json!({"name": "x", "spec": spec}).to_string();
    let registered = post(&address, methods::WORKER_REGISTER.info.path, &register).await.body;
    let gpu = &registered["worker"]["gpus"][0];
    let fields = ["index", "heldBytes", "holders", "exclusive"].map(|name| &gpu[name]);
    assert_eq!(json!(fields), json!([0, "0", [], false]), "{registered}");
    assert_eq!(gpu.get("quarantine"), None);

    let claim =
        json!({"name": "g", "uid": "u", "gpus": {"count": 1, "exclusive": true}, "worker": "x"});
    let allocate = json!({ "claims": [claim] }).to_string();
    let granted = post(&address, methods::ALLOCATE.info.path, &allocate).await.body;
    assert_eq!(granted["allocations"][0]["gpus"][0]["index"], 0, "{granted}");
    assert_eq!(watch.next_change().await.2["allocation"], granted["allocations"][0]);

    // An absent limit does not apply, and a limit of 0 allows nothing.
    let quota = r#"{"quota": {"gpus": 0}}"#;
    assert_eq!(post(&address, methods::QUOTA_SET.info.path, quota).await.status, 200);
    let quotas = post(&address, methods::QUOTA_LIST.info.path, "{}").await.body;
    assert_eq!(quotas["defaultQuota"], json!({"gpus": "0"}));
}

#[tokio::test]
async fn errors_have_readable_details() {
    let (node, address) = node().await;
    let rival = json!({"name": "a", "uid": "rival", "worker": "w", "ports": [{"count": 1}]});
    let allocate = json!({ "claims": [rival] }).to_string();
    let taken = post(&address, methods::ALLOCATE.info.path, &allocate).await;
    assert_eq!((taken.status, &taken.body["code"]), (409, &json!("already_exists")));
    let info = detail(&taken.body, "ErrorInfo");
    assert_eq!((&info["reason"], &info["domain"]), (&json!("NAME_TAKEN"), &json!("portwarden")));
    assert_eq!(info["metadata"]["difference"], "uid");
    let value = taken.body["details"][0]["value"].as_str().expect("base64");
    assert!(!value.is_empty() && !value.contains('='), "{value}");

    let invalid = post(&address, methods::ALLOCATE.info.path, "{}").await;
    let violations = &detail(&invalid.body, "BadRequest")["fieldViolations"];
    assert_eq!(violations[0]["field"], "claims");

    let _others =
        node.services.api.inner.in_flight.try_acquire_many(CALLS_IN_FLIGHT_MAX as u32).unwrap();
    let refused = post(&address, methods::GET.info.path, r#"{"name": "a"}"#).await;
    assert_eq!(refused.status, 429);
    let delay = format!("{:.3}s", RETRY_AFTER.as_secs_f64());
    assert_eq!(detail(&refused.body, "RetryInfo")["retryDelay"], delay);
}

#[tokio::test]
async fn wrong_requests_say_what_to_send() {
    let (_, address) = node().await;
    let (get, watch) = (methods::GET.info.path, methods::WATCH.info.path);
    let post_get: &str = &format!("POST {get}");
    let zipped: &str = &format!("{JSON}Content-Encoding: gzip\r\n");
    let hurried: &str = &format!("{JSON}Connect-Timeout-Ms: soon\r\n");
    let [read_get, post_watch, read_watch, unknown_field]: [&str; 4] = [
        &format!("GET {get}"),
        &format!("POST {watch}"),
        &format!("GET {watch}"),
        &format!("GET {watch}?form=1"),
    ];
    for (start, headers, body, status, says) in [
        (post_get, JSON, r#"{"nmae": "a"}"#, 400, "nmae"),
        (post_get, JSON, r#"{"name": "a"} {}"#, 400, "trailing"),
        (post_get, JSON, "", 400, "portwarden.v1.GetRequest"),
        (post_get, "Content-Type: application/grpc\r\n", "{}", 415, "application/json"),
        (post_get, zipped, "{}", 415, "Content-Encoding"),
        (post_get, hurried, "{}", 400, "connect-timeout-ms"),
        (read_get, "", "", 405, "POST"),
        (post_watch, JSON, "{}", 405, "GET"),
        (unknown_field, "", "", 400, "form"),
        (read_watch, "Last-Event-ID: x\r\n", "", 400, "Last-Event-ID"),
        ("POST /portwarden.v1.Allocator/Gte", JSON, "{}", 404, "POST /package.Service/Method"),
        ("POST /portwarden.peer.v1.Peer/Revision", JSON, "{}", 404, "no method"),
        ("GET /", "", "", 404, "no method"),
    ] {
        let received = request(&address, start, headers, body).await;
        let message = received.body["message"].as_str().unwrap_or_default();
        assert_eq!(received.status, status, "{start}: {}", received.body);
        assert!(message.contains(says), "{start}: {message}");
    }
    let long = format!(r#"{{"{}": 1}}"#, "a".repeat(100_000));
    let received = post(&address, get, &long).await;
    let message = received.body["message"].as_str().unwrap_or_default();
    assert!(message.len() < 1000, "an error must not repeat a long request");
}

#[tokio::test]
async fn timeout_of_the_client_counts() {
    let address = TestNode::without_leader().await.listen().await;
    let headers = format!("{JSON}Connect-Timeout-Ms: 50\r\n");
    let start = format!("POST {}", methods::GET.info.path);
    let received = request(&address, &start, &headers, r#"{"name": "a"}"#);
    let received = timeout(Duration::from_secs(5), received).await.expect("the default is 10 s");
    assert_eq!(received.status, 503);
    assert_eq!(detail(&received.body, "ErrorInfo")["reason"], "NOT_READY");
}

/// The calls share one connection, and so one budget. Without a leader they stay in flight, as they
/// do while the disks are slow.
#[tokio::test]
async fn single_claims_do_not_wait_for_each_other() {
    const CALLS: usize = 64;
    let node = TestNode::without_leader().await;
    let origin = format!("http://{}", node.listen().await);
    let connection = Endpoint::new(origin).unwrap().connect().await.unwrap();

    let claim = json!({"name": "b", "uid": "u", "worker": "w", "ports": [{"count": 1}]});
    for _ in 0..CALLS {
        let body = axum::body::Body::from(json!({ "claims": [claim] }).to_string());
        let request = Request::post(methods::ALLOCATE.info.path)
            .header("content-type", "application/json")
            .header("connect-timeout-ms", "60000")
            .body(Body::new(body));
        tokio::spawn(connection.clone().oneshot(request.unwrap()));
    }

    let all_admitted = async {
        while node.services.api.inner.in_flight.available_permits() > CALLS_IN_FLIGHT_MAX - CALLS {
            sleep(Duration::from_millis(1)).await;
        }
    };
    timeout(Duration::from_secs(30), all_admitted).await.expect("all calls are in flight");
}

#[test]
fn gangs_and_batches_may_have_large_responses() {
    let is_large = |path, json: &str| {
        may_have_large_response(
            path,
            &encode_request(path, json.as_bytes()).expect("a valid request"),
        )
    };
    assert!(!is_large(methods::ALLOCATE.info.path, r#"{"claims": [{}]}"#));
    assert!(is_large(methods::ALLOCATE.info.path, r#"{"claims": [{}, {}]}"#));
    assert!(is_large(methods::BATCH.info.path, "{}"));
}

#[tokio::test]
async fn request_size_is_limited() {
    let (_, address) = node().await;
    let padded = |bytes: usize| r#"{"name": "a"}"#.to_string() + &" ".repeat(bytes - 13);
    let path = methods::GET.info.path;
    assert_eq!(post(&address, path, &padded(REQUEST_MAX_BYTES)).await.status, 200);

    let start = format!("POST {path}");
    let mut refused = send(&address, &start, JSON, &padded(REQUEST_MAX_BYTES + 1)).await;
    // The node closes the connection without reading the rest, so the end of the response may be
    // lost.
    let mut received = Vec::new();
    let _ = refused.read_to_end(&mut received).await;
    let received = String::from_utf8_lossy(&received);
    assert!(received.is_empty() || received.starts_with("HTTP/1.1 400"), "{received}");
}

#[tokio::test]
async fn unknown_web_pages_and_hosts_are_refused() {
    let (_, address) = node().await;
    let start = format!("POST {}", methods::GET.info.path);
    let known = "Origin: https://console.example.com\r\n";
    for (headers, status) in [
        (known, 200),
        ("Origin: https://evil.example.com\r\n", 403),
        ("Origin: null\r\n", 403),
        ("Host: evil.example.com:7601\r\n", 403),
        ("Host: 10.9.9.9\r\n", 403),
        ("Host: balancer.example.com\r\nSec-Portwarden-Client: 1\r\n", 200),
        ("Origin: https://evil.example.com\r\nSec-Portwarden-Client: 1\r\n", 403),
        ("Host: NODE1:7601\r\n", 200),
        ("Host: localhost:7601\r\n", 200),
        ("Host: [::1]:7601\r\n", 200),
        ("Host: 127.9.9.9\r\n", 200),
    ] {
        let headers = format!("{JSON}{headers}");
        let received = request(&address, &start, &headers, r#"{"name": "a"}"#).await;
        assert_eq!(received.status, status, "{headers}: {}", received.body);
        let allowed = "access-control-allow-origin: https://console.example.com";
        assert_eq!(received.headers.contains(allowed), headers.contains(known));
    }
    let start = start.replace("POST", "OPTIONS");
    let preflight = request(&address, &start, known, "").await;
    assert_eq!(preflight.status, 204);
    assert!(
        preflight.headers.contains("access-control-allow-headers: authorization, content-type")
    );
    assert_eq!(request(&address, &start, "", "").await.status, 405, "no web page has sent it");
}

/// A watch that is being read.
struct Watch(BufReader<TcpStream>);

impl Watch {
    async fn start(address: &str, query: &str, headers: &str) -> Watch {
        let start = format!("GET {}{query}", methods::WATCH.info.path);
        Watch(BufReader::new(send(address, &start, headers, "").await))
    }

    /// Returns the next event: its id, its type and its data.
    async fn next(&mut self) -> (String, String, Value) {
        let (mut id, mut kind) = (String::new(), String::new());
        loop {
            let mut line = String::new();
            let read = timeout(Duration::from_secs(20), self.0.read_line(&mut line));
            assert!(read.await.expect("an event").unwrap() > 0, "the watch has ended");
            match line.trim_end().split_once(": ") {
                Some(("id", value)) => id = value.into(),
                Some(("event", value)) => kind = value.into(),
                Some(("data", value)) => return (id, kind, serde_json::from_str(value).unwrap()),
                _ => {} // headers, comments, and the sizes of the parts
            }
        }
    }

    /// Like [`Watch::next`], but skips progress events, which can come at any time.
    async fn next_change(&mut self) -> (String, String, Value) {
        loop {
            let event = self.next().await;
            if event.1 != "progress" {
                return event;
            }
        }
    }
}

#[tokio::test]
async fn watch_resumes_after_the_last_event() {
    let (node, address) = node().await;
    let mut first = Watch::start(&address, "?namePrefix=b&worker=w", "").await;
    assert_eq!(first.next().await, ("2".into(), "progress".into(), json!({"revision": "2"})));
    node.apply(allocate("b1")).await;
    let (id, kind, data) = first.next_change().await;
    assert_eq!((id.as_str(), kind.as_str()), ("3", "allocated"));
    assert_eq!((&data["allocation"]["name"], &data["revision"]), (&json!("b1"), &json!("3")));
    drop(first);
    for name in ["c", "b2"] {
        node.apply(allocate(name)).await;
    }

    let last = "Last-Event-ID: 3\r\n";
    let mut second = Watch::start(&address, "?fromRevision=1&name_prefix=b", last).await;
    assert_eq!(second.next().await.1, "progress");
    let (id, _, data) = second.next_change().await;
    assert_eq!((id.as_str(), &data["allocation"]["name"]), ("5", &json!("b2")));

    // The node does this when it installs a snapshot.
    node.node.hub().end_all(WatchEnd::Gap);
    let (id, kind, error) = second.next_change().await;
    assert_eq!((id.as_str(), kind.as_str()), ("", "end"));
    assert_eq!(detail(&error, "ErrorInfo")["reason"], "COMPACTED");
}

#[test]
fn event_id_is_the_last_complete_revision() {
    let change = |revision| EventText { revision, text: "".into() };
    let ids = |revision, revisions: &[u64], partial| {
        let events: Vec<_> = revisions.iter().copied().map(change).collect();
        let response = EncodedEvents { revision, events: Vec::new(), partial };
        (0..revisions.len()).map(|at| last_complete(&response, &events, at)).collect::<Vec<_>>()
    };
    assert_eq!(ids(7, &[4, 5, 5, 6], false), [4, 4, 5, 7]);
    assert_eq!(ids(4, &[4, 5, 5], true), [4, 4, 4]);
}

/// HTTP/1.1 has no pings, so the node closes a connection that is not used.
#[tokio::test]
async fn idle_http1_connection_is_closed() {
    let (_, address) = node().await;
    let mut stream = TcpStream::connect(&address).await.unwrap();
    let path = methods::GET.info.path;
    let request =
        format!("POST {path} HTTP/1.1\r\nHost: localhost\r\n{JSON}Content-Length: 2\r\n\r\n{{}}");
    stream.write_all(request.as_bytes()).await.unwrap();
    assert!(stream.read(&mut [0; 4096]).await.unwrap() > 0);
    tokio::time::pause();
    let mut rest = Vec::new();
    let closed = timeout(Duration::from_secs(300), stream.read_to_end(&mut rest)).await;
    assert!(closed.is_ok(), "the connection is still open");
}

#[tokio::test]
async fn prometheus_gets_the_discoverable_instances_of_all_pages() {
    let (node, address) = node().await;
    let ranges = json!([{"name": "s", "first": 1, "last": 9999}]);
    let spec =
        json!({"address": "gpu1", "ranges": ranges, "gpus": [{"index": 3, "memoryBytes": 9}]});
    let register = json!({"name": "x", "spec": spec}).to_string();
    assert_eq!(post(&address, methods::WORKER_REGISTER.info.path, &register).await.status, 200);
    let claim = |name: String, more: Value| {
        let mut claim = json!({"name": name, "uid": "u", "worker": "x", "bound": true});
        claim["ports"] = json!([{"count": 1}]);
        claim.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
        claim
    };
    let llm = json!({"labels": {"k8s.io/app": "llm"}, "gpus": {"count": 1, "exclusive": true},
        "ports": [{"specific": 9000}, {"name": "metrics", "specific": 9001}]});
    let others = (0..PAGE_SIZE_DEFAULT).map(|number| claim(format!("b{number}"), json!({})));
    let claims: Vec<_> = others.chain([claim("llm".into(), llm)]).collect();
    for claims in claims.chunks(64) {
        let request = json!({ "claims": claims }).to_string();
        assert_eq!(post(&address, methods::ALLOCATE.info.path, &request).await.status, 200);
    }
    let token = node.state().allocation(&make::instance("llm")).unwrap().token;
    node.apply(make::set_health("llm", token, Some("503"))).await;
    let get = async |query| request(&address, &format!("GET {TARGETS_PATH}?{query}"), "", "").await;
    let all = get("").await;
    assert!(all.headers.contains("content-type: application/json"), "{}", all.headers);
    assert_eq!(all.body.as_array().unwrap().len(), claims.len(), "`a` is RESERVED");
    let labels = json!({"instance": "llm", "owner": "@anonymous", "worker": "x", "gpus": "3",
        "__meta_portwarden_program": "", "__meta_portwarden_label_k8s_io_app": "llm",
        "__meta_portwarden_unhealthy": "true"});
    for (query, target) in
        [("port=metrics", "gpu1:9001"), ("selector=k8s.io/app%3Dllm", "gpu1:9000")]
    {
        assert_eq!(get(query).await.body, json!([{"targets": [target], "labels": labels}]));
    }
    node.apply(make::stop("llm", token, "")).await;
    assert_eq!(get("port=metrics").await.body, json!([]));
    for invalid in ["selector=(", "port=a+b", "ports=metrics"] {
        assert_eq!(get(invalid).await.status, 400, "{invalid}");
    }
}

#[tokio::test]
async fn prometheus_keeps_the_target_on_a_dead_machine() {
    let (node, address) = node().await;
    let mut spec = make::spec(&[("s", 1, 1)], &[]);
    spec.identity = Some(make::booted("b9"));
    node.apply(make::register("x", spec)).await;
    node.apply(make::grant_lease(600_000)).await;
    let lease = portwarden_table::LeaseId(node.state().revision.0);
    let claim = json!({"name": "llm", "uid": "u", "worker": "x", "ports": [{"count": 1}]});
    post(&address, methods::ALLOCATE.info.path, &json!({"claims": [claim]}).to_string()).await;
    let token = node.state().allocation(&make::instance("llm")).unwrap().token;

    let confirm = make::confirm_with("llm", token, 0, make::process("b9", 7), Some(lease));
    let (phase, by) =
        (portwarden_table::WorkerPhase::Lost, portwarden_table::Actor::Leader(node.leader()));
    let lose = portwarden_table::Command::SetWorkerPhase { name: make::worker("x"), phase, by };
    for command in [confirm, lose, make::revoke(lease)] {
        node.apply(command).await;
        let targets = request(&address, &format!("GET {TARGETS_PATH}"), "", "").await.body;
        assert_eq!(targets[0]["labels"]["instance"], "llm");
    }
}

#[tokio::test]
async fn prometheus_gets_an_error_and_no_empty_list_without_a_leader() {
    let address = TestNode::without_leader().await.listen().await;
    let start = format!("GET {TARGETS_PATH}");
    let received = request(&address, &start, "Connect-Timeout-Ms: 100\r\n", "").await;
    assert!(received.status >= 500, "{} {}", received.status, received.body);
}

#[test]
fn long_list_is_refused_before_it_is_converted() {
    let json = format!(r#"{{"alsoInUse":[{}1]}}"#, "1,".repeat(JSON_ITEMS_MAX + 1));
    let error = encode_request(methods::REPORT_CONFLICT.info.path, json.as_bytes()).unwrap_err();
    assert!(error.message().contains("200001 items, and the limit is 200000"), "{error}");
}

#[test]
fn discovery_follows_its_cases() {
    let file = include_str!("../../../api/proto/discovery_cases.json");
    let file: Value = serde_json::from_str(file).unwrap();
    let kind = TYPES.get_message_by_name("portwarden.v1.Allocation").unwrap();

    // The name of a server lists its differences from a healthy one.
    let server = |name: &Value| -> v1::Allocation {
        let mut fields = file["server"].as_object().unwrap().clone();
        fields.insert("name".into(), name.clone());
        for word in name.as_str().unwrap().split('-') {
            fields.extend(file["differences"][word].as_object().unwrap().clone());
        }
        let message = DynamicMessage::deserialize(kind.clone(), Value::Object(fields));
        message.unwrap().transcode_to().unwrap()
    };

    for (name, discovery) in file["discovery"].as_object().unwrap() {
        let held = server(&name.as_str().into());
        assert_eq!(held.derive_discovery().as_str_name(), discovery, "{name}");
    }

    for case in file["cases"].as_array().unwrap() {
        let names = ["listed", "unlisted"].map(|key| case[key].as_array().unwrap());
        let service: Vec<_> = names.into_iter().flatten().map(server).collect();
        let listed: Value =
            discover(&service, None).iter().map(|(held, _)| held.name.as_str()).collect();
        assert_eq!(listed, case["listed"], "{}", case["rule"]);
    }
}
