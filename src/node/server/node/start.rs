//! The start of a node: checks its data directory, and starts Raft and all background tasks.

use std::sync::Arc;

use futures::Stream;
use openraft::Config;
use portwarden_listener::connections::{Kind, tcp_incoming};
use portwarden_listener::tls::{NodeTls, ServerTls};
use portwarden_raft::{
    ClusterCell, Dial, LocalIdentity, PeerNetwork, Raft, RaftCell, RaftLog, StateMachine,
    peer_service, raft_config,
};
use portwarden_storage::{DataDir, LogStore, SnapshotStore};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpListener;
use tonic::transport::server::Connected;

use super::critical_task::spawn_critical;
use super::observers::TableObservers;
use super::parts::Parts;
use super::peer_listener::{Hooks, PeerListener};
use super::tasks;
use crate::authority::credentials::Credentials;
use crate::common::config::{ClusterStart, NodeConfig};
use crate::common::start_error::StartError;
use crate::membership::{Membership, moves};
use crate::replica::{DataAtStart, Replica};
use crate::requests::forward::ForwardedCalls;
use crate::requests::read_rounds::Reads;

/// Starts a node with a real disk and a real network.
pub(super) async fn start_on_host(
    config: NodeConfig,
    listener: TcpListener,
    tls: Option<NodeTls>,
) -> Result<Arc<Parts>, StartError> {
    let data = DataDir::open(&config.data_dir, config.id)?;
    let server = tls.as_ref().map(|tls| tls.server.clone());
    let incoming = tcp_incoming(listener, Kind::Peer, server.clone());
    let parts = start(config, data, incoming, Dial::tcp(tls), server.clone()).await?;

    if let Some(tls) = server {
        let address = parts.config.advertise_peer.clone();
        tokio::spawn(check_certificate_reloads(parts.replica.clone(), address, tls));
    }
    Ok(parts)
}

pub(super) async fn start<Io, E>(
    config: NodeConfig,
    data: DataDir,
    incoming: impl Stream<Item = Result<Io, E>> + Send + 'static,
    dial: Dial,
    tls: Option<ServerTls>,
) -> Result<Arc<Parts>, StartError>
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
    let at_start = check_data_dir(&config, &data, &log, &snapshots)?;

    let network = peer_network(&config, &data, cluster.clone(), dial);
    let credentials = Credentials::new(&config.data_dir);
    let observers = TableObservers::new(&config, &credentials, at_start.is_pristine);
    let (machine, view) = observers.load_table(snapshots.clone())?;

    // Peers can probe this node from here on. Their Raft calls fail until `cell` is set.
    let forwarded = Arc::new(ForwardedCalls::default());
    let cell = RaftCell::default();
    let hooks = Arc::new(Hooks::new(forwarded.clone()));
    let service =
        peer_service(cell.clone(), network.clone(), hooks.clone(), snapshots, log.clone());
    let listener = PeerListener::spawn(service, incoming);

    let raft = start_raft(&config, &network, &log, machine).await?;
    network.follow(raft.metrics(), view.clone());
    let replica = Arc::new(Replica::new(config.id, raft, view, network, data, cluster, at_start));

    let (follower_reads, follower_rounds) = Reads::new();
    let config = Arc::new(config);
    let parts =
        Arc::new(Parts::new(config, replica, observers, listener, forwarded, follower_reads, tls));
    hooks.set_parts(&parts);
    if credentials.has_certificates() {
        let address = parts.config.advertise_peer.clone();
        let maintain = credentials.maintain(parts.replica.clone(), parts.prober.clone(), address);
        spawn_critical("the certificates", maintain);
    }

    take_part_in_raft(&parts.replica, &parts.membership, &cell).await?;
    tasks::spawn_required(&parts, log, follower_rounds);
    tasks::spawn_optional(&parts);
    Ok(parts)
}

/// Fails if the node must not start with this data directory. Otherwise returns the state from
/// which the node recovers.
fn check_data_dir(
    config: &NodeConfig,
    data: &DataDir,
    log: &LogStore,
    snapshots: &SnapshotStore,
) -> Result<DataAtStart, StartError> {
    let is_pristine = data.is_pristine()?;
    if let Some(proposal) = data.proposal()
        && data.cluster_id().is_none()
        && config.entry.initial_cluster() != proposal.peers()
    {
        let path = config.data_dir.clone();
        let cluster = proposal.cluster_id().into();
        return Err(StartError::Agreed { path, cluster });
    }

    let last_log_index = log.bounds().1.map(|at| at.index);
    // A snapshot does not contain the votes and entries that were acknowledged after it. So
    // without its log, a used data directory must not take part again.
    let was_used = data.cluster_id().is_some() || snapshots.newest().is_some();
    if log.is_pristine() && was_used {
        let cluster = data.cluster_id().unwrap_or_else(|| "(unknown)".into());
        let path = config.data_dir.clone();
        return Err(StartError::LogLost { id: config.id, cluster, path });
    }

    Ok(DataAtStart { is_pristine, last_log_index })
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

/// Starts Raft with elections disabled. [`take_part_in_raft`] enables them after its checks.
async fn start_raft(
    config: &NodeConfig,
    network: &PeerNetwork,
    log: &LogStore,
    machine: StateMachine,
) -> Result<Raft, StartError> {
    let raft_settings = raft_config(config.snapshot_every).map_err(StartError::Raft)?;
    let raft_settings = Arc::new(Config { enable_elect: false, ..(*raft_settings).clone() });
    let log = RaftLog::new(log.clone(), network.election_pause().clone());
    let raft = Raft::new(config.id, raft_settings, network.clone(), log, machine)
        .await
        .map_err(|e| StartError::Raft(e.to_string()))?;

    // After this call, Raft has read its log. From then on, calls of peers are checked against
    // the members in it.
    raft.is_initialized().await.map_err(|e| StartError::Raft(e.to_string()))?;
    Ok(raft)
}

/// Lets the node vote, receive entries and start elections. A node with a used data directory first
/// checks that the directory is not outdated, and whether its peer address has changed.
async fn take_part_in_raft(
    replica: &Replica,
    membership: &Arc<Membership>,
    cell: &RaftCell,
) -> Result<(), StartError> {
    let settled = if replica.was_pristine() {
        moves::Settled::Known
    } else {
        let probed = membership.rollback_check().run().await?;
        moves::settle(membership, &probed).await?
    };

    let raft = replica.raft.clone();
    raft.runtime_config().elect(true);
    cell.set(raft);

    // The only voter must be elected before it can record its own new address.
    if settled == moves::Settled::RecordsItself {
        tokio::select! {
            () = moves::record_own(membership) => {}
            why = replica.refused() => return Err(StartError::Refused { id: replica.id(), why }),
        }
    }
    Ok(())
}

/// Makes reloads of the certificate depend on the peer address. A node without that setting first
/// waits for its address in the membership.
async fn check_certificate_reloads(replica: Arc<Replica>, mut address: String, tls: ServerTls) {
    let has_address = replica.wait_for_raft(|now| {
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
