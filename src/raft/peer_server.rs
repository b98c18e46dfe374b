//! The server side of the protocol between members.
//!
//! The listener starts before Raft does. A node without a running Raft responds to probes, and to Raft's own calls
//! with UNAVAILABLE.
//!
//! The service first checks the header of every call, and with TLS the certificate of the caller (see [`identity`]).
//! If the header is not for this node, or the sender is not who it claims to be, the call fails with
//! FAILED_PRECONDITION. Apart from that, only `join` returns this status.
//!
//! With TLS, the callers have these rights:
//!
//! | caller | can |
//! |---|---|
//! | a voter | call all methods, in its own name |
//! | a learner | probe, forward reads, read the history, and in a cluster of `portwarden up` renew the certificates of its machine |
//! | a node that is no member | join as a learner, unless its certificate is revoked, and send a probe without effect |

use std::collections::{BTreeMap, HashMap};
use std::convert::Infallible;
use std::future::ready;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use fail::fail_point;
use futures::stream::{self, BoxStream, FuturesUnordered};
use futures::{Stream, StreamExt as _, TryStreamExt as _};
use http_body_util::BodyExt as _;
use openraft::async_runtime::WatchReceiver as _;
use openraft::raft::{
    AppendEntriesRequest, StreamAppendError, StreamAppendResult, TransferLeaderError,
    TransferLeaderRequest, VoteRequest,
};
use portwarden_identity::{CertificateId, Role};
use portwarden_net::connections::{Caller, ConnectInfo};
use portwarden_proto::methods::{self, ISSUE_CERTIFICATES, NEWEST_REVISION};
use portwarden_proto::peer as proto;
use portwarden_proto::peer::append_response::Result as AppendResult;
use portwarden_proto::peer::forward_response::Result as ForwardResult;
use portwarden_proto::peer::peer_server::{Peer, PeerServer};
use portwarden_proto::peer::snapshot_request::Part;
use portwarden_proto::peer::transfer_response::Refusal;
use portwarden_proto::{DOMAIN, Reason};
use portwarden_runtime::{blocking, guard};
use portwarden_storage::codec::{self, SnapshotHead};
use portwarden_storage::{LogStore, SnapshotFile, SnapshotStore, StoreError};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};
use tokio::time::Instant;
use tonic::body::Body;
use tonic::codegen::{BoxFuture, Service, http};
use tonic::metadata::MetadataValue;
use tonic::server::NamedService;
use tonic::{Code, Request, Response, Status, Streaming};
use tonic_types::{ErrorDetails, StatusExt as _};
use tracing::{info, warn};

use super::claims::Claim;
use super::config::{CALL_MAX_BYTES, PEER_MESSAGE_MAX_BYTES};
use super::convert::{self, Malformed, read_entry, read_log_id, wire_log_id, wire_vote};
use super::heartbeats;
use super::identity::{self, RefusalKind, Strictness};
use super::peer_client::{
    CONNECTION_WINDOW_BYTES, FRAME_BYTES, KEEPALIVE_INTERVAL, KEEPALIVE_TIMEOUT, PeerNetwork,
    REFUSAL_KEY, STREAM_WINDOW_BYTES,
};
use super::state_machine::Raft;
use super::types::{LogId, NodeId, Snapshot, TypeConfig, Vote};

/// How long a member can take to confirm that a new process with its id is really its own.
const SESSION_PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// Interval of the log messages about the progress of a snapshot.
const PROGRESS_LOG_INTERVAL: Duration = Duration::from_secs(5);
/// How often an open stream of entries checks whether its sender was removed.
const REMOVAL_CHECK_INTERVAL: Duration = Duration::from_millis(300);
/// Maximum number of streams for which one caller has not sent the whole first message yet.
const FIRST_MESSAGES_MAX: usize = 8;
/// Maximum number of concurrent calls with the same certificate, if it belongs to no member.
const CALLS_OF_STRANGERS_MAX: usize = 64;
/// Maximum number of parts of the history that one caller has requested and not yet received.
const HISTORY_EXPORTS_MAX: usize = 2;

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

    /// Cancels a forwarded call whose client no longer waits. The call itself can also arrive later.
    fn give_up(&self, request: &proto::GiveUpRequest);

    /// Returns the state of this node.
    async fn probe(&self, request: proto::ProbeRequest) -> proto::ProbeResponse;

    /// Adds the calling node to the cluster. It has no certificate if the cluster does not use TLS.
    async fn join(
        &self,
        request: proto::JoinRequest,
        certificate: Option<&CertificateId>,
    ) -> Result<proto::JoinResponse, Status>;

    /// Signs new certificates for the calling member, whose certificate has this name. The response has the key of the CA
    /// only if the member is a voter.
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

/// The service for the peer listener. The sender of a message is checked after the whole message has arrived. So only
/// requests with log entries can be large, and all others have a lower limit.
#[derive(Clone)]
pub struct PeerRoutes {
    append: PeerServer<PeerService>,
    others: PeerServer<PeerService>,
    members: PeerNetwork,
    /// For the calls with a certificate that belongs to no member.
    strangers: CallerLimit,
    history_exports: CallerLimit,
}

/// Creates the service for the peer listener.
pub fn peer_service(
    raft: RaftCell,
    network: PeerNetwork,
    hooks: Arc<dyn PeerHooks>,
    snapshots: SnapshotStore,
    log: LogStore,
) -> PeerRoutes {
    let first_messages = CallerLimit::new(FIRST_MESSAGES_MAX);
    let members = network.clone();
    let service = PeerService { raft, network, hooks, snapshots, log, first_messages };
    let server = PeerServer::new(service).max_encoding_message_size(PEER_MESSAGE_MAX_BYTES);
    PeerRoutes {
        append: server.clone().max_decoding_message_size(PEER_MESSAGE_MAX_BYTES),
        others: server.max_decoding_message_size(CALL_MAX_BYTES),
        members,
        strangers: CallerLimit::new(CALLS_OF_STRANGERS_MAX),
        history_exports: CallerLimit::new(HISTORY_EXPORTS_MAX),
    }
}

impl NamedService for PeerRoutes {
    const NAME: &'static str = PeerServer::<PeerService>::NAME;
}

impl Service<http::Request<Body>> for PeerRoutes {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<http::Response<Body>, Infallible>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        if request.uri().path().ends_with("/Append") {
            return self.append.call(request);
        }
        let caller = request.extensions().get::<ConnectInfo>().map(|info| &info.caller);
        let name = caller.and_then(Caller::principal).map(|caller| caller.name.clone());
        if request.uri().path().ends_with("/History") {
            let (mut server, limit) = (self.others.clone(), self.history_exports.clone());
            return Box::pin(async move {
                let permit = limit.acquire(name).await;
                Ok(server.call(request).await?.map(|body| hold_until_sent(body, permit)))
            });
        }
        let is_stranger = |name: &Arc<str>| !self.members.identities.is_certificate_of_member(name);
        let Some(name) = name.filter(is_stranger) else { return self.others.call(request) };
        let (mut server, limit) = (self.others.clone(), self.strangers.clone());
        Box::pin(async move {
            let _permit = limit.acquire(Some(name)).await;
            server.call(request).await
        })
    }
}

/// Keeps a permit until the data of a response is freed. The connection buffers that data until the caller reads it.
fn hold_until_sent(body: Body, permit: Option<OwnedSemaphorePermit>) -> Body {
    struct Held {
        data: Bytes,
        _permit: Arc<Option<OwnedSemaphorePermit>>,
    }
    impl AsRef<[u8]> for Held {
        fn as_ref(&self) -> &[u8] {
            &self.data
        }
    }
    let permit = Arc::new(permit);
    Body::new(body.map_frame(move |frame| {
        frame.map_data(|data| Bytes::from_owner(Held { data, _permit: permit.clone() }))
    }))
}

/// Limits what the callers with the same certificate can do at the same time.
#[derive(Clone)]
struct CallerLimit {
    max: usize,
    permits: Arc<Mutex<BTreeMap<Arc<str>, Arc<Semaphore>>>>,
}

impl CallerLimit {
    fn new(max: usize) -> CallerLimit {
        CallerLimit { max, permits: Arc::default() }
    }

    /// Waits for a permit. Without TLS, there is no limit.
    async fn acquire(&self, certificate: Option<Arc<str>>) -> Option<OwnedSemaphorePermit> {
        let new = || Arc::new(Semaphore::new(self.max));
        let permits = guard(&self.permits).entry(certificate?).or_insert_with(new).clone();
        permits.acquire_owned().await.ok()
    }
}

/// Creates a server for [`peer_service`], with the same flow control and keepalive as the client side. The caller
/// sets TCP_NODELAY on the accepted connections.
pub fn peer_transport() -> tonic::transport::Server {
    tonic::transport::Server::builder()
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .max_frame_size(FRAME_BYTES)
        .http2_keepalive_interval(Some(KEEPALIVE_INTERVAL))
        .http2_keepalive_timeout(Some(KEEPALIVE_TIMEOUT))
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

/// How long this node waits before it records a claim that can end its process. The response must be sent first.
const CLAIM_DELAY: Duration = Duration::from_millis(200);

fn refused(refusal: identity::Refusal) -> Status {
    let identity::Refusal { kind, why } = refusal;
    match kind {
        // A node that has lost its disk receives the calls for its former member id, several times a second. The other
        // node logs the reason.
        RefusalKind::Receiver => tracing::debug!(%why, "refused a call for another member"),
        _ => tracing::warn!(%why, "refused a call from another member"),
    }
    let mut status = Status::failed_precondition(why);
    status.metadata_mut().insert(REFUSAL_KEY, MetadataValue::from_static(kind.on_wire()));
    status
}

impl PeerService {
    fn raft(&self) -> Result<Raft, Status> {
        let raft = self.raft.get().cloned();
        raft.ok_or_else(|| Status::unavailable("this node is not part of a cluster yet"))
    }

    /// Returns the certificate of the caller, unless it is forged. `None` if the listener has no TLS.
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

/// Returns once this node has applied the removal of a member.
async fn wait_for_removal(network: PeerNetwork, member: NodeId) {
    loop {
        tokio::time::sleep(REMOVAL_CHECK_INTERVAL).await;
        if network.identities.was_removed(member) {
            return;
        }
    }
}

/// Checks the header of a call, and the certificate of its caller. Returns whether the caller is certainly the
/// sender. If not, the call must have no effect yet: [`check_process`] decides.
fn check_header(
    network: &PeerNetwork,
    certificate: Option<&CertificateId>,
    header: Option<&proto::Header>,
    strict: Strictness,
) -> Result<bool, Status> {
    let identities = &network.identities;
    let is_sender = match (certificate, header) {
        (Some(CertificateId { name, .. }), Some(proto::Header { from, from_session, .. })) => {
            identities
                .is_bound(*from, name)
                .map(|bound| bound || identities.is_verified(*from, from_session, name))
        }
        _ => Ok(true),
    };
    if let Err(refusal) = identities.check(header, strict) {
        if let (RefusalKind::ReceiverIncarnation, Ok(true), Some(header)) =
            (refusal.kind, &is_sender, header)
        {
            // The sender has another incarnation for this node's id. So this node may have the wrong data directory.
            let (network, by, why) = (network.clone(), header.from, refusal.why.clone());
            tokio::spawn(async move {
                tokio::time::sleep(CLAIM_DELAY).await;
                network.note_claim(Claim::Replaced, by, &why);
            });
        }
        return Err(refused(refusal));
    }
    is_sender.map_err(refused)
}

/// Checks the sender and the receiver of every call except probes and joins. In a stream, only the first message has
/// a header.
async fn admit_member(
    network: &PeerNetwork,
    certificate: Option<&CertificateId>,
    header: Option<&proto::Header>,
) -> Result<(), Status> {
    check_header(network, certificate, header, Strictness::Member)?;
    let Some(header) = header else { return Ok(()) };
    tokio::select! {
        checked = check_process(network, certificate, header) => checked?,
        () = network.closed() => return Err(stopped("this node is stopping")),
    }
    network.identities.learn(header.from, &header.from_incarnation);
    Ok(())
}

/// Like [`admit_member`], for the calls of candidates and leaders. With TLS, the sender must be a voter.
async fn admit_voter(
    network: &PeerNetwork,
    certificate: Option<&CertificateId>,
    header: Option<&proto::Header>,
) -> Result<(), Status> {
    admit_member(network, certificate, header).await?;
    match (certificate, header) {
        (Some(certificate), Some(header)) if !network.identities.is_voter(header.from) => {
            confirm_voter(network, header.from, certificate).await
        }
        _ => Ok(()),
    }
}

/// Checks the first call of a new process: it must be the process that responds at the member's address. Otherwise a
/// second process runs on a copy of the data directory. If no certificate is bound to the member yet, the address must
/// also show the certificate of the caller.
///
/// If this node's log does not have the sender as a member, this check is not possible. Without TLS, the call is then
/// accepted. With TLS, another voter must confirm the sender.
async fn check_process(
    network: &PeerNetwork,
    certificate: Option<&CertificateId>,
    header: &proto::Header,
) -> Result<(), Status> {
    let identities = &network.identities;
    let proto::Header { from, from_session: calling, .. } = header;
    let name = certificate.map_or("", |certificate| &certificate.name);
    if identities.is_verified(*from, calling, name) {
        return Ok(());
    }
    let Some(recorded) = identities.address(*from) else {
        return match certificate {
            Some(certificate) => confirm_voter(network, *from, certificate).await,
            None => Ok(()),
        };
    };
    let unverified = |why: String| {
        unverified(format!("cannot verify the sender, node {from}, at its own address: {why}"))
    };
    let turn = identities.wait_for_turn(*from, name).await;
    if turn.others_probed {
        return match identities.is_verified(*from, calling, name) {
            true => Ok(()),
            false => Err(unverified("the last attempt has just failed".into())),
        };
    }
    let address = match has_moved(network, header, &recorded).await {
        true => header.peer.clone(),
        false => recorded,
    };
    let ask = || network.probe(*from, &address, Default::default(), SESSION_PROBE_TIMEOUT);
    let answer = match ask().await {
        // The first attempt may have used a connection to the previous process.
        Err(_) => ask().await,
        answer => answer,
    };
    let answer = answer.map_err(unverified)?;
    if answer.session != *calling {
        let found = answer.session.as_str();
        return Err(refused(identities.second_process(*from, &address, found, calling)));
    }
    if certificate.is_some() && identities.is_bound(*from, name) != Ok(true) {
        let shown = network.certificate_of(*from, &address).await.map_err(unverified)?;
        if shown != name {
            let why = format!(
                "node {from} has the certificate {shown} at {address}, and calls with the certificate {name}"
            );
            return Err(refused(identity::Refusal { kind: RefusalKind::SenderCertificate, why }));
        }
    }
    identities.set_verified(*from, calling, name);
    Ok(())
}

/// Whether the sender has moved to the address that it names, and the log of this node does not have the move yet.
///
/// This is true if one other voter has applied a later membership with this address. A voter that has not applied the move
/// yet would confirm the old address. If the sender is the only voter, it is enough that the old address does not respond.
async fn has_moved(network: &PeerNetwork, header: &proto::Header, recorded: &str) -> bool {
    let proto::Header { from, peer, .. } = header;
    if peer.is_empty() || peer == recorded {
        return false;
    }
    if network.identities.is_only_voter(*from) {
        let asked = network.probe(*from, recorded, Default::default(), SESSION_PROBE_TIMEOUT);
        return asked.await.is_err();
    }
    let own = network.identities.last_membership_at();
    does_voter_confirm(network, *from, |answer| {
        let is_later = read_log_id(answer.voter_peer_at).is_ok_and(|at| at > own);
        is_later && answer.voter_peer == *peer
    })
    .await
}

/// Asks the other voters about a node, until one of them confirms what `confirms` looks for.
async fn does_voter_confirm(
    network: &PeerNetwork,
    about: NodeId,
    confirms: impl Fn(&proto::ProbeResponse) -> bool,
) -> bool {
    let voters = network.identities.trusted_voters();
    let asked = voters.iter().filter(|(id, _)| *id != about).map(|(id, address)| {
        let request = proto::ProbeRequest { voter: about, ..Default::default() };
        network.probe(*id, address, request, SESSION_PROBE_TIMEOUT)
    });
    let mut answers: FuturesUnordered<_> = asked.collect();
    while let Some(answer) = answers.next().await {
        if answer.is_ok_and(|answer| confirms(&answer)) {
            return true;
        }
    }
    false
}

/// Asks other voters whether the sender is a voter with this certificate.
///
/// This is necessary if the log of this node does not have the sender as a voter. A member that was just promoted can
/// become the leader before this node has received its promotion, and must then be able to send it.
async fn confirm_voter(
    network: &PeerNetwork,
    from: NodeId,
    certificate: &CertificateId,
) -> Result<(), Status> {
    let (identities, CertificateId { name, fingerprint }) = (&network.identities, certificate);
    if identities.is_confirmed_voter(from, certificate) {
        return Ok(());
    }
    // All callers with this certificate share one turn, whatever ids they forge.
    let turn = identities.wait_for_turn(0, name).await;
    if identities.is_confirmed_voter(from, certificate) {
        return Ok(());
    }
    let is_voter = |answer: &proto::ProbeResponse| {
        let recorded = &answer.voter_fingerprint;
        answer.voter_certificate == **name
            && (recorded.is_empty() || recorded[..] == fingerprint[..])
    };
    if !turn.others_probed && does_voter_confirm(network, from, is_voter).await {
        identities.set_confirmed_voter(from, certificate);
        return Ok(());
    }
    Err(unverified(format!(
        "no other voter confirms that node {from} is a voter with the certificate {name}; if all members that this \
         node knows were replaced, start it with --join and the address of a present member"
    )))
}

/// The response if the sender could not be checked. The metadata shows the sender that the call was certainly not
/// executed.
fn unverified(why: String) -> Status {
    let mut status = Status::unavailable(why);
    status.metadata_mut().insert(REFUSAL_KEY, MetadataValue::from_static("unverified"));
    status
}

/// Returns the name in the certificate of a member that asks for another certificate. The membership in the log of this
/// node must bind the name to the sender.
///
/// There is no probe to the member's address. If the member has moved, it needs the new certificate before others can
/// connect to it.
fn bound_certificate(
    network: &PeerNetwork,
    certificate: Option<CertificateId>,
    header: Option<&proto::Header>,
) -> Result<Arc<str>, Status> {
    check_header(network, certificate.as_ref(), header, Strictness::Member)?;
    let name =
        certificate.ok_or_else(|| Status::unavailable("this cluster does not use TLS"))?.name;
    let from = sender(header);
    match network.identities.is_bound(from, &name).map_err(refused)? {
        true => Ok(name),
        false => Err(unverified(format!(
            "the membership does not have the certificate {name} of node {from} yet"
        ))),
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
    match vote.leader_id.node_id == from {
        true => Ok(vote),
        false => Err(format!("node {from} has sent a vote for node {}", vote.leader_id.node_id)),
    }
}

/// Checks that no entry of a leader is from a later term than the leader itself. A node with such an entry would
/// refuse its vote to all others.
fn check_entry_term(vote: &Vote, entry: &LogId) -> Result<(), Malformed> {
    match entry.leader_id.term > vote.leader_id.term {
        true => Err(format!("entry {entry} is from a later term than the leader, {vote}")),
        false => Ok(()),
    }
}

/// Returns the response for a call that a learner has forwarded, if it can change anything.
///
/// Every node with a certificate of the cluster can join as a learner. It vouches for the callers that it forwards,
/// so an operator must promote it first. The leader itself checks the join token in a request for certificates.
fn refuse_learner(from: NodeId, method: &str) -> Option<proto::ForwardResponse> {
    let reads = methods::ALL.iter().filter(|info| info.role == Role::Reader);
    let others = [&NEWEST_REVISION.info, &ISSUE_CERTIFICATES.info];
    if reads.chain(others).any(|info| info.path == method) {
        return None;
    }
    let why = format!(
        "node {from} is a learner, and forwards only reads: call another node, or promote it first \
         (portwarden member promote {from}); nothing was changed"
    );
    let details = ErrorDetails::with_error_info(Reason::NotReady, DOMAIN, HashMap::new());
    let status = Status::with_error_details(Code::Unavailable, why, details);
    let status = proto::Status {
        code: status.code().into(),
        message: status.message().into(),
        details: status.details().to_vec().into(),
    };
    Some(proto::ForwardResponse { result: Some(ForwardResult::Status(status)) })
}

/// Reduces the response to a probe to the fields that a node needs before it is a member.
fn for_non_members(answer: proto::ProbeResponse) -> proto::ProbeResponse {
    proto::ProbeResponse {
        pristine: answer.pristine,
        members: answer.members,
        cluster: answer.cluster,
        incarnation: answer.incarnation,
        client_endpoint: answer.client_endpoint,
        session: answer.session,
        feature_level_max: answer.feature_level_max,
        voter_certificate: answer.voter_certificate,
        voter_fingerprint: answer.voter_fingerprint,
        voter_peer: answer.voter_peer,
        voter_peer_at: answer.voter_peer_at,
        formation: answer.formation,
        ..Default::default()
    }
}

/// A stream of entries from a leader. If the stream breaks, this node checks whether the leader is still alive.
struct LeaderStream {
    network: PeerNetwork,
    /// The leader has ended the stream normally. Each heartbeat has a stream of its own, so this is frequent.
    ended_normally: Arc<AtomicBool>,
    /// Ends the task that reads the stream when this is dropped.
    _reader: oneshot::Sender<()>,
}

impl Drop for LeaderStream {
    fn drop(&mut self) {
        if !self.ended_normally.load(Ordering::Relaxed) {
            self.network.suspect_leader();
        }
    }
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
        request.leadership_transfer = message.leadership_transfer;
        if message.pre_vote {
            // The candidate may have noticed a dead leader that this node has no stream from.
            self.network.suspect_leader();
        }
        let answer = match message.pre_vote {
            true => raft.pre_vote(request).await,
            false => raft.vote(request).await,
        };
        let answer = answer.map_err(stopped)?;
        Ok(Response::new(proto::VoteResponse {
            vote: Some(wire_vote(&answer.vote)),
            granted: answer.vote_granted,
            last_log: answer.last_log_id.as_ref().map(wire_log_id),
            incarnation: self.network.identities.local.incarnation.clone(),
        }))
    }

    type AppendStream = BoxStream<'static, Result<proto::AppendResponse, Status>>;

    /// The response stream starts before the first request arrives, because the leader may have no entries yet.
    async fn append(
        &self,
        request: Request<Streaming<proto::AppendRequest>>,
    ) -> Reply<Self::AppendStream> {
        let raft = self.raft()?;
        // End the stream with Raft. A stream without requests would otherwise keep its connection open.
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
            let (reader, gone) = oneshot::channel();
            let ended_normally = Arc::<AtomicBool>::default();
            let (led, ended) = (network.clone(), ended_normally.clone());
            let stream = LeaderStream { network: network.clone(), ended_normally, _reader: reader };
            let end = stream::poll_fn(move |_| {
                ended.store(true, Ordering::Relaxed);
                Poll::Ready(None)
            });
            let messages = stream::once(ready(Ok(first))).chain(messages).chain(end);
            let messages = messages.inspect_ok(move |_| led.note_led(leader));
            let votes = network.clone();
            let read = move |mut message: proto::AppendRequest| {
                let vote = read_vote(&votes, leader, message.vote.take())?;
                read_append(vote, message)
            };
            let requests = wait_for_log_space(messages, log.clone())
                .map(move |message| message.and_then(|message| read(message).map_err(malformed)));
            // A malformed request ends the stream. The leader notices that responses are missing.
            let requests = requests.scan((), |(), request| {
                let request = request.inspect_err(|error| {
                    tracing::warn!(%error, "an append stream from the leader failed");
                });
                ready(request.ok())
            });
            let requests = requests.take_until(raft_stopped(raft.clone())).take_until(gone);
            // A former leader could otherwise claim a later term on a stream that it has kept open.
            let requests = requests.take_until(wait_for_removal(network.clone(), leader));
            let mut incarnation = network.identities.local.incarnation.clone();
            let answers = heartbeats::respond(raft, log, requests).await.map(move |answer| {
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
        last.map_or(Ok(()), |last| check_entry_term(&vote, last)).map_err(malformed)?;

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
        let (network, header) = (&self.network, message.header.as_ref());
        let strict = if message.removed { Strictness::Member } else { Strictness::Probe };
        let is_sender = check_header(network, certificate.as_ref(), header, strict)?;
        if let Some(header) = header.filter(|_| is_sender && message.removed) {
            let why = "this node was removed from the cluster";
            network.note_claim(Claim::Removed, header.from, why);
        }
        let session = network.identities.local.session.clone();
        let (voter_certificate, voter_fingerprint) =
            network.identities.voter_certificate(message.voter);
        let (voter_peer, voter_peer_at) = network.identities.voter_address(message.voter);
        let last_acknowledged = network.acknowledged(sender(message.header.as_ref()));
        let last_acknowledged = last_acknowledged.as_ref().map(wire_log_id);
        let state = self.hooks.probe(message).await;
        let answer = proto::ProbeResponse {
            session,
            voter_certificate,
            voter_fingerprint: voter_fingerprint.map_or_else(Vec::new, Vec::from).into(),
            voter_peer,
            voter_peer_at: voter_peer_at.as_ref().map(wire_log_id),
            last_acknowledged,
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
        let (message, came) = (request.into_inner(), Instant::now());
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

/// Delays requests with entries while too many entries wait for the disk of this node. The delay comes before the
/// entries are decoded. Without it, entries would pile up in memory behind a slow disk, and each new stream of the
/// leader would send them again.
fn wait_for_log_space(
    messages: impl Stream<Item = Result<proto::AppendRequest, Status>>,
    log: LogStore,
) -> impl Stream<Item = Result<proto::AppendRequest, Status>> {
    messages.then(move |message| {
        let log = log.clone();
        async move {
            if message.as_ref().is_ok_and(|message| !message.entries.is_empty()) {
                log.wait_for_follower_capacity().await;
            }
            message
        }
    })
}

/// Decodes a request with this vote, and checks that its entries are consecutive. The log would end the process
/// otherwise.
fn read_append(
    vote: Vote,
    message: proto::AppendRequest,
) -> Result<AppendEntriesRequest<TypeConfig>, Malformed> {
    let prev_log_id = read_log_id(message.prev)?;
    let entries: Vec<_> = message.entries.into_iter().map(read_entry).collect::<Result<_, _>>()?;
    let mut next = prev_log_id.map_or(Some(0), |at| at.index.checked_add(1));
    for entry in &entries {
        if Some(entry.log_id.index) != next {
            return Err(format!("entry {} does not follow the entry before it", entry.log_id));
        }
        check_entry_term(&vote, &entry.log_id)?;
        next = entry.log_id.index.checked_add(1);
    }
    Ok(AppendEntriesRequest {
        vote,
        prev_log_id,
        leader_commit: read_log_id(message.commit)?,
        entries,
    })
}

fn wire_answer(
    answer: StreamAppendResult<TypeConfig>,
    incarnation: String,
) -> proto::AppendResponse {
    let result = match answer {
        Ok(matched) => {
            AppendResult::Success(proto::Success { matched: matched.as_ref().map(wire_log_id) })
        }
        Err(StreamAppendError::Conflict(at)) => {
            AppendResult::Conflict(proto::Conflict { at: Some(wire_log_id(&at)) })
        }
        Err(StreamAppendError::HigherVote(vote)) => AppendResult::HigherVote(wire_vote(&vote)),
    };
    proto::AppendResponse { result: Some(result), incarnation }
}

/// Receives a snapshot and checks all of it before Raft installs it.
async fn receive(
    snapshots: SnapshotStore,
    mut messages: Streaming<proto::SnapshotRequest>,
    length: u64,
    announced: SnapshotHead,
) -> Result<SnapshotFile, Status> {
    let mut incoming = on_disk(move || snapshots.receive()).await?;
    let mut received = 0;
    info!(bytes = length, "receiving a snapshot from the leader");
    let mut logged_at = Instant::now();
    let crc32 = loop {
        match messages.message().await?.and_then(|message| message.part) {
            Some(Part::Data(data)) => {
                received += data.len() as u64;
                if received > length {
                    return Err(malformed(format!("more than the announced {length} bytes")));
                }
                incoming = on_disk(move || incoming.write(&data).map(|()| incoming)).await?;
                if logged_at.elapsed() >= PROGRESS_LOG_INTERVAL {
                    logged_at = Instant::now();
                    info!(received, of = length, "receiving a snapshot from the leader");
                }
            }
            Some(Part::End(proto::SnapshotEnd { crc32 })) => break crc32,
            Some(Part::Head(_)) | None => {
                return Err(malformed("the snapshot ended before its last message".into()));
            }
        }
    };
    info!(bytes = length, "received a snapshot; checking it");
    let file = on_disk(move || {
        let file = incoming.finish(length, crc32)?;
        file.verify()?;
        Ok(file)
    });
    match file.await? {
        file if *file.head() == announced => Ok(file),
        _ => Err(malformed("the snapshot file does not match its announced head".into())),
    }
}

/// Runs a blocking disk operation of the snapshot.
async fn on_disk<T: Send + 'static>(
    step: impl FnOnce() -> Result<T, StoreError> + Send + 'static,
) -> Result<T, Status> {
    let failed = |why: &dyn std::fmt::Display| Status::internal(format!("a snapshot: {why}"));
    blocking(step).await.map_err(|error| failed(&error))?.map_err(|error| {
        tracing::error!(%error, "cannot store a snapshot from the leader");
        failed(&error)
    })
}

#[cfg(test)]
mod tests {
    use openraft::entry::RaftEntry as _;
    use portwarden_storage::{DataDir, LogRecord, SimulatedDisk};

    use super::*;
    use crate::convert::position;
    use crate::types::{Entry, EntryPayload, LeaderId};

    fn at(index: u64) -> LogId {
        LogId { leader_id: LeaderId { term: 1, node_id: 1 }, index }
    }

    #[test]
    fn entries_that_are_not_consecutive_are_malformed() {
        let read = |prev: Option<u64>, entries: &[u64]| {
            let entry = |index: &u64| Entry::new(at(*index), EntryPayload::Blank);
            let message = proto::AppendRequest {
                prev: prev.map(|index| wire_log_id(&at(index))),
                entries: entries.iter().map(|i| convert::wire_entry(&entry(i))).collect(),
                ..Default::default()
            };
            read_append(Vote::new(1, 1), message)
        };
        assert!(read(None, &[0, 1]).is_ok());
        assert!(read(Some(7), &[8, 9]).is_ok());
        assert!(read(Some(u64::MAX), &[]).is_ok());
        for (prev, entries) in
            [(None, &[1][..]), (Some(7), &[7]), (Some(7), &[8, 10]), (Some(u64::MAX), &[0])]
        {
            assert!(read(prev, entries).unwrap_err().contains("does not follow"));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn entries_wait_while_the_disk_hangs() {
        let (dir, disk) = (tempfile::tempdir().unwrap(), SimulatedDisk::default());
        let log = DataDir::simulated(dir.path(), 1, disk.clone()).unwrap().log().unwrap();
        let first = || proto::AppendRequest {
            entries: vec![convert::wire_entry(&Entry::new(at(0), EntryPayload::Blank))],
            ..Default::default()
        };
        let heartbeat = proto::AppendRequest::default;
        let sent = [heartbeat(), first(), heartbeat()].map(Ok::<_, Status>);
        let mut taken = std::pin::pin!(wait_for_log_space(stream::iter(sent), log.clone()));

        disk.set_latency(Duration::from_secs(3600));
        for index in 0..10 {
            let large = vec![0; 4 << 20];
            log.append(vec![LogRecord::new(position(&at(index)), large)], Box::new(|| ())).unwrap();
        }
        assert!(taken.next().await.unwrap().unwrap().entries.is_empty());
        let next = tokio::time::timeout(Duration::from_secs(60), taken.next()).await;
        next.expect_err("there is no room for its entries");
        // The disk has finished one write.
        assert_eq!(taken.next().await.unwrap().unwrap().entries.len(), 1);
        assert!(taken.next().await.is_some());
    }
}
