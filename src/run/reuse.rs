//! Runs a program in an allocation of `portwarden hold`, which outlives it. So a service keeps its ports and GPUs
//! between a crash and its restart.
//!
//! | step | liveness handle | lease | a second `run` of this name |
//! |---|---|---|---|
//! | `hold` has returned | none | none | enters |
//! | `run` has entered | `run` | none | waits while the handle is alive |
//! | the program is ready | the program | that of `run` | waits while there is a lease |
//! | the program has ended | the ended program | none | enters |
//!
//! `run` enters with a confirmation that names the version which it has checked, so only one of two succeeds. The
//! lease of a killed `run` expires. Its successor then enters unless it finds orphaned processes.

use std::sync::Arc;

use portwarden_client::Client;
use portwarden_host::Host;
use portwarden_proto::v1::port_request::Ports;
use portwarden_proto::{PRIVATE_LABEL, v1};
use tonic::Code;

use super::monitor::own_handle;
use super::predecessor::{Predecessor, find_remains};
use super::{RunError, check_host};

/// Returns the caller's hold with the name of a claim, unless it was asked to end. It is an error if the claim
/// requests another worker, other numbers of ports and GPUs, a larger share, or privacy that the hold lacks.
pub async fn find_hold(
    client: &Client,
    claim: &v1::Claim,
) -> Result<Option<v1::Allocation>, RunError> {
    let name = &claim.name;
    let request = v1::ListRequest { name_prefix: name.clone(), mine: true, ..Default::default() };
    let is_wanted =
        |held: &v1::Allocation| held.name == *name && held.is_hold() && held.stop.is_none();
    let Some(held) = client.list(request).await?.items.into_iter().find(is_wanted) else {
        return Ok(None);
    };
    let ports = claim.ports.iter().map(|request| match request.ports {
        Some(Ports::Count(count) | Ports::Contiguous(count)) => count as usize,
        _ => 1,
    });
    let gpus = claim.gpus.as_ref().map_or(0, |gpus| gpus.indexes.len().max(gpus.count as usize));
    let is_elsewhere =
        matches!(&claim.placement, Some(v1::claim::Placement::Worker(it)) if *it != held.worker);
    let is_too_small = |gpu: &v1::Gpu| match claim.gpus.as_ref().and_then(|gpus| gpus.share) {
        Some(v1::gpu_request::Share::MemoryBytes(bytes)) => gpu.memory_bytes < bytes,
        Some(v1::gpu_request::Share::Exclusive(is_whole)) => is_whole && !gpu.exclusive,
        None => false,
    };
    if is_elsewhere
        || held.gpus.iter().any(is_too_small)
        || (ports.sum::<usize>(), gpus) != (held.ports.len(), held.gpus.len())
    {
        let worker = &held.worker;
        let ports = held.ports.len();
        let gpus = held.gpus.len();
        return Err(RunError::Held(format!(
            "{name} is a hold with other resources (worker {worker}, ports: {ports}, GPUs: \
             {gpus}); request the same, or end it with `portwarden stop {name}`"
        )));
    }
    if claim.labels.get(PRIVATE_LABEL).is_some_and(|it| it == "true") && !held.is_private() {
        return Err(RunError::Held(format!(
            "{name} is a hold that is not private; create it with --label {PRIVATE_LABEL}=true"
        )));
    }
    Ok(Some(held))
}

/// Makes this process the only user of a hold. Returns `None` if another program may still use it.
pub async fn enter(
    client: &Client,
    host: &Arc<dyn Host>,
    held: v1::Allocation,
) -> Result<Option<v1::Allocation>, RunError> {
    check_host(client, &**host, &held.worker).await?;
    let own = Some(own_handle()?);
    // The handle is this process if the outcome of an earlier attempt was unknown.
    let is_vacant = held.liveness.is_none()
        || held.liveness == own
        || find_remains(held.clone(), host).await == Predecessor::Nothing;
    // A hold is `RESERVED` while a `run` starts its program on a replaced port.
    if held.lease != 0 || held.phase() == v1::Phase::Reserved || !is_vacant {
        return Ok(None);
    }
    let v1::Allocation { name, token, version, .. } = held;
    let request = v1::ConfirmRequest { name, token, version, liveness: own, lease: 0 };
    match client.confirm_with(request).await {
        Err(error) if error.code() == Some(Code::FailedPrecondition) => Ok(None),
        confirmed => Ok(confirmed?.allocation),
    }
}
