//! The subcommands with which people run and follow their jobs every day.

pub mod gpus;
pub mod jobs;
pub mod list;
pub mod logs;
pub mod queue;
pub mod run;
pub mod stop;
pub mod submit;
