//! Snapshots and log purges under load. The size of the log is limited, and a follower that needs
//! purged entries gets a snapshot.

use std::process::Command;

use portwarden_runner::cli::binary;
use portwarden_runner::cluster::Cluster;
use portwarden_runner::json::assert_unique;
use portwarden_runner::spawned::send;
use portwarden_runner::wait::wait_for;
use portwarden_storage::LogStore;

/// The index of the last purged log entry.
fn purged(cluster: &Cluster, at: usize) -> f64 {
    cluster.metric(at, "portwarden_log_purged_index").unwrap_or(0.0)
}

/// The index of the last applied log entry.
fn applied(cluster: &Cluster, at: usize) -> f64 {
    cluster.metric(at, "portwarden_log_applied_index").unwrap_or(0.0)
}

#[test]
fn follower_catches_up_by_snapshot_under_load() {
    const EVERY: f64 = 300.0;
    let mut cluster = Cluster::start_with(3, &["--snapshot-every", "300"]);
    cluster.worker("w", 40_063);
    cluster.cli(&["allocate", "kept", "--worker", "w", "--ports", "2"]).ok();
    let leader = cluster.leader();
    let away = (leader + 1) % 3;
    let had = wait_for("the follower to apply entries", || {
        Some(applied(&cluster, away)).filter(|index| *index > 0.0)
    });
    cluster.kill(away);

    // Each client sends one request at a time, so each request is at most one log entry.
    let mut load = Command::new(binary())
        .args(["--endpoints", &cluster.endpoints(), "bench", "--clients", "4", "--seconds", "60"])
        .args(["--timeout", "20s", "-o", "json"])
        .stdout(std::process::Stdio::piped())
        .spawn()
        .expect("the load runs");
    wait_for("the leader to purge entries that the follower needs", || {
        (purged(&cluster, leader) > had + EVERY).then_some(())
    });
    cluster.spawn(away);
    // The follower must catch up under load.
    wait_for("a snapshot to be installed", || {
        cluster.metric(away, "portwarden_snapshots_installed_total").filter(|n| *n > 0.0)
    });
    let target = applied(&cluster, leader);
    wait_for("the follower to catch up", || (applied(&cluster, away) >= target).then_some(()));
    assert!(load.try_wait().expect("its status").is_none(), "the load was still running");
    // The log keeps about three times the snapshot interval, and the entries that arrive while a
    // snapshot is written.
    let kept = applied(&cluster, leader) - purged(&cluster, leader);
    assert!(kept < 10.0 * EVERY, "{kept} entries are kept");

    send(load.id(), "INT");
    let done = load.wait_with_output().expect("the load ends");
    let report: serde_json::Value = serde_json::from_slice(&done.stdout).expect("JSON");
    assert_eq!(report["errors"], 0, "{report}");
    let held = cluster.list();
    assert_unique(&held);
    assert!(held.iter().any(|a| a["name"] == "kept"), "{held:?}");

    // The follower has the same table, also after a second crash.
    let endpoint = cluster.nodes[away].client();
    let wait_for_same_table = |cluster: &Cluster| {
        wait_for("the follower to have the same table", || {
            let stale = cluster.cli_at(&endpoint, &["list", "--stale", "-o", "json"]).json()?;
            (*stale.as_array()? == cluster.list()).then_some(())
        });
    };
    wait_for_same_table(&cluster);
    cluster.kill(away);
    cluster.spawn(away);
    wait_for_same_table(&cluster);
}

/// A few large entries must trigger a snapshot too. If only the number of entries counted, the log
/// could grow without bound.
#[test]
fn log_is_limited_in_bytes() {
    const INTERVAL_BYTES: usize = 1 << 20;
    const GANG_BYTES: usize = 64 * 32 * 126;
    /// The log keeps two snapshot intervals, and the entries that arrive during a snapshot.
    const KEPT_MAX_BYTES: usize = 3 * INTERVAL_BYTES;
    let flags = ["--snapshot-every-bytes", "1MiB", "--low-space", "0"];
    let mut cluster = Cluster::start_with(1, &flags);
    cluster.worker("w", 59_999);

    // A refused gang makes the log larger, but not the snapshots.
    cluster.large_gang("w", "gang").ok();
    let append = || cluster.large_gang("w", "gang").refused(4, "gang-0");
    let gangs = 8 * INTERVAL_BYTES / GANG_BYTES;
    (0..gangs).for_each(|_| append());
    wait_for("a purge", || {
        append();
        let kept = (applied(&cluster, 0) - purged(&cluster, 0)) as usize;
        (kept * GANG_BYTES <= 2 * INTERVAL_BYTES).then_some(())
    });
    // The sync of a further entry also stores the purge.
    append();
    cluster.kill(0);

    let log = LogStore::open(&cluster.data_dir(0).join("log")).expect("the log opens");
    let (Some(purged), Some(last)) = log.bounds() else { panic!("nothing was purged") };
    assert!(last.index > gangs as u64, "the refused gangs are not in the log");
    let kept = log.read(purged.index + 1..last.index + 1, usize::MAX).expect("the entries");
    let kept_bytes: usize = kept.iter().map(|record| record.payload.len()).sum();
    assert!((GANG_BYTES..=KEPT_MAX_BYTES).contains(&kept_bytes), "{kept_bytes} bytes are kept");
}
