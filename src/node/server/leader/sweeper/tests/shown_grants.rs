//! Tests of programs that only their variables identify.

use super::*;
use crate::common::problem::Problem;

impl Scene {
    fn show(&mut self, name: &str, pid: Option<u32>) {
        let held = self.held(name).clone();
        self.sample.shown.insert(held.name().clone(), (held.token, pid));
    }

    /// Restores the table, which lacks the grant of process 50 for port 40003 and GPU 0.
    fn lose_grant(&mut self) {
        self.state = self.state.restored(Millis(0));
        let name = "web".parse().unwrap();
        self.sample.lost = vec![LostGrant { name, pid: 50, ports: vec![40_003], gpus: vec![0] }];
    }

    fn withholds(&self) -> (bool, bool) {
        let worker = self.state.worker(&self.sample.worker).unwrap();
        (!worker.pools[0].is_free(40_003), worker.gpu_quarantine(0).is_some())
    }
}

#[tokio::test(start_paused = true)]
async fn late_program_keeps_its_port_and_is_asked_to_end() {
    let mut s = Scene::new();
    s.allocate_port("a", false);
    s.miss_deadline("a");
    s.show("a", Some(50));

    s.report(10).await;
    assert_eq!(s.done, ["stop"]);
    assert!(matches!(s.sweeps.problems()[..], [Problem::KeptByProcess { pid: 50, .. }]));

    s.sample.shown.clear();
    s.report(2).await;
    assert!(s.is_held("a"), "a scan can miss a process");
    s.report(1).await;
    assert!(!s.is_held("a"));
}

#[tokio::test(start_paused = true)]
async fn unread_process_keeps_an_allocation_without_a_stop() {
    let mut s = Scene::new();
    s.allocate_port("a", false);
    s.miss_deadline("a");
    s.show("a", None);
    s.report(10).await;
    assert!(s.done.is_empty(), "{:?}", s.done);
}

#[tokio::test(start_paused = true)]
async fn live_server_with_closed_ports_is_asked_to_end_instead_of_reclaimed() {
    let mut s = Scene::new();
    let number = s.allocate_port("a", true);
    s.open(number, true);
    s.report(1).await;
    s.sample.in_use.clear();
    s.show("a", Some(50));

    s.report(ZOMBIE_AFTER.as_secs() as usize).await;
    assert_eq!(s.done, ["mark_seen_open"]);
    s.report(10).await;
    assert_eq!(s.done, ["mark_seen_open", "stop"]);
}

#[tokio::test(start_paused = true)]
async fn release_gets_the_verdict_of_the_next_sample() {
    for (processes, is_shown, expected) in [(0, false, true), (1, false, false), (0, true, false)] {
        let mut s = Scene::new();
        s.report(1).await;
        let held = s.grant("a", Vec::new(), Some(GpuChoice::Count(1, GpuShare::Exclusive).into()));
        s.ok(make::release_may_run("a", held.token));
        s.sample.gpus.insert(0, gpu_use(processes));
        if is_shown {
            s.show("a", Some(50));
        }

        let mut verdict = s.sweeps.ask_if_vacated(s.held("a").clone());
        tokio::time::advance(Duration::from_secs(1)).await;
        s.sample.number += 1;
        s.evaluate().unwrap();
        assert!(verdict.try_recv().is_err(), "the sample is older than the release");

        s.report(1).await;
        assert_eq!(verdict.try_recv(), Ok(expected));
    }
}

#[tokio::test(start_paused = true)]
async fn lost_grant_is_withheld_before_its_worker_is_verified() {
    let mut s = Scene::new();
    s.sample.gpus.insert(0, gpu_use(0));
    s.lose_grant();

    s.report(10).await;
    assert_eq!(s.done, ["quarantine_gpus", "quarantine", "verify_worker"]);
    assert_eq!(s.withholds(), (true, true));
    assert!(matches!(s.sweeps.problems()[..], [Problem::GrantsLost { pid: 50, count: 1, .. }]));

    s.sample.lost.clear();
    s.report(5).await;
    assert_eq!(s.withholds(), (false, false));
}

#[tokio::test(start_paused = true)]
async fn gpu_without_a_driver_is_withheld_only_while_its_program_lives() {
    let mut s = Scene::new();
    s.lose_grant();
    s.report(5).await;
    assert_eq!(s.withholds(), (true, true));

    s.sample.lost.clear();
    s.report(5).await;
    assert_eq!(s.withholds(), (false, false));
}

#[tokio::test(start_paused = true)]
async fn worker_is_not_verified_while_a_process_is_unread() {
    let mut s = Scene::new();
    s.state = s.state.restored(Millis(0));
    s.sample.gpus.insert(0, gpu_use(0));
    s.sample.may_miss_lost = true;
    s.report(5).await;
    assert!(s.done.is_empty(), "{:?}", s.done);
}
