//! The start of a node: opens its data directory, starts Raft and all background tasks, and enters
//! the cluster.

use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};

use futures::Stream;
use futures::future::LocalBoxFuture;
use openraft::Config;
use openraft::async_runtime::watch::WatchReceiver;
use portwarden_listener::connections::{Kind, tcp_incoming};
use portwarden_listener::tls::{NodeTls, ServerTls};
use portwarden_planted::{self as planted, Bug};
use portwarden_raft::{
    ApplyObserver as _, ClusterCell, Dial, LocalIdentity, PeerNetwork, PeerRoutes, Raft, RaftCell,
    StateMachine, TableView, peer_service, peer_transport, raft_config,
};
use portwarden_storage::{DataDir, LogStore, SnapshotStore};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpListener;
use tokio::sync::Semaphore;
use tonic::transport::server::Connected;
use tracing::error;

use super::critical_task::spawn_critical;
use super::{
    Health, Inner, LeaderState, LocalCalls, Node, PeerListener, ReaderLimits, Recovery,
    STALE_READERS_MAX, observers,
};
use crate::authority::credentials::Credentials;
use crate::common::config::{ClusterStart, NodeConfig};
use crate::common::start_error::StartError;
use crate::health::{
    consistency_check, digests, disk_check, disk_stall, leader_failure, link_check,
    predecessor_check,
};
use crate::history::{History, copy_missing};
use crate::leader::{dispatcher, sweeper, ticker, timer_queue, timers};
use crate::membership::{bootstrap, changes, moves, replacements, rollback_check, sizing};
use crate::replica::compaction;
use crate::replica::last_change::LastChange;
use crate::requests::certificates::CertificateCache;
use crate::requests::departures::Departures;
use crate::requests::forward::Hooks;
use crate::requests::throttle::Throttle;
use crate::requests::{backups, disk_space, follower_reads, proposer, reads, watch};
use crate::status::avoided::AvoidedPlaces;
use crate::status::lost_workers::LostWorkers;
use crate::status::{table_stats, telemetry};

impl Node {
    /// Opens the data directory, serves peers on `listener`, and starts the background tasks. Call
    /// [`Node::enter_cluster`] next.
    ///
    /// The future is boxed so that the node's tasks are compiled in this crate
    /// (docs/decisions/0020-workspace.md).
    pub fn start(
        config: NodeConfig,
        listener: TcpListener,
        tls: Option<NodeTls>,
    ) -> LocalBoxFuture<'static, Result<Node, StartError>> {
        Box::pin(async move {
            let data = DataDir::open(&config.data_dir, config.id)?;
            let server = tls.as_ref().map(|tls| tls.server.clone());
            let incoming = tcp_incoming(listener, Kind::Peer, server.clone());
            let node = Node::start_with(config, data, incoming, Dial::tcp(tls)).await?;
            if let Some(tls) = server {
                let _ = node.inner.tls.set(tls.clone());
                tokio::spawn(check_certificate_reloads(node.clone(), tls));
            }
            Ok(node)
        })
    }

    /// Like [`Node::start`], but with an open data directory, any stream of incoming connections,
    /// and any way to connect to peers. A simulation replaces all three.
    pub async fn start_with<Io, E>(
        config: NodeConfig,
        data: DataDir,
        incoming: impl Stream<Item = Result<Io, E>> + Send + 'static,
        dial: Dial,
    ) -> Result<Node, StartError>
    where
        Io: AsyncRead + AsyncWrite + Connected + Unpin + Send + 'static,
        E: Into<Box<dyn std::error::Error + Send + Sync>> + Send + 'static,
    {
        let log = data.log()?;
        let snapshots = data.snapshots()?;
        let cluster = ClusterCell::default();
        if let Some(id) = data.cluster_id() {
            cluster.set(&id)?;
        }
        let recovery = check_data_dir(&config, &data, &log, &snapshots)?;

        let network = peer_network(&config, &data, cluster.clone(), dial);
        let credentials = Credentials::new(&config.data_dir);
        let observers = TableObservers::new(&config, &credentials, recovery.pristine);
        let (machine, view) = observers.load_table(snapshots.clone())?;
        let space = disk_space::Space::new(&config.data_dir, config.upkeep.low_space_bytes);

        // Peers can probe this node from here on. Their Raft calls fail until `cell` is set.
        let calls = Arc::new(OnceLock::new());
        let cell = RaftCell::default();
        let hooks = Arc::new(Hooks::new(calls.clone()));
        let service =
            peer_service(cell.clone(), network.clone(), hooks.clone(), snapshots, log.clone());
        let peer_listener = serve_peers(service, incoming, calls);

        let raft = start_raft(&config, &network, &log, machine).await?;
        network.follow(raft.metrics(), view.clone());

        let parts =
            Parts { config, data, cluster, raft, view, network, peer_listener, space, recovery };
        let (node, follower_rounds) = parts.assemble(&observers, &credentials);
        let _ = hooks.node.set(Arc::downgrade(&node.inner));
        if credentials.has_certificates() {
            spawn_critical("the certificates", credentials.maintain(node.clone()));
        }

        take_part_in_raft(&node, &cell).await?;
        spawn_tasks(&node, log, observers, follower_rounds);
        spawn_optional_tasks(&node);
        Ok(node)
    }

    /// Creates the cluster if this node is responsible for that, or waits until the node is part of
    /// one. Then stores the cluster's id. After an error, the process must exit.
    pub async fn enter_cluster(&self) -> Result<(), StartError> {
        tokio::select! {
            entered = self.bootstrap_or_wait() => entered,
            why = self.refused() => Err(StartError::Refused { id: self.id(), why }),
        }
    }

    async fn bootstrap_or_wait(&self) -> Result<(), StartError> {
        let Inner { config, data, cluster, raft, network, .. } = &*self.inner;
        let begun = raft.is_initialized().await.map_err(|e| StartError::Raft(e.to_string()))?;
        let listed = config.entry.initial_cluster();
        let proposal = data.proposal();

        if !begun && listed.keys().next() == Some(&config.id) {
            // An earlier attempt may have stopped in the middle. Its cluster id is used again.
            let agreed = proposal.as_ref().map(|proposal| proposal.cluster_id().to_string());
            let id = data.cluster_id().or(agreed);
            let id = id.unwrap_or_else(|| uuid::Uuid::new_v4().to_string());
            let own = data.incarnation();
            bootstrap::create_cluster(config, raft, network, &id, own, proposal.as_ref()).await?;
        }

        let mut watching = std::pin::pin!(async {
            match &config.entry {
                ClusterStart::Resume | ClusterStart::Find(_) => std::future::pending().await,
                ClusterStart::Create(listed) => {
                    bootstrap::wait_for_leader(config, listed, network, proposal.as_ref()).await;
                    Ok(())
                }
                ClusterStart::Join(peer) => {
                    bootstrap::join(config, &config.advertise_peer, peer, network).await
                }
            }
        });

        // The node is part of a cluster once its log has a membership.
        let mut asking = true;
        let mut metrics = raft.metrics();
        loop {
            let membership = metrics.borrow_watched().membership_config.clone();
            if let Some((_, member)) = membership.nodes().next() {
                data.set_cluster_id(&member.cluster_id)?;
                cluster.set(&member.cluster_id)?;
                if begun {
                    let members = membership.nodes().map(|(id, m)| (*id, m.peer.clone()));
                    bootstrap::warn_if_list_differs(config, members);
                }
                return Ok(());
            }

            tokio::select! {
                changed = metrics.changed() => {
                    changed.map_err(|_| StartError::Raft("it stopped".into()))?;
                }
                // Peers refuse a node that has lost its disk. It must notice this even if no leader
                // contacts it.
                asked = &mut watching, if asking => {
                    asked?;
                    asking = false;
                }
            }
        }
    }
}

/// Fails if the node must not start with this data directory. Otherwise returns the state from
/// which the node recovers.
fn check_data_dir(
    config: &NodeConfig,
    data: &DataDir,
    log: &LogStore,
    snapshots: &SnapshotStore,
) -> Result<Recovery, StartError> {
    let pristine = data.is_pristine()?;
    if let Some(proposal) = data.proposal()
        && data.cluster_id().is_none()
        && config.entry.initial_cluster() != proposal.peers()
    {
        let path = config.data_dir.clone();
        let cluster = proposal.cluster_id().into();
        return Err(StartError::Agreed { path, cluster });
    }

    let last_index_at_start = log.bounds().1.map(|at| at.index);
    // A snapshot does not contain the votes and entries that were acknowledged after it. So
    // without its log, a used data directory must not take part again.
    let was_used = data.cluster_id().is_some() || snapshots.newest().is_some();
    if log.is_pristine() && was_used {
        let cluster = data.cluster_id().unwrap_or_else(|| "(unknown)".into());
        let path = config.data_dir.clone();
        return Err(StartError::LogLost { id: config.id, cluster, path });
    }

    Ok(Recovery {
        pristine,
        recovered: AtomicBool::new(pristine),
        last_index_at_start,
        suspicion: Default::default(),
    })
}

fn peer_network(
    config: &NodeConfig,
    data: &DataDir,
    cluster: ClusterCell,
    dial: Dial,
) -> PeerNetwork {
    let local = LocalIdentity {
        node_id: config.id,
        incarnation: data.incarnation().to_string(),
        session: data.session().to_string(),
        peer: config.advertise_peer.clone(),
        client_endpoint: config.advertise.clone(),
    };

    let network = PeerNetwork::new(local, cluster, dial);
    network.enter_through(match &config.entry {
        ClusterStart::Join(peer) => [(0, peer.clone())].into(),
        entry => entry.initial_cluster(),
    });
    network
}

/// The components that the state machine notifies of each change of the table.
struct TableObservers {
    consistency: digests::ConsistencyCheck,
    applied: telemetry::ApplyMetrics,
    timers: timer_queue::Timers,
    hub: watch::Hub,
    sweeper: sweeper::samples::Sweeper,
    certificates: CertificateCache,
    departures: Departures,
    avoided: Arc<AvoidedPlaces>,
    lost_workers: Arc<LostWorkers>,
    backlog: Arc<dispatcher::Backlog>,
    last_change: Arc<LastChange>,
    history: Arc<History>,
    throttle: Arc<Throttle>,
}

impl TableObservers {
    fn new(config: &NodeConfig, credentials: &Credentials, pristine: bool) -> TableObservers {
        TableObservers {
            consistency: digests::ConsistencyCheck::new(config.id, &config.data_dir),
            applied: telemetry::ApplyMetrics::default(),
            timers: timer_queue::Timers::new(config.lifecycle.clone()),
            hub: watch::Hub::default(),
            sweeper: sweeper::samples::Sweeper::default(),
            certificates: CertificateCache::new(
                config.machine.is_some() && credentials.has_certificates(),
            ),
            departures: Departures::default(),
            avoided: Arc::default(),
            lost_workers: Arc::default(),
            backlog: Arc::default(),
            last_change: Arc::default(),
            history: new_history(config, pristine),
            throttle: Arc::new(Throttle::new(config.upkeep.history.bytes)),
        }
    }

    /// Loads the newest snapshot into a state machine that notifies these observers.
    fn load_table(
        &self,
        snapshots: SnapshotStore,
    ) -> Result<(StateMachine, TableView), StartError> {
        let mut observers = observers::Observers(vec![
            Arc::new(self.applied.clone()),
            Arc::new(self.consistency.clone()),
            Arc::new(self.timers.clone()),
            Arc::new(self.sweeper.clone()),
            Arc::new(self.certificates.clone()),
            Arc::new(self.departures.clone()),
            self.avoided.clone(),
            self.lost_workers.clone(),
            self.backlog.clone(),
            self.last_change.clone(),
            self.throttle.clone(),
            Arc::new(self.hub.clone()),
        ]);
        if self.history.is_enabled() {
            observers.0.push(self.history.clone());
        }
        let (machine, view) = StateMachine::open(snapshots, Arc::new(observers))?;

        // Watchers cannot resume before the snapshot: its changes are not known one by one.
        self.hub.installed(&view.table().state);
        self.certificates.installed(&view.table().state);
        self.last_change.installed(&view.table().state);
        if self.history.is_enabled() {
            self.history.installed(&view.table().state);
        }
        Ok((machine, view))
    }
}

fn new_history(config: &NodeConfig, pristine: bool) -> Arc<History> {
    let history = Arc::new(History::new(config));
    if pristine {
        history.discard();
    }
    history
}

/// Spawns the server for the calls of peers.
fn serve_peers<Io, E>(
    service: PeerRoutes,
    incoming: impl Stream<Item = Result<Io, E>> + Send + 'static,
    calls: Arc<OnceLock<Arc<dyn LocalCalls>>>,
) -> PeerListener
where
    Io: AsyncRead + AsyncWrite + Connected + Unpin + Send + 'static,
    E: Into<Box<dyn std::error::Error + Send + Sync>> + Send + 'static,
{
    let (stop_peers, mut stop) = tokio::sync::watch::channel(false);
    let peer_server = tokio::spawn(async move {
        let stopped = async move {
            let _ = stop.wait_for(|stop| *stop).await;
        };
        let served = peer_transport()
            .add_service(service)
            .serve_with_incoming_shutdown(incoming, stopped)
            .await;
        if let Err(e) = served {
            error!("the peer listener failed: {e}");
        }
    });

    PeerListener { calls, stop: stop_peers, server: std::sync::Mutex::new(Some(peer_server)) }
}

/// Starts Raft with elections disabled. [`take_part_in_raft`] enables them after its checks.
async fn start_raft(
    config: &NodeConfig,
    network: &PeerNetwork,
    log: &LogStore,
    machine: StateMachine,
) -> Result<Raft, StartError> {
    let raft_settings = raft_config(config.snapshot_every).map_err(StartError::Raft)?;
    let raft_settings = Arc::new(Config { enable_elect: false, ..(*raft_settings).clone() });
    let raft = Raft::new(config.id, raft_settings, network.clone(), log.clone(), machine)
        .await
        .map_err(|e| StartError::Raft(e.to_string()))?;

    // After this call, Raft has read its log. From then on, calls of peers are checked against
    // the members in it.
    raft.is_initialized().await.map_err(|e| StartError::Raft(e.to_string()))?;
    Ok(raft)
}

/// The parts of a node that exist once Raft runs.
struct Parts {
    config: NodeConfig,
    data: DataDir,
    cluster: ClusterCell,
    raft: Raft,
    view: TableView,
    network: PeerNetwork,
    peer_listener: PeerListener,
    space: disk_space::Space,
    recovery: Recovery,
}

impl Parts {
    /// Spawns the proposer and the read rounds, and builds the node. Also returns the rounds of the
    /// follower reads, whose task starts later.
    fn assemble(
        self,
        observers: &TableObservers,
        credentials: &Credentials,
    ) -> (Node, reads::Rounds) {
        let Parts { config, data, cluster, raft, view, network, peer_listener, space, recovery } =
            self;
        let (proposer, packing) = proposer::Proposer::new(raft.clone());
        let (reads, rounds) = reads::Reads::new();
        let (follower_reads, follower_rounds) = reads::Reads::new();
        spawn_critical("the proposer", packing);
        spawn_critical("the read rounds", reads::run(raft.clone(), view.clone(), rounds));

        let inner = Inner {
            config,
            data,
            cluster,
            raft,
            view,
            network,
            tls: OnceLock::new(),
            client_fingerprint: credentials.client_id().map(|id| id.fingerprint),
            certificates: observers.certificates.clone(),
            peer_listener,
            proposer,
            reads,
            follower_reads,
            readers: ReaderLimits {
                stale: Semaphore::new(STALE_READERS_MAX),
                backups: Arc::new(Semaphore::new(backups::READ_AT_ONCE_MAX)),
            },
            hub: observers.hub.clone(),
            departures: observers.departures.clone(),
            avoided: observers.avoided.clone(),
            lost_workers: observers.lost_workers.clone(),
            last_change: observers.last_change.clone(),
            history: observers.history.clone(),
            throttle: observers.throttle.clone(),
            leader: LeaderState {
                timers: observers.timers.clone(),
                sweeper: observers.sweeper.clone(),
                replacements: replacements::Replacements::default(),
                change_lock: tokio::sync::Mutex::new(()),
            },
            health: Health {
                table_stats: table_stats::StatsCache::default(),
                space,
                consistency: observers.consistency.clone(),
                predecessors: Default::default(),
            },
            recovery,
        };
        (Node { inner: Arc::new(inner) }, follower_rounds)
    }
}

/// Lets the node vote, receive entries and start elections. A node with a used data directory first
/// checks that the directory is not outdated, and whether its peer address has changed.
async fn take_part_in_raft(node: &Node, cell: &RaftCell) -> Result<(), StartError> {
    let settled = if node.inner.recovery.pristine {
        moves::Settled::Known
    } else {
        let probed = rollback_check::check(node).await?;
        moves::settle(node, &probed).await?
    };

    let raft = node.inner.raft.clone();
    raft.runtime_config().elect(true);
    cell.set(raft);

    // The only voter must be elected before it can record its own new address.
    if settled == moves::Settled::RecordsItself {
        tokio::select! {
            () = moves::record_own(node) => {}
            why = node.refused() => return Err(StartError::Refused { id: node.id(), why }),
        }
    }
    Ok(())
}

/// Spawns the background tasks that every node runs.
fn spawn_tasks(
    node: &Node,
    log: LogStore,
    observers: TableObservers,
    follower_rounds: reads::Rounds,
) {
    let TableObservers { applied, backlog, .. } = observers;

    let hub = node.hub().clone();
    let network = node.inner.network.clone();
    spawn_critical("the watch hub", async move {
        tokio::select! {
            () = hub.run() => {}
            () = network.closed() => {}
        }
    });
    spawn_critical("the follower reads", follower_reads::run(node.clone(), follower_rounds));

    spawn_critical("the recovery check", watch_recovery(node.clone(), applied));
    spawn_critical("telemetry", telemetry::report(node.clone()));
    spawn_critical("the disk stall check", disk_stall::run(node.clone(), log.clone()));
    spawn_critical("table statistics", telemetry::report_table_stats(node.clone()));

    spawn_critical("membership maintenance", changes::maintain(node.clone()));
    spawn_critical("the number of voters", sizing::run(node.clone()));
    spawn_critical("the leader failure check", leader_failure::watch(node.clone()));
    spawn_critical("the link check", link_check::run(node.clone()));
    spawn_critical("the predecessor check", predecessor_check::run(node.clone()));

    spawn_critical("the leader's clock", timers::run_clock(node.clone()));
    spawn_critical("the timers", timers::run(node.clone()));
    spawn_critical("the dispatcher of the queue", dispatcher::run(node.clone(), backlog));
    spawn_critical("the cluster clock", ticker::run(node.clone()));
    spawn_critical("the review of idle GPUs", sweeper::idle::run(node.clone()));
    spawn_critical("compaction", compaction::run(node.clone(), log));
}

/// Spawns the background tasks that the settings can disable.
fn spawn_optional_tasks(node: &Node) {
    let Inner { config, history, .. } = &*node.inner;
    let upkeep = &config.upkeep;

    if history.is_enabled() {
        spawn_critical("the writer of the history", history.clone().write_pending(node.clone()));
        spawn_critical("the copier of the history", copy_missing(node.clone()));
    }
    if let Some(plan) = config.backups.clone() {
        spawn_critical("the backups", backups::run(node.clone(), plan));
    }
    if upkeep.low_space_bytes > 0 {
        spawn_critical("the disk space check", disk_check::run(node.clone()));
        spawn_critical("the disk space check of peers", disk_check::probe_others(node.clone()));
    }
    if upkeep.checkpoint_every > 0 {
        spawn_critical(
            "the consistency check",
            consistency_check::run(node.clone(), upkeep.checkpoint_every),
        );
    }
}

/// Makes reloads of the certificate depend on the peer address. A node without that setting first
/// waits for its address in the membership.
async fn check_certificate_reloads(node: Node, tls: ServerTls) {
    let mut address = node.inner.config.advertise_peer.clone();
    let has_address = node.wait_for_raft(|now| {
        if address.is_empty()
            && let Some(own) = now.membership_config.membership().get_node(&now.id)
        {
            address.clone_from(&own.peer);
        }
        !address.is_empty()
    });

    if has_address.await {
        tls.check_reloads(&address);
    }
}

/// Marks the node as recovered once it has applied everything that it had applied before its
/// restart.
///
/// The end of its own log is not a sufficient goal. A node may apply an entry before its own disk
/// has it, once a majority of the others have synced it. After a crash that entry is missing from
/// the log. So the goal is the first commit index that a leader reports in its own term, which
/// covers everything that was committed before. The node does not wait for later commits, so it
/// recovers even while clients write without a pause.
///
/// From then on, applied commands are counted in the metrics.
async fn watch_recovery(node: Node, applied: telemetry::ApplyMetrics) {
    let mut goal = None;
    let reached = node.wait_for_raft(|now| {
        if planted::is(Bug::RecoveredEarly)
            && now.last_applied.as_ref().map(|at| at.index)
                >= node.inner.recovery.last_index_at_start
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
        _ = node.raft_ended() => false,
    };
    if recovered {
        node.set_recovered();
        applied.begin();
    }
}
