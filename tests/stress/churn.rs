//! A long random test of the whole life cycle. Programs start and end, supervisors are killed and
//! paused, the leader is killed, and the agent is paused. Meanwhile a few programs run undisturbed,
//! and must keep their ports and tokens.
//!
//! By default it takes 25 s. For an hour: `PORTWARDEN_CHURN_SECONDS=3600 cargo test --test stress
//! churn::`. The test prints its seed. `PORTWARDEN_CHURN_SEED` repeats the same random
//! choices, but not the exact timing.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use portwarden_runner::cluster::Cluster;
use portwarden_runner::json::{assert_unique, port};
use portwarden_runner::random::number_from_env;
use portwarden_runner::spawned::{Spawned, is_listened_on};
use portwarden_runner::wait::wait_for;
use portwarden_runner::worker::{run_server, wait_until_bound, worker_here};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use serde_json::Value;

/// The number of ports of the worker.
const PORTS: u16 = 12;
/// The programs that the test does not disturb. They start first.
const UNDISTURBED: [&str; 3] = ["still-0", "still-1", "still-2"];
const SHORT_SECONDS: u64 = 25;

/// The programs that the test starts, stops and kills, by name.
struct Disturbed {
    runs: BTreeMap<String, Spawned>,
    started: u32,
}

impl Disturbed {
    /// Starts another program.
    fn start(&mut self, cluster: &Cluster) {
        let name = format!("moving-{}", self.started);
        self.started += 1;
        // If a run is killed before it confirms, its allocation is reclaimed after this deadline.
        let ttl = ["--lease-ttl", "3s", "--confirm-within", "5s"];
        let flags = [&ttl[..], &["--ports", "1", "--timeout", "30s"]].concat();
        let run = run_server(cluster, &name, &flags);
        self.runs.insert(name, run);
    }

    /// Removes a random program from the list, and returns it.
    fn take(&mut self, rng: &mut StdRng) -> Option<Spawned> {
        let at = rng.random_range(0..self.runs.len().max(1));
        let name = self.runs.keys().nth(at)?.clone();
        self.runs.remove(&name)
    }
}

#[test]
fn undisturbed_programs_keep_their_ports() {
    let seconds = number_from_env("PORTWARDEN_CHURN_SECONDS").unwrap_or(SHORT_SECONDS);
    let seed = number_from_env("PORTWARDEN_CHURN_SEED").unwrap_or(u64::from(std::process::id()));
    println!("PORTWARDEN_CHURN_SEED={seed}");
    let mut rng = StdRng::seed_from_u64(seed);

    let flags = ["--zombie-after", "4s", "--worker-lost-after", "3s"];
    let mut cluster = Cluster::start_with(3, &flags);
    worker_here(&cluster, PORTS);
    let agent = Spawned::cli(&cluster, &["agent", "--worker", "w", "--interval", "1s"]);
    agent.wait_for_stderr("listed the worker's allocations");
    let mut still = BTreeMap::new();
    for name in UNDISTURBED {
        let run = run_server(&cluster, name, &["--ports", "1", "--lease-ttl", "5s"]);
        still.insert(name, (wait_until_bound(&cluster, name), run));
    }

    let mut disturbed = Disturbed { runs: BTreeMap::new(), started: 0 };
    let mut paused: Vec<Spawned> = Vec::new();
    let (mut down, mut agent_paused) = (None, false);
    let end = Instant::now() + Duration::from_secs(seconds);
    while Instant::now() < end {
        match rng.random_range(0..12) {
            0..4 if disturbed.runs.len() < 6 => disturbed.start(&cluster),
            4 | 5 => drop(disturbed.take(&mut rng).map(|mut run| run.terminate())),
            6 => drop(disturbed.take(&mut rng).map(|mut run| run.kill())),
            7 => paused.extend(disturbed.take(&mut rng).inspect(|run| run.signal("STOP"))),
            8 => drop(paused.pop().inspect(|run| run.signal("CONT"))),
            9 => {
                agent_paused = !agent_paused;
                agent.signal(if agent_paused { "STOP" } else { "CONT" });
            }
            10 if down.is_none() => {
                let leader = cluster.leader();
                cluster.kill(leader);
                down = Some(leader);
            }
            10 | 11 => down.take().into_iter().for_each(|at| cluster.spawn(at)),
            _ => {}
        }
        check(&cluster, &mut still);
    }

    if agent_paused {
        agent.signal("CONT");
    }
    down.into_iter().for_each(|at| cluster.spawn(at));
    paused.iter().for_each(|run| run.signal("CONT"));
    for mut run in disturbed.runs.into_values().chain(paused) {
        run.terminate();
    }
    // The allocations of killed programs are reclaimed too. Only the undisturbed programs are left.
    wait_for("the allocations of ended programs to be released", || {
        (cluster.list().len() == UNDISTURBED.len()).then_some(())
    });
    check(&cluster, &mut still);
    for (name, (before, mut run)) in still {
        let after = wait_until_bound(&cluster, name);
        assert_eq!(
            (&after["token"], &after["ports"]),
            (&before["token"], &before["ports"]),
            "{name}"
        );
        assert_eq!(run.terminate(), 128 + 15, "{}", run.stderr());
    }
    assert_eq!(cluster.list(), Vec::<Value>::new());
}

/// Asserts that no port is held twice, and that each undisturbed program runs, listens, and holds
/// its allocation under the same token.
fn check(cluster: &Cluster, still: &mut BTreeMap<&str, (Value, Spawned)>) {
    assert_unique(&cluster.list());
    for (name, (before, run)) in still {
        run.assert_running();
        assert!(is_listened_on(port(before)), "{name} does not listen: {}", run.stderr());
        let now = wait_for("an answer", || {
            let ran = cluster.cli(&["get", name, "-o", "json", "--timeout", "20s"]);
            (ran.code() != 6).then_some(ran)
        });
        assert_eq!(now.code(), 0, "{name} was released: {}", now.stderr());
        assert_eq!(now.ok()["token"], before["token"], "{name} has another token");
    }
}
