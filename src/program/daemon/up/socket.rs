//! The Unix socket at which the users of a machine reach the cluster (decision 23).
//!
//! The kernel reports the user id of each client (`SO_PEERCRED`). The socket copies the bytes of
//! the client to a node and back, within the [share of its account](super::accounts). It parses
//! nothing, so it serves gRPC and JSON alike, and the node checks all rights. No connection needs a
//! handshake or passes a TCP listener, so a flood there cannot delay it:
//!
//! - The node in this process serves it, if that node accepts changes or has last served the agent
//!   of the machine.
//! - Otherwise it becomes a [tunnel](portwarden_listener::relay) to the node that has last served
//!   the agent.
//!
//! When its node no longer qualifies, the socket closes the connection, and the client connects
//! again.

use std::future::pending;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use anyhow::{Context as _, bail, ensure};
use nix::unistd::Uid;
use portwarden_client::{Client, ClientTls};
use portwarden_enforce::{accept_in_turn, listen_for_all_users};
use portwarden_identity::{CertificateId, Principal, Role, Scope};
use portwarden_listener::caps::ACCOUNT_SENT_PER_SECOND_MAX_BYTES;
use portwarden_listener::connections::{Entrance, raise_file_limit};
use portwarden_listener::refusal::refuse;
use portwarden_listener::relay::{ByteStream, Tunnels};
use portwarden_probes::accounts::administers;
use portwarden_server::Node;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, duplex, split};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior, interval_at, sleep, timeout};
use tracing::debug;

use super::accounts::{Account, Accounts};
use crate::paths;

/// Maximum number of open connections of ordinary accounts, and at most an eighth of the file
/// descriptors.
const LOCAL_CONNECTIONS_MAX: usize = 4096;
/// Maximum number of refused connections that stay open until their clients have read the reason.
const REFUSALS_MAX: usize = 64;
/// The size of the buffer for each direction of a connection.
const BUFFER_BYTES: usize = 4 << 10;
/// How long a node can take to accept a connection, before the socket tries the next one.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// How often the socket checks whether a node still qualifies.
const NODE_CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// The node in this process.
pub struct OwnNode {
    pub node: Node,
    pub entrance: Entrance,
    /// The certificate for the users of this machine. They lose their access if the cluster revokes
    /// it.
    pub certificate: Option<CertificateId>,
}

pub struct LocalSocket(UnixListener);

impl LocalSocket {
    /// Listens at `path`, for all users. Replaces the socket of an earlier start.
    pub fn bind(path: &Path, worker: &str) -> anyhow::Result<LocalSocket> {
        let bind = || {
            create_dir(paths::parent(path))?;
            ensure!(!paths::is_listening(path), "another process listens there");
            // Only the default socket of an ordinary user is found without a `client.toml`.
            if !paths::is_root() && path == paths::socket(None) {
                let link = paths::worker_link(path);
                let _ = fs::remove_file(&link);
                std::os::unix::fs::symlink(worker, link)?;
            }
            if path.symlink_metadata().is_ok_and(|old| old.file_type().is_socket()) {
                let _ = fs::remove_file(path); // if this fails, so does the next step
            }
            Ok(LocalSocket(listen_for_all_users(path)?))
        };
        bind().with_context(|| {
            format!("cannot listen on {}; --client-config moves the socket", path.display())
        })
    }

    /// Serves all connections in tasks of its own, until the result is dropped. `agent` is the
    /// client of the machine's agent, and `tls` has its certificate.
    pub fn serve(self, own: Option<OwnNode>, agent: Client, tls: ClientTls) -> JoinSet<!> {
        let relay = Arc::new(Relay {
            own,
            agent,
            tunnels: watch::Sender::new(None),
            accounts: Accounts::new(LOCAL_CONNECTIONS_MAX.min(raise_file_limit() / 8)),
            refusals: Semaphore::new(REFUSALS_MAX),
            started: Instant::now(),
        });
        let mut tasks = JoinSet::new();
        tasks.spawn(relay.clone().stay_connected(tls));
        tasks.spawn(relay.accept(self.0));
        tasks
    }
}

/// Creates the directory of the socket, which all users can enter. Fails if it belongs to another
/// user, who could replace the socket.
fn create_dir(dir: &Path) -> anyhow::Result<()> {
    paths::create_public_dir(dir)?;
    let owner = Uid::from_raw(fs::symlink_metadata(dir)?.uid());
    ensure!(administers(owner), "the directory belongs to the user with the id {owner}");
    Ok(())
}

struct Relay {
    own: Option<OwnNode>,
    agent: Client,
    /// The open connection to a node on another machine.
    tunnels: watch::Sender<Option<Tunnels>>,
    accounts: Accounts,
    refusals: Semaphore,
    /// All connections time their checks from here, so one wake-up of the process serves them all.
    started: Instant,
}

impl Relay {
    async fn accept(self: Arc<Self>, listener: UnixListener) -> ! {
        loop {
            let relay = self.clone();
            let client = accept_in_turn(&listener).await;
            let mut serve = Box::pin(async move {
                if let Err(error) = relay.serve(client).await {
                    debug!("closed the connection of a local user: {error:#}");
                }
            });
            // The first poll counts the connection or closes it. Otherwise a flood could take all
            // descriptors.
            if futures::poll!(&mut serve).is_pending() {
                tokio::spawn(serve);
            }
        }
    }

    /// Keeps a connection open while the agent uses a node on another machine: to that node, or
    /// else to the next one.
    async fn stay_connected(self: Arc<Self>, tls: ClientTls) -> ! {
        loop {
            let endpoints = self.trusted_endpoints().await;
            for endpoint in &endpoints {
                if self.agent_uses_own_node() {
                    break;
                }

                let connected = timeout(CONNECT_TIMEOUT, Tunnels::connect(&tls, endpoint)).await;
                match connected.map_err(io::Error::from).flatten() {
                    Ok(tunnels) => {
                        self.tunnels.send_replace(Some(tunnels.clone()));
                        let agent_moved = || endpoints[0] != self.agent.last_endpoint();
                        self.wait_until(|| tunnels.is_closed() || agent_moved()).await;
                        self.tunnels.send_replace(None);
                        break;
                    }
                    Err(error) => debug!(endpoint, %error, "cannot connect for the local users"),
                }
            }
            sleep(NODE_CHECK_INTERVAL).await;
        }
    }

    /// The endpoints of the agent, without those that may belong to a replaced cluster. A tunnel
    /// cannot detect these, so after a replacement only the one that has just served the agent is
    /// left.
    async fn trusted_endpoints(&self) -> Vec<String> {
        if !self.agent.refuses_replaced_clusters() {
            return self.agent.endpoints();
        }
        if self.agent_uses_own_node() || self.agent.member_endpoints().await.is_err() {
            return Vec::new();
        }
        vec![self.agent.last_endpoint()]
    }

    async fn wait_until(&self, condition: impl Fn() -> bool) {
        let mut checks = interval_at(self.started, NODE_CHECK_INTERVAL);
        checks.set_missed_tick_behavior(MissedTickBehavior::Skip);
        while !condition() {
            checks.tick().await;
        }
    }

    fn agent_uses_own_node(&self) -> bool {
        self.own
            .as_ref()
            .is_some_and(|own| own.node.client_endpoint() == self.agent.last_endpoint())
    }

    /// The node in this process, if it should serve the users now.
    fn own_node(&self) -> Option<&OwnNode> {
        self.own.as_ref().filter(|own| self.agent_uses_own_node() || own.node.accepts_changes())
    }

    /// Relays one connection until one side closes it, or its node no longer qualifies.
    async fn serve(&self, client: UnixStream) -> anyhow::Result<()> {
        let uid = client.peer_cred()?.uid();
        let account = self.accounts.find(uid).await?;
        let is_admin = administers(uid.into());
        let _permits = match self.accounts.enter(&account, uid) {
            Ok(permits) => permits,
            Err(why) => return self.refuse(client, &account, why).await,
        };
        let limited = (!is_admin).then_some(&*account);

        if let Some(own) = self.own_node() {
            let role = if is_admin { Role::Admin } else { Role::Scheduler };
            let user = Principal::new(&account.name, role, Scope::default());
            let (near, far) = duplex(BUFFER_BYTES);
            let user = user.ok().context("the name of the account is too long")?;
            own.entrance.admit(Box::new(far), user, own.certificate.clone(), None);
            let disqualified = self.wait_until(|| self.own_node().is_none());
            return self.relay(client, near, limited, disqualified).await;
        }

        // Without a usable node on this machine, the connection goes through a tunnel.
        let mut current = self.tunnels.subscribe();
        let connected = current
            .wait_for(|tunnels| tunnels.as_ref().is_some_and(|tunnels| !tunnels.is_closed()));
        let tunnels = timeout(CONNECT_TIMEOUT, connected).await??.clone().context("no node")?;
        let tunnel = tokio::select! {
            tunnel = tunnels.open(&account.name, is_admin) => tunnel?,
            _ = current.changed() => bail!("the agent has moved to another node"),
        };
        self.relay(client, tunnel, limited, current.changed()).await
    }

    /// Copies bytes in both directions until the node closes the connection, or until `end`.
    async fn relay(
        &self,
        mut client: UnixStream,
        node: impl ByteStream,
        limited: Option<&Account>,
        end: impl Future,
    ) -> anyhow::Result<()> {
        let (from_client, to_client) = client.split();
        let (from_node, to_node) = split(node);

        // A node can close its side while the client still sends, and its last response must reach
        // the client.
        let requests = async {
            let _ = self.copy(from_client, to_node, limited).await;
            pending().await
        };
        tokio::select! {
            never = requests => never,
            copied = self.copy(from_node, to_client, None) => Ok(copied?),
            _ = end => Ok(()),
        }
    }

    async fn copy(
        &self,
        mut from: impl AsyncRead + Unpin,
        mut to: impl AsyncWrite + Unpin,
        limited: Option<&Account>,
    ) -> io::Result<()> {
        let mut buffer = vec![0; BUFFER_BYTES];
        while let Ok(read @ 1..) = from.read(&mut buffer).await {
            self.wait_for_turn(limited, read).await;
            to.write_all(&buffer[..read]).await?;
        }
        to.shutdown().await
    }

    async fn wait_for_turn(&self, limited: Option<&Account>, bytes: usize) {
        if let Some(account) = limited
            && account.wait_for_turn(bytes).await
            && let Some(own) = &self.own
        {
            let name = &account.name;
            let kib = ACCOUNT_SENT_PER_SECOND_MAX_BYTES >> 10;
            own.node
                .report_limit(name, format!("{name} is slowed to {kib} KiB of requests a second"));
        }
    }

    async fn refuse(
        &self,
        client: UnixStream,
        account: &Account,
        why: String,
    ) -> anyhow::Result<()> {
        if let Some(own) = &self.own {
            own.node.report_limit(&account.name, why.clone());
        }
        let _refusal = self.refusals.try_acquire()?;
        refuse(client, &why).await?;
        bail!(why)
    }
}

#[cfg(test)]
mod tests {
    use portwarden_client::{Options, replaced_clusters_dir};

    use super::*;

    #[tokio::test]
    async fn after_a_replacement_no_tunnel_leads_to_a_node_that_does_not_serve_the_agent() {
        let dir = tempfile::tempdir().unwrap();
        let trusted = async || {
            let options = Options {
                members_dir: Some(dir.path().into()),
                timeout: Duration::from_millis(50),
                ..Options::default()
            };
            let relay = Relay {
                own: None,
                agent: Client::connect(vec!["127.0.0.1:1".to_string()], options).unwrap(),
                tunnels: watch::Sender::new(None),
                accounts: Accounts::new(LOCAL_CONNECTIONS_MAX),
                refusals: Semaphore::new(REFUSALS_MAX),
                started: Instant::now(),
            };
            relay.trusted_endpoints().await
        };
        assert_eq!(trusted().await.len(), 1);

        let replaced = replaced_clusters_dir(dir.path());
        fs::create_dir_all(&replaced).unwrap();
        fs::write(replaced.join("11111111-1111-4111-8111-111111111111"), "").unwrap();
        assert!(trusted().await.is_empty());
    }
}
