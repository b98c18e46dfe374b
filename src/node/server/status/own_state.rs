//! Collects the findings of all parts of this node, for its response to a probe.

use std::collections::BTreeMap;
use std::sync::Arc;

use itertools::Itertools as _;
use portwarden_listener::tls::ServerTls;
use portwarden_proto::{peer, v1};
use portwarden_raft::{Member, NodeId};

use crate::common::problem::Problem;
use crate::health::digests::{self, Digests};
use crate::health::disk_stall;
use crate::health::predecessors::Predecessors;
use crate::health::processor_time::ProcessorTime;
use crate::history::History;
use crate::leader::sweeper::samples::Samples;
use crate::membership::Membership;
use crate::membership::probe::Prober;
use crate::replica::Replica;
use crate::requests::Writer;
use crate::requests::backups::BackupStatus;
use crate::requests::grant_gate::GrantGate;
use crate::requests::throttle::Throttle;

/// The sources of the response.
pub(crate) struct OwnState {
    pub replica: Arc<Replica>,
    pub history: Arc<History>,
    pub writer: Arc<Writer>,
    pub throttle: Arc<Throttle>,
    pub gate: Arc<GrantGate>,
    pub prober: Arc<Prober>,
    pub membership: Arc<Membership>,
    pub samples: Samples,
    pub digests: Digests,
    pub predecessors: Arc<Predecessors>,
    pub processor: ProcessorTime,
    pub backups: BackupStatus,
    pub tls: Option<ServerTls>,
}

impl OwnState {
    pub async fn handle_probe(&self, request: peer::ProbeRequest) -> peer::ProbeResponse {
        let sender = request.header.map(|header| header.from);
        if let Some(differing) = request.differing
            && self.replica.metrics().current_leader == sender
        {
            self.prober.differing.replace(differing.ids);
        }

        let has_entry = self.replica.leader_has_entry(request.entry).await;
        peer::ProbeResponse { has_entry, ..self.report() }
    }

    pub fn report(&self) -> peer::ProbeResponse {
        let growth_refused = self.replica.leads().and_then(|_| self.writer.refuses_growth());
        let findings = self.samples.findings();
        let replacements = self.membership.replacements();
        let problems = findings.problems.into_iter().chain(self.throttle.problems());
        let problems = problems.chain(self.backups.problem());

        peer::ProbeResponse {
            growth_refused: growth_refused.unwrap_or_default(),
            problem_details: problems.map_into().collect(),
            notes: findings.notes.into_iter().chain(self.backups.note(self.replica.id())).collect(),
            backups: self.backups.place(self.replica.id()),
            unsampled_workers: findings.unsampled_workers,
            reporting_unverified_workers: findings.unverified_workers,
            not_replicating_details: self.replication_problems(),
            not_replaced: replacements.blocked(),
            replaced_in_ms: replacements.replaced_in_ms(),
            local_problem_details: self.local_problems().into_iter().map_into().collect(),
            copies_history: self.history.is_copying(),
            history_error: self.history.error().unwrap_or_default(),
            digest: self.digests.latest().map(digests::to_proto),
            ..self.prober.own_state()
        }
    }

    /// Describes the members that are not healthy, if this node leads. They may respond to all
    /// probes, so only this shows that the cluster has lost a replica.
    fn replication_problems(&self) -> BTreeMap<NodeId, v1::Problem> {
        let view = self.membership.view();
        if view.leads().is_err() {
            return BTreeMap::new();
        }

        let roster = self.membership.assessor().roster(&view);
        let unhealthy =
            roster.verdicts().filter_map(|(id, verdict)| Some((id, verdict.problem(id)?)));
        let mut problems: BTreeMap<_, _> =
            unhealthy.map(|(id, problem)| (id, problem.into())).collect();

        // An error of the replication is more specific than a verdict.
        for (id, since, why) in self.replica.network.failing() {
            let Ok(Member { peer, .. }) = view.member(id) else { continue };
            let problem = Problem::ReplicationFails { member: id, peer: peer.clone(), since, why };
            problems.insert(id, problem.into());
        }
        problems
    }

    /// Describes the problems that no other member can detect.
    fn local_problems(&self) -> Vec<Problem> {
        let mut problems = Vec::from_iter(self.gate.problems());
        problems.extend(self.processor.own_problem());
        problems.extend(disk_stall::problem(&self.replica));
        problems.extend(self.membership.rollback_check().suspicion());
        problems.extend(self.predecessors.problems(self.replica.id()));
        if let Some(why) = self.tls.as_ref().and_then(|tls| tls.reload_failure()) {
            problems.push(Problem::CertificateFilesUnusable { member: self.replica.id(), why });
        }
        problems
    }
}
