//! Tests of the problems and the usage that the leader reports.

use super::*;
use crate::common::problem::Problem;

#[tokio::test(start_paused = true)]
async fn status_names_the_allocations_that_no_evidence_can_end() {
    let mut s = Scene::new();
    let Outcome::Lease(lease) = s.ok(make::grant_lease(1_000)) else { panic!("no lease") };
    let bound = |name| Claim { bound: true, ..make::claim(name, "w") };
    s.ok(make::allocate(&[
        bound("never-open").specific(40_000),
        bound("no-driver").gpus_alone(1),
        bound("listening").specific(40_001),
        bound("leased").specific(40_002).on(lease.id),
        make::claim("starting", "w").specific(40_003),
    ]));
    s.open(40_001, true);
    s.report(60).await;
    assert_eq!(s.sweeps.problems(), []);
    s.report(1).await;
    let (first, others) = (make::instance("never-open"), vec![make::instance("no-driver")]);
    assert_eq!(s.sweeps.problems(), [Problem::EndsUnprovable { first, others, has_more: false }]);

    s.open(40_000, true);
    s.ok(make::force_now("no-driver", "it has ended"));
    s.report(1).await;
    assert_eq!(s.sweeps.problems(), []);
}

#[tokio::test(start_paused = true)]
async fn allocation_that_listens_only_on_loopback_is_a_note() {
    let mut s = Scene::new();
    s.allocate_port("a", true);
    s.open(40_000, true);
    s.sample.drift.bound_but_closed = 1;
    s.sample.not_listening.insert("a".parse().unwrap());
    s.report(1).await;
    assert_eq!(s.sweeps.problems(), []);
    let [note] = &s.sweeps.notes()[..] else { panic!("not one note") };
    assert!(note.ends_with("at the worker's address: a"), "{note}");
}

#[tokio::test(start_paused = true)]
async fn last_sample_of_a_lost_worker_is_no_problem() {
    let mut s = Scene::new();
    s.sample.drift.held_by_another = 1;
    s.sample.gpu_problems.push("GPU 0 needs a reset".into());
    s.report(1).await;
    assert_eq!(s.sweeps.problems().len(), 2);
    tokio::time::advance(lifecycle().worker_lost_after).await;
    assert_eq!(s.sweeps.problems(), []);
}

/// An agent that cannot sample its host reports revision 0, and no ports.
#[tokio::test(start_paused = true)]
async fn failed_sample_frees_nothing_and_is_named_in_the_status() {
    let mut s = Scene::new();
    s.allocate_port("a", false);
    s.miss_deadline("a");
    let (worker, ports, by) = (make::worker("w"), make::ports(&[40_005]), Actor::Leader(LEADER));
    s.ok(Command::Quarantine { worker, ports, reason: "in use".into(), by });
    let (state, lifecycle) = (&s.state, &lifecycle());
    let worker = state.worker(&s.sample.worker).unwrap();
    for number in 1..200 {
        tokio::time::advance(Duration::from_secs(5)).await;
        // The first reports have no text.
        let unknown = if number < 50 { "" } else { "cannot sample the host" };
        let sample = &Sample { number, unknown: unknown.into(), ..sample() };
        let now = Instant::now();
        let context = SampleContext { state, worker, sample, lifecycle, under: LEADER, now };
        assert_eq!(s.sweeps.evaluate(context).ok(), unknown.is_empty().then_some(vec![]));
    }
    let (worker, what) = (make::worker("w"), "cannot sample the host".into());
    assert_eq!(s.sweeps.problems(), [Problem::AgentCannotObserve { worker, what }]);
    s.sample.number = 200;
    s.report(3).await;
    assert!(s.sweeps.problems().is_empty() && !s.is_held("a"));
}

#[tokio::test(start_paused = true)]
async fn status_names_a_foreign_process_only_on_a_granted_gpu() {
    let mut s = Scene::new();
    s.sample.gpus.insert(0, foreign_use(false));
    s.report(1).await;
    assert_eq!(s.sweeps.problems(), []);
    // The agent lists no foreign process while the holder has no handle.
    let held = s.grant("a", Vec::new(), Some(SHARED.into()));
    s.sample.gpus.insert(0, gpu_use(1));
    s.report(20).await;
    assert_eq!(s.done, ["mark_foreign_use"]);
    s.confirm(&held, process("b"));
    s.sample.gpus.insert(0, foreign_use(false));
    s.report(1).await;
    let (worker, holder, process) = (make::worker("w"), make::instance("a"), "process 77".into());
    assert_eq!(s.sweeps.problems(), [Problem::ForeignProcess { worker, gpu: 0, holder, process }]);
}

#[test]
fn drift_is_summed_over_workers() {
    let mut sweeps = Sweeps::default();
    let of = |bound_but_closed| Drift { bound_but_closed, ..Drift::default() };
    sweeps.change_drift(of(0), of(3));
    sweeps.change_drift(of(0), of(2));
    sweeps.change_drift(of(3), of(1));
    assert_eq!(sweeps.drift, of(3));
}

#[tokio::test(start_paused = true)]
async fn usage_is_unknown_without_a_recent_report() {
    let is_unknown = |s: &Scene, why: &str| {
        let usage = usage_of(s);
        assert!(usage.unknown.contains(why), "{usage:?}");
        assert_eq!((usage.age_ms, usage.gpus), (None, vec![]));
    };
    let mut s = Scene::new();
    is_unknown(&s, "not received a report");
    s.report(1).await;
    is_unknown(&s, "cannot read the GPUs");
    assert!(usage_of(&s).agent_reports);
    s.sample.gpus.insert(0, gpu_use(0));
    s.report(1).await;
    let lost_after = lifecycle().worker_lost_after;
    tokio::time::advance(lost_after).await;
    assert!(s.evaluate().is_err(), "a repeated sample does not count as a new one");
    assert_eq!(usage_of(&s).age_ms, Some(Millis::from(lost_after).0));
    tokio::time::advance(Duration::from_millis(1)).await;
    is_unknown(&s, "too old");
    assert!(!usage_of(&s).agent_reports);
    s.report(1).await;
    let (name, by) = (s.sample.worker.clone(), Actor::Leader(LEADER));
    s.ok(Command::SetWorkerPhase { name, phase: WorkerPhase::Lost, by });
    is_unknown(&s, "stopped reporting");
}

#[tokio::test(start_paused = true)]
async fn only_a_held_gpu_is_marked_as_idle() {
    let idle = |idle_for| GpuUse { utilization_percent: Some(0), idle_for, ..gpu_use(1) };
    let mut s = Scene::new();
    s.sample.gpus.insert(0, idle(IDLE_MARK_DELAY));
    s.report(1).await;
    assert!(!usage_of(&s).gpus[0].idle, "it is free");
    s.grant("a", Vec::new(), Some(SHARED.into()));
    assert!(!usage_of(&s).gpus[0].idle, "the holder is newer than the sample");
    for (seen, is_idle) in [
        (idle(IDLE_MARK_DELAY - Duration::from_millis(1)), false),
        (idle(IDLE_MARK_DELAY), true),
        (GpuUse { utilization_percent: None, ..idle(IDLE_MARK_DELAY) }, false),
    ] {
        s.sample.gpus.insert(0, seen);
        s.report(1).await;
        assert_eq!(usage_of(&s).gpus[0].idle, is_idle, "{:?}", s.sample.gpus);
    }
}

#[tokio::test(start_paused = true)]
async fn gpu_is_marked_if_it_or_a_holder_uses_more_than_was_granted() {
    let mut s = Scene::new();
    let held = s.grant("a", Vec::new(), Some(SHARED.into()));
    let allowed = 10 + GPU_OVERHEAD_BYTES;
    for (used_bytes, of_holder, marks) in [
        (allowed + GPU_OVERHEAD_BYTES, allowed, (false, false)),
        (allowed + 1, allowed + 1, (true, true)),
        (allowed + GPU_OVERHEAD_BYTES + 1, allowed, (true, false)),
    ] {
        let holders = [(held.name().clone(), of_holder)].into();
        s.sample.gpus.insert(0, GpuUse { used_bytes, holders, ..gpu_use(1) });
        s.report(1).await;
        let gpu = usage_of(&s).gpus.remove(0);
        assert_eq!((gpu.overused, gpu.holders[0].overused), marks, "{gpu:?}");
    }
    s.ok(make::release("a", held.token));
    let gpu = usage_of(&s).gpus.remove(0);
    assert_eq!(
        (gpu.overused, gpu.holders),
        (false, vec![]),
        "the sample is older than the release"
    );
}
