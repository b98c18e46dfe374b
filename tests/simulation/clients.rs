//! Starts the clients and watchers of a run. Several of them share a host.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use futures::future::{LocalBoxFuture, join_all};
use portwarden_harness::caller::{Caller, Credentials, Endpoints};
use portwarden_harness::checker::inspect;
use portwarden_harness::watcher::Watcher;
use portwarden_harness::workload::{Actor, HOT, WORKLOADS, queue, schedulers};
use portwarden_listener::connections;
use rand::SeedableRng as _;
use rand::rngs::StdRng;

use crate::notebooks;
use crate::sim::Sim;
use crate::world::HostId;

const CLIENT_HOSTS: u32 = 3;
const WATCHER_HOSTS: u32 = 2;

/// The highest revision that each watcher has received completely.
pub type WatcherProgress = Vec<Arc<AtomicU64>>;

/// The work of one client, as a function of its channels to the nodes.
type Work = Box<dyn FnOnce(Endpoints) -> LocalBoxFuture<'static, ()>>;

/// Starts several clients on one host.
fn start_together(sim: &mut Sim, host: HostId, work: Vec<Work>) {
    let connector = sim.connector(host);
    sim.world.start(host, || {
        Box::pin(async move {
            join_all(work.into_iter().map(|work| work(connector.open()))).await;
            "all clients have ended".to_string()
        })
    });
}

/// Starts all clients. Each owner of the queue has its own host, and the other clients have no
/// identity.
pub fn start_clients(sim: &mut Sim) {
    let in_turn = WORKLOADS.iter().cycle().take(sim.plan.clients as usize);
    let anonymous = in_turn.chain(schedulers::CLIENTS);
    let clients = anonymous.map(|workload| (None, workload)).chain(queue::clients());
    let mut hosts: BTreeMap<(Option<&str>, u32), Vec<Work>> = BTreeMap::new();
    for (number, (owner, workload)) in (0..).zip(clients) {
        let me = sim.fresh_process();
        sim.fault(format!("process {me} runs the workload {}", workload.name));
        let rng = StdRng::seed_from_u64(sim.plan.seed ^ (u64::from(me) << 32));
        let (recorder, pace) = (sim.recorder.clone(), sim.plan.pace);
        let credentials = Credentials { name: owner.unwrap_or("").into(), ..Default::default() };
        let host = (owner, owner.map_or(number % CLIENT_HOSTS, |_| 0));
        hosts.entry(host).or_default().push(Box::new(move |endpoints| {
            Box::pin(workload.run(Actor::new(recorder, me, endpoints, rng, &credentials), pace))
        }));
    }
    for owner in notebooks::OWNERS {
        let (me, recorder) = (sim.fresh_process(), sim.recorder.clone());
        let credentials = Credentials { name: owner.into(), ..Default::default() };
        hosts.entry((Some(owner), 0)).or_default().push(Box::new(move |endpoints| {
            let caller = Caller::new(recorder, me, endpoints, me as usize);
            Box::pin(notebooks::work(caller.with_credentials(&credentials), owner))
        }));
    }
    for (number, ((owner, _), work)) in hosts.into_iter().enumerate() {
        let host = sim.world.add_host(&format!("clients{number}"));
        if let Some(principal) = owner.and_then(inspect::principal) {
            sim.world.net.set_caller(host, connections::Caller::Known(principal));
        }
        start_together(sim, host, work);
        sim.clients.push(host);
    }
}

/// Starts one watch of the whole table for each node, and one of the hot worker.
pub fn start_watchers(sim: &mut Sim) -> WatcherProgress {
    let hosts: Vec<_> =
        (0..WATCHER_HOSTS).map(|i| sim.world.add_host(&format!("watchers{i}"))).collect();
    let mut work: Vec<Vec<Work>> = (0..WATCHER_HOSTS).map(|_| Vec::new()).collect();
    let mut all = WatcherProgress::new();
    for number in 0..=sim.plan.nodes as u32 {
        let worker = if u64::from(number) == sim.plan.nodes { HOT } else { "" }.to_string();
        let delivered = Arc::new(AtomicU64::new(0));
        let recorder = sim.recorder.clone();
        let watcher =
            Watcher { recorder: recorder.clone(), number, worker, delivered: delivered.clone() };
        all.push(delivered);
        let at = (number % WATCHER_HOSTS) as usize;
        work[at].push(Box::new(move |endpoints| {
            Box::pin(watcher.follow(Caller::new(recorder, 0, endpoints, number as usize)))
        }));
    }
    for (host, work) in hosts.iter().zip(work) {
        start_together(sim, *host, work);
    }
    sim.clients.extend(hosts);
    all
}

/// Describes the watchers that have not received this revision.
pub fn behind(delivered: &WatcherProgress, revision: u64) -> Vec<String> {
    let delivered = delivered.iter().map(|delivered| delivered.load(Ordering::Acquire)).enumerate();
    let behind = delivered.filter(|(_, delivered)| *delivered < revision);
    behind.map(|(watcher, delivered)| format!("watcher {watcher} is at {delivered}")).collect()
}
