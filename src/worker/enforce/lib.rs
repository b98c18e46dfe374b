//! Lets the kernel enforce the grants of one worker (decision 33).
//!
//! The agent runs an [`Enforcer`], and passes it the worker's allocations. [`policy`] derives rules
//! from them, and [`filters`] writes these to a BPF map. [`programs`] on the root cgroup check each
//! access against the map. `run` uses the [`client`] to start its program as a [`job`].
//!
//! Invariants:
//!
//! - The enforcer kills only a cgroup that it has created, into which a process has moved at its
//!   own request.
//! - A failure of the agent, the driver or the cluster leaves the rules as they are.
//! - Only the [`Owner`] of the rules changes them, and only [`remove`] removes them.
//! - `status` names everything that should be enforced and is not.

mod accounts;
mod bpf;
mod callers;
mod cgroup;
pub mod client;
mod descriptors;
mod enforcer;
mod error;
mod filters;
mod job;
mod policy;
mod programs;
mod protocol;
mod rule;
mod socket;
mod state;
mod store;

pub use self::accounts::USER_LABEL;
pub use self::cgroup::root as cgroup_root;
pub use self::enforcer::Enforcer;
pub use self::policy::{AllocationKey, GpuDevices, Observation, Scope};
pub use self::protocol::{Action, CONTAINER_CGROUPS_MAX, JobSettings, VisibleGpus};
pub use self::rule::Resource;
pub use self::socket::{accept_in_turn, listen_for_all_users};
pub use self::store::{Owner, denies_gpus, is_enforced, is_pending, notices, remove};
