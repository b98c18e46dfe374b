//! The parts that the API's message of an allocation shares with its record in the history.

use std::collections::BTreeMap;

use portwarden_proto::v1;
use portwarden_table::{HeldGpu, Labels, Stop, StopCause, WorkerSpec};

/// Without the spec of its worker, the GPU has no vendor.
pub fn held_gpu(worker: Option<&WorkerSpec>, gpu: &HeldGpu) -> v1::Gpu {
    let spec = worker.and_then(|worker| worker.gpus.iter().find(|spec| spec.index == gpu.index));
    v1::Gpu {
        index: gpu.index,
        uuid: gpu.uuid.clone(),
        memory_bytes: gpu.memory_bytes,
        exclusive: gpu.exclusive,
        vendor: spec.map(|spec| spec.vendor.clone()).unwrap_or_default(),
    }
}

pub fn labels(labels: &Labels) -> BTreeMap<String, String> {
    labels.iter().map(|(key, value)| (key.as_str().into(), value.as_str().into())).collect()
}

pub fn stop_message(Stop { cause, reason, by, at, grace }: &Stop) -> v1::Stop {
    let cause = match cause {
        StopCause::Preempted => v1::stop::Cause::Preempted,
        StopCause::Evicted => v1::stop::Cause::Evicted,
        StopCause::Idle => v1::stop::Cause::Idle,
        StopCause::Expired => v1::stop::Cause::Expired,
        StopCause::Requested => v1::stop::Cause::Requested,
        StopCause::Released => v1::stop::Cause::Released,
        StopCause::Forced => v1::stop::Cause::Forced,
    };
    let by = by.as_deref().unwrap_or_default().into();
    let grace_ms = grace.unwrap_or_default().0;
    v1::Stop { cause: cause.into(), reason: reason.clone(), by, at_ms: at.0, grace_ms }
}
