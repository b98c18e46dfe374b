//! The messages between `run` and the agent. A connection carries one request and one response,
//! each as a line of JSON.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::policy::AllocationKey;

/// Maximum number of cgroups of a container that get the rights of its job.
pub const CONTAINER_CGROUPS_MAX: usize = 4;

#[derive(Serialize, Deserialize)]
pub struct Request {
    pub key: AllocationKey,
    /// The agent refuses the request until the rules follow this version of the allocation.
    pub version: u64,
    pub action: Action,
}

#[derive(Clone, Serialize, Deserialize)]
pub enum Action {
    /// Changes nothing.
    Check,
    /// Moves the caller into a new job of the allocation.
    Enter(JobSettings),
    /// Gives the cgroups with these ids the rights of the allocation's job.
    Share(Vec<u64>),
    /// Checks that the job is empty and that its GPUs are unused, so that `run` can release them.
    Finish,
}

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct JobSettings {
    /// The time from a request to end until `run` itself kills the program.
    pub stop_within: Duration,
    pub has_container: bool,
}

pub type Response = Result<VisibleGpus, String>;
/// Every successful response begins with these bytes.
pub const SUCCESS: &[u8; 5] = br#"{"Ok""#;

/// The GPUs that a job can open. CUDA numbers them from 0.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum VisibleGpus {
    /// GPUs are not enforced.
    All,
    Own,
    /// The job can also open the GPUs that are not enforced.
    OwnAndOpen,
}
