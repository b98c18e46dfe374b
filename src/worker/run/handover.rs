//! Collects a grant that a scheduler has requested for `run --grant` (decision 45).
//!
//! The scheduler may start several processes for one grant, or start one too late. So a process
//! that cannot use the grant leaves it unchanged, and never requests another one.

use itertools::Itertools as _;
use portwarden_proto::v1;
use portwarden_proto::v1::port_request::Ports;

use super::acquire::Acquirer;
use super::error::RunError;
use super::health::Probe;
use super::holder::Grant;
use super::spec::JobSpec;

/// Collects the grant with the name of the job and this token. The job gets a claim that describes
/// the grant.
pub async fn collect(
    acquirer: &mut Acquirer,
    job: &mut JobSpec,
    token: u64,
) -> Result<Grant, RunError> {
    let name = job.grant.claim.name.clone();
    let unusable = |why| RunError::UnusableGrant { name: name.clone(), why };
    let without_retry = |error| match error {
        RunError::GrantLost(why) => unusable(why),
        error => error,
    };

    let allocation = acquirer.find_grant().await.map_err(without_retry)?;
    job.grant.claim = claim_of(&allocation);
    check(&allocation, job, token).map_err(unusable)?;

    acquirer.collect(&allocation, job.contained.is_some()).await.map_err(without_retry)
}

/// Checks that the allocation is the one that the scheduler has meant, and that the job fits it.
fn check(allocation: &v1::Allocation, job: &JobSpec, token: u64) -> Result<(), String> {
    // The cluster hides the token from a caller that cannot change the allocation.
    if allocation.token == 0 {
        let why = "these credentials cannot change it; pass a --token-file with the role \
                   scheduler, whose scope has this name and this worker";
        return Err(why.into());
    }
    if allocation.token != token {
        return Err(format!("token {token} is not that of the current allocation with this name"));
    }
    if !allocation.is_handover() {
        return Err("its claim is not for a handover; see `portwarden allocate --handover`".into());
    }
    if Probe::of(job).is_some() && allocation.ports.is_empty() {
        return Err("it has no port for --ready; request one in its claim".into());
    }
    job.check_placeholders()
}

/// A claim with the same kinds of ports and GPUs as an allocation. The cluster does not return the
/// original, and this one is enough to check placeholders and to look for a replacement of a port.
fn claim_of(held: &v1::Allocation) -> v1::Claim {
    let ports = held.ports.iter().map(|port| v1::PortRequest {
        name: port.name.clone(),
        range: port.range.clone(),
        ports: Some(Ports::Count(1)),
        ..Default::default()
    });
    v1::Claim {
        name: held.name.clone(),
        ports: ports.dedup().collect(),
        gpus: (!held.gpus.is_empty()).then(v1::GpuRequest::default),
        ..Default::default()
    }
}
