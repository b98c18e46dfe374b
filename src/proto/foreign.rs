//! The text of a foreign process, which `run`, `status` and quarantines show.

use std::fmt;

use crate::v1::ForeignProcess;

impl fmt::Display for ForeignProcess {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.user.as_str() {
            "" => write!(f, "process {}", self.pid),
            user => write!(f, "process {} ({} of {user})", self.pid, self.program),
        }
    }
}
