//! Tests of the quarantines of ports.

use super::*;

/// Field failures gpustack-4557 and nomad-4285: a port was granted that was the local port of an
/// outgoing connection.
#[tokio::test(start_paused = true)]
async fn port_of_foreign_process_is_quarantined_until_closed() {
    let mut s = Scene::new();
    s.open(40_000, true);
    s.open(40_001, false);
    s.open(50_000, true);
    s.report(1).await;
    assert_eq!(s.done, ["quarantine"], "the other port may belong to a closing connection");
    s.report(1).await;
    assert_eq!(s.done, ["quarantine"; 2]);
    assert_eq!(s.allocate_port("a", true), 40_002);
    s.open(40_002, true);
    s.report(10).await;
    assert_eq!(s.done[2..], ["mark_seen_open"], "quarantined and held ports stay as they are");
    s.sample.in_use.remove(&40_000);
    s.report(2).await;
    assert_eq!(s.done.len(), 3);
    s.report(1).await;
    assert_eq!(s.done[3..], ["lift_quarantine"]);
    let pool = &s.state.worker(&"w".parse().unwrap()).unwrap().pools[0];
    assert_eq!((pool.is_free(40_000), pool.is_free(40_001)), (true, false));
}

#[tokio::test(start_paused = true)]
async fn port_released_after_sample_is_not_quarantined() {
    let mut s = Scene::new();
    let number = s.allocate_port("a", true);
    s.open(number, true);
    s.report(1).await;
    let seen = s.state.revision;
    let token = s.held("a").token;
    let facts = portwarden_table::ReleaseFacts::by_holder(token);
    s.ok(Command::Release { name: "a".parse().unwrap(), facts });
    tokio::time::advance(Duration::from_secs(1)).await;
    (s.sample.number, s.sample.revision) = (s.sample.number + 1, seen);
    assert_eq!(s.evaluate(), Ok(vec![]));
    s.report(1).await;
    assert_eq!(s.done, ["mark_seen_open"], "the holder may still be shutting down");
}

/// Field failure nomad-24904: a port was granted while its last holder was still shutting down.
/// Here, a released port is granted again only after a sample that was taken after the release and
/// shows the port closed.
#[tokio::test(start_paused = true)]
async fn nomad_24904() {
    let mut s = Scene::new();
    let number = s.allocate_port("a", true);
    s.open(number, true);
    s.report(1).await;
    let seen = s.state.revision;
    let facts = portwarden_table::ReleaseFacts::by_holder(s.held("a").token);
    s.ok(Command::Release { name: "a".parse().unwrap(), facts });
    s.report(20).await;
    assert_eq!(s.done, ["mark_seen_open"]);
    // The port closes. A sample that was taken before the agent received the release proves
    // nothing.
    s.sample.in_use.clear();
    tokio::time::advance(Duration::from_secs(1)).await;
    (s.sample.number, s.sample.revision) = (s.sample.number + 1, seen);
    assert_eq!(s.evaluate(), Ok(vec![]));
    // Further samples do not shorten the time for which the port is kept.
    s.report(5).await;
    assert_eq!(s.done, ["mark_seen_open", "lift_quarantine"]);
    assert!(s.state.worker(&s.sample.worker).unwrap().pools[0].is_seen_closed(number));
}

#[tokio::test(start_paused = true)]
async fn released_port_still_in_use_after_a_minute_is_quarantined() {
    let mut s = Scene::new();
    let number = s.allocate_port("a", true);
    s.open(number, true);
    let facts = portwarden_table::ReleaseFacts::by_holder(s.held("a").token);
    s.ok(Command::Release { name: "a".parse().unwrap(), facts });
    s.report(60).await;
    assert!(s.done.is_empty(), "{:?}", s.done);
    s.report(1).await;
    assert_eq!(s.done, ["quarantine"]);
}

/// The quarantine is lifted and set again between two samples.
#[tokio::test(start_paused = true)]
async fn new_quarantine_resets_count_of_closed_samples() {
    let mut s = Scene::new();
    let worker = s.sample.worker.clone();
    let quarantine = Command::Quarantine {
        worker: worker.clone(),
        ports: vec![port(40_003)],
        reason: "in use".into(),
        by: Actor::Leader(LEADER),
    };
    s.ok(quarantine.clone());
    s.report(2).await;
    let seen = s.state.revision;
    s.ok(Command::LiftQuarantine { worker, ports: vec![port(40_003)], by: Actor::Operator, seen });
    s.ok(quarantine);
    s.report(2).await;
    assert!(s.done.is_empty(), "{:?}", s.done);
    s.report(1).await;
    assert_eq!(s.done, ["lift_quarantine"]);
}

#[tokio::test(start_paused = true)]
async fn only_operators_lift_operator_quarantines() {
    let mut s = Scene::new();
    s.ok(Command::Quarantine {
        worker: "w".parse().unwrap(),
        ports: vec![port(40_003)],
        reason: "kept".into(),
        by: Actor::Operator,
    });
    s.report(20).await;
    assert!(s.done.is_empty());
}
