//! The host's wall clock. It produces timestamps, and decides when credentials and records of the
//! history expire. Leases and the other timers of the leader do not depend on it.

#![expect(clippy::disallowed_types, reason = "this module is the adapter to the clock of the host")]

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use portwarden_table::Millis;

static BACKDATED_MS: AtomicU64 = AtomicU64::new(0);

pub fn wall_clock() -> Millis {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    Millis(since.as_millis() as u64)
}

/// The timestamp of a new log entry.
pub fn entry_time() -> Millis {
    Millis(wall_clock().0.saturating_sub(BACKDATED_MS.load(Ordering::Relaxed)))
}

/// Gives all later log entries of this process a timestamp in the past. `dev --sample` invents its
/// history this way.
pub fn backdate_entries(by: Duration) {
    BACKDATED_MS.store(by.as_millis() as u64, Ordering::Relaxed);
}
