//! The parts of a run with `--upgrade-from`, whose cluster starts on an earlier release.
//!
//! The run has one stage for each [`Step`]. A stage takes its step, injects faults, and then waits
//! until the replicas have compared their digests. The usual clients work throughout. With three
//! nodes in a random order, the stages are:
//!
//! ```text
//! first node     new  new  old  old  new  new
//! second node    old  new  new  new  new  new
//! third node     old  old  old  new  new  new
//! feature level  old  old  old  old  old  new
//! ```

use std::path::Path;
use std::time::{Duration, Instant};

use portwarden_grpc::replay::{Request, Response};
use portwarden_harness::caller::Caller;
use portwarden_harness::checker::inspect::{allocations, waiting};
use portwarden_harness::history::Record;
use portwarden_harness::workload::queue::UNDISTURBED_REQUEST;
use portwarden_harness::workload::release;
use portwarden_proto::v1;
use portwarden_table::FEATURE_LEVEL;
use rand::SeedableRng as _;
use rand::rngs::StdRng;
use rand::seq::SliceRandom as _;

use crate::rig::{Rig, succeed};
use crate::run::{AVAILABLE_WITHIN, call_until_answered, call_until_definite};

const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// A step of the operator. The number is the index of a node.
#[derive(Clone, Copy)]
pub enum Step {
    Upgrade(usize),
    Downgrade(usize),
    RaiseLevel,
}

/// The steps for a cluster of at least two nodes.
pub fn steps(nodes: usize, seed: u64) -> Vec<Step> {
    let mut order: Vec<_> = (0..nodes).collect();
    order.shuffle(&mut StdRng::seed_from_u64(seed));
    let (first, last) = (order[0], order[nodes - 1]);

    let mut steps: Vec<_> = order[..nodes - 1].iter().copied().map(Step::Upgrade).collect();
    steps.extend([Step::Downgrade(first), Step::Upgrade(last), Step::Upgrade(first)]);
    steps.push(Step::RaiseLevel);
    steps
}

/// Kills a node, so that the other version must recover its log. The node then gets the leadership,
/// so that both versions lead in every run.
pub async fn restart_with(rig: &mut Rig, at: usize, binary: &Path) -> Result<(), String> {
    let id = rig.nodes[at].server.id.to_string();
    rig.recorder.fault(format!("node {id} continues with {}", binary.display()));
    rig.kill(at, None);
    rig.nodes[at].binary = binary.into();
    rig.start(at);

    retry(|| succeed(&mut rig.cli(&["member", "transfer-leader", &id]))).await
}

pub async fn record_first_level(rig: &Rig) -> Result<(), String> {
    let level = read_status(rig, "feature_level").await? as u32;
    rig.recorder.put(|at| Record::FirstLevel { at, level });
    Ok(())
}

pub async fn raise_level(rig: &Rig) -> Result<(), String> {
    rig.recorder.put(|at| Record::RaisesLevel { at, level: FEATURE_LEVEL });
    let level = FEATURE_LEVEL.to_string();
    retry(|| succeed(&mut rig.cli(&["member", "set-feature-level", &level]))).await
}

/// Waits until each replica has agreed with the cluster's digest of a later table than the current
/// one. Unlike a listing, the digest covers the hidden state of the queue.
pub async fn wait_until_compared(rig: &Rig) -> Result<(), String> {
    let revision = read_status(rig, "revision").await?;
    for (at, node) in rig.nodes.iter().enumerate() {
        let id = node.server.id;
        retry(|| match rig.metric(at, "portwarden_checkpoint_revision") {
            Some(agreed) if agreed > revision as f64 => Ok(()),
            _ => Err(format!("node {id} reports no agreed digest after revision {revision}")),
        })
        .await?;
    }
    rig.recorder.fault(format!("all digests agree after revision {revision}"));
    Ok(())
}

async fn read_status(rig: &Rig, field: &str) -> Result<u64, String> {
    let read = || rig.status()?[field].as_u64();
    retry(|| read().ok_or_else(|| format!("no node reports the {field} of the cluster"))).await
}

/// Repeats an attempt until it succeeds. Returns its last error after [`AVAILABLE_WITHIN`].
async fn retry<T>(attempt: impl Fn() -> Result<T, String>) -> Result<T, String> {
    let began = Instant::now();
    loop {
        let result = attempt();
        if result.is_ok() || began.elapsed() > AVAILABLE_WITHIN {
            return result;
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

const WORKER: &str = "contended";
const SLOT: &str = "server";
/// The lease of the waiting request outlasts the run without a keepalive.
const LEASE_TTL_MS: u64 = 24 * 3_600_000;

/// A worker with two GPUs. A server with a slot holds one. A request waits for both, and has
/// reserved the other.
///
/// The random clients hold such state only for moments. This state is created by the old release,
/// and must last through all stages.
pub struct ContendedWorker {
    caller: Caller,
    server: v1::Allocation,
    request: v1::AllocateRequest,
    ticket: u64,
}

impl ContendedWorker {
    pub async fn create(mut caller: Caller) -> Result<ContendedWorker, String> {
        // The GPUs are too small for the other clients.
        let gpu = |index| v1::GpuSpec { index, memory_bytes: 1 << 30, ..Default::default() };
        let spec = v1::WorkerSpec {
            address: format!("{WORKER}.example"),
            ranges: vec![v1::PortRange { name: "service".into(), first: 44_000, last: 44_009 }],
            gpus: vec![gpu(0), gpu(1)],
            ..Default::default()
        };
        let register = v1::RegisterRequest { name: WORKER.into(), spec: Some(spec) };
        call_until_answered(&mut caller, Request::Register(register)).await?;
        let server = allocate(&mut caller, server_request("first")).await?;

        let grant = Request::GrantLease(v1::GrantRequest { ttl_ms: LEASE_TTL_MS });
        let mut request = gpu_request(UNDISTURBED_REQUEST, 2);
        request.wait_lease = match call_until_answered(&mut caller, grant).await? {
            Response::GrantLease(granted) => granted.lease.unwrap_or_default().id,
            other => return Err(format!("expected a lease, got {other:?}")),
        };
        let ticket = enqueue(&mut caller, &request).await?;

        Ok(ContendedWorker { caller, server, request, ticket })
    }

    /// Checks that the request has its place and its reservation, and that the slot is filled.
    pub async fn check(&mut self) -> Result<(), String> {
        let ticket = enqueue(&mut self.caller, &self.request).await?;
        if ticket != self.ticket {
            return Err(format!("the request with ticket {} now has {ticket}", self.ticket));
        }

        for (request, obstacle) in [
            (gpu_request("latecomer", 1), UNDISTURBED_REQUEST),
            (server_request("rival"), self.server.name.as_str()),
        ] {
            match call_until_definite(&mut self.caller, Request::Allocate(request)).await? {
                Err(status) if status.message().contains(obstacle) => {}
                other => return Err(format!("expected a refusal for {obstacle}, got {other:?}")),
            }
        }
        Ok(())
    }

    /// Replaces the server. Its slot keeps the GPU, although a request waits for it.
    pub async fn restart_server(&mut self) -> Result<(), String> {
        call_until_answered(&mut self.caller, release(&self.server)).await?;
        self.server = allocate(&mut self.caller, server_request("second")).await?;
        Ok(())
    }

    /// Ends the server by force, which leaves no vacancy. The request must then be granted.
    pub async fn finish(mut self) -> Result<(), String> {
        let force = v1::Force { reason: "the upgrade is complete".into() };
        let release = v1::ReleaseRequest {
            name: self.server.name,
            authority: Some(v1::release_request::Authority::Force(force)),
            ..Default::default()
        };
        call_until_answered(&mut self.caller, Request::Release(release)).await?;
        allocate(&mut self.caller, self.request).await.map(drop)
    }
}

/// Sends a request that must be granted.
async fn allocate(
    caller: &mut Caller,
    request: v1::AllocateRequest,
) -> Result<v1::Allocation, String> {
    let response = call_until_answered(caller, Request::Allocate(request)).await?;
    let granted = allocations(&response).first().cloned();
    granted.ok_or_else(|| format!("expected a grant, got {response:?}"))
}

/// Sends a request that must wait, and returns its ticket.
async fn enqueue(caller: &mut Caller, request: &v1::AllocateRequest) -> Result<u64, String> {
    let response = call_until_answered(caller, Request::Allocate(request.clone())).await?;
    let ticket = waiting(&response).first().map(|request| request.ticket);
    ticket.ok_or_else(|| format!("expected a waiting request, got {response:?}"))
}

fn server_request(suffix: &str) -> v1::AllocateRequest {
    let mut request = gpu_request(&format!("{SLOT}.{suffix}"), 1);
    request.claims[0].slot = SLOT.into();
    request.claims[0].bound = true;
    request
}

fn gpu_request(name: &str, count: u32) -> v1::AllocateRequest {
    let share = Some(v1::gpu_request::Share::Exclusive(true));
    let claim = v1::Claim {
        name: name.into(),
        uid: name.into(),
        placement: Some(v1::claim::Placement::Worker(WORKER.into())),
        gpus: Some(v1::GpuRequest { count, share, ..Default::default() }),
        ..Default::default()
    };
    v1::AllocateRequest { claims: vec![claim], ..Default::default() }
}
