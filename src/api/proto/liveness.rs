//! Helpers for the liveness handles of allocations.

use std::fmt;

use crate::v1::Allocation;
use crate::v1::liveness::Handle;

impl Allocation {
    /// The process, cgroup or container of the instance, of any boot.
    pub fn handle(&self) -> Option<&Handle> {
        self.liveness.as_ref()?.handle.as_ref()
    }
}

impl fmt::Display for Handle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Handle::Process(process) => write!(f, "process {}", process.pid),
            Handle::Cgroup(path) => write!(f, "cgroup {path}"),
            Handle::Container(id) => write!(f, "container {id}"),
        }
    }
}
