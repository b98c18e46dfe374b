//! Detects that a client would bypass all its configured endpoints (decision 35).
//!
//! Suppose that an operator has once used `--endpoints A`, and the client has saved the members A,
//! B and C. Later A is retired, and rehearses a restore. An agent with that endpoint must continue
//! with B and C. But an operator who names A probably means the rehearsal.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures::future::try_join_all;
use tokio::time::{Instant, sleep};

use super::affinity::OTHER_CLUSTER;
use super::endpoints::NamedChannel;
use super::switch::{Finding, PROBE_TIMEOUT, probe, probe_all, switch_if_gone};
use crate::Client;
use crate::transport::call::with_endpoint;

const UNDECIDED_RETRY_DELAY: Duration = Duration::from_millis(200);

/// The result of [`Client::find_bypass`].
#[derive(Debug, Clone)]
pub struct Bypass {
    /// The response of each configured endpoint.
    pub responses: Vec<String>,
    /// The cluster that a call would reach instead.
    pub cluster_id: String,
    /// The saved members at which that cluster may still run.
    pub members: Vec<String>,
    /// The file that keeps the client with that cluster.
    pub file: PathBuf,
}

impl Client {
    /// Checks whether every configured endpoint responds, but none as the cluster of the saved
    /// members. Calls would then go to those members, which a tool for operators may want to avoid.
    ///
    /// A silent endpoint may belong to that cluster, so the result is then `None`, after up to 1 s.
    pub async fn find_bypass(&self) -> Option<Bypass> {
        let list = self.endpoint_list();
        let (own, file) = (list.affinity.own()?, list.affinity.file.clone()?);
        let responses = self.foreign_responses(list.configured()).await?;

        switch_if_gone(&list, Instant::now() + self.timeout).await;
        if list.affinity.own()?.cluster_id != own.cluster_id {
            return None;
        }

        // If the members refuse the client too, for example for lack of a CA, the call itself fails
        // with the better error.
        let members = probe_all(&list.connect_members(&own), self.probe_deadline()).await;
        let members =
            members.into_iter().filter(|member| describe_foreign(&member.finding).is_none());
        let members: Vec<_> = members.map(|member| member.name).collect();
        if members.is_empty() {
            return None;
        }
        Some(Bypass { responses, cluster_id: own.cluster_id, members, file })
    }

    /// Returns `None` as soon as one endpoint is silent, or responds as the client's cluster.
    async fn foreign_responses(&self, endpoints: &[Arc<NamedChannel>]) -> Option<Vec<String>> {
        let responses = endpoints.iter().map(async |endpoint| {
            let finding = self.probe_until_decided(endpoint).await;
            describe_foreign(&finding).map(|why| with_endpoint(endpoint, why)).ok_or(())
        });
        try_join_all(responses).await.ok()
    }

    /// A restored node shows only with its first quorum whether it is a rehearsal or a successor.
    async fn probe_until_decided(&self, endpoint: &NamedChannel) -> Finding {
        let deadline = Instant::now() + self.timeout;
        loop {
            let finding = probe(endpoint, self.probe_deadline()).await.finding;
            if finding != Finding::Undecided || !self.has_time(UNDECIDED_RETRY_DELAY, deadline) {
                return finding;
            }
            sleep(UNDECIDED_RETRY_DELAY).await;
        }
    }

    fn probe_deadline(&self) -> Instant {
        Instant::now() + PROBE_TIMEOUT.min(self.timeout)
    }
}

/// Describes the response of a node that does not serve this client.
fn describe_foreign(finding: &Finding) -> Option<String> {
    match finding {
        Finding::OtherCluster(id) => Some(format!("{OTHER_CLUSTER}, {id}")),
        Finding::TlsMismatch(why) => Some(why.clone()),
        Finding::Undecided => Some("the node has not joined a cluster with a quorum yet".into()),
        Finding::OwnCluster | Finding::ClosedOnLoopback | Finding::Unknown => None,
    }
}
