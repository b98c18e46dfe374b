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

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use futures::future::try_join_all;
use portwarden_client::{Client, Options};
use portwarden_grpc::replay::{Request, Response};
use portwarden_harness::caller::{Credentials, Ended, LibraryCaller};
use portwarden_harness::history::Record;
use portwarden_harness::workload::{HOT, hot_claim, release};
use portwarden_proto::v1;
use tokio::time::{sleep, timeout};

use crate::rig::Rig;
use crate::run::{AVAILABLE_WITHIN, Plan};

pub const NAME: &str = "recover";
const PHASES: u32 = 5;
/// The schedulers together hold up to 12 of the 24 ports. So both clusters would soon grant the
/// same one.
const SCHEDULERS_MAX: u32 = 3;
const HELD_MAX: usize = 4;
/// The number of grants that the survivor misses.
const MISSED_GRANTS: u32 = 10;
const ROUND_INTERVAL: Duration = Duration::from_millis(100);

/// Executes all phases on a cluster that serves, and has its workers.
pub async fn run(rig: &mut Rig, plan: &Plan, admin: &Credentials) -> Result<(), String> {
    let phase = Duration::from_secs(plan.seconds) / PHASES;
    let processes = 1..=plan.clients.clamp(1, SCHEDULERS_MAX);
    let mut schedulers: Vec<_> = processes.map(|me| Scheduler::new(rig, admin, me)).collect();
    let mut work = async |service| {
        try_join_all(schedulers.iter_mut().map(|scheduler| scheduler.work(phase, service))).await
    };
    let survivor = (plan.seed % plan.nodes) as usize;
    let lost: Vec<_> = (0..rig.nodes.len()).filter(|at| *at != survivor).collect();
    let recorder = rig.recorder.clone();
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
    Scheduler::new(rig, admin, SCHEDULERS_MAX + 1).use_up_tokens().await?;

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

/// Whether each scheduler must get a grant during a phase.
#[derive(Clone, Copy, PartialEq)]
enum Service {
    Required,
    Optional,
}

/// A client that keeps its newest allocations.
struct Scheduler {
    library: LibraryCaller,
    process: u32,
    grants: u32,
    held: VecDeque<v1::Claim>,
    /// An allocation whose release has no definite outcome yet.
    releasing: Option<v1::Allocation>,
}

impl Scheduler {
    fn new(rig: &Rig, credentials: &Credentials, process: u32) -> Scheduler {
        let mut endpoints = credentials.connect(&rig.endpoints());
        endpoints.rotate_left(process as usize % rig.nodes.len());
        let (recorder, seed) = (rig.recorder.clone(), process.into());
        let library = LibraryCaller::new(recorder, process, endpoints, seed, credentials);
        Scheduler { library, process, grants: 0, held: VecDeque::new(), releasing: None }
    }

    async fn work(&mut self, phase: Duration, service: Service) -> Result<(), String> {
        let (began, grants_before) = (Instant::now(), self.grants);
        loop {
            self.round().await;
            let is_served = service == Service::Optional || self.grants > grants_before;
            if is_served && began.elapsed() >= phase {
                return Ok(());
            }
            if !is_served && began.elapsed() > AVAILABLE_WITHIN {
                let process = self.process;
                return Err(format!("process {process} got no grant within {AVAILABLE_WITHIN:?}"));
            }
            sleep(ROUND_INTERVAL).await;
        }
    }

    /// Gets [`MISSED_GRANTS`] grants, and releases them.
    async fn use_up_tokens(mut self) -> Result<(), String> {
        while self.grants < MISSED_GRANTS {
            self.work(Duration::ZERO, Service::Required).await?;
        }
        let release_all = async {
            while !self.held.is_empty() {
                self.release_oldest().await;
            }
        };
        let released = timeout(AVAILABLE_WITHIN, release_all).await;
        released.map_err(|_| format!("the releases took more than {AVAILABLE_WITHIN:?}"))
    }

    /// Allocates a port, and releases the oldest one. The next round retries a request that fails.
    async fn round(&mut self) -> Option<()> {
        if self.held.len() < HELD_MAX {
            let name = format!("c{}-{}", self.process, self.grants);
            // The checker expects that a bound allocation keeps its token, but `recover` replaces
            // all tokens.
            let claim = v1::Claim { bound: false, ..hot_claim(name.clone(), name) };
            self.allocate(&claim).await?;
            self.held.push_back(claim);
            self.grants += 1;
        }
        if self.held.len() == HELD_MAX {
            self.release_oldest().await?;
        }
        Some(())
    }

    async fn release_oldest(&mut self) -> Option<()> {
        let oldest = match self.releasing.take() {
            Some(oldest) => oldest,
            // A retry of the claim returns its current token.
            None => self.allocate(&self.held[0]).await?,
        };
        if let Ended::Lost = self.library.call(release(&oldest)).await {
            self.releasing = Some(oldest);
            return None;
        }
        self.held.pop_front();
        Some(())
    }

    async fn allocate(&self, claim: &v1::Claim) -> Option<v1::Allocation> {
        let request = v1::AllocateRequest { claims: vec![claim.clone()], ..Default::default() };
        match self.library.call(Request::Allocate(request)).await.ok()? {
            Response::Allocate(mut response) => response.allocations.pop(),
            _ => None,
        }
    }
}
