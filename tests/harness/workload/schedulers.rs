//! The workloads of replicated schedulers, which every run with workloads has.
//!
//! Two replicas compete for four names on a worker with three ports and one GPU. So many requests
//! are refused, for each of these three limits and for outdated tokens. Another client hands its
//! grants over to runners.

use std::os::unix::fs::MetadataExt as _;
use std::time::Duration;

use portwarden_grpc::replay::Request;
use portwarden_proto::v1;
use rand::RngExt as _;
use v1::gpu_request::Share;

use super::{Actor, GPU_BYTES, Workload, boot_id, grant_lease, hot_claim, release, take_over};
use crate::checker::inspect::{REAL_WORKERS, SMALL_WORKER, allocations};

const NAMES: u32 = 4;

const REPLICAS: Workload = Workload {
    name: "replicas",
    round: |a| Box::pin(replicas(a)),
    pause: Duration::from_millis(40),
};
const HANDOVERS: Workload = Workload {
    name: "handovers",
    round: |a| Box::pin(hand_over(a, "m0", "boot".into(), 1)),
    pause: Duration::from_millis(200),
};
const REAL_HANDOVERS: Workload = Workload {
    name: "real-handovers",
    round: |a| Box::pin(real_handovers(a)),
    pause: Duration::from_secs(4),
};

pub const CLIENTS: &[Workload] = &[REPLICAS, REPLICAS, HANDOVERS];
/// The clients for runs with real workers.
pub const REAL_CLIENTS: &[Workload] = &[REPLICAS, REPLICAS, REAL_HANDOVERS];

pub(super) fn worker() -> (String, v1::WorkerSpec) {
    let spec = v1::WorkerSpec {
        address: format!("{SMALL_WORKER}.example"),
        ranges: vec![v1::PortRange { name: "service".into(), first: 43_000, last: 43_002 }],
        gpus: vec![v1::GpuSpec { memory_bytes: GPU_BYTES, ..Default::default() }],
        ..Default::default()
    };
    (SMALL_WORKER.into(), spec)
}

/// Ensures one instance. Then keeps it, releases it, takes it over, or changes it in a batch, even
/// if the other replica has created it.
async fn replicas(a: &mut Actor) {
    let ensure = Request::Ensure(small_request(a));
    a.sometimes_cancel(ensure.clone()).await;
    let Some(response) = a.call(ensure).await.ok() else { return };
    let [held] = allocations(&response) else { panic!("`Ensure` has returned {response:?}") };

    match a.rng.random_range(0..6) {
        0 | 1 => {}
        2 => a.release(held).await,
        3 => {
            if let Some(taken) = take_over(a, held).await {
                a.release(&taken).await;
            }
        }
        _ => {
            let commands = (0..3).map(|_| batch_command(a, held)).collect();
            a.caller.batch(commands).await;
        }
    }
}

fn batch_command(a: &mut Actor, held: &v1::Allocation) -> Request {
    match a.rng.random_range(0..5) {
        0 => release(held),
        1 => {
            let (name, token) = (held.name.clone(), held.token);
            Request::Confirm(v1::ConfirmRequest { name, token, ..Default::default() })
        }
        2 => Request::Get(v1::GetRequest { name: small_name(a), read: None }),
        _ => Request::Allocate(small_request(a)),
    }
}

fn small_name(a: &mut Actor) -> String {
    format!("replica{}", a.rng.random_range(0..NAMES))
}

/// A request for one port, and often for a third, two thirds or all of the GPU.
fn small_request(a: &mut Actor) -> v1::AllocateRequest {
    let share = match a.rng.random_range(0..5) {
        0 => Some(Share::Exclusive(true)),
        thirds @ (1 | 2) => Some(Share::MemoryBytes(thirds * GPU_BYTES / 3)),
        _ => None,
    };
    let claim = v1::Claim {
        placement: Some(v1::claim::Placement::Worker(SMALL_WORKER.into())),
        gpus: share.map(one_gpu),
        ..hot_claim(small_name(a), a.uid())
    };
    v1::AllocateRequest { claims: vec![claim], ..Default::default() }
}

fn one_gpu(share: Share) -> v1::GpuRequest {
    v1::GpuRequest { count: 1, share: Some(share), ..Default::default() }
}

async fn real_handovers(a: &mut Actor) {
    let worker = REAL_WORKERS[a.rng.random_range(0..REAL_WORKERS.len())];
    let namespace = std::fs::metadata("/proc/self/ns/pid").expect("a PID namespace");
    hand_over(a, worker, boot_id(), namespace.ino()).await;
}

/// Allocates a handover, lets up to two runners collect it, and releases it without stating that
/// its program has ended. The runners name no process, so an agent soon ends the allocation.
async fn hand_over(a: &mut Actor, worker: &str, boot_id: String, pid_namespace: u64) {
    let claim = v1::Claim {
        placement: Some(v1::claim::Placement::Worker(worker.into())),
        gpus: a.rng.random_bool(0.5).then(|| one_gpu(Share::MemoryBytes(1 << 28))),
        holder: Some(v1::Holder::HANDOVER),
        bound: false,
        confirm_within_ms: 2_000,
        ..hot_claim(a.own_name(), a.uid())
    };
    let Some(held) = a.allocate(vec![claim]).await.pop() else { return };

    for start_ticks in 1..=a.rng.random_range(0..=2) {
        let Some(lease) = grant_lease(a).await else { break };
        let runner = Some(v1::Runner {
            process: Some(v1::Process { pid: 1 << 20, start_ticks }),
            boot_id: boot_id.clone(),
            pid_namespace,
            has_container: false,
        });
        let (name, token) = (held.name.clone(), held.token);
        let request = v1::CollectRequest { name, token, lease, runner, ..Default::default() };
        let collect = Request::Collect(request);
        a.sometimes_cancel(collect.clone()).await;
        a.call(collect).await;
    }
    a.release(&held).await;
}
