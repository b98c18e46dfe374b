//! The workloads of the queue. Three owners want more GPUs than three small workers have, while an
//! operator changes their quotas. Some jobs have a time limit.
//!
//! The GPUs are too small for the other workloads, but those compete for the ports.

use std::time::Duration;

use portwarden_grpc::replay::{Request, Response};
use portwarden_proto::v1;
use rand::RngExt as _;
use rand::seq::IndexedRandom as _;
use tokio::time::{Instant, sleep};
use v1::await_response::State;

use super::{Actor, Workload, cordon_briefly, counted, grant_lease, random_claim};
use crate::caller::{Caller, Ended};

/// The callers that submit jobs. They have the role `scheduler`.
pub const OWNERS: [&str; 3] = ["alice", "bob", "carol"];
/// The operator neither stops nor updates a waiting request whose name begins with this.
pub const UNDISTURBED_PREFIX: &str = "undisturbed-";
/// The name of each worker, with the model and the number of its GPUs.
const WORKERS: [(&str, &str, u32); 3] = [("q0", "A100", 2), ("q1", "A100", 2), ("q2", "V100", 1)];
const GPU_BYTES: u64 = 4 << 30;
const FIRST_PORT: u32 = 42_000;
const PORTS: u32 = 12;
/// How long a node may hold an `Await`. The client renews its lease between two calls.
const AWAIT_MS: u64 = 400;
/// The time limits of jobs. The first can end within a run, the second allows backfilling, and the
/// third does not.
const TIMES_MS: [u64; 3] = [1_000, 600_000, 7_200_000];
/// How long a holder waits for the end of a short time limit.
const EXPIRY_TIMEOUT: Duration = Duration::from_secs(6);

const JOBS: Workload =
    Workload { name: "jobs", round: |a| Box::pin(jobs(a)), pause: Duration::from_millis(10) };
const LIMITS: Workload =
    Workload { name: "limits", round: |a| Box::pin(overrun(a)), pause: Duration::from_millis(20) };
const QUOTAS: Workload =
    Workload { name: "quotas", round: |a| Box::pin(operate(a)), pause: Duration::from_millis(120) };

/// The clients of the queue, each with the name of its owner. The operator has none.
pub fn clients() -> impl Iterator<Item = (Option<&'static str>, &'static Workload)> {
    let users = OWNERS.into_iter().chain(OWNERS).map(|owner| (Some(owner), &JOBS));
    users.chain([(Some(OWNERS[0]), &LIMITS), (None, &QUOTAS)])
}

pub(super) fn workers() -> impl Iterator<Item = (String, v1::WorkerSpec)> {
    WORKERS.into_iter().map(|(name, model, gpus)| {
        let (first, last) = (FIRST_PORT, FIRST_PORT + PORTS - 1);
        let gpu = |index| v1::GpuSpec {
            index,
            model: model.into(),
            memory_bytes: GPU_BYTES,
            ..Default::default()
        };
        let spec = v1::WorkerSpec {
            address: format!("{name}.example"),
            labels: [("kind".into(), "queue".into())].into(),
            ranges: vec![v1::PortRange { name: "service".into(), first, last }],
            gpus: (0..gpus).map(gpu).collect(),
            ..Default::default()
        };
        (name.into(), spec)
    })
}

/// The claims of a job, without names. The shapes are numbered from 0 to 19.
fn gang(shape: u32) -> Vec<v1::Claim> {
    use v1::gpu_request::Share;
    let gpus = |count, model: &str, share| {
        let (models, share) = (vec![model.into()], Some(share));
        let select = v1::Selection { selector: "kind=queue".into(), ..Default::default() };
        v1::Claim {
            placement: Some(v1::claim::Placement::Select(select)),
            ports: vec![counted(1)],
            gpus: Some(v1::GpuRequest { count, share, models, ..Default::default() }),
            confirm_within_ms: 1_000,
            ..Default::default()
        }
    };
    let whole = |count, model| gpus(count, model, Share::Exclusive(true));
    let on_q0 = v1::Claim {
        placement: Some(v1::claim::Placement::Worker("q0".into())),
        ..whole(1, "A100")
    };
    match shape {
        0..6 => vec![whole(1, "A100")],
        6..11 => vec![whole(2, "A100")],
        11..13 => vec![whole(2, "A100"); 2],
        13..15 => vec![whole(1, "V100")],
        15..17 => vec![gpus(1, "A100", Share::MemoryBytes(GPU_BYTES / 2))],
        17 => vec![on_q0],
        18 => vec![v1::Claim { ports: vec![counted(PORTS / 2)], gpus: None, ..on_q0 }],
        _ => vec![whole(2, "V100")], // never fits
    }
}

/// Submits one job or a series of them, and runs each after its grant. Some clients die in the
/// queue.
async fn jobs(a: &mut Actor) {
    let Some(lease) = grant_lease(a).await else { return };
    // The series of all owners are equal, so the owners must take turns.
    let (count, mut request) = if a.rng.random_bool(0.3) {
        // Several shares of one GPU count once in a quota.
        let claims = gang(if a.rng.random_bool(0.7) { 0 } else { 15 });
        (3, v1::AllocateRequest { claims, wait_lease: lease, ..Default::default() })
    } else {
        let request = v1::AllocateRequest {
            claims: gang(a.rng.random_range(0..20)),
            wait_lease: if a.rng.random_bool(0.85) { lease } else { 0 },
            priority: *[0, 0, 0, 5, 5, -1].choose(&mut a.rng).unwrap_or(&0),
            preemptible: a.rng.random_bool(0.4),
            time_ms: random_time(a, 0.4).unwrap_or(0),
            ..Default::default()
        };
        (1, request)
    };
    // Otherwise the claims get the lease with their confirmation.
    let is_leased = a.rng.random_bool(0.7);
    let mut submitted = Vec::new();
    for job in 0..count {
        for (i, claim) in request.claims.iter_mut().enumerate() {
            (claim.name, claim.uid) = (format!("{}-{job}-{i}", a.own_name()), a.uid());
            claim.lease = if is_leased { lease } else { 0 };
        }
        a.call(Request::Allocate(request.clone())).await;
        submitted.push(request.clone());
    }
    if a.rng.random_bool(0.03) {
        return;
    }
    for request in submitted {
        run_job(a, request, lease).await;
    }
    a.call(Request::RevokeLease(v1::RevokeRequest { id: lease })).await;
}

/// One of [`TIMES_MS`] with this probability.
fn random_time(a: &mut Actor, probability: f64) -> Option<u64> {
    TIMES_MS.choose(&mut a.rng).copied().filter(|_| a.rng.random_bool(probability))
}

/// Changes the time limit or the priority of an allocation or a waiting request, or both, or
/// neither.
async fn update(a: &mut Actor, name: String, token: u64) {
    let priority = a.rng.random_bool(0.5).then(|| a.rng.random_range(-1..=5));
    let request =
        v1::UpdateAllocationRequest { name, token, time_ms: random_time(a, 0.7), priority };
    a.call(Request::UpdateAllocation(request)).await;
}

/// Holds a few allocations beyond their time limits. They are granted at different moments between
/// two ticks.
async fn overrun(a: &mut Actor) {
    let mut granted = Vec::new();
    for i in 0..4 {
        let claim = random_claim(format!("{}-{i}", a.own_name()), a.uid(), &mut a.rng);
        let claims = vec![v1::Claim { bound: true, gpus: None, ..claim }];
        let time_ms = if a.rng.random_bool(0.8) { a.rng.random_range(1_000..2_000) } else { 0 };
        let request = v1::AllocateRequest { claims, time_ms, ..Default::default() };
        if let Some(Response::Allocate(r)) = a.call(Request::Allocate(request)).await.ok() {
            granted.extend(r.allocations);
        }
        sleep(Duration::from_millis(a.rng.random_range(0..400))).await;
    }
    for held in &granted {
        if held.time_ms == 0 || a.rng.random_bool(0.3) {
            let (name, token) = (held.name.clone(), held.token);
            let time_ms = Some(a.rng.random_range(1_000..2_500));
            let request = v1::UpdateAllocationRequest { name, token, time_ms, priority: None };
            a.call(Request::UpdateAllocation(request)).await;
        }
    }
    for held in &granted {
        wait_for_stop(&mut a.caller, held, EXPIRY_TIMEOUT).await;
        a.release(held).await;
    }
}

/// Renews the lease of an allocation until it has a stop mark or has ended, but no longer than
/// `patience`.
pub async fn wait_for_stop(caller: &mut Caller, held: &v1::Allocation, patience: Duration) {
    let until = Instant::now() + patience;
    while Instant::now() < until {
        match caller
            .call(Request::Get(v1::GetRequest { name: held.name.clone(), read: None }))
            .await
        {
            Ended::Ok(Response::Get(r)) => match r.allocation.filter(|now| now.stop.is_none()) {
                Some(v1::Allocation { lease: 0, .. }) => {}
                Some(v1::Allocation { lease, .. }) => {
                    caller
                        .call(Request::KeepAlive(v1::KeepAliveRequest { ids: vec![lease] }))
                        .await;
                }
                None => return,
            },
            Ended::Ok(_) | Ended::Refused(_) => return,
            Ended::Lost => {}
        }
        sleep(Duration::from_millis(AWAIT_MS)).await;
    }
}

/// Repeats a request, and holds its grant for a moment. Some clients give up early, and a few
/// exceed their time limit.
async fn run_job(a: &mut Actor, request: v1::AllocateRequest, lease: u64) {
    let patience_ms = if a.rng.random_bool(0.15) { a.rng.random_range(0..200) } else { 10_000 };
    let granted = wait_for_grant(&mut a.caller, request, Duration::from_millis(patience_ms)).await;
    for held in &granted {
        a.confirm(held, lease).await;
    }
    if let Some(held) = granted.first() {
        if a.rng.random_bool(0.2) {
            update(a, held.name.clone(), held.token).await;
        }
        if held.time_ms == TIMES_MS[0] && a.rng.random_bool(0.1) {
            wait_for_stop(&mut a.caller, held, EXPIRY_TIMEOUT).await;
        }
        sleep(Duration::from_millis(a.rng.random_range(0..150))).await;
    }
    for held in &granted {
        a.release(held).await;
    }
}

/// Submits a request, renews its waiting lease, and returns its allocations. Empty if the request
/// is refused or ends, or if the client cancels it after `patience`.
pub async fn wait_for_grant(
    caller: &mut Caller,
    request: v1::AllocateRequest,
    patience: Duration,
) -> Vec<v1::Allocation> {
    let until = Instant::now() + patience;
    let claims: Vec<_> = request.claims.iter().map(v1::ClaimId::from).collect();
    let renew = Request::KeepAlive(v1::KeepAliveRequest { ids: vec![request.wait_lease] });
    let poll = Request::Await(v1::AwaitRequest { claims: claims.clone(), wait_ms: AWAIT_MS });
    let mut next = Request::Allocate(request.clone());
    loop {
        match caller.call(next.clone()).await {
            Ended::Ok(Response::Allocate(r)) if r.waiting.is_none() => return r.allocations,
            Ended::Ok(Response::Allocate(_)) => next = poll.clone(),
            Ended::Ok(Response::Await(r)) if r.state() != State::Waiting => return r.allocations,
            Ended::Ok(_) => drop(caller.call(renew.clone()).await),
            Ended::Refused(_) => return Vec::new(),
            Ended::Lost => sleep(Duration::from_millis(50)).await,
        }
        // An impatient client does not ask again, so the grant can precede its cancellation.
        if Instant::now() + Duration::from_millis(AWAIT_MS) > until {
            tokio::time::sleep_until(until).await;
            if let Ended::Ok(_) = caller.call(Request::Cancel(v1::CancelRequest { claims })).await {
                caller.call(Request::Allocate(request)).await; // a copy that arrives late
            }
            return Vec::new();
        }
    }
}

/// Acts as an operator: changes quotas, cordons workers, and stops or updates waiting requests.
async fn operate(a: &mut Actor) {
    match a.rng.random_range(0..6) {
        0..3 => {
            let owner = format!("token:{}", OWNERS[a.rng.random_range(0..OWNERS.len())]);
            let quota = v1::Quota {
                gpus: a.rng.random_bool(0.4).then(|| a.rng.random_range(1..=4)),
                max_priority: a.rng.random_bool(0.1).then_some(0),
                max_waiting: a.rng.random_bool(0.1).then_some(1),
                max_time_ms: random_time(a, 0.2),
                max_idle_ms: a.rng.random_bool(0.8).then_some(1_000),
                max_grace_ms: a.rng.random_bool(0.3).then_some(2_000),
                ..Default::default()
            };
            a.call(Request::SetQuota(v1::SetQuotaRequest { owner, quota: Some(quota) })).await;
        }
        3 => {
            let (worker, ..) = WORKERS[a.rng.random_range(0..WORKERS.len())];
            cordon_briefly(a, worker).await;
        }
        _ => {
            let listed = a.call(Request::ListQueue(Default::default())).await.ok();
            let Some(Response::ListQueue(queue)) = listed else { return };
            let Some(request) = queue.requests.choose(&mut a.rng) else { return };
            let (name, token) = (request.names[0].clone(), request.ticket);
            if name.starts_with(UNDISTURBED_PREFIX) {
                return;
            }
            if a.rng.random() {
                return update(a, name, token).await;
            }
            a.call(Request::Stop(v1::StopRequest {
                name,
                token,
                reason: "a user".into(),
                ..Default::default()
            }))
            .await;
        }
    }
}
