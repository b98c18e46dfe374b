//! Collects a grant that a scheduler has requested for `run --grant` (decision 45).
//!
//! The scheduler may start several processes for one grant, or start one too late. So a process
//! that cannot use the grant leaves it unchanged, and never requests another one.

use portwarden_proto::v1::port_request::Ports;
use portwarden_proto::{MASTER_PORT, v1};

use super::acquire::Acquirer;
use super::error::RunError;
use super::health::Probe;
use super::holder::Grant;
use super::monitor::claim_of;
use super::server_rank;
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
    // The scheduler's claim is unknown, so any port of the same range counts as a replacement.
    for request in &mut job.grant.claim.ports {
        request.first = 0;
        request.ports = Some(Ports::Count(1));
    }
    job.grant.claim.ports.dedup();
    server_rank::adapt_job(job, &allocation);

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
    let is_for_clients = |port: &v1::Port| allocation.rank.is_none() || port.name != MASTER_PORT;
    if Probe::of(job).is_some() && !allocation.ports.iter().any(is_for_clients) {
        return Err("it has no port for --ready; request one in its claim".into());
    }
    job.check_commands()
}
