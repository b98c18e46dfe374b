//! Finds or bootstraps the cluster of nodes that all have the same configuration:
//! `--join A,B,C --expect 3`, without ids.
//!
//! A node probes every address in the list, including its own. The address that responds with the
//! node's own incarnation is the address of the node. Then it takes one of these steps
//! ([`decision`]):
//!
//! - If a member of a cluster responds, the node joins that cluster. The leader chooses its id.
//! - If every address responds with a different node, all of them are empty, and all have the same
//!   flags, the node *accepts* the proposal for a new cluster: it stores the incarnation of each
//!   node ([`Proposal`]). It never accepts another one. The cluster id is a hash of the proposal,
//!   so nobody has to choose it, or to propose first.
//! - If all nodes in an accepted proposal have accepted it, the node takes part in Raft. From then
//!   on, everything is as with `--initial-cluster`, see [`bootstrap`](super::bootstrap).
//! - Otherwise it waits, and logs the reasons.
//!
//! There are never two clusters, because a cluster is bootstrapped only with the consent of every
//! data directory in its proposal, and each directory accepts at most one proposal. Suppose that
//! two proposals for the same addresses both become clusters. Then they have no directory in
//! common, and at each address one directory was lost before the other one was created, because an
//! address leads to one node at a time. One of the two proposals has the older, lost directory at
//! every address. Otherwise, the proposal `P` would have the older directory at an address A, and
//! `Q` the older one at B:
//!
//! 1. The older directory at B accepts `Q`, so the newer one at A exists already.
//! 2. The older directory at B is lost, and the newer one is created.
//! 3. The older directory at A accepts `P`, so the newer one at B exists already. But the older
//!    directory at A was lost before step 1.
//!
//! So a second cluster can be bootstrapped only after every data directory of the first one was
//! lost.
//!
//! This holds for outdated responses too, so the timing does not matter. The tests explore a model
//! of these rules.

mod decision;
mod peer_service;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use fail::fail_point;
use futures::Stream;
use futures::future::{LocalBoxFuture, join_all};
use parking_lot::Mutex;
use portwarden_listener::connections::{Kind, tcp_incoming};
use portwarden_listener::tls::NodeTls;
use portwarden_proto::peer::{self, peer_server::PeerServer};
use portwarden_raft::{
    CALL_MAX_BYTES, ClusterCell, Dial, LocalIdentity, PeerNetwork, peer_transport,
};
use portwarden_storage::{DataDir, Proposal, StoreError};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpListener;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout};
use tonic::transport::server::Connected;
use tracing::{error, info, warn};

use self::decision::{NodeState, Report, Reports, Step, after_accepting, before_accepting};
use self::peer_service::WaitingNode;
use super::bootstrap::{Joined, try_to_join};
pub use crate::common::config::Seeds;
use crate::{ClusterStart, NodeConfig, NodeId, StartError};

/// Delay between two rounds of probes.
const RETRY_DELAY: Duration = Duration::from_millis(200);
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// Pause after a cluster has refused this node.
const JOIN_RETRY_DELAY: Duration = Duration::from_secs(2);
/// How often the reasons for waiting are logged.
const LOG_INTERVAL: Duration = Duration::from_secs(5);
/// How long open connections of other nodes can delay the start.
const STOP_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns the settings with which the node enters its cluster, in place of [`ClusterStart::Find`].
/// Waits until there is one. In the meantime, the other nodes can ask for the state of this node on
/// `listener`. If the settings have no address for clients, it gets the host of the peer address
/// and the port `client_port`.
pub fn find_cluster(
    config: NodeConfig,
    seeds: &Seeds,
    listener: TcpListener,
    client_port: u16,
    tls: Option<NodeTls>,
) -> LocalBoxFuture<'_, Result<NodeConfig, StartError>> {
    Box::pin(async move {
        let data = DataDir::open(&config.data_dir, 0)?;
        let server = tls.as_ref().map(|tls| tls.server.clone());
        let incoming = tcp_incoming(listener, Kind::Peer, server);
        find_cluster_with(config, seeds, client_port, data, incoming, Dial::tcp(tls)).await
    })
}

/// Like [`find_cluster`], but with an open data directory, any stream of incoming connections, and
/// any way to connect to peers. A simulation replaces all three.
pub async fn find_cluster_with<Io, E>(
    config: NodeConfig,
    seeds: &Seeds,
    client_port: u16,
    data: DataDir,
    incoming: impl Stream<Item = Result<Io, E>> + Send + 'static,
    dial: Dial,
) -> Result<NodeConfig, StartError>
where
    Io: AsyncRead + AsyncWrite + Connected + Unpin + Send + 'static,
    E: Into<Box<dyn std::error::Error + Send + Sync>> + Send + 'static,
{
    let has_taken_part = data.node_id() != 0 && !data.is_pristine()?;
    let found = match data.proposal() {
        // A node takes part in Raft only after all nodes have accepted the proposal.
        Some(_) if has_taken_part => begin(&data),
        _ => {
            let finder = ClusterFinder::new(&config, seeds, &data, client_port, &dial);
            let (stop, stopped) = oneshot::channel::<()>();
            let server = tokio::spawn(serve(finder.shown.clone(), incoming, stopped));
            let found = finder.run().await;

            finder.network.close();
            finder.joining.close();
            let _ = stop.send(());
            let _ = timeout(STOP_TIMEOUT, server).await;
            found
        }
    };
    data.close().await;

    let Found { id, own_peer, entry } = found?;
    let advertise = client_address(&config, &own_peer, client_port);
    Ok(NodeConfig { id, entry, advertise_peer: own_peer, advertise, ..config })
}

/// The cluster of this node, and the node's place in it.
struct Found {
    id: NodeId,
    own_peer: String,
    entry: ClusterStart,
}

/// Returns the place of this node in the proposal that it has accepted.
fn begin(data: &DataDir) -> Result<Found, StartError> {
    let found = data.proposal().and_then(|proposal| {
        let own = proposal.member(data.incarnation())?;
        let id = own.id;
        let own_peer = own.peer.to_string();
        Some(Found { id, own_peer, entry: ClusterStart::Create(proposal.peers()) })
    });
    let what = "its proposal for a cluster belongs to another data directory";
    found.ok_or_else(|| StoreError::damaged(data.path(), what).into())
}

fn client_address(config: &NodeConfig, own_peer: &str, client_port: u16) -> String {
    match own_peer.rsplit_once(':') {
        Some((host, _)) if config.advertise.is_empty() => format!("{host}:{client_port}"),
        _ => config.advertise.clone(),
    }
}

/// Reports the state of this node to the others, until `stopped`.
async fn serve<Io, E>(
    node: WaitingNode,
    incoming: impl Stream<Item = Result<Io, E>>,
    stopped: oneshot::Receiver<()>,
) where
    Io: AsyncRead + AsyncWrite + Connected + Unpin + Send + 'static,
    E: Into<Box<dyn std::error::Error + Send + Sync>> + Send + 'static,
{
    let service = PeerServer::new(node).max_decoding_message_size(CALL_MAX_BYTES);
    let stopped = async {
        let _ = stopped.await;
    };
    let served = peer_transport().add_service(service);
    if let Err(error) = served.serve_with_incoming_shutdown(incoming, stopped).await {
        error!(%error, "the peer listener failed");
    }
}

/// Asks the seeds until this node can join a cluster or form one.
struct ClusterFinder<'a> {
    config: &'a NodeConfig,
    seeds: &'a Seeds,
    data: &'a DataDir,
    client_port: u16,
    network: PeerNetwork,
    /// Sends the request to join. Unlike `network`, it sends the id that an earlier attempt may
    /// have stored, so the leader recognises the node.
    joining: PeerNetwork,
    /// The state that the other nodes see.
    shown: WaitingNode,
}

impl<'a> ClusterFinder<'a> {
    fn new(
        config: &'a NodeConfig,
        seeds: &'a Seeds,
        data: &'a DataDir,
        client_port: u16,
        dial: &Dial,
    ) -> ClusterFinder<'a> {
        let local = LocalIdentity {
            node_id: 0,
            incarnation: data.incarnation().into(),
            session: data.session().into(),
            peer: config.advertise_peer.clone(),
            client_endpoint: config.advertise.clone(),
        };
        let shown = WaitingNode {
            local: local.clone(),
            seeds: (data.node_id() == 0).then(|| seeds.clone()),
            proposal: Arc::new(Mutex::new(data.proposal())),
        };

        let joining = LocalIdentity { node_id: data.node_id(), ..local.clone() };
        let connect = |local| PeerNetwork::new(local, ClusterCell::default(), dial.clone());
        let (network, joining) = (connect(local), connect(joining));
        ClusterFinder { config, seeds, data, client_port, network, joining, shown }
    }

    async fn run(&self) -> Result<Found, StartError> {
        let mut logged_at: Option<Instant> = None;
        loop {
            let proposal = self.data.proposal();
            let reports = self.ask_all(proposal.as_ref()).await;
            let step = match &proposal {
                Some(proposal) => after_accepting(proposal, &reports),
                None => before_accepting(self.data.incarnation(), self.seeds, &reports),
            };

            let reasons = match step {
                step if is_held(&step) => vec!["a failpoint".into()],
                Step::Accept(proposal) => {
                    self.data.accept_proposal(&proposal)?;
                    info!(cluster = proposal.cluster_id(), "agreed to begin a new cluster");
                    *self.shown.proposal.lock() = Some(proposal);
                    continue;
                }
                Step::Begin => return begin(self.data),
                Step::Join(members) => match self.join(&members, &reports).await {
                    Ok(found) => return Ok(found),
                    Err(why) => {
                        sleep(JOIN_RETRY_DELAY).await;
                        vec![format!("cannot join the cluster yet: {why}; {}", self.join_hint())]
                    }
                },
                Step::Wait(reasons) => reasons,
            };

            if logged_at.is_none_or(|at| at.elapsed() >= LOG_INTERVAL) {
                logged_at = Some(Instant::now());
                warn!(waiting_for = reasons.join("; "), "this node is in no cluster yet");
            }
            sleep(RETRY_DELAY).await;
        }
    }

    /// Asks the nodes of the proposal, or else those of `--join`.
    async fn ask_all(&self, proposal: Option<&Proposal>) -> Reports {
        let addresses: BTreeSet<String> = match proposal {
            Some(proposal) => proposal.peers().into_values().collect(),
            None => self.seeds.addresses.clone(),
        };
        // The numbers only appear in errors. They are the ids that the nodes of a new cluster get.
        let asked = (1..).zip(addresses).map(|(number, address)| async move {
            let report = self.ask(number, &address).await;
            (address, report)
        });
        join_all(asked).await.into_iter().collect()
    }

    async fn ask(&self, number: NodeId, address: &str) -> Result<Report, String> {
        let answer = self.network.probe_address(address, PROBE_TIMEOUT).await?;
        if answer.incarnation.is_empty() {
            return Err("the node is starting".into());
        }
        let certificate = self.network.certificate_of(number, address).await?;
        let state = state_of(&answer);
        Ok(Report { incarnation: answer.incarnation, certificate, state })
    }

    /// Advice for the operator if the node cannot join. It concerns only this node: the cluster may
    /// serve, even if this node reaches no leader.
    fn join_hint(&self) -> String {
        match self.data.node_id() {
            0 => "this node keeps trying; `portwarden status` on a member shows whether the \
                  cluster has a leader"
                .into(),
            id => format!(
                "if member {id} was removed, start this node with another data directory than {}",
                self.data.path().display()
            ),
        }
    }

    /// Asks each of these members once to add this node to the cluster.
    async fn join(&self, members: &[String], reports: &Reports) -> Result<Found, String> {
        let is_own = |report: &Result<Report, String>| {
            report.as_ref().is_ok_and(|report| report.incarnation == self.data.incarnation())
        };
        let listed = reports.iter().find(|(_, report)| is_own(report)).map(|(address, _)| address);
        let own_peer = listed.unwrap_or(&self.config.advertise_peer).clone();
        if own_peer.is_empty() {
            return Err(
                "--join does not have the address of this node: pass --advertise-peer".into()
            );
        }

        let client = client_address(self.config, &own_peer, self.client_port);
        let mut why = String::new();
        for member in members {
            match try_to_join(&client, &own_peer, member, &self.joining).await {
                Ok(Joined { id, leader_peer }) => {
                    info!(id, at = leader_peer, "the cluster has added this node");
                    return Ok(Found { id, own_peer, entry: ClusterStart::Join(leader_peer) });
                }
                Err(error) => why = error.to_string(),
            }
        }
        Err(why)
    }
}

/// Tests use the failpoints to stop a node before one of the two steps.
fn is_held(step: &Step) -> bool {
    match step {
        Step::Accept(_) => fail_point!("formation-accept", |_| true),
        Step::Begin => fail_point!("formation-begin", |_| true),
        Step::Join(_) | Step::Wait(_) => {}
    }
    false
}

fn state_of(answer: &peer::ProbeResponse) -> NodeState {
    if !answer.cluster.is_empty() {
        return NodeState::Member(answer.cluster.clone());
    }
    let Some(formation) = &answer.formation else { return NodeState::Other };

    let peer::Formation { addresses, expected, accepted } = formation.clone();
    if accepted.is_empty() {
        NodeState::Empty(Seeds {
            addresses: addresses.into_iter().collect(),
            expected: expected as usize,
        })
    } else if answer.pristine {
        NodeState::Accepted(accepted)
    } else {
        // The node takes part in Raft, and has not stored the cluster id yet.
        NodeState::Member(accepted)
    }
}

impl From<&Seeds> for peer::Formation {
    fn from(seeds: &Seeds) -> peer::Formation {
        peer::Formation {
            addresses: seeds.addresses.iter().cloned().collect(),
            expected: seeds.expected as u32,
            accepted: String::new(),
        }
    }
}

/// Describes the new cluster that this node has agreed to.
pub(crate) fn formation_of(proposal: &Proposal) -> peer::Formation {
    let addresses: Vec<_> = proposal.peers().into_values().collect();
    let expected = addresses.len() as u32;
    peer::Formation { addresses, expected, accepted: proposal.cluster_id().into() }
}
