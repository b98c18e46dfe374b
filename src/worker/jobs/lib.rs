//! Submitted jobs: a scheduler on top of the cluster, which runs as the user (decision 34).
//!
//! 1. `portwarden submit` adds a [`Submission`] to the user's [`Store`]. It has one job, or an
//!    array of them.
//! 2. The [`Service`] of this user and machine runs the scheduler, which keeps the next jobs in the
//!    cluster's queue. While that machine is down, the scheduler of another one takes over
//!    ([`scheduler::election`]).
//! 3. After a grant, the scheduler sends an [`Order`] to the granted worker, through `ssh` if that
//!    is another machine.
//! 4. The receiver collects the grant, stores a [`Record`] of the start, runs the program, and
//!    records its end.
//!
//! A job with `--nodes` has a grant, an order and a receiver for each rank, and still one record
//! ([`store::attempt`]).
//!
//! Each folder imports only those below it in this table:
//!
//! | folder | subject |
//! |---|---|
//! | [`commands`] | `submit`, `run --anywhere`, `jobs`, `stop` and `update` |
//! | [`scheduler`] | the background process that requests grants, and orders the starts |
//! | [`runner`] | the delivery of an order, and the process that runs the job |
//! | [`store`] | the files of the jobs, their states, and the transitions between these |
//! | [`spec`] | the settings of a submission |
//!
//! Invariants:
//!
//! - A program starts only after [`Submission::advance`] has durably changed its job from waiting
//!   to running.
//! - A grant is given back only while it is uncollected, or after the same function has made its
//!   start impossible.
//! - Neither a stop nor the return of an uncollected grant needs space on the disk (decision 38).
//! - A job counts as interrupted only after a check of its process, on its own machine, or after
//!   the [removal](store::removal) of that machine.
//! - The crate uses the cluster like any other client, and sends it neither arguments nor
//!   environments.

mod cluster;
mod commands;
mod error;
mod files;
mod listing;
mod runner;
mod scheduler;
mod spec;
mod store;

pub use self::cluster::{Cluster, ClusterId};
pub use self::commands::attached::run_attached;
pub use self::commands::plan::{Plan, free_elsewhere};
pub use self::commands::rank_output::Marked;
pub use self::commands::standbys::start_standbys;
pub use self::commands::status::{Status, View};
pub use self::commands::stop::{StopReport, mark_to_stop};
pub use self::commands::submitter::Submitter;
pub use self::commands::targets::Targets;
pub use self::commands::update::{Unreached, UpdateReport};
pub use self::error::JobError;
pub use self::runner::execute::execute;
pub use self::runner::logout::{account_name, lingers, logout_kills};
pub use self::runner::order::{Action, Courier, Order, deliver};
pub use self::scheduler::schedule;
pub use self::scheduler::service::{Service, resume, resume_after_attempt, start_standby};
pub use self::spec::array::{Array, INDEX};
pub use self::spec::failover::{Failover, Location};
pub use self::spec::queue_settings::Update;
pub use self::spec::script::{SCRIPT_MAX_BYTES, Script};
pub use self::spec::{Dependency, LogSettings, Spec};
pub use self::store::Store;
pub use self::store::endings::Ending;
pub use self::store::failures::FailingPlace;
pub use self::store::record::{Record, Start, State};
pub use self::store::removal::may_still_run;
pub use self::store::submission::Submission;
