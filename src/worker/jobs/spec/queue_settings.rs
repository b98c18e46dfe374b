//! The changes that `update` makes to waiting jobs.
//!
//! The user's own command writes the records, so it reaches each job. An operator's command reaches
//! only the requests in the queue.

use portwarden_proto::v1;
use portwarden_run::GrantSpec;
use serde::{Deserialize, Serialize};

/// The priority and the time limit of a job.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct QueueSettings {
    pub priority: i32,
    pub time_ms: u64,
}

impl QueueSettings {
    pub fn of_grant(grant: &GrantSpec) -> QueueSettings {
        QueueSettings { priority: grant.priority, time_ms: grant.time_ms }
    }

    pub fn of_request(request: &v1::WaitingRequest) -> QueueSettings {
        QueueSettings { priority: request.priority, time_ms: request.time_ms }
    }
}

/// A new priority or time limit. `None` keeps a value.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Update {
    pub priority: Option<i32>,
    pub time_ms: Option<u64>,
}

impl Update {
    pub(crate) fn between(old: QueueSettings, new: QueueSettings) -> Update {
        Update {
            priority: (new.priority != old.priority).then_some(new.priority),
            time_ms: (new.time_ms != old.time_ms).then_some(new.time_ms),
        }
    }

    pub(crate) fn apply(self, old: QueueSettings) -> QueueSettings {
        QueueSettings {
            priority: self.priority.unwrap_or(old.priority),
            time_ms: self.time_ms.unwrap_or(old.time_ms),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn update_keeps_the_value_that_it_does_not_change() {
        let settings = |priority, time_ms| QueueSettings { priority, time_ms };
        let update = Update::between(settings(0, 1000), settings(5, 1000));
        assert_eq!(update.apply(settings(1, 7000)), settings(5, 7000));
    }
}
