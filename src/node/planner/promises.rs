//! Checks a plan against the table that the planner has read. Builds for tests check every plan,
//! and so does the simulation. This module uses none of the planner's rules.
//!
//! - A plan stops only allocations and requests with the caller's identity and the service's name.
//! - It stops a working server only if `count` others work. If one fewer work, the plan must also
//!   request a replacement that is granted on a usable worker once the server has ended.

use std::sync::Arc;

use portwarden_table::{
    self as table, Allocation, Claim, Command, InstanceReport, Origin, Outcome, Phase,
    ReleaseFacts, State, WorkerName,
};

use crate::draft::Steps;
use crate::service::Call;

/// Panics if the steps break a promise. Starts have recently failed on the `unusable` workers.
pub(crate) fn check(read: &State, call: &Call, steps: &Steps, unusable: &[WorkerName]) {
    let origin = Origin { caller: call.caller.clone(), ..Origin::default() };
    let mut state = read.clone();
    let mut stopped_in_place = Vec::new();

    for stop in &steps.stops {
        let (Command::Stop { name, .. } | Command::StopForGood { name, .. }) = stop else {
            panic!("the plan has the command {stop:?}");
        };
        let held = state.allocation(name).cloned();
        let is_own = match (&held, state.request(name)) {
            (Some(held), _) => belongs_to(call, &held.claim, &held.grant.by),
            (_, Some(request)) => belongs_to(call, &request.claims[0], &request.requested_by),
            _ => false,
        };
        assert!(is_own, "service {} stops {name}, which is not its own", call.service.name);

        table::apply(&mut state, &origin, stop).0.outcome.expect("the plan has tried the stop");
        let others = servers(&state, call).filter(|other| works(other)).count();
        if let Some(held) = held.filter(|held| works(held) && others < call.service.count) {
            let count = call.service.count;
            assert!(others + 1 == count, "{name} stops while only {others} of {count} others work");
            stopped_in_place.push(held);
        }
    }

    for held in stopped_in_place {
        let later = after_exit(&state, steps, &held, &origin);
        let is_replaced = servers(&later, call)
            .any(|new| read.allocation(new.name()).is_none() && !unusable.contains(&new.worker));
        assert!(is_replaced, "{} stops, and gets no replacement on a usable worker", held.name());
    }
}

/// The table after the claims of the plan, and the end of this server.
fn after_exit(stopped: &State, steps: &Steps, held: &Allocation, origin: &Origin) -> State {
    let mut state = stopped.clone();
    let lease = match table::apply(&mut state, origin, &Steps::GRANT_LEASE).0.outcome {
        Ok(Outcome::Lease(lease)) => Some(lease.id),
        _ => None,
    };
    let instance = InstanceReport::Ended { exit_code: Some(0) };
    let facts =
        ReleaseFacts { instance, ports_closed: true, ..ReleaseFacts::by_holder(held.token) };
    let exit = Command::Release { name: held.name().clone(), facts };
    for command in steps.allocations(lease).iter().chain([&exit]) {
        table::apply(&mut state, origin, command);
        table::settle(&mut state, &Origin::default());
    }
    state
}

fn servers<'a>(state: &'a State, call: &'a Call) -> impl Iterator<Item = &'a Arc<Allocation>> {
    let named = state.allocations_named(call.prefix(), None);
    named.filter(|held| belongs_to(call, &held.claim, &held.grant.by))
}

fn belongs_to(call: &Call, claim: &Claim, sent_by: &Option<Arc<str>>) -> bool {
    claim.labels.get("portwarden/service") == Some(&call.service.name)
        && *sent_by == call.caller.as_ref().map(|caller| caller.name.clone())
}

fn works(held: &Allocation) -> bool {
    let has_mark = held.unhealthy.is_some() || held.stop.is_some() || held.draining.is_some();
    held.phase() == Phase::Bound && !has_mark && !held.is_out_of_contact()
}
