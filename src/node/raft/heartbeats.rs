//! A follower responds to heartbeats without waiting for its disk.
//!
//! openraft responds to a request only after all earlier entries are synced, and its leader waits
//! for the response to a heartbeat for one heartbeat interval. So all heartbeats to a busy follower
//! with a slower disk would time out. If a quorum needs this follower, reads and keepalives would
//! fail, and the leader would refuse writes.
//!
//! The response to a heartbeat confirms two things: the follower has not voted for a later leader,
//! and the entry that the heartbeat names is on its disk. The log store can confirm both while it
//! syncs later entries.

use futures::{Stream, StreamExt as _, stream};
use openraft::errors::Fatal;
use openraft::raft::{AppendEntriesRequest, AppendResult};
use portwarden_storage::LogStore;

use super::convert::{ballot, position};
use super::peer_client::APPEND_TIMEOUT;
use super::state_machine::Raft;
use super::types::TypeConfig;

type Request = AppendEntriesRequest<TypeConfig>;
type Response = Result<AppendResult<TypeConfig>, Fatal<TypeConfig>>;

/// Passes the requests of one stream to Raft, and returns the responses. A heartbeat is the only
/// request of its stream.
pub(super) async fn respond(
    raft: Raft,
    log: LogStore,
    requests: impl Stream<Item = Request> + Send + 'static,
) -> impl Stream<Item = Response> + Send {
    let mut requests = Box::pin(requests.peekable());
    let heartbeat = requests.as_mut().next_if(|request| is_confirmed(&log, request)).await;
    let response = heartbeat.map(|heartbeat| {
        let raft = raft.clone();
        let matched = heartbeat.prev_log_id;
        // Raft still needs the heartbeat for its election timer and its commit index.
        tokio::spawn(async move { raft.append_entries(heartbeat).await });
        Ok(Ok(matched))
    });
    stream::iter(response).chain(raft.stream_append(requests).boxed())
}

/// Whether the log alone shows that the request succeeds.
fn is_confirmed(log: &LogStore, request: &Request) -> bool {
    // A vote is written before the entries of its leader, so it is on disk too.
    let own_entry = request.prev_log_id.filter(|at| at.leader_id == request.vote.leader_id);
    request.entries.is_empty()
        && log.vote() == Some(ballot(&request.vote))
        && own_entry.is_some_and(|at| log.is_cached_and_durable(position(&at)))
        // A node with a stalled disk must not count as live.
        && log.oldest_pending_write_age() < APPEND_TIMEOUT
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use openraft::entry::RaftEntry as _;
    use openraft::raft::AppendError;
    use portwarden_storage::{DataDir, SimulatedDisk};
    use tokio::time::timeout;

    use super::*;
    use crate::backup::NoObserver;
    use crate::types::{Entry, EntryPayload, LeaderId, LogId, Vote};
    use crate::{ClusterCell, LocalIdentity, PeerNetwork, StateMachine, raft_config};

    fn at(index: u64) -> LogId {
        LogId { leader_id: LeaderId { term: 1, node_id: 1 }, index }
    }

    fn heartbeat(prev: Option<u64>) -> Request {
        let (vote, prev_log_id) = (Vote::new_committed(1, 1), prev.map(at));
        Request { vote, prev_log_id, entries: Vec::new(), leader_commit: None }
    }

    fn append(index: u64) -> Request {
        let entries = vec![Entry::new(at(index), EntryPayload::Blank)];
        Request { entries, ..heartbeat(index.checked_sub(1)) }
    }

    async fn follower(data: &DataDir) -> (Raft, LogStore) {
        let local = LocalIdentity {
            node_id: 2,
            incarnation: String::new(),
            session: String::new(),
            peer: String::new(),
            client_endpoint: String::new(),
        };
        let network = PeerNetwork::new(local, ClusterCell::default(), Default::default());
        let (log, snapshots) = (data.log().unwrap(), data.snapshots().unwrap());
        let (machine, _) = StateMachine::open(snapshots, Arc::new(NoObserver)).unwrap();
        let raft = Raft::new(2, raft_config(100).unwrap(), network, log.clone(), machine);
        (raft.await.unwrap(), log)
    }

    #[tokio::test(start_paused = true)]
    async fn heartbeat_does_not_wait_for_the_sync_of_later_entries() {
        let (dir, disk) = (tempfile::tempdir().unwrap(), SimulatedDisk::default());
        let data = DataDir::simulated(dir.path(), 2, disk.clone()).unwrap();
        let (raft, log) = follower(&data).await;
        let send = async |request| {
            let responses = respond(raft.clone(), log.clone(), stream::iter([request])).await;
            let responses = responses.map(Result::unwrap).collect::<Vec<_>>();
            timeout(Duration::from_secs(1), responses).await.ok()
        };
        assert_eq!(send(append(0)).await, Some(vec![Ok(Some(at(0)))]));

        disk.set_latency(Duration::from_secs(3600));
        assert_eq!(send(append(1)).await, None);
        assert_eq!(send(heartbeat(Some(0))).await, Some(vec![Ok(Some(at(0)))]));
        assert_eq!(send(heartbeat(Some(1))).await, None, "entry 1 is not on disk");

        disk.set_latency(Duration::ZERO);
        let later = Vote::new_committed(2, 3);
        send(Request { vote: later, ..heartbeat(Some(1)) }).await.unwrap();
        let refusal = Err(AppendError::HigherVote(later));
        assert_eq!(send(heartbeat(Some(0))).await, Some(vec![refusal]));
    }
}
