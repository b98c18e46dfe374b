//! Tests of GPUs: quarantines, memory sizes, over-commitment, and the choice by a policy. Also
//! tests of host memory.

use super::*;

/// A table with the worker `w`, which has an agent and four GPUs of 24 GiB, `GPU-0` to `GPU-3`.
fn with_gpus() -> Table {
    let mut t = Table::default();
    t.ok(register("w", four_gpus("GPU-")));
    t
}

/// The spec of this worker. Each UUID is `uuids` with the index of the GPU.
fn four_gpus(uuids: &str) -> WorkerSpec {
    with(spec(&[("service", 40000, 40063)], &[24; 4]), |s| {
        s.identity = Some(booted("b1"));
        s.gpus.iter_mut().for_each(|gpu| gpu.uuid = format!("{uuids}{}", gpu.index));
    })
}

/// The source of a GPU's quarantine, and the revision at which the quarantine began.
fn quarantine_of(t: &Table, index: u32) -> Option<(Source, Revision)> {
    t.worker("w").gpu_quarantine(index).map(|quarantine| (quarantine.source, quarantine.since))
}

/// Field failure gpustack-6044: a foreign process had filled the memory of a GPU, but the GPU
/// counted as idle. Field failure volcano-1818: a GPU that had fallen off the bus was granted again
/// and again.
#[test]
fn quarantined_gpu_is_not_granted() {
    let mut t = with_gpus();
    t.ok(quarantine_gpus("w", &[1]));
    assert_eq!(gpus(&t.grant(claim("a", "w").gpus_alone(3))), [0, 2, 3]);
    for (asked, words) in [
        (claim("b", "w").gpus_alone(1), "of which 0 can serve this request"),
        (claim("b", "w").gpus_alone(1), "1 quarantined"),
        (
            claim("b", "w").gpus(GpuChoice::indexes([1], GpuShare::MemoryBytes(1))),
            "worker w cannot grant GPU 1, which is quarantined: it is hot",
        ),
    ] {
        let shown = t.refused(allocate(&[asked])).to_string();
        assert!(shown.contains(words), "{shown}");
    }
    // A claim with a selector does not get the GPU either.
    let anywhere = |claim: Claim| claim.select("", Policy::Binpack);
    t.refused(allocate(&[anywhere(claim("b", "w").gpus_alone(1))]));
    t.refused(allocate(&[anywhere(claim("b", "w").gpu_gib(1, 1))]));
    t.ok(lift_gpus("w", &[1]));
    assert_eq!(gpus(&t.grant(anywhere(claim("b", "w").gpu_gib(1, 1)))), [1]);
}

#[test]
fn gpu_in_foreign_use_is_the_last_choice() {
    let mut t = with_gpus();
    t.ok(mark_foreign_use("w", &[0, 9]));
    t.noop(mark_foreign_use("w", &[0]));
    assert_eq!(rebuilt(&t.state).unwrap(), t.state, "a snapshot keeps the mark");
    assert_eq!(gpus(&t.grant(claim("a", "w").gpus_alone(1))), [1]);
    assert_eq!(gpus(&t.grant(claim("b", "w").gpus_alone(2))), [2, 3]);
    // Binpack would prefer the fuller worker.
    t.ok(register("x", machine(&[(2, "L4", 24)])));
    let anywhere = |name| claim(name, "w").gpus_alone(1).select("", Policy::Binpack);
    let workers = ["c", "d", "e"].map(|name| t.grant(anywhere(name)).worker.to_string());
    assert_eq!(workers, ["x", "x", "w"]);
}

#[test]
fn foreign_use_counts_before_links_unless_the_request_needs_them() {
    let gpu_links = GpuLinks::new([(0, 1, Link::NvLink(12))]).unwrap();
    for (linked, expected) in [(false, [2, 3]), (true, [0, 1])] {
        let mut t = Table::default();
        t.ok(register("w", WorkerSpec { gpu_links: gpu_links.clone(), ..four_gpus("GPU-") }));
        t.ok(mark_foreign_use("w", &[0, 1]));
        let pair = claim("a", "w").gpus_alone(2).filter(GpuFilter { linked, ..Default::default() });
        assert_eq!(gpus(&t.grant(pair)), expected);
    }
}

#[test]
fn holder_keeps_a_quarantined_gpu() {
    let mut t = with_gpus();
    let a = t.grant(claim("a", "w").gpu_gib(1, 8));
    t.ok(observe_gpus("w", &[0], "GPU-0"));
    assert_eq!(gpus(t.get("a")), [0]);
    assert_eq!(gpus(&t.grant(claim("b", "w").gpu_gib(1, 8))), [1]);
    assert_eq!(rebuilt(&t.state).unwrap(), t.state, "a snapshot keeps the quarantine");
    t.ok(release("a", a.token));
    assert!(quarantine_of(&t, 0).is_some());
}

#[test]
fn operator_quarantine_survives_the_replacement_of_the_gpu() {
    let mut t = with_gpus();
    t.ok(observe_gpus("w", &[0], "GPU-0"));
    t.ok(quarantine_gpus("w", &[0]));
    let kept = quarantine_of(&t, 0);
    assert_eq!(kept, Some((Source::Operator, t.state.revision)));
    t.noop(observe_gpus("w", &[0], "GPU-0"));
    t.noop(clear_gpus("w", &[0], t.state.revision));
    let gpus = |list: Vec<GpuSpec>| WorkerPatch { gpus: Some(list), ..WorkerPatch::default() };
    t.ok(update("w", gpus(Vec::new())));
    t.ok(update("w", gpus(four_gpus("NEW-").gpus)));
    assert_eq!(quarantine_of(&t, 0), kept);
    t.ok(lift_gpus("w", &[0, 1]));
    assert_eq!(quarantine_of(&t, 0), None);
}

#[test]
fn observed_quarantine_ends_when_the_gpu_is_replaced() {
    let mut t = with_gpus();
    t.ok(observe_gpus("w", &[0], "GPU-0"));
    t.ok(observe_gpus("w", &[1], "GPU-1"));
    let replaced = with(four_gpus("GPU-"), |s| s.gpus[0].uuid = "GPU-new".into());
    t.ok(register("w", replaced));
    assert_eq!((quarantine_of(&t, 0), quarantine_of(&t, 1).is_some()), (None, true));
    // These reports are about GPUs that the worker does not have any more.
    t.noop(observe_gpus("w", &[0], "GPU-0"));
    t.noop(observe_gpus("w", &[9], "GPU-9"));
}

#[test]
fn leader_replaces_only_the_reason_of_its_own_quarantine() {
    let mut t = with_gpus();
    t.ok(observe_gpus("w", &[0], "GPU-0"));
    t.noop(observe_gpus("w", &[0], "GPU-0"));
    t.ok(quarantine_gpus("w", &[1]));
    let lost = |index| SuspectGpu { index, uuid: None, reason: "it is lost".into() };
    let (gpus, by) = (vec![lost(0), lost(1)], Actor::Leader(LEADER));
    t.ok(Command::QuarantineGpus { worker: worker("w"), gpus, by });
    let reasons = [0, 1].map(|index| t.worker("w").gpu_quarantine(index).unwrap().reason.clone());
    assert_eq!(reasons, ["it is lost", "it is hot"]);
}

#[test]
fn outdated_report_does_not_lift_a_gpu_quarantine() {
    let mut t = with_gpus();
    t.ok(observe_gpus("w", &[0], "GPU-0"));
    let since = t.state.revision;
    t.noop(clear_gpus("w", &[0], Revision(since.0 - 1)));
    t.noop(clear_gpus("w", &[0], Revision(since.0 + 1)));
    t.ok(clear_gpus("w", &[0], since));
    t.noop(lift_gpus("w", &[0]));
}

#[test]
fn quarantine_of_a_missing_gpu_is_refused() {
    let mut t = with_gpus();
    for command in [quarantine_gpus("w", &[0, 4]), lift_gpus("w", &[4])] {
        let shown = t.refused(command).to_string();
        assert!(shown.contains('4') && shown.contains("the index of a GPU of worker w"), "{shown}");
    }
}

#[test]
fn gpu_without_a_memory_size_is_only_granted_exclusively() {
    let mut t = Table::default();
    t.ok(register("w", spec(&[], &[0])));
    let shown = t.refused(allocate(&[claim("a", "w").gpu_gib(1, 1)])).to_string();
    assert!(shown.ends_with("request it whole (exclusive)"), "{shown}");
    let a = t.grant(claim("a", "w").gpus_alone(1));
    assert_eq!((a.gpus[0].memory_bytes, a.gpus[0].exclusive), (0, true));
    let shown = t.refused(allocate(&[claim("b", "w").gpus_alone(1)])).to_string();
    assert!(shown.contains("in use by a"), "{shown}");
    t.ok(release("a", a.token));
    t.grant(claim("b", "w").select("", Policy::Spread).gpus_alone(1));
}

#[test]
fn gpu_policy_applies_on_a_named_worker() {
    let mut t = with_gpus();
    t.grant(claim("a", "w").gpus(GpuChoice::indexes([0], GpuShare::MemoryBytes(GIB))));
    let with_policy = |name, policy| {
        with(claim(name, "w").gpu_gib(1, 1), |c| c.gpus.as_mut().unwrap().policy = policy)
    };
    assert_eq!(gpus(&t.grant(with_policy("default", None))), [0]);
    assert_eq!(gpus(&t.grant(with_policy("binpack", Some(Policy::Binpack)))), [0]);
    assert_eq!(gpus(&t.grant(with_policy("spread", Some(Policy::Spread)))), [1]);
    // The policy of the GPU request takes precedence over the policy of the placement.
    let both = with(with_policy("both", Some(Policy::Binpack)), |c| {
        *c = c.clone().select("", Policy::Spread);
    });
    assert_eq!(gpus(&t.grant(both)), [0]);
}

#[test]
fn each_gpu_of_a_claim_can_have_its_own_share() {
    let mut t = with_gpus();
    let shares = [(0, GpuShare::MemoryBytes(8 * GIB)), (2, GpuShare::MemoryBytes(20 * GIB))];
    let claimed = |name| claim(name, "w").gpus(GpuChoice::Indexes(shares.into_iter().collect()));
    let a = t.grant(claimed("a"));
    let held: Vec<_> = a.gpus.iter().map(|gpu| (gpu.index, gpu.memory_bytes)).collect();
    assert_eq!(held, [(0, 8 * GIB), (2, 20 * GIB)]);
    assert_eq!(rebuilt(&t.state).unwrap(), t.state);
    let shown = t.refused(allocate(&[claimed("b")])).to_string();
    assert!(shown.contains("has 4 GiB of 24 GiB free on GPU 2; 20 GiB requested"), "{shown}");
    t.ok(release("a", a.token));
    t.grant(claimed("b").select("", Policy::Spread));
}

#[test]
fn overcommitted_gpus_grant_more_memory_than_they_have() {
    let mut t = Table::default();
    let overcommit =
        |percent| WorkerPatch { gpu_overcommit_percent: Some(percent), ..WorkerPatch::default() };
    t.ok(register("w", spec(&[], &[24])));
    t.grant(claim("a", "w").gpu_gib(1, 18));
    t.refused(allocate(&[claim("b", "w").gpu_gib(1, 18)]));
    t.ok(update("w", overcommit(150)));
    let b = t.grant(claim("b", "w").gpu_gib(1, 18));
    t.refused(allocate(&[claim("c", "w").gpu_gib(1, 1)]));
    let shown = t.refused(update("w", overcommit(149))).to_string();
    assert!(shown.contains("of which 38654705664 are held"), "{shown}");
    t.ok(release("a", Token(2)));
    t.ok(release("b", b.token));
    // An exclusive holder gets the real memory, and keeps the GPU if the percentage changes.
    let c = t.grant(claim("c", "w").gpus_alone(1));
    assert_eq!(c.gpus[0].memory_bytes, 24 * GIB);
    t.refused(allocate(&[claim("d", "w").gpu_gib(1, 1)]));
    t.ok(update("w", overcommit(0)));
    t.ok(update("w", overcommit(200)));
    t.refused(allocate(&[claim("d", "w").gpu_gib(1, 1)]));
    assert_eq!(rebuilt(&t.state).unwrap(), t.state);
}

#[test]
fn host_memory_is_granted_once() {
    let mut t = Table::with_ports(40009);
    let shown = t.refused(allocate(&[claim("a", "w").count(1).memory_gib(1)])).to_string();
    assert!(shown.contains("has no host memory to reserve"), "{shown}");
    let memory = |gib| WorkerPatch { memory_bytes: Some(gib * GIB), ..WorkerPatch::default() };
    t.ok(update("w", memory(8)));
    let a = t.grant(claim("a", "w").count(1).memory_gib(6));
    let shown = t.refused(allocate(&[claim("b", "w").count(1).memory_gib(3)])).to_string();
    assert!(shown.contains("has 2 GiB of 8 GiB host memory free; 3 GiB requested"), "{shown}");
    let elsewhere = claim("b", "w").count(1).memory_gib(3).select("", Policy::Binpack);
    let shown = t.refused(allocate(&[elsewhere])).to_string();
    assert!(shown.contains("too little free host memory on 1"), "{shown}");
    // A gang gets all of its memory or none.
    let half = |name| claim(name, "w").count(1).memory_gib(2);
    t.refused(allocate(&[half("b"), half("c")]));
    let shown = t.refused(update("w", memory(5))).to_string();
    assert!(shown.contains("host memory of which"), "{shown}");
    assert_eq!(rebuilt(&t.state).unwrap(), t.state);
    t.ok(release("a", a.token));
    assert_eq!(
        t.worker("w").spec.memory_bytes - t.worker("w").held_amount(Counted::Memory),
        8 * GIB
    );
}
