//! The meaning of a stop mark, and its text, which `run` and the command line show.

use std::fmt;
use std::time::Duration;

use crate::v1::stop::Cause;
use crate::v1::{Allocation, Stop};

impl Allocation {
    /// The stop mark, unless it only takes the instance out of service discovery.
    pub fn request_to_end(&self) -> Option<&Stop> {
        self.stop.as_ref().filter(|stop| stop.cause() != Cause::Unlisted)
    }

    /// The time within which the holder must end the instance, if its stop has a deadline.
    pub fn stop_grace(&self) -> Option<Duration> {
        let grace_ms = self.stop.as_ref()?.grace_ms;
        (grace_ms > 0).then(|| Duration::from_millis(grace_ms))
    }

    /// Whether the allocation was released, and only lingers until its GPUs are unused.
    pub fn is_released(&self) -> bool {
        self.stop
            .as_ref()
            .is_some_and(|stop| matches!(stop.cause(), Cause::Released | Cause::Forced))
    }
}

impl fmt::Display for Stop {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self.cause() {
            Cause::Unspecified | Cause::Requested => "asked to stop",
            Cause::Released => "released",
            Cause::Forced => "forced out",
            Cause::Preempted => "preempted",
            Cause::Evicted => "evicted",
            Cause::Idle => "stopped as idle",
            Cause::Expired => "out of time",
            Cause::Unlisted => "unlisted",
        })?;
        if !self.by.is_empty() {
            write!(f, " by {}", self.by)?;
        }
        if !self.reason.is_empty() {
            write!(f, ": {}", self.reason)?;
        }
        Ok(())
    }
}
