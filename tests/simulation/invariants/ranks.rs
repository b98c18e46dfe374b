//! The ranks of a server are granted together on different workers, and none runs on after the end
//! of another (decision 61).

use std::collections::BTreeSet;

use portwarden_table::{Event, State};

use super::Violation;

/// Checks the events of one command.
pub fn check(events: &[Event], after: &State) -> Result<(), Violation> {
    for event in events {
        let Some(held) = event.allocation().filter(|held| held.claim.nodes() > 1) else { continue };
        let (name, ranks) = (held.name(), after.ranks_of(held));

        let workers: BTreeSet<_> = ranks.iter().map(|rank| &rank.worker).collect();
        if matches!(event, Event::Allocated(_)) && workers.len() != held.claim.nodes() as usize {
            return Err(Violation::new(format!("ranks: {name} is granted without all others")));
        }

        let is_ending = matches!(event, Event::Released { .. } | Event::Stopping(_));
        if is_ending && let Some(other) = ranks.iter().find(|rank| rank.marks().stop.is_none()) {
            return Err(Violation::new(format!("ranks: {} runs on without {name}", other.name())));
        }
    }
    Ok(())
}
