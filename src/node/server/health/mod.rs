//! Checks that a node runs on itself and on its peers: disk space and stalls, processor time, a
//! failed leader, a table that differs from the one of the peers, broken links, replaced
//! clusters that return, and a cluster that has replaced this one.

pub(crate) mod consistency_check;
pub(crate) mod digests;
pub(crate) mod disk_check;
pub(crate) mod disk_stall;
pub(crate) mod leader_failure;
pub(crate) mod link_check;
pub(crate) mod predecessor_check;
pub(crate) mod predecessors;
pub(crate) mod processor_time;
pub(crate) mod successor_check;
