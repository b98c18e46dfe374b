//! Acknowledged changes survive crashes of random nodes, crashes during the bootstrap, and pauses
//! of single nodes.

use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use portwarden_runner::cli::binary;
use portwarden_runner::cluster::Cluster;
use portwarden_runner::json::{assert_unique, ports};
use portwarden_runner::load::under_load;
use portwarden_runner::random::{number_from_env, seeded_random};
use portwarden_runner::wait::wait_for;
use rand::Rng as _;

/// If the process of the leader has ended, a connection to its address is refused. So the followers
/// can start an election at once. If the leader is only silent, they wait for the election timeout.
#[test]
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

/// Without a majority, writes and linearizable reads fail with exit code 6. They work again once
/// the majority is back.
#[test]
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

/// While the leader is paused, the others elect a new one and release an allocation. After it
/// resumes, the old leader must not return that allocation.
#[test]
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

/// Kills random nodes at random moments under load, sometimes all of them at once.
#[test]
fn random_crashes_lose_nothing_under_load() {
    let mut random = seeded_random();
    let rounds = number_from_env("PORTWARDEN_ROUNDS").unwrap_or(5);
    // With this small interval, nodes write snapshots and purge their logs all the time.
    let mut cluster = Cluster::start_with(3, &["--snapshot-every", "20"]);
    under_load(&mut cluster, 6, |cluster, load| {
        for round in 1..=rounds {
            load.wait_for_progress(random.random_range(1..15));
            let victims: Vec<_> = (0..3).filter(|_| random.random_bool(0.5)).collect();
            for at in &victims {
                cluster.kill(*at);
            }
            if victims.len() < 2 {
                load.wait_for_progress(random.random_range(1..10));
            }
            for at in &victims {
                cluster.spawn(*at);
            }
            eprintln!("round {round}: killed and started again {victims:?}");
        }
        load.wait_for_progress(10);
    });
}

/// Kills all nodes within their first second, again and again. Afterwards the cluster starts
/// normally.
#[test]
fn crashes_during_bootstrap_do_no_harm() {
    let mut random = seeded_random();
    let rounds = number_from_env("PORTWARDEN_ROUNDS").unwrap_or(4);
    let mut cluster = Cluster::prepare(3);
    for _ in 0..rounds {
        let start = Instant::now();
        let mut kills: Vec<_> =
            (0..3).map(|at| (Duration::from_millis(random.random_range(0..1000)), at)).collect();
        kills.sort();
        for at in 0..3 {
            cluster.spawn(at);
        }
        for (moment, at) in kills {
            wait_for("the moment", || (start.elapsed() >= moment).then_some(()));
            cluster.kill(at);
        }
    }
    for at in 0..3 {
        cluster.spawn(at);
    }
    cluster.leader();
    cluster.worker("w", 40063);
    cluster.cli(&["allocate", "a", "--worker", "w", "--ports", "2"]).ok();
    assert_unique(&cluster.list());
    cluster.wait_until_healthy();
}

/// A restarted node becomes ready while the others still get many writes.
#[test]
fn restarted_follower_becomes_ready_under_load() {
    let mut cluster = Cluster::start(3);
    let leader = cluster.leader();
    let follower = (leader + 1) % 3;
    let mut bench = Command::new(binary())
        .args(["bench", "--clients", "64", "--seconds", "60", "--endpoints"])
        .arg(cluster.nodes[leader].client())
        .stdout(Stdio::null())
        .spawn()
        .expect("bench starts");
    let revision =
        |cluster: &Cluster| wait_for("writes", || cluster.metric(leader, "portwarden_revision"));
    let before = revision(&cluster);
    wait_for("load", || (revision(&cluster) > before + 100.0).then_some(()));
    cluster.kill(follower);
    cluster.spawn(follower);
    let at = cluster.nodes[follower].client();
    let stale = ["list", "--stale", "-o", "json", "--timeout", "2s"];
    wait_for("the follower to be ready", || {
        (cluster.cli_at(&at, &stale).code() == 0).then_some(())
    });
    let still_running = bench.try_wait().expect("its status").is_none();
    bench.kill().expect("a process of our own can be killed");
    bench.wait().expect("a killed process ends");
    assert!(still_running, "the follower became ready only after the load had ended");
}
