//! Submitted jobs: a scheduler on top of the cluster, which runs as the user (decision 34).
//!
//! 1. `portwarden submit` adds a [`Submission`] to the user's [`Store`]. It has one job, or an
//!    array of them.
//! 2. The [`Service`] of this user and machine runs the scheduler, which keeps the next jobs in the
//!    cluster's queue. While that machine is down, the scheduler of another one takes over
//!    ([`election`]).
//! 3. After a grant, the scheduler sends an [`Order`] to the granted worker, through `ssh` if that
//!    is another machine.
//! 4. The receiver collects the grant, stores a [`Record`] of the start, runs the program, and
//!    records its end.
//!
//! A job with `--nodes` has a grant, an order and a receiver for each rank, and still one record
//! ([`attempt`]).
//!
//! Invariants:
//!
//! - A program starts only after [`Submission::advance`] has durably changed its job from waiting
//!   to running.
//! - A grant is given back only while it is uncollected, or after the same function has made its
//!   start impossible.
//! - Neither a stop nor the return of an uncollected grant needs space on the disk (decision 38).
//! - A job counts as interrupted only after a check of its process, on its own machine, or after
//!   the [`removal`] of that machine.
//! - The crate uses the cluster like any other client, and sends it neither arguments nor
//!   environments.

mod array;
mod attached;
mod attached_gang;
mod attempt;
mod avoidance;
mod catalog;
mod change;
mod cluster;
mod context;
mod dependency;
mod election;
mod endings;
mod error;
mod execute;
mod failover;
mod failures;
mod files;
mod host;
mod logout;
mod marked;
pub mod names;
mod order;
mod plan;
mod rank;
mod record;
mod removal;
mod rendezvous;
mod requirements;
mod scheduler;
mod script;
mod selection;
mod service;
mod spec;
mod status;
mod stop;
mod store;
mod submission;
mod targets;
mod transitions;
mod update;

pub use self::array::{Array, INDEX};
pub use self::attached::run_attached;
pub use self::change::Update;
pub use self::cluster::{Cluster, ClusterId};
pub use self::endings::Ending;
pub use self::error::JobError;
pub use self::execute::execute;
pub use self::failover::{Failover, Location};
pub use self::failures::FailingPlace;
pub use self::logout::{account_name, lingers, logout_kills};
pub use self::marked::Marked;
pub use self::order::{Action, Courier, Order, deliver};
pub use self::plan::{Plan, free_elsewhere};
pub use self::record::{Record, Start, State};
pub use self::removal::may_still_run;
pub use self::scheduler::schedule;
pub use self::script::{SCRIPT_MAX_BYTES, Script};
pub use self::selection::{Selection, is_owner};
pub use self::service::{Service, resume, resume_after_attempt};
pub use self::spec::{Connection, Dependency, LogSettings, Spec};
pub use self::status::{Status, View};
pub use self::stop::{StopReport, mark_to_stop};
pub use self::store::Store;
pub use self::submission::Submission;
pub use self::targets::Targets;
pub use self::update::{Unreached, UpdateReport};
