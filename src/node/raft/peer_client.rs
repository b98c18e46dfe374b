//! The client side of the protocol between members: Raft messages, probes and forwarded calls.
//!
//! Each peer address has up to three HTTP/2 connections, one for each [`Lane`]: Raft, forwarded
//! calls, and probes. A connection is made for the first call, and made again after it breaks. The
//! lanes are separate because client calls come in bursts. A burst must not delay heartbeats, and a
//! broken connection must not affect the other lanes.
//!
//! Raft's log entries use one long stream to each follower. The requests go out as openraft
//! produces them, and the responses arrive in the same order. [`super::flow`] decides when openraft
//! is asked for the next request. Heartbeats use short streams of their own. A snapshot is read
//! from its file in chunks while it is sent.
//!
//! Errors:
//!
//! - `Unreachable`: the peer cannot be reached, or refuses the call. openraft retries with backoff.
//! - `NetworkError`: the connection broke during the call. openraft retries soon.
//! - Every wait has a timeout: for the connection, for each response, and for each chunk of a
//!   snapshot.
//! - A forwarded call fails with [`ForwardError::NotSent`] only if the peer certainly did not start
//!   it. In all other cases it fails with [`ForwardError::Broken`], and its outcome is unknown.
//! - If a caller stops waiting, its call continues in the background for a few seconds, see
//!   [`calls`].

mod calls;
mod connection_check;
mod leader_messages;
mod links;
mod messages;
mod snapshot;
mod transfers;

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::future::join_all;
use openraft::errors::RPCError;
use openraft::raft::AppendResult;
use openraft::type_config::alias::WatchReceiverOf;
use parking_lot::Mutex;
use portwarden_dialer::coalesce::channel;
use portwarden_dialer::error::causes;
use portwarden_identity::Role;
use portwarden_listener::tls::{NodeTls, id_of};
use portwarden_proto::peer::peer_client::PeerClient as Rpc;
use portwarden_storage::Progress;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep};
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status};

pub use self::calls::{ForwardError, JoinError};
use self::connection_check::Attempts;
use self::leader_messages::LeaderMessages;
pub use self::links::Links;
pub use self::messages::PeerClient;
use self::transfers::Transfers;
use super::config::PEER_MESSAGE_MAX_BYTES;
use super::convert::position;
use super::election_pause::ElectionPause;
use super::identity::{ClusterCell, Identities, LocalIdentity, RefusalKind};
use super::shutdown_requests::{Reaction, ShutdownRequest, ShutdownRequests};
use super::state_machine::TableView;
use super::types::{LeaderId, LogId, Metrics, NodeId, TypeConfig};

/// Timeout of a new TCP connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// Interval of HTTP/2 pings. A connection is closed if a ping has no response within
/// [`KEEPALIVE_TIMEOUT`].
pub(super) const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(1);
pub(super) const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a follower can take to write entries to its disk. openraft's own timeout is one
/// heartbeat interval, which is too short for a slow disk. The HTTP/2 pings detect a dead peer
/// earlier.
pub(super) const APPEND_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a voter can take to store its vote. A late vote still wins the election, whereas a new
/// election would need the same syncs again. So this only limits the calls to a disk that hangs.
const VOTE_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum number of different reasons that are logged for a member that accepts no entries, until
/// it accepts some.
const REASONS_MAX: usize = 8;
/// `status` reports a member that has accepted no entries for this time. With a shorter time it
/// would report every restart and every change of the leader.
const FAILURE_REPORT_DELAY: Duration = Duration::from_secs(3);
/// How long a node can take to show its certificate.
const CERTIFICATE_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout and interval of the probes that check a shutdown request.
const SHUTDOWN_PROBE_TIMEOUT: Duration = Duration::from_secs(1);
const SHUTDOWN_PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// A shutdown request also takes effect if no member has contradicted it for this time. The voters
/// that this node knows may all have been replaced.
const CONTRADICTION_TIMEOUT: Duration = Duration::from_secs(60);
/// HTTP/2 flow control: the bytes that one stream can have in flight. It has room for several
/// append requests.
pub(super) const STREAM_WINDOW_BYTES: u32 = 8 << 20;
pub(super) const CONNECTION_WINDOW_BYTES: u32 = 32 << 20;
/// Maximum size of an HTTP/2 frame. A chunk of a snapshot fits in one frame, in place of sixteen.
pub(super) const FRAME_BYTES: u32 = 1 << 20;

/// Metadata key for the kind of a refusal. It accompanies the status FAILED_PRECONDITION.
pub(super) const REFUSAL_KEY: &str = "portwarden-refusal";

/// The kinds of calls that have a connection of their own.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Lane {
    Raft,
    /// Client calls that are forwarded to the leader, the checks of this link, requests to join the
    /// cluster, and copies of the history.
    Calls,
    Probes,
}

type Rejected = RPCError<TypeConfig>;
/// A follower's response to an append request.
type AppendReply = Result<AppendResult<TypeConfig>, Rejected>;

/// The new address of a member, and the leader and the term in which it counts, see
/// [`PeerNetwork::relocate`].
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
    /// The requests of other members that this node shuts down.
    shutdown_requests: Arc<Mutex<ShutdownRequests>>,
    refusal: Arc<watch::Sender<Option<String>>>,
    removed: Arc<watch::Sender<bool>>,
    led: Arc<Mutex<LeaderMessages>>,
    leader_suspected: Arc<Notify>,
    closed: Arc<watch::Sender<bool>>,
    /// The sequence number of the last forwarded call. It identifies a call that must be cancelled.
    call: Arc<AtomicU64>,
    /// A member that lacks an entry before this index gets a snapshot.
    left_behind: Arc<AtomicU64>,
    /// Members that accept no entries from this node. Empty while this node is not the leader.
    failing: Arc<Mutex<BTreeMap<NodeId, Failing>>>,
    relocated: Arc<Mutex<BTreeMap<NodeId, Relocation>>>,
    /// The last acknowledgement that each member has sent to this node.
    acknowledged: Arc<Mutex<BTreeMap<NodeId, Progress>>>,
    /// See [`PeerNetwork::losing_entries`].
    losing_entries: Arc<Mutex<BTreeSet<NodeId>>>,
    links: Arc<Links>,
    attempts: Arc<Attempts>,
    transfers: Arc<Transfers>,
    /// The last other cluster that has called this node as one of its members, and when.
    foreign_call: Arc<Mutex<Option<(String, Instant)>>>,
    election_pause: ElectionPause,
}

impl PeerNetwork {
    /// Creates a network whose connections `dial` makes: over TCP, or in a simulation.
    pub fn new(local: LocalIdentity, cluster: ClusterCell, dial: Dial) -> PeerNetwork {
        PeerNetwork {
            dial,
            identities: Identities::new(local, cluster),
            channels: Arc::default(),
            shutdown_requests: Arc::default(),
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
            losing_entries: Arc::default(),
            links: Arc::default(),
            attempts: Arc::default(),
            transfers: Arc::default(),
            foreign_call: Arc::default(),
            election_pause: ElectionPause::default(),
        }
    }

    pub fn links(&self) -> &Links {
        &self.links
    }

    pub fn election_pause(&self) -> &ElectionPause {
        &self.election_pause
    }

    pub(super) fn note_foreign_call(&self, cluster: &str) {
        *self.foreign_call.lock() = Some((cluster.into(), Instant::now()));
    }

    /// The id of another cluster that has called this node as its member within this time.
    pub fn foreign_caller(&self, within: Duration) -> Option<String> {
        let (cluster, at) = self.foreign_call.lock().clone()?;
        (at.elapsed() < within).then_some(cluster)
    }

    /// Raft connects only to the keys of members. Otherwise a former voter with the key of the CA
    /// could take the address of a member, and acknowledge entries in its name. The other lanes
    /// must also reach nodes that are no members yet.
    fn dial_for(&self, lane: Lane) -> Dial {
        let tls = match &self.dial.tls {
            Some(tls) if lane == Lane::Raft => tls.clone(),
            _ => return self.dial.clone(),
        };
        let identities = self.identities.clone();
        let client = tls.client.only_to(move |shown| {
            id_of(shown).is_some_and(|shown| identities.may_be_member(&shown))
        });
        Dial::tcp(Some(NodeTls { client, ..tls }))
    }

    /// Records that a member did not accept entries. Logs each reason once, because Raft retries
    /// several times a second. A member that starts accepts none for a moment, so this is logged
    /// only after [`FAILURE_REPORT_DELAY`].
    fn append_failed(&self, member: NodeId, why: &Rejected) {
        let why = why.to_string();
        let mut failing = self.failing.lock();
        let new = || Failing { since: Instant::now(), why: String::new(), logged: BTreeSet::new() };
        let held = failing.entry(member).or_insert_with(new);
        held.why.clone_from(&why);
        let lasts = held.since.elapsed() >= FAILURE_REPORT_DELAY;
        if lasts && held.logged.len() < REASONS_MAX && held.logged.insert(why.clone()) {
            tracing::warn!(member, why, "a member does not accept log entries");
        }
    }

    fn append_accepted(&self, member: NodeId) {
        let held = self.failing.lock().remove(&member);
        if held.is_some_and(|held| !held.logged.is_empty()) {
            tracing::info!(member, "a member accepts log entries again");
        }
    }

    /// The members that have accepted no entries from this node for [`FAILURE_REPORT_DELAY`]. Each
    /// has the time since the first failed attempt, and the latest reason. Empty if this node is
    /// not the leader.
    pub fn failing(&self) -> Vec<(NodeId, Duration, String)> {
        let failing = self.failing.lock();
        let lasting =
            failing.iter().filter(|(_, held)| held.since.elapsed() >= FAILURE_REPORT_DELAY);
        lasting.map(|(member, held)| (*member, held.since.elapsed(), held.why.clone())).collect()
    }

    /// From now on, calls are checked against the membership in the log. The caller must call this
    /// after Raft has read its log, and before other members can call this node.
    pub fn follow(&self, metrics: WatchReceiverOf<TypeConfig, Metrics>, view: TableView) {
        self.identities.follow(metrics, view);
    }

    /// Sets the nodes through which this node enters a cluster: those of `--initial-cluster` with
    /// their ids, or the one of `--join` with the id 0. With TLS, this node accepts only their
    /// calls until it has a membership.
    pub fn enter_through(&self, entry: BTreeMap<NodeId, String>) {
        if self.dial.tls.is_some() {
            self.identities.enter_through(entry);
        }
    }

    /// Returns the name in the certificate of a node, as its peer address shows it. Empty if this
    /// cluster has no TLS.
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

    /// Changes when the other members refuse the identity of this node. The text names both sides.
    /// This happens if the node has lost its data directory, or runs on a copy of another one. Its
    /// process must then exit.
    pub fn refusals(&self) -> watch::Receiver<Option<String>> {
        self.refusal.subscribe()
    }

    /// Becomes true when the other members have informed this node that it was removed from the
    /// cluster.
    pub fn removed(&self) -> watch::Receiver<bool> {
        self.removed.subscribe()
    }

    /// From now on, this leader contacts a member at another address. Its messages to the old one
    /// no longer count.
    ///
    /// The leader calls this before it proposes the new address, because openraft keeps its streams
    /// to a member when the address changes. Returns the earlier value, with which the leader can
    /// undo the call.
    pub fn relocate(&self, member: NodeId, to: Option<Relocation>) -> Option<Relocation> {
        let mut relocated = self.relocated.lock();
        match to {
            Some(to) => relocated.insert(member, to),
            None => relocated.remove(&member),
        }
    }

    /// The last acknowledgement that a member has sent to this node, in any of this node's terms.
    pub fn acknowledged(&self, member: NodeId) -> Option<Progress> {
        self.acknowledged.lock().get(&member).copied()
    }

    fn note_acknowledged(&self, member: NodeId, term: u64, entry: &LogId) {
        let at = Progress { term, leader: self.identities.local.node_id, entry: position(entry) };
        let mut acknowledged = self.acknowledged.lock();
        if acknowledged.get(&member).is_none_or(|highest| at > *highest) {
            acknowledged.insert(member, at);
            self.losing_entries.lock().remove(&member);
        }
    }

    /// The members whose connection broke with entries in flight, and which have acknowledged no
    /// further entry since. A link that drops large packets stays in this state, while a slow disk
    /// breaks no connection. A snapshot for the member, or another leader, also ends the state.
    pub fn losing_entries(&self) -> BTreeSet<NodeId> {
        self.losing_entries.lock().clone()
    }

    /// The node that last sent entries or a heartbeat to this node, as only a leader does, and
    /// when.
    pub fn last_led(&self) -> Option<(NodeId, Instant)> {
        self.led.lock().latest()
    }

    /// The time at which `leader` last sent entries or a heartbeat to this node, if it ever has.
    pub fn last_led_by(&self, leader: NodeId) -> Option<Instant> {
        self.led.lock().latest_of(leader)
    }

    /// Whether no message of a leader has been late recently.
    pub fn is_led_punctually(&self) -> bool {
        self.led.lock().are_punctual()
    }

    pub(super) fn note_led(&self, by: NodeId, term: u64) {
        self.led.lock().note(by, term);
        self.election_pause.note_leader(by);
        // Another node is the leader now, so this node no longer replicates its log.
        self.failing.lock().clear();
        self.losing_entries.lock().clear();
    }

    /// From now on, a member that lacks an entry before `index` gets a snapshot in place of the log
    /// entries. Without this, openraft keeps the log for as long as a slow member is still
    /// receiving it.
    pub fn send_snapshot_before(&self, index: u64) {
        self.left_behind.fetch_max(index, Ordering::Relaxed);
    }

    /// Whether a member is receiving or installing a snapshot from this node.
    ///
    /// The first chunks only fill buffers, also if none of them arrives. So a transfer counts once
    /// it has lasted for longer than a connection that delivers nothing.
    pub fn is_receiving_snapshot(&self, member: NodeId) -> bool {
        let proof = CONNECT_TIMEOUT + KEEPALIVE_INTERVAL + KEEPALIVE_TIMEOUT;
        self.transfers.age(member).is_some_and(|age| age > proof)
    }

    fn needs_snapshot(&self, reply: &AppendReply) -> bool {
        let matched = match reply {
            Ok(Ok(Some(at))) => at.index,
            _ => 0,
        };
        matched < self.left_behind.load(Ordering::Relaxed)
    }

    /// Returns when this node should check whether the leader is still alive. The reason is that a
    /// stream of entries has broken, or that another member requests a pre-vote. Only one task can
    /// wait at a time.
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

    /// Records the request of another member that this node shuts down. `why` has the reason. See
    /// [`ShutdownRequests`].
    pub(super) fn note_shutdown_request(&self, request: ShutdownRequest, by: NodeId, why: &str) {
        let voters = self.identities.other_voters();
        let reaction = self.shutdown_requests.lock().add(request, by, voters.as_ref());
        match reaction {
            Reaction::End => self.end_because_of(request, why),
            Reaction::Ask => {
                tracing::warn!(
                    member = by,
                    why,
                    "a member requests that this node shuts down; asking the others"
                );
                let network = self.clone();
                tokio::spawn(async move {
                    tokio::select! {
                        () = network.ask_about_shutdown_requests() => {}
                        () = network.closed() => {}
                    }
                });
            }
            Reaction::Wait => {}
        }
    }

    fn end_because_of(&self, request: ShutdownRequest, why: &str) {
        match request {
            ShutdownRequest::Removed => self.note_removed(),
            ShutdownRequest::Replaced => {
                self.refusal.send_replace(Some(why.into()));
            }
        }
    }

    /// Sends probes to all other members while there are shutdown requests. A refusal of a probe is
    /// a shutdown request too.
    async fn ask_about_shutdown_requests(&self) {
        let mut contradicted_at = Instant::now();
        loop {
            let request = self.shutdown_requests.lock().current();
            let Some(request) = request else { return };

            let others = self.identities.other_members();
            let asked = others.iter().map(|(id, peer_addr)| {
                self.probe(*id, peer_addr, Default::default(), SHUTDOWN_PROBE_TIMEOUT)
            });
            let answers = join_all(asked).await;
            if answers.iter().any(Result::is_ok) {
                contradicted_at = Instant::now();
            }

            if contradicted_at.elapsed() >= CONTRADICTION_TIMEOUT {
                let why =
                    "a member requests that this node shuts down, and no other member responds";
                return self.end_because_of(request, why);
            }
            sleep(SHUTDOWN_PROBE_INTERVAL).await;
        }
    }

    /// Describes an error of a peer for the log. If the peer has refused this node because of its
    /// identity or its removal, this function also records that.
    fn note_error(&self, to: NodeId, peer_addr: &str, status: &Status) -> String {
        let why = format!("node {to} at {peer_addr}: {}", describe(status));
        let kind = status.metadata().get(REFUSAL_KEY).and_then(|kind| kind.to_str().ok());
        if status.code() == Code::FailedPrecondition
            && let Some(request) = kind.and_then(RefusalKind::shutdown_request)
        {
            self.note_shutdown_request(request, to, &why);
        }
        if kind == Some(RefusalKind::SenderCertificate.on_wire()) {
            // The certificate may have been replaced since these connections were made.
            self.channels.lock().retain(|(_, address), _| address != peer_addr);
        }
        why
    }

    /// Closes every connection. Otherwise two nodes in one process would keep each other's
    /// connections open.
    pub fn close(&self) {
        self.closed.send_replace(true);
        self.channels.lock().clear();
    }

    /// Returns when this node stops.
    pub async fn closed(&self) {
        let _ = self.closed.subscribe().wait_for(|closed| *closed).await;
    }

    fn rpc(&self, lane: Lane, peer_addr: &str) -> Result<Rpc<Channel>, String> {
        if *self.closed.borrow() {
            return Err("this node is stopping".into());
        }
        let mut channels = self.channels.lock();
        let channel = match channels.entry((lane, peer_addr.into())) {
            Entry::Occupied(held) => held.get().clone(),
            Entry::Vacant(place) => place.insert(connect(peer_addr, &self.dial_for(lane))?).clone(),
        };
        Ok(Rpc::new(channel)
            .max_decoding_message_size(PEER_MESSAGE_MAX_BYTES)
            .max_encoding_message_size(PEER_MESSAGE_MAX_BYTES))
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

#[cfg(test)]
mod tests {
    use openraft::errors::Unreachable;

    use super::*;

    fn network() -> PeerNetwork {
        let local = LocalIdentity {
            node_id: 1,
            incarnation: "one".into(),
            session: "first".into(),
            peer: String::new(),
            client_endpoint: String::new(),
        };
        PeerNetwork::new(local, ClusterCell::default(), Default::default())
    }

    #[tokio::test(start_paused = true)]
    async fn snapshot_counts_while_it_outlasts_a_dead_connection() {
        let network = network();
        let transfer = network.transfers.begin(3);
        tokio::time::advance(KEEPALIVE_INTERVAL + KEEPALIVE_TIMEOUT).await;
        assert!(!network.is_receiving_snapshot(3));

        tokio::time::advance(KEEPALIVE_TIMEOUT).await;
        assert!(network.is_receiving_snapshot(3) && !network.is_receiving_snapshot(2));
        drop(transfer);
        assert!(!network.is_receiving_snapshot(3));
    }

    #[tokio::test(start_paused = true)]
    async fn member_that_accepts_no_entries_is_reported_after_a_while() {
        let network = network();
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
            if accepts {
                network.append_accepted(3);
            } else {
                network.note_led(2, 1);
            }
            assert_eq!(latest(), None);
        }
    }
}
