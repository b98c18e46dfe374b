//! Schedules the scans of the queue, and finds the next head of each.

use itertools::Itertools as _;

use super::ResourceKind;
use super::scans::Scan;
use crate::levels::ROLLOUTS_LEVEL;
use crate::state::State;
use crate::state::servers::is_same_service;
use crate::state::worker::{Worker, WorkerPhase};
use crate::values::allocation::Allocation;
use crate::values::names::WorkerName;
use crate::values::owner::Owner;
use crate::values::quota::Limit;
use crate::values::request::{OrderKey, Request, Status};

impl State {
    /// Whether [`Command::Dispatch`](crate::Command) has work to do.
    pub fn needs_dispatch(&self) -> bool {
        !self.queue.scans.cursors.is_empty()
    }

    /// The next head of a scan: the first one at or after the cursor.
    pub(crate) fn next_head(&self, scan: &Scan, cursor: OrderKey) -> Option<OrderKey> {
        let queue = &self.queue;
        let (name, with_gpus) = match scan {
            Scan::Head(arrived) => {
                return Some(queue.requests.get(arrived)?.0.order_key())
                    .filter(|order_key| queue.heads.contains(order_key));
            }
            Scan::Owner(owner) => return queue.reserved_by.first_from(owner, cursor),
            Scan::Servers(owner) => return queue.blocked_by_servers.first_from(owner, cursor),
            Scan::All => return queue.heads.get_next(&cursor).copied(),
            Scan::Restart(_) => return None,
            Scan::ReservationEnded(name) => (name, true),
            Scan::WorkerChanged(name) => {
                (name, self.worker(name).is_some_and(|w| self.may_grant_gpus(w)))
            }
        };

        let for_gpus =
            with_gpus.then(|| self.next_first_of_shape(name, ResourceKind::Gpus, cursor)).flatten();
        let for_others = self.next_first_of_shape(name, ResourceKind::Others, cursor);
        [for_gpus, for_others, queue.reserved_on.first_from(name, cursor)]
            .into_iter()
            .flatten()
            .min()
    }

    /// The next head from the cursor on that is the first of its shape, and that names this worker
    /// or has a selector.
    fn next_first_of_shape(
        &self,
        worker: &WorkerName,
        kind: ResourceKind,
        cursor: OrderKey,
    ) -> Option<OrderKey> {
        let named_workers = [Some(worker.clone()), None].into_iter();
        named_workers
            .filter_map(|named| self.queue.first_of_shape.first_from(&(kind, named), cursor))
            .min()
    }

    fn may_grant_gpus(&self, worker: &Worker) -> bool {
        worker.gpus.iter().any(|gpu| worker.has_room_on(gpu))
            || self.indexes.preemptible_on.contains_key(&worker.name)
    }

    /// Whether a pending scan may still give this kind of resource of the worker to a head that
    /// comes before `order_key`.
    pub(crate) fn is_promised(
        &self,
        worker: &WorkerName,
        kind: ResourceKind,
        order_key: OrderKey,
    ) -> bool {
        let scans = [Scan::WorkerChanged, Scan::ReservationEnded].map(|scan| scan(worker.clone()));
        let mut cursors = scans.iter().filter_map(|scan| self.queue.scans.cursors.get(scan));
        cursors.any(|cursor| {
            self.next_first_of_shape(worker, kind, *cursor).is_some_and(|head| head < order_key)
        })
    }

    pub(crate) fn schedule_all(&mut self) {
        if !self.queue.is_empty() {
            self.queue.scans.schedule(Scan::All, OrderKey::default());
        }
    }

    /// Schedules all heads if a quota may count another size for their whole GPUs now.
    pub(crate) fn schedule_for_gpus(&mut self, old: Option<&Worker>, new: Option<&Worker>) {
        let [old, new] =
            [old, new].map(|worker| worker.map_or(&[][..], |worker| &worker.spec.gpus));
        if !self.queue.is_empty() && old != new && self.quotas != Default::default() {
            self.schedule_all();
        }
    }

    pub(crate) fn schedule_worker_scan(&mut self, worker: &WorkerName) {
        let scan = Scan::WorkerChanged(worker.clone());
        if let Some(first) = self.next_head(&scan, OrderKey::default()) {
            self.queue.scans.schedule(scan, first);
        }
        self.schedule_restarts_on(worker);
    }

    /// Schedules the requests that wait for the slots of the worker's vacancies and fallbacks.
    pub(crate) fn schedule_restarts_on(&mut self, worker: &WorkerName) {
        let ended = self.vacancies_on(worker).map(|vacancy| &*vacancy.ended);
        let servers = ended.chain(self.fallbacks_on(worker).map(|(server, _)| server));
        let restarts = servers.filter_map(|server| {
            let request = self.queue.for_slot(server.claim.slot.as_ref()?)?;
            (request.owner == server.owner).then_some((request.arrived, server.priority))
        });
        for (arrived, priority) in restarts.collect::<Vec<_>>() {
            self.queue.scans.schedule(Scan::Restart(arrived), OrderKey::first_of(priority));
        }
    }

    /// Schedules a request if a vacancy is kept for it.
    pub(crate) fn schedule_restart(&mut self, request: &Request) {
        let priority = self.vacancies_for(request).map(|vacancy| vacancy.ended.priority).max();
        if let Some(priority) = priority {
            self.queue.scans.schedule(Scan::Restart(request.arrived), OrderKey::first_of(priority));
        }
    }

    /// Like [`State::schedule_quota`], after the quota has begun or ceased to count `held`.
    pub(crate) fn schedule_quota_after(&mut self, held: &Allocation) {
        self.schedule_quota(&held.owner);
        if held.is_reconciled() {
            self.schedule_blocked(&held.owner, OrderKey::default());
        }
    }

    /// Schedules the replacements of all servers on a lost worker, after one of them has lost its
    /// `run`. A shared GPU leaves the quota only once all its servers are out of contact.
    pub(crate) fn schedule_replacements_on(&mut self, name: &WorkerName) {
        let Some(worker) = self.worker(name).filter(|_| self.feature_level >= ROLLOUTS_LEVEL)
        else {
            return;
        };
        let slots = self.allocations_on(worker, None).filter_map(|held| held.claim.slot.as_ref());
        let requests = slots.filter_map(|slot| self.queue.for_slot(slot));
        let heads = requests.filter(|request| self.queue.is_head(request));
        for order_key in heads.map(|head| head.order_key()).collect_vec() {
            self.queue.scans.schedule_head(order_key);
        }
    }

    /// Schedules the `BlockedByServers` heads from which `head` keeps quota. Call it before `head`
    /// changes or leaves, because a share may then join a GPU of its owner.
    pub(crate) fn schedule_blocked_behind(&mut self, head: &Request) {
        let from = match head.status {
            Status::OverQuota(Some(_)) | Status::Reserved(_) => head.order_key(),
            Status::Guaranteed(_) => OrderKey::default(),
            _ => return,
        };
        self.schedule_blocked(&head.owner, from);
    }

    fn schedule_blocked(&mut self, owner: &Owner, from: OrderKey) {
        if let Some(first) = self.queue.blocked_by_servers.first_from(owner, from) {
            self.queue.scans.schedule(Scan::Servers(owner.clone()), first);
        }
    }

    /// Schedules the heads that may have become over quota, or within it, after a change of the
    /// owner's usage or reservations. Of the heads that are over a limit, only the first is
    /// scheduled: if it proceeds, this is called again.
    pub(crate) fn schedule_quota(&mut self, owner: &Owner) {
        if !self.is_limited(owner) {
            return;
        }
        for limit in Limit::ALL {
            if let Some(head) = self.queue.over_quota.first(&(owner.clone(), limit)) {
                self.queue.scans.schedule_head(head);
            }
        }
        if let Some(first) = self.queue.reserved_by.first(owner) {
            self.queue.scans.schedule(Scan::Owner(owner.clone()), first);
        }
    }

    /// Servers that share a GPU may move at an exact quota once their worker drains. So this
    /// schedules the heads that the quotas of their owners block.
    pub(crate) fn schedule_quotas_of_draining(&mut self, worker: &Worker) {
        if self.feature_level < ROLLOUTS_LEVEL || worker.phase != WorkerPhase::Draining {
            return;
        }
        let servers = self.allocations_on(worker, None).filter(|held| held.is_reconciled());
        for held in servers.cloned().collect_vec() {
            self.schedule_quota_after(&held);
        }
    }

    /// A new fallback opens its place to the other requests of the service. A scan of the worker
    /// would miss them behind an equal request of another owner.
    pub(crate) fn schedule_users_of_fallback(&mut self, server: &Allocation) {
        let Some(fallback) = server.fallback() else { return };
        let heads = [None, Some(fallback.place.worker.clone())]
            .into_iter()
            .flat_map(|named| self.queue.heads_by_owner.values((server.owner.clone(), named)))
            .map(|arrived| self.queue.get(arrived))
            .filter(|head| is_same_service(&head.claims[0], &server.claim));
        for order_key in heads.map(|head| head.order_key()).collect_vec() {
            self.queue.scans.schedule_head(order_key);
        }
    }
}
