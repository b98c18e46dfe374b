//! Handmade histories for the model. All their revisions are 0, and all their tokens are equal.

use std::ops::Range;
use std::time::Duration;

use portwarden_grpc::replay::{Request, Response};
use portwarden_harness::history::{End, History, Nanos, Op};
use portwarden_harness::linearizability::Verdict::{self, Invalid, Unknown, Valid};
use portwarden_harness::linearizability::{SEARCH_TIMEOUT, check, verdict};
use portwarden_proto::v1;

type Call = (Request, End);

fn held(name: &str, number: u32) -> v1::Allocation {
    v1::Allocation {
        name: name.into(),
        worker: "w".into(),
        ports: vec![v1::Port { number, ..Default::default() }],
        phase: v1::Phase::Bound.into(),
        ..Default::default()
    }
}

fn grant(held: &v1::Allocation) -> Call {
    let response = v1::AllocateResponse { allocations: vec![held.clone()], ..Default::default() };
    (Request::Allocate(Default::default()), End::Ok(Response::Allocate(response)))
}

fn release(held: &v1::Allocation) -> Call {
    let authority = Some(v1::release_request::Authority::Token(held.token));
    let request = v1::ReleaseRequest { name: held.name.clone(), authority, ..Default::default() };
    let allocation = Some(held.clone());
    let response = v1::ReleaseResponse { released: true, allocation, ..Default::default() };
    (Request::Release(request), End::Ok(Response::Release(response)))
}

fn list(all: &[&v1::Allocation]) -> Call {
    let allocations = all.iter().copied().cloned().collect();
    let response = v1::ListResponse { allocations, ..Default::default() };
    (Request::List(Default::default()), End::Ok(Response::List(response)))
}

fn not_found(name: &str, stale: bool) -> Call {
    let read = Some(v1::ReadOptions { stale, min_revision: 0 });
    let code = tonic::Code::NotFound as i32;
    let end = End::Refused { code, detail: "allocation".into(), message: String::new() };
    (Request::Get(v1::GetRequest { name: name.into(), read }), end)
}

fn timed_out((request, _): Call) -> Call {
    (request, End::Unknown)
}

fn history(calls: impl IntoIterator<Item = (Range<Nanos>, Call)>) -> History {
    let ops = (1..).zip(calls).map(|(id, (time, (request, end)))| Op {
        id,
        process: 1,
        caller: String::new(),
        repeats: false,
        request,
        invoked: time.start,
        returned: if end == End::Unknown { Nanos::MAX } else { time.end },
        end,
    });
    let header = crate::run::header("by hand".into(), 0, true);
    History { header, ops: ops.collect(), streams: Vec::new(), records: Vec::new() }
}

fn concurrent(calls: impl IntoIterator<Item = (Range<Nanos>, Call)>) -> Verdict {
    verdict(&check(&history(calls), SEARCH_TIMEOUT))
}

fn sequential(calls: impl IntoIterator<Item = Call>) -> Verdict {
    concurrent((0..).step_by(2).map(|at| at..at + 1).zip(calls))
}

#[test]
fn port_of_a_worker_has_one_holder() {
    let (a, b) = (&held("a", 1), &held("b", 1));
    let elsewhere = &v1::Allocation { worker: "other".into(), ..b.clone() };
    assert_eq!(sequential([grant(a), grant(b)]), Invalid);
    assert_eq!(sequential([grant(a), grant(&held("a", 2))]), Invalid);
    assert_eq!(sequential([grant(a), release(a), grant(b)]), Valid);
    assert_eq!(sequential([grant(a), grant(elsewhere), list(&[a, elsewhere])]), Valid);
    assert_eq!(concurrent([(0..1, grant(a)), (2..9, grant(b)), (7..8, release(a))]), Valid);
}

#[test]
fn read_is_stale_only_on_request() {
    let a = &held("a", 1);
    assert_eq!(sequential([grant(a), not_found("a", true)]), Valid);
    assert_eq!(sequential([grant(a), not_found("a", false)]), Invalid);
    assert_eq!(sequential([grant(a), list(&[])]), Invalid);
    assert_eq!(sequential([grant(a), release(a), list(&[a])]), Invalid);
}

#[test]
fn reads_during_a_write_do_not_go_back() {
    let a = &held("a", 1);
    assert_eq!(concurrent([(0..9, grant(a)), (1..2, list(&[])), (3..4, list(&[a]))]), Valid);

    let history = history([(0..9, grant(a)), (1..2, list(&[a])), (3..4, list(&[]))]);
    let anomaly = check(&history, SEARCH_TIMEOUT).remove(0).anomaly.expect("an anomaly");
    assert_eq!(anomaly.operation.to_string(), "op 3 of process 1 lists nothing");
    assert_eq!(anomaly.contradiction.to_string(), "a (port 1) is allocated");
}

#[test]
fn anomaly_does_not_blame_a_concurrent_write() {
    let (a, b) = (&held("a", 1), &held("b", 2));
    let history =
        history([(0..1, grant(a)), (2..3, grant(b)), (4..7, list(&[a])), (5..9, release(a))]);
    let anomaly = check(&history, SEARCH_TIMEOUT).remove(0).anomaly.expect("an anomaly");
    assert_eq!(anomaly.contradiction.to_string(), "b (port 2) is allocated");
}

#[test]
fn request_that_times_out_takes_effect_later_or_never() {
    let (a, b) = (&held("a", 1), &held("b", 1));
    assert_eq!(sequential([timed_out(grant(a)), grant(b), list(&[b])]), Valid);
    assert_eq!(sequential([timed_out(grant(a)), list(&[]), list(&[a])]), Valid);
    assert_eq!(sequential([timed_out(grant(a)), list(&[a]), list(&[])]), Invalid);
    assert_eq!(sequential([grant(a), timed_out(release(a)), list(&[a]), grant(b)]), Valid);
    assert_eq!(sequential([grant(a), timed_out(release(a)), list(&[]), list(&[a])]), Invalid);
    assert_eq!(sequential([grant(a), grant(b), timed_out(release(a))]), Invalid);
    assert_eq!(sequential([grant(a), (release(a).0, End::Fail), grant(b)]), Invalid);
}

#[test]
fn leased_allocation_can_expire_but_not_return() {
    let (a, b) = (&v1::Allocation { lease: 7, ..held("a", 1) }, &held("b", 1));
    assert_eq!(sequential([grant(a), grant(b)]), Valid);
    assert_eq!(sequential([grant(a), grant(b), release(a)]), Invalid);
}

#[test]
fn unacknowledged_changes_do_not_enlarge_the_search() {
    let leased = |port| v1::Allocation { lease: 7, ..held(&format!("a{port}"), port) };
    let all: Vec<_> = (0..100).map(leased).collect();
    assert_eq!(sequential([list(&Vec::from_iter(&all)), list(&[])]), Valid);
}

#[test]
fn writes_that_a_read_overtakes_do_not_enlarge_the_search() {
    let grants = (0..40).map(|port| (0..9, grant(&held(&format!("a{port}"), port))));
    assert_eq!(concurrent(grants.chain([(1..2, list(&[]))])), Valid);
}

#[test]
fn search_that_times_out_is_unknown() {
    // Only after all subsets of the concurrent grants would the search reject the second read.
    let grants = (0..40).map(|port| (0..9, grant(&held(&format!("a{port}"), port))));
    let reads = [(1..2, list(&[&held("a0", 0)])), (3..4, not_found("a0", false))];
    let history = history(grants.chain(reads));
    assert_eq!(verdict(&check(&history, Duration::from_millis(50))), Unknown);
}

#[test]
fn history_without_a_grant_is_unknown() {
    assert_eq!(sequential([list(&[])]), Unknown);
}
