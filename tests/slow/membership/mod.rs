//! Nodes that form a cluster, join it, move, or are replaced.

mod bootstrap;
mod identity;
mod members;
mod moves;
mod second_cluster;
mod sizing;
mod wrong_cluster;
