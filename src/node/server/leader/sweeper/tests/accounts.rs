//! The rules that keep one account from holding up the others (decision 32).

use portwarden_table::RequestOptions;
use portwarden_table::limits::GRACE_DEFAULT_MS;

use super::*;

const GRACE_SAMPLES: usize = GRACE_DEFAULT_MS as usize / 1000;

/// A preemptible allocation with an unused port and GPU that was asked to end.
fn stopped(bound: bool) -> Scene {
    let mut s = Scene::new();
    let claim = Claim { bound, ..make::claim("a", "w").count(1).gpus_alone(1) };
    s.ok(make::submit(&[claim], RequestOptions { preemptible: true, ..RequestOptions::default() }));
    s.sample.gpus.insert(0, gpu_use(0));
    s.ok(make::stop("a", s.held("a").token, ""));
    s
}

#[tokio::test(start_paused = true)]
async fn unused_preemptible_allocation_ends_after_its_grace() {
    for mut s in [true, false].map(stopped) {
        s.report(GRACE_SAMPLES + 2).await;
        assert!(s.is_held("a"));
        s.report(1).await;
        assert!(s.reclaim_reason("a").contains("asked to end"));
    }
}

#[tokio::test(start_paused = true)]
async fn grace_restarts_after_an_outage() {
    let mut s = stopped(true);
    s.report(1).await;
    tokio::time::advance(Duration::from_secs(3600)).await;

    s.report(GRACE_SAMPLES + 2).await;
    assert!(s.is_held("a"));
    s.report(1).await;
    assert!(s.reclaim_reason("a").contains("asked to end"));
}

#[tokio::test(start_paused = true)]
async fn preemptible_allocation_stays_while_its_instance_may_run() {
    let doubts: [fn(&mut Scene); 5] = [
        |s| s.open(40_000, true),
        |s| s.sample.gpus.clear(),
        |s| s.sample.gpus = [(0, gpu_use(1))].into(),
        |s| s.sample.handles = [(make::instance("a"), (s.held("a").token, true))].into(),
        |s| s.confirm(&s.held("a").clone(), process("b")),
    ];
    for doubt in doubts {
        let mut s = stopped(false);
        doubt(&mut s);
        s.report(2 * GRACE_SAMPLES).await;
        assert!(s.is_held("a"));
    }
}

#[tokio::test(start_paused = true)]
async fn reclaims_of_one_account_do_not_delay_those_of_another() {
    let mut s = Scene::new();
    let name: WorkerName = "w".parse().unwrap();
    let gpu =
        GpuSpec { memory_bytes: 1 << 41, ..s.state.worker(&name).unwrap().spec.gpus[0].clone() };
    let patch = portwarden_table::WorkerPatch { gpus: Some(vec![gpu]), ..Default::default() };
    s.ok(Command::UpdateWorker { name, patch });
    let flood = (0..=RECLAIMS_MAX).map(|i| ("unix:ann", format!("a{i}")));
    for (user, name) in flood.chain([("unix:bob", "b".into())]) {
        let claim =
            make::claim(&name, "w").gpus(GpuChoice::Count(1, GpuShare::MemoryBytes(1 << 30)));
        apply(&mut s.state, &make::origin_of(user), &make::allocate(&[claim]));
        s.ok(make::force(&name, ""));
    }
    s.report(3).await;
    assert_eq!((s.is_held("b"), s.state.allocation_count()), (false, 1));
}
