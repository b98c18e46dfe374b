//! The tasks that measure the disk space of this node and of its peers.
//! [`crate::requests::disk_space`] has the rules.

use std::sync::Arc;
use std::time::Duration;

use metrics::gauge;
use portwarden_util::spawn_blocking;
use tokio::time::Instant;

use crate::common::ticks::ticks;
use crate::membership::probe::{PROBE_TIMEOUT, Prober};
use crate::membership::report::Report;
use crate::replica::Replica;
use crate::requests::disk_space::{DiskSpace, Space};

/// How often a node checks its own disk.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// How often the leader probes the other members.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// How often a node checks whether it has become the leader. A new leader probes the others at
/// once.
const LEADER_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Checks the node's own disk while Raft runs.
pub(crate) async fn run(replica: Arc<Replica>, space: Space) {
    let id = replica.id().to_string();
    let mut every = ticks(CHECK_INTERVAL);
    while replica.runs() {
        every.tick().await;
        let checked = space.clone();
        let _ = spawn_blocking(move || checked.check()).await; // it logs errors itself
        if let Some(room) = space.own() {
            gauge!("portwarden_low_space", "node" => id.clone()).set(f64::from(u8::from(room.low)));
            gauge!("portwarden_disk_free_bytes", "node" => id.clone()).set(room.free_bytes as f64);
        }
    }
}

/// Probes the disk space of the other members while this node leads.
pub(crate) async fn probe_others(replica: Arc<Replica>, prober: Arc<Prober>, space: Space) {
    let mut every = ticks(LEADER_CHECK_INTERVAL);
    let mut probed_at: Option<Instant> = None;
    while replica.runs() {
        every.tick().await;
        if replica.leads().is_none() {
            space.stop_probing();
            probed_at = None;
            continue;
        }
        if probed_at.is_some_and(|at| at.elapsed() < PROBE_INTERVAL) {
            continue;
        }

        let now = Instant::now();
        probed_at = Some(now);
        space.start_probing(now);
        for (id, answer) in prober.probe_others(PROBE_TIMEOUT).await {
            // Without a new response, the last one counts until it is too old.
            if let Some(Report { details, .. }) = answer {
                let room = DiskSpace { free_bytes: details.free_bytes, low: details.low_space };
                space.record(id, room);
            }
        }
    }
}
