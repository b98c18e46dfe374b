//! Preemption: preemptible allocations are asked to end, so that a head fits.
//!
//! The command that marks the victims also reserves their place for the head. That reservation is
//! hard, so a requeued victim cannot take its place back. The head gets the resources only after
//! the victims have ended.

use std::collections::BTreeSet;
use std::sync::Arc;

use itertools::Itertools as _;

use crate::command::outcome::{Event, Outcome};
use crate::command::refusal::Refusal;
use crate::levels::ROLLOUTS_LEVEL;
use crate::limits::{PLACEMENT_CANDIDATES_MAX, PLACEMENT_LOOKAHEAD_MAX, REASON_MAX_BYTES};
use crate::placement::budget::Budget;
use crate::placement::candidates::Order;
use crate::placement::claimant::QueueSearch;
use crate::placement::queue_search::{Clearance, gangs};
use crate::placement::spread::{self, Spread};
use crate::placement::worker_copies::{Names, candidates_for};
use crate::rules::change::{Change, check_token};
use crate::state::State;
use crate::state::worker::Worker;
use crate::values::allocation::Allocation;
use crate::values::claim::Claim;
use crate::values::lifecycle::StopCause;
use crate::values::names::{InstanceName, Token, WorkerName};
use crate::values::place::Place;
use crate::values::request::{OrderKey, Request, Reservation, Status};

/// Most jobs on one worker of which all subsets are compared.
const EXACT_JOBS_MAX: usize = 8;

impl Change<'_> {
    /// Preempts allocations if the head fits without them. Returns whether the head has a hard
    /// reservation afterwards.
    pub(super) fn preempt(&mut self, head: &Arc<Request>) -> bool {
        if head.has_hard_reservation() || self.state.indexes.preemptible.is_empty() {
            return head.has_hard_reservation();
        }

        // No further job is stopped if those that were already asked to end are enough.
        let mut search =
            |among| self.with_budget(|state, budget| find_victims(state, head, among, budget));
        let found = search(Eligible::AlreadyStopping).or_else(|| search(Eligible::All));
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
        let reservation = Reservation { places, is_hard: true };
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
        self.displace(&held, OrderKey::default());
        Ok(Outcome::Stopping(Some(held)))
    }
}

/// The preemptible allocations among which a search chooses its victims.
#[derive(Clone, Copy)]
enum Eligible {
    /// Only those that were already asked to end.
    AlreadyStopping,
    All,
}

impl Eligible {
    fn includes(self, held: &Allocation) -> bool {
        let can_be_victim = held.grant.preemptible && !held.overdue;
        match self {
            Eligible::AlreadyStopping => can_be_victim && held.stop.is_some(),
            Eligible::All => can_be_victim,
        }
    }

    /// Lists up to [`PLACEMENT_CANDIDATES_MAX`] workers that may have such allocations.
    fn workers(self, state: &State) -> Vec<&WorkerName> {
        match self {
            Eligible::AlreadyStopping => {
                let leaving = state.leaving().take(PLACEMENT_CANDIDATES_MAX);
                leaving.filter(|held| self.includes(held)).map(|held| &held.worker).collect()
            }
            Eligible::All => {
                state.indexes.preemptible_on.keys().take(PLACEMENT_CANDIDATES_MAX).collect()
            }
        }
    }
}

/// Finds places for the head, and the victims that hold them. If one member of a gang is a victim,
/// all are.
fn find_victims(
    state: &State,
    head: &Request,
    eligible: Eligible,
    budget: &mut Budget,
) -> Option<(Vec<Place>, Vec<Arc<Allocation>>)> {
    let with_victims = eligible.workers(state);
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

    let may_end = |held: &Allocation| eligible.includes(held) || state.will_replace(head, held);
    let search = QueueSearch::of(state, head);
    let find = |spread: Option<&Spread>, budget: &mut Budget| {
        let names = |claim, budget: &mut _| -> Names<'_> {
            let all = names(claim, budget);
            Box::new(spread::reorder(state, spread, claim, all, budget))
        };
        let order_of = |worker: &_| spread.map(|own| own.order_of(&head.claims[0], worker));
        least_loss(search, names, may_end, order_of, budget).ok_or(())
    };
    let spread = search.spread().filter(|_| state.feature_level >= ROLLOUTS_LEVEL);
    let Clearance { places, holders } = spread::with_fallback(spread, budget, find).ok()?;

    let gangs = holders.iter().filter_map(|held| held.preemptible_gang()).dedup();
    let victims = gangs.flat_map(|gang| state.preemptible_gang(gang)).cloned().collect_vec();
    (!victims.is_empty() && state.has_room_for_reservation(&places)).then_some((places, victims))
}

/// The allocations of one job on a worker: a preemptible gang, or a single holder.
type Job<'a> = Vec<&'a Arc<Allocation>>;

/// The cost of stopping jobs. The lowest is the best: fewer GPUs first, then fewer jobs.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Loss {
    gpus: usize,
    jobs: usize,
}

impl Loss {
    const NONE: Loss = Loss { gpus: 0, jobs: 0 };

    /// The loss of stopping a holder with its gang. A holder that was already asked to end loses
    /// nothing more.
    fn of_holder(state: &State, held: &Allocation) -> Loss {
        if held.stop.is_some() {
            return Loss::NONE;
        }

        let gpus = match held.preemptible_gang() {
            Some(gang) => state.preemptible_gang(gang).map(|member| member.gpus.len()).sum(),
            None => held.gpus.len(),
        };
        Loss { gpus, jobs: 1 }
    }

    fn of_jobs(state: &State, jobs: &[Job<'_>]) -> Loss {
        let mut total = Loss::NONE;
        for job in jobs {
            let loss = Loss::of_holder(state, job[0]);
            total.gpus += loss.gpus;
            total.jobs += loss.jobs;
        }
        total
    }

    /// Whether the loss is too small to search for a better choice.
    fn is_small_enough(self) -> bool {
        self <= Loss { gpus: 1, jobs: 1 }
    }
}

/// One way to make room for a claim, and its cost.
struct Choice<'a> {
    loss: Loss,
    clearance: Clearance<'a>,
}

/// Like [`QueueSearch::clear`], but compares several workers, and returns the holders with the
/// lowest [`Loss`]. Only the workers with the lowest `order_of` compete, and `names` must list
/// those first.
pub(super) fn least_loss<'a, K: Ord>(
    search: QueueSearch<'a>,
    names: impl Fn(&'a Claim, &mut Budget) -> Names<'a>,
    may_end: impl Fn(&Allocation) -> bool,
    order_of: impl Fn(&WorkerName) -> K,
    budget: &mut Budget,
) -> Option<Clearance<'a>> {
    let state = search.state;
    let [claim] = search.claims else {
        return search.clear(names, may_end, |held| Loss::of_holder(state, held).gpus, budget);
    };

    let mut seen = BTreeSet::new();
    let mut found = 0;
    let mut best: Option<Choice<'a>> = None;
    for worker in names(claim, budget).filter_map(|name| state.worker(name)) {
        let order_at = |best: &Choice<'_>| order_of(&best.clearance.places[0].worker);
        if best.as_ref().is_some_and(|best| order_at(best) < order_of(&worker.name)) {
            break;
        }

        let is_new = seen.insert(&worker.name) && claim.placement.accepts(worker);
        if is_new && let Some(here) = least_loss_on(search, worker, &may_end, budget) {
            found += 1;
            if best.as_ref().is_none_or(|best| here.loss < best.loss) {
                best = Some(here);
            }
        }

        let has_compared_enough = found == PLACEMENT_LOOKAHEAD_MAX || !budget.is_ample();
        let is_done =
            best.as_ref().is_some_and(|best| best.loss.is_small_enough() || has_compared_enough);
        if is_done || budget.is_spent() {
            break;
        }
    }

    best.map(|best| best.clearance)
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
) -> Option<Choice<'a>> {
    let greedy = spare_largest_first(search, worker, may_end, budget)?;
    let jobs = jobs_on_gpus(search.state, worker, may_end);
    if greedy.loss.is_small_enough() || jobs.len() > EXACT_JOBS_MAX {
        return Some(greedy);
    }

    budget.spend(1 << jobs.len());
    let better = cheaper_subsets(search, worker, jobs, greedy.loss);
    let may_continue = budget.begin_improvement();
    for jobs in better {
        if !may_continue(budget) {
            break;
        }
        let chosen: BTreeSet<_> = jobs.iter().flatten().map(|held| held.name()).collect();
        let is_chosen = |held: &Allocation| chosen.contains(held.name());
        if let Some(exact) = spare_largest_first(search, worker, &is_chosen, budget) {
            return Some(exact);
        }
    }

    Some(greedy)
}

/// Makes room on one worker greedily, among the holders that `may_end`.
fn spare_largest_first<'a>(
    search: QueueSearch<'a>,
    worker: &'a Worker,
    may_end: &dyn Fn(&Allocation) -> bool,
    budget: &mut Budget,
) -> Option<Choice<'a>> {
    let state = search.state;
    let names = |_, _: &mut _| -> Names<'a> { Box::new(std::iter::once(&worker.name)) };
    let clearance =
        search.clear(names, may_end, |held| Loss::of_holder(state, held).gpus, budget)?;
    let loss = Loss::of_jobs(state, &gangs(clearance.holders.clone()));
    Some(Choice { loss, clearance })
}

/// The jobs that hold GPUs of the worker and may end, youngest first.
fn jobs_on_gpus<'a>(
    state: &'a State,
    worker: &Worker,
    may_end: &dyn Fn(&Allocation) -> bool,
) -> Vec<Job<'a>> {
    let names = worker.gpus.iter().flat_map(|gpu| gpu.holders.keys()).sorted().dedup();
    let holders = names.filter_map(|name| state.allocation(name)).filter(|held| may_end(held));
    gangs(holders.sorted_by_key(|held| held.grant.token).rev().collect())
}

/// The subsets of `jobs` that could free enough GPUs at a loss below `limit`, cheapest first.
fn cheaper_subsets<'a>(
    search: QueueSearch<'a>,
    worker: &Worker,
    jobs: Vec<Job<'a>>,
    limit: Loss,
) -> impl Iterator<Item = Vec<Job<'a>>> {
    let wanted = search.claims[0].gpus.as_ref().map_or(0, |gpus| gpus.which.count());
    let with_room = worker.gpus.iter().filter(|gpu| worker.has_room_on(gpu)).count();
    let could_suffice = |jobs: &Vec<Job<'a>>| {
        with_room + jobs.iter().flatten().map(|held| held.gpus.len()).sum::<usize>() >= wanted
    };
    let loss = |jobs: &Vec<Job<'a>>| Loss::of_jobs(search.state, jobs);

    let subsets = jobs.into_iter().powerset().filter(could_suffice);
    subsets.filter(|jobs| loss(jobs) < limit).sorted_by_key(loss)
}
