//! Tests of snapshots and digests: the records of a snapshot lead to the same table, and corrupt
//! records are rejected.

use std::sync::Arc;

use super::*;

/// A table with every kind of record that a snapshot can contain.
fn busy() -> Table {
    let mut t = Table::default();
    let labelled = |s: &mut WorkerSpec| {
        s.labels = labels(&[("zone", "a")]);
        s.reserved = [port(40004)].into();
        s.identity = Some(booted("b1"));
    };
    t.ok(register(
        "w",
        with(spec(&[("s", 40000, 40009), ("r", 41000, 41003)], &[24, 24]), labelled),
    ));
    t.ok(register("x", with(spec(&[], &[8]), |s| s.gpus[0].uuid = "GPU-x".into())));
    let elsewhere = WorkerIdentity { namespace: 8, ..booted("b1") };
    t.ok(register("y", with(spec(&[], &[]), |s| s.identity = Some(elsewhere))));
    let lease = t.lease();
    let a = t.grant(
        claim("a", "w").count(2).ask(Some("r"), Ports::Contiguous(2)).gpu_gib(1, 4).on(lease),
    );
    t.grant(claim("b", "w").specific(40008).gpus_alone(1));
    let gone = t.grant(claim("c", "w").count(2));
    t.ok(release_closed("c", gone.token));
    t.ok(report("a", a.token, 0, 40000));
    t.ok(quarantine("w", &[40009]));
    t.ok(observe("w", &[41002]));
    let d = t.grant(claim("d", "w").count(1));
    t.ok(confirm_with("d", d.token, 0, process("b1", 7), Some(lease)));
    t.lingering(claim("l", "w").count(1));
    t.grant(claim("out", "w").count(1));
    t.ok(force("out", "stuck"));
    let late = t.grant(claim("late", "x").gpu_gib(1, 1));
    t.ok(reclaim_unconfirmed(&late));
    t.ok(phase("x", WorkerPhase::Draining));
    t.ok(lose("y"));
    t
}

#[test]
fn rebuilt_table_is_equal_and_behaves_in_the_same_way() {
    let mut t = busy();
    let mut copy = rebuilt(&t.state).unwrap();
    assert_eq!(copy, t.state);
    let lease = t.get("a").lease().unwrap();
    for next in [allocate(&[claim("n", "w").count(1)]), expire(lease), find("y")] {
        let applied = apply(&mut copy, &ORIGIN, &next);
        assert_eq!(applied.0.outcome, t.apply(next));
        assert_eq!(digest(&copy), digest(&t.state));
    }
}

/// Rebuilds the table of [`busy`] after `spoil` has corrupted its records.
fn damaged(spoil: impl Fn(&mut Parts)) -> Result<State, String> {
    with(Parts::of(&busy().state), spoil).restore()
}

impl Parts {
    fn worker(&mut self, name: &str) -> &mut WorkerRecord {
        self.workers.iter_mut().find(|w| w.name == worker(name)).unwrap()
    }

    fn allocation(&mut self, name: &str) -> &mut Allocation {
        self.allocations.iter_mut().find(|a| *a.name() == instance(name)).unwrap()
    }
}

fn lease_record(id: u64) -> LeaseRecord {
    LeaseRecord { id: LeaseId(id), ttl: Millis(1_000), owner: None }
}

fn with_claim(a: &mut Allocation, change: impl FnOnce(&mut Claim)) {
    a.claim = with(Claim::clone(&a.claim), change).into();
}

#[test]
fn damaged_allocation_is_rejected() {
    damaged(|_| {}).unwrap();
    type Spoil = fn(&mut Allocation);
    let spoilt: [(&str, Spoil); 25] = [
        ("the same port twice", |a| a.ports[1].number = a.ports[0].number),
        ("port of another range", |a| a.ports[0].range = range("r")),
        ("port outside all ranges", |a| a.ports[0].number = 7),
        ("reserved port", |a| a.ports[0].number = 40004),
        ("quarantined port", |a| a.ports[0].number = 40009),
        ("one port too many", |a| {
            let extra = HeldPort { request: 99, number: 41003, ..a.ports[2].clone() };
            a.ports.push(extra);
        }),
        ("one port too few", |a| drop(a.ports.pop())),
        ("ports out of order", |a| a.ports.swap(0, 2)),
        ("contiguous ports with a gap", |a| a.ports[3].number = 41003),
        ("the same GPU twice", |a| {
            a.gpus = [&a.gpus, [a.gpus[0].clone()].as_slice()].concat().into();
        }),
        ("missing GPU", |a| a.gpus[0].index = 9),
        ("more memory than requested", |a| a.gpus[0].memory_bytes += 1),
        ("too much memory", |a| a.gpus[0].memory_bytes = 30 * GIB),
        ("missing worker", |a| a.worker = worker("nope")),
        ("a token from the future", |a| a.token = Token(99)),
        ("a token older than its worker", |a| a.token = Token(1)),
        ("a version from the future", |a| a.version = Revision(99)),
        ("a version without a change", |a| a.last_change = None),
        ("a change from the future", |a| {
            let from = a.version;
            a.last_change = Some(LastChange { from, kind: ChangeKind::Confirmed });
        }),
        ("the name of another allocation", |a| with_claim(a, |c| c.name = instance("b"))),
        ("an invalid claim", |a| with_claim(a, |c| c.ports[0].ports = Ports::Count(0))),
        ("no time to confirm", |a| a.grant.confirm_within = Millis(0)),
        ("more swaps than allowed", |a| a.conflicts.swaps = limits::SWAPS_MAX + 1),
        ("a missing lease", |a| a.lifecycle = a.lifecycle.with_lease(Some(LeaseId(2)))),
        ("a gang from the future", |a| a.grant.gang = Revision(99)),
    ];
    for (what, change) in spoilt {
        assert!(damaged(|parts| change(parts.allocation("a"))).is_err(), "{what}");
    }
}

#[test]
fn damage_in_other_records_is_rejected() {
    type Spoil = fn(&mut Parts);
    let spoilt: [(&str, Spoil); 27] = [
        ("a feature level that is too old", |p| p.header.feature_level = FEATURE_LEVEL_MIN - 1),
        ("a feature level of another build", |p| p.header.feature_level = FEATURE_LEVEL + 1),
        ("an even size", |p| {
            p.header.sizing = Some(Sizing { voters: 2, replace_after: Millis(0) })
        }),
        ("the highest possible revision", |p| p.header.revision = Revision(u64::MAX)),
        ("a revision below its records", |p| p.header.revision = Revision(5)),
        ("an invalid handle", |p| {
            let confirmation = Confirmation { liveness: process("", 7).map(Arc::new) };
            let d = p.allocation("d");
            d.lifecycle = Lifecycle::Bound { lease: d.lease(), confirmation };
        }),
        ("a change to lingering in phase BOUND", |p| {
            let (d, cause) = (p.allocation("d"), Cause::LeaseEnded);
            let (from, kind) = (Revision(d.token.0), ChangeKind::Lingered { cause });
            d.last_change = Some(LastChange { from, kind });
        }),
        ("lingering without an agent", |p| {
            let w = p.worker("w");
            (Arc::make_mut(&mut w.spec).identity, w.booted) = (None, Revision(0));
        }),
        ("a lease from the future", |p| p.leases.push(lease_record(99))),
        ("a lease with the id 0", |p| p.leases.insert(0, lease_record(0))),
        ("a lease without a time to live", |p| p.leases[0].ttl = Millis(0)),
        ("the same lease twice", |p| p.leases.push(p.leases[0].clone())),
        ("a tombstone of an existing allocation", |p| p.tombstones[0].0 = instance("a")),
        ("a tombstone for a normal release", |p| p.tombstones[0].1.why = ReleaseReason::ByHolder),
        ("a tombstone from the future", |p| p.tombstones[1].1.revision = Revision(99)),
        ("a tombstone before its grant", |p| p.tombstones[1].1.token = Token(98)),
        ("a tombstone out of order", |p| p.tombstones.swap(0, 1)),
        ("the same tombstone twice", |p| p.tombstones.push(p.tombstones[1].clone())),
        ("a worker from the future", |p| p.worker("w").version = Revision(99)),
        ("a worker registered after its change", |p| {
            p.worker("x").created = p.header.revision;
        }),
        ("a boot after the last change", |p| p.worker("w").booted = p.header.revision),
        ("a boot without an agent", |p| p.worker("x").booted = Revision(1)),
        ("an agent without a boot", |p| p.worker("w").booted = Revision(0)),
        ("another phase before READY", |p| p.worker("w").phase_before = WorkerPhase::Draining),
        ("a lost worker that returns to LOST", |p| p.worker("y").phase_before = WorkerPhase::Lost),
        ("a pool is missing", |p| drop(p.worker("w").pools.pop())),
        ("two workers of one namespace", |p| {
            Arc::make_mut(&mut p.worker("y").spec).identity = Some(booted("b1"))
        }),
    ];
    for (what, change) in spoilt {
        assert!(damaged(change).is_err(), "{what}");
    }
}

#[test]
fn damaged_pool_is_rejected() {
    let quarantine = |since: u64| Quarantine {
        reason: String::new(),
        source: Source::Observed,
        since: Revision(since),
    };
    for number in [7, 40004] {
        let spoil = |p: &mut PoolRecord| p.quarantines.push((number, quarantine(1)));
        assert!(damaged(|p| spoil(&mut p.worker("w").pools[0])).is_err(), "{number}");
    }
    for number in [7, 40004, 40009] {
        let spoil = |p: &mut PoolRecord| p.freed.push((p.next_freed - 1, number));
        assert!(damaged(|p| spoil(&mut p.worker("w").pools[0])).is_err(), "{number}");
    }
    type Spoil = fn(&mut PoolRecord);
    let spoilt: [(&str, Spoil); 6] = [
        ("a held port that is closing", |p| p.closing.push((40008, Revision(1)))),
        ("a release in the future", |p| p.closing[0].1 = Revision(99)),
        ("a cursor outside the range", |p| p.cursor = 1),
        ("a counter below its queue", |p| p.next_freed = 1),
        ("the highest possible counter", |p| p.next_freed = u64::MAX),
        ("a quarantine from the future", |p| p.quarantines[0].1.since = Revision(99)),
    ];
    for (what, change) in spoilt {
        assert!(damaged(|p| change(&mut p.worker("w").pools[0])).is_err(), "{what}");
    }
}

#[test]
fn duplicate_record_is_rejected() {
    let error = damaged(|p| p.workers.insert(0, p.workers[0].clone())).unwrap_err();
    assert_eq!(error, r#"the record Worker("w") is repeated or out of order"#);
    let error = damaged(|p| p.allocations.push(p.allocations[0].clone())).unwrap_err();
    assert_eq!(error, r#"the record Allocation("a") is repeated or out of order"#);
}

#[test]
fn missing_record_is_rejected() {
    let records: Vec<_> = busy().state.records().collect();
    for missing in 0..records.len() {
        let mut rest = records.clone();
        let record = rest.remove(missing);
        let mut builder = StateBuilder::default();
        let added = rest.into_iter().try_for_each(|record| builder.add(record));
        assert!(added.and_then(|()| builder.finish()).is_err(), "{record:?}");
    }
}

#[test]
fn different_tables_have_different_digests() {
    let base = busy();
    let mut seen = std::collections::BTreeSet::from([digest(&base.state)]);
    let b = base.get("b").token;
    let (d, lease) = (base.get("d"), base.get("a").lease().unwrap());
    for command in [
        release("b", b),
        confirm("b", b, 0),
        confirm_with("b", b, 0, process("b1", 7), None),
        confirm_with("b", b, 0, process("b1", 8), None),
        confirm_with("b", b, 0, None, Some(lease)),
        attach("b", b, 0, Some(lease)),
        attach("d", d.token, 0, None),
        reclaim(d, gone(booted("b1"), base.state.revision)),
        force("d", "its ports are closed"),
        reclaim_unconfirmed(base.get("b")),
        expire(lease),
        revoke(lease),
        grant_lease(1_000),
        grant_lease(2_000),
        quarantine("w", &[41003]),
        observe("w", &[41003]),
        lift("w", &[40009]),
        lose("w"),
        find("y"),
        phase("y", WorkerPhase::Cordoned),
        reboot("w", WorkerIdentity { cookie: 3, ..booted("b1") }),
        evict("w", "gone"),
        allocate(&[claim("n", "w").count(1)]),
        allocate(&[claim("n", "w").count(1).on(lease)]),
        allocate(&[claim("n", "w").count(1).uid("u2")]),
        register("w2", spec(&[("s", 1, 2)], &[])),
        size(3, false),
        size(5, false),
    ] {
        let mut state = base.state.clone();
        apply(&mut state, &ORIGIN, &command).0.outcome.unwrap();
        assert!(seen.insert(digest(&state)), "{command:?}");
    }
}

/// The test changes the records of a snapshot, because no single command can produce all these
/// reasons.
#[test]
fn digest_depends_on_the_reason_in_a_tombstone() {
    let left = |why: ReleaseReason| {
        digest(&damaged(|parts| parts.tombstones[0].1.why = why.clone()).unwrap())
    };
    let reason = || "gone".to_string();
    let mut seen = std::collections::BTreeSet::from([
        left(ReleaseReason::Forced { reason: reason() }),
        left(ReleaseReason::Forced { reason: String::new() }),
    ]);
    for &cause in Cause::ALL {
        seen.insert(left(ReleaseReason::Reclaimed { cause, reason: reason() }));
    }
    assert_eq!(seen.len(), 2 + Cause::ALL.len());
}

#[test]
fn member_ids_are_stored_permanently() {
    let mut t = busy();
    let (before, revision) = (digest(&t.state), t.state.revision);
    t.state.remember_member(2, "");
    t.state.remember_member(1, "one");
    let pending = digest(&t.state);
    t.state.remember_member(2, "two");
    // An id that is bound to an incarnation keeps it.
    t.state.remember_member(2, "anew");
    t.state.remember_member(1, "");
    assert_eq!(t.state.members().collect::<Vec<_>>(), [(1, "one"), (2, "two")]);
    assert_eq!(t.state.member_incarnation(3), None, "never used");
    assert_eq!(t.state.revision, revision, "a new member is not a change of the table");
    assert!(before != pending && pending != digest(&t.state));
    let copy = rebuilt(&t.state).unwrap();
    assert_eq!(digest(&copy), digest(&t.state));
    assert_eq!(copy, t.state);
}

#[test]
fn damaged_vacancy_is_rejected() {
    let mut table = Table::with_agent(40009);
    let server = Claim { slot: Some(instance("web")), ..claim("web.a", "w").gpus_alone(1) };
    let token = table.grant(server).token;
    table.ok(release("web.a", token));
    assert!(Parts::of(&table.state).restore().unwrap() == table.state);

    fn ended(parts: &mut Parts) -> &mut Allocation {
        Arc::make_mut(&mut parts.vacancies[0].ended)
    }
    type Spoil = fn(&mut Parts);
    let spoilt: [(&str, Spoil); 7] = [
        ("the same vacancy twice", |p| p.vacancies.push(p.vacancies[0].clone())),
        ("a late expiry", |p| p.vacancies[0].until.0 += 1),
        ("no slot", |p| with_claim(ended(p), |claim| claim.slot = None)),
        ("a preemptible holder", |p| ended(p).grant.preemptible = true),
        ("a missing worker", |p| ended(p).worker = worker("x")),
        ("a missing GPU", |p| ended(p).gpus[0].index = 1),
        ("a GPU that is held", |p| p.allocations.push(Allocation::clone(&p.vacancies[0].ended))),
    ];
    for (what, change) in spoilt {
        let mut parts = Parts::of(&table.state);
        change(&mut parts);
        assert!(parts.restore().is_err(), "{what}");
    }
}
