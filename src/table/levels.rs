//! The feature levels that this build supports. [`State::feature_level`](crate::State) selects the rules.
//!
//! A rule that a later level changes gets a constant here, and a branch on it.

/// The highest feature level that this build supports, and the level of a new table.
pub const FEATURE_LEVEL: u32 = 5;
/// The lowest feature level whose rules this build has, which is that of version 0.2.0. A node refuses a snapshot of a
/// lower level, and a log that begins at one.
pub const FEATURE_LEVEL_MIN: u32 = 4;
