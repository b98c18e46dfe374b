//! The one status of an allocation, which sums up its phase, its marks and its worker.
//!
//! ```text
//!                       ready           checks fail
//! grant ──► Starting ─────────► Active ◄───────────► Unhealthy
//!               │                  │     checks pass     │
//!               └──────────────────┼─────────────────────┘
//!                    holder is lost│ ▲ holder returns
//!                                  ▼ │      agent is lost too
//!                                Unknown ◄───────────────────► Unreachable
//!                                              agent returns
//!
//! any of these ──► Draining ──► Stopping ──► freed
//! ```
//!
//! An allocation can skip `Draining`, and can be freed in any status. It holds its ports and GPUs
//! in all of them. Without a `run`, the loss of the agent alone makes it `Unreachable`.
//!
//! The table stores the parts (`lifecycle.rs`), because they are independent: a server that is
//! `Unknown` for a minute returns to `Unhealthy` if it had that mark. The parts are private to
//! the table. Other code matches on the status, so that the compiler finds it when one is added.
//!
//! The leader's timers and the sweeper are the exception, and also read the phase. `Stopping` hides
//! it, but a stopped allocation still has its confirm deadline, and still lingers.

use super::allocation::Allocation;
use super::lifecycle::{Lifecycle, Unhealthy};

/// If several values apply, the last of them wins. `Allocation.state` in the API has the same
/// values, but shows `Draining` as `STOPPING`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AllocationStatus {
    /// The instance is confirmed and ready.
    Active,
    /// The instance has been ready, and fails its health checks.
    Unhealthy,
    /// The instance has not been ready yet. Its grant may still be uncollected.
    Starting,
    /// The holder has lost its lease, or missed its confirm deadline. The instance may still run.
    Unknown,
    /// Neither the worker's agent nor a `run` is in contact. The machine may be dead.
    Unreachable,
    /// The holder is shutting the instance down. Nobody has asked for that, so no deadline applies.
    Draining,
    /// The instance was asked to end, or the allocation was released.
    Stopping,
}

impl Allocation {
    pub fn status(&self) -> AllocationStatus {
        if self.stop.is_some() {
            return AllocationStatus::Stopping;
        }
        if self.draining.is_some() {
            return AllocationStatus::Draining;
        }
        if self.is_out_of_contact() {
            return AllocationStatus::Unreachable;
        }

        match (&self.lifecycle, self.unhealthy.as_deref()) {
            (Lifecycle::Lingering { .. }, _) => AllocationStatus::Unknown,
            (Lifecycle::Reserved { .. }, _) => AllocationStatus::Starting,
            (_, Some(Unhealthy { starting: true, .. })) => AllocationStatus::Starting,
            (_, Some(_)) => AllocationStatus::Unhealthy,
            (Lifecycle::Bound { .. }, None) => AllocationStatus::Active,
        }
    }

    /// Whether the table refuses other claims for the allocation's slot.
    pub fn fills_slot(&self) -> bool {
        self.occupied_slot().is_some() && !self.is_out_of_contact()
    }
}

impl AllocationStatus {
    /// Whether the holder or another caller has begun to end the instance. That is final.
    pub fn is_ending(self) -> bool {
        use AllocationStatus::*;
        match self {
            Draining | Stopping => true,
            Active | Unhealthy | Starting | Unknown | Unreachable => false,
        }
    }
}
