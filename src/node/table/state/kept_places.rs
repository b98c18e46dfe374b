//! Kept places: resources of a worker that the table keeps for somebody who does not hold them.
//!
//! | kind | kept for | until | rules |
//! |---|---|---|---|
//! | vacancy | the next server of a slot | its restart, or 30 s; up to 30 min if the restart waits | `rules/restarts.rs` |
//! | fallback | the rollback of a service | the new server is proven, or 30 min | `rules/fallbacks.rs` |
//! | soft reservation | a head of the queue | its grant | `rules/queue/reservation.rs` |
//! | hard reservation | a head that has preempted, a placeholder, or a successor | its grant | `rules/queue/preemption.rs`, `rules/queue/successors.rs` |
//!
//! A reservation has a place for each claim of its request, so it can span several workers.
//!
//! A worker does not list kept places among its holders, because no program uses them.
//! `placement/claimant.rs` decides who may use one, and marks the others as held on a copy of the
//! worker.

use std::sync::Arc;

use itertools::Either;

use super::State;
use super::fallbacks::Carrier;
use super::worker::Worker;
use crate::values::allocation::{Allocation, HeldGpu, HeldPort};
use crate::values::claim::Claim;
use crate::values::fallback::Fallback;
use crate::values::names::{InstanceName, WorkerName};
use crate::values::quota::Usage;
use crate::values::request::{OrderKey, Request};
use crate::values::vacancy::Vacancy;

/// A reference to the record that keeps a place.
#[derive(Clone, Copy)]
pub(crate) enum KeptPlace<'a> {
    Vacancy(&'a Arc<Vacancy>),
    /// The fallback of this server.
    Fallback(&'a Allocation, &'a Fallback),
    /// The [`Reservation`](crate::Reservation) of this head.
    Reservation(&'a Arc<Request>),
}

/// The resources that are kept for one claim. The claim has the counted ones.
pub(crate) struct Part<'a> {
    /// The slot or the waiting claim for which the resources are kept.
    pub name: &'a InstanceName,
    pub claim: &'a Claim,
    pub ports: &'a [HeldPort],
    pub gpus: &'a [HeldGpu],
}

impl<'a> KeptPlace<'a> {
    /// The place as messages show it, if it is kept for a slot.
    pub fn to_vacancy(self) -> Option<Arc<Vacancy>> {
        match self {
            KeptPlace::Vacancy(vacancy) => Some(vacancy.clone()),
            KeptPlace::Fallback(server, kept) => Some(Arc::new(Vacancy::of_fallback(server, kept))),
            KeptPlace::Reservation(_) => None,
        }
    }

    pub fn head(self) -> Option<&'a Arc<Request>> {
        if let KeptPlace::Reservation(head) = self { Some(head) } else { None }
    }

    /// The parts on one of the place's workers.
    pub fn parts_on(self, worker: &'a WorkerName) -> impl Iterator<Item = Part<'a>> {
        match self {
            KeptPlace::Vacancy(vacancy) => {
                let (claim, gpus) = (&vacancy.ended.claim, &vacancy.ended.gpus);
                Either::Left(std::iter::once(Part {
                    name: vacancy.slot(),
                    claim,
                    ports: &[],
                    gpus,
                }))
            }
            KeptPlace::Fallback(_, Fallback { claim, place, .. }) => {
                let name = claim.slot.as_ref().unwrap_or(&claim.name);
                Either::Left(std::iter::once(Part { name, claim, ports: &[], gpus: &place.gpus }))
            }
            KeptPlace::Reservation(head) => {
                Either::Right(head.reserved_on(worker).map(|(claim, place)| Part {
                    name: &claim.name,
                    claim,
                    ports: &place.ports,
                    gpus: &place.gpus,
                }))
            }
        }
    }
}

impl State {
    /// The allocation that stores a fallback. The carrier must come from the index.
    pub(crate) fn server_of(&self, carrier: &Carrier) -> &Arc<Allocation> {
        match carrier {
            Carrier::Server(name) => &self.allocations[name],
            Carrier::Vacancy(slot) => &self.vacancies[slot].ended,
        }
    }

    /// The fallbacks on a worker, each with the server that stores it.
    pub(crate) fn fallbacks_on<'a>(
        &'a self,
        worker: &WorkerName,
    ) -> impl Iterator<Item = (&'a Allocation, &'a Fallback)> + use<'a> {
        let servers = self.indexes.fallbacks.on(worker).map(|carrier| &**self.server_of(carrier));
        servers.filter_map(|server| Some((server, server.fallback()?)))
    }

    /// The places that are kept on a worker: its vacancies, its fallbacks, and then its
    /// reservations in the order of the queue. `before` omits those from that position on.
    pub(crate) fn kept_on<'a>(
        &'a self,
        worker: &WorkerName,
        before: Option<OrderKey>,
    ) -> impl Iterator<Item = KeptPlace<'a>> + use<'a> {
        let heads = self.queue.reserved_on.values(worker.clone());
        let heads = heads.take_while(move |head| before.is_none_or(|before| *head < before));
        let reservations = heads.map(|head| KeptPlace::Reservation(self.queue.get(head.arrived)));
        let fallbacks = self.fallbacks_on(worker).map(|(of, kept)| KeptPlace::Fallback(of, kept));
        self.vacancies_on(worker).map(KeptPlace::Vacancy).chain(fallbacks).chain(reservations)
    }

    fn kept_parts<'a>(&'a self, worker: &'a WorkerName) -> impl Iterator<Item = Part<'a>> {
        self.kept_on(worker, None).flat_map(|kept| kept.parts_on(worker))
    }

    /// The indexes of the kept GPUs of a worker, each with the slot or the claim for which it is
    /// kept. A GPU can appear several times.
    pub fn kept_gpus<'a>(
        &'a self,
        worker: &'a WorkerName,
    ) -> impl Iterator<Item = (u32, &'a InstanceName)> {
        let parts = self.kept_parts(worker);
        parts.flat_map(|Part { name, gpus, .. }| gpus.iter().map(move |gpu| (gpu.index, name)))
    }

    /// The ports of a worker that heads have reserved. A port can appear several times.
    pub(crate) fn ports_of_reservations(&self, worker: &WorkerName) -> Vec<u16> {
        self.kept_parts(worker).flat_map(|part| part.ports).map(|port| port.number).collect()
    }

    /// The resources that are free, but reserved. A GPU counts if it is idle. Takes
    /// O(reservations).
    pub fn idle_reserved(&self) -> Usage {
        let mut idle = Usage::default();
        for worker in self.queue.reserved_workers.keys().filter_map(|name| self.worker(name)) {
            let mut rest = Worker::clone(worker);
            for kept in self.kept_on(&worker.name, None).filter(|kept| kept.head().is_some()) {
                rest.withhold(kept);
            }

            let free_bytes = |w: &Worker| w.gpus.iter().map(|gpu| gpu.free_bytes()).sum::<u64>();
            idle.gpus += worker.idle_gpus() - rest.idle_gpus();
            idle.gpu_memory_bytes += free_bytes(worker) - free_bytes(&rest);
            idle.ports += worker.free_ports() - rest.free_ports();
        }
        idle
    }
}

impl Worker {
    /// Marks a kept place as held, so that a placement cannot use it. Call this only on a copy.
    pub(crate) fn withhold(&mut self, kept: KeptPlace<'_>) {
        let name = self.name.clone();
        for part in kept.parts_on(&name) {
            match kept {
                // A preemptible job may have borrowed some of it.
                KeptPlace::Vacancy(_) if part.claim.rank().is_some() => {
                    self.withhold_rest(part.claim, part.gpus)
                }
                KeptPlace::Vacancy(_) => _ = self.withhold_all(part.claim, part.gpus),
                KeptPlace::Fallback(server, fallback) => self.withhold_fallback(server, fallback),
                // Others may still hold some of it.
                KeptPlace::Reservation(_) => self.withhold_free(part.claim, part.ports, part.gpus),
            }
        }
    }
}
