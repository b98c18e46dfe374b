//! Tests of the end of holds and of other stopped allocations.

use super::*;

#[tokio::test(start_paused = true)]
async fn hold_ends_only_once_it_is_stopped_and_unused() {
    let mut s = Scene::new();
    s.ok(make::allocate(&[hold("a").gpus_alone(1)]));
    s.sample.gpus.insert(0, gpu_use(0));
    s.report(700).await;
    assert!(s.is_held("a") && s.sweeps.problems().is_empty());
    s.ok(make::stop("a", s.held("a").token, ""));
    for seen in [None, Some(gpu_use(1))] {
        s.sample.gpus = seen.map(|seen| (0, seen)).into_iter().collect();
        s.report(700).await;
    }
    s.sample.gpus.insert(0, gpu_use(0));
    s.report(2).await;
    assert!(s.is_held("a"));
    s.report(1).await;
    assert!(s.reclaim_reason("a").contains("asked to end"));
}

#[tokio::test(start_paused = true)]
async fn hold_outlives_its_program_and_a_stop_waits_for_the_next_one() {
    let mut s = Scene::new();
    s.ok(make::allocate(&[Claim { bound: false, ..hold("a").gpus(SHARED) }]));
    let held = s.held("a").clone();
    s.confirm(&held, process("b"));
    // The process on the GPU belongs to another share.
    s.sample.gpus.insert(0, GpuUse { vacated: [held.token].into(), ..gpu_use(1) });
    s.sample.handles.insert(held.name().clone(), (held.token, false));
    s.report(700).await;
    s.ok(make::stop("a", s.held("a").token, ""));
    s.sample.handles.insert(held.name().clone(), (held.token, true));
    s.report(700).await;
    assert!(s.is_held("a"));
    s.sample.handles.insert(held.name().clone(), (held.token, false));
    s.report(3).await;
    assert!(s.reclaim_reason("a").contains("asked to end"));
}

#[tokio::test(start_paused = true)]
async fn stopped_allocation_of_a_scheduler_may_still_be_starting() {
    let mut s = Scene::new();
    s.ok(make::allocate(&[Claim { bound: true, ..make::claim("a", "w").gpus_alone(1) }]));
    s.ok(make::stop("a", s.held("a").token, ""));
    s.sample.gpus.insert(0, gpu_use(0));
    s.report(ZOMBIE_AFTER.as_secs() as usize).await;
    assert!(s.is_held("a"));
}

#[tokio::test(start_paused = true)]
async fn boot_ends_a_hold_on_a_gpu_whose_processes_are_hidden() {
    let mut s = Scene::new();
    s.ok(make::allocate(&[hold("a").gpus_alone(1)]));
    s.sample.gpus.insert(0, GpuUse { hides_processes: true, ..gpu_use(1) });
    s.reboot("next");
    s.report(3).await;
    assert!(s.reclaim_reason("a").contains("booted"));
}
