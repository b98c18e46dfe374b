//! One account cannot stop the others (decision 32). bob attacks a machine of `portwarden up`,
//! while alice and root use it.
//!
//! The attacks whose effect on time and memory matters are in `tests/stress/floods.rs`.

use std::time::Duration;

use portwarden_runner::cli::CliOutput;
use portwarden_runner::machine::Machine;
use portwarden_runner::wait::{wait_for, wait_within};

#[test]
fn account_at_its_caps_gets_the_reason_and_leaves_the_machine_to_the_others() {
    let (machine, _up) = Machine::with_gpus("");
    let json = CliOutput::of(&["large_request"], &mut machine.flood_command("large_request"));
    assert!(json.stdout().contains("at most 65536 bytes"), "{}", json.stderr());
    let grpc_error =
        |user| machine.cli(user, "list --prefix $(printf %070000d 0)").stderr().to_string();
    assert!(grpc_error("bob").contains("65536 bytes"));
    assert!(!grpc_error("root").contains("65536 bytes"));

    drop(machine.flood("leases", "bob has reached its limit of leases, which is 2000"));
    machine.wait_for_status("root", "unix:bob has 2000 leases");

    let _flood = machine.flood("connections", "connections");
    let limit = "connections for unix:bob is reached";
    wait_for("the refusal", || {
        machine.cli("bob", "list --timeout 1s").stderr().contains(limit).then_some(())
    });
    machine.wait_for_status("root", limit);
    machine.assert_usable("web", "--ports 1");
}

#[test]
fn run_finds_the_ports_that_another_user_has_not_used() {
    for name in ["closed_connections", "reusable_ports"] {
        let (machine, _up) = Machine::with_gpus("");
        let _flood = machine.flood(name, "ports");
        machine.assert_usable("web", "--ports 1");
    }
}

/// Each command has a new machine, because its report makes later grants avoid the bound ports.
#[test]
fn every_way_to_start_a_program_skips_the_ports_that_another_user_has_bound() {
    for line in [
        "run --ports 64 -- true",
        "run --contiguous 8 -- true",
        "hold --name h --ports 2 && portwarden run h --ports 2 -- true",
        "submit j --ports 2 -- true && portwarden logs j --follow",
    ] {
        let (machine, _up) = Machine::with_gpus("");
        let _flood = machine.flood("bound_ports", "ports");
        machine.cli("alice", line).ok();
        // The scheduler of `submit` would wait for the cluster forever.
        let scheduler = "pgrep --ns $$ --nslist net --full 'internal [s]chedule'";
        wait_for("the scheduler", || (machine.sh("alice", scheduler).code() == 1).then_some(()));
    }
}

/// `run` asks with a dry run whether the range has another port. Its name and the quota must not
/// decide that.
#[test]
fn run_replaces_closing_ports_although_its_dry_run_is_refused() {
    for obstacle in
        ["quota set --default --ports 2", "allocate alice/web.dry-run --worker w1 --gpus 1"]
    {
        let (machine, _up) = Machine::with_gpus("");
        machine.cli("root", obstacle).ok();
        let _flood = machine.flood("closed_connections", "ports");
        assert_eq!(machine.cli("alice", "run web --ports 2 -- echo {port}").stdout(), "23900\n");
    }
}

/// Only `--enforce` can prevent this attack.
#[test]
fn run_fails_without_a_leftover_while_another_user_has_bound_all_ports() {
    let (machine, _up) = Machine::with_gpus("");
    let _flood = machine.flood("all_ports", "ports");
    machine.cli("alice", "run a --ports 1 -- true").refused(5, "no port was free in 10 retries");
    assert_eq!(machine.cli("alice", "list -o json").ok(), serde_json::json!([]));
    machine.cli("alice", "run --gpus 1 -- true").ok();
}

#[test]
fn socket_refuses_descriptors() {
    let (machine, _up) = Machine::with_gpus("");
    CliOutput::of(&["descriptors"], &mut machine.flood_command("descriptors")).ok();
}

#[test]
fn subordinate_ids_share_the_quota_of_their_user() {
    let (machine, _up) = Machine::with_gpus("");
    machine.sh("root", "printf 'bob:100000:10\\nroot:200000:10\\n' >/etc/subuid").ok();
    machine.cli("root", "quota set --default --gpus 1").ok();
    let allocate = |uid| machine.cli(uid, &format!("allocate a{uid} --worker w1 --gpus 1 -o json"));
    assert_eq!(allocate("100001").ok()["owner"], "unix:bob");
    allocate("100002").refused(5, "bob holds 1 of 1 GPU of");
    assert_eq!(allocate("200003").ok()["owner"], "unix:uid/200000");
}

#[test]
fn preemptible_allocation_without_a_program_ends_after_its_grace_although_it_changes() {
    let (machine, _up) = Machine::with_gpus("");
    machine.cli("root", "quota set --default --max-grace 1s").ok();
    let _churn = machine.flood("churn", "changed");
    machine.cli("alice", "run --port 20000 --wait 2m -- true").ok();
}

/// The cluster cannot end this attack, because it frees nothing that a live process may use.
#[test]
fn preemptible_allocation_with_a_live_handle_is_reported_and_an_operator_can_end_it() {
    let (machine, up) = Machine::with_gpus("");
    machine.cli("root", "quota set --default --max-grace 1s").ok();
    let held = machine.cli("bob", "allocate hog --worker w1 --gpus 2 --preemptible -o json").ok();
    machine.cli("bob", &format!("confirm hog --token {} --pid {}", held["token"], up.pid())).ok();
    let mut waiting = machine.spawn("alice", "run --gpus 1 -- true");
    // `status` reports the holder a minute after its grace.
    wait_within(Duration::from_secs(180), "the report", || {
        machine.cli("root", "status").stdout().contains("has not ended in time").then_some(())
    });
    machine.cli("root", "release hog --force --now").ok();
    assert_eq!(waiting.ended(), 0);
}

#[test]
fn worker_restarts_although_a_user_has_bound_all_ephemeral_ports() {
    let machines = Machine::network(2);
    let [node, worker] = &machines[..] else { unreachable!() };
    let _node = node.up("root", "--address 10.65.0.1 --worker w1");
    worker.join(node, "worker", "--address 10.65.0.2 --worker w2").terminate();
    worker.sh("root", "echo 61000 61099 >/proc/sys/net/ipv4/ip_local_port_range").ok();
    let _flood = worker.flood("ephemeral_ports", "all ephemeral ports");

    let _worker = worker.up("root", "");
    worker.cli("alice", "run --ports 1 -- true").ok();
    assert_eq!(node.cli("root", "worker get w2 -o json").ok()["phase"], "READY");
}

#[test]
fn users_of_a_worker_need_no_new_connection_and_keep_their_places_through_an_outage() {
    let machines = Machine::network(2);
    let [node, worker] = &machines[..] else { unreachable!() };
    let _node = node.up("root", "--address 10.65.0.1 --worker w1 --worker-lost-after 12s");
    let _worker = worker.join(node, "worker", "--address 10.65.0.2 --worker w2");
    let mut holder = worker.run("bob", "holder");
    let block = |packets: &str| {
        let chain = "add table ip t; add chain ip t c { type filter hook input priority 0; }";
        node.sh(
            "root",
            &format!("nft '{chain}; add rule ip t c ip saddr 10.65.0.2 {packets} drop'"),
        )
        .ok();
    };
    block("tcp flags == syn");
    let mut waiting = worker.spawn("alice", "run next --port 20000 --lease-ttl 12s -- true");
    waiting.wait_for_stderr("is number 1 in the queue");

    block("");
    // This lease expires after that of the request. The outage then ends during a backoff of TCP,
    // which lasts 13 s.
    let lease = node.cli("root", "lease grant --ttl 16s -o json").ok()["id"].clone();
    wait_for("the expiry", || {
        (node.cli("root", &format!("lease get {lease}")).code() == 3).then_some(())
    });
    assert!(node.cli("root", "queue").stdout().contains("next"));
    node.sh("root", "nft flush ruleset").ok();
    wait_for("the worker", || {
        (node.cli("root", "worker get w2 -o json").ok()["phase"] == "READY").then_some(())
    });
    holder.terminate();
    assert_eq!(waiting.ended(), 0);
    assert!(!waiting.stderr().contains("lost its place"), "{}", waiting.stderr());
}
