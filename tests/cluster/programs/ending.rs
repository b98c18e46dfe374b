//! The effect of `release` and `adopt` on a worker with an agent.

use std::process::Command;

use portwarden_runner::cluster::{Cluster, connect_client};
use portwarden_runner::json::port;
use portwarden_runner::spawned::{Spawned, foreign_listener};
use portwarden_runner::wait::wait_for;
use portwarden_runner::worker::{get, node_with_gpu_agent};
use serde_json::json;

#[test]
fn unused_gpu_is_freed_after_its_release_without_waiting_for_the_report_interval() {
    let cluster = Cluster::start_with(1, &["--worker-lost-after=1d"]);
    let flags = ["--worker=w", "--address=127.0.0.1", "--interval=1h", "--gpu=memory=8GiB"];
    let agent = Spawned::cli(&cluster, &[&["agent"], &flags[..]].concat());
    agent.wait_for_stderr("listed the worker's allocations");
    for name in ["a", "b"] {
        cluster.line(&format!("allocate {name} --gpus 1 --bound")).ok();
        assert_eq!(
            cluster.line(&format!("release {name} --force -o json")).ok()["lingering"],
            true
        );
        wait_for("the end of the allocation", || get(&cluster, name).is_none().then_some(()));
    }
}

/// A server closes its port at once, and needs much longer to free its GPU.
#[test]
fn release_frees_the_gpu_of_a_handle_only_after_its_end() {
    let (cluster, _agent, _) = node_with_gpu_agent();
    let (runtime, client) = connect_client(&cluster);
    let mut sleep = Command::new("sleep");
    sleep.arg("600");
    let mut server = Spawned::start(&cluster, "sleep".into(), sleep);
    cluster.line(&format!("adopt a --worker w --pid {} --gpu 0", server.pid())).ok();
    let held = runtime.block_on(client.get("a", None)).unwrap().allocation.unwrap();
    assert!(runtime.block_on(client.release_allocation(&held)).unwrap().lingering);
    cluster.line("allocate b --gpus 1").refused(5, "");
    server.kill();
    wait_for("the agent's evidence", || get(&cluster, "a").is_none().then_some(()));
    cluster.line("allocate b --gpus 1").ok();
}

/// The steps of "Adopt a running process" in docs/guides/users.md.
#[test]
fn adoption_lifts_the_quarantine_that_the_process_has_caused() {
    let (cluster, agent, first) = node_with_gpu_agent();
    let (_listener, pid) = (foreign_listener(first), std::process::id());
    let shown = || cluster.line("worker get w").stdout();
    wait_for("the quarantine", || shown().contains(&format!("process {pid}")).then_some(()));
    let adopt =
        |pid| cluster.line(&format!("adopt a --worker w --pid {pid} --port {first} -o json"));
    adopt(agent.pid()).refused(4, &format!("listens on port {first}"));
    let adopted = adopt(pid).ok();
    assert_eq!((port(&adopted), &adopted["phase"]), (first, &json!("BOUND")));
    assert!(shown().contains("0 quarantined"), "{}", shown());
}

#[test]
fn release_and_stop_can_end_the_place_of_a_slot() {
    let cluster = Cluster::start(1);
    cluster.line("worker register w --address 127.0.0.1 --gpu memory=8GiB").ok();
    let start =
        |slot: &str| cluster.line(&format!("allocate {slot}.1 --slot {slot} --gpus 1 -o json"));
    let crash = |slot: &str| {
        let token = &start(slot).ok()["token"];
        cluster.line(&format!("release {slot}.1 --token {token}")).ok();
        cluster.line("allocate other.1 --slot other --gpus 1").refused(5, "--for-good");
    };

    let token = &start("a").ok()["token"];
    cluster.line(&format!("release a.1 --token {token} --for-good")).ok();

    let token = &start("b").ok()["token"];
    cluster.line("stop b.1 --for-good --wait 0s").ok();
    cluster.line(&format!("release b.1 --token {token}")).ok();

    crash("c");
    cluster.line("stop c").refused(3, "");
    assert_eq!(cluster.line("stop c --for-good -o json").ok()["ended_places"], json!(["c"]));

    crash("d");
    assert_eq!(cluster.line("release d.1 --force -o json").ok()["place_ended"], true);
    start("other").ok();
}
