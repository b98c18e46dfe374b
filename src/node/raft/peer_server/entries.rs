//! The parts of a stream of log entries from the leader: its end, its backpressure, and the checks
//! of its messages.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::{Stream, StreamExt as _};
use openraft::raft::{AppendEntriesRequest, AppendError};
use portwarden_proto::peer as proto;
use portwarden_proto::peer::append_response::Result as AppendResult;
use portwarden_storage::{LogStore, StoreError};
use portwarden_table::FEATURE_LEVEL_MIN;
use tonic::Status;

use crate::convert::{Malformed, read_entry, read_log_id, wire_log_id, wire_vote};
use crate::peer_client::PeerNetwork;
use crate::types::{Entry, EntryPayload, LogId, NodeId, TypeConfig, Vote};

/// How often an open stream of entries checks whether its sender was removed.
const REMOVAL_CHECK_INTERVAL: Duration = Duration::from_millis(300);

/// Returns once this node has applied the removal of a member.
pub(super) async fn wait_for_removal(network: PeerNetwork, member: NodeId) {
    loop {
        tokio::time::sleep(REMOVAL_CHECK_INTERVAL).await;
        if network.identities.was_removed(member) {
            return;
        }
    }
}

/// A stream of entries from a leader. If the stream breaks, this node checks whether the leader is
/// still alive.
pub(super) struct LeaderStream {
    pub network: PeerNetwork,
    /// The leader has ended the stream normally. Streams of heartbeats are short, so this is
    /// frequent.
    pub ended_normally: Arc<AtomicBool>,
}

impl Drop for LeaderStream {
    fn drop(&mut self) {
        if !self.ended_normally.load(Ordering::Relaxed) {
            self.network.suspect_leader();
        }
    }
}

/// Delays requests with entries while too many entries wait for the disk of this node. The delay
/// comes before the entries are decoded. Without it, entries would pile up in memory behind a slow
/// disk, and each new stream of the leader would send them again.
pub(super) fn wait_for_log_space(
    messages: impl Stream<Item = Result<proto::AppendRequest, Status>>,
    log: LogStore,
) -> impl Stream<Item = Result<proto::AppendRequest, Status>> {
    messages.then(move |message| {
        let log = log.clone();
        async move {
            if message.as_ref().is_ok_and(|message| !message.entries.is_empty()) {
                log.wait_for_follower_capacity().await;
            }
            message
        }
    })
}

/// Decodes a request with this vote, and checks that its entries are consecutive. The log would end
/// the process otherwise.
pub(super) fn read_append(
    vote: Vote,
    message: proto::AppendRequest,
) -> Result<AppendEntriesRequest<TypeConfig>, Malformed> {
    let prev_log_id = read_log_id(message.prev)?;
    let entries: Vec<_> = message.entries.into_iter().map(read_entry).collect::<Result<_, _>>()?;

    let mut next = prev_log_id.map_or(Some(0), |at| at.index.checked_add(1));
    for entry in &entries {
        if Some(entry.log_id.index) != next {
            return Err(format!("entry {} does not follow the entry before it", entry.log_id));
        }
        check_entry_leader(&vote, &entry.log_id)?;
        check_first_level(entry)?;
        next = entry.log_id.index.checked_add(1);
    }

    Ok(AppendEntriesRequest {
        vote,
        prev_log_id,
        leader_commit: read_log_id(message.commit)?,
        entries,
    })
}

/// Refuses a log that begins at a retired feature level, before this node has stored any of it. The
/// node stays empty, and accepts a snapshot once the leader has dropped these entries.
fn check_first_level(entry: &Entry) -> Result<(), Malformed> {
    if entry.log_id.index == 0
        && let EntryPayload::Membership(first) = &entry.payload
        && let Some(found) = first.nodes().map(|(_, member)| member.begins_at_level).max()
        && found < FEATURE_LEVEL_MIN
    {
        return Err(StoreError::FeatureLevelTooOld { found }.to_string());
    }
    Ok(())
}

pub(super) fn wire_answer(
    answer: openraft::raft::AppendResult<TypeConfig>,
    incarnation: String,
) -> proto::AppendResponse {
    let result = match answer {
        Ok(matched) => {
            AppendResult::Success(proto::Success { matched: matched.as_ref().map(wire_log_id) })
        }
        Err(AppendError::Conflict { log_id: at, hint: _ }) => {
            AppendResult::Conflict(proto::Conflict { at: Some(wire_log_id(&at)) })
        }
        Err(AppendError::HigherVote(vote)) => AppendResult::HigherVote(wire_vote(&vote)),
    };
    proto::AppendResponse { result: Some(result), incarnation }
}

/// Checks that an entry is not from a later leader than its sender. A node with such an entry
/// would refuse its vote to all others.
pub(super) fn check_entry_leader(vote: &Vote, entry: &LogId) -> Result<(), Malformed> {
    if entry.leader_id > vote.leader_id {
        return Err(format!("entry {entry} is from a later leader than its sender, {vote}"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use futures::stream;
    use openraft::entry::RaftEntry as _;
    use portwarden_storage::{DataDir, LogRecord, SimulatedDisk};

    use super::*;
    use crate::convert::{self, position};
    use crate::types::{LeaderId, Member, Membership};

    fn at(index: u64) -> LogId {
        LogId { leader_id: LeaderId { term: 1, node_id: 1 }, index }
    }

    #[test]
    fn entries_that_are_not_consecutive_are_malformed() {
        let read = |prev: Option<u64>, entries: &[u64]| {
            let entry = |index: &u64| Entry::new(at(*index), EntryPayload::Blank);
            let message = proto::AppendRequest {
                prev: prev.map(|index| wire_log_id(&at(index))),
                entries: entries.iter().map(|i| convert::wire_entry(&entry(i))).collect(),
                ..Default::default()
            };
            read_append(Vote::new(1, 1), message)
        };
        assert!(read(None, &[0, 1]).is_ok());
        assert!(read(Some(7), &[8, 9]).is_ok());
        assert!(read(Some(u64::MAX), &[]).is_ok());
        for (prev, entries) in
            [(None, &[1][..]), (Some(7), &[7]), (Some(7), &[8, 10]), (Some(u64::MAX), &[0])]
        {
            assert!(read(prev, entries).unwrap_err().contains("does not follow"));
        }
    }

    #[test]
    fn log_that_begins_at_a_retired_level_is_not_accepted() {
        let read = |begins_at_level| {
            let nodes = BTreeMap::from([(1, Member { begins_at_level, ..Member::default() })]);
            let membership = Membership::new(vec![[1].into()], nodes).unwrap();
            let first = Entry::new(at(0), EntryPayload::Membership(membership));
            let entries = vec![convert::wire_entry(&first)];
            read_append(Vote::new(1, 1), proto::AppendRequest { entries, ..Default::default() })
        };
        assert!(read(FEATURE_LEVEL_MIN).is_ok());
        let error = read(FEATURE_LEVEL_MIN - 1).unwrap_err();
        assert!(error.contains("set-feature-level"), "{error}");
    }

    #[test]
    fn entry_of_a_later_leader_in_the_same_term_is_malformed() {
        let entry = LogId { leader_id: LeaderId { term: 3, node_id: 2 }, index: 7 };
        let accepts = |sender| check_entry_leader(&Vote::new_committed(3, sender), &entry).is_ok();
        assert_eq!([1, 2, 3].map(accepts), [false, true, true]);
    }

    #[tokio::test(start_paused = true)]
    async fn entries_wait_while_the_disk_hangs() {
        let (dir, disk) = (tempfile::tempdir().unwrap(), SimulatedDisk::default());
        let log = DataDir::simulated(dir.path(), 1, disk.clone()).unwrap().log().unwrap();
        let first = || proto::AppendRequest {
            entries: vec![convert::wire_entry(&Entry::new(at(0), EntryPayload::Blank))],
            ..Default::default()
        };
        let heartbeat = proto::AppendRequest::default;
        let sent = [heartbeat(), first(), heartbeat()].map(Ok::<_, Status>);
        let mut taken = std::pin::pin!(wait_for_log_space(stream::iter(sent), log.clone()));

        disk.set_latency(Duration::from_secs(3600));
        for index in 0..10 {
            let large = vec![0; 4 << 20];
            log.append(vec![LogRecord::new(position(&at(index)), large)], Box::new(|| ())).unwrap();
        }
        assert!(taken.next().await.unwrap().unwrap().entries.is_empty());
        let next = tokio::time::timeout(Duration::from_secs(60), taken.next()).await;
        next.expect_err("there is no room for its entries");
        // The disk has finished one write.
        assert_eq!(taken.next().await.unwrap().unwrap().entries.len(), 1);
        assert!(taken.next().await.is_some());
    }
}
