//! Probes: the state that this node reports to its peers, and its requests for theirs.

use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use fail::fail_point;
use futures::future::join_all;
use openraft::ServerState;
use parking_lot::Mutex;
use portwarden_identity::KeyFingerprint;
use portwarden_listener::tls::ServerTls;
use portwarden_proto::{MemberState, ms, peer};
use portwarden_raft::{Member, NodeId, wire_progress};
use portwarden_table::FEATURE_LEVEL;

use super::differing::Differing;
use super::report::Report;
use super::view::MembershipView;
use crate::common::config::NodeConfig;
use crate::common::wall_clock::wall_clock;
use crate::replica::Replica;
use crate::requests::disk_space::Space;

/// Timeout of a probe to a member.
pub(crate) const PROBE_TIMEOUT: Duration = Duration::from_millis(700);

/// The responses of the other members.
pub(crate) type Probed = Vec<(NodeId, Option<Report>)>;

pub(crate) struct Prober {
    config: Arc<NodeConfig>,
    replica: Arc<Replica>,
    space: Space,
    tls: Option<ServerTls>,
    /// The certificate of the commands on this machine, if `portwarden up` has created one.
    client_fingerprint: Option<KeyFingerprint>,
    /// `None` unless the cluster issues its own certificates.
    pub has_ca_key: Mutex<Option<bool>>,
    pub differing: Differing,
}

impl Prober {
    pub fn new(
        config: Arc<NodeConfig>,
        replica: Arc<Replica>,
        space: Space,
        tls: Option<ServerTls>,
        client_fingerprint: Option<KeyFingerprint>,
    ) -> Prober {
        let (has_ca_key, differing) = Default::default();
        Prober { config, replica, space, tls, client_fingerprint, has_ca_key, differing }
    }

    /// Requests the state of a member, or reads it if the member is this node. Returns `None` if
    /// there is no response.
    pub async fn ask(&self, id: NodeId, member: &Member, timeout: Duration) -> Option<Report> {
        if id == self.replica.id() {
            return Some(self.own_state().into());
        }
        let ids = Vec::from_iter(self.differing.members());
        let differing = self.replica.leads().map(|_| peer::MemberIds { ids });
        let request =
            peer::ProbeRequest { voter: self.replica.id(), differing, ..Default::default() };
        self.replica.network.probe(id, &member.peer, request, timeout).await.ok().map(Report::from)
    }

    /// Makes a member try new connections to all others. Returns `None` if there is no result.
    pub async fn ask_for_connections(
        &self,
        id: NodeId,
        member: &Member,
        timeout: Duration,
    ) -> Option<peer::ConnectionCheck> {
        let network = &self.replica.network;
        // The rest of the time is for the request and the response.
        let limit = timeout * 3 / 4;
        if id == self.replica.id() {
            return Some(network.check_connections(limit).await);
        }

        let request =
            peer::ProbeRequest { check_connections_ms: Some(ms(limit)), ..Default::default() };
        network.probe(id, &member.peer, request, timeout).await.ok()?.connections
    }

    /// Requests the state of all other members at the same time.
    pub async fn probe_others(&self, timeout: Duration) -> Probed {
        fail_point!("probes-lost", |_| Probed::new());
        let membership = self.replica.metrics().membership_config;
        let others = membership.nodes().filter(|(id, _)| **id != self.replica.id());
        let asked =
            others.map(|(id, member)| async move { (*id, self.ask(*id, member, timeout).await) });
        join_all(asked).await
    }

    /// Returns the identity of this node, and the state of its Raft and its disk. The status adds
    /// its findings before a peer receives this.
    pub fn own_state(&self) -> peer::ProbeResponse {
        let view = MembershipView::of(&self.replica);
        let metrics = &view.metrics;
        let space = self.space.own();
        let predecessors = self.replica.predecessors().unwrap_or_default();

        peer::ProbeResponse {
            pristine: self.replica.was_pristine() && !self.replica.is_bootstrapped(),
            members: super::bootstrap::listed(&self.config.entry.initial_cluster()),
            cluster: self.replica.cluster_id().unwrap_or_default().to_string(),
            replaced_clusters: predecessors.iter().map(|old| old.cluster_id.clone()).collect(),
            incarnation: self.replica.data.incarnation().to_string(),
            client_endpoint: self.config.advertise.clone(),
            state: match metrics.state {
                ServerState::Leader => MemberState::Leader,
                ServerState::Candidate => MemberState::Candidate,
                ServerState::Learner | ServerState::Follower | ServerState::Shutdown => {
                    MemberState::Follower
                }
            }
            .name()
            .into(),
            term: metrics.current_term,
            live_leader: Some(if view.has_leader() {
                metrics.current_leader.unwrap_or(0)
            } else {
                0
            }),
            applied: metrics.last_applied.as_ref().map_or(0, |id| id.index()),
            last_log: metrics.last_log_index.unwrap_or(0),
            session: self.replica.data.session().to_string(),
            version: env!("CARGO_PKG_VERSION").into(),
            feature_level_max: FEATURE_LEVEL,
            cannot_call: self.replica.network.links().broken(),
            disk_wait_ms: self.replica.data.log().ok().map(|log| ms(log.disk_wait())),
            low_space: space.is_some_and(|space| space.low),
            free_bytes: space.map_or(0, |space| space.free_bytes),
            clock_ms: wall_clock().0,
            machine: self.tls.as_ref().map(|tls| peer::Machine {
                name: self.config.machine.clone().unwrap_or_default(),
                node: tls.id().fingerprint.to_vec().into(),
                client: self.client_fingerprint.map_or_else(Vec::new, Vec::from).into(),
            }),
            has_ca_key: *self.has_ca_key.lock(),
            progress: self.replica.progress().map(wire_progress),
            formation: self.replica.data.proposal().as_ref().map(super::formation::formation_of),
            recovering: !self.replica.has_recovered(),
            certificate_expires_at_ms: self.tls.as_ref().map_or(0, |tls| {
                let since_1970 = tls.expires_at().duration_since(UNIX_EPOCH).unwrap_or_default();
                u64::try_from(since_1970.as_millis()).unwrap_or(u64::MAX)
            }),
            ..Default::default()
        }
    }
}
