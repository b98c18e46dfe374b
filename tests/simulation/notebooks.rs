//! Two owners compete for one GPU, and never use it. The leader must warn its holder, and then stop
//! it for the other.

use std::time::Duration;

use portwarden_grpc::replay::{Request, Response};
use portwarden_harness::caller::Caller;
use portwarden_harness::workload::queue::{wait_for_grant, wait_for_stop};
use portwarden_proto::v1;
use tokio::time::sleep;

pub const OWNERS: [&str; 2] = ["dave", "erin"];
/// The model of the GPU. No other client requests it.
pub const MODEL: &str = "notebook";
const PATIENCE: Duration = Duration::from_secs(8);

/// The request with which an operator allows the cluster to stop the idle allocations of an owner.
pub fn limit_idleness(owner: &str) -> Request {
    let quota = Some(v1::Quota { max_idle_ms: Some(1_000), ..Default::default() });
    Request::SetQuota(v1::SetQuotaRequest { owner: format!("token:{owner}"), quota })
}

/// Waits for the GPU and holds it until it is asked to end, without end.
pub async fn work(mut caller: Caller, owner: &str) {
    for round in 0..=u64::MAX {
        sleep(Duration::from_millis(100)).await;
        let granted = caller.call(Request::GrantLease(v1::GrantRequest { ttl_ms: 2_000 })).await;
        let Some(Response::GrantLease(v1::GrantResponse { lease: Some(lease), .. })) = granted.ok()
        else {
            continue;
        };
        let claims = vec![claim(format!("{owner}-{round}"), lease.id)];
        let request = v1::AllocateRequest { claims, wait_lease: lease.id, ..Default::default() };
        let Some(held) = wait_for_grant(&mut caller, request, PATIENCE).await.pop() else {
            continue;
        };
        let (name, token) = (held.name.clone(), held.token);
        let confirm = v1::ConfirmRequest { name: name.clone(), token, ..Default::default() };
        caller.call(Request::Confirm(confirm)).await;
        wait_for_stop(&mut caller, &held, PATIENCE).await;
        let authority = Some(v1::release_request::Authority::Token(token));
        let release = v1::ReleaseRequest { name, authority, now: true, ..Default::default() };
        caller.call(Request::Release(release)).await;
    }
}

fn claim(name: String, lease: u64) -> v1::Claim {
    let share = Some(v1::gpu_request::Share::Exclusive(true));
    v1::Claim {
        name,
        uid: "first".into(),
        placement: Some(v1::claim::Placement::Worker("site0".into())),
        gpus: Some(v1::GpuRequest {
            count: 1,
            share,
            models: vec![MODEL.into()],
            ..Default::default()
        }),
        lease,
        ..Default::default()
    }
}
