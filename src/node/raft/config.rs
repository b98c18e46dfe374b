//! The configuration of openraft and the size limits of peer messages, with the reasons for each
//! value.

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use openraft::{Config, SnapshotPolicy};

/// Maximum size of a message between members, in bytes: the largest log entry, with 8 MiB for
/// everything around it.
pub const PEER_MESSAGE_MAX_BYTES: usize = portwarden_storage::ENTRY_MAX_BYTES + (8 << 20);
/// Maximum size of a request without log entries, in bytes. The request of a client, which a node
/// can forward, has at most 1 MiB.
pub const CALL_MAX_BYTES: usize = 2 << 20;
/// Maximum number of entries that the server's proposer has in flight. At a round trip of 60 ms,
/// 500 unbatched commands a second need about this many.
pub const ENTRIES_IN_FLIGHT_MAX: usize = 32;

/// Interval of the leader's heartbeats.
pub const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(150);
/// A node that is silent or late for longer than this has *stalled*, as on an overloaded machine.
pub const STALL_MIN: Duration = HEARTBEAT_INTERVAL.saturating_mul(2);
/// Range of the random election timeout. A follower waits for the maximum, which is the leader's
/// lease, and then for a random time from this range. So a leader that stops is replaced within
/// 1.6 s. On slow disks, the [pause](super::election_pause) extends the timeout of an election.
const ELECTION_MS: RangeInclusive<u64> = 400..=800;
/// A follower refuses to vote for this time after a message from its leader. Reads never rely on
/// it.
pub const LEADER_LEASE: Duration = Duration::from_millis(*ELECTION_MS.end());
/// Maximum number of entries in one append request. The log reader limits the size in bytes.
const APPEND_ENTRIES_MAX: u64 = 1024;
/// openraft aborts a snapshot transfer without progress after this time. The peer client measures
/// the progress.
const SNAPSHOT_TIMEOUT_MS: u64 = 60_000;

/// `snapshot_every_entries` is the number of log entries after which a new snapshot is written.
/// Fails if the values do not fit together.
pub fn raft_config(snapshot_every_entries: u64) -> Result<Arc<Config>, String> {
    if snapshot_every_entries == 0 {
        return Err("snapshot_every_entries must be at least 1".into());
    }

    let config = Config {
        cluster_name: "portwarden".into(),
        heartbeat_interval: HEARTBEAT_INTERVAL.as_millis() as u64,
        election_timeout_min: *ELECTION_MS.start(),
        election_timeout_max: *ELECTION_MS.end(),
        // A member that was disconnected must not force an election when it reconnects.
        enable_pre_vote: Some(true),
        max_payload_entries: APPEND_ENTRIES_MAX,
        install_snapshot_timeout: SNAPSHOT_TIMEOUT_MS,
        snapshot_policy: SnapshotPolicy::LogsSinceLast(snapshot_every_entries),
        // About as much as the log store keeps: it purges only up to the older of two snapshots. A
        // member that is behind by less receives entries, and no snapshot.
        max_in_snapshot_log_to_keep: snapshot_every_entries,
        purge_batch_size: (snapshot_every_entries / 8).clamp(1, 1024),
        backoff: Some("50ms 100ms 200ms ..1s".into()),
        // A member whose log has reverted has lost data and must not count. This is the default,
        // stated for safety.
        allow_log_reversion: Some(false),
        // The default would let a restarted leader continue without an election.
        enable_leader_restore: Some(false),
        ..Config::default()
    };
    config.validate().map(Arc::new).map_err(|error| error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn config_is_valid_and_has_the_safe_options() {
        let config = raft_config(50_000).unwrap();
        assert_eq!(config.enable_pre_vote, Some(true));
        assert_eq!(config.allow_log_reversion, Some(false));
        assert_eq!(config.enable_leader_restore, Some(false));
        assert_eq!(config.snapshot_policy, SnapshotPolicy::LogsSinceLast(50_000));
    }

    #[test]
    fn invalid_value_is_named() {
        assert!(raft_config(0).unwrap_err().contains("snapshot_every_entries"));
    }
}
