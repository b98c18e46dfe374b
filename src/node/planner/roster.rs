//! Reads the servers, the waiting requests and the slots of a service from the table.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use itertools::Itertools as _;
use portwarden_planted::{self as planted, Bug};
use portwarden_table::{
    Allocation, AllocationStatus, InstanceName, Request, State, slot_of_server,
};

use crate::server::{Server, servers_of};
use crate::service::{Call, is_alternative};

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
        let mut allocations = Vec::new();
        let mut foreign = None;
        for held in state.allocations_named(call.prefix(), None) {
            if is_own(call, held) || planted::is(Bug::ServiceIgnoresIdentity) {
                allocations.push(held);
            } else if call.has_label(&held.claim) && held.status() != AllocationStatus::Stopping {
                foreign = Some(held.clone());
            }
        }
        let mut servers = servers_of(state, allocations);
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
        self.lost_in(slot).find(|server| server.status == AllocationStatus::Unreachable)
    }

    /// Like [`Roster::unreachable_in`], but includes the servers that have lost only some ranks.
    pub fn lost_in(&self, slot: &InstanceName) -> impl Iterator<Item = &Server> {
        self.lost().filter(move |server| server.slot().as_ref() == Some(slot))
    }

    fn lost(&self) -> impl Iterator<Item = &Server> {
        self.servers.iter().filter(|server| {
            server.status == AllocationStatus::Unreachable || server.lost_rank().is_some()
        })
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
        let kept = kept.filter_map(|held| held.claim.slot.as_ref().map(slot_of_server));
        let kept: BTreeSet<_> = kept.chain(self.lost().filter_map(Server::slot)).collect();
        let waiting = self.waiting.iter().sorted_by_key(|request| request.arrived);
        let awaited = waiting.filter_map(|request| slot_of(request)).collect_vec();

        let used = awaited.into_iter().chain(&kept);
        let leaving = self.servers.iter().filter(|server| server.is_shutting_down());
        let leaving: BTreeSet<_> = leaving.filter_map(Server::slot).collect();
        let used = used.sorted_by_key(|slot| (!kept.contains(*slot), leaving.contains(*slot)));
        let closed = self.closed_slots(state, call, &kept);
        let all = used.cloned().chain((0..).map(|number| call.slot(number)));
        all.unique().filter(|slot| !closed.contains(slot)).take(count).collect()
    }

    /// The open slot with the lowest number that has neither a place nor a request.
    pub fn unused_slot(&self, state: &State, call: &Call) -> InstanceName {
        let used =
            self.servers.len() + self.waiting.len() + state.kept_places(call.prefix()).count();
        let is_kept = |slot: &InstanceName| {
            let places = state.kept_places(slot.as_str());
            places.flat_map(|held| &held.claim.slot).any(|kept| slot_of_server(kept) == *slot)
        };
        let is_unused = |slot: &InstanceName| {
            self.request_for(slot).is_none()
                && self.lost_in(slot).next().is_none()
                && !is_kept(slot)
        };
        let open = self.open_slots(state, call, used + 1);
        open.into_iter().find(is_unused).expect("there are more open slots than used ones")
    }

    /// The slots that are filled, or in use for something else, at least for one rank. A name
    /// begins with its slot, so the scans of the prefix find all of them.
    fn closed_slots(
        &self,
        state: &State,
        call: &Call,
        kept: &BTreeSet<InstanceName>,
    ) -> BTreeSet<InstanceName> {
        let occupants = state.allocations_named(call.prefix(), None);
        let filled = occupants.filter(|held| held.fills_slot() || !is_own(call, held));
        let filled = filled.filter_map(|held| held.occupied_slot());

        let places = state.kept_places(call.prefix()).filter_map(|held| held.claim.slot.as_ref());
        let kept_for_others = places.filter(|slot| !kept.contains(&slot_of_server(slot)));

        let foreign = state.requests_named(call.prefix()).filter(|r| !is_own_request(call, r));
        let requests = foreign.chain(&self.successors).chain(&self.alternatives);
        let awaited = requests.flat_map(|request| &request.claims).flat_map(|claim| &claim.slot);
        filled.chain(kept_for_others).chain(awaited).map(slot_of_server).collect()
    }
}

pub(crate) fn slot_of(request: &Request) -> Option<&InstanceName> {
    request.claims[0].slot.as_ref()
}

fn mark_replaced(servers: &mut [Server]) {
    let mut newest = BTreeMap::new();
    for server in servers.iter().filter(|server| server.counts()) {
        if let Some(slot) = server.slot() {
            let grant = newest.entry(slot).or_insert(server.held.grant.gang);
            *grant = server.held.grant.gang.max(*grant);
        }
    }

    for server in servers {
        let newest = server.slot().and_then(|slot| newest.get(&slot));
        server.is_replaced = newest.is_some_and(|newest| *newest > server.held.grant.gang);
    }
}

pub(crate) fn is_own(call: &Call, held: &Allocation) -> bool {
    call.owns(&held.claim, held.grant.by.as_ref())
}

fn is_own_request(call: &Call, request: &Request) -> bool {
    let first = &request.claims[0];
    request.claims.len() == first.nodes() as usize
        && call.owns(first, request.requested_by.as_ref())
}
