//! Situations from which a service must recover, each with random sizes, budgets and ages. A fault
//! of `random.rs` could explain any delay, so these have none, and check bounds instead.

use std::time::Duration;

use itertools::Itertools as _;
use portwarden_table::{Claim, Command, Owner, Quota, StopKind, WorkerPhase, make};
use rand::RngExt as _;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;

use super::program::Fault;
use super::random::{for_each_seed, with_any_budget};
use super::world::{self, Job, World};
use crate::Service;

pub const MIN_READY: Duration = Duration::from_secs(10);

#[test]
fn request_that_servers_keep_out_of_the_quota_delays_no_other_service() {
    for_each_seed(|rng| {
        let (large, small) = (rng.random_range(3..=4), rng.random_range(1..=2));
        let share = rng.random::<bool>().then_some(13);
        let mut world = with_workers(&[8, 8]);
        set_quota(&mut world, large + small);
        deploy(&mut world, "large", 1, "v1", world::claim(large, None), rng);
        deploy(&mut world, "small", 1, "v1", world::claim(1, share), rng);
        settle(&mut world, rng);

        deploy(&mut world, "large", 2, "v1", world::claim(large, None), rng);
        wait(&mut world, 10);
        deploy(&mut world, "small", small, "v1", world::claim(1, share), rng);
        wait_until(&mut world, 20, |world| world.ready() == 1 + small as usize);

        let held = world.state.allocations_named("small", None).next().unwrap();
        let (name, token) = (held.name().clone(), held.token);
        world.apply(&Command::Stop { name, token, reason: String::new(), kind: StopKind::Evict });
        wait_until(&mut world, 30, |world| world.ready() == 1 + small as usize);
    });
}

#[test]
fn larger_version_gets_its_quota_beside_jobs_of_its_owner() {
    for_each_seed(|rng| {
        let (old, new) = (rng.random_range(1..=2), rng.random_range(3..=4));
        let mut world = with_workers(&[8]);
        set_quota(&mut world, new);
        deploy(&mut world, "llm", 1, "v1", world::claim(old, None), rng);
        settle(&mut world, rng);
        world.job_stream = Some(Job { owner: Some("ann"), runs_s: Some(30), ..Job::default() });
        wait(&mut world, rng.random_range(1..40));

        deploy(&mut world, "llm", 1, "v2", world::claim(new, None), rng);
        if world.replicas["llm"].call.service.budget.max_unavailable > 0 {
            wait_until(&mut world, 120, World::is_complete);
        } else {
            // The quota has no room for an extra server, so the jobs continue.
            wait(&mut world, 120);
            wait_until(&mut world, 5, |world| gpus_of_ann(world) == new);
        }
    });
}

#[test]
fn servers_that_share_gpus_are_drained_at_an_exact_quota() {
    for_each_seed(|rng| {
        let claim = world::claim(rng.random_range(1..=2), Some(*[7, 11].choose(rng).unwrap()));
        let mut world = with_workers(&[6]);
        for name in &["a", "b", "c"][..rng.random_range(1..=3)] {
            deploy(&mut world, name, rng.random_range(1..=2), "v1", claim.clone(), rng);
        }
        settle(&mut world, rng);
        let quota = gpus_of_ann(&world);
        set_quota(&mut world, quota);

        world.add_worker("w2", 6, 24);
        world.add_worker("w3", 6, 24);
        world.apply(&make::phase("w1", WorkerPhase::Draining));
        wait_until(&mut world, 600, |world| servers_on(world, "w1") == 0 && world.is_complete());
        assert!(gpus_of_ann(&world) <= quota, "{}", world.timeline.join("\n"));
    });
}

#[test]
fn servers_spread_when_they_preempt() {
    for_each_seed(|rng| {
        let sizes = (0..rng.random_range(2..=4)).map(|_| rng.random_range(2..=4)).collect_vec();
        let mut world = with_workers(&sizes);
        for i in 0..sizes.iter().sum() {
            world.add_job(&format!("spot{i}"), Job { is_preemptible: true, ..Job::default() });
        }

        let count = sizes.len() * rng.random_range(1..=2);
        deploy(&mut world, "llm", count as u32, "v1", world::claim(1, None), rng);
        wait_until(&mut world, 120, World::is_complete);
        let counts = (1..=sizes.len()).map(|i| servers_on(&world, &format!("w{i}"))).collect_vec();
        assert!(counts.iter().all_equal(), "{counts:?}");
    });
}

#[test]
fn failing_servers_are_drained_one_at_a_time() {
    for_each_seed(|rng| {
        let count = rng.random_range(1..=4);
        let mut world = with_workers(&[4]);
        deploy(&mut world, "llm", count, "v1", world::claim(1, None), rng);
        settle(&mut world, rng);
        if rng.random() {
            set_quota(&mut world, count);
        }

        // With this `min_ready`, each of the faults keeps all replacements from being proven.
        let service = (*world.replicas["llm"].call.service).clone();
        world.set_replica("llm", "ann", Service { min_ready: Duration::from_secs(60), ..service });
        let faults = [Fault::Hangs, Fault::Flaps, Fault::FailsChecks(1), Fault::CrashesLater];
        world.faults.insert("v1".into(), *faults.choose(rng).unwrap());
        world.faults.insert("w1".into(), Fault::Hangs);
        for name in world.running() {
            world.program(&name).own_fault = Some(Fault::Hangs);
            world.set_hung(&name, true);
        }
        world.add_worker("w2", 5, 24);
        wait(&mut world, rng.random_range(0..100));

        world.apply(&make::phase("w1", WorkerPhase::Draining));
        wait_until(&mut world, 150 * u64::from(count), |world| {
            let stopping = world.state.leaving().filter(|held| held.worker.as_str() == "w1");
            assert!(stopping.count() <= 1, "{}", world.timeline.join("\n"));
            servers_on(world, "w1") == 0
        });
    });
}

#[test]
fn deploy_that_fits_nowhere_spares_the_servers_of_the_one_before() {
    for_each_seed(|rng| {
        let gpus = rng.random_range(1..=3);
        let mut world = with_workers(&[gpus as usize]);
        let count = rng.random_range(1..=gpus);
        deploy(&mut world, "llm", count, "v1", world::claim(1, None), rng);
        settle(&mut world, rng);

        world.load_s = Some(200);
        deploy(&mut world, "llm", count, "v2", world::claim(1, None), rng);
        wait(&mut world, 40);
        world.job_stream = Some(Job::default());
        let before = world.running();

        deploy(&mut world, "llm", count, "v3", world::claim(gpus + 1, None), rng);
        wait(&mut world, rng.random_range(20..60));
        if rng.random() {
            world.elect();
        }
        wait(&mut world, 40);
        assert_eq!(world.running(), before, "{}", world.timeline.join("\n"));
    });
}

/// The workers are w1, w2 and so on.
pub fn with_workers(gpus: &[usize]) -> World {
    let mut world = World::default();
    for (gpus, number) in gpus.iter().zip(1..) {
        world.add_worker(&format!("w{number}"), *gpus, 24);
    }
    world
}

/// A service keeps the budget of its first deploy.
fn deploy(
    world: &mut World,
    name: &str,
    count: u32,
    version: &str,
    claim: Claim,
    rng: &mut StdRng,
) {
    let mut service =
        with_any_budget(world::service(name, count, version, claim, 0), MIN_READY, rng);
    if let Some(earlier) = world.replicas.get(name) {
        service.budget = earlier.call.service.budget;
    }
    world.set_replica(name, "ann", service);
}

/// Waits until all servers are proven. In half of the cases, they are then hours old.
pub fn settle(world: &mut World, rng: &mut StdRng) {
    wait(world, 40);
    assert!(world.is_complete(), "{}", world.timeline.join("\n"));
    if rng.random() {
        world.age(3 * 3600);
    }
}

pub fn set_quota(world: &mut World, gpus: u32) {
    let quota = Quota { gpus: Some(gpus.into()), ..Quota::default() };
    world.apply(&make::set_quota(Some("ann"), quota));
}

pub fn gpus_of_ann(world: &World) -> u32 {
    world.state.usage_of(&ann(world)).gpus as u32
}

fn ann(world: &World) -> Owner {
    world.state.owner_of(make::origin_of("ann").caller.as_deref())
}

pub fn servers_on(world: &World, worker: &str) -> usize {
    let servers = world.state.allocations_after(None).filter(|held| held.claim.slot.is_some());
    servers.filter(|held| held.worker.as_str() == worker).count()
}

pub fn wait(world: &mut World, seconds: u64) {
    (0..seconds).for_each(|_| world.advance_one_second());
}

pub fn wait_until(world: &mut World, most_s: u64, is_done: impl Fn(&World) -> bool) {
    world.advance_one_second();
    world.advance_until(most_s, is_done);
}
