//! This node's copy of the log and of the table.

pub(crate) mod compaction;
pub(crate) mod last_change;
