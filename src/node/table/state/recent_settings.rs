//! The last guarded settings, by which the table refuses a late copy of one (decision 3).
//!
//! # Example
//!
//! The table numbers the guarded settings. Each request has a [`Guard`] with the id of its call,
//! and the last number that its client has received. The network delays the first attempt of call
//! A:
//!
//! ```text
//! call  seen  setting     result
//! A     6     quota to 4  applied as number 7
//! B     0     quota to 8  outdated, because 7 is newer than 0; the client receives 7
//! B     7     quota to 8  applied as number 8
//! A     6     quota to 4  the delayed attempt: a repeat of number 7, so it changes nothing
//! ```
//!
//! If A had given up without any attempt applied, its delayed one would be outdated because of B.
//! Only a client that still waits can send a higher number.
//!
//! # Rules
//!
//! - Settings conflict only if they have the same subject, such as one worker.
//! - A setting is recorded even if it changes nothing, because a late copy could undo it too. The
//!   record is no event, so the revision stays.
//! - The table keeps the last [`RECENT_SETTINGS_MAX`] records. A guard that is older than these is
//!   outdated.

use bincode::{BorrowDecode, Encode};
use imbl::Vector;

use crate::limits::RECENT_SETTINGS_MAX;
use crate::values::guard::{Guard, Subject};

/// One guarded setting that the table has applied.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, BorrowDecode)]
pub struct SettingRecord {
    call: u64,
    subject: Subject,
}

/// How a guarded setting relates to those that the table has applied.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Novelty {
    New,
    /// The table has applied another attempt of the same call.
    Repeated,
    /// Another call may have set the subject since this attempt was sent.
    Outdated,
}

/// A clone is O(1).
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct RecentSettings {
    /// The number of the newest setting.
    pub last: u64,
    /// The oldest record comes first.
    pub records: Vector<SettingRecord>,
}

impl RecentSettings {
    /// Restores the records of a snapshot.
    pub fn restore(last: u64, records: Vec<SettingRecord>) -> Result<Self, String> {
        if records.len() > RECENT_SETTINGS_MAX || records.len() as u64 > last {
            return Err(format!("{} settings are recorded, up to number {last}", records.len()));
        }
        Ok(RecentSettings { last, records: records.into() })
    }

    pub fn judge(&self, Guard { call, seen }: Guard, subject: Subject) -> Novelty {
        // A higher number than the last one comes from another cluster.
        let Some(newer_count) = self.last.checked_sub(seen) else { return Novelty::Outdated };
        let newer = self.records.iter().rev().take(newer_count.try_into().unwrap_or(usize::MAX));

        let mut is_outdated = newer_count > self.records.len() as u64;
        for record in newer.filter(|record| record.subject == subject) {
            if record.call == call {
                return Novelty::Repeated;
            }
            is_outdated = true;
        }
        if is_outdated { Novelty::Outdated } else { Novelty::New }
    }

    pub fn record(&mut self, call: u64, subject: Subject) {
        self.last = self.last.saturating_add(1);
        self.records.push_back(SettingRecord { call, subject });
        if self.records.len() > RECENT_SETTINGS_MAX {
            self.records.pop_front();
        }
    }
}
