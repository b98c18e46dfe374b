//! Checks a plan against the table that the planner has read. Builds for tests check every plan,
//! and so does the simulation. This module uses none of the planner's rules.
//!
//! - A plan stops only allocations and requests with the caller's identity and the service's name.
//! - It stops a working server only if `count` others work, or else within `max_unavailable`.
//! - Such an early stop is a `Replace` if the table has that command. `stop_checker.rs` checks what
//!   happens afterwards.

use std::sync::Arc;

use portwarden_table::{
    self as table, Allocation, Claim, Command, Origin, Outcome, Phase, SERVICES_LEVEL, State,
};

use crate::draft::Steps;
use crate::service::{Call, Service};

/// Panics if the steps break a promise.
pub(crate) fn check(read: &State, call: &Call, steps: &Steps) {
    if steps.is_empty() {
        return;
    }
    let origin = Origin { caller: call.caller.clone(), ..Origin::default() };
    let mut state = read.clone();
    let lease =
        match steps.needs_lease().then(|| table::apply(&mut state, &origin, &Steps::GRANT_LEASE)) {
            Some((table::Applied { outcome: Ok(Outcome::Lease(lease)), .. }, _)) => Some(lease.id),
            _ => None,
        };

    for step in steps.stops.iter().chain(&steps.allocations(lease)) {
        check_step(&state, call, step);
        table::apply(&mut state, &origin, step);
        table::settle(&mut state, &Origin::default());
    }
}

fn check_step(state: &State, call: &Call, step: &Command) {
    let name = match step {
        Command::Stop { name, .. } | Command::StopForGood { name, .. } => name,
        Command::Replace(succession) => &succession.name,
        Command::Allocate { .. } => return,
        _ => panic!("the plan has the command {step:?}"),
    };
    let Service { name: service, count, budget, .. } = &*call.service;

    let held = state.allocation(name);
    let is_own = match (held, state.request(name)) {
        (Some(held), _) => belongs_to(call, &held.claim, &held.grant.by),
        (_, Some(request)) => belongs_to(call, &request.claims[0], &request.requested_by),
        _ => {
            let mut fallbacks = servers(state, call).filter_map(|held| held.fallback());
            let mut vacated = state.vacancies().map(|vacancy| &vacancy.ended);
            fallbacks.any(|kept| kept.name() == name)
                || vacated.any(|old| old.name() == name && belongs_to(call, &old.claim, &old.grant.by))
        }
    };
    assert!(is_own, "service {service} stops {name}, which is not its own");

    let working = servers(state, call).filter(|first| works(state, first)).map(|first| first.name());
    let working: Vec<_> = working.collect();
    let others = working.len().saturating_sub(1);
    if held.is_some_and(|held| working.contains(&&held.claim.server_name())) && others < *count {
        let has_guarantee =
            matches!(step, Command::Replace(_)) || state.feature_level < SERVICES_LEVEL;
        let is_allowed = has_guarantee && others + budget.max_unavailable >= *count;
        assert!(is_allowed, "{name} stops while only {others} of {count} others work");
    }
}

fn servers<'a>(state: &'a State, call: &'a Call) -> impl Iterator<Item = &'a Arc<Allocation>> {
    let named = state.allocations_named(call.prefix(), None);
    named.filter(|held| belongs_to(call, &held.claim, &held.grant.by))
}

fn belongs_to(call: &Call, claim: &Claim, sent_by: &Option<Arc<str>>) -> bool {
    claim.labels.get("portwarden/service") == Some(&call.service.name)
        && *sent_by == call.caller.as_ref().map(|caller| caller.name.clone())
}

/// Whether the allocation is the first rank of a server that works. The other ranks must have
/// started, and may be out of contact.
#[expect(clippy::disallowed_methods, reason = "a checker must not rely on the planner's inputs")]
fn works(state: &State, first: &Allocation) -> bool {
    let runs = |held: &&Arc<Allocation>| {
        let marks = held.marks();
        let has_mark = marks.unhealthy.is_some() || marks.stop.is_some() || marks.draining.is_some();
        held.is_confirmed() && !has_mark
    };
    let running = state.ranks_of(first).into_iter().filter(runs).count();
    *first.name() == first.claim.server_name()
        && running == first.claim.nodes() as usize
        && first.phase() == Phase::Bound
        && !first.is_out_of_contact()
}
