//! The worker `w` with GPUs. Its agent reads them from a [`StandIn`] for the driver.

use portwarden_probes::stand_in::StandIn;
use serde_json::{Value, json};

use crate::cluster::Cluster;
use crate::spawned::{Spawned, free_ports};
use crate::wait::wait_for;
use crate::worker::worker_here;

pub const SURVIVES_SIGTERM: &str =
    "trap 'echo SIGTERM' TERM; echo started; while :; do sleep 0.1; done";
pub const UNUSED_GPU: &str = "gpu GPU-a 24576 0\n";

/// Starts a cluster, a worker `w`, and its agent, which reads the simulated GPUs once a second.
pub fn cluster_with_gpus(library: &StandIn) -> (Cluster, Spawned) {
    with_agent(Cluster::start(1), library)
}

pub fn with_agent(cluster: Cluster, library: &StandIn) -> (Cluster, Spawned) {
    worker_here(&cluster, 4);
    let library = library.path();
    let library = library.to_str().expect("a path in UTF-8");
    let flags = ["agent", "--worker", "w", "--interval", "1s", "--nvidia-library", library];
    let agent = Spawned::cli(&cluster, &flags);
    (cluster, agent)
}

/// The GPUs of the worker, each as [index, UUID, is it quarantined].
pub fn gpus(cluster: &Cluster) -> Value {
    let worker = cluster.cli(&["worker", "get", "w", "-o", "json"]).ok();
    let gpus = worker["gpus"].as_array().expect("a list").iter();
    gpus.map(|gpu| json!([gpu["index"], gpu["uuid"], !gpu["quarantined"].is_null()])).collect()
}

/// Waits until [`gpus`] returns `expected`.
pub fn wait_for_gpus(cluster: &Cluster, expected: &Value) {
    wait_for(&format!("the GPUs to be {expected}"), || (gpus(cluster) == *expected).then_some(()));
}

/// Allocates a whole GPU, and returns its UUID.
pub fn allocate_gpu(cluster: &Cluster, name: &str) -> Value {
    let flags = ["--worker", "w", "--gpus", "1", "--bound", "-o", "json"];
    cluster.cli(&[&["allocate", name][..], &flags[..]].concat()).ok()["gpus"][0]["uuid"].clone()
}

/// Starts a node with the worker `w`, which has one GPU, one port and no agent.
pub fn one_gpu() -> Cluster {
    let cluster = Cluster::start(1);
    let port = free_ports(1);
    let flags = format!("--address 127.0.0.1 --range service={port}-{port} --gpu memory=24GiB");
    cluster.line(&format!("worker register w {flags}")).ok();
    cluster
}

/// Like [`one_gpu`], with an agent that reads `library`.
pub fn one_watched_gpu(library: &StandIn) -> (Cluster, Spawned) {
    let (cluster, agent) = with_agent(Cluster::start(1), library);
    wait_for_gpus(&cluster, &json!([[0, "GPU-a", false]]));
    (cluster, agent)
}

/// Starts `run` with a shell script, for the GPU of `w`.
pub fn run_on_gpu(cluster: &Cluster, flags: &str, script: &str) -> Spawned {
    let line = format!("run --worker w --gpus 1 {flags} -- sh -c");
    Spawned::cli(cluster, &line.split(' ').chain([script]).collect::<Vec<_>>())
}
