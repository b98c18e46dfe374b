//! Rule `ClusterRecovers`: the cluster recovers after the last fault. The rule checks three things:
//!
//! - All nodes serve requests again within the limit in the header of the history.
//! - After everything was released, no port and no GPU memory is held any more, and no request
//!   waits.
//! - No node exits on its own during the whole run, and the run is not aborted.

use portwarden_grpc::replay::Response;

use super::inspect;
use crate::history::{End, History, Nanos, Record};

pub fn check(history: &History) -> Vec<String> {
    let mut broken = Vec::new();
    let mut healed: Option<Nanos> = None;
    for record in &history.records {
        match record {
            Record::Healed { at } => healed = Some(*at),
            Record::Available { at } => {
                let within = history.header.available_within_ms * 1_000_000;
                if let Some(since) = healed.take().filter(|since| at - since > within) {
                    let took = (at - since) / 1_000_000;
                    broken.push(format!(
                        "the cluster recovered {took} ms after the last fault, the limit is {} ms",
                        history.header.available_within_ms
                    ));
                }
            }
            Record::Ended { node, code, .. } => {
                broken.push(format!("node {node} exited on its own, with exit status {code}"));
            }
            Record::Aborted { why, .. } => broken.push(why.clone()),
            _ => {}
        }
    }
    if healed.is_some() {
        broken.push("the cluster was never available after the last fault".into());
    }
    let emptied = history.records.iter().find_map(|record| match record {
        Record::Emptied { at } => Some(*at),
        _ => None,
    });
    if let Some(emptied) = emptied {
        broken.extend(leaks(history, emptied));
    }
    broken
}

/// Finds allocations, ports and GPU memory that responses still show as held after everything was
/// released.
fn leaks(history: &History, emptied: Nanos) -> Vec<String> {
    let mut broken = Vec::new();
    for op in history.ops.iter().filter(|op| op.invoked > emptied) {
        let End::Ok(response) = &op.end else { continue };
        if inspect::stale(&op.request).is_some() {
            continue;
        }
        for held in inspect::allocations(response) {
            broken.push(format!("allocation {} is still held (op {})", held.name, op.id));
        }
        for request in inspect::waiting(response) {
            broken.push(format!("the request for {:?} still waits (op {})", request.names, op.id));
        }
        let Response::GetWorker(r) = response else { continue };
        let Some(worker) = &r.worker else { continue };
        for range in &worker.ranges {
            let sum = range.free + range.reserved + range.quarantined_count + range.closing_count;
            if range.held != 0 || sum != range.managed {
                broken.push(format!(
                    "range {} of {} has {} held ports; {sum} of {} are not held (op {})",
                    range.name, worker.name, range.held, range.managed, op.id
                ));
            }
        }
        for gpu in worker.gpus.iter().filter(|gpu| gpu.held_bytes != 0) {
            let (index, held) = (gpu.index, gpu.held_bytes);
            broken.push(format!(
                "{held} bytes of GPU {index} of {} are held (op {})",
                worker.name, op.id
            ));
        }
    }
    broken
}
