//! Helpers for the foreign processes that `run`, `status` and quarantines show.

use std::fmt;

use crate::v1::ForeignProcess;

impl ForeignProcess {
    /// Whether the process takes compute time from the holders of its GPU.
    pub fn competes(&self) -> bool {
        !self.graphics_only && !self.resident
    }
}

impl fmt::Display for ForeignProcess {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.user.as_str() {
            "" => write!(f, "process {}", self.pid),
            user => write!(f, "process {} ({} of {user})", self.pid, self.program),
        }
    }
}
