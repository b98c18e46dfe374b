//! Tests of workers: registration, updates, removal, and the identities of their agents.

use super::*;

fn identity(boot: &str, namespace: u64) -> Option<WorkerIdentity> {
    Some(WorkerIdentity { machine_id: "m".into(), boot_id: boot.into(), namespace, cookie: 0 })
}

#[test]
fn repeated_registration_changes_nothing() {
    let mut t = Table::with_ports(40003);
    t.noop(register("w", spec(&[("service", 40000, 40003)], &[])));
}

#[test]
fn new_registration_keeps_the_states_of_the_ports() {
    let mut t = Table::with_ports(40004);
    let held = t.grant(claim("a", "w").count(2));
    let gone = t.grant(claim("b", "w").count(1));
    t.ok(quarantine("w", &[40004]));
    t.ok(release("b", gone.token));
    t.ok(register("w", spec(&[("service", 40000, 40005)], &[])));
    let w = t.worker("w");
    assert_eq!(w.pools[0].holder(40001), Some(held.name()));
    assert_eq!(w.pools[0].quarantines().map(|(n, _)| n).collect::<Vec<_>>(), [40004]);
    assert_eq!(w.created, Revision(1), "it is the same worker");
    assert_eq!(numbers(&t.grant(claim("c", "w").count(3))), [40003, 40005, 40002]);
}

#[test]
fn quarantine_follows_its_port_into_another_range() {
    let mut t = Table::with_ports(40007);
    let held = t.grant(claim("a", "w").count(8));
    t.ok(release("a", held.token));
    t.ok(quarantine("w", &[40005]));
    t.ok(register("w", spec(&[("service", 40000, 40003), ("ray", 40004, 40007)], &[])));
    assert_eq!(t.worker("w").pools[1].quarantined_count(), 1);
    let ray = t.grant(claim("b", "w").ask(Some("ray"), Ports::Count(3)));
    assert_eq!(numbers(&ray), [40004, 40006, 40007]);
}

#[test]
fn update_cannot_remove_held_ports_or_gpus() {
    let mut t = Table::default();
    let uuid = |s: &mut WorkerSpec| s.gpus[0].uuid = "GPU-0".into();
    t.ok(register("w", with(spec(&[("service", 40000, 40003)], &[24, 24]), uuid)));
    t.grant(claim("a", "w").count(2).gpu_gib(1, 10));
    t.grant(claim("b", "w").gpus(GpuChoice::indexes([1], GpuShare::Exclusive)));

    let shrunk =
        |s: &[(&str, u16, u16)]| WorkerPatch { ranges: Some(ranges(s)), ..Default::default() };
    let resized = |change: &dyn Fn(&mut Vec<GpuSpec>)| {
        let mut gpus = spec(&[], &[24, 24]).gpus;
        gpus[0].uuid = "GPU-0".into();
        change(&mut gpus);
        WorkerPatch { gpus: Some(gpus), ..Default::default() }
    };
    for (patch, words) in [
        (
            shrunk(&[("service", 40000, 40000)]),
            "port 40001 of range service is held by a and would leave its range",
        ),
        (shrunk(&[("other", 40000, 40003)]), "port 40000 of range service is held by a"),
        (
            WorkerPatch { reserved: Some([port(40001)].into()), ..Default::default() },
            "port 40001 of range service is held by a and would be reserved",
        ),
        (resized(&|g| g[0].memory_bytes = 9 * GIB), "of which 10737418240 are held"),
        (resized(&|g| g[0].uuid = "GPU-9".into()), "GPU 0 is held by a and would become \"GPU-9\""),
        (resized(&|g| g[1].memory_bytes = 48 * GIB), "GPU 1 is held by b and is held exclusively"),
        (resized(&|g| g.truncate(1)), "GPU 1 is held by b and would be removed"),
    ] {
        let refusal = t.refused(update("w", patch));
        assert!(matches!(refusal, Refusal::WouldLose { .. }), "{refusal}");
        assert!(refusal.to_string().contains(words), "{refusal}");
    }

    t.ok(update("w", shrunk(&[("service", 40000, 40001)])));
    t.ok(update("w", resized(&|g| g[0].memory_bytes = 10 * GIB)));
    assert_eq!(t.worker("w").gpus[0].free_bytes(), 0);
    t.ok(update("w", resized(&|g| g.reverse())));
    assert_eq!(t.worker("w").gpus[1].free_bytes(), 14 * GIB, "holders follow the index");
    t.noop(update("w", WorkerPatch::default()));
    assert_eq!(t.refused(update("x", WorkerPatch::default())), Refusal::NoWorker(worker("x")));
}

/// Field failure nomad-13505: one invalid reservation in the configuration of a host blocked every
/// later allocation on it. Here a worker with an invalid spec cannot register, and the refusal
/// names the field.
#[test]
fn invalid_worker_spec_is_refused_at_registration() {
    let mut t = Table::default();
    let overlap = spec(&[("service", 40000, 40063), ("ray", 40063, 40100)], &[]);
    let shown = t.refused(register("w", overlap)).to_string();
    assert!(shown.contains("range service=40000-40063") && shown.contains("ranges[1]"), "{shown}");
    for (bad, words) in [
        (spec(&[("a", 1, 2), ("a", 3, 4)], &[]), "named differently"),
        (spec(&[("a", 2, 1)], &[]), "first ≤ last"),
        (with(spec(&[], &[1, 1]), |s| s.gpus[1].index = 0), "unique on its worker"),
        (
            with(spec(&[], &[1, 1]), |s| s.gpus.iter_mut().for_each(|g| g.uuid = "U".into())),
            "unique in the cluster",
        ),
        (with(spec(&[], &[]), |s| s.address.clear()), "a host name"),
        (with(spec(&[], &[]), |s| s.identity = identity("", 1)), "identity.boot_id"),
    ] {
        let refusal = t.refused(register("w", bad));
        assert!(matches!(refusal, Refusal::Invalid(_)), "{refusal}");
        assert!(refusal.to_string().contains(words), "{refusal}");
    }
    // A reserved port outside all ranges is valid and has no effect.
    t.ok(register(
        "w",
        with(spec(&[("a", 10, 12)], &[]), |s| s.reserved = [port(10), port(9)].into()),
    ));
    assert_eq!(numbers(&t.grant(claim("i", "w").count(1))), [11]);
}

/// A worker with this address and these ranges.
fn at(address: &str, spans: &[(&str, u16, u16)]) -> WorkerSpec {
    with(spec(spans, &[]), |s| s.address = address.into())
}

#[test]
fn port_at_an_address_belongs_to_one_worker() {
    let mut t = Table::default();
    t.ok(register("a", at("10.9.9.9", &[("ray", 41000, 41009), ("service", 40000, 40063)])));
    for same in ["10.9.9.9", "::ffff:10.9.9.9", "::FFFF:A09:909"] {
        let refusal = t.refused(register("b", at(same, &[("s", 1, 9), ("x", 40063, 40070)])));
        let words = format!(
            "range x=40063-40070 overlaps with ports 40000-40063 of worker a, which has the same \
             address {same}"
        );
        assert!(refusal.to_string().starts_with(&words), "{refusal}");
    }
    // Other ports at the same address are allowed, and so are the same ports at other addresses.
    // Loopback addresses are not compared, because each host has its own.
    t.ok(register("b", at("10.9.9.9", &[("s", 40064, 40070)])));
    t.ok(register("c", at("10.9.9.8", &[("s", 40000, 40063)])));
    t.ok(register("d", at("localhost", &[("s", 40000, 40063)])));
    t.ok(register("e", at("127.0.0.1", &[("s", 40000, 40063)])));
    // An update cannot add an overlap either, whether it changes the ranges or the address.
    let wider = WorkerPatch { ranges: Some(ranges(&[("s", 40063, 40070)])), ..Default::default() };
    assert!(matches!(t.refused(update("b", wider)), Refusal::AddressTaken { .. }));
    let moved = WorkerPatch { address: Some("10.9.9.9".into()), ..Default::default() };
    assert!(matches!(t.refused(update("c", moved.clone())), Refusal::AddressTaken { .. }));
    // The ports of a removed worker can be used again.
    t.ok(remove("a"));
    t.ok(update("c", moved));
}

#[test]
fn snapshot_with_overlapping_workers_is_rejected() {
    let mut t = Table::default();
    t.ok(register("a", at("10.9.9.9", &[("s", 40000, 40063)])));
    t.ok(register("b", at("10.9.9.8", &[("s", 40063, 40070)])));
    let mut moved = Parts::of(&t.state);
    std::sync::Arc::make_mut(&mut moved.workers[1].spec).address = "10.9.9.9".into();
    assert_eq!(moved.restore().unwrap_err(), "workers a and b both manage port 40063 at 10.9.9.9");
}

#[test]
fn gpu_and_namespace_belong_to_one_worker() {
    let mut t = Table::default();
    let owned = |uuid: &str, id| {
        with(spec(&[], &[24]), |s| {
            s.gpus[0].uuid = uuid.into();
            s.identity = id;
        })
    };
    t.ok(register("w1", owned("GPU-0", identity("b1", 7))));
    let refusal = t.refused(register("w2", owned("GPU-0", identity("b1", 8))));
    assert_eq!(refusal.to_string(), "GPU GPU-0 belongs to worker w1");
    let refusal = t.refused(register("w2", owned("GPU-1", identity("b1", 7))));
    assert_eq!(refusal.to_string(), "network namespace on machine m belongs to worker w1");
    t.ok(register("w2", owned("GPU-1", identity("b1", 8))));
    let patch = WorkerPatch { gpus: Some(owned("GPU-0", None).gpus), ..Default::default() };
    let refusal = t.refused(update("w2", patch));
    assert!(matches!(refusal, Refusal::IdentityTaken { owner, .. } if owner == worker("w1")));

    // When the worker registers after a reboot, its old namespace can be used by another worker.
    t.ok(lose("w1"));
    t.ok(register("w1", owned("GPU-0", identity("b2", 9))));
    t.ok(register("w3", owned("GPU-3", identity("b1", 7))));
    // The same namespace number during another boot is another namespace.
    t.ok(register("w5", owned("", identity("b3", 9))));
    // A registration without an identity keeps the existing one.
    t.ok(register("w3", owned("GPU-3", None)));
    assert_eq!(t.worker("w3").spec.identity, identity("b1", 7));
    // The GPU and the namespace of a removed worker can be used again.
    t.ok(remove("w1"));
    t.ok(register("w4", owned("GPU-0", identity("b2", 9))));
}

#[test]
fn only_ready_worker_gets_new_allocations() {
    let mut t = Table::with_ports(40003);
    let held = t.grant(claim("a", "w").count(1));
    for p in [WorkerPhase::Cordoned, WorkerPhase::Draining] {
        t.ok(phase("w", p));
        t.noop(phase("w", p));
        let refusal = t.refused(allocate(&[claim("b", "w").count(1)]));
        assert_eq!(refusal, Refusal::WorkerNotReady { worker: worker("w"), phase: p });
        assert!(refusal.to_string().contains(p.name()));
        t.refused(allocate(&[claim("b", "w").count(1).select("", Policy::Spread)]));
        t.noop(allocate(&[claim("a", "w").count(1)]));
    }
    t.ok(confirm("a", held.token, 0));
    t.ok(release("a", held.token));
    t.ok(phase("w", WorkerPhase::Ready));
    t.grant(claim("b", "w").count(1).select("", Policy::Spread));
    assert_eq!(t.refused(phase("x", WorkerPhase::Ready)), Refusal::NoWorker(worker("x")));
}

#[test]
fn worker_with_allocations_is_not_removed() {
    let mut t = Table::with_ports(40003);
    let a = t.grant(claim("a", "w").count(1));
    t.grant(claim("b", "w").count(1));
    let refusal = t.refused(remove("w"));
    assert_eq!(refusal.to_string(), "worker w still holds 2 allocations, for example a");
    t.ok(release("a", a.token));
    t.ok(force("b", "host is gone"));
    assert_eq!(t.ok(remove("w")), Outcome::WorkerRemoved { removed: true });
    assert_eq!(t.events, [Event::WorkerRemoved(worker("w"))]);
    assert_eq!(t.noop(remove("w")), Outcome::WorkerRemoved { removed: false });
}

#[test]
fn worker_records_the_revision_of_its_current_boot() {
    let mut t = Table::with_agent(40003);
    let registered = t.worker("w").created;
    assert_eq!(t.worker("w").booted, registered, "no earlier boot is known");
    t.ok(update("w", WorkerPatch { address: Some("moved".into()), ..WorkerPatch::default() }));
    assert_eq!(t.worker("w").booted, registered);
    t.ok(lose("w"));
    t.ok(reboot("w", booted("b2")));
    assert_eq!(t.worker("w").booted, t.state.revision);
    let again = WorkerSpec::clone(&t.worker("w").spec);
    t.ok(lose("w"));
    t.ok(register("w", with(again, |s| s.identity = Some(booted("b3")))));
    assert_eq!(t.worker("w").booted, t.state.revision);
}

/// When the first agent of a worker registers, the existing instances may have been started during
/// its current boot. So they do not count as older than the boot.
#[test]
fn first_agent_of_a_worker_does_not_count_as_a_reboot() {
    let mut t = Table::with_ports(40003);
    assert_eq!((t.worker("w").booted, t.worker("w").has_agent()), (Revision(0), false));
    let a = t.bound(claim("a", "w").count(1));
    t.ok(reboot("w", booted("b1")));
    assert!(t.worker("w").has_agent());
    assert!(t.worker("w").booted <= a.version);
    assert_eq!(t.get("a"), &a, "the allocation does not change");
}

/// Field failure gpustack-4578: machines that were made from one image had the same id, and
/// replaced each other in the record of one worker. Here a second machine with the same id is
/// refused while the agent of the first one reports.
#[test]
fn worker_gets_a_new_agent_only_after_the_old_one_is_lost() {
    let other_namespace = WorkerIdentity { namespace: 8, ..booted("b1") };
    for identity in [booted("b2"), other_namespace] {
        let mut t = Table::with_agent(40003);
        t.bound(claim("a", "w").count(1));
        t.ok(phase("w", WorkerPhase::Cordoned));
        let again = WorkerSpec::clone(&t.worker("w").spec);
        let registration = register("w", with(again, |s| s.identity = Some(identity.clone())));
        for command in [reboot("w", identity.clone()), registration] {
            let refusal = t.refused(command);
            let Refusal::AgentReports { held, .. } = &refusal else { panic!("{refusal}") };
            assert_eq!(*held, booted("b1"));
        }
        t.ok(lose("w"));
        t.ok(reboot("w", identity.clone()));
        assert_eq!(t.worker("w").phase, WorkerPhase::Lost, "its new agent has not reported yet");
        t.ok(find("w"));
        assert_eq!(t.worker("w").phase, WorkerPhase::Cordoned);
        // Now the first agent is refused in the same way.
        assert!(matches!(t.refused(reboot("w", booted("b1"))), Refusal::AgentReports { .. }));
    }
}

#[test]
fn restored_worker_accepts_a_new_boot() {
    let mut t = Table::with_agent(40003);
    t.state = t.state.restored(Millis(0));
    t.ok(reboot("w", booted("b2")));
    assert_eq!(
        t.worker("w").phase,
        WorkerPhase::Unverified,
        "its records have not been compared with the host"
    );
}

#[test]
fn identities_are_compared_by_boot_and_namespace() {
    let without_machine_id = WorkerIdentity { machine_id: "host:x".into(), ..booted("b1") };
    let with_cookie = |cookie| WorkerIdentity { cookie, ..booted("b1") };
    let mut t = Table::with_agent(40003);
    let same =
        |identity: &WorkerIdentity| with(spec(&[], &[]), |s| s.identity = Some(identity.clone()));
    for taken in [booted("b1"), without_machine_id.clone(), with_cookie(5)] {
        let refusal = t.refused(register("x", same(&taken)));
        assert!(matches!(refusal, Refusal::IdentityTaken { .. }), "{taken:?}: {refusal}");
    }
    // The agent of `w` can register any of these identities, and adds the cookie to a record that
    // has none.
    t.bound(claim("a", "w").count(1));
    t.ok(reboot("w", without_machine_id));
    t.ok(reboot("w", with_cookie(5)));
    assert_eq!(t.get("a").phase(), Phase::Bound, "it is in the same namespace");
    // The kernel can reuse the inode number of a namespace that has ended, but never its cookie.
    assert!(matches!(t.refused(reboot("w", with_cookie(6))), Refusal::AgentReports { .. }));
    t.ok(register("x", same(&with_cookie(6))));
}

#[test]
fn gpu_without_a_uuid_belongs_to_one_worker_of_its_machine() {
    let on = |namespace: u64, uuid: &str| {
        with(spec(&[], &[24]), |s| {
            s.gpus[0].uuid = uuid.into();
            s.identity = Some(WorkerIdentity { namespace, ..booted("b1") });
        })
    };
    let mut t = Table::default();
    t.ok(register("w", on(7, "")));
    for uuid in ["", "GPU-1"] {
        let refusal = t.refused(register("x", on(8, uuid))).to_string();
        assert!(refusal.starts_with("GPU 0 of boot b1"), "{refusal}");
        assert!(refusal.ends_with("belongs to worker w"), "{refusal}");
    }
    t.ok(register("w", on(7, "GPU-0")));
    t.ok(register("x", on(8, "GPU-1")));
}

#[test]
fn worker_with_allocations_cannot_move_to_another_machine() {
    let elsewhere = |boot: &str| WorkerIdentity { machine_id: "m2".into(), ..booted(boot) };
    let mut t = Table::with_agent(40003);
    t.grant(claim("a", "w").count(1));
    t.ok(lose("w"));
    let Refusal::WouldLose { what, .. } = t.refused(reboot("w", elsewhere("b2"))) else {
        panic!("refused for another reason");
    };
    assert_eq!(what, "it is on machine m, and a is held there");
    t.ok(force("a", "moved"));
    t.ok(reboot("w", elsewhere("b2")));
}

/// The namespace of a worker ends when its container restarts. A started instance may still run, so
/// its allocation becomes lingering. A reserved allocation does not change, because its instance
/// may not have started yet.
#[test]
fn started_allocations_linger_after_their_namespace_has_ended() {
    let mut t = Table::with_agent(40003);
    let lease = t.lease();
    let bound = t.bound(claim("bound", "w").count(1).on(lease));
    let unconfirmed = t.lingering(claim("unconfirmed", "w").count(1));
    t.grant(claim("starting", "w").count(1));
    t.change_agent("w", WorkerIdentity { cookie: 9, ..booted("b1") });
    t.change_agent("w", WorkerIdentity { cookie: 10, ..booted("b1") });
    assert_eq!(t.get("starting").phase(), Phase::Reserved);
    assert!(t.names_on(lease).is_empty());
    for before in [bound, unconfirmed] {
        let held = t.get(before.name().as_str()).clone();
        assert_eq!((held.phase(), &held.ports), (Phase::Lingering, &before.ports));
        assert_eq!(held.lingering_reason(), Some("the network namespace of its worker has ended"));
    }
    // If the instance still runs, its holder can confirm it with the last version that it has seen.
    let held = t.get("bound").clone();
    let known = held.last_change.as_ref().unwrap().from;
    t.ok(confirm("bound", held.token, known.0));
}

#[test]
fn namespace_of_an_earlier_boot_can_be_used_again() {
    let mut t = Table::with_agent(40003);
    t.grant(claim("a", "w").count(1));
    t.change_agent("w", booted("b2"));
    let same = |boot: &str| with(spec(&[], &[]), |s| s.identity = Some(booted(boot)));
    assert!(matches!(t.refused(register("x", same("b2"))), Refusal::IdentityTaken { .. }));
    t.ok(register("x", same("b1")));
}

#[test]
fn operator_can_remove_a_worker_with_its_allocations() {
    let mut t = Table::with_agent(40003);
    t.ok(register("x", spec(&[("s", 1, 9)], &[])));
    let lease = t.lease();
    let b = t.bound(claim("b", "w").count(1).gpus_alone(1).on(lease));
    let a = t.lingering(claim("a", "w").count(1));
    t.grant(claim("c", "x").count(1));
    let before = t.state.revision.0;
    assert_eq!(t.ok(evict("w", "its disk burned")), Outcome::WorkerRemoved { removed: true });
    assert_eq!(t.state.revision.0, before + 1, "the removal takes one revision");
    let why = ReleaseReason::Forced { reason: "its disk burned".into() };
    assert_eq!(
        t.events,
        [
            Event::Released { allocation: a.into(), why: why.clone() },
            Event::Released { allocation: b.into(), why: why.clone() },
            Event::WorkerRemoved(worker("w")),
        ]
    );
    for name in ["a", "b"] {
        assert!(!t.is_held(name));
        assert_eq!(t.state.tombstone(&instance(name)).unwrap().why, why, "it is recorded");
    }
    assert!(t.names_on(lease).is_empty());
    assert!(t.is_held("c"), "other workers keep their allocations");
    assert_eq!(t.noop(evict("w", "again")), Outcome::WorkerRemoved { removed: false });
    t.ok(register("y", with(spec(&[], &[]), |s| s.identity = Some(booted("b1")))));
}

#[test]
fn empty_worker_is_removed_with_or_without_force() {
    let mut t = Table::with_ports(40003);
    assert_eq!(t.ok(evict("w", "")), Outcome::WorkerRemoved { removed: true });
    assert_eq!(t.events, [Event::WorkerRemoved(worker("w"))]);
}

/// A table in which a `run` has requested `web.a` on worker `w`, with token 4 and lease 3.
fn with_server() -> State {
    let ports = spec(&[("service", 40000, 40003)], &[]);
    let server = with(in_slot("web.a", "w"), |claim| {
        claim.holder = Holder::Run(crate::testing::make::runner(7));
        claim.lease = Some(LeaseId(3));
    });

    let mut state = State::default();
    for command in [
        register("w", with(ports.clone(), |spec| spec.identity = Some(booted("b1")))),
        register("spare", with(ports, |spec| spec.address = "spare".into())),
        grant_lease(30_000),
        allocate(&[server]),
    ] {
        apply(&mut state, &ORIGIN, &command).0.outcome.unwrap();
    }
    state
}

fn in_slot(name: &str, worker: &str) -> Claim {
    with(claim(name, worker).count(1), |claim| claim.slot = Some(instance("web")))
}

#[test]
fn run_with_a_lease_keeps_its_slot_on_a_lost_worker() {
    let collected = || collect("web.a", Token(4), LeaseId(3), 7);
    for (history, keeps_slot) in [
        (vec![collected(), lose("w")], true),
        (vec![collected(), lose("w"), expire(LeaseId(3))], false),
        (vec![lose("w")], false),
    ] {
        let mut state = with_server();
        for command in &history {
            apply(&mut state, &ORIGIN, command).0.outcome.unwrap();
        }

        let outcome = apply(&mut state, &ORIGIN, &allocate(&[in_slot("web.b", "spare")])).0.outcome;
        assert_eq!(outcome.is_err(), keeps_slot, "{history:?}: {outcome:?}");
    }
}

#[test]
fn new_address_is_an_event_of_each_allocation() {
    let moved = update("w", WorkerPatch { address: Some("moved".into()), ..Default::default() });
    let (_, events) = apply(&mut with_server(), &ORIGIN, &moved);
    assert_eq!(events.iter().filter_map(Event::allocation).count(), 1);
}
