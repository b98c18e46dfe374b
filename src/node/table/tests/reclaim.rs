//! Tests of reclaims: the leader takes an allocation back, unless the allocation has changed since
//! the leader decided.

use super::*;

fn identity(machine: &str, boot: &str, namespace: u64) -> WorkerIdentity {
    WorkerIdentity { machine_id: machine.into(), boot_id: boot.into(), namespace, cookie: 0 }
}

/// Reclaims an allocation on evidence that the agent of `w` has just sent.
fn reclaim_gone(t: &Table, name: &str) -> Command {
    reclaim(t.get(name), gone(booted("b1"), t.state.revision))
}

#[test]
fn evidence_frees_bound_and_lingering_allocations() {
    let mut t = Table::with_agent(40003);
    t.bound(claim("bound", "w").count(1));
    t.lingering(claim("lingering", "w").count(1));
    for name in ["bound", "lingering"] {
        let held = std::sync::Arc::new(t.get(name).clone());
        let command = reclaim_gone(&t, name);
        assert_eq!(t.ok(command), Outcome::Released(Some(held.clone())));
        let (cause, reason) = (Cause::Gone, "its ports are closed".to_string());
        let why = ReleaseReason::Reclaimed { cause, reason };
        assert_eq!(t.events, [Event::Released { allocation: held, why }]);
    }
    // The ports are closing until the agent has seen them closed.
    assert_eq!((t.worker("w").free_ports(), t.worker("w").pools[0].closing_count()), (2, 2));
}

/// Field failures kubernetes-54885 and kubernetes-64349: a repair loop freed ports in use, because
/// its view was incomplete or outdated. Here the leader only proposes a reclaim. The table refuses
/// it if the token or the version has changed.
#[test]
fn changed_allocation_is_not_reclaimed() {
    type Change = fn(&mut Table, &Allocation);
    let changes: [(&str, Change); 4] = [
        ("confirmed with a handle", |t, a| {
            t.ok(confirm_with("a", a.token, 0, process("b1", 7), None));
        }),
        ("attached", |t, a| {
            let lease = t.lease();
            t.ok(attach("a", a.token, 0, Some(lease)));
        }),
        ("swapped", |t, a| drop(t.ok(report("a", a.token, 0, 40000)))),
        ("released and granted again", |t, a| {
            t.ok(release("a", a.token));
            t.bound(claim("a", "w").count(1).uid("u2"));
        }),
    ];
    for (what, change) in changes {
        let mut t = Table::with_agent(40003);
        let a = t.bound(claim("a", "w").count(1));
        let proposed = reclaim_gone(&t, "a");
        change(&mut t, &a);
        let refusal = t.refused(proposed);
        assert!(
            matches!(refusal, Refusal::WrongVersion { .. } | Refusal::WrongToken { .. }),
            "{what}: {refusal}"
        );
    }
}

#[test]
fn reclaim_always_checks_token_and_version() {
    let mut t = Table::with_agent(40003);
    let a = t.bound(claim("a", "w").count(1));
    let unguarded = with(a.clone(), |a| a.version = Revision(0));
    let refusal = t.refused(reclaim(&unguarded, gone(booted("b1"), t.state.revision)));
    assert!(matches!(refusal, Refusal::WrongVersion { .. }), "{refusal}");
    let other_token = with(a.clone(), |a| a.token = Token(99));
    let refusal = t.refused(reclaim(&other_token, gone(booted("b1"), t.state.revision)));
    assert!(matches!(refusal, Refusal::WrongToken { .. }), "{refusal}");
    let proposed = reclaim_gone(&t, "a");
    t.ok(release("a", a.token));
    assert_eq!(t.refused(proposed), no_allocation("a"));
}

#[test]
fn evidence_from_before_the_last_change_is_refused() {
    let mut t = Table::with_agent(40003);
    let a = t.bound(claim("a", "w").count(1));
    let before = Revision(a.version.0 - 1);
    let refusal = t.refused(reclaim(&a, gone(booted("b1"), before)));
    assert_eq!(objection(refusal), "it changed after the agent looked");
    t.ok(reclaim(&a, gone(booted("b1"), a.version)));
}

#[test]
fn evidence_of_a_future_revision_is_refused() {
    let mut t = Table::with_agent(40003);
    let a = t.bound(claim("a", "w").count(1));
    let future = Revision(t.state.revision.0 + 1);
    let refusal = t.refused(reclaim(&a, gone(booted("b1"), future)));
    assert!(objection(refusal).contains("does not exist yet"));
}

#[test]
fn evidence_from_another_worker_is_refused() {
    let mut t = Table::with_agent(40003);
    let other = Some(identity("m", "b1", 8));
    t.ok(register("w2", with(spec(&[("s", 1, 9)], &[]), |s| s.identity = other)));
    t.ok(register("x", spec(&[("s", 1, 9)], &[])));
    let a = t.bound(claim("a", "w").count(1));
    let unwatched = t.bound(claim("b", "x").count(1));
    for (held, given) in [
        (&a, identity("m", "b1", 8)),
        (&a, identity("m", "b0", 7)),
        (&unwatched, identity("m", "b1", 7)),
    ] {
        let refusal = t.refused(reclaim(held, gone(given, t.state.revision)));
        assert_eq!(objection(refusal), "the agent looked on another worker or during another boot");
    }
}

#[test]
fn reserved_allocation_is_not_reclaimed_as_gone() {
    let mut t = Table::with_agent(40003);
    t.grant(claim("a", "w").count(1));
    let early = reclaim_gone(&t, "a");
    assert_eq!(objection(t.refused(early)), "its holder may still be starting");
    t.ok(reclaim_unconfirmed(&t.get("a").clone()));
    let late = reclaim_gone(&t, "a");
    t.ok(late);
    assert!(!t.is_held("a"));
}

#[test]
fn evidence_for_a_lost_worker_is_refused() {
    let mut t = Table::with_agent(40003);
    t.bound(claim("a", "w").count(1));
    let proposed = reclaim_gone(&t, "a");
    t.ok(lose("w"));
    assert_eq!(objection(t.refused(proposed.clone())), "the worker's agent no longer reports");
    t.ok(find("w"));
    t.ok(proposed);
}

#[test]
fn confirmed_allocation_is_not_reclaimed_as_unconfirmed() {
    let mut t = Table::with_agent(40003);
    let a = t.bound(claim("a", "w").count(1));
    assert_eq!(objection(t.refused(reclaim_unconfirmed(&a))), "it is no longer RESERVED");
}

/// A confirmation and the reclaim of an unconfirmed allocation can be in flight at the same time.
/// Only the first one in the log succeeds, except on a worker with an agent: there, a late
/// confirmation revives the allocation.
#[test]
fn log_order_decides_between_confirmation_and_deadline() {
    for agent in [false, true] {
        let table = || if agent { Table::with_agent(40003) } else { Table::with_ports(40003) };
        let mut t = table();
        let a = t.grant(claim("a", "w").count(1));
        t.ok(confirm("a", a.token, a.version.0));
        assert!(matches!(t.refused(reclaim_unconfirmed(&a)), Refusal::WrongVersion { .. }));
        assert_eq!(t.get("a").phase(), Phase::Bound);

        let mut t = table();
        let a = t.grant(claim("a", "w").count(1));
        t.ok(reclaim_unconfirmed(&a));
        if agent {
            t.ok(confirm("a", a.token, a.version.0));
            assert_eq!(t.get("a").phase(), Phase::Bound, "it still has its port");
        } else {
            let shown = t.refused(confirm("a", a.token, a.version.0)).to_string();
            let expected =
                "there is no allocation a; it was reclaimed: not confirmed within 10m (worker w";
            assert!(shown.starts_with(expected), "{shown}");
        }
    }
}

#[test]
fn evidence_after_a_reboot_frees_earlier_allocations() {
    let mut t = Table::with_agent(40003);
    t.bound(claim("bound", "w").count(1));
    t.lingering(claim("lingering", "w").count(1));
    t.change_agent("w", booted("b2"));
    for name in ["bound", "lingering"] {
        let held = t.get(name).clone();
        assert!(held.version < t.worker("w").booted);
        let old = reclaim(&held, gone(booted("b1"), t.state.revision));
        assert!(matches!(t.refused(old), Refusal::NotProven { .. }), "the agent of the old boot");
        t.ok(reclaim(&held, gone(booted("b2"), t.state.revision)));
    }
}

/// The instance of a reserved allocation may start after the reboot. So a reboot does not shorten
/// the time to confirm.
#[test]
fn reserved_allocation_keeps_its_deadline_after_a_reboot() {
    let mut t = Table::with_agent(40003);
    t.grant(claim("a", "w").count(1));
    t.change_agent("w", booted("b2"));
    let seen = |t: &Table| reclaim(t.get("a"), gone(booted("b2"), t.state.revision));
    let early = seen(&t);
    assert_eq!(objection(t.refused(early)), "its holder may still be starting");
    t.ok(reclaim_unconfirmed(&t.get("a").clone()));
    let late = seen(&t);
    t.ok(late);
}

#[test]
fn time_limit_lets_evidence_end_the_reserved_gpus_of_a_unix_user() {
    for (caller, elapsed_ms, is_reclaimed) in
        [("unix:ann", 60_000, true), ("unix:ann", 1000, false), ("scheduler", 60_000, false)]
    {
        let mut t = Table::with_agent(40003);
        let options = crate::RequestOptions { time: Some(Millis(60_000)), ..Default::default() };
        t.apply_from(&origin_of(caller), submit(&[claim("a", "w").gpu_gib(1, 1)], options))
            .unwrap();
        for _ in 0..3 {
            t.ok(tick(&t.state, elapsed_ms));
        }

        let reclaimed = t.apply(reclaim_gone(&t, "a"));
        assert_eq!(reclaimed.is_ok(), is_reclaimed, "{caller}: {reclaimed:?}");
    }
}
