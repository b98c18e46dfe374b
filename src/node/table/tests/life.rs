//! Tests of the life of an allocation: confirmation, replacement of ports after a conflict, and
//! release.

use super::*;

#[test]
fn listed_ports_of_an_allocation_move_in_one_swap_and_only_up_to_a_limit() {
    let mut table = Table::with_ports(40199);
    let token = table.grant(claim("a", "w").count(40).contiguous(16)).token;
    let mut report = |number: u16, listed: std::ops::Range<u16>| {
        let listed: Vec<_> = listed.collect();
        table.ok(report_many("a", token, 0, number, false, &listed));
        let held = table.state.allocation(&instance("a")).unwrap();
        let moved = held.ports.iter().filter(|port| !listed.contains(&port.number)).count();
        (moved, held.conflicts.swaps, held.conflicts.replaced.len())
    };
    assert_eq!(report(40000, 40000..40056), (56, 1, 41));
    assert_eq!(report(40056, 40056..40112), (1, 2, 42));
}

/// The allocation after the replacement of a port.
pub(super) fn swapped(outcome: Outcome) -> std::sync::Arc<Allocation> {
    match outcome {
        Outcome::Swapped(allocation) => allocation,
        other => panic!("not swapped: {other:?}"),
    }
}

/// The reason why an allocation ended after a port conflict.
fn reclaimed(outcome: Outcome) -> String {
    match outcome {
        Outcome::Reclaimed { reason, .. } => reason,
        other => panic!("not reclaimed: {other:?}"),
    }
}

#[test]
fn second_confirmation_changes_nothing() {
    let mut t = Table::with_ports(40003);
    let a = t.grant(claim("a", "w").count(1));
    assert_eq!(a.phase(), Phase::Reserved);
    t.ok(confirm("a", a.token, a.version.0));
    let bound = t.get("a").clone();
    assert_eq!((bound.phase(), bound.version), (Phase::Bound, t.state.revision));
    assert_eq!(bound.token, a.token, "the token never changes");
    for version in [0, a.version.0, bound.version.0] {
        assert_eq!(
            t.noop(confirm("a", a.token, version)),
            Outcome::Confirmed(bound.clone().into())
        );
    }
    assert!(matches!(t.refused(confirm("a", Token(99), 0)), Refusal::WrongToken { .. }));
    assert!(matches!(t.refused(confirm("a", a.token, 99)), Refusal::WrongVersion { .. }));
    assert_eq!(t.refused(confirm("b", a.token, 0)), no_allocation("b"));
}

#[test]
fn confirmation_with_an_old_version_is_refused() {
    let mut t = Table::with_ports(40003);
    let a = t.grant(claim("a", "w").count(1));
    let moved = swapped(t.ok(report("a", a.token, a.version.0, 40000)));
    let refusal = t.refused(confirm("a", a.token, a.version.0));
    assert_eq!(
        refusal,
        Refusal::WrongVersion { name: instance("a"), given: a.version, held: moved.version }
    );
    t.ok(confirm("a", a.token, moved.version.0));
}

#[test]
fn bound_claim_needs_no_confirmation() {
    let mut t = Table::with_ports(40003);
    let a = t.grant(with(claim("a", "w").count(1), |c| c.bound = true));
    assert_eq!(a.phase(), Phase::Bound);
    t.noop(confirm("a", a.token, a.version.0));
}

#[test]
fn holder_releases_with_its_token_and_operator_by_force() {
    let mut t = Table::default();
    t.ok(register("w", spec(&[("service", 40000, 40003)], &[24])));
    let a = t.grant(claim("a", "w").count(2).gpu_gib(1, 10));
    assert!(matches!(t.refused(release("a", Token(99))), Refusal::WrongToken { .. }));
    assert_eq!(t.ok(release("a", a.token)), Outcome::Released(Some(a.clone())));
    assert_eq!(t.events, [Event::Released { allocation: a.clone(), why: ReleaseReason::ByHolder }]);
    assert_eq!(t.worker("w").free_ports(), 4);
    assert_eq!(t.worker("w").idle_gpus(), 1);
    assert_eq!(t.noop(release("a", a.token)), Outcome::Released(None), "already released");

    let b = t.grant(claim("b", "w").count(1));
    t.ok(force("b", "stuck"));
    let why = ReleaseReason::Forced { reason: "stuck".into() };
    assert_eq!(t.events, [Event::Released { allocation: b, why }]);
    assert_eq!(t.noop(force("b", "stuck")), Outcome::Released(None));
}

/// Field failure kubernetes-64466: two Services had the same port, and the deletion of one freed
/// the port of the other.
#[test]
fn old_token_does_not_release_a_new_allocation() {
    let mut t = Table::with_ports(40000);
    let old = t.grant(claim("a", "w").count(1));
    t.ok(release("a", old.token));
    let new = t.grant(claim("a", "w").count(1).uid("u2"));
    assert!(new.token > old.token);
    for late in
        [release("a", old.token), confirm("a", old.token, 0), report("a", old.token, 0, 40000)]
    {
        let refusal = t.refused(late);
        let expected =
            Refusal::WrongToken { name: instance("a"), given: old.token, held: new.token };
        assert_eq!(refusal, expected);
    }
}

/// Field failure kubernetes-120536: one of several release paths did not free the port.
#[test]
fn every_kind_of_end_frees_all_ports_and_gpus() {
    type End = fn(&mut Table, &Allocation);
    let ends: [(&str, Option<&str>, u32, End); 8] = [
        ("its holder", None, 3, |t, a| drop(t.ok(release("a", a.token)))),
        ("an operator", None, 3, |t, _| drop(t.ok(force("a", "")))),
        ("a conflict", None, 2, |t, a| drop(t.ok(report("a", a.token, 0, 40002)))),
        ("a deadline", None, 3, |t, a| drop(t.ok(reclaim_unconfirmed(a)))),
        ("an expired lease", None, 3, |t, a| drop(t.ok(expire(a.lease().unwrap())))),
        ("a revoked lease", None, 3, |t, a| drop(t.ok(revoke(a.lease().unwrap())))),
        ("evidence", Some("b1"), 3, |t, a| {
            t.ok(confirm("a", a.token, 0));
            let ground = gone(booted("b1"), t.state.revision);
            t.ok(reclaim(&t.get("a").clone(), ground));
        }),
        ("evidence after an expired lease", Some("b1"), 3, |t, a| {
            t.ok(expire(a.lease().unwrap()));
            let ground = gone(booted("b1"), t.state.revision);
            t.ok(reclaim(&t.get("a").clone(), ground));
        }),
    ];
    for (what, boot, ports_left, end) in ends {
        let mut t = Table::default();
        let watched = |s: &mut WorkerSpec| s.identity = boot.map(booted);
        t.ok(register("w", with(spec(&[("service", 40000, 40002)], &[24]), watched)));
        let lease = t.lease();
        let a = t.grant(claim("a", "w").count(1).contiguous(2).gpu_gib(1, 10).on(lease));
        end(&mut t, &a);
        assert_eq!(t.state.allocation_count(), 0, "{what}");
        let pool = &t.worker("w").pools[0];
        // On a worker with an agent, the ports are closing until the agent has seen them closed.
        let freed = pool.free_count() + pool.closing_count();
        assert_eq!(freed, ports_left, "{what}");
        assert_eq!(t.worker("w").idle_gpus(), 1, "{what}");
        assert!(t.state.lease(lease).is_none_or(|l| l.allocations.is_empty()), "{what}");
        assert!(matches!(t.events[0], Event::Released { .. }), "{what}");
    }
}

#[test]
fn conflicting_port_is_quarantined_and_replaced() {
    let mut t = Table::with_ports(40009);
    let a = t.grant(claim("a", "w").count(3));
    t.ok(confirm("a", a.token, 0));
    let before = t.get("a").version;
    let moved = swapped(t.ok(report("a", a.token, before.0, 40001)));
    assert_eq!(numbers(&moved), [40000, 40003, 40002], "the other ports stay");
    assert_eq!((moved.token, moved.version), (a.token, t.state.revision));
    assert_eq!((moved.phase(), moved.conflicts.swaps), (Phase::Reserved, 1));
    let quarantine = t.worker("w").pools[0].quarantines().next().unwrap();
    assert_eq!(quarantine.0, 40001);
    assert_eq!(quarantine.1.reason, "conflict reported by a");
    assert_eq!(t.worker("w").version, t.state.revision);
    assert_eq!(t.events.len(), 2, "one for the allocation, one for the worker");
}

#[test]
fn repeated_conflict_report_returns_the_same_replacement() {
    let mut t = Table::with_ports(40009);
    let a = t.grant(claim("a", "w").count(1));
    let moved = swapped(t.ok(report("a", a.token, a.version.0, 40000)));
    for version in [a.version.0, 0] {
        assert_eq!(swapped(t.noop(report("a", a.token, version, 40000))), moved);
    }
    assert_eq!(
        t.refused(report("a", a.token, moved.version.0, 40000)),
        Refusal::PortNotHeld { name: instance("a"), port: port(40000) }
    );
    assert!(matches!(
        t.refused(report("a", a.token, a.version.0, 40001)),
        Refusal::WrongVersion { .. }
    ));
    assert!(matches!(t.refused(report("a", Token(9), 0, 40001)), Refusal::WrongToken { .. }));
    t.ok(confirm("a", a.token, moved.version.0));
    assert!(matches!(
        t.refused(report("a", a.token, a.version.0, 40000)),
        Refusal::WrongVersion { .. }
    ));
    assert!(matches!(t.refused(report("a", a.token, 0, 40000)), Refusal::PortNotHeld { .. }));
    assert_eq!(t.refused(report("b", a.token, 0, 40000)), no_allocation("b"));
}

#[test]
fn conflict_in_contiguous_ports_replaces_all_of_them() {
    let mut t = Table::with_ports(40007);
    let a = t.grant(claim("a", "w").count(1).contiguous(3));
    assert_eq!(numbers(&a), [40003, 40000, 40001, 40002]);
    let moved = swapped(t.ok(report("a", a.token, 0, 40001)));
    assert_eq!(numbers(&moved), [40003, 40004, 40005, 40006]);
    assert_eq!(swapped(t.noop(report("a", a.token, 0, 40001))), moved);
    // The reported port is quarantined. The other ports of the old block are free again.
    assert_eq!(numbers(&t.grant(claim("b", "w").count(3))), [40007, 40000, 40002]);
}

#[test]
fn new_band_can_overlap_with_the_old_one() {
    let mut t = Table::with_ports(40003);
    let a = t.grant(claim("a", "w").contiguous(3));
    let moved = swapped(t.ok(report("a", a.token, 0, 40000)));
    assert_eq!(numbers(&moved), [40001, 40002, 40003]);
}

#[test]
fn replacement_port_is_in_the_same_range() {
    let mut t = Table::default();
    t.ok(register("w", spec(&[("a", 10, 19), ("b", 20, 29)], &[])));
    let held = t.grant(claim("i", "w").count(1));
    t.ok(register("w", spec(&[("b", 20, 29), ("a", 10, 19)], &[])));
    assert_eq!(numbers(&swapped(t.ok(report("i", held.token, 0, 10)))), [11]);
}

#[test]
fn conflict_without_a_replacement_ends_the_allocation() {
    let mut t = Table::with_ports(40002);
    let a = t.grant(claim("a", "w").specific(40001));
    let reason = reclaimed(t.ok(report("a", a.token, 0, 40001)));
    assert_eq!(reason, "port 40001 is in use, and was asked for by number");
    let [Event::Released { why: ReleaseReason::Reclaimed { .. }, .. }, Event::Worker(_)] =
        t.events.as_slice()
    else {
        panic!("{:?}", t.events)
    };

    let b = t.grant(claim("b", "w").count(2));
    let reason = reclaimed(t.ok(report("b", b.token, 0, 40000)));
    assert!(reason.contains("range service has no other free port"), "{reason}");
    t.ok(lift("w", &[40000, 40001]));

    let c = t.grant(claim("c", "w").contiguous(3));
    let reason = reclaimed(t.ok(report("c", c.token, 0, 40001)));
    assert!(reason.contains("range service has no other 3 contiguous free ports"), "{reason}");
    assert_eq!(t.worker("w").free_ports(), 2);
    assert_eq!(t.state.allocation_count(), 0);
    let shown = t.refused(report("c", c.token, 0, 40001)).to_string();
    assert!(
        shown.starts_with(&format!("there is no allocation c; it was reclaimed: {reason}")),
        "{shown}"
    );
}

#[test]
fn port_replacements_are_limited() {
    let most = limits::SWAPS_MAX;
    assert!(most >= 10);
    let mut t = Table::with_ports(40099);
    let a = t.grant(claim("a", "w").count(1));
    for i in 0..most {
        let moved = swapped(t.ok(report("a", a.token, 0, 40000 + i as u16)));
        assert_eq!(moved.conflicts.swaps, i + 1);
    }
    let reason = reclaimed(t.ok(report("a", a.token, 0, 40000 + most as u16)));
    assert!(reason.ends_with(&format!("after {most} swaps")), "{reason}");
    let quarantined = t.worker("w").pools[0].quarantined_count();
    assert_eq!(quarantined, limits::CONFLICTS_PER_ALLOCATION_MAX);
}
