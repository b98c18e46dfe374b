//! Streams the changes of the table, and maintains a copy from them.

pub(crate) mod follow;
pub(crate) mod watch;
