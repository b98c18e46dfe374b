//! Decides who may use a [kept place](crate::state::kept_places), and shows a worker as a claimant
//! sees it. A *claimant* is a new or a waiting request that searches for a place.
//!
//! # Example
//!
//! A worker has three idle GPUs. GPU 0 is the vacancy of the slot `web`, and `big` has a soft
//! reservation of GPUs 1 and 2. Both have the priority 0.
//!
//! ```text
//! claimant                         GPU 0      GPUs 1 and 2
//! a later job                      Denied     Denied
//! a preemptible job                Denied     Borrows
//! a job of priority 1              Outranks   Outranks
//! a later request for slot `web`   Own        Denied
//! ```
//!
//! [`QueueSearch::access_to`] decides this. In the [view](QueueSearch::view) of a claimant, the
//! places that it is denied are held, so the ordinary placement avoids them.
//!
//! Two kinds of claimants prepare their search. A new request takes its own vacancies out of the
//! table (`rules/restarts.rs`). A restart or a successor searches its own place as the first of its
//! priority (`restart.rs`).

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::sync::Arc;

use portwarden_planted::{self as planted, Bug};

use super::backfill::EXAMINE_HOLDER_STEPS;
use super::budget::{Budget, COPY_STEPS, LOOKUP_STEPS, PORT_STEPS, holding_steps};
use crate::state::State;
use crate::state::kept_places::{KeptPlace, Part};
use crate::state::servers::is_same_service;
use crate::state::worker::Worker;
use crate::values::allocation::Allocation;
use crate::values::claim::Claim;
use crate::values::counted_resources::Counted;
use crate::values::names::{InstanceName, Millis, WorkerName};
use crate::values::owner::Owner;
use crate::values::request::{OrderKey, Request, RequestOptions};
use crate::values::vacancy::Vacancy;

/// A claimant's search for the places of its claims. `queue_search.rs` has the algorithms.
#[derive(Clone, Copy)]
pub(crate) struct QueueSearch<'a> {
    pub state: &'a State,
    pub claims: &'a [Arc<Claim>],
    pub owner: &'a Owner,
    /// The position among reservations.
    pub order_key: OrderKey,
    /// The position among vacancies and fallbacks.
    pub rank: Rank,
    /// The time limit, with which the claims may backfill.
    pub time: Option<Millis>,
    pub claimant: Claimant<'a>,
}

/// A claimant may take the vacancies and fallbacks of lower ranks.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Rank {
    /// It outranks no vacancy, because the restart would have to wait for its end.
    Preemptible,
    Priority(i32),
    AboveAll,
}

impl Rank {
    pub fn of(options: RequestOptions) -> Rank {
        if options.preemptible { Rank::Preemptible } else { Rank::Priority(options.priority) }
    }
}

#[derive(Clone, Copy)]
pub(crate) enum Claimant<'a> {
    /// The request is not in the queue. It searches in a table without its own vacancies.
    New,
    Waiting(&'a Request),
    /// A waiting restart that fits nowhere without the vacancies of later ones.
    BlockedRestart(&'a Request),
}

/// The reason why a claimant may use a kept place, if it may.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Access {
    /// The vacancy or the fallback is kept for the claimant.
    Own,
    /// The place is kept for a later restart, which [yields](State::yields_to) to the claimant.
    Yielded,
    /// No one goes before the claimant, so it takes the place. This covers its own reservation.
    Outranks,
    /// The claimant will end, or be preempted, when the place is needed.
    Borrows,
    Denied,
}

impl<'a> QueueSearch<'a> {
    pub(crate) fn of(state: &'a State, request: &'a Request) -> Self {
        QueueSearch {
            state,
            claims: &request.claims,
            owner: &request.owner,
            order_key: request.order_key(),
            rank: Rank::of(request.options()),
            time: request.time,
            claimant: Claimant::Waiting(request),
        }
    }

    /// Decides whether the claimant may use a kept place.
    pub(crate) fn access_to(self, kept: KeptPlace<'_>, budget: &mut Budget) -> Access {
        match kept {
            KeptPlace::Vacancy(vacancy) => self.access_to_vacancy(vacancy),
            KeptPlace::Fallback(server, _) => {
                if self.is_of_service(server) {
                    Access::Own
                } else if self.rank == Rank::Preemptible {
                    Access::Borrows
                } else if self.rank > Rank::Priority(server.priority)
                    || self.order_key <= OrderKey::first_of(server.priority)
                {
                    Access::Outranks
                } else {
                    Access::Denied
                }
            }
            KeptPlace::Reservation(head) => {
                if self.order_key <= head.order_key() || self.is_ignored_by_planted_bug(head) {
                    Access::Outranks
                } else if self.may_borrow_from(head, budget) {
                    Access::Borrows
                } else {
                    Access::Denied
                }
            }
        }
    }

    pub(super) fn access_to_vacancy(self, vacancy: &Vacancy) -> Access {
        let state = self.state;
        match self.claimant {
            Claimant::Waiting(request) | Claimant::BlockedRestart(request)
                if state.is_kept_for(vacancy, request) =>
            {
                Access::Own
            }
            Claimant::BlockedRestart(request) if state.yields_to(vacancy, request) => {
                Access::Yielded
            }
            _ if *self.owner == vacancy.ended.owner
                && self.claims.iter().any(|claim| state.is_left_to(vacancy, claim)) =>
            {
                Access::Own
            }
            _ if self.rank == Rank::Preemptible && state.is_lent(vacancy) => Access::Borrows,
            _ if self.rank > Rank::Priority(vacancy.ended.priority) => Access::Outranks,
            _ => Access::Denied,
        }
    }

    fn is_of_service(self, server: &Allocation) -> bool {
        *self.owner == server.owner
            && self.claims.iter().any(|claim| is_same_service(claim, &server.claim))
    }

    /// Whether an earlier head lends its reserved resources to the claimant. That can depend on all
    /// holders of its workers, so the budget caches the conditions.
    fn may_borrow_from(self, head: &Request, budget: &mut Budget) -> bool {
        let QueueSearch { state, order_key, time, .. } = self;
        budget.add_overhead(LOOKUP_STEPS);
        if head.has_hard_reservation() {
            return false;
        }
        if order_key.preemptible {
            return true;
        }

        if !budget.loans.contains_key(&head.arrived) {
            budget.add_overhead(state.obstacle_steps(head));
        }
        let loan = budget.loans.entry(head.arrived).or_insert_with(|| state.loan_of(head));
        time.is_some_and(|time| time <= loan.backfill_window)
            || loan.binds_only_lower && order_key.priority_gap == head.order_key().priority_gap
    }

    fn is_ignored_by_planted_bug(self, head: &Request) -> bool {
        planted::is(Bug::ReservationIgnored)
            || planted::is(Bug::VictimsPlaceIsLent) && self.order_key.preemptible
            || planted::is(Bug::GuaranteeIgnored) && head.guarantee().is_some()
    }

    /// The kept places on this worker that the claimant must not use.
    pub(crate) fn denied_on(self, worker: &WorkerName, budget: &mut Budget) -> Vec<KeptPlace<'a>> {
        let all = self.state.kept_on(worker, Some(self.order_key));
        all.filter(|kept| self.access_to(*kept, budget) == Access::Denied).collect()
    }

    /// Those of the denied places that have a kind of resource which the claim needs. A refusal
    /// names the first one, so reservations come first, and among them those with an idle GPU.
    pub(crate) fn obstacles_on(
        self,
        name: &WorkerName,
        claim: &Claim,
        budget: &mut Budget,
    ) -> impl Iterator<Item = KeptPlace<'a>> + use<'a> {
        let mut denied = Vec::new();
        if let Some(worker) = self.state.worker(name) {
            let competes = |part: Part<'_>| {
                claim.gpus.is_some() && !part.gpus.is_empty()
                    || !claim.ports.is_empty() && !part.ports.is_empty()
                    || worker.competes(claim, part.claim)
            };
            let is_idle = |index| worker.gpus.iter().any(|gpu| gpu.index == index && gpu.is_idle());

            denied = self.denied_on(name, budget);
            denied.retain(|kept| kept.parts_on(name).any(competes));
            denied.sort_by_cached_key(|kept| {
                let mut gpus = kept.parts_on(name).flat_map(|part| part.gpus);
                let is_reservation = kept.head().is_some();
                (!is_reservation, is_reservation && !gpus.any(|gpu| is_idle(gpu.index)))
            });
        }
        denied.into_iter()
    }

    /// The worker as the claimant sees it: the closing ports that are kept for it are free, and the
    /// places that it is denied are held. So are the ports of the worker's rivals.
    pub fn view<'w>(self, worker: &'w Worker, budget: &mut Budget) -> Cow<'w, Worker> {
        self.view_until(worker, |_| false, budget)
    }

    /// Like [`QueueSearch::view`], but only to find out what fits now. If all claims need GPUs, it
    /// skips the remaining reservations once no GPU has room. Hundreds of passed-over heads can
    /// have reserved the same GPU, and each of them would otherwise examine all earlier ones.
    pub(super) fn view_to_fit<'w>(
        self,
        worker: &'w Worker,
        budget: &mut Budget,
    ) -> Cow<'w, Worker> {
        let may_skip = self.claims.iter().all(|claim| claim.gpus.is_some());
        let is_full = |view: &Worker| !view.gpus.iter().any(|gpu| view.has_room_on(gpu));
        self.view_until(worker, |view| may_skip && is_full(view), budget)
    }

    fn view_until<'w>(
        self,
        worker: &'w Worker,
        is_enough: impl Fn(&Worker) -> bool,
        budget: &mut Budget,
    ) -> Cow<'w, Worker> {
        // A preemptible request may use reserved ports. If it also had kept ones, it could starve
        // every head.
        let mut view = if self.order_key.preemptible {
            Cow::Borrowed(worker)
        } else {
            worker.with_kept_ports(self.claims, self.owner)
        };

        let cpus = Counted::Cpus as usize;
        let overcommitted = self.cpus_to_overcommit(worker, budget);
        if overcommitted > 0 {
            view.to_mut().held.with_gpus[cpus] -= overcommitted;
        }

        for number in self.state.ports_of_rivals(&worker.name) {
            budget.add_overhead(PORT_STEPS);
            view.to_mut().take_port(&InstanceName::lowest(), number);
        }
        for kept in self.state.kept_on(&worker.name, Some(self.order_key)) {
            if kept.head().is_some() && is_enough(&view) {
                break;
            }
            if self.access_to(kept, budget) == Access::Denied {
                count_withholding(kept, &worker.name, budget);
                view.to_mut().withhold(kept);
            }
        }

        // A head with GPUs never waits for the CPUs of claims without GPUs, so it keeps none from
        // them.
        if let Cow::Owned(view) = &mut view
            && self.claims.iter().all(|claim| claim.gpus.is_none())
        {
            view.held.with_gpus[cpus] = worker.held.with_gpus[cpus] - overcommitted;
        }
        view
    }

    /// The waiting request of this search, if it has CPUs but no GPUs.
    pub(super) fn head_without_gpus(self) -> Option<&'a Request> {
        if self.claims.iter().any(|claim| claim.gpus.is_some())
            || self.claims.iter().all(|claim| claim.cpus == 0)
        {
            return None;
        }
        self.state.queue.requests.get(&self.order_key.arrived).map(|(head, _)| &**head)
    }

    /// The CPUs that holders on this worker [have taken](State::has_taken_cpus_from) from the
    /// request's reservation.
    fn cpus_to_overcommit(self, worker: &Worker, budget: &mut Budget) -> u64 {
        let head = self.head_without_gpus();
        let Some(head) = head.filter(|head| head.reserved_on(&worker.name).next().is_some()) else {
            return 0;
        };

        let names: BTreeSet<_> = worker.gpus.iter().flat_map(|gpu| gpu.holders.keys()).collect();
        budget.add_overhead(EXAMINE_HOLDER_STEPS * names.len() as u64);
        let holders = names.into_iter().filter_map(|name| self.state.allocation(name));
        let takers = holders.filter(|held| self.state.has_taken_cpus_from(head, held));
        takers.map(|held| u64::from(held.claim.cpus)).sum()
    }
}

/// Counts the steps to withhold a kept place. Only reservations can make a search fail, because an
/// owner can leave any number of the others.
fn count_withholding(kept: KeptPlace<'_>, worker: &WorkerName, budget: &mut Budget) {
    for Part { ports, gpus, .. } in kept.parts_on(worker) {
        match kept {
            KeptPlace::Vacancy(_) | KeptPlace::Fallback(..) => {
                budget.add_overhead(holding_steps(ports, gpus))
            }
            KeptPlace::Reservation(_) => budget.spend(COPY_STEPS + ports.len() as u64),
        }
    }
}
