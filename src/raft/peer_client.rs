//! The client side of the protocol between members: Raft messages, probes and forwarded calls.
//!
//! Each peer address has up to three HTTP/2 connections, one for each [`Lane`]: Raft, forwarded calls, and probes. A
//! connection is made for the first call, and made again after it breaks. The lanes are separate because client calls
//! come in bursts. A burst must not delay heartbeats, and a broken connection must not affect the other lanes.
//!
//! Raft's log entries use one long stream to each follower. The requests go out as openraft produces them, and the
//! responses arrive in the same order. [`super::flow`] decides when openraft is asked for the next request. A
//! snapshot is read from its file in chunks while it is sent.
//!
//! Errors:
//!
//! - `Unreachable`: the peer cannot be reached, or refuses the call. openraft retries with backoff.
//! - `NetworkError`: the connection broke during the call. openraft retries soon.
//! - Every wait has a timeout: for the connection, for each response, and for each chunk of a snapshot.
//! - A forwarded call fails with [`ForwardError::NotSent`] only if the peer certainly did not start it. In all other
//!   cases it fails with [`ForwardError::Broken`], and its outcome is unknown.
//! - If a caller stops waiting, its call continues in the background for up to [`ABANDONED_CALL_TIMEOUT`]. The
//!   description of that constant has the reason.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::future::{BoxFuture, join_all};
use futures::stream::{self, BoxStream};
use futures::{Stream, StreamExt as _};
use metrics::histogram;
use openraft::errors::{
    NetworkError, RPCError, ReplicationClosed, StreamingError, Timeout, Unreachable,
};
use openraft::network::{RPCOption, RaftNetworkFactory, RaftNetworkV2};
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, StreamAppendError,
    StreamAppendResult, TransferLeaderError, TransferLeaderRequest, TransferLeaderResponse,
    VoteRequest, VoteResponse,
};
use openraft::type_config::alias::WatchReceiverOf;
use openraft::{OptionalSend, RPCTypes};
use portwarden_identity::Role;
use portwarden_net::tls::{NodeTls, id_of};
use portwarden_proto::peer as proto;
use portwarden_proto::peer::append_response::Result as AppendResult;
use portwarden_proto::peer::peer_client::PeerClient as Rpc;
use portwarden_proto::peer::snapshot_request::Part;
use portwarden_proto::peer::transfer_response::Refusal;
use portwarden_runtime::blocking;
use portwarden_runtime::guard;
use portwarden_storage::{SnapshotFile, codec, fatal};
use portwarden_transport::coalesce::channel;
use portwarden_transport::error::{causes, is_connect_error, nobody_listens};
use tokio::sync::{Notify, mpsc, watch};
use tokio::time::{Instant, sleep};
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Response, Status, Streaming};

use super::claims::{Claim, Claims, Reaction};
use super::config::{CALL_MAX_BYTES, PEER_MESSAGE_MAX_BYTES};
use super::convert::{self, Malformed, read_log_id, wire_entry, wire_log_id, wire_vote};
use super::flow::{Flow, Sent, paced};
use super::identity::{ClusterCell, Identities, LocalIdentity, RefusalKind};
use super::state_machine::TableView;
use super::types::{LeaderId, LogId, Member, Metrics, NodeId, Snapshot, TypeConfig, Vote};

/// Timeout of a new TCP connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// Interval of HTTP/2 pings. A connection is closed if a ping has no response within [`KEEPALIVE_TIMEOUT`].
pub(super) const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(1);
pub(super) const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a follower can take to write entries to its disk. openraft's own timeout is one heartbeat interval, which
/// is too short for a slow disk. The HTTP/2 pings detect a dead peer earlier.
pub(super) const APPEND_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of different reasons that are logged for a member that accepts no entries, until it accepts some.
const REASONS_MAX: usize = 8;
/// `status` reports a member that has accepted no entries for this time. With a shorter time it would report every
/// restart and every change of the leader.
const FAILURE_REPORT_DELAY: Duration = Duration::from_secs(3);
/// How long a node can take to show its certificate.
const CERTIFICATE_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout and interval of the probes that check a claim.
const CLAIM_PROBE_TIMEOUT: Duration = Duration::from_secs(1);
const CLAIM_PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// A claim also takes effect if no member has contradicted it for this time. The voters that this node knows may all have
/// been replaced.
const CONTRADICTION_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a peer can take to respond to a probe after its stream of entries has ended.
const GONE_TIMEOUT: Duration = Duration::from_millis(500);
const SNAPSHOT_CHUNK_BYTES: usize = 256 << 10;
/// Number of chunks that are read from the file before the peer has taken them.
const SNAPSHOT_CHUNKS_AHEAD: usize = 4;
/// HTTP/2 flow control: the bytes that one stream can have in flight. It has room for several append requests.
pub(super) const STREAM_WINDOW_BYTES: u32 = 8 << 20;
pub(super) const CONNECTION_WINDOW_BYTES: u32 = 32 << 20;
/// Maximum size of an HTTP/2 frame. A chunk of a snapshot fits in one frame, in place of sixteen.
pub(super) const FRAME_BYTES: u32 = 1 << 20;

/// Metadata key for the kind of a refusal. It accompanies the status FAILED_PRECONDITION.
pub(super) const REFUSAL_KEY: &str = "portwarden-refusal";

/// How long a call continues after its caller has stopped waiting.
///
/// Without this, the caller would reset the HTTP/2 stream. The peer's HTTP library closes a connection on which too
/// many streams were reset before it has read them. Then the outcome of every other write on that connection would be
/// unknown. A slow peer usually responds within this time, and the stream ends normally.
const ABANDONED_CALL_TIMEOUT: Duration = Duration::from_secs(5);

/// The kinds of calls that have a connection of their own.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Lane {
    Raft,
    /// Client calls that are forwarded to the leader, requests to join the cluster, and copies of the history.
    Calls,
    Probes,
}

type Rejected = RPCError<TypeConfig>;
/// A follower's response to an append request.
type AppendReply = Result<StreamAppendResult<TypeConfig>, Rejected>;

/// Why a forwarded call has no response.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ForwardError {
    /// The peer has certainly not started the call.
    #[error("not sent: {0}")]
    NotSent(String),
    /// The peer may have executed the call.
    #[error("outcome unknown: {0}")]
    Broken(String),
}

/// Why the cluster has not accepted this node as a member.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum JoinError {
    /// The cluster never accepts the node with this id, data directory or address.
    #[error("{0}")]
    Refused(String),
    /// The error is transient, so the node can retry.
    #[error("{0}")]
    NotNow(String),
}

/// The new address of a member, and the leader and the term in which it counts, see [`PeerNetwork::relocate`].
pub type Relocation = (LeaderId, String);

/// A member that accepts no entries from this leader.
#[derive(Debug)]
struct Failing {
    since: Instant,
    /// The latest reason.
    why: String,
    /// The reasons that were logged.
    logged: BTreeSet<String>,
}

/// The connections of this node to the other members, and the data about them. Clones share both.
#[derive(Debug, Clone)]
pub struct PeerNetwork {
    pub(super) identities: Identities,
    channels: Arc<Mutex<BTreeMap<(Lane, String), Channel>>>,
    dial: Dial,
    /// The claims of other members that this node must shut down.
    claims: Arc<Mutex<Claims>>,
    refusal: Arc<watch::Sender<Option<String>>>,
    removed: Arc<watch::Sender<bool>>,
    /// The node that last sent entries or a heartbeat to this node, and when.
    led: Arc<Mutex<Option<(NodeId, Instant)>>>,
    leader_suspected: Arc<Notify>,
    closed: Arc<watch::Sender<bool>>,
    /// The sequence number of the last forwarded call. It identifies a call that must be cancelled.
    call: Arc<AtomicU64>,
    /// A member that lacks an entry before this index gets a snapshot.
    left_behind: Arc<AtomicU64>,
    /// Members that accept no entries from this node. Empty while this node is not the leader.
    failing: Arc<Mutex<BTreeMap<NodeId, Failing>>>,
    relocated: Arc<Mutex<BTreeMap<NodeId, Relocation>>>,
    /// The highest log entry that each member has acknowledged to this node.
    acknowledged: Arc<Mutex<BTreeMap<NodeId, LogId>>>,
}

impl PeerNetwork {
    pub fn new(local: LocalIdentity, cluster: ClusterCell) -> PeerNetwork {
        PeerNetwork::over(local, cluster, Dial::default())
    }

    /// Like [`PeerNetwork::new`], but with connections that `dial` makes. Simulations use it.
    pub fn over(local: LocalIdentity, cluster: ClusterCell, dial: Dial) -> PeerNetwork {
        PeerNetwork {
            dial,
            identities: Identities::new(local, cluster),
            channels: Arc::default(),
            claims: Arc::default(),
            refusal: Arc::new(watch::channel(None).0),
            removed: Arc::new(watch::channel(false).0),
            led: Arc::default(),
            leader_suspected: Arc::default(),
            closed: Arc::new(watch::channel(false).0),
            call: Arc::default(),
            left_behind: Arc::default(),
            failing: Arc::default(),
            relocated: Arc::default(),
            acknowledged: Arc::default(),
        }
    }

    /// Raft connects only to the keys of members. Otherwise a former voter with the key of the CA could take the address of
    /// a member, and acknowledge entries in its name. The other lanes must also reach nodes that are no members yet.
    fn dial_for(&self, lane: Lane) -> Dial {
        let Some(tls) = self.dial.tls.clone().filter(|_| lane == Lane::Raft) else {
            return self.dial.clone();
        };
        let identities = self.identities.clone();
        let client = tls.client.only_to(move |shown| {
            id_of(shown).is_some_and(|shown| identities.may_be_member(&shown))
        });
        Dial::tcp(Some(NodeTls { client, ..tls }))
    }

    /// Records that a member did not accept entries. Logs each reason once, because Raft retries several times a
    /// second. A member that starts accepts none for a moment, so this is logged only after [`FAILURE_REPORT_DELAY`].
    fn append_failed(&self, member: NodeId, why: &Rejected) {
        let why = why.to_string();
        let mut failing = guard(&self.failing);
        let new = || Failing { since: Instant::now(), why: String::new(), logged: BTreeSet::new() };
        let held = failing.entry(member).or_insert_with(new);
        held.why.clone_from(&why);
        let lasts = held.since.elapsed() >= FAILURE_REPORT_DELAY;
        if lasts && held.logged.len() < REASONS_MAX && held.logged.insert(why.clone()) {
            tracing::warn!(member, why, "a member does not accept log entries");
        }
    }

    fn append_accepted(&self, member: NodeId) {
        let held = guard(&self.failing).remove(&member);
        if held.is_some_and(|held| !held.logged.is_empty()) {
            tracing::info!(member, "a member accepts log entries again");
        }
    }

    /// The members that have accepted no entries from this node for [`FAILURE_REPORT_DELAY`]. Each has the time since
    /// the first failed attempt, and the latest reason. Empty if this node is not the leader.
    pub fn failing(&self) -> Vec<(NodeId, Duration, String)> {
        let failing = guard(&self.failing);
        let lasting =
            failing.iter().filter(|(_, held)| held.since.elapsed() >= FAILURE_REPORT_DELAY);
        lasting.map(|(member, held)| (*member, held.since.elapsed(), held.why.clone())).collect()
    }

    /// From now on, calls are checked against the membership in the log. The caller must call this after Raft has
    /// read its log, and before other members can call this node.
    pub fn follow(&self, metrics: WatchReceiverOf<TypeConfig, Metrics>, view: TableView) {
        self.identities.follow(metrics, view);
    }

    /// Sets the nodes through which this node enters a cluster: those of `--initial-cluster` with their ids, or the
    /// one of `--join` with the id 0. With TLS, this node accepts only their calls until it has a membership.
    pub fn enter_through(&self, entry: BTreeMap<NodeId, String>) {
        if self.dial.tls.is_some() {
            self.identities.enter_through(entry);
        }
    }

    /// Returns the name in the certificate of a node, as its peer address shows it. Empty if this cluster has no TLS.
    pub async fn certificate_of(&self, id: NodeId, peer_addr: &str) -> Result<String, String> {
        let Some(tls) = &self.dial.tls else { return Ok(String::new()) };
        if id == self.identities.local.node_id {
            return Ok(tls.server.name().to_string());
        }
        let shown = tls.principal_at(peer_addr, CERTIFICATE_TIMEOUT).await;
        let shown = shown.map_err(|error| {
            format!("cannot read the certificate of node {id} at {peer_addr}: {error}")
        })?;
        match shown.role {
            Role::Node => Ok(shown.name.to_string()),
            role => Err(format!(
                "node {id} at {peer_addr} has a certificate with the role {}: create one with \
                 `portwarden certs node`",
                role.name()
            )),
        }
    }

    /// Changes when the other members refuse the identity of this node. The text names both sides. This happens if the
    /// node has lost its data directory, or runs on a copy of another one. Its process must then exit.
    pub fn refusals(&self) -> watch::Receiver<Option<String>> {
        self.refusal.subscribe()
    }

    /// Becomes true when the other members have informed this node that it was removed from the cluster.
    pub fn removed(&self) -> watch::Receiver<bool> {
        self.removed.subscribe()
    }

    /// From now on, this leader contacts a member at another address. Its messages to the old one no longer count.
    ///
    /// The leader calls this before it proposes the new address, because openraft keeps its streams to a member when the
    /// address changes. Returns the earlier value, with which the leader can undo the call.
    pub fn relocate(&self, member: NodeId, to: Option<Relocation>) -> Option<Relocation> {
        let mut relocated = guard(&self.relocated);
        match to {
            Some(to) => relocated.insert(member, to),
            None => relocated.remove(&member),
        }
    }

    /// The highest log entry that a member has acknowledged to this node, while this node was the leader.
    pub fn acknowledged(&self, member: NodeId) -> Option<LogId> {
        guard(&self.acknowledged).get(&member).copied()
    }

    fn note_acknowledged(&self, member: NodeId, at: LogId) {
        let mut acknowledged = guard(&self.acknowledged);
        let highest = acknowledged.entry(member).or_insert(at);
        *highest = at.max(*highest);
    }

    /// The node that last sent entries or a heartbeat to this node, as only a leader does, and when.
    pub fn last_led(&self) -> Option<(NodeId, Instant)> {
        *guard(&self.led)
    }

    pub(super) fn note_led(&self, by: NodeId) {
        *guard(&self.led) = Some((by, Instant::now()));
        // Another node is the leader now, so this node no longer replicates its log.
        guard(&self.failing).clear();
    }

    /// From now on, a member that lacks an entry before `index` gets a snapshot in place of the log entries. Without
    /// this, openraft keeps the log for as long as a slow member is still receiving it.
    pub fn send_snapshot_before(&self, index: u64) {
        self.left_behind.fetch_max(index, Ordering::Relaxed);
    }

    fn needs_snapshot(&self, reply: &AppendReply) -> bool {
        let matched = match reply {
            Ok(Ok(Some(at))) => at.index,
            _ => 0,
        };
        matched < self.left_behind.load(Ordering::Relaxed)
    }

    /// Returns when this node should check whether the leader is still alive. The reason is that a stream of entries
    /// has broken, or that another member requests a pre-vote. Only one task can wait at a time.
    pub async fn leader_suspected(&self) {
        self.leader_suspected.notified().await;
    }

    pub(super) fn suspect_leader(&self) {
        self.leader_suspected.notify_one();
    }

    fn note_removed(&self) {
        if !self.removed.send_replace(true) {
            tracing::warn!("this node was removed from the cluster");
        }
    }

    /// Checks whether this node has applied its own removal from the cluster.
    pub fn check_removed(&self) {
        if self.identities.was_removed(self.identities.local.node_id) {
            self.note_removed();
        }
    }

    /// Records the claim of another member that this node must shut down. `why` has the reason. See [`Claims`].
    pub(super) fn note_claim(&self, claim: Claim, by: NodeId, why: &str) {
        let voters = self.identities.other_voters();
        let reaction = guard(&self.claims).add(claim, by, voters.as_ref());
        match reaction {
            Reaction::End => self.end_because_of(claim, why),
            Reaction::Ask => {
                tracing::warn!(
                    member = by,
                    why,
                    "a member claims that this node must end; asking the others"
                );
                let network = self.clone();
                tokio::spawn(async move {
                    tokio::select! {
                        () = network.ask_about_claims() => {}
                        () = network.closed() => {}
                    }
                });
            }
            Reaction::Wait => {}
        }
    }

    fn end_because_of(&self, claim: Claim, why: &str) {
        match claim {
            Claim::Removed => self.note_removed(),
            Claim::Replaced => drop(self.refusal.send_replace(Some(why.into()))),
        }
    }

    /// Sends probes to all other members while there are claims. A refusal of a probe is a claim too.
    async fn ask_about_claims(&self) {
        let mut contradicted_at = Instant::now();
        loop {
            let claim = guard(&self.claims).current();
            let Some(claim) = claim else { return };
            let others = self.identities.other_members();
            let asked = others.iter().map(|(id, peer_addr)| {
                self.probe(*id, peer_addr, Default::default(), CLAIM_PROBE_TIMEOUT)
            });
            let answers = join_all(asked).await;
            if answers.iter().any(Result::is_ok) {
                contradicted_at = Instant::now();
            }
            if contradicted_at.elapsed() >= CONTRADICTION_TIMEOUT {
                let why = "a member claims that this node must end, and no other member responds";
                return self.end_because_of(claim, why);
            }
            sleep(CLAIM_PROBE_INTERVAL).await;
        }
    }

    /// Describes an error of a peer for the log. If the peer has refused this node because of its identity or its
    /// removal, this function also records that.
    fn note_error(&self, to: NodeId, peer_addr: &str, status: &Status) -> String {
        let why = format!("node {to} at {peer_addr}: {}", describe(status));
        let kind = status.metadata().get(REFUSAL_KEY).and_then(|kind| kind.to_str().ok());
        if status.code() == Code::FailedPrecondition
            && let Some(claim) = kind.and_then(RefusalKind::claim)
        {
            self.note_claim(claim, to, &why);
        }
        if kind == Some(RefusalKind::SenderCertificate.on_wire()) {
            // The certificate may have been replaced since these connections were made.
            guard(&self.channels).retain(|(_, address), _| address != peer_addr);
        }
        why
    }

    /// Forwards a client's call to another node, and waits for at most `remaining_ms` of the request. This function
    /// fills in the header and the number of the call.
    pub async fn forward(
        &self,
        to: NodeId,
        peer_addr: &str,
        mut request: proto::ForwardRequest,
    ) -> Result<proto::ForwardResponse, ForwardError> {
        let left = Duration::from_millis(request.remaining_ms);
        if left.is_zero() {
            return Err(ForwardError::NotSent("the deadline has passed".into()));
        }
        if request.request.len() >= CALL_MAX_BYTES {
            let bytes = request.request.len();
            return Err(ForwardError::NotSent(format!(
                "the request has {bytes} bytes; the limit is {CALL_MAX_BYTES}"
            )));
        }
        request.header = Some(self.identities.header(to));
        request.call = self.call.fetch_add(1, Ordering::Relaxed) + 1;
        let mut rpc = self.rpc(Lane::Calls, peer_addr).map_err(ForwardError::NotSent)?;
        let mut cancel_on_drop = CancelOnDrop {
            network: self.clone(),
            rpc: rpc.clone(),
            message: Some(proto::GiveUpRequest {
                header: request.header.clone(),
                call: request.call,
            }),
        };
        let answer = self.call_with_limit(left, async move { rpc.forward(request).await }).await;
        if answer.is_some() {
            cancel_on_drop.message = None;
        }
        match answer {
            Some(Ok(response)) => Ok(response),
            Some(Err(status)) => {
                let why = self.note_error(to, peer_addr, &status);
                // The peer responds with these codes only before it starts the call.
                let refused = status.metadata().contains_key(REFUSAL_KEY)
                    || matches!(status.code(), Code::FailedPrecondition | Code::Unimplemented);
                match refused || is_connect_error(&status) {
                    true => Err(ForwardError::NotSent(why)),
                    false => Err(ForwardError::Broken(why)),
                }
            }
            None => Err(ForwardError::Broken(format!(
                "node {to} at {peer_addr} did not answer within {} ms",
                left.as_millis()
            ))),
        }
    }

    /// Asks a node for its state. Works also before the cluster exists. This function fills in the header.
    pub async fn probe(
        &self,
        to: NodeId,
        peer_addr: &str,
        request: proto::ProbeRequest,
        timeout: Duration,
    ) -> Result<proto::ProbeResponse, String> {
        match self.send_probe(to, peer_addr, request, timeout).await? {
            Some(Ok(response)) => Ok(response),
            Some(Err(status)) => Err(self.note_error(to, peer_addr, &status)),
            None => Err(format!(
                "node {to} at {peer_addr} did not answer within {} ms",
                timeout.as_millis()
            )),
        }
    }

    /// Asks the node at an address for its state, whichever id it has.
    pub async fn probe_address(
        &self,
        peer_addr: &str,
        timeout: Duration,
    ) -> Result<proto::ProbeResponse, String> {
        match self.send_probe(0, peer_addr, Default::default(), timeout).await? {
            Some(Ok(response)) => Ok(response),
            Some(Err(status)) => Err(describe(&status)),
            None => Err(format!("no response within {} ms", timeout.as_millis())),
        }
    }

    /// Sends a probe and returns the response as it is. `None`: there was no response in time.
    async fn send_probe(
        &self,
        to: NodeId,
        peer_addr: &str,
        mut request: proto::ProbeRequest,
        timeout: Duration,
    ) -> Result<Option<Result<proto::ProbeResponse, Status>>, String> {
        request.header = Some(self.identities.header(to));
        let mut rpc = self.rpc(Lane::Probes, peer_addr)?;
        Ok(self.call_with_limit(timeout, async move { rpc.probe(request).await }).await)
    }

    /// Whether the process of a member has certainly ended: either its host refuses connections to the address, or
    /// another process responds there. A missing response proves nothing, so the result is then false.
    pub async fn has_process_ended(&self, peer: NodeId, peer_addr: &str) -> bool {
        // The first attempt can fail only because the old connection is broken.
        for _ in 0..2 {
            match self.send_probe(peer, peer_addr, Default::default(), GONE_TIMEOUT).await {
                Ok(Some(Ok(answer))) => {
                    return self.identities.has_other_session(peer, &answer.session);
                }
                Ok(Some(Err(status))) if nobody_listens(&status) => return true,
                // If this node was removed, the response reports that.
                Ok(Some(Err(status))) => drop(self.note_error(peer, peer_addr, &status)),
                Ok(None) | Err(_) => return false,
            }
        }
        false
    }

    /// Asks the node at this address to add this node to the cluster. This function fills in the header.
    pub async fn join(
        &self,
        peer_addr: &str,
        mut request: proto::JoinRequest,
        timeout: Duration,
    ) -> Result<proto::JoinResponse, JoinError> {
        request.header = Some(self.identities.header(0));
        let mut rpc = self.rpc(Lane::Calls, peer_addr).map_err(JoinError::NotNow)?;
        match self.call_with_limit(timeout, async move { rpc.join(request).await }).await {
            Some(Ok(response)) => Ok(response),
            Some(Err(status)) => {
                let why = format!("the node at {peer_addr}: {}", describe(&status));
                Err(match status.code() {
                    Code::FailedPrecondition | Code::InvalidArgument => JoinError::Refused(why),
                    Code::Unimplemented => JoinError::Refused(format!(
                        "{peer_addr} does not accept new nodes: use the address of a member's \
                         `serve --listen-peer`"
                    )),
                    _ => JoinError::NotNow(why),
                })
            }
            None => {
                let ms = timeout.as_millis();
                let why = format!("the node at {peer_addr} did not answer within {ms} ms");
                Err(JoinError::NotNow(why))
            }
        }
    }

    /// Asks a member to sign new certificates for this node. This function fills in the header.
    pub async fn certify(
        &self,
        to: NodeId,
        peer_addr: &str,
        mut request: proto::CertifyRequest,
        timeout: Duration,
    ) -> Result<proto::CertifyResponse, String> {
        request.header = Some(self.identities.header(to));
        let mut rpc = self.rpc(Lane::Calls, peer_addr)?;
        self.call_member(to, peer_addr, timeout, async move { rpc.certify(request).await }).await
    }

    /// Requests a part of a member's history. This function fills in the header.
    pub async fn history(
        &self,
        to: NodeId,
        peer_addr: &str,
        mut request: proto::HistoryRequest,
        timeout: Duration,
    ) -> Result<proto::HistoryResponse, String> {
        request.header = Some(self.identities.header(to));
        let mut rpc = self.rpc(Lane::Calls, peer_addr)?;
        self.call_member(to, peer_addr, timeout, async move { rpc.history(request).await }).await
    }

    /// Like [`PeerNetwork::call_with_limit`], with a text for each failure.
    async fn call_member<T: Send + 'static>(
        &self,
        to: NodeId,
        peer_addr: &str,
        timeout: Duration,
        call: impl Future<Output = Result<Response<T>, Status>> + Send + 'static,
    ) -> Result<T, String> {
        match self.call_with_limit(timeout, call).await {
            Some(Ok(response)) => Ok(response),
            Some(Err(status)) => Err(self.note_error(to, peer_addr, &status)),
            None => Err(format!(
                "node {to} at {peer_addr} did not answer within {} ms",
                timeout.as_millis()
            )),
        }
    }

    /// Waits for a response for at most `limit`. `None`: there was none in time. The call then continues in the
    /// background (see [`ABANDONED_CALL_TIMEOUT`]).
    async fn call_with_limit<T: Send + 'static>(
        &self,
        limit: Duration,
        call: impl Future<Output = Result<Response<T>, Status>> + Send + 'static,
    ) -> Option<Result<T, Status>> {
        let network = self.clone();
        let call = tokio::spawn(async move {
            tokio::select! {
                answer = tokio::time::timeout(limit + ABANDONED_CALL_TIMEOUT, call) => answer.ok(),
                () = network.closed() => Some(Err(Status::unavailable("this node is stopping"))),
            }
        });
        let answer = tokio::time::timeout(limit, call).await.ok()?.ok()??;
        Some(answer.map(Response::into_inner))
    }

    /// Closes every connection. Otherwise two nodes in one process would keep each other's connections open.
    pub fn close(&self) {
        self.closed.send_replace(true);
        guard(&self.channels).clear();
    }

    /// Returns when this node stops.
    pub async fn closed(&self) {
        let _ = self.closed.subscribe().wait_for(|closed| *closed).await;
    }

    fn rpc(&self, lane: Lane, peer_addr: &str) -> Result<Rpc<Channel>, String> {
        if *self.closed.borrow() {
            return Err("this node is stopping".into());
        }
        let mut channels = guard(&self.channels);
        let channel = match channels.entry((lane, peer_addr.into())) {
            Entry::Occupied(held) => held.get().clone(),
            Entry::Vacant(place) => place.insert(connect(peer_addr, &self.dial_for(lane))?).clone(),
        };
        Ok(Rpc::new(channel)
            .max_decoding_message_size(PEER_MESSAGE_MAX_BYTES)
            .max_encoding_message_size(PEER_MESSAGE_MAX_BYTES))
    }
}

/// Cancels a forwarded call when it is dropped, unless the response has arrived. It is dropped early when the client
/// stops waiting for [`PeerNetwork::forward`].
struct CancelOnDrop {
    network: PeerNetwork,
    rpc: Rpc<Channel>,
    /// `None`: the response has arrived.
    message: Option<proto::GiveUpRequest>,
}

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        let (Some(message), Ok(_)) = (self.message.take(), tokio::runtime::Handle::try_current())
        else {
            return;
        };
        let (network, mut rpc) = (self.network.clone(), self.rpc.clone());
        tokio::spawn(async move {
            let call = async move { rpc.give_up(message).await };
            network.call_with_limit(ABANDONED_CALL_TIMEOUT, call).await
        });
    }
}

/// Makes the connections to other members.
#[derive(Clone)]
pub struct Dial {
    connect: Arc<dyn Fn(Endpoint) -> Channel + Send + Sync>,
    tls: Option<NodeTls>,
}

impl Dial {
    /// `connect` must return a channel that connects at its first call, not before.
    pub fn by(connect: impl Fn(Endpoint) -> Channel + Send + Sync + 'static) -> Dial {
        Dial { connect: Arc::new(connect), tls: None }
    }

    /// Connects over TCP, with TLS if `tls` is given.
    pub fn tcp(tls: Option<NodeTls>) -> Dial {
        let client = tls.as_ref().map(|tls| tls.client.clone());
        Dial { tls, ..Dial::by(move |endpoint| channel(&endpoint, client.as_ref())) }
    }
}

impl Default for Dial {
    /// Connects over TCP.
    fn default() -> Dial {
        Dial::tcp(None)
    }
}

impl std::fmt::Debug for Dial {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Dial").finish_non_exhaustive()
    }
}

/// Makes a channel that connects at its first call.
fn connect(peer_addr: &str, dial: &Dial) -> Result<Channel, String> {
    let endpoint = Endpoint::from_shared(format!("http://{peer_addr}"))
        .map_err(|error| format!("{peer_addr:?} is not a valid address: {error}"))?;
    let endpoint = endpoint
        .connect_timeout(CONNECT_TIMEOUT)
        .tcp_nodelay(true)
        .http2_keep_alive_interval(KEEPALIVE_INTERVAL)
        .keep_alive_timeout(KEEPALIVE_TIMEOUT)
        .keep_alive_while_idle(true)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES);
    Ok((dial.connect)(endpoint))
}

/// The message of the status, with its innermost cause if the error arose on this side.
fn describe(status: &Status) -> String {
    match causes(status).last() {
        Some(cause) => format!("{} ({cause})", status.message()),
        None => status.message().into(),
    }
}

impl RaftNetworkFactory<TypeConfig> for PeerNetwork {
    type Network = PeerClient;

    async fn new_client(&mut self, target: NodeId, node: &Member) -> PeerClient {
        let (network, member) = (self.clone(), node.clone());
        PeerClient { network, target, member }
    }
}

/// Sends the Raft messages of this node to one peer.
#[derive(Debug, Clone)]
pub struct PeerClient {
    network: PeerNetwork,
    target: NodeId,
    /// The peer's record in the membership when Raft created this client.
    member: Member,
}

impl PeerClient {
    fn address(&self) -> String {
        let relocated = guard(&self.network.relocated);
        match relocated.get(&self.target) {
            Some((leader, to)) if self.network.identities.is_led_by(leader) => to.clone(),
            _ => self.member.peer.clone(),
        }
    }

    #[expect(clippy::result_large_err, reason = "openraft defines the error")]
    fn rpc(&self) -> Result<Rpc<Channel>, Rejected> {
        self.network
            .rpc(Lane::Raft, &self.address())
            .map_err(|why| Unreachable::from_string(why).into())
    }

    /// The header for this peer. Raft can have a newer membership than the rest of the node, so its record comes
    /// first.
    fn header(&self) -> Option<proto::Header> {
        let mut header = self.network.identities.header(self.target);
        if header.cluster.is_empty() {
            header.cluster = self.member.cluster_id.clone();
        }
        if !self.member.incarnation.is_empty() {
            header.to_incarnation = self.member.incarnation.clone();
        }
        Some(header)
    }

    fn rejected(&self, status: &Status) -> Rejected {
        let why = self.network.note_error(self.target, &self.address(), status);
        let peer_responded = causes(status).next().is_none();
        match peer_responded || is_connect_error(status) {
            true => Unreachable::from_string(why).into(),
            false => NetworkError::from_string(why).into(),
        }
    }

    fn malformed(&self, why: Malformed) -> Rejected {
        let (target, address) = (self.target, self.address());
        let text = format!("node {target} at {address} sent a malformed response: {why}");
        NetworkError::from_string(text).into()
    }

    fn timed_out(&self, action: RPCTypes, timeout: Duration) -> Timeout<TypeConfig> {
        let id = self.network.identities.local.node_id;
        Timeout { action, id, target: self.target, timeout }
    }

    async fn within<T>(
        &self,
        action: RPCTypes,
        limit: Duration,
        call: impl Future<Output = Result<Response<T>, Status>>,
    ) -> Result<T, Rejected> {
        match tokio::time::timeout(limit, call).await {
            Ok(Ok(response)) => Ok(response.into_inner()),
            Ok(Err(status)) => Err(self.rejected(&status)),
            Err(_) => Err(self.timed_out(action, limit).into()),
        }
    }

    async fn ask_for_vote(
        &self,
        rpc: VoteRequest<TypeConfig>,
        pre_vote: bool,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, Rejected> {
        let request = proto::VoteRequest {
            header: self.header(),
            vote: Some(wire_vote(&rpc.vote)),
            last_log: rpc.last_log_id.as_ref().map(wire_log_id),
            leadership_transfer: rpc.leadership_transfer,
            pre_vote,
        };
        let mut peer = self.rpc()?;
        let answer = self.within(RPCTypes::Vote, option.soft_ttl(), peer.vote(request)).await?;
        let bound = &self.member.incarnation;
        if !bound.is_empty() && *bound != answer.incarnation {
            let (target, found) = (self.target, &answer.incarnation);
            let why = format!("incarnation {found} voted as node {target}, which is {bound}");
            return Err(Unreachable::from_string(why).into());
        }
        self.network.identities.learn(self.target, &answer.incarnation);
        let read = || {
            let vote = self.read_vote(answer.vote)?;
            Ok(VoteResponse::new(vote, read_log_id(answer.last_log)?, answer.granted))
        };
        read().map_err(|why| self.malformed(why))
    }

    fn read_vote(&self, vote: Option<proto::Vote>) -> Result<Vote, Malformed> {
        self.network.identities.read_vote(vote)
    }

    #[expect(clippy::result_large_err, reason = "openraft defines the error")]
    fn read_append(&self, answer: proto::AppendResponse) -> AppendReply {
        self.network.identities.learn(self.target, &answer.incarnation);
        let read = || match answer.result.ok_or("the result is missing")? {
            AppendResult::Success(success) => Ok(Ok(read_log_id(success.matched)?)),
            AppendResult::Conflict(conflict) => {
                let at =
                    read_log_id(conflict.at)?.ok_or("the log id of the conflict is missing")?;
                Ok(Err(StreamAppendError::Conflict(at)))
            }
            AppendResult::HigherVote(vote) => {
                Ok(Err(StreamAppendError::HigherVote(self.read_vote(Some(vote))?)))
            }
        };
        read().map_err(|why| self.malformed(why))
    }
}

fn wire_append(
    header: Option<proto::Header>,
    request: &AppendEntriesRequest<TypeConfig>,
) -> proto::AppendRequest {
    proto::AppendRequest {
        header,
        vote: Some(wire_vote(&request.vote)),
        prev: request.prev_log_id.as_ref().map(wire_log_id),
        commit: request.leader_commit.as_ref().map(wire_log_id),
        entries: request.entries.iter().map(wire_entry).collect(),
    }
}

/// The responses of one append stream. Fails if a response is missing for [`APPEND_TIMEOUT`].
struct AppendResponses<'a> {
    client: &'a PeerClient,
    address: String,
    answers: Streaming<proto::AppendResponse>,
    flow: Flow,
    /// Responses that have arrived, but that [`Flow`] does not release to openraft yet.
    received: VecDeque<(Sent, AppendReply)>,
    /// Responses that openraft can have now.
    ready: VecDeque<AppendReply>,
}

impl AppendResponses<'_> {
    /// The next response for openraft. `None`: the peer has responded to all requests, and there will be no more.
    async fn next(&mut self) -> Option<AppendReply> {
        let client = self.client;
        let broke = |how: &str| {
            let (target, address) = (client.target, &self.address);
            let why = format!("node {target} at {address} {how}");
            Some(Err(NetworkError::from_string(why).into()))
        };
        loop {
            if let Some(answer) = self.ready.pop_front() {
                return Some(answer);
            }
            if client.address() != self.address {
                return broke("has moved to another address");
            }
            self.flow.delivered();
            let due = self.flow.is_due();
            match tokio::time::timeout(APPEND_TIMEOUT, self.answers.message()).await {
                Ok(Ok(Some(answer))) => {
                    let Some(sent) = self.flow.on_response() else {
                        return broke("sent a response without a request");
                    };
                    // The new address may have been proposed while this node waited.
                    if client.address() != self.address {
                        return broke("has moved to another address");
                    }
                    let read = client.read_append(answer);
                    // The peer sends nothing after a refusal.
                    if !matches!(read, Ok(Ok(_))) {
                        return Some(read);
                    }
                    if sent.has_entries {
                        let seconds = sent.at.elapsed().as_secs_f64();
                        histogram!("portwarden_replicate_seconds").record(seconds);
                    }
                    // A heartbeat does not keep entries in the log, and its response shows that the peer is alive.
                    if sent.has_entries && client.network.needs_snapshot(&read) {
                        return broke("is too far behind for log entries and needs a snapshot");
                    }
                    if let Ok(Ok(Some(at))) = &read {
                        client.network.note_acknowledged(client.target, *at);
                    }
                    client.network.append_accepted(client.target);
                    self.received.push_back((sent, read));
                    self.ready = self.flow.release(&mut self.received);
                }
                Ok(Ok(None)) if self.flow.is_due() => return broke("did not answer all requests"),
                Ok(Ok(None)) => return None,
                // openraft may have new entries since the last response. It would treat an error as the response to
                // those. If the peer is gone, the next request fails.
                Ok(Err(_)) if !self.flow.is_due() => return None,
                Ok(Err(status)) => return Some(Err(client.rejected(&status))),
                // The response was due during the whole time.
                Err(_) if due => {
                    let error = client.timed_out(RPCTypes::AppendEntries, APPEND_TIMEOUT);
                    return Some(Err(error.into()));
                }
                Err(_) => {}
            }
        }
    }
}

impl RaftNetworkV2<TypeConfig> for PeerClient {
    type SnapshotData = SnapshotFile;

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<AppendEntriesResponse<TypeConfig>, Rejected> {
        let mut answers = self.stream_append(stream::iter([rpc]), option).await?;
        match answers.next().await {
            Some(answer) => answer.map(AppendEntriesResponse::from),
            None => Err(NetworkError::from_string("the peer closed the stream").into()),
        }
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        option: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, AppendReply>, Rejected>>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + OptionalSend + Unpin + 'static,
    {
        let client: &'s PeerClient = self;
        let mut header = client.header();
        let (requests, flow) = paced(input);
        let mut requests = requests.map(move |request| wire_append(header.take(), &request));
        Box::pin(async move {
            // openraft's backoff after a failure is in its stream of requests. So wait for the first request before the
            // call. Otherwise this node would call an unreachable peer in a busy loop.
            let first = requests.next().await;
            let requests = stream::iter(first).chain(requests);
            let limit = option.soft_ttl().max(CONNECT_TIMEOUT);
            let failed = |why: &Rejected| client.network.append_failed(client.target, why);
            let opened = async {
                let mut peer = client.rpc()?;
                client.within(RPCTypes::AppendEntries, limit, peer.append(requests)).await
            };
            let address = client.address();
            let answers = opened.await.inspect_err(failed)?;
            let (received, ready) = Default::default();
            let answers = AppendResponses { client, address, answers, flow, received, ready };
            let answers = stream::unfold(Some(answers), move |state| async move {
                let mut answers = state?;
                let answer = answers.next().await?.inspect_err(failed);
                // The peer sends nothing after a refusal.
                let goes_on = matches!(answer, Ok(Ok(_)));
                Some((answer, goes_on.then_some(answers)))
            });
            Ok(answers.boxed())
        })
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, Rejected> {
        self.ask_for_vote(rpc, false, option).await
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, Rejected> {
        self.ask_for_vote(rpc, true, option).await
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let head = proto::SnapshotHead {
            header: self.header(),
            vote: Some(wire_vote(&vote)),
            meta: codec::encode_head(&convert::head(&snapshot.meta)).into(),
            length: snapshot.snapshot.length_bytes(),
        };
        let mut peer = self.rpc()?;
        let (parts, outgoing) = mpsc::channel(SNAPSHOT_CHUNKS_AHEAD);
        let progress = Arc::new(AtomicU64::new(0));
        let counter = progress.clone();
        let file = snapshot.snapshot;
        // This task ends with the call, because its channel is then closed.
        tokio::spawn(send_file(file.clone(), head, parts, counter));
        let call = peer.snapshot(ReceiverStream::new(outgoing));
        let limit = option.soft_ttl();
        tokio::select! {
            closed = cancel => Err(closed.into()),
            () = stalled(&progress, limit) => {
                Err(self.timed_out(RPCTypes::InstallSnapshot, limit).into())
            }
            answer = call => {
                let answer = match answer {
                    Ok(answer) => answer.into_inner(),
                    Err(status) => {
                        if matches!(status.code(), Code::Internal | Code::InvalidArgument) {
                            check_snapshot(file).await;
                        }
                        return Err(self.rejected(&status).into());
                    }
                };
                let vote = self.read_vote(answer.vote).map_err(|why| self.malformed(why))?;
                Ok(SnapshotResponse::new(vote))
            }
        }
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig>, Rejected> {
        let message = proto::TransferRequest {
            header: self.header(),
            from_leader: Some(wire_vote(request.from_leader())),
            to_node: *request.to_node_id(),
            last_log: request.last_log_id().map(wire_log_id),
        };
        let mut peer = self.rpc()?;
        let call = peer.transfer_leader(message);
        let answer = self.within(RPCTypes::TransferLeader, option.soft_ttl(), call).await?;
        let read = || {
            Ok(match answer.refusal {
                None => Ok(()),
                Some(Refusal::VoteChanged(actual)) => Err(TransferLeaderError::VoteChanged {
                    expected: *request.from_leader(),
                    actual: self.read_vote(Some(actual))?,
                }),
                Some(Refusal::LogBehind(behind)) => Err(TransferLeaderError::LogNotFlushed {
                    expected: request.last_log_id().copied(),
                    actual: read_log_id(behind.last_log)?,
                }),
            })
        };
        read().map_err(|why| self.malformed(why))
    }
}

/// Exits the process if the snapshot file is damaged. Otherwise this node would send it to the peer forever. At the
/// next start, the node renames the file to `*.damaged` and uses the older snapshot.
async fn check_snapshot(file: SnapshotFile) {
    if let Ok(Err(error)) = blocking(move || file.check()).await {
        fatal("a snapshot that a member needs is damaged", &error);
    }
}

/// Sends the head of a snapshot, its file in chunks, and its end. Stops if the receiver is gone or the file cannot be
/// read. The peer then misses the end, and rejects the incomplete snapshot.
async fn send_file(
    file: SnapshotFile,
    head: proto::SnapshotHead,
    parts: mpsc::Sender<proto::SnapshotRequest>,
    progress: Arc<AtomicU64>,
) {
    let send = async |part| {
        progress.fetch_add(1, Ordering::Relaxed);
        parts.send(proto::SnapshotRequest { part: Some(part) }).await.is_ok()
    };
    if !send(Part::Head(head)).await {
        return;
    }
    let mut crc = crc32fast::Hasher::new();
    let mut offset = 0;
    loop {
        let chunk = match read_chunk(&file, offset).await {
            Ok(chunk) => chunk,
            Err(error) => {
                let path = file.path().display();
                tracing::error!(%path, %error, "cannot read a snapshot to send it to a member");
                return;
            }
        };
        if chunk.is_empty() {
            break;
        }
        crc.update(&chunk);
        offset += chunk.len() as u64;
        if !send(Part::Data(chunk.into())).await {
            return;
        }
    }
    send(Part::End(proto::SnapshotEnd { crc32: crc.finalize() })).await;
}

/// Reads the chunk at `offset`. Empty at the end of the file.
async fn read_chunk(file: &SnapshotFile, offset: u64) -> std::io::Result<Vec<u8>> {
    let file = file.clone();
    let read = blocking(move || {
        let mut chunk = vec![0; SNAPSHOT_CHUNK_BYTES];
        loop {
            match file.read_at(&mut chunk, offset) {
                Err(error) if error.kind() == std::io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
                Ok(read) => {
                    chunk.truncate(read);
                    return Ok(chunk);
                }
            }
        }
    });
    read.await.map_err(std::io::Error::other)?
}

/// Returns when no chunk was sent for `limit`. After the last chunk, this is how long the peer can take to install
/// it.
async fn stalled(progress: &AtomicU64, limit: Duration) {
    let mut seen = None;
    loop {
        let now = progress.load(Ordering::Relaxed);
        if seen == Some(now) {
            return;
        }
        seen = Some(now);
        sleep(limit).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn member_that_accepts_no_entries_is_reported_after_a_while() {
        let local = LocalIdentity {
            node_id: 1,
            incarnation: "one".into(),
            session: "first".into(),
            peer: String::new(),
            client_endpoint: String::new(),
        };
        let network = PeerNetwork::new(local, ClusterCell::default());
        let fails = |why: &str| network.append_failed(3, &Unreachable::from_string(why).into());
        let latest = || network.failing().pop().map(|(member, _, why)| (member, why));
        for accepts in [true, false] {
            fails("refused");
            fails("silent");
            assert_eq!(latest(), None, "it may be starting");
            tokio::time::advance(FAILURE_REPORT_DELAY).await;
            assert!(latest().is_some_and(|(member, why)| member == 3 && why.contains("silent")));
            fails("refused");
            assert!(latest().is_some_and(|(_, why)| why.contains("refused")));
            match accepts {
                true => network.append_accepted(3),
                false => network.note_led(2),
            }
            assert_eq!(latest(), None);
        }
    }
}
