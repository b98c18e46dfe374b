//! The settings, errors, problems and small helpers that all layers use.

pub(crate) mod config;
pub mod messages;
pub(crate) mod outcome;
pub(crate) mod problem;
pub mod request_trace;
pub(crate) mod start_error;
pub(crate) mod ticks;
pub(crate) mod wall_clock;
