//! Acknowledged changes survive crashes of random nodes, and crashes during the bootstrap.

use std::time::{Duration, Instant};

use portwarden_runner::cluster::Cluster;
use portwarden_runner::json::assert_unique;
use portwarden_runner::load::under_load;
use portwarden_runner::random::{number_from_env, seeded_random};
use portwarden_runner::wait::wait_for;
use rand::RngExt as _;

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
