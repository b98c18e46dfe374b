//! The fault `recover`: an operator recovers from one node, and then the lost majority returns.
//!
//! Two clusters then manage the same ports, and only the client library can tell them apart. So
//! this fault has a run of its own, whose clients all use the library, with the endpoints of all
//! nodes. They work during five equal phases:
//!
//! 1. The original cluster serves.
//! 2. All nodes but one are lost. `portwarden recover` creates the successor from that one.
//! 3. The lost nodes return, and form the predecessor again.
//! 4. The successor is killed, so only the predecessor responds. A grant from it would be a double
//!    grant.
//! 5. The successor starts again.

use std::time::Duration;

use futures::future::try_join_all;
use portwarden_client::{Client, Options};
use portwarden_grpc::replay::Request;
use portwarden_harness::caller::Credentials;
use portwarden_harness::history::Record;
use portwarden_harness::workload::HOT;
use portwarden_proto::v1;

use crate::rig::Rig;
use crate::run::{AVAILABLE_WITHIN, Plan};
use crate::scheduler::{SCHEDULERS_MAX, Scheduler, Service};

pub const NAME: &str = "recover";
const PHASES: u32 = 5;
/// The number of grants that the survivor misses.
const MISSED_GRANTS: u32 = 10;

/// Executes all phases on a cluster that serves, and has its workers.
pub async fn run(rig: &mut Rig, plan: &Plan, admin: &Credentials) -> Result<(), String> {
    let phase = Duration::from_secs(plan.seconds) / PHASES;
    let (recorder, endpoints) = (rig.recorder.clone(), rig.endpoints());
    let new_scheduler = |me| Scheduler::new(recorder.clone(), &endpoints, admin, me);
    let processes = 1..=plan.clients.clamp(1, SCHEDULERS_MAX);
    let mut schedulers: Vec<_> = processes.map(new_scheduler).collect();
    let mut work = async |service| {
        try_join_all(schedulers.iter_mut().map(|scheduler| scheduler.work(phase, service))).await
    };
    let survivor = (plan.seed % plan.nodes) as usize;
    let lost: Vec<_> = (0..rig.nodes.len()).filter(|at| *at != survivor).collect();
    let record = |from, kind: &str, what: &str| {
        recorder.put(|at| Record::Injected { from, at, kind: kind.into(), what: what.into() });
    };

    work(Service::Required).await?;

    // `recover` loses the changes that the survivor has not received. So it misses only grants that
    // end again, whose tokens the successor must not repeat.
    let before = list(rig, survivor, admin, None).await?;
    let read = v1::ReadOptions { stale: true, min_revision: before.revision };
    list(rig, survivor, admin, Some(read)).await?;
    let disaster = recorder.elapsed();
    rig.kill(survivor, None);
    new_scheduler(SCHEDULERS_MAX + 1).use_up_tokens(MISSED_GRANTS).await?;

    lost.iter().for_each(|at| rig.kill(*at, None));
    rig.recover(survivor, HOT)?;
    record(disaster, NAME, &format!("from node {}", rig.nodes[survivor].server.id));
    let after = list(rig, survivor, admin, None).await?;
    let ports = |held: &v1::Allocation| (held.name.clone(), held.ports.clone());
    if !before.items.iter().map(ports).eq(after.items.iter().map(ports)) {
        return Err(format!("`recover` changed {:?} to {:?}", before.items, after.items));
    }
    work(Service::Required).await?;

    let returned = recorder.elapsed();
    lost.iter().for_each(|at| rig.start(*at));
    work(Service::Required).await?;

    // The next phase would prove nothing if the predecessor had no leader yet.
    list(rig, lost[0], admin, None).await?;
    let killed = recorder.elapsed();
    rig.kill(survivor, None);
    work(Service::Optional).await?;

    rig.start(survivor);
    record(killed, "kill", "the successor");
    work(Service::Required).await?;
    lost.iter().for_each(|at| rig.kill(*at, None));
    record(returned, "old nodes return", "the predecessor runs beside the successor");

    // This listing proves that the grants of the successor have lasted until now.
    list(rig, survivor, admin, None).await?;
    rig.detect_exits();
    let listed = schedulers[0].library.call(Request::List(Default::default())).await;
    listed.ok().map(drop).ok_or("the successor does not list its allocations".into())
}

/// Waits until one node lists the allocations for a new client. The history has no record of this.
async fn list(
    rig: &Rig,
    at: usize,
    admin: &Credentials,
    read: Option<v1::ReadOptions>,
) -> Result<portwarden_client::Listing<v1::Allocation>, String> {
    let node = &rig.nodes[at].server;
    let options = Options { timeout: AVAILABLE_WITHIN, ..Options::default() };
    let client = Client::from_channels(admin.connect(&[node.client()]), options).expect("a client");
    let listed = client.list(v1::ListRequest { read, ..Default::default() }).await;
    listed.map_err(|error| format!("node {} does not list the allocations: {error}", node.id))
}
