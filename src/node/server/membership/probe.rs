//! Probes: the state that this node reports to its peers, and its requests for theirs.

use std::collections::BTreeMap;
use std::time::{Duration, UNIX_EPOCH};

use fail::fail_point;
use futures::future::join_all;
use openraft::ServerState;
use portwarden_proto::{ms, peer};
use portwarden_raft::{Member, NodeId, position, read_log_id, wire_progress};
use portwarden_storage::Progress;
use portwarden_table::FEATURE_LEVEL;
use portwarden_util::guard;

use crate::Node;
use crate::common::wall_clock::wall_clock;
use crate::health::disk_stall;

/// Timeout of a probe to a member.
pub(crate) const PROBE_TIMEOUT: Duration = Duration::from_millis(700);

/// The responses of the other members.
pub(crate) type Probed = Vec<(NodeId, Option<peer::ProbeResponse>)>;

impl Node {
    /// Requests the state of a member, or reads it if the member is this node. Returns `None` if
    /// there is no response.
    pub(crate) async fn ask(
        &self,
        id: NodeId,
        member: &Member,
        timeout: Duration,
    ) -> Option<peer::ProbeResponse> {
        if id == self.id() {
            return Some(self.own_state());
        }
        let request = peer::ProbeRequest { voter: self.id(), ..Default::default() };
        self.inner.network.probe(id, &member.peer, request, timeout).await.ok()
    }

    /// Makes a member try new connections to all others. Returns `None` if there is no result.
    pub(crate) async fn ask_for_connections(
        &self,
        id: NodeId,
        member: &Member,
        timeout: Duration,
    ) -> Option<peer::ConnectionCheck> {
        let network = &self.inner.network;
        // The rest of the time is for the request and the response.
        let limit = timeout * 3 / 4;
        if id == self.id() {
            return Some(network.check_connections(limit).await);
        }

        let request =
            peer::ProbeRequest { check_connections_ms: Some(ms(limit)), ..Default::default() };
        network.probe(id, &member.peer, request, timeout).await.ok()?.connections
    }

    /// Requests the state of all other members at the same time.
    pub(crate) async fn probe_others(&self, timeout: Duration) -> Probed {
        fail_point!("probes-lost", |_| Probed::new());
        let membership = self.inner.metrics().membership_config;
        let others = membership.nodes().filter(|(id, _)| **id != self.id());
        let asked =
            others.map(|(id, member)| async move { (*id, self.ask(*id, member, timeout).await) });
        join_all(asked).await
    }

    /// Describes the members that accept no log entries from this leader. They may respond to all
    /// other requests, so only this shows that the cluster has lost a replica.
    fn replication_problems(&self) -> BTreeMap<NodeId, String> {
        let membership = self.inner.metrics().membership_config;
        let failing = self.inner.network.failing().into_iter();
        let problems = failing.filter_map(|(id, since, why)| {
            let address = &membership.membership().get_node(&id)?.peer;
            let seconds = since.as_secs();
            let problem = format!(
                "member {id} at {address} has accepted no log entries for {seconds} s: {why}"
            );
            Some((id, problem))
        });
        problems.collect()
    }

    /// Describes a single voter that another cluster calls as its member. The founder of a grown
    /// cluster becomes one if it loses its disk, and starts with its usual command.
    fn second_cluster_problem(&self) -> Option<String> {
        let other = self.inner.network.foreign_caller()?;
        let is_replaced = self.predecessors()?.iter().any(|old| old.cluster_id == other);
        if is_replaced || !self.membership_view().is_only_voter() {
            return None;
        }

        let id = self.id();
        Some(format!(
            "node {id} is a member of two clusters, which may grant the same ports and GPUs: it \
             serves cluster {}, and cluster {other} still calls it. If it has lost its data and \
             founded a new cluster, stop it, and run `portwarden member remove {id}` against the \
             other nodes. Then start it with an empty data directory, --join and a new --id",
            self.inner.cluster.get()?
        ))
    }

    /// Describes the problems that no other member can detect.
    fn local_problems(&self) -> Vec<String> {
        let mut problems = Vec::from_iter(self.second_cluster_problem());
        problems.extend(disk_stall::problem(self));
        problems.extend(guard(&self.inner.recovery.suspicion).clone());
        problems.extend(self.inner.health.predecessors.problems(self.id()));
        if let Some(why) = self.inner.tls.get().and_then(|tls| tls.reload_failure()) {
            problems.push(format!(
                "member {} cannot use its changed certificate files, and keeps the previous ones; \
                 repair the files before any restart ({why})",
                self.id()
            ));
        }
        problems
    }

    /// Returns the vote and the last entry of this node, or `None` if it has no entry.
    pub(crate) fn progress(&self) -> Option<Progress> {
        let log = self.log().ok()?;
        let vote = log.vote()?;
        // After a crash, an installed snapshot can be ahead of the log.
        let snapshot = self.inner.metrics().snapshot;
        let entry = log.bounds().1.max(snapshot.as_ref().map(position))?;
        Some(Progress { term: vote.term, leader: vote.node, entry })
    }

    /// Returns whether the log or the snapshot of this node covers an entry. `None` unless this
    /// node leads, and has committed an entry of its own.
    pub(crate) async fn leader_has_entry(&self, entry: Option<peer::LogId>) -> Option<bool> {
        let entry = read_log_id(entry).ok()??;
        if self.leads().is_none() || !self.has_applied_earlier_terms() {
            return None;
        }

        let found = self.inner.raft.with_raft_state(move |state| state.log_ids.get(entry.index));
        let is_in_log = found.await.ok()? == Some(entry);
        let snapshot = self.inner.metrics().snapshot;
        Some(is_in_log || snapshot.is_some_and(|end| entry <= end && entry.index <= end.index))
    }

    /// Returns the state that this node reports to its peers.
    pub(crate) fn own_state(&self) -> peer::ProbeResponse {
        let room = self.inner.health.space.own();
        let refused = self.refuses_growth();
        let view = self.membership_view();
        let metrics = &view.metrics;
        let findings = self.inner.leader.sweeper.findings();

        peer::ProbeResponse {
            pristine: self.inner.recovery.pristine && !self.inner.is_bootstrapped(),
            members: super::bootstrap::listed(&self.inner.config.entry.initial_cluster()),
            cluster: self.inner.cluster.get().unwrap_or_default().to_string(),
            incarnation: self.inner.data.incarnation().to_string(),
            client_endpoint: self.inner.config.advertise.clone(),
            state: match metrics.state {
                ServerState::Leader => "leader",
                ServerState::Candidate => "candidate",
                ServerState::Learner | ServerState::Follower | ServerState::Shutdown => "follower",
            }
            .into(),
            term: metrics.current_term,
            live_leader: Some(if view.has_leader() {
                metrics.current_leader.unwrap_or(0)
            } else {
                0
            }),
            applied: metrics.last_applied.as_ref().map_or(0, |id| id.index()),
            last_log: metrics.last_log_index.unwrap_or(0),
            session: self.inner.data.session().to_string(),
            low_space: room.is_some_and(|room| room.low),
            free_bytes: room.map_or(0, |room| room.free_bytes),
            growth_refused: match metrics.state {
                ServerState::Leader => refused.unwrap_or_default(),
                _ => String::new(),
            },
            version: env!("CARGO_PKG_VERSION").into(),
            feature_level_max: FEATURE_LEVEL,
            problems: [findings.problems, self.inner.throttle.problems()].concat(),
            notes: findings.notes,
            unsampled_workers: findings.unsampled_workers,
            not_replicating: self.replication_problems(),
            not_replaced: self.inner.leader.replacements.blocked(),
            connections: None,
            cannot_call: self.inner.network.links().broken(),
            local_problems: self.local_problems(),
            replaced_in_ms: self.inner.leader.replacements.replaced_in_ms(),
            clock_ms: wall_clock().0,
            voter_certificate: String::new(),
            voter_fingerprint: Default::default(),
            machine: self.inner.tls.get().map(|tls| peer::Machine {
                name: self.inner.config.machine.clone().unwrap_or_default(),
                node: tls.id().fingerprint.to_vec().into(),
                client: self.inner.client_fingerprint.map_or_else(Vec::new, Vec::from).into(),
            }),
            copies_history: self.history().is_copying(),
            history_error: self.history().error().unwrap_or_default(),
            voter_peer: String::new(),
            voter_peer_at: None,
            last_acknowledgement: None,
            progress: self.progress().map(wire_progress),
            has_entry: None,
            formation: self.inner.data.proposal().as_ref().map(super::formation::formation_of),
            recovering: !self.has_recovered(),
            certificate_expires_at_ms: self.inner.tls.get().map_or(0, |tls| {
                let since_1970 = tls.expires_at().duration_since(UNIX_EPOCH).unwrap_or_default();
                u64::try_from(since_1970.as_millis()).unwrap_or(u64::MAX)
            }),
            digest: self.inner.health.consistency.latest().map(crate::health::digests::to_proto),
        }
    }
}
