//! Helpers for all modules: blocking work on separate threads, mutexes that survive a panic, and files that are written as
//! a whole.

mod background;
mod file;
mod lock;

pub use background::*;
pub use file::write_file;
pub use lock::guard;
