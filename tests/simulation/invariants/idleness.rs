//! The cluster stops an allocation as idle only after a warning, and unknown usage is not idleness
//! (decision 31).
//!
//! The owners of the queue's workload also have `max_idle`, but their workers have no agent. So
//! only the notebooks may be stopped.

use portwarden_table::{Command, Event};

use super::Violation;
use crate::notebooks;

pub fn check(command: &Command, events: &[Event]) -> Result<(), Violation> {
    let Command::StopIdle { .. } = command else { return Ok(()) };
    for held in events.iter().filter_map(Event::allocation) {
        if !held.grant.by.as_deref().is_some_and(|by| notebooks::OWNERS.contains(&by)) {
            return Err(Violation::new(format!(
                "idleness: {} was stopped, but its usage is unknown",
                held.name()
            )));
        }
        if held.notice.is_none() {
            return Err(Violation::new(format!(
                "idleness: {} was stopped without a warning",
                held.name()
            )));
        }
    }
    Ok(())
}
