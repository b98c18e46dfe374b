//! The preset `dev`: a whole cluster in this process.
//!
//! The nodes are the same as those of `serve`: they use gRPC on loopback, and write their logs to
//! disk. Node 1 has the ports of the settings, and each further node has the next ones.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use futures::future::{LocalBoxFuture, try_join_all};
use portwarden_grpc::startup::Server;
use portwarden_identity::{Principal, Role, Scope, user_name};
use portwarden_proto::methods::Method;
use portwarden_server::{ClusterStart, NodeConfig, NodeId};
use portwarden_storage::{DataDir, Exposure, StoreError, secure_dir};
use prost::Message;
use tempfile::TempDir;
use tokio::time::{Instant, sleep};

use crate::error::usage;
use crate::node::{self, Plan};
use crate::parse::HostPort;
use crate::paths;
use crate::settings::{LOOPBACK, PORTS, Settings};

/// Time limit for the election of a leader. All nodes run in this process, so only a very busy
/// machine delays it.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(300);
/// Time after which a change of a service takes effect. It is short, so that tests of a scheduler
/// are fast, and outlasts the 2 s between two calls of the examples.
const DESIRED_STATE_TTL: Duration = Duration::from_secs(3);
const DEFAULT_DIR: &str = "portwarden-dev";
/// The file in the data directory with the peer address of node 1 at the last start.
const PEER_FILE: &str = "listen-peer";

type Starting = LocalBoxFuture<'static, anyhow::Result<Cluster>>;

pub struct Cluster {
    servers: Vec<Server>,
    /// The settings, with the data directory and the HTTP address that the preset has chosen.
    pub settings: Settings,
    /// Dropping this deletes the data of a temporary cluster.
    _temporary: Option<TempDir>,
}

impl Cluster {
    /// Starts a cluster that keeps its data and its ports, so that the next start continues with
    /// the same state. Returns once it has a leader.
    pub fn start(mut settings: Settings, nodes: u16) -> Starting {
        Box::pin(async move {
            if settings.data_dir.is_none() {
                settings.data_dir = Some(default_dir(DEFAULT_DIR.as_ref(), paths::data_dir)?);
            }
            settings.listen_http.get_or_insert(HostPort::new(LOOPBACK, PORTS[2]));
            Cluster::start_nodes(settings, nodes).await
        })
    }

    /// Starts a cluster in a temporary directory. By default it uses free ports, so it can run
    /// beside any other.
    pub fn start_temporary(mut settings: Settings, nodes: u16) -> Starting {
        Box::pin(async move {
            let dir = tempfile::tempdir()?;
            settings.data_dir = Some(dir.path().into());
            settings.listen.get_or_insert(HostPort::new(LOOPBACK, 0));
            settings.listen_peer.get_or_insert(HostPort::new(LOOPBACK, 0));
            let cluster = Cluster::start_nodes(settings, nodes).await?;
            Ok(Cluster { _temporary: Some(dir), ..cluster })
        })
    }

    async fn start_nodes(settings: Settings, nodes: u16) -> anyhow::Result<Cluster> {
        if let Some(dir) = &settings.data_dir {
            DataDir::check_format(dir)?;
            secure_dir(dir)?;
        }
        // `PORTWARDEN_DATA_DIR` may be set for `up`.
        if let Some(dir) = settings.data_dir.as_ref().filter(|dir| DataDir::owner(dir).is_ok()) {
            let dir = dir.display();
            return Err(usage(format!(
                "--data-dir: {dir} has the data of `up` or `serve`; pass another one"
            )));
        }
        let initial_sizing =
            settings.has_sizing().then(|| settings.sizing(nodes.into())).transpose()?;

        // Bind all listeners first, because each node starts with the addresses of all members.
        let (mut bound, mut members) = (Vec::new(), BTreeMap::new());
        for id in 1..=nodes {
            let plan = plan(&settings, id)?;
            let listeners = plan.listen().await?;
            members.insert(plan.config.id, listeners.peers.local_addr()?.to_string());
            bound.push((plan.config, listeners));
        }
        let peer_file = settings.data_dir.clone().unwrap_or_default().join(PEER_FILE);
        if nodes > 1 {
            check_peer_address(&peer_file, &members[&1])?;
        }

        let mut servers = Vec::new();
        for (mut config, listeners) in bound {
            // All members run in this process, so none can be left from an earlier cluster.
            config.upkeep.ignores_other_clusters = true;
            let config = NodeConfig {
                entry: ClusterStart::Create(members.clone()),
                advertise_peer: members[&config.id].clone(),
                advertise: listeners.clients.local_addr()?.to_string(),
                initial_sizing,
                ..config
            };
            servers.push(Server::start(config, listeners).await?);
        }
        try_join_all(servers.iter().map(Server::enter_cluster)).await?;

        fs::write(&peer_file, &members[&1])
            .with_context(|| format!("cannot write {}", peer_file.display()))?;
        let cluster = Cluster { servers, settings, _temporary: None };
        cluster.leader().await?;
        Ok(cluster)
    }

    /// The addresses of the nodes for clients, in the order of their ids.
    pub fn endpoints(&self) -> Vec<String> {
        self.servers.iter().map(|server| server.endpoint().to_string()).collect()
    }

    /// Waits until every node is ready and has a leader. Returns the id of the leader.
    pub async fn leader(&self) -> anyhow::Result<NodeId> {
        let deadline = Instant::now() + ELECTION_TIMEOUT;
        let mut leader = 0;
        for Server { node, .. } in &self.servers {
            leader = node.route(deadline).await?.unwrap_or(node.id());
            while !node.is_ready() {
                ensure!(
                    Instant::now() < deadline,
                    "no leader was elected within {ELECTION_TIMEOUT:?}"
                );
                sleep(Duration::from_millis(10)).await;
            }
        }
        Ok(leader)
    }

    /// Runs the nodes until SIGTERM or SIGINT.
    pub async fn until_stopped(self) -> anyhow::Result<()> {
        node::until_stopped(self.servers, None).await
    }

    /// Passes a request to the leader as that of a Unix user, like the socket of `portwarden up`.
    /// The nodes have no TLS, and so cannot identify users themselves.
    pub(crate) async fn call_as<Req: Message, Res: Message + Default>(
        &self,
        (account, role): (&str, Role),
        method: Method<Req, Res>,
        request: Req,
    ) -> anyhow::Result<Res> {
        let user =
            Principal { name: user_name(0, Some(account)).into(), role, scope: Scope::default() };
        let id = self.leader().await?;
        let leader = self.servers.iter().find(|server| server.node.id() == id);
        Ok(leader
            .context("the leader is no node of this process")?
            .call_as(&Arc::new(user), method, request)
            .await?)
    }
}

/// Returns `local`, unless another account could replace that directory. The data is then beside
/// that of `up`, for example if root starts `dev` in the home of a user.
fn default_dir(
    local: &Path,
    dir_of_up: impl FnOnce() -> anyhow::Result<PathBuf>,
) -> anyhow::Result<PathBuf> {
    match secure_dir(local) {
        Err(StoreError::Exposed {
            exposure: Exposure::OtherOwner(_) | Exposure::Writable(_),
            ..
        }) => Ok(dir_of_up()?.with_file_name(DEFAULT_DIR)),
        // The start of the nodes reports any other error.
        _ => Ok(local.into()),
    }
}

/// Fails if the nodes had other peer addresses at their last start. They would wait for ever,
/// because a majority of the voters cannot move at once (decision 6).
fn check_peer_address(file: &Path, address: &str) -> anyhow::Result<()> {
    match fs::read_to_string(file) {
        Ok(earlier) if earlier != address => Err(usage(format!(
            "--listen-peer: {address} must be {earlier}, because the nodes of an existing cluster \
             cannot all change their addresses at once; pass that address, or another --data-dir \
             for a new cluster"
        ))),
        _ => Ok(()),
    }
}

/// Returns the plan of one node, with its own directories and ports.
fn plan(settings: &Settings, id: u16) -> anyhow::Result<Plan> {
    let own = |dir: &Option<PathBuf>| dir.as_ref().map(|dir| dir.join(format!("node-{id}")));
    let (data_dir, backup_dir) = (own(&settings.data_dir), own(&settings.backup_dir));
    let mut plan = Plan::new(&Settings { data_dir, backup_dir, ..settings.clone() })?;
    if let Some((flag, address)) = plan.public_address() {
        return Err(usage(format!(
            "{flag}: {address} must be a loopback address, because `dev` has no TLS"
        )));
    }
    plan.config.id = id.into();
    plan.config.lifecycle.desired_state_ttl = settings.outdated_after.unwrap_or(DESIRED_STATE_TTL);
    let addresses = [&mut plan.clients, &mut plan.peers].into_iter().chain(&mut plan.http);
    // With port 0, the system chooses a free port for each node.
    for address in addresses.filter(|address| address.port() != 0) {
        let port = address.port().checked_add(id - 1);
        address.set_port(
            port.ok_or_else(|| usage(format!("{address} leaves no port for node {id}")))?,
        );
    }
    Ok(plan)
}

#[cfg(test)]
mod tests {
    use std::fs::Permissions;
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn default_directory_avoids_one_that_others_can_change() {
        let current = tempfile::tempdir().unwrap();
        let local = current.path().join(DEFAULT_DIR);
        let chosen = || default_dir(&local, || Ok("/var/lib/portwarden".into())).unwrap();

        fs::set_permissions(current.path(), Permissions::from_mode(0o777)).unwrap();
        assert_eq!(chosen(), Path::new("/var/lib/portwarden-dev"));
        assert!(!local.exists());

        fs::set_permissions(current.path(), Permissions::from_mode(0o755)).unwrap();
        assert_eq!(chosen(), local);
    }
}
