//! Applies commands to the table. No other code changes it.
//!
//! Applying never fails: the result is an outcome or a refusal, and it is the same on all replicas.

use portwarden_planted::{self as planted, Bug};

use super::command::{Command, Properties};
use super::name::Revision;
use super::outcome::{Applied, Events};
use super::refusal::Refusal;
use super::rules::access::check_access;
use super::rules::change::{Change, Origin};
use super::state::State;

/// Applies one command. This never fails: the outcome may be a refusal, which changes nothing.
///
/// A command that changes the table raises the revision by one and returns at least one event. All other
/// commands return no events.
///
/// Some commands are valid only under the leader that proposed them, because they rest on its timers or on
/// agent reports that it received. They are refused if another leader wrote the log entry: the new leader has
/// started its own timers.
pub fn apply(state: &mut State, origin: &Origin, command: &Command) -> (Applied, Events) {
    state.refresh_free_index_if_due();
    let revision = Revision(state.revision.0 + 1);
    let caller = origin.caller.as_deref();
    let mut change = Change { revision, at: origin.at, caller, state, events: Events::new() };
    let Properties { under, target, .. } = command.properties();
    let under = under.filter(|_| !planted::is(Bug::DeposedExpiry));
    let outcome = match under {
        Some(proposed) if proposed != origin.leader => {
            Err(Refusal::Deposed { proposed, leader: origin.leader })
        }
        _ => command.validate().map_err(Refusal::from).and_then(|()| {
            caller.map_or(Ok(()), |caller| check_access(change.state, caller, target))?;
            command.check_level(change.state.feature_level)?;
            command.run(&mut change)
        }),
    };
    let events = change.events;
    debug_assert!(outcome.is_ok() || events.is_empty(), "a refusal changes nothing");
    if !events.is_empty() {
        state.revision.0 += 1;
    }
    (Applied { revision: state.revision, outcome }, events)
}
