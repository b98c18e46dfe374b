//! The ports and GPUs that placement has chosen for a claim.

use std::collections::BTreeSet;

use bincode::{BorrowDecode, Encode};

use super::allocation::{Allocation, HeldGpu, HeldPort, HeldPorts};
use super::names::WorkerName;

/// The ports and GPUs of a claim on one worker.
#[derive(Debug, Clone, PartialEq, Eq, Encode, BorrowDecode)]
pub struct Place {
    pub worker: WorkerName,
    pub ports: HeldPorts,
    pub gpus: Vec<HeldGpu>,
}

/// The GPUs and ports of an allocation or of a place.
#[derive(Clone, Copy)]
pub(crate) struct Resources<'a> {
    worker: &'a WorkerName,
    ports: &'a [HeldPort],
    gpus: &'a [HeldGpu],
}

impl<'a> Resources<'a> {
    pub fn of(held: &'a Allocation) -> Self {
        Resources { worker: &held.worker, ports: &held.ports, gpus: &held.gpus }
    }

    pub fn of_place(place: &'a Place) -> Self {
        Resources { worker: &place.worker, ports: &place.ports, gpus: &place.gpus }
    }

    /// Returns a test whether other resources have a GPU or a port in common with these.
    pub fn overlap_test(self) -> impl Fn(Resources<'_>) -> bool + use<'a> {
        let ports: BTreeSet<_> = self.ports.iter().map(|port| port.number).collect();
        move |other| {
            let has_gpu = |gpu: &HeldGpu| self.gpus.iter().any(|own| own.index == gpu.index);
            other.worker == self.worker
                && (other.gpus.iter().any(has_gpu)
                    || other.ports.iter().any(|port| ports.contains(&port.number)))
        }
    }
}
