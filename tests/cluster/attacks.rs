//! Crashes at unfavourable moments: of followers that miss snapshots, of random nodes under load, and of
//! nodes in their first second.
//!
//! Each random test prints its seed. `PORTWARDEN_SEED` repeats a run, and `PORTWARDEN_ROUNDS` sets its
//! length.

use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use rand::rngs::StdRng;
use rand::{Rng as _, SeedableRng as _};

use crate::load::under_load;
use crate::support::{
    BINARY, Cluster, assert_unique, number_from_env, ports, processor_bound, wait_for,
};

/// A random generator with a seed that the test prints, and the number of rounds.
fn seeded(rounds: u64) -> (StdRng, u64) {
    let seed = number_from_env("PORTWARDEN_SEED").unwrap_or_else(rand::random);
    eprintln!("PORTWARDEN_SEED={seed}");
    (StdRng::seed_from_u64(seed), number_from_env("PORTWARDEN_ROUNDS").unwrap_or(rounds))
}

/// A follower is down while the others write several snapshots, and purge the log entries that it needs. It
/// gets a snapshot, and then has the same table. A second crash right afterwards does not change that.
#[test]
#[ignore = "slow"]
fn follower_that_needs_purged_entries_gets_a_snapshot() {
    let _cores = processor_bound();
    const EVERY: u64 = 20;
    let mut cluster = Cluster::start_with(3, &["--snapshot-every", &EVERY.to_string()]);
    cluster.worker("w", 40063);
    cluster.cli(&["allocate", "before", "--worker", "w", "--ports", "2"]).ok();
    let leader = cluster.leader();
    let away = (leader + 1) % 3;
    cluster.kill(away);
    let end = |cluster: &Cluster| cluster.metric(leader, "portwarden_log_last_index");
    let enough = end(&cluster).expect("metrics") + 6.0 * EVERY as f64;
    while end(&cluster).expect("metrics") < enough {
        cluster.bench("--clients 2");
    }
    cluster.cli(&["allocate", "after", "--worker", "w", "--ports", "2"]).ok();
    let listed = cluster.cli(&["list", "-o", "json"]).ok();
    assert_eq!(ports(listed.as_array().expect("an array")).len(), 4);
    let agrees = |cluster: &Cluster| {
        let at = cluster.nodes[away].client();
        wait_for("the follower to have the same table", || {
            let stale = cluster.cli_at(&at, &["list", "--stale", "-o", "json"]);
            (stale.json()? == listed).then_some(())
        });
    };

    cluster.spawn(away);
    agrees(&cluster);
    let installed = cluster.metric(away, "portwarden_snapshots_installed_total");
    assert!(installed >= Some(1.0), "the follower must have received a snapshot");
    cluster.kill(away);
    cluster.spawn(away);
    agrees(&cluster);
}

/// Kills random nodes at random moments under load, sometimes all of them at once.
#[test]
#[ignore = "slow"]
fn random_crashes_under_load_lose_nothing() {
    let _cores = processor_bound();
    let (mut random, rounds) = seeded(5);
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

/// Kills all nodes within their first second, again and again. Afterwards the cluster starts normally.
#[test]
#[ignore = "slow"]
fn crashes_during_bootstrap_do_no_harm() {
    let (mut random, rounds) = seeded(4);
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
#[ignore = "slow"]
fn restarted_follower_becomes_ready_under_load() {
    let _cores = processor_bound();
    let mut cluster = Cluster::start(3);
    let leader = cluster.leader();
    let follower = (leader + 1) % 3;
    let mut bench = Command::new(BINARY)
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
