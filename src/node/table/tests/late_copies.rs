//! Tests of the [`Fence`]. It refuses a late copy of a request whose allocation has already ended.

use super::*;

fn is_expired(refusal: &Refusal) -> bool {
    matches!(refusal, Refusal::UidExpired { .. })
}

/// A request times out, and its client repeats it. The repeat is granted and released before the
/// first copy arrives.
#[test]
fn late_copy_does_not_create_a_second_allocation() {
    let mut t = Table::with_ports(40003);
    let known = t.state.revision.0;
    for (i, request) in [
        allocate(&[claim("a", "w").count(1)]),
        allocate_knowing(known, &[claim("b", "w").count(1)]),
        allocate_knowing(known, &[with(claim("c", "w").count(1), |c| c.bound = true)]),
    ]
    .into_iter()
    .enumerate()
    {
        let name = ["a", "b", "c"][i];
        t.ok(request.clone());
        assert!(matches!(t.noop(request.clone()), Outcome::Allocated { repeated: true, .. }));
        let token = t.get(name).token;
        t.ok(release(name, token));
        let Refusal::UidExpired { revision, .. } = t.refused(request) else {
            panic!("granted again")
        };
        assert_eq!(revision, t.state.revision, "the current revision");
        t.grant(claim(name, "w").count(1).uid("u2"));
    }
}

/// An allocation can end by a release, by force, by a missed deadline, with its lease, or with its
/// worker.
#[test]
fn uid_is_refused_after_every_kind_of_end() {
    let ways: [fn(&mut Table, &Allocation) -> Command; 4] = [
        |_, a| release("a", a.token),
        |_, _| force("a", "stuck"),
        |_, a| reclaim_unconfirmed(a),
        |t, _| expire(t.get("a").lease().unwrap()),
    ];
    for way in ways {
        let mut t = Table::with_ports(40003);
        let lease = t.lease();
        let asked = claim("a", "w").count(1).on(lease);
        let a = t.grant(asked.clone());
        let end = way(&mut t, &a);
        t.ok(end);
        assert!(is_expired(&t.refused(allocate(&[asked]))));
    }
    let mut t = Table::with_ports(40003);
    t.grant(claim("a", "w").count(1));
    t.ok(evict("w", "burned"));
    assert!(is_expired(&t.refused(allocate(&[claim("a", "w").count(1)]))));
}

#[test]
fn gang_with_one_ended_uid_is_refused() {
    let mut t = Table::with_ports(40003);
    let a = t.grant(claim("a", "w").count(1));
    t.ok(release("a", a.token));
    let gang = [claim("b", "w").count(1), claim("a", "w").count(1)];
    let refusal = t.refused(allocate(&gang));
    assert!(matches!(refusal, Refusal::UidExpired { name, .. } if name == instance("a")));
    assert!(!t.is_held("b"));
}

/// The backup does not show which uids have ended after it. So a restored table refuses all uids
/// that were chosen before the restore.
#[test]
fn restored_table_refuses_older_uids() {
    let mut t = Table::with_ports(40003);
    let a = t.grant(claim("a", "w").count(1));
    let before = t.state.revision.0;
    t.state = t.state.restored(Millis(0));
    t.ok(verify("w"));
    assert!(is_expired(&t.refused(allocate_knowing(before, &[claim("b", "w").count(1)]))));
    // The repeat of a request for a restored allocation is accepted. Its holder gets the new token
    // in this way.
    let repeat = allocate_knowing(before, &[Claim::clone(&a.claim)]);
    assert!(matches!(t.noop(repeat), Outcome::Allocated { repeated: true, .. }));
    t.ok(allocate_knowing(t.state.revision.0, &[claim("b", "w").count(1)]));
}
