//! A helper for the tests that depend on the timing of the kernel.

use std::fmt::Debug;
use std::time::{Duration, Instant};

/// Retries for up to 20 s. Another test may be starting a program, which inherits all open sockets
/// of this process until its `exec`.
pub fn eventually<T, E: Debug>(mut attempt: impl FnMut() -> Result<T, E>) -> T {
    let began = Instant::now();
    loop {
        match attempt() {
            Ok(done) => return done,
            Err(error) if began.elapsed() > Duration::from_secs(20) => panic!("{error:?}"),
            Err(_) => std::thread::yield_now(),
        }
    }
}
