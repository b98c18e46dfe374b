//! The expected ends of holders, which decide where a head reserves, and who may use its reserved
//! GPUs meanwhile (decision 31).
//!
//! # Example
//!
//! `big` needs four GPUs. It has waited behind jobs of a day, so its [`Horizon`] has grown to 26
//! hours. Each worker has three free GPUs, and one holder.
//!
//! ```text
//! worker  holder   age     time left  expected to end?
//! w1      service  3 days  unknown    no: it is older than the horizon
//! w2      shell    3 days  9 days     no: likewise, and its limit is far
//! w3      train    5 h     19 h       yes
//! ```
//!
//! `big` reserves `w3`, and other jobs keep using `w1` and `w2`. A job with a time limit of up to
//! 19 hours may *backfill* the free GPUs of `w3`, because it ends before `train`.
//!
//! # Servers
//!
//! The age is only an estimate. A server of `Reconcile` is known to stay, however young it is, and
//! any allocation with a slot stays whatever the head's priority is. The exception is the server
//! that a placeholder will replace: it stops as soon as the rest of the place is free.

use std::cell::LazyCell;
use std::sync::Arc;

use itertools::Itertools as _;

use super::budget::Budget;
use super::claimant::{Access, QueueSearch};
use crate::levels::ROLLOUTS_LEVEL;
use crate::state::State;
use crate::state::servers::is_same_service;
use crate::state::worker::Worker;
use crate::values::allocation::Allocation;
use crate::values::claim::Claim;
use crate::values::counted_resources::Counted;
use crate::values::horizon::Horizon;
use crate::values::names::{InstanceName, Millis};
use crate::values::place::Resources;
use crate::values::request::{OrderKey, Request, Standing};

/// The time for which backfilling expects a holder without a time limit to continue.
const UNKNOWN_REMAINING: Millis = Millis(900_000);
/// The steps to find a holder by its name, and to examine it.
pub(super) const EXAMINE_HOLDER_STEPS: u64 = 5;

/// The conditions under which later requests may use the resources of a soft reservation.
#[derive(Clone, Copy)]
pub(crate) struct Loan {
    /// The longest time limit with which a request may backfill.
    pub backfill_window: Millis,
    /// The reservation is behind old holders, and exists only because of the head's priority. So
    /// requests of the same priority may ignore it.
    pub binds_only_lower: bool,
}

impl State {
    pub(crate) fn horizon(&self, head: &Request) -> Horizon {
        self.queue.horizon(head.arrived)
    }

    /// Whether the request has more than ports. All other resources are costly to keep idle in a
    /// reservation.
    pub(crate) fn has_horizon(&self, head: &Request) -> bool {
        !head.claims.iter().all(|claim| claim.has_only_ports())
    }

    /// Whether the holder has taken CPUs from the head's reservation, as a claim with GPUs may. The
    /// head then overcommits them, because an endless series of such holders would starve it.
    pub(crate) fn has_taken_cpus_from(&self, head: &Request, held: &Allocation) -> bool {
        !head.wants_gpus()
            && !held.gpus.is_empty()
            && matches!(head.standing, Standing::Reserved(since) if held.grant.gang > since)
            && head.reserved_on(&held.worker).next().is_some()
    }

    /// Whether the holder is expected to end even without the minimum of the horizon.
    pub(crate) fn is_typical(&self, head: &Request, held: &Allocation) -> bool {
        self.may_end_within(held, self.horizon(head).typical_age) || self.will_replace(head, held)
    }

    fn is_expected_to_end(&self, head: &Request, held: &Allocation) -> bool {
        self.may_end_within(held, self.horizon(head).age()) || self.will_replace(head, held)
    }

    fn may_end_within(&self, held: &Allocation, within: Millis) -> bool {
        let stays = self.is_server(held) && held.is_reconciled();
        let is_young = self.clock.now.since(held.grant.clock) < within && !stays;
        let ends = self.remaining(held).is_some_and(|remaining| remaining <= within);
        !held.overdue
            && (is_young || ends || held.grant.preemptible || self.is_leaving_for_good(held))
    }

    /// Whether the head may reserve resources of this holder.
    pub(crate) fn may_wait_for(&self, head: &Request, held: &Allocation) -> bool {
        let outranks = if self.is_server(held) {
            held.is_leaving() && head.priority > held.priority
        } else {
            head.priority > held.priority.min(0)
        };
        !held.overdue
            && (!self.has_horizon(head) || outranks || self.is_expected_to_end(head, held))
    }

    fn is_server(&self, held: &Allocation) -> bool {
        self.feature_level >= ROLLOUTS_LEVEL && (held.claim.slot.is_some() || held.is_reconciled())
    }

    /// Whether the head is a placeholder whose successor can get the place of this server. A
    /// successor replaces one server, so only the first candidate on each worker counts. A
    /// placeholder for several ranks reserves on several workers, and so names that server.
    pub(crate) fn will_replace(&self, head: &Request, held: &Allocation) -> bool {
        let wanted = &head.claims[0];
        let is_running = |server: &Allocation| {
            server.grant.by == head.requested_by
                && is_same_service(wanted, &server.claim)
                && server.stop.is_none()
                && !server.overdue
        };
        if !head.is_placeholder() || !self.is_server(held) || !is_running(held) {
            return false;
        }
        if let Some(server) = &wanted.extensions.replaces {
            return held.claim.server_name() == *server;
        }

        let is_candidate =
            |server: &Allocation| is_running(server) && server.claim.is_other_version_than(wanted);
        let names = self.worker(&held.worker).into_iter().flat_map(|on| on.allocations.keys());
        let first =
            names.filter_map(|name| self.allocation(name)).find(|other| is_candidate(other));
        first.is_some_and(|first| first.name() == held.name())
    }

    /// The holders that keep the head from its reserved places after all others have ended. A
    /// holder of a share is no obstacle if the GPU has room for both. A server that restarts
    /// still counts as the holder of its GPUs, unless the head may take its vacancy.
    pub(crate) fn obstacles(
        &self,
        head: &Request,
        stays: impl Fn(&Allocation) -> bool,
    ) -> Vec<&Allocation> {
        let staying =
            |name: &InstanceName| self.allocation(name).map(|h| &**h).filter(|h| stays(h));
        let mut found = Vec::new();

        // Several claims can want the same GPU. Only the largest of them has to be checked.
        for worker in head.reserved_workers().filter_map(|name| self.worker(name)) {
            let (claims, places): (Vec<_>, Vec<_>) = head.reserved_on(&worker.name).unzip();
            let denied = self.vacancies_on(&worker.name).filter(|vacancy| {
                QueueSearch::of(self, head).access_to_vacancy(vacancy) == Access::Denied
            });
            let ended = denied.map(|vacancy| &*vacancy.ended);
            let restarting = ended.filter(|held| stays(held)).collect_vec();

            for gpu in &worker.gpus {
                let wanted =
                    places.iter().flat_map(|at| &at.gpus).filter(|share| share.index == gpu.index);
                let Some(wanted) = wanted.max_by_key(|share| (share.exclusive, share.memory_bytes))
                else {
                    continue;
                };

                let holders =
                    gpu.holders().filter_map(|(name, share)| Some((staying(name)?, share)));
                let vacated = restarting.iter().filter_map(|held| {
                    let own = held.gpus.iter().find(|own| own.index == gpu.index)?;
                    Some((*held, own.share()))
                });
                let holders = holders.chain(vacated).collect_vec();
                let taken: u64 = holders.iter().map(|(_, share)| gpu.taken_bytes(*share)).sum();
                if wanted.exclusive || taken + wanted.memory_bytes > gpu.shareable_bytes() {
                    found.extend(holders.into_iter().map(|(held, _)| held));
                }
            }

            let ports = places.iter().flat_map(|at| &at.ports).map(|port| port.number);
            found.extend(ports.filter_map(|port| staying(worker.pool_of(port)?.holder(port)?)));

            for kind in Counted::ALL {
                let holders =
                    worker.allocations.keys().filter_map(staying).filter(|held| {
                        kind != Counted::Cpus || !self.has_taken_cpus_from(head, held)
                    });
                found.extend(counted_obstacles(worker, kind, &claims, holders, &restarting));
            }
        }

        found
    }

    /// An estimate of the steps to examine the expected ends of the head's obstacles.
    pub(crate) fn obstacle_steps(&self, head: &Request) -> u64 {
        let workers = head.reserved_workers().filter_map(|name| self.worker(name));
        let holders = workers.map(|worker| worker.allocations.len() as u64);
        if self.has_horizon(head) && !head.has_hard_reservation() {
            EXAMINE_HOLDER_STEPS * holders.sum::<u64>()
        } else {
            0
        }
    }

    /// The longest time limit with which a request may use the head's reserved GPUs.
    pub(crate) fn backfill_window(&self, head: &Request) -> Millis {
        if head.has_hard_reservation() || !self.has_horizon(head) {
            return Millis(0);
        }
        let counts = |held: &Allocation| {
            !held.has_borrowed_place() && !held.is_leaving() && !self.will_replace(head, held)
        };
        let window =
            |held| self.remaining(held).unwrap_or(UNKNOWN_REMAINING).min(self.horizon(head).age());
        self.obstacles(head, counts).into_iter().map(window).max().unwrap_or_default()
    }

    pub(super) fn loan_of(&self, head: &Request) -> Loan {
        Loan {
            backfill_window: self.backfill_window(head),
            binds_only_lower: self.has_horizon(head)
                && !self.obstacles(head, |held| !self.is_expected_to_end(head, held)).is_empty(),
        }
    }

    /// The heads that have reserved a GPU or a port of this allocation, or lack a counted resource
    /// that it holds.
    pub(crate) fn heads_waiting_for<'a>(
        &'a self,
        held: &'a Allocation,
    ) -> impl Iterator<Item = &'a Request> {
        let heads = self.queue.reserved_on.values(held.worker.clone());
        let heads = heads.map(|order_key| &**self.queue.get(order_key.arrived));
        let overlaps = LazyCell::new(|| Resources::of(held).overlap_test());
        heads.filter(move |head| {
            head.reserved_on(&held.worker).any(|(claim, place)| {
                overlaps(Resources::of_place(place))
                    || self.worker(&held.worker).is_some_and(|worker| {
                        worker
                            .lacking(claim)
                            .filter(|kind| {
                                *kind != Counted::Cpus || !self.has_taken_cpus_from(head, held)
                            })
                            .any(|kind| worker.competes_for(kind, claim, &held.claim))
                    })
            })
        })
    }

    /// Whether a grant at this position in the queue keeps an earlier head waiting.
    pub(crate) fn passes_head(&self, new: &Allocation, order_key: OrderKey) -> bool {
        !order_key.preemptible
            && self.heads_waiting_for(new).any(|head| head.order_key() < order_key)
    }

    /// The head that limits the remaining time of a backfilled allocation the most, and that limit.
    pub(crate) fn narrowest_backfill(
        &self,
        held: &Allocation,
        budget: &mut Budget,
    ) -> Option<(InstanceName, Millis)> {
        let heads = held.grant.backfilled.then(|| self.heads_waiting_for(held))?;
        let windows = heads.map(|head| {
            budget.add_overhead(self.obstacle_steps(head));
            (head.name().clone(), self.backfill_window(head))
        });
        windows.min_by_key(|(_, window)| *window)
    }
}

/// The holders of a counted resource, if they leave too little of it for the claims together.
fn counted_obstacles<'a>(
    worker: &Worker,
    kind: Counted,
    claims: &[&Arc<Claim>],
    holders: impl Iterator<Item = &'a Allocation>,
    restarting: &[&'a Allocation],
) -> Vec<&'a Allocation> {
    let Some(claim) = claims.iter().find(|claim| worker.need_of(claim, kind) > 0) else {
        return Vec::new();
    };

    // CPUs are kept only among claims with GPUs, and among those without.
    let is_alike =
        |other: &Claim| kind == Counted::Memory || other.gpus.is_some() == claim.gpus.is_some();
    let restarting = restarting.iter().copied().filter(|held| is_alike(&held.claim));
    let holders = holders.chain(restarting);
    let holders =
        holders.filter(|held| worker.competes_for(kind, claim, &held.claim)).collect_vec();

    let taken: u64 = holders.iter().map(|held| worker.need_of(&held.claim, kind)).sum();
    let own = claims.iter().filter(|other| is_alike(other));
    let wanted: u64 = own.map(|other| worker.need_of(other, kind)).sum();
    if taken + wanted > worker.spec.total(kind) { holders } else { Vec::new() }
}
