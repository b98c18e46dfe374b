//! Histories with waiting requests.

use v1::await_response::State as RequestState;

use super::*;

fn submit(name: &str, wait_lease: u64) -> Request {
    Request::Allocate(v1::AllocateRequest { wait_lease, ..claim_port(name, false) })
}

fn ids(name: &str) -> Vec<v1::ClaimId> {
    claim_port(name, false).claims.iter().map(v1::ClaimId::from).collect()
}

fn poll(name: &str) -> Request {
    Request::Await(v1::AwaitRequest { claims: ids(name), wait_ms: 0 })
}

pub fn cancel(name: &str) -> Request {
    Request::Cancel(v1::CancelRequest { claims: ids(name) })
}

fn polled(s: &mut Script, name: &str) -> v1::AwaitResponse {
    match s.call(poll(name)) {
        Ok(Response::Await(response)) => response,
        other => panic!("{other:?}"),
    }
}

/// `a` holds the only port, and `b` waits for it. Returns the allocation and the lease.
fn b_waits(s: &mut Script) -> (v1::Allocation, u64) {
    s.worker("w", 40_000);
    let (a, lease) = (s.grant("a"), s.lease());
    s.call(submit("b", lease)).expect("it waits");
    (a, lease)
}

/// Records a response to `Await` at the current revision.
fn record_poll(s: &mut Script, name: &str, response: v1::AwaitResponse) {
    let revision = s.state.revision.0;
    s.record_call(poll(name), Response::Await(v1::AwaitResponse { revision, ..response }));
}

#[test]
fn accepts_grants_from_the_queue_and_cancellations() {
    let mut s = Script::new();
    let (a, lease) = b_waits(&mut s);
    for lost in [submit("c", lease), cancel("never-submitted")] {
        s.invoke(&lost);
        s.execute(&lost).expect("executed");
    }
    s.call(submit("b", lease)).expect("a repeat");
    s.call(Request::ListQueue(Default::default())).expect("a list");
    assert_eq!(polled(&mut s, "c").state(), RequestState::Waiting);
    s.call(release(&a)).expect("released");
    s.call(cancel("b")).expect("it releases the grant");
    assert_eq!(polled(&mut s, "b").state(), RequestState::Ended);
    assert_eq!(polled(&mut s, "c").state(), RequestState::Granted);
    s.assert_valid();
    s.watch(1, 1);
    s.assert_valid();
}

#[test]
fn rejects_request_that_loses_its_place_or_its_explanation() {
    type Change = fn(&mut v1::AwaitResponse);
    let changes: [(Change, &str); 3] = [
        (|r| r.waiting.iter_mut().for_each(|waiting| waiting.ticket += 1), "has the tickets"),
        (|r| (r.state, r.waiting) = (RequestState::Unknown.into(), None), "is unknown"),
        (|r| r.waiting.iter_mut().for_each(|waiting| waiting.reason.clear()), "does not explain"),
    ];
    for (change, expected) in changes {
        let mut s = Script::without_start();
        b_waits(&mut s);
        let mut response = polled(&mut s, "b");
        s.assert_valid();
        change(&mut response);
        record_poll(&mut s, "b", response);
        assert!(s.assert_breaks(Rule::NoLostRequest).contains(expected), "{expected}");
    }
}

#[test]
fn rejects_second_grant_and_shared_token() {
    for (name, later, expected) in [("b", 1, "was granted with the tokens"), ("c", 0, "share")] {
        let mut s = Script::without_start();
        let (a, lease) = b_waits(&mut s);
        s.call(submit("c", lease)).expect("it waits");
        s.call(release(&a)).expect("released");
        let mut response = polled(&mut s, "b");
        s.assert_valid();
        let held = &mut response.allocations[0];
        (held.name, held.uid) = (name.into(), ids(name).remove(0).uid);
        held.token += later;
        held.first_token += later;
        record_poll(&mut s, name, response);
        assert!(s.assert_breaks(Rule::NoLostRequest).contains(expected), "{expected}");
    }
}

#[test]
fn rejects_request_that_outlives_its_cancellation() {
    for is_granted in [false, true] {
        let mut s = Script::without_start();
        let (a, _) = b_waits(&mut s);
        if is_granted {
            s.call(release(&a)).expect("released");
        }
        let before = polled(&mut s, "b");
        s.call(cancel("b")).expect("cancelled");
        s.assert_valid();
        record_poll(&mut s, "b", before);
        assert!(s.assert_breaks(Rule::NoLostRequest).contains("has cancelled"));
    }
}

#[test]
fn rejects_request_that_waits_after_the_end() {
    let mut s = Script::new();
    b_waits(&mut s);
    let at = s.tick();
    s.records.push(Record::Emptied { at });
    s.call(Request::ListQueue(Default::default())).expect("a list");
    assert!(s.assert_breaks(Rule::ClusterRecovers).contains("still waits"));
}
