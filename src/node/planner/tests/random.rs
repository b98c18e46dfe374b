//! Runs competing services and jobs through random changes and faults, under the eyes of the
//! checker. Afterwards a working version must replace all servers, also beside a bad GPU, a stream
//! of jobs, or an exact quota. ann has three services under one quota.
//!
//! One test has only servers on one machine. In the other, they have up to four ranks, and prefer
//! some workers. With `PORTWARDEN_CHECK_TABLE=1`, both also check the promises of the table.

use std::time::Duration;

use portwarden_table::{Quota, WorkerPhase, check_invariants, make};
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom as _, IteratorRandom as _};
use rand::{RngExt as _, SeedableRng as _};

use super::program::Fault;
use super::world::{self, Job, World};
use crate::Service;

/// The workers of a run, and the numbers of ranks among which its services choose.
#[derive(Clone, Copy)]
struct Fleet {
    workers: &'static [&'static str],
    nodes: &'static [u32],
}

const WITHOUT_RANKS: Fleet = Fleet { workers: &["w1", "w2", "w3"], nodes: &[1] };
const WITH_RANKS: Fleet =
    Fleet { workers: &["w1", "w2", "w3", "w4", "w5"], nodes: &[1, 2, 2, 2, 2, 3, 4] };

const VERSIONS: [&str; 3] = ["v1", "v2", "v3"];
/// Each replica with its caller and its service. Two callers use the same name for their services.
const REPLICAS: [(&str, &str, &str); 5] = [
    ("a", "ann", "llm"),
    ("b", "ann", "llm"),
    ("c", "carl", "llm"),
    ("d", "ann", "embed"),
    ("e", "ann", "rerank"),
];
const SERVICES: usize = 4;
/// The GPUs of a claim, and its share of each. The last claim fits nowhere.
const SIZES: [(u32, Option<u64>); 9] = [
    (1, None),
    (1, None),
    (1, None),
    (2, None),
    (3, None),
    (1, Some(11)),
    (1, Some(11)),
    (1, Some(13)),
    (5, None),
];
const FAULTS: [Fault; 10] = [
    Fault::Crashes,
    Fault::Crashes,
    Fault::NeverReady,
    Fault::CrashesLater,
    Fault::Hangs,
    Fault::FailsChecks(1),
    Fault::FailsChecks(40),
    Fault::Freezes(3),
    Fault::Flaps,
    Fault::LoginHangs,
];
const FINAL_COUNT: u32 = 2;
const COMPLETE_WITHIN_S: u64 = 3600;

#[test]
fn services_keep_their_servers_and_converge_under_random_faults() {
    for_each_seed(|rng| run(WITHOUT_RANKS, rng));
}

#[test]
fn services_with_ranks_keep_their_servers_and_converge_under_random_faults() {
    for_seeds(4, |rng| run(WITH_RANKS, rng));
}

impl Fleet {
    fn any_nodes(self, rng: &mut StdRng) -> u32 {
        if let [nodes] = self.nodes { *nodes } else { *self.nodes.choose(rng).unwrap() }
    }

    /// A service of any size.
    fn any_service(
        self,
        name: &str,
        count: Option<u32>,
        version: &str,
        rng: &mut StdRng,
    ) -> Service {
        let (gpus, gib) = *SIZES.choose(rng).unwrap();
        let count = count.unwrap_or_else(|| rng.random_range(0..5));
        let mut claim = world::claim(gpus, gib);
        if self.nodes.len() > 1 {
            let preferred = rng.random_range(0..3);
            let workers: Vec<_> = self.workers.sample(rng, preferred).copied().collect();
            claim = world::preferring(claim, &workers);
        }
        world::service(name, count, version, claim, 0).with_nodes(self.any_nodes(rng)).unwrap()
    }
}

pub fn for_each_seed(run: impl Fn(&mut StdRng)) {
    for_seeds(20, run);
}

/// `PORTWARDEN_CASES` overrides the count.
fn for_seeds(count: u64, run: impl Fn(&mut StdRng)) {
    let number = |name, default| std::env::var(name).map_or(default, |text| text.parse().unwrap());
    let first: u64 = number("PORTWARDEN_SEED", 1);
    for seed in first..first + number("PORTWARDEN_CASES", count) {
        println!(
            "PORTWARDEN_SEED={seed} PORTWARDEN_CASES=1 cargo test -p portwarden-planner random"
        );
        run(&mut StdRng::seed_from_u64(seed));
    }
}

fn run(fleet: Fleet, rng: &mut StdRng) {
    let mut world = World::default();
    world.checks_table = std::env::var_os("PORTWARDEN_CHECK_TABLE").is_some();
    for worker in fleet.workers {
        world.add_worker(worker, rng.random_range(1..=4), 24);
    }
    let min_ready = Duration::from_secs(*[5, 20, 60].choose(rng).unwrap());

    for _ in 0..30 {
        disturb(&mut world, fleet, min_ready, rng);
        let pause =
            if rng.random_ratio(1, 200) { 2 * 3600 } else { *[1, 10, 90].choose(rng).unwrap() };
        for _ in 0..pause {
            advance(&mut world, rng);
        }
        if rng.random_ratio(1, 10) {
            world.age(2 * 3600);
        }
        check_invariants(&world.state).unwrap();
    }

    let nodes = fleet.any_nodes(rng);
    heal(&mut world, nodes);
    set_all_replicas(&mut world, "healed", nodes, min_ready, rng);
    wait_until_complete(&mut world);

    restrict(&mut world, rng);
    set_all_replicas(&mut world, "last", nodes, min_ready, rng);
    wait_until_complete(&mut world);
}

/// Jobs arrive at any moment, and most often while a server stops.
fn advance(world: &mut World, rng: &mut StdRng) {
    world.advance_one_second();
    let one_in = if world.state.leaving().any(|held| held.is_supervised()) { 8 } else { 400 };
    if rng.random_ratio(1, one_in) && world.state.queue_len() < 8 {
        let job = any_job(rng);
        world.add_job(&format!("job{}", world.state.revision), job);
    }
}

fn any_job(rng: &mut StdRng) -> Job {
    Job {
        owner: rng.random_ratio(1, 4).then_some("ann"),
        priority: *[-1, 0, 0, 0, 0, 1].choose(rng).unwrap(),
        runs_s: Some(*[8, 60, 300].choose(rng).unwrap()),
        gib: rng.random_ratio(1, 5).then_some(8),
        is_preemptible: rng.random_ratio(1, 4),
    }
}

pub fn with_any_budget(service: Service, min_ready: Duration, rng: &mut StdRng) -> Service {
    let budgets = [(1, 1), (1, 1), (1, 1), (0, 1), (0, 2), (1, 0), (3, 1), (2, 3)];
    let (max_surge, max_unavailable) = *budgets.choose(rng).unwrap();
    Service { min_ready, ..service }.with_budget(Some(max_surge), Some(max_unavailable)).unwrap()
}

fn disturb(world: &mut World, fleet: Fleet, min_ready: Duration, rng: &mut StdRng) {
    let (worker, version) = (*fleet.workers.choose(rng).unwrap(), *VERSIONS.choose(rng).unwrap());
    let (replica, caller, name) = *REPLICAS.choose(rng).unwrap();
    let is_reachable = |name: &_| {
        world.state.allocation(name).is_some_and(|held| !world.cut_off.contains(&held.worker))
    };
    let server = world.running().choose(rng).cloned().filter(is_reachable);

    match (rng.random_range(0..30), server) {
        (0..9, _) => {
            let service = fleet.any_service(name, None, version, rng);
            let service = with_any_budget(service, min_ready, rng);
            if rng.random_ratio(3, 4) {
                world.remove_replica(if replica == "a" { "b" } else { "a" });
            }
            let interval_s = *[2, 2, 2, 2, 2, 30, 120].choose(rng).unwrap();
            world.set_replica(replica, caller, service).interval_s = interval_s;
        }
        (9, _) => world.remove_replica(replica),
        (10, _) => world.elect(),
        (11 | 12, _) => {
            let gpu = format!("{worker}:{}", rng.random_range(0..2));
            let key = *[worker, version, version, &gpu].choose(rng).unwrap();
            world.faults.insert(key.into(), *FAULTS.choose(rng).unwrap());
        }
        (13, _) => world.faults.clear(),
        (14 | 15, _) => {
            let phases = [WorkerPhase::Ready, WorkerPhase::Cordoned, WorkerPhase::Draining];
            world.apply(&make::phase(worker, *phases.choose(rng).unwrap()));
        }
        (16, _) if world.cut_off.contains(worker) => world.reconnect(worker),
        (16, _) => world.disconnect(worker),
        (17, _) => world.job_stream = rng.random::<bool>().then(|| any_job(rng)),
        (18 | 25 | 26, _) => set_exact_quota(world, caller),
        (19, _) => drop(world.apply(&make::set_team("@team", &[caller]))),
        (20, _) => {
            if let Some(held) = world.state.leaving().choose(rng).cloned() {
                world.apply(&make::mark_overdue(held.name().as_str(), held.token));
            }
        }
        (21, Some(server)) => world.crash(&server, 1),
        (22, Some(server)) => world.set_hung(&server, rng.random()),
        (23, Some(server)) => world.kill_run(&server, rng.random()),
        (24, Some(server)) => world.terminate(&server),
        (27 | 28, _) => deploy_twice(world, fleet, replica, rng),
        _ => {}
    }
}

/// Sends a second version while the first server of another one starts.
fn deploy_twice(world: &mut World, fleet: Fleet, replica: &str, rng: &mut StdRng) {
    let Some(call) = world.replicas.get(replica).map(|replica| replica.call.clone()) else {
        return;
    };
    let (old, caller) = (&call.service, &call.caller.as_ref().unwrap().name);

    world.load_s = Some(90);
    for version in VERSIONS.sample(rng, 2).collect::<Vec<_>>() {
        let new = fleet.any_service(old.name.as_str(), Some(old.count as u32), version, rng);
        let new = Service { min_ready: old.min_ready, budget: old.budget, ..new };
        world.set_replica(replica, caller, new);
        for _ in 0..rng.random_range(20..50) {
            advance(world, rng);
        }
    }
    world.load_s = None;
}

/// Limits the owner of a caller to the GPUs that it holds, and to at least two.
fn set_exact_quota(world: &mut World, caller: &str) {
    let owner = world.state.owner_of(make::origin_of(caller).caller.as_deref());
    let quota = Quota { gpus: Some(world.state.usage_of(&owner).gpus.max(2)), ..Quota::default() };
    world.apply(&make::set_quota(Some(owner.as_str()), quota));
}

/// Ends all faults and quotas, and adds room for the waiting jobs and for all services.
fn heal(world: &mut World, nodes: u32) {
    world.faults.clear();
    world.job_stream = None;
    for worker in world.cut_off.clone() {
        world.reconnect(worker.as_str());
    }
    world.reclaim_ended();
    for owner in ["ann", "carl", "@team"] {
        world.apply(&make::set_quota(Some(owner), Quota::default()));
    }
    world.add_worker("spare", 32, 24);
    for rank in 1..nodes {
        world.add_worker(&format!("spare{rank}"), 12, 24);
    }
}

/// Adds obstacles that must not block a rollout.
fn restrict(world: &mut World, rng: &mut StdRng) {
    let job = Job { runs_s: Some(60), ..Job::default() };
    let set_exact_quotas =
        |world: &mut World| ["ann", "carl"].map(|caller| set_exact_quota(world, caller));
    match rng.random_range(0..4) {
        0 => {
            let gpus = &world.state.worker(&make::worker("spare")).unwrap().gpus;
            let idle = gpus.iter().find(|gpu| gpu.holders().next().is_none()).unwrap().index;
            world.faults.insert(format!("spare:{idle}"), Fault::Crashes);
        }
        1 => world.job_stream = Some(job),
        2 => drop(set_exact_quotas(world)),
        _ => {
            set_exact_quotas(world);
            world.job_stream = Some(job);
            world.add_worker("full", 10, 24);
            (0..60).for_each(|_| world.advance_one_second());
            world.apply(&make::phase("spare", WorkerPhase::Draining));
        }
    }
}

fn set_all_replicas(
    world: &mut World,
    version: &str,
    nodes: u32,
    min_ready: Duration,
    rng: &mut StdRng,
) {
    let (max_surge, max_unavailable) = *[(1, 1), (0, 1), (3, 2)].choose(rng).unwrap();
    for (replica, caller, name) in REPLICAS {
        let service = world::service(name, FINAL_COUNT, version, world::claim(1, None), 0);
        let service = Service { min_ready, ..service }.with_nodes(nodes).unwrap();
        let service = service.with_budget(Some(max_surge), Some(max_unavailable)).unwrap();
        world.set_replica(replica, caller, service);
    }
}

fn wait_until_complete(world: &mut World) {
    world.advance_until(COMPLETE_WITHIN_S, World::is_complete);
    assert_eq!(world.ready(), SERVICES * FINAL_COUNT as usize);
}
