//! Compares `Reconcile` at rest with a `List` of the same servers, in a small table and in a large
//! one.

use std::time::Duration;

use anyhow::ensure;
use futures::future::try_join_all;
use portwarden_client::{Claim, Client, v1};
use portwarden_loadgen::load::{Caller, Done};
use portwarden_loadgen::workload::{register, spec};
use portwarden_proto::v1::allocator_client::AllocatorClient;
use serde::Serialize;
use tonic::transport::Channel;

use super::ours::Ours;
use super::{Effort, in_turns};

const SERVERS: u32 = 10;
/// Each caller has a service of its own, because the calls for one service take turns.
const SERVICES: usize = 16;
/// The large table has this many other allocations on each worker.
const OTHERS_PER_WORKER: usize = 100;
/// The lease of the servers outlasts the measurement.
const TTL: Duration = Duration::from_secs(3600);

/// The rates of each round.
#[derive(Debug, Serialize)]
pub struct ServiceRates {
    pub servers: u32,
    pub other_allocations: usize,
    pub reconcile_per_second: Vec<f64>,
    pub list_per_second: Vec<f64>,
}

#[derive(Clone, Copy)]
enum Method {
    Reconcile,
    List,
}

/// Calls the leader without the client library, which is the same for both methods.
struct Replica {
    leader: AllocatorClient<Channel>,
    service: String,
    method: Method,
}

#[tonic::async_trait]
impl Caller for Replica {
    async fn call(&mut self) -> Result<Done, String> {
        let servers = match self.method {
            Method::Reconcile => {
                let response = self.leader.reconcile(request_for(&self.service)).await;
                response.map(|response| response.into_inner().servers)
            }
            Method::List => {
                let name_prefix = format!("{}-", self.service);
                let request = v1::ListRequest { name_prefix, ..Default::default() };
                self.leader.list(request).await.map(|response| response.into_inner().allocations)
            }
        };
        match servers.map_err(|error| error.to_string())?.len() {
            found if found == SERVERS as usize => Ok(Done::one("call")),
            found => Err(format!("{} has {found} servers", self.service)),
        }
    }
}

fn request_for(service: &str) -> v1::ReconcileRequest {
    v1::ReconcileRequest {
        service: service.into(),
        count: SERVERS,
        version: "v1".into(),
        claim: Some(Claim::for_service().port("http").into()),
        ..Default::default()
    }
}

fn service_names() -> impl Iterator<Item = String> {
    (0..SERVICES).map(|number| format!("model{number}"))
}

/// Needs a cluster of its own, because it removes nothing.
pub async fn measure(ours: &Ours, effort: &Effort) -> anyhow::Result<Vec<ServiceRates>> {
    let leader = ours.leader().await?;
    let client = ours.client_at(leader)?;
    let channel =
        Channel::from_shared(format!("http://{}", ours.endpoints()[leader]))?.connect().await?;

    let workers: Vec<_> = (0..effort.workers).map(|number| format!("w{number}")).collect();
    register(&client, workers.iter().cloned(), &spec(10_000, 10_999)).await?;
    for service in service_names() {
        start_servers(&client, &service).await?;
    }
    let small = compare(&channel, effort, 0).await?;

    for worker in &workers {
        let claim = |number| Claim::new(format!("{worker}-{number}")).uid("only").worker(worker);
        let claims = (0..OTHERS_PER_WORKER).map(|number| claim(number).port("http").bound().into());
        let requests =
            claims.map(|claim| v1::AllocateRequest { claims: vec![claim], ..Default::default() });
        try_join_all(requests.map(|request| client.submit(request))).await?;
    }
    let large = compare(&channel, effort, workers.len() * OTHERS_PER_WORKER).await?;
    Ok(vec![small, large])
}

/// Confirms the grants of a service, as their `run`s would.
async fn start_servers(client: &Client, service: &str) -> anyhow::Result<()> {
    let lease = client.lease_grant(TTL).await?.lease.unwrap_or_default().id;
    let process = Some(v1::Process { pid: 1, start_ticks: 1 });
    for grant in client.reconcile_with(request_for(service)).await?.servers {
        let runner = v1::Runner { process, ..Default::default() };
        client.confirm(&client.collect(&grant, lease, runner).await?).await?;
    }

    let progress = client.reconcile_with(request_for(service)).await?.progress.unwrap_or_default();
    ensure!(progress.complete, "{service} is not at rest: {}", progress.summary);
    Ok(())
}

async fn compare(
    channel: &Channel,
    effort: &Effort,
    others: usize,
) -> anyhow::Result<ServiceRates> {
    let (mut reconciles, mut lists) = (Vec::new(), Vec::new());
    for round in 0..effort.rounds {
        let methods = [(Method::Reconcile, &mut reconciles), (Method::List, &mut lists)];
        for (method, rates) in in_turns(round, methods) {
            let replica = |service| {
                Box::new(Replica { leader: AllocatorClient::new(channel.clone()), service, method })
                    as _
            };
            let report = effort.drive("services", service_names().map(replica).collect()).await?;
            ensure!(report.errors == 0, "a call has failed: {:?}", report.example_error);
            rates.push(report.operations_per_second);
        }
    }

    Ok(ServiceRates {
        servers: SERVERS,
        other_allocations: others,
        reconcile_per_second: reconciles,
        list_per_second: lists,
    })
}
