//! The facts about servers that the leader has outside the table.

use std::time::Duration;

use portwarden_table::{Allocation, InstanceName};

/// A node and the planner's tests each have a source of these facts.
pub trait Evidence {
    /// Looks up a server that has ended without a request.
    fn failure_of(&self, name: &InstanceName) -> Option<Failure>;

    /// The last report of the server's `run`. `None` if the server has no checks, or if this
    /// leader has received no report yet.
    fn checks_of(&self, name: &InstanceName) -> Option<Checks>;

    /// The ports of a server on which its worker's agent has seen no listener. Empty without a
    /// recent sample.
    fn closed_ports_of(&self, held: &Allocation) -> Vec<u16>;

    /// Whether the access token or the certificate with this name no longer works.
    fn is_revoked(&self, caller: &str) -> bool;
}

/// The way in which a server has failed. The table does not store the ends of allocations.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Failure {
    /// No `run` has collected the grant in time.
    Uncollected,
    /// The scheduler has released the grant before any `run` collected it.
    NotLaunched,
    /// `description` is a predicate, such as "exited with 1".
    Ended { exit_code: Option<i32>, description: String },
    /// The server still exists, and has an unhealthy mark with this reason.
    Unhealthy(String),
}

/// The health checks of a ready server. They fail for 30 s before the table has an unhealthy mark.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Checks {
    /// The last check has failed.
    Failing,
    /// The time from the first to the last check of an unbroken series of successes. It does not
    /// grow while the server hangs.
    PassedFor(Duration),
}
