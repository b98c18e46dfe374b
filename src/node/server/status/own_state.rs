//! Collects the findings of all parts of this node, for its response to a probe.

use std::collections::BTreeMap;
use std::sync::Arc;

use portwarden_listener::tls::ServerTls;
use portwarden_proto::peer;
use portwarden_raft::{Member, NodeId};

use crate::health::digests::{self, Digests};
use crate::health::disk_stall;
use crate::health::predecessors::Predecessors;
use crate::history::History;
use crate::leader::sweeper::samples::Samples;
use crate::membership::probe::Prober;
use crate::membership::{Membership, Verdict};
use crate::replica::Replica;
use crate::requests::Writer;
use crate::requests::disk_space::Space;
use crate::requests::throttle::Throttle;

/// The sources of the response. This type only reads them.
pub(crate) struct OwnState {
    pub replica: Arc<Replica>,
    pub history: Arc<History>,
    pub writer: Arc<Writer>,
    pub space: Space,
    pub throttle: Arc<Throttle>,
    pub prober: Arc<Prober>,
    pub membership: Arc<Membership>,
    pub samples: Samples,
    pub digests: Digests,
    pub predecessors: Arc<Predecessors>,
    pub tls: Option<ServerTls>,
}

impl OwnState {
    pub async fn handle_probe(&self, request: peer::ProbeRequest) -> peer::ProbeResponse {
        let has_entry = self.replica.leader_has_entry(request.entry).await;
        peer::ProbeResponse { has_entry, ..self.report() }
    }

    pub fn report(&self) -> peer::ProbeResponse {
        let space = self.space.own();
        let growth_refused = self.replica.leads().and_then(|_| self.writer.refuses_growth());
        let findings = self.samples.findings();
        let replacements = self.membership.replacements();

        peer::ProbeResponse {
            low_space: space.is_some_and(|space| space.low),
            free_bytes: space.map_or(0, |space| space.free_bytes),
            growth_refused: growth_refused.unwrap_or_default(),
            problems: [findings.problems, self.throttle.problems()].concat(),
            notes: findings.notes,
            unsampled_workers: findings.unsampled_workers,
            not_replicating: self.replication_problems(),
            not_replaced: replacements.blocked(),
            replaced_in_ms: replacements.replaced_in_ms(),
            local_problems: self.local_problems(),
            copies_history: self.history.is_copying(),
            history_error: self.history.error().unwrap_or_default(),
            digest: self.digests.latest().map(digests::to_proto),
            ..self.prober.own_state()
        }
    }

    /// Describes the members that are not healthy, if this node leads. They may respond to all
    /// probes, so only this shows that the cluster has lost a replica.
    fn replication_problems(&self) -> BTreeMap<NodeId, String> {
        let view = self.membership.view();
        if view.leads().is_err() {
            return BTreeMap::new();
        }

        let roster = self.membership.assessor().roster(&view);
        let unhealthy = roster.verdicts().filter(|(_, verdict)| *verdict != Verdict::Healthy);
        let mut problems: BTreeMap<_, _> =
            unhealthy.map(|(id, verdict)| (id, verdict.describe(id))).collect();

        // An error of the replication is more specific than a verdict.
        for (id, since, why) in self.replica.network.failing() {
            let Ok(Member { peer, .. }) = view.member(id) else { continue };
            let seconds = since.as_secs();
            let problem =
                format!("member {id} at {peer} has accepted no log entries for {seconds} s: {why}");
            problems.insert(id, problem);
        }
        problems
    }

    /// Describes a single voter that another cluster calls as its member. The founder of a grown
    /// cluster becomes one if it loses its disk, and starts with its usual command.
    fn second_cluster_problem(&self) -> Option<String> {
        let other = self.replica.network.foreign_caller()?;
        let is_replaced = self.replica.predecessors()?.iter().any(|old| old.cluster_id == other);
        if is_replaced || !self.membership.view().is_only_voter() {
            return None;
        }

        let id = self.replica.id();
        Some(format!(
            "node {id} is a member of two clusters, which may grant the same ports and GPUs: it \
             serves cluster {}, and cluster {other} still calls it. If it has lost its data and \
             founded a new cluster, stop it, and run `portwarden member remove {id}` against the \
             other nodes. Then start it with an empty data directory, --join and a new --id",
            self.replica.cluster_id()?
        ))
    }

    /// Describes the problems that no other member can detect.
    fn local_problems(&self) -> Vec<String> {
        let mut problems = Vec::from_iter(self.second_cluster_problem());
        problems.extend(disk_stall::problem(&self.replica));
        problems.extend(self.membership.rollback_check().suspicion());
        problems.extend(self.predecessors.problems(self.replica.id()));
        if let Some(why) = self.tls.as_ref().and_then(|tls| tls.reload_failure()) {
            problems.push(format!(
                "member {} cannot use its changed certificate files, and keeps the previous ones; \
                 repair the files before any restart ({why})",
                self.replica.id()
            ));
        }
        problems
    }
}
