//! Tests of the checker itself with handmade histories. Valid histories must pass all rules. For
//! each rule there are invalid histories that this rule alone rejects.

mod guarantees;
mod linearizability;
mod queue;
mod valid;

use portwarden_grpc::replay::{Request, Response};
use portwarden_harness::checker::inspect::{self, ADMIN, SCHEDULER};
use portwarden_harness::checker::{Report, Rule, check};
use portwarden_harness::history::{ClusterSize, Header, History, Nanos, Record};
use portwarden_harness::linearizability::{Partition, SEARCH_TIMEOUT};
use portwarden_proto::v1;
use portwarden_table::{Command, FEATURE_LEVEL, Leader, LeaseId, Millis, Sizing, State, apply};

const MS: Nanos = 1_000_000;
const WITHIN: Millis = Millis(600_000);

/// Builds a history step by step. The table module produces the responses, and each record is 1 ms
/// later than the one before.
struct Script {
    state: State,
    records: Vec<Record>,
    now: Nanos,
    op: u64,
    /// The caller of the next requests; empty without TLS.
    caller: &'static str,
    /// The watch events of each revision so far.
    events: Vec<Vec<v1::WatchEvent>>,
}

impl Script {
    /// A history that starts with an empty table, so that the replay checks it.
    fn new() -> Script {
        Script::with_header(true)
    }

    /// A history without a known start. The replay skips it, so the responses may be made up.
    fn without_start() -> Script {
        Script::with_header(false)
    }

    /// A history with TLS. The first requests come from an admin.
    fn with_callers() -> Script {
        let mut s = Script { caller: ADMIN, ..Script::new() };
        s.apply(&inspect::create_token());
        s
    }

    fn with_header(complete: bool) -> Script {
        let header = Header {
            command: "by hand".into(),
            seed: 0,
            complete,
            confirm_within_ms: WITHIN.0,
            available_within_ms: 100,
            initial_size: None,
        };
        let records = vec![Record::Header(header)];
        let (state, events) = (State::default(), Vec::new());
        Script { state, records, now: 0, op: 0, caller: "", events }
    }

    fn tick(&mut self) -> Nanos {
        self.now += MS;
        self.now
    }

    /// Records the start of a request, and returns the id of the operation.
    fn invoke(&mut self, request: &Request) -> u64 {
        self.invoke_as(request, false)
    }

    fn invoke_as(&mut self, request: &Request, repeats: bool) -> u64 {
        self.op += 1;
        let (at, op, request) = (self.tick(), self.op, request.clone());
        let caller = self.caller.into();
        self.records.push(Record::Invoke { at, op, process: 1, caller, repeats, request });
        op
    }

    /// Executes a request without recording it.
    fn execute(&mut self, request: &Request) -> Result<Response, tonic::Status> {
        match request.command(WITHIN)? {
            None => request.read(&self.state),
            Some(command) => {
                let applied = self.apply(&command);
                request.answer(applied, &self.state)
            }
        }
    }

    /// Applies a command, and then serves the queue.
    fn apply(&mut self, command: &Command) -> portwarden_table::Applied {
        let applied = self.apply_as(self.caller, command);
        while self.state.needs_dispatch() {
            self.apply_as("", &Command::Dispatch);
        }
        applied
    }

    fn apply_as(&mut self, caller: &str, command: &Command) -> portwarden_table::Applied {
        let (applied, events) = apply(&mut self.state, &inspect::origin(caller), command);
        if !events.is_empty() {
            self.events.push(inspect::watch_events(&events, caller, &self.state));
        }
        applied
    }

    /// Records the response of an operation.
    fn end(&mut self, op: u64, answer: Result<Response, tonic::Status>) {
        let at = self.tick();
        self.records.push(match answer {
            Ok(response) => Record::Ok { at, op, response },
            Err(status) => Record::refused(at, op, &status),
        });
    }

    /// Executes and records a request.
    fn call(&mut self, request: Request) -> Result<Response, tonic::Status> {
        let op = self.invoke(&request);
        let answer = self.execute(&request);
        self.end(op, answer.clone());
        answer
    }

    /// Records a request with a made-up response, without executing it.
    fn record_call(&mut self, request: Request, response: Response) {
        let op = self.invoke(&request);
        self.end(op, Ok(response));
    }

    /// Registers a worker with the ports 40000 to `last` and one GPU of 100 bytes.
    fn worker(&mut self, name: &str, last: u32) {
        let range = v1::PortRange { name: "service".into(), first: 40_000, last };
        let gpu = v1::GpuSpec { memory_bytes: 100, ..Default::default() };
        let spec = v1::WorkerSpec {
            address: format!("{name}.example"),
            ranges: vec![range],
            gpus: vec![gpu],
            ..Default::default()
        };
        let request = v1::RegisterRequest { name: name.into(), spec: Some(spec) };
        self.call(Request::Register(request)).expect("a worker");
    }

    /// Grants a lease, and returns its id.
    fn lease(&mut self) -> u64 {
        match self.call(Request::GrantLease(v1::GrantRequest { ttl_ms: 1000 })) {
            Ok(Response::GrantLease(r)) => r.lease.expect("a lease").id,
            other => panic!("{other:?}"),
        }
    }

    fn grant(&mut self, name: &str) -> v1::Allocation {
        granted(self.call(Request::Allocate(claim_port(name, true))))
    }

    /// Records a watch that delivers all events so far, beginning with revision `from`.
    fn watch(&mut self, watcher: u32, from: u64) {
        let at = self.tick();
        let (endpoint, worker) = ("n".into(), String::new());
        self.records.push(Record::WatchBegins { at, watcher, endpoint, from, worker });
        for events in self.events.clone().into_iter().skip(from as usize - 1) {
            self.watched(watcher, events[0].revision, events);
        }
    }

    fn watched(&mut self, watcher: u32, revision: u64, events: Vec<v1::WatchEvent>) {
        let message = v1::WatchResponse { revision, events, partial: false };
        let at = self.tick();
        self.records.push(Record::Watched { at, watcher, message });
    }

    fn report(&self) -> Report {
        check(&History::new(self.records.clone()).expect("a history"))
    }

    /// The first operation that the independent model rejects.
    fn anomaly(&self) -> Option<String> {
        let history = History::new(self.records.clone()).expect("a history");
        let partitions = portwarden_harness::linearizability::check(&history, SEARCH_TIMEOUT);
        partitions.iter().find_map(Partition::problem)
    }

    /// Asserts that the history breaks no rule.
    fn assert_valid(&self) {
        let report = self.report();
        assert!(report.violations.is_empty(), "{:#?}", report.violations);
    }

    /// Asserts that the history breaks this rule and no other one. Returns the first violation.
    fn assert_breaks(&self, rule: Rule) -> String {
        let report = self.report();
        let rules: Vec<_> = report.violations.iter().map(|violation| violation.rule).collect();
        assert!(!rules.is_empty(), "no rule is broken; {:?}", report.notes);
        assert!(rules.iter().all(|found| *found == rule), "{:#?}", report.violations);
        report.violations[0].what.clone()
    }
}

fn claim_port(name: &str, bound: bool) -> v1::AllocateRequest {
    let ports =
        v1::PortRequest { ports: Some(v1::port_request::Ports::Count(1)), ..Default::default() };
    let claim = v1::Claim {
        name: name.into(),
        uid: format!("{name}-uid"),
        placement: Some(v1::claim::Placement::Worker("w".into())),
        ports: vec![ports],
        bound,
        ..Default::default()
    };
    v1::AllocateRequest { claims: vec![claim], ..Default::default() }
}

/// The next start attempt of the same instance, which has its own uid.
fn allocate_again(name: &str) -> Request {
    let mut request = claim_port(name, true);
    request.claims[0].uid.push_str("-2");
    Request::Allocate(request)
}

fn granted(answer: Result<Response, tonic::Status>) -> v1::Allocation {
    match answer {
        Ok(Response::Allocate(r)) => r.allocations[0].clone(),
        other => panic!("{other:?}"),
    }
}

fn get(name: &str) -> Request {
    Request::Get(v1::GetRequest { name: name.into(), read: None })
}

fn list() -> Request {
    Request::List(v1::ListRequest::default())
}

fn release(held: &v1::Allocation) -> Request {
    let authority = Some(v1::release_request::Authority::Token(held.token));
    Request::Release(v1::ReleaseRequest {
        name: held.name.clone(),
        authority,
        ..Default::default()
    })
}

fn force(name: &str) -> Request {
    let force = v1::Force { reason: "an operator".into() };
    let authority = Some(v1::release_request::Authority::Force(force));
    Request::Release(v1::ReleaseRequest { name: name.into(), authority, ..Default::default() })
}

fn confirm(held: &v1::Allocation) -> Request {
    let (name, token) = (held.name.clone(), held.token);
    Request::Confirm(v1::ConfirmRequest { name, token, ..Default::default() })
}

fn conflict(held: &v1::Allocation) -> Request {
    Request::ReportConflict(v1::ReportConflictRequest {
        name: held.name.clone(),
        token: held.token,
        version: 0,
        port: held.ports[0].number,
        ..Default::default()
    })
}

/// A made-up response to `Allocate`.
fn fake_response(name: &str, uid: &str, token: u64, port: u32) -> Response {
    let port = v1::Port { range: "service".into(), number: port, ..Default::default() };
    let allocation = v1::Allocation {
        name: name.into(),
        uid: uid.into(),
        worker: "w".into(),
        address: "host".into(),
        ports: vec![port],
        token,
        version: token,
        phase: v1::Phase::Bound.into(),
        ..Default::default()
    };
    let allocations = vec![allocation];
    Response::Allocate(v1::AllocateResponse {
        allocations,
        repeated_request: false,
        revision: token,
        waiting: None,
    })
}

fn allocate(name: &str) -> Request {
    Request::Allocate(claim_port(name, true))
}

// Invalid histories, by rule.

#[test]
fn rejects_healthy_majority_that_acknowledges_no_write() {
    let mut s = Script::new();
    s.worker("w", 40_009);
    for name in ["a", "b"] {
        s.now += 9_000 * MS;
        s.grant(name);
    }
    s.records.push(Record::MustServe { from: 0, at: s.now });
    s.assert_valid();
    s.now += 9_000 * MS;
    s.call(list()).expect("a read");
    s.records.push(Record::MustServe { from: 0, at: s.now + 2_000 * MS });
    assert!(s.assert_breaks(Rule::MajorityServes).contains("no write for 11002 ms"));
}

#[test]
fn rejects_release_that_is_missing_or_late() {
    let released_after = |delay_ms: Option<u64>| {
        let mut s = Script::new();
        s.worker("w", 40_009);
        let (a, b) = (s.grant("a"), s.grant("b"));
        s.records.push(Record::MustRelease { at: s.now, name: "a".into(), within_ms: 5_000 });
        s.call(release(&b)).expect("a release");
        if let Some(delay_ms) = delay_ms {
            s.now += delay_ms * MS;
            s.call(release(&a)).expect("a release");
        }
        s
    };

    released_after(Some(4_000)).assert_valid();
    released_after(Some(6_000)).assert_breaks(Rule::MajorityServes);
    released_after(None).assert_breaks(Rule::MajorityServes);
}

#[test]
fn rejects_port_held_twice() {
    let mut s = Script::without_start();
    s.record_call(allocate("a"), fake_response("a", "u", 5, 40_000));
    s.record_call(allocate("b"), fake_response("b", "v", 6, 40_000));
    let what = s.assert_breaks(Rule::NoDoubleGrant);
    assert!(what.contains("port 40000 of w"), "{what}");
}

#[test]
fn rejects_leased_port_held_twice_between_observations() {
    let mut s = Script::without_start();
    // A leased grant certainly holds its port only between two responses that show it.
    let on_lease = |response| match response {
        Response::Allocate(mut r) => {
            r.allocations[0].lease = 3;
            r
        }
        other => panic!("{other:?}"),
    };
    let a = on_lease(fake_response("a", "u", 5, 40_000));
    s.record_call(allocate("a"), Response::Allocate(a.clone()));
    s.record_call(allocate("b"), fake_response("b", "v", 6, 40_000));
    s.assert_valid();
    let allocation = a.allocations.first().cloned();
    s.record_call(get("a"), Response::Get(v1::GetResponse { allocation, revision: 6 }));
    s.assert_breaks(Rule::NoDoubleGrant);
}

#[test]
fn accepts_port_reused_after_possible_release() {
    let mut s = Script::without_start();
    s.record_call(allocate("a"), fake_response("a", "u", 5, 40_000));
    // This release may have been executed or not.
    s.invoke(&force("a"));
    s.record_call(allocate("b"), fake_response("b", "v", 7, 40_000));
    s.assert_valid();
}

fn with_gpu(response: Response, memory_bytes: u64, exclusive: bool) -> Response {
    let Response::Allocate(mut r) = response else { panic!("{response:?}") };
    r.allocations[0].gpus = vec![v1::Gpu { memory_bytes, exclusive, ..Default::default() }];
    Response::Allocate(r)
}

#[test]
fn rejects_overcommitted_gpu() {
    let with = |b: u64, exclusive| {
        let mut s = Script::without_start();
        s.worker("w", 40_000);
        s.record_call(allocate("a"), with_gpu(fake_response("a", "u", 5, 40_001), 60, false));
        s.record_call(allocate("b"), with_gpu(fake_response("b", "v", 6, 40_002), b, exclusive));
        s
    };
    with(40, false).assert_valid();
    assert!(with(41, false).assert_breaks(Rule::NoDoubleGrant).contains("101 bytes"));
    assert!(with(40, true).assert_breaks(Rule::NoDoubleGrant).contains("exclusively"));
}

fn socket(at: Nanos, open: bool) -> Record {
    let (name, token, worker, port) = ("a".into(), 3, "w".into(), 40_000);
    if open {
        Record::Listens { at, name, token, worker, port }
    } else {
        Record::Closed { at, name, token, worker, port }
    }
}

#[test]
fn rejects_socket_on_port_of_another_allocation() {
    let with = |closed: bool, forced: bool| {
        let mut s = Script::without_start();
        let at = s.tick();
        s.records.push(socket(at, true));
        if forced {
            s.invoke(&force("a"));
        }
        if closed {
            let at = s.tick();
            s.records.push(socket(at, false));
        }
        s.record_call(allocate("b"), fake_response("b", "v", 6, 40_000));
        s
    };
    with(true, false).assert_valid();
    with(false, true).assert_valid();
    assert!(with(false, false).assert_breaks(Rule::NoDoubleGrant).contains("listened"));
}

#[test]
fn rejects_response_that_differs_from_model() {
    let mut s = Script::new();
    s.worker("w", 40_009);
    let op = s.invoke(&allocate("a"));
    let Ok(Response::Allocate(mut r)) = s.execute(&allocate("a")) else { panic!() };
    r.allocations[0].ports[0].number += 1;
    s.end(op, Ok(Response::Allocate(r)));
    assert!(s.assert_breaks(Rule::ReplayMatches).contains("the model answers"));
}

#[test]
fn rejects_change_in_the_name_of_another_caller() {
    let mut s = Script::with_callers();
    s.worker("w", 40_009);
    let op = s.invoke(&allocate("a"));
    s.caller = SCHEDULER;
    let granted = s.execute(&allocate("a"));
    s.end(op, granted);
    assert!(s.assert_breaks(Rule::ReplayMatches).contains("the model answers"));
}

#[test]
fn rejects_unexplained_refusal() {
    let mut s = Script::new();
    s.worker("w", 40_009);
    let a = granted(s.call(Request::Allocate(claim_port("a", false))));
    let op = s.invoke(&get("a"));
    s.end(op, Err(tonic::Status::not_found("there is no allocation a")));
    assert!(s.assert_breaks(Rule::ReplayMatches).contains("no state explains"));
    // The refusal is correct if another client may have released the allocation.
    let release = Record::Invoke {
        at: s.now - 2 * MS,
        op: 50,
        process: 2,
        caller: String::new(),
        repeats: false,
        request: release(&a),
    };
    let at = s.records.len() - 2;
    s.records.insert(at, release);
    s.execute(&self::release(&a)).expect("released");
    s.call(get("a")).expect_err("gone");
    s.assert_valid();
}

#[test]
fn rejects_refusals_against_real_time_order() {
    let mut s = Script::new();
    s.worker("w", 40_009);
    let not_held = s.execute(&get("a"));
    let grant = s.invoke(&Request::Allocate(claim_port("a", false)));
    let granted = s.execute(&Request::Allocate(claim_port("a", false)));
    let wrong =
        Request::Confirm(v1::ConfirmRequest { name: "a".into(), token: 9, ..Default::default() });
    let held = s.execute(&wrong);
    // While the grant is in flight, one response shows the allocation and a later one does not.
    let first = s.invoke(&wrong);
    s.end(first, held);
    let second = s.invoke(&get("a"));
    s.end(second, not_held);
    s.end(grant, granted);
    s.assert_breaks(Rule::ReplayMatches);
}

#[test]
fn rejects_execution_of_failed_request() {
    for watched in [false, true] {
        let mut s = Script::new();
        s.worker("w", 40_009);
        let op = s.invoke(&allocate("a"));
        s.execute(&allocate("a")).expect("granted");
        let at = s.tick();
        s.records.push(Record::Fail { at, op, why: "no leader".into() });
        s.grant("b");
        if watched {
            s.watch(1, 1);
        }
        assert!(s.assert_breaks(Rule::ReplayMatches).contains("no operation explains revision 2"));
    }
}

#[test]
fn feature_level_rises_only_at_the_request_of_an_operator() {
    let history = |is_requested: bool| {
        let mut s = Script { state: State::at_level(FEATURE_LEVEL - 1), ..Script::new() };
        s.records.push(Record::FirstLevel { at: 0, level: FEATURE_LEVEL - 1 });
        if is_requested {
            s.records.push(Record::RaisesLevel { at: 0, level: FEATURE_LEVEL });
        }
        s.apply(&Command::SetFeatureLevel { level: FEATURE_LEVEL });
        s.worker("w", 40_009);
        s.watch(1, 1);
        s
    };

    history(true).assert_valid();
    let violation = history(false).assert_breaks(Rule::ReplayMatches);
    assert!(violation.contains("no operation explains revision 1"), "{violation}");
}

/// A history in which the leader stores a size of three voters. The nodes were started with
/// `configured_voters`.
fn with_stored_size(configured_voters: Option<u32>, watched: bool) -> Script {
    let mut s = Script::new();
    let replace_after = Sizing::REPLACE_AFTER;
    let Record::Header(header) = &mut s.records[0] else {
        panic!("the first record is the header")
    };
    header.initial_size =
        configured_voters.map(|voters| ClusterSize { voters, replace_after_ms: replace_after.0 });
    s.apply(&Command::SetSizing { sizing: Sizing { voters: 3, replace_after }, initial: true });
    s.worker("w", 40_009);
    if watched {
        s.watch(1, 1);
    }
    s
}

#[test]
fn accepts_configured_cluster_size() {
    for watched in [false, true] {
        with_stored_size(Some(3), watched).assert_valid();
    }
}

#[test]
fn rejects_cluster_size_that_was_not_configured() {
    for (configured_voters, watched) in [(None, false), (None, true), (Some(5), true)] {
        let violation =
            with_stored_size(configured_voters, watched).assert_breaks(Rule::ReplayMatches);
        assert!(violation.contains("no operation explains revision 1"), "{violation}");
    }
}

#[test]
fn rejects_read_of_a_later_state() {
    let mut s = Script::new();
    s.worker("w", 40_009);
    let read = Some(v1::ReadOptions { stale: true, min_revision: 0 });
    let stale = Request::GetWorker(v1::GetWorkerRequest { name: "later".into(), read });
    let mut future = Script::new();
    future.worker("w", 40_009);
    future.worker("later", 40_009);
    let op = s.invoke(&stale);
    s.end(op, future.execute(&stale));
    s.worker("later", 40_009);
    assert!(s.assert_breaks(Rule::ReplayMatches).contains("began later"));
}

#[test]
fn rejects_decreasing_revision() {
    let mut s = Script::without_start();
    s.record_call(allocate("a"), fake_response("a", "u", 9, 40_000));
    let request = v1::GetLeaseRequest { id: 1, read: None };
    let response = v1::GetLeaseResponse { revision: 8, ..Default::default() };
    s.record_call(Request::GetLease(request), Response::GetLease(response.clone()));
    assert!(s.assert_breaks(Rule::RevisionsGrow).contains("returned revision 8"));
    // A stale read may return an old revision, but not one below the minimum that the client asked
    // for.
    for (min_revision, assert_valid) in [(8, true), (9, false)] {
        s.records.truncate(3);
        let read = Some(v1::ReadOptions { stale: true, min_revision });
        let request = v1::GetLeaseRequest { read, ..request };
        s.record_call(Request::GetLease(request), Response::GetLease(response.clone()));
        if assert_valid {
            s.assert_valid();
        } else {
            s.assert_breaks(Rule::RevisionsGrow);
        }
    }
}

#[test]
fn rejects_partially_granted_gang() {
    let gang = |names: [&str; 2]| {
        let claims = names.into_iter().flat_map(|name| claim_port(name, true).claims).collect();
        Request::Allocate(v1::AllocateRequest { claims, ..Default::default() })
    };
    let Response::Allocate(mut whole) = fake_response("a", "u", 9, 40_000) else { panic!() };
    let Response::Allocate(b) = fake_response("b", "v", 9, 40_001) else { panic!() };
    whole.allocations.extend(b.allocations);
    let (mut without_b, mut without_its_port) = (whole.clone(), whole.clone());
    without_b.allocations.pop();
    without_its_port.allocations[1].ports.clear();
    let script_with = |answer| {
        let mut s = Script::without_start();
        s.record_call(gang(["a", "b"]), Response::Allocate(answer));
        s
    };
    script_with(whole).assert_valid();
    for part in [without_b, without_its_port] {
        assert!(script_with(part).assert_breaks(Rule::NoPartialGrant).contains("asked for"));
    }
}

#[test]
fn rejects_token_below_known_revision() {
    let mut s = Script::without_start();
    s.record_call(allocate("a"), fake_response("a", "u", 9, 40_000));
    let Response::Allocate(mut r) = fake_response("b", "v", 7, 40_001) else { panic!() };
    r.revision = 10;
    s.record_call(allocate("b"), Response::Allocate(r));
    assert!(s.assert_breaks(Rule::RevisionsGrow).contains("token 7"));
}

#[test]
fn rejects_token_used_twice() {
    let mut s = Script::without_start();
    s.record_call(allocate("a"), fake_response("a", "u", 9, 40_000));
    let Response::Allocate(mut r) = fake_response("a", "another", 9, 40_000) else { panic!() };
    r.repeated_request = true;
    s.record_call(allocate("a"), Response::Allocate(r));
    assert!(s.assert_breaks(Rule::RevisionsGrow).contains("under token 9"));
}

#[test]
fn rejects_lease_that_ends_early() {
    let with = |wait_ms: u64| {
        let mut s = Script::without_start();
        let keep = |s: &mut Script, ttl_ms| {
            let renewals = vec![v1::LeaseRenewal { id: 4, ttl_ms }];
            let request = Request::KeepAlive(v1::KeepAliveRequest { ids: vec![4] });
            s.record_call(request, Response::KeepAlive(v1::KeepAliveResponse { renewals }));
        };
        keep(&mut s, 1000);
        s.now += wait_ms * MS;
        keep(&mut s, 0);
        s
    };
    with(1000).assert_valid();
    assert!(with(500).assert_breaks(Rule::NoEarlyExpiry).contains("too early"));
}

/// A complete history with two watches. `change` can edit the records.
fn watched(change: impl FnOnce(&mut Vec<Record>)) -> Script {
    let mut s = Script::new();
    s.worker("w", 40_009);
    let a = s.grant("a");
    s.call(release(&a)).expect("released");
    s.grant("b");
    s.call(list()).expect("a list");
    s.watch(1, 1);
    s.watch(2, 1);
    change(&mut s.records);
    s
}

#[test]
fn rejects_watches_that_skip_repeat_or_differ() {
    watched(|_| ()).assert_valid();
    let what =
        watched(|records| drop(records.remove(records.len() - 2))).assert_breaks(Rule::NoLostEvent);
    assert!(what.contains("skips revision 3"), "{what}");
    let what = watched(|records| records.push(records.last().expect("a message").clone()));
    assert!(what.assert_breaks(Rule::NoLostEvent).contains("after all up to 4"));
    let what = watched(|records| {
        if let Some(Record::Watched { message, .. }) = records.last_mut() {
            message.events[0].reason = "made up".into();
        }
    });
    assert!(what.assert_breaks(Rule::NoLostEvent).contains("another watch as"));
    let what = watched(|records| {
        if let Some(Record::Watched { message, .. }) = records.last_mut() {
            message.revision = 3;
        }
    });
    what.assert_breaks(Rule::NoLostEvent);
}

#[test]
fn checks_watch_filtered_by_worker() {
    let with = |worker: &str, revisions: &[usize]| {
        let mut s = watched(|_| ());
        let at = s.tick();
        let (endpoint, worker) = ("n".into(), worker.into());
        s.records.push(Record::WatchBegins { at, watcher: 3, endpoint, from: 1, worker });
        for at in revisions {
            let events = s.events[*at - 1].clone();
            s.watched(3, *at as u64, events);
        }
        s.watched(3, 4, Vec::new());
        s
    };
    with("w", &[1, 2, 3, 4]).assert_valid();
    with("other", &[]).assert_valid();
    with("w", &[1, 2, 4]).assert_breaks(Rule::NoLostEvent);
    with("other", &[2]).assert_breaks(Rule::NoLostEvent);
}

#[test]
fn rejects_replicas_that_differ() {
    let copy = |node, revision, digest: &str| Record::Copy {
        at: 0,
        node,
        revision,
        digest: digest.into(),
    };
    let mut s = Script::without_start();
    s.records.extend([copy(1, 7, "x"), copy(2, 7, "x"), copy(3, 8, "y")]);
    s.assert_valid();
    s.records.push(copy(3, 7, "y"));
    assert!(s.assert_breaks(Rule::NodesAgree).contains("node 3 has y"));
}

#[test]
fn rejects_late_or_missing_recovery() {
    let with = |took_ms: Option<u64>| {
        let mut s = Script::without_start();
        s.records.push(Record::Healed { at: MS });
        s.records.extend(took_ms.map(|ms| Record::Available { at: (1 + ms) * MS }));
        s
    };
    with(Some(100)).assert_valid();
    assert!(with(Some(101)).assert_breaks(Rule::ClusterRecovers).contains("101 ms"));
    assert!(with(None).assert_breaks(Rule::ClusterRecovers).contains("never available"));
}

#[test]
fn rejects_unexpected_node_exit() {
    let mut s = Script::without_start();
    s.records.push(Record::Ended { at: MS, node: 2, code: 101 });
    assert!(s.assert_breaks(Rule::ClusterRecovers).contains("exit status 101"));
}

#[test]
fn rejects_leaked_resources() {
    let with = |give_back: bool| {
        let mut s = Script::new();
        s.worker("w", 40_009);
        let a = s.grant("a");
        if give_back {
            s.call(release(&a)).expect("released");
        }
        let at = s.tick();
        s.records.push(Record::Emptied { at });
        s.call(list()).expect("a list");
        let worker = v1::GetWorkerRequest { name: "w".into(), read: None };
        s.call(Request::GetWorker(worker)).expect("a worker");
        s
    };
    with(true).assert_valid();
    assert!(with(false).assert_breaks(Rule::ClusterRecovers).contains("a is still held"));
}

#[test]
fn rejects_outage_after_a_passed_check() {
    let mut s = Script::new();
    s.records.push(Record::Restarted { at: 1, node: 2, outage: None });
    s.assert_valid();

    s.records.push(Record::Restarted { at: 2, node: 3, outage: Some("no grant".into()) });
    assert!(s.assert_breaks(Rule::RestartIsSafe).contains("node 3"));
}
