//! The facts that a node states about an allocation: `state`, `fills_slot` and `discovery`.
//!
//! They follow from the other fields of the message. Nodes call these functions for each response,
//! and clients only read the result.

use crate::v1::allocation::{Discovery, State};
use crate::v1::watch_event::Kind;
use crate::v1::{Allocation, Phase, WatchEvent};

impl Allocation {
    /// Computes the facts of an allocation that exists.
    pub fn add_facts(&mut self) {
        self.set_state(self.derive_state());
        self.fills_slot = Some(self.derive_fills_slot());
        self.set_discovery(self.derive_discovery());
    }

    /// Sets the facts of an allocation that no longer exists.
    pub fn set_ended(&mut self) {
        self.set_state(State::Ended);
        self.fills_slot = Some(false);
        self.set_discovery(Discovery::Hidden);
    }

    fn derive_state(&self) -> State {
        if self.stop.is_some() {
            State::Stopping
        } else if self.is_out_of_contact() {
            State::Unreachable
        } else if self.phase() == Phase::Lingering {
            State::Unknown
        } else if self.phase() == Phase::Reserved || self.is_starting() {
            State::Starting
        } else if self.unhealthy.is_some() {
            State::Unhealthy
        } else {
            State::Active
        }
    }

    /// The table decides this with its own types. A test in `portwarden-grpc` compares the two.
    fn derive_fills_slot(&self) -> bool {
        !self.slot.is_empty() && !self.is_out_of_contact() && self.request_to_end().is_none()
    }

    /// Decision 46 has the reasons.
    pub(crate) fn derive_discovery(&self) -> Discovery {
        let has_port = self.ports.iter().any(|port| !self.loopback_ports.contains(&port.number));
        if !self.was_ready() || self.stop.is_some() || self.is_private() || !has_port {
            return Discovery::Hidden;
        }

        // Without a handle and a holder, the instance could have ended unnoticed.
        let is_unwatched = self.lease_ended && self.liveness.is_none();
        if self.unhealthy.is_some() || self.is_out_of_contact() || is_unwatched {
            Discovery::Fallback
        } else {
            Discovery::Listed
        }
    }

    /// Whether the instance has been ready, and nothing shows that it has ended.
    fn was_ready(&self) -> bool {
        if self.is_starting() {
            return false;
        }

        // A hold outlives its programs. `run` keeps it on a lease while one of them is ready,
        // unless the machine is cut off.
        if self.is_hold() && self.lease == 0 {
            return self.confirmed && self.lease_ended && self.worker_lost;
        }
        self.phase() == Phase::Bound || (self.confirmed && self.lease_ended)
    }
}

impl WatchEvent {
    /// Creates an event whose `kind` and `type` agree.
    pub fn of_kind(kind: Kind) -> WatchEvent {
        let name = kind.as_str_name().to_ascii_lowercase();
        WatchEvent { kind: Some(kind.into()), r#type: name, ..WatchEvent::default() }
    }
}
