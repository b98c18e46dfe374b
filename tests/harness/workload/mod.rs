//! The workloads of clients during a run.
//!
//! A [`Workload`] is a name and a function for one round, for example "allocate, wait, release". A
//! client repeats the round until the run ends. To add a workload, write its function and add a
//! line to [`WORKLOADS`]. The clients of [`queue`] and [`schedulers`] run in addition.

pub mod queue;
pub mod schedulers;

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use portwarden_grpc::replay::{Request, Response};
use portwarden_proto::v1;
use rand::RngExt as _;
use rand::rngs::StdRng;
use tokio::time::{Instant, sleep, sleep_until};

use crate::caller::{Caller, Credentials, Ended, Endpoints, LibraryCaller};
use crate::checker::inspect::{REAL_WORKERS, SMALL_WORKER};
use crate::history::Recorder;

/// A worker with few ports, so that clients compete for them.
pub const HOT: &str = "hot";
const HOT_PORTS: u32 = 24;
/// Number of workers with more ports and with GPUs. Clients find them by selector.
const MANY: usize = 6;
const GPU_BYTES: u64 = 24 << 30;
/// Number of instance names that several clients allocate at the same time.
const SHARED_NAMES: u32 = 12;
/// Number of slots for which clients compete. The instances of simulated machines use them too.
pub const SLOTS: u32 = 4;

pub struct Workload {
    pub name: &'static str,
    round: for<'a> fn(&'a mut Actor) -> Pin<Box<dyn Future<Output = ()> + 'a>>,
    /// Maximum pause between two rounds.
    pause: Duration,
}

/// A client, with the state that its rounds need.
pub struct Actor {
    caller: Caller,
    library: LibraryCaller,
    rng: StdRng,
    me: u32,
    rounds: u32,
}

/// The workloads. Clients get them in turn, starting over after the last one.
pub const WORKLOADS: &[Workload] = &[
    Workload { name: "hot", round: |a| Box::pin(hot(a)), pause: Duration::from_millis(6) },
    Workload { name: "many", round: |a| Box::pin(many(a)), pause: Duration::from_millis(10) },
    Workload { name: "gangs", round: |a| Box::pin(gangs(a)), pause: Duration::from_millis(20) },
    Workload { name: "leases", round: |a| Box::pin(leases(a)), pause: Duration::from_millis(20) },
    Workload { name: "readers", round: |a| Box::pin(readers(a)), pause: Duration::from_millis(10) },
    Workload { name: "hot", round: |a| Box::pin(hot(a)), pause: Duration::from_millis(6) },
    Workload {
        name: "conflicts",
        round: |a| Box::pin(conflicts(a)),
        pause: Duration::from_millis(20),
    },
    Workload { name: "library", round: |a| Box::pin(library(a)), pause: Duration::from_millis(10) },
    Workload {
        name: "operators",
        round: |a| Box::pin(operators(a)),
        pause: Duration::from_millis(300),
    },
    Workload {
        name: "unconfirmed",
        round: |a| Box::pin(unconfirmed(a)),
        pause: Duration::from_millis(60),
    },
    Workload {
        name: "late-renewals",
        round: |a| Box::pin(late_renewals(a)),
        pause: Duration::from_millis(20),
    },
];

/// The workloads for runs with real workers.
pub const REAL_WORKLOADS: &[Workload] = &[
    Workload {
        name: "sights",
        round: |a| Box::pin(list_everything(a)),
        pause: Duration::from_millis(25),
    },
    Workload {
        name: "paper",
        round: |a| Box::pin(unused_allocations(a)),
        pause: Duration::from_secs(6),
    },
    Workload {
        name: "real-operators",
        round: |a| Box::pin(real_operators(a)),
        pause: Duration::from_millis(1_500),
    },
    Workload {
        name: "busy-gpus",
        round: |a| Box::pin(busy_gpus(a)),
        pause: Duration::from_secs(2),
    },
];

impl Workload {
    /// True if the workload changes workers, or releases allocations by force.
    pub fn needs_admin(&self) -> bool {
        matches!(self.name, "operators" | "real-operators" | "quotas")
    }

    /// Repeats the rounds without end; the caller drops the future, which may interrupt any
    /// request. `pace` multiplies the pauses.
    pub async fn run(&self, mut actor: Actor, pace: u32) {
        loop {
            (self.round)(&mut actor).await;
            actor.rounds += 1;
            let pause = actor.rng.random_range(Duration::ZERO..self.pause * pace);
            sleep(pause).await;
        }
    }
}

impl Actor {
    /// Creates a client that identifies itself. Its channels must have the same credentials.
    pub fn new(
        recorder: Arc<Recorder>,
        me: u32,
        endpoints: Endpoints,
        mut rng: StdRng,
        credentials: &Credentials,
    ) -> Actor {
        let (seed, channels) = (rng.random(), endpoints.clone());
        let library = LibraryCaller::new(recorder.clone(), me, channels, seed, credentials);
        let caller = Caller::new(recorder, me, endpoints, me as usize);
        Actor { caller: caller.with_credentials(credentials), library, rng, me, rounds: 0 }
    }

    /// An instance name that only this round uses.
    fn own_name(&self) -> String {
        format!("c{}-{}", self.me, self.rounds)
    }

    fn uid(&mut self) -> String {
        format!("{:016x}", self.rng.random::<u64>())
    }

    /// Sends a request, and pauses after an unknown outcome.
    async fn call(&mut self, request: Request) -> Ended {
        let ended = self.caller.call(request).await;
        if let Ended::Lost = ended {
            sleep(Duration::from_millis(50)).await;
        }
        ended
    }

    /// Sends one request in ten, and cancels it within 10 ms. The round then sends it in any case,
    /// so the retry races with the cancelled call.
    async fn sometimes_cancel(&mut self, request: Request) {
        if self.rng.random_bool(0.1) {
            let patience = Duration::from_millis(self.rng.random_range(1..=10));
            self.caller.call_or_cancel(request, patience).await;
        }
    }

    /// Requests a gang, and returns its allocations. Empty if the request did not succeed.
    async fn allocate(&mut self, claims: Vec<v1::Claim>) -> Vec<v1::Allocation> {
        let request = v1::AllocateRequest { claims, ..Default::default() };
        match self.call(Request::Allocate(request)).await.ok() {
            Some(Response::Allocate(r)) => r.allocations,
            _ => Vec::new(),
        }
    }

    async fn release(&mut self, held: &v1::Allocation) {
        self.call(release(held)).await;
    }

    /// Confirms an allocation, with or without its version, and attaches it to a lease unless that
    /// is 0.
    async fn confirm(&mut self, held: &v1::Allocation, lease: u64) -> Ended {
        let version = if self.rng.random() { held.version } else { 0 };
        let (name, token) = (held.name.clone(), held.token);
        let request = v1::ConfirmRequest { name, token, version, lease, ..Default::default() };
        self.call(Request::Confirm(request)).await
    }
}

pub fn release(held: &v1::Allocation) -> Request {
    let authority = Some(v1::release_request::Authority::Token(held.token));
    Request::Release(v1::ReleaseRequest {
        name: held.name.clone(),
        authority,
        ..Default::default()
    })
}

fn counted(count: u32) -> v1::PortRequest {
    let ports = Some(v1::port_request::Ports::Count(count));
    v1::PortRequest { ports, ..Default::default() }
}

/// A claim for one port of the hot worker.
pub fn hot_claim(name: String, uid: String) -> v1::Claim {
    v1::Claim {
        name,
        uid,
        placement: Some(v1::claim::Placement::Worker(HOT.into())),
        ports: vec![counted(1)],
        bound: true,
        ..Default::default()
    }
}

/// A claim for random ports and GPUs on any worker that a selector matches.
fn random_claim(name: String, uid: String, rng: &mut StdRng) -> v1::Claim {
    let policy = if rng.random() { v1::Policy::Binpack } else { v1::Policy::Spread };
    let (selector, exclude) = if rng.random() {
        ("kind=many".into(), Vec::new())
    } else {
        (String::new(), vec![v1::Exclusion { worker: SMALL_WORKER.into(), ..Default::default() }])
    };
    let select = v1::Selection { selector, policy: policy.into() };
    let ports = match rng.random_range(0..4) {
        0 => v1::port_request::Ports::Contiguous(rng.random_range(2..5)),
        n => v1::port_request::Ports::Count(n),
    };
    let ports = v1::PortRequest { ports: Some(ports), ..Default::default() };
    let share = match rng.random_range(0..4) {
        0 => v1::gpu_request::Share::Exclusive(true),
        n => v1::gpu_request::Share::MemoryBytes(n * (5 << 30)),
    };
    // Claims for whole GPUs name a model, so the placement of the others depends on the replicated
    // demand.
    let models =
        Vec::from_iter((share == v1::gpu_request::Share::Exclusive(true)).then(|| "T4".into()));
    let gpus = v1::GpuRequest { count: 1, share: Some(share), models, ..Default::default() };
    v1::Claim {
        name,
        uid,
        placement: Some(v1::claim::Placement::Select(select)),
        ports: vec![ports],
        exclude,
        gpus: rng.random_bool(0.6).then_some(gpus),
        bound: rng.random_bool(0.7),
        labels: [("round".to_string(), "x".to_string())].into(),
        ..Default::default()
    }
}

/// The workers that the workloads need. None of them has an agent.
pub fn workers() -> Vec<v1::RegisterRequest> {
    let range = |last| v1::PortRange { name: "service".into(), first: 40_000, last };
    let spec = |host, last, gpus| v1::WorkerSpec {
        address: format!("198.18.1.{host}"),
        labels: [("kind".to_string(), if gpus > 0 { "many" } else { "hot" }.to_string())].into(),
        ranges: vec![range(last)],
        reserved: vec![40_003],
        gpus: (0..gpus)
            .map(|index| v1::GpuSpec {
                index,
                model: if index == 0 { "T4" } else { "L4" }.into(),
                memory_bytes: GPU_BYTES,
                ..Default::default()
            })
            .collect(),
        identity: None,
        ..v1::WorkerSpec::default()
    };
    let hot = (HOT.to_string(), spec(1, 40_000 + HOT_PORTS, 0));
    let many = (0..MANY).map(|i| (format!("m{i}"), spec(2 + i, 40_060, 2)));
    std::iter::once(hot)
        .chain(many)
        .chain(queue::workers())
        .chain([schedulers::worker()])
        .map(|(name, spec)| v1::RegisterRequest { name, spec: Some(spec) })
        .collect()
}

/// Competes for the few ports of the hot worker, and sometimes for a shared name.
async fn hot(a: &mut Actor) {
    let shared = a.rng.random_bool(0.4);
    let name = if shared {
        format!("shared{}", a.rng.random_range(0..SHARED_NAMES))
    } else {
        a.own_name()
    };
    let claim = hot_claim(name, a.uid());
    let mut granted = a.allocate(vec![claim.clone()]).await;
    if granted.is_empty() && a.rng.random() {
        granted = a.allocate(vec![claim]).await; // repeat the same start attempt
    }
    let Some(held) = granted.pop() else { return };
    if a.rng.random_bool(0.2) {
        let wrong = v1::Allocation { token: held.token - 1, ..held.clone() };
        a.release(&wrong).await;
    }
    sleep(a.rng.random_range(Duration::ZERO..Duration::from_millis(40))).await;
    a.release(&held).await;
    if a.rng.random_bool(0.1) {
        a.release(&held).await;
    }
}

/// Allocates by selector, confirms if necessary, and releases. It cancels and retries some calls,
/// and takes some allocations over.
async fn many(a: &mut Actor) {
    let (name, uid) = (a.own_name(), a.uid());
    let claims = vec![random_claim(name, uid, &mut a.rng)];
    let request = v1::AllocateRequest { claims: claims.clone(), ..Default::default() };
    a.sometimes_cancel(Request::Allocate(request)).await;
    let Some(held) = a.allocate(claims).await.pop() else { return };

    if held.phase == i32::from(v1::Phase::Reserved) {
        a.confirm(&held, 0).await;
    }
    sleep(a.rng.random_range(Duration::ZERO..Duration::from_millis(100))).await;
    if a.rng.random_bool(0.2)
        && let Some(taken) = take_over(a, &held).await
    {
        return a.release(&taken).await;
    }

    a.sometimes_cancel(release(&held)).await;
    a.release(&held).await;
}

/// Allocates gangs of two to five claims, some of them on the hot worker. One gang in ten has a
/// claim that cannot fit.
async fn gangs(a: &mut Actor) {
    let count = a.rng.random_range(2..6);
    let claims = (0..count).map(|i| {
        let (name, uid) = (format!("{}-{i}", a.own_name()), a.uid());
        if a.rng.random_bool(0.3) {
            hot_claim(name, uid)
        } else {
            random_claim(name, uid, &mut a.rng)
        }
    });
    let mut claims: Vec<_> = claims.collect();
    if a.rng.random_bool(0.1) {
        // The cluster places a claim without GPUs and without a fixed worker after most others.
        let select = v1::Selection { selector: "kind=hot".into(), ..Default::default() };
        claims[1].placement = Some(v1::claim::Placement::Select(select));
        (claims[1].ports, claims[1].gpus) = (vec![counted(HOT_PORTS + 1)], None);
    }

    let mut granted = a.allocate(claims.clone()).await;
    if granted.is_empty() {
        granted = a.allocate(claims).await;
    }
    for held in granted {
        a.release(&held).await;
    }
}

/// Holds an allocation on a lease of 1 to 3 s. It renews the lease for a while, and then replaces
/// it, revokes it, lets it expire, or loses the allocation in a takeover.
async fn leases(a: &mut Actor) {
    let Some(lease) = grant_lease(a).await else { return };
    let (name, uid) = (a.own_name(), a.uid());
    let mut claim = random_claim(name, uid, &mut a.rng);
    claim.lease = lease;
    if a.rng.random() {
        claim.slot = format!("slot{}", a.rng.random_range(0..SLOTS));
        claim.name = format!("{}.{}", claim.slot, claim.name);
    }
    let held = a.allocate(vec![claim]).await.pop();
    let keep = Request::KeepAlive(v1::KeepAliveRequest { ids: vec![lease] });
    for _ in 0..a.rng.random_range(0..4) {
        sleep(a.rng.random_range(Duration::from_millis(10)..Duration::from_millis(600))).await;
        a.call(keep.clone()).await;
        a.call(Request::GetLease(v1::GetLeaseRequest { id: lease, read: None })).await;
    }
    let Some(held) = held else { return };
    match a.rng.random_range(0..5) {
        0 => {
            a.call(Request::RevokeLease(v1::RevokeRequest { id: lease })).await;
        }
        1 => {
            take_over(a, &held).await;
            a.call(Request::RevokeLease(v1::RevokeRequest { id: lease })).await;
        }
        2 => {
            let Some(next) = grant_lease(a).await else { return };
            let (name, token) = (held.name.clone(), held.token);
            a.call(Request::Attach(v1::AttachRequest { name, token, version: 0, lease: 0 })).await;
            if a.confirm(&held, next).await.ok().is_none() {
                a.release(&held).await;
            }
        }
        3 => {} // the lease expires
        _ => a.release(&held).await,
    }
    a.call(Request::Get(v1::GetRequest { name: held.name.clone(), read: None })).await;
}

/// Moves an allocation to a new lease, and returns it. The former holder then tries to release it.
async fn take_over(a: &mut Actor, held: &v1::Allocation) -> Option<v1::Allocation> {
    let lease = grant_lease(a).await?;
    let (name, token) = (held.name.clone(), held.token);
    let request = v1::TakeOverRequest { name, token, lease, force: a.rng.random_bool(0.8) };
    let ended = a.call(Request::TakeOver(request)).await;

    a.release(held).await;
    match ended.ok()? {
        Response::TakeOver(r) => r.allocation,
        _ => None,
    }
}

/// Lets keepalives race with the expiry of their leases. The leases expire together, and each gets
/// one keepalive at about that time.
async fn late_renewals(a: &mut Actor) {
    let expires = Instant::now() + Duration::from_secs(2);
    let mut leases = Vec::new();
    while leases.len() < 10 {
        let ttl_ms = expires.duration_since(Instant::now()).as_millis() as u64;
        if ttl_ms < 1_000 {
            break;
        }
        leases.extend(grant_lease_for(a, ttl_ms).await);
    }

    sleep_until(expires).await;
    for lease in leases {
        sleep(Duration::from_millis(a.rng.random_range(0..40))).await;
        a.call(Request::KeepAlive(v1::KeepAliveRequest { ids: vec![lease] })).await;
    }
}

async fn grant_lease(a: &mut Actor) -> Option<u64> {
    let ttl_ms = a.rng.random_range(1_000..3_000);
    grant_lease_for(a, ttl_ms).await
}

async fn grant_lease_for(a: &mut Actor, ttl_ms: u64) -> Option<u64> {
    match a.call(Request::GrantLease(v1::GrantRequest { ttl_ms })).await.ok()? {
        Response::GrantLease(r) => r.lease.map(|lease| lease.id),
        _ => None,
    }
}

/// Reports conflicts on the granted port, up to three consecutive times.
async fn conflicts(a: &mut Actor) {
    let (name, uid) = (a.own_name(), a.uid());
    let claim = v1::Claim { bound: false, ..random_claim(name, uid, &mut a.rng) };
    let Some(mut held) = a.allocate(vec![claim]).await.pop() else { return };
    for _ in 0..a.rng.random_range(0..4) {
        let Some(port) = held.ports.first().map(|port| port.number) else { break };
        let version = if a.rng.random() { held.version } else { 0 };
        let (name, token) = (held.name.clone(), held.token);
        let or_keep = a.rng.random_bool(0.3);
        let share = if a.rng.random() { 0.5 } else { 0.0 };
        let also_in_use = (port..port + 8).filter(|_| a.rng.random_bool(share)).collect();
        let request =
            v1::ReportConflictRequest { name, token, version, port, or_keep, also_in_use };
        let request = Request::ReportConflict(request);
        let mut ended = a.call(request.clone()).await;
        if matches!(ended, Ended::Lost) || a.rng.random_bool(0.2) {
            ended = a.call(request).await; // the table recognizes a repeated report
        }
        match ended.ok() {
            Some(Response::ReportConflict(r)) if !r.reclaimed => {
                held = r.allocation.unwrap_or(held);
            }
            _ => break,
        }
    }
    a.confirm(&held, 0).await;
    a.release(&held).await;
}

/// Allocates without confirming, so that the deadline ends the allocation. Some confirmations race
/// with the deadline.
async fn unconfirmed(a: &mut Actor) {
    let (name, uid) = (a.own_name(), a.uid());
    let confirm_within_ms = a.rng.random_range(1_000..2_500);
    let claim =
        v1::Claim { bound: false, confirm_within_ms, ..random_claim(name, uid, &mut a.rng) };
    let Some(held) = a.allocate(vec![claim]).await.pop() else { return };
    if a.rng.random_bool(0.3) {
        sleep(Duration::from_millis(confirm_within_ms)).await;
        a.confirm(&held, 0).await;
        a.release(&held).await;
    }
}

/// Reads allocations, listings and workers, some of them from stale copies. Half of the
/// listings have small pages.
async fn readers(a: &mut Actor) {
    let stale = v1::ReadOptions { stale: true, min_revision: 0 };
    let read = a.rng.random_bool(0.4).then_some(stale);
    let name = format!("shared{}", a.rng.random_range(0..SHARED_NAMES));
    let page_size = if a.rng.random() { a.rng.random_range(4..20) } else { 10_000 };
    let request = match a.rng.random_range(0..8) {
        0 => Request::List(v1::ListRequest { read, page_size, ..Default::default() }),
        1 => {
            let worker = HOT.into();
            Request::List(v1::ListRequest { read, worker, page_size, ..Default::default() })
        }
        2 => Request::GetWorker(v1::GetWorkerRequest { name: HOT.into(), read }),
        _ => Request::Get(v1::GetRequest { name, read }),
    };
    a.call(request).await;
    if a.rng.random_bool(0.05) {
        a.caller.use_next_endpoint();
    }
}

/// Acts as an operator: cordons workers, quarantines ports, lifts quarantines, and releases by
/// force.
async fn operators(a: &mut Actor) {
    let worker = match a.rng.random_range(0..=MANY) {
        MANY => HOT.to_string(),
        i => format!("m{i}"),
    };
    match a.rng.random_range(0..4) {
        0 => cordon_briefly(a, &worker).await,
        1 => {
            let ports = vec![a.rng.random_range(40_000..40_020)];
            let (worker, reason) = (worker, "an operator".to_string());
            let quarantine = v1::QuarantineRequest {
                worker: worker.clone(),
                ports: ports.clone(),
                reason,
                ..Default::default()
            };
            a.call(Request::Quarantine(quarantine)).await;
            let lift = v1::LiftQuarantineRequest { worker, ports, ..Default::default() };
            a.call(Request::LiftQuarantine(lift)).await;
        }
        2 => lift_all(a, worker).await,
        _ => {
            let name = format!("shared{}", a.rng.random_range(0..SHARED_NAMES));
            let force = v1::Force { reason: "an operator".into() };
            let authority = Some(v1::release_request::Authority::Force(force));
            a.call(Request::Release(v1::ReleaseRequest { name, authority, ..Default::default() }))
                .await;
        }
    }
}

async fn cordon_briefly(a: &mut Actor, worker: &str) {
    for phase in [v1::WorkerPhase::Cordoned, v1::WorkerPhase::Ready] {
        let (name, phase) = (worker.into(), phase.into());
        a.call(Request::SetPhase(v1::SetPhaseRequest { name, phase })).await;
    }
}

/// Lifts all quarantines of a worker. Otherwise conflict reports would use up its ports.
async fn lift_all(a: &mut Actor, worker: String) {
    let get = v1::GetWorkerRequest { name: worker.clone(), read: None };
    let Some(Response::GetWorker(r)) = a.call(Request::GetWorker(get)).await.ok() else { return };
    let ranges = r.worker.into_iter().flat_map(|worker| worker.ranges);
    let ports: Vec<_> = ranges.flat_map(|range| range.quarantined).map(|p| p.number).collect();
    if !ports.is_empty() {
        let lift = v1::LiftQuarantineRequest { worker, ports, ..Default::default() };
        a.call(Request::LiftQuarantine(lift)).await;
    }
}

/// Uses the client library, which retries requests.
async fn library(a: &mut Actor) {
    let shared = format!("shared{}", a.rng.random_range(0..SHARED_NAMES));
    let name = if a.rng.random_bool(0.3) { shared } else { a.own_name() };
    let claim = v1::Claim { bound: a.rng.random(), ..hot_claim(name.clone(), a.uid()) };
    let request = v1::AllocateRequest { claims: vec![claim], ..Default::default() };
    let granted = a.library.call(Request::Allocate(request)).await.ok();
    a.library.call(Request::Get(v1::GetRequest { name, read: None })).await;
    let Some(Response::Allocate(r)) = granted else { return };
    for held in &r.allocations {
        let (name, token, version) = (held.name.clone(), held.token, held.version);
        let confirm = v1::ConfirmRequest { name, token, version, ..Default::default() };
        a.library.call(Request::Confirm(confirm)).await;
        a.library.call(release(held)).await;
    }
}

// Workloads for runs with real workers.

/// Lists all allocations. Between two listings that show an allocation, the checker can be certain
/// that it existed.
async fn list_everything(a: &mut Actor) {
    a.call(Request::List(v1::ListRequest { page_size: 10_000, ..Default::default() })).await;
}

/// Confirmation deadline of the allocations in [`unused_allocations`], in milliseconds. An agent
/// does not judge an unconfirmed allocation before its deadline, so a longer one would soon use up
/// all ports.
const UNUSED_CONFIRM_WITHIN_MS: u64 = 5_000;

/// Allocates a port of a real worker on a lease, and never starts a process. The agent must detect
/// that nothing listens.
async fn unused_allocations(a: &mut Actor) {
    let Some(lease) = grant_lease(a).await else { return };
    let worker = REAL_WORKERS[a.rng.random_range(0..REAL_WORKERS.len())].to_string();
    let claim = v1::Claim {
        placement: Some(v1::claim::Placement::Worker(worker)),
        lease,
        bound: a.rng.random(),
        confirm_within_ms: UNUSED_CONFIRM_WITHIN_MS,
        ..hot_claim(a.own_name(), a.uid())
    };
    let Some(held) = a.allocate(vec![claim]).await.pop() else { return };
    if a.rng.random_bool(0.3) {
        a.release(&held).await;
    }
}

/// Releases a share of a real worker's GPU, without stating that its instance has ended. The handle
/// names no process, so the agent soon ends the allocation.
async fn busy_gpus(a: &mut Actor) {
    let process = v1::Process { pid: std::process::id(), start_ticks: 1 };
    let handle = Some(v1::liveness::Handle::Process(process));
    let liveness = Some(v1::Liveness { boot_id: boot_id(), handle });

    let worker = REAL_WORKERS[a.rng.random_range(0..REAL_WORKERS.len())].to_string();
    let share = Some(v1::gpu_request::Share::MemoryBytes(1 << 30));
    let claim = v1::Claim {
        placement: Some(v1::claim::Placement::Worker(worker)),
        gpus: Some(v1::GpuRequest { count: 1, share, ..Default::default() }),
        bound: false,
        confirm_within_ms: UNUSED_CONFIRM_WITHIN_MS,
        ..hot_claim(a.own_name(), a.uid())
    };
    let Some(held) = a.allocate(vec![claim]).await.pop() else { return };

    let (name, token) = (held.name.clone(), held.token);
    let confirm = v1::ConfirmRequest { name, token, liveness, ..Default::default() };
    a.call(Request::Confirm(confirm)).await;
    a.release(&held).await;
}

fn boot_id() -> String {
    let line = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").expect("a boot id");
    line.trim().into()
}

/// Cordons real workers, lifts their quarantines, and reads them.
async fn real_operators(a: &mut Actor) {
    let name = REAL_WORKERS[a.rng.random_range(0..REAL_WORKERS.len())].to_string();
    match a.rng.random_range(0..4) {
        0 => cordon_briefly(a, &name).await,
        1 => lift_all(a, name).await,
        _ => {
            a.call(Request::GetWorker(v1::GetWorkerRequest { name, read: None })).await;
        }
    }
}
