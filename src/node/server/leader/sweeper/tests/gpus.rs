//! Tests of the quarantines and marks of GPUs.

use super::*;

fn reason(s: &Scene) -> Option<&str> {
    let worker = s.state.worker(&s.sample.worker).unwrap();
    worker.gpu_quarantine(0).map(|quarantine| quarantine.reason.as_str())
}

/// Field failure gpustack-6044: a GPU was taken for idle although a foreign process had filled its
/// memory.
#[tokio::test(start_paused = true)]
async fn gpu_filled_by_foreign_process_is_quarantined() {
    let mut s = Scene::new();
    let used = |gib: u64| GpuUse { used_bytes: gib << 30, pid: 77, ..gpu_use(1) };
    s.sample.gpus.insert(0, used(1));
    s.report(9).await;
    assert_eq!(reason(&s), None, "a CUDA context uses that much");
    s.sample.gpus.insert(0, used(20));
    s.report(1).await;
    assert_eq!(reason(&s), None, "the memory may belong to a holder that has just left");
    s.report(1).await;
    let filled = "20480 MiB are in use and 0 MiB are held, process 77 holds none of them";
    assert_eq!(reason(&s), Some(filled));
    s.sample.gpus.insert(0, used(0));
    s.report(2).await;
    assert_eq!(reason(&s), Some(filled));
    s.report(1).await;
    assert_eq!(
        (reason(&s), s.done.as_slice()),
        (None, &["quarantine_gpus", "lift_gpu_quarantine"][..])
    );
}

#[tokio::test(start_paused = true)]
async fn first_sample_quarantines_a_gpu_that_a_certainly_foreign_process_fills() {
    let mut s = Scene::new();
    let (user, program) = ("unix:bob".into(), "python".into());
    let foreign = vec![v1::ForeignProcess { pid: 77, user, program, ..Default::default() }];
    s.sample
        .gpus
        .insert(0, GpuUse { used_bytes: 20 << 30, foreign: foreign.clone(), ..gpu_use(1) });
    s.report(1).await;
    assert!(reason(&s).unwrap().contains("process 77 (python of unix:bob)"), "{:?}", reason(&s));
    assert_eq!(usage_of(&s).gpus[0].foreign, foreign);
}

/// A GPU with one foreign process of this size.
fn occupied(mib: u64, resident: bool) -> GpuUse {
    let used_bytes = mib << 20;
    let foreign = vec![v1::ForeignProcess { pid: 78, used_bytes, resident, ..Default::default() }];
    GpuUse { used_bytes: 20 << 30, foreign, ..gpu_use(2) }
}

#[tokio::test(start_paused = true)]
async fn held_gpu_is_quarantined_while_a_foreign_process_occupies_it() {
    let mut s = Scene::new();
    let held = s.grant("a", Vec::new(), Some(GpuChoice::Count(1, GpuShare::Exclusive).into()));
    s.sample.gpus.insert(0, occupied(1025, false));
    s.report(3).await;
    assert_eq!(reason(&s), None, "without a handle, the process may be the holder's");

    s.confirm(&held, process("b"));
    for harmless in [occupied(1024, false), occupied(8192, true)] {
        s.sample.gpus.insert(0, harmless);
        s.report(3).await;
        assert_eq!(reason(&s), None);
    }

    s.sample.gpus.insert(0, occupied(1025, false));
    s.report(1).await;
    assert_eq!(reason(&s), Some("1025 MiB are in use without an allocation, mainly by process 78"));
    s.report(9).await;
    assert!(reason(&s).is_some() && !s.held("a").status().is_ending());

    s.sample.gpus.insert(0, GpuUse { used_bytes: 20 << 30, ..gpu_use(1) });
    s.report(3).await;
    assert_eq!(reason(&s), None, "only the memory of the holder is left");
}

#[tokio::test(start_paused = true)]
async fn process_beside_the_run_in_a_hold_leads_to_no_quarantine() {
    let mut s = Scene::new();
    s.ok(make::allocate(&[hold("a").gpus_alone(1)]));
    let held = s.held("a").clone();
    s.confirm(&held, process("b"));
    assert!(s.held("a").liveness().is_some());

    s.sample.gpus.insert(0, occupied(8192, false));
    s.report(3).await;
    assert_eq!(reason(&s), None);
}

#[tokio::test(start_paused = true)]
async fn foreign_use_is_marked_at_once_and_the_mark_does_not_flap() {
    let mut s = Scene::new();
    let is_marked = |s: &Scene| s.state.worker(&s.sample.worker).unwrap().foreign_use.contains(&0);
    s.sample.gpus.insert(0, foreign_use(true));
    s.report(3).await;
    assert!(!is_marked(&s), "a desktop does not compute");
    for _ in 0..3 {
        s.sample.gpus.insert(0, foreign_use(false));
        s.report(1).await;
        s.sample.gpus.insert(0, gpu_use(0));
        s.report(11).await;
    }
    assert_eq!((is_marked(&s), &s.done[..]), (true, &["mark_foreign_use"][..]));
    s.report(1).await;
    assert!(!is_marked(&s));
}

/// Field failure volcano-1818: a GPU that had fallen off the bus was granted again and again.
#[tokio::test(start_paused = true)]
async fn failed_gpu_is_quarantined_until_it_responds() {
    let mut s = Scene::new();
    s.sample.gpu_faults.insert(0, "it fell off the bus".into());
    s.report(1).await;
    assert_eq!(reason(&s), Some("it fell off the bus"));
    s.sample.gpu_faults.insert(0, "it needs a reset".into());
    s.report(5).await;
    assert_eq!((reason(&s), s.done.len()), (Some("it needs a reset"), 2));
    s.sample.gpu_faults.clear();
    s.report(9).await;
    assert!(reason(&s).is_some(), "the GPU has not responded yet");
    s.sample.gpus.insert(0, gpu_use(0));
    s.report(3).await;
    assert_eq!(reason(&s), None);
}

#[tokio::test(start_paused = true)]
async fn memory_overhead_of_holders_is_tolerated() {
    let mut s = Scene::new();
    s.grant("a", Vec::new(), Some(SHARED.into()));
    s.sample.gpus.insert(0, GpuUse { used_bytes: 2 << 30, ..gpu_use(1) });
    s.report(9).await;
    assert_eq!(reason(&s), None, "a CUDA context adds to the allocated memory");
}

#[tokio::test(start_paused = true)]
async fn memory_of_a_desktop_leads_to_no_quarantine() {
    let mut s = Scene::new();
    s.sample.gpus.insert(0, GpuUse { used_bytes: 3 << 30, resident_bytes: 3 << 30, ..gpu_use(0) });
    s.report(9).await;
    assert_eq!(reason(&s), None);
}
