//! The one answer to "can the cluster count on this member?".
//!
//! | verdict | counts for a quorum, can get a vote, can lead | is replaced after the delay |
//! |---|---|---|
//! | healthy | yes | no |
//! | lagging or stuck | no | no |
//! | stalled, silent or pending | no | yes |
//!
//! Heartbeats alone cannot decide this, because a follower responds to them without its disk.
//!
//! A member that is low on disk space still stores entries, so it can be healthy. The
//! [roster](super::roster) has the rules for such members.
//!
//! A stalled member still runs. So only a silent member can give up its address to another node.

use std::time::Duration;

use portwarden_planted::{self as planted, Bug};
use portwarden_raft::NodeId;

use crate::common::problem::Problem;

/// Maximum number of log entries that a healthy member lacks. Under load, some are always in
/// flight.
pub(super) const LAG_MAX_ENTRIES: u64 = 256;
/// A disk is stalled once a write has waited this long for a single sync.
pub(crate) const STALL_TIMEOUT: Duration = Duration::from_secs(5);
/// A member is stuck once it has lacked log entries for this long without any progress.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(10);

/// The leader's evidence about one member.
#[derive(Debug, Clone, Copy)]
pub(super) struct Facts {
    pub is_pending: bool,
    pub responds_to_heartbeats: bool,
    /// How long the member's oldest write has waited for its disk. `None` if it has not reported
    /// that, which is no failure.
    pub disk_wait: Option<Duration>,
    pub lag_entries: u64,
    /// How long the member has lacked entries without any [progress](super::progress). Zero if it
    /// has not responded to heartbeats even now and then.
    pub standstill: Duration,
    /// The leader has written a [test entry](super::assessor), and the member has not stored it.
    pub lacks_test_entry: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    /// An operator has added the member, and its node has not joined yet.
    Pending,
    /// The node runs, but its disk hangs.
    Stalled {
        disk_wait: Duration,
    },
    /// The node does not respond to the leader's heartbeats.
    Silent,
    /// The node responds, but has not caught up with the log.
    Lagging {
        entries: u64,
    },
    /// The node responds, but its log does not grow. This counts as lagging.
    Stuck {
        entries: u64,
        standstill: Duration,
    },
    Healthy,
}

impl Verdict {
    pub(super) fn of(facts: Facts) -> Verdict {
        if facts.is_pending {
            return Verdict::Pending;
        }
        if planted::is(Bug::HungDiskIgnored) && facts.responds_to_heartbeats {
            return Verdict::Healthy;
        }
        // A stall comes before silence, because it can be its cause: a node responds to a new
        // leader only after it has stored its vote.
        if let Some(disk_wait) = facts.disk_wait.filter(|wait| *wait >= STALL_TIMEOUT) {
            return Verdict::Stalled { disk_wait };
        }
        if facts.standstill >= PROGRESS_TIMEOUT {
            return Verdict::Stuck { entries: facts.lag_entries, standstill: facts.standstill };
        }
        if !facts.responds_to_heartbeats {
            return Verdict::Silent;
        }
        if facts.lag_entries > LAG_MAX_ENTRIES || facts.lacks_test_entry {
            return Verdict::Lagging { entries: facts.lag_entries.max(1) };
        }
        Verdict::Healthy
    }

    /// Whether there is no sign that the member's node runs.
    pub(super) fn is_absent(self) -> bool {
        matches!(self, Verdict::Silent | Verdict::Pending)
    }

    pub(super) fn is_lagging(self) -> bool {
        matches!(self, Verdict::Lagging { .. } | Verdict::Stuck { .. })
    }

    pub(super) fn is_stalled(self) -> bool {
        matches!(self, Verdict::Stalled { .. })
    }

    /// Returns the problem for the status, unless the member is healthy.
    pub(crate) fn problem(self, member: NodeId) -> Option<Problem> {
        match self {
            Verdict::Pending => Some(Problem::MemberPending { member }),
            Verdict::Stalled { disk_wait } => {
                Some(Problem::DiskHangs { member, path: None, waited: disk_wait })
            }
            Verdict::Silent => Some(Problem::MemberSilent { member }),
            Verdict::Lagging { entries } => Some(Problem::MemberLags { member, entries }),
            Verdict::Stuck { entries, standstill } => {
                Some(Problem::MemberStuck { member, entries, standstill })
            }
            Verdict::Healthy => None,
        }
    }

    /// Returns a clause for an error.
    pub(crate) fn describe(self, id: NodeId) -> String {
        match self {
            Verdict::Pending => format!("member {id} has not joined yet"),
            Verdict::Stalled { .. } => format!("the disk of member {id} hangs"),
            Verdict::Silent => format!("member {id} does not respond to the leader"),
            Verdict::Lagging { entries: ..=LAG_MAX_ENTRIES } => {
                format!("member {id} has not written the latest log entry to its disk")
            }
            Verdict::Lagging { entries } => {
                format!("member {id} is {entries} log entries behind (limit: {LAG_MAX_ENTRIES})")
            }
            Verdict::Stuck { standstill, .. } => {
                format!("member {id} has lagged for {} s without progress", standstill.as_secs())
            }
            Verdict::Healthy => format!("member {id} is healthy"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HEALTHY: Facts = Facts {
        is_pending: false,
        responds_to_heartbeats: true,
        disk_wait: Some(Duration::ZERO),
        lag_entries: 0,
        standstill: Duration::ZERO,
        lacks_test_entry: false,
    };

    #[test]
    fn hanging_disk_is_a_stall_with_or_without_heartbeats() {
        for responds_to_heartbeats in [true, false] {
            let facts = Facts { responds_to_heartbeats, disk_wait: Some(STALL_TIMEOUT), ..HEALTHY };
            assert_eq!(Verdict::of(facts), Verdict::Stalled { disk_wait: STALL_TIMEOUT });
        }
        let silent = Facts { responds_to_heartbeats: false, ..HEALTHY };
        assert_eq!(Verdict::of(silent), Verdict::Silent);
    }

    #[test]
    fn slow_or_unreported_disk_is_no_failure() {
        for disk_wait in [Some(Duration::from_secs(4)), None] {
            assert_eq!(Verdict::of(Facts { disk_wait, ..HEALTHY }), Verdict::Healthy);
        }
    }

    #[test]
    fn small_lag_without_progress_counts_as_lagging() {
        let after = |standstill| Verdict::of(Facts { lag_entries: 52, standstill, ..HEALTHY });
        assert_eq!(after(Duration::from_secs(9)), Verdict::Healthy);

        let standstill = Duration::from_secs(10);
        assert_eq!(after(standstill), Verdict::Stuck { entries: 52, standstill });
        assert!(after(standstill).is_lagging());
    }

    #[test]
    fn member_lags_beyond_the_limit_or_without_the_test_entry() {
        let with_lag = |lag_entries| Verdict::of(Facts { lag_entries, ..HEALTHY });
        assert_eq!(with_lag(256), Verdict::Healthy);
        assert_eq!(with_lag(257), Verdict::Lagging { entries: 257 });

        let untested = Facts { lacks_test_entry: true, disk_wait: None, ..HEALTHY };
        assert_eq!(Verdict::of(untested), Verdict::Lagging { entries: 1 });
    }
}
