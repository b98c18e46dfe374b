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
fn rejects_two_ready_servers_in_a_slot_although_one_can_be_lost() {
    let (mut s, a) = with_occupant(false);
    for _ in 0..2 {
        record_grant(&mut s, "s.b", |b| {
            b.worker = portwarden_harness::checker::inspect::REAL_WORKERS[0].into();
            b.slot.clone_from(&a.slot);
            b.confirmed = true;
        });
        s.now += 10 * MS;
    }

    let report = s.report();
    assert!(report.violations.iter().any(|violation| violation.what.contains("slot s")));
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
        assert!(s.anomaly().expect("an anomaly").contains("has token 3"));
    }
}

#[test]
fn rejects_takeover_that_keeps_its_token() {
    let (mut s, a) = with_occupant(true);
    let request = take_over(&a, s.lease());
    let response = v1::TakeOverResponse { allocation: Some(a), revision: 5 };
    s.record_call(request, Response::TakeOver(response));
    assert!(s.anomaly().expect("an anomaly").contains("from token 3 to 3"));
}

#[test]
fn rejects_second_takeover_with_the_same_token() {
    let (mut s, a) = with_occupant(true);
    let request = take_over(&a, s.lease());
    s.call(request.clone()).expect("taken over");
    let retried = s.call(request).expect("a retry");
    assert_eq!(s.anomaly(), None);

    let response = s.execute(&take_over(&inspect::allocations(&retried)[0], a.lease));
    s.record_call(take_over(&a, a.lease), response.expect("the token is right"));
    assert!(s.anomaly().expect("an anomaly").contains("has token 5"));
}

/// Each refusal is one that the table has really returned, but in another state.
#[test]
fn rejects_refusal_without_a_reason() {
    let claim = |name: &str, uid: &str, gpu_bytes: Option<u64>| {
        let mut request = claim_port(name, true);
        let claim = &mut request.claims[0];
        claim.uid = uid.into();
        claim.placement = Some(v1::claim::Placement::Worker(inspect::SMALL_WORKER.into()));
        let share = gpu_bytes.map(v1::gpu_request::Share::MemoryBytes);
        claim.gpus = share.map(|_| v1::GpuRequest { count: 1, share, ..Default::default() });
        Request::Allocate(request)
    };
    let wrong_token = v1::Allocation { name: "a".into(), token: 1, ..Default::default() };

    for (last_port, request, refusal) in [
        (40_009, claim("a", "v", None), "NameTaken"),
        (40_000, claim("b", "v", None), "NoRoom"),
        (40_009, claim("b", "v", Some(41)), "NoRoom"),
        (40_009, confirm(&wrong_token), "WrongToken"),
    ] {
        let mut s = Script::without_start();
        s.worker(inspect::SMALL_WORKER, last_port);
        let first = claim("a", "u", Some(60));
        s.invoke(&first);
        let a = granted(s.execute(&first));
        let refused = s.call(request.clone());
        s.call(get("a")).expect("found");
        s.call(request.clone()).expect_err("refused");

        s.invoke(&release(&a));
        s.call(request.clone()).expect_err("the release is still in flight");
        s.execute(&release(&a)).expect("released");
        s.call(get("a")).expect_err("not found");
        assert_eq!(s.anomaly(), None);

        let op = s.invoke(&request);
        s.end(op, refused);
        assert!(s.anomaly().expect(refusal).contains(refusal));
    }
}

#[test]
fn rejects_effect_of_a_write_that_was_not_done() {
    let writes: [fn(&mut Script, &v1::Allocation) -> Request; 5] = [
        |_, _| allocate("b"),
        |_, _| Request::Ensure(claim_port("b", true)),
        |_, a| release(a),
        |_, a| conflict(a),
        |s, a| take_over(a, s.lease()),
    ];
    for write in writes {
        let (mut s, a) = with_occupant(false);
        let request = write(&mut s, &a);
        let op = s.invoke(&request);
        s.execute(&request).expect("executed");
        s.call(list()).expect("a listing");
        assert_eq!(s.anomaly(), None, "the outcome is unknown so far");

        s.records.push(Record::Fail { at: s.now, op, why: String::new() });
        assert!(s.anomaly().is_some(), "{request:?}");
    }
}

#[test]
fn rejects_change_that_misses_its_allocation() {
    let (mut s, a) = with_occupant(false);
    s.execute(&release(&a)).expect("the grant is lost");
    s.call(confirm(&a)).expect_err("not found");
    assert!(s.anomaly().expect("an anomaly").contains("does not find s.a"));
}

#[test]
fn rejects_gpu_with_too_many_shares() {
    let with = |shares: &[(u64, bool)]| {
        let (mut s, _) = with_occupant(false);
        for (port, &(memory_bytes, exclusive)) in (1..).zip(shares) {
            record_grant(&mut s, &format!("g{port}"), |held| {
                held.ports[0].number = port;
                held.gpus = vec![v1::Gpu { memory_bytes, exclusive, ..Default::default() }];
            });
        }
        s.anomaly()
    };
    assert_eq!(with(&[(40, false), (40, false), (20, false)]), None);
    assert!(with(&[(40, false), (40, false), (21, false)]).expect("too much").contains("GPU 0"));
    assert!(with(&[(1, true), (1, false)]).expect("not exclusive").contains("GPU 0"));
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
fn rejects_lease_that_ends_late_under_one_leader() {
    fn leads(s: &mut Script, term: u64) {
        s.records.push(Record::Leads { from: s.now, at: s.now, node: 1, term });
    }
    // The lease has 1 s. The leader acknowledges 50 writes before `between`, and 50 after it.
    let with = |gap_ms: u64, between: fn(&mut Script, u64)| {
        let mut s = Script::new();
        let lease = s.lease();
        for write in 0..100 {
            if write == 50 {
                between(&mut s, lease);
            }
            s.now += gap_ms * MS;
            s.worker("w", 40_000 + write);
            leads(&mut s, 1);
        }
        s.watch(1, 1);
        s
    };
    assert!(with(100, |_, _| ()).assert_breaks(Rule::NoLateExpiry).contains("outlived"));
    with(100, |s, _| s.now += 9_000 * MS).assert_breaks(Rule::NoLateExpiry);

    with(1_000, |_, _| ()).assert_valid();
    with(100, |s, _| leads(s, 2)).assert_valid();
    with(100, |s, _| s.records.push(Record::Starts { at: s.now, node: 1 })).assert_valid();
    with(100, |s, id| _ = s.call(Request::RevokeLease(v1::RevokeRequest { id }))).assert_valid();
    with(100, |s, id| _ = s.call(Request::KeepAlive(v1::KeepAliveRequest { ids: vec![id] })))
        .assert_valid();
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
        let response = v1::ReleaseResponse {
            released: true,
            allocation,
            revision: 5,
            lingering,
            ..Default::default()
        };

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
