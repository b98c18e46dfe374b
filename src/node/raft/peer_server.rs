//! The server side of the protocol between members.
//!
//! The listener starts before Raft does. A node without a running Raft responds to probes, and to
//! Raft's own calls with UNAVAILABLE.
//!
//! The service first checks the header of every call, and with TLS the certificate of the caller
//! (see [`admission`]). If the header is not for this node, or the sender is not who it claims to
//! be, the call fails with FAILED_PRECONDITION. Apart from that, only `join` returns this status.
//!
//! With TLS, the callers have these rights:
//!
//! | caller | can |
//! |---|---|
//! | a voter | call all methods, in its own name |
//! | a learner | probe, forward reads, read the history, and in a cluster of `portwarden up` renew the certificates of its machine |
//! | a node that is no member | join as a learner, unless its certificate is revoked, and send a probe without effect |

mod admission;
mod entries;
mod routes;
mod snapshot;

use std::future::ready;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::Poll;
use std::time::Duration;

use fail::fail_point;
use futures::stream::{self, BoxStream};
use futures::{StreamExt as _, TryStreamExt as _};
use openraft::async_runtime::WatchReceiver as _;
use openraft::raft::{TransferLeaderError, TransferLeaderRequest, VoteRequest};
use portwarden_identity::CertificateId;
use portwarden_listener::connections::{Caller, ConnectInfo};
use portwarden_proto::peer as proto;
use portwarden_proto::peer::peer_server::Peer;
use portwarden_proto::peer::snapshot_request::Part;
use portwarden_proto::peer::transfer_response::Refusal;
use portwarden_storage::codec;
use portwarden_storage::{LogStore, SnapshotStore};
use tokio::time::Instant;
use tonic::{Request, Response, Status, Streaming};
use tracing::warn;

use self::admission::{
    admit_member, admit_voter, bound_certificate, check_header, for_non_members, refuse_learner,
    refused,
};
use self::entries::{
    LeaderStream, check_entry_leader, read_append, wait_for_log_space, wait_for_removal,
    wire_answer,
};
use self::routes::CallerLimit;
pub use self::routes::{PeerRoutes, peer_service, peer_transport};
use self::snapshot::receive;
use super::convert::{self, Malformed, read_log_id, wire_log_id, wire_vote};
use super::identity::Strictness;
use super::peer_client::PeerNetwork;
use super::shutdown_requests::ShutdownRequest;
use super::state_machine::Raft;
use super::types::{NodeId, Snapshot, Vote};

/// Holds this node's Raft once it runs. Clones share it.
#[derive(Clone, Default)]
pub struct RaftCell(Arc<OnceLock<Raft>>);

impl RaftCell {
    pub fn get(&self) -> Option<&Raft> {
        self.0.get()
    }

    /// Returns false, and changes nothing, if there is one already.
    pub fn set(&self, raft: Raft) -> bool {
        self.0.set(raft).is_ok()
    }
}

/// Handles the calls that are not part of Raft itself. The service has checked their headers.
#[tonic::async_trait]
pub trait PeerHooks: Send + Sync + 'static {
    /// Executes a client's call that another node has forwarded. It arrived at `came`.
    async fn forward(
        &self,
        request: proto::ForwardRequest,
        came: Instant,
    ) -> proto::ForwardResponse;

    /// Cancels a forwarded call whose client no longer waits. The call itself can also arrive
    /// later.
    fn give_up(&self, request: &proto::GiveUpRequest);

    /// Returns the state of this node.
    async fn probe(&self, request: proto::ProbeRequest) -> proto::ProbeResponse;

    /// Adds the calling node to the cluster. It has no certificate if the cluster does not use TLS.
    async fn join(
        &self,
        request: proto::JoinRequest,
        certificate: Option<&CertificateId>,
    ) -> Result<proto::JoinResponse, Status>;

    /// Signs new certificates for the calling member, whose certificate has this name. The response
    /// has the key of the CA only if the member is a voter.
    async fn certify(
        &self,
        request: proto::CertifyRequest,
        certificate: &str,
        is_voter: bool,
    ) -> Result<proto::CertifyResponse, Status>;

    /// Returns a part of this node's history.
    async fn history(
        &self,
        request: proto::HistoryRequest,
    ) -> Result<proto::HistoryResponse, Status>;
}

/// The gRPC service for the other members.
pub struct PeerService {
    raft: RaftCell,
    network: PeerNetwork,
    hooks: Arc<dyn PeerHooks>,
    snapshots: SnapshotStore,
    log: LogStore,
    /// For the first messages of append streams, which can be large.
    first_messages: CallerLimit,
}

type Reply<T> = Result<Response<T>, Status>;

fn malformed(why: Malformed) -> Status {
    Status::invalid_argument(why)
}

/// The response if Raft has stopped. The node is then about to end or to restart.
fn stopped(error: impl std::fmt::Display) -> Status {
    Status::unavailable(format!("Raft has stopped: {error}"))
}

/// Returns when Raft has stopped.
async fn raft_stopped(raft: Raft) {
    let mut metrics = raft.server_metrics();
    drop(raft);
    while metrics.changed().await.is_ok() {}
}

impl PeerService {
    fn raft(&self) -> Result<Raft, Status> {
        let raft = self.raft.get().cloned();
        raft.ok_or_else(|| Status::unavailable("this node is not part of a cluster yet"))
    }

    /// Returns the certificate of the caller, unless it is forged. `None` if the listener has no
    /// TLS.
    fn certificate_of<T>(&self, request: &Request<T>) -> Result<Option<CertificateId>, Status> {
        let connection = request.extensions().get::<ConnectInfo>();
        let Some(connection) =
            connection.filter(|connection| connection.caller != Caller::Unchecked)
        else {
            return Ok(None);
        };
        let missing = || Status::unauthenticated("the caller has no certificate");
        let certificate = connection.certificate.clone().ok_or_else(missing)?;
        self.network.identities.check_key(&certificate).map_err(refused)?;
        Ok(Some(certificate))
    }
}

/// The node that has sent a call, once its header was checked.
fn sender(header: Option<&proto::Header>) -> NodeId {
    header.map_or(0, |header| header.from)
}

/// Reads the vote in a request. A node can only be a candidate or a leader itself.
fn read_vote(
    network: &PeerNetwork,
    from: NodeId,
    vote: Option<proto::Vote>,
) -> Result<Vote, Malformed> {
    let vote = network.identities.read_vote(vote)?;
    if vote.leader_id.node_id != from {
        return Err(format!("node {from} has sent a vote for node {}", vote.leader_id.node_id));
    }
    Ok(vote)
}

#[tonic::async_trait]
impl Peer for PeerService {
    async fn vote(&self, request: Request<proto::VoteRequest>) -> Reply<proto::VoteResponse> {
        let certificate = self.certificate_of(&request)?;
        let message = request.into_inner();
        admit_voter(&self.network, certificate.as_ref(), message.header.as_ref()).await?;
        let raft = self.raft()?;

        let candidate = sender(message.header.as_ref());
        let vote = read_vote(&self.network, candidate, message.vote).map_err(malformed)?;
        if vote.committed {
            return Err(malformed(format!(
                "{vote} is the vote of a leader, and not of a candidate"
            )));
        }

        let last_log = read_log_id(message.last_log).map_err(malformed)?;
        let mut request = VoteRequest::new(vote, last_log);
        if message.leadership_transfer {
            // The message does not name the leader that has authorised the transfer, so it ends the
            // lease of any leader. That is safe, because no read relies on a lease.
            request.leadership_transfer_from = Some(raft.metrics().borrow_watched().vote);
        }

        if message.pre_vote {
            // The candidate may have noticed a dead leader that this node has no stream from.
            self.network.suspect_leader();
            self.network.election_pause().check_pre_vote().map_err(Status::unavailable)?;
        }
        let answer =
            if message.pre_vote { raft.pre_vote(request).await } else { raft.vote(request).await };
        let answer = answer.map_err(stopped)?;
        Ok(Response::new(proto::VoteResponse {
            vote: Some(wire_vote(&answer.vote)),
            granted: answer.vote_granted,
            last_log: answer.last_log_id.as_ref().map(wire_log_id),
            incarnation: self.network.identities.local.incarnation.clone(),
        }))
    }

    type AppendStream = BoxStream<'static, Result<proto::AppendResponse, Status>>;

    /// The response stream starts before the first request arrives, because the leader may have no
    /// entries yet.
    async fn append(
        &self,
        request: Request<Streaming<proto::AppendRequest>>,
    ) -> Reply<Self::AppendStream> {
        let raft = self.raft()?;
        // End the stream with Raft. A stream without requests would otherwise keep its connection
        // open.
        let end = raft_stopped(raft.clone());
        let (network, log) = (self.network.clone(), self.log.clone());
        let first_messages = self.first_messages.clone();
        let certificate = self.certificate_of(&request)?;
        let mut messages = request.into_inner();

        let answers = stream::once(async move {
            let permit =
                first_messages.acquire(certificate.as_ref().map(|shown| shown.name.clone())).await;
            let first = messages.message().await?;
            drop(permit);
            let Some(first) = first else { return Ok(stream::empty().boxed()) };
            admit_voter(&network, certificate.as_ref(), first.header.as_ref()).await?;
            let leader = sender(first.header.as_ref());

            // Record whether the leader has closed the stream, or the stream has broken.
            let ended_normally = Arc::<AtomicBool>::default();
            let (led, ended) = (network.clone(), ended_normally.clone());
            let stream = LeaderStream { network: network.clone(), ended_normally };
            let end = stream::poll_fn(move |_| {
                ended.store(true, Ordering::Relaxed);
                Poll::Ready(None)
            });
            let messages = stream::once(ready(Ok(first))).chain(messages).chain(end);
            let messages = messages.inspect_ok(move |message| {
                let sender = message.vote.as_ref().and_then(|vote| vote.leader.as_ref());
                led.note_led(leader, sender.map_or(0, |sender| sender.term));
            });

            let votes = network.clone();
            let read = move |mut message: proto::AppendRequest| {
                let vote = read_vote(&votes, leader, message.vote.take())?;
                read_append(vote, message)
            };
            let requests = wait_for_log_space(messages, log)
                .map(move |message| message.and_then(|message| read(message).map_err(malformed)));
            // A malformed request ends the stream. The leader notices that responses are missing.
            let requests = requests.scan((), |(), request| {
                let request = request.inspect_err(|error| {
                    tracing::warn!(%error, "an append stream from the leader failed");
                });
                ready(request.ok())
            });
            let requests = requests.take_until(raft_stopped(raft.clone()));
            // A former leader could otherwise claim a later term on a stream that it has kept open.
            let requests = requests.take_until(wait_for_removal(network.clone(), leader));

            let mut incarnation = network.identities.local.incarnation.clone();
            let answers = raft.stream_append(requests).map(move |answer| {
                let _held = &stream;
                Ok(wire_answer(answer.map_err(stopped)?, std::mem::take(&mut incarnation)))
            });
            Ok::<_, Status>(answers.boxed())
        });

        Ok(Response::new(answers.try_flatten().take_until(end).boxed()))
    }

    async fn snapshot(
        &self,
        request: Request<Streaming<proto::SnapshotRequest>>,
    ) -> Reply<proto::SnapshotResponse> {
        let certificate = self.certificate_of(&request)?;
        let mut messages = request.into_inner();
        let first = messages.message().await?.and_then(|message| message.part);
        let Some(Part::Head(head)) = first else {
            return Err(malformed("the first message of a snapshot must be its head".into()));
        };
        admit_voter(&self.network, certificate.as_ref(), head.header.as_ref()).await?;
        let raft = self.raft()?;

        let leader = sender(head.header.as_ref());
        let vote = read_vote(&self.network, leader, head.vote).map_err(malformed)?;
        let announced =
            codec::decode_head(&head.meta).map_err(|error| malformed(error.to_string()))?;
        let meta = convert::meta(&announced).map_err(|error| malformed(error.to_string()))?;
        let last = meta.last_log_id.as_ref();
        if let Some(last) = last {
            check_entry_leader(&vote, last).map_err(malformed)?;
        }

        let snapshot = receive(self.snapshots.clone(), messages, head.length, announced).await;
        let snapshot = snapshot.inspect_err(|why| warn!(%why, "could not receive a snapshot"))?;
        // The sender may have been removed during the transfer.
        check_header(
            &self.network,
            certificate.as_ref(),
            head.header.as_ref(),
            Strictness::Member,
        )?;

        let answer = raft.install_full_snapshot(vote, Snapshot { meta, snapshot }).await;
        let answer = answer.map_err(stopped)?;
        Ok(Response::new(proto::SnapshotResponse { vote: Some(wire_vote(&answer.vote)) }))
    }

    async fn transfer_leader(
        &self,
        request: Request<proto::TransferRequest>,
    ) -> Reply<proto::TransferResponse> {
        let certificate = self.certificate_of(&request)?;
        let message = request.into_inner();
        admit_voter(&self.network, certificate.as_ref(), message.header.as_ref()).await?;
        let raft = self.raft()?;

        let leader = sender(message.header.as_ref());
        // Raft refuses the request if this node follows another leader.
        let from = read_vote(&self.network, leader, message.from_leader).map_err(malformed)?;
        if !from.committed {
            return Err(malformed(format!(
                "{from} is the vote of a candidate, and not of a leader"
            )));
        }

        let last_log = read_log_id(message.last_log).map_err(malformed)?;
        let request = TransferLeaderRequest::new(from, message.to_node, last_log);
        let refusal = match raft.handle_transfer_leader(request).await.map_err(stopped)? {
            Ok(()) => None,
            Err(TransferLeaderError::VoteChanged { actual, .. }) => {
                Some(Refusal::VoteChanged(wire_vote(&actual)))
            }
            Err(TransferLeaderError::LogNotFlushed { actual, .. }) => {
                let last_log = actual.as_ref().map(wire_log_id);
                Some(Refusal::LogBehind(proto::LogNotFlushed { last_log }))
            }
        };
        Ok(Response::new(proto::TransferResponse { refusal }))
    }

    async fn probe(&self, request: Request<proto::ProbeRequest>) -> Reply<proto::ProbeResponse> {
        let certificate = self.certificate_of(&request)?;
        let message = request.into_inner();
        let network = &self.network;
        let header = message.header.as_ref();
        let strict = if message.removed { Strictness::Member } else { Strictness::Probe };
        let is_sender = check_header(network, certificate.as_ref(), header, strict)?;

        if is_sender
            && message.removed
            && let Some(header) = header
        {
            let why = "this node was removed from the cluster";
            network.note_shutdown_request(ShutdownRequest::Removed, header.from, why);
        }
        // A member that calls from a new address does not run at its recorded one.
        if is_sender
            && let Some(proto::Header { from, peer, .. }) = header
            && (peer.is_empty() || network.identities.address(*from).as_ref() == Some(peer))
        {
            network.links().record_call_from(*from);
        }
        if is_sender
            && let Some(successor) = message.successor
            && network.identities.is_voter(sender(header))
        {
            network.election_pause().wait_for_successor(successor);
        }

        let session = network.identities.local.session.clone();
        let (voter_certificate, voter_fingerprint) =
            network.identities.voter_certificate(message.voter);
        let (voter_peer, voter_peer_at) = network.identities.voter_address(message.voter);
        let acknowledged = network.acknowledged(sender(message.header.as_ref()));

        let state = if is_sender && let Some(limit_ms) = message.check_connections_ms {
            let connections = network.check_connections(Duration::from_millis(limit_ms)).await;
            proto::ProbeResponse { connections: Some(connections), ..Default::default() }
        } else if let Some(echo) = message.echo {
            proto::ProbeResponse { echo, ..Default::default() }
        } else {
            let differing = message.differing.filter(|_| is_sender);
            self.hooks.probe(proto::ProbeRequest { differing, ..message }).await
        };
        let answer = proto::ProbeResponse {
            session,
            voter_certificate,
            voter_fingerprint: voter_fingerprint.map_or_else(Vec::new, Vec::from).into(),
            voter_peer,
            voter_peer_at: voter_peer_at.as_ref().map(wire_log_id),
            last_acknowledgement: acknowledged.map(convert::wire_progress),
            ..state
        };
        Ok(Response::new(if is_sender { answer } else { for_non_members(answer) }))
    }

    async fn join(&self, request: Request<proto::JoinRequest>) -> Reply<proto::JoinResponse> {
        let certificate = self.certificate_of(&request)?;
        let message = request.into_inner();
        let checked = self.network.identities.check(message.header.as_ref(), Strictness::Probe);
        checked.map_err(refused)?;
        let joined = self.hooks.join(message, certificate.as_ref()).await?;
        Ok(Response::new(joined))
    }

    async fn forward(
        &self,
        request: Request<proto::ForwardRequest>,
    ) -> Reply<proto::ForwardResponse> {
        let certificate = self.certificate_of(&request)?;
        let message = request.into_inner();
        let came = Instant::now();
        admit_member(&self.network, certificate.as_ref(), message.header.as_ref()).await?;
        let from = sender(message.header.as_ref());
        if certificate.is_some()
            && !self.network.identities.is_voter(from)
            && let Some(refusal) = refuse_learner(from, &message.method)
        {
            return Ok(Response::new(refusal));
        }
        fail_point!("forward-received", |_| Err(Status::unavailable("a failpoint")));
        let answer = self.hooks.forward(message, came).await;
        fail_point!("forward-executed", |_| Err(Status::unavailable("a failpoint")));
        Ok(Response::new(answer))
    }

    async fn give_up(
        &self,
        request: Request<proto::GiveUpRequest>,
    ) -> Reply<proto::GiveUpResponse> {
        let certificate = self.certificate_of(&request)?;
        let message = request.into_inner();
        admit_member(&self.network, certificate.as_ref(), message.header.as_ref()).await?;
        self.hooks.give_up(&message);
        Ok(Response::new(proto::GiveUpResponse {}))
    }

    async fn certify(
        &self,
        request: Request<proto::CertifyRequest>,
    ) -> Reply<proto::CertifyResponse> {
        let certificate = self.certificate_of(&request)?;
        let message = request.into_inner();
        let name = bound_certificate(&self.network, certificate, message.header.as_ref())?;
        let is_voter = self.network.identities.is_voter(sender(message.header.as_ref()));
        Ok(Response::new(self.hooks.certify(message, &name, is_voter).await?))
    }

    async fn history(
        &self,
        request: Request<proto::HistoryRequest>,
    ) -> Reply<proto::HistoryResponse> {
        let certificate = self.certificate_of(&request)?;
        let message = request.into_inner();
        admit_member(&self.network, certificate.as_ref(), message.header.as_ref()).await?;
        Ok(Response::new(self.hooks.history(message).await?))
    }
}
