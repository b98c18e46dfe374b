//! Preemption: preemptible allocations are asked to end, so that a head fits.
//!
//! The command that marks the victims also reserves their place for the head. Unlike other reservations, this one is
//! closed to preemptible requests, so a requeued victim cannot take its place back. The head gets the resources only
//! after the victims have ended.

use std::sync::Arc;

use itertools::Itertools as _;

use super::request::{Rank, Request, Status};
use super::reservation::Reservation;
use super::search::{Clearance, QueueSearch};
use crate::allocation::{Allocation, StopCause};
use crate::limits::{PLACEMENT_CANDIDATES_MAX, REASON_MAX_BYTES};
use crate::name::{InstanceName, Token};
use crate::outcome::{Event, Outcome};
use crate::place::{Budget, Names, Order, Place, candidates_for};
use crate::refusal::Refusal;
use crate::rules::change::{Change, check_token};
use crate::state::State;

impl Change<'_> {
    /// Preempts allocations if the head fits without them. Returns whether the head has victims.
    pub(super) fn preempt(&mut self, head: &Arc<Request>) -> bool {
        if head.has_victims() || self.state.indexes.preemptible.is_empty() {
            return head.has_victims();
        }
        // The first search considers only allocations that were already asked to end, so that no further job is stopped
        // if these are enough.
        let found = [true, false].into_iter().find_map(|only_marked| {
            self.with_budget(|state, budget| find_victims(state, head, only_marked, budget))
        });
        let Some((places, victims)) = found else { return false };
        let reservation = Reservation { places, has_victims: true };
        self.set_status(head, Status::Reserved(Arc::new(reservation)));
        let mut reason = format!("needed for {}", head.owner.qualify(head.name()));
        // Names are ASCII.
        reason.truncate(REASON_MAX_BYTES);
        for victim in victims {
            self.ask_to_stop(&victim, StopCause::Preempted, &reason);
            self.work += 1;
        }
        true
    }

    /// Records that an allocation should have ended by now. Heads that have reserved its resources look for another
    /// place.
    pub(crate) fn mark_overdue(
        &mut self,
        name: &InstanceName,
        token: Token,
    ) -> Result<Outcome, Refusal> {
        let Some(held) = self.state.allocation(name) else { return Ok(Outcome::Stopping(None)) };
        check_token(held, token)?;
        if held.overdue {
            return Ok(Outcome::Stopping(Some(held.clone())));
        }
        if !held.is_leaving() {
            let what = "it neither lingers nor was asked to end".into();
            return Err(Refusal::NotProven { name: name.clone(), what });
        }
        let held =
            self.state.put_allocation(Allocation { overdue: true, ..Allocation::clone(held) });
        self.events.push(Event::Overdue(held.clone()));
        self.displace(&held, Rank::default());
        Ok(Outcome::Stopping(Some(held)))
    }
}

/// Finds places for the head, and the victims that hold them. If one member of a gang is a victim, all are. With
/// `only_marked`, only allocations that were already asked to end are considered.
fn find_victims(
    state: &State,
    head: &Request,
    only_marked: bool,
    budget: &mut Budget,
) -> Option<(Vec<Place>, Vec<Arc<Allocation>>)> {
    let may_end = |held: &Allocation| {
        held.preemptible.is_some()
            && !held.overdue
            && (held.request_to_end().is_some() || !only_marked)
    };
    let with_victims = match only_marked {
        true => (state.leaving().take(PLACEMENT_CANDIDATES_MAX))
            .filter_map(|held| may_end(held).then_some(&held.worker))
            .collect_vec(),
        false => state.indexes.preemptible_on.keys().take(PLACEMENT_CANDIDATES_MAX).collect_vec(),
    };
    if with_victims.is_empty() {
        return None;
    }
    let has_all = with_victims.len() < PLACEMENT_CANDIDATES_MAX;
    let names = |claim, budget: &mut _| -> Names<'_> {
        // The order of the workers keeps the victims few: first those where the claim may fit without any, then those
        // with preemptible allocations and some free resources, then the others with preemptible allocations.
        let has_victims = |name: &&_| state.indexes.preemptible_on.contains_key(*name);
        let partly_free = candidates_for(state, claim, Order::MostFree, budget).filter(has_victims);
        let rest =
            candidates_for(state, claim, Order::Installed, budget).take_while(move |_| !has_all);
        Box::new(
            candidates_for(state, claim, Order::Policy, budget)
                .chain(partly_free)
                .chain(with_victims.clone())
                .chain(rest.filter(has_victims)),
        )
    };
    let Clearance { places, holders } =
        QueueSearch::of(state, head).clear(names, may_end, budget)?;
    let gangs = holders.iter().filter_map(|held| held.preemptible).dedup();
    let victims = gangs.flat_map(|gang| state.preemptible_gang(gang)).cloned().collect_vec();
    (!victims.is_empty() && state.has_room_for(&places)).then_some((places, victims))
}
