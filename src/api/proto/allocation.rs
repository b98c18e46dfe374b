//! Accessors of an allocation for schedulers.

use crate::v1::Allocation;
use crate::v1::allocation::State;

impl Allocation {
    pub fn has_gpu(&self, index: u32) -> bool {
        self.gpus.iter().any(|gpu| gpu.index == index)
    }

    /// The first port with this name.
    pub fn port(&self, name: &str) -> Option<u16> {
        let port = self.ports.iter().find(|port| port.name == name)?;
        port.number.try_into().ok()
    }

    /// Whether the allocation no longer exists, as in the event of its release.
    pub fn has_ended(&self) -> bool {
        self.state() == State::Ended
    }

    /// Whether neither the worker's agent nor a `run` shows that the machine is alive. Unlike the
    /// state `UNREACHABLE`, this stays true if the instance is asked to end.
    pub fn is_out_of_contact(&self) -> bool {
        self.worker_lost && !self.supervised
    }

    /// Whether the holder has marked the instance as not ready yet. Unlike the state `STARTING`,
    /// this stays true if the instance is asked to end.
    pub fn is_starting(&self) -> bool {
        self.unhealthy.as_ref().is_some_and(|mark| mark.starting)
    }

    /// Removes the fencing tokens, for a caller that cannot change the allocation.
    pub fn hide_tokens(&mut self) {
        self.token = 0;
        self.first_token = 0;
    }
}
