//! Tests of allocation on a named worker: the choice of ports and GPUs, gangs, retried requests,
//! and the texts of refusals.

use super::*;

/// The holder of a name that is taken, and the first field in which the refused request differs.
fn conflict(refusal: Refusal) -> (String, Difference) {
    match refusal {
        Refusal::NameTaken { holder, difference, .. } => (holder.name().to_string(), difference),
        other => panic!("refused for another reason: {other}"),
    }
}

#[test]
fn repeated_request_returns_the_same_allocation() {
    let mut t = Table::with_ports(40003);
    let first = t.grant(claim("a", "w").count(2));
    assert_eq!((first.token.0, first.version), (t.state.revision.0, t.state.revision));
    match t.noop(allocate(&[claim("a", "w").count(2)])) {
        Outcome::Allocated { allocations, repeated: true } => {
            assert_eq!(&*allocations, std::slice::from_ref(&first))
        }
        other => panic!("{other:?}"),
    }
    t.ok(confirm("a", first.token, 0));
    match t.noop(allocate(&[claim("a", "w").count(2)])) {
        Outcome::Allocated { allocations, .. } => assert_eq!(allocations[0].phase(), Phase::Bound),
        other => panic!("{other:?}"),
    }
}

/// Field failure gpustack-1466: a worker started several replicas at the same time, and gave two of
/// them the same port.
#[test]
fn replicas_never_share_a_port() {
    let mut t = Table::with_ports(40009);
    let given: std::collections::BTreeSet<u16> =
        (0..10).map(|i| numbers(&t.grant(claim(&format!("r{i}"), "w").count(1)))[0]).collect();
    assert_eq!(given.len(), 10);
    t.refused(allocate(&[claim("r10", "w").count(1)]));
}

#[test]
fn refusal_of_a_taken_name_shows_the_difference() {
    let mut t = Table::with_ports(40009);
    t.grant(claim("a", "w").count(2));
    let same = || claim("a", "w").count(2);
    for (other, difference) in [
        (same().uid("u2"), Difference::Uid),
        (same().select("", Policy::Binpack), Difference::Placement),
        (same().count(1), Difference::Ports),
        (same().gpu_gib(1, 1), Difference::Gpus),
        (with(same(), |c| c.bound = true), Difference::Bound),
        (with(same(), |c| c.labels = labels(&[("k", "v")])), Difference::Labels),
    ] {
        let refusal = t.refused(allocate(&[other]));
        assert!(refusal.to_string().contains("already allocated on worker w; the request"));
        assert_eq!(conflict(refusal), ("a".into(), difference));
    }
}

#[test]
fn gang_is_granted_completely_or_not_at_all() {
    let mut t = Table::with_ports(40004);
    let before = digest(&t.state);
    let too_many: Vec<_> = (0..3).map(|i| claim(&format!("m{i}"), "w").count(2)).collect();
    let refusal = t.refused(allocate(&too_many));
    assert!(refusal.to_string().starts_with("cannot place m2"), "{refusal}");
    assert_eq!(digest(&t.state), before);
    t.refused(allocate(&[claim("m0", "w").count(1), claim("m1", "x").count(1)]));
    assert_eq!(digest(&t.state), before);
    // The first claim uses the default range, and the second one names it. So both need the same
    // ports.
    let named = with(claim("m1", "w").count(3), |c| c.ports[0].range = Some(range("service")));
    t.refused(allocate(&[claim("m0", "w").count(3), named]));
    assert_eq!(digest(&t.state), before);

    let revision = t.state.revision.0;
    let gang = t.gang(&too_many[..2]);
    assert_eq!(t.state.revision.0, revision + 1, "a gang takes one revision");
    assert_eq!(gang[0].token, gang[1].token);
    assert_eq!(t.events.len(), 2);
}

/// Field failures nomad-9506 and nomad-16410: the ports of one plan were chosen one by one and
/// collided.
#[test]
fn requests_of_one_command_never_share_a_port() {
    let mut t = Table::with_ports(40005);
    let gang = t.gang(&[
        claim("a", "w").count(1).specific(40000).count(1),
        claim("b", "w").count(2).specific(40003),
    ]);
    assert_eq!(numbers(&gang[0]), [40001, 40000, 40002], "in the order of the requests");
    assert_eq!(numbers(&gang[1]), [40004, 40005, 40003]);
    t.refused(allocate(&[claim("c", "w").count(1)]));
}

#[test]
fn repeated_gang_must_match_completely() {
    let mut t = Table::with_ports(40009);
    let claims = [claim("a", "w").count(1), claim("b", "w").count(1)];
    let gang = t.gang(&claims);
    match t.noop(allocate(&claims)) {
        Outcome::Allocated { allocations, repeated: true } => assert_eq!(*allocations, gang),
        other => panic!("{other:?}"),
    }
    let wider = [claims[0].clone(), claims[1].clone(), claim("c", "w").count(1)];
    assert_eq!(conflict(t.refused(allocate(&wider))), ("a".into(), Difference::Gang));
    t.ok(release("a", gang[0].token));
    assert_eq!(
        conflict(t.refused(allocate(&claims))),
        ("b".into(), Difference::Gang),
        "a has ended"
    );
    let renewed = [claims[0].clone().uid("u2"), claims[1].clone()];
    t.grant(renewed[0].clone());
    assert_eq!(
        conflict(t.refused(allocate(&renewed))),
        ("b".into(), Difference::Gang),
        "another grant"
    );
    let mut other_uids = renewed.clone();
    other_uids[1] = other_uids[1].clone().uid("u2");
    assert_eq!(conflict(t.refused(allocate(&other_uids))), ("b".into(), Difference::Uid));
}

/// Field failure gpustack-4312: an engine chose a second port itself, and another instance held it.
/// Here one claim contains all ports of an instance: any ports, contiguous ports, and specific
/// ones.
#[test]
fn claim_can_combine_all_kinds_of_port_requests() {
    let mut t = Table::default();
    t.ok(register("w", spec(&[("service", 40000, 40009), ("ray", 41000, 41009)], &[])));
    let named = |name: &str, range_name: Option<&str>, ports| PortRequest {
        name: Some(PortName::parse(name).unwrap()),
        range: range_name.map(range),
        ports,
    };
    let a = t.grant(with(claim("a", "w"), |c| {
        c.ports = [
            named("http", None, Ports::Count(1)),
            named("dist", Some("ray"), Ports::Contiguous(4)),
            named("metrics", None, Ports::Specific(port(41009), 1)),
            named("debug", Some("service"), Ports::Specific(port(40000), 1)),
        ]
        .into();
    }));
    let shown: Vec<_> = a
        .ports
        .iter()
        .map(|p| format!("{}:{}={}", a.port_name(p).unwrap(), p.range, p.number))
        .collect();
    assert_eq!(
        shown,
        [
            "http:service=40001",
            "dist:ray=41000",
            "dist:ray=41001",
            "dist:ray=41002",
            "dist:ray=41003",
            "metrics:ray=41009",
            "debug:service=40000"
        ]
    );
}

#[test]
fn specific_ports_are_taken_first_and_counted_ones_last() {
    let mut t = Table::with_ports(40005);
    let a = t.grant(claim("a", "w").count(1).contiguous(4).specific(40000));
    assert_eq!(numbers(&a), [40005, 40001, 40002, 40003, 40004, 40000]);
}

/// Field failure gpustack-4063: a freed port was granted to the next caller, so requests for the
/// old instance reached the new one.
#[test]
fn freed_port_is_granted_last() {
    let mut t = Table::with_ports(40002);
    let a = t.grant(claim("a", "w").count(1));
    t.ok(release("a", a.token));
    let mut last = Vec::new();
    for round in 0..6 {
        let name = format!("r{round}");
        let held = t.grant(claim(&name, "w").count(1));
        last.extend(numbers(&held));
        t.ok(release(&name, held.token));
    }
    assert_eq!(last, [40001, 40002, 40000, 40001, 40002, 40000]);
}

#[test]
fn refusal_describes_the_shortage_and_the_holders() {
    let mut t = Table::default();
    let reserved = |s: &mut WorkerSpec| s.reserved = [port(40003)].into();
    t.ok(register("w", with(spec(&[("service", 40000, 40007)], &[24]), reserved)));
    t.ok(register("bare", spec(&[], &[])));
    t.ok(register("small", spec(&[], &[8])));
    t.ok(register("two", spec(&[], &[24, 24])));
    t.grant(claim("c", "two").gpu_gib(1, 20));
    t.grant(claim("a", "w").specific(40001).specific(40005).gpu_gib(1, 20));
    t.ok(quarantine("w", &[40006]));
    let at = |w: &str| claim("b", w);
    for (asked, words) in [
        (
            at("w").count(5),
            "worker w has 4 free ports in range service; 5 requested (2 held by a; 1 quarantined; \
             1 reserved)",
        ),
        (
            at("w").contiguous(2),
            "worker w has 4 free ports in range service, at most 1 contiguous; 2 contiguous \
             requested",
        ),
        (at("w").specific(40001), "worker w cannot grant port 40001, which is held by a"),
        (at("w").specific(40003), "worker w cannot grant port 40003, which is reserved"),
        (
            at("w").specific(40008),
            "worker w cannot grant port 40008, which is in none of the worker's ranges",
        ),
        (at("w").ask(Some("ray"), Ports::Count(1)), "worker w has no port range ray"),
        (at("bare").count(1), "worker bare has no port range"),
        (
            at("w").gpu_gib(1, 5),
            "worker w has 4 GiB of 24 GiB free on GPU 0; 5 GiB requested (in use by a)",
        ),
        (at("w").gpus_alone(1), "worker w cannot grant GPU 0 exclusively (in use by a)"),
        (at("w").gpu_gib(2, 1), "worker w has 1 GPU; 2 requested"),
        (at("w").gpus(GpuChoice::indexes([3], GpuShare::Exclusive)), "worker w has no GPU 3"),
        (at("bare").gpu_gib(1, 8), "worker bare has no GPUs"),
        // The GPU has no holder, but it is too small.
        (
            at("small").gpu_gib(1, 24),
            "worker small has 8 GiB of 8 GiB free on GPU 0; 24 GiB requested",
        ),
        (
            at("two").gpu_gib(2, 20),
            "worker two has 2 GPUs, of which 1 can serve this request; 2 requested with 20 GiB \
             each (in use by c)",
        ),
        (
            at("two").gpu_gib(1, 30),
            "worker two has 2 GPUs, of which 0 can serve this request; 1 requested with 30 GiB \
             each; at most 24 GiB are free on one GPU (in use by c)",
        ),
    ] {
        let refusal = t.refused(allocate(&[asked]));
        assert!(refusal.to_string().ends_with(words), "{refusal}\nnot: {words}");
    }
    assert_eq!(t.refused(allocate(&[at("x").count(1)])), Refusal::NoWorker(worker("x")));
}

#[test]
fn refusal_names_at_most_five_holders() {
    let mut t = Table::with_ports(40005);
    let holders = ["a", "b", "c", "d", "e", "f"];
    for (held, last) in holders.into_iter().zip(["a", "b", "c", "d", "e", "e and more"]) {
        t.grant(claim(held, "w").count(1));
        let refusal = t.refused(allocate(&[claim("z", "w").count(6)])).to_string();
        assert!(refusal.contains(&format!("{last}; 0 quarantined")), "{refusal}");
    }
    // Each holder is named once, even if its ports are not next to each other.
    let mut t = Table::with_ports(40005);
    for at in [0, 2, 4] {
        t.grant(claim(&format!("a{at}"), "w").specific(40000 + at));
    }
    t.grant(claim("b", "w").specific(40001).specific(40003).specific(40005));
    let refusal = t.refused(allocate(&[claim("z", "w").count(1)])).to_string();
    assert!(refusal.contains("held by a0, b, a2, a4; 0 quarantined"), "{refusal}");
}

#[test]
fn specific_port_must_be_in_the_requested_range() {
    let mut t = Table::default();
    t.ok(register("w", spec(&[("a", 10, 19), ("b", 20, 29)], &[])));
    let wrong = claim("i", "w").ask(Some("a"), Ports::Specific(port(25), 1));
    let lack = lack(t.refused(allocate(&[wrong])));
    assert_eq!(lack, Lack::Port { port: port(25), taken: PortUnavailable::OutOf(range("a")) });
    assert_eq!(lack.to_string(), "cannot grant port 25, which is not in range a");
    assert_eq!(t.grant(claim("i", "w").specific(25)).ports[0].range, range("b"));
}

#[test]
fn gpus_are_granted_by_index_or_count() {
    let mut t = Table::default();
    t.ok(register("w", spec(&[], &[24, 24, 24])));
    let by_index = |indexes: &[u32], share| GpuChoice::indexes(indexes.iter().copied(), share);
    let a = t.grant(claim("a", "w").gpus(by_index(&[2, 0], GpuShare::MemoryBytes(10 * GIB))));
    assert_eq!(gpus(&a), [0, 2]);
    let b = t.grant(claim("b", "w").gpus_alone(1));
    assert_eq!(gpus(&b), [1], "the only idle one");
    assert_eq!((b.gpus[0].memory_bytes, b.gpus[0].exclusive), (24 * GIB, true));
    assert!(matches!(
        lack(t.refused(allocate(&[claim("c", "w").gpu_gib(3, 1)]))),
        Lack::Gpus { wanted: 3, fitting: 2, total: 3, .. }
    ));
    assert!(matches!(
        lack(t.refused(allocate(&[claim("c", "w").gpus(by_index(&[0], GpuShare::Exclusive))]))),
        Lack::GpuBusy { index: 0, .. }
    ));
    assert_eq!(gpus(&t.grant(claim("c", "w").gpu_gib(2, 14))), [0, 2], "all free memory");
    t.refused(allocate(&[claim("d", "w").gpus(by_index(&[0], GpuShare::MemoryBytes(1)))]));
    t.ok(release("b", b.token));
    assert_eq!(gpus(&t.grant(claim("d", "w").gpus_alone(1))), [1]);
}

#[test]
fn binpack_takes_the_fullest_gpu_and_spread_the_emptiest() {
    let mut t = Table::default();
    t.ok(register("w", spec(&[], &[24, 24, 24])));
    let on = |policy| claim("x", "w").gpu_gib(1, 4).select("", policy);
    let named = |name: &str, policy| with(on(policy), |c| c.name = instance(name));
    let first = |t: &mut Table, name, policy| gpus(&t.grant(named(name, policy)))[0];
    assert_eq!(first(&mut t, "a", Policy::Spread), 0, "the lowest of equal GPUs");
    assert_eq!(first(&mut t, "b", Policy::Spread), 1);
    assert_eq!(first(&mut t, "c", Policy::Binpack), 0);
    assert_eq!(first(&mut t, "d", Policy::Spread), 2);
    assert_eq!(gpus(&t.grant(claim("e", "w").gpu_gib(2, 14))), [0, 1], "16 of 24 GiB are free");
}

#[test]
fn contiguous_ports_can_start_at_a_specific_port() {
    let mut t = Table::with_ports(40009);
    let from = |name, first, count| claim(name, "w").ask(None, Ports::Specific(port(first), count));
    let a = t.grant(from("a", 40003, 4));
    assert_eq!(numbers(&a), [40003, 40004, 40005, 40006]);
    for (first, count, words) in [
        (40006, 2, "port 40006, which is held by a"),
        (40008, 3, "port 40010, which is not in range service"),
        (65000, 1000, "must be at most 64536"),
    ] {
        let shown = t.refused(allocate(&[from("b", first, count)])).to_string();
        assert!(shown.contains(words), "{shown}");
    }
    assert_eq!(rebuilt(&t.state).unwrap(), t.state);
}
