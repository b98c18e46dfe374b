//! The subcommands for the operators of a cluster.

pub mod agent;
pub mod certs;
pub mod down;
mod eviction;
pub mod join_token;
pub mod member;
mod named_machine;
pub mod quota;
pub mod recover;
pub mod serve;
mod service_wait;
pub mod services;
pub mod snapshot;
pub mod status;
pub mod token;
pub mod unenforce;
pub mod up;
pub mod worker;
