//! Stores the vacancies, and decides which allocations leave one (see `rules/restarts.rs`).

use std::borrow::Cow;
use std::cmp::Reverse;
use std::sync::Arc;

use itertools::Itertools as _;
use smallvec::SmallVec;

use super::State;
use super::worker::{Worker, WorkerPhase};
use crate::limits::FAILED_STARTS_TIMEOUT_MS;
use crate::values::allocation::{Allocation, HeldGpu};
use crate::values::claim::Claim;
use crate::values::names::{InstanceName, Millis, WorkerName};
use crate::values::owner::Owner;
use crate::values::ranks::name_of_rank;
use crate::values::request::Request;
use crate::values::vacancy::{OwnedSlot, Vacancy};

/// Most outgoing allocations of a slot that a grant examines. A slot normally has at most one.
const OUTGOING_EXAMINED_MAX: usize = 16;

impl State {
    /// The vacancies, ordered by owner and slot.
    pub fn vacancies(&self) -> impl Iterator<Item = &Arc<Vacancy>> {
        self.vacancies.values()
    }

    /// The allocations whose places are kept, or will be kept after their end. Their slots start
    /// with `prefix`.
    pub fn kept_places<'a>(&'a self, prefix: &'a str) -> impl Iterator<Item = &'a Arc<Allocation>> {
        use std::ops::Bound::{Included, Unbounded};
        let names = self.indexes.vacancies_named.range::<_, str>((Included(prefix), Unbounded));
        let slots = names.take_while(move |(name, _)| name.starts_with(prefix));
        let ended = slots.flat_map(|(_, slots)| slots).map(|slot| &self.vacancies[slot].ended);

        let outgoing = self.allocations_named(prefix, None);
        let outgoing = outgoing.filter(|held| held.is_leaving() && self.keeps_place(held));
        ended.chain(outgoing)
    }

    /// Like [`State::kept_places`], for one slot.
    pub(crate) fn places_kept_for<'a>(
        &'a self,
        slot: &'a InstanceName,
    ) -> impl Iterator<Item = &'a Arc<Allocation>> {
        let ended = self.vacancies_named(slot).filter(move |vacancy| vacancy.slot() == slot);
        let outgoing = self.leaving_from(slot).filter(|held| self.keeps_place(held));
        ended.map(|vacancy| &vacancy.ended).chain(outgoing)
    }

    /// The ranks of the server that a guaranteed request replaces, each until it has ended. A rank
    /// on a dead machine may never end, so the request does not wait for it.
    pub(crate) fn replaced_by(&self, request: &Request) -> SmallVec<&Arc<Allocation>, 1> {
        let Some(guarantee) = request.guarantee() else { return SmallVec::new() };
        let nodes = request.extensions.replaced_ranks.unwrap_or(1);
        let names = (0..nodes).filter_map(|number| name_of_rank(&guarantee.replaces, number));

        // A later allocation can have the same name.
        let named = names.filter_map(|name| self.allocation(&name));
        let old = named.filter(|held| held.grant.gang < request.arrived);
        old.filter(|held| nodes == 1 || !held.is_out_of_contact()).collect()
    }

    pub(crate) fn vacancies_on<'a>(
        &'a self,
        worker: &WorkerName,
    ) -> impl Iterator<Item = &'a Arc<Vacancy>> + use<'a> {
        let slots = self.indexes.vacancies_on.get(worker).into_iter().flatten();
        slots.map(|slot| &self.vacancies[slot])
    }

    /// The vacancies that have this name among their [names](Vacancy::names).
    pub(crate) fn vacancies_named<'a>(
        &'a self,
        name: &InstanceName,
    ) -> impl Iterator<Item = &'a Arc<Vacancy>> + use<'a> {
        let slots = self.indexes.vacancies_named.get(name.as_str()).into_iter().flatten();
        slots.map(|slot| &self.vacancies[slot])
    }

    /// The allocations, and the waiting claims and vacancies that can become ones.
    pub(crate) fn committed_allocation_count(&self) -> usize {
        self.allocation_count() + self.queue.claim_count() + self.vacancies.len()
    }

    /// Adds a vacancy for a slot that has none.
    pub(crate) fn put_vacancy(&mut self, vacancy: Arc<Vacancy>) {
        self.indexes.add_vacancy(&vacancy);
        self.vacancies.insert(vacancy.key(), vacancy);
    }

    pub(crate) fn take_vacancy(&mut self, slot: &OwnedSlot) -> Option<Arc<Vacancy>> {
        let vacancy = self.vacancies.remove(slot)?;
        self.indexes.remove_vacancy(&vacancy);
        Some(vacancy)
    }

    /// Whether the slot of the allocation would keep its place if the allocation ended now.
    pub(crate) fn keeps_place(&self, held: &Allocation) -> bool {
        held.is_restartable() && self.has_right_to_restart(held) && self.is_in_service(held)
    }

    /// Whether the next allocation of this server may go before the queue.
    pub(crate) fn has_right_to_restart(&self, held: &Allocation) -> bool {
        let now = self.clock.now;
        !held.has_borrowed_place()
            && !self.faces_idle_stop(held)
            && self.remaining(held) != Some(Millis(0))
            && now.since(held.down_since(now)) < Millis(FAILED_STARTS_TIMEOUT_MS)
    }

    /// Whether the worker and the GPUs of the allocation could be granted to its slot again.
    pub(crate) fn is_in_service(&self, held: &Allocation) -> bool {
        self.worker(&held.worker).is_some_and(|worker| worker.has_in_service(&held.gpus))
            && !self.is_beyond_quota(held)
    }

    /// Whether the holder was warned about its idle GPUs, and can be stopped for that. The leader
    /// measures idleness for each allocation, so a restart would evade the stop.
    fn faces_idle_stop(&self, held: &Allocation) -> bool {
        held.notice.is_some()
            && self.quota_for(&held.owner, held.grant.by.as_deref()).max_idle.is_some()
    }

    /// Whether the allocation is expected to end soon, and no restart can take its place.
    pub(crate) fn is_leaving_for_good(&self, held: &Allocation) -> bool {
        held.is_leaving() && !held.is_restartable()
    }

    /// Finds an allocation of the slot that is about to end, and would keep its place.
    pub(crate) fn outgoing(&self, (owner, slot): &OwnedSlot) -> Option<&Arc<Allocation>> {
        let own = self.leaving_from(slot).filter(|held| held.owner == *owner);
        own.take(OUTGOING_EXAMINED_MAX).find(|held| self.keeps_place(held))
    }

    /// The restartable allocations of a slot that are expected to end soon.
    fn leaving_from<'a>(
        &'a self,
        slot: &InstanceName,
    ) -> impl Iterator<Item = &'a Arc<Allocation>> + use<'a> {
        let slot = slot.clone();
        let entries = self.indexes.outgoing.range((slot.clone(), InstanceName::lowest())..);
        entries.take_while(move |(of, _)| *of == slot).filter_map(|(_, name)| self.allocation(name))
    }

    /// The time limit that claims get: the requested one, and for GPUs at most that of the quota.
    pub(crate) fn allowed_time(
        &self,
        owner: &Owner,
        by: Option<&str>,
        requested: Option<Millis>,
        has_gpus: bool,
    ) -> Option<Millis> {
        let most = if has_gpus { self.quota_for(owner, by).max_time } else { None };
        requested.into_iter().chain(most).min()
    }

    /// Converts the time of a claim into one that counts from the start of `old`'s limit.
    ///
    /// Only an adoption needs that, because it requests the time that its program has left. If 9 h
    /// of 24 h have passed, it requests 15 h, which become 24 h again. It cannot extend the limit.
    pub(crate) fn total_time(&self, claim: &Claim, old: &Allocation, time: Millis) -> Millis {
        let Some(limit) = old.limit.filter(|_| claim.adopt.is_some()) else { return time };
        let used = self.clock.now.since(limit.starts);
        Millis(used.0 + time.0).min(limit.time.max(time))
    }

    /// Whether a claim with this time limit is a restart of `old`. It is a new arrival if the slot
    /// has already used that time.
    pub(crate) fn has_time_left(&self, old: &Allocation, time: Option<Millis>) -> bool {
        let limit = time.and_then(|time| old.continued_limit(time));
        limit.is_none_or(|limit| self.clock.now < limit.ends())
    }

    /// Like [`State::has_time_left`], for a waiting request.
    pub(crate) fn can_continue(&self, request: &Request, old: &Allocation) -> bool {
        let by = request.requested_by.as_deref();
        let time = self.allowed_time(&request.owner, by, request.time, request.wants_gpus());
        self.has_time_left(old, time)
    }

    /// The request of the same owner that waits for the slot of a vacancy.
    pub(crate) fn request_for(&self, vacancy: &Vacancy) -> Option<&Arc<Request>> {
        self.queue.for_slot(vacancy.slot()).filter(|request| request.owner == vacancy.ended.owner)
    }

    /// Whether the request is the restart that the vacancy is kept for.
    pub(crate) fn is_kept_for(&self, vacancy: &Vacancy, request: &Request) -> bool {
        self.request_for(vacancy).is_some_and(|own| own.arrived == request.arrived)
            && self.can_continue(request, &vacancy.ended)
    }

    /// The vacancies that are kept for a waiting request.
    pub(crate) fn vacancies_for<'a>(
        &'a self,
        request: &'a Request,
    ) -> impl Iterator<Item = &'a Arc<Vacancy>> {
        let own = |slot: &InstanceName| self.vacancies.get(&(request.owner.clone(), slot.clone()));
        request.slots().filter_map(own).filter(move |vacancy| self.is_kept_for(vacancy, request))
    }

    /// The table as the quota of a waiting request sees it: its grant ends its vacancies.
    pub(crate) fn without_vacancies_for(&self, request: &Request) -> Cow<'_, State> {
        let mut rest = Cow::Borrowed(self);
        for vacancy in self.vacancies_for(request) {
            rest.to_mut().take_vacancy(&vacancy.key());
        }
        rest
    }

    /// Whether a waiting restart may take the vacancy of a later one. Otherwise two slots that each
    /// need the other's place would both stay down.
    pub(crate) fn yields_to(&self, vacancy: &Vacancy, restart: &Request) -> bool {
        let is_later = |other: &Arc<Request>| {
            self.queue.restart_order(restart) < self.queue.restart_order(other)
        };
        vacancy.is_prolonged(self.clock.now)
            && self.request_for(vacancy).is_some_and(is_later)
            && (restart.owner != vacancy.ended.owner || self.can_continue(restart, &vacancy.ended))
    }

    /// The vacancies that this version of a worker cannot provide. If it has room for only some,
    /// those of the highest priority stay.
    pub(crate) fn displaced_vacancies(&self, worker: &Worker) -> Vec<Arc<Vacancy>> {
        self.displaced_among(worker, |_| false)
    }

    /// Like [`State::displaced_vacancies`], but those for which `goes_first` holds are the first to
    /// lose their room.
    pub(crate) fn displaced_among(
        &self,
        worker: &Worker,
        goes_first: impl Fn(&Vacancy) -> bool,
    ) -> Vec<Arc<Vacancy>> {
        let has_lent = self.vacancies_on(&worker.name).any(|vacancy| self.is_lent(vacancy));
        let mut after_preemption = has_lent.then(|| self.without_preemptible(worker));
        let mut rest = worker.clone();

        self.vacancies_on(&worker.name)
            .sorted_by_cached_key(|vacancy| (goes_first(vacancy), Reverse(vacancy.ended.priority)))
            .filter(|vacancy| {
                let Allocation { claim, gpus, .. } = &*vacancy.ended;
                let has_room = worker.has_in_service(gpus)
                    && (self.is_lent(vacancy) || rest.withhold_all(claim, gpus))
                    && after_preemption.as_mut().is_none_or(|later| later.withhold_all(claim, gpus));
                !has_room
            })
            .cloned()
            .collect()
    }

    fn without_preemptible(&self, worker: &Worker) -> Worker {
        let mut later = worker.clone();
        let holders = worker.allocations.keys().filter_map(|name| self.allocation(name));
        for held in holders.filter(|held| held.grant.preemptible) {
            later.free(held, None);
        }
        later
    }
}

impl Worker {
    /// Whether the worker is ready, and still has these GPUs without a quarantine.
    fn has_in_service(&self, gpus: &[HeldGpu]) -> bool {
        let is_in_service = |held: &HeldGpu| {
            self.spec.gpus.iter().any(|gpu| gpu.index == held.index && gpu.uuid == held.uuid)
                && self.gpu_quarantine(held.index).is_none()
        };
        self.phase == WorkerPhase::Ready && gpus.iter().all(is_in_service)
    }
}
