//! This node's copy of the log and of the table, and its position in the Raft group.
//!
//! All later layers build on [`Replica`]. It reports who leads, whether this node is still a
//! member, and whether its table has recovered from a restart. It proposes nothing itself.

pub(crate) mod compaction;
pub(crate) mod failures;
pub(crate) mod last_change;
pub(crate) mod level_record;

use std::future::pending;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver as _;
use portwarden_planted::{self as planted, Bug};
use portwarden_proto::peer;
use portwarden_raft::{
    ClusterCell, LEADER_LEASE, Metrics, NodeId, PeerNetwork, RESTORED_INDEX, Raft, Table,
    TableView, position, read_log_id,
};
use portwarden_storage::{DataDir, Progress};
use portwarden_table::{Leader, Predecessor, State};
use tokio::time::timeout_at;

use crate::common::outcome::{CallError, Deadline};
use crate::common::request_trace::{self, Stage};

pub(crate) struct Replica {
    id: NodeId,
    pub raft: Raft,
    pub view: TableView,
    pub network: PeerNetwork,
    pub data: DataDir,
    pub cluster: ClusterCell,
    at_start: DataAtStart,
    /// Set once the node has applied again everything that it had applied before its restart.
    recovered: AtomicBool,
    /// A copy from the table, so that requests do not need its lock.
    predecessors: OnceLock<Arc<[Predecessor]>>,
}

// The future of nearly every request holds a replica. So the compiler checks these two traits once,
// as it does for `Node`, and not again for each future.
const _: fn(Replica) -> Box<dyn Send + Sync> = |replica| {
    let Replica { id, raft, view, network, data, cluster, at_start, recovered, predecessors } =
        replica;
    Box::new((id, raft, view, network, data, cluster, at_start, recovered, predecessors))
};
// SAFETY: all fields are `Send`, or the constant above would not compile.
unsafe impl Send for Replica {}
// SAFETY: all fields are `Sync`, or the constant above would not compile.
unsafe impl Sync for Replica {}

/// The state of the data directory when the node started.
pub(crate) struct DataAtStart {
    pub is_pristine: bool,
    pub last_log_index: Option<u64>,
}

impl Replica {
    pub fn new(
        id: NodeId,
        raft: Raft,
        view: TableView,
        network: PeerNetwork,
        data: DataDir,
        cluster: ClusterCell,
        at_start: DataAtStart,
    ) -> Replica {
        let recovered = AtomicBool::new(at_start.is_pristine);
        let predecessors = OnceLock::new();
        Replica { id, raft, view, network, data, cluster, at_start, recovered, predecessors }
    }

    pub fn id(&self) -> NodeId {
        self.id
    }

    /// Returns `None` until this node has entered a cluster.
    pub fn cluster_id(&self) -> Option<&str> {
        self.cluster.get()
    }

    /// Returns whether the cluster has been bootstrapped, as far as this node has received.
    pub fn is_bootstrapped(&self) -> bool {
        self.metrics().membership_config.nodes().next().is_some()
    }

    // The table and the log.

    /// Returns this node's current copy of the table. It may lag behind the leader's.
    pub fn table(&self) -> Arc<Table> {
        self.view.table()
    }

    /// Reads this node's own table without a copy. `apply` waits meanwhile, so `read` must be
    /// short.
    pub fn with_state<T>(&self, read: impl FnOnce(&State) -> T) -> T {
        self.view.with_table(|table| read(&table.state))
    }

    /// Returns the clusters that this one has replaced.
    ///
    /// Returns `None` while the table is empty, because the snapshot with the predecessors may
    /// still arrive. A successor also returns `None` until it has had a quorum: one node that was
    /// restored by mistake must not lock clients out of the old cluster.
    pub fn predecessors(&self) -> Option<&[Predecessor]> {
        if let Some(recorded) = self.predecessors.get() {
            return Some(recorded);
        }

        let found = self.view.with_table(|table| {
            let predecessors = table.state.predecessors();
            let had_quorum = table.applied?.index() > RESTORED_INDEX;
            (had_quorum || predecessors.is_empty()).then(|| predecessors.clone())
        })?;
        Some(self.predecessors.get_or_init(|| found))
    }

    /// Returns the vote and the last entry of this node, or `None` if it has no entry.
    pub fn progress(&self) -> Option<Progress> {
        let log = self.data.log().ok()?;
        let vote = log.vote()?;
        // After a crash, an installed snapshot can be ahead of the log.
        let snapshot = self.metrics().snapshot;
        let entry = log.bounds().1.max(snapshot.as_ref().map(position))?;
        Some(Progress { term: vote.term, leader: vote.node, entry })
    }

    /// Returns whether the log or the snapshot of this node covers an entry. `None` unless this
    /// node leads, and has committed an entry of its own.
    pub async fn leader_has_entry(&self, entry: Option<peer::LogId>) -> Option<bool> {
        let entry = read_log_id(entry).ok()??;
        if self.leads().is_none() || !self.has_applied_earlier_terms() {
            return None;
        }

        let found = self.raft.with_raft_state(move |state| state.log_ids.get(entry.index));
        let is_in_log = found.await.ok()? == Some(entry);
        let snapshot = self.metrics().snapshot;
        Some(is_in_log || snapshot.is_some_and(|end| entry <= end && entry.index <= end.index))
    }

    // The state of Raft.

    /// Returns a copy of Raft's metrics. Do not hold a reference to the original: it is behind a
    /// read-write lock, and a thread that takes a second read lock while a writer waits causes a
    /// deadlock.
    pub fn metrics(&self) -> Metrics {
        self.raft.metrics().borrow_watched().clone()
    }

    /// Returns true once Raft's metrics satisfy the condition, or false if the node stops first.
    pub async fn wait_for_raft(&self, mut asked: impl FnMut(&Metrics) -> bool) -> bool {
        let mut metrics = self.raft.metrics();
        while !asked(&metrics.borrow_watched()) {
            if metrics.changed().await.is_err() {
                return false;
            }
        }
        true
    }

    /// Returns once the last membership in the log is another one than at the time of this call.
    pub fn membership_changed(&self) -> impl Future<Output = ()> {
        let seen = *self.metrics().membership_config.log_id();
        async move {
            // Unlike the full metrics, these do not change with each log entry.
            let mut metrics = self.raft.server_metrics();
            while *metrics.borrow_watched().membership_config.log_id() == seen {
                if metrics.changed().await.is_err() {
                    return pending().await;
                }
            }
            // Raft updates the full metrics last.
            self.wait_for_raft(|now| *now.membership_config.log_id() != seen).await;
        }
    }

    /// Returns whether Raft is still running.
    pub fn runs(&self) -> bool {
        self.metrics().running_state.is_ok()
    }

    /// Returns the reason once Raft has ended.
    pub async fn raft_ended(&self) -> String {
        let mut metrics = self.raft.server_metrics();
        loop {
            if let Err(fatal) = &self.metrics().running_state {
                return fatal.to_string();
            }
            if metrics.changed().await.is_err() {
                return "Raft ended".into();
            }
        }
    }

    // The leader.

    /// Returns the term in which this node leads, or `None` if it does not lead.
    pub fn leads(&self) -> Option<Leader> {
        let metrics = self.metrics();
        let leads = metrics.state == ServerState::Leader;
        leads.then_some(Leader { term: metrics.current_term, node: self.id() })
    }

    /// Returns the leader to which a call must go, or `None` if this node leads. Waits until a
    /// leader is known.
    pub async fn route(&self, deadline: Deadline) -> Result<Option<NodeId>, CallError> {
        self.check_member()?;

        let mut metrics = self.raft.metrics();
        loop {
            if let Err(fatal) = &metrics.borrow_watched().running_state {
                return Err(CallError::NotReady(format!("the node has stopped: {fatal}")));
            }
            if let Some(leader) = self.known_leader() {
                return Ok((leader != self.id()).then_some(leader));
            }

            let _stage = request_trace::enter(Stage::NoLeader);
            match timeout_at(deadline, metrics.changed()).await {
                Ok(Ok(())) => {}
                Ok(Err(_)) => return Err(CallError::NotReady("the node is stopping".into())),
                Err(_) => return Err(CallError::NotReady(self.why_no_leader())),
            }
        }
    }

    /// Returns the leader that calls go to. A node that has just won the election does not name
    /// itself until it can serve.
    fn known_leader(&self) -> Option<NodeId> {
        self.unreported_leader().or_else(|| {
            let metrics = self.raft.metrics();
            let now = metrics.borrow_watched();
            now.current_leader.filter(|id| *id != now.id || now.state == ServerState::Leader)
        })
    }

    /// Returns whether this node has a vote of a later term than Raft's metrics show. Raft waits
    /// until that vote is on disk. So while the disk hangs, the metrics name the old leader, which
    /// can be this node.
    pub fn has_unreported_term(&self) -> bool {
        let reported = self.raft.metrics().borrow_watched().vote.leader_id.term;
        let latest = self.data.log().ok().and_then(|log| log.vote());
        latest.is_some_and(|vote| vote.term > reported)
    }

    /// Returns the leader of an [unreported term](Self::has_unreported_term), if it has contacted
    /// this node recently.
    pub fn unreported_leader(&self) -> Option<NodeId> {
        let (sender, at) = self.network.last_led()?;
        if at.elapsed() >= LEADER_LEASE {
            return None;
        }

        let reported = self.raft.metrics().borrow_watched().vote.leader_id;
        (reported.node_id != sender && self.has_unreported_term()).then_some(sender)
    }

    fn why_no_leader(&self) -> String {
        if self.is_bootstrapped() {
            "no leader is known: check that a majority of the nodes is running".into()
        } else {
            "the cluster has not begun: waiting for all nodes of --initial-cluster".into()
        }
    }

    /// Returns once [`Replica::route`] would name a leader other than `than`.
    pub async fn led_by_another(&self, than: NodeId) {
        let mut metrics = self.raft.metrics();
        while self.known_leader().is_none_or(|leader| leader == than) {
            if metrics.changed().await.is_err() {
                return pending().await; // the node is stopping
            }
        }
    }

    /// Returns once `leader` has fallen silent and was replaced, so that a call to it is unlikely
    /// to get a response. Never returns if it transfers its leadership, because it then still
    /// responds.
    pub async fn wait_for_failover(&self, leader: NodeId) {
        // Unlike the full metrics, these do not change with each log entry.
        let mut metrics = self.raft.server_metrics();
        while metrics.borrow_watched().current_leader.is_none_or(|current| current == leader) {
            if metrics.changed().await.is_err() {
                return pending().await;
            }
        }

        if self.network.last_led_by(leader).is_none_or(|at| at.elapsed() < LEADER_LEASE) {
            pending().await
        }
    }

    // Exclusion from the cluster.

    /// Fails if this node has been removed from the cluster.
    pub fn check_member(&self) -> Result<(), CallError> {
        if *self.network.removed().borrow() {
            return Err(CallError::NotReady(self.why_removed()));
        }
        Ok(())
    }

    /// Returns once this node has been removed from the cluster. The text tells clients what to do.
    pub async fn removed(&self) -> String {
        let mut removed = self.network.removed();
        let _ = removed.wait_for(|removed| *removed).await;
        self.why_removed()
    }

    fn why_removed(&self) -> String {
        format!("node {} was removed from the cluster: use its other nodes", self.id())
    }

    /// Returns the reason once a peer refuses this node because another data directory uses its id.
    pub async fn refused(&self) -> String {
        let mut refusals = self.network.refusals();
        let refusal = refusals.wait_for(Option::is_some).await.map(|why| why.clone());
        match refusal {
            Ok(why) => why.unwrap_or_default(),
            Err(_) => pending().await,
        }
    }

    // Recovery after a restart.

    /// Returns whether the data directory was empty when the node started.
    pub fn was_pristine(&self) -> bool {
        self.at_start.is_pristine
    }

    /// Returns whether the node has applied again everything that it had applied before its
    /// restart.
    pub fn has_recovered(&self) -> bool {
        self.recovered.load(Ordering::Acquire)
    }

    /// Marks the node as recovered. Callers have just applied an entry of this leader, or
    /// everything up to a confirmed commit index. Both include everything that was applied before a
    /// restart.
    pub fn set_recovered(&self) {
        self.recovered.store(true, Ordering::Release);
    }

    /// Returns whether the node has recovered, and has applied everything that was committed in
    /// earlier terms. A new leader has those entries in its log, but applies the last ones only
    /// after its own first entry is committed.
    pub fn has_applied_earlier_terms(&self) -> bool {
        let metrics = self.raft.metrics();
        let now = metrics.borrow_watched();
        let written_by = now.last_applied.as_ref().map(|at| at.leader_id);
        self.has_recovered() && written_by == Some(now.vote.leader_id)
    }

    /// Marks the node as recovered once it has applied everything that it had applied before its
    /// restart.
    ///
    /// The end of its own log is not a sufficient goal. A node may apply an entry before its own
    /// disk has it, once a majority of the others have synced it. After a crash that entry is
    /// missing from the log. So the goal is the first commit index that a leader reports in its own
    /// term, which covers everything that was committed before. The node does not wait for later
    /// commits, so it recovers even while clients write without a pause.
    ///
    /// Returns false if Raft ends first.
    pub async fn wait_for_recovery(&self) -> bool {
        let mut goal = None;
        let reached = self.wait_for_raft(|now| {
            if planted::is(Bug::RecoveredEarly)
                && now.last_applied.as_ref().map(|at| at.index) >= self.at_start.last_log_index
            {
                return true;
            }

            // There is no goal until a leader has reported a commit index in its term, or this node
            // leads.
            let committed = now.cluster_committed;
            goal = goal.or(committed.filter(|at| at.leader_id == now.vote.leader_id));
            goal.is_some() && now.last_applied >= goal
        });

        let recovered = tokio::select! {
            reached = reached => reached,
            _ = self.raft_ended() => false,
        };
        if recovered {
            self.set_recovered();
        }
        recovered
    }
}
