//! The clocks of the host.

use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use portwarden_client::Clock;
use rustix::time::{ClockId, clock_gettime};

/// Time since the boot, including suspensions: a lease also expires while the machine sleeps.
pub fn boot_clock() -> Clock {
    Arc::new(|| Duration::try_from(clock_gettime(ClockId::Boottime)).unwrap_or_default())
}

/// The current Unix time in milliseconds. It is displayed, dates the records of jobs, and decides
/// when new certificates and access tokens expire.
pub fn wall_clock_ms() -> u64 {
    portwarden_proto::ms(UNIX_EPOCH.elapsed().unwrap_or_default())
}
