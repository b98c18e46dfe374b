//! The replicated table: which allocation holds which ports and which part of which GPU.
//!
//! The table is a deterministic state machine. Every replica passes the [`Command`]s of the Raft
//! log to [`apply()`], in the order of the log, and so reaches the same [`State`]. For this reason
//! the crate uses no clock, no I/O, no randomness, no floating-point numbers and no iteration in
//! hash order.
//!
//! # Layers
//!
//! Each directory is a layer, and uses only those above it in this list. All of them use
//! `limits.rs` and `levels.rs`.
//!
//! | layer | content | a change belongs here if it |
//! |---|---|---|
//! | `values` | claims, allocations, specs and other plain data | adds a field, or a limit on its value |
//! | `state` | the [`State`], with its workers, its queue and its indexes | adds an index or a query |
//! | `command` | each [`Command`], its validation and its results | adds a command, or a check of its arguments |
//! | `placement` | the search for a worker, ports and GPUs | changes which resources a claim gets |
//! | `rules` | the effect of each command, in one file for each subject | changes what is granted, refused or freed |
//! | `snapshot` | the stored form, and the invariants | stores a new part of the state |
//!
//! Start with `rules/allocate.rs`, which grants a request, and `rules/release.rs`, which ends an
//! allocation.
//!
//! # Life of an allocation
//!
//! 1. A client sends a [`Claim`]: a name, ports and GPUs, and either a worker or a selector.
//!    [`apply()`] chooses the worker, takes the ports and GPUs, and stores an [`Allocation`] in the
//!    phase `Reserved`.
//! 2. The instance starts, and its holder confirms the allocation, which becomes `Bound`.
//! 3. The holder releases the allocation, and its ports and GPUs become free. On a worker with an
//!    agent, the ports are *closing* until the agent has seen that no process uses them any more.
//!
//! A holder may also fail to confirm an allocation in time, or let its lease expire. On a worker
//! without an agent, the table then frees the ports and GPUs immediately. On a worker with an
//! agent, the allocation becomes `Lingering` and keeps them, because the instance may still be
//! running. The agent's reports then show whether it has ended. An allocation with GPUs or host
//! memory also lingers after a release that does not show that its instance has ended.
//!
//! `values/lifecycle.rs` has a diagram of these phases, and `values/status.rs` sums them up with
//! the marks of an allocation.
//!
//! A request that does not fit can wait as a [`Request`] in the queue, which is a part of the
//! table. An allocation with a slot can leave a [`Vacancy`], which keeps its place for a restart.
//! `state/kept_places.rs` lists all such kept places, and `placement/claimant.rs` who may use them.
//!
//! # Invariants
//!
//! Ports and GPUs:
//!
//! - At most one allocation holds a port of a worker. In every range, each port is in exactly one
//!   state: free, held, closing, quarantined or reserved.
//! - The memory held on a GPU is at most its usable memory. An exclusive holder is the only holder
//!   of its GPU.
//! - The resources of each vacancy are in service, and belong to no allocation or other vacancy.
//!   Only that of a rank can be lent to preemptible allocations.
//! - A GPU UUID belongs to one worker, and so does a network namespace of a machine.
//! - No two workers manage the same port at their own address. An overlap at an advertised address
//!   can remain from before 0.8.0, but only an adoption then gives a port a second holder.
//!
//! References:
//!
//! - The worker, ports and GPUs of an allocation exist and name the allocation as their holder. So
//!   does its lease, if it has one. A `Lingering` allocation has no lease.
//! - Every index can be derived from the maps.
//! - A name that has a tombstone is not allocated.
//! - A name belongs to at most one allocation or waiting request. The leases of a waiting request
//!   exist.
//!
//! Callers:
//!
//! - A caller with a scope changes only what is in its scope, and only its own leases.
//! - A Unix user that is no operator changes only its own allocations.
//! - Each allocation, lease and tombstone has the name of the caller that created or ended it. It
//!   is missing if the cluster itself did it, or if the node did not identify its callers.
//!
//! Revisions and tokens:
//!
//! - The revision never decreases. A command that changes the table raises it by one. A `Dispatch`
//!   that only advances the scans of the queue does not count as a change.
//! - The token of an allocation is the revision of its grant, so a pair of name and token
//!   identifies one grant.
//! - A pair of name and uid whose allocation has ended is not granted again while the [`Fence`]
//!   stores it.
//!
//! Replicas that have applied the same log entries have equal digests. [`check_invariants`] checks
//! everything that can be checked on one table.

// The `clippy.toml` of this crate lists the disallowed types and methods, with the reason for each.
#![deny(clippy::disallowed_types, clippy::disallowed_methods, clippy::float_arithmetic)]
#![warn(clippy::missing_errors_doc)]

mod command;
mod levels;
pub mod limits;
mod placement;
mod rules;
mod snapshot;
mod state;
#[cfg(any(test, feature = "testing"))]
mod testing;
#[cfg(test)]
mod tests;
mod values;

pub use command::Command;
pub use command::arguments::{
    Actor, Checkpoint, InstanceReport, ReclaimReason, ReleaseFacts, Releaser, StopKind, Succession,
    SuspectGpu,
};
pub use command::outcome::{Applied, Event, Events, Granted, Outcome};
pub use command::properties::{Growth, Lane, Properties, Target};
pub use command::refusal::{Denial, Refusal};
pub use command::shortage::{Inventory, Lack, LackKind, SearchLimit, Shortage};
pub use levels::{
    FEATURE_LEVEL, FEATURE_LEVEL_MIN, GUARDS_LEVEL, RANKS_LEVEL, ROLLOUTS_LEVEL, SERVICES_LEVEL,
};
pub use placement::explain::{Explanation, explain};
pub use placement::gang::placement_order;
pub use rules::apply::{EntryBudget, apply, settle};
pub use rules::change::Origin;
pub use rules::queue::wait_reason::{Busy, WaitReason};
pub use snapshot::builder::StateBuilder;
pub use snapshot::invariants::check_invariants;
pub use snapshot::queue::QueueRecord;
pub use snapshot::records::{Header, LeaseRecord, Record, WorkerRecord, digest};
pub use snapshot::restore::RESTORE_GAP;
pub use state::State;
pub use state::access_tokens::{
    AccessToken, AccessTokens, JOIN_TOKENS, TokenHash, WORKER_JOIN_TOKENS,
};
pub use state::addresses::Site;
pub use state::certificates::{CertificateRecord, Certificates, RecordKey};
pub use state::demand::Demand;
pub use state::fence::{Fence, Fingerprint};
pub use state::port_pool::{PastPortState, Pool, PoolRecord, PortUnavailable, Quarantine, Source};
pub use state::port_states::Kept;
pub use state::queue::scans::Scan;
pub use state::servers::{RECONCILED_LABEL, SERVICE_LABEL};
pub use state::service_records::{FailedServer, ServiceKey, ServiceRecord};
pub use state::worker::{Gpu, HeldAmounts, Worker, WorkerPhase};
#[cfg(any(test, feature = "testing"))]
pub use testing::{lab, make, promises};
pub use values::allocation::{
    Allocation, AllocationExtensions, ChangeKind, Grant, HeldGpu, HeldPort, HeldPorts, LastChange,
    Lease, Observations, PortConflicts, ReleaseReason, Replacement, Tombstone,
};
pub use values::claim::{
    Claim, ClaimList, Exclusions, GpuChoice, GpuRequest, Placement, Policy, PortRequest,
    PortRequests, Ports,
};
pub use values::clock::{Clock, Restart, TimeLimit};
pub use values::collections::{SmallList, SmallMap};
pub use values::counted_resources::Counted;
pub use values::difference::Difference;
pub use values::digest::Digest;
pub use values::extensions::{
    ClaimExtensions, QuotaExtensions, RequestExtensions, WorkerExtensions,
};
pub use values::fallback::Fallback;
pub use values::gpu_filter::{GpuFilter, GpuKind};
pub use values::gpu_links::{GpuLinks, Link};
pub use values::guard::Guard;
pub use values::holder::{Holder, HolderTraits, Runner, SubmittedJob};
pub use values::horizon::Horizon;
pub use values::invalid::{Invalid, check_count, check_text};
pub use values::lifecycle::{
    Cause, Collection, Confirmation, Draining, Lifecycle, Marks, Phase, Stop, StopCause, Unhealthy,
};
pub use values::liveness::{Handle, Liveness};
pub use values::names::{
    InstanceName, LabelKey, LabelValue, Labels, Leader, LeaseId, Millis, Port, PortName, RangeName,
    Revision, Token, Uid, WorkerName,
};
pub use values::owner::Owner;
pub use values::place::Place;
pub use values::predecessor::{Predecessor, PredecessorNode};
pub use values::quota::{Excess, Limit, Quota, Usage};
pub use values::ranks::{MASTER_PORT, NODES_LABEL, RANK_LABEL, ServerRank, slot_of_server};
pub use values::request::{
    Departure, Guarantee, OrderKey, Request, RequestKind, RequestOptions, Reservation, Standing,
    Status, check_priority,
};
pub use values::run_times::RunTimes;
pub use values::selector::{Selector, Term, Values};
pub use values::sizing::Sizing;
pub use values::status::AllocationStatus;
pub use values::unconfirmed::Credential;
pub use values::vacancy::Vacancy;
pub use values::worker_spec::{
    GPU_OVERHEAD_BYTES, GpuShare, GpuSpec, RangeSpec, Specs, WorkerIdentity, WorkerPatch,
    WorkerSpec,
};
