//! The subcommands with which to try portwarden out.

pub mod bench;
pub mod demo;
pub mod dev;
pub mod doctor;
