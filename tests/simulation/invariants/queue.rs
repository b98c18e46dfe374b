//! The promises of the queue (decision 26), as the model test of the table checks them.
//!
//! The checks run on the reference table, which the tables of all nodes must equal. So they also
//! hold through elections, restarts and snapshots. They use brute force, and skip the long queue of
//! [`crate::backlog`].

use portwarden_table::{Command, Event, State, promises};

use super::Violation;

/// The longest queue that is checked. The workloads stay below it.
const REQUESTS_MAX: usize = 32;

/// Checks the effect of one command.
pub fn check_step(
    before: &State,
    command: &Command,
    events: &[Event],
    after: &State,
) -> Result<(), Violation> {
    if before.queue_len() > REQUESTS_MAX {
        return Ok(());
    }
    promises::check_step(before, command, events, after).map_err(broken_promise)
}

/// Checks that no request waits without a need, unless the queue is still being served.
pub fn check_settled(state: &State) -> Result<(), Violation> {
    if state.needs_dispatch() || state.queue_len() > REQUESTS_MAX {
        return Ok(());
    }
    promises::check_settled(state).map_err(broken_promise)
}

fn broken_promise(why: String) -> Violation {
    Violation::new(format!("queue: {why}"))
}
