//! Tests of the conversions at their limits, the status of every refusal, and the rules of the
//! dispatcher.

use std::collections::{HashMap, VecDeque};
use std::time::Duration;

use futures::{FutureExt as _, TryStreamExt as _};
use parking_lot::Mutex;
use portwarden_identity::{Principal, Role, Scope};
use portwarden_proto::methods::{Method, MethodInfo};
use portwarden_proto::v1::batch_command::Command as BatchCommand;
use portwarden_proto::v1::batch_result::Answer;
use portwarden_proto::v1::name_taken::Difference;
use portwarden_proto::{KEEP_ALIVE_LEASES_MAX, Reason, methods, v1};
use portwarden_server::{CallError, ForwardError, LocalCalls as _, Sender};
use portwarden_table::{
    self as table, Command, Invalid, LeaseId, Millis, Origin, Refusal, Revision, apply, limits,
};
use prost::Message;
use prost::bytes::Bytes;
use tokio::time::{Instant, sleep};
use tonic::{Code, Status};
use tonic_types::StatusExt as _;

use super::api::{Api, Context};
use super::authentication::Authenticated;
use super::call::Call;
use super::dispatch::Attempt;
use super::errors::{self, Failure};
use super::handler::{Handler, ParsedCall, encode};
use super::limits::{CALLS_IN_FLIGHT_MAX, RESPONSE_MAX_BYTES, URGENT_CALLS_MAX};
use super::services::method::Method as _;
use super::services::pagination::{PAGE_SIZE_MAX, PAGE_SOFT_BYTES, SCAN_MAX, fill, page_size};
use super::services::workers::Report;
use super::services::{self, Services, cluster, convert};
use super::testing::{TestNode, claim, count, first_commands, request, spec};

// Conversions.

/// Returns the field and the description of the violation in an `INVALID_ARGUMENT` status.
fn violation(status: &Status) -> (String, String) {
    assert_eq!(status.code(), Code::InvalidArgument, "{status:?}");
    let bad = status.get_details_bad_request().expect("a BadRequest");
    (bad.field_violations[0].field.clone(), bad.field_violations[0].description.clone())
}

fn allocate_command(claims: table::ClaimList) -> Command {
    Command::allocate(claims, Millis(600_000))
}

fn checked(claims: Vec<v1::Claim>) -> Result<(), Status> {
    let claims = convert::claims(&claims)?;
    allocate_command(claims).validate().map_err(errors::invalid)
}

fn refused(change: impl FnOnce(&mut v1::Claim)) -> (String, String) {
    let mut claim = claim("a");
    change(&mut claim);
    violation(&checked(vec![claim]).unwrap_err())
}

fn accepted(change: impl FnOnce(&mut v1::Claim)) {
    let mut claim = claim("a");
    change(&mut claim);
    checked(vec![claim]).unwrap();
}

#[test]
fn claim_limits_are_exact_and_errors_name_the_field() {
    let gang = |n| (0..n).map(|i| claim(&format!("a{i}"))).collect::<Vec<_>>();
    checked(gang(limits::CLAIMS_MAX)).unwrap();
    let error = checked(gang(limits::CLAIMS_MAX + 1)).unwrap_err();
    assert_eq!(violation(&error), ("claims".into(), "\"65\" must be 1 to 64 claims".into()));

    // Claims are stored in the table, so their vectors have no spare capacity.
    let kept = convert::claims(&[claim("a")]).unwrap();
    assert_eq!(kept[0].ports.capacity(), kept[0].ports.len());

    accepted(|c| c.name = "a".repeat(limits::NAME_MAX_BYTES));
    let (field, text) = refused(|c| c.name = "a".repeat(limits::NAME_MAX_BYTES + 1));
    assert_eq!(field, "claims[0].name");
    assert!(text.contains("253"), "{text}");

    accepted(|c| c.ports = vec![count(limits::PORTS_PER_CLAIM_MAX)]);
    let (field, text) = refused(|c| c.ports = vec![count(limits::PORTS_PER_CLAIM_MAX + 1)]);
    assert_eq!(
        (field.as_str(), text.as_str()),
        ("claims[0].ports[0].count", "\"1025\" must be 1 to 1024")
    );

    accepted(|c| c.ports = vec![count(1); limits::PORT_REQUESTS_MAX]);
    assert_eq!(
        refused(|c| c.ports = vec![count(1); limits::PORT_REQUESTS_MAX + 1]).0,
        "claims[0].ports"
    );

    let labels = |n| (0..n).map(|i| (format!("k{i}"), String::new())).collect();
    accepted(|c| c.labels = labels(limits::LABELS_MAX));
    assert_eq!(refused(|c| c.labels = labels(limits::LABELS_MAX + 1)).0, "claims[0].labels");

    assert_eq!(refused(|c| c.uid = String::new()).0, "claims[0].uid");
    accepted(|c| c.placement = None);
    assert_eq!(refused(|c| c.ports.clear()).0, "claims[0].ports");
    let bad = |c: &mut v1::Claim| c.labels = [("k".to_string(), "ä".to_string())].into();
    assert_eq!(refused(bad).0, "claims[0].labels[k]");
}

#[test]
fn largest_valid_request_fits_the_size_limit() {
    let text = |n: usize| "x".repeat(n);
    let numbered = |i: usize, width: usize| format!("{i:0>width$}");
    let port = |i: usize| v1::PortRequest {
        name: numbered(i, limits::SHORT_NAME_MAX_BYTES),
        range: text(limits::SHORT_NAME_MAX_BYTES),
        ports: Some(v1::port_request::Ports::Specific(65_535 - i as u32)),
        first: 0,
    };
    let selector = format!("{:<width$}", "k=v", width = limits::SELECTOR_MAX_BYTES);
    let label =
        |i: usize| (numbered(i, limits::LABEL_KEY_MAX_BYTES), text(limits::LABEL_VALUE_MAX_BYTES));
    let claim = |i: usize| v1::Claim {
        name: numbered(i, limits::NAME_MAX_BYTES),
        uid: text(limits::UID_MAX_BYTES),
        placement: Some(v1::claim::Placement::Select(v1::Selection {
            selector: selector.clone(),
            policy: v1::Policy::Spread.into(),
        })),
        ports: (0..limits::PORT_REQUESTS_MAX).map(port).collect(),
        gpus: Some(v1::GpuRequest {
            count: 0,
            indexes: (0..=limits::GPU_INDEX_MAX).rev().take(limits::GPUS_PER_CLAIM_MAX).collect(),
            share: Some(v1::gpu_request::Share::MemoryBytes(limits::GPU_MEMORY_MAX_BYTES)),
            policy: Some(v1::Policy::Spread.into()),
            ..Default::default()
        }),
        labels: (0..limits::LABELS_MAX).map(label).collect(),
        ..v1::Claim::default()
    };
    let claims: Vec<_> = (0..limits::CLAIMS_MAX).map(claim).collect();
    checked(claims.clone()).unwrap();
    let bytes = v1::AllocateRequest { claims, ..Default::default() }.encoded_len();
    assert!(bytes <= super::REQUEST_MAX_BYTES, "{bytes}");
}

#[test]
fn ports_are_1_to_65535() {
    use v1::port_request::Ports;
    accepted(|c| c.ports = vec![request(Ports::Specific(65_535))]);
    for number in [0, 65_536] {
        let (field, text) = refused(|c| c.ports = vec![request(Ports::Specific(number))]);
        assert_eq!(field, "claims[0].ports[0].specific");
        assert_eq!(text, format!("\"{number}\" must be 1 to 65535"));
    }
    let none = |c: &mut v1::Claim| c.ports = vec![v1::PortRequest::default()];
    assert_eq!(refused(none).0, "claims[0].ports[0].ports");
}

#[test]
fn gpu_requests_must_be_consistent() {
    use v1::gpu_request::Share;
    let gpus = |count, indexes: &[u32], share| {
        Some(v1::GpuRequest { count, indexes: indexes.into(), share, ..Default::default() })
    };
    let memory = |n| Some(Share::MemoryBytes(n));
    accepted(|c| c.gpus = gpus(1, &[], memory(limits::GPU_MEMORY_MAX_BYTES)));
    accepted(|c| c.gpus = gpus(0, &[0, limits::GPU_INDEX_MAX], Some(Share::Exclusive(true))));
    for (gpus, field) in [
        (gpus(1, &[], memory(limits::GPU_MEMORY_MAX_BYTES + 1)), "gpus.memory_bytes"),
        (gpus(1, &[], memory(0)), "gpus.memory_bytes"),
        (gpus(0, &[], memory(1)), "gpus.count"),
        (gpus(65, &[], memory(1)), "gpus.count"),
        (gpus(1, &[0], memory(1)), "gpus.count"),
        (gpus(0, &[1, 1], memory(1)), "gpus.indexes"),
        (gpus(0, &[256], memory(1)), "gpus.indexes"),
        (gpus(1, &[], None), "gpus.share"),
        (gpus(1, &[], Some(Share::Exclusive(false))), "gpus.exclusive"),
    ] {
        assert_eq!(refused(|c| c.gpus = gpus).0, format!("claims[0].{field}"));
    }
}

#[test]
fn invalid_worker_specs_are_refused() {
    let refused = |change: &dyn Fn(&mut v1::WorkerSpec)| {
        let mut spec = spec();
        change(&mut spec);
        violation(&convert::worker_spec(Some(&spec)).unwrap_err())
    };
    assert!(convert::worker_spec(Some(&spec())).is_ok());
    assert_eq!(violation(&convert::worker_spec(None).unwrap_err()).0, "spec");
    assert_eq!(refused(&|s| s.ranges[0].first = 0).0, "spec.ranges[0].first");
    assert_eq!(refused(&|s| s.ranges[0].last = 65_536).0, "spec.ranges[0].last");
    let (field, text) = refused(&|s| s.ranges[0].last = 39_999);
    assert_eq!(field, "spec.ranges[0]");
    assert!(text.contains("40000-39999") && text.contains("first ≤ last"), "{text}");
    assert_eq!(refused(&|s| s.reserved = vec![40_000, 0]).0, "spec.reserved[1]");
    assert_eq!(refused(&|s| s.address.clear()).0, "spec.address");
    assert_eq!(refused(&|s| s.address = "-Fconfig".into()).0, "spec.address");

    let gpus = vec![v1::GpuSpec { uuid: "$(id)".into(), ..Default::default() }];
    assert_eq!(refused(&|s| s.gpus = gpus.clone()).0, "spec.gpus[0].uuid");
    let update = convert::worker_patch(Some(&v1::WorkerSpec { gpus, ..spec() }), &["gpus".into()]);
    assert_eq!(violation(&update.unwrap_err()).0, "spec.gpus[0].uuid");

    let patch = |fields: &[&str]| {
        let fields: Vec<_> = fields.iter().map(ToString::to_string).collect();
        convert::worker_patch(Some(&spec()), &fields)
    };
    assert!(patch(&["address", "ranges"]).unwrap().labels.is_none());
    assert_eq!(violation(&patch(&[]).unwrap_err()).0, "fields");
    assert_eq!(violation(&patch(&["address", "name"]).unwrap_err()).0, "fields[1]");
    let (field, text) = violation(&patch(&["identity"]).unwrap_err());
    assert_eq!(field, "spec.identity");
    assert!(text.contains("must keep an identity"), "{text}");
    assert!(convert::settable_phase(v1::WorkerPhase::Lost.into()).is_err());
    assert!(convert::settable_phase(99).is_err());
}

#[test]
fn zero_means_no_lease_and_no_deadline() {
    let parsed = |lease, confirm_within_ms| {
        let claim = v1::Claim { lease, confirm_within_ms, ..claim("a") };
        convert::claims(&[claim]).map(|mut claims| claims.remove(0))
    };
    let bare = parsed(0, 0).unwrap();
    assert_eq!((bare.lease, bare.confirm_within), (None, None));
    let full = parsed(7, 1_000).unwrap();
    assert_eq!((full.lease, full.confirm_within), (Some(LeaseId(7)), Some(Millis(1_000))));
    let (field, text) = violation(&parsed(0, 999).unwrap_err());
    assert_eq!(field, "claims[0].confirm_within_ms");
    assert!(text.contains("999ms") && text.contains("1s to 24h"), "{text}");
}

#[test]
fn liveness_requires_a_handle() {
    let parsed = |handle| {
        convert::parse_liveness(&v1::Liveness { boot_id: "b".into(), handle }).map_err(|e| e.field)
    };
    let process = v1::Process { pid: 7, start_ticks: 9 };
    let liveness = parsed(Some(v1::liveness::Handle::Process(process))).unwrap();
    let handle = table::Handle::Process { pid: 7, start_ticks: 9 };
    assert_eq!(liveness, table::Liveness { boot_id: "b".into(), handle });
    assert_eq!(parsed(None).unwrap_err(), "liveness.handle");
}

// Errors.

/// A table with the worker `w`, and the allocation `a` on it.
fn table() -> table::State {
    let mut state = table::State::default();
    for command in first_commands() {
        apply(&mut state, &Origin::default(), &command).0.outcome.unwrap();
    }
    state
}

#[test]
fn every_refusal_has_a_code_and_details() {
    let name: table::InstanceName = "a".parse().unwrap();
    let worker: table::WorkerName = "w".parse().unwrap();
    let port = table::Port::new("port", 40_000).unwrap();
    let holder = table().allocation(&name).unwrap().clone();
    let lack = table::Lack::NoRanges;
    let shortage = table::Shortage::OnWorker { worker: worker.clone(), lack };
    let phase = table::WorkerPhase::Cordoned;
    let (given, held) = (table::Token(1), table::Token(2));
    let (old, new) = (Revision(1), Revision(2));
    let (lease, leader) = (LeaseId(1), table::Leader::default());
    let taken = table::PortUnavailable::Reserved;
    let precondition = Code::FailedPrecondition;
    for (refusal, code) in [
        (Refusal::Invalid(Invalid::new("f", "v", "l")), Code::InvalidArgument),
        (Refusal::NoWorker(worker.clone()), Code::NotFound),
        (Refusal::NoAllocation { name: name.clone(), departed: None }, Code::NotFound),
        (Refusal::NoLease(lease), Code::NotFound),
        (Refusal::LeaseFull { lease, limit: 1 }, Code::ResourceExhausted),
        (Refusal::Lingers { name: name.clone(), reason: "x".into() }, precondition),
        (Refusal::NotProven { name: name.clone(), what: "x".into() }, precondition),
        (Refusal::Deposed { proposed: leader, leader }, precondition),
        (
            Refusal::NameTaken {
                name: name.clone(),
                holder,
                difference: portwarden_table::Difference::Uid,
            },
            Code::AlreadyExists,
        ),
        (Refusal::WrongToken { name: name.clone(), given, held }, precondition),
        (
            Refusal::UidExpired { name: name.clone(), uid: "u".parse().unwrap(), revision: new },
            precondition,
        ),
        (Refusal::WrongVersion { name: name.clone(), given: old, held: new }, precondition),
        (Refusal::PortNotHeld { name: name.clone(), port }, precondition),
        (Refusal::WorkerNotReady { worker: worker.clone(), phase }, precondition),
        (
            Refusal::WorkerInUse { worker: worker.clone(), count: 1, example: name.clone() },
            precondition,
        ),
        (Refusal::WouldLose { worker: worker.clone(), what: "x".into() }, precondition),
        (
            Refusal::AgentReports {
                worker: worker.clone(),
                held: (&v1::Identity::default()).into(),
            },
            precondition,
        ),
        (Refusal::FeatureLevelPassed { asked: 1, held: 2 }, precondition),
        (Refusal::FeatureLevelUnknown { asked: 2, known: 1 }, precondition),
        (
            Refusal::IdentityTaken { what: "GPU", value: "U".into(), owner: worker.clone() },
            Code::AlreadyExists,
        ),
        (
            Refusal::AddressTaken {
                address: "h".into(),
                range: portwarden_table::RangeSpec {
                    name: "s".parse().unwrap(),
                    first: port,
                    last: port,
                },
                rival: portwarden_table::Site {
                    address: "h".into(),
                    first: 1,
                    last: 2,
                    worker: worker.clone(),
                },
            },
            Code::AlreadyExists,
        ),
        (Refusal::PortNotFree { worker, port, taken }, precondition),
        (Refusal::NothingFits { name, shortage }, Code::ResourceExhausted),
        (Refusal::TableFull { what: "workers", limit: 1 }, Code::ResourceExhausted),
    ] {
        let text = refusal.to_string();
        let status = errors::refusal(refusal);
        let details = status.get_error_details();
        assert_eq!(status.code(), code, "{text}");
        assert_eq!(status.message(), text);
        let detailed = match code {
            Code::InvalidArgument => details.bad_request().is_some(),
            Code::NotFound => details.resource_info().is_some(),
            Code::AlreadyExists => {
                details.resource_info().is_some() && details.error_info().is_some()
            }
            Code::FailedPrecondition => details.precondition_failure().is_some(),
            _ => details.error_info().is_some_and(|info| info.reason == "CAPACITY"),
        };
        assert!(detailed, "{text}: {details:?}");
    }
}

/// Returns the metadata of the refusal of claims whose name is taken.
fn name_taken(claims: &[v1::Claim]) -> HashMap<String, String> {
    let command = allocate_command(convert::claims(claims).unwrap());
    let (applied, _) = apply(&mut table(), &Origin::default(), &command);
    let status = errors::refusal(applied.outcome.unwrap_err());
    let info = status.get_details_error_info().unwrap();
    assert_eq!(info.reason, "NAME_TAKEN");
    info.metadata
}

#[test]
fn name_taken_reports_holder_and_difference() {
    let facts = name_taken(&[v1::Claim { uid: "rival".into(), ..claim("a") }]);
    for (key, value) in [("worker", "w"), ("uid", "a-uid"), ("token", "2"), ("difference", "uid")] {
        assert_eq!(facts[key], value);
    }
}

#[test]
fn each_difference_has_the_name_of_its_enum_value() {
    let differences = (1i32..100).filter_map(|number| Difference::try_from(number).ok());
    for difference in differences {
        let mut claims = vec![claim("a")];
        let changed = &mut claims[0];
        match difference {
            Difference::Unspecified => unreachable!("it has the number 0"),
            Difference::Uid => changed.uid = "rival".into(),
            // These requests have no caller.
            Difference::Owner => continue,
            Difference::Placement => {
                changed.placement = Some(v1::claim::Placement::Select(v1::Selection::default()));
            }
            Difference::Ports => changed.ports = vec![count(2)],
            Difference::Gpus => {
                let share = Some(v1::gpu_request::Share::Exclusive(true));
                changed.gpus = Some(v1::GpuRequest { count: 1, share, ..Default::default() });
            }
            Difference::Lease => changed.lease = 1,
            Difference::ConfirmWithin => changed.confirm_within_ms = 1_000,
            Difference::Bound => changed.bound = true,
            Difference::Labels => changed.labels = [("k".to_string(), "v".to_string())].into(),
            Difference::Gang => claims.push(claim("b")),
            Difference::Cpus => changed.cpus = 1,
            Difference::Memory => changed.memory_bytes = 1,
            // The ports of `a` are not specific, so an adoption differs in them first.
            Difference::Adopt => continue,
            Difference::Slot => changed.slot = "a".into(),
            // The tests of the client's `ensure` have this one.
            Difference::Occupant => continue,
            // The tests of the queue have these.
            Difference::Preemptible | Difference::Wait => continue,
        }
        let name = difference.as_str_name().to_lowercase();
        assert_eq!(name_taken(&claims)["difference"], name);
    }
}

// The dispatcher.

/// The timeout of calls. Tests that reach it run in simulated time.
const TIMEOUT: Duration = Duration::from_secs(60);

async fn services() -> Services {
    TestNode::start().await.services
}

fn unchecked_call() -> Call {
    let arrived = Instant::now();
    Call::new(Authenticated::UNCHECKED, None, arrived, arrived + TIMEOUT)
}

/// Calls a unary method like a client.
pub(super) async fn call<Req: Message, Res: Message + Default>(
    services: &Services,
    method: Method<Req, Res>,
    request: Req,
) -> Result<Res, Status> {
    let call = unchecked_call();
    let handler = services::handler(method.info.path).expect("a unary method");
    let response = services.api.serve_unary(handler, services, &call, encode(&request)).await?;
    Ok(Res::decode(response).expect("a response of the method"))
}

/// A request whose attempts on this node fail with the listed errors, and then succeed.
#[derive(Default)]
struct Scripted {
    errors: Mutex<VecDeque<CallError>>,
    attempts: Mutex<usize>,
}

impl Scripted {
    fn failing(errors: impl Into<VecDeque<CallError>>) -> Scripted {
        Scripted { errors: Mutex::new(errors.into()), ..Scripted::default() }
    }

    async fn dispatch(&self, api: &Api, method: MethodInfo) -> Result<Bytes, Status> {
        let context = Context::unchecked(Instant::now() + TIMEOUT);
        api.dispatch(method, Bytes::new(), &|| self.run().boxed(), &context).await
    }

    async fn run(&self) -> Result<Bytes, Failure> {
        *self.attempts.lock() += 1;
        self.errors.lock().pop_front().map_or(Ok(Bytes::new()), |e| Err(Failure::Call(e)))
    }

    fn attempts(&self) -> usize {
        *self.attempts.lock()
    }
}

type Forwarded = Result<Result<Bytes, Status>, ForwardError>;

/// Dispatches a request whose attempts at `peer` have these results. Returns its result, and the
/// number of attempts.
async fn forward(
    api: &Api,
    method: MethodInfo,
    peer: u64,
    results: Vec<Forwarded>,
) -> (Result<Bytes, Status>, usize) {
    let (mut results, mut attempts) = (results.into_iter(), 0);
    let attempt = || {
        attempts += 1;
        let result = results.next().unwrap_or(Ok(Ok(Bytes::new())));
        std::future::ready(Attempt::forwarded(method, peer, result))
    };
    (api.retry(method, Instant::now() + TIMEOUT, attempt).await, attempts)
}

fn allocate(name: &str) -> v1::AllocateRequest {
    v1::AllocateRequest { claims: vec![claim(name)], ..Default::default() }
}

fn get(name: &str) -> v1::GetRequest {
    v1::GetRequest { name: name.into(), read: None }
}

fn batch(commands: Vec<BatchCommand>) -> v1::BatchRequest {
    let command = |command| v1::BatchCommand { command: Some(command) };
    v1::BatchRequest { commands: commands.into_iter().map(command).collect() }
}

fn reason_of(status: &Status) -> Option<Reason> {
    Reason::from_str_name(&status.get_details_error_info()?.reason)
}

#[tokio::test]
async fn allocation_has_address_and_revision() {
    let services = services().await;
    let response = call(&services, methods::ALLOCATE, allocate("b")).await.unwrap();
    assert_eq!(response.allocations[0].address, "10.0.0.1");
    assert_eq!(response.allocations[0].token, response.revision);
    assert!(!response.repeated_request);
    let again = call(&services, methods::ALLOCATE, allocate("b")).await.unwrap();
    assert!(again.repeated_request);
    assert_eq!(again.allocations, response.allocations);
}

#[tokio::test]
async fn ensure_reports_created_only_to_the_holder_of_the_uid() {
    let services = services().await;
    let ensure = async |name: &str, uid: &str| {
        let claims = vec![v1::Claim { uid: uid.into(), slot: "web".into(), ..claim(name) }];
        call(&services, methods::ENSURE, v1::AllocateRequest { claims, ..Default::default() }).await
    };

    let first = ensure("web.1", "own").await.unwrap();
    assert!(first.created);
    for (name, uid) in [("web.1", "own"), ("web.1", "other"), ("web.2", "other")] {
        let later = ensure(name, uid).await.unwrap();
        assert_eq!((&later.allocation, later.created), (&first.allocation, uid == "own"));
        assert!(later.revision >= first.revision);
    }

    let grant = v1::GrantRequest { ttl_ms: 3_600_000 };
    let lease = call(&services, methods::LEASE_GRANT, grant).await.unwrap().lease.unwrap().id;
    let v1::Allocation { name, token, .. } = first.allocation.unwrap();
    let takeover = v1::TakeOverRequest { name, token, lease, force: false };
    call(&services, methods::TAKE_OVER, takeover).await.unwrap();
    for name in ["web.1", "web.2"] {
        assert_eq!(reason_of(&ensure(name, "own").await.unwrap_err()), Some(Reason::NameTaken));
    }
}

#[tokio::test]
async fn ensure_refuses_gangs_adoptions_dry_runs_and_waiting_without_a_slot() {
    let services = services().await;
    let adoption = v1::Claim { adopt: Some(v1::Liveness::default()), ..claim("b") };
    for request in [
        v1::AllocateRequest { claims: vec![claim("b"), claim("c")], ..Default::default() },
        v1::AllocateRequest { claims: vec![adoption], ..Default::default() },
        v1::AllocateRequest { dry_run: true, ..allocate("b") },
        v1::AllocateRequest { wait_lease: 7, ..allocate("b") },
    ] {
        let status = call(&services, methods::ENSURE, request).await.unwrap_err();
        assert!(status.message().contains("for Ensure"), "{status}");
    }
}

#[tokio::test]
async fn dry_run_and_explain_have_no_token_for_new_allocations() {
    let node = TestNode::start().await;
    let (services, before) = (node.services.clone(), node.state());
    let held = before.allocation(&"a".parse().unwrap()).unwrap().token.0;
    let dry_run = async |name: &str| {
        let mut request = allocate(name);
        request.dry_run = true;
        call(&services, methods::ALLOCATE, request).await.unwrap()
    };
    let explain = async |name: &str| {
        let request = v1::ExplainRequest { claims: vec![claim(name)], read: None };
        let answer = call(&services, methods::EXPLAIN, request).await.unwrap();
        answer.allocations[0].clone()
    };
    let shown = dry_run("b").await;
    assert!(!shown.repeated_request);
    for shown in [shown.allocations[0].clone(), explain("b").await] {
        assert_eq!((shown.confirm_within_ms, shown.token, shown.version), (600_000, 0, 0));
    }
    let repeated = dry_run("a").await;
    assert!(repeated.repeated_request);
    assert_eq!([repeated.allocations[0].token, explain("a").await.token], [held; 2]);
    assert_eq!(node.state().revision, before.revision);
}

/// Uses the maximum number of claims and workers, with names of maximum length.
#[tokio::test]
async fn explanation_size_is_limited() {
    use v1::port_request::Ports;
    let node = TestNode::start().await;
    let long = |prefix: &str, i: usize| {
        format!("{prefix}{i:0>width$}", width = limits::NAME_MAX_BYTES - prefix.len())
    };
    for i in 0..limits::EXPLAINED_WORKERS_MAX {
        let spec = v1::WorkerSpec { address: format!("h{i}"), ..spec() };
        let spec = convert::worker_spec(Some(&spec)).unwrap();
        node.apply(Command::RegisterWorker { name: long("w", i).parse().unwrap(), spec }).await;
        let holder = v1::Claim {
            placement: Some(v1::claim::Placement::Worker(long("w", i))),
            ports: vec![request(Ports::Specific(40_000))],
            ..claim(&long("a", i))
        };
        let holder = v1::Claim { uid: "u".into(), ..holder };
        node.apply(allocate_command(convert::claims(&[holder]).unwrap())).await;
    }
    let anywhere = |i: usize| v1::Claim {
        uid: "u".into(),
        placement: Some(v1::claim::Placement::Select(v1::Selection::default())),
        ports: vec![request(Ports::Specific(40_000))],
        ..claim(&format!("c{i}"))
    };
    let claims: Vec<_> = (0..limits::CLAIMS_MAX).map(anywhere).collect();
    let request = v1::ExplainRequest { claims, read: None };
    let answer = call(&node.services, methods::EXPLAIN, request).await.unwrap();
    let bytes = answer.encoded_len();
    assert!(bytes < RESPONSE_MAX_BYTES, "{bytes}");
    assert_eq!(answer.claims.len(), limits::CLAIMS_MAX);
    assert_eq!(answer.claims[0].workers.len(), limits::EXPLAINED_WORKERS_MAX);
    assert_eq!(
        answer.claims.last().unwrap().workers,
        [],
        "more workers would exceed the size limit"
    );
}

#[tokio::test]
async fn requests_that_were_not_executed_are_retried() {
    let (api, write) = (services().await.api, methods::ALLOCATE.info);
    let local = Scripted::failing([CallError::NotLeader { leader: Some(2) }]);
    local.dispatch(&api, write).await.unwrap();
    assert_eq!(local.attempts(), 2);

    let results = vec![
        Err(ForwardError::NotSent("refused".into())),
        Ok(Err(errors::call(CallError::NotLeader { leader: None }))),
    ];
    let (result, attempts) = forward(&api, write, 2, results).await;
    assert_eq!((result.is_ok(), attempts), (true, 3));
}

/// Node 1 leads. So a call that has tried node 2 sees a new leader, and one that has tried node 1
/// does not.
#[tokio::test(start_paused = true)]
async fn waiting_call_continues_after_an_election() {
    let api = services().await.api;
    for (tried, waits) in [(2, Duration::ZERO), (1, Duration::from_millis(5))] {
        let began = Instant::now();
        let results = vec![Ok(Err(errors::call(CallError::NotLeader { leader: None })))];
        forward(&api, methods::ALLOCATE.info, tried, results).await.0.unwrap();
        assert_eq!(began.elapsed(), waits);
    }
}

#[tokio::test]
async fn abandoned_write_is_not_proposed() {
    let api = services().await.api;
    for method in [methods::ALLOCATE.info, methods::BATCH.info] {
        let write = Scripted::default();
        let abandoned = write.dispatch(&api, method).now_or_never();
        assert!(abandoned.is_none(), "the call yields before it proposes");
        assert_eq!(write.attempts(), 0);
        write.dispatch(&api, method).await.unwrap();
        assert_eq!(write.attempts(), 1);
    }
}

#[tokio::test]
async fn uncertain_write_is_not_retried() {
    let (api, write) = (services().await.api, methods::ALLOCATE.info);
    let local = Scripted::failing([CallError::Unknown("discarded".into())]);
    let status = local.dispatch(&api, write).await.unwrap_err();
    assert_eq!(status.code(), Code::Unknown);
    assert_eq!((reason_of(&status), local.attempts()), (Some(Reason::OutcomeUnknown), 1));

    for lost in
        [Err(ForwardError::Broken("reset".into())), Ok(Err(errors::outcome_unknown("lost")))]
    {
        let (result, attempts) = forward(&api, write, 2, vec![lost]).await;
        assert_eq!((reason_of(&result.unwrap_err()), attempts), (Some(Reason::OutcomeUnknown), 1));
    }
}

#[tokio::test]
async fn uncertain_read_is_retried() {
    let (api, read) = (services().await.api, methods::GET.info);
    let local = Scripted::failing([CallError::Unknown("lost".into())]);
    local.dispatch(&api, read).await.unwrap();
    assert_eq!(local.attempts(), 2);

    let results =
        vec![Err(ForwardError::Broken("reset".into())), Ok(Err(errors::outcome_unknown("lost")))];
    let (result, attempts) = forward(&api, read, 2, results).await;
    assert_eq!((result.is_ok(), attempts), (true, 3));
}

#[tokio::test(start_paused = true)]
async fn call_without_a_leader_fails_before_its_deadline() {
    let api = services().await.api;
    let write = Scripted::failing(vec![CallError::NotLeader { leader: None }; 1000]);
    let started = Instant::now();
    let status = write.dispatch(&api, methods::ALLOCATE.info).await.unwrap_err();
    assert!(started.elapsed() < TIMEOUT);
    assert_eq!(status.code(), Code::Unavailable);
    assert_eq!(reason_of(&status), Some(Reason::NotReady));
}

#[tokio::test]
async fn node_errors_have_codes_and_reasons() {
    let (api, retry_after) = (services().await.api, Duration::from_millis(70));
    for (error, code, expected_reason) in [
        (CallError::NotReady("starting".into()), Code::Unavailable, Reason::NotReady),
        (CallError::Overloaded { retry_after }, Code::ResourceExhausted, Reason::Overloaded),
        (
            CallError::LowSpace { why: "node 1".into(), retry_after },
            Code::ResourceExhausted,
            Reason::LowSpace,
        ),
        (CallError::Expired, Code::DeadlineExceeded, Reason::NotExecuted),
    ] {
        let write = Scripted::failing([error.clone()]);
        let status = write.dispatch(&api, methods::ALLOCATE.info).await.unwrap_err();
        assert_eq!(status.code(), code, "{error:?}");
        assert_eq!(reason_of(&status), Some(expected_reason));
        let retry = status.get_details_retry_info().and_then(|info| info.retry_delay);
        let wanted = [Reason::Overloaded, Reason::LowSpace].contains(&expected_reason);
        assert_eq!(retry.is_some(), wanted);
    }
}

/// Encodes a request whose only content is the field 999, inside these nested fields.
fn with_unknown_field(method: MethodInfo, fields: &[&str]) -> Bytes {
    let mut kind = crate::descriptors::request_type(method.path).unwrap();
    let mut numbers = Vec::new();
    for name in fields {
        let field = kind.get_field_by_name(name).unwrap();
        numbers.push(field.number());
        kind = field.kind().as_message().unwrap().clone();
    }

    let mut message = Vec::new();
    prost::encoding::bool::encode(999, &true, &mut message);
    for number in numbers.into_iter().rev() {
        let content = std::mem::take(&mut message);
        prost::encoding::bytes::encode(number, &content, &mut message);
    }
    message.into()
}

/// An older follower forwards the bytes of a request unchanged, so the leader must refuse them.
#[tokio::test]
async fn only_requests_for_a_grant_refuse_unknown_fields() {
    let services = services().await;
    let send = async |method: MethodInfo, request| {
        services.call(method.path, request, "id", Sender::default(), Instant::now() + TIMEOUT).await
    };
    let valid = v1::AllocateRequest { claims: vec![claim("b")], ..Default::default() };
    let command = v1::BatchCommand { command: Some(BatchCommand::Allocate(valid.clone())) };
    let (single, batch) = (encode(&valid), encode(&v1::BatchRequest { commands: vec![command] }));

    for (method, start, fields, message) in [
        (methods::ALLOCATE.info, &single, &[][..], "AllocateRequest"),
        (methods::ALLOCATE.info, &single, &["claims", "ports"], "PortRequest"),
        (methods::ENSURE.info, &single, &["claims", "select"], "Selection"),
        (methods::EXPLAIN.info, &single, &["claims"], "Claim"),
        (methods::BATCH.info, &batch, &["commands", "allocate"], "AllocateRequest"),
        (methods::BATCH.info, &batch, &["commands", "allocate", "claims", "gpus"], "GpuRequest"),
    ] {
        let request = [start.clone(), with_unknown_field(method, fields)].concat();
        let status = send(method, request.into()).await.unwrap_err();
        assert_eq!(status.code(), Code::InvalidArgument);
        let expected = format!("unknown field 999 in portwarden.v1.{message}:");
        assert!(status.message().starts_with(&expected), "{status:?}");
    }
    assert_eq!(call(&services, methods::GET, get("b")).await.unwrap_err().code(), Code::NotFound);

    for (method, fields) in [
        (methods::LIST.info, &[][..]),
        (methods::BATCH.info, &[]),
        (methods::BATCH.info, &["commands", "release"]),
    ] {
        send(method, with_unknown_field(method, fields)).await.unwrap();
    }
}

#[tokio::test]
async fn request_above_the_feature_level_is_not_dispatched() {
    struct NewFeature;

    #[tonic::async_trait]
    impl ParsedCall<()> for NewFeature {
        fn feature_level(&self) -> u32 {
            table::FEATURE_LEVEL + 1
        }

        async fn run(&self, _: &(), _: &Context) -> Result<Bytes, Failure> {
            Ok(Bytes::new())
        }
    }

    let api = services().await.api;
    let handler = Handler {
        method: methods::ALLOCATE.info,
        is_large: false,
        parse: |_| Ok(Box::new(NewFeature)),
    };
    let status = api.serve_unary(&handler, &(), &unchecked_call(), Bytes::new()).await.unwrap_err();
    assert_eq!(status.code(), Code::FailedPrecondition, "{status:?}");
}

#[tokio::test]
async fn forwarded_call_is_not_forwarded_again() {
    let services = services().await;
    let deadline = Instant::now() + TIMEOUT;
    let path = methods::GET.info.path;
    let request = Bytes::from(get("a").encode_to_vec());
    let answer =
        services.call(path, request.clone(), "id", Sender::default(), deadline).await.unwrap();
    let response = v1::GetResponse::decode(answer).unwrap();
    assert_eq!(response.allocation.unwrap().name, "a");

    let follower = TestNode::without_leader().await.services;
    let status = follower.call(path, request, "id", Sender::default(), deadline).await.unwrap_err();
    assert!(errors::has_reason(&status, Reason::NotLeader));
    let invalid = Bytes::from_static(b"\xff");
    let status = services.call(path, invalid, "id", Sender::default(), deadline).await.unwrap_err();
    assert_eq!(status.code(), Code::InvalidArgument);
}

/// Clients cannot call a method that is missing in the list of [`super::services`].
#[tokio::test]
async fn each_unary_method_has_a_handler() {
    let services = services().await;
    let deadline = Instant::now() + Duration::from_secs(10);
    let streams = [methods::WATCH.info, methods::SNAPSHOT.info];
    for method in methods::ALL {
        let error =
            services.call(method.path, Bytes::new(), "id", Sender::default(), deadline).await.err();
        let has_handler = error.is_none_or(|status| status.code() != Code::Unimplemented);
        assert_eq!(has_handler, !streams.contains(method), "{}", method.path);
    }
}

fn list(page_token: &str) -> v1::ListRequest {
    v1::ListRequest { page_size: 2, page_token: page_token.into(), ..Default::default() }
}

#[tokio::test]
async fn listing_keeps_its_revision_until_the_view_expires() {
    let services = services().await;
    for name in ["b", "c", "d"] {
        call(&services, methods::ALLOCATE, allocate(name)).await.unwrap();
    }
    let page = call(&services, methods::LIST, list("")).await.unwrap();
    call(&services, methods::ALLOCATE, allocate("bb")).await.unwrap();
    let next = call(&services, methods::LIST, list(&page.next_page_token)).await.unwrap();
    let names: Vec<_> =
        page.allocations.iter().chain(&next.allocations).map(|a| a.name.as_str()).collect();
    assert_eq!(names, ["a", "b", "c", "d"], "bb was allocated after the first page");
    assert_eq!(page.revision, next.revision);
    assert_eq!(next.next_page_token, "");

    for i in 0..super::services::pagination::VIEWS_MAX {
        let name = format!("z{i}");
        call(&services, methods::ALLOCATE, allocate(&name)).await.unwrap();
        call(&services, methods::LIST, list("")).await.unwrap();
        let authority = Some(v1::release_request::Authority::Force(v1::Force::default()));
        let release = v1::ReleaseRequest { name, authority, ..Default::default() };
        call(&services, methods::RELEASE, release).await.unwrap();
    }
    let status = call(&services, methods::LIST, list(&page.next_page_token)).await.unwrap_err();
    assert_eq!(status.code(), Code::Aborted);
    assert_eq!(reason_of(&status), Some(Reason::PageExpired));
}

/// A cached view keeps old data in memory, so it must expire even if no other listing follows.
#[tokio::test(start_paused = true)]
async fn views_of_finished_and_abandoned_listings_expire() {
    use super::services::pagination::{VIEW_ENDED_TTL, VIEW_EXPIRY_INTERVAL, VIEW_IDLE_TTL};
    let services = services().await;
    for name in ["b", "c", "d"] {
        call(&services, methods::ALLOCATE, allocate(name)).await.unwrap();
    }
    let ask = async |token: &str| call(&services, methods::LIST, list(token)).await;
    let begin = async || ask("").await.unwrap().next_page_token;
    let little = Duration::from_millis(10);
    let kept = || services.views.count();

    let token = begin().await;
    sleep(VIEW_IDLE_TTL - little).await;
    assert_eq!(kept(), 1);
    sleep(VIEW_EXPIRY_INTERVAL + little).await;
    assert_eq!(kept(), 0, "the listing was abandoned");
    assert_eq!(ask(&token).await.unwrap_err().code(), Code::Aborted);

    let token = begin().await;
    ask(&token).await.unwrap();
    sleep(VIEW_ENDED_TTL - little).await;
    ask(&token).await.expect("the last page can be requested again");
    sleep(VIEW_ENDED_TTL + VIEW_EXPIRY_INTERVAL).await;
    assert_eq!(kept(), 0, "the listing has ended");

    let (one, other) = (begin().await, begin().await);
    ask(&one).await.unwrap();
    sleep(VIEW_ENDED_TTL / 2).await;
    ask(&other).await.expect("another listing uses the same view");
    let later = begin().await;
    sleep(VIEW_ENDED_TTL + VIEW_EXPIRY_INTERVAL).await;
    ask(&later).await.expect("a new listing extends the time of the view");
    sleep(VIEW_ENDED_TTL + VIEW_EXPIRY_INTERVAL).await;
    assert_eq!(kept(), 0);
}

#[tokio::test]
async fn all_filters_must_match() {
    let services = services().await;
    for name in ["qwen-0", "qwen-1", "qwen", "r", "qwen_0"] {
        let mut request = allocate(name);
        let number = name.len().to_string();
        request.claims[0].labels = [("length".to_string(), number)].into();
        call(&services, methods::ALLOCATE, request).await.unwrap();
    }
    let names = async |request: v1::ListRequest| {
        let answer = call(&services, methods::LIST, request).await.unwrap();
        answer.allocations.into_iter().map(|a| a.name).collect::<Vec<_>>()
    };
    let prefix = |p: &str| v1::ListRequest { name_prefix: p.into(), ..Default::default() };
    assert_eq!(names(prefix("qwen-")).await, ["qwen-0", "qwen-1"]);
    assert_eq!(names(prefix("qwen")).await, ["qwen", "qwen-0", "qwen-1", "qwen_0"]);
    let on = v1::ListRequest { worker: "w".into(), selector: "length=6".into(), ..prefix("qwen_") };
    assert_eq!(names(on).await, ["qwen_0"]);
    let elsewhere = v1::ListRequest { worker: "v".into(), ..Default::default() };
    assert!(names(elsewhere).await.is_empty());
    let bound = v1::ListRequest { phase: v1::Phase::Bound.into(), ..Default::default() };
    assert!(names(bound).await.is_empty());
    let on_port = |port| v1::ListRequest { port, ..Default::default() };
    assert_eq!(names(on_port(40_001)).await, ["qwen-0"], "allocation a holds port 40000");
    assert!(names(on_port(40_063)).await.is_empty());
    let bad = call(&services, methods::LIST, on_port(65_536)).await.unwrap_err();
    assert_eq!(violation(&bad).0, "port");
    let bad = v1::ListRequest { page_size: 10_001, ..Default::default() };
    assert_eq!(violation(&call(&services, methods::LIST, bad).await.unwrap_err()).0, "page_size");
}

#[tokio::test]
async fn worker_methods_work() {
    let services = services().await;
    let phase = v1::SetPhaseRequest { name: "w".into(), phase: v1::WorkerPhase::Cordoned.into() };
    let response = call(&services, methods::WORKER_SET_PHASE, phase).await.unwrap();
    let worker = response.worker.unwrap();
    assert_eq!(worker.phase(), v1::WorkerPhase::Cordoned);
    assert_eq!((worker.ranges[0].held, worker.ranges[0].free), (1, 63));
    let remove = v1::RemoveRequest { name: "w".into(), force: None };
    let status = call(&services, methods::WORKER_REMOVE, remove).await.unwrap_err();
    assert_eq!(status.code(), Code::FailedPrecondition);
    let quarantine = v1::QuarantineRequest {
        worker: "w".into(),
        ports: vec![40_010],
        reason: "x".into(),
        gpus: Vec::new(),
    };
    let both = v1::QuarantineRequest { gpus: vec![0], ..quarantine.clone() };
    let status = call(&services, methods::WORKER_QUARANTINE, both).await.unwrap_err();
    assert!(status.message().contains("one request for ports"), "{status}");
    let response = call(&services, methods::WORKER_QUARANTINE, quarantine).await.unwrap();
    assert_eq!(response.worker.unwrap().ranges[0].quarantined[0].number, 40_010);
}

#[tokio::test]
async fn keep_alive_renews_leases_in_the_order_of_the_request() {
    let services = services().await;
    let grant = v1::GrantRequest { ttl_ms: 5_000 };
    let lease = call(&services, methods::LEASE_GRANT, grant).await.unwrap().lease.unwrap().id;
    let renew = async |ids: Vec<u64>| {
        call(&services, methods::LEASE_KEEP_ALIVE, v1::KeepAliveRequest { ids }).await
    };
    let renewals = renew(vec![lease + 1, lease]).await.unwrap().renewals;
    let renewal = |id, ttl_ms| v1::LeaseRenewal { id, ttl_ms };
    assert_eq!(renewals, [renewal(lease + 1, 0), renewal(lease, 5_000)]);
    for ids in [vec![], vec![lease; KEEP_ALIVE_LEASES_MAX + 1]] {
        assert_eq!(violation(&renew(ids).await.unwrap_err()).0, "ids");
    }
}

// Limits of a node.

#[tokio::test]
async fn batch_limits_are_exact() {
    let services = services().await;
    let run = async |commands| call(&services, methods::BATCH, batch(commands)).await;
    let read = BatchCommand::Get(get("a"));
    let gang = |claims: usize, ports: u32| {
        let claim = |i| v1::Claim { ports: vec![count(ports)], ..claim(&format!("g{i}")) };
        let claims = (0..claims).map(claim).collect();
        BatchCommand::Allocate(v1::AllocateRequest { claims, ..Default::default() })
    };
    for (largest, too_large, field) in [
        (vec![read.clone(); 256], vec![read; 257], "commands"),
        (vec![gang(64, 1); 16], vec![gang(61, 1); 17], "claims"),
        (vec![gang(64, 256)], vec![gang(64, 256), gang(1, 1)], "ports"),
    ] {
        let commands = largest.len();
        assert_eq!(run(largest).await.unwrap().results.len(), commands);
        assert_eq!(violation(&run(too_large).await.unwrap_err()).0, field);
    }
}

#[test]
fn page_ends_at_its_size_bytes_or_scan_limit() {
    let names: Vec<String> = (0..=SCAN_MAX).map(|i| format!("n{i:05}")).collect();
    let page = |pass: fn(usize) -> Option<v1::Drift>, items: usize, size: usize| {
        let all = names[..items].iter().enumerate().map(|(i, name)| (name.as_str(), pass(i)));
        let page = fill(all, size);
        (page.items.len(), page.after)
    };
    let every = |_| Some(v1::Drift::default());
    assert_eq!(page(every, 10, 10), (10, None));
    assert_eq!(page(every, 11, 10), (10, Some("n00009".into())));
    let none = |_| None;
    assert_eq!(page(none, SCAN_MAX, 10), (0, None));
    assert_eq!(page(none, SCAN_MAX + 1, 10), (0, Some(format!("n{:05}", SCAN_MAX - 1))));
    let large =
        |_| Some(v1::Drift { detail: "x".repeat(PAGE_SOFT_BYTES / 2), ..Default::default() });
    assert_eq!(page(large, 2, 10), (2, None));
    assert_eq!(page(large, 3, 10), (2, Some("n00001".into())));
    assert_eq!(page_size(PAGE_SIZE_MAX).unwrap(), PAGE_SIZE_MAX as usize);
    assert_eq!(violation(&page_size(PAGE_SIZE_MAX + 1).unwrap_err()).0, "page_size");
}

#[test]
fn report_limits_are_exact_and_errors_name_the_field() {
    let named =
        |i: usize| v1::HandleState { name: format!("a{i}"), token: 1, alive: true, orphan_pid: 0 };
    let drift = v1::Drift { kind: v1::DriftKind::OpenButUnknown.into(), ..Default::default() };
    let port = |n: usize| v1::PortInUse { number: n.min(65_535) as u32, ..Default::default() };
    type Grow<'a> = &'a dyn Fn(&mut v1::ReportRequest, usize);
    let ports: Grow = &|r, n| r.ports = (1..=n).map(port).collect();
    let handles: Grow = &|r, n| r.handles = (0..n).map(named).collect();
    let drifts: Grow = &|r, n| r.drift = vec![drift.clone(); n];
    let gpus: Grow = &|r, n| r.gpus = vec![v1::GpuInUse::default(); n];
    let findings: Grow = &|r, n| r.findings = vec![v1::Finding::default(); n];
    let holders: Grow = &|r, n| {
        let holders = vec![v1::HolderUsage { name: "a".into(), ..Default::default() }; n];
        r.gpus = vec![v1::GpuInUse { holders, ..Default::default() }];
    };
    let foreign: Grow = &|r, n| {
        let foreign = vec![v1::ForeignProcess::default(); n];
        r.gpus = vec![v1::GpuInUse { foreign, ..Default::default() }];
    };
    for (field, limit, grow) in [
        ("gpus[0].foreign", convert::REPORTED_FOREIGN_MAX, foreign),
        ("gpus[0].holders", convert::HOLDERS_SHOWN_MAX, holders),
        ("findings", convert::FINDINGS_MAX, findings),
        ("ports", convert::REPORTED_PORTS_MAX, ports),
        ("handles", convert::REPORTED_HANDLES_MAX, handles),
        ("drift", convert::REPORTED_DRIFT_MAX, drifts),
        ("gpus", limits::GPUS_PER_WORKER_MAX, gpus),
    ] {
        let report = |n| {
            let identity = Some(v1::Identity::default());
            let mut report =
                v1::ReportRequest { worker: "w".into(), identity, ..Default::default() };
            grow(&mut report, n);
            convert::sample(&report).map(drop)
        };
        assert_eq!(report(limit), Ok(()), "{field}");
        let refused = report(limit + 1).unwrap_err();
        assert_eq!(refused, Invalid::new(field, limit + 1, format!("at most {limit}")));
    }
}

/// Reports without an open port would end the allocations of the worker.
#[test]
fn agent_reports_only_its_own_worker() {
    let identity = Some(v1::Identity::default());
    let report = v1::ReportRequest { worker: "w".into(), identity, ..Default::default() };
    let sample = Report::parse(&report).unwrap();
    let agent = |name| Principal::new(name, Role::Agent, Scope::default()).unwrap();
    assert_eq!(Report::denial(&sample, &agent("w")), None);
    assert!(Report::denial(&sample, &agent("x")).is_some());
}

#[test]
fn worker_response_size_is_limited() {
    let (shown, holders) = (convert::PORTS_SHOWN_MAX, convert::HOLDERS_SHOWN_MAX);
    let mut state = table::State::default();
    let mut done = |command: Command| {
        apply(&mut state, &Origin::default(), &command).0.outcome.unwrap();
    };
    let range = v1::PortRange { name: "service".into(), first: 40_000, last: 49_999 };
    let gpu = v1::GpuSpec { memory_bytes: 1 << 30, ..Default::default() };
    let spec = v1::WorkerSpec { ranges: vec![range], gpus: vec![gpu], ..spec() };
    let spec = convert::worker_spec(Some(&spec)).unwrap();
    done(Command::RegisterWorker { name: "w".parse().unwrap(), spec });
    let ports: Vec<_> = (40_000..=40_000 + shown as u64).collect();
    for some in ports.chunks(limits::QUARANTINE_PORTS_MAX) {
        let ports = some.iter().map(|n| table::Port::new("port", *n).unwrap()).collect();
        let (worker, reason) = ("w".parse().unwrap(), "x".into());
        done(Command::Quarantine { worker, ports, reason, by: table::Actor::Operator });
    }
    for i in 0..=holders {
        let gpus = v1::GpuRequest {
            count: 1,
            share: Some(v1::gpu_request::Share::MemoryBytes(1 << 20)),
            ..Default::default()
        };
        let claim = v1::Claim { ports: vec![], gpus: Some(gpus), ..claim(&format!("g{i:03}")) };
        done(allocate_command(convert::claims(&[claim]).unwrap()));
    }
    let worker = convert::worker(state.worker(&"w".parse().unwrap()).unwrap());
    assert_eq!(worker.ranges[0].quarantined.len(), shown);
    assert_eq!(worker.ranges[0].quarantined_count as usize, shown + 1);
    assert_eq!(worker.gpus[0].holders.len(), holders);
    assert_eq!(worker.gpus[0].holder_count as usize, holders + 1);
}

/// Without an error at the end, the client would take a partial backup for a complete one.
#[tokio::test]
async fn backup_ends_with_an_error_if_the_node_stops() {
    let api = services().await.api;
    let read = async || {
        let chunks =
            cluster::start_backup(&api, Authenticated::UNCHECKED, false, Instant::now() + TIMEOUT)
                .await;
        chunks.unwrap().try_collect::<Vec<_>>().await
    };
    let whole = read().await.unwrap();
    assert!(whole.iter().any(|chunk| !chunk.data.is_empty()), "{whole:?}");
    api.end_streams();
    let end = read().await.expect_err("the stream ends with an error");
    assert_eq!(end.code(), Code::Unavailable);
}

#[tokio::test]
async fn calls_beyond_the_limit_are_refused() {
    let services = services().await;
    let others =
        services.api.inner.in_flight.try_acquire_many(CALLS_IN_FLIGHT_MAX as u32 - 1).unwrap();
    call(&services, methods::GET, get("a")).await.unwrap();
    let last = services.api.inner.in_flight.try_acquire().unwrap();
    let refused = call(&services, methods::GET, get("a")).await.unwrap_err();
    assert_eq!(refused.code(), Code::ResourceExhausted);
    assert_eq!(reason_of(&refused), Some(Reason::Overloaded));
    // Urgent calls have separate capacity.
    let release = v1::ReleaseRequest {
        name: "a".into(),
        authority: Some(v1::release_request::Authority::Token(99)),
        ..Default::default()
    };
    let answer = call(&services, methods::RELEASE, release.clone()).await.unwrap_err();
    assert_eq!(answer.code(), Code::FailedPrecondition, "it came to the table");
    // A batch is urgent if one of its commands is.
    let read = BatchCommand::Get(get("a"));
    let refused = call(&services, methods::BATCH, batch(vec![read.clone()])).await.unwrap_err();
    assert_eq!(reason_of(&refused), Some(Reason::Overloaded));
    let urgent = batch(vec![read, BatchCommand::Release(release.clone())]);
    let results = call(&services, methods::BATCH, urgent).await.unwrap().results;
    assert!(matches!(results[0].answer, Some(Answer::Get(_))), "{results:?}");
    let Some(Answer::Error(refused)) = &results[1].answer else { panic!("{results:?}") };
    assert_eq!(Code::from(refused.code), Code::FailedPrecondition, "it came to the table");
    let urgent =
        services.api.inner.urgent_in_flight.try_acquire_many(URGENT_CALLS_MAX as u32).unwrap();
    let refused = call(&services, methods::RELEASE, release).await.unwrap_err();
    assert_eq!(reason_of(&refused), Some(Reason::Overloaded));
    drop((last, urgent));
    call(&services, methods::GET, get("a")).await.unwrap();
    drop(others);
}

/// The holder of a lease cannot renew it while the node refuses urgent calls.
#[tokio::test(start_paused = true)]
async fn only_refused_urgent_calls_postpone_the_expiry_of_leases() {
    let node = TestNode::start().await;
    let (services, ttl) = (&node.services, Duration::from_secs(1));
    let grant = v1::GrantRequest { ttl_ms: ttl.as_millis() as u64 };
    let id = call(services, methods::LEASE_GRANT, grant).await.unwrap().lease.unwrap().id;
    let _calls = services.api.inner.in_flight.try_acquire_many(CALLS_IN_FLIGHT_MAX as u32).unwrap();
    let mut urgent =
        services.api.inner.urgent_in_flight.try_acquire_many(URGENT_CALLS_MAX as u32).ok();
    for survives in [true, false] {
        let began = Instant::now();
        while began.elapsed() < 5 * ttl {
            call(services, methods::GET, get("a")).await.expect_err("the node is overloaded");
            let other = v1::KeepAliveRequest { ids: vec![id + 1] };
            assert_eq!(call(services, methods::LEASE_KEEP_ALIVE, other).await.is_err(), survives);
            sleep(Duration::from_millis(20)).await;
        }
        assert_eq!(node.state().lease(LeaseId(id)).is_some(), survives);
        drop(urgent.take());
    }
}

/// Only peers can request the newest revision, because it uses the capacity for urgent reads.
#[tokio::test]
async fn newest_revision_is_no_method_for_clients() {
    let path = methods::NEWEST_REVISION.info.path;
    assert!(services::handler(path).is_none());
    services()
        .await
        .call(path, Bytes::new(), "id", Sender::default(), Instant::now() + TIMEOUT)
        .await
        .unwrap();
}

/// A follower that lags can forward the calls of a revoked certificate, and their caller can guess
/// a page token.
#[tokio::test]
async fn revoked_certificate_gets_no_page_of_a_forwarded_listing() {
    let services = services().await;
    for name in ["b", "c"] {
        call(&services, methods::ALLOCATE, allocate(name)).await.unwrap();
    }
    let deadline = Instant::now() + TIMEOUT;
    let revoke = portwarden_table::Command::RevokeCertificates { name: "old".into() };
    services.node().propose(revoke, deadline).await.unwrap().applied.outcome.unwrap();
    let first = call(&services, methods::LIST, list("")).await.unwrap();
    for token in ["", &first.next_page_token] {
        let revoked = portwarden_identity::CertificateId {
            name: "old".into(),
            fingerprint: Default::default(),
        };
        let request = crate::handler::encode(&list(token));
        let page = services.call(
            methods::LIST.info.path,
            request,
            "id",
            Sender { certificate: Some(revoked), ..Sender::default() },
            deadline,
        );
        assert_eq!(page.await.unwrap_err().code(), Code::Unauthenticated, "{token:?}");
    }
}
