//! The promise of portwarden, with three real nodes: concurrent schedulers never get the same port,
//! and no acknowledged grant is lost. That holds while leaders are killed, while an operator
//! replaces a node, and after a crash of all nodes.
//!
//! `tests/faults` checks the same under random faults.

use portwarden_runner::cluster::Cluster;
use portwarden_runner::json::{assert_unique, ports};
use portwarden_runner::load::{failed_calls, under_load};
use portwarden_runner::members::{is_voter, member_ids, start_joining};
use serde_json::Value;

/// Two of ten replicas got the same port, because the worker picked random ports and kept no record
/// of them. In portwarden every allocation goes through one log.
#[test]
fn gpustack_1466() {
    let cluster = Cluster::start(3);
    cluster.worker("w", 40063);
    let names: Vec<_> = (0..10).map(|i| format!("qwen2.5-{i}")).collect();
    let flags = ["--worker", "w", "--ports", "1", "--gpus", "1", "--gpu-memory", "1GiB"];
    let granted = allocate_each(&cluster, &names, &flags);
    assert_unique(&granted);
    assert_eq!(ports(&granted).len(), 10);
    assert_eq!(ports(&cluster.list()), ports(&granted), "the table has the granted ports");
}

/// Eight clients allocate and release ports while the leader is killed twice. [`under_load`]
/// describes the checks.
#[test]
fn acknowledged_writes_survive_two_leader_crashes_under_load() {
    let mut cluster = Cluster::start(3);
    under_load(&mut cluster, 8, |cluster, load| {
        for kill in 1..=2 {
            load.wait_for_progress(20);
            let leader = cluster.leader();
            cluster.kill(leader);
            load.wait_for_progress(20);
            cluster.spawn(leader);
            eprintln!("kill {kill}: node {} was started again", cluster.nodes[leader].id);
        }
    });
}

/// A dead node is replaced with a node under a new id.
#[test]
fn dead_node_is_replaced() {
    let mut cluster = Cluster::start(3);
    cluster.worker("w", 40063);
    cluster.cli(&["allocate", "a", "--worker", "w", "--ports", "1"]).ok();
    let dead = (cluster.leader() + 1) % 3;
    let id = cluster.nodes[dead].id;
    cluster.kill(dead);
    cluster.cli(&["member", "remove", &id.to_string()]).ok();
    start_joining(&mut cluster, 4);
    cluster.cli(&["member", "promote", "4", "--timeout", "60s"]).ok();
    // The new node counts for the majority, so one more of the old nodes may fail.
    let other = (0..3).find(|at| *at != dead && *at != cluster.leader()).expect("a follower");
    cluster.kill(other);
    cluster.cli(&["allocate", "b", "--worker", "w", "--ports", "1", "--timeout", "30s"]).ok();
    assert_unique(&cluster.list());
}

/// While clients write, a fourth node joins and is promoted. The leadership is transferred to it,
/// and the old leader is removed. No write may fail.
#[test]
fn replacing_the_leader_fails_no_write_under_load() {
    let mut cluster = Cluster::start(3);
    let old = cluster.leader();
    let old_id = cluster.nodes[old].id;
    under_load(&mut cluster, 2, |cluster, load| {
        load.wait_for_progress(5);
        let at = start_joining(cluster, 4);
        cluster.cli(&["member", "promote", "4", "--timeout", "60s"]).ok();
        assert!(is_voter(cluster, 4));
        load.wait_for_progress(5);
        cluster.cli(&["member", "transfer-leader", "4"]).ok();
        assert_eq!(cluster.leader(), at);
        load.wait_for_progress(5);
        cluster.cli(&["member", "remove", &old_id.to_string()]).ok();
        assert!(!member_ids(cluster).contains(&old_id));
        load.wait_for_progress(10);
        assert_eq!(failed_calls(load), 0, "every write must succeed");
        assert_eq!(cluster.ended(old), Some(0), "a removed node exits");
        load.wait_for_progress(5);
    });
    // A removed node cannot join again with its old data.
    cluster.spawn(old);
    assert_eq!(cluster.ended(old), Some(1));
    assert!(cluster.log(old).contains("was removed from the cluster"), "{}", cluster.log(old));
}

/// After a SIGKILL of all nodes at once and a restart, the table is the same.
#[test]
fn table_survives_crash_of_all_nodes() {
    let mut cluster = Cluster::start(3);
    cluster.worker("w", 40063);
    for i in 0..5 {
        let name = format!("i{i}");
        cluster.cli(&["allocate", &name, "--worker", "w", "--ports", "1", "--label", "k=v"]).ok();
    }
    cluster.cli(&["release", "i2", "--force", "--reason", "test"]).ok();
    cluster.cli(&["worker", "quarantine", "w", "--port", "40050", "--reason", "sshd"]).ok();
    let before = cluster.list();
    let worker = cluster.cli(&["worker", "get", "w", "-o", "json"]).ok();
    for at in 0..3 {
        cluster.kill(at);
    }
    for at in 0..3 {
        cluster.spawn(at);
    }
    assert_eq!(cluster.list(), before);
    assert_eq!(cluster.cli(&["worker", "get", "w", "-o", "json"]).ok(), worker);
}

/// Allocates each name with its own CLI process, all at the same time. They start at different
/// nodes.
fn allocate_each(cluster: &Cluster, names: &[String], flags: &[&str]) -> Vec<Value> {
    std::thread::scope(|scope| {
        let started: Vec<_> = names
            .iter()
            .enumerate()
            .map(|(i, name)| {
                let mut endpoints: Vec<_> = cluster.nodes.iter().map(|n| n.client()).collect();
                let turn = i % endpoints.len();
                endpoints.rotate_left(turn);
                scope.spawn(move || {
                    let mut args = vec!["allocate", name, "-o", "json", "--timeout", "30s"];
                    args.extend(flags);
                    cluster.cli_at(&endpoints.join(","), &args).ok()
                })
            })
            .collect();
        started.into_iter().map(|s| s.join().expect("a scheduler")).collect()
    })
}
