//! The subcommands for every day, which `-h` describes.

pub mod gpus;
pub mod jobs;
pub mod list;
pub mod logs;
pub mod queue;
pub mod run;
pub mod status;
pub mod stop;
pub mod submit;
pub mod up;
