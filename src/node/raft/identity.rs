//! Identities of the members: every call between them names its sender and its receiver, and is
//! refused if they are wrong.
//!
//! Node ids and addresses are not enough, because an operator can lose or copy a data directory. So
//! two more ids exist:
//!
//! - The *incarnation* is the random id of a data directory. The membership binds each node id to
//!   one incarnation. The binding is in the log, so it survives restarts and changes of the leader,
//!   and the table keeps it after the member was removed. A node that has lost its data has a new
//!   incarnation. It can neither vote nor receive entries under its old id, and must join under a
//!   new one. Otherwise it could help to elect a leader without acknowledged writes.
//! - The *session* is the random id of a process. It detects two processes on copies of one data
//!   directory, because these have the same incarnation. The right process is the one that responds
//!   at the member's address ([`Sessions`]).
//!
//! A node refuses a call in these cases, with a text that names both sides:
//!
//! - It is for another node, for another cluster, or for another incarnation of this node.
//! - The sender's id is bound to another incarnation, or was removed from the cluster.
//! - The sender is not the process that responds at the member's address.
//! - With TLS: the caller's certificate does not belong to the sender.
//!
//! Raft's own calls and forwarded calls must have all these ids. Probes and joins can leave out
//! those that the sender does not know yet.
//!
//! With TLS, the membership also binds each node id to the name in one certificate. Ids and
//! incarnations are no secrets, but only the node itself has the key of its certificate. A member
//! is not bound yet if an operator has just added it, or if the cluster has just begun to use TLS.
//! Its calls are then accepted if its address shows the same certificate as the caller. A
//! certificate that belongs to no member only permits joining, a probe without effect, and evidence
//! of a second cluster (decision 35). In a cluster that records its certificates, the membership
//! also has the key of each member.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::type_config::alias::WatchReceiverOf;
use parking_lot::Mutex;
use portwarden_identity::{CertificateId, KeyFingerprint};
use portwarden_planted::{self as planted, Bug};
use portwarden_proto::peer::{self as proto, Header};

use super::convert::{self, Malformed};
use super::shutdown_requests::ShutdownRequest;
use super::state_machine::TableView;
use super::types::{LeaderId, LogId, Member, Membership, Metrics, NodeId, TypeConfig, Vote};

/// How far the term of a vote can be above the term of this node.
///
/// Each election raises the term by one, so a node never misses that many. Without a limit, a
/// single false vote could raise the term to its maximum, and then no election would be possible
/// any more.
const TERM_JUMP_MAX: u64 = 1 << 32;
/// The highest term that a node accepts before it has a term of its own. The node cannot tell how
/// many elections there were before.
const FIRST_TERM_MAX: u64 = 1 << 62;
/// Maximum length of each text in a header. The longest one is an address.
const HEADER_TEXT_MAX_BYTES: usize = 512;
/// Maximum number of nodes whose incarnations are remembered without the membership.
const LEARNED_MAX: usize = 64;

/// The identity of this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LocalIdentity {
    pub node_id: NodeId,
    /// The random id of its data directory.
    pub incarnation: String,
    /// The random id of its process, created when it opened the data directory.
    pub session: String,
    /// The address for other members, `host:port`. Empty: the one in the membership.
    pub peer: String,
    /// The address for clients, `host:port`.
    pub client_endpoint: String,
}

/// Holds the id of the cluster once it is known. Clones share it.
#[derive(Debug, Clone, Default)]
pub struct ClusterCell(Arc<OnceLock<String>>);

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("this node belongs to cluster {held} and not to {given}")]
pub struct ClusterMismatch {
    pub held: String,
    pub given: String,
}

impl ClusterCell {
    pub fn get(&self) -> Option<&str> {
        self.0.get().map(String::as_str)
    }

    /// Sets the id. Fails if another one is set already.
    pub fn set(&self, id: &str) -> Result<(), ClusterMismatch> {
        let held = self.0.get_or_init(|| id.to_string());
        if held != id {
            return Err(ClusterMismatch { held: held.clone(), given: id.into() });
        }
        Ok(())
    }
}

/// The reason for a refusal. Its name is sent to the caller.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RefusalKind {
    /// The header is missing, lacks a required field, or has a field that is too long.
    Incomplete,
    /// The call is for another node.
    Receiver,
    /// The call is from another cluster.
    Cluster,
    /// The call is for another incarnation of this node.
    ReceiverIncarnation,
    /// The sender's id is bound to another incarnation.
    SenderIncarnation,
    /// Another process responds at the sender's address.
    SenderSession,
    /// The sender was removed from the cluster.
    SenderRemoved,
    /// The caller's certificate does not belong to the sender.
    SenderCertificate,
}

impl RefusalKind {
    pub fn on_wire(self) -> &'static str {
        match self {
            RefusalKind::Incomplete => "incomplete",
            RefusalKind::Receiver => "receiver",
            RefusalKind::Cluster => "cluster",
            RefusalKind::ReceiverIncarnation => "receiver-incarnation",
            RefusalKind::SenderIncarnation => "sender-incarnation",
            RefusalKind::SenderSession => "sender-session",
            RefusalKind::SenderRemoved => "sender-removed",
            RefusalKind::SenderCertificate => "sender-certificate",
        }
    }

    /// The request that a refusal with this name contains, if the node that receives it must shut
    /// down.
    pub fn shutdown_request(name: &str) -> Option<ShutdownRequest> {
        let requests = [
            (RefusalKind::SenderIncarnation, ShutdownRequest::Replaced),
            (RefusalKind::SenderSession, ShutdownRequest::Replaced),
            (RefusalKind::SenderRemoved, ShutdownRequest::Removed),
        ];
        requests.into_iter().find(|(kind, _)| kind.on_wire() == name).map(|(_, request)| request)
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Refusal {
    pub kind: RefusalKind,
    pub why: String,
}

fn refuse<T>(kind: RefusalKind, why: String) -> Result<T, Refusal> {
    Err(Refusal { kind, why })
}

/// Describes how to replace a node that has lost its data directory. A new node of another cluster
/// with a wrong address looks the same, and its operator must not remove the healthy member.
fn replacement_steps(id: NodeId) -> String {
    format!(
        "if this node is meant for another cluster, correct its addresses; otherwise it has lost \
         its data, and must join under a new id: remove member {id} from the cluster (portwarden \
         member remove {id}), then start this node with an empty data directory, --join and a new \
         --id"
    )
}

/// Which fields a header must have.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Strictness {
    /// All fields: the sender is a member of the cluster.
    Member,
    /// Only the fields that the sender knows.
    Probe,
}

/// The members according to the log and the table. Available once Raft runs.
#[derive(Clone)]
struct Roster {
    metrics: WatchReceiverOf<TypeConfig, Metrics>,
    view: TableView,
}

impl fmt::Debug for Roster {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Roster").finish_non_exhaustive()
    }
}

impl Roster {
    /// Reads the last membership in the log, whether it is committed or not.
    fn with_members<T>(&self, read: impl FnOnce(&Membership) -> T) -> T {
        let metrics = self.metrics.borrow_watched();
        read(metrics.membership_config.membership())
    }

    fn member(&self, id: NodeId) -> Option<Member> {
        self.with_members(|members| members.get_node(&id).cloned())
    }

    /// The incarnation to which an id is bound. Also known for removed members.
    fn incarnation(&self, id: NodeId) -> Option<String> {
        let bound = self.member(id).map(|member| member.incarnation).filter(|i| !i.is_empty());
        bound.or_else(|| {
            self.view.with_table(|table| {
                table.state.member_incarnation(id).filter(|i| !i.is_empty()).map(String::from)
            })
        })
    }

    /// Whether this id was a member, and is in neither the applied membership nor the last one in
    /// the log.
    fn was_removed(&self, id: NodeId) -> bool {
        let gone = self.view.with_table(|table| {
            table.state.member_incarnation(id).is_some()
                && table.membership.membership().get_node(&id).is_none()
        });
        gone && self.member(id).is_none()
    }

    fn cluster(&self) -> Option<String> {
        let metrics = self.metrics.borrow_watched();
        let mut members = metrics.membership_config.nodes();
        members.next().map(|(_, member)| member.cluster_id.clone())
    }
}

/// Writes the headers of outgoing calls, and checks those of incoming calls. Clones share all data.
#[derive(Debug, Clone)]
pub(super) struct Identities {
    pub local: LocalIdentity,
    pub cluster: ClusterCell,
    roster: Arc<OnceLock<Roster>>,
    /// Incarnations from the calls of other members. Used only for ids that the membership has not
    /// bound yet.
    learned: Arc<Mutex<BTreeMap<NodeId, String>>>,
    sessions: Sessions,
    /// The nodes through which this node enters a cluster, see [`Identities::enter_through`].
    entry: Arc<OnceLock<BTreeMap<NodeId, String>>>,
    /// The certificates of voters that this node's log does not have as voters yet. Another voter
    /// has confirmed them.
    confirmed: Arc<Mutex<BTreeMap<NodeId, CertificateId>>>,
}

/// The verified process of each member: the one that responded at the member's address.
///
/// When a new process calls, this node first sends a probe to the member's address. If many calls
/// arrive at once, only the first one sends a probe, and the others wait for its result.
///
/// Certificates are empty without TLS.
#[derive(Debug, Clone, Default)]
struct Sessions {
    verified: Arc<Mutex<BTreeMap<NodeId, Verified>>>,
    /// Each member has an entry for each certificate, so that a hostile caller does not delay the
    /// real member.
    turns: Arc<Mutex<TurnsByCaller>>,
}

/// The verified process of a member.
#[derive(Debug)]
struct Verified {
    session: String,
    /// The name in the certificate with which it calls.
    certificate: String,
    /// The address that this node's log had for the member. If the member has moved since, the
    /// process is another one.
    recorded: Option<String>,
}

type TurnsByCaller = BTreeMap<(NodeId, String), Arc<ProbeTurns>>;

/// Lets one task at a time probe a member.
#[derive(Debug, Default)]
struct ProbeTurns {
    turn: Arc<tokio::sync::Mutex<()>>,
    /// Number of probes that have finished, with or without a response.
    finished: AtomicU64,
}

impl Identities {
    /// Whether this node has applied the removal of a member.
    pub fn was_removed(&self, id: NodeId) -> bool {
        self.roster.get().is_some_and(|roster| roster.was_removed(id))
    }

    pub fn new(local: LocalIdentity, cluster: ClusterCell) -> Self {
        let (roster, learned, sessions) = Default::default();
        let (entry, confirmed) = Default::default();
        Identities { local, cluster, roster, learned, sessions, entry, confirmed }
    }

    /// Sets the peer addresses of the nodes through which this node enters a cluster, for the time
    /// before it has a membership. The id 0 stands for the member to which a joining node sends its
    /// request.
    pub fn enter_through(&self, entry: BTreeMap<NodeId, String>) {
        let _ = self.entry.set(entry);
    }

    /// From now on, the log and the table are the source for the members. Raft must have read its
    /// log before.
    pub fn follow(&self, metrics: WatchReceiverOf<TypeConfig, Metrics>, view: TableView) {
        let _ = self.roster.set(Roster { metrics, view });
    }

    /// The record of a member, according to this node's log.
    pub fn member(&self, id: NodeId) -> Option<Member> {
        self.roster.get()?.member(id)
    }

    pub fn cluster(&self) -> Option<String> {
        let known = self.cluster.get().map(String::from);
        known.or_else(|| self.roster.get()?.cluster())
    }

    /// The incarnation of a node, if this node knows it.
    pub fn incarnation(&self, id: NodeId) -> Option<String> {
        let bound = self.roster.get().and_then(|roster| roster.incarnation(id));
        bound.or_else(|| self.learned.lock().get(&id).cloned())
    }

    pub fn header(&self, to: NodeId) -> Header {
        Header {
            cluster: self.cluster().unwrap_or_default(),
            from: self.local.node_id,
            to,
            from_incarnation: self.local.incarnation.clone(),
            to_incarnation: self.incarnation(to).unwrap_or_default(),
            from_session: self.local.session.clone(),
            peer: self.local.peer.clone(),
        }
    }

    /// Remembers the incarnation of another node, unless one is known already. Forged sender ids
    /// must not use memory. So this only works for members, and for a few nodes before there is a
    /// membership.
    pub fn learn(&self, node: NodeId, incarnation: &str) {
        if incarnation.is_empty() || node == self.local.node_id {
            return;
        }
        let mut learned = self.learned.lock();
        if learned.contains_key(&node) || learned.len() >= LEARNED_MAX {
            return;
        }
        if self.member(node).is_some() || !self.has_members() {
            learned.insert(node, incarnation.into());
        }
    }

    /// Whether this is the verified process of the member, and calls with its usual certificate.
    pub fn is_verified(&self, node: NodeId, session: &str, certificate: &str) -> bool {
        let recorded = self.address(node);
        self.sessions.verified.lock().get(&node).is_some_and(|held| {
            held.session == session && held.certificate == certificate && held.recorded == recorded
        })
    }

    /// Whether the member's verified process is another one. False if none was verified yet.
    pub fn has_other_session(&self, node: NodeId, session: &str) -> bool {
        self.sessions.verified.lock().get(&node).is_some_and(|held| held.session != session)
    }

    pub fn set_verified(&self, node: NodeId, session: &str, certificate: &str) {
        let (session, certificate) = (session.into(), certificate.into());
        let verified = Verified { session, certificate, recorded: self.address(node) };
        self.sessions.verified.lock().insert(node, verified);
    }

    /// Waits until this task can probe the member. If `others_probed` is set in the result, another
    /// task has finished a probe in the meantime. The turn ends when the result is dropped.
    pub async fn wait_for_turn(&self, node: NodeId, certificate: &str) -> ProbeTurn {
        let turns = (node, certificate.to_string());
        let turns = self.sessions.turns.lock().entry(turns).or_default().clone();
        let before = turns.finished.load(Ordering::Acquire);
        let turn = turns.turn.clone().lock_owned().await;
        let others_probed = turns.finished.load(Ordering::Acquire) != before;
        ProbeTurn { others_probed, turns, _turn: turn }
    }

    /// The refusal for a call from a process that runs on a copy of the member's data directory.
    pub fn second_process(
        &self,
        from: NodeId,
        address: &str,
        verified: &str,
        calling: &str,
    ) -> Refusal {
        Refusal {
            kind: RefusalKind::SenderSession,
            why: format!(
                "node {from} runs at {address} (session {verified}), and another process (session \
                 {calling}) calls as node {from} over a copy of its data directory: stop that one \
                 permanently; a new node needs its own id and an empty data directory"
            ),
        }
    }

    fn has_members(&self) -> bool {
        let roster = self.roster.get();
        roster.is_some_and(|roster| roster.with_members(|members| members.nodes().next().is_some()))
    }

    /// The ids and peer addresses of all other members.
    pub fn other_members(&self) -> Vec<(NodeId, String)> {
        let Some(roster) = self.roster.get() else { return Vec::new() };
        roster.with_members(|members| {
            let others = members.nodes().filter(|(id, _)| **id != self.local.node_id);
            others.map(|(id, member)| (*id, member.peer.clone())).collect()
        })
    }

    /// The ids of all other voters. `None` if this node has no membership yet. Empty until Raft has
    /// read the log.
    pub fn other_voters(&self) -> Option<BTreeSet<NodeId>> {
        let Some(roster) = self.roster.get() else { return Some(BTreeSet::new()) };
        roster.with_members(|members| {
            let others = members.voter_ids().filter(|id| *id != self.local.node_id);
            members.nodes().next().map(|_| others.collect())
        })
    }

    /// Whether the cluster has no other voter than this member.
    pub fn is_only_voter(&self, id: NodeId) -> bool {
        let only = |members: &Membership| members.voter_ids().eq([id]);
        self.roster.get().is_some_and(|roster| roster.with_members(only))
    }

    /// Whether the node is a voter, as far as this node knows.
    pub fn is_voter(&self, id: NodeId) -> bool {
        match self.roster.get() {
            Some(roster) if self.has_members() => {
                roster.with_members(|members| members.voter_ids().any(|voter| voter == id))
            }
            _ => self.entry.get().is_some_and(|entry| entry.contains_key(&id)),
        }
    }

    /// The committed peer address of a voter, and the log entry of the membership that has it. The
    /// address is empty if the node is no voter.
    pub fn voter_address(&self, id: NodeId) -> (String, Option<LogId>) {
        let Some(roster) = self.roster.get() else { return Default::default() };
        roster.view.with_table(|table| {
            let members = table.membership.membership();
            let is_voter = members.voter_ids().any(|voter| voter == id);
            let member = if is_voter { members.get_node(&id) } else { None };
            let address = member.map(|member| member.peer.clone()).unwrap_or_default();
            (address, *table.membership.log_id())
        })
    }

    /// The entry of the last membership in the log, whether it is committed or not.
    pub fn last_membership_at(&self) -> Option<LogId> {
        *self.roster.get()?.metrics.borrow_watched().membership_config.log_id()
    }

    /// The name in the certificate of a voter, and its fingerprint. The name is empty if the node
    /// is no voter, or if no certificate is bound to it yet.
    pub fn voter_certificate(&self, id: NodeId) -> (String, Option<KeyFingerprint>) {
        let member = if self.is_voter(id) { self.member(id) } else { None };
        member.map(|member| (member.certificate, member.fingerprint)).unwrap_or_default()
    }

    /// Whether a member can have this certificate. The answer is certain once the membership has
    /// the fingerprints of all.
    pub fn may_be_member(&self, certificate: &CertificateId) -> bool {
        let may_have =
            |member: &Member| member.fingerprint.is_none_or(|held| held == certificate.fingerprint);
        let has_holder = |members: &Membership| members.nodes().any(|(_, member)| may_have(member));
        self.roster.get().is_none_or(|roster| roster.with_members(has_holder))
    }

    /// Refuses a certificate that has the name of a member and another key. The holder of the key
    /// of the CA can sign one.
    pub fn check_key(
        &self,
        CertificateId { name, fingerprint }: &CertificateId,
    ) -> Result<(), Refusal> {
        let has_other_key = |member: &Member| {
            member.fingerprint.is_some_and(|held| held != *fingerprint)
                && member.certificate == **name
        };
        let is_forged =
            |members: &Membership| members.nodes().any(|(_, member)| has_other_key(member));
        if self.roster.get().is_some_and(|roster| roster.with_members(is_forged)) {
            let why = format!("the cluster has recorded another key for the certificate {name}");
            return refuse(RefusalKind::SenderCertificate, why);
        }
        Ok(())
    }

    /// The ids and peer addresses of the nodes that can confirm that a node is a voter.
    pub fn trusted_voters(&self) -> Vec<(NodeId, String)> {
        let mut trusted = self.other_members();
        trusted.retain(|(id, _)| self.is_voter(*id));
        let has_members = self.has_members();
        let entry = self.entry.get().into_iter().flatten();
        let entry = entry.filter(|(id, _)| **id == 0 || !has_members && **id != self.local.node_id);
        trusted.extend(entry.map(|(id, address)| (*id, address.clone())));
        trusted
    }

    /// Whether another voter has confirmed that the node is a voter with this certificate.
    pub fn is_confirmed_voter(&self, id: NodeId, certificate: &CertificateId) -> bool {
        self.confirmed.lock().get(&id).is_some_and(|held| held == certificate)
    }

    pub fn set_confirmed_voter(&self, id: NodeId, certificate: &CertificateId) {
        self.confirmed.lock().insert(id, certificate.clone());
    }

    /// The peer address at which a node must run that calls with this id. `None` if this node does
    /// not know one.
    pub fn address(&self, id: NodeId) -> Option<String> {
        match self.member(id) {
            Some(member) => Some(member.peer),
            None if self.has_members() => None,
            None => self.entry.get()?.get(&id).cloned(),
        }
    }

    /// Whether the certificate belongs to a member, as far as this node knows.
    pub fn is_certificate_of_member(&self, certificate: &str) -> bool {
        let is_bound = |members: &Membership| {
            members.nodes().any(|(_, member)| member.certificate == certificate)
        };
        self.roster.get().is_some_and(|roster| roster.with_members(is_bound))
    }

    /// Whether the membership binds the certificate to the node. Fails if it binds one of them to
    /// something else.
    pub fn is_bound(&self, id: NodeId, certificate: &str) -> Result<bool, Refusal> {
        match self.roster.get() {
            Some(roster) => roster.with_members(|members| is_bound(members, id, certificate)),
            None => Ok(false),
        }
    }

    /// Whether this is the current leader, as far as this node knows.
    pub fn is_led_by(&self, leader: &LeaderId) -> bool {
        let roster = self.roster.get();
        roster.is_some_and(|roster| roster.metrics.borrow_watched().vote.leader_id == *leader)
    }

    /// Reads the vote in a message of another node, and checks that its term is possible.
    pub fn read_vote(&self, vote: Option<proto::Vote>) -> Result<Vote, Malformed> {
        let mut vote = convert::read_vote(vote)?;
        // Only an election can make this node the leader. Raft would trust the other node's claim.
        vote.committed &= vote.leader_id.node_id != self.local.node_id;
        let own =
            self.roster.get().map_or(0, |roster| roster.metrics.borrow_watched().current_term);
        check_term(vote.leader_id.term, own)?;
        Ok(vote)
    }

    /// Checks that a call is for this node, and that its sender has the right identity.
    pub fn check(&self, header: Option<&Header>, strict: Strictness) -> Result<(), Refusal> {
        let Some(header) = header else {
            return refuse(RefusalKind::Incomplete, "the header is missing".into());
        };

        Self::check_fields(header, strict)?;
        self.check_destination(header, strict)?;
        if planted::is(Bug::WipedNodeVotes) {
            return Ok(());
        }
        self.check_own_incarnation(header)?;
        self.check_sender(header, strict)
    }

    /// Checks that no text of a header is too long, and that a member has filled in its identity.
    fn check_fields(header: &Header, strict: Strictness) -> Result<(), Refusal> {
        let Header { cluster, from, to: _, from_incarnation, to_incarnation, from_session, peer } =
            header;
        let texts = [cluster, from_incarnation, to_incarnation, from_session, peer];
        if texts.iter().any(|text| text.len() > HEADER_TEXT_MAX_BYTES) {
            let why = format!(
                "a text in the header of the call from node {from} is longer than \
                 {HEADER_TEXT_MAX_BYTES} bytes"
            );
            return refuse(RefusalKind::Incomplete, why);
        }

        if strict == Strictness::Member {
            let named = [
                ("cluster", cluster),
                ("from_incarnation", from_incarnation),
                ("from_session", from_session),
            ];
            if let Some((what, _)) = named.iter().find(|(_, value)| value.is_empty()) {
                let why = format!("the header of the call from node {from} has no {what}");
                return refuse(RefusalKind::Incomplete, why);
            }
            if *from == 0 {
                return refuse(RefusalKind::Incomplete, "the header has no sender".into());
            }
        }
        Ok(())
    }

    /// Checks that a call is for this node id and this cluster.
    fn check_destination(&self, header: &Header, strict: Strictness) -> Result<(), Refusal> {
        let Header { cluster, from, to, .. } = header;
        let me = self.local.node_id;
        if *to != me && !(*to == 0 && strict == Strictness::Probe) {
            let why = format!("this is node {me}, and the call from node {from} is for node {to}");
            return refuse(RefusalKind::Receiver, why);
        }

        if let Some(held) = self.cluster()
            && !cluster.is_empty()
            && held != *cluster
        {
            let why = format!(
                "node {me} belongs to cluster {held}, and node {from} calls from cluster {cluster}"
            );
            return refuse(RefusalKind::Cluster, why);
        }
        Ok(())
    }

    /// Checks that the sender does not expect another data directory on this node.
    fn check_own_incarnation(&self, header: &Header) -> Result<(), Refusal> {
        let Header { from, to_incarnation, .. } = header;
        let me = self.local.node_id;
        let mine = &self.local.incarnation;
        if !to_incarnation.is_empty() && to_incarnation != mine {
            let replacement_steps = replacement_steps(me);
            let why = format!(
                "node {me} is incarnation {to_incarnation} to node {from}, and this data \
                 directory is incarnation {mine}: {replacement_steps}"
            );
            return refuse(RefusalKind::ReceiverIncarnation, why);
        }
        Ok(())
    }

    /// Checks that the sender was not removed, has its recorded data directory, and is another
    /// node.
    fn check_sender(&self, header: &Header, strict: Strictness) -> Result<(), Refusal> {
        let Header { from, from_incarnation, .. } = header;
        let me = self.local.node_id;
        if self.was_removed(*from) {
            let why = format!(
                "node {from} was removed from the cluster{}, and its id is never used again: a \
                 node that is to join needs an empty data directory and a new id",
                self.cluster().map(|id| format!(" ({id})")).unwrap_or_default()
            );
            return refuse(RefusalKind::SenderRemoved, why);
        }

        if let Some(held) = self.incarnation(*from)
            && !from_incarnation.is_empty()
            && held != *from_incarnation
        {
            let replacement_steps = replacement_steps(*from);
            let why = format!(
                "node {from} is incarnation {held} in this cluster, and calls as \
                 {from_incarnation}: {replacement_steps}"
            );
            return refuse(RefusalKind::SenderIncarnation, why);
        }

        if strict == Strictness::Member && *from == me {
            let why = format!("node {me} received a call in its own name");
            return refuse(RefusalKind::Receiver, why);
        }
        Ok(())
    }
}

/// Whether the membership binds the certificate to the node. Fails if it binds one of them to
/// something else.
fn is_bound(members: &Membership, id: NodeId, certificate: &str) -> Result<bool, Refusal> {
    let expected = members.get_node(&id).map_or("", |member| &member.certificate);
    if expected == certificate {
        return Ok(true);
    }
    // The log can be behind: an earlier member may have had this certificate. The certificate at
    // the node's address decides.
    if expected.is_empty() {
        return Ok(false);
    }

    let mut others = members.nodes().filter(|(_, member)| member.certificate == certificate);
    if let Some((owner, _)) = others.next() {
        let why = format!(
            "the certificate {certificate} belongs to member {owner}, and node {id} calls with it: \
             create another certificate for node {id} (portwarden certs node NAME HOST), or remove \
             member {owner} first if it is permanently gone (portwarden member remove {owner})"
        );
        return refuse(RefusalKind::SenderCertificate, why);
    }

    let why = format!(
        "node {id} has the certificate {expected}, and calls with the certificate {certificate}: \
         start it with a certificate that has the old name (portwarden certs node {expected} HOST)"
    );
    refuse(RefusalKind::SenderCertificate, why)
}

/// Checks the term of another node. `own` is the term of this node.
fn check_term(term: u64, own: u64) -> Result<(), Malformed> {
    let max = if own == 0 { FIRST_TERM_MAX } else { own.saturating_add(TERM_JUMP_MAX) };
    if term > max {
        return Err(format!("the vote has term {term}, and the limit at term {own} is {max}"));
    }
    Ok(())
}

/// The permission to probe a member.
pub(super) struct ProbeTurn {
    pub others_probed: bool,
    turns: Arc<ProbeTurns>,
    _turn: tokio::sync::OwnedMutexGuard<()>,
}

impl Drop for ProbeTurn {
    fn drop(&mut self) {
        self.turns.finished.fetch_add(1, Ordering::AcqRel);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(node_id: NodeId, incarnation: &str, cluster: &str) -> Identities {
        let cell = ClusterCell::default();
        if !cluster.is_empty() {
            cell.set(cluster).unwrap();
        }
        let local = LocalIdentity {
            node_id,
            incarnation: incarnation.into(),
            session: format!("session of {incarnation}"),
            peer: String::new(),
            client_endpoint: String::new(),
        };
        Identities::new(local, cell)
    }

    fn refused(by: &Identities, header: Header, kind: RefusalKind) -> String {
        let refusal = by.check(Some(&header), Strictness::Member).unwrap_err();
        assert_eq!(refusal.kind, kind, "{}", refusal.why);
        refusal.why
    }

    #[test]
    fn call_for_another_node_or_cluster_is_refused() {
        let one = node(1, "one", "c");
        let two = node(2, "two", "c");
        assert_eq!(two.check(Some(&one.header(2)), Strictness::Member), Ok(()));

        assert!(refused(&two, one.header(3), RefusalKind::Receiver).contains("this is node 2"));
        let other = node(1, "one", "d");
        let why = refused(&two, other.header(2), RefusalKind::Cluster);
        assert!(why.contains("cluster c") && why.contains("cluster d"), "{why}");
        let missing = two.check(None, Strictness::Probe).unwrap_err();
        assert_eq!(missing.kind, RefusalKind::Incomplete);
        let own = Header { from: 2, ..one.header(2) };
        assert!(refused(&two, own, RefusalKind::Receiver).contains("in its own name"));
        let long = Header { from_session: "s".repeat(HEADER_TEXT_MAX_BYTES + 1), ..one.header(2) };
        assert!(refused(&two, long, RefusalKind::Incomplete).contains("longer than 512 bytes"));
    }

    #[test]
    fn certificate_speaks_for_one_member() {
        let member = |name: &str| Member { certificate: name.into(), ..Member::default() };
        let nodes = BTreeMap::from([(1, member("a")), (2, member("b")), (3, member(""))]);
        let members = Membership::new(vec![[1, 2].into()], nodes).unwrap();
        let is_bound = |id, certificate| is_bound(&members, id, certificate);
        assert_eq!(is_bound(1, "a"), Ok(true));
        for (id, certificate) in [(3, "c"), (4, "c"), (3, "a"), (4, "b")] {
            assert_eq!(is_bound(id, certificate), Ok(false), "node {id} has no certificate yet");
        }
        for (id, certificate, expected) in [
            (2, "a", "the certificate a belongs to member 1, and node 2 calls with it"),
            (2, "a", "portwarden member remove 1"),
            (1, "c", "node 1 has the certificate a, and calls with the certificate c"),
        ] {
            let refusal = is_bound(id, certificate).unwrap_err();
            assert_eq!(refusal.kind, RefusalKind::SenderCertificate);
            assert!(refusal.why.contains(expected), "{}", refusal.why);
        }
    }

    #[test]
    fn term_cannot_come_near_its_maximum() {
        assert_eq!(check_term(7 + TERM_JUMP_MAX, 7), Ok(()));
        assert!(check_term(8 + TERM_JUMP_MAX, 7).is_err());
        assert!(check_term(u64::MAX, 7).unwrap_err().contains("the limit at term 7 is 4294967303"));
        assert_eq!(check_term(8 + TERM_JUMP_MAX, 0), Ok(()), "a new node has no term yet");
        assert!(check_term(u64::MAX, 0).is_err());
        // A vote of another node cannot make this node the leader.
        let vote = |node| Some(convert::wire_vote(&Vote::new_committed(3, node)));
        let one = node(1, "one", "c");
        assert_eq!(one.read_vote(vote(2)), Ok(Vote::new_committed(3, 2)));
        assert_eq!(one.read_vote(vote(1)), Ok(Vote::new(3, 1)));
    }

    #[test]
    fn node_with_new_data_directory_is_refused_under_its_old_id() {
        let one = node(1, "one", "c");
        let two = node(2, "two", "c");
        one.learn(2, "two");
        two.learn(1, "one");
        assert_eq!(two.check(Some(&one.header(2)), Strictness::Member), Ok(()));

        let empty = node(2, "anew", "");
        let why = refused(&empty, one.header(2), RefusalKind::ReceiverIncarnation);
        assert!(why.contains("incarnation anew") && why.contains("incarnation two"), "{why}");
        assert!(why.contains("member remove 2") && why.contains("--join"), "{why}");
        let probe = one.check(Some(&empty.header(1)), Strictness::Probe).unwrap_err();
        assert_eq!(probe.kind, RefusalKind::SenderIncarnation);
        assert!(probe.why.contains("node 2 is incarnation two"), "{}", probe.why);
    }

    #[test]
    fn invented_senders_use_little_memory() {
        let one = node(1, "one", "c");
        (2..10_000).for_each(|id| one.learn(id, "invented"));
        assert_eq!(one.learned.lock().len(), LEARNED_MAX);
    }

    #[test]
    fn probe_can_leave_out_unknown_ids() {
        let one = node(1, "one", "c");
        let new = node(2, "two", "");
        assert_eq!(new.check(Some(&one.header(2)), Strictness::Member), Ok(()));
        assert_eq!(one.check(Some(&new.header(1)), Strictness::Probe), Ok(()));
        assert!(refused(&one, new.header(1), RefusalKind::Incomplete).contains("no cluster"));
        assert_eq!(new.cluster.set("c"), Ok(()));
        assert_eq!(new.cluster.set("c"), Ok(()));
        let mismatch = ClusterMismatch { held: "c".into(), given: "d".into() };
        assert_eq!(new.cluster.set("d"), Err(mismatch));
    }
}
