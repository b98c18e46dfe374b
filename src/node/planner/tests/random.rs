//! Runs two services through random changes and faults. No plan may break a promise, and both
//! services must be complete once the faults have ended, their replicas agree, and there is room.

use portwarden_table::{WorkerPhase, make};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{Rng as _, SeedableRng as _};

use super::world::{self, Fault, World};

const WORKERS: [&str; 3] = ["w1", "w2", "w3"];
const VERSIONS: [&str; 3] = ["v1", "v2", "v3"];
/// Each replica with its caller. Both callers use the same name for their service.
const REPLICAS: [(&str, &str); 3] = [("a", "ann"), ("b", "ann"), ("c", "carl")];
const FAULTS: [Fault; 5] =
    [Fault::Crashes, Fault::NeverReady, Fault::CrashesLater, Fault::Hangs, Fault::LoginHangs];
const COMPLETE_WITHIN_S: u64 = 1500;

#[test]
fn services_converge_after_random_faults() {
    let number = |name, default| std::env::var(name).map_or(default, |text| text.parse().unwrap());
    let first: u64 = number("PORTWARDEN_SEED", 1);
    for seed in first..first + number("PORTWARDEN_CASES", 20) {
        println!(
            "PORTWARDEN_SEED={seed} PORTWARDEN_CASES=1 cargo test -p portwarden-planner random"
        );
        run(&mut StdRng::seed_from_u64(seed));
    }
}

fn run(rng: &mut StdRng) {
    let mut world = World::default();
    for worker in WORKERS {
        world.add_worker(worker, rng.random_range(1..=3), 24);
    }
    for _ in 0..30 {
        disturb(&mut world, rng);
        (0..*[1, 10, 90].choose(rng).unwrap()).for_each(|_| world.advance_one_second());
    }

    heal(&mut world);
    let is_complete = |world: &World| {
        world.replicas.values().all(|replica| replica.last.as_ref().is_some_and(|r| r.is_complete))
    };
    let deadline = world.now + COMPLETE_WITHIN_S;
    while !is_complete(&world) {
        let progress = || world.replicas.values().flat_map(|r| &r.last).map(|r| r.summary());
        let timeline = || world.timeline.join("\n");
        assert!(world.now < deadline, "{}\n{:#?}", timeline(), Vec::from_iter(progress()));
        world.advance_one_second();
    }
    assert_eq!(world.ready(), 6);
}

fn disturb(world: &mut World, rng: &mut StdRng) {
    let (worker, version) = (*WORKERS.choose(rng).unwrap(), *VERSIONS.choose(rng).unwrap());
    let (replica, caller) = *REPLICAS.choose(rng).unwrap();
    let is_reachable = |name: &_| {
        world.state.allocation(name).is_some_and(|held| !world.cut_off.contains(&held.worker))
    };
    let server = world.running().choose(rng).cloned().filter(is_reachable);

    match (rng.random_range(0..16), server) {
        (0..5, _) => {
            let claim = world::claim(1, *[None, Some(11), Some(14)].choose(rng).unwrap());
            let service = world::service("llm", rng.random_range(0..5), version, claim, 0);
            world.set_replica(replica, caller, service);
        }
        (5, _) => drop(world.replicas.remove(replica)),
        (6, _) => world.memories.clear(),
        (7, _) => {
            let key = *[worker, version].choose(rng).unwrap();
            world.faults.insert(key.into(), *FAULTS.choose(rng).unwrap());
        }
        (8, _) => world.faults.clear(),
        (9, _) => {
            let phases = [WorkerPhase::Ready, WorkerPhase::Cordoned, WorkerPhase::Draining];
            world.apply(&make::phase(worker, *phases.choose(rng).unwrap()));
        }
        (10, _) if world.cut_off.contains(worker) => world.reconnect(worker),
        (10, _) => world.disconnect(worker),
        (11, _) => world.add_job(&format!("job{}", world.now), rng.random_range(-1..=1)),
        (12, Some(server)) => world.crash(&server, 1),
        (13, Some(server)) => world.set_hung(&server, rng.random()),
        (14, Some(server)) => world.kill_run(&server, rng.random()),
        _ => {}
    }
}

/// Ends all faults, and adds room for the waiting jobs and for both services.
fn heal(world: &mut World) {
    world.faults.clear();
    for worker in WORKERS {
        if world.cut_off.contains(worker) {
            world.reconnect(worker);
        }
    }
    world.add_worker("spare", 40, 24);
    for (replica, caller) in REPLICAS {
        world.set_replica(
            replica,
            caller,
            world::service("llm", 3, "v2", world::claim(1, None), 0),
        );
    }
}
