//! Setting up, monitoring and upgrading a cluster.

mod monitoring;
