//! Snapshots and purges limit the size of the log on the disk.

use portwarden_runner::cluster::Cluster;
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
