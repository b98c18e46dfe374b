//! `portwarden serve`: runs one node of a cluster until it is stopped.
//!
//! Settings come from flags, environment variables and the file of `--config`. [`Args`] holds them as they were
//! written, and `serve/settings.rs` checks them.
//!
//! `until_stopped` then runs the node. It ends
//!
//! - at SIGTERM or SIGINT: a leader first transfers its leadership, and in-flight requests are finished;
//! - if the node fails, or cannot create or join its cluster;
//! - if the node was removed from the cluster.
//!
//! `portwarden dev` uses the same function for several nodes in one process.

mod args;
mod settings;
mod up_node;

use std::process::ExitCode;
use std::time::Duration;

use futures::future::{join_all, select_all, try_join_all};
use portwarden_grpc::startup::{Listeners, Server, find_cluster};
use portwarden_server::{ClusterStart, NodeConfig};
use portwarden_storage::{FATAL_EXIT, exit_at_once};
use tracing::{info, warn};

pub use self::args::Args;
pub use self::settings::SNAPSHOT_EVERY;
use self::settings::Settings;
pub(super) use self::settings::{BACKUP_EVERY, BACKUP_KEEP, parse_initial_cluster};
pub(super) use self::up_node::{LOOPBACK, UP_PORTS, UpNode};
use super::globals::Globals;
use super::logging::log_to_stderr;
use super::service::{notify_ready, stop_signals};

/// Timeout of a graceful shutdown: transfer the leadership, finish in-flight requests, stop Raft. After that the
/// process exits anyway.
const STOP_MAX: Duration = Duration::from_secs(20);
/// How long a removed node keeps running. It refuses all requests in this time, so that its clients fail over
/// to another node.
const REMOVED_GRACE: Duration = Duration::from_secs(3);

pub async fn run(args: Args, globals: Globals) -> anyhow::Result<ExitCode> {
    let Globals { ca, cert, key, .. } = globals;
    let settings = Args { ca, cert, key, ..args }.check()?;
    log_to_stderr(&settings.log_level, settings.log_format)?;
    let listeners = listen(&settings).await?;
    // The node may still wait for the others. `systemctl start` must not wait with it, because the others may be
    // started after it.
    notify_ready();
    let bootstrap_token = settings.bootstrap_token;
    match start(settings.node, listeners).await? {
        Some(server) => until_stopped(vec![server], bootstrap_token).await,
        None => Ok(ExitCode::SUCCESS),
    }
}

/// Starts a node, once it has found its cluster. This can take long, if the node waits for others. `None`: SIGTERM or
/// SIGINT came first.
async fn start(node: NodeConfig, listeners: Listeners) -> anyhow::Result<Option<Server>> {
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

async fn listen(settings: &Settings) -> anyhow::Result<Listeners> {
    let listeners = Listeners::bind(settings.clients, settings.peers, settings.http).await?;
    let (tls, web) = (settings.tls.clone(), settings.web.clone());
    let listeners = Listeners { tls, web, ..listeners };
    info!(
        id = Some(settings.node.id).filter(|id| *id != 0),
        clients = %settings.clients,
        peers = %settings.peers,
        http = settings.http.map(tracing::field::display),
        data_dir = %settings.node.data_dir.display(),
        version = env!("CARGO_PKG_VERSION"),
        "starting"
    );
    if settings.tls.is_none() {
        warn!(
            "this node has no TLS: everybody who reaches it can change everything, also every local user"
        );
    }
    Ok(listeners)
}

/// Runs servers until SIGTERM or SIGINT, then stops them in order. `bootstrap_token` is the hash of the first access
/// token, which the servers create once they are in their cluster.
///
/// Returns an error if a server fails, or cannot enter its cluster. If a server was removed from its cluster, all
/// stop after [`REMOVED_GRACE`]; that is an error only if the node has not been a member since it started.
///
/// A second signal, or a stop that takes longer than [`STOP_MAX`], ends the process immediately. No acknowledged
/// change is lost then, because a majority has each change on disk before it is acknowledged.
pub(super) async fn until_stopped(
    servers: Vec<Server>,
    bootstrap_token: Option<[u8; 32]>,
) -> anyhow::Result<ExitCode> {
    let stopped = stop_signals(1)?;
    let entering = try_join_all(servers.iter().map(Server::enter_cluster));
    let entered = async {
        if let Err(error) = entering.await {
            return error.to_string();
        }
        if let Some(hash) = bootstrap_token {
            join_all(servers.iter().map(|server| server.bootstrap_token(hash))).await;
        }
        std::future::pending().await
    };
    let failed = select_all(servers.iter().map(|s| Box::pin(s.node.failed())));
    let removed = select_all(servers.iter().map(|s| Box::pin(s.node.removed())));
    tokio::select! {
        why = entered => anyhow::bail!(why),
        (why, _, _) = failed => anyhow::bail!(why),
        (why, at, _) = removed => {
            // The node refuses requests in this time, so that its clients fail over to another node.
            warn!("{why}; this node stops in {} s", REMOVED_GRACE.as_secs());
            tokio::time::sleep(REMOVED_GRACE).await;
            if !servers[at].node.had_contact_with_leader() {
                anyhow::bail!("{why}; to join again, it needs an empty --data-dir and a new --id");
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
        () = stop => Ok(ExitCode::SUCCESS),
        () = asked_again => exit_at_once(1, "second stop signal: exiting immediately"),
        () = tokio::time::sleep(STOP_MAX) => {
            let limit = STOP_MAX.as_secs();
            let why = format!("not stopped within {limit} s, disk may hang: exiting immediately");
            exit_at_once(FATAL_EXIT, &why)
        }
    }
}
