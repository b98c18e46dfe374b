//! The changes that `update` makes to waiting jobs.
//!
//! The user's own command writes the records, so it reaches each job. An operator's command reaches
//! only the requests in the queue. The scheduler therefore extends a change of most requests of an
//! array to the jobs behind them.

use std::collections::BTreeMap;

use itertools::Itertools as _;

/// A change of fewer requests is taken literally, because an operator may have named each of them.
const ARRAY_CHANGE_MIN_REQUESTS: usize = 10;

/// The priority of a job, and its time limit in milliseconds.
pub(crate) type Terms = (i32, u64);

/// A new priority or time limit. `None` keeps a value.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Update {
    pub priority: Option<i32>,
    pub time_ms: Option<u64>,
}

impl Update {
    pub(crate) fn between(
        (old_priority, old_time_ms): Terms,
        (priority, time_ms): Terms,
    ) -> Update {
        Update {
            priority: (priority != old_priority).then_some(priority),
            time_ms: (time_ms != old_time_ms).then_some(time_ms),
        }
    }

    pub(crate) fn apply(self, (priority, time_ms): Terms) -> Terms {
        (self.priority.unwrap_or(priority), self.time_ms.unwrap_or(time_ms))
    }
}

/// The changes that consecutive audits have found. One command can span several audits.
#[derive(Default)]
pub(crate) struct RecentChanges {
    by_index: BTreeMap<u32, Update>,
    /// The number of requests in the queue before the first change.
    queued: usize,
}

impl RecentChanges {
    /// Adds the findings of an audit of `queued` requests. Once half of the requests have the same
    /// change, returns that change and the last index with it.
    ///
    /// It cannot require all of them, because requests are granted and added while the command
    /// runs.
    pub fn add(&mut self, found: BTreeMap<u32, Update>, queued: usize) -> Option<(Update, u32)> {
        if found.is_empty() || self.by_index.is_empty() {
            *self = RecentChanges { by_index: BTreeMap::new(), queued };
        }
        self.by_index.extend(found);
        let (count, &common) = self.by_index.values().sorted().dedup_with_count().max()?;
        if count < ARRAY_CHANGE_MIN_REQUESTS || 2 * count < self.queued {
            return None;
        }
        let (&last, _) = self.by_index.iter().rfind(|(_, change)| **change == common)?;
        self.by_index.clear();
        Some((common, last))
    }
}

#[cfg(test)]
mod tests {
    use std::ops::RangeInclusive;

    use super::*;

    const RAISE: Update = Update { priority: Some(5), time_ms: None };

    fn raises(indexes: RangeInclusive<u32>) -> BTreeMap<u32, Update> {
        indexes.map(|index| (index, RAISE)).collect()
    }

    #[test]
    fn only_a_change_of_most_requests_applies_to_the_array() {
        let audit = |count, queued| RecentChanges::default().add(raises(1..=count), queued);
        assert_eq!(audit(256, 256), Some((RAISE, 256)));
        assert_eq!(audit(128, 256), Some((RAISE, 128)));
        assert_eq!(audit(127, 256), None);
        assert_eq!(audit(2, 2), None);
    }

    #[test]
    fn changes_add_up_until_an_audit_finds_none() {
        let mut recent = RecentChanges::default();
        assert_eq!(recent.add(raises(1..=100), 256), None);
        assert_eq!(recent.add(BTreeMap::new(), 256), None);
        assert_eq!(recent.add(raises(101..=200), 256), None);
        assert_eq!(recent.add(raises(201..=230), 356), Some((RAISE, 230)));
    }

    #[test]
    fn update_keeps_the_value_that_it_does_not_change() {
        assert_eq!(Update::between((0, 1000), (5, 1000)).apply((1, 7000)), (5, 7000));
    }
}
