//! Tests of placement: the choice of a worker for a claim with a selector.

use super::*;
use crate::state::free_index::STALE_SCOPES_MAX;

/// A table with the workers `w0`, `w1` and so on, which have these numbers of ports. For example,
/// `w1` has the labels `n=1` and `parity=odd`.
fn fleet(ports: &[u16]) -> Table {
    let mut t = Table::default();
    for (i, count) in ports.iter().enumerate() {
        let parity = if i % 2 == 0 { "even" } else { "odd" };
        let labelled = |s: &mut WorkerSpec| {
            s.labels = labels(&[("n", &i.to_string()), ("parity", parity)]);
        };
        let span = ("service", 40000, 40000 + count - 1);
        t.ok(register(&format!("w{i}"), with(spec(&[span], &[]), labelled)));
    }
    t
}

/// Grants a claim for one port, and returns the chosen worker. Each claim is a service of its own,
/// so only the free ports count.
fn place(t: &mut Table, name: &str, selector: &str, policy: Policy) -> String {
    let asked = claim(name, "any").count(1).select(selector, policy);
    t.grant(Claim { labels: labels(&[("app", name)]), ..asked }).worker.to_string()
}

/// The fields of [`Shortage::OnSelection`] in a refusal.
fn selection(refusal: Refusal) -> (u64, u64, u64, Vec<(LackKind, u64)>) {
    match refusal {
        Refusal::NothingFits {
            shortage: Shortage::OnSelection { looked_at, candidates, not_ready, reasons, .. },
            ..
        } => (looked_at, candidates, not_ready, reasons),
        Refusal::NothingFits { name, shortage: Shortage::Unfinished { found, .. } } => {
            selection(Refusal::NothingFits { name, shortage: *found })
        }
        other => panic!("refused for another reason: {other}"),
    }
}

#[test]
fn binpack_selects_the_fullest_worker_and_spread_the_emptiest() {
    let mut t = fleet(&[3, 2, 2, 3]);
    assert_eq!(place(&mut t, "a", "", Policy::Binpack), "w1");
    assert_eq!(place(&mut t, "b", "", Policy::Binpack), "w1", "it has one free port less now");
    assert_eq!(place(&mut t, "c", "", Policy::Binpack), "w2", "w1 is full");
    assert_eq!(place(&mut t, "d", "", Policy::Spread), "w0");
    assert_eq!(place(&mut t, "e", "", Policy::Spread), "w3");
    assert_eq!(place(&mut t, "f", "", Policy::Spread), "w0", "free ports: 2, 0, 1 and 2");
}

#[test]
fn worker_must_match_every_term_of_the_selector() {
    let mut t = fleet(&[9, 9, 9, 9]);
    let mut at = |i: usize, selector| place(&mut t, &format!("i{i}"), selector, Policy::Binpack);
    for (i, (selector, expected)) in [
        ("n=2", "w2"),
        ("n!=0,n!=1,n!=2", "w3"),
        ("n in (1,3),n!=1", "w3"),
        ("n notin (0,2),parity=odd,n!=3", "w1"),
        ("parity,n=0", "w0"),
        ("!nope,n=1", "w1"),
        ("parity in (odd,even),n in (0)", "w0"),
    ]
    .into_iter()
    .enumerate()
    {
        assert_eq!(at(i, selector), expected, "{selector}");
    }
    let none = claim("z", "any").count(1).select("!parity", Policy::Binpack);
    let (looked_at, candidates, _, reasons) = selection(t.refused(allocate(&[none])));
    assert_eq!((looked_at, candidates, reasons), (4, 4, vec![(LackKind::Labels, 4)]));
}

#[test]
fn workers_with_different_label_values_are_ordered_together() {
    let mut t = fleet(&[5, 1, 3, 2, 4]);
    let order: Vec<_> =
        (0..6).map(|i| place(&mut t, &format!("i{i}"), "n in (0,2,4)", Policy::Spread)).collect();
    assert_eq!(order, ["w0", "w0", "w4", "w0", "w2", "w4"]);
}

#[test]
fn search_covers_only_workers_with_the_selected_label() {
    let mut t = fleet(&[1; 20]);
    let asked = claim("a", "any").count(2).select("n in (3,4),parity=even", Policy::Binpack);
    let (looked_at, candidates, _, reasons) = selection(t.refused(allocate(&[asked])));
    assert_eq!((looked_at, candidates), (2, 2), "2 workers match n, and 10 match parity");
    assert_eq!(reasons, [(LackKind::Labels, 1), (LackKind::Ports, 1)]);
    let unknown = claim("a", "any").count(1).select("n=77", Policy::Binpack);
    let refusal = t.refused(allocate(&[unknown]));
    assert!(refusal.to_string().ends_with("no ready worker matches the selector"));
}

#[test]
fn refusal_counts_workers_by_missing_resource() {
    let mut t = fleet(&[1, 4, 4, 2]);
    t.ok(phase("w3", WorkerPhase::Cordoned));
    t.ok(quarantine("w1", &[40001, 40002]));
    let asked = claim("a", "any").contiguous(3).count(1).gpu_gib(1, 1).select("", Policy::Spread);
    let refusal = t.refused(allocate(&[asked]));
    assert!(
        refusal.to_string().contains(
            "3 workers were tried: too few free ports on 2, too few suitable GPUs on 1; 1 worker \
             of the cluster is not ready; worker w1 has 2 free ports in range service; 3 requested"
        ),
        "{refusal}"
    );
}

#[test]
fn gpu_claims_are_placed_by_free_memory_or_idle_gpus() {
    let mut t = Table::default();
    for (name, gib) in [("a", &[24, 24][..]), ("b", &[48]), ("c", &[]), ("d", &[8, 8, 8])] {
        t.ok(register(name, spec(&[("s", 1, 9)], gib)));
    }
    let mut at = |name: &str, asked: Claim, policy| {
        t.grant(with(asked, |c| c.name = instance(name)).select("", policy)).worker.to_string()
    };
    let memory = |gib| claim("x", "any").gpu_gib(1, gib);
    assert_eq!(at("1", memory(4), Policy::Binpack), "d", "d has the smallest free GPU");
    assert_eq!(at("2", memory(4), Policy::Spread), "a", "b has fewer idle GPUs");
    assert_eq!(at("3", memory(20), Policy::Binpack), "a", "its GPU 0 is shared already");
    let alone = |n| claim("x", "any").gpus_alone(n);
    assert_eq!(at("4", alone(1), Policy::Binpack), "a", "a has one idle GPU, d has two");
    assert_eq!(at("5", alone(2), Policy::Binpack), "d");
    assert_eq!(at("7", alone(1), Policy::Binpack), "b");
    let (looked_at, candidates, _, reasons) = selection(
        t.refused(allocate(&[claim("6", "any").gpus_alone(1).select("", Policy::Spread)])),
    );
    assert_eq!((looked_at, candidates), (4, 4), "workers without GPUs are counted too");
    assert_eq!(reasons, [(LackKind::Gpus, 3), (LackKind::GpuBusy, 1)]);
}

/// If no worker fits, the search ends after a fixed number of workers. The refusal counts these
/// workers by the resource that they lack. The test counts workers instead of measuring the time.
#[test]
fn search_examines_a_limited_number_of_workers() {
    let limit = limits::PLACEMENT_CANDIDATES_MAX as u64;
    let mut state = State::default();
    for i in 0..2000 {
        let span = ("service", 1, 2);
        let (applied, _) =
            apply(&mut state, &ORIGIN, &register(&format!("w{i}"), spec(&[span], &[8])));
        applied.outcome.unwrap();
    }
    check_invariants(&state).unwrap();
    for (asked, kind) in [
        (claim("a", "any").contiguous(2).specific(1), LackKind::Ports),
        (claim("a", "any").specific(1).gpu_gib(2, 1), LackKind::Gpus),
        (claim("a", "any").specific(9), LackKind::PortTaken),
        (claim("a", "any").count(1).select("zone=a", Policy::Spread), LackKind::Labels),
        (claim("a", "any").count(1).select("zone", Policy::Spread), LackKind::Labels),
    ] {
        for policy in [Policy::Binpack, Policy::Spread] {
            let mut asked = asked.clone();
            asked.placement = match asked.placement {
                Placement::Select { selector, .. } => Placement::Select { selector, policy },
                _ => Placement::Select { selector: Selector::default(), policy },
            };
            let (applied, _) = apply(&mut state, &ORIGIN, &allocate(&[asked]));
            let (looked_at, _, _, reasons) = selection(applied.outcome.unwrap_err());
            let expected = if reasons.is_empty() { 0 } else { limit };
            assert_eq!(looked_at, expected, "{kind:?}");
            assert_eq!(reasons.iter().map(|(_, n)| n).sum::<u64>(), looked_at, "one per worker");
            assert!(reasons.iter().all(|(k, _)| *k == kind), "{reasons:?}");
        }
    }
}

/// The search can end before it reaches the only worker on which the claim fits. The refusal must
/// then describe the workers that were examined.
#[test]
fn refusal_counts_only_the_examined_workers() {
    let limit = limits::PLACEMENT_CANDIDATES_MAX;
    let mut state = State::default();
    let mut add = |name: String, first: u16, last: u16| {
        let (applied, _) =
            apply(&mut state, &ORIGIN, &register(&name, spec(&[("s", first, last)], &[])));
        applied.outcome.unwrap();
    };
    (0..limit).for_each(|i| add(format!("full{i}"), 1, 2));
    add("roomy".into(), 5, 9);
    let asked = |policy| claim("a", "any").specific(5).select("", policy);
    let (applied, _) = apply(&mut state, &ORIGIN, &allocate(&[asked(Policy::Binpack)]));
    let refusal = applied.outcome.unwrap_err();
    assert!(refusal.to_string().contains("limit of 1024 workers, so the request may still fit"));
    let (looked_at, candidates, _, reasons) = selection(refusal);
    assert_eq!((looked_at, candidates), (limit as u64, limit as u64 + 1));
    assert_eq!(reasons, [(LackKind::PortTaken, limit as u64)]);
    let (applied, _) = apply(&mut state, &ORIGIN, &allocate(&[asked(Policy::Spread)]));
    applied.outcome.unwrap();
}

/// The spec of a worker that is in two scopes of the index: all workers, and the workers with the
/// label `zone=a`.
fn three_ports_in_a_zone() -> WorkerSpec {
    with(spec(&[("service", 1, 3)], &[]), |s| s.labels = labels(&[("zone", "a")]))
}

/// No rule has to refresh the index before it reads it, and a read does not hide a later change.
#[test]
fn index_of_free_capacity_is_current_without_a_refresh() {
    let mut table = fleet(&[4, 4]);
    let check = |table: &Table| {
        assert_eq!(table.state.workers_by_free(), rebuilt(&table.state).unwrap().workers_by_free());
    };

    let first = table.grant(claim("a", "w0").count(1));
    check(&table);
    table.ok(release("a", first.token));
    check(&table);
    table.ok(phase("w0", WorkerPhase::Cordoned));
    check(&table);

    table.grant(claim("b", "w1").count(1));
    check(&table);
    table.grant(claim("c", "any").count(1).select("", Policy::Binpack));
    check(&table);
}

/// A claim that names its worker does not update the index of free capacity, but marks the worker
/// as stale. A selection must be correct even after such claims on more workers than can be stale.
#[test]
fn selection_is_correct_after_changes_on_more_workers_than_can_be_stale() {
    let workers = STALE_SCOPES_MAX as u64 / 2 + 200;
    let name = |i: u64| format!("w{i:04}");
    let mut state = State::default();
    let mut ok = |command: &Command| {
        let (applied, _) = apply(&mut state, &ORIGIN, command);
        let outcome = applied.outcome.unwrap();
        assert!(state.indexes.free.stale_scopes() <= STALE_SCOPES_MAX);
        (outcome, state.clone())
    };
    for i in 0..workers {
        ok(&register(&name(i), three_ports_in_a_zone()));
    }
    // Every worker grants two of its three ports, and the last worker gets one of them back. So the
    // first worker is the fullest one, and the last worker is the emptiest one.
    let mut last = None;
    for (round, i) in (0..2).flat_map(|round| (0..workers).rev().map(move |i| (round, i))) {
        let (outcome, _) = ok(&allocate(&[claim(&format!("a{round}-{i}"), &name(i)).count(1)]));
        let Outcome::Allocated { allocations, .. } = outcome else { panic!("granted") };
        last = (i == workers - 1).then(|| allocations[0].clone()).or(last);
    }
    let last = last.unwrap();
    let release = ReleaseFacts::by_holder(last.token);
    let (_, state) = ok(&Command::Release { name: last.name().clone(), facts: release });
    assert!(state.indexes.free.stale_scopes() > 0, "no selection has refreshed the index");
    check_invariants(&state).unwrap();
    let at = |policy| {
        let asked = claim("selected", "any").count(1).select("zone=a", policy);
        let (applied, _) = apply(&mut state.clone(), &ORIGIN, &allocate(&[asked]));
        let Ok(Outcome::Allocated { allocations, .. }) = applied.outcome else { panic!("granted") };
        allocations[0].worker.to_string()
    };
    assert_eq!(at(Policy::Binpack), name(0));
    assert_eq!(at(Policy::Spread), name(workers - 1));
}

/// Workers whose capacity has changed permanently stay stale until the index is refreshed. Without
/// a refresh, they would fill the limited number of stale workers, and every later change would
/// cost an immediate update of the index.
#[test]
fn permanently_changed_workers_do_not_stay_stale() {
    // Each worker is in two scopes, so only a third of the workers can be stale at the same time.
    let workers = 3 * STALE_SCOPES_MAX as u64 / 2;
    let name = |i: u64| format!("w{i:04}");
    let mut state = State::default();
    let mut ok = |command: &Command| {
        let (applied, _) = apply(&mut state, &ORIGIN, command);
        (applied.outcome.unwrap(), state.indexes.free.immediate_moves())
    };
    for i in 0..workers {
        ok(&register(&name(i), three_ports_in_a_zone()));
    }
    for i in 0..workers {
        ok(&allocate(&[claim(&format!("held{i}"), &name(i)).count(1)]));
    }
    let moved: Vec<_> = (0..workers)
        .map(|i| {
            let (outcome, _) = ok(&allocate(&[claim("soon", &name(i)).count(1).uid(&name(i))]));
            let Outcome::Allocated { allocations, .. } = outcome else { panic!("granted") };
            let (name, token) = (allocations[0].name().clone(), allocations[0].token);
            ok(&Command::Release { name, facts: ReleaseFacts::by_holder(token) }).1
        })
        .collect();
    let (most, last) = (moved.iter().max().unwrap(), moved.iter().rposition(|moved| *moved > 0));
    assert!(*most > workers as usize, "updates are immediate until the refresh");
    assert!(last.unwrap() < workers as usize * 3 / 4, "{last:?}");
    check_invariants(&state).unwrap();
}
