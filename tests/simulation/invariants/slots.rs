//! A slot gets a replacement only while its instances are out of contact, and the old instance
//! stays exactly until the replacement is ready (decision 37).

use portwarden_table::{Allocation, Command, Event, State};

use super::Violation;

/// Checks the grants, confirmations and changes of health among the events of one command.
pub fn check(
    before: &State,
    command: &Command,
    events: &[Event],
    after: &State,
) -> Result<(), Violation> {
    if !matches!(
        command,
        Command::Allocate { .. }
            | Command::Dispatch
            | Command::Confirm { .. }
            | Command::ConfirmReadiness { .. }
            | Command::SetHealth { .. }
    ) {
        return Ok(());
    }

    for event in events {
        let (Event::Allocated(new) | Event::Changed(new) | Event::Updated(new)) = event else {
            continue;
        };
        let Some(slot) = &new.claim.slot else { continue };
        let mut earlier: Vec<_> = before
            .allocations_after(None)
            .filter(|old| old.occupied_slot() == Some(slot) && old.grant.gang < new.grant.gang)
            .collect();
        earlier.sort_by_key(|old| old.grant.gang);

        if matches!(event, Event::Allocated(_))
            && let Some(old) = earlier.iter().find(|old| is_in_contact(old))
        {
            return Err(Violation::new(format!(
                "slots: {} replaces {}, which is in contact",
                new.name(),
                old.name()
            )));
        }

        let Some(old) = earlier.first() else { continue };
        let stays = after.allocation(old.name()).is_some_and(|old| old.marks().stop.is_none());
        let serves = new.is_confirmed()
            && new.claim.rank().is_none_or(|rank| rank.number == 0)
            && new.marks().unhealthy.is_none()
            && new.marks().draining.is_none()
            && new.marks().stop.is_none();
        if stays && serves {
            return Err(Violation::new(format!(
                "slots: {} stays although {} serves",
                old.name(),
                new.name()
            )));
        }
        if !stays && !serves {
            return Err(Violation::new(format!(
                "slots: {} is stopped before {} serves",
                old.name(),
                new.name()
            )));
        }
    }
    Ok(())
}

fn is_in_contact(held: &Allocation) -> bool {
    !held.observed.worker_lost || held.is_supervised()
}
