//! The text of a stop mark, which `run` and the command line show.

use std::fmt;

use crate::v1::Stop;
use crate::v1::stop::Cause;

impl fmt::Display for Stop {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self.cause() {
            Cause::Unspecified | Cause::Requested => "asked to stop",
            Cause::Released => "released",
            Cause::Forced => "forced out",
            Cause::Preempted => "preempted",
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
