//! The host's wall clock. It only produces timestamps for people; no decision depends on it.

#![expect(clippy::disallowed_types, reason = "this module is the adapter to the clock of the host")]

use std::time::{SystemTime, UNIX_EPOCH};

use portwarden_table::Millis;

pub fn wall_clock() -> Millis {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    Millis(since.as_millis() as u64)
}
