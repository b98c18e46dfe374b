//! Places the claims of a restart in the vacancies of their slots (see `rules/restarts.rs`), and a
//! successor in its reservation (see `rules/queue/successors.rs`).

use std::collections::{BTreeMap, BTreeSet};
use std::slice;
use std::sync::Arc;

use itertools::Itertools as _;

use super::budget::{Budget, COPY_STEPS};
use super::claimant::{QueueSearch, Rank};
use super::worker_search::fits;
use crate::state::worker::{Worker, WorkerPhase};
use crate::values::allocation::HeldGpu;
use crate::values::claim::Claim;
use crate::values::counted_resources::Counted;
use crate::values::place::Place;
use crate::values::quota::Limit;
use crate::values::request::OrderKey;
use crate::values::vacancy::{Vacancy, covers};

impl QueueSearch<'_> {
    /// Finds a place for each claim within its vacancy, or for a single one within its fallback.
    /// `own` has the vacancies in the order of the claims, and the table must be without them.
    pub(crate) fn fit_as_restart(
        self,
        own: &[Arc<Vacancy>],
        budget: &mut Budget,
    ) -> Option<Vec<Place>> {
        if self.exceeds_quota(own) {
            return None;
        }
        self.fit_in_vacancies(own, budget).or_else(|| self.fit_in_fallback(own, budget))
    }

    fn fit_in_fallback(self, own: &[Arc<Vacancy>], budget: &mut Budget) -> Option<Vec<Place>> {
        let ([claim], [vacancy]) = (self.claims, own) else { return None };
        let fallback = vacancy.ended.fallback()?;
        // The place was kept at the priority of the server, and a lower one does not lose it.
        let search = QueueSearch { rank: Rank::Priority(vacancy.ended.priority), ..self };
        let places = search.fit_in_reservation(slice::from_ref(&fallback.place), budget)?;
        covers((&fallback.claim, &fallback.place.gpus), (claim, &places[0].gpus)).then_some(places)
    }

    fn fit_in_vacancies(self, own: &[Arc<Vacancy>], budget: &mut Budget) -> Option<Vec<Place>> {
        let distinct = self.claims.iter().zip(own).filter(|(claim, _)| claim.distinct_worker);
        let workers = distinct.map(|(_, vacancy)| &vacancy.ended.worker);
        if workers.sorted().tuple_windows().any(|(one, next)| one == next) {
            return None;
        }

        let mut views = BTreeMap::new();
        let mut places = Vec::<Place>::new();
        for (claim, vacancy) in self.claims.iter().zip(own) {
            let worker = self.state.worker(&vacancy.ended.worker)?;
            let view =
                views.entry(&worker.name).or_insert_with(|| self.restart_view(worker, own, budget));
            self.withhold_ports_on_rivals(view, claim, &places);

            let confined = confine(claim, &vacancy.ended.gpus, worker)?;
            let fit = fits(view, &confined, budget).ok()?.choose(self.state, budget);
            let place = fit.take_from(view, claim);
            if !vacancy.covers(claim, &place.gpus) {
                return None;
            }
            places.push(place);
        }
        Some(places)
    }

    /// Finds a place for each rank of one server on the worker and the GPUs that are guaranteed to
    /// it. A reserved port may have been quarantined since, so a rank can get others.
    pub(crate) fn fit_in_reservation(
        self,
        reserved: &[Place],
        budget: &mut Budget,
    ) -> Option<Vec<Place>> {
        let Rank::Priority(priority) = self.rank else { return None };
        if reserved.is_empty() {
            return None;
        }

        let mut places = Vec::<Place>::new();
        let ranks = self.claims.iter().take(self.claims[0].nodes() as usize);
        for (claim, reserved) in ranks.zip(reserved) {
            let worker = self.state.worker(&reserved.worker)?;
            if worker.phase != WorkerPhase::Ready {
                return None;
            }

            let ports = reserved.ports.iter().map(|port| port.number).collect();
            let mut view = self.view_as_first(worker, priority, &ports, budget);
            self.withhold_ports_on_rivals(&mut view, claim, &places);
            let confined = confine(claim, &reserved.gpus, worker)?;
            let fit = fits(&view, &confined, budget).ok()?.choose(self.state, budget);
            places.push(fit.take_from(&mut view, claim));
        }
        Some(places)
    }

    /// Keeps a claim from the ports that earlier claims of its gang have at the same address.
    fn withhold_ports_on_rivals(self, view: &mut Worker, claim: &Claim, earlier: &[Place]) {
        let name = view.name.clone();
        let on_rivals = earlier.iter().filter(|at| self.state.are_rivals(&name, &at.worker));
        for port in on_rivals.flat_map(|at| &at.ports) {
            view.take_port(&claim.name, port.number);
        }
    }

    /// Whether the claims have more ports than before, and too many for the quota. Their other
    /// resources cannot grow, and a quota that was lowered takes nothing from a running server.
    fn exceeds_quota(self, own: &[Arc<Vacancy>]) -> bool {
        let before: u64 = own.iter().map(|vacancy| vacancy.ended.claim.port_count()).sum();
        let wanted: u64 = self.claims.iter().map(|claim| claim.port_count()).sum();
        let excesses = || self.state.excesses(self.owner, self.claims, self.order_key);
        wanted > before && excesses().iter().any(|excess| excess.limit == Limit::Ports)
    }

    /// The worker as a restart sees it. Other vacancies do not matter, because a worker has room
    /// for all of them.
    fn restart_view(self, worker: &Worker, own: &[Arc<Vacancy>], budget: &mut Budget) -> Worker {
        let ended = own.iter().map(|vacancy| &vacancy.ended);
        let ended = ended.filter(|ended| ended.worker == worker.name).collect_vec();
        let priority = ended.iter().map(|ended| ended.priority).min().unwrap_or_default();
        let ports = ended.iter().flat_map(|ended| &ended.ports).map(|port| port.number).collect();
        QueueSearch { rank: Rank::AboveAll, ..self }.view_as_first(worker, priority, &ports, budget)
    }

    /// The worker on which only reservations of a higher priority withhold GPUs, CPUs and memory. A
    /// reserved port is available only if it is among `own_ports`.
    fn view_as_first(
        self,
        worker: &Worker,
        priority: i32,
        own_ports: &BTreeSet<u16>,
        budget: &mut Budget,
    ) -> Worker {
        budget.spend(COPY_STEPS);
        let first = QueueSearch { order_key: OrderKey::first_of(priority), time: None, ..self };
        let mut view = first.view(worker, budget).into_owned();

        for number in self.state.ports_of_reservations(&worker.name) {
            budget.add_overhead(1);
            if !own_ports.contains(&number) {
                view.take_port(&self.claims[0].name, number);
            }
        }

        // Claims with GPUs may have overcommitted the CPUs while the server ran.
        if self.claims.iter().all(|claim| claim.gpus.is_none()) {
            view.held.with_gpus[Counted::Cpus as usize] = 0;
        }
        view
    }
}

/// Returns a copy of the claim that excludes all other GPUs of the worker. `None` if the claim does
/// not accept the worker.
fn confine(claim: &Claim, gpus: &[HeldGpu], worker: &Worker) -> Option<Claim> {
    if !claim.placement.accepts(worker) || claim.excludes_worker(worker) {
        return None;
    }

    let mut confined = claim.clone();
    for gpu in &worker.gpus {
        if gpus.iter().all(|held| held.index != gpu.index) {
            confined.exclusions.entry(worker.name.clone()).or_default().insert(gpu.index);
        }
    }
    Some(confined)
}
