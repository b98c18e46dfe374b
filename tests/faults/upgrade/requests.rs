//! The requests with which an upgrade creates and checks its [`Situations`](super::Situations).

use std::time::{Duration, Instant};

use portwarden_grpc::replay::{Request, Response};
use portwarden_harness::caller::Caller;
use portwarden_harness::checker::inspect::{allocations, waiting};
use portwarden_harness::workload::queue::UNDISTURBED_PREFIX;
use portwarden_proto::v1;

use super::RETRY_INTERVAL;
use crate::run::call_until_answered;

/// The lease of a waiting request outlasts the run without a keepalive.
const LEASE_TTL_MS: u64 = 24 * 3_600_000;
/// A grant can depend on 30 s of the cluster's clock, which falls behind on a busy machine.
const GRANT_TIMEOUT: Duration = Duration::from_secs(180);

/// A request in the queue, which the random clients leave alone.
pub struct Waiter {
    request: v1::AllocateRequest,
    ticket: u64,
}

impl Waiter {
    /// Sends a request that must wait.
    pub async fn enqueue(
        caller: &mut Caller,
        mut request: v1::AllocateRequest,
    ) -> Result<Waiter, String> {
        assert!(request.claims[0].name.starts_with(UNDISTURBED_PREFIX));
        // A grant from the queue always needs a confirmation.
        request.claims[0].bound = false;

        let grant = Request::GrantLease(v1::GrantRequest { ttl_ms: LEASE_TTL_MS });
        request.wait_lease = match call_until_answered(caller, grant).await? {
            Response::GrantLease(granted) => granted.lease.unwrap_or_default().id,
            other => return Err(format!("expected a lease, got {other:?}")),
        };

        let ticket = read_ticket(caller, &request).await?;
        Ok(Waiter { request, ticket })
    }

    pub fn name(&self) -> &str {
        &self.request.claims[0].name
    }

    /// Checks that the request still waits, and has kept its place.
    pub async fn check(&self, caller: &mut Caller) -> Result<(), String> {
        let ticket = read_ticket(caller, &self.request).await?;
        if ticket != self.ticket {
            return Err(format!(
                "{} had ticket {}, and now has {ticket}",
                self.name(),
                self.ticket
            ));
        }
        Ok(())
    }

    pub async fn wait_for_grant(&self, caller: &mut Caller) -> Result<(), String> {
        let began = Instant::now();
        loop {
            let request = Request::Allocate(self.request.clone());
            let response = call_until_answered(caller, request).await?;
            if !allocations(&response).is_empty() {
                return Ok(());
            }
            if began.elapsed() > GRANT_TIMEOUT {
                return Err(format!("no grant within {GRANT_TIMEOUT:?}: {response:?}"));
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }
}

/// Sends or repeats a request that must wait.
async fn read_ticket(caller: &mut Caller, request: &v1::AllocateRequest) -> Result<u64, String> {
    let response = call_until_answered(caller, Request::Allocate(request.clone())).await?;
    let ticket = waiting(&response).first().map(|request| request.ticket);
    ticket.ok_or_else(|| format!("expected a waiting request, got {response:?}"))
}

/// Sends a request that must be granted.
pub async fn allocate(
    caller: &mut Caller,
    request: v1::AllocateRequest,
) -> Result<v1::Allocation, String> {
    let response = call_until_answered(caller, Request::Allocate(request)).await?;
    let granted = allocations(&response).first().cloned();
    granted.ok_or_else(|| format!("expected a grant, got {response:?}"))
}

/// Checks that an allocation still has its token, its resources and its time limit.
pub async fn check_unchanged(caller: &mut Caller, held: &v1::Allocation) -> Result<(), String> {
    let get = Request::Get(v1::GetRequest { name: held.name.clone(), read: None });
    let response = call_until_answered(caller, get).await?;

    let is_same = |now: &v1::Allocation| {
        (now.token, &now.address, &now.ports, &now.gpus, now.time_ms)
            == (held.token, &held.address, &held.ports, &held.gpus, held.time_ms)
    };
    if !allocations(&response).iter().any(is_same) {
        return Err(format!("expected {held:?}, got {response:?}"));
    }
    Ok(())
}

/// Ends an allocation by force, so that its slot keeps no place.
pub async fn force_release(caller: &mut Caller, held: &v1::Allocation) -> Result<(), String> {
    let force = v1::Force { reason: "the upgrade is complete".into() };
    let release = v1::ReleaseRequest {
        name: held.name.clone(),
        authority: Some(v1::release_request::Authority::Force(force)),
        ..Default::default()
    };
    call_until_answered(caller, Request::Release(release)).await.map(drop)
}

/// Registers a worker whose GPUs are too small for the random clients.
pub async fn register_with_gpus(caller: &mut Caller, name: &str, gpus: u32) -> Result<(), String> {
    let gpu = |index| v1::GpuSpec { index, memory_bytes: 1 << 30, ..Default::default() };
    let spec = v1::WorkerSpec {
        address: format!("{name}.example"),
        ranges: vec![v1::PortRange { name: "service".into(), first: 44_000, last: 44_009 }],
        gpus: (0..gpus).map(gpu).collect(),
        ..Default::default()
    };
    let register = v1::RegisterRequest { name: name.into(), spec: Some(spec) };
    call_until_answered(caller, Request::Register(register)).await.map(drop)
}

/// A claim that needs no confirmation, and has no resources yet.
pub fn empty_claim(name: &str, worker: &str) -> v1::Claim {
    v1::Claim {
        name: name.into(),
        uid: name.into(),
        placement: Some(v1::claim::Placement::Worker(worker.into())),
        bound: true,
        ..Default::default()
    }
}

/// A request for the whole GPUs with these indexes.
pub fn gpu_request(name: &str, worker: &str, indexes: &[u32]) -> v1::AllocateRequest {
    let share = Some(v1::gpu_request::Share::Exclusive(true));
    let gpus = v1::GpuRequest { indexes: indexes.into(), share, ..Default::default() };
    let claim = v1::Claim { gpus: Some(gpus), ..empty_claim(name, worker) };
    v1::AllocateRequest { claims: vec![claim], ..Default::default() }
}

/// Like [`gpu_request`], for a server with a name such as `web.first`, whose slot is `web`.
pub fn server_request(name: &str, worker: &str, indexes: &[u32]) -> v1::AllocateRequest {
    let (slot, _) = name.split_once('.').expect("a name that begins with its slot");
    let mut request = gpu_request(name, worker, indexes);
    request.claims[0].slot = slot.into();
    request
}
