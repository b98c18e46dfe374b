//! Tests of ports that are out of use: quarantined ports, and the closing ports of released
//! allocations.

use super::life::swapped;
use super::*;

#[test]
fn quarantine_and_lift_are_idempotent() {
    let mut t = Table::with_ports(40003);
    t.ok(quarantine("w", &[40000, 40000, 40002]));
    assert_eq!(t.worker("w").pools[0].quarantined_count(), 2);
    t.noop(quarantine("w", &[40000]));
    assert_eq!(numbers(&t.grant(claim("a", "w").count(2))), [40001, 40003]);
    t.ok(lift("w", &[40000, 40001]));
    t.noop(lift("w", &[40000, 40001]));
    assert_eq!(numbers(&t.grant(claim("b", "w").count(1))), [40000]);
}

#[test]
fn quarantine_of_a_held_or_unmanaged_port_is_refused() {
    let mut t = Table::default();
    t.ok(register("w", with(spec(&[("s", 10, 20)], &[]), |s| s.reserved = [port(20)].into())));
    t.grant(claim("a", "w").specific(11));
    for (numbers, words) in [
        (&[10, 11][..], "port 11 of worker w is held by a"),
        (&[20], "port 20 of worker w is reserved"),
        (&[21], "port 21 of worker w is in none of the worker's ranges"),
    ] {
        assert_eq!(t.refused(quarantine("w", numbers)).to_string(), words);
    }
    assert!(t.refused(lift("w", &[21])).to_string().contains("in none of"));
    assert_eq!(t.refused(quarantine("x", &[1])), Refusal::NoWorker(worker("x")));
    assert_eq!(t.refused(lift("x", &[1])), Refusal::NoWorker(worker("x")));
}

/// Field failure nomad-1728: a port was granted that the host already used. Here such a port is
/// quarantined, and neither a counted nor a specific request gets it.
#[test]
fn quarantined_port_is_never_granted() {
    let mut t = Table::with_ports(40002);
    t.ok(quarantine("w", &[40001]));
    let shown = t.refused(allocate(&[claim("a", "w").specific(40001)])).to_string();
    assert!(shown.ends_with("port 40001, which is quarantined (sshd)"), "{shown}");
    assert!(matches!(
        lack(t.refused(allocate(&[claim("a", "w").contiguous(2)]))),
        Lack::Contiguous { longest: 1, .. }
    ));
    assert_eq!(numbers(&t.grant(claim("a", "w").count(2))), [40000, 40002]);
    let shown = t.refused(allocate(&[claim("b", "w").count(1)])).to_string();
    assert!(shown.contains("(2 held by a; 1 quarantined; 0 reserved)"), "{shown}");
}

/// The source of a port's quarantine, and the revision at which the quarantine began.
fn source(t: &Table, number: u16) -> Option<(Source, Revision)> {
    let mut all = t.worker("w").pools.iter().flat_map(Pool::quarantines);
    all.find(|(n, _)| *n == number).map(|(_, quarantine)| (quarantine.source, quarantine.since))
}

/// Replaces the ranges and the reserved ports of `w`.
fn set_ranges(spans: &[(&str, u16, u16)], reserved: &[u16]) -> Command {
    let reserved = reserved.iter().map(|n| port(*n)).collect();
    update(
        "w",
        WorkerPatch { ranges: Some(ranges(spans)), reserved: Some(reserved), ..Default::default() },
    )
}

/// An update can remove a port from its range or reserve it, and a later update can undo this. The
/// port then has its last state again.
#[test]
fn port_that_returns_to_a_range_has_its_last_state() {
    let whole = [("service", 40000, 40005)];
    for (spans, reserved) in [
        (&[("service", 40000, 40002)][..], &[][..]),
        (&whole[..], &[40003, 40004][..]),
        (&[][..], &[][..]),
        (&[("other", 40000, 40003)], &[40003]),
    ] {
        let mut t = Table::with_ports(40005);
        let a = t.grant(claim("a", "w").specific(40004));
        t.ok(release("a", a.token));
        t.ok(quarantine("w", &[40003]));
        let kept = source(&t, 40003);
        t.ok(set_ranges(spans, reserved));
        assert_eq!(source(&t, 40003), None, "the port is reserved or in no range");
        t.ok(set_ranges(&whole, &[]));
        assert_eq!(source(&t, 40003), kept);
        assert!(t.worker("w").past.is_empty());
        assert_eq!(
            numbers(&t.grant(claim("b", "w").count(5))),
            [40000, 40001, 40002, 40005, 40004]
        );
    }
}

/// A faulty client may report a conflict on every port that it gets. Without a limit, this would
/// quarantine all ports of the worker.
#[test]
fn conflict_reports_cannot_quarantine_a_whole_range() {
    let mut t = Table::with_ports(40063);
    for name in ["a", "b", "c"] {
        t.grant(claim(name, "w").count(1));
        for _ in 0..limits::SWAPS_MAX {
            let held = t.get(name).clone();
            let number = numbers(&held)[0];
            t.ok(report(name, held.token, 0, number));
            assert_ne!(numbers(t.get(name)), [number], "the port is still replaced");
        }
        let quarantined = t.worker("w").pools[0].quarantined_count();
        let most = limits::CONFLICTS_PER_ALLOCATION_MAX;
        assert_eq!(
            quarantined,
            if name == "a" { most } else { 64 / limits::CONFLICTS_PER_RANGE_DIVISOR }
        );
    }
}

#[test]
fn quarantine_records_its_source_and_revision() {
    let mut t = Table::with_agent(40009);
    let a = t.grant(claim("a", "w").count(1));
    for (command, number, expected) in [
        (quarantine("w", &[40007]), 40007, Source::Operator),
        (observe("w", &[40008]), 40008, Source::Observed),
        (report("a", a.token, 0, 40000), 40000, Source::Conflict),
    ] {
        t.ok(command);
        assert_eq!(source(&t, number), Some((expected, t.state.revision)));
    }
}

#[test]
fn agent_reports_do_not_change_an_operator_quarantine() {
    let mut t = Table::with_agent(40009);
    t.ok(quarantine("w", &[40001]));
    let kept = source(&t, 40001);
    t.noop(observe("w", &[40001]));
    t.noop(clear("w", &[40001], t.state.revision));
    assert_eq!(source(&t, 40001), kept);
    t.ok(lift("w", &[40001]));
    assert_eq!(source(&t, 40001), None);
}

#[test]
fn operator_can_replace_an_observed_quarantine() {
    let mut t = Table::with_agent(40009);
    let a = t.grant(claim("a", "w").count(1));
    t.ok(report("a", a.token, 0, 40000));
    t.ok(observe("w", &[40005]));
    t.ok(quarantine("w", &[40000, 40005]));
    for number in [40000, 40005] {
        assert_eq!(source(&t, number), Some((Source::Operator, t.state.revision)));
    }
    assert_eq!(t.worker("w").pools[0].free_count(), 7);
    t.noop(clear("w", &[40000, 40005], t.state.revision));
}

#[test]
fn repeated_observation_keeps_the_first_quarantine() {
    let mut t = Table::with_agent(40009);
    t.ok(observe("w", &[40005]));
    let first = source(&t, 40005);
    t.noop(observe("w", &[40005]));
    assert_eq!(source(&t, 40005), first);
}

#[test]
fn outdated_report_does_not_lift_a_quarantine() {
    let mut t = Table::with_agent(40009);
    let a = t.grant(claim("a", "w").count(1));
    t.ok(observe("w", &[40005]));
    t.ok(report("a", a.token, 0, 40000));
    let reported = t.state.revision;
    t.ok(clear("w", &[40000, 40005], Revision(reported.0 - 1)));
    assert_eq!((source(&t, 40005), source(&t, 40000).is_some()), (None, true));
    t.ok(clear("w", &[40000], reported));
    assert_eq!(source(&t, 40000), None);
}

#[test]
fn report_of_a_future_revision_does_not_lift_a_quarantine() {
    let mut t = Table::with_agent(40009);
    t.ok(observe("w", &[40005]));
    t.noop(clear("w", &[40005], Revision(t.state.revision.0 + 1)));
}

/// Field failure nomad-24904: a port was granted while its last holder was still shutting down.
#[test]
fn released_port_is_free_once_the_agent_has_seen_it_closed() {
    let mut t = Table::with_agent(40001);
    let a = t.grant(claim("a", "w").count(2));
    t.ok(release("a", a.token));
    let released = t.state.revision;
    for next in
        [claim("b", "w").count(1), claim("b", "w").specific(40000), claim("b", "w").contiguous(2)]
    {
        let Refusal::NothingFits { shortage, .. } = t.refused(allocate(&[next])) else { panic!() };
        assert!(shortage.is_temporary(), "{shortage}");
    }
    t.noop(clear("w", &[40000, 40001], Revision(released.0 - 1)));
    t.ok(clear("w", &[40001], released));
    // A second copy of the same evidence does not end the time for which the port is kept.
    t.noop(clear("w", &[40001], released));
    t.ok(clear("w", &[40001], t.state.revision));
    assert_eq!(numbers(&t.grant(claim("b", "w").count(1))), [40001]);
    // An operator can free a closing port without the agent.
    t.ok(lift("w", &[40000]));
    assert_eq!(numbers(&t.grant(claim("c", "w").count(1))), [40000]);
}

#[test]
fn port_that_its_holder_has_seen_closed_is_free_at_once() {
    let mut t = Table::with_agent(40000);
    let a = t.grant(claim("a", "w").count(1));
    t.ok(release_closed("a", a.token));
    let exited = t.grant(claim("exited", "w").count(1));
    t.ok(release_exited("exited", exited.token, 1));
    t.grant(claim("b", "w").count(1));
}

/// The agent does not look at ports outside of the ranges. So its last sample says nothing about a
/// port that has just come back.
#[test]
fn closing_port_that_returns_to_its_range_needs_a_new_sample() {
    let mut t = Table::with_agent(40001);
    let a = t.grant(claim("a", "w").count(2));
    t.ok(release("a", a.token));
    let set = |last| {
        update(
            "w",
            WorkerPatch { ranges: Some(ranges(&[("service", 40000, last)])), ..Default::default() },
        )
    };
    t.ok(set(40000));
    t.ok(set(40001));
    let pool = &t.worker("w").pools[0];
    assert!(pool.closing_since(40000) < pool.closing_since(40001));
    assert_eq!(pool.closing_since(40001), Some(t.state.revision));
}

#[test]
fn shortage_is_temporary_only_if_closing_ports_are_enough() {
    let mut t = Table::with_agent(40002);
    let a = t.grant(claim("a", "w").count(1));
    let b = t.grant(claim("b", "w").count(1).gpus_alone(1));
    t.grant(claim("c", "w").count(1));
    t.ok(release("a", a.token));
    let shortage = |t: &mut Table, claim: Claim| match t.refused(allocate(&[claim])) {
        Refusal::NothingFits { shortage, .. } => shortage,
        other => panic!("{other}"),
    };
    let any = |name| claim(name, "w").select("", Policy::Binpack);
    for (claim, passes) in [
        (claim("d", "w").count(1), true),
        (any("d").count(1), true),
        (claim("d", "w").count(2), false),
        (any("d").count(2), false),
        (claim("d", "w").specific(40002), false),
        (claim("d", "w").contiguous(2), false),
        (claim("d", "w").count(1).gpus_alone(1), false),
    ] {
        let shortage = shortage(&mut t, claim);
        assert_eq!(shortage.is_temporary(), passes, "{shortage}");
    }
    t.ok(release("b", b.token));
    assert!(shortage(&mut t, claim("d", "w").contiguous(2)).is_temporary());
}

/// A conflict replaces all contiguous ports. The instance may still use the old ports, so they are
/// closing.
#[test]
fn ports_of_a_replaced_band_are_closing() {
    let mut t = Table::with_agent(40003);
    let a = t.grant(claim("a", "w").contiguous(3));
    assert_eq!(numbers(&swapped(t.ok(report("a", a.token, 0, 40000)))), [40001, 40002, 40003]);
    assert_eq!(t.worker("w").pools[0].closing_count(), 0);
    let mut t = Table::with_agent(40005);
    let a = t.grant(claim("a", "w").contiguous(3));
    assert_eq!(numbers(&swapped(t.ok(report("a", a.token, 0, 40001)))), [40002, 40003, 40004]);
    let pool = &t.worker("w").pools[0];
    let closing: Vec<_> = pool.closing().map(|(number, _)| number).collect();
    assert_eq!((closing, pool.free_count()), (vec![40000], 1));
}

/// A port can be granted after the agent's sample. It is not quarantined then, because its holder
/// notices a conflict itself.
#[test]
fn observation_skips_held_and_reserved_ports() {
    let mut t = Table::default();
    t.ok(register("w", with(spec(&[("s", 10, 20)], &[]), |s| s.reserved = [port(20)].into())));
    t.grant(claim("a", "w").specific(11));
    t.ok(observe("w", &[10, 11, 20]));
    assert!(source(&t, 10).is_some());
    assert_eq!((source(&t, 11), source(&t, 20)), (None, None));
    assert!(t.is_held("a"));
    let refusal = t.refused(observe("w", &[10, 21])).to_string();
    assert_eq!(refusal, "port 21 of worker w is in none of the worker's ranges");
}
