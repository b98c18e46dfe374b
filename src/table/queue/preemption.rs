//! Preemption: preemptible allocations are asked to end, so that a head fits.
//!
//! The command that marks the victims also reserves their place for the head. Unlike other
//! reservations, this one is closed to preemptible requests, so a requeued victim cannot take its
//! place back. The head gets the resources only after the victims have ended.

use std::collections::BTreeSet;
use std::sync::Arc;

use itertools::Itertools as _;

use super::request::{Rank, Request, Status};
use super::reservation::Reservation;
use super::search::{Clearance, QueueSearch, gangs};
use crate::allocation::{Allocation, StopCause};
use crate::claim::Claim;
use crate::limits::{PLACEMENT_CANDIDATES_MAX, PLACEMENT_LOOKAHEAD_MAX, REASON_MAX_BYTES};
use crate::name::{InstanceName, Token};
use crate::outcome::{Event, Outcome};
use crate::place::{Budget, Names, Order, Place, candidates_for};
use crate::refusal::Refusal;
use crate::rules::change::{Change, check_token};
use crate::state::State;
use crate::worker::Worker;

/// Most jobs on one worker of which all subsets are compared.
const EXACT_JOBS_MAX: usize = 8;

impl Change<'_> {
    /// Preempts allocations if the head fits without them. Returns whether the head has victims.
    pub(super) fn preempt(&mut self, head: &Arc<Request>) -> bool {
        if head.has_victims() || self.state.indexes.preemptible.is_empty() {
            return head.has_victims();
        }
        // The first search considers only allocations that were already asked to end, so that no
        // further job is stopped if these are enough.
        let found = [true, false].into_iter().find_map(|only_marked| {
            self.with_budget(|state, budget| find_victims(state, head, only_marked, budget))
        });
        let Some((places, victims)) = found else { return false };
        self.stop_victims(head, places, &victims, StopCause::Preempted);
        true
    }

    /// Reserves places for a head, and asks their holders to end.
    pub(super) fn stop_victims(
        &mut self,
        head: &Request,
        places: Vec<Place>,
        victims: &[Arc<Allocation>],
        cause: StopCause,
    ) {
        let reservation = Reservation { places, has_victims: true };
        self.set_status(head, Status::Reserved(Arc::new(reservation)));
        let mut reason = format!("needed for {}", head.owner.qualify(head.name()));
        // Names are ASCII.
        reason.truncate(REASON_MAX_BYTES);
        for victim in victims {
            self.ask_to_stop(victim, cause, &reason);
            self.work += 1;
        }
    }

    /// Records that an allocation should have ended by now. Heads that have reserved its resources
    /// look for another place.
    pub(crate) fn mark_overdue(
        &mut self,
        name: &InstanceName,
        token: Token,
    ) -> Result<Outcome, Refusal> {
        let Some(held) = self.state.allocation(name) else { return Ok(Outcome::Stopping(None)) };
        // The timer may have started before a takeover, which must not postpone the end.
        if !held.has_had_token(token) {
            check_token(name, held.token, token)?;
        }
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

/// Finds places for the head, and the victims that hold them. If one member of a gang is a victim,
/// all are. With `only_marked`, only allocations that were already asked to end are considered.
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
        // The order of the workers keeps the victims few: first those where the claim may fit
        // without any, then those with preemptible allocations and some free resources, then the
        // others with preemptible allocations.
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
        least_loss(QueueSearch::of(state, head), names, may_end, budget)?;
    let gangs = holders.iter().filter_map(|held| held.preemptible).dedup();
    let victims = gangs.flat_map(|gang| state.preemptible_gang(gang)).cloned().collect_vec();
    (!victims.is_empty() && state.has_room_for(&places)).then_some((places, victims))
}

/// The GPUs that stopped jobs lose, and the number of these jobs. The lowest is the best.
type Loss = (usize, usize);

/// Like [`QueueSearch::clear`], but compares several workers, and returns the holders with the
/// lowest [`Loss`].
pub(super) fn least_loss<'a>(
    search: QueueSearch<'a>,
    names: impl Fn(&'a Claim, &mut Budget) -> Names<'a>,
    may_end: impl Fn(&Allocation) -> bool,
    budget: &mut Budget,
) -> Option<Clearance<'a>> {
    let state = search.state;
    let [claim] = search.claims else {
        return search.clear(names, may_end, |held| loss_of(state, held).0, budget);
    };
    let mut seen = BTreeSet::new();
    let mut found = 0;
    let mut best = None::<(Loss, _)>;
    for worker in names(claim, budget).filter_map(|name| state.worker(name)) {
        let is_new = seen.insert(&worker.name) && claim.placement.accepts(worker);
        if is_new && let Some(here) = least_loss_on(search, worker, &may_end, budget) {
            found += 1;
            best = best.into_iter().chain([here]).min_by_key(|(loss, _)| *loss);
        }
        let is_done = |(loss, _): &(Loss, _)| {
            *loss <= (1, 1) || found == PLACEMENT_LOOKAHEAD_MAX || !budget.is_ample()
        };
        if best.as_ref().is_some_and(is_done) || budget.is_spent() {
            break;
        }
    }
    best.map(|(_, clearance)| clearance)
}

/// Finds the best holders to stop for a single claim on one worker.
///
/// Sparing the largest jobs first is not always the best. Of jobs with 3, 2 and 2 GPUs, it would
/// stop both small ones for a claim of 3. So all subsets with a lower loss are tried afterwards.
fn least_loss_on<'a>(
    search: QueueSearch<'a>,
    worker: &'a Worker,
    may_end: &dyn Fn(&Allocation) -> bool,
    budget: &mut Budget,
) -> Option<(Loss, Clearance<'a>)> {
    let state = search.state;
    let total = |jobs: &[Vec<&Arc<Allocation>>]| {
        let losses = jobs.iter().map(|job| loss_of(state, job[0]));
        losses.fold((0, 0), |sum, loss| (sum.0 + loss.0, sum.1 + loss.1))
    };
    let clear = |may_end: &dyn Fn(&Allocation) -> bool, budget: &mut _| {
        let names = |_, _: &mut _| -> Names<'a> { Box::new(std::iter::once(&worker.name)) };
        let found = search.clear(names, may_end, |held| loss_of(state, held).0, budget)?;
        Some((total(&gangs(found.holders.clone())), found))
    };
    let greedy = clear(may_end, budget)?;
    let holders = worker.gpus.iter().flat_map(|gpu| gpu.holders.keys()).sorted().dedup();
    let holders = holders.filter_map(|name| state.allocation(name)).filter(|held| may_end(held));
    let jobs = gangs(holders.sorted_by_key(|held| held.first_token).rev().collect());
    if greedy.0 <= (1, 1) || jobs.len() > EXACT_JOBS_MAX {
        return Some(greedy);
    }
    budget.spend(1 << jobs.len());
    let wanted = search.claims[0].gpus.as_ref().map_or(0, |gpus| gpus.which.count());
    let with_room = worker.gpus.iter().filter(|gpu| worker.has_room_on(gpu)).count();
    let could_suffice = |jobs: &Vec<Vec<&Arc<Allocation>>>| {
        with_room + jobs.iter().flatten().map(|held| held.gpus.len()).sum::<usize>() >= wanted
    };
    let subsets = jobs.into_iter().powerset().filter(could_suffice);
    let better = subsets.filter(|jobs| total(jobs) < greedy.0).sorted_by_key(|jobs| total(jobs));
    let may_continue = budget.begin_improvement();
    for jobs in better {
        if !may_continue(budget) {
            break;
        }
        let chosen: BTreeSet<_> = jobs.iter().flatten().map(|held| held.name()).collect();
        if let Some(exact) = clear(&|held| chosen.contains(held.name()), budget) {
            return Some(exact);
        }
    }
    Some(greedy)
}

/// The loss of stopping a holder with its gang. A holder that was already asked to end loses
/// nothing more.
fn loss_of(state: &State, held: &Allocation) -> Loss {
    match held.preemptible {
        _ if held.request_to_end().is_some() => (0, 0),
        Some(gang) => (state.preemptible_gang(gang).map(|member| member.gpus.len()).sum(), 1),
        None => (held.gpus.len(), 1),
    }
}
