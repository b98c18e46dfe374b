//! Rate-limited warnings.

use std::time::Duration;

use tokio::time::Instant;
use tracing::{info, warn};

/// Pause between two warnings about the same ongoing failure.
pub const REPEAT_WARNING_AFTER: Duration = Duration::from_secs(60);

/// Limits the warnings about one ongoing failure: it logs the first one at once, then one a minute,
/// and finally a message that the failure is over.
#[derive(Default)]
pub struct RepeatedWarning {
    last_warned: Option<Instant>,
}

impl RepeatedWarning {
    /// Logs a warning, unless one was logged within the last minute.
    pub fn warn(&mut self, what: &str) {
        if self.last_warned.is_none_or(|last_warned| last_warned.elapsed() > REPEAT_WARNING_AFTER) {
            warn!("{what}; retrying");
            self.last_warned = Some(Instant::now());
        }
    }

    /// Logs that the failure is over, if a warning was logged.
    pub fn resolve(&mut self, what: &str) {
        if self.last_warned.take().is_some() {
            info!("{what}");
        }
    }
}
