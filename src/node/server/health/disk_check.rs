//! The tasks that measure the disk space of this node and of its peers.
//! [`crate::requests::disk_space`] has the rules.

use std::time::Duration;

use metrics::gauge;
use portwarden_util::spawn_blocking;
use tokio::time::Instant;

use crate::Node;
use crate::common::ticks::ticks;
use crate::membership::probe::PROBE_TIMEOUT;
use crate::requests::disk_space::DiskSpace;

/// How often a node checks its own disk.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// How often the leader probes the other members.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// How often a node checks whether it has become the leader. A new leader probes the others at
/// once.
const LEADER_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Checks the node's own disk while Raft runs.
pub(crate) async fn run(node: Node) {
    let id = node.id().to_string();
    let mut every = ticks(CHECK_INTERVAL);
    while node.runs() {
        every.tick().await;
        let space = node.inner.health.space.clone();
        let _ = spawn_blocking(move || space.check()).await; // it logs errors itself
        if let Some(room) = node.inner.health.space.own() {
            gauge!("portwarden_low_space", "node" => id.clone()).set(f64::from(u8::from(room.low)));
            gauge!("portwarden_disk_free_bytes", "node" => id.clone()).set(room.free_bytes as f64);
        }
    }
}

/// Probes the disk space of the other members while this node leads.
pub(crate) async fn probe_others(node: Node) {
    let mut every = ticks(LEADER_CHECK_INTERVAL);
    let mut probed_at: Option<Instant> = None;
    while node.runs() {
        every.tick().await;
        if node.leads().is_none() {
            node.inner.health.space.stop_probing();
            probed_at = None;
            continue;
        }
        if probed_at.is_some_and(|at| at.elapsed() < PROBE_INTERVAL) {
            continue;
        }

        let now = Instant::now();
        probed_at = Some(now);
        node.inner.health.space.start_probing(now);
        for (id, answer) in node.probe_others(PROBE_TIMEOUT).await {
            // Without a new response, the last one counts until it is too old.
            if let Some(answer) = answer {
                let room = DiskSpace { free_bytes: answer.free_bytes, low: answer.low_space };
                node.inner.health.space.record(id, room);
            }
        }
    }
}
