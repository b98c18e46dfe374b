//! The bootstrap of a cluster, and changes of its members.

mod bootstrap;
mod members;
mod status;
