//! The feature levels that this build supports. [`State::feature_level`](crate::State) selects the rules.
//!
//! A rule that a later level changes gets a constant here, and a branch on it.

/// The highest feature level that this build supports, and the level of a new table.
pub const FEATURE_LEVEL: u32 = 6;
/// The lowest feature level whose rules this build has, which is that of version 0.2.0. A node refuses a snapshot of a
/// lower level, and a log that begins at one.
pub const FEATURE_LEVEL_MIN: u32 = 4;

/// From this level on, a holder's release frees the GPUs of an allocation with a handle only if it states that the
/// instance has ended.
pub const LEVEL_STATED_END: u32 = 5;
/// From this level on, a closing port is kept for the name and the owner of its last holder.
pub const LEVEL_KEPT_PORTS: u32 = 5;
/// From this level on, a holder can request another port without the risk of losing its allocation.
pub const LEVEL_OPTIONAL_REPLACEMENT: u32 = 5;
/// From this level on, the selector of a claim can exclude workers by name.
pub const LEVEL_EXCLUDED_WORKERS: u32 = 5;
/// From this level on, the table records that an agent has seen a port of an allocation in use.
pub const LEVEL_SEEN_OPEN: u32 = 5;
/// From this level on, the leader marks the GPUs that foreign processes use, and placement chooses them last.
pub const LEVEL_FOREIGN_USE: u32 = 5;
/// From this level on, the table has a clock. Grants can end, owners get equal shares of the GPUs, and reservations
/// depend on the age of the holders (decision 31).
pub const LEVEL_TIME: u32 = 5;
/// From this level on, a Unix account can fill only a part of the table, and quotas also bind all reservations and
/// adoptions (decision 32).
pub const LEVEL_ACCOUNTS: u32 = 5;
/// From this level on, a conflict report can list further ports that are in use, and gets no port that a waiting request
/// has reserved.
pub const LEVEL_ALSO_IN_USE: u32 = 6;
/// From this level on, the work of examining a worker's allocations counts against the log entry, and the search for victims
/// is bounded. A Unix account has a share of the queue's work, and a limit on small GPU shares (decision 32).
pub const LEVEL_QUEUE_WORK: u32 = 6;
/// From this level on, the agent's copy of each claim counts towards the bytes of a Unix account.
pub const LEVEL_CLAIM_COPY: u32 = 6;
