//! Records which leader each node follows, for the report.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use portwarden_harness::caller::Endpoints;
use portwarden_harness::history::{Record, Recorder};
use portwarden_proto::v1;
use tokio::time::{sleep, timeout};
use v1::cluster_client::ClusterClient;

const SAMPLE_INTERVAL: Duration = Duration::from_millis(300);
/// A node responds only after it has tried to reach the other members.
const SAMPLE_TIMEOUT: Duration = Duration::from_secs(3);

/// Requests the status of each node without end; the caller drops the future.
pub async fn record(recorder: Arc<Recorder>, endpoints: Endpoints) {
    let samplers = endpoints.into_iter().map(async |(endpoint, channel)| {
        let mut client = ClusterClient::new(channel);
        loop {
            let status = timeout(SAMPLE_TIMEOUT, client.status(v1::StatusRequest::default())).await;
            let leader = status.ok().and_then(Result::ok).map(|status| status.get_ref().leader);
            let (endpoint, leader) = (endpoint.clone(), leader.filter(|id| *id != 0));
            recorder.put(|at| Record::Follows { at, endpoint, leader });
            sleep(SAMPLE_INTERVAL).await;
        }
    });
    join_all(samplers).await;
}
