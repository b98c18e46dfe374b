//! The rule for an allocation's `discovery`, and the facts of an allocation that has ended.
//!
//! Nodes call these functions for each response, and clients only read the result. The table
//! computes the other facts, `state` and `fills_slot`.

use crate::rank::MASTER_PORT;
use crate::v1::allocation::{Discovery, State};
use crate::v1::watch_event::Kind;
use crate::v1::{Allocation, Phase, WatchEvent};

impl Allocation {
    /// Sets the facts of an allocation that no longer exists.
    pub fn set_ended(&mut self) {
        self.set_state(State::Ended);
        self.fills_slot = Some(false);
        self.set_discovery(Discovery::Hidden);
    }

    /// Computes `discovery` from the other fields. Decision 46 has the reasons.
    pub fn derive_discovery(&self) -> Discovery {
        if !self.was_ready() || self.stop.is_some() || self.is_private() || !self.has_client_port()
        {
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

    /// Whether clients can reach a port that is meant for them. Only the other ranks of a server
    /// connect to its port `master`, and to the ports of a further rank.
    fn has_client_port(&self) -> bool {
        let mut ports = self.ports.iter().filter(|p| !self.loopback_ports.contains(&p.number));
        match &self.rank {
            None => ports.next().is_some(),
            Some(rank) => rank.number == 0 && ports.any(|port| port.name != MASTER_PORT),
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
