//! The changes that `update` makes to waiting jobs.
//!
//! The user's own command writes the records, so it reaches each job. An operator's command reaches
//! only the requests in the queue.

/// The priority of a job, and its time limit in milliseconds.
pub(crate) type QueueSettings = (i32, u64);

/// A new priority or time limit. `None` keeps a value.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Update {
    pub priority: Option<i32>,
    pub time_ms: Option<u64>,
}

impl Update {
    pub(crate) fn between(
        (old_priority, old_time_ms): QueueSettings,
        (priority, time_ms): QueueSettings,
    ) -> Update {
        Update {
            priority: (priority != old_priority).then_some(priority),
            time_ms: (time_ms != old_time_ms).then_some(time_ms),
        }
    }

    pub(crate) fn apply(self, (priority, time_ms): QueueSettings) -> QueueSettings {
        (self.priority.unwrap_or(priority), self.time_ms.unwrap_or(time_ms))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn update_keeps_the_value_that_it_does_not_change() {
        assert_eq!(Update::between((0, 1000), (5, 1000)).apply((1, 7000)), (5, 7000));
    }
}
