//! An agent finds the cluster through the members that it has saved.

use std::process::Command;

use portwarden_runner::cli::binary;
use portwarden_runner::cluster::{Cluster, discovering};
use portwarden_runner::spawned::Spawned;
use portwarden_runner::wait::wait_for;
use portwarden_runner::worker::SERVE;
use serde_json::Value;

#[test]
fn restarted_agent_finds_the_cluster_although_its_only_endpoint_is_dead() {
    let mut cluster = Cluster::start_with(3, &SERVE);
    cluster.worker("w", 40_063);
    let known = (cluster.leader() + 1) % 3;
    let endpoint = cluster.nodes[known].client();
    let start = |cluster: &Cluster| {
        let args = ["agent", "--worker", "w", "--interval", "1s"];
        let agent = discovering(cluster, Command::new(binary()), &endpoint, &args);
        Spawned::start(cluster, "agent".into(), agent)
    };
    let wait_for_phase = |cluster: &Cluster, phase: &str| {
        wait_for(&format!("the worker to be {phase}"), || {
            let worker: Value = cluster.cli(&["worker", "get", "w", "-o", "json"]).json()?;
            (worker["phase"] == phase).then_some(())
        });
    };
    let mut agent = start(&cluster);
    agent.wait_for_stderr("listed the worker's allocations");
    let saved = cluster.dir().join("portwarden/members").join(format!("{endpoint}.members"));
    wait_for("the saved members", || saved.exists().then_some(()));
    agent.kill();
    cluster.kill(known);
    wait_for_phase(&cluster, "LOST");
    let mut agent = start(&cluster);
    wait_for_phase(&cluster, "READY");
    agent.assert_running();
}
