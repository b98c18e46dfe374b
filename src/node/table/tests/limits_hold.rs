//! Tests of all limits: a value at its limit is accepted, and a higher one is refused.

use super::limits::*;
use portwarden_identity::{Principal, Role, Scope};

use super::*;
use crate::rules::change::check_room;

/// Checks that `build(limit)` is a valid command, and that `build(limit + 1)` is refused with the
/// name of the field.
fn holds(field: &str, limit: usize, build: impl Fn(usize) -> Command) {
    build(limit).validate().unwrap_or_else(|e| panic!("{field} at {limit}: {e}"));
    let error = build(limit + 1).validate().expect_err(field);
    assert!(error.field.contains(field), "{field}: {error}");
    let mut state = State::default();
    let (applied, events) = apply(&mut state, &ORIGIN, &build(limit + 1));
    assert_eq!(applied.outcome, Err(Refusal::Invalid(error)), "apply checks it too");
    assert_eq!((events, state), (Events::new(), State::default()));
}

fn many_labels(n: usize) -> Labels {
    (0..n)
        .map(|i| (LabelKey::parse(&format!("k{i}")).unwrap(), LabelValue::parse("").unwrap()))
        .collect()
}

fn worker_with(change: impl FnOnce(&mut WorkerSpec)) -> Command {
    register("w", with(spec(&[], &[]), change))
}

/// Allocates one port, with a change of the claim.
fn one_claim(change: impl FnOnce(&mut Claim)) -> Command {
    allocate(&[with(claim("a", "w").count(1), change)])
}

#[test]
fn gpu_filter_limits_are_enforced() {
    let asked = |filter| allocate(&[claim("a", "w").gpus_alone(1).filter(filter)]);
    holds("gpus.models", GPU_MODELS_PER_CLAIM_MAX, |n| asked(models(&"a,".repeat(n))));
    holds("gpus.models", GPU_MODELS_MAX_BYTES, |n| {
        asked(models(&[100, 100, n - 200].map(|length| "a".repeat(length)).join(",")))
    });
    holds("gpus.models[0]", GPU_TEXT_MAX_BYTES, |n| asked(models(&"a".repeat(n))));
    holds("gpus.min_memory_bytes", GPU_MEMORY_MAX_BYTES as usize, |n| {
        asked(GpuFilter { min_memory_bytes: n as u64, ..GpuFilter::default() })
    });
    assert!(asked(models("A100, ")).validate().is_err(), "an empty name would match everything");
}

#[test]
fn worker_limits_are_enforced() {
    holds("address", ADDRESS_MAX_BYTES, |n| worker_with(|s| s.address = "a".repeat(n)));
    holds("labels", LABELS_MAX, |n| worker_with(|s| s.labels = many_labels(n)));
    holds("ranges", RANGES_MAX, |n| {
        worker_with(|s| {
            s.ranges = (0..n as u16)
                .map(|i| RangeSpec {
                    name: range(&format!("r{i}")),
                    first: port(i + 1),
                    last: port(i + 1),
                })
                .collect();
        })
    });
    holds("reserved", RESERVED_PORTS_MAX, |n| {
        worker_with(|s| s.reserved = (1..=n as u16).map(port).collect())
    });
    holds("gpus", GPUS_PER_WORKER_MAX, |n| worker_with(|s| s.gpus = spec(&[], &vec![1; n]).gpus));
    let links = |n| {
        let pairs = (0..).flat_map(|a| (0..a).map(move |b| (a, b, Link::Pix)));
        GpuLinks::new(pairs.take(n)).is_ok()
    };
    assert!(links(GPU_LINKS_MAX) && !links(GPU_LINKS_MAX + 1));
    let nvlinks = |n| format!("NV{n}").parse::<Link>().is_ok();
    assert!(nvlinks(NVLINKS_MAX) && !nvlinks(NVLINKS_MAX + 1) && !nvlinks(0));
    assert!(
        [(1, 1), (0, GPU_INDEX_MAX + 1)]
            .iter()
            .all(|(a, b)| GpuLinks::new([(*a, *b, Link::Pix)]).is_err())
    );
    let one_gpu = |change: &dyn Fn(&mut GpuSpec)| {
        worker_with(|s| {
            s.gpus = spec(&[], &[1]).gpus;
            change(&mut s.gpus[0]);
        })
    };
    holds("gpus[0].index", GPU_INDEX_MAX as usize, |n| one_gpu(&|g| g.index = n as u32));
    holds("gpus[0].memory_bytes", GPU_MEMORY_MAX_BYTES as usize, |n| {
        one_gpu(&|g| g.memory_bytes = n as u64)
    });
    holds("gpus[0].uuid", GPU_TEXT_MAX_BYTES, |n| one_gpu(&|g| g.uuid = "u".repeat(n)));
    holds("gpus[0].model", GPU_TEXT_MAX_BYTES, |n| one_gpu(&|g| g.model = "m".repeat(n)));
    holds("gpus[0].vendor", GPU_VENDOR_MAX_BYTES, |n| one_gpu(&|g| g.vendor = "v".repeat(n)));
    holds("gpu_overcommit_percent", GPU_OVERCOMMIT_MAX_PERCENT as usize, |n| {
        worker_with(|s| s.gpu_overcommit_percent = n as u32)
    });
    assert!(worker_with(|s| s.gpu_overcommit_percent = 99).validate().is_err());
    holds("cpus", CPUS_MAX, |n| worker_with(|s| s.cpus = n as u32));
    holds("memory_bytes", MEMORY_MAX_BYTES, |n| worker_with(|s| s.memory_bytes = n as u64));
    let identity = |machine: usize, boot: usize| {
        worker_with(|s| {
            let id = |n| "i".repeat(n);
            s.identity = Some(WorkerIdentity {
                machine_id: id(machine),
                boot_id: id(boot),
                namespace: 1,
                cookie: 0,
            });
        })
    };
    holds("identity.machine_id", ADDRESS_MAX_BYTES, |n| identity(n, 1));
    holds("identity.boot_id", ADDRESS_MAX_BYTES, |n| identity(1, n));
}

#[test]
fn worker_patch_limits_are_enforced() {
    let patch = |patch| Command::UpdateWorker { name: worker("w"), patch };
    holds("labels", LABELS_MAX, |n| {
        patch(WorkerPatch { labels: Some(many_labels(n)), ..Default::default() })
    });
    holds("address", ADDRESS_MAX_BYTES, |n| {
        patch(WorkerPatch { address: Some("a".repeat(n)), ..Default::default() })
    });
    holds("gpus", GPUS_PER_WORKER_MAX, |n| {
        patch(WorkerPatch { gpus: Some(spec(&[], &vec![1; n]).gpus), ..Default::default() })
    });
    assert!(patch(WorkerPatch::default()).validate().is_ok());
}

#[test]
fn claim_limits_are_enforced() {
    holds("claims", CLAIMS_MAX, |n| {
        allocate(&(0..n).map(|i| claim(&format!("a{i}"), "w").count(1)).collect::<Vec<_>>())
    });
    holds("claims[0].ports", PORT_REQUESTS_MAX, |n| {
        one_claim(|c| c.ports = vec![c.ports[0].clone(); n].into())
    });
    for (field, ports) in
        [("count", Ports::Count as fn(u32) -> Ports), ("contiguous", Ports::Contiguous)]
    {
        holds(&format!("claims[0].ports[0].{field}"), PORTS_PER_CLAIM_MAX as usize, |n| {
            one_claim(|c| c.ports[0].ports = ports(n as u32))
        });
        assert!(one_claim(|c| c.ports[0].ports = ports(u32::MAX)).validate().is_err());
        assert!(one_claim(|c| c.ports[0].ports = ports(0)).validate().is_err());
    }
    holds("claims[0].ports", PORTS_PER_CLAIM_MAX as usize, |n| {
        one_claim(|c| {
            let half = c.clone().count(n as u32 - 128).contiguous(127);
            *c = half;
        })
    });
    holds("claims", PORTS_PER_ALLOCATE_MAX, |n| {
        let claims = (0..16).map(|i| claim(&format!("a{i}"), "w").count(1000));
        let last = claim("last", "w").count(n as u32 - 16_000);
        allocate(&claims.chain([last]).collect::<Vec<_>>())
    });
    holds("claims[0].exclude", EXCLUSIONS_MAX, |n| {
        one_claim(|c| {
            c.exclusions = (0..n).map(|i| (worker(&format!("x{i}")), [].into())).collect()
        })
    });
    holds("claims[0].exclude.gpus", GPUS_PER_WORKER_MAX, |n| {
        one_claim(|c| c.exclusions = [(worker("x"), (0..n as u32).collect())].into())
    });
    holds("claims[0].cpus", CPUS_MAX, |n| one_claim(|c| c.cpus = n as u32));
    holds("claims[0].memory_bytes", MEMORY_MAX_BYTES, |n| one_claim(|c| c.memory_bytes = n as u64));
    holds("claims[0].labels", LABELS_MAX, |n| one_claim(|c| c.labels = many_labels(n)));
    holds("claims[0].gpus.count", GPUS_PER_CLAIM_MAX, |n| {
        one_claim(|c| *c = c.clone().gpus_alone(n as u32))
    });
    holds("claims[0].gpus.indexes", GPU_INDEX_MAX as usize, |n| {
        one_claim(|c| {
            *c = c.clone().gpus(GpuChoice::indexes([n as u32], GpuShare::Exclusive));
        })
    });
    holds("claims[0].gpus.memory_bytes", GPU_MEMORY_MAX_BYTES as usize, |n| {
        one_claim(|c| {
            *c = c.clone().gpus(GpuChoice::Count(1, GpuShare::MemoryBytes(n as u64)));
        })
    });
}

#[test]
fn empty_and_contradictory_claims_are_refused() {
    let named = |c: &mut Claim| {
        c.ports[0].name = Some(PortName::parse("http").unwrap());
        let one_more = c.ports[0].clone();
        c.ports.push(one_more);
    };
    for (command, words) in [
        (allocate(&[]), "1 to 64 claims"),
        (allocate(&[claim("a", "w")]), "at least one, unless GPUs, CPUs or memory are requested"),
        (allocate(&[claim("a", "w").count(1), claim("a", "w").count(1)]), "unique in the request"),
        (one_claim(named), "unique in a claim"),
        (one_claim(|c| *c = c.clone().specific(7).specific(7)), "requested only once in a claim"),
        (one_claim(|c| *c = c.clone().gpus_alone(0)), "1 to 64"),
        (one_claim(|c| *c = c.clone().gpu_gib(1, 0)), "16 TiB"),
    ] {
        let error = command.validate().unwrap_err();
        assert!(error.to_string().contains(words), "{error}");
    }
}

#[test]
fn quarantine_and_reason_limits_are_enforced() {
    let span = |n: usize| (1..=n as u16).map(port).collect::<Vec<_>>();
    holds("ports", QUARANTINE_PORTS_MAX, |n| Command::Quarantine {
        worker: worker("w"),
        ports: span(n),
        reason: String::new(),
        by: Actor::Operator,
    });
    holds("ports", QUARANTINE_PORTS_MAX, |n| Command::LiftQuarantine {
        worker: worker("w"),
        ports: span(n),
        by: Actor::Operator,
        seen: Revision(0),
    });
    holds("also_in_use", ALSO_IN_USE_MAX, |n| report_many("a", Token(1), 0, 1, false, &vec![2; n]));
    holds("reason", REASON_MAX_BYTES, |n| Command::Quarantine {
        worker: worker("w"),
        ports: span(1),
        reason: "r".repeat(n),
        by: Actor::Operator,
    });
    let gpus = |n: usize| (0..n as u32).collect::<Vec<_>>();
    holds("gpus", GPUS_PER_WORKER_MAX, |n| quarantine_gpus("w", &gpus(n)));
    holds("gpus", GPUS_PER_WORKER_MAX, |n| lift_gpus("w", &gpus(n)));
    holds("gpus", GPUS_PER_WORKER_MAX, |n| mark_foreign_use("w", &gpus(n)));
    holds("gpus.index", GPU_INDEX_MAX as usize, |n| quarantine_gpus("w", &[n as u32]));
    holds("gpus.index", GPU_INDEX_MAX as usize, |n| lift_gpus("w", &[n as u32]));
    let suspect = |uuid: usize, reason: usize| Command::QuarantineGpus {
        worker: worker("w"),
        gpus: vec![SuspectGpu {
            index: 0,
            uuid: Some("u".repeat(uuid)),
            reason: "r".repeat(reason),
        }],
        by: Actor::Operator,
    };
    holds("gpus[0].uuid", GPU_TEXT_MAX_BYTES, |n| suspect(n, 0));
    holds("reason", REASON_MAX_BYTES, |n| suspect(0, n));
    holds("reason", REASON_MAX_BYTES, |n| force("a", &"r".repeat(n)));
    holds("reason", REASON_MAX_BYTES, |n| evict("w", &"r".repeat(n)));
    holds("reason", REASON_MAX_BYTES, |n| Command::Reclaim {
        name: instance("a"),
        token: Token(1),
        version: Revision(1),
        ground: ReclaimReason::Gone {
            identity: booted("b1"),
            seen: Revision(1),
            reason: "r".repeat(n),
        },
        under: LEADER,
    });
    assert!(quarantine("w", &[]).validate().is_err());
    assert!(lift("w", &[]).validate().is_err());
    assert!(force("a", "a\nb").validate().is_err(), "no control characters");
}

#[test]
fn time_span_limits_are_enforced() {
    let (low, high) = (SPAN_MIN_MS as usize, SPAN_MAX_MS as usize);
    let within = |claim: Claim, ms: u64| Command::allocate([claim], Millis(ms));
    let asked = || claim("a", "w").count(1);
    holds("ttl", high, |n| grant_lease(n as u64));
    holds("confirm_within", high, |n| within(asked(), n as u64));
    holds("claims[0].confirm_within", high, |n| {
        one_claim(|c| c.confirm_within = Some(Millis(n as u64)))
    });
    for (ms, fits) in [(low, true), (low - 1, false), (0, false)] {
        assert_eq!(grant_lease(ms as u64).validate().is_ok(), fits);
        assert_eq!(within(asked(), ms as u64).validate().is_ok(), fits);
        let own = one_claim(|c| c.confirm_within = Some(Millis(ms as u64)));
        assert_eq!(own.validate().is_ok(), fits);
    }
    let error = grant_lease(high as u64 + 1).validate().unwrap_err();
    assert_eq!(error.to_string(), "ttl: \"1day 1ms\" must be 1s to 24h");
}

#[test]
fn liveness_handle_limits_are_enforced() {
    let with_handle = |boot: &str, handle| {
        let liveness = Some(Liveness { boot_id: boot.into(), handle });
        confirm_with("a", Token(1), 0, liveness, None)
    };
    let pid = |pid| Handle::Process { pid, start_ticks: 0 };
    holds("liveness.boot_id", ADDRESS_MAX_BYTES, |n| with_handle(&"b".repeat(n), pid(1)));
    holds("liveness.cgroup", CGROUP_MAX_BYTES, |n| with_handle("b", Handle::Cgroup("c".repeat(n))));
    holds("liveness.container", CONTAINER_ID_MAX_BYTES, |n| {
        with_handle("b", Handle::Container("a".repeat(n)))
    });
    let container = |id: &str| with_handle("b", Handle::Container(id.into()));
    assert!(container(&"a".repeat(CONTAINER_ID_MIN_BYTES)).validate().is_ok());
    for nonsense in [
        container(&"a".repeat(CONTAINER_ID_MIN_BYTES - 1)),
        container("not-hexadecimal"),
        container(&"A".repeat(CONTAINER_ID_MIN_BYTES)),
        with_handle("", pid(1)),
        with_handle("b", pid(0)),
        with_handle("b", Handle::Cgroup(String::new())),
        with_handle("b", Handle::Cgroup("a/../../b".into())),
        with_handle("b", Handle::Cgroup("a\nb".into())),
    ] {
        let error = nonsense.validate().unwrap_err();
        assert!(error.field.starts_with("liveness."), "{error}");
    }
    assert!(with_handle("b", Handle::Cgroup("a..b/c".into())).validate().is_ok());
}

/// The reason of a reclaim contains the liveness handle, so a long handle is shortened for display.
#[test]
fn longest_liveness_handle_fits_into_a_reason() {
    for path in ["c".repeat(CGROUP_MAX_BYTES), "ä".repeat(CGROUP_MAX_BYTES / 2), "c".into()] {
        let liveness = Liveness { boot_id: "b".into(), handle: Handle::Cgroup(path.clone()) };
        assert_eq!(liveness.validate(), Ok(()));
        let shown = format!("{liveness} is gone");
        assert!(shown.len() <= REASON_MAX_BYTES, "{} bytes", shown.len());
        let end = path.chars().last().unwrap();
        assert!(shown.ends_with(&format!("{end} is gone")), "{shown}");
    }
}

#[test]
fn name_and_selector_limits_are_enforced() {
    let at = |parse: &dyn Fn(&str) -> bool, limit: usize| {
        assert!(parse(&"a".repeat(limit)) && !parse(&"a".repeat(limit + 1)));
    };
    at(&|s| InstanceName::parse(s).is_ok(), NAME_MAX_BYTES);
    at(&|s| WorkerName::parse(s).is_ok(), NAME_MAX_BYTES);
    at(&|s| RangeName::parse(s).is_ok(), SHORT_NAME_MAX_BYTES);
    at(&|s| PortName::parse(s).is_ok(), SHORT_NAME_MAX_BYTES);
    at(&|s| Uid::parse(s).is_ok(), UID_MAX_BYTES);
    at(&|s| LabelKey::parse(s).is_ok(), LABEL_KEY_MAX_BYTES);
    at(&|s| LabelValue::parse(s).is_ok(), LABEL_VALUE_MAX_BYTES);

    let terms = |n: usize| Selector::parse(&vec!["a=b"; n].join(","));
    assert!(terms(SELECTOR_TERMS_MAX).is_ok() && terms(SELECTOR_TERMS_MAX + 1).is_err());
    let values = |n: usize| Selector::parse(&format!("a in ({})", vec!["b"; n].join(",")));
    assert!(values(SELECTOR_VALUES_MAX).is_ok() && values(SELECTOR_VALUES_MAX + 1).is_err());
    let long = |n: usize| Selector::parse(&format!("a{}", " ".repeat(n - 1)));
    assert!(long(SELECTOR_MAX_BYTES).is_ok() && long(SELECTOR_MAX_BYTES + 1).is_err());
}

#[test]
fn number_of_workers_is_limited() {
    let t = Table::with_ports(40000);
    let one = t.state.worker(&worker("w")).unwrap().clone();
    let full: imbl::OrdMap<_, _> =
        (0..WORKERS_MAX - 1).map(|i| (worker(&format!("x{i:06}")), one.clone())).collect();
    let mut state = State { workers: full, ..State::default() };
    apply(&mut state, &ORIGIN, &register("y1", spec(&[], &[]))).0.outcome.unwrap();
    let (applied, _) = apply(&mut state, &ORIGIN, &register("y2", spec(&[], &[])));
    let full = Refusal::TableFull { what: "workers", limit: WORKERS_MAX };
    assert_eq!(applied.outcome, Err(full));
    apply(&mut state, &ORIGIN, &register("y1", spec(&[], &[1]))).0.outcome.unwrap();
}

/// Four million allocations need half a gigabyte of memory. So this test calls only the function
/// that checks the limit.
#[test]
fn numbers_of_allocations_and_leases_are_limited() {
    for (what, limit) in [("allocations", ALLOCATIONS_MAX), ("leases", LEASES_MAX)] {
        let room = |have, more| check_room(what, have, more, limit);
        assert_eq!(room(limit - 2, 2), Ok(()));
        for (have, more) in [(limit - 2, 3), (limit, 1)] {
            assert_eq!(room(have, more), Err(Refusal::TableFull { what, limit }));
        }
    }
}

/// Applies a command without a check of the invariants, which would be too slow after each of many
/// commands.
fn quick(state: &mut State, command: &Command) -> Result<Outcome, Refusal> {
    apply(state, &ORIGIN, command).0.outcome
}

/// A single command ends all allocations of a lease. The limit bounds the time that this command
/// takes.
#[test]
fn number_of_allocations_on_a_lease_is_limited() {
    let limit = LEASE_ALLOCATIONS_MAX;
    let mut t = Table::with_ports(60000);
    let lease = t.lease();
    let on_it = |i: usize| claim(&format!("i{i}"), "w").count(1).on(lease);
    for i in 0..limit - 1 {
        quick(&mut t.state, &allocate(&[on_it(i)])).unwrap();
    }
    let full = Refusal::LeaseFull { lease, limit };
    // The lease has capacity for only one claim of this gang, so the whole gang is refused.
    assert_eq!(t.refused(allocate(&[on_it(limit - 1), on_it(limit)])), full);
    assert_eq!(t.names_on(lease).len(), limit - 1);
    let last = t.grant(on_it(limit - 1));
    let more = t.grant(claim("more", "w").count(1));
    assert_eq!(t.refused(allocate(&[on_it(limit)])), full);
    assert_eq!(t.refused(attach("more", more.token, 0, Some(lease))), full);
    let confirmation = confirm_with("more", more.token, 0, None, Some(lease));
    assert_eq!(t.refused(confirmation), full);
    // An allocation that is already on the lease can still be confirmed.
    t.ok(confirm_with(last.name().as_str(), last.token, 0, None, Some(lease)));
    t.ok(expire(lease));
    assert_eq!((t.state.allocation_count(), t.events.len()), (1, limit + 1));
}

#[test]
fn oldest_tombstone_is_evicted_at_the_limit() {
    let mut t = Table::with_ports(40003);
    for i in 0..TOMBSTONES_MAX {
        let name = format!("i{i}");
        quick(&mut t.state, &allocate(&[claim(&name, "w").count(1)])).unwrap();
        quick(&mut t.state, &force(&name, "")).unwrap();
    }
    check_invariants(&t.state).unwrap();
    let has_tombstone = |t: &Table, name: &str| t.state.tombstone(&instance(name)).is_some();
    assert!(has_tombstone(&t, "i0"));
    t.grant(claim("one-more", "w").count(1));
    t.ok(force("one-more", ""));
    assert_eq!(t.state.tombstones().count(), TOMBSTONES_MAX);
    assert_eq!((has_tombstone(&t, "i0"), has_tombstone(&t, "i1")), (false, true));
    assert!(has_tombstone(&t, "one-more"));
}

#[test]
fn snapshot_with_too_many_tombstones_is_rejected() {
    let mut restore = StateBuilder::default();
    let header = Header { record_count: u64::MAX, ..Parts::of(&empty_at(9)).header };
    restore.add(Record::Header(header)).unwrap();
    let mut add = |i: usize| {
        let why = ReleaseReason::Forced { reason: String::new() };
        let (revision, token) = (Revision(9), Token(1));
        let tombstone =
            Tombstone { revision, at: Millis(0), worker: worker("w"), token, why, by: None };
        restore.add(Record::Tombstone(instance(&format!("i{i:09}")), tombstone))
    };
    (0..TOMBSTONES_MAX).for_each(|i| add(i).unwrap());
    assert_eq!(add(TOMBSTONES_MAX).unwrap_err(), "too many tombstones are recorded");
}

#[test]
fn number_of_explained_workers_is_limited() {
    let shown = |count: usize| {
        let mut state = State::default();
        for i in 0..count {
            quick(&mut state, &register(&format!("w{i}"), spec(&[("s", 1, 2)], &[]))).unwrap();
        }
        let asked = claim("a", "any").count(1).select("", Policy::Spread);
        let explanation = explain(&mut state, &asked, None);
        (explanation.candidates, explanation.workers.len())
    };
    let limit = EXPLAINED_WORKERS_MAX;
    assert_eq!(shown(limit), (limit as u64, limit));
    assert_eq!(shown(limit + 1), (limit as u64 + 1, limit));
}

#[test]
fn limits_of_programs_stops_and_adoptions_are_enforced() {
    holds("program", PROGRAM_MAX_BYTES, |n| one_claim(|c| c.program = Some("p".repeat(n).into())));
    holds("reason", REASON_MAX_BYTES, |n| stop("a", Token(1), &"r".repeat(n)));
    holds("reason", REASON_MAX_BYTES, |n| force_now("a", &"r".repeat(n)));
    let adopts = |name: &str| claim(name, "w").specific(1).adopts("b");
    holds("claims", 1, |n| allocate(&["a", "b"].map(adopts)[..n]));
    for (field, claim) in [
        ("worker", adopts("a").select("", Policy::Binpack)),
        ("ports[1].specific", adopts("a").count(1)),
        ("gpus.indexes", adopts("a").gpus_alone(1)),
        ("adopt.boot_id", adopts("a").adopts("")),
    ] {
        assert_eq!(claim.validate().unwrap_err().field, field);
    }
}

#[test]
fn certificates_and_label_keys_of_operators_are_limited() {
    let mut t = Table::with_ports(40000);
    t.state.certificates.revoked = (1..CERTIFICATES_MAX).map(|n| n.to_string()).collect();
    let revoke = |name: &str| Command::RevokeCertificates { name: name.into() };
    t.ok(revoke("a"));
    assert!(matches!(t.refused(revoke("b")), Refusal::TableFull { limit: CERTIFICATES_MAX, .. }));

    let keys = (1..OPERATOR_LABELS_MAX).map(|n| LabelKey::parse(&format!("other{n}")).unwrap());
    t.state.operator_labels = keys.collect();
    let operator = Principal::new("o", Role::Operator, Scope::default()).unwrap();
    let origin = Origin { caller: Some(operator.into()), ..ORIGIN };
    let label = |count| {
        let patch = WorkerPatch { labels: Some(many_labels(count)), ..Default::default() };
        Command::UpdateWorker { name: worker("w"), patch }
    };
    t.apply_from(&origin, label(1)).unwrap();
    let refusal = t.apply_from(&origin, label(2)).unwrap_err();
    assert!(matches!(refusal, Refusal::TableFull { limit: OPERATOR_LABELS_MAX, .. }));
}
