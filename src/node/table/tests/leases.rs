//! Tests of leases: the allocations on a lease, and the effects of its end.

use super::*;

/// A worker `w` with an agent and a worker `x` without one.
fn two_workers() -> Table {
    let mut t = Table::with_agent(40009);
    t.ok(register("x", spec(&[("service", 40000, 40009)], &[])));
    t
}

/// The lease that a command has ended.
fn ended(outcome: Outcome) -> std::sync::Arc<Lease> {
    match outcome {
        Outcome::LeaseEnded(Some(lease)) => lease,
        other => panic!("no lease ended: {other:?}"),
    }
}

#[test]
fn lease_id_is_the_revision_of_its_grant() {
    let mut t = Table::with_ports(40003);
    let first = t.lease();
    assert_eq!(first.0, t.state.revision.0);
    let granted = t.state.lease(first).unwrap().clone();
    assert_eq!(granted.ttl, Millis(10_000));
    assert_eq!(t.events, [Event::LeaseGranted(granted)]);
    assert!(t.lease() > first);
}

#[test]
fn allocation_is_on_the_lease_of_its_claim() {
    let mut t = Table::with_ports(40003);
    let lease = t.lease();
    let a = t.grant(claim("a", "w").count(1).on(lease));
    t.grant(claim("b", "w").count(1));
    assert_eq!((a.lease(), t.names_on(lease)), (Some(lease), vec!["a"]));
}

#[test]
fn claim_with_a_missing_lease_is_refused() {
    let mut t = Table::with_ports(40003);
    let missing = LeaseId(99);
    let refusal = t.refused(allocate(&[claim("a", "w").count(1).on(missing)]));
    assert_eq!(refusal, Refusal::NoLease(missing));
    let lease = t.lease();
    t.ok(revoke(lease));
    let refusal = t.refused(allocate(&[claim("a", "w").count(1).on(lease)]));
    assert_eq!(refusal, Refusal::NoLease(lease));
}

#[test]
fn gang_can_use_several_leases() {
    let mut t = Table::with_ports(40003);
    let (one, two) = (t.lease(), t.lease());
    t.gang(&[
        claim("a", "w").count(1).on(one),
        claim("b", "w").count(1).on(two),
        claim("c", "w").count(1).on(one),
    ]);
    assert_eq!((t.names_on(one), t.names_on(two)), (vec!["a", "c"], vec!["b"]));
}

#[test]
fn refused_gang_does_not_change_its_leases() {
    let mut t = Table::with_ports(40003);
    let lease = t.lease();
    let gang = [claim("a", "w").count(1).on(lease), claim("b", "w").count(1).on(LeaseId(99))];
    assert_eq!(t.refused(allocate(&gang)), Refusal::NoLease(LeaseId(99)));
    assert!(t.names_on(lease).is_empty());
}

#[test]
fn released_allocation_leaves_its_lease() {
    let mut t = Table::with_ports(40003);
    let lease = t.lease();
    let a = t.grant(claim("a", "w").count(1).on(lease));
    let b = t.grant(claim("b", "w").count(1).on(lease));
    t.ok(report("b", b.token, 0, 40001));
    t.ok(release("a", a.token));
    assert_eq!(t.names_on(lease), ["b"]);
    // A new allocation with the same name is not on the lease.
    t.grant(claim("a", "w").count(1).uid("u2"));
    assert_eq!(t.names_on(lease), ["b"]);
}

/// A scheduler that restarts gets a new lease. Its instances keep their ports if it attaches them
/// to the new lease.
#[test]
fn attached_allocation_survives_its_first_lease() {
    let mut t = Table::with_ports(40003);
    let (old, new) = (t.lease(), t.lease());
    let a = t.bound(claim("a", "w").count(1).on(old));
    t.ok(attach("a", a.token, a.version.0, None));
    t.ok(attach("a", a.token, 0, Some(new)));
    let moved = t.get("a").clone();
    assert_eq!((moved.lease(), moved.token, moved.phase()), (Some(new), a.token, Phase::Bound));
    assert_eq!(moved.version, t.state.revision);
    assert_eq!(t.events, [Event::Changed(moved.into())]);
    assert_eq!((t.names_on(old), t.names_on(new)), (vec![], vec!["a"]));
    t.ok(expire(old));
    assert!(t.is_held("a"));
}

#[test]
fn detached_allocation_survives_its_lease() {
    let mut t = Table::with_ports(40003);
    let lease = t.lease();
    let a = t.bound(claim("a", "w").count(1).on(lease));
    t.ok(attach("a", a.token, 0, None));
    assert_eq!((t.get("a").lease(), t.names_on(lease)), (None, vec![]));
    t.ok(expire(lease));
    assert!(t.is_held("a"));
}

#[test]
fn attach_checks_the_token_and_the_lease() {
    let mut t = Table::with_ports(40003);
    let lease = t.lease();
    let a = t.bound(claim("a", "w").count(1));
    assert!(matches!(
        t.refused(attach("a", Token(99), 0, Some(lease))),
        Refusal::WrongToken { .. }
    ));
    assert_eq!(t.refused(attach("b", a.token, 0, Some(lease))), no_allocation("b"));
    assert_eq!(
        t.refused(attach("a", a.token, 0, Some(LeaseId(99)))),
        Refusal::NoLease(LeaseId(99))
    );
}

#[test]
fn expired_lease_frees_allocations_without_an_agent() {
    let mut t = Table::with_ports(40003);
    let lease = t.lease();
    let b = t.bound(claim("b", "w").count(1).on(lease));
    let a = t.grant(claim("a", "w").count(1).on(lease));
    t.grant(claim("c", "w").count(1));
    let before = t.state.revision.0;
    let ended_lease = ended(t.ok(expire(lease)));
    assert_eq!(t.state.revision.0, before + 1);
    let (cause, reason) = (Cause::LeaseEnded, format!("lease {lease} expired"));
    let why = ReleaseReason::Reclaimed { cause, reason };
    assert_eq!(
        t.events,
        [
            Event::Released { allocation: a, why: why.clone() },
            Event::Released { allocation: b.into(), why: why.clone() },
            Event::LeaseEnded { lease: ended_lease, expired: true },
        ]
    );
    assert_eq!(t.state.tombstone(&instance("a")).unwrap().why, why);
    assert_eq!((t.worker("w").free_ports(), t.state.lease_count()), (3, 0));
    assert!(t.is_held("c"), "c is not on the lease");
}

#[test]
fn expired_lease_orphans_allocations_with_an_agent() {
    let mut t = Table::with_agent(40003);
    let lease = t.lease();
    let a = t.bound(claim("a", "w").count(2).gpu_gib(1, 10).on(lease));
    let b = t.grant(claim("b", "w").count(1).on(lease));
    t.ok(expire(lease));
    for (name, before) in [("a", &a), ("b", &b)] {
        let held = t.get(name);
        assert_eq!((held.phase(), held.lease()), (Phase::Lingering, None));
        assert_eq!(held.lingering_reason(), Some(format!("lease {lease} expired").as_str()));
        assert_eq!((&held.ports, &held.gpus), (&before.ports, &before.gpus));
        assert_eq!((held.token, held.version), (before.token, t.state.revision));
        assert_eq!(
            held.is_confirmed(),
            before.is_confirmed(),
            "the end of a lease does not change it"
        );
    }
    assert_eq!(t.worker("w").free_ports(), 1);
    assert!(t.state.lease(lease).is_none());
    assert!(matches!(
        t.events.as_slice(),
        [Event::Changed(_), Event::Changed(_), Event::LeaseEnded { expired: true, .. }]
    ));
}

#[test]
fn expired_lease_can_span_workers_with_and_without_agents() {
    let mut t = two_workers();
    let lease = t.lease();
    t.gang(&[claim("a", "w").count(1).on(lease), claim("b", "x").count(1).on(lease)]);
    t.ok(expire(lease));
    assert_eq!(t.get("a").phase(), Phase::Lingering);
    assert!(!t.is_held("b"));
}

#[test]
fn revoked_lease_has_the_same_effect_as_an_expired_one() {
    let mut t = two_workers();
    let lease = t.lease();
    t.gang(&[claim("a", "w").count(1).on(lease), claim("b", "x").count(1).on(lease)]);
    t.ok(revoke(lease));
    assert_eq!(t.get("a").lingering_reason(), Some(format!("lease {lease} was revoked").as_str()));
    let gone = t.state.tombstone(&instance("b")).unwrap();
    assert_eq!(gone.why.to_string(), format!("reclaimed: lease {lease} was revoked"));
    assert!(matches!(t.events.last(), Some(Event::LeaseEnded { expired: false, .. })));
}

#[test]
fn ending_a_lease_twice_changes_nothing() {
    let mut t = Table::with_ports(40003);
    let lease = t.lease();
    t.ok(expire(lease));
    for again in [expire(lease), revoke(lease), revoke(LeaseId(99))] {
        assert_eq!(t.noop(again), Outcome::LeaseEnded(None));
    }
}

#[test]
fn repeated_request_returns_the_orphaned_allocation() {
    let mut t = Table::with_agent(40003);
    let lease = t.lease();
    let asked = claim("a", "w").count(1).on(lease);
    let a = t.bound(asked.clone());
    t.ok(expire(lease));
    match t.noop(allocate(&[asked])) {
        Outcome::Allocated { allocations, repeated: true } => {
            assert_eq!((allocations[0].phase(), allocations[0].token), (Phase::Lingering, a.token));
        }
        other => panic!("{other:?}"),
    }
}

/// The table compares a retried request with the original claim, not with the current state of the
/// allocation.
#[test]
fn repeated_request_is_recognised_after_a_change_of_lease() {
    let mut t = Table::with_ports(40003);
    let (old, new) = (t.lease(), t.lease());
    let asked = claim("a", "w").count(1).on(old);
    let a = t.grant(asked.clone());
    t.ok(attach("a", a.token, 0, None));
    t.ok(attach("a", a.token, 0, Some(new)));
    assert!(matches!(
        t.noop(allocate(std::slice::from_ref(&asked))),
        Outcome::Allocated { repeated: true, .. }
    ));
    let refusal = t.refused(allocate(&[asked.on(new)]));
    assert!(
        matches!(refusal, Refusal::NameTaken { difference: Difference::Lease, .. }),
        "{refusal}"
    );
}
