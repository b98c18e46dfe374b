//! The nodes compare digests of their tables. These tests cover equal tables. `tests/planted.rs` covers a
//! replica that differs.

use crate::support::{Cluster, wait_for};

#[test]
#[ignore = "slow"]
fn replicas_compare_their_tables_only_after_changes() {
    let mut cluster = Cluster::start_with(3, &["--checkpoint-every", "5"]);
    cluster.worker("w", 40_063);
    let agreed = |cluster: &Cluster, at, than: f64| {
        wait_for("a comparison", || {
            cluster.metric(at, "portwarden_checkpoint_revision").filter(|revision| *revision > than)
        })
    };
    let write = |cluster: &Cluster, from: usize| {
        for i in from..from + 8 {
            cluster.cli(&["allocate", &format!("i{i}"), "--worker", "w", "--ports", "1"]).ok();
        }
    };
    write(&cluster, 0);
    let first: Vec<_> = (0..3).map(|at| agreed(&cluster, at, 0.0)).collect();

    // A restarted node also compares its table at the log entries that it replays.
    let away = (cluster.leader() + 1) % 3;
    cluster.kill(away);
    write(&cluster, 8);
    cluster.spawn(away);
    write(&cluster, 16);
    for (at, before) in first.into_iter().enumerate() {
        agreed(&cluster, at, before);
        assert_eq!(cluster.metric(at, "portwarden_replicas_differ_total"), Some(0.0));
    }

    // A checkpoint does not change the table. So without other changes there are no further checkpoints.
    let settled = wait_for("the last comparison", || {
        let status = cluster.cli(&["status", "-o", "json"]).ok();
        let revision = status["revision"].as_f64()?;
        let all = (0..3).all(|at| {
            cluster.metric(at, "portwarden_checkpoint_revision").is_some_and(|r| r + 5.0 > revision)
        });
        all.then_some(revision)
    });
    assert_eq!(settled, 25.0, "one revision for the worker, and one for each allocation");
}
