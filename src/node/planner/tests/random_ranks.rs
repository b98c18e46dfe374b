//! Like `random_situations.rs`, for servers with two to four ranks.

use itertools::Itertools as _;
use portwarden_table::{InstanceName, WorkerPhase, check_invariants, make};
use rand::RngExt as _;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;

use super::program::Fault;
use super::random::{for_each_seed, with_any_budget};
use super::random_situations::{
    MIN_READY, gpus_of_ann, servers_on, set_quota, settle, wait, wait_until, with_workers,
};
use super::world::{self, Job, World};
use crate::Service;

const SHORT_JOB: Job =
    Job { owner: None, priority: 0, runs_s: Some(40), gib: None, is_preemptible: false };

#[test]
fn rollout_on_full_gpus_loses_no_place_to_jobs_or_to_an_election() {
    for_each_seed(|rng| {
        let (nodes, count) = (rng.random_range(2..=4), rng.random_range(1..=2));
        let mut world = checked_world(&vec![count as usize; nodes as usize]);
        start(&mut world, count, nodes, rng);
        world.job_stream = Some(Job::default());

        deploy(&mut world, "v2", 1, nodes);
        wait(&mut world, rng.random_range(1..60));
        world.elect();
        wait_until(&mut world, 200, |world| {
            assert!(world.ready() + 1 >= count as usize, "{}", world.timeline.join("\n"));
            world.is_complete()
        });
        assert_eq!(world.state.allocations_named("short", None).count(), 0);
    });
}

#[test]
fn drain_of_any_rank_needs_only_one_further_machine_although_jobs_use_it() {
    for_each_seed(|rng| {
        let (mut world, nodes) = beside_busy_machine(rng);
        let worker = worker_of(&world, &any_rank(&world, rng));

        world.apply(&make::phase(&worker, WorkerPhase::Draining));
        wait_until(&mut world, 150, |world| servers_on(world, &worker) == 0 && world.is_complete());
        assert_eq!(gpus_of_ann(&world), nodes);
    });
}

#[test]
fn dead_machine_of_any_rank_is_replaced_although_the_other_ranks_hang() {
    for_each_seed(|rng| {
        let (mut world, _) = beside_busy_machine(rng);
        let (first, lost) = (world.running().remove(0), any_rank(&world, rng));
        let first = world.state.allocation(&first).unwrap().claim.server_name();

        world.disconnect(&worker_of(&world, &lost));
        if lost != first {
            world.set_hung(&first, true);
        }
        wait(&mut world, 4);
        wait_until(&mut world, 150, World::is_complete);
        check_invariants(&world.state).unwrap();
    });
}

#[test]
fn server_leaves_the_worker_on_which_its_rank_fails() {
    for_each_seed(|rng| {
        let nodes = rng.random_range(2..=4);
        let mut world = checked_world(&vec![1; nodes as usize + 1]);
        let broken = format!("w{}", rng.random_range(1..=nodes));
        let fault = *[Fault::Crashes, Fault::LoginHangs].choose(rng).unwrap();
        world.faults.insert(broken.clone(), fault);

        world.set_replica("llm", "ann", service(1, "v1", 1, nodes));
        wait_until(&mut world, 100, World::is_complete);
        let on_broken = format!("v1 on {broken}");
        let starts = world.timeline.iter().filter(|line| line.ends_with(&on_broken));
        assert_eq!(starts.count(), 1, "{}", world.timeline.join("\n"));
    });
}

#[test]
fn rollback_finds_its_places_after_any_change_of_the_ranks() {
    for_each_seed(|rng| {
        let (old, new) = (rng.random_range(2..=4), rng.random_range(1..=4));
        let mut world = checked_world(&vec![2; old.max(new) as usize]);
        let budget = service(1, "v1", 2, old).with_budget(Some(0), Some(1)).unwrap();
        world.set_replica("llm", "ann", budget);
        settle(&mut world, rng);
        if new <= old && rng.random() {
            set_quota(&mut world, 2 * old);
        }

        world.faults.insert("v2".into(), *[Fault::Crashes, Fault::NeverReady].choose(rng).unwrap());
        deploy(&mut world, "v2", rng.random_range(1..=2), new);
        wait_until(&mut world, 30, |world| world.ready() == 0);
        world.job_stream = Some(Job::default());
        wait(&mut world, rng.random_range(10..200));

        deploy(&mut world, "v1", 2, old);
        wait_until(&mut world, 100, World::is_complete);
    });
}

#[test]
fn servers_start_on_preferred_workers_and_spread_among_them() {
    for_each_seed(|rng| {
        let (nodes, all) = (rng.random_range(1..=2), ["w1", "w2", "w3", "w4", "w5", "w6"]);
        let preferred = all.sample(rng, 2 * nodes as usize).copied().collect_vec();
        let mut world = checked_world(&[3; 6]);
        let claim = world::preferring(world::claim(1, None), &preferred);
        let service = world::service("llm", 4, "v1", claim, 0).with_nodes(nodes).unwrap();
        world.set_replica("llm", "ann", with_any_budget(service, MIN_READY, rng));

        wait_until(&mut world, 30, World::is_complete);
        assert!(preferred.iter().all(|worker| servers_on(&world, worker) == 2), "{preferred:?}");
    });
}

fn checked_world(gpus: &[usize]) -> World {
    let mut world = with_workers(gpus);
    world.checks_table = true;
    world
}

fn service(count: u32, version: &str, gpus: u32, nodes: u32) -> Service {
    let service = world::service("llm", count, version, world::claim(gpus, None), 0);
    Service { min_ready: MIN_READY, ..service }.with_nodes(nodes).unwrap()
}

/// Starts a service with one GPU for each rank. In half of the cases, it then has an exact quota.
fn start(world: &mut World, count: u32, nodes: u32, rng: &mut StdRng) {
    let first = service(count, "v1", 1, nodes).with_budget(Some(rng.random_range(0..=1)), Some(1));
    world.set_replica("llm", "ann", first.unwrap());
    settle(world, rng);
    if rng.random() {
        set_quota(world, count * nodes);
    }
}

/// Sends another version, with the same count and budget.
fn deploy(world: &mut World, version: &str, gpus: u32, nodes: u32) {
    let Service { count, budget, .. } = *world.replicas["llm"].call.service;
    let next = Service { budget, ..service(count as u32, version, gpus, nodes) };
    world.set_replica("llm", "ann", next);
}

/// One server, and one further worker, whose GPU a waiting job takes whenever it is free. Also
/// returns the number of ranks.
fn beside_busy_machine(rng: &mut StdRng) -> (World, u32) {
    let nodes = rng.random_range(2..=4);
    let mut world = checked_world(&vec![1; nodes as usize + 1]);
    start(&mut world, 1, nodes, rng);
    world.job_stream = Some(SHORT_JOB);
    wait(&mut world, rng.random_range(2..50));
    (world, nodes)
}

fn any_rank(world: &World, rng: &mut StdRng) -> InstanceName {
    world.running().choose(rng).unwrap().clone()
}

fn worker_of(world: &World, name: &InstanceName) -> String {
    world.state.allocation(name).unwrap().worker.to_string()
}
