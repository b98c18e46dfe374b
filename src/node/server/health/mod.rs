//! Checks that a node runs on itself and on its peers: disk space and stalls, a failed leader, a
//! table that differs from the one of the peers, broken links, replaced clusters that return, and
//! followers that fall behind.

pub(crate) mod consistency_check;
pub(crate) mod digests;
pub(crate) mod disk_check;
pub(crate) mod disk_space;
pub(crate) mod disk_stall;
pub(crate) mod lag;
pub(crate) mod leader_failure;
pub(crate) mod link_check;
pub(crate) mod predecessor_check;
pub(crate) mod predecessors;
pub(crate) mod rollback_check;
pub(crate) mod table_stats;
