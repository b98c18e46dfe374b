//! The stored form of the table: its records, their digest, and the checks when a snapshot or a
//! backup is loaded.

pub(crate) mod builder;
pub(crate) mod invariants;
pub(crate) mod queue;
pub(crate) mod records;
pub(crate) mod restore;
