//! The parts that the API's message of an allocation shares with its record in the history.
//!
//! A batch builds thousands of these messages, and drops each one after encoding it. To save heap allocations, each message
//! overwrites the strings and lists of the previous one: see [`reuse`] and [`reuse_list`].

use std::collections::BTreeMap;
use std::iter::zip;

use portwarden_proto::v1;
use portwarden_table::{HeldGpu, Labels, Stop, StopCause, WorkerSpec};

/// Copies a text into the memory of an old one.
pub fn reuse(mut old: String, text: &str) -> String {
    text.clone_into(&mut old);
    old
}

/// Converts each source into an item, in the memory of an old list. `convert` also gets the old item at that position.
pub fn reuse_list<S, T: Default>(
    old: Vec<T>,
    mut sources: impl Iterator<Item = S>,
    convert: impl Fn(S, T) -> T,
) -> Vec<T> {
    // `collect` keeps the buffer of `old`.
    let mut list: Vec<T> = zip(old, &mut sources).map(|(old, new)| convert(new, old)).collect();
    list.reserve_exact(sources.size_hint().0);
    list.extend(sources.map(|new| convert(new, T::default())));
    list
}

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
        StopCause::Unlisted => v1::stop::Cause::Unlisted,
        StopCause::Preempted => v1::stop::Cause::Preempted,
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nothing_of_an_old_list_remains() {
        let mut list = Vec::new();
        for texts in [&["first", "second"][..], &["a"], &["", "longer than before", "c"], &[]] {
            list = reuse_list(list, texts.iter(), |text, old| reuse(old, text));
            assert_eq!(list, texts);
        }
    }
}
