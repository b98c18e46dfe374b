//! The Unix socket at which the users of a machine reach the cluster (decision 23).
//!
//! The kernel reports the user id of each client (`SO_PEERCRED`). The socket then opens a connection to a node for this
//! user ([`relay`]), and copies the bytes in both directions. It parses nothing, so it serves gRPC and JSON alike, and the
//! node checks all rights. The machine needs no node of its own.
//!
//! A connection goes to the node that has last served the agent of the machine. This node accepts changes, which a
//! learner or a node without a leader does not. When the agent moves to another node, the socket closes its connections,
//! and the clients connect again.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use nix::unistd::{Uid, User, geteuid};
use portwarden_client::{Client, ClientTls};
use portwarden_identity::user_name;
use portwarden_net::connections::raise_file_limit;
use portwarden_net::relay;
use portwarden_runtime::guard;
use tokio::io::{AsyncBufReadExt as _, BufReader, copy_bidirectional};
use tokio::net::{TcpStream, UnixListener, UnixStream};
use tokio::sync::Semaphore;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, MissedTickBehavior, interval_at, sleep, timeout};
use tokio_rustls::client::TlsStream;
use tracing::{debug, warn};

use crate::paths;

/// Maximum number of open connections. Each needs two file descriptors, so the limit is at most a 16th of those. Each
/// user can have a quarter of the connections, and administrators can always connect.
const LOCAL_CONNECTIONS_MAX: usize = 4096;
/// Maximum number of concurrent handshakes with the nodes. A node evicts handshakes if it has too many.
const RELAY_HANDSHAKES_MAX: usize = 8;
/// How long a client can take to send its first byte.
const FIRST_BYTE_TIMEOUT: Duration = Duration::from_secs(20);
/// How long a node can take to accept a connection, before the socket tries the next one.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// How often a connection checks whether the agent has moved to another node.
const NODE_CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Pause after a failure to accept a connection. The usual reason is a lack of descriptors.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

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
            let _ = fs::remove_file(path); // if this fails, so does the next step
            let listener = UnixListener::bind(path)?;
            fs::set_permissions(path, Permissions::from_mode(0o666))?;
            Ok(LocalSocket(listener))
        };
        bind().with_context(|| {
            format!("cannot listen on {}; --client-config moves the socket", path.display())
        })
    }

    /// Relays all connections. `agent` is the client of the machine's agent, and `tls` has its certificate.
    pub async fn serve(self, agent: Client, tls: ClientTls) -> Infallible {
        let slots = Slots::new(LOCAL_CONNECTIONS_MAX.min(raise_file_limit() / 16));
        let handshakes = Semaphore::new(RELAY_HANDSHAKES_MAX);
        let relay = Arc::new(Relay { agent, tls, slots, handshakes, started: Instant::now() });
        loop {
            match self.0.accept().await {
                Ok((client, _)) => {
                    let relay = relay.clone();
                    tokio::spawn(async move {
                        if let Err(error) = relay.serve(client).await {
                            debug!("closed the connection of a local user: {error:#}");
                        }
                    });
                }
                Err(error) => {
                    warn!(%error, "cannot accept the connection of a local user");
                    sleep(ACCEPT_RETRY_DELAY).await;
                }
            }
        }
    }
}

/// Creates the directory of the socket, which all users can enter. Fails if it belongs to another user, who could replace
/// the socket.
fn create_dir(dir: &Path) -> anyhow::Result<()> {
    paths::create_public_dir(dir)?;
    let owner = Uid::from_raw(fs::symlink_metadata(dir)?.uid());
    ensure!(administers(owner), "the directory belongs to the user with the id {owner}");
    Ok(())
}

fn administers(user: Uid) -> bool {
    user.is_root() || user == geteuid()
}

struct Relay {
    agent: Client,
    tls: ClientTls,
    slots: Slots,
    handshakes: Semaphore,
    /// All connections time their checks from here, so one wake-up of the process serves them all.
    started: Instant,
}

impl Relay {
    /// Relays one connection until one side closes it, or the agent moves to another node.
    async fn serve(&self, client: UnixStream) -> anyhow::Result<()> {
        let uid = Uid::from_raw(client.peer_cred()?.uid());
        let _slot = self.slots.take(uid).context("too many connections")?;
        // Commands connect without a request, to find out whether portwarden runs.
        let mut client = BufReader::new(client);
        if timeout(FIRST_BYTE_TIMEOUT, client.fill_buf()).await??.is_empty() {
            return Ok(());
        }
        // The lookup can wait for a directory service.
        let account = spawn_blocking(move || User::from_uid(uid)).await??;
        let user = user_name(uid.as_raw(), account.as_ref().map(|account| &*account.name));
        let endpoints = self.agent.endpoints();
        let mut node = self.connect(&endpoints, &user, administers(uid)).await?;
        let agent_moved = async {
            let mut checks = interval_at(self.started, NODE_CHECK_INTERVAL);
            checks.set_missed_tick_behavior(MissedTickBehavior::Skip);
            while endpoints.first() == Some(&self.agent.last_endpoint()) {
                checks.tick().await;
            }
        };
        tokio::select! {
            copied = copy_bidirectional(&mut client, &mut node) => Ok(copied.map(drop)?),
            () = agent_moved => Ok(()),
        }
    }

    /// Connects to the first of the nodes that accepts the connection.
    async fn connect(
        &self,
        endpoints: &[String],
        user: &str,
        administers: bool,
    ) -> anyhow::Result<TlsStream<TcpStream>> {
        let _turn = self.handshakes.acquire().await?;
        for endpoint in endpoints {
            let connect = relay::connect(&self.tls, endpoint, user, administers);
            match timeout(CONNECT_TIMEOUT, connect).await.map_err(io::Error::from).flatten() {
                Ok(node) => return Ok(node),
                Err(error) => debug!(endpoint, user, %error, "cannot connect for a local user"),
            }
        }
        bail!("no node accepts a connection")
    }
}

/// Counts the open connections of each user.
struct Slots {
    max: usize,
    open: Mutex<BTreeMap<u32, usize>>,
}

/// An open connection. It counts until it is dropped.
struct Slot<'a> {
    slots: &'a Slots,
    uid: u32,
}

impl Slots {
    fn new(max: usize) -> Slots {
        Slots { max, open: Mutex::default() }
    }

    /// Returns `None` if the user, or all users together, have too many connections.
    fn take(&self, user: Uid) -> Option<Slot<'_>> {
        let (mut open, uid) = (guard(&self.open), user.as_raw());
        let is_full = open.values().sum::<usize>() >= self.max && !administers(user);
        if is_full || open.get(&uid).is_some_and(|own| *own >= self.max / 4) {
            return None;
        }
        *open.entry(uid).or_default() += 1;
        Some(Slot { slots: self, uid })
    }
}

impl Drop for Slot<'_> {
    fn drop(&mut self) {
        let mut open = guard(&self.slots.open);
        if let Some(others @ 1..) = open.remove(&self.uid).map(|own| own - 1) {
            open.insert(self.uid, others);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn users_cannot_take_the_connections_of_each_other_or_of_root() {
        let slots = Slots::new(8);
        let take = |number: u32| slots.take(Uid::from_raw(3_000_000 + number));
        let mut held = Vec::new();
        for user in 0..4 {
            held.extend([take(user).unwrap(), take(user).unwrap()]);
            assert!(take(user).is_none(), "one user has a quarter");
        }
        assert!(take(4).is_none());
        assert!(slots.take(Uid::from_raw(0)).is_some());
        held.clear();
        assert!(guard(&slots.open).is_empty());
    }
}
