//! Accessors of an allocation for schedulers.

use crate::v1::Allocation;

impl Allocation {
    pub fn has_gpu(&self, index: u32) -> bool {
        self.gpus.iter().any(|gpu| gpu.index == index)
    }

    /// The first port with this name.
    pub fn port(&self, name: &str) -> Option<u16> {
        let port = self.ports.iter().find(|port| port.name == name)?;
        port.number.try_into().ok()
    }

    /// Whether neither the worker's agent nor a `run` shows that the machine is alive.
    pub fn is_out_of_contact(&self) -> bool {
        self.worker_lost && !self.supervised
    }

    /// Whether the cluster refuses other claims for the slot of this allocation.
    pub fn fills_slot(&self) -> bool {
        !self.slot.is_empty() && !self.is_out_of_contact() && self.request_to_end().is_none()
    }

    /// Removes the fencing tokens, for a caller that cannot change the allocation.
    pub fn hide_tokens(&mut self) {
        self.token = 0;
        self.first_token = 0;
    }
}
