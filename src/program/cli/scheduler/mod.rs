//! The subcommands for schedulers: the calls of the API, for scripts.

pub mod allocate;
pub mod attach;
pub mod confirm;
pub mod explain;
pub mod lease;
pub mod release;
pub mod report_conflict;
pub mod watch;
