//! The start and the end of a node, which are the same for all presets.
//!
//! A preset creates a [`Plan`] from its settings, and adds the id, the certificates and the
//! membership of the node. After [`start`], the node runs in [`until_stopped`]. It ends
//!
//! - at SIGTERM or SIGINT: a leader first transfers its leadership, and in-flight requests are
//!   finished;
//! - if the node fails, or cannot create or join its cluster;
//! - if the node was removed from the cluster.

use std::net::SocketAddr;
use std::time::Duration;

use futures::future::{LocalBoxFuture, join_all, select_all, try_join_all};
use portwarden_dialer::hosts::resolve_blocking;
use portwarden_grpc::WebAccess;
use portwarden_grpc::startup::{Listeners, Server, find_cluster};
use portwarden_listener::tls::NodeTls;
use portwarden_server::{ClusterStart, NodeConfig};
use portwarden_storage::{FATAL_EXIT, exit_at_once};
use tracing::{info, warn};

use crate::error::usage;
use crate::parse::HostPort;
use crate::service::stop_signals;
use crate::settings::{LOOPBACK, PORTS, SNAPSHOT_EVERY, Settings};

/// Timeout of a graceful shutdown: transfer the leadership, finish in-flight requests, stop Raft.
/// After that the process exits anyway.
const STOP_MAX: Duration = Duration::from_secs(20);
/// How long a removed node keeps running. It refuses all requests in this time, so that its clients
/// fail over to another node.
const REMOVED_GRACE: Duration = Duration::from_secs(3);

/// A preset that runs until it is stopped.
pub type Running<'a> = LocalBoxFuture<'a, anyhow::Result<()>>;

/// Everything that a node needs to start, checked and with all defaults filled in.
#[derive(Debug)]
pub struct Plan {
    pub config: NodeConfig,
    pub clients: SocketAddr,
    pub peers: SocketAddr,
    pub http: Option<SocketAddr>,
    pub tls: Option<NodeTls>,
    pub web: WebAccess,
}

impl Plan {
    /// Returns the plan of a node that has no id, no addresses in a cluster and no certificates
    /// yet.
    pub fn new(settings: &Settings) -> anyhow::Result<Plan> {
        let Settings { data_dir, listen, listen_peer, listen_http, allow_origin, .. } = settings;
        let config = NodeConfig {
            id: 0,
            data_dir: data_dir.clone().ok_or_else(|| usage("--data-dir is required"))?,
            entry: ClusterStart::Resume,
            advertise_peer: String::new(),
            advertise: String::new(),
            snapshot_every: settings.snapshot_every.unwrap_or(SNAPSHOT_EVERY),
            upkeep: settings.upkeep(),
            lifecycle: settings.lifecycle(),
            backups: settings.backups()?,
            initial_sizing: None,
            machine: None,
        };

        let [clients, peers, _] = PORTS.map(|port| HostPort::new(LOOPBACK, port));
        let hosts = listen.iter().chain(listen_http).map(HostPort::url_host).collect();
        Ok(Plan {
            config,
            clients: resolve("--listen", listen.as_ref().unwrap_or(&clients))?,
            peers: resolve("--listen-peer", listen_peer.as_ref().unwrap_or(&peers))?,
            http: listen_http.as_ref().map(|http| resolve("--listen-http", http)).transpose()?,
            tls: None,
            web: WebAccess { origins: allow_origin.clone(), hosts },
        })
    }

    /// Returns an address of the node that other machines can reach, with its flag.
    pub fn public_address(&self) -> Option<(&'static str, SocketAddr)> {
        let http = self.http.map(|http| ("--listen-http", http));
        let mut all =
            [("--listen", self.clients), ("--listen-peer", self.peers)].into_iter().chain(http);
        all.find(|(_, address)| !address.ip().is_loopback())
    }

    pub async fn listen(&self) -> anyhow::Result<Listeners> {
        let listeners = Listeners::bind(self.clients, self.peers, self.http).await?;
        info!(
            id = Some(self.config.id).filter(|id| *id != 0),
            clients = %self.clients,
            peers = %self.peers,
            http = self.http.map(tracing::field::display),
            data_dir = %self.config.data_dir.display(),
            version = env!("CARGO_PKG_VERSION"),
            "starting"
        );
        Ok(Listeners { tls: self.tls.clone(), web: self.web.clone(), ..listeners })
    }
}

/// Returns the first IP address of a host. `flag` is for the error.
pub fn resolve(flag: &str, address: &HostPort) -> anyhow::Result<SocketAddr> {
    let found = resolve_blocking(&address.to_string());
    let found = found.map_err(|e| usage(format!("{flag}: {address} cannot be resolved: {e}")))?;
    found.first().copied().ok_or_else(|| usage(format!("{flag}: {address} resolves to no address")))
}

/// Starts a node, once it has found its cluster. This can take long, if the node waits for others.
/// `None`: SIGTERM or SIGINT came first.
pub async fn start(node: NodeConfig, listeners: Listeners) -> anyhow::Result<Option<Server>> {
    let stopped = stop_signals(1)?;
    let started = async {
        let node = match node.entry.clone() {
            ClusterStart::Find(seeds) => find_cluster(node, &seeds, &listeners).await?,
            _ => node,
        };
        anyhow::Ok(Server::start(node, listeners).await?)
    };
    tokio::select! {
        server = started => Ok(Some(server?)),
        () = stopped => Ok(None),
    }
}

/// Runs servers until SIGTERM or SIGINT, then stops them in order. `bootstrap_token` is the hash of
/// the first access token, which the servers create once they are in their cluster.
///
/// Returns an error if a server fails, or cannot enter its cluster. If a server was removed from
/// its cluster, all stop after [`REMOVED_GRACE`]; that is an error only if the node has not been a
/// member since it started.
///
/// A second signal, or a stop that takes longer than [`STOP_MAX`], ends the process immediately. No
/// acknowledged change is lost then, because a majority has each change on disk before it is
/// acknowledged.
pub async fn until_stopped(
    servers: Vec<Server>,
    bootstrap_token: Option<[u8; 32]>,
) -> anyhow::Result<()> {
    let stopped = stop_signals(1)?;
    let entering = try_join_all(servers.iter().map(Server::enter_cluster));
    let entered = async {
        if let Err(error) = entering.await {
            return error;
        }
        if let Some(hash) = bootstrap_token {
            join_all(servers.iter().map(|server| server.bootstrap_token(hash))).await;
        }
        std::future::pending().await
    };
    let failed = select_all(servers.iter().map(|s| Box::pin(s.node.failed())));
    let removed = select_all(servers.iter().map(|s| Box::pin(s.node.removed())));

    tokio::select! {
        error = entered => return Err(error.into()),
        (why, _, _) = failed => anyhow::bail!(why),
        (why, at, _) = removed => {
            // The node refuses requests in this time, so that its clients fail over to another
            // node.
            warn!("{why}; this node stops in {} s", REMOVED_GRACE.as_secs());
            tokio::time::sleep(REMOVED_GRACE).await;
            if !servers[at].node.had_contact_with_leader() {
                anyhow::bail!(
                    "{why}; to join again, it needs an empty --data-dir, and with `up` a new join \
                     token, or with `serve` a new --id"
                );
            }
        }
        () = stopped => {}
    }

    info!("stopping");
    let asked_again = stop_signals(2)?;
    let stop = async {
        for server in servers {
            server.stop().await;
        }
    };
    tokio::select! {
        () = stop => Ok(()),
        () = asked_again => exit_at_once(1, "second stop signal: exiting immediately"),
        () = tokio::time::sleep(STOP_MAX) => {
            let limit = STOP_MAX.as_secs();
            let why = format!("not stopped within {limit} s, disk may hang: exiting immediately");
            exit_at_once(FATAL_EXIT, &why)
        }
    }
}
