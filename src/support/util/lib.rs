//! Helpers for all modules: blocking work on separate threads, files that are written as a whole,
//! the text files of users, a standard error that never blocks and shows no secrets, and rate
//! limits.

mod background;
mod file;
#[cfg(feature = "runtime")]
pub mod runtime;
pub mod secret;
pub mod stderr;
pub mod text;
mod token_bucket;
mod warning;

pub use background::*;
pub use file::{Publish, check_replaceable, fill_file, write_file};
pub use token_bucket::TokenBucket;
pub use warning::{REPEAT_WARNING_AFTER, RepeatedWarning};
