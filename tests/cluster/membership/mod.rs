//! Nodes that form a cluster, join it, move, or are replaced.

mod bootstrap;
mod members;
