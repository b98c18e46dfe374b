//! Measures how long each member has been silent or stalled.
//!
//! The leader measures silence itself, and a new leader starts from zero. So a replacement can take
//! longer than the setting, but never less. A stalled member reports how long its disk has hung.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use portwarden_planted::{self as planted, Bug};
use portwarden_raft::NodeId;
use portwarden_table::Sizing;
use tokio::time::Instant;

use crate::membership::roster::Roster;
use crate::membership::verdict::{STALL_TIMEOUT, Verdict};

#[derive(Debug, Default)]
pub(super) struct Failures {
    term: u64,
    since: BTreeMap<NodeId, Instant>,
}

impl Failures {
    pub fn update(&mut self, term: u64, roster: &Roster) {
        if self.term != term {
            *self = Failures { term, since: BTreeMap::new() };
        }

        let now = Instant::now();
        let failures = roster.verdicts().filter_map(|(id, verdict)| {
            let known = self.since.get(&id).copied();
            let since = match verdict {
                Verdict::Silent | Verdict::Pending => now,
                Verdict::Stalled { disk_wait } => {
                    now.checked_sub(disk_wait - STALL_TIMEOUT).unwrap_or(now)
                }
                _ if planted::is(Bug::ReplacedWhileHealthy) => known?,
                Verdict::Healthy | Verdict::Lagging { .. } | Verdict::Stuck { .. } => return None,
            };
            Some((id, since.min(known.unwrap_or(now))))
        });
        self.since = failures.collect();
    }

    /// Returns the time from which a spare can replace each failed voter.
    pub fn due_at(&self, sizing: Sizing, roster: &Roster) -> BTreeMap<NodeId, Instant> {
        let delay = Duration::from_millis(sizing.replace_after.0);
        if delay.is_zero() {
            return BTreeMap::new();
        }
        let due_at = |id| Some((id, *self.since.get(&id)? + delay));
        roster.voters().into_iter().filter_map(due_at).collect()
    }

    pub fn overdue(&self, sizing: Sizing, roster: &Roster) -> BTreeSet<NodeId> {
        let due_at = self.due_at(sizing, roster).into_iter();
        due_at.filter(|(_, at)| *at <= Instant::now()).map(|(id, _)| id).collect()
    }
}

#[cfg(test)]
mod tests {
    use portwarden_table::Millis;

    use super::*;
    use crate::membership::roster::tests::roster;

    #[tokio::test(start_paused = true)]
    async fn voter_is_overdue_after_an_uninterrupted_failure_in_one_term() {
        let mut failures = Failures::default();
        for members in ["1 2:away 3:away 4:slow 5:away-spare", "1 2:stalled 3 4:slow 5:away-spare"]
        {
            failures.update(1, &roster(members));
            tokio::time::advance(Duration::from_secs(5)).await;
        }
        let members = roster("1 2:away 3:away 4:slow 5:away-spare");
        failures.update(1, &members);

        let after = |ms| Sizing { voters: 3, replace_after: Millis(ms) };
        assert_eq!(failures.overdue(after(10_000), &members), [2].into());
        assert!(failures.overdue(after(10_001), &members).is_empty());
        assert!(failures.overdue(after(0), &members).is_empty(), "replacement is off");

        failures.update(2, &members);
        assert!(failures.overdue(after(10_000), &members).is_empty());
    }
}
