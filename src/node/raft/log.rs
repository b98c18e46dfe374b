//! Implements openraft's log traits for the [`LogStore`] of the storage crate. It converts types,
//! and reports each write of a vote to the [`ElectionPause`].

use std::fmt::Debug;
use std::io;
use std::ops::{Bound, Range, RangeBounds};

use futures::{Stream, StreamExt as _, stream};
use openraft::storage::{IOFlushed, LogState, RaftLogStorage};
use openraft::{OptionalSend, RaftLogReader};
use portwarden_storage::LogStore;

use super::convert;
use super::election_pause::ElectionPause;
use super::types::{Entry, LogId, TypeConfig, Vote};

/// Maximum size of the entries that one read returns, for a follower or for the state machine.
pub(super) const READ_BYTES: usize = 4 << 20;

fn bounds(range: &impl RangeBounds<u64>) -> Range<u64> {
    let start = match range.start_bound() {
        Bound::Included(index) => *index,
        Bound::Excluded(index) => index.saturating_add(1),
        Bound::Unbounded => 0,
    };
    let end = match range.end_bound() {
        Bound::Included(index) => index.saturating_add(1),
        Bound::Excluded(index) => *index,
        Bound::Unbounded => u64::MAX,
    };
    start..end
}

fn read(log: &LogStore, range: Range<u64>, max_bytes: usize) -> Result<Vec<Entry>, io::Error> {
    let records = log.read(range, max_bytes)?;
    records.iter().map(|record| convert::entry(record).map_err(io::Error::other)).collect()
}

impl RaftLogReader<TypeConfig> for LogStore {
    async fn try_get_log_entries<R: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: R,
    ) -> Result<Vec<Entry>, io::Error> {
        read(self, bounds(&range), usize::MAX)
    }

    async fn limited_get_log_entries(
        &mut self,
        start: u64,
        end: u64,
    ) -> Result<Vec<Entry>, io::Error> {
        read(self, start..end, READ_BYTES)
    }

    /// Reads the entries in parts, so that a long range does not fill the memory. openraft calls it
    /// only for committed entries, which never change.
    async fn entries_stream<R: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: R,
    ) -> impl Stream<Item = Result<Entry, io::Error>> + OptionalSend {
        let log = self.clone();
        let part = move |rest: Range<u64>| {
            let entries = match read(&log, rest.clone(), READ_BYTES) {
                Ok(entries) => entries,
                Err(error) => return Some((vec![Err(error)], rest.end..rest.end)),
            };
            let next = entries.last()?.log_id.index + 1;
            Some((entries.into_iter().map(Ok).collect(), next..rest.end))
        };
        let parts = stream::unfold(bounds(&range), move |rest| std::future::ready(part(rest)));
        parts.flat_map(stream::iter)
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>, io::Error> {
        Ok(self.vote().as_ref().map(convert::vote))
    }
}

/// The log as openraft writes it.
#[derive(Debug)]
pub struct RaftLog {
    store: LogStore,
    pause: ElectionPause,
}

impl RaftLog {
    /// `pause` must be that of the node's [network](crate::PeerNetwork::election_pause).
    pub fn new(store: LogStore, pause: ElectionPause) -> RaftLog {
        RaftLog { store, pause }
    }
}

impl RaftLogStorage<TypeConfig> for RaftLog {
    type LogReader = LogStore;

    async fn get_log_state(&mut self) -> Result<LogState<TypeConfig>, io::Error> {
        let (purged, last) = self.store.bounds();
        Ok(LogState {
            last_purged_log_id: purged.as_ref().map(convert::log_id),
            last_log_id: last.as_ref().map(convert::log_id),
        })
    }

    async fn get_log_reader(&mut self) -> LogStore {
        self.store.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<(), io::Error> {
        self.pause.store_vote(self.store.save_vote(convert::ballot(vote))).await;
        Ok(())
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> Result<(), io::Error> {
        self.store.save_committed(committed.as_ref().map(convert::position));
        Ok(())
    }

    async fn read_committed(&mut self) -> Result<Option<LogId>, io::Error> {
        // After a crash, the end of the log can be older than the saved commit index. Return at
        // most the end of the log.
        let (_, last) = self.store.bounds();
        Ok(self.store.committed().min(last).as_ref().map(convert::log_id))
    }

    async fn append<I>(
        &mut self,
        entries: I,
        callback: IOFlushed<TypeConfig>,
    ) -> Result<(), io::Error>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let records = entries.into_iter().map(|entry| convert::record(&entry)).collect();
        let done = Box::new(move || callback.io_completed(Ok(())));
        self.store.append(records, done)?;
        // Waits while too many entries are queued for a slow disk. Raft on this node is then
        // blocked. If this node is the leader, it sends no heartbeats, and the others elect a new
        // leader. They can commit entries in the meantime.
        self.store.wait_for_capacity().await;
        Ok(())
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> Result<(), io::Error> {
        self.store.truncate_after(last.as_ref().map(convert::position)).await;
        Ok(())
    }

    async fn purge(&mut self, upto: LogId) -> Result<(), io::Error> {
        self.store.purge(convert::position(&upto));
        Ok(())
    }
}
