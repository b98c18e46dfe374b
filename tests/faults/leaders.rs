//! Records the leaders, for the report and for the rule `NoLateExpiry`.

use std::sync::Arc;
use std::time::Duration;

use portwarden_harness::caller::Endpoints;
use portwarden_harness::history::{Record, Recorder};
use portwarden_proto::{MemberRole, v1};
use tokio::time::{Instant, sleep, timeout};
use v1::cluster_client::ClusterClient;

const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
/// A node responds only after it has tried to reach the other members.
const SAMPLE_TIMEOUT: Duration = Duration::from_secs(3);

/// Requests the status of one node for as long as it leads, and then that of the next one. The
/// caller drops the future.
pub async fn record(recorder: Arc<Recorder>, endpoints: Endpoints) {
    for (endpoint, channel) in endpoints.into_iter().cycle() {
        let mut client = ClusterClient::new(channel);
        let mut leads = true;
        while leads {
            let (from, began) = (recorder.elapsed(), Instant::now());
            let status = timeout(SAMPLE_TIMEOUT, client.status(v1::StatusRequest::default())).await;
            let status = status.ok().and_then(Result::ok).map(tonic::Response::into_inner);
            let status = status.unwrap_or_default();

            leads = leads_quorum(&status);
            if leads {
                recorder.put(|at| Record::Leads { from, at, node: status.node, term: status.term });
            }
            let leader = (status.leader != 0).then_some(status.leader);
            recorder.put(|at| Record::Follows { at, endpoint: endpoint.clone(), leader });

            // For a status, all members open new connections to each other. That must not take all
            // the time of a busy machine.
            sleep(SAMPLE_INTERVAL.max(2 * began.elapsed())).await;
        }
    }
}

fn leads_quorum(status: &v1::StatusResponse) -> bool {
    let voters = || status.members.iter().filter(|member| member.role() == Some(MemberRole::Voter));
    let reachable = voters().filter(|member| member.is_reachable());
    status.leader == status.node && 2 * reachable.count() > voters().count()
}
