//! What an agent reports about its worker.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use portwarden_proto::v1;
use portwarden_table::{
    InstanceName, Leader, Revision, State, Token, Worker, WorkerIdentity, WorkerName,
};
use tokio::time::Instant;

use super::lost_grants::LostGrant;
use crate::common::config::Lifecycle;

/// A report of an agent about its worker.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Sample {
    pub worker: WorkerName,
    pub identity: WorkerIdentity,
    /// The revision that the agent had received before it looked.
    pub revision: Revision,
    /// A random id of the agent process. Empty if the agent does not send one.
    pub run: String,
    /// Rises from one sample to the next within one agent process.
    pub number: u64,
    /// Ports that are the local port of some socket.
    pub in_use: BTreeMap<u16, InUse>,
    /// For each allocation whose process or container the agent can check: the token of the
    /// allocation, and whether the process or container is alive.
    pub handles: BTreeMap<InstanceName, (Token, bool)>,
    /// For each allocation in `handles` of which only orphaned processes remain: one of their pids.
    pub orphans: BTreeMap<InstanceName, u32>,
    /// For each allocation without a handle whose variables a live process has: its token, and the
    /// pid. The pid is `None` if a process that may have them could not be read.
    pub shown: BTreeMap<InstanceName, (Token, Option<u32>)>,
    pub lost: Vec<LostGrant>,
    /// `lost` may be incomplete.
    pub may_miss_lost: bool,
    /// Allocations whose ports are closed now, but of which the agent has seen a port in use
    /// before.
    pub closed: BTreeSet<InstanceName>,
    /// The GPUs that responded. Empty without a driver.
    pub gpus: BTreeMap<u32, GpuUse>,
    /// The GPUs that cannot be used, with the reason.
    pub gpu_faults: BTreeMap<u32, String>,
    /// The driver has not responded for some GPUs.
    pub gpus_pending: bool,
    /// Describes a probe of the agent that has failed for a while, and how to fix it. Empty if
    /// there is none.
    pub unknown: String,
    /// The allocations whose cgroups an enforcing agent had found empty before it looked.
    pub emptied: BTreeSet<Token>,
    pub enforcement_problems: Vec<String>,
    pub gpu_problems: Vec<String>,
    /// The number of GPUs that the worker lacks because they have never worked.
    pub missing_gpus: u32,
    /// The host memory that allocations use, for display.
    pub memory: Vec<v1::MemoryInUse>,
    pub drift: Drift,
    /// The allocations with a port that counts in [`Drift::bound_but_closed`].
    pub not_listening: BTreeSet<InstanceName>,
}

impl Sample {
    /// Whether the agent only reports why it cannot sample its host.
    pub(super) fn has_failed(&self) -> bool {
        self.revision == Revision(0) && !self.unknown.is_empty()
    }
}

/// How a port is in use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct InUse {
    pub listening: bool,
    /// The process that uses the port; 0 if unknown.
    pub pid: u32,
}

/// The use of a GPU that has responded.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct GpuUse {
    /// The number of processes, without residents such as a display server.
    pub processes: u32,
    pub used_bytes: u64,
    /// The part of `used_bytes` that residents use.
    pub resident_bytes: u64,
    /// The driver cannot list the processes.
    pub hides_processes: bool,
    /// The holders that certainly do not use the GPU.
    pub vacated: BTreeSet<Token>,
    /// A process on the GPU that belongs to no holder; 0 if none is known.
    pub pid: u32,
    pub utilization_percent: Option<u32>,
    /// For how long the utilization has been 0.
    pub idle_for: Duration,
    /// The bytes that the processes of each allocation use, as far as the agent can attribute them.
    pub holders: BTreeMap<InstanceName, u64>,
    /// The processes that certainly belong to no holder, the largest first.
    pub foreign: Vec<v1::ForeignProcess>,
}

impl GpuUse {
    /// The largest foreign process that computes on the GPU, and is no resident.
    pub(super) fn foreign_compute(&self) -> Option<&v1::ForeignProcess> {
        self.foreign.iter().find(|process| process.competes())
    }
}

/// The number of differences between the host and the table, by kind.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Drift {
    /// Ports of confirmed allocations on which no process listens.
    pub bound_but_closed: u64,
    /// Ports in use that no allocation holds.
    pub open_but_unknown: u64,
    /// Ports in use by a process other than the holder's.
    pub held_by_another: u64,
}

impl Drift {
    pub(super) fn kinds(self) -> [(&'static str, u64); 3] {
        [
            ("bound_but_closed", self.bound_but_closed),
            ("open_but_unknown", self.open_but_unknown),
            ("held_by_another", self.held_by_another),
        ]
    }
}

/// A sample, with everything that it is compared with.
#[derive(Clone, Copy)]
pub(super) struct SampleContext<'a> {
    pub state: &'a State,
    pub worker: &'a Worker,
    pub sample: &'a Sample,
    pub lifecycle: &'a Lifecycle,
    /// The current leader.
    pub under: Leader,
    pub now: Instant,
}
