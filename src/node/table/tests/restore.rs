//! Tests of [`State::restored`], which turns the table of a backup into the table of a new cluster.

use super::*;

/// A table with allocations in every phase, a lease, a tombstone, a quarantine and a member.
fn backed_up() -> Table {
    let mut t = Table::with_agent(40009);
    let lease = t.lease();
    t.bound(claim("a", "w").count(2).gpu_gib(1, 4));
    t.gang(&[claim("b", "w").count(1).on(lease), claim("c", "w").count(1)]);
    t.lingering(claim("d", "w").count(1));
    t.grant(claim("e", "w").count(1));
    t.ok(force("e", "stuck"));
    t.ok(observe("w", &[40009]));
    t.state.remember_member(3, "three");
    t
}

#[test]
fn restored_table_keeps_its_allocations_and_gets_a_higher_revision() {
    let t = backed_up();
    let restored = t.state.restored(Millis(0));
    check_invariants(&restored).unwrap();
    assert_eq!(restored.revision.0, t.state.revision.0 + RESTORE_GAP);
    for held in t.state.allocations_after(None) {
        let now = restored.allocation(held.name()).unwrap();
        assert_eq!((now.token.0, now.version), (restored.revision.0, restored.revision));
        assert_eq!((&now.ports, &now.gpus, now.phase()), (&held.ports, &held.gpus, held.phase()));
        assert_eq!((now.lease(), now.lingering_reason()), (held.lease(), held.lingering_reason()));
    }
    assert_eq!(restored.worker(&worker("w")).unwrap().pools[0].quarantined_count(), 1);
    assert_eq!(restored.tombstones().count(), 1);
    assert_eq!(restored.members().count(), 0, "the new cluster can use all node ids");
}

/// Service discovery would otherwise drop the servers whose holders were cut off at the backup.
#[test]
fn restore_keeps_the_cause_of_lingering() {
    let mut t = Table::with_agent(40009);
    let id = t.lease();
    t.grant(claim("a", "w").count(1).on(id));
    t.ok(Command::RevokeLease { id });
    assert!(t.state.restored(Millis(0)).allocation(&instance("a")).unwrap().has_lease_ended());
}

/// The same backup is restored twice. The first cluster has changed its table in the meantime, so
/// the revision of the second one must be above the changed one.
#[test]
fn second_restore_of_a_backup_gets_a_higher_revision() {
    let (backup, now) = (backed_up().state, Millis(1_795_000_000_000));
    let mut first = Table { state: backup.restored(now), events: vec![] };
    for _ in 0..500 {
        first.lease();
    }
    let second = backup.restored(Millis(now.0 + 1_000));
    check_invariants(&second).unwrap();
    assert!(second.revision > first.state.revision);
    assert!(first.state.restored(Millis(0)).revision.0 >= first.state.revision.0 + RESTORE_GAP);
    assert!(second.revision.0 < 1 << 53, "a floating-point number can store it");
    // A restored cluster is backed up and restored again, after one second, one day or 30 days.
    for after_ms in [1_000, 24 * 3_600_000, 30 * 24 * 3_600_000] {
        let again = |ms| first.state.restored(Millis(now.0 + after_ms + ms)).revision.0;
        let (one, other) = (again(0), again(1_000));
        assert!(one > first.state.revision.0 && other >= one + 1_000 * 1_000, "{one} {other}");
    }
}

#[test]
fn allocations_of_a_silent_unverified_worker_are_lost_until_it_reports_or_is_verified() {
    let by = Actor::Leader(ORIGIN.leader);
    let set = |phase| Command::SetWorkerPhase { name: worker("w"), phase, by };
    let restored = || Table { state: backed_up().state.restored(Millis(0)), events: vec![] };

    for back in [set(WorkerPhase::Ready), Command::VerifyWorker { name: worker("w"), by }] {
        let mut t = restored();
        t.ok(set(WorkerPhase::Lost));
        t.noop(set(WorkerPhase::Lost));
        t.ok(phase("w", WorkerPhase::Cordoned));
        t.state = t.state.restored(Millis(0));
        assert!(t.get("a").observed.worker_lost);
        assert_eq!(t.state.worker(&worker("w")).unwrap().phase, WorkerPhase::Unverified);

        t.ok(back);
        assert!(!t.get("a").observed.worker_lost);
    }
}

#[test]
fn snapshot_of_a_restored_table_is_complete() {
    let restored = backed_up().state.restored(Millis(0));
    assert_eq!(rebuilt(&restored), Ok(restored));
}

#[test]
fn tokens_of_the_old_cluster_are_refused() {
    let old = backed_up();
    let mut t = Table { state: old.state.restored(Millis(0)), events: vec![] };
    let a = old.get("a");
    let proposed = reclaim(a, gone(booted("b1"), t.state.revision));
    for late in [
        release("a", a.token),
        confirm("a", a.token, 0),
        attach("a", a.token, 0, None),
        report("a", a.token, 0, 40000),
        proposed,
    ] {
        assert!(matches!(t.refused(late), Refusal::WrongToken { .. }));
    }
}

#[test]
fn holder_gets_its_new_token_from_a_repeated_request() {
    let old = backed_up();
    let mut t = Table { state: old.state.restored(Millis(0)), events: vec![] };
    let asked = Claim::clone(&old.get("a").claim);
    let Outcome::Allocated { allocations, repeated: true } = t.noop(allocate(&[asked])) else {
        panic!("not repeated");
    };
    assert_ne!(allocations[0].token, old.get("a").token);
    t.ok(release("a", allocations[0].token));
}

#[test]
fn evidence_from_the_old_cluster_is_refused() {
    let old = backed_up();
    let mut t = Table { state: old.state.restored(Millis(0)), events: vec![] };
    let seen = old.state.revision;
    let refusal = t.refused(reclaim(t.get("a"), gone(booted("b1"), seen)));
    assert_eq!(objection(refusal), "it changed after the agent looked");
}

#[test]
fn restored_lingering_allocation_can_be_revived() {
    let old = backed_up();
    let mut t = Table { state: old.state.restored(Millis(0)), events: vec![] };
    let d = t.get("d").clone();
    assert_eq!(d.phase(), Phase::Lingering);
    t.ok(confirm("d", d.token, d.version.0));
    t.noop(confirm("d", d.token, d.version.0));
}

#[test]
fn successor_has_the_newest_predecessors_and_a_rehearsal_has_none() {
    use crate::limits::PREDECESSORS_MAX;
    let cluster =
        |number: usize| crate::Predecessor { cluster_id: number.to_string(), nodes: vec![] };
    let mut state = backed_up().state;
    for number in 0..=PREDECESSORS_MAX {
        state = state.successor(cluster(number), Millis(0));
    }
    let newest: Vec<_> = (1..=PREDECESSORS_MAX).rev().map(cluster).collect();
    assert_eq!(state.predecessors().to_vec(), newest);
    assert!(state.restored(Millis(0)).predecessors().is_empty());
}
