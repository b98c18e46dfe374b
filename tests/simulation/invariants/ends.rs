//! A time limit never ends early (decision 31).
//!
//! The check ignores the cluster clock, and compares the times of the simulation at which log
//! entries were committed. So it also detects a leader that measures wrongly, for example after a
//! pause or an election.

use std::collections::BTreeMap;
use std::time::Duration;

use portwarden_table::{Command, Event, InstanceName, Millis};

use super::Violation;

#[derive(Default)]
pub struct Ends {
    /// The time of the grant, or of the update that has set the first limit. A restart inherits its
    /// limit, so the key is the slot or else the name, and the start on the cluster clock.
    starts: BTreeMap<(InstanceName, Millis), Duration>,
}

impl Ends {
    /// Checks the events of a command that was committed at the time `now`.
    pub fn check(
        &mut self,
        command: &Command,
        events: &[Event],
        now: Duration,
    ) -> Result<(), Violation> {
        for held in events.iter().filter_map(Event::allocation) {
            let Some(limit) = held.limit else { continue };
            let server = held.claim.slot.as_ref().unwrap_or(held.name());
            let used = now - *self.starts.entry((server.clone(), limit.starts)).or_insert(now);
            // A tick changes an allocation only to end it. The cause of the mark can be that of an
            // earlier one.
            if matches!(command, Command::Tick { .. }) && used < Duration::from_millis(limit.time.0)
            {
                return Err(Violation::new(format!(
                    "ends: {} was asked to end after {used:?}, but its limit is {}",
                    held.name(),
                    limit.time
                )));
            }
        }
        Ok(())
    }
}
