//! Acknowledged changes survive crashes: of the leader under load, of all nodes at once, and pauses of
//! single nodes.

use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};

use crate::load::under_load;
use crate::support::{BINARY, Cluster, assert_unique, ports, processor_bound, wait_for};

/// Eight clients allocate and release ports while the leader is killed twice. [`under_load`] describes the
/// checks.
#[test]
fn acknowledged_writes_survive_two_leader_crashes() {
    let _cores = processor_bound();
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

/// If the process of the leader has ended, a connection to its address is refused. So the followers can
/// start an election at once. If the leader is only silent, they wait for the election timeout.
#[test]
#[ignore = "slow"]
fn followers_distinguish_crashed_leader_from_silent_one() {
    let mut cluster = Cluster::start(3);
    cluster.worker("w", 40063);
    let detected_crash =
        |cluster: &Cluster, at: usize| cluster.log(at).contains("leader's process is gone");
    let silent = cluster.leader();
    let others = |but: usize| (0..3).filter(move |at| *at != but);
    cluster.pause(silent);
    let second = wait_for("another leader", || {
        let led = |at: &usize| cluster.metric(*at, "portwarden_is_leader") == Some(1.0);
        others(silent).find(led)
    });
    assert!(
        others(silent).all(|at| !detected_crash(&cluster, at)),
        "a silent leader may still be running"
    );
    cluster.resume(silent);
    cluster.cli(&["allocate", "a", "--worker", "w", "--ports", "1"]).ok();
    cluster.kill(second);
    cluster.cli(&["allocate", "b", "--worker", "w", "--ports", "1"]).ok();
    wait_for("a follower to detect the crash", || {
        others(second).any(|at| detected_crash(&cluster, at)).then_some(())
    });
    assert_unique(&cluster.list());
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

/// Without a majority, writes and linearizable reads fail with exit code 6. They work again once the
/// majority is back.
#[test]
#[ignore = "slow"]
fn requests_fail_without_a_majority() {
    let mut cluster = Cluster::start(3);
    cluster.worker("w", 40063);
    cluster.cli(&["allocate", "a", "--worker", "w", "--ports", "1"]).ok();
    let leader = cluster.leader();
    let others: Vec<_> = (0..3).filter(|at| *at != leader).collect();
    for at in &others {
        cluster.kill(*at);
    }
    let write = cluster.cli(&["allocate", "b", "--worker", "w", "--ports", "1", "--timeout", "2s"]);
    assert_eq!(write.code(), 6, "{}", write.stderr());
    let read = cluster.cli(&["get", "a", "--timeout", "2s"]);
    assert_eq!(read.code(), 6, "{}", read.stderr());
    // A stale read still works. It returns the copy of that node.
    let stale = cluster.cli_at(
        &cluster.nodes[leader].client(),
        &["list", "--stale", "-o", "json", "--timeout", "5s"],
    );
    assert_eq!(ports(stale.ok().as_array().expect("an array")), [("w".to_string(), 40000)]);
    for at in others {
        cluster.spawn(at);
    }
    cluster.leader();
    assert_unique(&cluster.list());
    cluster.cli(&["allocate", "c", "--worker", "w", "--ports", "1"]).ok();
}

/// While the leader is paused, the others elect a new one and release an allocation. After it resumes, the
/// old leader must not return that allocation.
#[test]
#[ignore = "slow"]
fn resumed_leader_serves_no_stale_reads() {
    let cluster = Cluster::start(3);
    cluster.worker("w", 40063);
    let held = cluster.cli(&["allocate", "a", "--worker", "w", "--ports", "1", "-o", "json"]).ok();
    let paused = cluster.leader();
    cluster.pause(paused);
    let token = held["token"].to_string();
    let others: Vec<_> =
        cluster.nodes.iter().filter(|n| n.id != cluster.nodes[paused].id).collect();
    let others = others.iter().map(|n| n.client()).collect::<Vec<_>>().join(",");
    cluster.cli_at(&others, &["release", "a", "--token", &token, "--timeout", "30s"]).ok();
    cluster.resume(paused);
    let read = cluster.cli_at(&cluster.nodes[paused].client(), &["get", "a", "--timeout", "30s"]);
    read.refused(3, "a");
}

/// A leader that gets SIGTERM transfers its leadership before it exits with code 0. A client that writes
/// all the time gets no error.
#[test]
fn stopped_leader_transfers_leadership() {
    let mut cluster = Cluster::start(3);
    cluster.worker("w", 40999);
    let leader = cluster.leader();
    let stopped = AtomicBool::new(false);
    let endpoints = cluster.endpoints();
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            let mut after = 0;
            for i in 0.. {
                let name = format!("i{i}");
                let out = Command::new(BINARY)
                    .args(["--endpoints", &endpoints, "allocate", &name, "--worker", "w"])
                    .args(["--ports", "1"])
                    .output()
                    .expect("the CLI runs");
                assert!(out.status.success(), "{name}: {}", String::from_utf8_lossy(&out.stderr));
                after += usize::from(stopped.load(Ordering::Acquire));
                if after == 10 {
                    return;
                }
            }
        });
        let code = cluster.terminate(leader);
        stopped.store(true, Ordering::Release);
        assert_eq!(code, Some(0));
        writer.join().expect("the writer");
    });
    let log = cluster.log(leader);
    assert!(log.contains("transferring leadership"), "{log}");
    assert_unique(&cluster.list());
}
