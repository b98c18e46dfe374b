//! Allocations of which only orphaned processes remain.

use super::*;
use crate::common::problem::Problem;

/// Returns a scene whose agent reports that only process 99 remains of the server `a`.
fn scene_with_orphan() -> Scene {
    let mut s = Scene::new();
    s.allocate_port("a", false);
    let held = s.held("a").clone();
    s.confirm(&held, process("b"));
    s.sample.handles.insert(held.name().clone(), (held.token, true));
    s.sample.orphans.insert(held.name().clone(), 99);
    s
}

#[tokio::test(start_paused = true)]
async fn allocation_is_marked_once_and_kept_until_its_last_orphan_has_ended() {
    let mut s = scene_with_orphan();
    s.report(10).await;
    assert_eq!(s.done, ["set_health"]);
    assert!(s.held("a").has_only_orphans());

    s.sample.orphans.insert(make::instance("a"), 100);
    s.report(1).await;
    assert!(matches!(s.sweeps.problems()[..], [Problem::OrphansRemain { count: 1, pid: 100, .. }]));
    assert_eq!(usage_of(&s).orphan_pids["a"], 100);

    s.sample.orphans.clear();
    s.sample.handles.insert(make::instance("a"), (s.held("a").token, false));
    s.report(3).await;
    assert!(!s.is_held("a"));
    assert_eq!(s.sweeps.problems(), []);
}

#[tokio::test(start_paused = true)]
async fn earlier_mark_stays_and_the_orphan_is_still_named() {
    let mut s = scene_with_orphan();
    s.ok(make::set_health("a", s.held("a").token, Some("503")));
    s.report(3).await;
    assert!(s.done.is_empty() && !s.held("a").has_only_orphans());
    assert_eq!(usage_of(&s).orphan_pids["a"], 99);
}

#[tokio::test(start_paused = true)]
async fn report_marks_no_allocation_of_another_holder_or_worker() {
    let mut s = scene_with_orphan();
    let Outcome::Lease(lease) = s.ok(make::grant_lease(10_000)) else { panic!("no lease") };
    s.ok(make::take_over("a", s.held("a").token, lease.id, true));
    s.ok(make::register("other", make::spec(&[("s", 50_000, 50_009)], &[])));
    s.ok(make::allocate(&[make::claim("elsewhere", "other").count(1)]));
    s.allocate_port("successor", false);

    for (name, token) in [
        ("a", s.held("a").token),
        ("elsewhere", s.held("elsewhere").token),
        ("successor", Token(1)),
    ] {
        s.sample.handles.insert(make::instance(name), (token, true));
        s.sample.orphans.insert(make::instance(name), 99);
    }
    s.report(3).await;
    assert_eq!(s.done, [""; 0]);
    assert!(usage_of(&s).orphan_pids.is_empty());
}
