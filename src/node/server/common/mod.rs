//! The settings, errors and small helpers that all layers use.

pub(crate) mod config;
pub mod messages;
pub(crate) mod outcome;
pub mod request_trace;
pub(crate) mod start_error;
pub(crate) mod ticks;
pub(crate) mod wall_clock;
