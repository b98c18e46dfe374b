//! [`Node`]: the state of a running node, and its writes, reads and routing.
//!
//! This file imports the state of each component, such as the timer queue, and never a task that
//! drives it. Tasks and larger operations, such as membership changes, build on `Node` in files of
//! their own.

mod critical_task;
mod observers;
mod start;

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;
use openraft::{RaftMetrics, ServerState};
use portwarden_identity::{CertificateId, KeyFingerprint, Principal};
use portwarden_listener::tls::ServerTls;
use portwarden_raft::NodeId;
use portwarden_raft::{self as raft, ClusterCell, PeerNetwork, Raft, TableView};
use portwarden_storage::{DataDir, LogStore, StoreError};
use portwarden_table::{Applied, Leader, Predecessor};
use portwarden_table::{Command, Millis, Request, Revision, Specs, State, TokenHash, WorkerName};
use prost::bytes::Bytes;
use tokio::sync::Semaphore;
use tokio::sync::watch::Sender;
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tracing::warn;

use crate::common::config::NodeConfig;
use crate::common::outcome::{CallError, RETRY_AFTER};
use crate::common::start_error::StartError;
use crate::common::wall_clock::wall_clock;
use crate::health::digests::ConsistencyCheck;
use crate::health::predecessors::Predecessors;
use crate::history::History;
use crate::leader::sweeper::samples::Sweeper;
use crate::leader::timer_queue::Timers;
use crate::membership::replacements::Replacements;
use crate::membership::view::MembershipView;
use crate::replica::last_change::LastChange;
use crate::requests::certificates::CertificateCache;
use crate::requests::departures::Departures;
use crate::requests::disk_space::{self, Space};
use crate::requests::proposer::{self, Written};
use crate::requests::throttle::Throttle;
use crate::requests::{reads, watch};
use crate::status::avoided::AvoidedPlaces;
use crate::status::lost_workers::LostWorkers;
use crate::status::table_stats::{StatsCache, TableStats};

/// When the caller stops waiting for its result, on tokio's clock.
pub type Deadline = Instant;

/// Runs a call that a peer forwarded to this node. The call is never forwarded a second time. The
/// peer has identified the caller and checked its role.
#[tonic::async_trait]
pub trait LocalCalls: Send + Sync + 'static {
    async fn call(
        &self,
        method: &str,
        request: Bytes,
        request_id: &str,
        caller: Option<Arc<Principal>>,
        certificate: Option<CertificateId>,
        deadline: Deadline,
    ) -> Result<Bytes, tonic::Status>;
}

/// A handle on a running node. Clones refer to the same node.
#[derive(Clone)]
pub struct Node {
    pub(crate) inner: Arc<Inner>,
}

// The compiler would derive these two traits, but again for each future that holds a node, by
// visiting all types in it. That takes 40 % of the time to compile `portwarden_grpc`. This constant
// lets it check the fields once.
const _: fn(Node) -> Box<dyn Send + Sync> = |Node { inner }| Box::new(inner);
// SAFETY: all fields are `Send`, or the constant above would not compile.
unsafe impl Send for Node {}
// SAFETY: all fields are `Sync`, or the constant above would not compile.
unsafe impl Sync for Node {}

pub(crate) struct Inner {
    pub config: NodeConfig,
    pub data: DataDir,
    pub cluster: ClusterCell,
    pub raft: Raft,
    pub view: TableView,
    pub network: PeerNetwork,
    /// The certificate of this node. Empty if it does not use TLS.
    pub tls: OnceLock<ServerTls>,
    /// The certificate of the commands on this machine, if `portwarden up` has created one.
    pub client_fingerprint: Option<KeyFingerprint>,
    pub certificates: CertificateCache,
    pub peer_listener: PeerListener,
    pub proposer: proposer::Proposer,
    pub reads: reads::Reads,
    pub follower_reads: reads::Reads,
    pub readers: ReaderLimits,
    pub hub: watch::Hub,
    pub departures: Departures,
    pub avoided: Arc<AvoidedPlaces>,
    pub lost_workers: Arc<LostWorkers>,
    pub last_change: Arc<LastChange>,
    pub history: Arc<History>,
    pub throttle: Arc<Throttle>,
    pub leader: LeaderState,
    pub health: Health,
    pub recovery: Recovery,
}

/// The listener for other nodes.
pub(crate) struct PeerListener {
    /// Runs the calls that peers forward.
    pub calls: Arc<OnceLock<Arc<dyn LocalCalls>>>,
    pub stop: Sender<bool>,
    pub server: std::sync::Mutex<Option<JoinHandle<()>>>,
}

/// The limits for reads that occupy this node for a while.
pub(crate) struct ReaderLimits {
    pub stale: Semaphore,
    pub backups: Arc<Semaphore>,
}

/// The state that this node uses only while it leads.
pub(crate) struct LeaderState {
    pub timers: Timers,
    pub sweeper: Sweeper,
    pub replacements: Replacements,
    /// Held while this node changes the membership, so that only one change runs at a time.
    pub change_lock: tokio::sync::Mutex<()>,
}

/// The results of the checks that run in the background.
pub(crate) struct Health {
    pub table_stats: StatsCache,
    pub space: Space,
    pub consistency: ConsistencyCheck,
    pub predecessors: Predecessors,
}

/// The state of the node at its start.
pub(crate) struct Recovery {
    /// Whether the data directory was empty when the node started.
    pub pristine: bool,
    /// Set once the node has applied again everything that it had applied before its restart.
    pub recovered: AtomicBool,
    /// The index of the last log entry when the node started.
    pub last_index_at_start: Option<u64>,
    /// The problem for the status while the rollback check keeps this node from voting.
    pub suspicion: std::sync::Mutex<Option<String>>,
}

impl Inner {
    /// Returns whether the cluster has been bootstrapped, as far as this node has received.
    pub fn is_bootstrapped(&self) -> bool {
        self.metrics().membership_config.nodes().next().is_some()
    }

    /// Returns a copy of Raft's metrics. Do not hold a reference to the original: it is behind a
    /// read-write lock, and a thread that takes a second read lock while a writer waits causes a
    /// deadlock.
    pub fn metrics(&self) -> RaftMetrics<raft::TypeConfig> {
        self.raft.metrics().borrow_watched().clone()
    }
}

/// Maximum number of stale reads that wait until this node has reached their `min_revision`.
pub(crate) const STALE_READERS_MAX: usize = 1_024;
/// Timeout of one attempt of [`Node::propose_until_applied`].
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(5);

impl Node {
    pub fn id(&self) -> NodeId {
        self.inner.config.id
    }

    /// Returns `None` until this node has entered a cluster.
    pub fn cluster_id(&self) -> Option<&str> {
        self.inner.cluster.get()
    }

    /// The clusters that this one has replaced. Returns `None` until this node has received its
    /// table, and in a successor that has not had a quorum yet.
    pub fn predecessors(&self) -> Option<&[Predecessor]> {
        self.inner.health.predecessors.recorded(&self.inner.view)
    }

    /// Makes the status show for a while that a client has listed this cluster as replaced.
    pub fn report_replacement(&self) {
        self.inner.health.predecessors.record_refusal();
    }

    /// The address at which clients reach this node.
    pub fn client_endpoint(&self) -> &str {
        &self.inner.config.advertise
    }

    /// Sets the handler for calls that peers forward. Until then, such calls are refused.
    pub fn serve_calls(&self, calls: Arc<dyn LocalCalls>) {
        let _ = self.inner.peer_listener.calls.set(calls);
    }

    /// Proposes a command, and returns once this node has applied it. Works only on the leader.
    pub async fn propose(
        &self,
        command: Command,
        deadline: Deadline,
    ) -> Result<Written, CallError> {
        if let Some(refused) = self.refuse_above_level(&command) {
            return Ok(refused);
        }
        self.admit(std::slice::from_ref(&command)).into_iter().collect::<Result<(), _>>()?;
        let written = self.inner.proposer.propose(command, deadline).await?;
        self.set_recovered();
        Ok(written)
    }

    /// Retries an idempotent command of the leader until it is applied. Returns `None` if the term
    /// ends first.
    pub(crate) async fn propose_until_applied(
        &self,
        command: Command,
        under: Leader,
    ) -> Option<Applied> {
        while self.leads() == Some(under) {
            match self.propose(command.clone(), Instant::now() + ATTEMPT_TIMEOUT).await {
                Ok(written) => return Some(written.applied),
                Err(_) => sleep(RETRY_AFTER).await,
            }
        }
        None
    }

    /// Waits until a new or restarted leader has applied the entries that may raise its feature
    /// level. Otherwise it would refuse commands of a level that the cluster has.
    async fn wait_for_feature_level(&self, deadline: Deadline) -> Result<(), CallError> {
        let level = || self.inner.view.with_table(|table| table.state.feature_level);
        if !self.has_applied_earlier_terms() && level() < portwarden_table::FEATURE_LEVEL {
            Box::pin(self.read(deadline)).await?;
        }
        Ok(())
    }

    /// Returns the refusal of a command whose feature level the cluster has not reached. The
    /// command must not enter the log, because members with an older version could not decode it.
    fn refuse_above_level(&self, command: &Command) -> Option<Written> {
        // Most commands do not need the lock of the table.
        command.check_level(portwarden_table::FEATURE_LEVEL_MIN).err()?;
        self.inner.view.with_table(|raft::Table { state, .. }| {
            let outcome = Err(command.check_level(state.feature_level).err()?);
            let applied = Applied { revision: state.revision, outcome };
            Some(Written { applied, specs: Arc::default() })
        })
    }

    /// Returns the caller that this access token identifies. `None` if this node does not know the
    /// token, or if it has expired.
    pub fn token_caller(&self, token: &TokenHash) -> Option<Arc<Principal>> {
        let find = |table: &raft::Table| table.state.access_tokens().with_hash(token).cloned();
        let found = self.inner.view.with_table(find)?;
        let valid = found.expires_at.is_none_or(|expires_at| wall_clock() < expires_at);
        // A token with the name of a Unix user would get that user's rights, so it is refused.
        (valid && !found.principal.is_user()).then(|| found.caller())
    }

    /// Proposes many commands of one caller. Returns one result for each, in the same order; urgent
    /// commands may be applied first.
    pub async fn propose_all(
        &self,
        commands: Vec<Command>,
        caller: Option<&Arc<Principal>>,
        deadline: Deadline,
    ) -> Vec<Result<Written, CallError>> {
        if let Err(error) = self.wait_for_feature_level(deadline).await {
            return commands.iter().map(|_| Err(error.clone())).collect();
        }

        let mut admitted = Vec::with_capacity(commands.len());
        // The answer for each command that is refused without a proposal.
        let mut refused = Vec::with_capacity(commands.len());
        for (verdict, command) in self.admit(&commands).into_iter().zip(commands) {
            let throttled = caller.and_then(|caller| self.inner.throttle.refusal(caller, &command));
            let verdict = throttled.map_or(verdict, Err);
            let answer = verdict.map(|()| self.refuse_above_level(&command)).transpose();
            if answer.is_none() {
                admitted.push(command);
            }
            refused.push(answer);
        }

        let proposed = self.inner.proposer.propose_all(admitted, caller, deadline).await;
        if proposed.iter().any(Result::is_ok) {
            self.set_recovered();
        }

        let mut proposed = proposed.into_iter();
        let mut next = || proposed.next().expect("as many answers as commands");
        refused.into_iter().map(|answer| answer.unwrap_or_else(&mut next)).collect()
    }

    /// Decides for each command whether there is enough disk space to propose it. Used on the
    /// leader.
    fn admit(&self, commands: &[Command]) -> Vec<Result<(), CallError>> {
        let Some(why) = self.refuses_growth() else { return vec![Ok(()); commands.len()] };

        let state = &self.table().state;
        let admit = |command| {
            if !disk_space::grows(command, state) {
                return Ok(());
            }
            metrics::counter!("portwarden_proposals_refused_total", "reason" => "low_space")
                .increment(1);
            Err(CallError::LowSpace { why: why.clone(), retry_after: disk_space::RETRY_AFTER })
        };
        commands.iter().map(admit).collect()
    }

    /// Returns why commands that make the table grow are refused now, or `None` if they are not.
    pub(crate) fn refuses_growth(&self) -> Option<String> {
        if !self.inner.health.space.any_low() {
            return None;
        }
        let membership = self.inner.metrics().membership_config;
        let voters: Vec<_> = membership.membership().voter_ids().collect();
        self.inner.health.space.refusal(self.id(), &voters)
    }

    /// Marks the node as recovered. Callers have just applied an entry of this leader, or
    /// everything up to a confirmed commit index. Both include everything that was applied before a
    /// restart.
    pub(crate) fn set_recovered(&self) {
        self.inner.recovery.recovered.store(true, Ordering::Release);
    }

    /// Stops the leader's clock for a moment, because this node has no capacity left for
    /// keepalives. Never call it for a limit that one caller can reach alone.
    pub fn mark_keepalives_refused(&self) {
        self.inner.leader.timers.stop_for_overload();
    }

    /// Makes the status show for a while that an account has reached a limit.
    pub fn report_limit(&self, text: String) {
        self.inner.throttle.notify(text);
    }

    /// How long an agent may send no report before its worker counts as lost.
    pub fn worker_lost_after(&self) -> Duration {
        self.inner.config.lifecycle.worker_lost_after
    }

    /// How long an allocation may stay unconfirmed if its request sets no limit.
    pub fn confirm_within(&self) -> Millis {
        Millis(self.inner.config.lifecycle.confirm_within.as_millis() as u64)
    }

    /// Returns a copy of the table that contains every change that was acknowledged before this
    /// call. Works only on the leader.
    pub async fn read(&self, deadline: Deadline) -> Result<Arc<raft::Table>, CallError> {
        let view = self.inner.reads.read(deadline).await?;
        self.set_recovered();
        Ok(view)
    }

    /// Like [`Node::read`], but also works on a follower or a learner. After
    /// [`CallError::NotLeader`], the caller should forward its request to the leader.
    pub async fn read_on_any_node(
        &self,
        deadline: Deadline,
    ) -> Result<Arc<raft::Table>, CallError> {
        let leader = self.inner.raft.metrics().borrow_watched().current_leader;
        match leader {
            // A peer that has forwarded the read may know the new leader, so this node does not
            // wait for one.
            None => return Err(CallError::NotLeader { leader }),
            Some(id) if id == self.id() => return self.read(deadline).await,
            Some(_) => {}
        }

        let view = self.inner.follower_reads.read(deadline).await.map_err(|error| match error {
            CallError::Expired => {
                CallError::NotReady("the leader did not confirm the read within the timeout".into())
            }
            other => other,
        })?;
        self.set_recovered();
        Ok(view)
    }

    /// Like [`Node::read`], but can use the capacity that is reserved for keepalives and checks of
    /// credentials.
    pub async fn read_urgently(&self, deadline: Deadline) -> Result<Arc<raft::Table>, CallError> {
        let read = self.inner.reads.read_urgently(deadline).await;
        if matches!(read, Err(CallError::Overloaded { .. })) {
            self.mark_keepalives_refused();
        }
        read
    }

    /// Returns this node's own copy of the table, once it has reached `min_revision`. The copy may
    /// lag behind the leader, but never behind the state that this node had before a restart.
    pub async fn read_stale(
        &self,
        min_revision: Revision,
        deadline: Deadline,
    ) -> Result<Arc<raft::Table>, CallError> {
        self.check_member()?;
        if !self.has_recovered() {
            return Err(CallError::NotReady("this node is still recovering its table".into()));
        }

        let table = self.inner.view.table();
        if table.state.revision >= min_revision {
            return Ok(table);
        }

        let Ok(_room) = self.inner.readers.stale.try_acquire() else {
            return Err(CallError::Overloaded { retry_after: RETRY_AFTER });
        };
        let reached = self.inner.view.wait_for(|t| t.state.revision >= min_revision);
        match timeout_at(deadline, reached).await {
            Ok(table) => Ok(table),
            Err(_) => {
                let have = self.inner.view.table().state.revision;
                let why = format!("this node is at revision {have}, not yet at {min_revision}");
                Err(CallError::NotReady(why))
            }
        }
    }

    /// Returns the specs of these workers from this node's own copy. Waits while an entry is being
    /// applied.
    pub fn specs_of(&self, workers: &BTreeSet<&WorkerName>) -> Specs {
        if workers.is_empty() {
            return Specs::new();
        }
        self.inner.view.with_table(|table| table.state.specs_of(workers))
    }

    /// Reads this node's own table without a copy. `apply` waits meanwhile, so `read` must be
    /// short.
    pub fn with_state<T>(&self, read: impl FnOnce(&State) -> T) -> T {
        self.inner.view.with_table(|table| read(&table.state))
    }

    /// Returns once a request has left the queue in this node's own copy, or a snapshot has
    /// replaced that copy.
    pub async fn wait_for_departure(&self, request: &Request) {
        self.inner.departures.wait_for(request, &self.inner.view).await;
    }

    /// The hub through which watchers receive the changes that this node applies.
    pub fn hub(&self) -> &watch::Hub {
        &self.inner.hub
    }

    /// Returns the leader to which a call must go, or `None` if this node leads. Waits until a
    /// leader is known.
    pub async fn route(&self, deadline: Deadline) -> Result<Option<NodeId>, CallError> {
        self.check_member()?;

        let mut metrics = self.inner.raft.metrics();
        loop {
            let leader = {
                let now = metrics.borrow_watched();
                if let Err(fatal) = &now.running_state {
                    return Err(CallError::NotReady(format!("the node has stopped: {fatal}")));
                }
                match now.current_leader {
                    // This node has won the election, but cannot serve as leader yet.
                    Some(id) if id == now.id && now.state != ServerState::Leader => None,
                    leader => leader,
                }
            };

            match leader {
                Some(id) if id == self.id() => return Ok(None),
                Some(id) => return Ok(Some(id)),
                None => match timeout_at(deadline, metrics.changed()).await {
                    Ok(Ok(())) => {}
                    Ok(Err(_)) => return Err(CallError::NotReady("the node is stopping".into())),
                    Err(_) => return Err(CallError::NotReady(self.why_no_leader())),
                },
            }
        }
    }

    /// Returns once this node sees a leader other than `than`.
    pub async fn led_by_another(&self, than: NodeId) {
        if !self.wait_for_raft(|now| now.current_leader.is_some_and(|leader| leader != than)).await
        {
            std::future::pending().await // the node is stopping
        }
    }

    /// Returns true once Raft's metrics satisfy the condition, or false if the node stops first.
    pub(crate) async fn wait_for_raft(
        &self,
        mut asked: impl FnMut(&raft::Metrics) -> bool,
    ) -> bool {
        let mut metrics = self.inner.raft.metrics();
        while !asked(&metrics.borrow_watched()) {
            if metrics.changed().await.is_err() {
                return false;
            }
        }
        true
    }

    /// Returns once this node has been removed from the cluster. The text tells clients what to do.
    pub async fn removed(&self) -> String {
        let mut removed = self.inner.network.removed();
        let _ = removed.wait_for(|removed| *removed).await;
        self.why_removed()
    }

    /// Returns whether a leader has contacted this node since it started.
    pub fn had_contact_with_leader(&self) -> bool {
        self.inner.network.last_led().is_some()
    }

    fn why_removed(&self) -> String {
        format!("node {} was removed from the cluster: use its other nodes", self.id())
    }

    /// Fails if this node has been removed from the cluster.
    pub fn check_member(&self) -> Result<(), CallError> {
        if *self.inner.network.removed().borrow() {
            return Err(CallError::NotReady(self.why_removed()));
        }
        Ok(())
    }

    fn why_no_leader(&self) -> String {
        if self.inner.is_bootstrapped() {
            "no leader is known: check that a majority of the nodes is running".into()
        } else {
            "the cluster has not begun: waiting for all nodes of --initial-cluster".into()
        }
    }

    /// Returns the term in which this node leads, or `None` if it does not lead.
    pub(crate) fn leads(&self) -> Option<Leader> {
        let metrics = self.inner.metrics();
        let leads = metrics.state == ServerState::Leader;
        leads.then_some(Leader { term: metrics.current_term, node: self.id() })
    }

    pub(crate) fn membership_view(&self) -> MembershipView {
        MembershipView { metrics: self.inner.metrics(), last_led: self.inner.network.last_led() }
    }

    /// Returns statistics of this node's own copy of the table.
    pub(crate) async fn table_stats(&self) -> TableStats {
        let now = || (self.table().state.clone(), self.inner.last_change.revision());
        self.inner.health.table_stats.of(now).await
    }

    /// Returns Raft's metrics. For tests and simulations.
    pub fn raft_metrics(&self) -> raft::Metrics {
        self.inner.metrics()
    }

    /// Returns this node's log.
    pub fn log(&self) -> Result<LogStore, StoreError> {
        self.inner.data.log()
    }

    /// Returns this node's current copy of the table. It may lag behind the leader's.
    pub fn table(&self) -> Arc<raft::Table> {
        self.inner.view.table()
    }

    /// Returns the reason once this node must stop: Raft has ended because of a storage error or a
    /// panic, or the peers refuse this node because another data directory uses its id.
    pub async fn failed(&self) -> String {
        // The wait is a task of its own, because each message from the leader wakes it. The caller
        // is the main thread, and waking that would cost two context switches for each log entry.
        let node = self.clone();
        let mut raft_ended = JoinSet::from_iter([async move { node.raft_ended().await }]);
        tokio::select! {
            Some(Ok(why)) = raft_ended.join_next() => why,
            why = self.refused() => StartError::Refused { id: self.id(), why }.to_string(),
        }
    }

    /// Returns the reason once a peer refuses this node because another data directory uses its id.
    pub(crate) async fn refused(&self) -> String {
        let mut refusals = self.inner.network.refusals();
        let refusal = refusals.wait_for(Option::is_some).await.map(|why| why.clone());
        match refusal {
            Ok(why) => why.unwrap_or_default(),
            Err(_) => std::future::pending().await,
        }
    }

    /// Returns the reason once Raft has ended.
    pub(crate) async fn raft_ended(&self) -> String {
        let mut metrics = self.inner.raft.server_metrics();
        loop {
            if let Err(fatal) = &self.inner.metrics().running_state {
                return fatal.to_string();
            }
            if metrics.changed().await.is_err() {
                return "Raft ended".into();
            }
        }
    }

    /// Returns whether Raft is still running.
    pub(crate) fn runs(&self) -> bool {
        self.inner.metrics().running_state.is_ok()
    }

    /// Returns whether the node has applied again everything that it had applied before its
    /// restart.
    pub fn has_recovered(&self) -> bool {
        self.inner.recovery.recovered.load(Ordering::Acquire)
    }

    /// Returns whether the node has recovered, and has applied everything that was committed in
    /// earlier terms. A new leader has those entries in its log, but applies the last ones only
    /// after its own first entry is committed.
    pub(crate) fn has_applied_earlier_terms(&self) -> bool {
        let metrics = self.inner.raft.metrics();
        let now = metrics.borrow_watched();
        let written_by = now.last_applied.as_ref().map(|at| at.leader_id);
        self.has_recovered() && written_by == Some(now.vote.leader_id)
    }

    /// Returns whether this node can serve calls: it is a member, has recovered, and has contact
    /// with a leader.
    pub fn is_ready(&self) -> bool {
        self.has_recovered()
            && self.runs()
            && self.membership_view().has_leader()
            && self.check_member().is_ok()
    }

    /// Returns whether this node is ready and a voter. A learner forwards only reads.
    pub fn accepts_changes(&self) -> bool {
        self.is_ready() && self.is_voter()
    }

    /// Stops Raft and the peer listener. Every acknowledged write is already on disk.
    pub async fn stop(&self) {
        if let Err(e) = self.inner.raft.shutdown().await {
            warn!(error = %e, "Raft did not stop cleanly");
        }
        self.inner.history.flush_all().await;
        self.inner.network.close();
        let _ = self.inner.peer_listener.stop.send(true);
        let server =
            self.inner.peer_listener.server.lock().ok().and_then(|mut server| server.take());
        if let Some(mut server) = server
            && timeout(Duration::from_secs(1), &mut server).await.is_err()
        {
            server.abort(); // it waits for peers to close their connections
        }
    }
}
