//! Runs a program in an allocation of `portwarden hold`, which outlives it. So a service keeps its
//! ports and GPUs between a crash and its restart.
//!
//! | step | liveness handle | lease | a second `run` of this name |
//! |---|---|---|---|
//! | `hold` has returned | none | none | enters |
//! | `run` has entered | `run` | none | waits while the handle is alive |
//! | the program is ready | the program | that of `run` | waits while there is a lease |
//! | the program has ended | the ended program | none | enters |
//!
//! `run` enters with a confirmation that names the version which it has checked, so only one of two
//! succeeds. The lease of a killed `run` expires. Its successor then enters unless it finds
//! orphaned processes.

use std::sync::Arc;

use portwarden_client::Client;
use portwarden_proto::v1::claim::Placement;
use portwarden_proto::v1::gpu_request::Share;
use portwarden_proto::v1::port_request::Ports;
use portwarden_proto::{PRIVATE_LABEL, v1};
use portwarden_table::GpuFilter;
use tonic::Code;
use tracing::warn;

use super::error::RunError;
use super::machine::{Machine, find_remains};
use super::program::summary;
use super::remains::Remains;
use super::spec::GrantSpec;

/// Returns the caller's hold with the name of a claim, unless it was asked to end. It is an error
/// if the hold is no possible grant of the claim.
pub async fn find_hold(
    client: &Client,
    claim: &v1::Claim,
) -> Result<Option<v1::Allocation>, RunError> {
    // A new field does not compile until it is compared or ignored here. If a user can set an
    // ignored one, it belongs in `warn_of_ignored`.
    let v1::Claim {
        name,
        placement,
        ports,
        gpus,
        cpus,
        memory_bytes,
        labels,
        uid: _,
        slot: _,
        exclude: _,
        distinct_worker: _,
        lease: _,
        bound: _,
        confirm_within_ms: _,
        known_revision: _,
        program: _,
        holder: _,
        adopt: _,
        ready: _,
        nodes: _,
        prefer: _,
    } = claim;

    let request = v1::ListRequest { name_prefix: name.clone(), mine: true, ..Default::default() };
    let is_wanted =
        |held: &v1::Allocation| held.name == *name && held.is_hold() && held.stop.is_none();
    let Some(held) = client.list(request).await?.items.into_iter().find(is_wanted) else {
        return Ok(None);
    };

    let is_elsewhere =
        matches!(placement, Some(Placement::Worker(worker)) if *worker != held.worker);
    if is_elsewhere
        || !has_ports(&held.ports, ports)
        || !has_gpus(&held.gpus, gpus.as_ref())
        || held.cpus < *cpus
        || held.memory_bytes < *memory_bytes
        || !has_kind_of_gpus(client, &held, gpus.clone().unwrap_or_default()).await?
    {
        return Err(RunError::Held(format!(
            "{name} is a hold with other resources (worker {}: {}); request the same, or end it \
             with `portwarden stop {name}`",
            held.worker,
            summary(&held)
        )));
    }
    if labels.get(PRIVATE_LABEL).is_some_and(|value| value == "true") && !held.is_private() {
        return Err(RunError::Held(format!(
            "{name} is a hold that is not private; create it with --label {PRIVATE_LABEL}=true"
        )));
    }

    Ok(Some(held))
}

/// Whether these ports satisfy the requests, in their order.
fn has_ports(mut held: &[v1::Port], requests: &[v1::PortRequest]) -> bool {
    let mut take = |request: &v1::PortRequest| {
        let count = match request.ports {
            Some(Ports::Count(count) | Ports::Contiguous(count)) => count as usize,
            _ => 1,
        };
        let Some(ports) = held.split_off(..count) else { return false };

        (0..).zip(ports).all(|(offset, port)| {
            let number = match request.ports {
                Some(Ports::Specific(number)) => number,
                Some(Ports::Contiguous(_)) if request.first > 0 => request.first + offset,
                Some(Ports::Contiguous(_)) => ports[0].number + offset,
                _ => port.number,
            };
            port.number == number
                && (request.name.is_empty() || request.name == port.name)
                && (request.range.is_empty() || request.range == port.range)
        })
    };

    requests.iter().all(&mut take) && held.is_empty()
}

fn has_gpus(held: &[v1::Gpu], request: Option<&v1::GpuRequest>) -> bool {
    let Some(request) = request else { return held.is_empty() };
    let is_large_enough = |gpu: &v1::Gpu| match request.share {
        Some(Share::MemoryBytes(bytes)) => gpu.memory_bytes >= bytes,
        Some(Share::Exclusive(is_whole)) => gpu.exclusive || !is_whole,
        None => true,
    };
    held.len() == request.indexes.len().max(request.count as usize)
        && held.iter().all(is_large_enough)
        && request.indexes.iter().all(|index| held.iter().any(|gpu| gpu.index == *index))
}

/// Whether the GPUs have the requested model and size, which only their worker records.
async fn has_kind_of_gpus(
    client: &Client,
    held: &v1::Allocation,
    v1::GpuRequest { models, min_memory_bytes, .. }: v1::GpuRequest,
) -> Result<bool, RunError> {
    let filter = GpuFilter { models, min_memory_bytes, linked: false };
    if !filter.names_kinds() {
        return Ok(true);
    }

    let worker = client.worker_get(&held.worker, None).await?.worker.unwrap_or_default();
    let is_held = |gpu: &&v1::GpuSpec| held.gpus.iter().any(|own| own.index == gpu.index);
    let gpus = worker.spec.unwrap_or_default().gpus;
    Ok(gpus.iter().filter(is_held).all(|gpu| filter.accepts(&gpu.model, gpu.memory_bytes)))
}

/// Warns of the settings that only a new grant would have.
pub fn warn_of_ignored(spec: &GrantSpec, held: &v1::Allocation) {
    let gpus = spec.claim.gpus.clone().unwrap_or_default();
    let lacks_label =
        spec.claim.labels.iter().any(|(key, value)| held.labels.get(key) != Some(value));
    let selection = match &spec.claim.placement {
        Some(v1::claim::Placement::Select(selection)) => selection.clone(),
        Some(v1::claim::Placement::Worker(_)) | None => v1::Selection::default(),
    };

    for (flag, is_ignored) in [
        ("--selector", !selection.selector.is_empty()),
        ("--policy", [selection.policy(), gpus.policy()].contains(&v1::Policy::Spread)),
        ("--time", ![0, held.time_ms].contains(&spec.time_ms)),
        ("--priority", ![0, held.priority].contains(&spec.priority)),
        ("--preemptible", spec.preemptible && !held.preemptible),
        ("--label", lacks_label),
        ("--gpu-linked", gpus.linked),
    ] {
        if is_ignored {
            warn!("{flag} has no effect in the existing hold {}", held.name);
        }
    }
}

/// Makes this process the only user of a hold. Returns `None` if another program may still use it.
pub async fn enter(
    client: &Client,
    machine: &Arc<dyn Machine>,
    held: v1::Allocation,
) -> Result<Option<v1::Allocation>, RunError> {
    let v1::Runner { process, boot_id, .. } = machine.runner()?;
    let own = Some(v1::Liveness { boot_id, handle: process.map(v1::liveness::Handle::Process) });

    // The handle is this process if the outcome of an earlier attempt was unknown.
    let is_vacant = held.liveness.is_none()
        || held.liveness == own
        || find_remains(held.clone(), machine).await == Remains::Nothing;
    // A hold is `RESERVED` while a `run` starts its program on a replaced port.
    if held.lease != 0 || held.phase() == v1::Phase::Reserved || !is_vacant {
        return Ok(None);
    }

    let v1::Allocation { name, token, version, .. } = held;
    let request = v1::ConfirmRequest { name, token, version, liveness: own, lease: 0, ready: None };
    match client.confirm_with(request).await {
        Err(error) if error.code() == Some(Code::FailedPrecondition) => Ok(None),
        confirmed => Ok(confirmed?.allocation),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hold_must_have_the_names_and_numbers_of_the_requested_ports() {
        let port = |(name, number): (&str, u32)| v1::Port {
            name: name.into(),
            number,
            range: "service".into(),
        };
        let held = [("http", 80), ("", 82)].map(port);
        let request = |&(name, ports): &(&str, Ports)| v1::PortRequest {
            name: name.into(),
            ports: Some(ports),
            ..Default::default()
        };
        let one = ("", Ports::Count(1));
        for (requests, fits) in [
            (vec![("", Ports::Count(2))], true),
            (vec![("http", Ports::Specific(80)), one], true),
            (vec![("http", Ports::Specific(81)), one], false),
            (vec![one, ("metrics", Ports::Count(1))], false),
            (vec![("", Ports::Contiguous(2))], false),
            (vec![one], false),
            (vec![one; 3], false),
        ] {
            assert_eq!(
                has_ports(&held, &Vec::from_iter(requests.iter().map(request))),
                fits,
                "{requests:?}"
            );
        }
    }

    #[test]
    fn hold_must_have_the_requested_gpu() {
        let held = [v1::Gpu { index: 1, ..Default::default() }];
        let request = |index| v1::GpuRequest { indexes: vec![index], ..Default::default() };
        assert!(has_gpus(&held, Some(&request(1))));
        assert!(!has_gpus(&held, Some(&request(0))));
    }
}
