//! The place of a service's previous version. `rules/fallbacks.rs` has the rules, and an example.

use std::sync::Arc;

use bincode::{BorrowDecode, Encode};

use super::allocation::{Allocation, HeldGpu, HeldPorts};
use super::claim::Claim;
use super::names::{InstanceName, Millis, Token};
use super::place::Place;

/// The GPUs, CPUs and host memory that a slot had before a rollout. They are kept for a rollback
/// until the slot's new server is proven, and are stored with that server.
#[derive(Debug, Clone, PartialEq, Eq, Encode, BorrowDecode)]
pub struct Fallback {
    /// The claim of the previous server.
    pub claim: Arc<Claim>,
    /// The token of that server. A stop for good with its name and this token ends the fallback.
    pub token: Token,
    /// It has no ports.
    pub place: Place,
    /// The cluster clock at which the fallback expires.
    pub until: Millis,
}

impl Fallback {
    pub(crate) fn of(old: &Allocation, until: Millis) -> Fallback {
        let (worker, gpus) = (old.worker.clone(), old.gpus.to_vec());
        let place = Place { worker, ports: HeldPorts::new(), gpus };
        Fallback { claim: old.claim.clone(), token: old.token, place, until }
    }

    /// The name of the previous server.
    pub fn name(&self) -> &InstanceName {
        &self.claim.name
    }

    /// The counted resources and the GPUs that `server` does not hold itself. A whole GPU stays
    /// whole, because a rollback cannot share it.
    pub(crate) fn beyond(&self, server: &Allocation) -> (Claim, Vec<HeldGpu>) {
        let (mut claim, mut gpus) = (Claim::clone(&self.claim), self.place.gpus.clone());
        if server.worker == self.place.worker {
            claim.cpus = claim.cpus.saturating_sub(server.claim.cpus);
            claim.memory_bytes = claim.memory_bytes.saturating_sub(server.claim.memory_bytes);
            for gpu in &mut gpus {
                let own = server.gpus.iter().find(|own| own.index == gpu.index);
                let own_bytes = own.map_or(0, |own| own.memory_bytes);
                gpu.memory_bytes = gpu.memory_bytes.saturating_sub(own_bytes);
            }
        }
        (claim, gpus)
    }
}

impl Allocation {
    pub fn fallback(&self) -> Option<&Fallback> {
        self.extensions.fallback.as_deref()
    }
}
