//! Reads the servers, the waiting requests and the slots of a service from the table.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use itertools::Itertools as _;
use portwarden_planted::{self as planted, Bug};
use portwarden_table::{
    Allocation, AllocationStatus, InstanceName, Request, Revision, State, WorkerPhase,
};

use crate::service::{Call, is_alternative};

#[derive(Debug, Clone)]
pub(crate) struct Server {
    pub held: Arc<Allocation>,
    pub status: AllocationStatus,
    /// If the server's worker is draining: the revision of that worker's last change.
    pub drain: Option<Revision>,
    /// The server was unreachable, and its slot has a newer one. The table stops it once that one
    /// is ready.
    pub is_replaced: bool,
}

impl Server {
    pub fn name(&self) -> &InstanceName {
        self.held.name()
    }

    pub fn is_on_draining_worker(&self) -> bool {
        self.drain.is_some()
    }

    pub fn is_active(&self) -> bool {
        self.status == AllocationStatus::Active
    }

    /// Whether the server has ended, and only orphaned processes keep its allocation.
    pub fn is_dead(&self) -> bool {
        !self.status.is_ending() && self.held.has_only_orphans()
    }

    /// Whether the server counts towards the size of the service.
    pub fn counts(&self) -> bool {
        use AllocationStatus::*;
        match self.status {
            Starting | Active | Unhealthy | Unknown => !self.is_dead() && !self.is_replaced,
            Unreachable | Draining | Stopping => false,
        }
    }

    /// Whether a `run` has begun to start the server, on a worker where it could stay.
    pub fn may_finish_start(&self) -> bool {
        self.status == AllocationStatus::Starting
            && !self.held.is_uncollected()
            && !self.is_on_draining_worker()
    }

    /// Whether the server is starting or shutting down.
    pub fn is_changing(&self) -> bool {
        self.status == AllocationStatus::Starting || self.is_shutting_down()
    }

    /// Whether a `run` is shutting the server down, so that its place will soon be free.
    pub fn is_shutting_down(&self) -> bool {
        self.status.is_ending() && self.held.is_supervised() && !self.held.overdue
    }
}

/// The part of the table that belongs to one service. Each waiting request is in one field.
#[derive(Debug, Clone)]
pub(crate) struct Roster {
    /// In the order of their names.
    pub servers: Vec<Server>,
    /// The requests with a guaranteed place, which wait for the end of an old server.
    pub successors: Vec<Arc<Request>>,
    /// The requests for a better place than that of a crash-looping server.
    pub alternatives: Vec<Arc<Request>>,
    /// The request that keeps a position in the queue for the next successor.
    pub placeholder: Option<Arc<Request>>,
    /// The requests for missing and extra servers.
    pub waiting: Vec<Arc<Request>>,
    /// An example of an allocation that looks like a server, but belongs to another identity.
    pub foreign: Option<Arc<Allocation>>,
}

impl Roster {
    pub fn read(state: &State, call: &Call) -> Roster {
        let mut servers = Vec::new();
        let mut foreign = None;
        for held in state.allocations_named(call.prefix(), None) {
            if is_own(call, held) || planted::is(Bug::ServiceIgnoresIdentity) {
                servers.push(server(state, held));
            } else if call.has_label(&held.claim) && held.status() != AllocationStatus::Stopping {
                foreign = Some(held.clone());
            }
        }
        mark_replaced(&mut servers);

        let own = state.requests_named(call.prefix()).filter(|r| is_own_request(call, r)).cloned();
        let (successors, others): (Vec<_>, Vec<_>) = own.partition(|r| r.guarantee().is_some());
        let (mut placeholders, others): (Vec<_>, Vec<_>) =
            others.into_iter().partition(|r| r.is_placeholder());
        let (alternatives, waiting) =
            others.into_iter().partition(|r| is_alternative(&r.claims[0]));
        Roster {
            servers,
            successors,
            alternatives,
            placeholder: placeholders.pop(),
            waiting,
            foreign,
        }
    }

    pub fn counted(&self) -> impl Iterator<Item = &Server> {
        self.servers.iter().filter(|server| server.counts())
    }

    pub fn requests(&self) -> impl Iterator<Item = &Arc<Request>> {
        self.successors
            .iter()
            .chain(&self.alternatives)
            .chain(&self.placeholder)
            .chain(&self.waiting)
    }

    pub fn request_for(&self, slot: &InstanceName) -> Option<&Arc<Request>> {
        self.waiting.iter().find(|request| slot_of(request) == Some(slot))
    }

    /// The server of this slot whose machine may be dead.
    pub fn unreachable_in(&self, slot: &InstanceName) -> Option<&Server> {
        self.unreachable().find(|server| server.held.claim.slot.as_ref() == Some(slot))
    }

    fn unreachable(&self) -> impl Iterator<Item = &Server> {
        self.servers.iter().filter(|server| server.status == AllocationStatus::Unreachable)
    }

    /// Returns this many slots in which the service can start a server, the best first:
    ///
    /// 1. slots that keep a place, or whose server is unreachable,
    /// 2. slots that will keep a place once their server has ended,
    /// 3. slots with a waiting request, the oldest first,
    /// 4. the unused slots with the lowest numbers.
    pub fn open_slots(&self, state: &State, call: &Call, count: usize) -> Vec<InstanceName> {
        if count == 0 {
            return Vec::new();
        }

        let kept = state.kept_places(call.prefix()).filter(|held| is_own(call, held));
        let kept = kept.chain(self.unreachable().map(|server| &server.held));
        let kept: BTreeSet<_> = kept.filter_map(|held| held.claim.slot.as_ref()).collect();
        let waiting = self.waiting.iter().sorted_by_key(|request| request.arrived);
        let awaited = waiting.filter_map(|request| slot_of(request)).collect_vec();

        let used = awaited.into_iter().chain(kept.iter().copied());
        let leaving = self.servers.iter().filter(|server| server.is_shutting_down());
        let leaving: BTreeSet<_> = leaving.flat_map(|server| &server.held.claim.slot).collect();
        let used = used.sorted_by_key(|slot| (!kept.contains(slot), leaving.contains(slot)));
        let closed = self.closed_slots(state, call, &kept);
        let all = used.cloned().chain((0..).map(|number| call.slot(number)));
        all.unique().filter(|slot| !closed.contains(slot)).take(count).collect()
    }

    /// The open slot with the lowest number that has neither a place nor a request.
    pub fn unused_slot(&self, state: &State, call: &Call) -> InstanceName {
        let used =
            self.servers.len() + self.waiting.len() + state.kept_places(call.prefix()).count();
        let is_kept = |slot: &InstanceName| {
            state.kept_places(slot.as_str()).any(|held| held.claim.slot.as_ref() == Some(slot))
        };
        let is_unused = |slot: &InstanceName| {
            self.request_for(slot).is_none()
                && self.unreachable_in(slot).is_none()
                && !is_kept(slot)
        };
        let open = self.open_slots(state, call, used + 1);
        open.into_iter().find(is_unused).expect("there are more open slots than used ones")
    }

    /// The slots that are filled, or in use for something else. A name begins with its slot, so the
    /// scans of the prefix find all of them.
    fn closed_slots<'a>(
        &'a self,
        state: &'a State,
        call: &'a Call,
        kept: &BTreeSet<&InstanceName>,
    ) -> BTreeSet<&'a InstanceName> {
        let occupants = state.allocations_named(call.prefix(), None);
        let filled = occupants.filter(|held| held.fills_slot() || !is_own(call, held));
        let filled = filled.filter_map(|held| held.occupied_slot());

        let places = state.kept_places(call.prefix()).filter_map(|held| held.claim.slot.as_ref());
        let kept_for_others = places.filter(|slot| !kept.contains(slot));

        let foreign = state.requests_named(call.prefix()).filter(|r| !is_own_request(call, r));
        let requests = foreign.chain(&self.successors).chain(&self.alternatives);
        let awaited = requests.flat_map(|request| &request.claims).flat_map(|claim| &claim.slot);
        filled.chain(kept_for_others).chain(awaited).collect()
    }
}

pub(crate) fn slot_of(request: &Request) -> Option<&InstanceName> {
    request.claims[0].slot.as_ref()
}

pub(crate) fn server(state: &State, held: &Arc<Allocation>) -> Server {
    // A worker keeps its drain in `phase_before` while it is lost or unverified.
    let worker = state.worker(&held.worker);
    let draining = worker
        .filter(|worker| [worker.phase, worker.phase_before].contains(&WorkerPhase::Draining));
    let drain = draining.map(|worker| worker.version);
    Server { held: held.clone(), status: held.status(), drain, is_replaced: false }
}

fn mark_replaced(servers: &mut [Server]) {
    let mut newest = BTreeMap::new();
    for Server { held, .. } in servers.iter().filter(|server| server.counts()) {
        if let Some(slot) = &held.claim.slot {
            let grant = newest.entry(slot.clone()).or_insert(held.grant.gang);
            *grant = held.grant.gang.max(*grant);
        }
    }

    for server in servers {
        let newest = server.held.claim.slot.as_ref().and_then(|slot| newest.get(slot));
        server.is_replaced = newest.is_some_and(|newest| *newest > server.held.grant.gang);
    }
}

fn is_own(call: &Call, held: &Allocation) -> bool {
    call.owns(&held.claim, held.grant.by.as_ref())
}

fn is_own_request(call: &Call, request: &Request) -> bool {
    matches!(&request.claims[..], [claim] if call.owns(claim, request.requested_by.as_ref()))
}
