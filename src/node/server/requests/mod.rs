//! Serves the requests of clients: writes, reads, watches and backups.

pub mod backups;
pub(crate) mod certificates;
pub(crate) mod departures;
pub(crate) mod disk_space;
pub(crate) mod event_weight;
pub(crate) mod follower_reads;
pub(crate) mod forward;
pub(crate) mod proposer;
pub(crate) mod reads;
pub(crate) mod throttle;
pub mod watch;
