//! The response to a call: the grants that its caller must start, and the progress.

use std::collections::BTreeMap;
use std::sync::Arc;

use itertools::Itertools as _;
use portwarden_table::{Allocation, AllocationStatus, HeldPort, MASTER_PORT, Millis, State, WorkerPhase, limits};

use crate::evidence::{Checks, Evidence};
use crate::memory::Memory;
use crate::obstacle::Obstacle;
use crate::revoked::server_of_revoked_token;
use crate::roster::Roster;
use crate::server::Server;
use crate::service::{Call, Service};

/// Most grants in one response. It suffices for the largest server.
const OFFERS_MAX: usize = limits::RANKS_MAX as usize;
/// Most offered grants of one worker that wait for their `run`. By default, sshd drops connections
/// while 10 are logging in.
const OFFERS_PER_WORKER_MAX: usize = 8;

/// `ReconcileResponse` and `Progress` in allocator.proto describe the fields.
#[derive(Debug)]
pub struct Report {
    pub to_start: Vec<Arc<Allocation>>,
    pub servers: Vec<Arc<Allocation>>,
    pub count: usize,
    pub ready: usize,
    pub up_to_date: usize,
    pub proven: usize,
    pub is_complete: bool,
    pub obstacles: Vec<Obstacle>,
    /// The facts that keep the servers of a complete service from being proven.
    pub(crate) obstacles_to_proof: Vec<Obstacle>,
    /// The caller stops all servers, and so has no version.
    stops_all: bool,
}

impl Report {
    pub fn summary(&self) -> String {
        let Report { count, ready, up_to_date, .. } = self;
        let mut counts = if ready > count {
            format!("{ready} ready, {count} wanted")
        } else {
            format!("{ready} of {count} ready")
        };
        if up_to_date < ready && !self.stops_all {
            counts += &format!(", {up_to_date} up to date");
        }
        let obstacles = self.obstacles.iter().map(|obstacle| obstacle.message.as_str());
        [counts.as_str()].into_iter().chain(obstacles).join("; ")
    }
}

/// Describes the service after the steps of a [`Plan`](crate::Plan), and records the offers.
/// `obstacles` are those of the plan, and `unix_time` is only for display.
pub fn report(
    state: &State,
    call: &Call,
    memory: &mut Memory,
    mut obstacles: Vec<Obstacle>,
    unix_time: Millis,
    evidence: &impl Evidence,
) -> Report {
    let service = &*call.service;
    let roster = Roster::read(state, call);
    memory.observe(&roster, service.min_ready, evidence);
    let to_start = offer_grants(state, call, &roster, memory);

    let is_ready = |server: &&Server| server.is_active();
    let is_up_to_date = |server: &&Server| service.has_version(&server.held.claim);
    let ready = || roster.servers.iter().filter(is_ready);
    let staying = ready().filter(is_up_to_date).filter(|server| !server.is_on_draining_worker());
    let of_revoked_token = server_of_revoked_token(state, call, memory, evidence);
    let is_complete = staying.count() == service.count
        && roster.servers.iter().filter(|server| is_managed(server)).count() == service.count
        && roster.requests().next().is_none()
        && of_revoked_token.is_none();

    if let Some((other, left)) = memory.calls.disagreement(service) {
        obstacles.push(Obstacle::disagreement(other, left, service));
    }
    obstacles.extend(of_revoked_token);
    obstacles.extend(roster.foreign.as_deref().map(Obstacle::foreign));
    if !is_complete {
        obstacles.extend(failed_start(service, &roster, memory));
        obstacles.extend(waiting_request(state, &roster, unix_time));
        obstacles.extend(roster.servers.iter().find_map(Obstacle::not_serving));
    }
    obstacles.extend(partly_listening(&roster, evidence));
    if !is_complete && obstacles.is_empty() {
        obstacles.extend(settling(service, &roster, memory));
    }
    obstacles.extend(memory.calls.recent_pause().map(Obstacle::slow_caller));
    obstacles.sort_by_key(|obstacle| obstacle.kind);
    obstacles.dedup_by_key(|obstacle| obstacle.kind);

    let is_proven = |server: &&Server| has_been_proven(server, service, memory, evidence);
    let (proven, on_trial): (Vec<_>, Vec<_>) = ready().filter(is_up_to_date).partition(is_proven);
    let mut obstacles_to_proof = Vec::new();
    if is_complete && let Some(trial) = longest_trial(on_trial.iter().copied(), service, memory) {
        obstacles_to_proof.extend(failed_start(service, &roster, memory));
        obstacles_to_proof.push(trial);
    }

    Report {
        to_start,
        count: memory.calls.count(),
        ready: ready().count(),
        up_to_date: proven.len() + on_trial.len(),
        proven: proven.len(),
        is_complete,
        obstacles,
        obstacles_to_proof,
        stops_all: service.template.is_none(),
        servers: roster.servers.into_iter().flat_map(|server| server.ranks).collect(),
    }
}

/// Whether the planner or a `run` will still act on the server. A stopped one without a `run` can
/// stay in the table for long, for example on a dead machine.
pub(crate) fn is_managed(server: &Server) -> bool {
    !server.status.is_ending() || server.is_supervised()
}

/// A new leader has not seen the proof, but the server's `run` still reports the passed checks.
fn has_been_proven(
    server: &Server,
    service: &Service,
    memory: &Memory,
    evidence: &impl Evidence,
) -> bool {
    let checks = evidence.checks_of(server.name());
    memory.history_of(server, service.min_ready).was_proven
        || matches!(checks, Some(Checks::PassedFor(span)) if span >= service.min_ready)
}

/// Chooses the uncollected grants that this caller should start.
fn offer_grants(
    state: &State,
    call: &Call,
    roster: &Roster,
    memory: &mut Memory,
) -> Vec<Arc<Allocation>> {
    let (offered, others): (Vec<_>, Vec<_>) =
        uncollected(roster).partition(|server| memory.is_offered(server));
    let mut offers_by_worker = BTreeMap::new();
    for held in offered.into_iter().flat_map(Server::uncollected) {
        *offers_by_worker.entry(&held.worker).or_insert(0) += 1;
    }

    // The ranks of a server wait for each other, so one response has all of them.
    let mut to_start = Vec::new();
    for server in others {
        let grants = server.uncollected().collect_vec();
        let is_startable = |held: &&Arc<Allocation>| {
            call.service.has_version(&held.claim)
                && call.caller.as_ref().is_none_or(|caller| state.is_accessible(caller, held.name()))
                && offers_by_worker.get(&held.worker).is_none_or(|n| *n < OFFERS_PER_WORKER_MAX)
        };
        if to_start.len() + grants.len() > OFFERS_MAX
            || !grants.iter().all(is_startable)
            || !memory.start_delay(server).is_zero()
        {
            continue;
        }

        memory.record_offer(server);
        for held in grants {
            *offers_by_worker.entry(&held.worker).or_insert(0) += 1;
            to_start.push(held.clone());
        }
    }
    to_start
}

/// The servers with a grant that waits for its `run`.
fn uncollected(roster: &Roster) -> impl Iterator<Item = &Server> {
    roster.counted().filter(|server| server.uncollected().next().is_some())
}

fn failed_start(service: &Service, roster: &Roster, memory: &Memory) -> Option<Obstacle> {
    let failed = memory.recent_failures(&service.template.as_ref()?.claim).last()?;
    let delays = uncollected(roster).map(|server| memory.start_delay(server));
    Some(Obstacle::start_failed(failed, delays.filter(|delay| !delay.is_zero()).min()))
}

fn waiting_request(state: &State, roster: &Roster, unix_time: Millis) -> Option<Obstacle> {
    let first = roster.requests().min_by_key(|request| request.arrived)?;
    let placement = &first.claims[0].placement;
    let accepted = || state.workers_after(None).filter(|worker| placement.accepts(worker));
    if accepted().all(|worker| worker.phase != WorkerPhase::Ready)
        && let Some(worker) = accepted().find(|worker| worker.phase == WorkerPhase::Lost)
    {
        return Some(Obstacle::queued_for_worker(first.name(), worker));
    }

    let reason = state.clone().wait_reason(first);
    Some(Obstacle::queued(first.name(), &reason.sentence(unix_time)))
}

/// Finds a starting server that listens on only some of its ports. One that listens on none is
/// probably still loading.
fn partly_listening(roster: &Roster, evidence: &impl Evidence) -> Option<Obstacle> {
    let mut starting =
        roster.counted().filter(|server| server.status == AllocationStatus::Starting);
    starting.find_map(|server @ Server { held, .. }| {
        // `run` does not wait for the port at which the ranks meet.
        let is_master = |port: &HeldPort| {
            server.nodes() > 1 && held.port_name(port).is_some_and(|is| is.as_str() == MASTER_PORT)
        };
        let awaited = held.ports.iter().filter(|port| !is_master(port)).collect_vec();
        let mut closed = evidence.closed_ports_of(held);
        closed.retain(|number| awaited.iter().any(|port| port.number == *number));
        (1..awaited.len()).contains(&closed.len()).then(|| Obstacle::closed_ports(held, &closed))
    })
}

/// Names the change that the next step waits for.
fn settling(service: &Service, roster: &Roster, memory: &Memory) -> Option<Obstacle> {
    if let Some(server) = roster.servers.iter().find(|server| server.is_changing()) {
        return Some(Obstacle::settling(server, memory.history_of(server, service.min_ready)));
    }
    if !memory.calls.has_seen_all_replicas() {
        return Some(Obstacle::awaiting_replicas(memory.calls.all_replicas_seen_in()));
    }

    longest_trial(roster.counted(), service, memory)
}

/// Names the server that is furthest from its proof.
fn longest_trial<'a>(
    servers: impl Iterator<Item = &'a Server>,
    service: &Service,
    memory: &Memory,
) -> Option<Obstacle> {
    let history = |server| memory.history_of(server, service.min_ready);

    // A new server goes first, because the next step never waits for the proof of an old one.
    let unproven = servers.filter(|server| !history(server).proven_in.is_zero());
    let last =
        unproven.max_by_key(|server| (!history(server).was_proven, history(server).proven_in))?;
    Some(Obstacle::settling(last, history(last)))
}
