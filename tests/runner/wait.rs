//! Tests wait for a condition, with a generous limit, and never for a fixed time.

use std::time::{Duration, Instant};

/// The time after which [`wait_for`] panics. It is long enough for a busy machine: no test measures
/// speed.
pub const WAIT_MAX: Duration = Duration::from_secs(60);

/// Calls `poll` until it returns a value. Panics after [`WAIT_MAX`], with `what` in the
/// message.
pub fn wait_for<T>(what: &str, poll: impl FnMut() -> Option<T>) -> T {
    wait_within(WAIT_MAX, what, poll)
}

/// Like [`wait_for`], with another limit.
pub fn wait_within<T>(limit: Duration, what: &str, poll: impl FnMut() -> Option<T>) -> T {
    poll_within(limit, poll).unwrap_or_else(|| panic!("waited {limit:?} for {what}"))
}

/// Calls `poll` until it returns a value. Returns `None` after `limit`.
///
/// The interval is 20 ms, and up to 200 ms if `poll` is expensive. Otherwise a test that waits by
/// starting the CLI would use most of a core.
pub fn poll_within<T>(limit: Duration, mut poll: impl FnMut() -> Option<T>) -> Option<T> {
    let start = Instant::now();
    loop {
        let polled = Instant::now();
        let outcome = poll();
        if outcome.is_some() || start.elapsed() >= limit {
            return outcome;
        }
        let interval = 4 * polled.elapsed();
        std::thread::sleep(interval.clamp(Duration::from_millis(20), Duration::from_millis(200)));
    }
}
