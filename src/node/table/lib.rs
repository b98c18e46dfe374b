//! The replicated table: which allocation holds which ports and which part of which GPU.
//!
//! The table is a deterministic state machine. Every replica passes the [`Command`]s of the Raft
//! log to [`apply()`], in the order of the log, and so reaches the same [`State`]. For this reason
//! the crate uses no clock, no I/O, no randomness, no floating-point numbers and no iteration in
//! hash order.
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
//! A request that does not fit can wait as a [`Request`] in the queue, which is a part of the
//! table.
//!
//! # Invariants
//!
//! Ports and GPUs:
//!
//! - At most one allocation holds a port of a worker. In every range, each port is in exactly one
//!   state: free, held, closing, quarantined or reserved.
//! - The memory held on a GPU is at most its usable memory. An exclusive holder is the only holder
//!   of its GPU.
//! - A GPU UUID belongs to one worker, and so does a network namespace of a machine.
//! - No two workers manage the same port at the same address.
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

mod access;
mod accounts;
mod address;
mod allocation;
mod apply;
mod builder;
mod certificates;
mod claim;
mod command;
mod counted;
mod demand;
mod digest;
mod fence;
mod free;
mod gpu_filter;
mod holder;
mod holding;
mod invariants;
mod kept;
mod levels;
pub mod limits;
mod links;
mod name;
mod outcome;
mod owner;
mod place;
mod ports;
mod predecessor;
mod queue;
mod records;
mod refusal;
mod restore;
mod rules;
mod selector;
mod shortage;
mod sizing;
mod slots;
mod small;
mod state;
mod stored;
#[cfg(any(test, feature = "testing"))]
mod testing;
#[cfg(test)]
mod tests;
mod time;
mod worker;

pub use access::{AccessToken, AccessTokens, JOIN_TOKENS, TokenHash, WORKER_JOIN_TOKENS};
pub use address::Site;
pub use allocation::*;
pub use apply::{EntryBudget, apply, settle};
pub use builder::StateBuilder;
pub use certificates::{CertificateRecord, Certificates, RecordKey};
pub use claim::*;
pub use command::{Command, Growth, Lane, Properties};
pub use counted::Counted;
pub use demand::Demand;
pub use digest::{Digest, digest};
pub use fence::{Fence, Fingerprint};
pub use gpu_filter::{GpuFilter, GpuKind};
pub use holder::{Holder, Runner, SubmittedJob};
pub use invariants::check_invariants;
pub use levels::*;
pub use links::{GpuLinks, Link};
pub use name::*;
pub use outcome::{Applied, Event, Events, Granted, Outcome};
pub use place::{Explanation, Place, explain, placement_order};
pub use ports::{PastPortState, Pool, PoolRecord, PortUnavailable, Quarantine, Source};
pub use predecessor::{Predecessor, PredecessorNode};
pub use queue::{
    Busy, Departure, Excess, Limit, Owner, QueueRecord, Quota, Rank, Request, Reservation, Scan,
    Standing, Status, Terms, Usage, WaitReason,
};
pub use records::{Header, LeaseRecord, Record, WorkerRecord};
pub use refusal::Refusal;
pub use restore::RESTORE_GAP;
pub use rules::access::Target;
pub use rules::change::{Actor, Origin};
pub use rules::cluster::Checkpoint;
pub use rules::quarantines::SuspectGpu;
pub use rules::release::{Authority, ReclaimReason, StopKind};
pub use selector::{Selector, Term, Values};
pub use shortage::{Inventory, Lack, LackKind, SearchLimit, Shortage};
pub use sizing::Sizing;
pub use slots::Kept;
pub use small::{SmallList, SmallMap};
pub use state::State;
#[cfg(any(test, feature = "testing"))]
pub use testing::{make, promises};
pub use time::{Clock, TimeLimit};
pub use worker::*;
