//! The feature levels that this build supports. [`State::feature_level`](crate::State) selects the
//! rules.
//!
//! During an upgrade, nodes of two releases apply the same log and must get the same table. So once
//! a level is released, a change of its rules needs the next level: a constant here, and a branch
//! on it in the rule. Until then, the rules change freely.

/// The highest feature level that this build supports, and the level of a new table.
pub const FEATURE_LEVEL: u32 = 11;
/// The lowest feature level whose rules this build has. A node refuses a snapshot of a lower level,
/// and a log that begins at one.
pub const FEATURE_LEVEL_MIN: u32 = 10;

/// From this level on, an advertised address counts like a worker's own (decision 57).
pub(crate) const PUBLISHED_ADDRESS_LEVEL: u32 = 11;
/// From this level on, a release or a stop can end the vacancy of a slot (decision 57).
pub const FOR_GOOD_LEVEL: u32 = 11;
/// From this level on, the queue is scanned at once if a lingering allocation gets a holder again.
pub(crate) const RETURNED_HOLDER_LEVEL: u32 = 11;
/// From this level on, the queue skips the parts of a search that cannot change its result. That
/// needs a level, because all nodes must count the same work.
pub(crate) const PRUNED_SEARCH_LEVEL: u32 = 11;
/// From this level on, the policy `Spread` counts the servers of a service.
pub(crate) const SPREAD_LEVEL: u32 = 11;
/// From this level on, the claim and the quota of a restart give its time limit, and a slot keeps
/// its place while it waits in the queue.
pub(crate) const ONE_SERVER_LEVEL: u32 = 11;
/// From this level on, the bounds of the queue also hold with CPUs, host memory, named ports and
/// shares of GPUs (decisions 31 and 41).
pub(crate) const ALL_RESOURCES_LEVEL: u32 = 11;
