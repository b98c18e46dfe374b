//! Histories of a table with a bug. The replay would share that bug, so other rules must find it.

use portwarden_table::{InstanceName, LeaseId, ReclaimReason, Revision, Token};

use super::*;

/// A history without a replay, in which `s.a` fills the slot `s`. Its lease, if any, has 1 s.
fn with_occupant(is_leased: bool) -> (Script, v1::Allocation) {
    let mut s = Script::without_start();
    s.worker("w", 40_009);

    let mut request = claim_port("s.a", true);
    request.claims[0].slot = "s".into();
    request.claims[0].lease = if is_leased { s.lease() } else { 0 };
    let held = granted(s.call(Request::Allocate(request)));
    (s, held)
}

/// Records a made-up grant with token 20. It shares no port or slot, unless `change` adds one.
fn record_grant(s: &mut Script, name: &str, change: impl FnOnce(&mut v1::Allocation)) {
    let Response::Allocate(mut r) = fake_response(name, "other", 20, 50_000) else { panic!() };
    r.allocations[0].first_token = 20;
    change(&mut r.allocations[0]);
    s.record_call(allocate(name), Response::Allocate(r));
}

fn stop(held: &v1::Allocation) -> Request {
    let (name, token) = (held.name.clone(), held.token);
    Request::Stop(v1::StopRequest { name, token, ..Default::default() })
}

fn take_over(held: &v1::Allocation, lease: u64) -> Request {
    let (name, token) = (held.name.clone(), held.token);
    Request::TakeOver(v1::TakeOverRequest { name, token, lease, force: true })
}

#[test]
fn rejects_port_granted_again_during_its_lease() {
    let with = |between: fn(&mut Script, u64)| {
        let (mut s, a) = with_occupant(true);
        between(&mut s, a.lease);
        record_grant(&mut s, "b", |b| b.ports = a.ports);
        s
    };
    assert!(with(|s, _| s.now += 10 * MS).assert_breaks(Rule::NoDoubleGrant).contains("port"));

    with(|s, _| s.now += 1_000 * MS).assert_valid();
    with(|s, id| _ = s.invoke(&Request::RevokeLease(v1::RevokeRequest { id }))).assert_valid();
    with(|s, _| _ = s.invoke(&queue::cancel("s.a"))).assert_valid();
}

#[test]
fn rejects_slot_filled_twice() {
    let with = |between: fn(&mut Script, &v1::Allocation)| {
        let (mut s, a) = with_occupant(false);
        between(&mut s, &a);
        record_grant(&mut s, "s.b", |b| b.slot = a.slot);
        s
    };
    assert!(with(|_, _| ()).assert_breaks(Rule::NoDoubleGrant).contains("slot s"));

    with(|s, a| _ = s.invoke(&stop(a))).assert_valid();
    with(|s, a| _ = s.call(stop(a))).assert_valid();
}

#[test]
fn rejects_name_on_two_workers() {
    let (mut s, a) = with_occupant(false);
    record_grant(&mut s, &a.name, |second| second.worker = "v".into());
    assert!(s.assert_breaks(Rule::NoDoubleGrant).contains("the name s.a"));
}

#[test]
fn rejects_retry_that_is_granted_again() {
    let mut s = Script::new();
    s.worker("w", 40_009);
    let a = s.grant("a");
    s.call(release(&a)).expect("released");
    record_grant(&mut s, "a", |second| second.uid = a.uid);

    let first = &s.report().violations[0];
    assert_eq!(first.to_string(), "No double grant: claim a of op 2 has the grants {2, 20}");
}

#[test]
fn rejects_change_with_a_wrong_token() {
    for change in [release, confirm, conflict, stop] {
        let (mut s, a) = with_occupant(true);
        let response = s.execute(&change(&a)).expect("the token is right");
        s.record_call(change(&v1::Allocation { token: 2, ..a }), response);
        assert!(s.assert_breaks(Rule::NoStaleToken).contains("token 2, but s.a had token 3"));
    }
}

#[test]
fn rejects_takeover_that_keeps_its_token() {
    let (mut s, a) = with_occupant(true);
    let request = take_over(&a, s.lease());
    let response = v1::TakeOverResponse { allocation: Some(a), revision: 5 };
    s.record_call(request, Response::TakeOver(response));
    assert!(s.assert_breaks(Rule::NoStaleToken).contains("from token 3, and got 3"));
}

#[test]
fn rejects_second_takeover_with_the_same_token() {
    let (mut s, a) = with_occupant(true);
    let request = take_over(&a, s.lease());
    s.call(request.clone()).expect("taken over");
    let retried = s.call(request).expect("a retry");
    s.assert_valid();

    let response = s.execute(&take_over(&inspect::allocations(&retried)[0], a.lease));
    s.record_call(take_over(&a, a.lease), response.expect("the token is right"));
    assert!(s.assert_breaks(Rule::NoStaleToken).contains("with token 3, but it had token 5"));
}

#[test]
fn rejects_confirm_deadline_that_ends_early() {
    let after = |ms: u64| {
        let mut s = Script::new();
        s.worker("w", 40_009);
        let a = granted(s.call(Request::Allocate(claim_port("a", false))));

        s.now += ms * MS;
        s.apply(&Command::Reclaim {
            name: InstanceName::parse("a").expect("a name"),
            token: Token(a.token),
            version: Revision(a.version),
            ground: ReclaimReason::Unconfirmed,
            under: Leader::default(),
        });
        s.watch(1, 1);
        s
    };
    after(WITHIN.0).assert_valid();
    assert!(after(WITHIN.0 - 100).assert_breaks(Rule::NoEarlyExpiry).contains("confirm deadline"));
}

#[test]
fn rejects_time_limit_that_ends_early() {
    let after = |ms: u64| {
        let mut s = Script::new();
        s.worker("w", 40_009);
        let request = v1::AllocateRequest { time_ms: 1_000, ..claim_port("a", true) };
        s.call(Request::Allocate(request)).expect("granted");

        s.now += ms * MS;
        for _ in 0..4 {
            let (from, elapsed) = (s.state.clock().now, Millis(1_000));
            s.apply(&Command::Tick { from, elapsed, under: Leader::default() });
        }
        s.watch(1, 1);
        s
    };
    after(1_000).assert_valid();
    assert!(after(900).assert_breaks(Rule::NoEarlyExpiry).contains("time limit"));
}

#[test]
fn rejects_release_that_frees_the_gpu_of_a_running_instance() {
    let with = |request: v1::ReleaseRequest, has_handle: bool, lingering| {
        let allocation = Some(v1::Allocation {
            worker: inspect::REAL_WORKERS[0].into(),
            gpus: vec![Default::default()],
            liveness: has_handle.then(Default::default),
            ..Default::default()
        });
        let response = v1::ReleaseResponse { released: true, allocation, revision: 5, lingering };

        let mut s = Script::without_start();
        s.record_call(Request::Release(request), Response::Release(response));
        s
    };
    let plain = v1::ReleaseRequest::default;
    let may_run = v1::ReleaseRequest { may_run: true, ..plain() };
    assert!(with(may_run, false, false).assert_breaks(Rule::NoEarlyReclaim).contains("GPU"));
    assert!(with(plain(), true, false).assert_breaks(Rule::NoEarlyReclaim).contains("GPU"));

    with(plain(), true, true).assert_valid();
    with(plain(), false, false).assert_valid();
    with(v1::ReleaseRequest { now: true, ..plain() }, true, false).assert_valid();
}

#[test]
fn rejects_release_that_frees_the_ports_of_a_runner() {
    let allocation = Some(v1::Allocation {
        worker: inspect::REAL_WORKERS[0].into(),
        runner: Some(Default::default()),
        ..Default::default()
    });
    let response = v1::ReleaseResponse { released: true, allocation, ..Default::default() };

    let mut s = Script::without_start();
    s.record_call(Request::Release(Default::default()), Response::Release(response));
    s.assert_breaks(Rule::NoEarlyReclaim);
}

#[test]
fn rejects_grant_with_two_runners() {
    let with = |boots: [&str; 2]| {
        let mut s = Script::without_start();
        for boot in boots {
            let runner = Some(v1::Runner { boot_id: boot.into(), ..Default::default() });
            let request = v1::CollectRequest { runner, ..Default::default() };
            s.record_call(Request::Collect(request), Response::Collect(Default::default()));
        }
        s
    };
    with(["a", "a"]).assert_valid();
    assert!(with(["a", "b"]).assert_breaks(Rule::NoDoubleGrant).contains("second runner"));
}

#[test]
fn rejects_reclaim_of_an_instance_that_listens() {
    let with = |listens_ms: u64| {
        let mut s = Script::without_start();
        s.worker("w", 40_000);
        let (lease, mut request) = (s.lease(), claim_port("a", true));
        request.claims[0].lease = lease;
        s.call(Request::Allocate(request)).expect("granted");
        s.records.push(socket(s.now, true));

        s.now += 1_000 * MS;
        s.apply(&Command::ExpireLease { id: LeaseId(lease), under: Leader::default() });
        s.watch(1, 1);
        s.records.push(socket(s.now + listens_ms * MS, false));

        // The table would have let an allocation with an agent and a handle linger.
        for record in &mut s.records {
            let Record::Watched { message, .. } = record else { continue };
            let reclaims = message.events.iter_mut().filter(|event| event.r#type == "reclaimed");
            for held in reclaims.filter_map(|event| event.allocation.as_mut()) {
                held.liveness = Some(Default::default());
            }
        }
        s
    };
    with(0).assert_valid();
    assert!(with(1_000).assert_breaks(Rule::NoEarlyReclaim).contains("while it listened"));
}
