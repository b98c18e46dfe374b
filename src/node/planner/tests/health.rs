//! Follows the health that an observer sees in each second.

use itertools::{Itertools as _, iproduct};
use portwarden_table::WorkerPhase;
use portwarden_table::make::{self, Ask as _};

use super::program::Fault;
use super::world::{self, World};
use crate::Health::{self, *};

fn deploy(world: &mut World, count: u32, version: &str) {
    world.set_replica("a", "ann", world::service("llm", count, version, world::claim(1, None), 0));
}

/// Returns the different states of the next seconds, in order.
fn follow(world: &mut World, seconds: u64) -> Vec<Health> {
    let observe = |_| {
        world.advance_one_second();
        world.health()
    };
    (0..seconds).filter_map(observe).dedup().collect()
}

/// A complete service of version 1, on two workers with this many GPUs each.
fn complete(count: u32, gpus: usize) -> World {
    let mut world = World::default();
    world.add_worker("w1", gpus, 24);
    world.add_worker("w2", gpus, 24);
    deploy(&mut world, count, "v1");
    assert_eq!(follow(&mut world, 100).last(), Some(&Complete));
    world
}

#[test]
fn normal_rollout_raises_no_alarm_with_or_without_room() {
    for (count, gpus) in [(1, 1), (2, 1), (3, 2), (4, 2)] {
        let mut world = complete(count, gpus);
        world.load_s = Some(50);
        deploy(&mut world, count, "v2");
        assert_eq!(follow(&mut world, 700), [Complete, Progressing, Complete], "{count}");
    }
}

#[test]
fn election_at_any_moment_of_a_rollout_raises_no_alarm() {
    for second in (0..130).step_by(3) {
        let mut world = complete(2, 1);
        deploy(&mut world, 2, "v2");
        let mut seen = follow(&mut world, second);
        world.elect();
        assert_eq!(world.health(), Some(Unknown));
        seen.extend(follow(&mut world, 300));

        assert!(!seen.contains(&Degraded) && !seen.contains(&Stuck), "{second}: {seen:?}");
        assert_eq!(seen.last(), Some(&Complete));
    }
}

#[test]
fn service_that_never_works_is_degraded_also_with_another_version() {
    for fault in [Fault::Crashes, Fault::LoginHangs, Fault::NeverReady] {
        let mut world = World::default();
        world.add_worker("w1", 2, 24);
        world.faults.insert("w1".into(), fault);
        for version in ["v1", "v2"] {
            deploy(&mut world, 1, version);
            assert_eq!(follow(&mut world, 400), [Degraded], "{fault:?}");
        }
    }
}

#[test]
fn crash_is_not_within_the_budget() {
    let mut world = complete(2, 1);
    world.crash(&world.running()[0], 1);
    assert_eq!(world.health(), Some(Degraded));
    assert_eq!(follow(&mut world, 100).last(), Some(&Complete));
}

#[test]
fn broken_version_is_stuck_with_room_and_degraded_without() {
    for (gpus, expected) in [(2, Stuck), (1, Degraded)] {
        let mut world = complete(2, gpus);
        world.faults.insert("v2".into(), Fault::Crashes);
        deploy(&mut world, 2, "v2");
        assert_eq!(follow(&mut world, 900), [Complete, Progressing, expected]);

        deploy(&mut world, 2, "v1");
        assert_eq!(follow(&mut world, 200).last(), Some(&Complete));
    }
}

#[test]
fn drain_is_stuck_until_there_is_room() {
    let mut world = complete(2, 1);
    world.apply(&make::phase("w1", WorkerPhase::Draining));
    assert_eq!(follow(&mut world, 200), [Progressing, Stuck]);

    world.add_worker("w3", 1, 24);
    assert_eq!(follow(&mut world, 200), [Stuck, Progressing, Complete]);
}

#[test]
fn replicas_that_keep_disagreeing_are_stuck() {
    let mut world = complete(1, 1);
    world.set_replica("b", "ann", world::service("llm", 1, "v2", world::claim(1, None), 0));
    assert_eq!(follow(&mut world, 2000), [Complete, Progressing, Stuck]);
}

#[test]
fn deleted_service_disappears_and_a_forgotten_one_is_abandoned() {
    let mut world = complete(2, 1);
    deploy(&mut world, 0, "");
    assert_eq!(follow(&mut world, 60), [Complete, Progressing]);
    assert_eq!(world.health(), None);

    let mut world = complete(2, 1);
    world.remove_replica("a");
    assert_eq!(follow(&mut world, 299), [Complete]);
    assert_eq!(follow(&mut world, 1), [Abandoned]);
}

#[test]
fn service_without_servers_disappears_with_the_call_that_deletes_it() {
    let mut world = World::default();
    world.add_worker("w1", 0, 24);
    deploy(&mut world, 1, "v1");
    assert_eq!(follow(&mut world, 60), [Degraded]);

    deploy(&mut world, 0, "");
    follow(&mut world, 2);
    assert!(world.replicas["a"].last.as_ref().unwrap().is_complete);
    assert_eq!(world.health(), None);
}

#[test]
fn no_budget_and_no_supported_interval_raises_an_alarm_in_a_rollout_or_a_drain() {
    let budgets = [(1, 0), (0, 2), (3, 1), (2, 2)];
    for ((max_surge, max_unavailable), interval_s, is_drain, election_s) in
        iproduct!(budgets, [2, 45], [false, true], [100, 250])
    {
        let mut world = complete(3, 2);
        world.add_worker("w3", 1, 24);
        let version = if is_drain { "v1" } else { "v2" };
        let service = world::service("llm", 3, version, world::claim(1, None), 0);
        let service = service.with_budget(Some(max_surge), Some(max_unavailable)).unwrap();
        world.set_replica("a", "ann", service).interval_s = interval_s;
        if is_drain {
            world.apply(&make::phase("w1", WorkerPhase::Draining));
        }

        let mut seen = follow(&mut world, election_s);
        world.elect();
        seen.extend(follow(&mut world, 1200));
        let case = (max_surge, max_unavailable, interval_s, is_drain, election_s);
        assert!(!seen.contains(&Degraded) && !seen.contains(&Stuck), "{case:?}: {seen:?}");
        assert_eq!(seen.last(), Some(&Complete), "{case:?}");
    }
}

#[test]
fn version_that_fails_before_its_proof_is_never_complete() {
    for (count, gpus) in [(1, 1), (2, 1), (2, 2)] {
        let mut world = World::default();
        world.add_worker("w1", count * gpus, 24);
        world.faults.insert("v1".into(), Fault::CrashesLater);
        deploy(&mut world, count as u32, "v1");
        assert!(!follow(&mut world, 300).contains(&Complete), "a new service of {count}");
    }

    // The only server is replaced in place, so no old one waits for the proof.
    let mut world = complete(1, 1);
    world.apply(&make::phase("w2", WorkerPhase::Cordoned));
    world.faults.insert("v2".into(), Fault::CrashesLater);
    deploy(&mut world, 1, "v2");
    follow(&mut world, 2);
    assert!(!follow(&mut world, 300).contains(&Complete));
}

#[test]
fn single_failed_start_on_a_broken_worker_is_not_stuck() {
    let mut world = World::default();
    world.add_worker("w1", 1, 24);
    deploy(&mut world, 1, "v1");
    follow(&mut world, 100);

    world.add_worker("w2", 2, 24);
    world.add_worker("w3", 1, 24);
    world.faults.insert("w2".into(), Fault::Crashes);
    deploy(&mut world, 1, "v2");
    assert_eq!(follow(&mut world, 300), [Complete, Progressing, Complete]);
    assert!(world.timeline.iter().any(|line| line.contains("exited with 1")));
}

#[test]
fn new_leader_needs_no_call_to_see_that_nothing_serves() {
    let mut world = complete(1, 1);
    world.remove_replica("a");
    world.disconnect("w1");
    world.elect();
    assert_eq!(world.health(), Some(Degraded));
}

#[test]
fn dead_worker_is_the_obstacle_if_no_other_one_can_serve_the_claim() {
    let summary = |world: &World| world.replicas["a"].last.as_ref().unwrap().summary();
    for (has_server, has_useless_worker) in [(true, false), (true, true), (false, false)] {
        let mut world = World::default();
        world.add_worker("w1", 1, 24);
        if has_useless_worker {
            world.add_worker("w2", 0, 24);
        }
        deploy(&mut world, 1, "v1");
        follow(&mut world, if has_server { 100 } else { 0 });

        world.disconnect("w1");
        follow(&mut world, 10);
        let summary = summary(&world);
        assert!(summary.contains("worker w1 is lost") && !summary.contains("exclude"), "{summary}");
    }
}

/// Returns the seconds until the service is stuck.
fn stuck_after(world: &mut World, seconds: u64) -> Option<u64> {
    (0..seconds).find(|_| {
        world.advance_one_second();
        world.overview().is_some_and(|overview| overview.is_stuck)
    })
}

#[test]
fn failing_version_is_stuck_in_a_rollout_and_in_a_new_service() {
    let faults = [Fault::Crashes, Fault::CrashesLater, Fault::NeverReady, Fault::LoginHangs];
    for (fault, gpus, is_rollout) in iproduct!(faults, [1, 2], [false, true]) {
        let mut world = World::default();
        world.add_worker("w1", gpus, 24);
        if is_rollout {
            deploy(&mut world, 1, "v1");
            follow(&mut world, 100);
        }
        world.faults.insert("v2".into(), fault);
        deploy(&mut world, 1, "v2");
        let case = (fault, gpus, is_rollout);
        assert!(stuck_after(&mut world, 200).is_some(), "{case:?}");

        // The wait for a repaired version must not fail because of the broken one.
        deploy(&mut world, 1, "v3");
        follow(&mut world, 2);
        assert_eq!(stuck_after(&mut world, 300), None, "{case:?}");
        assert_eq!(world.health(), Some(Complete), "{case:?}");
    }
}

#[test]
fn claim_that_never_fits_is_stuck_sooner_than_one_that_waits_for_its_turn() {
    for (gpus, expected) in [(0, 90..120), (1, 1860..1890)] {
        let mut world = World::default();
        world.add_worker("w1", gpus, 24);
        if gpus > 0 {
            world.add_job("train", world::Job::default());
        }
        deploy(&mut world, 1, "v1");
        let seconds = stuck_after(&mut world, 2000).unwrap();
        assert!(expected.contains(&seconds), "{seconds}");
    }
}

#[test]
fn service_that_has_lost_everything_stays_in_trouble_after_an_election() {
    let mut world = complete(2, 1);
    world.remove_replica("a");
    for server in world.running() {
        world.crash(&server, 137);
    }
    assert_eq!(follow(&mut world, 400), [Degraded, Abandoned]);

    world.elect();
    assert_eq!(follow(&mut world, 400), [Degraded, Abandoned]);
}

#[test]
fn progress_names_the_closed_port_of_a_server_that_has_opened_another_one() {
    for (fault, is_named) in [(None, false), (Some(Fault::NeverReady), true)] {
        let mut world = World::default();
        world.add_worker("w1", 1, 24);
        world.faults.extend(fault.map(|fault| ("v1".into(), fault)));
        let claim = world::claim(1, None).count(1);
        world.set_replica("a", "ann", world::service("llm", 1, "v1", claim, 0));
        follow(&mut world, 6);

        let summary = world.replicas["a"].last.as_ref().unwrap().summary();
        assert!(summary.contains("is starting"), "{summary}");
        assert_eq!(summary.contains("does not listen on port 20001;"), is_named, "{summary}");
    }
}
