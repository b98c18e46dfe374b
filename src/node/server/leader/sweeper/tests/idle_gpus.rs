//! Tests of the warnings and stops for idle GPUs. The holder is `nb` of alice, and the waiting
//! request is `job`.

use portwarden_table::{Quota, StopCause};

use super::*;
use crate::leader::sweeper::idle::{Warned, review};

struct IdleScene {
    scene: Scene,
    warned: Warned,
    /// The utilization that the agent measures.
    percent: Option<u32>,
}

impl IdleScene {
    fn new(max_idle_minutes: u64) -> IdleScene {
        let mut scene = Scene::new();
        let max_idle = Some(Millis(max_idle_minutes * 60_000));
        scene.ok(make::set_quota(Some("alice"), Quota { max_idle, ..Quota::default() }));
        let mut s = IdleScene { scene, warned: Warned::new(), percent: Some(0) };
        s.call("alice", make::allocate(&[hold("nb").gpus_alone(1)]));
        s
    }

    fn call(&mut self, caller: &str, command: Command) -> Outcome {
        apply(&mut self.scene.state, &make::origin_of(caller), &command).0.outcome.unwrap()
    }

    fn submit(&mut self, caller: &str) -> LeaseId {
        self.call(caller, make::grant_lease(10_000));
        let lease = LeaseId(self.scene.state.revision.0);
        let job = make::claim("job", "w").uid(&format!("u{}", lease.0)).gpus_alone(1);
        self.call(caller, make::submit(&[job], make::waiting(lease)));
        portwarden_table::settle(&mut self.scene.state, &make::ORIGIN);
        lease
    }

    /// The agent reports every 5 s, and the leader reviews after each report.
    async fn pass_minutes(&mut self, minutes: u64) {
        const INTERVAL: Duration = Duration::from_secs(5);
        for _ in 0..minutes * 12 {
            let seen = self.scene.sample.gpus.entry(0).or_insert(gpu_use(1));
            seen.idle_for =
                if self.percent == Some(0) { seen.idle_for + INTERVAL } else { Duration::ZERO };
            seen.utilization_percent = self.percent;
            self.scene.report_after(Millis::from(INTERVAL).0).await;
            self.review();
        }
    }

    fn review(&mut self) {
        let measurements = self.scene.sweeps.measurements(lifecycle().worker_lost_after);
        for command in
            review(&mut self.scene.state.clone(), &measurements, &mut self.warned, LEADER)
        {
            self.scene.done.push(command.kind());
            self.scene.ok(command);
        }
    }

    fn notice(&self) -> &str {
        self.scene.held("nb").notice.as_deref().unwrap_or_default()
    }

    fn stop(&self) -> Option<StopCause> {
        self.scene.held("nb").stop_cause()
    }
}

#[tokio::test(start_paused = true)]
async fn example_of_the_module_documentation() {
    let mut s = IdleScene::new(120);
    s.pass_minutes(40).await;
    assert_eq!(s.notice(), "", "nobody waits");
    let lease = s.submit("bob");
    s.pass_minutes(10).await;
    assert!(
        s.notice().contains("stopped after 2h without use, but no sooner than 10m"),
        "{}",
        s.notice()
    );
    s.scene.ok(make::revoke(lease));
    s.pass_minutes(130).await;
    assert_eq!(s.notice(), "");
    s.submit("bob");
    s.pass_minutes(10).await;
    assert_eq!(s.stop(), None, "the first warning does not count");
    s.pass_minutes(1).await;
    assert_eq!((s.stop(), s.notice()), (Some(StopCause::Idle), ""));
    assert_eq!(
        s.scene.done.len(),
        5,
        "two warnings, their removals and the stop: {:?}",
        s.scene.done
    );
}

#[tokio::test(start_paused = true)]
async fn idle_gpu_is_only_reported_without_a_limit_and_for_a_request_of_its_owner() {
    for (max_idle_minutes, waiter) in [(0, "bob"), (60, "alice")] {
        let mut s = IdleScene::new(max_idle_minutes);
        s.submit(waiter);
        s.pass_minutes(30).await;
        assert_eq!(s.notice(), "");
        s.pass_minutes(1).await;
        assert!(s.notice().ends_with("end it if it is no longer needed"), "{}", s.notice());
        s.pass_minutes(100).await;
        assert_eq!(s.stop(), None);
    }
}

#[tokio::test(start_paused = true)]
async fn work_unknown_usage_a_gap_and_a_new_leader_restart_the_idle_time() {
    for interruption in ["work", "unknown", "gap", "agent", "leader"] {
        let mut s = IdleScene::new(10);
        s.submit("bob");
        s.pass_minutes(9).await;
        assert_ne!(s.notice(), "");
        match interruption {
            "work" | "unknown" => {
                s.percent = (interruption == "work").then_some(1);
                s.pass_minutes(20).await;
                s.percent = Some(0);
            }
            "gap" => tokio::time::advance(Duration::from_secs(3600)).await,
            "agent" => {
                s.scene.sample.run = "second".into();
                s.scene.report(1).await;
            }
            _ => {
                s.scene.sweeps = Sweeps::default();
                s.warned.clear();
            }
        }
        s.review();
        assert_eq!(s.notice(), "", "{interruption}");
        s.pass_minutes(9).await;
        assert_eq!(s.stop(), None, "{interruption}");
        s.pass_minutes(2).await;
        assert_eq!(s.stop(), Some(StopCause::Idle), "{interruption}");
    }
}
