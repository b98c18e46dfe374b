//! The worker `w` on the host of the test: its agent, its allocations, and programs under `run`.

use std::process::Command;

use serde_json::{Value, json};

use crate::cli::binary;
use crate::cluster::Cluster;
use crate::spawned::{Spawned, free_ports, server};
use crate::wait::wait_for;

/// Short limits for the tests: the leader reclaims a bound allocation after its ports were closed
/// for 4 s, and marks a worker LOST after 5 s without a report.
pub const SERVE: [&str; 4] = ["--zombie-after", "4s", "--worker-lost-after", "5s"];
/// The limits for tests in which the worker must not become LOST. A busy machine can delay reports
/// for 5 s.
pub const ZOMBIE_AFTER: [&str; 2] = [SERVE[0], SERVE[1]];
/// Agent flags: worker `w`, and one report a second.
pub const EVERY_SECOND: [&str; 4] = ["--worker", "w", "--interval", "1s"];

/// Registers worker `w` on this host with `count` free ports in range `service`. Returns the first
/// port.
pub fn worker_here(cluster: &Cluster, count: u16) -> u16 {
    let first = free_ports(count);
    let range = format!("service={first}-{}", first + count - 1);
    cluster.cli(&["worker", "register", "w", "--address", "127.0.0.1", "--range", &range]).ok();
    first
}

/// Starts `portwarden run NAME --worker w FLAGS -- PROGRAM` without a terminal, and so in its own
/// process group.
pub fn run_program(cluster: &Cluster, name: &str, flags: &[&str], program: &[&str]) -> Spawned {
    let args = [&["run", name, "--worker", "w"], flags, &["--"], program].concat();
    let mut command = Command::new("setsid");
    command.args([binary(), "--endpoints", &cluster.endpoints()]).args(&args);
    Spawned::start(cluster, args.join(" "), command)
}

/// Starts `portwarden run` with a program that listens on all its ports.
pub fn run_server(cluster: &Cluster, name: &str, flags: &[&str]) -> Spawned {
    let server = server();
    let program: Vec<_> = server.iter().map(String::as_str).collect();
    run_program(cluster, name, flags, &program)
}

/// The allocation of this name, or `None` if the command fails.
pub fn get(cluster: &Cluster, name: &str) -> Option<Value> {
    let ran = cluster.cli(&["get", name, "-o", "json", "--timeout", "20s"]);
    (ran.code() == 0).then(|| ran.ok())
}

/// Waits until the allocation is in phase BOUND, and returns it.
pub fn wait_until_bound(cluster: &Cluster, name: &str) -> Value {
    wait_for(&format!("{name} to be bound"), || {
        get(cluster, name).filter(|allocation| allocation["phase"] == "BOUND")
    })
}

/// Asserts that there are no allocations and no leases.
///
/// The cluster must have one node. With more, a client repeats its request for a lease at another
/// node if the first one is silent for 800 ms. The first lease then stays until it expires.
pub fn assert_nothing_left(cluster: &Cluster) {
    assert_eq!(cluster.list(), Vec::<Value>::new());
    assert_eq!(cluster.cli(&["lease", "list", "-o", "json"]).ok(), json!([]));
}

/// Starts an agent for worker `w`.
pub fn start_agent(cluster: &Cluster, flags: &[&str]) -> Spawned {
    Spawned::cli(cluster, &[&["agent"], &EVERY_SECOND[..], flags].concat())
}

pub fn get_worker(cluster: &Cluster) -> Value {
    cluster.cli(&["worker", "get", "w", "-o", "json", "--timeout", "20s"]).ok()
}

/// Starts a cluster, a worker `w` on this host with `count` free ports, and its agent. Returns them
/// with the first port.
pub fn cluster_with_agent(count: u16) -> (Cluster, u16, Spawned) {
    cluster_with_agent_and_flags(count, &ZOMBIE_AFTER)
}

/// Like [`cluster_with_agent`], with these `serve` flags.
pub fn cluster_with_agent_and_flags(count: u16, flags: &[&str]) -> (Cluster, u16, Spawned) {
    let cluster = Cluster::start_with(3, flags);
    let first = worker_here(&cluster, count);
    let agent = start_agent(&cluster, &[]);
    agent.wait_for_stderr("listed the worker's allocations");
    (cluster, first, agent)
}

/// Allocates on worker `w`, and returns the allocation.
pub fn allocate(cluster: &Cluster, name: &str, flags: &[&str]) -> Value {
    let args = ["allocate", name, "--worker", "w", "-o", "json"];
    cluster.cli(&[&args[..], flags].concat()).ok()
}

/// Confirms an allocation, as its holder does once its program has started.
pub fn confirm(cluster: &Cluster, allocation: &Value, flags: &[&str]) {
    let name = allocation["name"].as_str().expect("a name");
    let token = allocation["token"].to_string();
    cluster.cli(&[&["confirm", name, "--token", &token], flags].concat()).ok();
}

/// The quarantined ports in the first range of worker `w`.
pub fn quarantined(cluster: &Cluster) -> Vec<u64> {
    let worker = get_worker(cluster);
    let ports = worker["ranges"][0]["quarantined"].as_array().expect("an array").iter();
    ports.map(|port| port["number"].as_u64().expect("a number")).collect()
}

pub fn wait_until_quarantined(cluster: &Cluster, ports: &[u16]) {
    let ports: Vec<u64> = ports.iter().copied().map(u64::from).collect();
    wait_for(&format!("{ports:?} to be quarantined"), || {
        (quarantined(cluster) == ports).then_some(())
    });
}

/// Waits until the cluster has received this many more reports of agents.
pub fn wait_for_reports(cluster: &Cluster, more: f64) {
    let reports = || {
        let counted = |at| cluster.metric(at, "portwarden_reports_total").unwrap_or(0.0);
        (0..cluster.nodes.len()).map(counted).sum::<f64>()
    };
    let so_far = reports();
    wait_for(&format!("{more} more reports"), || (reports() >= so_far + more).then_some(()));
}

/// Starts a cluster, and the agent of a worker `w` with two ports and one GPU. Also returns the
/// first port.
pub fn node_with_gpu_agent() -> (Cluster, Spawned, u16) {
    let cluster = Cluster::start(1);
    let first = free_ports(2);
    let range = format!("--range=service={first}-{}", first + 1);
    let flags = ["--worker=w", "--address=127.0.0.1", "--interval=1s", "--gpu=memory=8GiB"];
    let agent = Spawned::cli(&cluster, &[&["agent", &range], &flags[..]].concat());
    wait_for("the worker", || (cluster.line("worker get w").code() == 0).then_some(()));
    (cluster, agent, first)
}
