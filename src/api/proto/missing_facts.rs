//! Completes the responses of a node of 0.7.0, which states no facts about allocations, no kinds of
//! events, and no details of problems.
//!
//! Delete this file when clients no longer support that version.

use std::any::Any;

use crate::v1::watch_event::Kind;
use crate::v1::{self, Allocation};

/// Adds the facts that a newer node would have sent. A fact that is present stays unchanged, and so
/// does any other response. Pass the results of a batch one by one.
///
/// Call it where a response arrives. The generated accessors, such as `fills_slot()`, would
/// otherwise return a default for an absent fact.
pub fn add_missing_facts(response: &mut dyn Any) {
    macro_rules! complete {
        ($field:ident of $($message:ident),*) => {$(
            if let Some(response) = response.downcast_mut::<v1::$message>() {
                response.$field.iter_mut().for_each(|held| complete(held, false));
            }
        )*};
    }
    complete!(allocations of AllocateResponse, AwaitResponse, ExplainResponse, ListResponse);
    complete!(allocation of AttachResponse, ConfirmResponse, EnsureResponse, GetResponse);
    complete!(allocation of SetHealthResponse, StopResponse, TakeOverResponse);
    complete!(allocation of UpdateAllocationResponse);

    if let Some(v1::ReleaseResponse { allocation: Some(held), lingering, .. }) =
        response.downcast_mut()
    {
        complete(held, !*lingering);
    }
    if let Some(v1::ReportConflictResponse { allocation: Some(held), reclaimed, .. }) =
        response.downcast_mut()
    {
        complete(held, *reclaimed && !held.is_released());
    }
    if let Some(v1::WatchResponse { events, .. }) = response.downcast_mut() {
        events.iter_mut().for_each(complete_event);
    }
    if let Some(status) = response.downcast_mut::<v1::StatusResponse>() {
        status.fill_in_problem_details();
    }
}

fn complete(held: &mut Allocation, has_ended: bool) {
    if held.state.is_some() {
        return;
    }
    if has_ended { held.set_ended() } else { held.add_facts() }
}

fn complete_event(event: &mut v1::WatchEvent) {
    if event.kind.is_none() {
        event.kind = Kind::from_str_name(&event.r#type.to_ascii_uppercase()).map(i32::from);
    }

    let has_ended = matches!(event.kind(), Kind::Released | Kind::Reclaimed);
    if let Some(held) = &mut event.allocation {
        complete(held, has_ended);
    }
}
