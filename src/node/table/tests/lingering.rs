//! Tests of lingering allocations: an allocation lingers if its holder misses the time to confirm
//! or loses the lease, and the worker has an agent.

use super::*;

/// The allocation after its confirmation.
fn revived(outcome: Outcome) -> std::sync::Arc<Allocation> {
    match outcome {
        Outcome::Confirmed(allocation) => allocation,
        other => panic!("not revived: {other:?}"),
    }
}

#[test]
fn unconfirmed_allocation_lingers_on_a_worker_with_an_agent() {
    let mut t = Table::with_agent(40003);
    let lease = t.lease();
    let a = t.grant(claim("a", "w").count(2).gpu_gib(1, 10).on(lease));
    let outcome = t.ok(reclaim_unconfirmed(&a));
    let held = t.get("a").clone();
    assert_eq!(outcome, Outcome::Lingers(held.clone().into()));
    assert_eq!(t.events, [Event::Changed(held.clone().into())]);
    assert_eq!((held.phase(), held.is_confirmed()), (Phase::Lingering, false));
    assert_eq!(held.lingering_reason(), Some("not confirmed within 10m"));
    assert_eq!((held.token, held.version), (a.token, t.state.revision));
    assert_eq!((&held.ports, &held.gpus), (&a.ports, &a.gpus), "it keeps its ports and GPUs");
    assert_eq!((held.lease(), t.names_on(lease)), (None, vec![]));
}

/// If the lease has ended, the holder may still have time to confirm. So the leader waits longer
/// for evidence than after a missed deadline.
#[test]
fn lingering_allocation_records_the_cause() {
    let mut t = Table::with_agent(40003);
    let lease = t.lease();
    t.grant(claim("a", "w").count(1).on(lease));
    t.lingering(claim("b", "w").count(1));
    t.ok(expire(lease));
    for (name, cause) in [("a", Cause::LeaseEnded), ("b", Cause::Unconfirmed)] {
        let kind = t.get(name).last_change.as_ref().map(|last| &last.kind);
        assert_eq!(kind, Some(&ChangeKind::Lingered { cause }), "{name}");
    }
}

#[test]
fn unconfirmed_allocation_is_freed_on_a_worker_without_an_agent() {
    let mut t = Table::with_ports(40003);
    let a = t.grant(claim("a", "w").count(2));
    assert_eq!(t.ok(reclaim_unconfirmed(&a)), Outcome::Released(Some(a.clone())));
    let (cause, reason) = (Cause::Unconfirmed, "not confirmed within 10m".to_string());
    let why = ReleaseReason::Reclaimed { cause, reason };
    assert_eq!(t.events, [Event::Released { allocation: a, why }]);
    assert_eq!(t.worker("w").free_ports(), 4);
}

#[test]
fn claim_can_set_its_own_time_to_confirm() {
    let mut t = Table::with_agent(40003);
    let own = with(claim("a", "w").count(1), |c| c.confirm_within = Some(Millis(5_000)));
    assert_eq!(t.grant(own).grant.confirm_within, Millis(5_000));
    assert_eq!(t.grant(claim("b", "w").count(1)).grant.confirm_within, CONFIRM_WITHIN);
    t.ok(reclaim_unconfirmed(&t.get("a").clone()));
    assert_eq!(t.get("a").lingering_reason(), Some("not confirmed within 5s"));
}

#[test]
fn lingering_allocation_keeps_its_name_ports_and_gpus() {
    let mut t = Table::with_agent(40000);
    t.lingering(claim("a", "w").count(1).gpus_alone(1));
    assert!(matches!(lack(t.refused(allocate(&[claim("b", "w").count(1)]))), Lack::Ports { .. }));
    assert!(matches!(
        lack(t.refused(allocate(&[claim("b", "w").gpu_gib(1, 1)]))),
        Lack::GpuMemory { .. }
    ));
    let other_uid = claim("a", "w").count(1).uid("u2");
    assert!(matches!(t.refused(allocate(&[other_uid])), Refusal::NameTaken { .. }));
}

#[test]
fn allocations_are_counted_and_listed_by_phase() {
    let mut t = Table::with_agent(40003);
    t.lingering(claim("a", "w").count(1));
    t.grant(claim("b", "w").count(1));
    t.bound(claim("c", "w").count(1));
    let listed: Vec<_> = t.state.lingering().map(|a| a.name().as_str()).collect();
    assert_eq!(listed, ["a"]);
    let listed: Vec<_> = t.state.in_phase_reserved().map(|a| a.name().as_str()).collect();
    assert_eq!(listed, ["b"]);
    for phase in [Phase::Reserved, Phase::Bound, Phase::Lingering] {
        assert_eq!(t.state.phase_count(phase), 1, "{phase:?}");
    }
}

#[test]
fn confirmation_revives_a_lingering_allocation() {
    let mut t = Table::with_agent(40003);
    let a = t.lingering(claim("a", "w").count(1));
    let back = revived(t.ok(confirm("a", a.token, a.version.0)));
    assert_eq!(
        (back.phase(), back.is_confirmed(), back.lingering_reason()),
        (Phase::Bound, true, None)
    );
    assert_eq!((back.token, back.version), (a.token, t.state.revision));
    assert_eq!(back.ports, a.ports);
    assert!(t.state.lingering().next().is_none());
}

#[test]
fn revived_allocation_can_get_a_new_lease() {
    for has_lease in [false, true] {
        let mut t = Table::with_agent(40003);
        let (old, new) = (t.lease(), t.lease());
        let a = t.bound(claim("a", "w").count(1).on(old));
        t.ok(expire(old));
        let lease = has_lease.then_some(new);
        let back = revived(t.ok(confirm_with("a", a.token, 0, None, lease)));
        assert_eq!((back.phase(), back.lease()), (Phase::Bound, lease));
        assert_eq!(t.names_on(new).len(), usize::from(has_lease));
    }
}

#[test]
fn confirmation_with_an_ended_lease_does_not_revive() {
    let mut t = Table::with_agent(40003);
    let lease = t.lease();
    let a = t.bound(claim("a", "w").count(1).on(lease));
    t.ok(expire(lease));
    let confirmation = confirm_with("a", a.token, 0, None, Some(lease));
    assert_eq!(t.refused(confirmation), Refusal::NoLease(lease));
    assert_eq!(t.get("a").phase(), Phase::Lingering);
}

#[test]
fn holder_can_revive_with_its_last_known_version() {
    let mut t = Table::with_agent(40003);
    let granted = t.grant(claim("a", "w").count(1));
    t.ok(confirm("a", granted.token, 0));
    let lease = t.lease();
    t.ok(attach("a", granted.token, 0, Some(lease)));
    let before = t.get("a").clone();
    t.ok(expire(lease));
    let older = confirm("a", granted.token, granted.version.0);
    assert!(matches!(t.refused(older), Refusal::WrongVersion { .. }), "more has changed since");
    t.ok(confirm("a", before.token, before.version.0));
    assert_eq!(t.get("a").phase(), Phase::Bound);
}

#[test]
fn repeated_revival_changes_nothing() {
    for known in [Revision(0), Revision(2), Revision(3)] {
        let mut t = Table::with_agent(40003);
        let a = t.lingering(claim("a", "w").count(1));
        assert_eq!((a.token, a.version), (Token(2), Revision(3)));
        let confirmation = confirm_with("a", a.token, known.0, process("b1", 7), None);
        let first = revived(t.ok(confirmation.clone()));
        assert_eq!(revived(t.noop(confirmation)), first, "version {known}");
    }
}

#[test]
fn lingering_allocation_keeps_its_liveness_handle() {
    let mut t = Table::with_agent(40003);
    let lease = t.lease();
    let a = t.grant(claim("a", "w").count(1).on(lease));
    t.ok(confirm_with("a", a.token, 0, process("b1", 7), None));
    t.ok(expire(lease));
    assert_eq!(t.get("a").liveness().cloned(), process("b1", 7));
    t.ok(confirm("a", a.token, 0));
    assert_eq!(t.get("a").liveness().cloned(), process("b1", 7));
}

#[test]
fn lingering_allocation_cannot_be_attached() {
    let mut t = Table::with_agent(40003);
    let lease = t.lease();
    let a = t.lingering(claim("a", "w").count(1));
    for to in [Some(lease), None] {
        let shown = t.refused(attach("a", a.token, a.version.0, to)).to_string();
        assert_eq!(shown, "a is LINGERING (not confirmed within 10m): it must be confirmed first");
    }
}

#[test]
fn lingering_allocation_is_reserved_again_after_a_conflict() {
    let mut t = Table::with_agent(40003);
    let a = t.grant(claim("a", "w").count(1));
    t.ok(reclaim_unconfirmed(&a));
    // The holder sends the last version that it has seen.
    let late = report("a", a.token, a.version.0, 40000);
    t.ok(late.clone());
    let held = t.get("a").clone();
    assert_eq!((held.phase(), held.lingering_reason()), (Phase::Reserved, None));
    assert_eq!(numbers(&held), [40001]);
    assert_eq!(t.noop(late), Outcome::Swapped(held.into()), "a repeat has the same outcome");
}

#[test]
fn holder_and_operator_can_release_a_lingering_allocation() {
    let mut t = Table::with_agent(40003);
    let a = t.lingering(claim("a", "w").count(1));
    assert!(matches!(t.refused(release("a", Token(99))), Refusal::WrongToken { .. }));
    t.ok(release("a", a.token));
    t.lingering(claim("b", "w").count(1));
    t.ok(force("b", "the process was killed by hand"));
    assert_eq!((t.worker("w").free_ports(), t.worker("w").pools[0].closing_count()), (2, 2));
}

#[test]
fn confirm_deadline_does_not_free_a_lingering_allocation() {
    let mut t = Table::with_agent(40003);
    let a = t.lingering(claim("a", "w").count(1));
    assert_eq!(objection(t.refused(reclaim_unconfirmed(&a))), "it is no longer RESERVED");
}

#[test]
fn worker_with_a_lingering_allocation_is_not_removed() {
    let mut t = Table::with_agent(40003);
    t.lingering(claim("a", "w").count(1));
    assert!(matches!(t.refused(remove("w")), Refusal::WorkerInUse { count: 1, .. }));
}

#[test]
fn handle_from_another_machine_is_refused() {
    let mut t = Table::with_agent(40009);
    let held = t.grant(claim("a", "w").count(1));
    let elsewhere = || confirm_with("a", held.token, 0, process("other", 7), None);
    let refusal = t.refused(elsewhere()).to_string();
    assert!(refusal.contains("b1, the current boot of worker w"), "{refusal}");
    // The worker may have rebooted since its agent last reported.
    t.ok(lose("w"));
    t.ok(elsewhere());
    t.ok(find("w"));
    t.noop(elsewhere());
}

#[test]
fn conflict_without_a_replacement_frees_no_gpu_without_evidence() {
    for (level, lingers) in [(GUARDS_LEVEL - 1, false), (GUARDS_LEVEL, true)] {
        let mut table = Table::with_agent(40000);
        table.state.feature_level = level;
        let held = table.grant(claim("a", "w").count(1).gpus_alone(1));

        let outcome = table.ok(report("a", held.token, 0, 40000));
        assert!(matches!(outcome, Outcome::Reclaimed { .. }), "{outcome:?}");
        assert_eq!(table.is_held("a"), lingers, "level {level}");
    }
}
