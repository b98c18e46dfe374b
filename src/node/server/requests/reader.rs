//! The kinds of reads, and the freshness that each one guarantees.

use std::sync::Arc;

use openraft::async_runtime::watch::WatchReceiver as _;
use portwarden_raft::Table;
use portwarden_table::Revision;
use tokio::sync::Semaphore;
use tokio::time::timeout_at;

use super::read_rounds::Reads;
use crate::common::outcome::{CallError, Deadline, RETRY_AFTER};
use crate::common::request_trace::{self, Stage};
use crate::replica::Replica;

/// Maximum number of stale reads that wait until this node has reached their `min_revision`.
const STALE_READERS_MAX: usize = 1_024;

pub(crate) struct Reader {
    replica: Arc<Replica>,
    leader_reads: Reads,
    follower_reads: Reads,
    /// Called when an urgent read is refused. Keepalives fail then, so leases must not expire.
    on_overload: Box<dyn Fn() + Send + Sync>,
    stale_readers: Semaphore,
}

impl Reader {
    pub fn new(
        replica: Arc<Replica>,
        leader_reads: Reads,
        follower_reads: Reads,
        on_overload: Box<dyn Fn() + Send + Sync>,
    ) -> Reader {
        Reader {
            replica,
            leader_reads,
            follower_reads,
            on_overload,
            stale_readers: Semaphore::new(STALE_READERS_MAX),
        }
    }

    /// Returns a copy of the table that contains every change that was acknowledged before this
    /// call. Works only on the leader.
    pub async fn read(&self, deadline: Deadline) -> Result<Arc<Table>, CallError> {
        let view = self.leader_reads.read(deadline).await?;
        self.replica.set_recovered();
        Ok(view)
    }

    /// Like [`Reader::read`], but also works on a follower or a learner. After
    /// [`CallError::NotLeader`], the caller should forward its request to the leader.
    pub async fn read_on_any_node(&self, deadline: Deadline) -> Result<Arc<Table>, CallError> {
        if let Some(leader) = self.replica.unreported_leader() {
            return Err(CallError::NotLeader { leader: Some(leader) });
        }

        let leader = self.replica.raft.metrics().borrow_watched().current_leader;
        match leader {
            // A peer that has forwarded the read may know the new leader, so this node does not
            // wait for one.
            None => return Err(CallError::NotLeader { leader }),
            Some(id) if id == self.replica.id() => return self.read(deadline).await,
            Some(_) => {}
        }

        let view = self.follower_reads.read(deadline).await.map_err(|error| match error {
            CallError::Expired => {
                CallError::NotReady("the leader did not confirm the read within the timeout".into())
            }
            other => other,
        })?;
        self.replica.set_recovered();
        Ok(view)
    }

    /// Like [`Reader::read`], but can use the capacity that is reserved for keepalives and checks
    /// of credentials.
    pub async fn read_urgently(&self, deadline: Deadline) -> Result<Arc<Table>, CallError> {
        let read = self.leader_reads.read_urgently(deadline).await;
        if matches!(read, Err(CallError::Overloaded { .. })) {
            (self.on_overload)();
        }
        read
    }

    /// Returns this node's own copy of the table, once it has reached `min_revision`. The copy may
    /// lag behind the leader, but never behind the state that this node had before a restart.
    pub async fn read_stale(
        &self,
        min_revision: Revision,
        deadline: Deadline,
    ) -> Result<Arc<Table>, CallError> {
        self.replica.check_member()?;
        if !self.replica.has_recovered() {
            return Err(CallError::NotReady("this node is still recovering its table".into()));
        }

        let table = self.replica.view.table();
        if table.state.revision >= min_revision {
            return Ok(table);
        }

        let Ok(_room) = self.stale_readers.try_acquire() else {
            return Err(CallError::Overloaded { retry_after: RETRY_AFTER });
        };
        let _stage = request_trace::enter(Stage::Requested);
        let reached = self.replica.view.wait_for(|t| t.state.revision >= min_revision);
        match timeout_at(deadline, reached).await {
            Ok(table) => Ok(table),
            Err(_) => {
                let have = self.replica.view.table().state.revision;
                let why = format!("this node is at revision {have}, not yet at {min_revision}");
                Err(CallError::NotReady(why))
            }
        }
    }
}
