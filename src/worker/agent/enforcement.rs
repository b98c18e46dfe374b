//! Connects the agent to its [`Enforcer`], which needs the samples of the host, and adds to the
//! reports.

use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use portwarden_client::Client;
use portwarden_enforce::{Enforcer, Observation, Owner, Scope};
use portwarden_probes::{
    GpuUsers, Host, LocalPorts, SampleRequest, Seen, local_process, pid_namespace, start_ticks,
};
use portwarden_proto::v1;
use portwarden_table::limits;

use crate::gpu_record;

/// The interval at which the agent checks whether a job needs the grace of its owner.
const GRACE_INTERVAL: Duration = Duration::from_millis(500);

/// Without a scope, this only checks that the agent has left no rules, which would no longer follow
/// the grants.
pub fn open(
    scope: Option<Scope>,
    worker: String,
    data_dir: Option<PathBuf>,
    identity: &v1::Identity,
) -> io::Result<Option<Enforcer>> {
    let v1::Identity { cookie: network_namespace, boot_id, .. } = identity.clone();
    let pid_namespace = pid_namespace()?;
    let owner = Owner { worker, data_dir, network_namespace, pid_namespace, boot_id };
    match scope {
        Some(scope) => Enforcer::open(scope, owner, user_of_process).map(Some),
        None if Owner::current()? == Some(owner) => Err(io::Error::other(
            "the rules of the last start are in force; pass this flag again, or run `portwarden \
             unenforce`",
        )),
        None => Ok(None),
    }
}

/// Runs the enforcer, and reads the quotas when it needs them. They are no part of the worker's
/// watch.
pub async fn run(enforcer: Arc<Enforcer>, client: Client, host: Arc<dyn Host>) -> ! {
    let limit_deadlines = async {
        loop {
            tokio::time::sleep(GRACE_INTERVAL).await;
            if enforcer.needs_graces()
                && let Ok(grace_of) = client.graces(limits::GRACE_DEFAULT_MS).await
            {
                enforcer.apply_graces(grace_of);
            }
        }
    };
    tokio::select! {
        never = enforcer.clone().run(Arc::new(move |held| check_driver(&*host, held))) => never,
        never = limit_deadlines => never,
    }
}

/// Fails if a job whose cgroup is empty may still use one of its whole GPUs.
fn check_driver(host: &dyn Host, held: &v1::Allocation) -> io::Result<()> {
    let seen = host.look(&SampleRequest::default())?;
    let is_complete =
        seen.gpu_error.is_none() && seen.gpus.as_ref().is_none_or(|look| look.pending.is_empty());
    for v1::Gpu { index, uuid, .. } in held.gpus.iter().filter(|gpu| gpu.exclusive) {
        let why = match seen.gpus.as_ref().and_then(|look| look.find(*index, uuid)) {
            Some(gpu) => match GpuUsers::new(&seen, gpu, &[held]).use_by(held, true) {
                Some(found) => format!("GPU {index} is not free: {found}"),
                None => continue,
            },
            None if is_complete => continue,
            None => format!("the driver has not responded for GPU {index}"),
        };
        return Err(io::Error::other(why));
    }
    Ok(())
}

/// The user of the allocation's `run`. A liveness handle cannot tell the user: it may be from
/// another PID namespace, and any user can start a process with the same pid and start time in this
/// one.
fn user_of_process(held: &v1::Allocation) -> Option<u32> {
    let process = local_process(held.runner.as_ref().or(held.requester())?).ok()??;
    let uid = std::fs::metadata(format!("/proc/{}", process.pid)).ok()?.uid();
    (start_ticks(process.pid).ok()? == process.start_ticks).then_some(uid)
}

/// Selects from a sample of the host what the rules depend on.
///
/// The ports of the machine's `node` count as managed. Otherwise a user could bind one while the
/// node restarts. The node could then not start, and so could not end the grants of that user.
///
/// `follows_driver` says that the agent updates the GPUs in `spec` to match the driver. That update
/// comes later, and waits for the release of held GPUs. The rules anticipate it. So a new GPU or
/// MIG slice is closed before it is offered, and the grant of a destroyed slice does not open its
/// GPU.
pub fn observation(
    spec: &v1::WorkerSpec,
    follows_driver: bool,
    node: &[u16],
    kernel: &LocalPorts,
    seen: &Seen,
) -> Observation {
    let updated = match &seen.gpus {
        Some(look) if follows_driver => gpu_record::follow(&spec.gpus, &[].into(), look, false),
        _ => None,
    };
    let look = seen.gpus.clone().unwrap_or_default();
    let with_uuid = |v1::GpuSpec { index, uuid, .. }: &v1::GpuSpec| {
        (*index, look.find(*index, uuid).map_or(uuid, |gpu| &gpu.uuid).clone())
    };
    let devices = look.gpus.iter().filter_map(|gpu| Some((gpu.uuid.clone(), gpu.devices.clone()?)));
    let has_responded = seen.gpus.is_some() && look.failed.is_empty() && look.pending.is_empty();

    let ports = spec.ranges.iter().flat_map(|range| range.first..=range.last);
    let of_node = node.iter().filter(|port| **port != 0).map(|port| u32::from(*port));

    // The ports of the node alone are no reason to refuse the enforcement.
    let overlap = kernel.warning(&spec.ranges, node).filter(|_| kernel.overlaps(&spec.ranges));

    Observation {
        gpus: updated.as_ref().unwrap_or(&spec.gpus).iter().map(with_uuid).collect(),
        devices: devices.collect(),
        has_all_devices: has_responded && look.gpus.iter().all(|gpu| gpu.devices.is_some()),
        ports: ports.filter(|port| !spec.reserved.contains(port)).chain(of_node).collect(),
        ports_in_use: seen.sockets.iter().map(|(socket, _)| socket.port.into()).collect(),
        ephemeral_overlap: overlap,
    }
}

#[cfg(test)]
mod tests {
    use portwarden_probes::gpus::{GpuSeen, Look};

    use super::*;

    #[test]
    fn change_of_the_mig_mode_takes_effect_before_the_record_follows() {
        let kernel = LocalPorts { first: 32768, last: 60999, reserved: vec![] };
        let (whole, slice, successor) = ((0, "GPU-a"), (16, "MIG-a"), (16, "MIG-b"));
        for (recorded, shown) in [(whole, slice), (slice, whole), (slice, successor)] {
            let gpu =
                v1::GpuSpec { index: recorded.0, uuid: recorded.1.into(), ..Default::default() };
            let spec = v1::WorkerSpec { gpus: vec![gpu], ..Default::default() };
            let slice_of = (shown != whole).then(|| whole.1.into());
            let gpu =
                GpuSeen { index: shown.0, uuid: shown.1.into(), slice_of, ..GpuSeen::default() };
            let look = Look { gpus: vec![gpu], ..Look::default() };
            let seen = Seen { gpus: Some(look), ..Seen::default() };
            for (follows_driver, (index, uuid)) in [(true, shown), (false, recorded)] {
                let managed = observation(&spec, follows_driver, &[], &kernel, &seen).gpus;
                assert_eq!(managed, [(index, uuid.into())].into());
            }
        }
    }
}
