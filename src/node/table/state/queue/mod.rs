//! The waiting requests and their indexes. If a change may let a head proceed, it also schedules a
//! scan of that head.

mod multimap;
pub(crate) mod scans;
mod schedule;

use std::sync::Arc;

use imbl::{OrdMap, OrdSet};
use portwarden_identity::is_user_name;
use smallvec::SmallVec;

use self::multimap::MultiMap;
use self::scans::{PendingScans, Scan};
use super::accounts::{AccountCounts, Cap};
use super::indexes::count;
use crate::values::claim::{Claim, single_share};
use crate::values::horizon::Horizon;
use crate::values::names::{InstanceName, LeaseId, Revision, WorkerName};
use crate::values::owner::Owner;
use crate::values::quota::Limit;
use crate::values::request::{OrderKey, Request, Shape, Standing, Status};

/// The worker that a claim names. `None` stands for all claims with selectors.
pub(crate) type NamedWorker = Option<WorkerName>;

/// The resource for which a claim competes. The other resources of a claim with GPUs are rarely
/// scarce.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ResourceKind {
    Gpus,
    /// Ports and counted resources.
    Others,
}

impl ResourceKind {
    fn of(claim: &Claim) -> ResourceKind {
        if claim.gpus.is_some() { ResourceKind::Gpus } else { ResourceKind::Others }
    }
}

/// Heads of one shape that differ in this take different next steps. So the first of them cannot
/// stand for the others.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum ReservationKind {
    None,
    Soft,
    Hard,
}

/// Snapshots contain only the requests, the pending scans and the horizons. The other fields are
/// derived from the requests.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct Queue {
    /// All requests by their arrival.
    pub(crate) requests: OrdMap<Revision, (Arc<Request>, Shape)>,
    pub(crate) scans: PendingScans,
    /// The horizons that have grown, by the arrivals of their requests.
    pub(crate) horizons: OrdMap<Revision, Horizon>,

    /// The request of each claim.
    pub(crate) names: OrdMap<InstanceName, Revision>,
    /// The request that waits for each slot.
    slots: OrdMap<InstanceName, Revision>,
    lines: MultiMap<(Shape, Owner), Revision>,
    by_lease: MultiMap<LeaseId, Revision>,
    claims_by_lease: OrdMap<LeaseId, u64>,
    pub(crate) count_by_owner: OrdMap<Owner, u64>,
    /// The waiting claims and the shapes of each Unix account.
    pub accounts: AccountCounts,
    /// The number of requests of each Unix account with each shape. Unlike a line, this is
    /// independent of teams.
    account_shapes: OrdMap<(Arc<str>, Shape), u64>,

    pub(crate) heads: OrdSet<OrderKey>,
    pub(crate) heads_by_owner: MultiMap<(Owner, NamedWorker), Revision>,
    /// The heads that are within their quota, by their shape and their kind of reservation.
    groups: MultiMap<(Shape, ReservationKind), OrderKey>,
    /// The first head of each entry of `groups`. If it does not fit, the later heads of its group
    /// cannot fit either.
    pub(crate) first_of_shape: MultiMap<(ResourceKind, NamedWorker), OrderKey>,
    pub(crate) over_quota: MultiMap<(Owner, Limit), OrderKey>,
    pub(crate) over_quota_on: MultiMap<NamedWorker, OrderKey>,
    pub(crate) blocked_by_servers: MultiMap<Owner, OrderKey>,
    pub(crate) reserved_by: MultiMap<Owner, OrderKey>,
    pub(crate) reserved_on: MultiMap<WorkerName, OrderKey>,
    /// The number of reservations on each worker that has any.
    pub(crate) reserved_workers: OrdMap<WorkerName, u64>,
}

impl Queue {
    pub fn is_empty(&self) -> bool {
        self.requests.is_empty()
    }

    /// The number of waiting claims.
    pub fn claim_count(&self) -> usize {
        self.names.len()
    }

    /// The number of waiting claims that count towards the limit of a lease.
    pub fn claims_on(&self, lease: LeaseId) -> usize {
        self.claims_by_lease.get(&lease).map_or(0, |count| *count as usize)
    }

    /// The requests that end with a lease.
    pub fn on_lease(&self, lease: LeaseId) -> impl Iterator<Item = &Arc<Request>> {
        self.by_lease.values(lease).map(|arrived| self.get(arrived))
    }

    /// The request that arrived at this revision. The revision must come from an index, so that the
    /// request exists.
    pub(crate) fn get(&self, arrived: Revision) -> &Arc<Request> {
        &self.requests[&arrived].0
    }

    pub(crate) fn for_slot(&self, slot: &InstanceName) -> Option<&Arc<Request>> {
        self.slots.get(slot).map(|arrived| self.get(*arrived))
    }

    pub(crate) fn horizon(&self, arrived: Revision) -> Horizon {
        self.horizons.get(&arrived).copied().unwrap_or_default()
    }

    pub(crate) fn head_of_line(&self, shape: Shape, owner: &Owner) -> Option<&Arc<Request>> {
        self.lines.first(&(shape, owner.clone())).map(|arrived| self.get(arrived))
    }

    pub(crate) fn is_head(&self, request: &Request) -> bool {
        self.heads.contains(&request.order_key())
    }

    /// The order key with which a restart competes. Unlike other requests, it can be granted while
    /// it is not a head. It then comes after all heads of its priority.
    pub(crate) fn restart_order(&self, request: &Request) -> OrderKey {
        let order_key = request.order_key();
        if self.is_head(request) {
            return order_key;
        }
        OrderKey { standing: Standing::Holds(u64::MAX), ..order_key }
    }

    /// Adds a request to its line. If it becomes the head, the line must have no other one.
    pub(crate) fn push(&mut self, request: Arc<Request>, shape: Shape) {
        self.requests.insert(request.arrived, (request.clone(), shape));
        self.index_request(&request, shape, true);
        if self.lines.first(&(shape, request.owner.clone())) == Some(request.arrived) {
            self.index_head(&request, shape, true);
        }
    }

    /// Removes a request. If it was the head, the next request of its line is returned, and the
    /// caller must pass it to [`Queue::replace_head`].
    pub(crate) fn remove(&mut self, arrived: Revision) -> Option<Request> {
        let (request, shape) = self.requests.remove(&arrived)?;
        self.index_request(&request, shape, false);
        if !self.is_head(&request) {
            return None;
        }
        self.index_head(&request, shape, false);
        self.head_of_line(shape, &request.owner).map(|next| Request::clone(next))
    }

    /// Replaces the first request of a line with one of the same shape and arrival, which is then
    /// the head.
    pub(crate) fn replace_head(&mut self, head: Arc<Request>) {
        let (old, shape) = self.requests[&head.arrived].clone();
        if self.is_head(&old) {
            self.index_head(&old, shape, false);
        }
        self.index_head(&head, shape, true);
        self.requests.insert(head.arrived, (head, shape));
    }

    /// Leaves a line without a head, so that an earlier request can be pushed. Returns the former
    /// head.
    pub(crate) fn demote(&mut self, arrived: Revision) -> Arc<Request> {
        let (head, shape) = self.requests[&arrived].clone();
        self.index_head(&head, shape, false);
        let demoted = Arc::new(head.behind_head());
        self.requests.insert(arrived, (demoted.clone(), shape));
        demoted
    }

    /// The number of waiting requests of a Unix account that have this shape.
    pub(crate) fn count_with_shape(&self, account: &Arc<str>, shape: Shape) -> u64 {
        self.account_shapes.get(&(account.clone(), shape)).copied().unwrap_or(0)
    }

    fn index_request(&mut self, request: &Request, shape: Shape, is_present: bool) {
        let Request { arrived, owner, .. } = request;
        for claim in &request.claims {
            if is_present {
                self.names.insert(claim.name.clone(), *arrived);
            } else {
                self.names.remove(&claim.name);
            }
        }
        for slot in request.slots() {
            if is_present {
                self.slots.insert(slot.clone(), *arrived);
            } else {
                self.slots.remove(slot);
            }
        }
        for lease in request.leases() {
            self.by_lease.set(lease, *arrived, is_present);
            count(&mut self.claims_by_lease, &lease, is_present);
        }

        self.lines.set((shape, owner.clone()), *arrived, is_present);
        count(&mut self.count_by_owner, owner, is_present);

        if let Some(account) = request.requested_by.as_ref().filter(|name| is_user_name(name)) {
            self.accounts.count(Some(account), &Cap::of_claims(&request.claims), is_present);
            let had_shape = self.count_with_shape(account, shape) > 0;
            count(&mut self.account_shapes, &(account.clone(), shape), is_present);
            let has_shape = self.count_with_shape(account, shape) > 0;
            if had_shape != has_shape {
                self.accounts.count(Some(account), &Cap::of_shape(&request.claims), is_present);
            }
        }
    }

    fn index_head(&mut self, head: &Request, shape: Shape, is_present: bool) {
        let order_key = head.order_key();
        let owner = &head.owner;
        if is_present {
            self.heads.insert(order_key);
        } else {
            self.heads.remove(&order_key);
        }
        for named in named_workers(&head.claims) {
            self.heads_by_owner.set((owner.clone(), named), head.arrived, is_present);
        }

        match &head.status {
            Status::Waiting => self.index_group(head, (shape, ReservationKind::None), is_present),
            // The head does not preempt, so it cannot stand for the other heads of its shape.
            Status::AwaitsOutgoing => {
                for claim in &head.claims {
                    let key = (ResourceKind::of(claim), claim.placement.worker().cloned());
                    self.first_of_shape.set(key, order_key, is_present);
                }
            }
            Status::OverQuota(None) => {}
            Status::OverQuota(Some(limit)) => {
                self.over_quota.set((owner.clone(), *limit), order_key, is_present);
                for named in named_workers(&head.claims) {
                    self.over_quota_on.set(named, order_key, is_present);
                }
                if *limit == Limit::Gpus {
                    self.index_share(head, is_present);
                }
            }
            Status::BlockedByServers => {
                self.blocked_by_servers.set(owner.clone(), order_key, is_present);
                self.index_share(head, is_present);
            }
            Status::Reserved(_) | Status::Guaranteed(_) => {
                let reservation = head.reservation().expect("both have one");
                let kind =
                    if reservation.is_hard { ReservationKind::Hard } else { ReservationKind::Soft };
                self.index_group(head, (shape, kind), is_present);
                self.reserved_by.set(owner.clone(), order_key, is_present);
                for worker in reservation.workers() {
                    self.reserved_on.set(worker.clone(), order_key, is_present);
                    count(&mut self.reserved_workers, worker, is_present);
                    if !is_present {
                        self.scans
                            .schedule(Scan::ReservationEnded(worker.clone()), OrderKey::default());
                    }
                }
            }
        }
    }

    /// A second share of the same GPU needs no further quota, so a head over quota may still fit.
    fn index_share(&mut self, head: &Request, is_present: bool) {
        if let Some(claim) = single_share(&head.claims) {
            let key = (ResourceKind::Gpus, claim.placement.worker().cloned());
            self.first_of_shape.set(key, head.order_key(), is_present);
        }
    }

    /// Adds a head to its group or removes it. If the group then has another first head, that one
    /// is scheduled.
    fn index_group(&mut self, head: &Request, group: (Shape, ReservationKind), is_present: bool) {
        let before = self.groups.first(&group);
        self.groups.set(group, head.order_key(), is_present);
        let after = self.groups.first(&group);
        if before == after {
            return;
        }
        for claim in &head.claims {
            let key = (ResourceKind::of(claim), claim.placement.worker().cloned());
            if let Some(first) = before {
                self.first_of_shape.set(key.clone(), first, false);
            }
            if let Some(first) = after {
                self.first_of_shape.set(key.clone(), first, true);
            }
        }
        if let Some(first) = after {
            self.scans.schedule_head(first);
        }
    }
}

/// The workers that the claims name, without duplicates.
pub(crate) fn named_workers(claims: &[Arc<Claim>]) -> SmallVec<NamedWorker, 1> {
    let mut named_workers: SmallVec<_, _> =
        claims.iter().map(|c| c.placement.worker().cloned()).collect();
    named_workers.sort();
    named_workers.dedup();
    named_workers
}
