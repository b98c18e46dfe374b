//! Tells the unhealthy marks of `run` from those of other callers.
//!
//! The table stores only a text with each mark. So the origin is encoded in that text, and only
//! this file reads or writes the encoding. It cannot change, because marks outlive an upgrade, and
//! are part of backups.

use portwarden_proto::v1;

/// The reason of each mark that `run` sets ends with this text.
const SIGNATURE: &str = " (checked by run)";

/// The unhealthy mark of an allocation, by its origin.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mark {
    Absent,
    /// A check of `run` has failed.
    Own,
    /// Another caller has set the mark, such as a watchdog.
    Foreign,
}

impl Mark {
    pub fn of(allocation: &v1::Allocation) -> Mark {
        match &allocation.unhealthy {
            None => Mark::Absent,
            Some(mark) if mark.reason.ends_with(SIGNATURE) => Mark::Own,
            Some(_) => Mark::Foreign,
        }
    }
}

/// The reason with which `run` sets its own mark.
pub fn own_reason(failure: &str) -> String {
    format!("{failure}{SIGNATURE}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_encoding_stays_the_same() {
        let reason = own_reason("503");
        assert_eq!(reason, "503 (checked by run)");

        let unhealthy = Some(v1::Unhealthy { reason, ..Default::default() });
        assert_eq!(Mark::of(&v1::Allocation { unhealthy, ..Default::default() }), Mark::Own);
    }
}
