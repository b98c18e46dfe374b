//! Log compaction: decides when snapshots are written, and how much of the log is kept.
//!
//! **When.** openraft writes a snapshot after a number of entries. Entries can be large, so this
//! task also requests one after a number of appended bytes. Either limit is called a *span*.
//!
//! **How much log is kept.** Once a snapshot is written, the log before the previous snapshot is
//! deleted. So the log holds at most two spans, plus the entries that arrive while a snapshot is
//! being written.
//!
//! **Slow members.** A member that takes entries more slowly than they arrive would keep the log
//! from being deleted. If it lacks entries that are older than the last two snapshots, it receives
//! a snapshot instead.
//!
//! **Staggering.** Writing a snapshot takes processor and disk time from new entries. All members
//! have the same log, so they would write their snapshots at the same time. Therefore the first
//! span of each member is shortened by a different amount ([`shortening`]); later spans have the
//! full length. With three nodes, two are then free at any time, which is a majority.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use portwarden_raft::{Metrics, NodeId};
use portwarden_storage::LogStore;

use super::Replica;
use crate::common::config::NodeConfig;
use crate::common::ticks::ticks;

const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// Requests snapshots and deletes old log entries while Raft runs.
pub(crate) async fn run(replica: Arc<Replica>, config: Arc<NodeConfig>, log: LogStore) {
    let Replica { raft, network, .. } = &*replica;
    let every_entries = config.snapshot_every;
    let every_bytes = config.upkeep.snapshot_every_bytes;
    let index = |metrics: &Metrics| metrics.snapshot.map(|at| at.index);
    let mut every = ticks(CHECK_INTERVAL);

    let at_start = replica.metrics();
    let mut newest = index(&at_start);
    let mut before = None;
    let mut since = 0;
    let mut requested = false;
    // Whether this node has already written its first, shortened span. Starts again after a
    // restart, and when a peer sends a snapshot.
    let mut staggered = false;

    while replica.runs() {
        every.tick().await;
        let metrics = replica.metrics();
        let appended = log.appended_bytes();
        let now = index(&metrics);

        // A new snapshot exists, so older log entries can be purged.
        if now != newest {
            if let Some(goes) = if requested { newest } else { before } {
                let _ = raft.trigger().purge_log(goes).await; // fails if Raft has ended
            }
            // A slow member would otherwise be sent the same old entries forever.
            if let Some(left) = before {
                network.send_snapshot_before(left);
            }

            before = newest;
            // Entries that arrived while the snapshot was being written count towards the next one.
            if !requested {
                since = appended;
            }
            staggered = requested || staggered && metrics.purged < metrics.snapshot;
            newest = now;
            requested = false;
        }

        // Request the next snapshot once the log has grown by a span of bytes or of entries.
        let shortening =
            |every| if staggered { 0 } else { shortening(replica.id(), &metrics, every) };
        let span = every_bytes - shortening(every_bytes);
        let entries = shortening(every_entries);
        // Entries that were in the log at the start do not count: all members may have started with
        // the same log.
        let from = now.max(at_start.last_log_index).unwrap_or(0);
        let taken = metrics.last_applied.map_or(0, |at| at.index).saturating_sub(from);
        since = if appended - since >= span {
            // The next span starts where this one should have ended, and not at the time of this
            // check. Otherwise the delays of the checks would add up, and the members would lose
            // their offsets.
            appended - (appended - since - span) % every_bytes
        } else if !requested && entries > 0 && taken >= every_entries - entries {
            appended
        } else {
            continue; // openraft itself counts the entries of a full span
        };
        requested = true;
        let _ = raft.trigger().snapshot().await; // fails if Raft has ended
    }
}

/// Returns by how much the first span of a node is shorter than `every`. The amount is different
/// for each member, and grows with the number of members that have a lower id. It is never zero in
/// a cluster, because a node that was sent a snapshot starts counting together with the node that
/// wrote it.
fn shortening(id: NodeId, metrics: &Metrics, every: u64) -> u64 {
    let members: BTreeSet<_> = metrics.membership_config.nodes().map(|(id, _)| *id).collect();
    match members.iter().position(|member| *member == id) {
        Some(place) if members.len() > 1 => every / (members.len() as u64 + 1) * (place as u64 + 1),
        _ => 0,
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use portwarden_raft::{Member, Membership, StoredMembership};

    use super::*;

    #[test]
    fn first_spans_of_members_differ() {
        let mut metrics = Metrics::new_initial(1);
        let mut of = |members: &[NodeId]| {
            let nodes: BTreeMap<_, _> = members.iter().map(|id| (*id, Member::default())).collect();
            let membership = Membership::new(vec![nodes.keys().copied().collect()], nodes).unwrap();
            metrics.membership_config = StoredMembership::new(None, membership).into();
            [3, 5, 7].map(|id| shortening(id, &metrics, 100))
        };
        assert_eq!(of(&[3, 5, 7]), [25, 50, 75]);
        assert_eq!(of(&[3, 7]), [33, 0, 66], "5 is not a member");
        assert_eq!(of(&[5]), [0; 3], "a single node has no one to take turns with");
    }
}
