//! The feature levels that this build supports. [`State::feature_level`](crate::State) selects the
//! rules.
//!
//! During an upgrade, nodes of two releases apply the same log and must get the same table. So once
//! a level is released, a change of its rules needs the next level: a constant here, and a branch
//! on it in the rule. Until then, the rules change freely.

/// The highest feature level that this build supports, and the level of a new table.
pub const FEATURE_LEVEL: u32 = 13;
/// The lowest feature level whose rules this build has. A node refuses a snapshot of a lower level,
/// and a log that begins at one.
pub const FEATURE_LEVEL_MIN: u32 = 11;

/// The level from which a slot is harder to take from its service: a successor can get a guaranteed
/// place, an unreachable server is exempt from the quota, a vacancy follows its caller into a team,
/// and other Unix users cannot claim a slot that keeps its place.
pub const SERVICES_LEVEL: u32 = 12;

/// The level from which a late copy of a setting changes nothing, a restored cluster distrusts the
/// credentials of clients, and a port conflict frees no GPU without evidence.
pub const GUARDS_LEVEL: u32 = 13;

/// The level from which a rollout keeps a fallback, no request waits for a server that does not
/// stop for it, a new gang may use its own vacancies, a replacement exceeds a quota only for a
/// limited time, and preemptions spread servers.
pub const ROLLOUTS_LEVEL: u32 = 13;

/// The level from which the table has a record of each service of `Reconcile`.
pub const SERVICE_RECORDS_LEVEL: u32 = 13;

/// The level from which a server of `Reconcile` can have several ranks, and preferred workers.
pub const RANKS_LEVEL: u32 = 13;
