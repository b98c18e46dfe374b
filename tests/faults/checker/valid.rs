//! Valid histories, which must pass all rules.

use super::*;

#[test]
fn accepts_complete_life_of_allocations() {
    let mut s = Script::new();
    s.worker("w", 40_003);
    let a = granted(s.call(Request::Allocate(claim_port("a", false))));
    s.call(confirm(&a)).expect("confirmed");
    s.call(confirm(&a)).expect("a repeat");
    s.call(conflict(&a)).expect("swapped");
    s.call(Request::Allocate(claim_port("a", false))).expect("a repeat");
    let b = s.grant("b");
    s.call(allocate("b")).expect("a repeat");
    s.call(list()).expect("a list");
    s.call(get("none")).expect_err("nobody");
    s.call(release(&v1::Allocation { token: 99, ..b.clone() })).expect_err("a wrong token");
    s.call(release(&b)).expect("released");
    s.call(release(&b)).expect("gone already");
    s.call(allocate_again("b")).expect("granted");
    s.call(force("b")).expect("forced out");
    s.call(get("b")).expect_err("it tells why");
    let names = ["c", "d", "e"].map(|name| s.call(allocate(name)).is_ok());
    assert_eq!(names, [true, true, false], "the last one finds no port");
    s.assert_valid();
    s.watch(1, 1);
    s.watch(2, 3);
    s.assert_valid();
}

#[test]
fn accepts_unknown_request_executed_now_later_or_never() {
    for done_after in [0, 1, 2, 9] {
        for watched in [false, true] {
            let mut s = Script::new();
            s.worker("w", 40_009);
            s.invoke(&allocate("x"));
            for round in 0..3 {
                if round == done_after {
                    s.execute(&allocate("x")).expect("granted");
                }
                s.grant(&format!("y{round}"));
            }
            s.call(list()).expect("a list");
            if watched {
                s.watch(1, 1);
            }
            s.assert_valid();
        }
    }
}

#[test]
fn finds_order_of_unknown_requests() {
    let mut s = Script::new();
    s.worker("w", 40_009);
    for name in ["p", "q", "r"] {
        s.invoke(&allocate(name));
    }
    for name in ["r", "p", "q"] {
        s.execute(&allocate(name)).expect("granted");
    }
    s.grant("y");
    s.call(list()).expect("a list");
    s.assert_valid();
}

#[test]
fn accepts_repeated_request_after_its_allocation_ended() {
    let mut s = Script::new();
    s.worker("w", 40_009);
    let op = s.invoke_as(&allocate("x"), true);
    s.execute(&allocate("x")).expect("granted");
    s.execute(&force("x")).expect("forced out"); // by an unrecorded client
    let (at, request, caller) = (s.tick(), force("x"), String::new());
    let forced = Record::Invoke { at: MS, op: 77, process: 9, caller, repeats: false, request };
    s.records.insert(3, forced);
    let second = s.execute(&allocate("x"));
    assert!(second.is_err(), "a uid is granted once");
    s.end(op, second);
    assert!(at > 0);
    s.assert_valid();
}

#[test]
fn accepts_revision_caused_by_earlier_attempt() {
    for watched in [false, true] {
        let mut s = Script::new();
        s.worker("w", 40_009);
        let a = s.grant("a");
        let op = s.invoke_as(&release(&a), true);
        s.execute(&release(&a)).expect("released");
        let repeated = s.execute(&release(&a));
        s.end(op, repeated);
        s.grant("b");
        if watched {
            s.watch(1, 1);
        }
        s.assert_valid();
    }
}

#[test]
fn accepts_changes_by_timers() {
    for watched in [false, true] {
        let mut s = Script::new();
        s.worker("w", 40_009);
        let id = s.lease();
        let mut request = claim_port("x", true);
        request.claims[0].lease = id;
        s.call(Request::Allocate(request)).expect("granted");
        s.now += 2_000 * MS;
        s.apply(&Command::ExpireLease { id: LeaseId(id), under: Leader::default() });
        s.call(get("x")).expect_err("reclaimed");
        s.grant("y");
        if watched {
            s.watch(1, 1);
        }
        s.assert_valid();
    }
}

#[test]
fn accepts_refusal_during_concurrent_change() {
    let mut s = Script::new();
    s.worker("w", 40_009);
    let a = s.grant("a");
    let read = s.invoke(&get("a"));
    s.call(release(&a)).expect("released");
    let refused = s.execute(&get("a"));
    s.call(allocate_again("a")).expect("granted");
    s.end(read, refused);
    s.assert_valid();
}

#[test]
fn accepts_refusal_of_the_lease_of_another_caller() {
    let mut s = Script::with_callers();
    s.worker("w", 40_009);
    let mut leased = claim_port("x", true);
    leased.claims[0].lease = s.lease();
    s.caller = SCHEDULER;
    s.call(Request::Allocate(leased.clone())).expect_err("the lease belongs to the admin");
    s.grant("y");
    s.caller = ADMIN;
    s.call(Request::Allocate(leased)).expect("granted");
    s.call(force("y")).expect("forced out");
    s.call(get("y")).expect_err("the error names the admin");
    s.assert_valid();
    s.watch(1, 1);
    s.assert_valid();
}
