//! Tests of the rules for which samples count, and of the bound on their commands.

use super::*;

#[tokio::test(start_paused = true)]
async fn sample_proves_nothing_about_later_changes() {
    let mut s = Scene::new();
    s.allocate_port("a", false);
    s.miss_deadline("a");
    s.report(2).await;
    // The next sample was taken before the deadline had passed, and arrives late.
    s.sample.number += 1;
    s.sample.revision = Revision(s.held("a").version.0 - 1);
    tokio::time::advance(Duration::from_secs(1)).await;
    assert_eq!(s.evaluate(), Ok(vec![]));
    s.report(2).await;
    assert!(s.is_held("a"), "the count starts again");
    s.report(1).await;
    assert!(!s.is_held("a"));
}

#[tokio::test(start_paused = true)]
async fn silence_or_restart_of_agent_resets_counts() {
    let mut s = Scene::new();
    let number = s.allocate_port("a", true);
    s.open(number, true);
    s.report(1).await;
    s.sample.in_use.clear();
    s.report(50).await;
    s.report_after(lifecycle().worker_lost_after.as_millis() as u64 + 1).await;
    s.report(50).await;
    assert!(s.is_held("a"), "the agent was silent in between");
    s.sample.run = "second".into();
    s.report(55).await;
    assert!(s.is_held("a"), "samples of the earlier agent process do not count");
    s.report(6).await;
    assert!(!s.is_held("a"));
}

/// An operator starts a second agent by hand. Its samples count, and the first agent gets an error.
#[tokio::test(start_paused = true)]
async fn newest_of_two_agents_counts() {
    let mut s = Scene::new();
    s.allocate_port("a", false);
    s.miss_deadline("a");
    s.report(2).await;
    let first = s.sample.clone();
    s.sample = Sample { run: "second".into(), number: 0, ..first.clone() };
    for report in 1..=3 {
        assert!(s.is_held("a"), "{report}");
        s.report(1).await;
        let second = s.sample.clone();
        s.sample = Sample { number: first.number + report, ..first.clone() };
        let told = s.evaluate().unwrap_err();
        assert!(told.contains("another agent"), "{told}");
        s.sample = second;
    }
    assert!(!s.is_held("a"), "the second agent sent three consecutive samples");
    s.sample.number -= 1;
    tokio::time::advance(Duration::from_secs(1)).await;
    assert!(s.evaluate().unwrap_err().contains("older"));
    // The second agent is stopped. Once it is silent for long enough, the first one counts again.
    s.sample = Sample { number: first.number + 10, ..first };
    assert!(s.evaluate().unwrap_err().contains("another agent"));
    s.report_after(lifecycle().worker_lost_after.as_millis() as u64 + 1).await;
    s.sample.run = String::new();
    assert!(s.evaluate().unwrap_err().contains("another agent"), "an agent without a run id");
}

#[tokio::test(start_paused = true)]
async fn ignored_sample_returns_reason() {
    let mut s = Scene::new();
    s.report(1).await;
    let again = s.evaluate().unwrap_err();
    assert!(again.contains("counted already"), "{again}");
    s.sample.number += 1;
    let flood = s.evaluate().unwrap_err();
    assert!(flood.contains("too soon"), "{flood}");
    s.sample.revision = Revision(s.state.revision.0 + 1);
    let future = s.evaluate().unwrap_err();
    assert!(future.contains("does not exist yet"), "{future}");
}

#[tokio::test(start_paused = true)]
async fn samples_in_quick_succession_count_once() {
    let mut s = Scene::new();
    s.allocate_port("a", false);
    s.miss_deadline("a");
    s.report(1).await;
    for _ in 0..100 {
        s.sample.number += 1;
        assert!(s.evaluate().is_err());
    }
    s.report(1).await;
    assert!(s.is_held("a"));
    s.report(1).await;
    assert!(!s.is_held("a"));
}

#[tokio::test(start_paused = true)]
async fn new_leader_starts_counting_again() {
    let mut s = Scene::new();
    s.allocate_port("a", false);
    s.miss_deadline("a");
    s.report(2).await;
    s.sweeps.leader = Leader { term: 2, node: 9 };
    s.report(2).await;
    assert!(s.is_held("a"));
    s.report(1).await;
    assert!(!s.is_held("a"));
}

#[tokio::test(start_paused = true)]
async fn commands_per_sample_are_bounded() {
    let mut s = Scene::new();
    let patch = portwarden_table::WorkerPatch {
        ranges: Some(vec![RangeSpec {
            name: "s".parse().unwrap(),
            first: port(40_000),
            last: port(40_999),
        }]),
        ..Default::default()
    };
    s.ok(Command::UpdateWorker { name: "w".parse().unwrap(), patch });
    (40_000..40_500).for_each(|number| s.open(number, true));
    s.report(1).await;
    assert_eq!(s.done.len(), COMMANDS_MAX);
    s.report(10).await;
    assert_eq!(s.done.len(), 500);
}
