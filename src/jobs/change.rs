//! The changes that `stop` and `update` make to waiting jobs.
//!
//! The user's own commands write the records, so they reach each job. An operator's commands reach only the requests in
//! the queue. The scheduler therefore extends a change of most requests of an array to the jobs behind them.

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

/// A change of a request that the record of its job did not have.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Change {
    Stop,
    Update(Update),
}

/// Returns the change that at least half of the `queued` requests of an array have, and the last index with it.
///
/// It cannot require all of them, because the scheduler may read the queue, or refill it, in the middle of the command.
pub(crate) fn of_whole_array(
    changes: &BTreeMap<u32, Change>,
    queued: usize,
) -> Option<(Change, u32)> {
    let (count, common) = changes.values().sorted().dedup_with_count().max()?;
    if count < ARRAY_CHANGE_MIN_REQUESTS || 2 * count < queued {
        return None;
    }
    let (last, _) = changes.iter().rfind(|(_, change)| *change == common)?;
    Some((*common, *last))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_change_of_most_requests_applies_to_the_array() {
        let stops = |count| (1..=count).map(|index| (index, Change::Stop)).collect();
        assert_eq!(of_whole_array(&stops(256), 256), Some((Change::Stop, 256)));
        assert_eq!(of_whole_array(&stops(128), 256), Some((Change::Stop, 128)));
        assert_eq!(of_whole_array(&stops(127), 256), None);
        assert_eq!(of_whole_array(&stops(2), 2), None);
    }

    #[test]
    fn update_keeps_the_value_that_it_does_not_change() {
        assert_eq!(Update::between((0, 1000), (5, 1000)).apply((1, 7000)), (5, 7000));
    }
}
