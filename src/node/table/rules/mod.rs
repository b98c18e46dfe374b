//! The rules of the commands, by subject. Each command is a method of [`Change`](change::Change).
//!
//! A method looks up the objects involved, checks everything that could refuse the command, and
//! only then changes the state and records an event. So a refused command changes nothing.
//!
//! Clients retry after a lost response, so the rules are idempotent: a retry returns the earlier
//! result. An allocation keeps its claim and its last change, and the methods compare the command
//! with them.

mod access;
mod accounts;
mod adopt;
mod agents;
mod allocate;
pub(crate) mod apply;
mod certificates;
pub(crate) mod change;
pub(crate) mod cluster;
mod confirm;
mod fallbacks;
mod for_good;
mod guarded;
mod leases;
mod port_conflicts;
mod quarantines;
pub(crate) mod queue;
mod quota_deadlines;
mod quotas;
mod ranks;
mod release;
mod replicas;
mod restarts;
mod service_records;
mod time_limits;
mod workers;
